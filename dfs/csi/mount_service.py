"""The mount service of a node: it forks one supervisor for each staged volume, and one sender for each saved state.

It serves requests in one thread, so it can fork, and all mounts share the memory of its imports. It holds the
descriptors of each mount for a supervisor that is killed, and for a node plugin that restarts.

Only the process that has `serving.lock` serves. A regular service also holds `present.lock` from its start, which makes
a standby (dfs.csi.keeper) stop.

The mounts are not in the node plugin's pod, because every upgrade of the chart would then need a takeover, which
kernels before 6.9 cannot do. One pod per mount would need the right to create privileged pods, and drains would evict
them.
"""

import fcntl
import gc
import os
import select
import shutil
import signal
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from dfs import __version__
from dfs.csi import channel
from dfs.csi.arguments import mount_options
from dfs.csi.channel import Message
from dfs.csi.state import NodeState, Staging, try_lock
from dfs.errors import AlreadyExists, Conflict, DfsError, NotFound
from dfs.mount import hosted
from dfs.mount.device import detach_all, is_connected
from dfs.mount.handover.saved import DRAFT, MOUNTED, STATE, SavedState, sync_parents
from dfs.mount.hosted import HostedMount
from dfs.mount.supervisor import SIGNALS, STOP_SIGNALS
from dfs.mount.task import Task
from dfs.runtime.log import configure, flush, format_value, get_logger
from dfs.system import presence
from dfs.system.files import Sync, publish_file
from dfs.system.parent_death import die_with

POLL_S: Final = 0.1
SCAN_EVERY_S: Final = 2.0  # for saved changes that no process has
RESTART_EVERY_S: Final = 2.0  # at most, for a supervisor that keeps exiting
RESEND_AFTER_S: Final = 30.0  # for saved changes that cannot be loaded

log = get_logger(__name__)


@dataclass(slots=True)
class _Volume:
    """A volume whose mount is being created or is not released yet."""

    hosted: HostedMount | None = None  # None until the first daemon has mounted
    pid: int = 0  # of its supervisor
    started_s: float = -RESTART_EVERY_S
    was_staged: bool = True  # before this mount


class MountService:
    def __init__(self, state: NodeState, listener: socket.socket) -> None:
        self._state, self._listener = state, listener
        self._volumes: dict[str, _Volume] = {}
        self._children: set[int] = set()
        self._scanned_s = -SCAN_EVERY_S

    def run_once(self) -> None:
        """Look after the child processes, and answer one request if it arrives soon."""
        self._reap()
        for name, volume in tuple(self._volumes.items()):
            self._look_after(name, volume)
        if time.monotonic() - self._scanned_s >= SCAN_EVERY_S:
            self._scanned_s = time.monotonic()
            for name in self._state.names():
                with suppress(FileNotFoundError):  # a sender has just finished
                    self._scan(name)
        if select.select([self._listener], [], [], POLL_S)[0]:
            with suppress(OSError), self._listener.accept()[0] as connection:  # the peer may be gone
                connection.settimeout(channel.TIMEOUT_S)
                try:
                    self._answer(connection)
                except (DfsError, OSError) as error:
                    channel.send_error(connection, error)

    def stop(self) -> None:
        """Have every mount save its state for a successor, and wait for that."""
        self._listener.close()
        for pid in self._children:
            os.kill(pid, signal.SIGTERM)
        for pid in self._children:
            os.waitpid(pid, 0)

    # --- requests -------------------------------------------------------------------------------------------

    def _answer(self, connection: socket.socket) -> None:
        request, offered = channel.receive(connection)
        name = request.name
        if offered is not None:
            self._adopt(name, offered)
        if name in self._volumes:
            self._look_after(name, self._volumes[name])
        volume = self._volumes.get(name)
        if volume is not None and volume.hosted is None:
            raise Conflict("the volume is being mounted")
        if request.staging is not None:
            recorded = self._state.staging(name)
            if volume is not None and volume.hosted is not None:
                _require_usable(volume.hosted, request.staging, recorded)
            self._record(name, request.staging, recorded, request.key)
            if volume is None:
                pid = self._fork(name, partial(self._mount, name, connection))  # it replies
                self._volumes[name] = _Volume(pid=pid, was_staged=recorded is not None)
                return
        if request.is_unstaged and volume is None:
            self._state.staging_file(name).unlink(missing_ok=True)
        channel.send(connection, Message(), None if volume is None else volume.hosted)

    def _adopt(self, name: str, offered: HostedMount) -> None:
        if offered.is_released or (volume := self._volumes.setdefault(name, _Volume())).hosted is not None:
            offered.close()
        else:
            volume.hosted = offered

    def _record(self, name: str, staging: Staging, recorded: Staging | None, key: str) -> None:
        """The key must survive a reboot, because saved changes need it."""
        self._state.home(name).mkdir(0o700, parents=True, exist_ok=True)
        if key:
            publish_file(self._state.key_file(name, staging), key.encode(), Sync.FULL)
        if staging != recorded:
            publish_file(self._state.staging_file(name), msgspec.json.encode(staging), Sync.FULL)
            sync_parents(self._state.home(name))

    # --- background work ------------------------------------------------------------------------------------

    def _reap(self) -> None:
        while self._children and (pid := os.waitpid(-1, os.WNOHANG)[0]):
            self._children.discard(pid)

    def _look_after(self, name: str, volume: _Volume) -> None:
        """Forget a mount that has ended or failed, and give any other a supervisor."""
        is_supervised, mount = volume.pid in self._children, volume.hosted
        if mount is None:
            if not is_supervised:
                del self._volumes[name]
                if not volume.was_staged:  # the kubelet does not unstage after a failure
                    self._state.staging_file(name).unlink(missing_ok=True)
        elif mount.is_released:
            del self._volumes[name]
            mount.close()
        elif not is_supervised and time.monotonic() - volume.started_s >= RESTART_EVERY_S:
            volume.started_s = time.monotonic()
            volume.pid = self._fork(name, lambda: hosted.take_over(self._task(name), mount), keeps=mount)

    def _scan(self, name: str) -> None:
        """Send the saved changes that no process has, and remove the directory of a volume that has nothing left."""
        files = self._state.files(name)
        for directory in {file.parent for file in files if file.name in (MOUNTED, STATE)}:
            with SavedState(directory) as saved:
                if not saved.lock():
                    continue
                saved.set_mounted(is_mounted=False)
                if saved.has_state:
                    self._fork(name, partial(_send, saved))
                else:
                    log.error("mount_lost", directory=directory, effect="data that was not committed is lost")
                    if directory / DRAFT not in files:  # that stays for the metrics
                        saved.remove()
        if not files and name not in self._volumes and not presence.exists(self._state.staging_file(name)):
            shutil.rmtree(self._state.home(name))

    # --- child processes ------------------------------------------------------------------------------------

    def _fork(self, name: str, work: Callable[[], int], keeps: HostedMount | None = None) -> int:
        if pid := os.fork():
            self._children.add(pid)
            return pid
        status = 1
        try:
            self._listener.close()
            for volume in self._volumes.values():  # a mount whose device is open anywhere cannot end
                if volume.hosted is not None and volume.hosted is not keeps:
                    volume.hosted.close()
            os.environ["XDG_STATE_HOME"] = str(self._state.home(name))
            staging = self._state.staging(name)
            configure("mount", name if staging is None else format_value(staging.volume_id), "info", None)
            status = work()
        except (DfsError, OSError) as error:
            log.error("mount_failed", reason=str(error))
        except Exception:
            log.exception("mount_server_failed")
        finally:
            flush()
            os._exit(status)

    def _task(self, name: str) -> Task:
        if (staging := self._state.staging(name)) is None:
            raise NotFound(f"{str(self._state.staging_file(name))!r} is missing")
        access = self._state.access(staging)
        return Task(access, staging.directory, Path(staging.mount_point), mount_options(staging.options), None)

    def _mount(self, name: str, connection: socket.socket) -> int:
        def mounted(mount: HostedMount) -> None:
            with channel.connect(self._state.socket) as service:
                channel.send(service, Message(name), mount)
            with suppress(OSError), connection:  # the plugin may have restarted
                channel.send(connection, Message(), mount)

        try:
            task = self._task(name)
            detach_all(task.mount_point)  # a mount whose processes are all gone
            return hosted.mount(task, mounted)
        except (DfsError, OSError) as error:
            with suppress(OSError):
                channel.send_error(connection, error)
            raise


def _require_usable(mount: HostedMount, staging: Staging, recorded: Staging | None) -> None:
    if not is_connected(mount.device):
        raise Conflict("the previous mount of the volume is storing its changes")
    if staging != recorded:
        raise AlreadyExists(f"{staging.mount_point!r} is mounted for another volume, or with other options")


def _send(saved: SavedState) -> int:
    try:
        return hosted.send_saved(saved)
    except (DfsError, OSError) as error:
        log.error("mount_changes_not_resumed", directory=saved.directory, reason=str(error))
    signal.sigtimedwait(STOP_SIGNALS, RESEND_AFTER_S)  # with the lock, which delays the next attempt
    return 1


def run(state: NodeState, *, is_standby: bool) -> None:
    """Serve until SIGTERM, or as a standby until a regular service starts."""

    def should_stop(wait_s: float = 0) -> bool:
        return signal.sigtimedwait(STOP_SIGNALS, wait_s) is not None or (is_standby and state.has_mount_service())

    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)  # also in each child, until it can handle them
    state.prepare()
    if not is_standby:
        fcntl.lockf(os.open(state.present_lock, os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_SH)
    serving = os.open(state.serving_lock, os.O_RDWR | os.O_CREAT, 0o600)
    while not try_lock(serving):
        if should_stop(POLL_S):
            return
    _tie_descendants()
    gc.freeze()  # a collection in a child would copy the pages of these objects
    state.socket.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(str(state.socket))
    listener.listen(socket.SOMAXCONN)
    service = MountService(state, listener)
    log.info("mount_service_started", version=__version__, pid=os.getpid(), standby=is_standby)
    while not should_stop():
        try:
            service.run_once()
        except Exception:  # an exit would stall every volume of the node
            log.exception("mount_service_failed")
            time.sleep(POLL_S)
    service.stop()


def _tie_descendants() -> None:
    """Make every descendant die with its parent, so that no daemon runs beside its successor."""
    parent = os.getpid()

    def in_child() -> None:
        nonlocal parent
        die_with(parent)
        parent = os.getpid()

    os.register_at_fork(after_in_child=in_child)

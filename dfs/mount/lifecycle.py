"""The life cycle of one mount daemon, from its start to the last commit after the unmount.

The first daemon of a mount performs the mount, and sends the FUSE device to its supervisor (dfs.mount.supervisor). Each
later one is a successor: it inherits the device, and continues from the handover state.

A daemon that cannot store all changes exits with `UNSENT_STATUS`. It can do so at any moment, because the handover
state is always valid, and the supervisor then has the changes sent.

A stop signal normally unmounts. The daemon of a *hosted* mount (dfs.mount.hosted) instead leaves the mount in place,
for another process to take over.
"""

import contextlib
import errno
import gc
import os
import signal
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, NoReturn

from dfs.mount.access_key import options_for, unshared
from dfs.mount.commit.services import NO_PODS, Pods
from dfs.mount.control import UNMOUNT_WAIT_S
from dfs.mount.device import change_flags, detach, detach_own, device_at, mount
from dfs.mount.filesystem import Filesystem
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.inode_sizes import InodeSizes
from dfs.mount.fuse.readahead import KernelReadahead
from dfs.mount.handover.state import HandoverState
from dfs.mount.options import MountOptions
from dfs.mount.remote.client import MountClient
from dfs.mount.server import TICK_S, Server, begin, notify
from dfs.mount.startup import HeldRequests
from dfs.mount.supervisor import RESTART_SIGNAL, UNSENT_STATUS, Held
from dfs.mount.task import Task
from dfs.runtime.log import get_logger

CLOSE_S: Final = 3.0  # after the unmount, changes that take longer to store are saved to disk first
LEAVE_S: Final = 5.0  # for the commits of a hosted mount's daemon that is stopped; its successor gets the rest
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)

log = get_logger(__name__)


class Hooks(NamedTuple):
    """What the program that starts a mount adds to its daemons."""

    prepare: Callable[[MountClient, Task], None] = lambda _client, _task: None  # in the first daemon, before it serves
    ready: Callable[[], None] = lambda: None  # in the first daemon, once the mount is usable
    pods_for: Callable[[MountClient], Pods] = lambda _client: NO_PODS  # in each daemon; see dfs.mount.succession


@dataclass(frozen=True, slots=True)
class _Connection:
    """The connection to the kernel."""

    fd: int  # of the FUSE device
    features: k.Feature
    can_resend: bool  # the kernel can resend unanswered requests to a successor
    early_requests: list[bytes]  # those that have arrived before the cluster responded


def run_daemon(task: Task, held: Held, hooks: Hooks) -> None:
    """Serve a mount in this process until it is unmounted and its changes are stored."""
    gc.disable()  # restoring the handover state creates no garbage, and collections would dominate its time
    handover = HandoverState(held.memory)
    supervisor_pid = os.getppid()
    with MountClient(
        task.access, timeout_s=task.options.timeout_s, journal=handover.calls, identity=handover.cluster_identity()
    ) as client:
        _Daemon(task, held, hooks, handover=handover, client=client, supervisor_pid=supervisor_pid).run()


class _Daemon:
    """One daemon. `held` is its copy of the supervisor's state as of the fork, so `held.is_first` never changes."""

    def __init__(
        self, task: Task, held: Held, hooks: Hooks, *, handover: HandoverState, client: MountClient, supervisor_pid: int
    ) -> None:
        self._task = task
        self._held = held
        self._hooks = hooks
        self._handover = handover
        self._client = client
        self._supervisor_pid = supervisor_pid

    def run(self) -> None:
        """Mount or take over, serve until the unmount or a stop signal, and store the remaining changes."""
        mount_point = self._task.mount_point
        connection = self._mount() if self._held.is_first else self._inherited_connection()
        device_number = self._handover.device_number(device_at(mount_point))
        readahead = KernelReadahead(device_number)
        reader = self._client.core.reader
        try:
            filesystem = self._new_filesystem(connection)
            server = self._new_server(connection, filesystem)
            gc.freeze()  # later collections skip what was restored
            gc.enable()
            readahead.follow(reader.efficient_size)
            if self._held.is_first:
                self._held.hand_over(connection.fd, can_resend=connection.can_resend)
        except BaseException:
            if self._held.is_first:  # the supervisor does not have the device yet, so no successor can take over
                detach(mount_point)
            raise
        self._log_mounted(connection)

        _handle_stop_signals()
        # While serving, a call that all servers refuse retries for its whole timeout, because programs can mistake an
        # error for a missing file. After the unmount, it may fail sooner again.
        self._client.core.masters.fails_early = False
        try:
            server.start(is_successor=not self._held.is_first, early_requests=connection.early_requests)
            if self._held.is_first:
                self._hooks.ready()
            if self._held.is_ending:  # the supervisor got a stop signal before it started this daemon
                raise SystemExit
            while not server.run(TICK_S):  # until the unmount
                readahead.follow(reader.efficient_size)
        except SystemExit:  # from a stop signal
            if self._held.is_hosted:
                _exit_without_unmounting(filesystem)
            self._unmount(server, connection, device_number)

        self._client.core.masters.fails_early = True
        _close_filesystem(filesystem, is_supervised=self._is_supervised())
        log.info("unmounted", folder=mount_point)
        # The device is not closed, because other threads still use its descriptor number.

    def _is_supervised(self) -> bool:
        """Return whether the supervisor is still running."""
        return os.getppid() == self._supervisor_pid

    # --- starting -------------------------------------------------------------------------------------------

    def _inherited_connection(self) -> _Connection:
        # `k.WANTED` is a placeholder. `Filesystem` takes the negotiated features from the handover state.
        return _Connection(self._held.device, k.WANTED, can_resend=self._held.can_resend, early_requests=[])

    def _mount(self) -> _Connection:
        """Mount, and contact the cluster.

        Normally the cluster is contacted first, so that a wrong address mounts nothing. With the option `wait`
        (`is_patient`), the order is reversed, and the rights of an access key are known only after mounting. If the key
        may only read, the mount is then changed to read-only. Only root can do that, so a failure is ignored: the
        masters refuse the writes anyway.
        """
        task = self._task
        options = task.options
        if not options.is_patient:
            options = self._contact_cluster()
        elif task.access.uses_key:
            options = unshared(options)  # `allow_other` cannot be changed after mounting
        source = task.source or f"{task.access.cluster}:{task.path}"
        fd = mount(task.mount_point, source, options)
        device_number = device_at(task.mount_point)
        requests = HeldRequests(fd, options)
        try:
            features = begin(fd, self._optional_features())  # answers the kernel's INIT request
            if options.is_patient:
                permitted = requests.hold_during(self._contact_cluster)
                if permitted != options:
                    change_flags(task.mount_point, permitted)  # mounting again would fail the waiting requests
        except BaseException:
            detach_own(task.mount_point, fd, device_number)
            raise
        can_resend = k.Feature.HAS_RESEND in features
        return _Connection(fd, features, can_resend=can_resend, early_requests=requests.unanswered())

    def _contact_cluster(self) -> MountOptions:
        """Run the hook `prepare`, and return the options that the credential permits."""
        task = self._task
        self._hooks.prepare(self._client, task)
        if task.access.uses_key:
            return options_for(self._client.keys.own(), task.path, task.options)
        return task.options

    def _optional_features(self) -> k.Feature:
        features = k.NOTHING
        if self._task.options.has_locks:
            features |= k.LOCKS
        if self._held.is_hosted:
            features |= k.Feature.ALLOW_IDMAP
        return features

    def _new_filesystem(self, connection: _Connection) -> Filesystem:
        options = self._task.options
        return Filesystem(
            self._client,
            self._task.path,
            memory_size=options.memory_size,
            notify=partial(notify, connection.fd),
            is_async=options.is_async,
            is_hard=options.is_hard,
            has_close_to_open=options.has_close_to_open,
            shows_s3_metadata=options.shows_s3_metadata,
            cached_inodes=options.cached_inodes,
            handover=self._handover,
            features=connection.features,
            sizes=InodeSizes(connection.fd, self._task.mount_point),
            pods=self._hooks.pods_for(self._client),
        )

    def _new_server(self, connection: _Connection, filesystem: Filesystem) -> Server:
        if self._held.is_hosted:  # other processes hold its device too, so it is neither restarted nor aborted here
            return Server(connection.fd, filesystem)
        restart = self._request_restart if connection.can_resend else None
        return Server(connection.fd, filesystem, restart=restart, defer_abort=self._held.defer_abort)

    def _log_mounted(self, connection: _Connection) -> None:
        log.info(
            "mounted",
            folder=self._task.mount_point,
            path=self._task.path,
            holder_pid=self._supervisor_pid,
            pid=os.getpid(),
            hard=self._client.waits.is_hard,
        )
        if self._held.is_first and not connection.can_resend:
            log.warning("mount_has_one_server", effect="a daemon crash requires mounting again")

    # --- ending ---------------------------------------------------------------------------------------------

    def _request_restart(self) -> None:
        """Ask the supervisor for a restart. The next daemon replies to the request that caused it."""
        if not self._is_supervised():
            raise OSError(errno.EOPNOTSUPP, "the supervisor has exited")
        os.kill(self._supervisor_pid, RESTART_SIGNAL)

    def _unmount(self, server: Server, connection: _Connection, device_number: str) -> None:
        """Detach the mount, and keep serving for a while the programs that still use it."""
        with contextlib.suppress(OSError):
            detach_own(self._task.mount_point, connection.fd, device_number)
        has_ended = server.run(UNMOUNT_WAIT_S)
        if not has_ended and self._is_supervised():
            os._exit(UNSENT_STATUS)  # programs still use the mount, and could change it during the last commits


def _exit_without_unmounting(filesystem: Filesystem) -> NoReturn:
    """Commit what can be committed soon, and leave the mount to the process that takes it over."""
    committing = threading.Thread(target=filesystem.commit_quietly, name="dfs-mount-leave", daemon=True)
    committing.start()
    committing.join(LEAVE_S)
    os._exit(UNSENT_STATUS)  # never 0, because programs can write until this moment


def _close_filesystem(filesystem: Filesystem, *, is_supervised: bool) -> None:
    """Store the remaining changes. If that fails or takes long, exit and leave them to the supervisor.

    Without a supervisor, wait for as long as it takes, and log what is lost.
    """

    def exit_if_unsent() -> None:
        if is_supervised and filesystem.unsent_paths():
            os._exit(UNSENT_STATUS)

    _ignore_stop_signals()
    closing = threading.Thread(target=filesystem.close, name="dfs-mount-close", daemon=True)
    closing.start()
    closing.join(CLOSE_S)
    exit_if_unsent()  # it takes too long
    closing.join()
    exit_if_unsent()  # it has failed
    for path in filesystem.unsent_paths():
        log.error("mount_bytes_lost", path=path, reason="the supervisor has exited")


def _handle_stop_signals() -> None:
    """Make the first stop signal raise `SystemExit`. A signal that is ignored stays so."""

    def stop(_number: int, _frame: object) -> NoReturn:
        _ignore_stop_signals()  # another one would interrupt the final commits
        raise SystemExit

    for number in _STOP_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, stop)


def _ignore_stop_signals() -> None:
    for number in _STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)

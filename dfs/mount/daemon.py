"""The life cycle of a mount daemon, from mounting to the last commit after the unmount."""

import contextlib
import errno
import gc
import os
import signal
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Final, NoReturn

from dfs import __version__
from dfs.errors import (
    AlreadyExists,
    ConnectionFailed,
    DeadlineExceeded,
    DfsError,
    InvalidArgument,
    NoQuorum,
    NotADirectory,
    NotFound,
    NotLeader,
    Overloaded,
)
from dfs.mount import earlier_mounts, unsent
from dfs.mount.access_key import options_for, pinned, unshared
from dfs.mount.commit.services import NO_PODS, Pods
from dfs.mount.device import (
    ROOT,
    UNMOUNT_WAIT_S,
    UNSTORED,
    change_flags,
    detach,
    detach_own,
    device_at,
    is_mounted,
    mount,
    mounted_at,
)
from dfs.mount.filesystem import Filesystem
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.inode_sizes import InodeSizes
from dfs.mount.fuse.readahead import KernelReadahead
from dfs.mount.handover.saved import copies_directory
from dfs.mount.handover.state import HandoverState
from dfs.mount.options import MountOptions
from dfs.mount.remote.client import MountClient
from dfs.mount.server import TICK_S, Server, begin, notify
from dfs.mount.startup import HeldRequests
from dfs.mount.supervisor import RESTART_SIGNAL, TRIAL, UNSENT_STATUS, Held, Supervisor, new_held, python
from dfs.mount.task import Task
from dfs.runtime.log import configure, get_logger
from dfs.system.signals import handled

READY: Final = b"ready"
RETRY_INTERVAL_S: Final = 1.0  # between attempts to reach the cluster, with the option `wait`
CLOSE_S: Final = 3.0  # after the unmount, changes that take longer to store are saved to disk first
LEAVE_S: Final = 5.0  # for the commits of a hosted mount's daemon that is stopped; its successor gets the rest
LOG_INTERVAL_S: Final = 60.0  # between log entries about these attempts
_TRANSIENT: Final = (ConnectionFailed, DeadlineExceeded, NoQuorum, NotLeader, Overloaded)

log = get_logger(__name__)


def check_mount_point(mount_point: Path, *, is_fake: bool = False) -> Path:
    """Validate a mount point and return its resolved path.

    Unless `is_fake` is set, create the directory if it is missing, and detach a mount whose daemon has died.
    """
    mount_point = mounted_at(mount_point.absolute())
    if not is_mounted(mount_point):  # otherwise this could wait for the cluster
        mount_point = Path(os.path.realpath(mount_point))
    if mount_point == ROOT:
        raise InvalidArgument("cannot mount on '/': that would hide this machine's root file system")
    if is_mounted(mount_point):
        if not _is_dead(mount_point):
            raise AlreadyExists(f"{str(mount_point)!r} is already mounted; use `dfs umount` to unmount it")
        if is_fake:
            return mount_point
        detach(mount_point)
    try:
        if not is_fake:
            mount_point.mkdir(exist_ok=True)
        mode = (mount_point if os.path.lexists(mount_point) else mount_point.parent).stat().st_mode
    except FileNotFoundError:
        raise NotFound(
            f"cannot create mount point {mount_point.name!r}: {str(mount_point.parent)!r} does not exist"
        ) from None
    except FileExistsError:
        mode = 0
    if not stat.S_ISDIR(mode):
        raise NotADirectory(f"mount point {str(mount_point)!r} is not a directory")
    return mount_point


def _is_dead(mount_point: Path) -> bool:
    """Return whether the daemon of a mount has exited. An unreachable cluster does not count."""
    try:
        os.getxattr(mount_point, UNSTORED)  # the kernel would answer `stat` from its cache
    except OSError as error:  # "Transport endpoint is not connected"
        return error.errno == errno.ENOTCONN
    return False


def _check_hidden_files(task: Task) -> None:
    """Refuse a mount point that contains files which a daemon reads after mounting: it would deadlock on itself."""
    saved_changes = copies_directory().parent if task.options.is_patient else None
    for path in (Path(sys.prefix), task.access.secret_file, task.access.key_file, task.log_file, saved_changes):
        if path is not None and Path(os.path.realpath(path)).is_relative_to(task.mount_point):
            raise InvalidArgument(
                f"cannot mount on {str(task.mount_point)!r}: that would hide {str(path)!r}, which dfs needs"
            )


def serve(
    task: Task,
    ready: Callable[[], None],
    leave: Callable[[], None] = lambda: None,
    *,
    mounted: Callable[[], None] = lambda: None,
    waiting: Callable[[DfsError], None] = lambda _error: None,
    warn: Callable[[str], None] = lambda _text: None,
) -> int:
    """Mount the file system, serve it until it is unmounted, and return the exit status.

    The daemon calls `ready` when the mount is usable. With the option `wait`, it mounts first and calls `mounted`, and
    then `waiting` once if the cluster does not respond. The supervisor calls `leave` after it has forked the first
    daemon. SIGINT and SIGTERM unmount and commit dirty data. `warn` gets a message for each earlier mount whose changes
    are not stored.
    """
    _check_hidden_files(task)
    configure("mount", str(task.mount_point), "info", task.log_file)
    if task.access.secret_file is not None:  # the working directory changes; the path of a key file is absolute
        task = task._replace(access=replace(task.access, secret_file=task.access.secret_file.absolute()))

    def prepare(client: MountClient, task: Task) -> None:
        if task.options.is_patient:
            mounted()
        _wait_for_cluster(client, is_patient=task.options.is_patient, waiting=waiting)
        for warning in earlier_mounts.resume(task):
            warn(warning)

    return _supervise(task, new_held(), ready, leave, prepare)


def _supervise(
    task: Task,
    held: Held,
    ready: Callable[[], None],
    leave: Callable[[], None] = lambda: None,
    prepare: Callable[[MountClient, Task], None] = lambda _client, _task: None,
) -> int:
    access = pinned(task.access, task.key_id)
    task = task._replace(access=access, key_id=b"" if access.key is None else access.key.id)
    if not (status := new_supervisor(task, held, ready, prepare).run(leave)) or held.is_first:
        return status
    has_given_up = status != UNSENT_STATUS
    held.is_ending |= has_given_up  # as after a signal, so that a service manager can mount again
    return unsent.keep_sending(task, held, on_saved=held.close_device) or int(has_given_up)


def new_supervisor(
    task: Task,
    held: Held,
    ready: Callable[[], None],
    prepare: Callable[[MountClient, Task], None],
    pods_for: Callable[[MountClient], Pods] = lambda _client: NO_PODS,
) -> Supervisor:
    """Return a supervisor of these daemons. The first one calls `prepare` before it serves, and `ready` after."""

    def work(held: Held) -> None:
        try:
            _serve(task, held, ready, prepare, pods_for)
        except Exception:
            if not held.is_first:  # standard error is /dev/null by now
                log.exception("mount_server_failed")
            raise

    return Supervisor(work, lambda held: [*python("dfs.mount.daemon"), task.to_text(held)], held)


def _wait_for_cluster(client: MountClient, *, is_patient: bool, waiting: Callable[[DfsError], None]) -> None:
    """Contact the cluster before serving, so that the caller sees a failure. With `is_patient`, retry forever."""
    logged_s: float | None = None
    while True:
        try:
            client.cluster_status()
        except _TRANSIENT as error:
            if not is_patient:
                raise
            if logged_s is None:
                waiting(error)
            if logged_s is None or time.monotonic() - logged_s >= LOG_INTERVAL_S:
                logged_s = time.monotonic()
                log.warning("cluster_not_ready", reason=error.message, action="retrying until the cluster responds")
            time.sleep(RETRY_INTERVAL_S)
        else:
            return


def _mount(task: Task, connect: Callable[[], MountOptions], more: k.Feature) -> tuple[int, k.Feature, list[bytes]]:
    """Mount and connect. Return the device, the negotiated features, and the requests that have arrived meanwhile.

    `connect` returns the options that the credential permits. Without the option `wait` it is called first, so that a
    wrong address mounts nothing. With it, only root's mount becomes read-only for a key that may only read; the
    masters refuse the writes of other mounts.
    """
    options = task.options
    if not options.is_patient:
        options = connect()
    elif task.access.uses_key:
        options = unshared(options)
    fd = mount(task.mount_point, task.source or f"{task.access.cluster}:{task.path}", options)
    device, requests = device_at(task.mount_point), HeldRequests(fd, options)
    try:
        features = begin(fd, more)
        if options.is_patient and (permitted := requests.hold_during(connect)) != options:
            change_flags(task.mount_point, permitted)  # mounting again would fail the waiting requests
    except BaseException:
        detach_own(task.mount_point, fd, device)
        raise
    return fd, features, requests.unanswered()


def _serve(
    task: Task,
    held: Held,
    ready: Callable[[], None],
    prepare: Callable[[MountClient, Task], None],
    pods_for: Callable[[MountClient], Pods],
) -> None:
    """Run one daemon: the first one, which mounts, or a successor, which takes over."""
    gc.disable()  # restoring the handover state creates no garbage, and collections would dominate its time
    handover, supervisor = HandoverState(held.memory), os.getppid()
    options, mount_point = task.options, task.mount_point

    def restart() -> None:
        """Ask the supervisor for a restart. The next daemon replies to the request that caused it."""
        if os.getppid() != supervisor:
            raise OSError(errno.EOPNOTSUPP, "the supervisor has exited")
        os.kill(supervisor, RESTART_SIGNAL)

    with MountClient(
        task.access, timeout_s=options.timeout_s, journal=handover.calls, identity=handover.cluster_identity()
    ) as client:

        def connect() -> MountOptions:
            prepare(client, task)
            if task.access.uses_key:
                return options_for(client.keys.own(), task.path, options)
            return options

        more = (k.LOCKS if options.has_locks else k.NOTHING) | (k.Feature.ALLOW_IDMAP if held.is_hosted else k.NOTHING)
        if held.is_first:
            fd, features, requests = _mount(task, connect, more)
        else:
            fd, features, requests = held.device, k.WANTED, []  # the handover state has the features
        device = handover.device_number(device_at(mount_point))
        readahead, reader = KernelReadahead(device), client.core.reader
        try:
            can_resend = k.Feature.HAS_RESEND in features if held.is_first else held.can_resend
            memory_size, notifying = options.memory_size, partial(notify, fd)
            filesystem = Filesystem(
                client,
                task.path,
                memory_size=memory_size,
                notify=notifying,
                is_async=options.is_async,
                is_hard=options.is_hard,
                has_close_to_open=options.has_close_to_open,
                shows_s3_metadata=options.shows_s3_metadata,
                cached_inodes=options.cached_inodes,
                handover=handover,
                features=features,
                sizes=InodeSizes(fd, mount_point),
                pods=pods_for(client),
            )
            server = (
                Server(fd, filesystem)  # other processes hold its device too
                if held.is_hosted
                else Server(fd, filesystem, restart=restart if can_resend else None, defer_abort=held.defer_abort)
            )
            gc.freeze()
            gc.enable()
            readahead.follow(reader.efficient_size)
            if held.is_first:
                held.hand_over(fd, can_resend=can_resend)
        except BaseException:
            if held.is_first:
                detach(mount_point)
            raise
        is_hard = client.waits.is_hard
        log.info("mounted", folder=mount_point, path=task.path, holder_pid=supervisor, pid=os.getpid(), hard=is_hard)
        if held.is_first and not can_resend:
            log.warning("mount_has_one_server", effect="a daemon crash requires mounting again")
        for number in (signal.SIGTERM, signal.SIGINT):
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, _stop)
        client.core.masters.fails_early = False  # programs take an error for a missing file
        try:
            server.start(is_successor=not held.is_first, held=requests)
            if held.is_first:
                ready()
            if held.is_ending:
                raise SystemExit
            while not server.run(TICK_S):
                readahead.follow(reader.efficient_size)
        except SystemExit:
            if held.is_hosted:
                _leave(filesystem)
            with contextlib.suppress(OSError):
                detach_own(mount_point, fd, device)
            if not server.run(UNMOUNT_WAIT_S) and os.getppid() == supervisor:
                os._exit(UNSENT_STATUS)  # programs still use the mount, and could change it during the last commits
        client.core.masters.fails_early = True
        _close(filesystem, is_supervised=os.getppid() == supervisor)
        log.info("unmounted", folder=mount_point)  # keep the device open: threads still use its descriptor number


def _leave(filesystem: Filesystem) -> NoReturn:
    """Commit what can be committed soon, and exit without unmounting."""
    committing = threading.Thread(target=filesystem.commit_quietly, name="dfs-mount-leave", daemon=True)
    committing.start()
    committing.join(LEAVE_S)
    os._exit(UNSENT_STATUS)  # programs can write until this moment, at which the handover state is valid


def _close(filesystem: Filesystem, *, is_supervised: bool) -> None:
    """Store the remaining changes. If that fails or takes long, exit and leave them to the supervisor."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    closing = threading.Thread(target=filesystem.close, name="dfs-mount-close", daemon=True)
    closing.start()
    for wait_s in CLOSE_S, None:
        closing.join(wait_s)
        if is_supervised and filesystem.unsent_paths():
            os._exit(UNSENT_STATUS)  # the handover state is valid at every moment
    for path in filesystem.unsent_paths():
        log.error("mount_bytes_lost", path=path, reason="the supervisor has exited")


def _stop(_number: int, _frame: object) -> NoReturn:
    """Start a clean shutdown. Ignore further signals, which would interrupt the final commits."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    raise SystemExit


def in_background(work: Callable[[Callable[[], None], Callable[[], None]], int]) -> int:
    """Run `work(ready, leave)` in a child process. Return 0 when it calls `ready`, or its status if it exits earlier.

    Until then the child shares this process's standard error. Each process that `work` forks must call `ready` or
    `leave`, which detaches it from the standard streams. Call this function before any thread is started.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the exit status
    reader, writer = os.pipe()
    pid = os.fork()
    if pid:
        os.close(writer)
        with _forwarding_signals(pid), os.fdopen(reader, "rb") as pipe:
            if pipe.read() == READY:
                return 0
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) or 1
    os.close(reader)
    os.setsid()

    def leave() -> None:
        os.chdir("/")
        nothing = os.open(os.devnull, os.O_RDWR)
        for number in range(3):
            os.dup2(nothing, number)
        os.close(nothing)
        os.close(writer)

    def ready() -> None:
        os.write(writer, READY)
        leave()

    return work(ready, leave)


@contextlib.contextmanager
def _forwarding_signals(pid: int) -> Iterator[None]:
    """Forward termination signals to `pid`, so that a cancelled mount cannot complete later."""

    def forward(number: int, _frame: FrameType | None) -> None:
        received.append(number)
        os.kill(pid, signal.SIGTERM)

    received: list[int] = []
    try:
        with handled(forward):
            yield
    finally:
        if received:
            signal.raise_signal(received[0])


def main() -> int:
    """Continue as the supervisor after an upgrade has executed this program in its place."""
    task, held = Task.from_text(sys.argv[1])
    configure("mount", str(task.mount_point), "info", task.log_file)
    if sys.argv[2:] == [TRIAL]:
        pinned(task.access, task.key_id).load_key()  # each daemon will need it
        return 0
    for descriptor in (held.memory, held.device):
        os.set_inheritable(descriptor, False)
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit())
    log.info("mount_restarted", version=__version__, pid=os.getpid())
    return _supervise(task, held, lambda: None)


if __name__ == "__main__":
    sys.exit(main())

"""Starts a mount: checks its mount point, and runs its daemons under a supervisor until all changes are stored.

`dfs mount` calls `serve`. dfs.mount.supervisor restarts the daemons, dfs.mount.lifecycle is what each of them does, and
dfs.mount.unsent sends the changes that remain after the unmount.

For an upgrade, the supervisor executes this module in its own place:

    python -m dfs.mount.daemon TASK [trial]

Supervisors of other releases start it by this name and with these arguments.
"""

import errno
import os
import signal
import stat
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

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
from dfs.mount import earlier_mounts
from dfs.mount.access_key import pinned
from dfs.mount.device import ROOT, UNSTORED, detach, is_mounted, resolve_mount_point
from dfs.mount.handover.saved import copies_directory
from dfs.mount.lifecycle import Hooks, run_daemon
from dfs.mount.remote.client import MountClient
from dfs.mount.supervisor import TRIAL, UNSENT_STATUS, Held, Supervisor, new_held, python
from dfs.mount.task import Task
from dfs.mount.unsent.retries import keep_sending
from dfs.runtime.log import configure, get_logger

RETRY_INTERVAL_S: Final = 1.0  # between attempts to reach the cluster, with the option `wait`
LOG_INTERVAL_S: Final = 60.0  # between log entries about these attempts
_TRANSIENT: Final = (ConnectionFailed, DeadlineExceeded, NoQuorum, NotLeader, Overloaded)

log = get_logger(__name__)


def check_mount_point(mount_point: Path, *, is_fake: bool = False) -> Path:
    """Validate a mount point and return its resolved path.

    Create the directory if it is missing, and detach a mount whose daemon has died. With `is_fake` (`mount -f`), change
    nothing.
    """
    mount_point = resolve_mount_point(mount_point.absolute())
    if not is_mounted(mount_point):  # `realpath` accesses a mount, and could wait for its cluster
        mount_point = Path(os.path.realpath(mount_point))
    if mount_point == ROOT:
        raise InvalidArgument("cannot mount on '/': that would hide this machine's root file system")
    if is_mounted(mount_point):
        if not _is_dead(mount_point):
            raise AlreadyExists(f"{str(mount_point)!r} is already mounted; use `dfs umount` to unmount it")
        if is_fake:
            return mount_point
        detach(mount_point)
    _require_directory(mount_point, creates=not is_fake)
    return mount_point


def _require_directory(mount_point: Path, *, creates: bool) -> None:
    """Raise an error unless the path is a directory, or could be created as one."""
    try:
        if creates:
            mount_point.mkdir(exist_ok=True)
        examined = mount_point if os.path.lexists(mount_point) else mount_point.parent
        is_directory = stat.S_ISDIR(examined.stat().st_mode)
    except FileNotFoundError:
        raise NotFound(
            f"cannot create mount point {mount_point.name!r}: {str(mount_point.parent)!r} does not exist"
        ) from None
    except FileExistsError:
        is_directory = False
    if not is_directory:
        raise NotADirectory(f"mount point {str(mount_point)!r} is not a directory")


def _is_dead(mount_point: Path) -> bool:
    """Return whether the daemon of a mount has exited. An unreachable cluster does not count."""
    try:
        os.getxattr(mount_point, UNSTORED)  # the kernel would answer `stat` from its cache
    except OSError as error:  # "Transport endpoint is not connected"
        return error.errno == errno.ENOTCONN
    return False


def _require_needed_files_outside(task: Task) -> None:
    """Refuse a mount point that contains files which a daemon reads after mounting: it would deadlock on itself."""
    # With the option `wait` (`is_patient`), the changes of earlier mounts are read only after mounting.
    saved_changes = copies_directory().parent if task.options.is_patient else None
    needed = (Path(sys.prefix), task.access.secret_file, task.access.key_file, task.log_file, saved_changes)
    for path in needed:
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

    SIGINT and SIGTERM unmount and commit dirty data. The callbacks are:

    - `ready`: the daemon calls it when the mount is usable.
    - `leave`: the supervisor calls it after it has forked the first daemon.
    - `mounted`: with the option `wait`, the daemon mounts before it contacts the cluster, and then calls this.
    - `waiting`: with that option, the daemon calls it once if the cluster does not respond.
    - `warn`: it gets a message for each earlier mount whose changes are not stored.
    """
    _require_needed_files_outside(task)
    configure("mount", str(task.mount_point), "info", task.log_file)
    if task.access.secret_file is not None:  # the working directory changes; the path of a key file is absolute
        access = replace(task.access, secret_file=task.access.secret_file.absolute())
        task = task._replace(access=access)

    def prepare(client: MountClient, task: Task) -> None:
        if task.options.is_patient:
            mounted()
        _wait_for_cluster(client, is_patient=task.options.is_patient, waiting=waiting)
        for warning in earlier_mounts.resume(task):
            warn(warning)

    return _supervise(task, new_held(), Hooks(prepare=prepare, ready=ready), leave)


def _supervise(task: Task, held: Held, hooks: Hooks, leave: Callable[[], None] = lambda: None) -> int:
    """Run daemons until the unmount, and then send the changes that they have left. Return the exit status."""
    access = pinned(task.access, task.key_id)
    key_id = b"" if access.key is None else access.key.id
    task = task._replace(access=access, key_id=key_id)
    status = new_supervisor(task, held, hooks).run(leave)
    # `run` also returns 0 in each forked daemon that finishes. Only the supervisor continues below.
    if status == 0 or held.is_first:  # everything is stored, or the first daemon has failed before it mounted
        return status
    has_given_up = status != UNSENT_STATUS  # a daemon has crashed, and the supervisor has started no other
    if has_given_up:
        held.is_ending = True  # exit soon, as after a stop signal, so that a service manager can mount again
    sending_status = keep_sending(task, held, on_saved=held.close_device)
    return 1 if has_given_up else sending_status


def new_supervisor(task: Task, held: Held, hooks: Hooks) -> Supervisor:
    """Return a supervisor whose daemons serve `task`."""

    def run(held: Held) -> None:
        try:
            run_daemon(task, held, hooks)
        except Exception:
            if not held.is_first:  # only the first daemon can report an error on standard error
                log.exception("mount_server_failed")
            raise

    def upgrade_command(held: Held) -> list[str]:
        return [*python("dfs.mount.daemon"), task.to_text(held)]

    return Supervisor(run, upgrade_command, held)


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


def main() -> int:
    """Continue as the supervisor after an upgrade has executed this program in its place."""
    task, held = Task.from_text(sys.argv[1])
    configure("mount", str(task.mount_point), "info", task.log_file)
    is_trial = sys.argv[2:] == [TRIAL]
    if is_trial:  # the running supervisor only checks that this version could take over
        pinned(task.access, task.key_id).load_key()  # each daemon will need it
        return 0
    for descriptor in (held.memory, held.device):
        os.set_inheritable(descriptor, False)
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit())  # each daemon starts with this handler
    log.info("mount_restarted", version=__version__, pid=os.getpid())
    return _supervise(task, held, Hooks())


if __name__ == "__main__":
    sys.exit(main())

"""The commands on a running mount: restart, remount, unmount and forced unmount.

They run in the process of `dfs mount` or `dfs umount`, and send requests to the mount's daemon by reading extended
attributes of the mount point. dfs.mount.device lists these attributes, and makes the system calls.
"""

import contextlib
import errno
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from itertools import islice
from pathlib import Path
from typing import Final

from dfs.errors import InvalidArgument, LocalFileError, Unsupported
from dfs.mount import device
from dfs.mount.options import MountOptions
from dfs.system.waits import new_future

UNMOUNT_WAIT_S: Final = 10.0  # how long an unmount waits for processes that still use the mount
UNMOUNT_POLL_S: Final = 0.1
USERS_NAMED_MAX: Final = 3  # of these processes, in the error message
ABORT_WAIT_S: Final = 30.0  # for the daemon to save its unsent changes
# How long an aborted mount stays mounted. A script whose call has just failed then gets errors for its next commands
# too, instead of writing into the bare mount point.
ABORTED_S: Final = 2.0
_CANNOT_ASK: Final = frozenset(  # the daemon is dead, does not serve this caller, or lacks the attribute
    {errno.ENOTCONN, errno.ECONNABORTED, errno.EOPNOTSUPP, errno.ENODATA, errno.EACCES, errno.EPERM}
)


def restart(mount_point: Path) -> str:
    """Replace the daemon of a mount by the installed version of dfs. Return the new version and PID as text."""
    resolved = device.resolve_mount_point(mount_point.absolute())
    _require_mount(resolved)
    try:
        answer = os.getxattr(resolved, device.RESTART)
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            raise Unsupported(
                f"cannot restart the daemon of {str(resolved)!r}: the kernel is older than Linux 6.9, or the supervisor"
                " has exited; unmount it and mount it again"
            ) from None
        raise device.call_error(error.errno or 0, "restart the daemon of", resolved) from None
    version, pid, *_ = answer.decode().split()
    return f"{version} (process {pid})"


def remount(mount_point: Path, options: MountOptions, *, is_fake: bool = False) -> None:
    """Replace the kernel's flags of a mount. Dirty data is committed before the mount becomes read-only.

    With `is_fake` (`mount -f`), only check that this is permitted.
    """
    resolved = device.resolve_mount_point(mount_point.absolute())
    _require_mount(resolved)
    if os.geteuid() != 0:
        raise LocalFileError(f"cannot remount {str(resolved)!r}: only root can; unmount it and mount it again instead")
    if is_fake:
        return
    if options.is_read_only:
        _wait_until_stored(resolved)
    if error_number := device.change_flags(resolved, options):
        raise device.call_error(error_number, "remount", resolved)


def unmount(
    mount_point: Path,
    *,
    is_lazy: bool = False,
    wait_s: float = UNMOUNT_WAIT_S,
    warn: Callable[[str], None] | None = None,
) -> None:
    """Commit all dirty data and unmount. Fail if the mount stays busy for `wait_s`. With `is_lazy`, only detach it."""
    _require_mount(mount_point)
    if is_lazy:
        device.detach(mount_point)
        return
    _wait_until_stored(mount_point)
    if warn is not None and (abandoned := _read_text(mount_point, device.ABANDONED)):
        warn(f"some failed writes were not applied, such as to {abandoned}. Check the log of the mount and the trash")
    deadline_s = time.monotonic() + wait_s
    while error_number := device.try_unmount(mount_point):
        if error_number != errno.EBUSY:
            raise device.call_error(error_number, "unmount", mount_point)
        if time.monotonic() >= deadline_s:
            users = ", ".join(islice(_users(mount_point), USERS_NAMED_MAX))
            raise LocalFileError(
                f"{str(mount_point)!r} is in use by {users or 'another process'}; "
                "stop it, or make its calls fail with: dfs umount --force"
            )
        time.sleep(UNMOUNT_POLL_S)


def force_unmount(mount_point: Path) -> None:
    """Fail all calls on a mount, and unmount it. Raise `LocalFileError` unless its changes are stored or saved.

    The daemon is first asked to *abort*: to fail all calls, and to have its unsent changes saved on the local disk. If
    it refuses or does not respond, only root can end the calls, with `MNT_FORCE`. For other users the mount then stays,
    so that they can try again.
    """
    _require_mount(mount_point)
    abort_error = _abort(mount_point)
    has_aborted = abort_error in (0, errno.ENOSPC)  # ENOSPC: it has, but could not save its changes
    if has_aborted:
        time.sleep(ABORTED_S)
    elif os.geteuid() != 0:
        raise LocalFileError(
            f"{str(mount_point)!r} is still mounted: {_why_not_aborted(abort_error)}; run this command as root"
        )
    if error_number := device.try_unmount(mount_point, device.MNT_DETACH | device.MNT_FORCE):
        raise device.call_error(error_number, "unmount", mount_point)
    if abort_error == errno.ENOSPC:
        raise LocalFileError(
            f"{str(mount_point)!r} is unmounted, but its unsent changes could not be saved, and are only in memory. "
            "Keep this machine running until the cluster is back, or remove the cause that the log of the mount names"
        )
    if not has_aborted:
        raise LocalFileError(
            f"{str(mount_point)!r} is unmounted, but {_why_not_aborted(abort_error)}. Check in the log of the mount "
            "that its unsent changes are saved"
        )


def _why_not_aborted(error_number: int) -> str:
    if error_number == errno.ETIMEDOUT:
        return f"the daemon has not responded for {ABORT_WAIT_S:g} s"
    return f"the daemon has refused ({os.strerror(error_number)})"


def _require_mount(mount_point: Path) -> None:
    if not device.is_mounted(mount_point):
        raise InvalidArgument(f"{str(mount_point)!r} is not a dfs mount point; `dfs mount` lists them")


def _users(mount_point: Path) -> Iterator[str]:
    """Yield the name and PID of each process that uses a mount, among those that this user can inspect."""
    for process in Path("/proc").iterdir():
        if not process.name.isdecimal():
            continue
        with contextlib.suppress(OSError):
            if _uses(process, str(mount_point)):
                name = (process / "comm").read_text(encoding="utf-8", errors="replace").strip()
                yield f"{name} ({process.name})"


def _uses(process: Path, mount_point: str) -> bool:
    """Return whether the process with a directory in /proc has its working directory, root or a file on a mount."""
    links = [process / "cwd", process / "root", *(process / "fd").iterdir()]
    targets = (str(link.readlink()) for link in links)
    return any(target == mount_point or target.startswith(f"{mount_point}/") for target in targets)


# --- requests to the daemon ---------------------------------------------------------------------------------


def _abort(mount_point: Path) -> int:
    """Ask the daemon to fail all calls. Return the error number, or 0 if it has done so or has exited."""
    try:
        _read_attribute(mount_point, device.ABORT, ABORT_WAIT_S)
    except OSError as error:
        if error.errno not in (errno.ENOTCONN, errno.ECONNABORTED):
            return error.errno or errno.ETIMEDOUT  # the `TimeoutError` of the wait has no number
    return 0


def _wait_until_stored(mount_point: Path) -> None:
    """Wait until the dirty data of a mount is committed. Raise `LocalFileError` if the commit fails."""
    try:
        _read_attribute(mount_point, device.STORED)
    except OSError as error:
        if error.errno not in _CANNOT_ASK:  # a mount whose daemon cannot be asked must still be unmountable
            raise LocalFileError(
                f"{str(mount_point)!r} is still mounted: {_why_not_stored(mount_point, error)}"
            ) from None


def _why_not_stored(mount_point: Path, error: OSError) -> str:
    unstored = _read_text(mount_point, device.UNSTORED)
    if unstored == "" and error.errno == errno.EIO:  # the commit has failed, but has left nothing to retry
        return "some of its changes were rejected. Check the log of the mount and the trash, then try again"
    of_files = f" of {unstored}" if unstored else ""
    return (
        f"cannot commit its dirty data ({error.strerror}){of_files}."
        " Remove the cause and try again. If the local disk can hold the data, you can instead save it there and"
        " have it sent in the background with: dfs umount --force"
    )


def _read_text(mount_point: Path, name: str) -> str | None:
    """Return an attribute as text, or None if the daemon does not answer with one (see `_CANNOT_ASK`)."""
    try:
        return _read_attribute(mount_point, name).decode(errors="replace")
    except OSError:
        return None


def _read_attribute(mount_point: Path, name: str, wait_s: float | None = None) -> bytes:
    """Read an attribute in another thread, so that Ctrl-C and `wait_s` can end the wait.

    The daemon recognizes that thread by its name. During an outage, it fails the request instead of letting it wait.
    """
    answer: Future[bytes] = new_future()

    def ask() -> None:
        with contextlib.suppress(OSError):
            Path("/proc/thread-self/comm").write_text(device.ASKING_THREAD, encoding="ascii")
        try:
            answer.set_result(os.getxattr(mount_point, name))
        except OSError as error:
            answer.set_exception(error)

    threading.Thread(target=ask, daemon=True).start()
    return answer.result(wait_s)

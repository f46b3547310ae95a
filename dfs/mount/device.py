"""Mount, unmount and list the FUSE file systems of dfs.

Root makes the system calls directly. Other users need the setuid program `fusermount3` (package fuse3).
"""

import contextlib
import ctypes
import errno
import os
import re
import select
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dfs import paths
from dfs.errors import ConfigError, InvalidArgument, LocalFileError, Unsupported
from dfs.mount.options import DEFAULT_LABEL, MountOptions, split_source
from dfs.system import presence
from dfs.system.mounts import call_mount, parse_mountinfo, read_mounts
from dfs.system.waits import new_future

DEVICE: Final = Path("/dev/fuse")
FILE_SYSTEM_TYPE: Final = "fuse.dfs"  # the file system type in /proc/mounts
HELPER: Final = "fusermount3"
HELPER_TIMEOUT_S: Final = 20.0
UNMOUNT_WAIT_S: Final = 10.0  # how long an unmount waits for processes that still use the mount
ABORT_WAIT_S: Final = 30.0  # for the daemon to save its unsent changes
ABORTED_S: Final = 2.0  # for which an aborted mount stays, so that released scripts fail and do not use the directory
LINKS_MAX: Final = 40  # the kernel's limit for following symbolic links
RESTART: Final = "user.dfs.restart"  # reading this xattr restarts the daemon; the value is the new version and PID
STORED: Final = "system.dfs.stored"  # reading this one commits all dirty data; system.* needs no permission
UNSTORED: Final = "system.dfs.unstored"  # the paths of some files whose commits fail, as text
ABANDONED: Final = "system.dfs.abandoned"  # the same for closed files whose changes were not applied
ABORT: Final = "system.dfs.abort"  # reading this one fails all calls, and returns when unsent changes are saved
UNMOUNTERS: Final = ("umount", HELPER)  # programs that examine a mount first, and unmount it even if that fails
ASKING_THREAD: Final = "dfs-umount"  # the name of the thread that reads `STORED` and the like
ROOT: Final = Path("/")
MS_RDONLY: Final = 1  # flags of mount(2) and umount2(2)
MS_NOSUID: Final = 2
MS_NODEV: Final = 4
MS_NOEXEC: Final = 8
MS_REMOUNT: Final = 32
MS_NOSYMFOLLOW: Final = 256
MNT_FORCE: Final = 1
MNT_DETACH: Final = 2
UMOUNT_NOFOLLOW: Final = 8
DEFAULTS: Final = MountOptions()
APPARMOR: Final = Path("/etc/apparmor.d/fusermount3")  # the profile of Ubuntu 25.04 and later
_CANNOT_ASK: Final = frozenset(  # the daemon is dead, does not serve this caller, or lacks the attribute
    {errno.ENOTCONN, errno.ECONNABORTED, errno.EOPNOTSUPP, errno.ENODATA, errno.EACCES, errno.EPERM}
)
_USER: Final = re.compile(r"\buser_id=(\d+)")


@dataclass(frozen=True, slots=True)
class Mount:
    """An entry of the mount table. `number` is the minor device number, and `user` the UID that mounted it."""

    mount_point: Path
    source: str
    number: str
    options: str
    user: int = 0

    @property
    def path(self) -> str:
        """The mounted directory of the cluster."""
        return paths.normalise(split_source(self.source)[1])

    @property
    def is_read_only(self) -> bool:
        return "ro" in self.options.split(",")

    def may_belong_to(self, cluster: str) -> bool:
        """Return false if the source names another cluster. A source from /etc/fstab often names none."""
        return split_source(self.source)[0] in (cluster, DEFAULT_LABEL)


def mounts() -> list[Mount]:
    """Return the dfs mounts of this mount namespace."""
    found = []
    for it in read_mounts():
        if it.kind == FILE_SYSTEM_TYPE:
            number, user = it.device.partition(":")[2], _USER.search(it.super_options)
            found.append(Mount(Path(it.point), it.source, number, it.options, int(user[1]) if user else 0))
    return found


def device_at(mount_point: Path) -> str:
    """Return the device number of the topmost file system on a mount point, or "" if there is none."""
    return next((it.device for it in reversed(read_mounts()) if Path(it.point) == mount_point), "")


def detach_own(mount_point: Path, fd: int, device: str) -> None:
    """Detach the file system that `fd` serves, whose number is `device`, unless another one has taken its place."""
    if device_at(mount_point) == device and is_connected(fd):  # afterwards, another file system can get its number
        detach(mount_point)


def is_connected(fd: int) -> bool:
    """Return whether the file system of a FUSE device is neither unmounted nor aborted."""
    poll = select.poll()
    poll.register(fd, select.POLLERR)
    return not poll.poll(0)


def detach_all(mount_point: Path, *, aborts: bool = False) -> None:
    """Detach everything that is mounted on a path as root, without a request to a daemon. The path may be missing.

    With `aborts`, the file systems also end wherever else they are mounted.
    """
    while not (number := _unmount(mount_point, MNT_DETACH | UMOUNT_NOFOLLOW | (MNT_FORCE if aborts else 0))):
        pass
    if number not in (errno.EINVAL, errno.ENOENT) or device_at(mount_point):
        raise call_error(number, "unmount", mount_point)


def mount_point_names() -> set[str]:
    """Return the last component of each mount point of any process, whatever its namespace and root directory."""
    lines: set[bytes] = set()
    for process in filter(lambda path: path.name.isdigit(), Path("/proc").iterdir()):
        with contextlib.suppress(OSError):  # the process has exited
            lines.update((process / "mountinfo").read_bytes().split(b"\n")[:-1])
    return {paths.basename(paths.decode_name(os.fsencode(it.point))) for it in parse_mountinfo(b"\n".join(lines))}


def mounted_at(mount_point: Path) -> Path:
    """Resolve the path of a mount point without accessing the mount itself, which may hang."""
    known = {found.mount_point for found in mounts()}
    for _ in range(LINKS_MAX):
        mount_point = Path(os.path.realpath(mount_point.parent)) / mount_point.name
        if mount_point in known or not presence.is_symlink(mount_point):
            break
        mount_point = mount_point.parent / mount_point.readlink()
    return mount_point


def is_mounted(mount_point: Path) -> bool:
    """Return whether a resolved path is a dfs mount point."""
    return any(found.mount_point == mount_point for found in mounts())


def restart(mount_point: Path) -> str:
    """Replace the daemon of a mount by the installed version of dfs. Return the new version and PID as text."""
    resolved = mounted_at(mount_point.absolute())
    _require_mount(resolved)
    try:
        return "{} (process {})".format(*os.getxattr(resolved, RESTART).decode().split())
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            raise Unsupported(
                f"cannot restart the daemon of {str(resolved)!r}: the kernel is older than Linux 6.9, or the supervisor"
                " has exited; unmount it and mount it again"
            ) from None
        raise call_error(error.errno or 0, "restart the daemon of", resolved) from None


def _require_mount(mount_point: Path) -> None:
    """Raise `InvalidArgument` unless the path is a dfs mount point."""
    if not is_mounted(mount_point):
        raise InvalidArgument(f"{str(mount_point)!r} is not a dfs mount point; `dfs mount` lists them")


def mount(mount_point: Path, source: str, options: MountOptions = DEFAULTS) -> int:
    """Mount a FUSE file system and return the descriptor from which its requests are read."""
    if not presence.exists(DEVICE):
        raise ConfigError(
            f"{DEVICE} does not exist: load the kernel module (modprobe fuse), or start the container with"
            " --device /dev/fuse"
        )
    try:
        fd = os.open(DEVICE, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigError(
            f"cannot open {DEVICE}: {error.strerror}; make it accessible to all users (chmod 666 {DEVICE}), or start"
            f" the container with --device {DEVICE}"
        ) from None
    is_shared = not os.geteuid() if options.is_shared is None else options.is_shared
    words = ["default_permissions", *(["allow_other"] if is_shared else []), *options.selinux]
    if os.geteuid():
        os.close(fd)
        return _mount_by_helper(mount_point, source, [*words, *mount_flags(options)])
    data = ",".join([f"fd={fd},rootmode=40000,user_id={os.getuid()},group_id={os.getgid()}", *words])
    if number := call_mount(source, mount_point, FILE_SYSTEM_TYPE, sum(mount_flags(options).values()), data):
        os.close(fd)
        raise call_error(number, "mount", mount_point)
    return fd


def mount_flags(options: MountOptions) -> dict[str, int]:
    """Return the flags for mount(2), keyed by their names for fusermount3."""
    return (
        {"nosuid": MS_NOSUID, "nodev": MS_NODEV}
        | ({"ro": MS_RDONLY} if options.is_read_only else {})
        | ({} if options.has_programs else {"noexec": MS_NOEXEC})
        | ({} if options.follows_symlinks else {"nosymfollow": MS_NOSYMFOLLOW})
    )


def remount(mount_point: Path, options: MountOptions, *, is_fake: bool = False) -> None:
    """Replace the kernel's flags of a mount. Dirty data is committed before the mount becomes read-only."""
    resolved = mounted_at(mount_point.absolute())
    _require_mount(resolved)
    if os.geteuid():
        raise LocalFileError(f"cannot remount {str(resolved)!r}: only root can; unmount it and mount it again instead")
    if is_fake:
        return
    if options.is_read_only:
        _wait_until_stored(resolved)
    if number := change_flags(resolved, options):
        raise call_error(number, "remount", resolved)


def change_flags(mount_point: Path, options: MountOptions) -> int:
    """Remount without a request to the daemon. Return 0 or the errno."""
    return call_mount(None, mount_point, None, MS_REMOUNT | sum(mount_flags(options).values()))


def enter_namespace(namespace: str) -> None:
    """Move this single-threaded process to the mount namespace of a process ID or a namespace file."""
    with Path(f"/proc/{namespace}/ns/mnt" if namespace.isdecimal() else namespace).open("rb") as file:
        os.setns(file, os.CLONE_NEWNS)


def _mount_by_helper(mount_point: Path, source: str, words: list[str]) -> int:
    program = shutil.which(HELPER)
    if program is None:
        raise ConfigError(f"{HELPER} is not installed; install the package fuse3, or mount as root")
    options = ",".join([f"fsname={source.replace(',', '_')}", "subtype=dfs", *words])
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    with ours, theirs:
        environ = {**os.environ, "_FUSE_COMMFD": str(theirs.fileno())}
        command = [program, "-o", options, "--", str(mount_point)]
        done = subprocess.run(  # noqa: S603 - a system program from PATH
            command,
            env=environ,
            pass_fds=(theirs.fileno(),),
            stderr=subprocess.PIPE,
            timeout=HELPER_TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            reason = done.stderr.decode(errors="replace").strip()
            if "Permission denied" in reason and presence.exists(APPARMOR):
                reason += (
                    f"; AppArmor may restrict where {HELPER} can mount: use a mount point in your home directory, /mnt"
                    f" or /media, or allow this one in {APPARMOR.parent}/local/{APPARMOR.name}"
                )
            raise LocalFileError(f"cannot mount {str(mount_point)!r}: {reason}")
        _, descriptors, _, _ = socket.recv_fds(ours, 1, 1)
    os.set_inheritable(descriptors[0], False)
    return descriptors[0]


def unmount(
    mount_point: Path,
    *,
    is_lazy: bool = False,
    wait_s: float = UNMOUNT_WAIT_S,
    warn: Callable[[str], None] | None = None,
) -> None:
    """Commit all dirty data and unmount. Fail if the mount stays busy for `wait_s`. With `is_lazy`, only `detach`."""
    _require_mount(mount_point)
    if is_lazy:
        detach(mount_point)
        return
    _wait_until_stored(mount_point)
    if warn and (abandoned := _ask(mount_point, ABANDONED)):
        warn(f"some failed writes were not applied, such as to {abandoned}. Check the log of the mount and the trash")
    deadline_s = time.monotonic() + wait_s
    while True:
        number = _unmount(mount_point)
        if not number:
            return
        if number != errno.EBUSY:
            raise call_error(number, "unmount", mount_point)
        if time.monotonic() >= deadline_s:
            raise LocalFileError(
                f"{str(mount_point)!r} is in use by {_users(mount_point) or 'another process'}; "
                "stop it, or make its calls fail with: dfs umount --force"
            )
        time.sleep(0.1)


def force_unmount(mount_point: Path) -> None:
    """Fail all calls on a mount, and unmount it. Raise `LocalFileError` unless its changes are stored or saved.

    Only root can abort a mount without its daemon. For other users the mount then stays, so that they can try again.
    """
    _require_mount(mount_point)
    outcome = _abort(mount_point)
    reason = f"the daemon has refused ({os.strerror(outcome)})"
    if outcome == errno.ETIMEDOUT:
        reason = f"the daemon has not responded for {ABORT_WAIT_S:g} s"
    if outcome in (0, errno.ENOSPC):
        time.sleep(ABORTED_S)
    elif os.geteuid():
        raise LocalFileError(f"{str(mount_point)!r} is still mounted: {reason}; run this command as root")
    if number := _unmount(mount_point, MNT_DETACH | MNT_FORCE):
        raise call_error(number, "unmount", mount_point)
    if outcome == errno.ENOSPC:
        raise LocalFileError(
            f"{str(mount_point)!r} is unmounted, but its unsent changes could not be saved, and are only in memory. "
            "Keep this machine running until the cluster is back, or remove the cause that the log of the mount names"
        )
    if outcome:
        raise LocalFileError(
            f"{str(mount_point)!r} is unmounted, but {reason}. Check in the log of the mount that its unsent changes "
            "are saved"
        )


def _abort(mount_point: Path) -> int:
    """Ask the daemon to fail all calls. Return the error number, or 0 if it has done so or has exited."""
    try:
        _read_attribute(mount_point, ABORT, ABORT_WAIT_S)
    except OSError as error:
        return 0 if error.errno in (errno.ENOTCONN, errno.ECONNABORTED) else error.errno or errno.ETIMEDOUT
    return 0


def _wait_until_stored(mount_point: Path) -> None:
    """Wait until the dirty data of a mount is committed. Raise `LocalFileError` if the commit fails."""
    try:
        _read_attribute(mount_point, STORED)
    except OSError as error:
        if error.errno not in _CANNOT_ASK:
            raise LocalFileError(
                f"{str(mount_point)!r} is still mounted: {_failure_text(mount_point, error)}"
            ) from None


def _read_attribute(mount_point: Path, name: str, wait_s: float | None = None) -> bytes:
    """Ask the daemon in a thread that it recognizes. Ctrl-C could not interrupt the call in the main thread."""
    answer: Future[bytes] = new_future()

    def ask() -> None:
        with contextlib.suppress(OSError):
            Path("/proc/thread-self/comm").write_text(ASKING_THREAD, encoding="ascii")
        try:
            answer.set_result(os.getxattr(mount_point, name))
        except OSError as error:
            answer.set_exception(error)

    threading.Thread(target=ask, daemon=True).start()
    return answer.result(wait_s)


def _ask(mount_point: Path, name: str) -> str | None:
    try:
        return _read_attribute(mount_point, name).decode(errors="replace")
    except OSError:  # see `_CANNOT_ASK`
        return None


def _failure_text(mount_point: Path, error: OSError) -> str:
    unstored = _ask(mount_point, UNSTORED)
    if unstored == "" and error.errno == errno.EIO:
        return "some of its changes were rejected. Check the log of the mount and the trash, then try again"
    return (
        f"cannot commit its dirty data ({error.strerror}){f' of {unstored}' if unstored else ''}."
        " Remove the cause and try again. If the local disk can hold the data, you can instead save it there and"
        " have it sent in the background with: dfs umount --force"
    )


def detach(mount_point: Path) -> None:
    """Unmount lazily: the mount point is free immediately, and open files keep working until they are closed."""
    number = _unmount(mount_point, MNT_DETACH)
    if number:
        raise call_error(number, "unmount", mount_point)


def _unmount(mount_point: Path, flags: int = 0) -> int:
    """Try to unmount once. Return the error number, or 0 on success."""
    if mount_point == ROOT:
        return errno.EINVAL  # never detach the root file system
    if os.geteuid():
        if shutil.which(HELPER) is None:
            return errno.EPERM
        command = [HELPER, "-u", *(["-z"] if flags & MNT_DETACH else []), "--", str(mount_point)]
        done = subprocess.run(  # noqa: S603 - a system program from PATH
            command, stderr=subprocess.PIPE, timeout=HELPER_TIMEOUT_S, check=False
        )
        if not done.returncode:
            return 0
        if b"busy" in done.stderr:
            return errno.EBUSY
        raise LocalFileError(f"cannot unmount {str(mount_point)!r}: {done.stderr.decode(errors='replace').strip()}")
    libc = ctypes.CDLL(None, use_errno=True)
    return ctypes.get_errno() if libc.umount2(os.fsencode(mount_point), flags) else 0


def _users(mount_point: Path) -> str:
    """Name up to three processes that use a mount, among those that this user can inspect."""
    return ", ".join(f"{name} ({pid})" for pid, name in _using(str(mount_point)))


def _using(mount_point: str) -> Iterator[tuple[str, str]]:
    count = 0
    for process in Path("/proc").iterdir():
        if not process.name.isdecimal():
            continue
        with contextlib.suppress(OSError):
            links = [process / "cwd", process / "root", *(process / "fd").iterdir()]
            used = (str(link.readlink()) for link in links)
            if any(path == mount_point or path.startswith(mount_point + "/") for path in used):
                yield process.name, (process / "comm").read_text(encoding="utf-8", errors="replace").strip()
                count += 1
                if count >= 3:
                    return


def call_error(number: int, doing: str, mount_point: Path) -> LocalFileError:
    hint = "; this requires CAP_SYS_ADMIN, or fusermount3 for a user other than root" if number == errno.EPERM else ""
    return LocalFileError(f"cannot {doing} {str(mount_point)!r}: {os.strerror(number)}{hint}")

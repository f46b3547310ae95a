"""The kernel's side of the dfs mounts: reads the mount table, and mounts and detaches FUSE file systems.

Root makes the system calls directly. Other users need the setuid program `fusermount3` (package fuse3). Nothing here
waits for a mount's daemon; the commands that do are in dfs.mount.control.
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
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dfs import paths
from dfs.errors import ConfigError, LocalFileError
from dfs.mount.options import DEFAULT_LABEL, MountOptions, split_source
from dfs.system import presence
from dfs.system.mounts import call_mount, parse_mountinfo, read_mounts

DEVICE: Final = Path("/dev/fuse")
FILE_SYSTEM_TYPE: Final = "fuse.dfs"  # as in /proc/mounts
HELPER: Final = "fusermount3"
HELPER_TIMEOUT_S: Final = 20.0
APPARMOR: Final = Path("/etc/apparmor.d/fusermount3")  # the profile of Ubuntu 25.04 and later
LINKS_MAX: Final = 40  # the kernel's limit for following symbolic links
ROOT: Final = Path("/")
DEFAULTS: Final = MountOptions()
_USER: Final = re.compile(r"\buser_id=(\d+)")

# A command sends a request to the daemon by reading one of these extended attributes of the mount point.
RESTART: Final = "user.dfs.restart"  # restarts the daemon; the value is the new version and PID
STORED: Final = "system.dfs.stored"  # commits all dirty data; system.* needs no permission
UNSTORED: Final = "system.dfs.unstored"  # the paths of some files whose commits fail, as text
ABANDONED: Final = "system.dfs.abandoned"  # the paths of some closed files whose changes were not applied
ABORT: Final = "system.dfs.abort"  # fails all calls, and returns when unsent changes are saved
ASKING_THREAD: Final = "dfs-umount"  # the name of the thread that reads `STORED` and the like
UNMOUNTERS: Final = ("umount", HELPER)  # programs that examine a mount first, and unmount it even if that fails

# Flags of mount(2) and umount2(2)
MS_RDONLY: Final = 1
MS_NOSUID: Final = 2
MS_NODEV: Final = 4
MS_NOEXEC: Final = 8
MS_REMOUNT: Final = 32
MS_NOSYMFOLLOW: Final = 256
MNT_FORCE: Final = 1
MNT_DETACH: Final = 2
UMOUNT_NOFOLLOW: Final = 8


# --- the mount table ----------------------------------------------------------------------------------------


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
        _, path = split_source(self.source)
        return paths.normalise(path)

    @property
    def is_read_only(self) -> bool:
        return "ro" in self.options.split(",")

    def may_belong_to(self, cluster: str) -> bool:
        """Return false if the source names another cluster. A source from /etc/fstab often names none."""
        label, _ = split_source(self.source)
        return label in (cluster, DEFAULT_LABEL)


def mounts() -> list[Mount]:
    """Return the dfs mounts of this mount namespace."""
    found = []
    for entry in read_mounts():
        if entry.kind != FILE_SYSTEM_TYPE:
            continue
        _, _, minor = entry.device.partition(":")
        user_match = _USER.search(entry.super_options)
        user = int(user_match[1]) if user_match else 0
        found.append(
            Mount(mount_point=Path(entry.point), source=entry.source, number=minor, options=entry.options, user=user)
        )
    return found


def is_mounted(mount_point: Path) -> bool:
    """Return whether a resolved path is a dfs mount point."""
    return any(found.mount_point == mount_point for found in mounts())


def resolve_mount_point(mount_point: Path) -> Path:
    """Resolve the path of a mount point without accessing the mount itself, which may hang."""
    known = {found.mount_point for found in mounts()}
    for _ in range(LINKS_MAX):
        mount_point = Path(os.path.realpath(mount_point.parent)) / mount_point.name
        if mount_point in known or not presence.is_symlink(mount_point):
            break
        mount_point = mount_point.parent / mount_point.readlink()
    return mount_point


def device_at(mount_point: Path) -> str:
    """Return the device number of the topmost file system on a mount point, or "" if there is none."""
    for entry in reversed(read_mounts()):
        if Path(entry.point) == mount_point:
            return entry.device
    return ""


def mount_point_names() -> set[str]:
    """Return the last component of each mount point of any process, whatever its namespace and root directory."""
    lines: set[bytes] = set()
    for process in Path("/proc").iterdir():
        if process.name.isdigit():
            with contextlib.suppress(OSError):  # the process has exited
                *complete_lines, _ = (process / "mountinfo").read_bytes().split(b"\n")
                lines.update(complete_lines)
    entries = parse_mountinfo(b"\n".join(lines))
    return {paths.basename(paths.decode_name(os.fsencode(entry.point))) for entry in entries}


# --- mounting -----------------------------------------------------------------------------------------------


def mount(mount_point: Path, source: str, options: MountOptions = DEFAULTS) -> int:
    """Mount a FUSE file system and return the descriptor from which its requests are read."""
    fd = _open_device()
    is_root = os.geteuid() == 0
    is_shared = is_root if options.is_shared is None else options.is_shared
    fuse_options = ["default_permissions"]
    if is_shared:
        fuse_options.append("allow_other")
    fuse_options += options.selinux
    flags = mount_flags(options)
    if not is_root:
        os.close(fd)  # the helper opens its own
        return _mount_by_helper(mount_point, source, [*fuse_options, *flags])
    # `rootmode` is S_IFDIR in octal: the root of the file system is a directory.
    data = ",".join([f"fd={fd},rootmode=40000,user_id={os.getuid()},group_id={os.getgid()}", *fuse_options])
    if error_number := call_mount(source, mount_point, FILE_SYSTEM_TYPE, sum(flags.values()), data):
        os.close(fd)
        raise call_error(error_number, "mount", mount_point)
    return fd


def _open_device() -> int:
    if not presence.exists(DEVICE):
        raise ConfigError(
            f"{DEVICE} does not exist: load the kernel module (modprobe fuse), or start the container with"
            " --device /dev/fuse"
        )
    try:
        return os.open(DEVICE, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigError(
            f"cannot open {DEVICE}: {error.strerror}; make it accessible to all users (chmod 666 {DEVICE}), or start"
            f" the container with --device {DEVICE}"
        ) from None


def mount_flags(options: MountOptions) -> dict[str, int]:
    """Return the flags for mount(2), keyed by their names for fusermount3."""
    flags = {"nosuid": MS_NOSUID, "nodev": MS_NODEV}
    if options.is_read_only:
        flags["ro"] = MS_RDONLY
    if not options.has_programs:
        flags["noexec"] = MS_NOEXEC
    if not options.follows_symlinks:
        flags["nosymfollow"] = MS_NOSYMFOLLOW
    return flags


def _mount_by_helper(mount_point: Path, source: str, options: list[str]) -> int:
    """Run fusermount3, which sends the descriptor of the new mount over a socket."""
    program = shutil.which(HELPER)
    if program is None:
        raise ConfigError(f"{HELPER} is not installed; install the package fuse3, or mount as root")
    option_text = ",".join([f"fsname={source.replace(',', '_')}", "subtype=dfs", *options])
    receiver, sender = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    with receiver, sender:
        helper = subprocess.run(  # noqa: S603 - a system program from PATH
            [program, "-o", option_text, "--", str(mount_point)],
            env={**os.environ, "_FUSE_COMMFD": str(sender.fileno())},
            pass_fds=(sender.fileno(),),
            stderr=subprocess.PIPE,
            timeout=HELPER_TIMEOUT_S,
            check=False,
        )
        if helper.returncode:
            raise _helper_mount_error(mount_point, helper.stderr)
        _, descriptors, _, _ = socket.recv_fds(receiver, bufsize=1, maxfds=1)
    fd = descriptors[0]
    os.set_inheritable(fd, False)
    return fd


def _helper_mount_error(mount_point: Path, stderr: bytes) -> LocalFileError:
    reason = stderr.decode(errors="replace").strip()
    if "Permission denied" in reason and presence.exists(APPARMOR):
        reason += (
            f"; AppArmor may restrict where {HELPER} can mount: use a mount point in your home directory, /mnt"
            f" or /media, or allow this one in {APPARMOR.parent}/local/{APPARMOR.name}"
        )
    return LocalFileError(f"cannot mount {str(mount_point)!r}: {reason}")


def change_flags(mount_point: Path, options: MountOptions) -> int:
    """Remount without a request to the daemon. Return 0 or the errno."""
    flags = MS_REMOUNT | sum(mount_flags(options).values())
    return call_mount(None, mount_point, None, flags)


def enter_namespace(namespace: str) -> None:
    """Move this single-threaded process to the mount namespace of a process ID or a namespace file."""
    is_pid = namespace.isdecimal()
    path = Path(f"/proc/{namespace}/ns/mnt" if is_pid else namespace)
    with path.open("rb") as file:
        os.setns(file, os.CLONE_NEWNS)


# --- unmounting ---------------------------------------------------------------------------------------------


def is_connected(fd: int) -> bool:
    """Return whether the file system of a FUSE device is neither unmounted nor aborted."""
    poll = select.poll()
    poll.register(fd, select.POLLERR)
    return not poll.poll(0)  # the device reports POLLERR once its connection has ended


def detach(mount_point: Path) -> None:
    """Unmount lazily: the mount point is free immediately, and open files keep working until they are closed."""
    if error_number := try_unmount(mount_point, MNT_DETACH):
        raise call_error(error_number, "unmount", mount_point)


def detach_own(mount_point: Path, fd: int, device_number: str) -> None:
    """Detach the file system that `fd` serves, unless another one has taken its place."""
    # The number alone is no proof, because the kernel reuses it once the file system has ended.
    if device_at(mount_point) == device_number and is_connected(fd):
        detach(mount_point)


def detach_all(mount_point: Path, *, aborts: bool = False) -> None:
    """Detach everything that is mounted on a path as root, without a request to a daemon. The path may be missing.

    With `aborts`, the file systems also end wherever else they are mounted.
    """
    flags = MNT_DETACH | UMOUNT_NOFOLLOW
    if aborts:
        flags |= MNT_FORCE
    error_number = 0
    while not error_number:  # each call removes one file system
        error_number = try_unmount(mount_point, flags)
    # EINVAL and ENOENT normally mean that nothing is left. The mount table confirms it.
    if error_number not in (errno.EINVAL, errno.ENOENT) or device_at(mount_point):
        raise call_error(error_number, "unmount", mount_point)


def try_unmount(mount_point: Path, flags: int = 0) -> int:
    """Try to unmount once, with the flags of umount2(2). Return the error number, or 0 on success."""
    if mount_point == ROOT:
        return errno.EINVAL  # never detach the root file system
    if os.geteuid() != 0:
        return _unmount_by_helper(mount_point, is_lazy=bool(flags & MNT_DETACH))
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.umount2(os.fsencode(mount_point), flags) != 0:
        return ctypes.get_errno()
    return 0


def _unmount_by_helper(mount_point: Path, *, is_lazy: bool) -> int:
    if shutil.which(HELPER) is None:
        return errno.EPERM
    arguments = ["-u", "-z"] if is_lazy else ["-u"]
    helper = subprocess.run(  # noqa: S603 - a system program from PATH
        [HELPER, *arguments, "--", str(mount_point)], stderr=subprocess.PIPE, timeout=HELPER_TIMEOUT_S, check=False
    )
    if not helper.returncode:
        return 0
    if b"busy" in helper.stderr:
        return errno.EBUSY
    raise LocalFileError(f"cannot unmount {str(mount_point)!r}: {helper.stderr.decode(errors='replace').strip()}")


def call_error(error_number: int, action: str, mount_point: Path) -> LocalFileError:
    """Return the error for a failed system call. `action` completes "cannot ... MOUNT_POINT"."""
    message = f"cannot {action} {str(mount_point)!r}: {os.strerror(error_number)}"
    if error_number == errno.EPERM:
        message += "; this requires CAP_SYS_ADMIN, or fusermount3 for a user other than root"
    return LocalFileError(message)

"""Mount and unmount a folder that a file descriptor of `/dev/fuse` answers for, and find those of this machine.

Root asks the kernel itself. Everybody else needs `fusermount3` (package fuse3), which may do it for them.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dfs import paths
from dfs.errors import ConfigError, InvalidArgument, LocalFileError, Unsupported
from dfs.mount.options import DEFAULT_LABEL, MountOptions, split_source

DEVICE: Final = Path("/dev/fuse")
KIND: Final = "fuse.dfs"  # of a file system, as in /proc/mounts
HELPER: Final = "fusermount3"
HELPER_TIMEOUT_S: Final = 20.0
READAHEAD_KIB: Final = 2048  # that the kernel reads ahead, by two requests at a time; its own choice is 128
UNMOUNT_WAIT_S: Final = 10.0  # for programs that still use a folder, before its connection is cut
LINKS_MAX: Final = 40  # symbolic links that are followed, as by the kernel
RESTART: Final = "user.dfs.restart"  # an extended attribute of a folder: its next server tells who that is
STORED: Final = "system.dfs.stored"  # another one, which is told when all is; the kernel asks for nobody's rights
ROOT: Final = Path("/")
READ_ONLY: Final = 1  # flags of mount(2) and umount2(2)
NO_SUID: Final = 2
NO_DEVICES: Final = 4
NO_PROGRAMS: Final = 8
REMOUNT: Final = 32
NO_SYMFOLLOW: Final = 256
DETACH: Final = 2
CLONE_NEWNS: Final = 0x20000
DEFAULTS: Final = MountOptions()
APPARMOR: Final = Path("/etc/apparmor.d/fusermount3")  # the profile of Ubuntu 25.04 and later
_NOT_TOLD: Final = frozenset(  # by a server that is gone, or of an earlier release, or of a user who lets nobody in
    {errno.ENOTCONN, errno.ECONNABORTED, errno.EOPNOTSUPP, errno.ENODATA, errno.EACCES, errno.EPERM}
)
_ESCAPED: Final = re.compile(r"\\([0-7]{3})")  # a space, tab, newline or backslash in /proc/self/mountinfo
_USER: Final = re.compile(r"\buser_id=(\d+)")


@dataclass(frozen=True, slots=True)
class Mount:
    """A mounted folder. `source` names the cluster and the path in it; `number` is that of the kernel's connection, and
    `user` who mounted it."""

    folder: Path
    source: str
    number: str
    options: str
    user: int = 0

    @property
    def path(self) -> str:
        """The mounted directory of the cluster."""
        return paths.normalise(split_source(self.source)[1])

    def may_belong_to(self, cluster: str) -> bool:
        """Return false if the source names another cluster. A source from /etc/fstab often names none."""
        return split_source(self.source)[0] in (cluster, DEFAULT_LABEL)


def mounts() -> list[Mount]:
    """Return the folders of this machine that are mounted from a cluster."""
    try:
        table = Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="surrogateescape")
    except FileNotFoundError:  # not Linux, so dfs cannot be mounted
        return []
    found = []
    for line in table.splitlines():
        fields, _, rest = line.partition(" - ")
        kind, source, words = rest.split(" ", 2)
        if kind == KIND:
            _, _, device, _, folder, options = fields.split(" ")[:6]
            number = device.partition(":")[2]
            user = _USER.search(words)
            found.append(
                Mount(Path(_unescaped(folder)), _unescaped(source), number, options, int(user[1]) if user else 0)
            )
    return found


def _unescaped(text: str) -> str:
    return _ESCAPED.sub(lambda match: chr(int(match[1], 8)), text)


def mounted_at(folder: Path) -> Path:
    """Return the full path of a folder without asking what is mounted there, which may not answer."""
    known = {found.folder for found in mounts()}
    for _ in range(LINKS_MAX):
        folder = Path(os.path.realpath(folder.parent)) / folder.name
        if folder in known or not folder.is_symlink():
            break
        folder = folder.parent / folder.readlink()
    return folder


def restart(folder: Path) -> str:
    """Let the installed version of dfs serve a mounted folder; return its version and process."""
    place = mounted_at(folder.absolute())
    _require(place)
    try:
        return "{} (process {})".format(*os.getxattr(place, RESTART).decode().split())
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            raise Unsupported(
                f"{str(place)!r} can only be unmounted and mounted again: its kernel is older than Linux 6.9, or the"
                " process that starts its servers is gone"
            ) from None
        raise _error(error.errno or 0, "restart the server of", place) from None


def _require(folder: Path) -> None:
    """Raise `InvalidArgument` when dfs has not mounted a folder."""
    if not any(found.folder == folder for found in mounts()):
        raise InvalidArgument(f"{str(folder)!r} is not a folder that dfs has mounted; `dfs mount` lists them")


def mount(folder: Path, source: str, options: MountOptions = DEFAULTS) -> int:
    """Mount a FUSE file system and return the descriptor from which its requests are read."""
    if not DEVICE.exists():
        raise ConfigError(
            f"{DEVICE} is missing: this machine's kernel has no FUSE (try: modprobe fuse), or a container"
            " was started without it (--device /dev/fuse)"
        )
    try:
        fd = os.open(DEVICE, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        raise ConfigError(
            f"this user cannot open {DEVICE}: {error.strerror}; let all users open it (chmod 666 {DEVICE}), and a"
            f" container use it (--device {DEVICE})"
        ) from None
    is_shared = not os.geteuid() if options.is_shared is None else options.is_shared
    words = ["default_permissions", *(["allow_other"] if is_shared else []), *options.selinux]
    if os.geteuid():
        os.close(fd)
        return _mount_by_helper(folder, source, [*words, *_flags(options)])
    data = ",".join([f"fd={fd},rootmode=40000,user_id={os.getuid()},group_id={os.getgid()}", *words])
    libc = ctypes.CDLL(None, use_errno=True)
    arguments = (os.fsencode(text) for text in (source, folder, KIND))
    if libc.mount(*arguments, ctypes.c_ulong(sum(_flags(options).values())), os.fsencode(data)):
        os.close(fd)
        raise _error(ctypes.get_errno(), "mount", folder)
    return fd


def _flags(options: MountOptions) -> dict[str, int]:
    """Return the flags for mount(2), keyed by their names for fusermount3."""
    return (
        {"nosuid": NO_SUID, "nodev": NO_DEVICES}
        | ({"ro": READ_ONLY} if options.is_read_only else {})
        | ({} if options.has_programs else {"noexec": NO_PROGRAMS})
        | ({} if options.follows_symlinks else {"nosymfollow": NO_SYMFOLLOW})
    )


def remount(folder: Path, options: MountOptions, *, is_fake: bool = False) -> None:
    """Replace the kernel's flags of a mount. Dirty data is committed before the mount becomes read-only."""
    place = mounted_at(folder.absolute())
    _require(place)
    if os.geteuid():
        raise LocalFileError(f"cannot remount {str(place)!r}: only root can; unmount it and mount it again instead")
    if is_fake:
        return
    if options.is_read_only:
        _wait_until_stored(place)
    flags = ctypes.c_ulong(REMOUNT | sum(_flags(options).values()))
    if ctypes.CDLL(None, use_errno=True).mount(None, os.fsencode(place), None, flags, None):
        raise _error(ctypes.get_errno(), "remount", place)


def enter_namespace(namespace: str) -> None:
    """Move this single-threaded process to the mount namespace of a process ID or a namespace file."""
    with Path(f"/proc/{namespace}/ns/mnt" if namespace.isdecimal() else namespace).open("rb") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNS):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _mount_by_helper(folder: Path, source: str, words: list[str]) -> int:
    program = shutil.which(HELPER)
    if program is None:
        raise ConfigError(f"{HELPER} is missing, which mounts for users; install the package fuse3, or mount as root")
    options = ",".join([f"fsname={source.replace(',', '_')}", "subtype=dfs", *words])
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    with ours, theirs:
        environ = {**os.environ, "_FUSE_COMMFD": str(theirs.fileno())}
        command = [program, "-o", options, "--", str(folder)]
        done = subprocess.run(  # noqa: S603 - the program of the system, found in PATH
            command,
            env=environ,
            pass_fds=(theirs.fileno(),),
            stderr=subprocess.PIPE,
            timeout=HELPER_TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            reason = done.stderr.decode(errors="replace").strip()
            if "Permission denied" in reason and APPARMOR.exists():
                reason += (
                    f"; AppArmor may restrict where {HELPER} can mount: use a mount point in your home directory, /mnt"
                    f" or /media, or allow this one in {APPARMOR.parent}/local/{APPARMOR.name}"
                )
            raise LocalFileError(f"cannot mount {str(folder)!r}: {reason}")
        _, descriptors, _, _ = socket.recv_fds(ours, 1, 1)
    os.set_inheritable(descriptors[0], False)
    return descriptors[0]


def unmount(folder: Path, *, is_lazy: bool = False, wait_s: float = UNMOUNT_WAIT_S) -> None:
    """Take away a folder that dfs has mounted, when all that was closed in it is stored. One that is in use stays,
    unless this `is_lazy`: see `detach`."""
    _require(folder)
    if is_lazy:
        detach(folder)
        return
    _wait_until_stored(folder)
    deadline_s = time.monotonic() + wait_s
    while True:
        number = _unmount(folder)
        if not number:
            return
        if number != errno.EBUSY:
            raise _error(number, "unmount", folder)
        if time.monotonic() >= deadline_s:
            raise LocalFileError(
                f"{str(folder)!r} is in use by {_users(folder) or 'some program'}; end that, or take the folder away"
                " now and let it go when it is free: dfs umount --lazy"
            )
        time.sleep(0.1)


def _wait_until_stored(folder: Path) -> None:
    """Return when the cluster has all that was closed in a folder; raise why it cannot be stored.

    A thread asks, since one that waits in the kernel cannot be interrupted.
    """
    errors: list[OSError] = []

    def ask() -> None:
        try:
            os.getxattr(folder, STORED)
        except OSError as error:
            errors.append(error)

    asking = threading.Thread(target=ask, daemon=True)
    asking.start()
    asking.join()
    for error in errors:
        if error.errno not in _NOT_TOLD:
            raise LocalFileError(
                f"{str(folder)!r} stays: not all that programs have written there can be stored ({error.strerror}). Try"
                " again, or give that up: dfs umount --lazy"
            )


def detach(folder: Path) -> None:
    """Take a folder away from its place now; programs that use it go on until they are done."""
    number = _unmount(folder, DETACH)
    if number:
        raise _error(number, "unmount", folder)


def _unmount(folder: Path, flags: int = 0) -> int:
    """Try to unmount; return the error number, 0 when it is done."""
    if folder == ROOT:
        return errno.EINVAL  # the kernel would take away the machine's own files
    if os.geteuid():
        if shutil.which(HELPER) is None:
            return errno.EPERM
        command = [HELPER, "-u", *(["-z"] if flags & DETACH else []), "--", str(folder)]
        done = subprocess.run(  # noqa: S603 - the program of the system, found in PATH
            command, stderr=subprocess.PIPE, timeout=HELPER_TIMEOUT_S, check=False
        )
        if not done.returncode:
            return 0
        if b"busy" in done.stderr:
            return errno.EBUSY
        raise LocalFileError(f"cannot unmount {str(folder)!r}: {done.stderr.decode(errors='replace').strip()}")
    libc = ctypes.CDLL(None, use_errno=True)
    return ctypes.get_errno() if libc.umount2(os.fsencode(folder), flags) else 0


def set_readahead(folder: Path) -> None:
    """Let the kernel read ahead while a program takes what it has; only root may, and without it all works, too."""
    for found in mounts():
        if found.folder == folder:
            place = Path(f"/sys/class/bdi/0:{found.number}/read_ahead_kb")
            with contextlib.suppress(OSError):
                place.write_text(str(READAHEAD_KIB), encoding="ascii")


def _users(folder: Path) -> str:
    """Return the first programs that use a folder, as far as this user may see them."""
    return ", ".join(f"{name} ({pid})" for pid, name in _using(str(folder)))


def _using(folder: str) -> Iterator[tuple[str, str]]:
    count = 0
    for process in Path("/proc").iterdir():
        if not process.name.isdecimal():
            continue
        with contextlib.suppress(OSError):
            places = [process / "cwd", process / "root", *(process / "fd").iterdir()]
            used = (str(place.readlink()) for place in places)
            if any(place == folder or place.startswith(folder + "/") for place in used):
                yield process.name, (process / "comm").read_text(encoding="utf-8", errors="replace").strip()
                count += 1
                if count >= 3:
                    return


def _error(number: int, doing: str, folder: Path) -> LocalFileError:
    hint = "; only root may, or use fusermount3 as a user" if number == errno.EPERM else ""
    return LocalFileError(f"cannot {doing} {str(folder)!r}: {os.strerror(number)}{hint}")

"""A process that makes file system calls on request, for the differential test of the mount.

It runs as a script and imports only the standard library. Requests `(name, arguments)` and results are pickled on the
standard streams. The script forks one child per session, so that a session can change its user permanently and can exit
with descriptors open. Descriptors have names such as "fd0"; a target is a path, a descriptor or "fd0/name".
"""

import contextlib
import ctypes
import errno
import fcntl
import hashlib
import mmap
import os
import pickle
import random
import shutil
import stat
import struct
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

EXPLICIT_BEFORE_NS = 1_500_000_000 * 10**9  # generated times are earlier; later ones come from the clock
FLOCK = struct.Struct("hhqqi4x")
ACL_NAMES = {"access": "system.posix_acl_access", "default": "system.posix_acl_default"}
ACL_TAGS = {"u": (0x01, 0x02), "g": (0x04, 0x08), "m": (0x10, 0x10), "o": (0x20, 0x20)}  # without and with an ID
CONSTANTS = {
    **vars(os),
    **vars(fcntl),
    "0": 0,
    "KEEP_SIZE": 1,
    "PUNCH_HOLE": 2,
    "COLLAPSE_RANGE": 8,
    "ZERO_RANGE": 16,
    "INSERT_RANGE": 32,
    "RENAME_NOREPLACE": 1,
    "RENAME_EXCHANGE": 2,
}
AT_FDCWD, AT_SYMLINK_FOLLOW = -100, 0x400

libc = ctypes.CDLL(None, use_errno=True)
descriptors: dict[str, int] = {}
calls: dict[str, Callable[..., object]] = {}


def call(function: Callable[..., object]) -> Callable[..., object]:
    calls[function.__name__.rstrip("_")] = function
    return function


def bits(names: str) -> int:
    return sum(CONSTANTS[name] for name in names.split("|"))


def fd(name: str) -> int:
    if name not in descriptors:
        raise OSError(errno.EBADF, name)
    return descriptors[name]


def at(target: str) -> tuple[str, int | None]:
    """Split a target into a path and the directory descriptor that it is relative to."""
    first, _, rest = target.partition("/")
    return (rest, fd(first)) if first.startswith("fd") else (target, None)


def on(function: Callable[..., Any], target: str, *arguments: object, **named: object) -> Any:
    """Call a function that accepts a path, a path with `dir_fd`, or a descriptor."""
    path, directory = at(target)
    if directory is None:
        return function(path, *arguments, **named)
    return function(path, *arguments, dir_fd=directory, **named) if path else function(directory, *arguments, **named)


def checked(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), "libc")


def data(size: int, seed: int) -> bytes:
    """Return reproducible bytes. The period is prime, so a block at a wrong offset is detected."""
    return (random.Random(seed).randbytes(min(size, 4099)) * (size // 4099 + 1))[:size]


def digest(content: bytes) -> str:
    if len(content) <= 24:
        return repr(content)
    return f"{len(content)} bytes, {content.count(0)} zeros, hash {hashlib.sha256(content).hexdigest()[:10]}"


def attributes(status: os.stat_result) -> dict[str, object]:
    found: dict[str, object] = {
        "mode": stat.filemode(status.st_mode),
        "owner": f"{status.st_uid}:{status.st_gid}",
        "mtime": status.st_mtime_ns if status.st_mtime_ns < EXPLICIT_BEFORE_NS else "recent",
    }
    if stat.S_ISDIR(status.st_mode):  # local file systems disagree on its size and link count
        return found | {"removed": not status.st_nlink}
    return found | {"size": status.st_size, "links": status.st_nlink}


# --- descriptors and data -----------------------------------------------------------------------------------


@call
def open_(name: str, target: str, flags: str, mode: str = "644") -> None:
    if name in descriptors:
        close(name)
    descriptors[name] = on(os.open, target, bits(flags), int(mode, 8))


@call
def close(name: str) -> None:
    number = fd(name)
    del descriptors[name]
    os.close(number)


@call
def dup(name: str, source: str) -> None:
    number = os.dup(fd(source))
    if name in descriptors:
        close(name)
    descriptors[name] = number


@call
def write(name: str, size: int, seed: int) -> int:
    return os.write(fd(name), data(size, seed))


@call
def pwrite(name: str, offset: int, size: int, seed: int) -> int:
    return os.pwrite(fd(name), data(size, seed), offset)


@call
def write_and_fsync(name: str, count: int, size: int, seed: int) -> None:
    for number in range(count):
        os.write(fd(name), data(size, seed + number))
        os.fsync(fd(name))


@call
def mmap_write(name: str, offset: int, size: int, seed: int) -> None:
    length = os.fstat(fd(name)).st_size
    if offset < length:
        with mmap.mmap(fd(name), length) as mapped:
            mapped[offset : offset + size] = data(min(size, length - offset), seed)
            mapped.flush()


@call
def read(name: str, size: int) -> str:
    return digest(os.read(fd(name), size))


@call
def pread(name: str, offset: int, size: int) -> str:
    return digest(os.pread(fd(name), size, offset))


@call
def lseek(name: str, offset: int, whence: str) -> int:
    return os.lseek(fd(name), offset, bits(whence))


@call
def set_flags(name: str, flags: str) -> None:
    fcntl.fcntl(fd(name), fcntl.F_SETFL, bits(flags))


@call
def fsync(name: str) -> str | None:
    before_ns = os.fstat(fd(name)).st_mtime_ns
    os.fsync(fd(name))
    return None if os.fstat(fd(name)).st_mtime_ns == before_ns else "the modification time changed"


@call
def layout(name: str) -> tuple[list[tuple[int, int]], int, int, int]:
    """Return the data ranges, the bytes that st_blocks reports, and the nonzero bytes in total and in the holes."""
    number, status = fd(name), os.fstat(fd(name))
    position, ranges, end = os.lseek(number, 0, os.SEEK_CUR), [], 0
    try:
        while True:
            start = os.lseek(number, end, os.SEEK_DATA)
            end = os.lseek(number, start, os.SEEK_HOLE)
            if not start < end <= status.st_size:
                raise OSError(errno.ERANGE, name)
            ranges.append((start, end))
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
    finally:
        os.lseek(number, position, os.SEEK_SET)
    content = bytearray(os.pread(number, status.st_size + 1, 0))
    nonzero = len(content) - content.count(0)
    for start, end in ranges:
        content[start:end] = bytes(end - start)
    return ranges, status.st_blocks * 512, nonzero, len(content) - content.count(0)


@call
def truncate(target: str, size: int) -> None:
    on(os.truncate, target, size)


@call
def fallocate(name: str, mode: str, offset: int, size: int) -> None:
    checked(libc.fallocate(fd(name), bits(mode), ctypes.c_int64(offset), ctypes.c_int64(size)))


def copy_range(source: int, target: int, size: int, *offsets: int) -> int:
    """Call copy_file_range(2), which some builds of Python lack. Without `offsets`, the descriptors advance."""
    source_at, target_at = [ctypes.byref(ctypes.c_int64(offset)) for offset in offsets] or (None, None)
    count = libc.copy_file_range(source, source_at, target, target_at, ctypes.c_size_t(size), 0)
    if count < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return count


@call
def copy_file_range(source: str, offset: int, target: str, target_offset: int, size: int) -> int:
    """Repeat the call until it has copied everything: a short count is valid."""
    total = 0
    while total < size and (
        count := copy_range(fd(source), fd(target), size - total, offset + total, target_offset + total)
    ):
        total += count
        if os.path.sameopenfile(fd(source), fd(target)):  # a second call would copy what the first one appended
            break
    return total


# --- attributes ---------------------------------------------------------------------------------------------


@call
def stat_(target: str) -> dict[str, object]:
    return attributes(on(os.stat, target))


@call
def stat_field(target: str, field: str) -> int:
    return getattr(on(os.stat, target), field)


@call
def access(target: str, mode: str) -> bool:
    return on(os.access, target, bits(mode))


@call
def chmod(target: str, mode: str) -> None:
    on(os.chmod, target, int(mode, 8))


@call
def chown(target: str, uid: int, gid: int) -> None:
    on(os.chown, target, uid, gid)


@call
def lchown(path: str, uid: int, gid: int) -> None:
    os.lchown(path, uid, gid)


@call
def utimens(target: str, time_ns: int | None) -> None:
    on(os.utime, target, **({} if time_ns is None else {"ns": (time_ns, time_ns)}))


@call
def set_acl(target: str, kind: str, text: str) -> None:
    """`text` has the form "u::6,u:1000:4,g::4,m::4,o::0"."""
    value = struct.pack("<I", 2)
    for entry in text.split(","):
        tag, number, permissions = entry.split(":")
        value += struct.pack("<HHI", ACL_TAGS[tag][bool(number)], int(permissions), int(number or 0xFFFFFFFF))
    on(os.setxattr, target, ACL_NAMES[kind], value)


@call
def set_capability(target: str) -> None:
    on(os.setxattr, target, "security.capability", struct.pack("<5I", 0x02000000, 1 << 10, 0, 0, 0))


@call
def setxattr(target: str, name: str, size: int, flags: str) -> None:
    on(os.setxattr, target, name, data(size, size), bits(flags))


@call
def getxattr(target: str, name: str) -> str:
    return on(os.getxattr, target, name).hex()


@call
def listxattr(target: str) -> list[str]:
    return sorted(name for name in on(os.listxattr, target) if name != "security.selinux")


@call
def removexattr(target: str, name: str) -> None:
    on(os.removexattr, target, name)


# --- names --------------------------------------------------------------------------------------------------


@call
def mkdir(target: str, mode: str) -> None:
    on(os.mkdir, target, int(mode, 8))


@call
def mkfifo(target: str, mode: str) -> None:
    on(os.mkfifo, target, int(mode, 8))


@call
def symlink(text: str, target: str) -> None:
    path, directory = at(target)
    os.symlink(text, path, dir_fd=directory)


@call
def readlink(target: str) -> str:
    return on(os.readlink, target)


@call
def link(source: str, target: str) -> None:
    """A descriptor as the source is linked through /proc, which needs no privilege."""
    (old, old_at), (new, new_at) = at(source), at(target)
    old, flags = (old, 0) if old else (f"/proc/self/fd/{old_at}", AT_SYMLINK_FOLLOW)
    checked(libc.linkat(old_at or AT_FDCWD, os.fsencode(old), new_at or AT_FDCWD, os.fsencode(new), flags))


@call
def unlink(target: str) -> None:
    on(os.unlink, target)


@call
def rmdir(target: str) -> None:
    on(os.rmdir, target)


@call
def rename(source: str, target: str, flags: str = "0") -> None:
    (old, old_at), (new, new_at) = at(source), at(target)
    checked(libc.renameat2(old_at or AT_FDCWD, os.fsencode(old), new_at or AT_FDCWD, os.fsencode(new), bits(flags)))


@call
def listdir(target: str) -> list[str]:
    return sorted(on(os.listdir, target))


# --- locks --------------------------------------------------------------------------------------------------


@call
def flock(name: str, kind: str) -> None:
    fcntl.flock(fd(name), bits(kind) | fcntl.LOCK_NB)


@call
def lock(name: str, command: str, kind: str, start: int, length: int) -> str | None:
    """For a GETLK command return only whether there is a conflict: which lock is reported is unspecified."""
    result = fcntl.fcntl(fd(name), bits(command), FLOCK.pack(bits(kind), os.SEEK_SET, start, length, 0))
    if "GETLK" not in command:
        return None
    return "free" if FLOCK.unpack(result)[0] == fcntl.F_UNLCK else "locked"


# --- programs -----------------------------------------------------------------------------------------------


@call
def sh(script: str) -> tuple[int, str]:
    """Return the exit status and the output. Error messages depend on the order of directory entries."""
    done = subprocess.run(["sh", "-c", script], stdin=subprocess.DEVNULL, capture_output=True, check=False)
    return done.returncode, digest(done.stdout)


# --- for the runner -----------------------------------------------------------------------------------------


@call
def start(directory: str, outside: str, uid: int, groups: Sequence[int]) -> None:
    os.chdir(directory)
    os.environ.update(OUTSIDE=outside, LC_ALL="C", TZ="UTC")
    os.umask(0o002)
    os.setgroups(groups)
    os.setgid(uid)
    os.setuid(uid)


@call
def open_files() -> dict[str, str]:
    """Return, for each descriptor, a path by which another process can open its file."""
    return {name: f"/proc/{os.getpid()}/fd/{number}" for name, number in descriptors.items()}


@call
def fsync_writable() -> None:
    for number in descriptors.values():
        if fcntl.fcntl(number, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY:
            os.fsync(number)


def walk(path: str, names: Sequence[str]) -> Iterator[tuple[str, os.stat_result]]:
    """Also look up `names` that are not listed, which finds stale directory entries in the kernel's cache."""
    status = os.lstat(path)
    yield path, status
    if stat.S_ISDIR(status.st_mode):
        listed = [entry.name for entry in Path(path).iterdir()]
        for name in sorted(listed):
            yield from walk(f"{path}/{name}", names)
        for name in set(names) - set(listed):
            with contextlib.suppress(FileNotFoundError):
                yield f"{path}/{name} (not listed)", os.lstat(f"{path}/{name}")


def xattrs(path: str, *, follow: bool = False) -> dict[str, bytes]:
    names = set(os.listxattr(path, follow_symlinks=follow)) - {"security.selinux"}
    return {name: os.getxattr(path, name, follow_symlinks=follow) for name in names}


def describe(path: str, status: os.stat_result, *, with_content: bool = True) -> dict[str, object]:
    facts, is_symlink = attributes(status), stat.S_ISLNK(status.st_mode)
    if is_symlink:
        facts["target"] = str(Path(path).readlink())
    elif stat.S_ISREG(status.st_mode) and with_content:
        facts["content"] = digest(Path(path).read_bytes())
    return facts | {name: value.hex() for name, value in xattrs(path, follow=not is_symlink).items()}


@call
def inodes(names: Sequence[str]) -> dict[str, int]:
    return {path: status.st_ino for path, status in walk(".", names)}


@call
def file_times() -> dict[str, int]:
    return {path: status.st_mtime_ns for path, status in walk(".", ()) if stat.S_ISREG(status.st_mode)}


@call
def tree(names: Sequence[str], held: dict[str, str], with_content: bool) -> dict[str, object]:
    """Return everything that is compared of all files, under keys such as "./a mode".

    `held` maps labels to the /proc paths of open descriptors. A further name or a descriptor of a file that is already
    described is recorded as an alias, so the result shows which of them share an inode.
    """
    files = [(path, path, status) for path, status in walk(".", names)]
    files += [(label, path, Path(path).stat()) for label, path in sorted(held.items())]
    found: dict[str, object] = {}
    first: dict[int, str] = {}
    for label, path, status in files:
        if first.setdefault(status.st_ino, label) == label:
            facts = describe(path, status, with_content=with_content)
        else:
            facts = attributes(status) | {"alias": first[status.st_ino]}
        found |= {f"{label} {key}": value for key, value in facts.items()}
    return found


# --- snapshots of the local directory -----------------------------------------------------------------------


class Saved(NamedTuple):
    status: os.stat_result
    facts: dict[str, object]
    xattrs: dict[str, bytes]
    content: bytes


snapshots: dict[str, dict[str, Saved]] = {}


@call
def snapshot(name: str) -> None:
    snapshots[name] = {}
    for path, status in walk(".", ()):
        os.open(path, os.O_PATH | os.O_NOFOLLOW)  # stays open, so that the inode number is not reused
        content = Path(path).read_bytes() if stat.S_ISREG(status.st_mode) else b""
        snapshots[name][path] = Saved(status, describe(path, status), xattrs(path), content)


@call
def is_in_snapshot(name: str, path: str) -> bool:
    return path in snapshots.get(name, ())


@call
def restore(name: str, top: str, kept_by_cluster: Sequence[str]) -> list[str]:
    """Restore the subtree at `top`: unchanged entries stay, all others are replaced. Return the paths that stayed."""
    wanted = {path: saved for path, saved in snapshots[name].items() if Path(path).is_relative_to(top)}
    kept: list[str] = []
    for path, status in list(walk(top, ())) if os.path.lexists(top) else ():
        if not os.path.lexists(path):
            continue
        if path in wanted and stays(path, status, wanted[path], path == top, path in kept_by_cluster):
            kept.append(path)
        elif stat.S_ISDIR(status.st_mode):
            shutil.rmtree(path)
        else:
            Path(path).unlink()
    restored = {wanted[path].status.st_ino: path for path in kept}
    for path, saved in wanted.items():
        if path in kept:
            continue
        if stat.S_ISDIR(saved.status.st_mode):
            Path(path).mkdir()
        elif restored.setdefault(saved.status.st_ino, path) != path:
            os.link(restored[saved.status.st_ino], path, follow_symlinks=False)
        else:
            create_file(path, saved)
    for path, saved in wanted.items():
        if stat.S_ISDIR(saved.status.st_mode):
            set_attributes(path, saved)
    return kept


def stays(path: str, status: os.stat_result, saved: Saved, is_top: bool, is_kept_by_cluster: bool) -> bool:
    """A file that was changed and then changed back may stay or be replaced, so the cluster's choice applies."""
    is_same = status.st_ino == saved.status.st_ino
    if stat.S_ISDIR(status.st_mode):
        return is_same or (is_top and stat.S_ISDIR(saved.status.st_mode))
    if not is_same or describe(path, status) | {"links": 0} != saved.facts | {"links": 0}:
        return False
    return is_kept_by_cluster or (status.st_ctime_ns == saved.status.st_ctime_ns and status.st_nlink == 1)


def create_file(path: str, saved: Saved) -> None:
    if stat.S_ISLNK(saved.status.st_mode):
        Path(path).symlink_to(str(saved.facts["target"]))
    elif stat.S_ISFIFO(saved.status.st_mode):
        os.mkfifo(path)
    else:
        Path(path).write_bytes(saved.content)
    set_attributes(path, saved)


def set_attributes(path: str, saved: Saved) -> None:
    os.lchown(path, saved.status.st_uid, saved.status.st_gid)
    for name in xattrs(path):
        os.removexattr(path, name, follow_symlinks=False)
    for name, value in saved.xattrs.items():
        os.setxattr(path, name, value, follow_symlinks=False)
    if not stat.S_ISLNK(saved.status.st_mode):
        Path(path).chmod(stat.S_IMODE(saved.status.st_mode))
    os.utime(path, ns=(saved.status.st_atime_ns, saved.status.st_mtime_ns), follow_symlinks=False)


# --- the process --------------------------------------------------------------------------------------------


def reply(result: object) -> None:
    pickle.dump(result, sys.stdout.buffer)
    sys.stdout.buffer.flush()


def session() -> int:
    """Serve requests. Return 0 after "exit", and 1 at the end of the input."""
    while True:
        try:
            name, arguments = pickle.load(sys.stdin.buffer)
        except EOFError:
            return 1
        if name == "exit":
            return 0
        try:
            reply(calls[name](*arguments))
        except OSError as error:
            reply(errno.errorcode[error.errno or 0])


def main() -> None:
    while True:
        if not os.fork():
            os._exit(session())
        if os.wait()[1]:
            return
        reply(None)  # to "exit": the kernel has closed the child's descriptors


if __name__ == "__main__":
    main()

"""The FUSE requests, as `dfs.mount.fuse.protocol.parsing` returns them: a `Header`, and a body of one of these classes.

A request concerns the node in its header. If the body has the name of an entry, that node is the directory. A `handle`
is the number with which the daemon has answered the open of a file or directory.

The parser fills most bodies by position, so the order of their fields must match its layouts.
"""

from typing import Any, NamedTuple

from dfs.mount.fuse.protocol.constants import Feature


class Header(NamedTuple):
    """The header of each request. `unique` is the request ID, and `pid` the ID of the calling thread."""

    size: int
    opcode: int
    unique: int
    node: int
    uid: int
    gid: int
    pid: int


class Init(NamedTuple):
    """The first request: the kernel's protocol version, and the features that it offers."""

    major: int
    minor: int
    max_readahead: int
    features: Feature


class Lookup(NamedTuple):
    name: str


class Forget(NamedTuple):
    """The kernel drops references: (node ID, count) pairs. No reply."""

    nodes: tuple[tuple[int, int], ...]


class GetAttributes(NamedTuple):
    flags: int
    handle: int


class SetAttributes(NamedTuple):
    """SETATTR. `valid` selects the fields to set. Times are nanoseconds since 1970."""

    valid: int
    handle: int
    size: int
    atime_ns: int
    mtime_ns: int
    mode: int
    uid: int
    gid: int


class ReadLink(NamedTuple):
    pass


class MakeSymlink(NamedTuple):
    name: str
    target: str


class MakeNode(NamedTuple):
    name: str
    mode: int
    rdev: int
    umask: int


class MakeDirectory(NamedTuple):
    name: str
    mode: int
    umask: int


class Unlink(NamedTuple):
    name: str


class RemoveDirectory(NamedTuple):
    name: str


class Rename(NamedTuple):
    name: str
    new_parent: int
    new_name: str
    flags: int


class Link(NamedTuple):
    """link(2): `node` is the existing file, and `name` its new entry."""

    node: int
    name: str


class Open(NamedTuple):
    """`flags` are those of open(2), and `open_flags` those of FUSE."""

    flags: int
    open_flags: int = 0


class OpenDirectory(NamedTuple):
    flags: int


class Create(NamedTuple):
    name: str
    flags: int
    mode: int
    umask: int


class CreateTemporary(NamedTuple):
    """open(2) with O_TMPFILE."""

    flags: int
    mode: int
    umask: int


class Seek(NamedTuple):
    """lseek(2) with SEEK_DATA or SEEK_HOLE. A negative offset arrives as a huge one."""

    handle: int
    offset: int
    whence: int


class Read(NamedTuple):
    handle: int
    offset: int
    size: int


class ReadDirectory(NamedTuple):
    """READDIR or READDIRPLUS. `offset` is that of the last entry returned, or 0."""

    handle: int
    offset: int
    size: int
    is_plus: bool


class Write(NamedTuple):
    """`data` is valid until the request is answered. `flags` are those of open(2), `write_flags` those of FUSE."""

    handle: int
    offset: int
    data: memoryview
    write_flags: int
    flags: int


class Flush(NamedTuple):
    """A descriptor was closed; its handle may have others. The `fcntl` locks of `owner` end."""

    handle: int
    owner: int = 0


class Release(NamedTuple):
    """The last descriptor or mapping of a handle is gone. The `flock` locks of `owner` end."""

    handle: int
    owner: int = 0


class ReleaseDirectory(NamedTuple):
    handle: int


class Fsync(NamedTuple):
    handle: int


class FsyncDirectory(NamedTuple):
    handle: int


class StatFs(NamedTuple):
    pass


class SetXattr(NamedTuple):
    name: str
    value: bytes
    flags: int


class GetXattr(NamedTuple):
    """`size` is that of the caller's buffer; 0 asks for the size of the value."""

    name: str
    size: int


class ListXattr(NamedTuple):
    size: int


class RemoveXattr(NamedTuple):
    name: str


class GetLock(NamedTuple):
    """The fields are those of `SetLock`."""

    handle: int
    owner: int
    start: int
    last: int
    kind: int
    pid: int
    is_flock: bool
    is_waiting: bool


class SetLock(NamedTuple):
    """Lock or unlock the bytes `start` to `last`, inclusive. `is_waiting`: block while the lock is held elsewhere."""

    handle: int
    owner: int
    start: int
    last: int
    kind: int
    pid: int
    is_flock: bool
    is_waiting: bool


class Interrupt(NamedTuple):
    """The process that waits for the request `unique` received a signal."""

    unique: int


class Allocate(NamedTuple):
    """fallocate(2)."""

    handle: int
    offset: int
    length: int
    mode: int


class CopyRange(NamedTuple):
    """copy_file_range(2) between two open files of this mount."""

    handle: int
    offset: int
    target_node: int
    target_handle: int
    target_offset: int
    length: int
    flags: int


class Destroy(NamedTuple):
    pass


class Unknown(NamedTuple):
    """A request with an unsupported opcode."""

    opcode: int


Body = tuple[Any, ...]  # one of the classes above

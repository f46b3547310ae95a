"""Modes, owners, timestamps, symbolic links and extended attributes, with the names and arguments of `os`.

The masters store modes and owners but do not enforce permissions.
"""

import contextlib
import os
import stat
from typing import TYPE_CHECKING, Final

import msgspec

from dfs import paths
from dfs.client.rpc.masters import Caller
from dfs.errors import DfsError, InvalidArgument, NoAttribute
from dfs.net import messages as m
from dfs.net.parts import TIME_MS_MAX, TIME_MS_MIN, TIME_NOW, FileStatus, LocatedFile, NewAttributes, split_time
from dfs.net.stamps import STAMP_XATTR
from dfs.rules.inheritance import is_private
from dfs.system import users
lazy from dfs.system.file_names import LongPath

SET_IDS: Final = stat.S_ISUID | stat.S_ISGID


class AttributeCalls(Caller):
    """The attribute methods of `DfsClient`. With `follow_symlinks=False` they act on a symbolic link itself."""

    if TYPE_CHECKING:

        def stat(self, path: paths.AnyPath) -> FileStatus: ...

    def chmod(self, path: str, mode: int, *, follow_symlinks: bool = True) -> None:
        """Set the permission bits of a file or directory."""
        self.set_attributes(path, NewAttributes(mode=mode), follow_symlinks=follow_symlinks)

    def chown(self, path: str, uid: int, gid: int, *, follow_symlinks: bool = True) -> None:
        """Set the numeric owner and group; -1 leaves a value unchanged."""
        new = NewAttributes(uid=None if uid == -1 else uid, gid=None if gid == -1 else gid)
        self.set_attributes(path, new, follow_symlinks=follow_symlinks)

    def utime(
        self,
        path: str,
        times: tuple[float, float] | None = None,
        *,
        ns: tuple[int, int] | None = None,
        follow_symlinks: bool = True,
    ) -> None:
        """Set the modification time from `times` (seconds) or `ns` (nanoseconds), by default to the current time.

        Both are (atime, mtime) pairs, as in `os.utime`. The access time is ignored. The modification time is stored in
        nanoseconds and clamped to the years 1000 to 9999.
        """
        if times is not None and ns is not None:
            raise InvalidArgument("give `times` or `ns`, not both")
        if times is not None:
            ns = 0, round(times[1] * 1_000_000) * 1000  # a float does not resolve nanoseconds
        new = NewAttributes(mtime_us=TIME_NOW) if ns is None else with_mtime(NewAttributes(), ns[1])
        self.set_attributes(path, new, follow_symlinks=follow_symlinks)

    def stored_time_ns(self, time_ns: int) -> int:
        """Return the time in nanoseconds that this cluster stores for a modification time, which it may clamp."""
        return kept_time_ns(time_ns)

    def set_attributes(
        self, path: str, attributes: NewAttributes, *, follow_symlinks: bool = True, inode: int = 0, version: int = 0
    ) -> FileStatus:
        """Set all given attributes atomically and return the new status.

        A nonzero `inode` or `version` is a precondition: raise `Conflict` if the file has a different one.
        """
        path = paths.normalise(path)
        reply = self._change(
            lambda call: m.SetAttributes(call, path, attributes, not follow_symlinks, inode, version), m.StatReply
        )
        return self._with_tail_size(reply, path)

    def create_file(
        self,
        path: str,
        attributes: NewAttributes | None = None,
        *,
        exclusive: bool = True,
        parents: bool = False,
    ) -> FileStatus:
        """Create an empty file, or a FIFO, socket or device node if the mode in `attributes` has that type.

        If the file exists, raise `AlreadyExists`; with `exclusive=False`, leave it unchanged and return its status.
        `parents` creates missing parent directories.
        """
        path, new = paths.normalise(path), with_creator(attributes) if attributes else creator()
        reply = self._change(lambda call: m.CreateFile(call, path, new, exclusive, parents), m.StatReply)
        return self._with_tail_size(reply, path)

    # --- symbolic links -----------------------------------------------------------------------------

    def symlink(self, src: str, dst: str, *, attributes: NewAttributes | None = None) -> None:
        """Create the symbolic link `dst` with the target `src`. The target is stored verbatim."""
        dst, link, new = paths.normalise(dst), _link_bytes(src), with_creator(attributes) if attributes else creator()
        self._change(lambda call: m.CreateFile(call, dst, new, True, False, link), m.StatReply)

    def readlink(self, path: str) -> str:
        """Return the target of a symbolic link; raise `InvalidArgument` if `path` is not one."""
        status = self.lstat(path)
        if not stat.S_ISLNK(status.mode):
            raise InvalidArgument(f"{path!r} is not a symbolic link")
        return paths.decode_name(status.link)

    def lstat(self, path: str) -> FileStatus:
        """Return the status of `path` without following a final symbolic link."""
        return self._status(path, is_itself=True)

    # --- extended attributes ------------------------------------------------------------------------

    def getxattr(self, path: str, attribute: str, *, follow_symlinks: bool = True) -> bytes:
        """Return the value of an extended attribute; raise `NoAttribute` if it does not exist."""
        _check_name(attribute)
        for name, value in self._status(path, is_itself=not follow_symlinks, with_xattrs=True).xattrs:
            if name == attribute:
                return value
        raise NoAttribute(f"{path!r} has no extended attribute {attribute!r}")

    def listxattr(self, path: str = "/", *, follow_symlinks: bool = True) -> list[str]:
        """Return the names of the extended attributes, sorted, without the one that identifies a file version."""
        status = self._status(path, is_itself=not follow_symlinks, with_xattrs=True)
        return [name for name, _ in status.xattrs if name != STAMP_XATTR]

    def setxattr(
        self, path: str, attribute: str, value: bytes, flags: int = 0, *, follow_symlinks: bool = True
    ) -> None:
        """Set an extended attribute; `flags` may be `os.XATTR_CREATE` or `os.XATTR_REPLACE`.

        The names and values of one file's extended attributes are limited to 16 KiB in total.
        """
        _check_name(attribute)
        new = NewAttributes(xattrs=((attribute, bytes(value)),), xattr_flags=flags)
        self.set_attributes(path, new, follow_symlinks=follow_symlinks)

    def removexattr(self, path: str, attribute: str, *, follow_symlinks: bool = True) -> None:
        """Remove an extended attribute; raise `NoAttribute` if it does not exist."""
        _check_name(attribute)
        self.set_attributes(path, NewAttributes(xattrs=((attribute, None),)), follow_symlinks=follow_symlinks)

    # --- internal -----------------------------------------------------------------------------------

    def _status(self, path: str, *, is_itself: bool = False, with_xattrs: bool = False) -> FileStatus:
        """Return the status of `path` from the leader."""
        path = paths.normalise(path)
        status = self._ask(m.Stat(path, 0, is_itself, with_xattrs), m.StatReply).status
        return normalized_status(status, path)

    def _with_tail_size(self, reply: m.StatReply, path: str) -> FileStatus:
        """Return the reply's file status. If the file is being appended to, try to query its up-to-date size."""
        if reply.is_open:
            with contextlib.suppress(DfsError):  # the change itself has succeeded
                return self.stat(path)
        return reply.status


def _link_bytes(target: paths.AnyPath) -> bytes:
    text = os.fspath(target)
    return text if isinstance(text, bytes) else paths.encode_name(text)


def creator() -> NewAttributes:
    """Return attributes that give a new file or directory the user and the umask of this process."""
    return NewAttributes(creator=_own_ids(), umask=users.current_umask())


def _own_ids() -> tuple[int, int]:
    return users.user_id(), users.group_id()


def with_creator(attributes: NewAttributes, own: NewAttributes | None = None) -> NewAttributes:
    """Return `attributes` with the user and the umask of `own`, by default `creator()`, unless they name others."""
    if attributes.creator and attributes.umask is not None:
        return attributes
    own = own or creator()
    umask = own.umask if attributes.umask is None else attributes.umask
    return msgspec.structs.replace(attributes, creator=attributes.creator or own.creator, umask=umask)


def as_copy(attributes: NewAttributes | None, source_mode: int, *, may_replace: bool) -> NewAttributes:
    """Return `attributes` for a copy of an entry whose `st_mode` is `source_mode`, unless they have their own mode.

    The owner may always fill the copy of a directory. Below feature level 8, the masters ignore the mode of the source,
    so the copy of a private one also gets an explicit mode. That must not widen the mode of a file that it replaces.
    """
    new = attributes or NewAttributes()
    if new.mode is not None or not source_mode:
        return new
    requested = source_mode & 0o777 | (stat.S_IRWXU if stat.S_ISDIR(source_mode) else 0)
    explicit = requested & (stat.S_IRWXU if may_replace else 0o777) if is_private(source_mode) else None
    return msgspec.structs.replace(new, mode=explicit, source_mode=requested)


def local_mode(status: os.stat_result) -> int:
    """Return the `st_mode` that a copy of a local entry follows, or 0 for a pipe or a device, and on Windows."""
    is_stored = stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)
    return status.st_mode if is_stored and users.HAS_OWNERS else 0


def mode_of_source(source: object) -> int:
    """Return the `local_mode` of an upload's source, or 0 for a stream. The upload reports a file that is missing."""
    with contextlib.suppress(OSError):
        if isinstance(source, os.PathLike | str):
            return local_mode(LongPath(source).stat())
    return 0


def kept_time_us(time_ns: int) -> int:
    """Convert a time to microseconds in the years 1970 to 9999."""
    return min(max(0, time_ns // 1000), TIME_MS_MAX * 1000)


def kept_time_ns(time_ns: int) -> int:
    """Clamp a time in nanoseconds to the years 1000 to 9999."""
    return min(max(TIME_MS_MIN * 1_000_000, time_ns), TIME_MS_MAX * 1_000_000)


def with_mtime(attributes: NewAttributes, time_ns: int) -> NewAttributes:
    """Return `attributes` with a modification time in nanoseconds, clamped to the stored range."""
    mtime_us, rest_ns = split_time(kept_time_ns(time_ns))
    return msgspec.structs.replace(attributes, mtime_us=mtime_us, mtime_rest_ns=rest_ns)


def attributes_of(local_stat: os.stat_result, mtime_ns: int | None = None) -> NewAttributes:
    """Return a local file's mode and modification time, and its owner if this process runs as root.

    `mtime_ns` replaces the file's time.
    """
    uid, gid = (local_stat.st_uid, local_stat.st_gid) if users.effective_user_id() == 0 else (None, None)
    mtime_us, rest_ns = split_time(kept_time_ns(local_stat.st_mtime_ns) if mtime_ns is None else mtime_ns)
    mode = stat.S_IMODE(local_stat.st_mode) if users.HAS_OWNERS else None  # a replaced file then keeps its mode
    return NewAttributes(mode, uid, gid, mtime_us, creator=_own_ids(), mtime_rest_ns=rest_ns)


def set_local(path: str | os.PathLike[str], status: FileStatus | LocatedFile) -> None:
    """Apply a cluster file's mode and modification time to a local file, and its owner if running as root.

    Only the time is set if the master reports no mode or the local file system has none (FAT). As with `cp -p`, setuid
    and setgid are cleared if the owner or group could not be preserved.
    """
    if status.mode:
        mode = stat.S_IMODE(status.mode)
        if users.effective_user_id() == 0:
            with contextlib.suppress(PermissionError):
                users.change_owner(path, status.uid, status.gid)
        if mode & SET_IDS:
            local_stat = LongPath(path).stat()
            if (local_stat.st_uid, local_stat.st_gid) != (status.uid, status.gid):
                mode &= ~SET_IDS
        with contextlib.suppress(PermissionError):
            LongPath(path).chmod(mode)
    time_ns = (status.mtime_us or status.mtime_ms * 1000) * 1000 + status.mtime_rest_ns
    os.utime(path, ns=(time_ns, time_ns))


def normalized_status(status: FileStatus, path: str) -> FileStatus:
    """Return the file `status` with its path set to `path`."""
    return status if status.path == path else msgspec.structs.replace(status, path=path)


def _check_name(attribute: object) -> None:
    if not isinstance(attribute, str) or any("\ud800" <= it <= "\udfff" for it in attribute):
        raise InvalidArgument(
            f"extended attribute name {attribute!r} is not valid Unicode; convert its bytes with dfs.paths.decode_name"
        )

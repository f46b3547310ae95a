"""Modes, owners, times, symbolic links and extended attributes, under the names and with the arguments of `os`.

Nobody is refused anything for a mode or an owner: they are kept for those who ask.
"""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from dfs import paths
from dfs.client.rpc.masters import Caller
from dfs.errors import DfsError, InvalidArgument, NoAttribute, Unsupported
from dfs.feature_level import LEVEL_ATTRIBUTES
from dfs.net import messages as m
from dfs.net.parts import TIME_MS_MAX, TIME_NOW, FileStatus, Kind, LocatedFile, NewAttributes

MODES = {Kind.FILE: stat.S_IFREG | 0o644, Kind.DIRECTORY: stat.S_IFDIR | 0o755}  # where the masters keep none yet
SET_IDS: Final = stat.S_ISUID | stat.S_ISGID


class AttributeCalls(Caller):
    """The part of `DfsClient` that is about attributes. With `follow_symlinks` false a link itself is meant."""

    _has_level = False  # the masters were seen to know conditions and attributes; they never forget them

    if TYPE_CHECKING:

        def stat(self, path: str) -> FileStatus: ...

    def chmod(self, path: str, mode: int, *, follow_symlinks: bool = True) -> None:
        """Set the permissions of a file or directory."""
        self.set_attributes(path, NewAttributes(mode=mode), follow_symlinks=follow_symlinks)

    def chown(self, path: str, uid: int, gid: int, *, follow_symlinks: bool = True) -> None:
        """Set owner and group, as numbers; -1 leaves one as it is."""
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
        """Set the modification time to the second of `times` (seconds) or `ns` (nanoseconds), or to now.

        It is kept in microseconds. The first one, of the last access, is not kept.
        """
        if times is not None and ns is not None:
            raise InvalidArgument("give `times` or `ns`, not both")
        mtime_us = TIME_NOW if times is None else kept_time_us(round(times[1] * 1_000_000) * 1000)
        mtime_us = mtime_us if ns is None else kept_time_us(ns[1])
        self.set_attributes(path, NewAttributes(mtime_us=mtime_us), follow_symlinks=follow_symlinks)

    def set_attributes(
        self, path: str, attributes: NewAttributes, *, follow_symlinks: bool = True, inode: int = 0, version: int = 0
    ) -> FileStatus:
        """Change all that is given, at once; with `inode` or `version` only if it still has that (`Conflict`)."""
        path = paths.normalise(path)
        reply = self._change(
            lambda call: m.SetAttributes(call, path, attributes, not follow_symlinks, inode, version), m.StatReply
        )
        return self._grown(reply, path)

    def create_file(
        self,
        path: str,
        attributes: NewAttributes | None = None,
        *,
        exclusive: bool = True,
        parents: bool = False,
    ) -> FileStatus:
        """Make an empty file, or by the type in the mode a pipe, a socket or a device; raise `AlreadyExists`.

        Unless it is `exclusive`, a file that is there stays as it is, and its status is returned.
        """
        path, new = paths.normalise(path), attributes or creator()
        reply = self._change(lambda call: m.CreateFile(call, path, new, exclusive, parents), m.StatReply)
        return self._grown(reply, path)

    # --- symbolic links -----------------------------------------------------------------------------

    def symlink(self, src: str, dst: str) -> None:
        """Make the symbolic link `dst` that names `src`, which is kept as it is typed."""
        dst, link = paths.normalise(dst), _link_bytes(src)
        self._change(lambda call: m.CreateFile(call, dst, creator(), True, False, link), m.StatReply)

    def readlink(self, path: str) -> str:
        """Return what a symbolic link names."""
        status = self.lstat(path)
        if not stat.S_ISLNK(status.mode):
            raise InvalidArgument(f"{path!r} is no symbolic link")
        return paths.decode_name(status.link)

    def lstat(self, path: str) -> FileStatus:
        """Return what is known about a path, of a symbolic link about itself."""
        return self._status(path, is_itself=True)

    # --- extended attributes ------------------------------------------------------------------------

    def getxattr(self, path: str, attribute: str, *, follow_symlinks: bool = True) -> bytes:
        """Return the value of an extended attribute; raise `NoAttribute`."""
        for name, value in self._status(path, is_itself=not follow_symlinks, with_xattrs=True).xattrs:
            if name == attribute:
                return value
        raise NoAttribute(f"{path!r} has no extended attribute {attribute!r}")

    def listxattr(self, path: str = "/", *, follow_symlinks: bool = True) -> list[str]:
        """Return the names of the extended attributes, sorted."""
        return [name for name, _ in self._status(path, is_itself=not follow_symlinks, with_xattrs=True).xattrs]

    def setxattr(
        self, path: str, attribute: str, value: bytes, flags: int = 0, *, follow_symlinks: bool = True
    ) -> None:
        """Set an extended attribute; `flags` may be os.XATTR_CREATE or os.XATTR_REPLACE.

        Those of one file may have 16 KiB together, with their names.
        """
        new = NewAttributes(xattrs=((attribute, bytes(value)),), xattr_flags=flags)
        self.set_attributes(path, new, follow_symlinks=follow_symlinks)

    def removexattr(self, path: str, attribute: str, *, follow_symlinks: bool = True) -> None:
        """Remove an extended attribute; raise `NoAttribute`."""
        self.set_attributes(path, NewAttributes(xattrs=((attribute, None),)), follow_symlinks=follow_symlinks)

    # --- inside -------------------------------------------------------------------------------------

    def _status(self, path: str, *, is_itself: bool = False, with_xattrs: bool = False) -> FileStatus:
        """Return what the leader says of a path."""
        path = paths.normalise(path)
        status = self._ask(m.Stat(path, 0, is_itself, with_xattrs), m.StatReply).status
        return told(status, path)

    def _grown(self, reply: m.StatReply, path: str) -> FileStatus:
        """Return a status with the bytes that were appended lately, as far as their servers can be asked."""
        if reply.is_open:
            with contextlib.suppress(DfsError):  # what was asked for is done all the same
                return self.stat(path)
        return reply.status

    def _new(self, attributes: NewAttributes | None) -> NewAttributes:
        """Return what something new is made with: by itself it belongs to the user of this process."""
        if attributes is None:
            return creator()
        if attributes.xattrs:  # without a mode people can live
            self._require_attributes()
        return attributes if attributes.creator else msgspec.structs.replace(attributes, creator=creator().creator)

    def _require_attributes(self) -> None:
        """Raise `Unsupported` unless the masters heed conditions and attributes: older ones pass over such fields."""
        if not self._has_level:
            level = self._ask(m.GetClusterStatus(), m.GetClusterStatusReply).level
            if level < LEVEL_ATTRIBUTES:
                raise Unsupported("the cluster cannot do this yet: finish its upgrade (dfs admin finish-upgrade)")
            self._has_level = True


def _link_bytes(target: paths.AnyPath) -> bytes:
    text = os.fspath(target)
    return text if isinstance(text, bytes) else paths.encode_name(text)


def creator() -> NewAttributes:
    """Return what makes this process's user the owner of something new."""
    return NewAttributes(creator=(os.getuid(), os.getgid()))


def kept_time_us(time_ns: int) -> int:
    """Return a time as the cluster keeps it: in microseconds, at the nearest moment from 1970 to the year 9999."""
    return min(max(0, time_ns // 1000), TIME_MS_MAX * 1000)


def attributes_of(facts: os.stat_result) -> NewAttributes:
    """Return what a local file has: its mode and time, and its owner where this process may give files away, too."""
    uid, gid = (facts.st_uid, facts.st_gid) if os.geteuid() == 0 else (None, None)
    mtime_us = kept_time_us(facts.st_mtime_ns)
    return NewAttributes(stat.S_IMODE(facts.st_mode), uid, gid, mtime_us, creator=creator().creator)


def set_local(path: str | os.PathLike[str], status: FileStatus | LocatedFile) -> None:
    """Give a local file the mode and time of one of the cluster, and its owner where this process may.

    Of a master that keeps no modes it gets the time; likewise on a disk that keeps none, as FAT. As with `cp -p`, a
    program does not run as its owner or group (setuid, setgid) when that is another one here.
    """
    if status.mode:
        mode = stat.S_IMODE(status.mode)
        if os.geteuid() == 0:
            with contextlib.suppress(PermissionError):
                os.chown(path, status.uid, status.gid)
        if mode & SET_IDS:
            facts = Path(path).stat()
            if (facts.st_uid, facts.st_gid) != (status.uid, status.gid):
                mode &= ~SET_IDS
        with contextlib.suppress(PermissionError):
            Path(path).chmod(mode)
    time_ns = status.mtime_us * 1000 or status.mtime_ms * 1_000_000
    os.utime(path, ns=(time_ns, time_ns))


def told(status: FileStatus, path: str) -> FileStatus:
    """Return a status under the path that was asked for, with default attributes where a master told none."""
    if status.mode and status.path == path:
        return status
    if status.mode:
        return msgspec.structs.replace(status, path=path)
    time_us = status.mtime_ms * 1000
    return msgspec.structs.replace(status, path=path, mode=MODES[status.kind], mtime_us=time_us, ctime_us=time_us)

"""Read and set the extended attributes and ACLs that a sync with -X or -A copies.

In the cluster, S3 metadata is converted to and from its portable form. The module for that is imported only then,
because it would add to the start-up time of every sync.
"""

import contextlib
import errno
import io
import os
import stat
from collections.abc import Buffer, Callable, Iterator
from pathlib import Path
from typing import Final

from dfs.client import DfsClient
from dfs.client.status import entry_status
from dfs.errors import Conflict, InvalidArgument, LocalError
from dfs.net.attributes import removal
from dfs.net.parts import PORTABLE_XATTR, FileStatus, NewAttributes
from dfs.paths import basename, from_local, to_local
from dfs.sync.attributes import Preserve, XattrChanges, Xattrs
from dfs.system import presence
from dfs.system.extended_attributes import get_xattr, list_xattrs, set_xattr
from dfs.system.users import effective_user_id
lazy from dfs.client.object_metadata import portable

_NO_ROOM: Final = "the disk is full, or the attributes are too large for it (ext4 holds about 4 KiB per file)"


def local_names(path: Path) -> list[str]:
    """Return the names of the extended attributes of a local entry, never through a symbolic link."""
    return [from_local(name) for name in list_xattrs(path)]


def local_xattrs(path: Path, preserve: Preserve) -> Xattrs:
    """Return the extended attributes of a local entry that the options select."""
    names = filter(preserve.copies_xattr, local_names(path)) if preserve.has_xattrs else ()
    return tuple((name, get_xattr(path, to_local(name))) for name in sorted(names))


def remote_xattrs(status: FileStatus, preserve: Preserve) -> Xattrs:
    """Return the extended attributes of a cluster entry that the options select."""
    if not (status.xattrs and preserve.has_xattrs):
        return ()
    return tuple(sorted(xattr for xattr in portable.exported(status).items() if preserve.copies_xattr(xattr[0])))


def without_restored(changes: XattrChanges, existing: Xattrs) -> XattrChanges:
    """Omit S3 metadata that a cluster file has already got, although it was not stored verbatim."""
    if (new := changes.get(PORTABLE_XATTR)) is None or (old := dict(existing).get(PORTABLE_XATTR)) is None:
        return changes
    return _others(changes) if portable.is_restored(new, old) else changes


def _others(changes: XattrChanges) -> XattrChanges:
    return {name: value for name, value in changes.items() if name != PORTABLE_XATTR}


def set_local_xattrs(path: Path, changes: XattrChanges) -> None:
    """Apply all changes that a local entry accepts; then raise `LocalError` for the first one that it has refused."""
    failures = []
    for name, value in sorted(changes.items(), key=lambda change: change[1] is not None):  # removals make room
        try:
            with _writable(path) if name.startswith("user.") else contextlib.nullcontext():
                set_xattr(path, to_local(name), value)
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.ENOENT):  # removed through another hard link, or concurrently
                reason = _NO_ROOM if error.errno in (errno.ENOSPC, errno.E2BIG) else error.strerror
                failures.append(f"cannot change the extended attribute {name!r} of {str(path)!r}: {reason}")
    if failures:
        raise LocalError(failures[0])


@contextlib.contextmanager
def _writable(path: Path) -> Iterator[None]:
    """Give the owner the write permission, which a change of a `user.` attribute needs."""
    mode = path.lstat().st_mode
    is_needed = effective_user_id() and not mode & stat.S_IWUSR
    if is_needed:
        path.chmod(stat.S_IMODE(mode) | stat.S_IWUSR)
    try:
        yield
    finally:
        if is_needed:
            path.chmod(stat.S_IMODE(mode))


def set_remote_xattrs(client: DfsClient, path: str, changes: XattrChanges, *, follow_symlinks: bool) -> None:
    """Apply the changes to a cluster entry. S3 metadata is verified by reading the stored content."""
    if others := _others(changes):
        removed = removal(name for name, value in others.items() if value is None)
        new = NewAttributes(xattrs=(*removed, *(change for change in others.items() if change[1] is not None)))
        client.set_attributes(path, new, follow_symlinks=follow_symlinks)
    if PORTABLE_XATTR not in changes:
        return
    status = client.stat(path, with_xattrs=True) if follow_symlinks else entry_status(client, path, with_xattrs=True)
    name = basename(status.path)
    if not portable.is_converted(status, encoded := changes[PORTABLE_XATTR]):
        new = NewAttributes(xattrs=removal([PORTABLE_XATTR]) if encoded is None else ((PORTABLE_XATTR, encoded),))
    elif encoded is None:
        new = portable.REMOVAL
    elif stat.S_ISREG(status.mode):
        with client.open(path) as file:
            status, new = file.status, _converted(encoded, file.size, file.read, name, file.status.mtime_us)
    else:
        new = _converted(encoded, 0, bytes, name, status.mtime_us)
    client.set_attributes(path, new, follow_symlinks=follow_symlinks, inode=status.inode, version=status.version)


def initial_xattrs(path: Path, preserve: Preserve) -> tuple[tuple[str, bytes | None], ...]:
    """Return the attributes with which to create the copy of a local entry. See `UnchangedFile` for its content."""
    xattrs = dict(local_xattrs(path, preserve))
    if not portable.is_metadata(xattrs.get(PORTABLE_XATTR, b"")):
        return tuple(xattrs.items())
    encoded = xattrs.pop(PORTABLE_XATTR)
    with contextlib.suppress(InvalidArgument), io.BytesIO() if presence.is_dir(path) else path.open("rb") as file:
        size = 0 if presence.is_dir(path) else os.fstat(file.fileno()).st_size
        mtime_us = path.stat().st_mtime_ns // 1000
        converted = dict(_converted(encoded, size, file.read, from_local(path.name), mtime_us).xattrs)
        xattrs |= {name: value for name, value in converted.items() if value is not None}
    return tuple(xattrs.items())  # the attribute pass reports invalid metadata


def _converted(encoded: bytes, size: int, read: Callable[[int], bytes], name: str, mtime_us: int) -> NewAttributes:
    value = portable.decode(encoded)
    verified = portable.verify(value, size, read)
    applies = portable.applies_to(value, verified, name, mtime_us)
    return portable.replacement(value, verified) if applies else portable.inactive(value, verified, mtime_us)


class UnchangedFile(io.RawIOBase):
    """A stream that fails once its file differs from the earlier status `before`, which aborts its upload."""

    def __init__(self, file: io.FileIO, before: os.stat_result) -> None:
        self._file, self._before = file, before

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int | None:
        count, now = self._file.readinto(buffer), os.fstat(self._file.fileno())
        if (now.st_ino, now.st_ctime_ns) != (self._before.st_ino, self._before.st_ctime_ns):
            raise Conflict(f"{str(self._file.name)!r} changed while it was read; run the sync again")
        return count

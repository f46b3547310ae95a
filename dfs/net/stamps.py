"""The identity, lock and address of a file version (docs/internals/versions.md). Pure.

In a versioned directory, the masters give each new content of a name a *stamp*. It is an extended attribute, so every
status has it, but clients cannot change it. A file without one is the version `null`.

`File.version` cannot serve as the ID, because a rename or a snapshot restore can give a name a lower number, or the
same one again. An old version can be read only if its path is 37 bytes and 3 components below the limits of a path;
otherwise it must first be made current.
"""

import enum
import re
import struct
from collections.abc import Iterable
from functools import lru_cache
from typing import Final, NamedTuple

from dfs.errors import InvalidArgument
from dfs.net.parts import CONTENT_XATTRS, TIME_MS_MAX, FileStatus, Part
from dfs.paths import SNAPSHOTS_MARK
from dfs.rules.upload_names import UPLOADS

STAMP_XATTR: Final = CONTENT_XATTRS + "v"
NULL_ID: Final = "null"
SETTLE_US: Final = 60_000_000  # content that was written in place is settled once it has not changed for this long

# The escapes in this mark spell valid UTF-8, so no client can create a name with it, and no mount can look one up.
HISTORY_MARK: Final = "\U0010fec2\U0010fea7"
HISTORY: Final = HISTORY_MARK + "versions"  # the hidden entry of a versioned directory that holds its old versions
NULL_NAME: Final = HISTORY_MARK + NULL_ID
PAST_XATTR: Final = HISTORY_MARK + "past"  # see dfs.master.state.versions.spans; only mirrors get it in a status
VERSION_INFIX: Final = f"{SNAPSHOTS_MARK}{SNAPSHOTS_MARK}/"  # no snapshot can be named `.snapshot`

# Multipart uploads, and the drafts of `dfs cp -r` and `dfs sync`. Their files get versions under their final names.
_TEMPORARY: Final = re.compile(rf"/(?:{re.escape(UPLOADS)}/|(?:\.dfs-cp-[0-9a-f]{{8}}|\.[^/]*\.dfs-part)(?:/|\Z))")
_ID: Final = re.compile("[0-9a-f]{16}|null")
_ID_MAX: Final = (1 << 64) - 1
_HEAD: Final = struct.Struct(">QB")  # the time, and flags
_LOCK: Final = struct.Struct(">BQ?")
_SINCE: Final = struct.Struct(">Q")
_WRITTEN, _NULL, _MARKER, _HAS_SINCE = 3, 4, 8, 16


class LockMode(enum.IntEnum):
    """Who can delete a version before its retention ends: anyone, those with the govern right, or nobody."""

    NONE = 0
    GOVERNANCE = 1
    COMPLIANCE = 2


class VersionLock(Part, frozen=True, array_like=True, gc=False):
    """The retention and the legal hold of a version."""

    mode: LockMode = LockMode.NONE
    until_ms: int = 0
    is_held: bool = False

    def is_retained(self, now_ms: int) -> bool:
        return self.mode is not LockMode.NONE and now_ms < self.until_ms

    def is_active(self, now_ms: int) -> bool:
        return self.is_held or self.is_retained(now_ms)


UNLOCKED: Final = VersionLock()


class Written(enum.IntEnum):
    """How a content came about, which decides whether the next change keeps it."""

    WHOLE = 0  # by a put, a copy or a rename; also any content that was locked explicitly
    IN_PLACE = 1
    EXTENDED = 2  # by appending to content that was written in place and had settled


class Stamp(NamedTuple):
    """The creation time and the lock of a version. The time orders the versions of a name."""

    time_us: int
    written: Written = Written.WHOLE
    is_null: bool = False
    is_marker: bool = False  # a delete marker: the name did not exist from this time on
    lock: VersionLock = UNLOCKED
    since_us: int = 0  # unless 0: from then until `time_us`, the file had earlier contents that were not kept

    @property
    def version_id(self) -> str:
        return NULL_ID if self.is_null else f"{self.time_us:016x}"

    def encode(self) -> bytes:
        flags = self.written | (_NULL if self.is_null else 0) | (_MARKER if self.is_marker else 0)
        flags |= _HAS_SINCE if self.since_us else 0
        head, lock = _HEAD.pack(self.time_us, flags) + (_SINCE.pack(self.since_us) if self.since_us else b""), self.lock
        return head if lock == UNLOCKED else head + _LOCK.pack(lock.mode, lock.until_ms, lock.is_held)


def stored_stamp(xattrs: Iterable[tuple[str, bytes]]) -> Stamp | None:
    """Return the stamp among extended attributes, or None if there is no valid one."""
    for name, value in xattrs:
        if name == STAMP_XATTR:
            try:
                stamp = _decoded(value)
            except struct.error, ValueError:
                return None
            return stamp if stamp.time_us // 1000 <= TIME_MS_MAX else None
    return None


@lru_cache(maxsize=64)  # a command reads each stamp several times
def _decoded(value: bytes) -> Stamp:
    (time_us, flags), offset, since_us, lock = _HEAD.unpack_from(value), _HEAD.size, 0, UNLOCKED
    if flags & _HAS_SINCE:
        (since_us,), offset = _SINCE.unpack_from(value, offset), offset + _SINCE.size
    if len(value) > offset:
        mode, until_ms, is_held = _LOCK.unpack_from(value, offset)
        lock = VersionLock(LockMode(mode), min(until_ms, TIME_MS_MAX), is_held)
    return Stamp(time_us, Written(flags & _WRITTEN), bool(flags & _NULL), bool(flags & _MARKER), lock, since_us)


def null_stamp(mtime_us: int, ctime_us: int) -> Stamp:
    """Return the stamp that stands for a file from before its directory was versioned."""
    return Stamp(max(1, min(mtime_us, ctime_us)), is_null=True)


def stamp_of(status: FileStatus) -> Stamp:
    """Return the version ID, time and lock of a file."""
    return stored_stamp(status.xattrs) or null_stamp(status.mtime_us, status.ctime_us)


def is_temporary(path: str, root: str) -> bool:
    """Whether a path below the versioned directory `root` gets no versions and no locks."""
    return _TEMPORARY.search(path, len(root.rstrip("/"))) is not None


def is_version_id(text: str) -> bool:
    return _ID.fullmatch(text) is not None


def check_version_id(text: str) -> None:
    if not is_version_id(text):
        raise InvalidArgument(f"{text[:60]!r} is not a version ID; `dfs versions ls` shows them")


def version_path(path: str, version_id: str) -> str:
    """Return the read-only path of a version, current or old. No symbolic link is followed in it."""
    check_version_id(version_id)
    return path + VERSION_INFIX + version_id


def split_version(path: str) -> tuple[str, str] | None:
    """Return the path and the ID in a `version_path`, or None for any other path."""
    original, _, version_id = path.rpartition(VERSION_INFIX)
    return (original, version_id) if original and is_version_id(version_id) else None


def entry_name(version_id: str) -> str:
    """Return the name of a version in its history. Newer versions sort first, and `null` last."""
    return HISTORY_MARK + _inverted(version_id)


def public_path(path: str) -> str:
    """Return the `version_path` for a path in a history, or the original path for a directory in it."""
    if HISTORY not in path:
        return path
    original = path.replace(f"{HISTORY}/", "", 1)
    above, _, name = original.rpartition(f"/{HISTORY_MARK}")
    return version_path(above, _inverted(name)) if above and is_version_id(name) else original


def _inverted(version_id: str) -> str:
    return version_id if version_id == NULL_ID else f"{_ID_MAX - int(version_id, 16):016x}"

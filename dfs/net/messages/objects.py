"""Requests that treat a directory tree as a flat store of objects, as S3 does.

Each has the field `root_depth`, as CommitFile does: the first `root_depth` components of its path are the root of the
tree. The root must exist, or the request fails with `NotFound` and the detail `missing_root`. No symbolic link is
followed in any path of the request. Missing directories below the root are created as *implicit* directories, which
disappear with their last entry. `dfs.net.directory_keys` decides which directories are keys.
"""

from typing import Final

from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message
from dfs.net.stamps import VersionLock
from dfs.rules.ids import ChunkHandle

RULES_XATTR: Final = p.BUCKET_XATTRS + "lifecycle"  # the lifecycle rules of a root; opaque to the masters
COMPOSE_RANGES_MAX: Final = 10_000  # ranges in one ComposeFile
DELETE_ENTRIES_MAX: Final = 1000  # entries in one DeleteMany or ExpireObjects
OBJECTS_PAGE_MAX: Final = (
    1024  # entries and prefixes in a ListObjectsReply; a page of 1,000 needs one more to look ahead
)


class FileRange(p.Part, frozen=True, array_like=True, gc=False):
    """`length` bytes at `offset` of a file. If `version` is not 0, the file must have that version."""

    path: str
    version: int
    offset: int
    length: int


class DeletedEntry(p.Part, frozen=True, array_like=True, gc=False):
    """A regular file, which must have `version` unless that is 0, or a directory."""

    path: str
    version: int = 0
    is_directory: bool = False


class ExpiredEntry(DeletedEntry, frozen=True, array_like=True, gc=False):
    """An entry that must still have `ctime_us`, and whose ancestors must not have been moved since `moved_before_us`.

    Moving a directory (rename, exchange or undelete) gives its descendants new keys, but does not change their ctime.
    """

    ctime_us: int = 0
    moved_before_us: int = 0


@message(0x07A0)
class ListObjects(Message, frozen=True, array_like=True):
    """List the keys below the directory `path` that begin with `prefix`, in code point order, from the key `start`.

    A key is a relative path. Regular files are keys. So are some directories, with a slash appended; the directory
    `path` itself is the key "". The keys that contain `delimiter` after the prefix are reported once, as their common
    prefix. Entries named `hidden` are skipped, and unfinished uploads with them. A missing `path` has no keys.
    """

    path: str
    root_depth: int
    prefix: str = ""
    start: str = ""
    delimiter: str = ""
    limit: int = OBJECTS_PAGE_MAX
    hidden: str = ""
    stale_ms: int = 0  # as in Stat
    with_tails: bool = False  # report open tails, instead of adding their last known lengths to the sizes


@message(0x07A1)
class ListObjectsReply(Message, frozen=True, array_like=True):
    entries: tuple[p.FileStatus, ...]  # `path` is the key
    prefixes: tuple[str, ...]
    next: str | None  # `start` for the next page; None on the last page
    tails: tuple[tuple[str, ChunkHandle], ...] = ()  # (key, handle) of the entries that have an open tail


@message(0x07A2)
class ComposeFile(Mutation, frozen=True, array_like=True):
    """Create or replace a file whose content is ranges of other files, by sharing their chunks. Reply: StatReply.

    `overwrite`, `attributes` and `version` are as in CommitFile. If `removed` names a directory, it is deleted
    permanently in the same step.
    """

    path: str
    root_depth: int
    ranges: tuple[FileRange, ...]
    replication: int = 0  # 0 = the cluster default
    overwrite: bool = False
    attributes: p.NewAttributes | None = None
    version: int = 0
    removed: str = ""
    lock: VersionLock | None = None  # as in CommitFile
    trashes_replaced: bool = False  # as in CommitFile


@message(0x07A3)
class PutDirectory(Mutation, frozen=True, array_like=True):
    """Create a directory, or with `overwrite` give an existing one these attributes. Reply: StatReply.

    Adding only content attributes to a directory that is not a key needs no `overwrite`.
    """

    path: str
    root_depth: int
    overwrite: bool = False
    attributes: p.NewAttributes | None = None


@message(0x07A4)
class DeleteMany(Mutation, frozen=True, array_like=True):
    """Delete entries, each of which fails independently, and the implicit directories that become empty.

    Files go to the trash unless `skip_trash` is set. A directory that is not empty becomes implicit instead. Any
    other directory that becomes empty is marked, so that it does not become a key.

    The only entry of a request may be the root directory. The whole tree is then deleted permanently, provided that it
    contains only directories without a content attribute, and directories named `hidden` with any contents.
    Reply: CommitManyReply.
    """

    entries: tuple[DeletedEntry, ...]
    root_depth: int
    skip_trash: bool = False
    hidden: str = ""


@message(0x0260)
class KeepDirectory(Mutation, frozen=True, array_like=True):
    """Mark a directory, so that deleting objects never removes it. Whether it is a key does not change. Reply: Done.

    Needs feature level 8.
    """

    path: str


@message(0x0B20)
class CheckPut(Message, frozen=True, array_like=True):
    """Fail as a CommitFile of `size` bytes with these fields would fail now, but change nothing. Reply: Done."""

    path: str
    root_depth: int
    size: int
    replication: int = 0  # 0 = the cluster default
    overwrite: bool = False
    version: int = 0


@message(0x0B21)
class ExpireObjects(Mutation, frozen=True, array_like=True):
    """Delete entries as DeleteMany does, except those that have changed, which fail with `Conflict`.

    The whole request fails with `Conflict` unless `rules` is the value of the root's attribute `RULES_XATTR`.
    Reply: CommitManyReply.
    """

    entries: tuple[ExpiredEntry, ...]
    root_depth: int
    rules: bytes
    skip_trash: bool = False

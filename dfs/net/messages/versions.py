"""Requests for versioned directories, file versions and their locks.

A version is read with the ordinary requests, by its `dfs.net.stamps.version_path`. `root_depth` is as in
dfs.net.messages.objects. `bypass` overrides a retention in governance mode, and needs the govern right.
"""

import enum
from typing import Final

from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message
from dfs.net.messages.names import CommitManyReply
from dfs.net.messages.objects import DeletedEntry, ListObjects, ListObjectsReply
from dfs.net.stamps import LockMode
from dfs.rules.formatting import size_text

VERSIONED_PAGE_MAX: Final = 200  # entries in a ListVersioningReply
DAY_MS: Final = 24 * 60 * 60 * 1000


class VersioningState(enum.IntEnum):
    OFF = 0
    ENABLED = 1
    SUSPENDED = 2  # old versions stay, and each change replaces the version `null`


class DefaultRetention(p.Part, frozen=True, array_like=True, gc=False):
    """The retention that new versions get. A mode needs either `days` or `years`."""

    mode: LockMode = LockMode.NONE
    days: int = 0
    years: int = 0

    @property
    def duration_ms(self) -> int:
        """The period in milliseconds. A period of years includes all the leap days that it can have."""
        return (self.days + self.years * 365 + (self.years + 3) // 4) * DAY_MS


class VersioningSettings(p.Part, frozen=True, array_like=True, gc=False):
    """The settings of a versioned directory. This is also a stored format.

    An old version stays for `keep_s` after it was replaced, and while it is among the newest `keep_count` old versions
    of its name. If both are 0, nothing expires.
    """

    state: VersioningState = VersioningState.OFF
    keep_s: int = 0
    keep_count: int = 0
    has_locks: bool = False  # versions can be locked; this is permanent
    retention: DefaultRetention = DefaultRetention()

    @property
    def expires(self) -> bool:
        return bool(self.keep_s or self.keep_count)

    def is_due(self, replaced_ms: int, newer_count: int, now_ms: int) -> bool:
        """Whether an old version expires. `newer_count` counts the newer old versions of its name, without markers."""
        return self.expires and newer_count >= self.keep_count and replaced_ms + self.keep_s * 1000 <= now_ms


class VersioningStatus(p.Part, frozen=True, array_like=True, gc=False):
    """A versioned directory, and the share of its usage that old versions have."""

    path: str
    settings: VersioningSettings
    is_mirrored: bool = False  # only pulls change its versions; the settings are those of the source
    version_count: int = 0  # with delete markers
    names: int = 0  # as in a quota
    size: int = 0
    stored_size: int = 0
    allow_compliance_days: int = 0  # how long a key without the govern right may lock in compliance mode


def old_versions_text(names: int, stored_size: int) -> str:
    """Return the sentence about old versions that continues the error of an exceeded quota."""
    return (
        f". Old versions take {size_text(stored_size)} and {names} entries; a deleted versioned file is one too, and "
        "only `dfs versions rm` frees them"
    )


@message(0x0E00)
class SetVersioning(Mutation, frozen=True, array_like=True):
    """Change the settings of a directory that are not None. Reply: ListVersioningReply with that directory.

    Fails with `Conflict` if versioned directories would nest, locks would exist without versioning, or old versions
    prevent the state OFF. Weakening the default retention fails with `NotPermitted` unless `bypass` is set.
    """

    path: str
    state: VersioningState | None = None
    keep_s: int | None = None
    keep_count: int | None = None
    enables_locks: bool = False  # implied by a `retention` with a mode
    retention: DefaultRetention | None = None
    bypass: bool = False
    inode: int = 0  # a precondition, as in Delete
    allow_compliance_days: int | None = None  # needs the govern right; unless 0, implies `enables_locks`


@message(0x0E01)
class ListVersioning(Message, frozen=True, array_like=True):
    """List the versioned directories at and below `path`, or with `is_effective` the one at or above it.

    Entries are sorted by path and start after `after`. The path need not exist.
    """

    path: str
    after: str = ""
    is_effective: bool = False


@message(0x0E02)
class ListVersioningReply(Message, frozen=True, array_like=True):
    entries: tuple[VersioningStatus, ...]
    has_more: bool = False


@message(0x0E03)
class ListVersions(ListObjects, frozen=True, array_like=True):
    """List keys as ListObjects does, with all versions and delete markers of each, newest first.

    The key `start` continues after its version `after_id`, which need not exist unless it is `null`; that key then
    starts over. With `is_exact`, only the key `prefix` is listed.
    """

    after_id: str = ""
    is_exact: bool = False


@message(0x0E04)
class ListVersionsReply(ListObjectsReply, frozen=True, array_like=True):
    latest: tuple[bool, ...] = ()  # for each entry, whether it is the newest of its key
    after_id: str = ""  # for the next page


class DeletedVersion(DeletedEntry, frozen=True, array_like=True, gc=False):
    """A version or delete marker to delete, or without `version_id` a key. A nonzero `ctime_us` is a precondition."""

    version_id: str = ""
    ctime_us: int = 0


@message(0x0E05)
class DeleteVersions(Mutation, frozen=True, array_like=True):
    """Delete versions and keys, each of which fails independently. Reply: DeleteVersionsReply.

    A key is deleted as by DeleteMany. In a versioned directory it gets a delete marker even if it does not exist.
    A version goes to the trash unless `skip_trash` is set, and fails with `NotPermitted` if it is locked. If it was the
    newest, the next one becomes current, or the entry fails with `AlreadyExists` because another entry is in the way.

    With `only_old`, an entry fails with `Conflict` if it is the newest of its key, unless it is a delete marker that
    hides nothing. `rules`, if given, is a precondition as in ExpireObjects.
    """

    entries: tuple[DeletedVersion, ...]
    root_depth: int
    skip_trash: bool = False
    bypass: bool = False
    only_old: bool = False
    rules: bytes = b""


@message(0x0E06)
class DeleteVersionsReply(CommitManyReply, frozen=True, array_like=True):
    markers: tuple[tuple[int, str], ...]  # the index of each entry that added or deleted a delete marker, and its ID


@message(0x0E07)
class ChangeVersion(Mutation, frozen=True, array_like=True):
    """Change the lock or the content attributes of a version, or with an empty ID of the file. Reply: StatReply.

    None leaves a part of the lock unchanged. Weakening a retention fails with `NotPermitted`, and removing a legal hold
    needs `bypass`. Locks fail with `InvalidArgument` unless they are enabled in the directory.
    """

    path: str
    root_depth: int
    version_id: str = ""
    retention: tuple[LockMode, int] | None = None  # the mode, and the end in milliseconds
    is_held: bool | None = None
    xattrs: tuple[tuple[str, bytes | None], ...] = ()  # as in NewAttributes, with names in `CONTENT_XATTRS`
    bypass: bool = False

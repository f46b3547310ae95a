"""Requests that compare snapshots, and those with which a mirror stores the snapshots of another cluster.

A *pull* changes the live directory in batches. Each batch requires that the directory still equals the snapshot
PULL_PROGRESS, and replaces that snapshot, so it cannot overwrite a change of another client (docs/internals/mirror.md).
"""

import enum
from typing import Final

from dfs.errors import Fenced
from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message
from dfs.net.messages.versions import VersioningStatus
from dfs.net.stamps import HISTORY, public_path, split_version
from dfs.paths import shown

# --- comparison

DIFF_PAIRS_MAX: Final = 256  # pairs of directories in one DiffDirectories

DirectoryPair = tuple[str | None, str | None]  # relative paths in the old and the new tree; None is an empty directory


class DiffEntry(p.Part, frozen=True, array_like=True, gc=False):
    """A file or directory. `content_id` identifies one version of a file, and its copies in mirrors."""

    status: p.FileStatus
    content_id: int = 0
    is_open: bool = False  # as in StatReply


class Difference(p.Part, frozen=True, array_like=True, gc=False):
    """One name in both directories of `pairs[pair]`. The `path` of each status is that name."""

    pair: int
    name: str
    old: DiffEntry | None
    new: DiffEntry | None


@message(0x0C00)
class DiffDirectories(Message, frozen=True, array_like=True):
    """List the entries that differ in pairs of directories below `old` and `new`, sorted by pair and name.

    The first pair starts after the name `after`. Subdirectories are listed if their contents may differ, but are not
    entered. No symbolic link below `old` or `new` is followed. Unless `with_versions` is set, the histories of
    versioned directories are not listed; without `pairs`, the totals of `roots` then omit them too.
    """

    old: str
    new: str
    pairs: tuple[DirectoryPair, ...]
    after: str = ""
    with_versions: bool = False


@message(0x0C01)
class DiffDirectoriesReply(Message, frozen=True, array_like=True):
    """The first `pair_count` pairs are complete, and the next continues after the name `after`."""

    differences: tuple[Difference, ...]
    pair_count: int
    after: str
    roots: tuple[p.FileStatus, p.FileStatus]  # of `old` and `new`


class ChangedRange(p.Part, frozen=True, array_like=True, gc=False):
    """Bytes of a new file that it does not share with the old one."""

    offset: int
    length: int
    is_hole: bool = False


@message(0x0C02)
class DiffFile(Message, frozen=True, array_like=True):
    """List the ranges from `offset` on in which the file `new` has other extents than `old`.

    Fails with `Conflict` unless the files have these versions. With `old_version` 0, the old file counts as empty.
    """

    old: str
    new: str
    old_version: int
    new_version: int
    offset: int = 0


@message(0x0C03)
class DiffFileReply(Message, frozen=True, array_like=True):
    ranges: tuple[ChangedRange, ...]
    next_offset: int | None  # None on the last page


# --- the snapshots of a mirror

PULL_PROGRESS: Final = "pull-incomplete"  # the snapshot that exists until a pull is finished
LOCAL_CHANGES: Final = "local-changes-"  # prefix of the snapshots that save what other clients changed in a mirror
LOST_AT_SOURCE: Final = "lost-at-source-"  # prefix of the snapshots that keep a state which the source has lost
MISSING_SIZE_MAX: Final = 16 * 1024  # bytes of the missing entries that a snapshot records
MIRRORS_PAGE_MAX: Final = 250  # entries in a ListMirrorsReply or ListOriginsReply


class Retention(p.Part, frozen=True, array_like=True):
    """The pulled snapshots that a mirror keeps: the `last` ones, and the first of that many hours, days and weeks."""

    last: int = 0
    hourly: int = 0
    daily: int = 0
    weekly: int = 0


class Origin(p.Part, frozen=True, array_like=True):
    """Where a pulled snapshot came from, and the settings of that pull."""

    source: str  # CLUSTER:DIRECTORY
    snapshot_id: str
    taken_ms: int  # by the source's clock
    retention: Retention
    max_age_s: int
    serial: int = 0  # set by the masters; increases with every step of a pull
    began_ms: int = 0  # set by the masters: the first attempt since the last finished pull
    is_promoted: bool = False
    previous: str = ""  # set by the masters: the snapshot with the state before that attempt, or ""


class Position(p.Part, frozen=True, array_like=True):
    """A point in the history of a cluster: a change, and the start of a master that preceded it."""

    change_count: int
    branch: int
    snapshot_ms: int = 0  # when the cluster took a snapshot that it had at that point


class MissingEntry(p.Part, frozen=True, array_like=True):
    """A relative path at which a pulled snapshot differs from its original, and why."""

    path: str  # of a directory above the entry, if its own is long
    reason: str  # may be ""

    @property
    def size(self) -> int:
        return 8 + len(self.path.encode()) + len(self.reason.encode())


def reported_path(path: str) -> str:
    """Return a path as users see it. A directory of a history has no public path, so it gets a description."""
    public = public_path(path)
    if HISTORY not in path or split_version(public):
        return public
    return f"{public.removesuffix(HISTORY).rstrip('/') or '.'} (old versions)"


class PullNotes(p.Part, frozen=True, array_like=True):
    """What a pull records beside the origin. A snapshot with missing entries is *partial*, and has an ID of its own."""

    position: Position | None = None  # of the source when the pull began; None once it is known to be lost
    missing_count: int = 0
    missing: tuple[MissingEntry, ...] = ()  # the first of them
    is_suspect: bool = False  # it may share damage that a verification or the masters have found


class IdentifiedSnapshot(p.Part, frozen=True, array_like=True):
    """A snapshot with an ID that only its mirrored copies share. A name can recur."""

    status: p.SnapshotStatus
    snapshot_id: str
    origin: Origin | None
    notes: PullNotes = PullNotes()


@message(0x0C04)
class ListOrigins(Message, frozen=True, array_like=True):
    """List the snapshots of one directory with their IDs, sorted by name, after the name `after`."""

    path: str
    after: str = ""
    earlier: Position | None = None  # from an earlier reply


@message(0x0C05)
class ListOriginsReply(Message, frozen=True, array_like=True):
    entries: tuple[IdentifiedSnapshot, ...]
    has_more: bool
    time_ms: int  # the cluster time; a snapshot is later only if that was reset
    position: Position | None = None
    has_lost_earlier: bool = False  # the cluster's history does not pass through `ListOrigins.earlier`
    is_suspect: bool = False  # as in MirrorStatus, even if no snapshot is left


class MirrorStatus(p.Part, frozen=True, array_like=True):
    """A directory that receives the snapshots of `source`. Its age counts from `taken_ms`."""

    directory: str
    source: str
    snapshot: str  # the last one whose pull has finished, or ""
    taken_ms: int  # when the source took it; without one, when pulling began
    pulled_ms: int  # 0 without a snapshot
    max_age_s: int
    is_incomplete: bool  # a pull is running or was interrupted
    is_promoted: bool
    saved_count: int  # snapshots with local changes
    kept_count: int = 0  # snapshots with a state that the source has lost
    missing_count: int = 0  # entries that `snapshot` lacks
    missing: tuple[MissingEntry, ...] = ()  # the first of them
    is_suspect: bool = False  # damage was found, and its repair has not finished


@message(0x0C06)
class ListMirrors(Message, frozen=True, array_like=True):
    """List the mirrors at and below `path`, sorted by directory, after the directory `after`."""

    path: str
    after: str = ""


@message(0x0C07)
class ListMirrorsReply(Message, frozen=True, array_like=True):
    entries: tuple[MirrorStatus, ...]
    has_more: bool


# --- pulling

PULLED_CHANGES_MAX: Final = 500  # in one ApplyPull: about 40 ms of a master's time
MODIFIED_LOCALLY: Final = "modified_locally"  # detail of a Conflict: the directory differs from the expected snapshot


class PullAction(enum.IntEnum):
    """What a pulled change does at its path. None follows a symbolic link, inherits attributes or uses the trash."""

    DIRECTORY = 1  # create a directory, also in place of a file, or set the attributes of the existing one
    FILE = 2  # create or replace a file of any type; other hard links keep the old file
    LINK = 3  # create or replace a hard link to `source`; `attributes` has its own stamps
    REMOVE = 4
    SET_ASIDE = 5  # move the directory that `donor` is a snapshot of here, if it is still in the mirror
    PLACE = 6  # move the directory `source` here, if it exists; an entry that was here moves to `source`


class PulledChange(p.Part, frozen=True, array_like=True, gc=False):
    """One change of a mirror. `path` and `source` are relative to its directory, and `donor` to its `.snapshot`.

    A file consists of the content of `source`, which is removed, followed by `extents`. An extent with KEPT_NUMBER
    stands for the bytes at the same offset of the file `donor`, which must have `donor_content_id`. If its
    `offset` is not 0, the file is `ApplyPull.donors[offset - 1]` instead.
    """

    action: PullAction
    path: str
    source: str = ""
    attributes: p.NewAttributes | None = None  # all of them, with the file type; existing `trusted.*` ones are kept
    link: bytes = b""
    content_id: int = 0
    extents: tuple[p.NewExtent, ...] = ()
    donor: str = ""
    donor_content_id: int = 0


class Donor(p.Part, frozen=True, array_like=True, gc=False):
    """A file whose bytes a pulled file can share. `path` is relative to the mirror's `.snapshot`."""

    path: str
    content_id: int


@message(0x0C08)
class BeginPull(Mutation, frozen=True, array_like=True):
    """Start or resume a pull, and fence any other. Reply: PullReply.

    The directory must be unchanged since the snapshot `expected`, or be empty if that is "". `serial` is the highest
    among its pulled snapshots. The versioned directories in it become mirrored, which needs `with_versions`.
    """

    path: str
    serial: int
    expected: str
    origin: Origin
    position: Position | None = None
    with_versions: bool = False  # the client copies histories


def check_pull_target(path: str, versioned: VersioningStatus, *, is_above: bool) -> None:
    """Raise `Fenced` if a versioned directory above, at or below `path` rules out a pull into it."""
    refusal, root = f"cannot pull into {shown(path)}", shown(versioned.path)
    if is_above:
        raise Fenced(f"{refusal}, which is in the versioned directory {root}; pull into a new directory outside it")
    if versioned.settings.has_locks and not versioned.is_mirrored:
        raise Fenced(f"{refusal}, because {root} has object lock enabled; pull into a new directory")


@message(0x0C09)
class ApplyPull(Mutation, frozen=True, array_like=True):
    """Apply changes in order, up to the first that fails. Reply: PullReply.

    With `goes_on`, a failure stops only the changes whose `source` is its path, and a chunk may be unused. Fails with
    `Fenced` unless `serial` is that of the last reply.
    """

    path: str
    serial: int
    changes: tuple[PulledChange, ...]
    chunks: tuple[p.NewChunk, ...]
    replication: int
    goes_on: bool = False
    donors: tuple[Donor, ...] = ()


@message(0x0C0A)
class PullReply(Message, frozen=True, array_like=True):
    serial: int
    failure: p.FileFailure | None = None
    later_failures: tuple[p.FileFailure, ...] = ()


@message(0x0C0B)
class FinishPull(Mutation, frozen=True, array_like=True):
    """Replace the snapshot PULL_PROGRESS with an equal one named `name`. Reply: SnapshotReply."""

    path: str
    serial: int
    name: str
    missing_count: int = 0
    missing: tuple[MissingEntry, ...] = ()
    is_repair: bool = False  # every file has been verified or marked for replacement, so the snapshot is not suspect
    is_suspect: bool = False  # the snapshot has a chunk that is known to be damaged


@message(0x0C0C)
class SetMirror(Mutation, frozen=True, array_like=True):
    """Change the given settings of a mirror, or promote it, and fence a running pull. Reply: ListMirrorsReply."""

    path: str
    retention: Retention | None = None
    max_age_s: int = 0
    promote: bool = False
    is_suspect: bool = False  # makes the directory and all snapshots suspect, and those that follow until a repair


@message(0x0C0D)
class KeepPulled(Mutation, frozen=True, array_like=True):
    """Copy the pulled snapshot `name`, which the source has lost, to an ordinary snapshot. Reply: SnapshotReply."""

    path: str
    name: str
    new_name: str

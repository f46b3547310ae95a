"""Requests for what a history records besides file versions (docs/internals/versions.md)."""

import enum

from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message


class PastKind(enum.IntEnum):
    """What is known about a path in a period. If periods overlap, the higher kind applies. This is also stored."""

    UNRECORDED = 0  # changes at and below the path left no reliable record
    ABSENT = 1  # it had no file, as a delete marker said that is gone
    LOST = 2  # it, or a name below it, had an entry of which no version is left
    ENTRY = 3  # it had a directory, a symbolic link or a special file
    MOVED = 4  # it had a file that is kept only under a later name
    UNSEALED = 5  # its file has appended records that belong to no version yet


class PastRecord(p.Part, frozen=True, array_like=True):
    """A fact about a path that holds from `since_us` on."""

    path: str
    kind: PastKind
    since_us: int
    stamp_us: int = 0  # of a LOST or MOVED file: when it got its last content; 0 if the record stands for several
    status: p.FileStatus | None = None  # of an ENTRY, or of the version that has a MOVED file
    is_inherited: bool = False  # the record belongs to an ancestor of the requested path
    is_displaced: bool = False  # if UNRECORDED: an ancestor was moved since, so unchanged entries had other paths


@message(0x0E10)
class ListPast(Message, frozen=True, array_like=True):
    """List the records at and below a path that apply at the time `at_us`. The path need not exist."""

    path: str
    at_us: int
    after: str = ""
    is_in_history: bool = False  # with `after`, the cursor


@message(0x0E11)
class ListPastReply(Message, frozen=True, array_like=True):
    records: tuple[PastRecord, ...]
    next: tuple[str, bool] | None  # the cursor of the next page


@message(0x0E12)
class ForgetPast(Mutation, frozen=True, array_like=True):
    """Delete the records of the names at and below a path that have no old versions. Reply: TreeStepReply.

    Without `bypass`, the record of a directory or link stays for the default retention after its removal.
    """

    path: str
    after: str = ""
    bypass: bool = False

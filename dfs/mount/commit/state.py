"""The state of a file's commit. It is immutable, and dfs.mount.commit.machine computes the next one. Pure.

The package's docstring defines the terms.
"""

import enum
from typing import NamedTuple

import msgspec

from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.commit.history import NO_HISTORY, History
from dfs.mount.status import NO_REVISION, Revision
from dfs.net.parts import FileStatus, NewAttributes


class Phase(enum.Enum):
    """The rows of the table in dfs.mount.commit.machine."""

    NORMAL = enum.auto()  # no commit has failed since the last success
    FAILED = enum.auto()  # the last commit has failed, and a writer can still get the error
    LATE = enum.auto()  # the same, but the file is closed
    STALE = enum.auto()  # the base is lost, so the changes must never be applied


class State(msgspec.Struct, frozen=True, kw_only=True):
    """What the earlier attempts and truncations mean for the next commit of a file."""

    phase: Phase = Phase.NORMAL
    history: History = NO_HISTORY
    # If the present writers have created or emptied the file: the last revision that they have made since. While that
    # is the base, the whole content is theirs. Otherwise 0.
    rewrite_revision: int = 0
    # The latest revision of another client that is known not to conflict with the failed changes.
    mergeable_revision: Revision = NO_REVISION
    # If an append may have been stored, and its call cannot be replayed: the revision before it.
    uncertain_append: Revision | None = None
    # The factor by which background commits are delayed while the cluster refuses them.
    backoff: int = 1
    # The last attempt has exceeded a quota.
    is_over_quota: bool = False
    # The changes come from a copy of the handover state, so another daemon may have committed them already.
    is_outdated: bool = False
    # The changes must not be stored while the file is setuid or setgid.
    clears_set_ids: bool = False
    # A commit of all changes has been attempted.
    has_started: bool = False

    @property
    def needs_retry(self) -> bool:
        return self.phase is Phase.FAILED or self.phase is Phase.LATE


class Savepoint(NamedTuple):
    """A file before a truncation, to which it returns if the truncation cannot be committed."""

    state: State
    base: FileStatus
    ranges: DirtyRanges
    new: NewAttributes
    mtime_ns: int
    change_count: int  # of the layers
    committed_revision: Revision  # the last one that this mount had committed

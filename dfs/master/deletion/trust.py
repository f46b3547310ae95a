"""The one value that says whether the masters' state may be wrong, and what the leader may do meanwhile. Pure."""

import enum
from typing import Final, NamedTuple


class Doubt(enum.IntEnum):
    """A reason why the current state may not be the one to keep. An operator is shown the first that applies."""

    STATE_MISSING = enum.auto()  # the masters started empty beside existing data
    ROLLBACK = enum.auto()  # the masters went back in time, and no administrator has accepted that
    REPORTS_PENDING = enum.auto()  # the report of a running server is not in the chunk map yet
    MARKS_UNCHECKED = enum.auto()  # this master is not a leader that has checked the mark of every running server
    NEWER_COPY = enum.auto()  # a newer copy of the metadata is kept
    OTHER_STATE = enum.auto()  # a running master holds another state
    SEARCHING = enum.auto()  # the state was restored, and a node may still know of a newer copy
    BACKUPS_UNLISTED = enum.auto()  # a server may hold a backup that the leader has not seen
    CHUNKS_MISSING = enum.auto()  # another copy of the metadata may recover them from strays


_UNKNOWN: Final = frozenset({Doubt.ROLLBACK, Doubt.MARKS_UNCHECKED})
_REPLACEABLE: Final = frozenset({Doubt.NEWER_COPY, Doubt.SEARCHING})


class Trust(NamedTuple):
    """The doubts about the state, and `reason`, the explanation of the first one for an operator.

    An *unknown* state deletes nothing. A *replaceable* state keeps what earlier incarnations allocated, and rewrites
    nothing. A *settled* state collects, compacts and converts its own chunks. Strays stay while there is any doubt.
    """

    doubts: frozenset[Doubt]
    reason: str

    @property
    def is_unknown(self) -> bool:
        return not self.doubts.isdisjoint(_UNKNOWN)

    @property
    def is_replaceable(self) -> bool:
        return not self.doubts.isdisjoint(_REPLACEABLE)

    @property
    def is_settled(self) -> bool:
        return not (self.is_unknown or self.is_replaceable)

    @property
    def first_doubt(self) -> Doubt | None:
        return min(self.doubts, default=None)

    def doubting(self, doubt: Doubt, reason: str) -> Trust:
        """Return this value with one more doubt."""
        added = Trust(self.doubts | {doubt}, reason)
        return added if added.first_doubt is doubt else Trust(added.doubts, self.reason)


NO_DOUBT: Final = Trust(frozenset(), "")

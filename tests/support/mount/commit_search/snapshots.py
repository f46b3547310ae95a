"""The immutable values that stand for states in the search. Equivalent states have the same one.

There are finitely many, because revision numbers are replaced by their ranks, owed bytes are renamed in order, all
other bytes look alike, and a time is reduced to whether it is set.
"""

from collections.abc import Iterator
from functools import cache
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.layers import NOTHING_NEW, Layers
from dfs.mount.commit.state import State
from dfs.mount.layout import Layout
from dfs.mount.status import NO_REVISION, Revision, revision_of
from dfs.net.parts import FileStatus, NewAttributes
from tests.support.mount.commit_search.cluster import RESTORED_REVISION, Unanswered, status_of
from tests.support.mount.commit_search.oracle import UNTRACKED, Owed
from tests.support.mount.commit_search.services import Saved

QUEUED_MTIME: Final = NewAttributes(mtime_us=1)
_OWED_VALUES: Final = b"abcdefgh"


class Ranges(NamedTuple):
    """The fields of `DirtyRanges`."""

    base_size: int
    kept: int
    size: int
    min_size: float
    is_dirty: bool
    runs: tuple[tuple[int, bytes], ...]

    @classmethod
    def of(cls, ranges: DirtyRanges, renaming: bytes | None) -> Ranges:
        runs = tuple([(offset, bytes(run).translate(renaming)) for offset, run in ranges.runs()])
        return cls(ranges.base_size, ranges.kept, ranges.size, ranges.min_size, ranges.is_dirty, runs)

    def build(self) -> DirtyRanges:
        ranges = DirtyRanges(self.base_size)
        for offset, run in self.runs:
            ranges.write(offset, run)
        ranges.kept = self.kept
        ranges.size = self.size
        ranges.min_size = self.min_size
        ranges.is_dirty = self.is_dirty
        return ranges


class Buffers(NamedTuple):
    """The fields of `Layers` on which a decision depends."""

    base: FileStatus
    ahead: FileStatus | None
    frozen: Ranges | None
    dirty: Ranges
    appended: bytes
    sending_size: int
    new: NewAttributes
    hides_mtime: bool
    has_timer: bool

    @classmethod
    def of(cls, layers: Layers, renaming: bytes | None = None) -> Buffers:
        return cls(
            base=layers.base,
            ahead=layers.ahead,
            frozen=None if layers.frozen is None else Ranges.of(layers.frozen, renaming),
            dirty=Ranges.of(layers.dirty, renaming),
            appended=bytes(layers.appended.data).translate(renaming),
            sending_size=layers.appended.sending_size,
            new=without_time(layers.queued_attributes),
            hides_mtime=layers.hides_mtime,
            has_timer=bool(layers.dirty_since_s),
        )

    def copy_to(self, layers: Layers) -> None:
        layers.base = self.base
        layers.ahead = self.ahead
        layers.frozen = None if self.frozen is None else self.frozen.build()
        layers.dirty = self.dirty.build()
        layers.appended.data = bytearray(self.appended)
        layers.appended.sending_size = self.sending_size
        layers.queued_attributes = self.new
        layers.hides_mtime = self.hides_mtime
        layers.dirty_since_s = float(self.has_timer)


class Snapshot(NamedTuple):
    # The daemon
    state: State
    buffers: Buffers
    has_writer: bool
    is_sending: bool  # a thread has frozen data, and is about to send it
    # The handover state
    saved: Saved | None
    unanswered: Unanswered | None
    # The cluster
    content: bytes
    revision: int
    # The oracle
    owed: tuple[Owed, ...]


def without_time(new: NewAttributes) -> NewAttributes:
    return NOTHING_NEW if new.mtime_us is None else QUEUED_MTIME


@cache
def rename_bytes(owed: tuple[Owed, ...]) -> tuple[tuple[Owed, ...], bytes]:
    """Return the owed bytes with their standard values, and the table for `bytes.translate` that assigns those."""
    writes = sorted([byte for byte in owed if not byte.is_append], key=lambda byte: byte.offset or 0)
    appends = [byte for byte in owed if byte.is_append]
    table = bytearray(UNTRACKED * 256)
    renamed = []
    for byte, value in zip(writes + appends, _OWED_VALUES, strict=False):
        table[ord(byte.value)] = value
        renamed.append(byte._replace(value=bytes([value])))
    return tuple(renamed), bytes(table)


def essential(state: State, base: FileStatus) -> State:
    """Reset the fields that no later decision of the machine can depend on.

    The base never returns to an earlier revision, so a past `rewrite_revision` or `mergeable_revision` is as good as
    none.
    """
    return replace(
        state,
        rewrite_revision=state.rewrite_revision if state.rewrite_revision >= base.version else 0,
        mergeable_revision=state.mergeable_revision if state.mergeable_revision > revision_of(base) else NO_REVISION,
        backoff=1,
        has_started=False,
    )


# --- revisions ------------------------------------------------------------------------------------------------------


def with_ranks(snapshot: Snapshot) -> Snapshot:
    """Replace each revision number by its rank. Those after a restore keep their distance from the lost ones."""
    ranks = _Ranks(sorted({0, *_revisions(snapshot)}))
    if ranks.changes_nothing:
        return snapshot
    buffers = snapshot.buffers
    saved = snapshot.saved
    if saved is not None:
        saved = Saved(ranks.state(saved.state), ranks.status(saved.base), saved.new)
    unanswered = snapshot.unanswered
    if unanswered is not None and unanswered.result is not None:
        result = unanswered.result._replace(status=ranks.status(unanswered.result.status))
        unanswered = unanswered._replace(result=result)
    ahead = None if buffers.ahead is None else ranks.status(buffers.ahead)
    return snapshot._replace(
        state=ranks.state(snapshot.state),
        buffers=buffers._replace(base=ranks.status(buffers.base), ahead=ahead),
        saved=saved,
        unanswered=unanswered,
        revision=ranks[snapshot.revision],
    )


def _revisions(snapshot: Snapshot) -> Iterator[int]:
    yield snapshot.revision
    yield snapshot.buffers.base.version
    yield from _revisions_in(snapshot.state)
    if snapshot.buffers.ahead is not None:
        yield snapshot.buffers.ahead.version
    if snapshot.saved is not None:
        yield snapshot.saved.base.version
        yield from _revisions_in(snapshot.saved.state)
    if snapshot.unanswered is not None and snapshot.unanswered.result is not None:
        yield snapshot.unanswered.result.status.version


def _revisions_in(state: State) -> list[int]:
    history = state.history
    mergeable, _ = state.mergeable_revision
    uncertain, _ = state.uncertain_append or NO_REVISION
    layouts = [
        layout.status.version for layout in (history.old_layout, history.stored_truncation) if layout is not None
    ]
    return [state.rewrite_revision, history.empty_revision, mergeable, uncertain, *layouts]


class _Ranks(dict[int, int]):
    def __init__(self, numbers: list[int]) -> None:
        for rank, number in enumerate(numbers):
            self[number] = rank + RESTORED_REVISION if number >= RESTORED_REVISION else rank
        self.changes_nothing = list(self.values()) == numbers

    def status(self, status: FileStatus) -> FileStatus:
        return status_of(self[status.version], status.size)

    def state(self, state: State) -> State:
        history = state.history
        history = history._replace(
            old_layout=self._layout(history.old_layout),
            stored_truncation=self._layout(history.stored_truncation),
            empty_revision=self[history.empty_revision],
        )
        return replace(
            state,
            history=history,
            rewrite_revision=self[state.rewrite_revision],
            mergeable_revision=self._revision(state.mergeable_revision),
            uncertain_append=None if state.uncertain_append is None else self._revision(state.uncertain_append),
        )

    def _layout(self, layout: Layout | None) -> Layout | None:
        return None if layout is None else Layout(self.status(layout.status), extents=())

    def _revision(self, revision: Revision) -> Revision:
        number, size = revision
        return self[number], size

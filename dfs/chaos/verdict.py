"""Judge a run against a cluster, promise by promise, from what its clients saw and what was done to it."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from dfs.chaos.clients import BOOK, STILL_BOOK, YARD
from dfs.chaos.linearizability import check, split
from dfs.chaos.records import Acknowledged, Copied, History, check_copies, check_exactly_once, check_order
from dfs.formatting import count_text

GAP_S = 1.0  # without any successful change for so long is a gap worth a mark: clients change things all the time


@dataclass(frozen=True, slots=True)
class Moment:
    """A fault as it was: seconds since the begin of the run. `whole_s`: when all was well again."""

    fault: str
    targets: tuple[str, ...]
    struck_s: float
    lifted_s: float
    whole_s: float

    def __str__(self) -> str:
        return f"{self.fault} {', '.join(self.targets)}"

    def touches(self, begin_s: float, end_s: float) -> bool:
        """Whether it stood or was being recovered from between these seconds."""
        return self.struck_s < end_s and begin_s < self.whole_s


@dataclass(slots=True)
class Story:
    """What happened. `stopped`: why the run ended early, "" when it did not; `left`: what could not be undone."""

    began_s: float
    moments: list[Moment] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    stopped: str = ""
    ended_s: float = 0.0
    left: list[str] = field(default_factory=list)


class Outcome(enum.Enum):
    """The verdict; its value is the exit code."""

    CLEAN = 0
    BROKEN = 1
    INCONCLUSIVE = 2


@dataclass(frozen=True, slots=True)
class Promise:
    """One promise: what was checked, how often, and in which ways it did not hold."""

    name: str
    checked: str
    broken: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Gap:
    """No change succeeded between these seconds of the run. `faults`: what stood or was being recovered from."""

    begin_s: float
    end_s: float
    faults: tuple[str, ...]

    @property
    def length_s(self) -> float:
        return self.end_s - self.begin_s


@dataclass(frozen=True, slots=True)
class Verdict:
    """`doubts`: why nothing can be concluded although nothing is broken."""

    promises: tuple[Promise, ...]
    doubts: tuple[str, ...]
    calls: dict[str, int]
    faults: dict[str, int]
    gaps: tuple[Gap, ...]  # of `GAP_S` and more
    pauses_s: tuple[float, ...]  # between one successful change and the next, ascending
    fault_gaps_s: dict[str, list[float]] = field(default_factory=dict)  # by fault: the longest pause of each

    @property
    def outcome(self) -> Outcome:
        if any(promise.broken for promise in self.promises):
            return Outcome.BROKEN
        return Outcome.INCONCLUSIVE if self.doubts else Outcome.CLEAN


def judge(
    history: History,
    acknowledged: Sequence[Acknowledged],
    log: bytes,
    unusable: Sequence[str],
    story: Story,
    copies: Sequence[Copied] = (),
    excuses: Collection[str] = (),
) -> Verdict:
    """`log`: what the appenders' file holds at the end; `unusable`: what failed in the last look.

    `excuses`: faults that take the quorum of the masters; reads may fail meanwhile.
    """
    faults = Counter(moment.fault for moment in story.moments)
    began_s, ended_s = story.began_s, story.ended_s
    changes = sorted(end_s - began_s for _, end_s in history.changed_s if began_s < end_s < ended_s)
    pauses = list(pairwise([0.0, *changes, ended_s - began_s]))
    doubts = [f"the run was stopped: {story.stopped}"] if story.stopped else []
    doubts += [f"not undone: {words}" for words in story.left]
    if not story.moments:
        doubts.append("no fault was injected")
    return Verdict(
        (
            _ordered(history, "names are linearizable", is_book=False),
            _ordered(history, "contents are whole and linearizable", is_book=True),
            _appends(history, acknowledged, log, copies),
            _kept(history, unusable),
            _reads(history, story, excuses),
        ),
        tuple(doubts),
        dict(sorted(history.counts.items())),
        dict(sorted(faults.items())),
        tuple(
            Gap(begin_s, end_s, tuple(str(moment) for moment in story.moments if moment.touches(begin_s, end_s)))
            for begin_s, end_s in pauses
            if end_s - begin_s >= GAP_S
        ),
        tuple(sorted(end_s - begin_s for begin_s, end_s in pauses)),
        _by_fault(pauses, story.moments),
    )


# --- promises


def _ordered(history: History, name: str, *, is_book: bool) -> Promise:
    """Every object's calls have an order that explains all answers; a half or mixed content has edition -1: none."""
    objects = {key: calls for key, calls in split(history.calls).items() if ("book" in str(key)) == is_book}
    broken = []
    for key, calls in sorted(objects.items(), key=lambda item: str(item[0])):
        found = check(calls, BOOK if is_book else YARD)
        if not found.is_linearizable:
            broken.append(f"{key}: {found.story}")
    checked = count_text(sum(map(len, objects.values())), "call")
    return Promise(name, f"{checked} on {count_text(len(objects), 'object')}", tuple(broken))


def _appends(history: History, acknowledged: Sequence[Acknowledged], log: bytes, copies: Sequence[Copied]) -> Promise:
    name, told = "each acknowledged append is there exactly once", count_text(len(acknowledged), "acknowledged record")
    try:
        found = check_exactly_once(log, acknowledged)
        check_copies(log, copies)
        check_order(
            (call.result, call.begun_s, call.ended_s)
            for call in history.timed
            if call.name == "append" and call.outcome == "done"
        )
    except AssertionError as error:
        return Promise(name, told, (str(error),))
    return Promise(name, f"{told} of {len(found)} in the file, read {count_text(len(copies), 'time')}")


def _kept(history: History, unusable: Sequence[str]) -> Promise:
    """Files that nobody writes again are what was acknowledged; and all can be used at the end."""
    stored: dict[object, object] = {}
    broken, checked = [*unusable], 0
    for call in history.timed:
        if STILL_BOOK not in str(call.key) or call.outcome != "done":
            continue
        if call.name == "put":
            stored[call.key] = call.argument
        else:
            checked += 1
            if call.result != stored.get(call.key):
                broken.append(f"{call.key} was stored as edition {stored.get(call.key)} and read as {call.result}")
    read = f"{count_text(len(stored), 'file')}, read {count_text(checked, 'time')}"
    return Promise("nothing acknowledged is lost", read, tuple(broken))


def _reads(history: History, story: Story, excuses: Collection[str]) -> Promise:
    count = sum(call.is_read for call in history.timed)
    excused = [moment for moment in story.moments if moment.fault in excuses]
    failed = tuple(
        words
        for begun_s, ended_s, words in history.failed_reads
        if not any(m.struck_s <= ended_s - story.began_s and begun_s - story.began_s <= m.whole_s for m in excused)
    )
    return Promise("every read is answered", count_text(count, "read"), failed)


# --- pauses


def _by_fault(pauses: Sequence[tuple[float, float]], moments: Sequence[Moment]) -> dict[str, list[float]]:
    """Return the longest pause that touches each fault's time, by kind."""
    found: dict[str, list[float]] = {}
    for moment in moments:
        touching = [end_s - begin_s for begin_s, end_s in pauses if moment.touches(begin_s, end_s)]
        found.setdefault(moment.fault, []).append(max(touching, default=0.0))
    return {kind: sorted(lengths) for kind, lengths in sorted(found.items())}


def at_share(ordered: Sequence[float], share: float) -> float:
    """Return the value below which this share of the ascending values lies; 0.0 of none."""
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else 0.0

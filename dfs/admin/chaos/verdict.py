"""Check each guarantee against the client history and the injected faults of a chaos run.

A call with an unknown outcome may take effect at any later time, or never. A call whose error says that it had no
effect must not take effect. A run is inconclusive if it stopped early, injected no fault, or did not recover in time.
"""

import enum
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from dfs.admin.chaos.clients import DIRECTORY_MODEL, FILE_MODEL, STATIC_FILE
from dfs.admin.chaos.linearizability import check, split
from dfs.admin.chaos.records import Acknowledged, Copied, History, check_copies, check_exactly_once, check_order
from dfs.rules.formatting import count_text

GAP_S = 1.0  # clients write continuously, so this long without a successful write is reported as a stall


@dataclass(frozen=True, slots=True)
class ExecutedFault:
    """An executed fault: when it was injected, undone and recovered from, in seconds since the start of the run."""

    fault: str
    targets: tuple[str, ...]
    struck_s: float
    lifted_s: float
    whole_s: float

    def __str__(self) -> str:
        return f"{self.fault} {', '.join(self.targets)}"

    def overlaps(self, begin_s: float, end_s: float) -> bool:
        """Return whether the fault or the recovery from it overlaps this interval."""
        return self.struck_s < end_s and begin_s < self.whole_s


@dataclass(slots=True)
class RunLog:
    """The record of a chaos run: the faults that it injected and those that it skipped.

    `stopped` is the reason if the run ended early. `left` describes the changes that could not be undone.
    """

    began_s: float
    moments: list[ExecutedFault] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    stopped: str = ""
    ended_s: float = 0.0
    left: list[str] = field(default_factory=list)


class Outcome(enum.Enum):
    """The overall result of a chaos run. The value is the command's exit code."""

    CLEAN = 0
    BROKEN = 1
    INCONCLUSIVE = 2


@dataclass(frozen=True, slots=True)
class Guarantee:
    """The result for one guarantee: how much was `checked`, and the violations found (`broken`)."""

    name: str
    checked: str
    broken: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Gap:
    """A write stall: an interval in which no write succeeded, in seconds since the start of the chaos run.

    `faults` lists the injected faults that overlap the interval.
    """

    begin_s: float
    end_s: float
    faults: tuple[str, ...]

    @property
    def length_s(self) -> float:
        return self.end_s - self.begin_s


@dataclass(frozen=True, slots=True)
class Verdict:
    """The results of all checks of a chaos run, with statistics. `doubts` lists any reasons why it is inconclusive."""

    promises: tuple[Guarantee, ...]
    doubts: tuple[str, ...]
    calls: dict[str, int]
    faults: dict[str, int]
    gaps: tuple[Gap, ...]  # stalls of at least `GAP_S`
    pauses_s: tuple[float, ...]  # intervals between consecutive successful writes, ascending
    fault_gaps_s: dict[str, list[float]] = field(default_factory=dict)  # the longest stall of each fault, by kind

    @property
    def outcome(self) -> Outcome:
        if any(guarantee.broken for guarantee in self.promises):
            return Outcome.BROKEN
        return Outcome.INCONCLUSIVE if self.doubts else Outcome.CLEAN


def check_run(
    history: History,
    acknowledged: Sequence[Acknowledged],
    log: bytes,
    unusable: Sequence[str],
    run_log: RunLog,
    copies: Sequence[Copied] = (),
    excuses: Collection[str] = (),
) -> Verdict:
    """Check the recorded client operations of a chaos run against each of the cluster's guarantees.

    `log` is the final content of the appenders' file, and `unusable` lists the failures of the final read. `excuses`
    names the kinds of faults during which reads may fail because the masters have no quorum.
    """
    faults = Counter(moment.fault for moment in run_log.moments)
    began_s, ended_s = run_log.began_s, run_log.ended_s
    changes = sorted(end_s - began_s for _, end_s in history.changed_s if began_s < end_s < ended_s)
    pauses = list(pairwise([0.0, *changes, ended_s - began_s]))
    doubts = [f"the run was stopped: {run_log.stopped}"] if run_log.stopped else []
    doubts += [f"not undone: {description}" for description in run_log.left]
    if not run_log.moments:
        doubts.append("no fault was injected")
    return Verdict(
        (
            _linearizable(history, "names are linearizable", is_file=False),
            _linearizable(history, "contents are whole and linearizable", is_file=True),
            _appends(history, acknowledged, log, copies),
            _durable(history, unusable),
            _reads(history, run_log, excuses),
        ),
        tuple(doubts),
        dict(sorted(history.counts.items())),
        dict(sorted(faults.items())),
        tuple(
            Gap(begin_s, end_s, tuple(str(moment) for moment in run_log.moments if moment.overlaps(begin_s, end_s)))
            for begin_s, end_s in pauses
            if end_s - begin_s >= GAP_S
        ),
        tuple(sorted(end_s - begin_s for begin_s, end_s in pauses)),
        _by_fault(pauses, run_log.moments),
    )


# --- guarantees


def _linearizable(history: History, name: str, *, is_file: bool) -> Guarantee:
    """Check the recorded operations on each test file, or on each test directory, for linearizability.

    A read of corrupt content is recorded as version -1, which no write produces, so it fails the check.
    """
    objects = {key: calls for key, calls in split(history.calls).items() if ("file" in str(key)) == is_file}
    broken = []
    for key, calls in sorted(objects.items(), key=lambda item: str(item[0])):
        found = check(calls, FILE_MODEL if is_file else DIRECTORY_MODEL)
        if not found.is_linearizable:
            broken.append(f"{key}: {found.explanation}")
    checked = count_text(sum(map(len, objects.values())), "call")
    return Guarantee(name, f"{checked} on {count_text(len(objects), 'object')}", tuple(broken))


def _appends(history: History, acknowledged: Sequence[Acknowledged], log: bytes, copies: Sequence[Copied]) -> Guarantee:
    name, summary = (
        "each acknowledged append is there exactly once",
        count_text(len(acknowledged), "acknowledged record"),
    )
    try:
        found = check_exactly_once(log, acknowledged)
        check_copies(log, copies)
        check_order(
            (call.result, call.begun_s, call.ended_s)
            for call in history.timed
            if call.name == "append" and call.outcome == "done"
        )
    except AssertionError as error:
        return Guarantee(name, summary, (str(error),))
    return Guarantee(name, f"{summary} of {len(found)} in the file, read {count_text(len(copies), 'time')}")


def _durable(history: History, unusable: Sequence[str]) -> Guarantee:
    """Check that files written once at setup keep their content, and that all test data is readable at the end."""
    stored: dict[object, object] = {}
    broken, checked = [*unusable], 0
    for call in history.timed:
        if STATIC_FILE not in str(call.key) or call.outcome != "done":
            continue
        if call.name == "put":
            stored[call.key] = call.argument
        else:
            checked += 1
            if call.result != stored.get(call.key):
                broken.append(f"{call.key} was written as generation {stored.get(call.key)} but read as {call.result}")
    read = f"{count_text(len(stored), 'file')}, read {count_text(checked, 'time')}"
    return Guarantee("nothing acknowledged is lost", read, tuple(broken))


def _reads(history: History, run_log: RunLog, excuses: Collection[str]) -> Guarantee:
    count = sum(call.is_read for call in history.timed)
    excused = [moment for moment in run_log.moments if moment.fault in excuses]
    failed = tuple(
        description
        for begun_s, ended_s, description in history.failed_reads
        if not any(m.struck_s <= ended_s - run_log.began_s and begun_s - run_log.began_s <= m.whole_s for m in excused)
    )
    return Guarantee("every read is answered", count_text(count, "read"), failed)


# --- write stalls


def _by_fault(pauses: Sequence[tuple[float, float]], moments: Sequence[ExecutedFault]) -> dict[str, list[float]]:
    """Return the longest write stall that overlaps each fault, grouped by kind."""
    found: dict[str, list[float]] = {}
    for moment in moments:
        touching = [end_s - begin_s for begin_s, end_s in pauses if moment.overlaps(begin_s, end_s)]
        found.setdefault(moment.fault, []).append(max(touching, default=0.0))
    return {kind: sorted(lengths) for kind, lengths in sorted(found.items())}


def quantile(ordered: Sequence[float], share: float) -> float:
    """Return the `share` quantile (0 to 1) of sorted values, or 0.0 if there are none."""
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else 0.0

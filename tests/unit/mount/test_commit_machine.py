"""Enumerates the reachable states of a file's commit, and checks the write contract in each.

The contract (docs/reference/mount.md) is that acknowledged data is stored, retried or retrievable, and never reaches
another file. The search (tests/support/mount/commit_search) runs the real `Content`, `Commit`, `Performer` and state
machine against a fake cluster, so the real callers decide when an event occurs. After each action it checks that:

- Each acknowledged byte is stored at its offset, buffered, or replaced by a program. Otherwise it is in a copy or was
  dropped for a permitted reason, and a program gets an error for that. For the copy of an uncertain append or of a
  departed pod's changes, the log suffices. A truncation that fails may still remove what it was asked to remove.
- Buffered data has a commit ahead, in this daemon and the next one. A commit without faults leaves nothing behind.
- Nothing reaches a file that a restore has replaced. A stale file sends nothing, and stays stale.
- No data is frozen anew while an earlier call may take effect, and no append is stored twice.
- `step` does not modify the layers.

A failure prints a shortest trace. What the search leaves out:

- Each *alphabet* of actions and faults is searched to its fixed point, but their union only three actions deep.
- A write has one byte, and a file about two. The contents and sizes that truncations leave are not checked, only that
  they remove no other acknowledged byte. Neither are reads, attributes, the backoff, or which of two clients wins.
- `Committer`, `CallJournal` and `FileJournal` are fakes. A restart recovers the last saved `FileState`, but takes the
  changes from the layers. The kernel resends no request.
- Threads interleave only between freezing and sending, and during a copy. A daemon crashes only between actions, or
  before the reply to a call.
- There are no record appends, no write-back, no memory limit and no commits after an unmount.
"""

import re

import pytest

from dfs.mount.commit import effects, machine, rules
from dfs.mount.commit.machine import transition
from dfs.mount.commit.state import Phase
from dfs.mount.data.content import Content
from tests.support.mount.commit_search.alphabets import LARGE, SMALL
from tests.support.mount.commit_search.observer import Kind
from tests.support.mount.commit_search.search import search
from tests.support.sim.source_mutations import Mutation

pytestmark = pytest.mark.long

# The events of each column of the phase table in the docstring of `machine`.
COLUMNS = {
    machine.Failed: "Commit fails",
    machine.RangesFailed: "Commit fails",
    machine.AppendsFailed: "Commit fails",
    machine.Finished: "Commit succeeds",
    machine.RangesStored: "Commit succeeds",
    machine.Closed: "Closed dirty",
    machine.Written: "Written",
    machine.BaseLost: "Base lost",
}

# The changes of phase that have no column, other than by dropping the changes.
OTHER_CHANGES = {
    (Phase.FAILED, machine.WritersGone, Phase.LATE),  # as `Closed`
    (Phase.LATE, machine.TruncationDelayed, Phase.FAILED),  # as `Written`
    (Phase.FAILED, machine.TruncationFailed, Phase.NORMAL),  # it is undone, and was the only change
    (Phase.LATE, machine.TruncationFailed, Phase.NORMAL),
    (Phase.FAILED, machine.TruncationFailed, Phase.LATE),  # it is undone, and had extended late changes
    *((Phase.STALE, machine.LostChangesNotSaved, phase) for phase in Phase),
    *((Phase.NORMAL, machine.Resumed, phase) for phase in Phase),
}


def phase_table() -> dict[tuple[str, str], str]:
    """Return the cells of the phase table, by phase and column."""
    lines = re.findall(r"^\| (?:Phase|[A-Z]+) .*", machine.__doc__, re.MULTILINE)
    header, *rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]
    return {(row[0], column): cell for row in rows for column, cell in zip(header, row, strict=True)}


def check_phases(kinds: set[Kind]) -> None:
    table = phase_table()
    for kind in kinds:
        is_repeated_truncation = kind.event is machine.RangesStored and effects.ThawRanges in kind.effects
        is_refused_truncation = kind.event is machine.Closed and not kind.effects  # see `rules.must_keep`
        if is_repeated_truncation or is_refused_truncation:
            assert kind.after is kind.before, kind
        elif kind.event in COLUMNS:
            assert kind.after.name == table[kind.before.name, COLUMNS[kind.event]], kind
        elif effects.DropChanges in kind.effects:
            assert kind.after is (Phase.STALE if kind.before is Phase.STALE else Phase.NORMAL), kind
        elif kind.after is not kind.before:
            assert (kind.before, kind.event, kind.after) in OTHER_CHANGES, kind


def test_small_alphabets_keep_the_contract_and_cause_every_event_and_effect():
    kinds = set()
    for alphabet in SMALL.values():
        kinds |= search(alphabet).kinds

    check_phases(kinds)
    assert {kind.event for kind in kinds} == set(machine.Event.__subclasses__())
    assert {effect for kind in kinds for effect in kind.effects} == set(effects.Effect.__subclasses__())


@pytest.mark.full
@pytest.mark.parametrize("name", LARGE)
def test_large_alphabet_keeps_the_contract(name):
    check_phases(search(LARGE[name]).kinds)


# --- the search finds faults

# A mutation, the small alphabet that detects it, and the violation that it causes.
DETECTIONS = [
    (
        Mutation(transition.failed, "ordered.append(effects.ScheduleRetry())", "pass"),
        "retries",
        "no commit is scheduled",
    ),
    (
        Mutation(machine.RangesFailed.apply, "if self.is_unanswered:", "if False:"),
        "retries",
        "frozen anew while an earlier call may still take effect",
    ),
    (
        Mutation(machine.RangesFailed.apply, "effects.SaveState(), thaw)", "effects.DropChanges())"),
        "retries",
        "acknowledged data is lost",
    ),
    (
        Mutation(machine.step, "(listing, *result.effects)", "result.effects"),
        "retries",
        "the list of failed commits disagrees",
    ),
    (
        Mutation(machine.RangesDue.apply, "return Step(", "layers.dirty_since_s = 0.0; return Step("),
        "retries",
        "a step has modified the layers",
    ),
    (
        Mutation(rules.must_keep, "layers.written or ", ""),
        "truncations",
        "acknowledged data is lost",
    ),
    (
        Mutation(machine.TruncationFailed._undo, "effects.RestoreSavepoint(saved)", "effects.DropChanges()"),
        "truncations",
        "acknowledged data is lost",
    ),
    (
        Mutation(machine.AppendsFailed.apply, "if self.error.may_have_happened:", "if False:"),
        "appends",
        "an append is frozen anew although it is stored",
    ),
    (
        Mutation(machine.AppendsFailed.apply, "(*failure.effects, effects.SaveState())", "failure.effects"),
        "appends",
        "an append is stored twice",
    ),
    (
        Mutation(machine.RangesStored._reports, "if self.done.is_superseded:", "if False:"),
        "closed-files",
        "given up without a report",
    ),
    (
        Mutation(machine.Followed.apply, ", effects.RefreshState())", ",)"),
        "closed-files",
        "the next daemon would apply the changes to another base",
    ),
    (
        Mutation(machine.BaseLost.apply, "replace(state, phase=Phase.STALE)", "state"),
        "restores",
        "nothing may have been written since the copy",
    ),
    (
        Mutation(transition.succeeded, "if state.needs_retry:", "if True:"),
        "restores",
        "reached the restored file|given up without a report",
    ),
    (
        Mutation(Content._check_status, "is_distant(base, status)", "False"),
        "restores",
        "reached the restored file",
    ),
    (
        Mutation(machine.GaveWay.apply, "layers.change_count != self.change_count", "False"),
        "discards",
        "acknowledged data is lost",
    ),
    (
        Mutation(rules.may_cancel_rewrite, " and not may_be_stored", ""),
        "discards",
        "a rewrite is cancelled although it has replaced the old content",
    ),
]


@pytest.mark.full
@pytest.mark.parametrize(("mutation", "name", "violation"), DETECTIONS, ids=[str(case[0]) for case in DETECTIONS])
def test_a_mutation_is_detected(mutation, name, violation):
    with mutation.installed(), pytest.raises(AssertionError, match=violation):
        search(SMALL[name])

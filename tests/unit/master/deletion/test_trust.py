"""The trust value: what each doubt forbids, and which reason an operator sees."""

from itertools import permutations

import pytest

from dfs.master.deletion.trust import NO_DOUBT, Doubt

LEVELS = {
    Doubt.STATE_MISSING: "settled",
    Doubt.ROLLBACK: "unknown",
    Doubt.REPORTS_PENDING: "settled",
    Doubt.MARKS_UNCHECKED: "unknown",
    Doubt.NEWER_COPY: "replaceable",
    Doubt.OTHER_STATE: "settled",
    Doubt.SEARCHING: "replaceable",
    Doubt.BACKUPS_UNLISTED: "settled",
    Doubt.CHUNKS_MISSING: "settled",
}


def levels_of(trust):
    return {level for level in ("unknown", "replaceable", "settled") if getattr(trust, f"is_{level}")}


def test_a_state_without_doubts_is_settled():
    assert (levels_of(NO_DOUBT), NO_DOUBT.first_doubt, NO_DOUBT.reason) == ({"settled"}, None, "")


@pytest.mark.parametrize("doubt", Doubt)
def test_each_doubt_has_one_level(doubt):
    assert levels_of(NO_DOUBT.doubting(doubt, "why")) == {LEVELS[doubt]}


def test_doubts_accumulate_and_the_first_gives_the_reason_in_any_order():
    doubts = (Doubt.ROLLBACK, Doubt.NEWER_COPY, Doubt.CHUNKS_MISSING)
    for order in permutations(doubts):
        trust = NO_DOUBT
        for doubt in order:
            trust = trust.doubting(doubt, doubt.name)
        assert (trust.doubts, trust.first_doubt, trust.reason) == (set(doubts), Doubt.ROLLBACK, "ROLLBACK")
        assert levels_of(trust) == {"unknown", "replaceable"}

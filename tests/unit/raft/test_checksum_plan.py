"""Tests of what the masters conclude from their state checksums."""

from itertools import product

import pytest

from dfs.raft.checksum_plan import INTERVAL_S, interval_s, is_confirmed, is_undecided, outvoted_by


def checksums_of(letters: str) -> dict[str, str]:
    """Return the checksums of m1, m2 and so on; a dot stands for no result."""
    return {f"m{number}": letter for number, letter in enumerate(letters, 1) if letter != "."}


@pytest.mark.parametrize(
    ("letters", "voter_count", "excluded", "is_open"),
    [
        ("aaa", 3, [], False),
        ("aab", 3, ["m3"], False),
        ("a..", 3, [], False),
        ("ab", 2, [], True),
        ("ab.", 3, [], True),
        ("abc", 3, [], True),
        ("aabb", 4, [], True),
        ("aab..", 5, [], True),
        ("aaabc", 5, ["m4", "m5"], False),
        ("aaab", 3, ["m4"], False),  # m4 is a learner
        ("ab.b", 3, [], True),
    ],
)
def test_only_a_quorum_excludes_a_master(letters: str, voter_count: int, excluded: list[str], is_open: bool) -> None:
    checksums, voters = checksums_of(letters), list(checksums_of("x" * voter_count))
    assert [name for name in checksums if outvoted_by(name, checksums, voters)] == excluded
    assert is_undecided(checksums, voters) == is_open


@pytest.mark.parametrize(
    ("letters", "excluded", "is_open", "confirmed"),
    [
        ("abA", [], True, []),
        ("aaB", ["m3"], False, []),
        ("aaA", [], False, ["m3"]),
        ("aAA", [], False, ["m2", "m3"]),
        ("a.A", [], False, []),  # m2 may have another checksum
        ("aabAA", [], True, []),
        ("aaabA", ["m4"], False, ["m5"]),
    ],
)
def test_copied_state_does_not_count(letters: str, excluded: list[str], is_open: bool, confirmed: list[str]) -> None:
    """A capital letter is the checksum of an unconfirmed master."""
    checksums, voters = checksums_of(letters.lower()), list(checksums_of("x" * len(letters)))
    copies = [name for name, letter in checksums_of(letters).items() if letter.isupper()]
    assert [name for name in checksums if outvoted_by(name, checksums, voters, copies)] == excluded
    assert is_undecided(checksums, voters, copies) == is_open
    assert [name for name in copies if is_confirmed(name, checksums, voters, copies)] == confirmed


@pytest.mark.parametrize("count", range(1, 6))
def test_exclusions_always_leave_a_quorum(count: int) -> None:
    voters = list(checksums_of("x" * count))
    for letters in product("abc.", repeat=count):
        checksums = checksums_of("".join(letters))
        assert 2 * sum(bool(outvoted_by(name, checksums, voters)) for name in checksums) < count


def test_large_state_is_compared_less_often() -> None:
    assert interval_s(1.0) == INTERVAL_S
    assert interval_s(60.0) == pytest.approx(6000.0)

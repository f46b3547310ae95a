"""Tests of the results that `dfs admin masters --verify` derives from the masters' checksums."""

import pytest

from dfs.client.api.admin import MasterAnswer
from dfs.client.calls.verification import results_of
from dfs.net.parts import MasterStatus


def answer(name: str, letter: str) -> MasterAnswer:
    """A capital letter is the checksum of an unconfirmed master."""
    checksum = {"checksum_index": 7, "checksum": letter.lower(), "is_checksum_unconfirmed": letter.isupper()}
    return MasterAnswer(name, MasterStatus(name, "follower", 1, 7, 7, "m1", "0.4.0", 1.0, **checksum), None)


@pytest.mark.parametrize(
    ("letters", "results"),
    [
        ("aba", "equal differs equal"),
        ("abA", "differs differs differs"),
        ("aaB", "equal equal differs"),
        ("aAA", "equal equal equal"),
    ],
)
def test_copied_state_does_not_decide_a_difference(letters: str, results: str) -> None:
    answers = [answer(f"m{number}", letter) for number, letter in enumerate(letters, 1)]
    assert [it.result for it in results_of(answers, 7)] == results.split()

"""Every parser returns a result or raises `DfsError` on mutated input. `make fuzz` is more thorough."""

import pytest

from dfs.raft.storage.records import Kind, encode_head, encode_record
from tests.support.fuzz.mutator import damaged
from tests.support.fuzz.targets import TARGETS, check

pytestmark = pytest.mark.long

COUNT = 400  # inputs per parser; about two seconds in total


@pytest.mark.parametrize("name", TARGETS)
def test_mutated_input_raises_only_dfs_errors(name: str) -> None:
    count = 0
    for data in damaged(TARGETS[name].samples, 1, COUNT):
        count += 1
        try:
            check(name, data)
        except Exception as error:
            raise AssertionError(f"{name} with {data!r}: {error!r}") from error
    assert count > COUNT


@pytest.mark.parametrize("name", sorted(TARGETS.keys() - {"hello", "welcome", "journal"}))
def test_valid_samples_are_accepted(name: str) -> None:
    """Otherwise, mutated inputs would never get past the first check."""
    assert TARGETS[name].samples
    for sample in TARGETS[name].samples:
        assert TARGETS[name].run(sample) is None


def test_mutation_is_deterministic() -> None:
    samples = (b"one sample", b"another")
    assert list(damaged(samples, 5, 50)) == list(damaged(samples, 5, 50))
    assert list(damaged(samples, 5, 50)) != list(damaged(samples, 6, 50))


def test_export_with_an_oversized_number_does_not_crash() -> None:
    sample = TARGETS["export"].samples[0]
    assert b'"inode":2' in sample
    check("export", sample.replace(b'"inode":2', b'"inode":99999999999999999999999'))


def test_journal_vote_for_an_invalid_name_does_not_crash() -> None:
    head = encode_head(1, 0, 7, "m1")
    check("segment", head + encode_record(Kind.VOTE, 3, 0, b"\xff", salt=7))


@pytest.mark.parametrize("name", ["undo_journal", "chaos_report", "identity", "scrub_position", "settings", "export"])
@pytest.mark.parametrize("damage", [b'{"name": "\xff"}\n', b'{"x": ' + b"[" * 50_000 + b"\n"], ids=["no text", "deep"])
def test_invalid_utf8_and_deep_nesting_do_not_crash(name: str, damage: bytes) -> None:
    for sample in TARGETS[name].samples:
        check(name, damage + sample)
        check(name, sample + damage)

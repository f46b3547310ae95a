"""Tests of fatal errors while applying log entries, and of reading a stopped master's data directory."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.errors import DfsError, NotFound, StorageCorrupt, VersionMismatch
from dfs.raft.replicated_log import encode_commands
from dfs.raft.storage.journal import Journal
from dfs.raft.storage.offline import LogEnd, read_data_dir
from dfs.raft.storage.records import FORMAT_FIRST, FORMAT_NEWEST, parse_head
from dfs.rules.feature_level import LEVEL
from tests.support.sim.raft.group import CommandList
from tests.support.sim.raft.single import SingleNode as Node
from tests.support.sim.raft.single import append, entries, journal_directory


@pytest.fixture
def directory() -> Iterator[Path]:
    with journal_directory() as name:
        yield name


@pytest.mark.guarantee("Unknown data is never skipped")
@pytest.mark.parametrize(
    ("raised", "words"),
    [
        (
            VersionMismatch("the command 99 is newer: upgrade this master"),
            "^the command 99 is newer: upgrade this master$",
        ),
        (MemoryError(), "out of memory while applying log entry 3.*No data was lost"),
        (RecursionError("too deep"), "applying log entry 3 raised RecursionError"),
    ],
)
def test_apply_error_stops_the_master_before_later_entries(
    raised: Exception, words: str, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(directory)
    apply = CommandList.apply_encoded

    def raise_second(machine: CommandList, command: bytes) -> Any:
        if machine.commands:
            raise raised
        return apply(machine, command)

    with monkeypatch.context() as broken:
        broken.setattr(CommandList, "apply_encoded", raise_second)
        node.get("b", append(1, entries(2, 5), previous_term=0, commit=5))
        with pytest.raises(Exception, match=words):
            node.engine.tick()
        (error,) = node.failures
        assert isinstance(error, DfsError)
        assert node.machine.commands == [b"x"]
        with pytest.raises(Exception, match="stopped"):
            node.engine.tick()
    again = node.restart()
    again.get("b", append(5, [], commit=5))
    again.engine.tick()
    assert again.machine.commands == [b"x"] * 4, "the whole log is replayed"
    again.close()


def test_memory_error_in_a_message_stops_the_master(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(directory)

    def fail(*_: object) -> None:
        raise MemoryError

    monkeypatch.setattr(node.journal, "_put", fail)
    assert node.get("b", append(1, entries(2, 5), previous_term=0)) == []
    assert "out of memory while handling a Raft message" in str(node.failures[0])
    node.close()


def test_newer_feature_level_stops_the_master(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(directory)
    monkeypatch.setattr(CommandList, "level", LEVEL + 1)
    node.get("b", append(1, entries(2, 5), previous_term=0, commit=5))
    with pytest.raises(Exception, match="upgrade this master"):
        node.engine.tick()
    assert node.machine.commands == [b"x"]
    node.close()


def test_journal_format_is_raised_with_the_feature_level(directory: Path) -> None:
    def versions() -> list[int]:
        heads = [parse_head(path.read_bytes()) for path in sorted(directory.glob("*.seg"))]
        return [head.version for head in heads if head is not None]

    journal = Journal(directory, name="a", fsync=False)
    journal.attach(lambda *_: None, lambda: None, lambda _error: None)
    journal.append(b"x", 1, 0)
    journal.flush()
    journal.close()
    assert versions() == [FORMAT_FIRST]
    journal = Journal(directory, name="a", fsync=False)
    journal.attach(lambda *_: None, lambda: None, lambda _error: None)
    journal.raise_format()
    journal.close()
    assert versions() == [FORMAT_FIRST, FORMAT_FIRST, FORMAT_NEWEST], "immediately, without a new entry"
    journal = Journal(directory, name="a", fsync=False)
    assert versions()[-1] == FORMAT_NEWEST, "later segments keep the format"
    assert journal.last_index == 1
    journal.close()


def test_stopped_masters_directory_is_read_completely_and_unchanged(directory: Path) -> None:
    data_dir = directory / "m1"
    node = Node(data_dir / "raft")
    node.get("b", append(1, entries(2, 9), previous_term=0, commit=4))
    node.engine.tick()
    node.close()
    before = {path: path.read_bytes() for path in data_dir.rglob("*") if path.is_file()}
    machine = CommandList()
    assert read_data_dir(data_dir, machine) == LogEnd(1, 9)
    assert machine.commands == [b"x"] * 8, "entries not known to be committed may have been acknowledged"
    assert {path: path.read_bytes() for path in data_dir.rglob("*") if path.is_file()} == before
    with pytest.raises(NotFound, match="not the data directory of a master"):
        read_data_dir(directory, machine)


def test_directory_with_a_gap_in_the_log_is_rejected(directory: Path) -> None:
    journal = Journal(directory / "raft" / "log", name="a", fsync=False)
    journal.attach(lambda *_: None, lambda: None, lambda _error: None)
    journal.append(encode_commands([b"x"]), 7, 0)
    journal.close()
    with pytest.raises(StorageCorrupt, match="is missing entries 1 to 6"):
        read_data_dir(directory, CommandList())

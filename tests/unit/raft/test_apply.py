"""What ends a master that applies a log entry, and with which words? Nothing may be applied after it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.errors import DfsError, NotFound, StorageCorrupt, VersionMismatch
from dfs.feature_level import LEVEL
from dfs.raft.folder import LogEnd, read_folder
from dfs.raft.journal import Journal
from dfs.raft.records import FORMAT_FIRST, FORMAT_NEWEST, parse_head
from dfs.raft.replicated_log import encode_commands
from tests.support.raft.group import CommandList
from tests.support.raft.single import SingleNode as Node
from tests.support.raft.single import append, entries, journal_folder


@pytest.fixture
def folder() -> Iterator[Path]:
    with journal_folder() as name:
        yield name


@pytest.mark.parametrize(
    ("raised", "words"),
    [
        (
            VersionMismatch("the command 99 is newer: upgrade this master"),
            "^the command 99 is newer: upgrade this master$",
        ),
        (MemoryError(), "no memory for applying log entry 3.*nothing is lost"),
        (RecursionError("too deep"), "applying log entry 3 raised RecursionError"),
    ],
)
def test_what_apply_raises_ends_the_master_before_anything_later_is_applied(
    raised: Exception, words: str, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(folder)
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
    assert again.machine.commands == [b"x"] * 4, "the log has all of it"
    again.close()


def test_no_memory_for_a_message_ends_the_master(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(folder)

    def fail(*_: object) -> None:
        raise MemoryError

    monkeypatch.setattr(node.journal, "_put", fail)
    assert node.get("b", append(1, entries(2, 5), previous_term=0)) == []
    assert "no memory for handling a Raft message" in str(node.failures[0])
    node.close()


def test_a_state_of_a_newer_level_ends_the_master(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(folder)
    monkeypatch.setattr(CommandList, "level", LEVEL + 1)
    node.get("b", append(1, entries(2, 5), previous_term=0, commit=5))
    with pytest.raises(Exception, match="upgrade this master"):
        node.engine.tick()
    assert node.machine.commands == [b"x"]
    node.close()


def test_the_journal_says_when_the_log_holds_what_older_programs_do_not_know(folder: Path) -> None:
    def versions() -> list[int]:
        heads = [parse_head(path.read_bytes()) for path in sorted(folder.glob("*.seg"))]
        return [head.version for head in heads if head is not None]

    journal = Journal(folder, name="a", fsync=False)
    journal.attach(lambda *_: None, lambda: None, lambda _error: None)
    journal.append(b"x", 1, 0)
    journal.flush()
    journal.close()
    assert versions() == [FORMAT_FIRST]
    journal = Journal(folder, name="a", fsync=False)
    journal.attach(lambda *_: None, lambda: None, lambda _error: None)
    journal.raise_format()
    journal.close()
    assert versions() == [FORMAT_FIRST, FORMAT_FIRST, FORMAT_NEWEST], "at once, without another entry"
    journal = Journal(folder, name="a", fsync=False)
    assert versions()[-1] == FORMAT_NEWEST, "and from then on"
    assert journal.last_index == 1
    journal.close()


def test_the_folder_of_a_stopped_master_is_read_whole_and_not_changed(folder: Path) -> None:
    data_dir = folder / "m1"
    node = Node(data_dir / "raft")
    node.get("b", append(1, entries(2, 9), previous_term=0, commit=4))
    node.engine.tick()
    node.close()
    before = {path: path.read_bytes() for path in data_dir.rglob("*") if path.is_file()}
    machine = CommandList()
    assert read_folder(data_dir, machine) == LogEnd(1, 9)
    assert machine.commands == [b"x"] * 8, "what was not committed may have been acknowledged"
    assert {path: path.read_bytes() for path in data_dir.rglob("*") if path.is_file()} == before
    with pytest.raises(NotFound, match="not the data directory of a master"):
        read_folder(folder, machine)


def test_a_folder_whose_log_misses_its_beginning_is_refused(folder: Path) -> None:
    journal = Journal(folder / "raft" / "log", name="a", fsync=False)
    journal.attach(lambda *_: None, lambda: None, lambda _error: None)
    journal.append(encode_commands([b"x"]), 7, 0)
    journal.close()
    with pytest.raises(StorageCorrupt, match="misses the entries from 1 to 6"):
        read_folder(folder, CommandList())

"""Tests that the fsync mirror loses unsynced data; otherwise power loss tests of real processes would prove nothing."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.raft import membership
from dfs.raft.storage import checkpoint
from dfs.raft.storage import journal as raft_journal
from dfs.raft.storage.journal import Journal
from dfs.system import files
from tests.support.doubles.synced_disk import SyncedDisk, install, lose_power

MODULES = [raft_journal, checkpoint, membership, files]  # through which a journal writes


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "data"
    directory.mkdir()
    return directory


@pytest.fixture
def mirror(tmp_path: Path) -> Path:
    return tmp_path / "mirror"


@pytest.fixture
def restored() -> Iterator[None]:
    yield
    for module in MODULES:
        vars(module)["os"] = os


def sync_names(disk: SyncedDisk, directory: Path) -> None:
    fd = disk.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    disk.fsync(fd)
    os.close(fd)


def test_data_and_names_survive_only_if_both_were_fsynced(directory: Path, mirror: Path) -> None:
    disk = SyncedDisk(directory, mirror)
    for name, is_synced in (("both", True), ("name", False)):
        fd = disk.open(directory / name, os.O_CREAT | os.O_RDWR, 0o600)
        disk.pwrite(fd, b"first ", 0)
        if is_synced:
            disk.fdatasync(fd)
        disk.pwrite(fd, b"second", 6)
        os.close(fd)
    sync_names(disk, directory)
    fd = disk.open(directory / "bytes", os.O_CREAT | os.O_RDWR, 0o600)
    disk.pwrite(fd, b"a file without a name", 0)
    disk.fdatasync(fd)
    os.close(fd)
    lose_power(directory, mirror)
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == {"both": b"first ", "name": b""}


def test_a_rename_that_was_not_synced_did_not_happen(directory: Path, mirror: Path) -> None:
    disk = SyncedDisk(directory, mirror)
    (directory / "old").write_bytes(b"old")
    with (directory / "old").open("rb") as file:
        disk.fsync(file.fileno())
    sync_names(disk, directory)
    with (directory / "draft.tmp").open("wb") as file:
        file.write(b"new")
        file.flush()
        disk.fsync(file.fileno())
    (directory / "draft.tmp").rename(directory / "old")
    lose_power(directory, mirror)
    assert (directory / "old").read_bytes() == b"old"


@pytest.mark.usefixtures("restored")
@pytest.mark.parametrize("fsync", [True, False])
def test_a_journal_loses_its_entries_exactly_when_it_does_not_sync(fsync: bool, directory: Path, mirror: Path) -> None:
    install(directory, mirror, MODULES)
    for life in range(3):
        journal = Journal(directory / "log", name="m1", fsync=fsync, segment_size=64 * 1024)
        assert journal.last_index == (5 * life if fsync else 0)
        journal.attach(lambda *_: None, lambda: None, lambda _error: None)
        journal.set_vote(1, None)
        for number in range(5 * life + 1, 5 * life + 6):
            journal.append(b"x" * 10_000, number if fsync else number - 5 * life, 1)
        journal.close()
        lose_power(directory, mirror)
        install(directory, mirror, MODULES)

"""Tests that a copied journal is detected and an original is not, using real files and their file handles."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.raft.storage import journal as raft_journal
from dfs.raft.storage.journal import Journal
from dfs.raft.storage.records import SEGMENT_INFO_FILE, handle_of, is_copy
from dfs.system.files import Sync, sync_files
from tests.support.sim.raft.single import journal_directory


@pytest.fixture
def directory() -> Iterator[Path]:
    with journal_directory("/var/tmp") as name:
        if not handle_of(name):
            pytest.skip("the file system of /var/tmp has no file handles")
        yield name / "log"


def write(directory: Path, runs: int = 1, count: int = 5) -> None:
    for _ in range(runs):
        journal = Journal(directory, name="m1", fsync=False, segment_size=4096)
        journal.attach(lambda *_: None, lambda: None, lambda _error: None)
        for _ in range(count):
            journal.append(b"x" * 900, journal.last_index + 1, 1)
            journal.set_vote(max(1, journal.term), None)
            journal.flush()
        journal.close()


def copy_back(directory: Path) -> None:
    """Copy, delete and copy back, as an operator would. The file system may reuse the inode numbers."""
    copy = directory.with_name("copy")
    shutil.copytree(directory, copy)
    shutil.rmtree(directory)
    shutil.copytree(copy, directory)


@pytest.mark.parametrize("fsync", [True, False])
def test_a_copied_journal_is_recognised_until_it_is_opened(fsync: bool, directory: Path) -> None:
    write(directory, runs=2)
    assert not is_copy(directory, fsync=fsync)
    copy_back(directory)
    assert is_copy(directory, fsync=fsync)
    write(directory)
    assert not is_copy(directory, fsync=fsync)


def test_copy_is_fsynced_before_use(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(directory, runs=2)
    copy_back(directory)
    synced: set[Path] = set()
    monkeypatch.setattr("os.fsync", lambda fd: synced.add(Path(f"/proc/self/fd/{fd}").readlink()))
    sync_files(directory)
    assert synced == {directory, *directory.iterdir()}


def test_moved_directory_is_not_a_copy(directory: Path) -> None:
    write(directory)
    moved = directory.rename(directory.with_name("moved"))
    assert not is_copy(moved, fsync=True)


def test_journal_from_before_handles_were_available_is_not_a_copy(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An upgrade of the container runtime can make handles available."""
    with monkeypatch.context() as container:
        container.setattr("dfs.raft.storage.records.file_handle", lambda _: b"")
        write(directory)
    assert not is_copy(directory, fsync=True)
    write(directory)
    copy_back(directory)
    assert is_copy(directory, fsync=True)


def test_a_newer_segment_from_a_copy_is_recognised_beside_older_originals(directory: Path) -> None:
    write(directory, runs=2)
    newest = max(directory.glob("*.seg"))
    data = newest.read_bytes()
    newest.rename(newest.with_suffix(".old"))
    newest.write_bytes(data)
    assert is_copy(directory, fsync=True)


def test_segments_from_an_older_version_are_not_a_copy(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A master was downgraded to an older version and is upgraded again."""
    write(directory)
    infos = (directory / SEGMENT_INFO_FILE).read_bytes()
    with monkeypatch.context() as older:
        older.setattr(raft_journal, "HAS_SEGMENT_INFO", 0)
        write(directory)
    (directory / SEGMENT_INFO_FILE).write_bytes(infos)
    assert not is_copy(directory, fsync=True)
    copy_back(directory)
    assert is_copy(directory, fsync=True)


def test_segment_handle_is_recorded_before_the_rename(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a power loss in between would make an original look like a copy, possibly on all masters."""
    write(directory)
    replace, known = raft_journal.replace_file, set(directory.glob("*.seg"))
    seen: list[bool] = []

    def record(path: Path, data: bytes, sync: Sync) -> None:
        seen.append(set(directory.glob("*.seg")) == known)
        replace(path, data, sync)

    monkeypatch.setattr(raft_journal, "replace_file", record)
    write(directory, count=1)
    assert seen == [True]


@pytest.mark.parametrize("content", [b"", b"{", b"[]"])
def test_unreadable_segment_info_is_ignored(content: bytes, directory: Path) -> None:
    write(directory)
    (directory / SEGMENT_INFO_FILE).write_bytes(content)
    assert not is_copy(directory, fsync=True)


def test_missing_journal_is_not_a_copy(tmp_path: Path) -> None:
    assert not is_copy(tmp_path / "log", fsync=True)

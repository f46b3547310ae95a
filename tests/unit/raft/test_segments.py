"""Is a journal recognised as a copy, and the original never taken for one? Real files, whose handles count."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.raft import journal as raft_journal
from dfs.raft.journal import Journal, sync_files
from dfs.raft.records import NOTES, handle_of, is_copy
from tests.support.raft.single import journal_folder


@pytest.fixture
def folder() -> Iterator[Path]:
    with journal_folder("/var/tmp") as name:
        if not handle_of(name):
            pytest.skip("the file system of /var/tmp has no file handles")
        yield name / "log"


def write(folder: Path, lives: int = 1, count: int = 5) -> None:
    for _ in range(lives):
        journal = Journal(folder, name="m1", fsync=False, segment_size=4096)
        journal.attach(lambda *_: None, lambda: None, lambda _error: None)
        for _ in range(count):
            journal.append(b"x" * 900, journal.last_index + 1, 1)
            journal.set_vote(max(1, journal.term), None)
            journal.flush()
        journal.close()


def copy_back(folder: Path) -> None:
    """What an operator does: `cp -a`, `rm -rf`, `cp -a`. The file system may use the inode numbers again."""
    copy = folder.with_name("copy")
    shutil.copytree(folder, copy)
    shutil.rmtree(folder)
    shutil.copytree(copy, folder)


@pytest.mark.parametrize("fsync", [True, False])
def test_a_copied_journal_is_recognised_until_it_is_opened(fsync: bool, folder: Path) -> None:
    write(folder, lives=2)
    assert not is_copy(folder, fsync=fsync)
    copy_back(folder)
    assert is_copy(folder, fsync=fsync)
    write(folder)
    assert not is_copy(folder, fsync=fsync)


def test_a_copy_is_on_the_disk_before_anybody_relies_on_it(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(folder, lives=2)
    copy_back(folder)
    synced: set[Path] = set()
    monkeypatch.setattr("os.fsync", lambda fd: synced.add(Path(f"/proc/self/fd/{fd}").readlink()))
    sync_files(folder)
    assert synced == {folder, *folder.iterdir()}


def test_a_folder_that_was_moved_is_the_original(folder: Path) -> None:
    write(folder)
    moved = folder.rename(folder.with_name("moved"))
    assert not is_copy(moved, fsync=True)


def test_a_newer_segment_from_a_copy_is_recognised_beside_older_originals(folder: Path) -> None:
    write(folder, lives=2)
    newest = max(folder.glob("*.seg"))
    data = newest.read_bytes()
    newest.rename(newest.with_suffix(".old"))
    newest.write_bytes(data)
    assert is_copy(folder, fsync=True)


def test_segments_of_a_program_that_notes_nothing_make_no_copy(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A master was rolled back to an older program, and is upgraded again."""
    write(folder)
    notes = (folder / NOTES).read_bytes()
    with monkeypatch.context() as older:
        older.setattr(raft_journal, "NOTED", 0)
        write(folder)
    (folder / NOTES).write_bytes(notes)
    assert not is_copy(folder, fsync=True)
    copy_back(folder)
    assert is_copy(folder, fsync=True)


def test_a_segment_is_noted_before_it_has_its_name(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a power cut between the two would make a copy of the original, and of all masters at once a standstill."""
    write(folder)
    replace, known = raft_journal.replace_file, set(folder.glob("*.seg"))
    seen: list[bool] = []

    def note(path: Path, data: bytes, *, fsync: bool) -> None:
        seen.append(set(folder.glob("*.seg")) == known)
        replace(path, data, fsync=fsync)

    monkeypatch.setattr(raft_journal, "replace_file", note)
    write(folder, count=1)
    assert seen == [True]


@pytest.mark.parametrize("content", [b"", b"{", b"[]"])
def test_notes_that_cannot_be_read_are_none(content: bytes, folder: Path) -> None:
    write(folder)
    (folder / NOTES).write_bytes(content)
    assert not is_copy(folder, fsync=True)


def test_no_journal_is_no_copy(tmp_path: Path) -> None:
    assert not is_copy(tmp_path / "log", fsync=True)

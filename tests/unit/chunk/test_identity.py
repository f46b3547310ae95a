"""Is a data directory known for what it is: the original wherever it was moved to, and a copy as a copy?"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from dfs.chunk import identity
from dfs.chunk.identity import IDENTITY_FILE, LOCK_FILE, MOVED_FILE, DataDirectory
from dfs.chunk.store import FileStore
from dfs.errors import ConfigError, DiskFailed
from dfs.ids import ServerId

REFUSAL = rf"is a copy .* start chunk server .* touch .*{MOVED_FILE}"


def start(*folders: Path) -> ServerId:
    """Start and stop a chunk server on these directories; return its id."""
    with closing(FileStore(folders, "test", disk_reserve=0)) as store:
        assert [report.state for report in store.disks()] == ["ok"] * len(folders)
        return store.server_id


@pytest.mark.parametrize(("number", "way_out"), [(errno.EROFS, "ReadWritePaths"), (errno.EACCES, "belong to the user")])
def test_a_directory_that_the_system_closes_to_the_server_says_what_to_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, way_out: str
) -> None:
    def refuse(_found: DataDirectory) -> None:
        raise OSError(number, os.strerror(number))

    start(tmp_path / "a")
    monkeypatch.setattr(identity, "_lock", refuse)
    with pytest.raises(DiskFailed, match=way_out):
        start(tmp_path / "a")


def test_a_copied_directory_is_refused_and_its_original_goes_on(tmp_path: Path) -> None:
    original, copy = tmp_path / "a", tmp_path / "b"
    server_id = start(original)
    shutil.copytree(original, copy)
    before = (copy / IDENTITY_FILE).read_bytes()
    for _ in range(2):
        with pytest.raises(ConfigError, match=REFUSAL):
            start(copy)
    assert (copy / IDENTITY_FILE).read_bytes() == before
    assert start(original) == server_id


def test_a_backup_that_was_put_back_over_the_original_is_refused(tmp_path: Path) -> None:
    folder, backup = tmp_path / "a", tmp_path / "backup"
    start(folder)
    shutil.copytree(folder, backup)
    shutil.rmtree(folder)
    shutil.copytree(backup, folder)
    with pytest.raises(ConfigError, match=REFUSAL):
        start(folder)


def test_a_directory_that_was_moved_is_the_original(tmp_path: Path) -> None:
    server_id = start(tmp_path / "a")
    (tmp_path / "a").rename(tmp_path / "b")
    assert start(tmp_path / "b") == server_id


def test_a_copy_takes_the_place_of_its_original_when_somebody_says_so_and_for_this_one_only(tmp_path: Path) -> None:
    server_id = start(tmp_path / "a")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    (tmp_path / "b" / MOVED_FILE).touch()
    assert start(tmp_path / "b") == server_id
    assert start(tmp_path / "b") == server_id
    (tmp_path / "b" / MOVED_FILE).touch()  # once too often
    assert start(tmp_path / "b") == server_id
    shutil.copytree(tmp_path / "b", tmp_path / "c")
    with pytest.raises(ConfigError, match=REFUSAL):
        start(tmp_path / "c")


def test_a_directory_in_which_no_handle_is_noted_is_adopted_and_its_copies_are_refused_from_then_on(
    tmp_path: Path,
) -> None:
    """Commit a39331f noted none, and drops them when it writes the file anew after a rollback."""
    server_id = start(tmp_path / "a")
    path = tmp_path / "a" / IDENTITY_FILE
    fields = json.loads(path.read_bytes())
    del fields["locks"]
    path.write_text(json.dumps(fields))
    assert start(tmp_path / "a") == server_id
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    with pytest.raises(ConfigError, match=REFUSAL):
        start(tmp_path / "b")


def test_a_damaged_identity_can_be_copied_from_another_disk_of_the_server(tmp_path: Path) -> None:
    folders = tmp_path / "a", tmp_path / "b"
    server_id = start(*folders)
    (folders[0] / IDENTITY_FILE).write_bytes(b"?")
    shutil.copy(folders[1] / IDENTITY_FILE, folders[0])
    assert start(*folders) == server_id


def test_what_a_newer_program_noted_in_the_identity_is_kept(tmp_path: Path) -> None:
    path = tmp_path / "a" / IDENTITY_FILE
    start(tmp_path / "a")
    path.write_text(json.dumps(json.loads(path.read_bytes()) | {"colour": ["red", 7]}))
    (tmp_path / "b").mkdir()
    start(tmp_path / "a", tmp_path / "b")  # one more directory: the file is written anew
    fields = json.loads(path.read_bytes())
    assert fields["colour"] == ["red", 7]
    assert len(fields["data_dirs"]) == len(fields["locks"]) == 2
    assert (tmp_path / "a" / LOCK_FILE).exists()


def left_out(*folders: Path) -> list[Path]:
    """Return the data directories that a server would not use now."""
    _, directories = identity.claim(folders, "test")
    for found in directories:
        found.release()
    return [found.path for found in directories if found.failure]


@pytest.mark.parametrize("step", range(6))
def test_a_first_start_that_was_cut_off_leaves_no_disk_out_of_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    """An empty disk of which another one says that it held chunks would wait for the word of an operator."""
    folders = [tmp_path / name for name in "abc"]
    rename, left = Path.rename, [step]

    def cut_off(path: Path, target: Path) -> Path:
        if not left[0]:
            raise KeyboardInterrupt
        left[0] -= 1
        return rename(path, target)

    with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
        patch.setattr(Path, "rename", cut_off)
        left_out(*folders)
    assert left_out(*folders) == []
    folders[2].rename(tmp_path / "unmounted")
    folders[2].mkdir()
    assert left_out(*folders) == [folders[2]], "what is not mounted is no new disk"

"""Tests that a moved data directory is accepted and a copied one is detected."""

import contextlib
import errno
import json
import os
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from dfs.chunk.storage import identity
from dfs.chunk.storage.identity import ADOPT_FILE, IDENTITY_FILE, LOCK_FILE, MOVED_FILE, DataDirectory
from dfs.chunk.storage.store import FileStore
from dfs.errors import ConfigError, DiskFailed
from dfs.rules.ids import ServerId
from dfs.testing.replicas import content, put, quarantined

REFUSAL = rf"is a copy .* start chunk server .* touch .*{MOVED_FILE}"


def start(*directories: Path) -> ServerId:
    """Start and stop a chunk server on these directories, and return its ID."""
    with closing(FileStore(directories, "test", disk_reserve=0)) as store:
        assert [report.state for report in store.disks()] == ["ok"] * len(directories)
        return store.server_id


@pytest.mark.parametrize(("number", "advice"), [(errno.EROFS, "ReadWritePaths"), (errno.EACCES, "owned by the user")])
def test_permission_error_says_how_to_grant_access(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, advice: str
) -> None:
    def refuse(_found: DataDirectory) -> None:
        raise OSError(number, os.strerror(number))

    start(tmp_path / "a")
    monkeypatch.setattr(identity, "_lock", refuse)
    with pytest.raises(DiskFailed, match=advice):
        start(tmp_path / "a")


@pytest.mark.guarantee("A copied data directory never replaces its original")
def test_copied_directory_is_rejected_and_the_original_still_works(tmp_path: Path) -> None:
    original, copy = tmp_path / "a", tmp_path / "b"
    server_id = start(original)
    shutil.copytree(original, copy)
    before = (copy / IDENTITY_FILE).read_bytes()
    for _ in range(2):
        with pytest.raises(ConfigError, match=REFUSAL):
            start(copy)
    assert (copy / IDENTITY_FILE).read_bytes() == before
    assert start(original) == server_id


def test_backup_restored_over_the_original_is_rejected(tmp_path: Path) -> None:
    directory, backup = tmp_path / "a", tmp_path / "backup"
    start(directory)
    shutil.copytree(directory, backup)
    shutil.rmtree(directory)
    shutil.copytree(backup, directory)
    with pytest.raises(ConfigError, match=REFUSAL):
        start(directory)


def test_moved_directory_is_accepted(tmp_path: Path) -> None:
    server_id = start(tmp_path / "a")
    (tmp_path / "a").rename(tmp_path / "b")
    assert start(tmp_path / "b") == server_id


def test_moved_here_marker_accepts_a_copy_once(tmp_path: Path) -> None:
    server_id = start(tmp_path / "a")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    (tmp_path / "b" / MOVED_FILE).touch()
    assert start(tmp_path / "b") == server_id
    assert start(tmp_path / "b") == server_id
    (tmp_path / "b" / MOVED_FILE).touch()  # an unnecessary marker
    assert start(tmp_path / "b") == server_id
    shutil.copytree(tmp_path / "b", tmp_path / "c")
    with pytest.raises(ConfigError, match=REFUSAL):
        start(tmp_path / "c")


def test_directory_without_lock_handles_is_adopted_and_later_copies_rejected(
    tmp_path: Path,
) -> None:
    """Older versions do not record lock handles, and drop them when they rewrite the file after a rollback."""
    server_id = start(tmp_path / "a")
    path = tmp_path / "a" / IDENTITY_FILE
    fields = json.loads(path.read_bytes())
    del fields["locks"]
    path.write_text(json.dumps(fields))
    assert start(tmp_path / "a") == server_id
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    with pytest.raises(ConfigError, match=REFUSAL):
        start(tmp_path / "b")


def test_corrupt_identity_can_be_restored_from_another_disk(tmp_path: Path) -> None:
    directories = tmp_path / "a", tmp_path / "b"
    server_id = start(*directories)
    (directories[0] / IDENTITY_FILE).write_bytes(b"?")
    shutil.copy(directories[1] / IDENTITY_FILE, directories[0])
    assert start(*directories) == server_id


def test_unknown_identity_fields_are_preserved(tmp_path: Path) -> None:
    path = tmp_path / "a" / IDENTITY_FILE
    start(tmp_path / "a")
    path.write_text(json.dumps(json.loads(path.read_bytes()) | {"colour": ["red", 7]}))
    (tmp_path / "b").mkdir()
    start(tmp_path / "a", tmp_path / "b")  # adding a directory rewrites the file
    fields = json.loads(path.read_bytes())
    assert fields["colour"] == ["red", 7]
    assert len(fields["data_dirs"]) == len(fields["locks"]) == 2
    assert (tmp_path / "a" / LOCK_FILE).exists()


def failed_directories(*directories: Path) -> list[Path]:
    """Return the data directories that a server would mark failed at startup."""
    _, directories = identity.claim(directories, "test")
    for found in directories:
        found.release()
    return [found.path for found in directories if found.failure]


@pytest.mark.parametrize("step", range(6))
def test_interrupted_first_startup_does_not_fail_any_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    """An empty directory that another directory already lists would need the operator's `new-disk` marker."""
    directories = [tmp_path / name for name in "abc"]
    rename, left = Path.rename, [step]

    def crash(path: Path, target: Path) -> Path:
        if not left[0]:
            raise KeyboardInterrupt
        left[0] -= 1
        return rename(path, target)

    with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
        patch.setattr(Path, "rename", crash)
        failed_directories(*directories)
    assert failed_directories(*directories) == []
    directories[2].rename(tmp_path / "unmounted")
    directories[2].mkdir()
    assert failed_directories(*directories) == [directories[2]], "an unmounted disk is not a new disk"


def run_advice(text: str, before: str, after: str) -> None:
    """Run the shell command that a message gives between two phrases."""
    subprocess.run(["sh", "-c", text.partition(before)[2].partition(after)[0]], check=True)


def test_replaced_disk_works_after_the_command_in_its_error(tmp_path: Path) -> None:
    directories = tmp_path / "disk1" / "dfs", tmp_path / "disk 2" / "dfs"
    server_id = start(*directories)
    shutil.rmtree(directories[1])
    with closing(FileStore(directories, "test", disk_reserve=0)) as store:
        run_advice(store.disks()[1].reason, "run as root: ", "; then restart")
    assert start(*directories) == server_id


def test_disk_of_a_lost_server_joins_another_after_the_command_in_the_refusal(tmp_path: Path) -> None:
    own, lost = tmp_path / "own", tmp_path / "lost"
    with closing(FileStore([own], "test", disk_reserve=0)) as store:
        server_id, stale = store.server_id, put(store, b"sealed").handle
    with closing(FileStore([lost], "test", disk_reserve=0)) as store:
        only = put(store, b"only copy").handle
        put(store, b"sealed at another length", stale)
    with pytest.raises(ConfigError, match="check which disk is mounted where") as refusal:
        start(own, lost)
    run_advice(refusal.value.message, "run: ", " (or")
    for _ in range(2):
        with closing(FileStore([lost, own], "test", disk_reserve=0)) as store:
            assert (store.server_id, content(store, only)) == (server_id, b"only copy")
    assert not (lost / ADOPT_FILE).exists()
    assert len(quarantined(own) + quarantined(lost)) == 1, "the masters decide between two different replicas"


def test_disks_of_a_lost_server_can_become_two_servers(tmp_path: Path) -> None:
    server_id = start(tmp_path / "a", tmp_path / "b")
    (tmp_path / "b" / ADOPT_FILE).touch()
    assert start(tmp_path / "a") == server_id != start(tmp_path / "b") == start(tmp_path / "b")


def test_disk_with_unsealed_records_is_not_adopted(tmp_path: Path) -> None:
    own, lost = tmp_path / "own", tmp_path / "lost"
    start(own)
    server_id = start(lost)
    (lost / "tails").mkdir()
    (lost / "tails" / f"{'ab' * 16}.tail").touch()
    (lost / ADOPT_FILE).touch()
    with pytest.raises(ConfigError, match="server of its own"):
        start(own, lost)
    (lost / ADOPT_FILE).unlink()
    assert start(lost) == server_id

"""Atomic replacement of local files: the order of fsync and rename, and what a failure leaves behind."""

import errno
import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from dfs.system.files import Sync, make_directory, publish_file, replace_file


@pytest.mark.parametrize("write", [replace_file, publish_file])
@pytest.mark.parametrize(
    ("sync", "expected"),
    [(Sync.NONE, []), (Sync.CONTENT, [("file", b"old")]), (Sync.FULL, [("file", b"old"), ("directory", b"new")])],
)
def test_file_is_fsynced_before_the_rename_and_directory_after(
    write: Callable[..., None], sync: Sync, expected: list[object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, seen = tmp_path / "state", []
    path.write_bytes(b"old")

    def fsync(fd: int) -> None:
        seen.append(("directory" if stat.S_ISDIR(os.fstat(fd).st_mode) else "file", path.read_bytes()))

    pwrite = os.pwrite
    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: pwrite(fd, data[:1], offset))  # short writes
    write(path, b"new", sync)
    assert (seen, path.read_bytes(), list(tmp_path.iterdir())) == (expected, b"new", [path])


def test_failed_publication_keeps_the_old_file_and_leaves_no_draft(tmp_path: Path) -> None:
    def refuse(_fd: int) -> None:
        raise PermissionError(errno.EPERM, "chown")

    path = tmp_path / ("n" * 255)
    publish_file(path, b"old", Sync.FULL, overwrite=False)
    with pytest.raises(FileExistsError):
        publish_file(path, b"new", Sync.FULL, overwrite=False)
    with pytest.raises(PermissionError):
        publish_file(path, b"new", Sync.FULL, set_rights=refuse)
    assert (path.read_bytes(), stat.S_IMODE(path.stat().st_mode), list(tmp_path.iterdir())) == (b"old", 0o600, [path])


def test_publication_does_not_write_through_a_link_at_its_draft(tmp_path: Path) -> None:
    (tmp_path / "other").write_bytes(b"kept")
    (tmp_path / "draft").symlink_to("other")
    with pytest.raises(FileExistsError):
        publish_file(tmp_path / "state", b"new", Sync.FULL, draft=tmp_path / "draft")
    assert (tmp_path / "other").read_bytes() == b"kept"


def test_new_directories_are_fsynced_up_to_the_first_existing_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[Path] = []
    monkeypatch.setattr("dfs.system.files.sync_directory", synced.append)
    log = tmp_path / "data" / "raft" / "log"
    make_directory(log)
    make_directory(log)
    assert (synced, log.is_dir()) == ([log.parent, tmp_path / "data", tmp_path], True)
    make_directory(log, syncs_existing=True)
    assert synced[3:] == [log.parent]

"""Tests that file handles distinguish a file from its copy."""

import shutil
import subprocess
from pathlib import Path

import pytest

from dfs.system.file_handle import file_handle


@pytest.fixture
def original(tmp_path: Path) -> Path:
    path = tmp_path / "original"
    path.write_bytes(b"content")
    if not file_handle(path):
        pytest.skip("this file system does not support file handles")
    return path


def test_a_renamed_file_keeps_its_handle(original: Path) -> None:
    before = file_handle(original)
    original.write_bytes(b"other content")
    assert file_handle(original.rename(original.with_name("renamed"))) == before


def test_copy_that_replaces_a_deleted_file_has_a_different_handle(original: Path) -> None:
    before, copy = file_handle(original), original.with_name("copy")
    shutil.copy2(original, copy)
    original.unlink()
    for _ in range(100):  # the file system eventually reuses the inode number
        shutil.copy2(copy, original)
        assert file_handle(original) != before
        original.unlink()


def test_missing_file_raises(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        file_handle(tmp_path / "missing")


def test_handle_on_ext4_is_the_same_without_name_to_handle_at(original: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The default seccomp profile of containerd 1.6 fails the call with EPERM."""
    if subprocess.check_output(["stat", "--file-system", "--format=%t", original]).strip() != b"ef53":
        pytest.skip("the temporary directory is not on ext4")
    expected = [file_handle(original), file_handle(original.parent)]
    monkeypatch.setattr("dfs.system.file_handle._libc.name_to_handle_at", lambda *_: -1)
    assert [file_handle(original), file_handle(original.parent)] == expected

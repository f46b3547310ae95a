"""Tests that file handles distinguish a file from its copy."""

from __future__ import annotations

import shutil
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

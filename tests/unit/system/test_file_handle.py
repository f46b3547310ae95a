"""Can a copy be told from the file that it was made of?"""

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
        pytest.skip("this file system gives no handles")
    return path


def test_a_renamed_file_keeps_its_handle(original: Path) -> None:
    before = file_handle(original)
    original.write_bytes(b"other content")
    assert file_handle(original.rename(original.with_name("renamed"))) == before


def test_a_copy_that_takes_the_place_of_a_removed_file_has_another_handle(original: Path) -> None:
    before, copy = file_handle(original), original.with_name("copy")
    shutil.copy2(original, copy)
    original.unlink()
    for _ in range(100):  # the file system gives the number of the removed file again, sooner or later
        shutil.copy2(copy, original)
        assert file_handle(original) != before
        original.unlink()


def test_a_missing_file_is_an_error_and_not_a_file_system_without_handles(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        file_handle(tmp_path / "missing")

"""Tests for volumes that an older version preallocated by writing zeros after the records."""

from pathlib import Path

import pytest

from dfs.testing.replicas import content, put, small_volumes, volumes_of

ZEROS = bytes(1024 * 1024)


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    """Return a disk with one volume that holds three small replicas followed by zeros."""
    with small_volumes(tmp_path / "disk") as store:
        for data in (b"one", b"two", b"three"):
            put(store, data)
    (volume,) = volumes_of(tmp_path / "disk")
    with volume.open("ab") as file:
        file.write(ZEROS)
    return tmp_path / "disk"


def held(disk: Path) -> list[bytes]:
    with small_volumes(disk) as store:
        return sorted(content(store, handle) for handle in store.handles())


def test_trailing_zeros_are_truncated_and_not_reported_as_corruption(
    disk: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with small_volumes(disk) as store:
        put(store, b"four")
    assert held(disk) == [b"four", b"one", b"three", b"two"]
    assert volumes_of(disk)[0].stat().st_size < len(ZEROS)
    assert "volume_end_torn" not in caplog.text
    assert "volume_damaged" not in caplog.text


def test_torn_record_over_zeros_is_truncated_and_logged(disk: Path, caplog: pytest.LogCaptureFixture) -> None:
    (volume,) = volumes_of(disk)
    end = volume.stat().st_size - len(ZEROS)
    with volume.open("r+b") as file:
        file.seek(end)
        file.write(b"DFSr and what came of a record")
    assert held(disk) == [b"one", b"three", b"two"]
    assert volume.stat().st_size == end
    assert "volume_end_torn" in caplog.text

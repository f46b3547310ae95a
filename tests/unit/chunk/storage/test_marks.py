"""Tests that a chunk server's history mark survives a restart and the loss of a disk."""

from pathlib import Path

from dfs.chunk.storage.marks import MARK_FILE, MarkFiles
from dfs.net.messages import HistoryMark


def test_newest_readable_mark_is_loaded(tmp_path: Path) -> None:
    disks = [tmp_path / name for name in "abc"]
    for disk in disks:
        disk.mkdir()
    assert MarkFiles(lambda: disks).mark is None
    for used, mark in ((disks, HistoryMark(2**53 - 1, 10**9, 5)), (disks[1:], HistoryMark(7, 1, 6))):
        files = MarkFiles(used.copy)
        files.mark = mark
        files.save()
    (disks[1] / MARK_FILE).write_bytes(b"\xff damaged")
    assert MarkFiles(lambda: disks).mark == HistoryMark(7, 1, 6)

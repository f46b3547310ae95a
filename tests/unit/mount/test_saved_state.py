"""The handover state on disk."""

import os
import stat
from pathlib import Path
from unittest.mock import Mock

import pytest

from dfs.client import ClusterAccess
from dfs.errors import StorageCorrupt
from dfs.mount import earlier_mounts
from dfs.mount.handover.formats import QUEUED
from dfs.mount.handover.records import make_memory
from dfs.mount.handover.saved import STATE, SavedState, saved_directories
from dfs.mount.handover.state import HandoverState
from dfs.mount.options import MountOptions
from dfs.mount.supervisor import Held
from dfs.mount.task import Task


@pytest.fixture
def saved(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    HandoverState(memory := make_memory()).records.put(QUEUED, 7, 0, b"data" * 1000)
    with SavedState.create() as made:
        made.write("the task", memory)
        yield made


def test_another_process_finds_the_records_but_cannot_take_them_while_they_are_in_use(saved):
    (directory,) = saved_directories()
    with SavedState(directory) as other:
        assert (other.task(), other.lock()) == ("the task\n", False)
        (record,) = HandoverState(other.memory()).latest(QUEUED)
    assert (record.key, bytes(record.body)) == (7, b"data" * 1000)
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    saved.remove()
    assert (saved.is_removed, saved_directories()) == (True, [])


def test_an_unmount_requests_a_retry_and_warns(saved, monkeypatch):
    monkeypatch.setattr(earlier_mounts, "WAIT_S", 0)
    access = ClusterAccess("cluster", ("127.0.0.1:1",), Path("/secret"))
    saved.write(Task(access, "/", Path("/point"), MountOptions(), Path("/the.log")).to_text(Held(-1)), saved.memory())
    os.utime(saved.directory, (0, 0))
    (warning,) = earlier_mounts.retry()
    assert saved.touched_ns
    assert "/the.log" in warning


def test_an_unmount_warns_about_changes_that_could_not_be_saved(saved, monkeypatch):
    monkeypatch.setattr(earlier_mounts, "WAIT_S", 0)
    memory = saved.memory()
    saved.clear()
    monkeypatch.setattr("dfs.mount.handover.saved.dump_memory", Mock(side_effect=OSError("No space left")))
    with pytest.raises(OSError, match="No space"):
        saved.write("the task", memory)
    (warning,) = earlier_mounts.retry()
    assert "not saved" in warning
    saved.remove()
    assert list(earlier_mounts.retry()) == []


def test_an_inaccessible_home_directory_has_no_saved_changes(monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", "/" + "x" * 300)
    assert list(earlier_mounts.retry()) == []


@pytest.mark.parametrize("damage", [lambda data: data[:-20], lambda data: data.replace(b"data", b"date", 1)])
def test_damage_is_detected(saved, damage):
    file = saved.directory / STATE
    file.write_bytes(damage(file.read_bytes()))
    with pytest.raises(StorageCorrupt, match="unsent changes"):
        saved.memory()

"""Is a daemon found whose pid file is lost, and never taken for another process?"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.local import process
from dfs.local.process import ProcessMark, spawn
from dfs.log import FILE_VARIABLE
from dfs.testing.cluster import wait_until

PATIENCE_S = 20.0


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[ProcessMark]:
    """A process that is started as `dfs up` starts m1."""
    log = tmp_path / "m1.log"
    mark = spawn([sys.executable, "-c", "import time; time.sleep(60)"], {FILE_VARIABLE: str(log)}, log)
    wait_until(lambda: os.getsid(mark.pid) == mark.pid, PATIENCE_S, "it leads a session")  # not at once everywhere
    process._spawned.cache_clear()
    yield mark
    mark.send(signal.SIGKILL)
    assert mark.wait_ended(PATIENCE_S)


def test_pid_file_holds_one_number_and_still_names_one_process(daemon: ProcessMark, tmp_path: Path) -> None:
    daemon.save(tmp_path / "m1.pid")
    assert (tmp_path / "m1.pid").read_text() == f"{daemon.pid}\n"
    assert ProcessMark.load(tmp_path / "m1.pid") == daemon


def test_daemon_whose_pid_file_was_cleaned_away_is_found_and_noted_again(daemon: ProcessMark, tmp_path: Path) -> None:
    assert ProcessMark.load(tmp_path / "m1.pid") == daemon
    assert (tmp_path / "m1.pid").exists()
    assert ProcessMark.load(tmp_path / "m2.pid") is None
    assert not (tmp_path / "m2.pid").exists()


def test_daemon_is_found_without_its_folder(daemon: ProcessMark, tmp_path: Path) -> None:
    kept = tmp_path.with_name(f"{tmp_path.name}-kept")
    tmp_path.rename(kept)
    try:
        assert ProcessMark.load(tmp_path / "m1.pid") == daemon
        assert not tmp_path.exists()
    finally:
        kept.rename(tmp_path)


def test_number_of_a_stranger_in_a_pid_file_names_nobody(daemon: ProcessMark, tmp_path: Path) -> None:
    daemon.save(tmp_path / "c1.pid")
    (tmp_path / "c1.pid").write_text(f"{os.getpid()}\n")
    assert ProcessMark.load(tmp_path / "c1.pid") is None
    (tmp_path / "c1.pid").write_text(f"{os.getpid()} 12345 {daemon.boot_id}\n")
    stranger = ProcessMark.load(tmp_path / "c1.pid")
    assert stranger is not None
    assert not stranger.is_running

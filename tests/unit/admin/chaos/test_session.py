"""A chaos run is undone after SIGHUP, and despite another run's corrupt journal."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.admin.chaos import session
from dfs.admin.chaos.journal import Head, Journal, RemoveFile, state_directory
from dfs.admin.local.ports import cluster_ini
from dfs.cli.exit_codes import EXIT_TERMINATED

PROGRAM = """
import os, signal, sys
from pathlib import Path
from dfs.admin.chaos import session
from dfs.admin.chaos.journal import RemoveFile
from dfs.cli.main import _terminate
from dfs.config import load_config

def break_it(options, planned, config, journal, about, say):
    journal.add(RemoveFile(sys.argv[2]))
    Path(sys.argv[2]).write_bytes(b"x")
    os.kill(os.getpid(), signal.SIGHUP)
    raise AssertionError("it goes on")

session._break = break_it
signal.signal(signal.SIGTERM, _terminate)
options = session.RunOptions(config=load_config(Path(sys.argv[1])), duration_s=1.0)
planned = session.Plan(options, 1, (), (), (), ())
session.run(options, planned, None, print)
"""


def test_sighup_undoes_the_run(tmp_path: Path) -> None:
    config = tmp_path / "cluster.ini"
    config.write_text(cluster_ini(3, 2, 1, {"replication": "2"}))
    made, state = tmp_path / "made", tmp_path / "state"
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(config), str(made)],
        env={**os.environ, "XDG_STATE_HOME": str(state)},
        cwd=tmp_path,
        check=False,
        timeout=60,
        preexec_fn=lambda: signal.signal(signal.SIGHUP, signal.SIG_DFL),
    )
    assert done.returncode == EXIT_TERMINATED
    assert not made.exists()
    assert list((state / "dfs" / "chaos").iterdir()) == []


def test_corrupt_journal_does_not_block_undo_of_other_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    made = tmp_path / "made"
    made.write_bytes(b"x")
    journal = Journal.begin(state_directory(), Head("run-2", "test", (), "", 5))
    journal.add(RemoveFile(str(made)))
    journal.close()
    (state_directory() / "run-1.undo").write_bytes(b"rubbish\n")
    bad, good = session.undo_unfinished()
    assert (bad.run_id, list(bad.undone)) == ("run-1", [])
    assert "is corrupt" in bad.failed[0]
    assert (good.run_id, good.failed) == ("run-2", [])
    assert not made.exists()

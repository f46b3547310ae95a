"""`dfs chaos run` names the violated guarantee when the daemons have a seeded bug."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.testing.cluster import ClusterUnderTest
from tests.support.chaos.sabotage import launcher

pytestmark = [pytest.mark.full, pytest.mark.timeout(400)]
BROKEN = 1
RUN_TIMEOUT_S = 320  # a run waits up to 180 s for the cluster to recover
SETTINGS = {"dead_after": "8 s", "repair_after": "10 s"}  # generous timeouts for a busy machine
LOST = "each acknowledged append is there exactly once"
ACT = """
import sys
from pathlib import Path
from dfs.config import load_config
from dfs.admin.local.cluster import LocalCluster

act, config, calls, name = sys.argv[1:]
with open(calls, "a") as file:
    print(act, name, file=file)
getattr(LocalCluster(load_config(Path(config))), act)(name)
"""


def test_records_lost_by_a_seal_are_detected(tmp_path: Path) -> None:
    """The chunk servers keep appending after a seal. Faults are injected through user-supplied commands."""
    script, calls, report = tmp_path / "act.py", tmp_path / "calls", tmp_path / "report"
    script.write_text(ACT)
    launchers = dict.fromkeys(("c1", "c2", "c3"), launcher("sealing_fence"))
    with ClusterUnderTest(tmp_path, settings=SETTINGS, chunk_servers=3, launchers=launchers) as cluster:
        run = ["--yes", "--seed", "5", "--for", "12s", "--outage-min", "500ms", "--outage-max", "1s"]
        run += ["--fault", "kill-leader", "--report", str(report)]
        for act in ("kill", "start"):
            words = [sys.executable, "-P", str(script), act, str(cluster.config_path), str(calls)]
            run += [f"--{act}-command", shlex.join(words) + " {name}"]
        done = subprocess.run(
            [sys.executable, "-P", "-m", "dfs", "chaos", "run", *run],
            env={**os.environ, "DFS_CONFIG": str(cluster.config_path), "XDG_STATE_HOME": str(tmp_path / "state")},
            capture_output=True,
            text=True,
            timeout=RUN_TIMEOUT_S,
            check=False,
        )
    assert done.returncode == BROKEN, (done.stdout, done.stderr)
    assert f"BROKEN  {LOST}" in done.stdout
    found = json.loads((report / "report.json").read_text())
    assert found["outcome"] == "broken"
    broken = {one["name"]: one["broken"] for one in found["verdict"]["promises"]}
    assert "was acknowledged at" in broken[LOST][0]
    assert not list((tmp_path / "state").rglob("*.undo")), "all faults were undone despite the violation"
    (killed, name), started = (line.split() for line in calls.read_text().splitlines()[:2])
    assert (killed, started) == ("kill", ["start", name])

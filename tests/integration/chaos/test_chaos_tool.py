"""`dfs chaos` on real clusters: it respects its safety limits and undoes every fault, however the run ends.

Most tests share one `dfs up` cluster, which plays the user's own. One runs a full scenario on a throw-away cluster.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.testing.cluster import ClusterUnderTest, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]
CLEAN, REFUSED = 0, 2
SETTINGS = {"replication": "2", "dead_after": "8 s", "repair_after": "10 s"}  # longer than the outages


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    with ClusterUnderTest(tmp_path_factory.mktemp("own"), settings=SETTINGS, chunk_servers=3) as made:
        yield made


@pytest.fixture
def environ(cluster: ClusterUnderTest, tmp_path: Path) -> dict[str, str]:
    return {
        **os.environ,
        "DFS_CONFIG": str(cluster.config_path),
        "XDG_STATE_HOME": str(tmp_path / "state"),
        "TMPDIR": str(tmp_path),
    }


STUB = """#!{python}
# A stub of `ssh HOST systemctl COMMAND ... UNIT` and `systemctl COMMAND ... UNIT` for `dfs up` daemons. Logs each call.
import signal, sys
from pathlib import Path

words = [Path(sys.argv[0]).name, *sys.argv[1:]]
directory = Path(__file__).parent
calls, failures = directory / "calls", directory / "failures"
with calls.open("a") as file:
    print(*words, file=file)
words = words[2:] if words[0] == "ssh" else words
verb, name = words[1], words[-1].partition("@")[2]
if verb == "is-active":
    sys.exit(0)
if verb == "start" and failures.exists():
    left = int(failures.read_text()) - 1
    failures.write_text(str(left)) if left else failures.unlink()
    sys.exit(f"Job for {{words[-1]}}.service failed.")
from dfs.config import load_config
from dfs.admin.local.cluster import LocalCluster

local = LocalCluster(load_config(Path({config!r})))
if verb == "start":
    local.start(name)
elif verb == "stop":
    local.stop(name)
else:
    local.kill(name, signal.Signals[words[2].partition("=")[2]])
"""


@pytest.fixture
def tools(cluster: ClusterUnderTest, environ: dict[str, str], tmp_path: Path) -> Path:
    """Put stubs of `ssh` and `systemctl` first on PATH. Return their directory, where they log to `calls`."""
    directory = tmp_path / "bin"
    directory.mkdir()
    for name in ("ssh", "systemctl"):
        (directory / name).write_text(STUB.format(python=sys.executable, config=str(cluster.config_path)))
        (directory / name).chmod(0o755)
    environ["PATH"] = f"{directory}{os.pathsep}{environ['PATH']}"
    return directory


def begin(environ: dict[str, str], *arguments: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-P", "-m", "dfs", "chaos", *arguments]
    return subprocess.Popen(
        command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, stdin=subprocess.DEVNULL
    )


def chaos(environ: dict[str, str], code: int, *arguments: str) -> str:
    process = begin(environ, *arguments)
    out, err = process.communicate(timeout=200)
    assert process.returncode == code, (out.decode(), err.decode())
    return out.decode() + err.decode()


def names_below_root(cluster: ClusterUnderTest) -> list[str]:
    with cluster.client() as client:
        return [entry.path for entry in client.list("/")]


def state_of(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


@pytest.mark.full
def test_throw_away_run_is_clean_and_removes_its_cluster(environ: dict[str, str], tmp_path: Path) -> None:
    report = tmp_path / "report"
    kinds = [word for kind in ("kill-leader", "pause-server", "wipe-server") for word in ("--fault", kind)]
    run = ["run", "--throw-away", "--seed", "4", "--for", "18s", "--outage-max", "1500ms", *kinds]
    text = chaos(environ, CLEAN, *run, "--report", str(report))
    assert "CLEAN" in text
    found: dict[str, Any] = json.loads((report / "report.json").read_text())
    assert found["outcome"] == "clean"
    assert len(found["moments"]) >= 2, text
    assert all(guarantee["broken"] == [] for guarantee in found["verdict"]["promises"])
    assert all(found["verdict"]["calls"].get(f"{name} done", 0) > 5 for name in ("touch", "put", "read", "append"))
    assert (report / "timeline.svg").read_text().count("<polyline") >= 3
    assert not list(tmp_path.glob("dfs-chaos-*")), "the cluster's directory is removed"
    assert not list((tmp_path / "state").rglob("*.undo")), "nothing is left to undo"
    assert chaos(environ, CLEAN, "report", str(report)).startswith("CLEAN")


@pytest.mark.full
@pytest.mark.no_pauses(reason="it observes which daemons are stopped")
def test_a_run_that_is_killed_is_undone_and_blocks_the_next_one(
    cluster: ClusterUnderTest, environ: dict[str, str]
) -> None:
    """The run is killed with SIGKILL while a daemon is paused. `dfs chaos undo` resumes the daemon and cleans up."""
    cluster.wait_settled()
    before = cluster.local.pids()
    run = ["run", "--yes", "--seed", "1", "--for", "100s", "--outage-min", "90s", "--outage-max", "90s"]
    process = begin(environ, *run, "--fault", "pause-server")
    try:
        wait_until(lambda: any(state_of(pid) == "T" for pid in before.values()), 60, "a chunk server is paused")
    finally:
        process.kill()
        process.communicate()
    assert "dfs chaos undo" in chaos(environ, REFUSED, "run", "--yes", "--fault", "kill-leader")
    assert "SIGCONT" in chaos(environ, CLEAN, "undo", "--list")
    assert any(state_of(pid) == "T" for pid in before.values()), "--list changes nothing"
    chaos(environ, CLEAN, "undo")
    assert cluster.local.pids() == before
    assert all(state_of(pid) != "T" for pid in before.values())
    cluster.wait_settled()
    assert names_below_root(cluster) == []
    assert "nothing is left" in chaos(environ, CLEAN, "undo")


@pytest.mark.full
def test_sigterm_undoes_all_faults_and_is_inconclusive(
    cluster: ClusterUnderTest, environ: dict[str, str], tmp_path: Path
) -> None:
    cluster.wait_settled()
    run = ["run", "--yes", "--seed", "1", "--for", "100s", "--outage-min", "90s", "--outage-max", "90s"]
    process = begin(environ, *run, "--fault", "kill-follower", "--report", str(tmp_path / "report"))
    try:
        wait_until(lambda: len(cluster.local.pids()) == 5, 60, "a follower is killed")
    finally:
        process.send_signal(signal.SIGTERM)
        out, err = process.communicate(timeout=120)
    assert process.returncode == REFUSED, (out.decode(), err.decode())
    assert "SIGTERM" in out.decode()
    assert len(cluster.local.pids()) == 6
    cluster.wait_settled()
    assert names_below_root(cluster) == []
    assert json.loads((tmp_path / "report" / "report.json").read_text())["outcome"] == "inconclusive"


@pytest.mark.full
def test_a_plan_touches_nothing_and_names_exact_targets(cluster: ClusterUnderTest, environ: dict[str, str]) -> None:
    cluster.wait_settled()
    before = cluster.local.pids()
    plan = json.loads(chaos(environ, CLEAN, "plan", "--seed", "3", "--for", "60s", "--json"))
    again = json.loads(chaos(environ, CLEAN, "run", "--dry-run", "--seed", "3", "--for", "60s", "--json"))
    assert [(s["begin_s"], s["fault"]) for s in plan["steps"]] == [(s["begin_s"], s["fault"]) for s in again["steps"]]
    assert {node["name"] for node in plan["nodes"]} == set(before)
    assert any("SIGKILL to m" in step["action"] for step in plan["steps"])
    assert all(step["targets"] in before for step in plan["steps"])
    assert cluster.local.pids() == before


def test_a_run_is_refused_where_a_users_file_is_at_risk(cluster: ClusterUnderTest, environ: dict[str, str]) -> None:
    cluster.wait_settled()
    with cluster.client(replication=1) as client, tempfile.TemporaryFile() as file:
        file.write(b"precious" * 100_000)
        file.seek(0)
        client.put(file, "/precious")
        try:
            assert "/precious" in chaos(environ, REFUSED, "run", "--yes", "--fault", "kill-server")
        finally:
            client.delete("/precious", skip_trash=True)
    assert "destroy" in chaos(environ, REFUSED, "run", "--yes", "--fault", "wipe-server")
    assert "no terminal to ask for confirmation" in chaos(environ, REFUSED, "run", "--fault", "kill-leader")


@pytest.mark.full
def test_systemd_faults_use_systemctl(cluster: ClusterUnderTest, environ: dict[str, str], tools: Path) -> None:
    cluster.wait_settled()
    options = ["--seed", "3", "--for", "100s", "--outage-max", "1s", "--systemd"]
    options += ["--fault", "restart-follower", "--fault", "pause-server"]
    plan = json.loads(chaos(environ, CLEAN, "plan", *options, "--json"))
    assert all(node["where"] == "systemd on this machine" for node in plan["nodes"])
    (tools / "calls").unlink()
    process = begin(environ, "run", "--yes", *options, "--report", str(tools / "report"))

    def calls() -> str:
        return (tools / "calls").read_text() if (tools / "calls").exists() else ""

    try:
        wait_until(lambda: all(word in calls() for word in (" start ", "SIGSTOP", "SIGCONT")), 150, "both faults ran")
    finally:
        process.send_signal(signal.SIGTERM)  # the run is long only to give a busy machine time for both faults
        out, err = process.communicate(timeout=120)
    assert process.returncode == REFUSED, (out.decode(), err.decode())
    called = [line.split() for line in (tools / "calls").read_text().splitlines() if "is-active" not in line]
    done = {(line[1], line[2].partition("@")[0]) for line in called}
    assert {("stop", "dfs-master"), ("start", "dfs-master")} <= done
    assert {line[2] for line in called if line[1] == "kill"} == {"--signal=SIGSTOP", "--signal=SIGCONT"}
    assert all(line[-1].partition("@")[0] in ("dfs-master", "dfs-chunk") for line in called)
    cluster.wait_settled()


@pytest.mark.full
def test_failing_start_command_aborts_the_run_and_is_retried(
    cluster: ClusterUnderTest, environ: dict[str, str], tools: Path
) -> None:
    cluster.wait_settled()
    over = "ssh {host} systemctl"
    commands = ["--stop-command", f"{over} stop dfs-{{role}}@{{name}}"]
    commands += ["--start-command", f"{over} start dfs-{{role}}@{{name}}"]
    (tools / "failures").write_text("2")  # fails when the fault ends, and again when the run aborts
    run = ("run", "--yes", "--seed", "3", "--for", "90s", "--outage-max", "1s", "--fault", "restart-follower")
    text = chaos(environ, REFUSED, *run, *commands, "--report", str(tools / "report"))
    assert "INCONCLUSIVE" in text
    assert "exited with status 1: Job for dfs-master@m" in text
    called = [line.split() for line in (tools / "calls").read_text().splitlines()]
    assert [words[3] for words in called] == ["stop", "start", "start", "start"]
    assert all(words[:3] == ["ssh", "127.0.0.1", "systemctl"] for words in called)
    assert "nothing is left" in chaos(environ, CLEAN, "undo")
    cluster.wait_settled()
    assert names_below_root(cluster) == []

"""End-to-end smoke tests of the benchmarks, at sizes too small to say anything about speed."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from bench.groups import cluster_in
from bench.harness import hard_disk
from bench.harness.aims import AIMS, MOUNTED
from bench.harness.clients import ONCE, Limit, Step, run_clients
from bench.harness.figures import Report
from bench.harness.network import is_permitted, network_namespaces
from bench.harness.peers import PEERS
from bench.harness.rounds import SETTINGS, TINY
from bench.harness.s3_servers import minio_name
from bench.harness.targets import DfsTarget, Endpoint, clients_of
from bench.report import page
from bench.scale import erasure, versions
from bench.workloads.everyday import JOBS, runnable_jobs
from bench.workloads.mount import is_mountable
from dfs.config import MIB
from dfs.errors import DfsError
from dfs.testing.cluster import ClusterUnderTest
from tests.support import ssh
from tests.support.frontends.s3 import new_credentials, running_gateway

pytestmark = pytest.mark.full

ROOT = Path(__file__).parent.parent.parent
REMOTE = {"dfs"} if is_permitted() else set()
DFS = {*REMOTE, "dfs, same machine"}
SUBJECTS = {  # the expected subjects of each workload
    "put, unsynced": {*DFS, "cp", "3x cp", "peer"},
    "put, fsynced": {*DFS, "cp + fsync", "3x cp + fsync", "peer"},
    "get to a file": {*DFS, "cp", "peer"},
    "read, verified": {*DFS, "raw socket", "raw socket, verified", "peer"},
    "put -r of 4 KiB files": {*DFS, "dfs command", "cp -r", "3x cp -r + sync", "peer"},
    "rm -r of 4 KiB files": {*DFS, "rm -r", "peer"},
    "sync of unchanged 4 KiB files": {*DFS, "dfs command", "find -newer"},
    "put(dir) of 4 KiB files": {*DFS, "one by one"},
    "parquet, 3 of 40 columns": {*DFS, "local"},
    "read by open, CPU time": {*DFS, "raw socket, verified"},
    "create 4 KiB": {*DFS, "local", "peer"},
    "rename": {*DFS, "local", "peer"},
    "4 KiB at random": {*DFS, "local", "peer"},
    "append 4 KiB, each awaited": {*DFS, "local", "3x local", "peer"},
}


@pytest.mark.timeout(400)  # 30 s on a quiet machine, much longer on a busy one
def test_every_workload_is_measured_with_its_baselines(tmp_path: Path) -> None:
    peer, json = tmp_path / "peer", tmp_path / "bench.json"
    peer.mkdir()
    with started(tmp_path, "--against", str(peer), "--json", str(json)) as run:
        out, error = run.communicate(timeout=380)
    assert run.returncode == 0, error
    report = Report.load(json)
    found: dict[str, set[str]] = {}
    for figure in report.figures:
        found.setdefault(figure.key.workload, set()).add(figure.key.subject)
        assert len(figure.samples) == TINY.rounds
        assert min(figure.samples) > 0, figure
    for workload, subjects in SUBJECTS.items():
        assert found[workload] == subjects
        assert workload in out
    listings = {"list 1,000 entries", f"{MOUNTED}list 1,000 entries"}  # the tiny preset lists fewer entries
    unmeasured = {aim.workload for aim in AIMS} - set(found) - listings
    if not is_mountable():
        unmeasured = {workload for workload in unmeasured if not workload.startswith(MOUNTED)}
    assert not unmeasured, "aims without a measurement"
    calibrated = {calibration.group for calibration in report.calibrations}
    skipped = set() if is_mountable() else {"mount", "everyday"}  # calibrated, but without results
    assert calibrated - skipped == {figure.group for figure in report.figures}
    assert list(peer.iterdir()) == [], "files were left in the peer's directory"
    assert left_behind(tmp_path, error) == []


def published(run, error, json, path):
    """Return the report and the page of a run."""
    assert run.returncode == 0, error
    return Report.load(json), path.read_text(encoding="utf-8")


@pytest.mark.timeout(300)
def test_page_has_every_row_and_can_be_rendered_again_from_the_json(tmp_path: Path) -> None:
    json, path = tmp_path / "bench.json", tmp_path / "performance.md"
    with started(tmp_path, "--rounds", "2", "--json", str(json), "--page", str(path)) as run:
        _, error = run.communicate(timeout=280)
    report, text = published(run, error, json, path)
    assert len(page.results(report, page.library_rows(report.options))) == 7
    assert report.memory_per_file > 0
    assert str(tmp_path) not in text
    path.unlink()
    page.main([str(json), str(path)])
    assert path.read_text(encoding="utf-8") == text
    assert left_behind(tmp_path, error) == []


@pytest.mark.timeout(300)
@pytest.mark.skipif(
    not (is_mountable() and REMOTE and Path("/dev/net/tun").exists()), reason="requires root, FUSE and TUN"
)
@pytest.mark.skipif(len(runnable_jobs()) < len(JOBS), reason="requires tar, diff and git")
def test_mounts_run_every_job_on_a_delayed_network(tmp_path: Path) -> None:
    json = tmp_path / "bench.json"
    modes = ["async", *(name.lower() for name, peer in PEERS.items() if peer.is_installed())]
    with started(tmp_path, "mounts", "--links", "delayed", "--modes", *modes, "--json", str(json)) as run:
        out, error = run.communicate(timeout=280)
    assert run.returncode == 0, error
    assert len({figure.key for figure in Report.load(json).figures}) == len(JOBS) * len(modes)
    assert "The measured round trip" in out
    assert ("the fastest peer is" in out) == (len(modes) > 1)
    assert list(tmp_path.glob("dfs-*")) == []
    assert processes_of(tmp_path) == []


@pytest.mark.timeout(300)
@pytest.mark.skipif(not (is_mountable() and REMOTE), reason="requires root, FUSE and iproute2")
@pytest.mark.parametrize("name", PEERS)
def test_interrupted_mounts_leave_nothing_of_a_peer(tmp_path: Path, name: str) -> None:
    if not PEERS[name].is_installed():
        pytest.skip(f"requires {PEERS[name].PACKAGES}")
    options = "--links=loopback", f"--modes={name.lower()}", "--jobs=write-large", "--rounds=100"
    with started(tmp_path, "mounts", *options, "--json", str(tmp_path / "bench.json")) as run:
        assert run.stderr is not None
        assert f" x {name} " in (line := run.stderr.readline()), line + run.stderr.read()
        assert processes_of(tmp_path), "control: the processes of a run are found"
        os.killpg(run.pid, signal.SIGINT)
        _, error = run.communicate(timeout=150)
    assert run.returncode == 128 + signal.SIGINT, error
    assert list(tmp_path.glob("dfs-*")) == []
    assert processes_of(tmp_path) == []


@pytest.mark.timeout(300)
def test_paired_run_alternates_between_checkouts(tmp_path: Path) -> None:
    json = tmp_path / "pair.json"
    with started(tmp_path, "--only", "append", "--rounds", "2", "--pair", str(ROOT), "--json", str(json)) as run:
        out, error = run.communicate(timeout=280)
    assert run.returncode == 0, error
    turns = [line.split()[0] for line in error.splitlines() if " append " in line]
    assert turns[:4] == ["this", "other", "other", "this"], "the sides must alternate in going first"
    assert turns.count("this") == turns.count("other")
    for path in (json, tmp_path / "pair-other.json"):
        assert {figure.key.subject for figure in Report.load(path).figures} == (REMOTE or DFS)
    assert "append 4 KiB" in out
    assert left_behind(tmp_path, error) == []


@pytest.mark.timeout(200)
@pytest.mark.parametrize("options", [(), ("--pair", str(ROOT))], ids=["alone", "pair"])
def test_interrupted_run_cleans_up(tmp_path: Path, options: Sequence[str]) -> None:
    with started(tmp_path, "--only", "append", *options) as run:
        assert run.stderr is not None
        error = ""
        while " append " not in f" {error.splitlines()[-1] if error else ''}":
            line = run.stderr.readline()
            assert line, f"the run exited before the interrupt: {error}"
            error += line
        os.killpg(run.pid, signal.SIGINT)  # as Ctrl-C does
        _, rest = run.communicate(timeout=150)
    assert run.returncode == 128 + signal.SIGINT, rest
    assert left_behind(tmp_path, error) == []


SIGNALLED_CLEANUP = """
import signal, threading
from bench.harness.signals import exit_on_signals, signals_blocked, unblock_signals

def receive():
    unblock_signals()
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

exit_on_signals()
with signals_blocked():
    thread = threading.Thread(target=receive)
    thread.start()
    thread.join()
    signal.pthread_sigmask(signal.SIG_BLOCK, ())  # runs the pending handlers
    print("cleaned up")
"""


def test_signal_to_another_thread_waits_for_the_cleanup() -> None:
    run = subprocess.run(
        [sys.executable, "-c", SIGNALLED_CLEANUP], cwd=ROOT, capture_output=True, text=True, check=False, timeout=60
    )
    assert (run.stdout, run.returncode) == ("cleaned up\n", 128 + signal.SIGTERM)


@pytest.mark.skipif(not REMOTE, reason="network namespaces need root and iproute2")
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_remote_client_does_not_use_short_circuit_reads(tmp_path: Path) -> None:
    """Remote clients must not use short-circuit reads, or their results would not represent a real network."""

    def held_by(endpoint: Endpoint) -> list[str]:
        """Return the replica files that a client has open after it writes and reads a file."""
        path, reported = f"/{endpoint.namespace}", tmp_path / "held"

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            with endpoint.opened() as target:
                target.put(path, os.urandom(2 * MIB))
                yield lambda _: target.get(path)
                held = [os.path.realpath(path) for path in Path("/proc/self/fd").iterdir()]
                reported.write_text("\n".join(path for path in held if "/disk1/" in path))

        run_clients(1, job, ONCE, endpoint.namespace)
        return reported.read_text().splitlines()

    with network_namespaces() as network, cluster_in(tmp_path, network) as cluster:
        remote, beside = clients_of(cluster.access, network)
        assert held_by(remote) == []
        assert held_by(beside) != [], "control: a local client does hold replica files"


@pytest.mark.timeout(300)
def test_drain_collects_garbage_that_a_metadata_backup_pins(tmp_path: Path) -> None:
    with (
        ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings={**SETTINGS, "replication": "1"}) as cluster,
        cluster.client() as client,
    ):
        target, data = DfsTarget(client), os.urandom(8192)
        client.put_many({f"/{os.urandom(100).hex()}": b"" for _ in range(500)})
        target.put("/pinned", data)
        assert cluster.replicas("c1")
        assert client.admin.take_backup().newest.size > 2 * len(data), "the leader would take an early backup"
        target.remove("/pinned")
        target.drain()
        assert client.cluster_status().space.garbage_count == 0


@pytest.mark.timeout(300)
@pytest.mark.skipif(not Path(sys.prefix, "programs/bin/minio").exists(), reason="requires MinIO; run: make programs")
@pytest.mark.skipif(not REMOTE, reason="requires root and iproute2")
def test_s3_benchmark_measures_a_peer_and_deletes_only_its_own_bucket(tmp_path: Path) -> None:
    peers, json = tmp_path / "peers.toml", tmp_path / "bench.json"
    with (
        ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings={"replication": "1"}) as cluster,
        cluster.client() as client,
        running_gateway(cluster, "--no-request-log") as peer,
    ):
        client.put(b"kept", "/other/object", parents=True)
        key = new_credentials(client, "bench")
        settings = {"name": "Peer 1.0", "url": peer.url, "access_key": key.access_key, "secret_key": key.secret_key}
        lines = [f'{name} = "{value}"' for name, value in settings.items()]
        peers.write_text("\n".join(("[[peer]]", *lines)), encoding="utf-8")
        with started(tmp_path, "s3", "--peers", str(peers), "--json", str(json)) as run:
            text, error = run.communicate(timeout=280)
        assert run.returncode == 0, error
        assert [entry.path for entry in client.list("/")] == ["other"]
    figures = Report.load(json).figures
    assert len({(figure.group, figure.key) for figure in figures}) == 16 * (2 + 3)  # rows, servers of both setups
    assert min(figure.median for figure in figures) > 0
    assert f"| Request | Clients | dfs | {minio_name()} | Peer 1.0 | Ratio (range) |" in text
    assert key.secret_key not in text + json.read_text(encoding="utf-8") + error
    assert list(tmp_path.glob("dfs-*")) == []


@pytest.mark.skipif(not is_mountable() or not shutil.which("rsync"), reason="requires root, /dev/fuse and rsync")
@pytest.mark.timeout(300)
def test_mirror_benchmark_times_and_checks_both_tools(tmp_path: Path) -> None:
    options = "--files=30", "--first-files=5", "--rounds=1", "--changes=10", "--nodes=1", f"--directory={tmp_path}"
    output = subprocess.check_output([sys.executable, "-m", "bench", "scale", "mirror", *options], cwd=ROOT, text=True)
    for figure in ("first_pull_s", "small_first_speedup", "median_speedup", "target_leader_bytes_per_file"):
        assert f'"{figure}"' in output
    assert list(tmp_path.glob("dfs-*")) == []


@pytest.mark.skipif(not hard_disk.is_available(), reason="emulated disks need root, FUSE and loop devices")
@pytest.mark.timeout(300)
def test_hard_disk_benchmark_times_both_sides(tmp_path: Path) -> None:
    options = str(ROOT), "--disks=1", "--replicas=10", "--rounds=1", f"--put-size={MIB}"
    command, environ = [sys.executable, "-m", "bench", "scale", "hard_disks"], {**os.environ, "TMPDIR": str(tmp_path)}
    output = subprocess.check_output([*command, *options], cwd=ROOT, env=environ, text=True)
    for figure in ("start after kill -9: ", "4 concurrent puts, baseline", "4 concurrent puts, this checkout"):
        assert figure in output
    assert list(tmp_path.glob("dfs-*")) == []


@pytest.mark.skipif(not (ssh.is_available() and is_permitted()), reason="requires root, namespaces and OpenSSH")
def test_home_link_benchmark_measures_both_paths_in_both_directions() -> None:
    command = [sys.executable, "-m", "bench", "scale", "home_link", "--mbit=20", "--size=300000", "--seconds=0"]
    rows = [line.split("|") for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines()[2:]]
    assert len(rows) == 4
    assert all(float(row[6]) > 1 for row in rows)


def test_checkpoint_load_benchmark_compares_each_kind_of_file() -> None:
    command = [sys.executable, "-m", "bench", "scale", "checkpoint_load", ROOT, "--files=50", "--rounds=1"]
    assert subprocess.check_output(command, cwd=ROOT, text=True).count("of the CPU time; per file") == 3


def test_many_files_benchmark_verifies_its_files_after_both_restarts() -> None:
    command = [sys.executable, "-m", "bench", "scale", "many_files", "20", "--masters=1"]
    figures = json.loads(subprocess.check_output(command, cwd=ROOT, text=True))
    assert figures["files_verified"] == 20
    assert min(figures["restart_with_journal_s"], figures["restart_s"], figures["rename_speed_ratio"]) > 0


def test_slow_downloads_benchmark_serves_more_downloads_than_a_key_has_slots() -> None:
    command = [sys.executable, "-m", "bench", "scale", "slow_downloads", "--count=140", "--rounds=1", "--seconds=3"]
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    assert "GET beside 140 downloads: median" in output
    assert "slowest download: 0 KiB/s" not in output


@pytest.mark.skipif(not is_mountable(), reason="needs root and /dev/fuse")
def test_full_quota_benchmark_runs() -> None:
    command = [sys.executable, "-m", "bench", "scale", "full_quota", "--refused=500", "--files=5", "--large=1"]
    assert subprocess.check_output([*command, "--rounds=1"], cwd=ROOT, text=True).count("; speed ratio ") == 2


def test_versions_benchmark_runs() -> None:
    command = [sys.executable, "-m", "bench", "scale", "versions", "--count=5", "--versions=50"]
    assert subprocess.check_output(command, cwd=ROOT, text=True).count("; rate ") == 5
    assert subprocess.check_output([*command, "--sweeps=300"], cwd=ROOT, text=True).count("; longest ") == 6


def test_watch_benchmark_runs() -> None:
    command = [sys.executable, "-m", "bench", "scale", "watch", "--files=5", "--seconds=0.1", "--events=1"]
    assert subprocess.check_output(command, cwd=ROOT, text=True).count("delay of ") == 2


def test_a_version_takes_at_most_1400_bytes_of_master_memory() -> None:
    assert max(versions.measure_memory(5000)) <= 1400


def test_coded_chunk_takes_at_most_500_bytes_of_master_memory() -> None:
    figures = dict(erasure.measure_memory(20_000, 6))
    assert 0 < figures["master_bytes_per_replicated_chunk"] < figures["master_bytes_per_coded_chunk"] <= 500
    assert figures["shapes"] == 15


@contextmanager
def started(directory: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Start the benchmarks with the tiny preset, in a new session, with `directory` as TMPDIR."""
    command = [sys.executable, "-m", "bench", *options, "--preset", "tiny"]
    environ = {**os.environ, "TMPDIR": str(directory)}
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=ROOT, stdout=pipe, stderr=pipe, text=True, env=environ, start_new_session=True
    ) as run:
        try:
            yield run
        finally:
            run.terminate()


def processes_of(directory: Path) -> list[bytes]:
    """Return the command lines that mention `directory`."""
    commands = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # the process has exited
            commands.append(path.read_bytes())
    return [command for command in commands if bytes(directory) in command]


def left_behind(directory: Path, error: str) -> list[str]:
    """Return the network namespaces and directories that a run left behind. `error` is the run's stderr."""
    spaces = [Path("/run/netns") / line.split()[-1] for line in error.splitlines() if "network namespace " in line]
    assert len(spaces) == len(REMOTE)
    return [str(path) for path in (*spaces, *directory.glob("dfs-*")) if path.exists()]


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_client_that_fails_or_dies_ends_the_measurement_with_its_reason() -> None:
    @contextmanager
    def failing(number: int) -> Iterator[Step]:
        if number == 1:
            raise OSError("the disk is gone")
        yield lambda _: None

    @contextmanager
    def dying(number: int) -> Iterator[Step]:
        yield lambda _: os._exit(9) if number == 1 else None

    with pytest.raises(DfsError, match="client 1: OSError: the disk is gone"):
        run_clients(3, failing, Limit(seconds=0.01))
    with pytest.raises(DfsError, match="died without a result"):
        run_clients(3, dying, Limit(seconds=0.01))


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_clients_stop_at_their_iteration_count() -> None:
    @contextmanager
    def job(_: int) -> Iterator[Step]:
        yield lambda _: None

    done = run_clients(3, job, Limit(seconds=60, count=50))
    assert [each.count for each in done] == [50, 50, 50]
    assert all(each.began_s <= each.ended_s for each in done)

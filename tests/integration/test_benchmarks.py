"""The benchmarks run from end to end, at sizes that prove nothing about speed: they shall not rot."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench.aims import AIMS, MOUNTED
from bench.crowd import ONCE, Effort, Step, run_crowd
from bench.figures import Report
from bench.groups import cluster_in
from bench.mount import is_mountable
from bench.network import is_permitted, laid_out
from bench.rounds import TINY
from bench.targets import Where, clients_of
from dfs.config import MIB
from dfs.errors import DfsError

ROOT = Path(__file__).parent.parent.parent
ELSEWHERE = {"dfs"} if is_permitted() else set()
DFS = {*ELSEWHERE, "dfs, same machine"}
SUBJECTS = {  # what each workload must have been done on
    "put, unsynced": {*DFS, "cp", "3x cp", "peer"},
    "put, fsynced": {*DFS, "cp + fsync", "3x cp + fsync", "peer"},
    "get to a file": {*DFS, "cp", "peer"},
    "read, verified": {*DFS, "raw socket", "raw socket, verified", "peer"},
    "put -r of 4 KiB files": {*DFS, "dfs command", "cp -r", "3x cp -r + sync", "peer"},
    "rm -r of 4 KiB files": {*DFS, "rm -r", "peer"},
    "sync of unchanged 4 KiB files": {*DFS, "dfs command", "find -newer"},
    "put(dir) of 4 KiB files": {*DFS, "one by one"},
    "parquet, 3 of 40 columns": {*DFS, "local"},
    "read by open, processor time": {*DFS, "raw socket, verified"},
    "create 4 KiB": {*DFS, "local", "peer"},
    "rename": {*DFS, "local", "peer"},
    "4 KiB at random": {*DFS, "local", "peer"},
    "append 4 KiB, each awaited": {*DFS, "local", "3x local", "peer"},
}


@pytest.mark.timeout(400)  # half a minute on a quiet machine, and many processes one after the other on a busy one
def test_every_workload_is_measured_beside_everything_it_is_compared_with(tmp_path: Path) -> None:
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
    listings = {"list 1,000 entries", f"{MOUNTED}list 1,000 entries"}  # a tiny one is shorter
    unmeasured = {aim.workload for aim in AIMS} - set(found) - listings
    if not is_mountable():
        unmeasured = {workload for workload in unmeasured if not workload.startswith(MOUNTED)}
    assert not unmeasured, "aims that no measure can meet"
    calibrated = {calibration.group for calibration in report.calibrations}
    skipped = set() if is_mountable() else {"mount"}  # calibrated, but without figures
    assert calibrated - skipped == {figure.group for figure in report.figures}
    assert list(peer.iterdir()) == [], "the peer's directory was not left as it was"
    assert left_behind(tmp_path, error) == []


@pytest.mark.timeout(300)
def test_two_checkouts_are_measured_in_turns(tmp_path: Path) -> None:
    json = tmp_path / "pair.json"
    with started(tmp_path, "--only", "append", "--rounds", "2", "--pair", str(ROOT), "--json", str(json)) as run:
        out, error = run.communicate(timeout=280)
    assert run.returncode == 0, error
    turns = [line.split()[0] for line in error.splitlines() if " append " in line]
    assert turns[:4] == ["this", "other", "other", "this"], "nobody is always the first"
    assert turns.count("this") == turns.count("other")
    for path in (json, tmp_path / "pair-other.json"):
        assert {figure.key.subject for figure in Report.load(path).figures} == (ELSEWHERE or DFS)
    assert "append 4 KiB" in out
    assert left_behind(tmp_path, error) == []


@pytest.mark.timeout(200)
@pytest.mark.parametrize("options", [(), ("--pair", str(ROOT))], ids=["alone", "pair"])
def test_whoever_interrupts_a_run_finds_nothing_of_it_left(tmp_path: Path, options: Sequence[str]) -> None:
    with started(tmp_path, "--only", "append", *options) as run:
        assert run.stderr is not None
        error = ""
        while " append " not in f" {error.splitlines()[-1] if error else ''}":
            line = run.stderr.readline()
            assert line, f"it ended by itself: {error}"
            error += line
        os.killpg(run.pid, signal.SIGINT)  # as Ctrl-C does
        _, rest = run.communicate(timeout=150)
    assert run.returncode == 128 + signal.SIGINT, rest
    assert left_behind(tmp_path, error) == []


@pytest.mark.skipif(not ELSEWHERE, reason="network namespaces need root and iproute2")
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_client_on_another_machine_is_handed_no_open_file(tmp_path: Path) -> None:
    """A chunk server gives its open files to clients of its machine: they would read what no other client can."""

    def held_by(where: Where) -> list[str]:
        """Return the files of the cluster that a client has open when it has stored and read one."""
        path, told = f"/{where.namespace}", tmp_path / "held"

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            with where.opened() as target:
                target.put(path, os.urandom(2 * MIB))
                yield lambda _: target.get(path)
                held = [os.path.realpath(path) for path in Path("/proc/self/fd").iterdir()]
                told.write_text("\n".join(path for path in held if "/disk1/" in path))

        run_crowd(1, job, ONCE, where.namespace)
        return told.read_text().splitlines()

    with laid_out() as network, cluster_in(tmp_path, network) as cluster:
        elsewhere, beside = clients_of(cluster.access, network)
        assert held_by(elsewhere) == []
        assert held_by(beside) != [], "so the first line proves nothing"


@contextmanager
def started(folder: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Start the benchmarks at their tiny size, in a session of their own and with `folder` for all their files."""
    command = [sys.executable, "-m", "bench", "--preset", "tiny", *options]
    environ = {**os.environ, "TMPDIR": str(folder)}
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=ROOT, stdout=pipe, stderr=pipe, text=True, env=environ, start_new_session=True
    ) as run:
        try:
            yield run
        finally:
            run.terminate()


def left_behind(folder: Path, error: str) -> list[str]:
    """Return the namespaces and folders that a run has left, by what it said at its start."""
    spaces = [Path("/run/netns") / line.split()[-1] for line in error.splitlines() if "network namespace " in line]
    assert len(spaces) == len(ELSEWHERE)
    return [str(path) for path in (*spaces, *folder.glob("dfs-*")) if path.exists()]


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
        run_crowd(3, failing, Effort(seconds=0.01))
    with pytest.raises(DfsError, match="died without a word"):
        run_crowd(3, dying, Effort(seconds=0.01))


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_clients_of_a_crowd_work_at_the_same_time_and_stop_at_their_count() -> None:
    @contextmanager
    def job(_: int) -> Iterator[Step]:
        yield lambda _: None

    done = run_crowd(3, job, Effort(seconds=60, count=50))
    assert [each.count for each in done] == [50, 50, 50]
    assert all(each.began_s <= each.ended_s for each in done)

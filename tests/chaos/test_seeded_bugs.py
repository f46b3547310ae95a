"""The chaos checks detect a violation when one safety mechanism of a real cluster is disabled."""

from pathlib import Path

import pytest

from dfs.admin.chaos.report import lines
from tests.support.chaos.faults import sequential_plan
from tests.support.chaos.namespaces import is_permitted
from tests.support.chaos.run import run_chaos
from tests.support.chaos.sabotage import SAFETIES

pytestmark = [pytest.mark.full, pytest.mark.timeout(400)]

PLANS = {
    "fsync_gate": sequential_plan("kill-all-masters", "kill-all-masters"),
    "read_barrier": sequential_plan("isolate-leader", "isolate-leader", lasts_s=3),
    "session_dedupe": sequential_plan(*["deafen-leader"] * 3, lasts_s=2),
    "sealing_fence": (),  # the workload's copies of the log seal it continually
    "version_pin": (),  # concurrent writers and readers of the same files are enough
    "block_checksums": sequential_plan(*["damage-server"] * 10, lasts_s=0.1, pause_s=0.2),
}
RUNS_MAX = 3
FOUND_BY_MASTERS = ("raft_stopped", "master_excluded", "the Raft journal is damaged")  # they detect the bug and stop
NEEDS_NETWORK = {"read_barrier", "session_dedupe"}


@pytest.mark.parametrize("safety", sorted(SAFETIES))
def test_seeded_bug_is_detected(safety: str, tmp_path: Path) -> None:
    plan = PLANS[safety]
    if safety in NEEDS_NETWORK and not is_permitted():
        pytest.skip("network partitions require root and network namespaces")
    for seed in range(1, 1 + RUNS_MAX):  # the bug needs a race, which a busy machine may not produce in one run
        lasts_s = max((fault.end_s for fault in plan), default=3.0 * 4 ** (seed - 1)) + 2
        directory = tmp_path / str(seed)
        directory.mkdir()
        kept = tmp_path / f"kept{seed}"
        report = run_chaos(
            seed,
            lasts_s,
            directory=directory,
            plan=plan,
            means=["network"] if safety in NEEDS_NETWORK else (),
            without=safety,
            late_s=60,
            keep=kept,
        )  # late_s lets every fault run, even on a busy machine
        text = "\n".join(lines(report))
        if any("did not recover" in doubt for doubt in report.verdict.doubts):
            logs = [path.read_text() for path in kept.glob("m?.log")]
            assert any(word in log for log in logs for word in FOUND_BY_MASTERS), f"no reason was logged: {text}"
            return
        if report.outcome == "broken":
            assert (kept / "report.txt").read_text().startswith(text)
            assert len(report.moments) == len(plan), "the report lists every fault"
            assert "raft_member" in (kept / "m1.log").read_text()
            return
    pytest.fail(f"the bug was not detected in {RUNS_MAX} runs; last report: {text}")

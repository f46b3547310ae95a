"""Would the judges notice? With one safety taken out of a real cluster, a short run must find a broken promise."""

from __future__ import annotations

from pathlib import Path

import pytest

from dfs.chaos.report import lines
from tests.support.chaos.faults import one_after_another
from tests.support.chaos.namespaces import is_permitted
from tests.support.chaos.run import run_chaos
from tests.support.chaos.sabotage import SAFETIES

pytestmark = pytest.mark.timeout(400)

PLANS = {
    "fsync_gate": one_after_another("kill-all-masters", "kill-all-masters"),
    "read_barrier": one_after_another("isolate-leader", "isolate-leader", lasts_s=3),
    "session_dedupe": one_after_another(*["deafen-leader"] * 3, lasts_s=2),
    "sealing_fence": (),  # copies of a log seal it all the time
    "version_pin": (),  # writers and readers of the same few files are enough
    "block_checksums": one_after_another(*["damage-server"] * 10, lasts_s=0.1, calm_s=0.2),
}
RUNS_MAX = 3
FOUND_BY_MASTERS = ("history has parted", "the Raft journal is damaged")  # and they stop, rather than judge it by luck
NEEDS_NETWORK = {"read_barrier", "session_dedupe"}


@pytest.mark.parametrize("safety", sorted(SAFETIES))
def test_a_cluster_without_one_of_its_safeties_is_called_broken(safety: str, tmp_path: Path) -> None:
    plan = PLANS[safety]
    if safety in NEEDS_NETWORK and not is_permitted():
        pytest.skip("cutting links needs root and network namespaces")
    for seed in range(1, 1 + RUNS_MAX):  # on a busy machine few calls fall into a run, and the bug needs two that meet
        lasts_s = max((fault.end_s for fault in plan), default=3.0 * 4 ** (seed - 1)) + 2
        folder = tmp_path / str(seed)
        folder.mkdir()
        kept = tmp_path / f"kept{seed}"
        report = run_chaos(
            seed,
            lasts_s,
            folder=folder,
            plan=plan,
            means=["network"] if safety in NEEDS_NETWORK else (),
            without=safety,
            late_s=60,
            keep=kept,
        )  # each fault is performed, however busy the machine is
        text = "\n".join(lines(report))
        if any("did not recover" in doubt for doubt in report.verdict.doubts):
            logs = [path.read_text() for path in kept.glob("m?.log")]
            assert any(word in log for log in logs for word in FOUND_BY_MASTERS), f"they work again, or say why: {text}"
            return
        if report.outcome == "broken":
            assert (kept / "report.txt").read_text().startswith(text)
            assert len(report.moments) == len(plan), "the faults, each with its times"
            assert "raft_member" in (kept / "m1.log").read_text()
            return
    pytest.fail(f"not noticed in {RUNS_MAX} runs; the last: {text}")

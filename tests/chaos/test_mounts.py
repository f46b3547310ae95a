"""Short chaos runs with two FUSE mounts."""

from dataclasses import replace
from pathlib import Path

import pytest

from dfs.admin.chaos.report import lines
from tests.support.chaos import mounts
from tests.support.chaos.faults import sequential_plan
from tests.support.chaos.mount_checks import KILL_MOUNT, VISIBILITY
from tests.support.chaos.run import LOAD, run_chaos, select_means
from tests.support.chaos.sabotage import MOUNT_COMMIT

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
needs_mounts = pytest.mark.skipif(not mounts.is_permitted(), reason=f"mounts require {mounts.REQUIREMENTS}")
LIGHT = replace(LOAD, think_s=0.2, copy_s=1.0)  # leave the CPU to the mounts


@pytest.mark.full
@needs_mounts
def test_mount_guarantees_hold_under_faults(tmp_path: Path) -> None:
    plan = sequential_plan("kill-leader", "kill-all-masters") + sequential_plan("kill-server", "pause-server")
    exercised = set()
    for seed in range(1, 5):  # on a busy machine, one short run may not exercise every check
        directory = tmp_path / str(seed)
        directory.mkdir()
        report = run_chaos(seed, 12 * seed, directory=directory, plan=plan, means=["mounts"], late_s=60, load=LIGHT)
        text = "\n".join(lines(report))
        assert report.outcome == "clean", text
        assert KILL_MOUNT in report.verdict.faults or any(KILL_MOUNT in reason for reason in report.skipped), text
        promises = [one for one in report.verdict.promises if one.name.startswith("mounts: ")]
        exercised |= {one.name for one in promises if not one.checked.startswith("0 ")}
        if len(exercised) == 4:
            break
    assert len(exercised) == 4, text


@pytest.mark.full
@needs_mounts
def test_fsync_without_a_commit_is_detected(tmp_path: Path) -> None:
    for seed in range(1, 5):  # on a busy machine, a short run may have too few reads
        directory, kept = tmp_path / str(seed), tmp_path / f"kept{seed}"
        directory.mkdir()
        report = run_chaos(
            seed, 6 * seed, directory=directory, plan=(), means=["mounts"], without=MOUNT_COMMIT, load=LIGHT, keep=kept
        )
        violations = [text for one in report.verdict.promises if one.name == VISIBILITY for text in one.broken]
        if any("returned before the open" in text for text in violations):
            assert report.outcome == "broken"
            assert (kept / "mount1.jsonl").stat().st_size > 0
            return
    pytest.fail("\n".join(["the violation was not detected; last report:", *lines(report)]))


def test_unavailable_mounts_are_reported_as_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mounts, "is_permitted", lambda: False)
    means, skipped = select_means(["network", "disks", "clocks"])
    assert means == ["erasure"]  # it has no requirements
    assert "mounts: requires root and FUSE" in skipped

"""Does every promise hold while a real cluster is broken in every way that it must bear? `make chaos` runs longer."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import pytest

from dfs.chaos.journal import RemoveFile
from dfs.chaos.nodes import FILLER
from dfs.chaos.report import Report, lines
from dfs.chunk.identity import sync_directory
from tests.support.chaos import clocks, small_disks
from tests.support.chaos.faults import kinds, one_after_another
from tests.support.chaos.namespaces import Namespaces, is_permitted
from tests.support.chaos.run import LOAD, run_chaos

pytestmark = pytest.mark.timeout(300)
LIGHT = replace(LOAD, think_s=0.03)  # what breaks here are daemons, and not by load
LATE_S = 60.0  # that a busy machine may take for the planned faults, and their recovery, in addition

needs_network = pytest.mark.skipif(
    not is_permitted(), reason="cutting links needs root and network namespaces; run as root on Linux with iproute2"
)


def check_clean(report: Report, faults: Collection[str], count: int) -> None:
    """Raise AssertionError unless all promises held, though `count` faults of these kinds struck, or more."""
    text = "\n".join(lines(report))
    assert report.outcome == "clean", text
    assert sum(report.verdict.faults.get(name, 0) for name in faults) >= count, text


def test_masters_killed_paused_wiped_and_all_at_once_break_no_promise(tmp_path: Path) -> None:
    masters = one_after_another(
        "kill-leader",
        "pause-leader",
        "wipe-follower",
        "kill-two-masters",
        "restart-leader",
        "kill-all-masters",
        "kill-everything",
    )
    servers = one_after_another("kill-server", "damage-server", "pause-server")
    report = run_chaos(1, 20, folder=tmp_path, plan=masters + servers, late_s=LATE_S, load=LIGHT)
    check_clean(report, kinds(), 5)  # on a busy machine recovery may take the time of some
    done = report.verdict.calls
    assert all(done.get(f"{name} done", 0) > 5 for name in ("touch", "move", "put", "read", "append")), done


@needs_network
def test_a_leader_cut_off_from_its_followers_serves_no_stale_read_and_loses_no_write(tmp_path: Path) -> None:
    masters = one_after_another("isolate-leader", "deafen-leader", "isolate-leader", lasts_s=3)
    servers = one_after_another("isolate-server")
    report = run_chaos(2, 14, folder=tmp_path, plan=masters + servers, means=["network"], late_s=LATE_S, load=LIGHT)
    check_clean(report, ("isolate-leader", "deafen-leader"), 2)


@pytest.mark.skipif(not small_disks.is_permitted(), reason="small disks need root, loop devices and ext4")
def test_lost_power_failing_disks_and_full_ones_break_no_promise(tmp_path: Path) -> None:
    masters = one_after_another("cut-power-leader", "fill-leader", "fail-disk-leader", "cut-power-everything")
    servers = one_after_another("fail-disk-server", "fill-server", "cut-power-server")
    report = run_chaos(3, 12, folder=tmp_path, plan=masters + servers, means=["disks"], late_s=LATE_S, load=LIGHT)
    check_clean(report, ["cut-power-leader"], 1)
    check_clean(report, ["fail-disk-server"], 1)


@pytest.mark.skipif(not small_disks.is_permitted(), reason="small disks need root, loop devices and ext4")
def test_what_filled_a_disk_stays_removed_when_its_power_is_lost(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    with small_disks.SmallDisks([disk]) as disks:
        filler = disk / FILLER
        filler.write_bytes(b"full")
        sync_directory(disk)
        RemoveFile(str(filler)).undo()
        disks.cut_power(disk)
        disks.restore_power(disk)
        assert not filler.exists()


@pytest.mark.skipif(not clocks.is_possible(), reason="moving clocks needs a C compiler and the GNU C library")
def test_clocks_that_jump_break_no_promise(tmp_path: Path) -> None:
    masters = one_after_another(*["jump-clock-leader"] * 3, "wrong-clock-follower", calm_s=0.3)
    servers = one_after_another(*["jump-clock-server"] * 3, "wrong-clock-server", calm_s=0.3)
    report = run_chaos(4, 7, folder=tmp_path, plan=masters + servers, means=["clocks"], late_s=LATE_S, load=LIGHT)
    check_clean(report, ["jump-clock-leader"], 2)


@needs_network
def test_a_network_of_namespaces_is_gone_with_its_block() -> None:
    links = Path("/sys/class/net")
    with Namespaces(("a", "b")) as network:
        bridge = network.bridge
        assert (links / bridge).exists()
    assert not (links / bridge).exists()

"""Short chaos runs on real clusters for each category of fault. `make chaos` runs longer ones."""

import os
import socket
import subprocess
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import pytest

from dfs.admin.chaos.journal import RemoveFile
from dfs.admin.chaos.nodes import FILLER
from dfs.admin.chaos.report import Report, lines
from dfs.system.files import sync_directory
from tests.support.chaos import clocks, small_disks
from tests.support.chaos.faults import kinds, sequential_plan
from tests.support.chaos.namespaces import Namespaces, is_permitted
from tests.support.chaos.run import LOAD, run_chaos

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
LIGHT = replace(LOAD, think_s=0.03)  # these tests are about faults, not load
LATE_S = 60.0  # extra time for the planned faults and recovery on a busy machine

needs_network = pytest.mark.skipif(
    not is_permitted(), reason="network partitions require root, iproute2 and network namespaces"
)


def check_clean(report: Report, faults: Collection[str], count: int) -> None:
    """Assert that the run is clean and that it injected at least `count` faults of the given kinds."""
    text = "\n".join(lines(report))
    assert report.outcome == "clean", text
    assert sum(report.verdict.faults.get(name, 0) for name in faults) >= count, text


def test_guarantees_hold_under_process_faults(tmp_path: Path) -> None:
    masters = sequential_plan(
        "kill-leader",
        "pause-leader",
        "wipe-follower",
        "kill-two-masters",
        "restart-leader",
        "kill-all-masters",
        "kill-everything",
    )
    servers = sequential_plan("kill-server", "damage-server", "pause-server")
    report = run_chaos(1, 20, directory=tmp_path, plan=masters + servers, late_s=LATE_S, load=LIGHT)
    check_clean(report, kinds(), 5)  # slow recovery on a busy machine may leave no time for some faults
    done = report.verdict.calls
    assert all(done.get(f"{name} done", 0) > 5 for name in ("touch", "move", "put", "read", "append")), done


@pytest.mark.full
@pytest.mark.guarantee("Coded data survives m failures")
def test_guarantees_hold_with_erasure_coding(tmp_path: Path) -> None:
    plan = sequential_plan("kill-leader") + sequential_plan("damage-server", "kill-server")
    report = run_chaos(5, 6, directory=tmp_path, plan=plan, means=["erasure"], late_s=LATE_S, load=LIGHT)
    check_clean(report, ["damage-server", "kill-server"], 2)


@needs_network
def test_guarantees_hold_under_network_partitions(tmp_path: Path) -> None:
    masters = sequential_plan("isolate-leader", "deafen-leader", "isolate-leader", lasts_s=3)
    servers = sequential_plan("isolate-server")
    report = run_chaos(2, 14, directory=tmp_path, plan=masters + servers, means=["network"], late_s=LATE_S, load=LIGHT)
    check_clean(report, ("isolate-leader", "deafen-leader"), 2)


@pytest.mark.full
@pytest.mark.guarantee("Acknowledged writes are durable")
@pytest.mark.skipif(not small_disks.is_permitted(), reason="small disks need root, loop devices and ext4")
def test_guarantees_hold_under_power_loss_and_disk_faults(tmp_path: Path) -> None:
    masters = sequential_plan("cut-power-leader", "fill-leader", "fail-disk-leader", "cut-power-everything")
    servers = sequential_plan("fail-disk-server", "fill-server", "cut-power-server")
    report = run_chaos(3, 12, directory=tmp_path, plan=masters + servers, means=["disks"], late_s=LATE_S, load=LIGHT)
    check_clean(report, ["cut-power-leader"], 1)
    check_clean(report, ["fail-disk-server"], 1)


@pytest.mark.skipif(not small_disks.is_permitted(), reason="small disks need root, loop devices and ext4")
def test_filler_removal_survives_power_loss(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    with small_disks.SmallDisks([disk]) as disks:
        filler = disk / FILLER
        filler.write_bytes(b"full")
        sync_directory(disk)
        RemoveFile(str(filler)).undo()
        disks.cut_power(disk)
        disks.restore_power(disk)
        assert not filler.exists()


@pytest.mark.skipif(not small_disks.is_permitted(), reason="small disks need root, loop devices and ext4")
def test_power_is_restored_while_another_mount_namespace_holds_the_disk(tmp_path: Path) -> None:
    disk, command = tmp_path / "disk", ["unshare", "--mount", "sh", "-c", "echo ready; read line"]
    with (
        small_disks.SmallDisks([disk]) as disks,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder,
    ):
        assert holder.stdout.readline() == b"ready\n"
        for content in (b"first", b"second"):
            with (disk / "file").open("wb", buffering=0) as file:
                file.write(content)
                os.fsync(file.fileno())
                sync_directory(disk)
                file.write(b", not synced")
                disks.cut_power(disk)
            disks.restore_power(disk)
            assert (disk / "file").read_bytes() == content


@pytest.mark.full
@pytest.mark.guarantee("Metadata is linearizable")
@pytest.mark.skipif(not clocks.is_possible(), reason="clock faults require a C compiler and glibc")
def test_guarantees_hold_under_clock_jumps(tmp_path: Path) -> None:
    masters = sequential_plan(*["jump-clock-leader"] * 3, "wrong-clock-follower", pause_s=0.3)
    servers = sequential_plan(*["jump-clock-server"] * 3, "wrong-clock-server", pause_s=0.3)
    report = run_chaos(4, 7, directory=tmp_path, plan=masters + servers, means=["clocks"], late_s=LATE_S, load=LIGHT)
    check_clean(report, ["jump-clock-leader"], 2)


@needs_network
def test_network_namespaces_are_removed_on_exit() -> None:
    with Namespaces(("a", "b")) as network:
        bridge = network.bridge
        assert bridge in dict(socket.if_nameindex()).values()
    assert bridge not in dict(socket.if_nameindex()).values()

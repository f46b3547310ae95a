"""`status` reports clock skew, unfinished upgrades, replicas at risk and daemons that exited."""

import contextlib
import io
import json
import re
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from click.testing import Result

from dfs.admin.local import health
from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.health import check_started, describe_missing
from dfs.client import DfsClient
from dfs.config import DEFAULT_CONFIG, parse_config
from dfs.errors import AuthenticationFailed, ConnectionFailed, DeadlineExceeded, DfsError, Overloaded
from dfs.mount import device
from dfs.mount.device import Mount
from dfs.net.messages import BackupFile, BackupStatus, KeptBackup, NewerCopy
from dfs.net.parts import DiskReport, MasterStatus, ServerStatus
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS, STOP_AND_UPGRADE
from dfs.testing.memory_client import MemoryClient

Run = Callable[..., Result]
CONFIG = parse_config(DEFAULT_CONFIG.read_text("utf-8"), Path("/srv/cluster.ini"))
LOG_REASONS = {"m2": "exited: cluster.ini lacks master m3", "m3": "its log says: this disk was replaced"}


def change_masters(client: MemoryClient, **changes: Any) -> None:
    """Set fields on all masters; a tuple gives one value per master."""
    client.masters = [
        msgspec.structs.replace(
            cast(MasterStatus, master),
            **{name: value[index] if isinstance(value, tuple) else value for name, value in changes.items()},
        )
        for index, master in enumerate(client.masters)
    ]


def change_cluster(
    client: MemoryClient, servers: Callable[[ServerStatus], ServerStatus] | None = None, **changes: Any
) -> None:
    reply = client.cluster_status()
    space = msgspec.structs.replace(reply.space, **changes.pop("space", {}))
    changed = tuple(map(servers, reply.servers)) if servers is not None else reply.servers
    client.status_reply = msgspec.structs.replace(reply, servers=changed, space=space, **changes)


def set_clocks(client: MemoryClient, *ahead_s: float) -> None:
    now_ms = time.time_ns() // 1_000_000
    change_masters(client, clock_ms=tuple(now_ms + round(ahead * 1000) for ahead in ahead_s))


# --- clocks -------------------------------------------------------------------------------------------


def test_synchronized_clocks_are_not_mentioned(client: MemoryClient, run: Run) -> None:
    set_clocks(client, 0.5, -0.5, 0)
    assert run("status").output.startswith("healthy\n")
    assert json.loads(run("status", "--json").output)["notes"] == []


def test_a_master_whose_clock_is_hours_off_is_named(client: MemoryClient, run: Run) -> None:
    set_clocks(client, 0, -7200, 0)
    result = run("status")
    assert result.exit_code == 1
    assert result.output.startswith("degraded: the clock of master m2 is 2h00m behind\n")


def test_small_clock_skew_is_only_a_note(client: MemoryClient, run: Run) -> None:
    set_clocks(client, 0, 0, 20)
    result = run("status")
    assert result.exit_code == 0
    assert "clocks: the clock of master m3 is 20s ahead; is NTP running?\n" in result.output


def test_client_clock_skew_does_not_degrade_the_cluster(client: MemoryClient, run: Run) -> None:
    set_clocks(client, 3600, 3600, 3600)
    result = run("status")
    assert result.exit_code == 0
    assert "the clock of this machine is 1h00m behind" in result.output or "59m59s behind" in result.output


@pytest.mark.parametrize(
    ("ahead_ms", "words"),
    [
        ({"c2": 18_000_000}, "the clock of chunk server c2 is 5h00m ahead"),
        (dict.fromkeys(("c1", "c2", "c3", "c4"), -7_200_000), "the cluster's time is 2h00m ahead"),
    ],
)
def test_chunk_server_clocks_are_compared_with_the_majority(
    client: MemoryClient, run: Run, ahead_ms: dict[str, int], words: str
) -> None:
    change_cluster(
        client, lambda server: msgspec.structs.replace(server, clock_ahead_ms=ahead_ms.get(server.info.name, 0))
    )
    result = run("status")
    assert result.exit_code == 1
    assert result.output.splitlines()[0] == f"degraded: {words}"


# --- upgrades -----------------------------------------------------------------------------------------


def test_unfinished_upgrade_is_a_note(client: MemoryClient, run: Run) -> None:
    def upgraded(server: ServerStatus) -> ServerStatus:
        return msgspec.structs.replace(server, level=LEVEL + 1)

    change_masters(client, level=(LEVEL + 1, LEVEL, LEVEL + 1))
    change_cluster(client, lambda server: server if server.info.name == "c3" else upgraded(server))
    result = run("status")
    assert result.exit_code == 0
    assert "upgrade: chunk server c3, master m2 run an older version; upgrade every node\n" in result.output
    change_masters(client, level=LEVEL + 1)
    change_cluster(client, upgraded)
    assert "upgrade: not finished: run `dfs admin finish-upgrade`\n" in run("status").output
    change_cluster(client, level=LEVEL + 1)
    assert "upgrade" not in run("status").output


def test_masters_that_are_too_old_are_the_only_finding(client: MemoryClient, run: Run) -> None:
    change_masters(client, level=(LEVEL, LEVEL_PREVIOUS, LEVEL_PREVIOUS), state_level=1)
    assert "stop all nodes" not in run("status").output
    change_masters(client, level=(LEVEL, LEVEL_PREVIOUS - 1, LEVEL_PREVIOUS - 1))
    assert run("status").output.splitlines()[0].endswith(STOP_AND_UPGRADE)
    assert [it["code"] for it in json.loads(run("status", "--json").stdout)["findings"]] == ["masters_too_old"]
    assert STOP_AND_UPGRADE in (describe_missing(CONFIG, {"m1"}, cast(DfsClient, client)) or "")


def test_status_says_that_the_masters_are_converting_old_data(client: MemoryClient, run: Run) -> None:
    client.down = Overloaded("try again in a moment", old_level="3")
    result = run("status")
    assert result.exit_code == 4
    assert "the masters are converting the data of an earlier release" in result.output.splitlines()[0]


@pytest.mark.parametrize("details", [{"old_level": "3"}, {}], ids=["converting", "overloaded"])
def test_the_timeout_of_a_start_excludes_a_conversion(client: MemoryClient, monkeypatch, details) -> None:
    monkeypatch.setattr(health, "DfsClient", lambda *_, **__: contextlib.nullcontext(client))
    monkeypatch.setattr(health, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(health, "_wait_for_assessment", lambda *_: None)
    errors = [Overloaded("try again in a moment", **details)] * 3

    def check() -> bool:
        client.down = errors.pop() if errors else None
        return False

    check()
    deadline = SimpleNamespace(remaining_s=lambda: 60.0, has_passed=True)
    with contextlib.nullcontext() if details else pytest.raises(DeadlineExceeded):
        health.wait_until_healthy(CONFIG, {"m1"}, deadline, check)
        assert not errors


# --- replicas and metadata


def test_chunks_with_one_replica_are_counted(client: MemoryClient, run: Run) -> None:
    change_cluster(client, space={"under_replicated_live": 5, "single": 3})
    result = run("status")
    assert result.exit_code == 1
    assert result.output.startswith("degraded: 5 chunks under-replicated; 3 chunks have only one replica\n")
    assert json.loads(run("status", "--json").output)["space"]["single"] == 3


@pytest.mark.guarantee("Lost master state is detected")
def test_empty_metadata_with_populated_servers_is_never_healthy(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8"))
    change_cluster(client, stray_count=1204, space={"file_count": 0, "chunk_count": 0})
    result = run("status")
    assert result.exit_code == 1
    first, second = result.output.splitlines()[:2]
    assert "hold 1204 replicas from a different master state: the masters' disks are missing" in first
    assert "mount their disks" in second
    assert "`dfs admin recover`" in second
    assert f"m1 in {tmp_path}/dfs-data/m1" in second
    assert "do not store anything" in second


def test_chunks_newer_than_an_imported_export_are_a_note(client: MemoryClient, run: Run) -> None:
    change_cluster(client, stray_count=3, space={"file_count": 900, "chunk_count": 800})
    result = run("status")
    assert result.exit_code == 0
    assert "strays: keeping 3 replicas from a different master state" in result.output


def test_many_chunks_newer_than_an_imported_export_are_identified(client: MemoryClient, run: Run) -> None:
    change_cluster(client, stray_count=1204, is_imported=True, space={"file_count": 9, "chunk_count": 8})
    result = run("status")
    assert result.exit_code == 0
    assert "strays: keeping 1204 replicas from after an import" in result.output
    check_started(
        parse_config(DEFAULT_CONFIG.read_text("utf-8"), Path("/srv/cluster.ini")), cast(DfsClient, client), wait_s=0.0
    )


def test_up_explains_daemons_started_under_another_name(client: MemoryClient) -> None:
    client.masters = [(CONFIG.masters[0].address, AuthenticationFailed("compare the secret")), *client.masters[1:]]
    assert "`dfs down`, then `dfs up`" in (describe_missing(CONFIG, {"m1"}, cast(DfsClient, client)) or "")


def test_up_does_not_report_healthy_with_empty_metadata(client: MemoryClient) -> None:
    change_cluster(client, space={"chunk_count": 0})
    check_started(CONFIG, cast(DfsClient, client), wait_s=0.0)
    change_cluster(client, stray_count=7)
    with pytest.raises(DfsError, match=r"7 replicas from a different master state.*m1 in /srv/dfs-data/m1"):
        check_started(CONFIG, cast(DfsClient, client))


def test_up_does_not_report_healthy_with_an_unused_disk(client: MemoryClient) -> None:
    assert check_started(CONFIG, cast(DfsClient, client), 0.0) == []
    failed = DiskReport("/disk1", 0, 0, 0, "failed", "mount its disk")
    change_cluster(client, lambda server: msgspec.structs.replace(server, disks=(failed,)))
    assert (
        check_started(CONFIG, cast(DfsClient, client), 0.0)[0]
        == "disk /disk1 of chunk server c1 is failed: mount its disk"
    )


def test_a_full_cluster_is_not_healthy(client: MemoryClient, run: Run) -> None:
    change_cluster(client, lambda server: msgspec.structs.replace(server, free=1 << 20))
    result = run("status")
    assert result.exit_code == 1
    assert result.output.startswith("degraded: full: 0 of 4 chunk servers have space")
    assert check_started(CONFIG, cast(DfsClient, client), 0.0)[0].startswith("full")


def test_df_and_trash_empty_mention_a_full_cluster(client: MemoryClient, run: Run) -> None:
    reply = client.cluster_status()
    servers = tuple(msgspec.structs.replace(server, free=1) for server in reply.servers)
    client.status_reply = msgspec.structs.replace(reply, servers=servers)
    client.put(io.BytesIO(b"12345"), "/f")
    client.delete("/f")
    assert "cluster is full" in run("df").output
    assert "freed early" in run("trash", "empty").output


def test_never_started_server_is_a_note(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8"))
    assert "not in the cluster" not in run("status").output
    reply = client.cluster_status()
    client.status_reply = msgspec.structs.replace(reply, servers=reply.servers[:2])
    result = run("status")
    assert result.exit_code == 0
    assert "servers: 2 chunk servers of cluster.ini are not in the cluster: c3, c4; start" in result.output


def test_down_lists_only_the_users_own_mounts(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8"))
    found = [("own", "dfs:/a", 1000), ("a neighbour's", "dfs:/", 1001), ("other", "another:/", 1000)]
    monkeypatch.setattr(device, "mounts", lambda: [Mount(Path("/", n), source, "1", "", u) for n, source, u in found])
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert run("down").output.splitlines()[1:] == [
        "still mounted: /own (if it belongs to this cluster: dfs umount /own)",
        "mounts that you keep will resume after `dfs up`",
    ]


# --- daemons that refuse to run -----------------------------------------------------------------------


def test_exit_reason_of_a_local_daemon_is_shown(
    client: MemoryClient, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8"))
    client.masters[1] = ("127.0.0.1:7402", ConnectionFailed("nobody listens"))
    monkeypatch.setattr(LocalCluster, "log_reasons", lambda _self: LOG_REASONS)
    first, second, third, *_ = run("status").output.splitlines()
    assert first == "degraded: master m2 does not answer"
    assert second == "m2: exited: cluster.ini lacks master m3"
    assert third == "", "m3 has recovered"
    assert json.loads(run("status", "--json").output)["reasons"] == {"m2": LOG_REASONS["m2"]}


def test_master_without_leader_contact_degrades_the_cluster(client: MemoryClient, run: Run) -> None:
    change_masters(client, leader=("m1", "m1", ""))
    assert run("status").output.splitlines()[0] == "degraded: master m3 has no contact with the leader, m1"


def test_failed_election_shows_its_reason(
    client: MemoryClient, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8"))
    monkeypatch.setattr(LocalCluster, "log_reasons", lambda _self: LOG_REASONS)
    change_masters(client, role="follower", leader="")
    assert f"m3: {LOG_REASONS['m3']}" in run("status").output.splitlines()


def test_master_rejected_by_its_peers_degrades_the_cluster(
    client: MemoryClient, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8"))
    monkeypatch.setattr(LocalCluster, "log_reasons", lambda _self: LOG_REASONS)
    change_masters(client, role=("leader", "follower", "joining"))
    result = run("status")
    assert result.exit_code == 1
    assert result.output.splitlines()[:2] == [
        "degraded: master m3 is joining, without a vote",
        "m3: its log says: this disk was replaced",
    ]


# --- reachability, the masters' disks, the cluster time and restored states


def codes(run: Run, command: str = "status") -> list[str]:
    return [finding["code"] for finding in json.loads(run(command, "--json").output)["findings"] if finding["code"]]


@pytest.mark.parametrize(
    ("failure", "code", "words", "hint"),
    [
        ("connection", "server_unreachable", "cannot be reached from the leader", "firewall"),
        ("large_packets", "server_drops_large_packets", "cannot exchange large packets with the leader", "MTU"),
    ],
)
def test_server_that_fails_the_leaders_probes_degrades_the_cluster(
    client: MemoryClient, run: Run, failure: str, code: str, words: str, hint: str
) -> None:
    change_cluster(client, lambda it: msgspec.structs.replace(it, probe_failure=failure * (it.info.name == "c2")))
    result = run("status")
    first, second, *_ = result.output.splitlines()
    assert (result.exit_code, first) == (1, f"degraded: chunk server c2 sends heartbeats but {words}")
    assert hint in second
    assert codes(run) == [code]


def test_server_that_only_this_machine_cannot_reach_is_reported(client: MemoryClient, run: Run) -> None:
    client.inspection.probe_failures = {"c3": "connection"}
    assert run("status").output.startswith("degraded: chunk server c3 cannot be reached from this machine\n")
    assert codes(run) == ["server_unreachable_from_client"]
    change_cluster(client, lambda server: msgspec.structs.replace(server, mode="maintenance"))
    assert run("status").exit_code == 0, "a server in maintenance may stop at any time"


@pytest.mark.parametrize(
    ("free", "checkpoint_size", "exit_code", "expected"),
    [
        (2 << 30, 0, 0, []),
        (512 << 20, 0, 0, ["master_disk_low"]),
        (0, 0, 1, ["master_disk_full"]),
        (2 << 30, 2 << 30, 1, ["master_disk_full"]),
    ],
)
def test_free_space_of_a_master_is_checked(
    client: MemoryClient, run: Run, free: int, checkpoint_size: int, exit_code: int, expected: list[str]
) -> None:
    change_masters(client, disk_capacity=1 << 40, disk_free=(1 << 39, free, 1 << 39), checkpoint_size=checkpoint_size)
    result = run("status")
    assert (result.exit_code, codes(run)) == (exit_code, expected)
    assert bool(re.search("the disk of (master )?m2", result.output)) == bool(expected)
    assert json.loads(run("status", "--json").output)["masters"][1]["disk_free"] == free


def test_cluster_time_in_the_future_names_the_command_that_resets_it(client: MemoryClient, run: Run) -> None:
    change_cluster(client, time_ahead_ms=30_000)
    assert codes(run) == []
    change_cluster(client, time_ahead_ms=365 * 86_400_000)
    first, second, *_ = run("status").output.splitlines()
    assert first == "degraded: the cluster time is 365d00h ahead of the clocks"
    assert second.endswith("`dfs admin reset-time`")


def test_master_whose_state_differs_is_shown_with_its_reason(client: MemoryClient, run: Run) -> None:
    change_masters(client, role=("leader", "follower", "stopped"), excluded=("", "", "it imported another export"))
    first, second, *_ = run("status").output.splitlines()
    assert first.startswith("degraded: master m3 has stopped serving")
    assert second == "m3: it imported another export"
    assert codes(run) == ["master_state_differs", "quorum_reduced"]


def test_disputed_checksums_degrade_the_cluster(client: MemoryClient, run: Run) -> None:
    change_masters(client, checksum_dispute=("no quorum agrees", "", ""))
    result = run("status")
    assert (result.exit_code, result.output.splitlines()[1]) == (1, "m1: no quorum agrees")
    assert codes(run) == ["checksums_disputed"]


def test_newer_copy_is_named_but_does_not_degrade_the_cluster(client: MemoryClient, run: Run) -> None:
    change_cluster(client, stray_count=3, is_imported=True)
    assert "`dfs admin delete-strays`" in run("status").output
    change_cluster(client, backup=BackupStatus("ok", newer_copies=(NewerCopy("backup 7-ab", 86_400_000),)))
    result = run("status")
    assert (result.exit_code, result.output.splitlines()[0]) == (0, "healthy")
    assert "newer than the restored state: backup 7-ab, of 1970-01-02 00:00:00 UTC" in result.output
    assert "delete-strays" not in result.output, "the newer copy may refer to them"
    assert "newer_copy_kept" in codes(run)


def test_records_in_lost_tails_are_reported_without_other_strays(client: MemoryClient, run: Run) -> None:
    change_cluster(client, lost_tail_count=2, is_imported=True)
    result = run("status")
    assert (result.exit_code, codes(run)) == (0, ["stray_replicas"])
    assert "keeping the records appended to 2 lost tails" in result.output
    assert "`dfs admin delete-strays` saves the records in /lost+found" in result.output


def test_kept_backups_are_counted(client: MemoryClient, run: Run) -> None:
    file = BackupFile(*[1] * len([it for it in msgspec.structs.fields(BackupFile) if it.required]))
    kept = KeptBackup(file, ("c1",), "pinned"), KeptBackup(file, ("c1",), "collected")
    change_cluster(client, backup=BackupStatus("ok", newest=file, kept=kept))
    assert "; 2 backups kept, 1 fully restorable" in run("status").output
    assert [it["is_restorable"] for it in json.loads(run("status", "--json").output)["backup"]["kept"]] == [True, False]
    change_cluster(client, backup=BackupStatus("ok", kept=(KeptBackup(file, ("c1",), "unknown"),) * 2))
    assert "; 2 backups kept, 2 to check with `dfs admin backup --verify --all`" in run("status").output


def test_draining_disk_is_a_note(client: MemoryClient, run: Run) -> None:
    disks = DiskReport("/a", 1 << 40, 1 << 39, 0, "ok"), DiskReport("/b", 1 << 40, 0, 2, "draining", "2 replicas left")
    change_cluster(client, lambda server: msgspec.structs.replace(server, disks=disks))
    result = run("status")
    assert result.exit_code == 0
    assert "disk /b of chunk server c1 is draining: 2 replicas left\n" in result.output
    assert check_started(CONFIG, cast(DfsClient, client), 0.0) == []
    disks = disks[0], msgspec.structs.replace(disks[1], is_blocked=True)
    change_cluster(client, lambda server: msgspec.structs.replace(server, disks=disks))
    assert (run("status").exit_code, set(codes(run))) == (0, {"disk_drain_blocked"})

"""Every alert fires for the faulty one of two clusters and names it, and none fires for healthy ones."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from dfs.health.selections import LEADER_EXPORTS, MASTER_EXPORTS
from tests.support.tiers import sampled

pytestmark = pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed; run `make programs`")

RULES = Path(__file__).parents[3] / "deploy/alert-rules.yml"
ALERTS = {it["alert"]: it for it in yaml.safe_load(RULES.read_text("utf-8"))["groups"][0]["rules"] if "alert" in it}
STEP_S, STEPS = 240, 110  # the samples are within the lookback of 5 minutes, and outlast the longest `for`
LAYOUTS = {  # the target labels of the faulty cluster and of the other one
    "any job name": ({"job": "offsite"}, {"job": "dfs"}),
    "the job dfs": ({"job": "dfs"}, {"job": "offsite"}),
    "Helm releases": ({"job": "dfs", "dfs_cluster": "a/dfs"}, {"job": "dfs", "dfs_cluster": "b/dfs"}),
}


def rising(step, start=0):
    return f"{start}+{step}x{STEPS}"


def finding(code):
    return f'm1 dfs_health_findings{{code="{code}"}}'


def latencies(name, *, is_slow):
    fast = 0 if is_slow else rising(10)
    return {f'm1 {name}_bucket{{le="0.01"}}': fast} | {
        f'm1 {name}_bucket{{le="{it}"}}': rising(10) for it in (1, "+Inf")
    }


def healthy(scale):
    """Return the values of a cluster by "NODE SERIES". Clusters of different `scale` differ in all sizes."""
    index, series = 1_000_000 * scale, {f"{node} up": 1 for node in ("m1", "m2", "c1", "s3")}
    for node in "m1", "m2":
        series |= {f"{node} dfs_master_{name}_index": index for name in ("commit", "applied", "checkpoint")}
        series |= {f"{node} dfs_master_is_leader": int(node == "m1"), f"{node} dfs_master_leaderships_total": 3}
    for name in (
        *("chunks_missing", "chunks_under_replicated", "repair_blocked_chunks", "masters_rolled_back"),
        *("backup_missing_copies", "erasure_misplaced_groups", 'chunk_servers{state="dead"}'),
        *(f'mirror_{it}{{directory="/m"}}' for it in ("missing_entries", "damaged", "kept_snapshots")),
    ):
        series[f"m1 dfs_{name}"] = 0
    return {
        **series,
        **{finding(code.text): 0 for code in MASTER_EXPORTS | LEADER_EXPORTS},
        **latencies("dfs_master_journal_sync_seconds", is_slow=False),
        **latencies("dfs_master_loop_lag_seconds", is_slow=False),
        'm1 dfs_chunks_by_live_replicas{replicas="1"}': scale - 1,  # files whose replication factor is 1
        'm1 dfs_chunk_servers{state="alive"}': 3,
        'm1 dfs_unexpected_errors_total{event="x"}': 1,
        "m1 dfs_backup_age_seconds": 3000 * scale,
        "m1 dfs_backup_interval_seconds": 3600 * scale,
        "m1 dfs_free_bytes": 20 * scale,
        "m1 dfs_capacity_bytes": 100 * scale,
        'm1 dfs_mirror_age_seconds{directory="/m"}': 50 * scale,
        'm1 dfs_mirror_max_age_seconds{directory="/m"}': 60 * scale,
        'c1 dfs_chunk_disk_state{disk="/d",state="ok"}': 1,
        'c1 dfs_chunk_disk_state{disk="/d",state="failed"}': 0,
        "c1 dfs_chunk_quarantined_replicas_total": 5,
        "c1 dfs_chunk_heartbeat_age_seconds": 1,
        "c1 dfs_chunk_scrub_overdue_seconds": 0,
        "s3 dfs_s3_expiry_last_pass_timestamp_seconds": rising(STEP_S),
        "n1 dfs_csi_saved_changes": 0,
        "n1 dfs_csi_mount_service_up": 1,
        "n1 dfs_csi_unapplied_files": 0,
    }


FAULTS = {
    "DfsChunksMissing": {"m1 dfs_chunks_missing": 1},
    "DfsChunksWithOneReplica": {'m1 dfs_chunks_by_live_replicas{replicas="1"}': 1, "m1 dfs_chunks_under_replicated": 1},
    "DfsChunksUnderReplicated": {"m1 dfs_chunks_under_replicated": 1},
    "DfsDataBelowPromisedProtection": {finding("chunks_single_rack"): 1},
    "DfsSnapshotScheduleFailing": {finding("schedule_late"): 1},
    "DfsRepairBlocked": {"m1 dfs_repair_blocked_chunks": 1},
    "DfsMastersRolledBack": {"m1 dfs_masters_rolled_back": 1},
    "DfsMetadataMissing": {finding("state_missing"): 1},
    "DfsStateUnconfirmed": {finding("state_unconfirmed"): 1},
    "DfsNewerMetadataKept": {finding("newer_copy_kept"): 1},
    "DfsReplicasQuarantined": {"c1 dfs_chunk_quarantined_replicas_total": rising(1)},
    "DfsBackupOverdue": {"m1 dfs_backup_age_seconds": 8000},
    "DfsBackupCopiesMissing": {"m1 dfs_backup_missing_copies": 1},
    "DfsUnexpectedErrors": {'m1 dfs_unexpected_errors_total{event="x"}': rising(1)},
    "DfsNoLeader": {"m1 dfs_master_is_leader": 0},
    "DfsMasterStateDiffers": {finding("master_state_differs"): 1},
    "DfsChecksumsDisputed": {finding("checksums_disputed"): 1},
    "DfsMasterLags": {"m2 dfs_master_applied_index": 900_000},
    "DfsLeaderChangesOften": {"m2 dfs_master_leaderships_total": rising(1)},
    "DfsMasterDiskHanging": {finding("master_disk_hanging"): 1},
    "DfsMasterDiskFull": {finding("master_disk_full"): 1},
    "DfsMasterDiskLow": {finding("master_disk_low"): 1},
    "DfsClusterTimeAhead": {finding("cluster_time_ahead"): 1},
    "DfsClockWrong": {finding("clock_wrong"): 1},
    "DfsMasterDiskSlow": latencies("dfs_master_journal_sync_seconds", is_slow=True),
    "DfsMasterLoopLags": latencies("dfs_master_loop_lag_seconds", is_slow=True),
    "DfsCheckpointsFail": {"m2 dfs_master_checkpoint_index": 0, "m2 dfs_master_applied_index": 1_000_001},
    "DfsChunkServerImpaired": {'m1 dfs_chunk_server_findings{server="c1",code="server_slow"}': 1},
    "DfsChunkServerDead": {'m1 dfs_chunk_servers{state="dead"}': 1},
    "DfsChunkServerUnreachable": {finding("server_unreachable"): 1},
    "DfsChunkServerDropsLargePackets": {finding("server_drops_large_packets"): 1},
    "DfsDiskFailed": {'c1 dfs_chunk_disk_state{disk="/d",state="failed"}': 1},
    "DfsScrubOverdue": {"c1 dfs_chunk_scrub_overdue_seconds": 2_000_000},
    "DfsNearlyFull": {"m1 dfs_free_bytes": 5},
    "DfsHeartbeatStuck": {"c1 dfs_chunk_heartbeat_age_seconds": 60},
    "DfsErasureGroupsMisplaced": {"m1 dfs_erasure_misplaced_groups": 1},
    "DfsCodecUnusable": {finding("codec_unusable"): 1},
    "DfsErasureBlocked": {finding("erasure_blocked"): 1},
    "DfsMirrorStale": {'m1 dfs_mirror_age_seconds{directory="/m"}': 70},
    "DfsMirrorPartial": {'m1 dfs_mirror_missing_entries{directory="/m"}': 1},
    "DfsMirrorDamaged": {'m1 dfs_mirror_damaged{directory="/m"}': 1},
    "DfsMirrorSourceLost": {'m1 dfs_mirror_kept_snapshots{directory="/m"}': 1},
    "DfsS3ExpiryStalled": {"s3 dfs_s3_expiry_last_pass_timestamp_seconds": -200_000},
    "DfsVolumeChangesOnNode": {"n1 dfs_csi_saved_changes": 1},
    "DfsMountServiceDown": {"n1 dfs_csi_mount_service_up": 0},
    "DfsTargetDown": {"c1 up": 0},
}


def selector(labels):
    return ",".join(f'{name}="{value}"' for name, value in labels.items())


def input_series(labels, series):
    for key, values in series.items():
        node, name, own = key.replace("{", " ").removesuffix("}").split(" ") + [""] * ("{" not in key)
        target = selector({**labels, "instance": node})
        yield {
            "series": f"{name}{{{target},{own}}}",
            "values": values if isinstance(values, str) else rising(0, values),
        }


def check(directory, clusters, firing):
    """Assert that exactly the (alert, cluster labels) pairs `firing` fire for these (labels, series) pairs."""
    expected = [{"labels": f"{{{selector({'alertname': name, **labels})}}}", "value": 1} for name, labels in firing]
    query = 'group by (alertname, job, dfs_cluster) (ALERTS{alertstate="firing"})'
    test = {
        "interval": f"{STEP_S}s",
        "input_series": [one for cluster in clusters for one in input_series(*cluster)],
        "promql_expr_test": [{"expr": query, "eval_time": f"{STEP_S * STEPS}s", "exp_samples": expected}],
    }
    path = directory / "test.json"
    path.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": f"{STEP_S}s", "tests": [test]}))
    result = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_alert_has_a_fault_and_names_its_cluster():
    assert FAULTS.keys() == ALERTS.keys()
    for rule in ALERTS.values():
        assert rule["annotations"]["summary"].startswith("{{ or $labels.dfs_cluster $labels.job ")
    subprocess.run(["promtool", "check", "rules", RULES], capture_output=True, check=True)


@pytest.mark.long
@pytest.mark.parametrize("layout", sampled(LAYOUTS, ["any job name", "Helm releases"]))
def test_no_alert_fires_for_healthy_clusters_or_other_jobs(tmp_path, layout):
    small, large = LAYOUTS[layout]
    check(tmp_path, [(small, healthy(1)), (large, healthy(100)), ({"job": "node"}, {"n1 up": 0})], [])


@pytest.mark.long
@pytest.mark.parametrize("layout", sampled(LAYOUTS, ["any job name", "Helm releases"]))
def test_every_alert_fires_for_the_faulty_cluster_only(tmp_path, layout):
    faulty, other = LAYOUTS[layout]
    faults = {key: value for fault in FAULTS.values() for key, value in fault.items()}
    faults["m1 dfs_master_commit_index"] = 2_000_000  # the faults for lag and for checkpoints concern the same master
    check(tmp_path, [(faulty, healthy(1) | faults), (other, healthy(100))], [(name, faulty) for name in ALERTS])


@pytest.mark.full
def test_each_fault_fires_its_own_alert(tmp_path):
    clusters = [({"job": name}, healthy(1) | fault) for name, fault in FAULTS.items()]
    firing = [(name, {"job": name}) for name in ALERTS]
    check(tmp_path, clusters, [*firing, ("DfsChunksUnderReplicated", {"job": "DfsChunksWithOneReplica"})])


@pytest.mark.parametrize("layout", LAYOUTS)
def test_cluster_whose_masters_are_all_down_has_no_leader(tmp_path, layout):
    faulty, other = LAYOUTS[layout]
    down = {"m1 up": f"1 0+0x{STEPS}", "m1 dfs_master_is_leader": "1 stale"}
    check(tmp_path, [(faulty, down), (other, healthy(1))], [("DfsNoLeader", faulty), ("DfsTargetDown", faulty)])


def test_job_dfs_is_watched_although_it_was_never_scraped(tmp_path):
    job = {"job": "dfs"}
    check(tmp_path, [(job, {"m1 up": 0})], [("DfsNoLeader", job), ("DfsTargetDown", job)])
    check(tmp_path, [({"job": "node"}, {"n1 up": 1})], [("DfsNoLeader", {})])


def test_server_in_a_crash_loop_keeps_its_alert_through_each_state(tmp_path):
    job, codes = {"job": "dfs"}, ("server_late", "server_starting", "server_slow")
    findings = {
        f'm1 dfs_chunk_server_findings{{server="c1",code="{code}"}}': " ".join(
            "1" if codes[step % len(codes)] == code else "stale" for step in range(STEPS + 1)
        )
        for code in codes
    }
    check(tmp_path, [(job, healthy(1) | findings)], [("DfsChunkServerImpaired", job)])

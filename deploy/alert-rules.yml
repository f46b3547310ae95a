# Prometheus alerting rules for dfs (see `dfs help reference/metrics`).
# Load this file with `rule_files` in prometheus.yml.
# Use one scrape job per cluster, with any name. Clusters that share a job need a target label dfs_cluster, which the Helm
# chart sets. Severity "page" needs immediate action; "ticket" needs action within a day.

groups:
  - name: dfs
    rules:
      # The scraped clusters. One is remembered while its masters are down, for as long as Prometheus has its targets.
      - record: dfs:cluster:info
        expr: group by (job, dfs_cluster) (up) and on (job, dfs_cluster) (dfs_master_is_leader or max_over_time(dfs:cluster:info[1d]) or up{job="dfs"})

      # --- data at risk
      - alert: DfsChunksMissing
        expr: max by (job, dfs_cluster) (dfs_chunks_missing) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $value }} chunks have no live replica, so their files are unreadable"
          action: "Run dfs fsck --snapshots / to list the files, and dfs explain FILE to find the servers to restart"
      - alert: DfsChunksWithOneReplica
        expr: max by (job, dfs_cluster) (dfs_chunks_by_live_replicas{replicas="1"}) > 0 and max by (job, dfs_cluster) (dfs_chunks_under_replicated) > 0
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $value }} chunks have no redundancy left and have not been repaired"
          action: "Run dfs explain FILE to see what repair is waiting for; restart the failed servers or add one"
      - alert: DfsChunksUnderReplicated
        expr: max by (job, dfs_cluster) (dfs_chunks_under_replicated) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $value }} chunks have been under-replicated for an hour"
          action: "Run dfs status and check that enough chunk servers have free space"
      - alert: DfsDataBelowPromisedProtection
        expr: max by (job, dfs_cluster) (dfs_health_findings{code=~"chunks_single_rack|tails_under_replicated"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: Some data would not survive the loss of a machine or rack, or appended records have too few replicas"
          action: "Run dfs status; restart or add chunk servers, or free space on the other machines or racks"
      - alert: DfsSnapshotScheduleFailing
        expr: max by (job, dfs_cluster) (dfs_health_findings{code=~"schedule_failing|schedule_late"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: A snapshot schedule takes no snapshots, so new changes are in none"
          action: "Run dfs status for the directory and the reason"
      - alert: DfsRepairBlocked
        expr: max by (job, dfs_cluster) (dfs_repair_blocked_chunks) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: No server can accept a new replica of {{ $value }} chunks"
          action: "Run dfs status for the reason; add servers or free space"
      - alert: DfsMastersRolledBack
        expr: max by (job, dfs_cluster) (dfs_masters_rolled_back) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The masters went back in time; recent changes are missing and no replica is deleted"
          action: "Keep all data directories, and run dfs admin recover; see dfs help recovery"
      - alert: DfsMetadataMissing
        expr: max by (job, dfs_cluster) (dfs_health_findings{code="state_missing"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The masters run without the metadata for the stored chunks"
          action: "Store and erase nothing, and run dfs admin recover; see dfs help recovery"
      - alert: DfsStateUnconfirmed
        expr: max by (job, dfs_cluster) (dfs_health_findings{code="state_unconfirmed"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The masters accept no changes until enough chunk servers have confirmed their state"
          action: "Start the chunk servers; if they cannot return, follow the advice of dfs status"
      - alert: DfsNewerMetadataKept
        expr: max by (job, dfs_cluster) (dfs_health_findings{code="newer_copy_kept"}) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: A copy of the metadata is newer than the restored state"
          action: "Run dfs admin recover to compare them, or dfs admin accept-rollback to give up the newer copy"
      - alert: DfsReplicasQuarantined
        expr: increase(dfs_chunk_quarantined_replicas_total[1d]) > 2
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $labels.instance }} found {{ $value }} corrupt replicas in one day"
          action: "Search its log for replica_quarantined to find the disk; replace the disk if this continues"
      - alert: DfsBackupOverdue
        expr: max by (job, dfs_cluster) (dfs_backup_age_seconds) > 2 * max by (job, dfs_cluster) (dfs_backup_interval_seconds > 0) + 300
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: No metadata backup has been stored for {{ $value }} s"
          action: "Run dfs admin backup to see why it fails; start stopped chunk servers or free space"
      - alert: DfsBackupCopiesMissing
        expr: max by (job, dfs_cluster) (dfs_backup_missing_copies) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $value }} copies of the newest metadata backup have been unavailable for an hour"
          action: "Run dfs doctor; start stopped chunk servers or free space"
      - alert: DfsUnexpectedErrors
        expr: increase(dfs_unexpected_errors_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $labels.instance }} logged an unexpected exception ({{ $labels.event }}) and continued"
          action: "Search its log for Traceback and report the bug"

      # --- masters
      - alert: DfsNoLeader
        expr: (dfs:cluster:info unless on (job, dfs_cluster) dfs_master_is_leader == 1) or absent(dfs:cluster:info)
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job `dfs` }}: The masters have no leader, so metadata cannot be read or changed"
          action: "Run dfs doctor; start any stopped masters, and check the network between their raft_address ports"
      - alert: DfsMasterStateDiffers
        expr: dfs_health_findings{code="master_state_differs"} > 0
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $labels.instance }} has stopped serving, because its state differs from that of the other masters"
          action: "Keep its data_dir; run dfs status for the reason, then dfs admin recover"
      - alert: DfsChecksumsDisputed
        expr: max by (job, dfs_cluster) (dfs_health_findings{code="checksums_disputed"}) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The masters hold different states, and no quorum agrees on one"
          action: "Keep all data directories; run dfs status for the details, then dfs admin recover"
      - alert: DfsMasterLags
        expr: max by (job, dfs_cluster) (dfs_master_commit_index) - on (job, dfs_cluster) group_right () dfs_master_applied_index > 10000
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $labels.instance }} is {{ $value }} log entries behind"
          action: "Run dfs admin masters; check the disk and network of this master"
      - alert: DfsLeaderChangesOften
        expr: sum by (job, dfs_cluster) (increase(dfs_master_leaderships_total[1h])) > 4
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The leader changed {{ $value }} times in one hour"
          action: "Check dfs_master_loop_lag_seconds, dfs_master_journal_sync_seconds and the network"
      - alert: DfsMasterDiskHanging
        expr: dfs_health_findings{code="master_disk_hanging"} > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The disk of {{ $labels.instance }} hangs, so this master stores no changes"
          action: "Stop no other master, and check the disk"
      - alert: DfsMasterDiskFull
        expr: dfs_health_findings{code="master_disk_full"} > 0
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The disk of {{ $labels.instance }} is nearly full, and the master stops when it is full"
          action: "Delete other data on that disk or enlarge it; never delete files in data_dir"
      - alert: DfsMasterDiskLow
        expr: dfs_health_findings{code="master_disk_low"} > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The disk of {{ $labels.instance }} has little free space"
          action: "Delete other data on that disk or enlarge it; never delete files in data_dir"
      - alert: DfsClusterTimeAhead
        expr: max by (job, dfs_cluster) (dfs_health_findings{code="cluster_time_ahead"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The cluster time is in the future, so files are misdated and access keys expire early"
          action: "Check the clocks, then run dfs admin reset-time"
      - alert: DfsClockWrong
        expr: max by (job, dfs_cluster) (dfs_health_findings{code="clock_wrong"}) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: A clock differs from the others by more than a minute"
          action: "Run dfs status to find it; run NTP on every machine"
      - alert: DfsMasterDiskSlow
        expr: histogram_quantile(0.99, rate(dfs_master_journal_sync_seconds_bucket[10m])) > 0.25
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The 99th percentile journal fsync latency of {{ $labels.instance }} is {{ $value }} s"
          action: "Check for other I/O on this disk; every change waits for an fsync on a quorum of masters"
      - alert: DfsMasterLoopLags
        expr: histogram_quantile(0.99, rate(dfs_master_loop_lag_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The 99th percentile event loop lag of {{ $labels.instance }} is {{ $value }} s"
          action: "Check whether the machine is overloaded or swapping"
      - alert: DfsCheckpointsFail
        expr: dfs_master_applied_index - dfs_master_checkpoint_index > 1000000
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $labels.instance }} has not written a checkpoint for {{ $value }} log entries"
          action: "Search its log for checkpoint_failed; check free disk space, and memory for the forked process"

      # --- chunk servers and space
      - alert: DfsChunkServerImpaired
        expr: max by (job, dfs_cluster, server) (dfs_chunk_server_findings{code=~"server_(slow|late|starting|dead|avoided|twin|unreachable|drops_large_packets)|disk_(hanging|full)|clock_wrong"}) > 0
        for: 20s
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: Chunk server {{ $labels.server }} or its machine is slow, unreliable or absent"
          action: "Run dfs status for the cause; before planned work, run dfs admin maintenance"
      - alert: DfsChunkServerDead
        expr: max by (job, dfs_cluster, state) (dfs_chunk_servers{state="dead"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $value }} chunk servers are dead"
          action: "Run dfs status to list them; their chunks are re-replicated after repair_after"
      - alert: DfsChunkServerUnreachable
        expr: max by (job, dfs_cluster) (dfs_health_findings{code="server_unreachable"}) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $value }} chunk servers send heartbeats but accept no connections"
          action: "Run dfs status to list them; check the firewall and their addresses"
      - alert: DfsChunkServerDropsLargePackets
        expr: max by (job, dfs_cluster) (dfs_health_findings{code="server_drops_large_packets"}) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $value }} chunk servers cannot exchange large packets with the leader"
          action: "Run dfs status to list them; check the MTU of all interfaces and switches"
      - alert: DfsDiskFailed
        expr: dfs_chunk_disk_state{state="failed"} == 1
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: Disk {{ $labels.disk }} of {{ $labels.instance }} has failed"
          action: "See 'Replace a disk' in dfs help servers"
      - alert: DfsScrubOverdue
        expr: dfs_chunk_scrub_overdue_seconds > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: Replicas of {{ $labels.instance }} may not have been verified for {{ $value | humanizeDuration }}"
          action: "Run dfs doctor; raise or remove scrub_rate, or check the disks of this server"
      - alert: DfsNearlyFull
        expr: max by (job, dfs_cluster) (dfs_free_bytes) / max by (job, dfs_cluster) (dfs_capacity_bytes) < 0.1
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: Only {{ $value | humanizePercentage }} of the capacity is free"
          action: "Check dfs df; empty the trash with dfs trash empty, remove snapshots (dfs snapshot du), or add disks, before repair runs out of space"
      - alert: DfsHeartbeatStuck
        expr: dfs_chunk_heartbeat_age_seconds > 30
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $labels.instance }} has not reached the leader for {{ $value }} s"
          action: "Search its log for leader_lost, which lists the masters that it tried"

      # --- erasure coding; the alerts for data at risk include coded chunks
      - alert: DfsErasureGroupsMisplaced
        expr: max by (job, dfs_cluster) (dfs_erasure_misplaced_groups) > 0
        for: 6h
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $value }} erasure groups would not survive the loss of a machine or rack"
          action: "Run dfs status; restart or add chunk servers on the other machines or racks"
      - alert: DfsCodecUnusable
        expr: max by (job, dfs_cluster) (dfs_health_findings{code="codec_unusable"}) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: {{ $value }} chunk servers cannot decode erasure groups"
          action: "Run dfs doctor for the servers; reinstall pyeclib there, and restart them"
      - alert: DfsErasureBlocked
        expr: max by (job, dfs_cluster) (dfs_health_findings{code="erasure_blocked"}) > 0
        for: 6h
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: Erasure coding makes no progress, so new data stays replicated"
          action: "Run dfs erasure ls for the reason"

      # --- mirrors
      - alert: DfsMirrorStale
        expr: max by (job, dfs_cluster, directory) (dfs_mirror_age_seconds > dfs_mirror_max_age_seconds)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: '{{ or $labels.dfs_cluster $labels.job }}: The mirror {{ $labels.directory | printf "%q" }} is {{ $value | humanizeDuration }} old'
          action: "Check the log of dfs snapshot pull, and run dfs snapshot schedule ls on the source cluster"

      - alert: DfsMirrorPartial
        expr: max by (job, dfs_cluster, directory) (dfs_mirror_missing_entries) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: '{{ or $labels.dfs_cluster $labels.job }}: The mirror {{ $labels.directory | printf "%q" }} lacks {{ $value }} entries'
          action: "Run dfs snapshot mirrors, which lists them with the causes"

      - alert: DfsMirrorDamaged
        expr: max by (job, dfs_cluster, directory) (dfs_mirror_damaged) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: '{{ or $labels.dfs_cluster $labels.job }}: The mirror {{ $labels.directory | printf "%q" }} has damaged files'
          action: "Run dfs snapshot pull, which repairs them"

      - alert: DfsMirrorSourceLost
        expr: max by (job, dfs_cluster, directory) (dfs_mirror_kept_snapshots) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: '{{ or $labels.dfs_cluster $labels.job }}: The source of the mirror {{ $labels.directory | printf "%q" }} has lost changes'
          action: "Copy what the source needs from the lost-at-source snapshots, then remove them"

      # --- S3 gateway
      - alert: DfsS3ExpiryStalled
        expr: time() - dfs_s3_expiry_last_pass_timestamp_seconds > 2 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The lifecycle rules of a bucket of {{ $labels.instance }} have not been applied for {{ $value | humanizeDuration }}"
          action: "Search the gateway's log for expiry_failed, which names the bucket and the cause"

      # --- CSI driver
      - alert: DfsVolumeChangesOnNode
        expr: dfs_csi_saved_changes + dfs_csi_unapplied_files > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The node of {{ $labels.instance }} has changes to a volume that the cluster lacks"
          action: "Read the log of that node's mount service, and dfs help reference/csi saved"

      - alert: DfsMountServiceDown
        expr: dfs_csi_mount_service_up == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: The node of {{ $labels.instance }} has no mount service, so a restart of its node plugin would break any mounted volumes"
          action: "Describe that node's csi-mounts pod. Do not run helm upgrade; correct the DaemonSet and delete the pod"

      # --- monitoring
      - alert: DfsTargetDown
        expr: up == 0 and on (job, dfs_cluster) dfs:cluster:info
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.dfs_cluster $labels.job }}: Prometheus cannot scrape {{ $labels.instance }}"
          action: "Run dfs doctor; if the node logs metrics_port_failed, another process may be using the port"

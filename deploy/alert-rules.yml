# Alerts for Prometheus on the metrics of dfs (docs/reference/metrics.md). Load it with `rule_files` in prometheus.yml.
# `job="dfs"` must be the name of the scrape job; severity: page = wake somebody up, ticket = within a day.

groups:
  - name: dfs
    rules:
      # --- bytes in danger
      - alert: DfsChunksMissing
        expr: max(dfs_chunks_missing) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} chunks have no live replica: their files cannot be read"
          action: "dfs fsck names the files, dfs explain FILE the servers to bring back"
      - alert: DfsChunksWithOneReplica
        expr: max(dfs_chunks_by_live_replicas{replicas="1"}) > 0 and max(dfs_chunks_under_replicated) > 0
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} chunks are down to one live replica and are not repaired"
          action: "dfs explain FILE says what repair waits for; bring servers back, or add one"
      - alert: DfsChunksUnderReplicated
        expr: max(dfs_chunks_under_replicated) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} chunks have had too few live replicas for an hour"
          action: "dfs status; are there enough servers with room?"
      - alert: DfsRepairBlocked
        expr: max(dfs_repair_blocked_chunks) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "no server can take copies of {{ $value }} chunks"
          action: "dfs status says why; add servers or space"
      - alert: DfsReplicasQuarantined
        expr: increase(dfs_chunk_quarantined_replicas_total[1d]) > 2
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} found {{ $value }} damaged replicas within a day"
          action: "replica_quarantined in its log names the disk; replace a disk that goes on like this"
      - alert: DfsUnexpectedErrors
        expr: increase(dfs_unexpected_errors_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} met an error that its code did not expect ({{ $labels.event }}), and went on"
          action: "look for Traceback in its log, and report it; dfs doctor counts them"

      # --- masters
      - alert: DfsNoLeader
        expr: sum(dfs_master_is_leader) < 1 or absent(dfs_master_is_leader)
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "no master leads: no name can be read or changed"
          action: "dfs doctor; start masters, look at the network between their raft_addresses"
      - alert: DfsMasterLags
        expr: scalar(max(dfs_master_commit_index)) - dfs_master_applied_index > 10000
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} log entries behind"
          action: "dfs admin masters; look at its disk and network"
      - alert: DfsLeaderChangesOften
        expr: sum(increase(dfs_master_leaderships_total[1h])) > 4
        labels: {severity: ticket}
        annotations:
          summary: "the leadership moved {{ $value }} times within an hour"
          action: "pauses (dfs_master_loop_lag_seconds), slow disks (dfs_master_journal_sync_seconds), network"
      - alert: DfsMasterDiskSlow
        expr: histogram_quantile(0.99, rate(dfs_master_journal_sync_seconds_bucket[10m])) > 0.25
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value }} s for a synced write of its journal"
          action: "what else uses this disk? every change waits for a majority of them"
      - alert: DfsMasterLoopLags
        expr: histogram_quantile(0.99, rate(dfs_master_loop_lag_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the loop of {{ $labels.instance }} is {{ $value }} s late"
          action: "is the machine overloaded or swapping?"
      - alert: DfsCheckpointsFail
        expr: dfs_master_applied_index - dfs_master_checkpoint_index > 1000000
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has written no checkpoint for {{ $value }} log entries"
          action: "checkpoint_failed in its log: space, or memory for the fork"

      # --- chunk servers and space
      - alert: DfsChunkServerDead
        expr: max by (state) (dfs_chunk_servers{state="dead"}) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} chunk servers are dead"
          action: "dfs status names them; their chunks are copied after repair_after"
      - alert: DfsDiskFailed
        expr: dfs_chunk_disk_state{state="failed"} == 1
        labels: {severity: ticket}
        annotations:
          summary: "disk {{ $labels.disk }} of {{ $labels.instance }} failed"
          action: "'Replace a chunk server or disk' in docs/admin/operating.md"
      - alert: DfsNearlyFull
        expr: max(dfs_free_bytes) / max(dfs_capacity_bytes) < 0.1
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the space is free"
          action: "dfs df, dfs expunge; add disks or servers before repair has no room"
      - alert: DfsHeartbeatStuck
        expr: dfs_chunk_heartbeat_age_seconds > 30
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has reached no leader for {{ $value }} s"
          action: "leader_lost in its log tells which masters it tried"

      # --- the monitoring itself
      - alert: DfsTargetDown
        expr: up{job="dfs"} == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} does not answer the monitoring"
          action: "dfs doctor; metrics_port_failed in its log: something else has the port"

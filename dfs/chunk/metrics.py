"""The Prometheus metrics of a chunk server (docs/reference/metrics.md).

The disk, scrub and re-replication metrics come from the last acknowledged heartbeat.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import dfs
from dfs.net.metrics_port import Family, counter, gauge, histogram
from dfs.runtime.log import unexpected
from dfs.runtime.metrics import Histogram
lazy from dfs.chunk.heartbeat import LeaderConnection
lazy from dfs.chunk.serving.service import ChunkService
lazy from dfs.net.messages import Heartbeat

DISK_STATES: Final = ("ok", "full", "failed", "draining", "drained")


@dataclass(frozen=True, kw_only=True)
class ChunkMetrics:
    """Collects the metrics of one chunk server. `families` may be called from any thread."""

    name: str
    cluster: str
    service: ChunkService
    syncs: Histogram
    leader: LeaderConnection
    now_s: Callable[[], float] = time.monotonic

    def families(self) -> Iterator[Family]:
        yield gauge(
            "dfs_build_info",
            "Always 1; the labels identify the node.",
            {(self.cluster, self.name, "chunk", dfs.__version__): 1.0},
            ("cluster", "node", "role", "version"),
        )
        yield counter(
            "dfs_unexpected_errors",
            "Unexpected exceptions that the node logged and survived, by log event.",
            {(event,): float(count) for event, count in unexpected().items()},
            ("event",),
        )
        yield from self._work()
        last = self.leader.acknowledged
        if last is None:
            return
        yield gauge(
            "dfs_chunk_heartbeat_age_seconds",
            "Time since the leader last acknowledged a heartbeat.",
            self.now_s() - last.at_s,
        )
        yield gauge(
            "dfs_chunk_leader_info", "Always 1; the label is the leader's address.", {(last.address,): 1.0}, ("leader",)
        )
        yield from _heartbeat_families(last.heartbeat)

    def _work(self) -> Iterator[Family]:
        meter, moved = self.service.meter, self.service.meter.bytes.values()
        yield gauge("dfs_chunk_streams", "Chunks being read or written.", self.service.active_streams)
        yield counter("dfs_chunk_received_bytes", "Chunk bytes written to this server.", moved.get("in", 0))
        yield counter("dfs_chunk_sent_bytes", "Chunk bytes sent to readers.", moved.get("out", 0))
        yield counter(
            "dfs_chunk_handed_over_replicas",
            "Replica file descriptors passed to local clients; their reads are not counted as bytes sent.",
            meter.handed_over.values().get("replicas", 0),
        )
        yield counter(
            "dfs_chunk_decoded_bytes",
            "Bytes computed from the other members of erasure groups, for degraded reads and for repair.",
            {(purpose,): float(meter.decoded.values().get(purpose, 0)) for purpose in ("read", "repair")},
            ("purpose",),
        )
        yield histogram("dfs_chunk_read_seconds", "Read latency, including sending the data.", meter.reads.snapshot())
        yield histogram(
            "dfs_chunk_write_seconds",
            "Chunk write latency, from the request to the acknowledgement of the whole chain.",
            meter.writes.snapshot(),
        )
        yield histogram("dfs_chunk_sync_seconds", "Time to make a finished replica durable.", self.syncs.snapshot())
        yield counter(
            "dfs_chunk_request_errors",
            "Requests that were rejected or failed, by error code.",
            {(code,): float(count) for code, count in meter.refused.values().items()},
            ("code",),
        )


def _heartbeat_families(heartbeat: Heartbeat) -> Iterator[Family]:
    disks, scrub = heartbeat.disks, heartbeat.scrub
    yield gauge(
        "dfs_chunk_disk_capacity_bytes", "Capacity of a disk.", {(d.path,): float(d.capacity) for d in disks}, ("disk",)
    )
    yield gauge(
        "dfs_chunk_disk_free_bytes",
        "Free space on a disk, excluding the reserve.",
        {(d.path,): float(d.free) for d in disks},
        ("disk",),
    )
    yield gauge(
        "dfs_chunk_disk_replicas", "Replicas on a disk.", {(d.path,): float(d.chunk_count) for d in disks}, ("disk",)
    )
    yield gauge(
        "dfs_chunk_disk_state",
        "1 for the current state of a disk, 0 for the other states.",
        {(d.path, state): float(d.state == state) for d in disks for state in DISK_STATES},
        ("disk", "state"),
    )
    yield gauge(
        "dfs_chunk_disk_wait_seconds",
        "Latency of a small write and fsync on the slowest disk.",
        heartbeat.disk_wait_ms / 1000,
    )
    yield gauge("dfs_chunk_copies_waiting", "Replica copies queued or in progress.", len(heartbeat.copying))
    yield counter("dfs_chunk_scrubbed_replicas", "Replicas that the scrubber verified.", scrub.verified_count)
    yield counter("dfs_chunk_scrubbed_bytes", "Bytes that the scrubber verified.", scrub.verified_size)
    yield counter("dfs_chunk_quarantined_replicas", "Replicas found corrupt by any check.", scrub.corrupt_count)
    yield gauge("dfs_chunk_scrub_progress_ratio", "Completed fraction of the current scrub pass.", scrub.lap_progress)
    yield gauge(
        "dfs_chunk_scrub_last_lap_timestamp_seconds",
        "End time of the last scrub pass; 0 if none has finished.",
        scrub.last_lap_ms / 1000,
    )
    yield gauge(
        "dfs_chunk_scrub_overdue_seconds",
        "Time for which a replica may have gone unverified, if that exceeds two scrub periods; otherwise 0.",
        scrub.overdue_s,
    )

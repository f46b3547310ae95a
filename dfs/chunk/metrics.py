"""All that a chunk server shows to a monitoring system (docs/reference/metrics.md).

What a heartbeat carries (disks, scrubbing, copies) is shown as the last acknowledged one told it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import dfs
from dfs.log import unexpected
from dfs.metrics import Times
from dfs.net.metrics_port import Family, counter, gauge, times

if TYPE_CHECKING:
    from dfs.chunk.heartbeat import LeaderConnection
    from dfs.chunk.service import ChunkService
    from dfs.net.messages import Heartbeat

DISK_STATES: Final = ("ok", "full", "failed")


@dataclass(frozen=True, kw_only=True)
class ChunkMetrics:
    """All metrics of one chunk server. `families` may run in any thread."""

    name: str
    cluster: str
    service: ChunkService
    syncs: Times
    leader: LeaderConnection
    now_s: Callable[[], float] = time.monotonic

    def families(self) -> Iterator[Family]:
        yield gauge(
            "dfs_build_info",
            "Always 1; the labels tell the node.",
            {(self.cluster, self.name, "chunk", dfs.__version__): 1.0},
            ("cluster", "node", "role", "version"),
        )
        yield counter(
            "dfs_unexpected_errors",
            "Errors that this node's code did not expect and went on after, by the event in its log.",
            {(event,): float(count) for event, count in unexpected().items()},
            ("event",),
        )
        yield from self._work()
        last = self.leader.acknowledged
        if last is None:
            return
        yield gauge(
            "dfs_chunk_heartbeat_age_seconds",
            "Since the leader last acknowledged a heartbeat.",
            self.now_s() - last.at_s,
        )
        yield gauge(
            "dfs_chunk_leader_info", "Always 1; the address of the leader.", {(last.address,): 1.0}, ("leader",)
        )
        yield from _told(last.heartbeat)

    def _work(self) -> Iterator[Family]:
        meter, moved = self.service.meter, self.service.meter.bytes.values()
        yield gauge("dfs_chunk_streams", "Chunks being read or written.", self.service.active_streams)
        yield counter("dfs_chunk_received_bytes", "Bytes of chunks written here.", moved.get("in", 0))
        yield counter("dfs_chunk_sent_bytes", "Bytes of chunks sent to readers.", moved.get("out", 0))
        yield counter(
            "dfs_chunk_handed_over_replicas",
            "Open files given to readers of this machine; what they read is not in the bytes sent.",
            meter.handed_over.values().get("replicas", 0),
        )
        yield times("dfs_chunk_read_seconds", "Time to answer a read, its bytes sent.", meter.reads.snapshot())
        yield times(
            "dfs_chunk_write_seconds",
            "Time of a chunk from its first word to its chain's answer.",
            meter.writes.snapshot(),
        )
        yield times("dfs_chunk_sync_seconds", "Time to make a finished replica durable.", self.syncs.snapshot())
        yield counter(
            "dfs_chunk_request_errors",
            "Requests that were refused or failed, by code.",
            {(code,): float(count) for code, count in meter.refused.values().items()},
            ("code",),
        )


def _told(heartbeat: Heartbeat) -> Iterator[Family]:
    disks, scrub = heartbeat.disks, heartbeat.scrub
    yield gauge(
        "dfs_chunk_disk_capacity_bytes", "Capacity of a disk.", {(d.path,): float(d.capacity) for d in disks}, ("disk",)
    )
    yield gauge(
        "dfs_chunk_disk_free_bytes", "What chunks may still take.", {(d.path,): float(d.free) for d in disks}, ("disk",)
    )
    yield gauge(
        "dfs_chunk_disk_replicas", "Replicas on a disk.", {(d.path,): float(d.chunk_count) for d in disks}, ("disk",)
    )
    yield gauge(
        "dfs_chunk_disk_state",
        "1 for the state that a disk has.",
        {(d.path, state): float(d.state == state) for d in disks for state in DISK_STATES},
        ("disk", "state"),
    )
    yield gauge(
        "dfs_chunk_disk_wait_seconds", "A small synced write on the slowest disk.", heartbeat.disk_wait_ms / 1000
    )
    yield gauge("dfs_chunk_copies_waiting", "Orders to copy that wait or are under way.", len(heartbeat.copying))
    yield counter("dfs_chunk_scrubbed_replicas", "Replicas that the scrubber verified.", scrub.verified_count)
    yield counter("dfs_chunk_scrubbed_bytes", "Their bytes.", scrub.verified_size)
    yield counter("dfs_chunk_quarantined_replicas", "Replicas found corrupt, by anybody.", scrub.corrupt_count)
    yield gauge("dfs_chunk_scrub_progress_ratio", "How far the present walk is.", scrub.lap_progress)
    yield gauge(
        "dfs_chunk_scrub_last_lap_timestamp_seconds", "When a walk last ended, 0: never.", scrub.last_lap_ms / 1000
    )

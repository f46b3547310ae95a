"""The scrubbers of a chunk server: one for each disk, and their combined status."""

from collections.abc import Callable

from dfs.chunk.storage.disk import Disk
from dfs.chunk.storage.scrubber import PositionFiles, Scrubber, SharedLimit
from dfs.chunk.storage.store import FileStore
from dfs.config import MIB, ClusterConfig
from dfs.net.parts import ScrubStatus
from dfs.runtime.log import get_logger

SLEEP_RATE_MIN = 100 * MIB  # bytes per second and disk with `disk_sleep`, so that a pass ends early

log = get_logger(__name__)


class ServerScrub:
    """Creates the scrubbers. Each needs a thread."""

    def __init__(self, store: FileStore, config: ClusterConfig, active_streams: Callable[[], int]) -> None:
        self._store = store
        limit = None if "scrub_rate" in config.unset_rates else SharedLimit(config.scrub_rate)

        def scrubber(disk: Disk) -> Scrubber:
            return Scrubber(
                store,
                PositionFiles(lambda: [disk.path] if disk.is_usable() else []),
                is_idle=lambda: disk.is_idle,
                disk=disk.path,
                handles=lambda: sorted(replica.handle for replica in store.replicas_on(disk)),
                period_s=config.scrub_period_s,
                rate_min=SLEEP_RATE_MIN if config.disk_sleep else config.scrub_rate,
                limit=limit,
                active_streams=lambda: active_streams() // max(1, len(store.working_devices())),
                clock=store.clock,
            )

        self.scrubbers = {disk: scrubber(disk) for disk in store.data_disks if not disk.has_failed}
        if not config.scrub_period_s:
            log.warning("scrubbing_off", reason="scrub_period = 0 s: corruption is detected only by reads")

    def status(self) -> ScrubStatus:
        """Return the status for a heartbeat. The server's last pass is that of the disk that is furthest behind."""
        found = {disk: scrubber.status() for disk, scrubber in self.scrubbers.items()}
        working = [(disk.chunk_count, status) for disk, status in found.items() if not disk.has_failed]
        weighted = [it for it in working if it[0]] or [(1, status) for _, status in working]
        return ScrubStatus(
            sum(status.verified_count for status in found.values()),
            sum(status.verified_size for status in found.values()),
            self._store.changes.corrupt_count,
            sum(count * status.lap_progress for count, status in weighted) / max(1, sum(it[0] for it in weighted)),
            min((status.last_lap_ms for _, status in weighted), default=0),
            max((status.overdue_s for count, status in working if count), default=0.0),
        )

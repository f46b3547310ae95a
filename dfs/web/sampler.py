"""One thread that samples the cluster for all browsers, and the history of its samples.

Client throughput counts the file data of all clients, including readahead, local reads and small files on the masters.
It omits further replicas, background work, copies and reads from a mount's cache. A transfer counts when its chunk is
complete, so slow uploads appear in bursts.
"""

import contextlib
import heapq
import itertools
import math
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import asdict

from dfs import paths
from dfs.admin.health_collector import Extra, observe
from dfs.admin.local.cluster import local_log_reasons
from dfs.client import DfsClient
from dfs.client.api.servers import room
from dfs.config import load_config
from dfs.documents import Json, df_json, file_json, quota_json, share_json
from dfs.errors import ConfigError, DfsError
from dfs.health.diagnosis import diagnose
from dfs.health.documents import status_json
from dfs.health.observation import BucketSetting
from dfs.net.messages import GetClusterStatusReply, GetStatisticsReply
from dfs.runtime.log import get_logger
from dfs.s3.setting_survey import survey_settings
from dfs.system.waits import Event
from dfs.web.errors import busy

WATCHED_PAUSE_S: Final = 1.0  # between samples while a browser shows them
HISTORY_STEP_S: Final = 5.0  # between the points of the history, and between samples while no browser is open
HISTORY_S: Final = 3600.0
PAUSE_FACTOR: Final = 40  # the pause is at least this many times the leader's time for one request, up to the step
FIRST_SAMPLE_WAIT_S: Final = 15.0
LEADER_CHANGE_MAX_S: Final = 12.0  # the age up to which a sample outlasts a leader change; the page warns at 15
REPORT_INTERVALS: Final = 3  # the heartbeat intervals in which running chunk servers report to a new leader
SPACE_AGE_MAX_S: Final = 10.0
BUCKETS_AGE_MAX_S: Final = 15.0
SPACE_ROWS_MAX: Final = 12  # of the largest directories, and of the fullest quotas
SPACE_SCAN_MAX: Final = 10_000  # entries of the root directory, and quotas, from which those are chosen

log = get_logger(__name__)


class ClusterSample(NamedTuple):
    document: Json  # the keys `status`, `df` and `findings`
    cluster: GetClusterStatusReply | None  # None if no leader answered
    term: int  # the highest Raft term that a master reported
    is_changing_leader: bool  # an election is possible, or the chunk servers may not have found its winner yet


class Reading(NamedTuple):
    """A sample with its times. `statistics` is None without a leader."""

    monotonic_s: float
    time_ms: int
    sample: ClusterSample
    statistics: GetStatisticsReply | None


def history_point(before: Reading | None, now: Reading) -> Json:
    """Return the values to chart. A value that is unknown is left out, which makes a gap."""
    point: Json = {"time_ms": now.time_ms}
    if (cluster := now.sample.cluster) is None:
        return point
    point |= {
        "stored_size": cluster.space.chunk_stored_size,
        "under_replicated": cluster.space.under_replicated_live,
        "repair_rate": cluster.healing.rate,
        "live_servers": sum(server.state in ("alive", "slow") for server in cluster.servers),
    }
    if before and before.statistics and now.statistics and before.sample.term == now.sample.term:  # the same leader
        elapsed_s = now.monotonic_s - before.monotonic_s
        if (old := before.statistics.traffic) and (new := now.statistics.traffic):
            point["read_rate"] = round((new.read_size - old.read_size) / elapsed_s, 1)
            point["write_rate"] = round((new.written_size - old.written_size) / elapsed_s, 1)
        count = now.statistics.request_count - before.statistics.request_count
        point["request_rate"] = round(count / elapsed_s, 2)
        if count:
            point["latency_ms"] = round(1000 * (now.statistics.request_s - before.statistics.request_s) / count, 3)
    return point


class Sampler:
    """Thread-safe. `client` holds the cluster secret and has a short timeout; the sampler closes it."""

    def __init__(self, client: DfsClient, config_path: Path | None) -> None:
        self._client, self._config_path = client, config_path
        self._config = None if config_path is None else load_config(config_path)
        self._latest: Reading | None = None
        self._charted: Reading | None = None
        self._history: deque[Json] = deque(maxlen=int(HISTORY_S / HISTORY_STEP_S))
        self._space: tuple[float, Json] | None = None
        self._buckets: Sequence[BucketSetting] = ()
        self._surveyed_s = self._watched_s = self._settled_s = -math.inf
        self._space_lock = threading.Lock()
        self._is_ready, self._is_watched, self._is_stopped = Event(), Event(), Event()
        self._thread = threading.Thread(target=self._run, name="dfs sampler", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._is_stopped.set()
        self._is_watched.set()
        self._thread.join()
        self._client.close()

    def cluster(self) -> Json:
        """Return the latest sample with its age."""
        self._watched_s = time.monotonic()
        self._is_watched.set()
        self._is_ready.wait(FIRST_SAMPLE_WAIT_S)
        if (latest := self._latest) is None:
            raise busy("the cluster has not been sampled yet")
        groups = None if latest.statistics is None else [asdict(group) for group in latest.statistics.groups]
        age_s = round(time.monotonic() - latest.monotonic_s, 3)
        return {**latest.sample.document, "durability": groups, "age_s": age_s}

    def history(self) -> Json:
        oldest_ms = (time.time() - HISTORY_S) * 1000
        return {"points": [point for point in self._history.copy() if point["time_ms"] >= oldest_ms]}

    def space(self) -> Json:
        """Return the largest entries of the root directory and the fullest quotas, sampled on demand."""
        with self._space_lock:
            if self._space is None or time.monotonic() - self._space[0] > SPACE_AGE_MAX_S:
                self._space = time.monotonic(), self._sample_space()
            return self._space[1]

    def _sample_space(self) -> Json:
        if self._latest and self._latest.sample.cluster and self._latest.sample.cluster.compaction.is_usage_stale:
            self._client.admin.survey_space()  # as `dfs df` does
        entries = [*self._client.list(paths.ROOT, limit=SPACE_SCAN_MAX)]
        largest = heapq.nlargest(SPACE_ROWS_MAX, entries, key=lambda entry: entry.stored_size)
        quotas = heapq.nlargest(
            SPACE_ROWS_MAX,
            itertools.islice(self._client.quotas.list(), SPACE_SCAN_MAX),
            key=lambda it: max(
                it.names and it.names_used / it.names, it.stored_size and it.stored_size_used / it.stored_size
            ),
        )
        return {
            "largest": [file_json(entry, paths.join(paths.ROOT, entry.path)) for entry in largest],
            "is_partial": len(entries) == SPACE_SCAN_MAX,
            "quotas": [quota_json(quota) for quota in quotas],
        }

    def _sample_cluster(self) -> ClusterSample:
        if self._config_path is not None:
            with contextlib.suppress(ConfigError):  # keep the last valid version while the file is being edited
                self._config = load_config(self._config_path)
        extras = Extra.REPORT | Extra.VERDICT | Extra.VERSIONING
        seen = observe(self._client, self._config, extras, log_reasons=local_log_reasons(self._config))
        if seen.cluster is not None:
            seen = replace(seen, bucket_settings=self._bucket_settings())
        status, live = status_json(diagnose(seen)), [server for server in seen.servers if server.state != "dead"]
        df = None if seen.cluster is None else df_json(seen.cluster, *room(live)) | share_json(seen.versioned)
        term = max((master.term for master in seen.masters), default=0)
        if seen.report is None:
            is_changing = len(seen.masters) > len(seen.unresponsive)
        else:
            is_changing = seen.report.leading_s < REPORT_INTERVALS * seen.report.rules.heartbeat_interval_s
        document = {"status": status, "df": df, "findings": status["findings"]}
        return ClusterSample(document, seen.cluster, term, is_changing)

    def forget_buckets(self) -> None:
        """Make the next sample survey the bucket settings again."""
        self._surveyed_s = -math.inf

    def _bucket_settings(self) -> Sequence[BucketSetting]:
        """The survey lists the roots of the gateways, so it is repeated only while a browser shows its findings."""
        if self._watched_s > self._surveyed_s + BUCKETS_AGE_MAX_S:
            self._surveyed_s = time.monotonic()
            with contextlib.suppress(DfsError):  # the leader has just failed, which the next sample shows
                self._buckets = survey_settings(self._client)
        return self._buckets

    def _run(self) -> None:
        while not self._is_stopped.is_set():
            self._is_watched.clear()
            try:
                pause_s = self.run_once()
            except Exception:  # a bug; the page shows the age of the last sample
                log.exception("sampling_failed")
                pause_s = HISTORY_STEP_S
            if not self._is_stopped.wait(pause_s):
                self._is_watched.wait(HISTORY_STEP_S - pause_s)

    def run_once(self) -> float:
        """Take a sample, and return the shortest pause before the next."""
        sample, statistics, cost_s = self._sample_cluster(), None, 0.0
        if sample.is_changing_leader and time.monotonic() - self._settled_s < LEADER_CHANGE_MAX_S:
            return WATCHED_PAUSE_S  # the sample would report healthy servers and their chunks as lost
        if sample.cluster is not None:
            with contextlib.suppress(DfsError):  # the leader has just failed, which the next sample shows
                began_s = time.monotonic()
                statistics = self._client.inspection.statistics()
                cost_s = time.monotonic() - began_s
        now = self._latest = Reading(time.monotonic(), int(time.time() * 1000), sample, statistics)
        if not sample.is_changing_leader:
            self._settled_s = now.monotonic_s
        self._is_ready.set()
        if self._charted is None or now.monotonic_s - self._charted.monotonic_s >= HISTORY_STEP_S:
            self._history.append(history_point(self._charted, now))
            self._charted = now
        return min(HISTORY_STEP_S, max(WATCHED_PAUSE_S, PAUSE_FACTOR * cost_s))

"""Count the Raft entries and the master calls of a workload, from the masters' metrics."""

import time
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection
from typing import Final, NamedTuple

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from bench.harness.figures import Cost
from dfs.net.metrics_port import PAGE_AGE_MAX_S
from dfs.testing.cluster import ClusterUnderTest
from tests.support.periodic_calls import PERIODIC

TIMEOUT_S: Final = 30.0


class Counters(NamedTuple):
    """The index of the last Raft entry, and the calls that all masters have answered, by message type."""

    entries: int
    calls: Counter[str]

    def since(self, before: Counters, operations: float) -> Cost:
        """Return the cost per operation of the work since `before`."""
        calls = {name: count / operations for name, count in (self.calls - before.calls).most_common()}
        return Cost((self.entries - before.entries) / operations, calls)


def scrape(address: str) -> list[Sample]:
    """Return the samples on a node's metrics page."""
    with closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    return [sample for family in text_string_to_metric_families(text) for sample in family.samples]


def read_counters(cluster: ClusterUnderTest) -> Counters:
    """Scrape all masters of a cluster that was created with `has_metrics`."""
    time.sleep(PAGE_AGE_MAX_S)  # until the masters no longer serve the cached page of the previous scrape
    entries, calls = 0, Counter[str]()
    for master in cluster.config.masters:
        for sample in scrape(master.metrics_address):
            if sample.name == "dfs_master_applied_index":
                entries = max(entries, int(sample.value))
            elif sample.name == "dfs_master_request_seconds_count" and sample.labels["message"] not in PERIODIC:
                calls[sample.labels["message"]] += int(sample.value)
    return Counters(entries, calls)

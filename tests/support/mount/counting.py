"""Counts the requests that a mount sends to the masters, so that the result is the same on a machine of any speed.

A mount sends additional requests after a gap in its change feed, and when a time limit of its caches expires.
"""

from collections import Counter
from pathlib import Path
from typing import Any, Final

import pytest

from dfs.client.write.upload import NO_CALL
from dfs.net import messages as m
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import MANUAL_FEED, Machine
from tests.support.periodic_calls import PERIODIC
from tests.support.swarm.patches import write_sitecustomize

UNCOUNTED: Final = PERIODIC | {"Allocate"}  # chunks are allocated in advance
FEED_TIMEOUT_S: Final = 30.0  # like that of the other calls
NEVER_S: Final = 3600.0
# The time limits on which the number of requests depends, with values that no test reaches.
TIME_LIMITS: Final = {
    "dfs.mount.feed.TIMEOUT_S": FEED_TIMEOUT_S,
    "dfs.master.files.recent_changes.SUBSCRIPTION_TIMEOUT_S": NEVER_S,
    "dfs.mount.cache.freshness.ANSWER_AGE_MAX_S": NEVER_S,
    "dfs.mount.cache.node.YOUNG_S": NEVER_S,
    "dfs.mount.handlers.names.LOOKUPS_WITHIN_S": 30.0,  # less than the machine's uptime, which a first lookup sees
    "dfs.mount.data.prefetch.AGE_MAX_S": NEVER_S,
    "dfs.mount.commit.file_commit.COMMIT_AFTER_S": NEVER_S,
    "dfs.mount.remote.delegation_policy.KEEP_S": NEVER_S,
    "dfs.mount.remote.lease.RENEW_S": NEVER_S,
    "dfs.mount.write_back.activity.WINDOW_S": NEVER_S,
    "dfs.mount.write_back.delegate.LEASE_FRACTION": 100,
    "dfs.mount.write_back.sender.RETURN_AFTER_S": NEVER_S,
    "dfs.mount.write_back.sender.WRITE_BACK_AFTER_S": NEVER_S,
}


def lift_time_limits_of_daemons(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Apply `TIME_LIMITS` to the processes that the test starts from now on. `directory` gets a Python module."""
    write_sitecustomize(directory, [(*name.rsplit(".", 1), "constant", value) for name, value in TIME_LIMITS.items()])
    monkeypatch.setenv("PYTHONPATH", str(directory))


class CountedMachine(Machine):
    """A mount without time limits, whose change feed advances only in `poll_feed`. `calls` counts by message type."""

    def __init__(self, cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, **options: Any) -> None:
        for name, value in TIME_LIMITS.items():
            monkeypatch.setattr(name, value)
        super().__init__(cluster, features=MANUAL_FEED, **options)
        self.poll_feed()
        self.calls = Counter[str]()
        tap = self.client.tap
        ask, change = tap.ask, tap.change

        def counted_ask(message: m.Message, *arguments: Any, **options: Any) -> Any:
            if (name := type(message).__name__) not in UNCOUNTED:
                self.calls[name] += 1
            return ask(message, *arguments, **options)

        def counted_change(build: Any, *arguments: Any) -> Any:
            self.calls[type(build(NO_CALL)).__name__] += 1
            return change(build, *arguments)

        tap.ask, tap.change = counted_ask, counted_change

    def poll_feed(self) -> None:
        """Take in the changes that other clients have completed."""
        self.filesystem._feed.poll()

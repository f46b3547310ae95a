"""Expiry passes with short days, beside a gateway. The product has no such option, because it would delete young data.

python -m tests.support.frontends.expiry CLUSTER_INI ROOT DAY_SECONDS
"""

import sys
import threading

from dfs.client import DfsClient
from dfs.runtime import log
from dfs.s3.context import Settings
from dfs.s3.expiry import Expiry
from dfs.s3.metrics import ExpiryCounters

CHECKS_PER_DAY = 8


def expire_at(node, root, now_ms, *, skip_trash=False):
    """Apply the lifecycle rules of the buckets in `root` as if the time were `now_ms`; return the counters."""
    counters = ExpiryCounters()
    Expiry(node, Settings(root, skip_trash), counters, now_ms=lambda: now_ms).run_once()
    return counters


def keep_expiring(node, root, day_s, stopped, *, skip_trash=False):
    """Apply the rules with days of `day_s` seconds until the event `stopped` is set; return the counters."""
    counters = ExpiryCounters()
    expiry = Expiry(node, Settings(root, skip_trash), counters, day_ms=round(day_s * 1000))
    while not stopped.wait(day_s / CHECKS_PER_DAY):
        expiry.run_once()
    return counters


if __name__ == "__main__":
    log.configure("s3", "expiry", "info", None)
    with DfsClient.connect(sys.argv[1]) as client:
        keep_expiring(client, sys.argv[2], float(sys.argv[3]), threading.Event())

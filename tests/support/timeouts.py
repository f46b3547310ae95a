"""The failure detection timeouts of this project's test clusters, as keys of cluster.ini."""

from __future__ import annotations

from typing import Final

# A node that stalls for less than two seconds causes no election and is not reported as late.
PATIENT: Final = {
    "heartbeat_interval": "1 s",
    "dead_after": "5 s",
    "repair_after": "8 s",
    "election_timeout_min": "2 s",
    "election_timeout_max": "3 s",
}
# For a test that waits for several elections, and tolerates one that it did not cause.
SHORT_ELECTIONS: Final = {"election_timeout_min": "500 ms", "election_timeout_max": "1 s"}

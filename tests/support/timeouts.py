"""The patient timeouts of this project's test clusters, as keys of cluster.ini.

With them, a node that stalls for less than two seconds causes no election and is not reported as late.
"""

from collections.abc import Mapping
from typing import Any, Final

from dfs.admin.local.ports import cluster_ini

PATIENT_HEARTBEATS: Final = {"heartbeat_interval": "1 s", "dead_after": "5 s", "repair_after": "8 s"}
PATIENT_ELECTIONS: Final = {"election_timeout_min": "2 s", "election_timeout_max": "3 s"}
# For a test that waits for several elections, and tolerates one that it did not cause.
SHORT_ELECTIONS: Final = {"election_timeout_min": "500 ms", "election_timeout_max": "1 s"}


def patient_cluster_ini(
    masters: int, chunk_servers: int, disks: int, settings: Mapping[str, str], *more: Any, **options: Any
) -> str:
    """Like `cluster_ini`, with patient defaults. A single master cannot be deposed, so it need not start later."""
    defaults = PATIENT_HEARTBEATS | (PATIENT_ELECTIONS if masters > 1 else {})
    return cluster_ini(masters, chunk_servers, disks, {**defaults, **settings}, *more, **options)

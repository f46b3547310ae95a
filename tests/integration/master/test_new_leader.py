"""A new cluster applies its configuration before it answers the first call."""

from __future__ import annotations

from pathlib import Path

import pytest

from dfs.net.security.auth import make_secret
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until

pytestmark = pytest.mark.timeout(120)


@pytest.mark.parametrize("masters", [1, 3])
def test_first_file_gets_the_configured_replication(tmp_path: Path, masters: int) -> None:
    cluster = ClusterUnderTest(tmp_path, masters=masters, chunk_servers=1, settings={"replication": "5"})
    make_secret(cluster.config.secret_file)
    try:
        for master in cluster.config.masters:
            cluster.start(master.name)
        with cluster.client(timeout_s=60) as client:
            # A client soon gives up if no master is listening. The first election is still to come when one is.
            wait_until(lambda: any(answer.status for answer in client.admin.masters()), WAIT_S, "a master is listening")
            assert client.touch("/first").replication == 5
    finally:
        cluster.close()

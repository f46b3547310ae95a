"""The error of a failed read names the real cause."""

import io
from pathlib import Path

import pytest

from dfs.client.rpc.connections import ChannelPool
from dfs.client.rpc.masters import Masters
from dfs.errors import DeadlineExceeded, DfsError
from dfs.net.messages import Stat, StatReply
from dfs.net.security.auth import ClusterKey
from dfs.runtime.clock import Deadline
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryCluster
from tests.support.waiting import wait_for_error

pytestmark = pytest.mark.long


@both_credentials
def test_chunk_server_timeout_does_not_blame_the_masters(tmp_path: Path) -> None:
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client, cluster.client(timeout_s=1) as impatient:
        client.put(io.BytesIO(b"data"), "/file")
        for server in cluster.chunk_servers:
            server.stop()
        addresses = [server.address for server in cluster.chunk_servers]
        error = wait_for_error(lambda: b"".join(impatient.read("/file")), DfsError, "cannot be read", *addresses)
        assert "the masters" not in str(error)


def test_expired_deadline_is_not_reported_as_unreachable_masters() -> None:
    pool = ChannelPool(ClusterKey.from_secret(b"0" * 64, "test"))
    with pytest.raises(DeadlineExceeded, match="timed out before contacting"):
        Masters("test", ("127.0.0.1:1",), pool).call(Stat("/"), StatReply, Deadline(0.0))
    pool.close()

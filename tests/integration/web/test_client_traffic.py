"""The leader's totals of client traffic, from which the dashboard charts the throughput."""

import random

import pytest

from dfs.client.rpc.connections import ReadRules
from dfs.net.parts import ClientTraffic
from dfs.testing.cluster import ClusterUnderTest, wait_until

pytestmark = pytest.mark.long

KIB = 1024
DATA = random.Random(0).randbytes(2048 * KIB)


def test_each_client_byte_counts_once_and_background_traffic_never(tmp_path):
    settings = {"heartbeat_interval": "100 ms", "fsync": "no"}
    with (
        ClusterUnderTest(tmp_path, masters=1, chunk_servers=3, settings=settings) as cluster,
        cluster.client(reads=ReadRules(local=False, hedged=False)) as client,
    ):
        cluster.wait_settled()
        totals = [0, 0]

        def counted(what, read=0, written=0):
            """An excess that arrives late fails the next call."""
            totals[:] = totals[0] + read, totals[1] + written
            wait_until(lambda: client.inspection.statistics().traffic == ClientTraffic(*totals), 30, what)

        sizes = {"/inline": KIB, "/fan-out": 40 * KIB, "/one-message": 200 * KIB, "/chain": len(DATA)}
        for path, size in sizes.items():
            client.put(DATA[:size], path, replication=2)
            counted(f"the write of {path} counts", written=size)
            client.read_file(path)
            counted(f"the read of {path} counts", read=size)

        client.set_replication("/chain", 3)
        wait_until(lambda: (3, 3) in [(it.wanted, it.live) for it in client.inspection.statistics().groups], 30, "copy")
        client.write_at("/chain", 64 * KIB, DATA[: 1536 * KIB])
        assert client.repack("/").size
        counted("repair and compaction do not count", written=1536 * KIB)

        with client.appender("/log") as appender:
            appender.append(b"record").result()
            assert next(client.follow("/log")) == b"record"
            counted("records count", read=6, written=6)

        for name in ("c1", "c2", "c3"):
            cluster.restart(name)
        client.put(DATA, "/restarted")
        counted("a restart neither loses nor repeats traffic", written=len(DATA))

        with cluster.client(reads=ReadRules(hedged=False)) as local:
            local.read_file("/restarted")
            counted("local reads count", read=len(DATA))
            local.read_file("/restarted")
        counted("a closing client reports its local reads", read=len(DATA))

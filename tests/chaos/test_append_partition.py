"""A chain head that is partitioned from the masters, but not from appenders, does not cause a split brain."""

import threading
from pathlib import Path

import pytest

from dfs.admin.chaos.records import Acknowledged, check_exactly_once, make_record
from dfs.client import DfsClient
from dfs.net.messages import Locate, LocateReply
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos.namespaces import Namespaces, is_permitted
from tests.support.credentials import client_with

pytestmark = [
    pytest.mark.long,
    pytest.mark.guarantee("Record append is exactly-once"),
    pytest.mark.timeout(240),
    pytest.mark.skipif(not is_permitted(), reason="network partitions require root and network namespaces"),
]
MASTERS, SERVERS = ("m1", "m2", "m3"), ("c1", "c2", "c3", "c4")
PATH = "/log"


class Writer:
    """A thread that appends records until stopped and collects the acknowledgements."""

    def __init__(self, client: DfsClient, number: int) -> None:
        self.acknowledged_records: list[Acknowledged] = []
        self.failure: Exception | None = None
        self._client, self._number = client, number
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            with self._client.appender(PATH) as appender:
                while not self._stop.is_set():
                    sequence = len(self.acknowledged_records) + 1
                    offset = appender.append(make_record(self._number, sequence, 200)).result(120)
                    self.acknowledged_records.append(Acknowledged(self._number, sequence, offset))
        except Exception as error:  # noqa: BLE001 - re-raised by `end`
            self.failure = error

    def end(self) -> list[Acknowledged]:
        self._stop.set()
        self._thread.join()
        if self.failure is not None:
            raise self.failure
        return self.acknowledged_records


def head_of_tail(client: DfsClient, other_than: bytes = b"") -> tuple[str, bytes]:
    """Wait for an open tail whose handle is not `other_than`; return its chain head and its handle."""
    found: list[tuple[str, bytes]] = []

    def is_open() -> bool:  # no tail is open between a seal and the next append
        reply = client._ask(Locate(PATH, takes_inline=True), LocateReply)
        found[:] = [(reply.servers[tail.chain[0]].name, tail.handle) for tail in reply.tail]
        return bool(found) and found[0][1] != other_than

    wait_until(is_open, 60, "another tail is open")
    return found[0]


def test_partitioned_chain_head_causes_no_split_brain(tmp_path: Path) -> None:
    names = (*MASTERS, *SERVERS)
    with (
        Namespaces(names) as network,
        ClusterUnderTest(
            tmp_path,
            settings={"encrypt": "yes"},  # keys are refused on a network with plaintext
            hosts={name: network.address(name) for name in names},
            launchers={name: network.launcher(name) for name in names},
        ) as cluster,
        cluster.client(timeout_s=60) as client,
        client_with("key", cluster, 60) as other,
    ):
        writers = [Writer(client, 1), Writer(other, 2)]
        wait_until(lambda: all(len(writer.acknowledged_records) > 20 for writer in writers), 60, "both append")
        head, handle = head_of_tail(client)
        for master in MASTERS:
            network.cut(master, head)
            network.cut(head, master)
        head_of_tail(client, other_than=handle)
        done = [len(writer.acknowledged_records) for writer in writers]
        wait_until(
            lambda: all(
                len(writer.acknowledged_records) > before + 20 for writer, before in zip(writers, done, strict=True)
            ),
            60,
            "both append to the next tail",
        )
        network.heal()
        acknowledged_records = [one for writer in writers for one in writer.end()]
        content = b"".join(client.read(PATH))
        assert len(check_exactly_once(content, acknowledged_records)) == len(acknowledged_records)

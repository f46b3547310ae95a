"""The guarantees hold when a majority of masters, all masters, their disks or the network between them fail."""

import io
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.admin.chaos.report import lines
from dfs.client import DfsClient
from dfs.client.rpc.connections import ChannelPool
from dfs.client.rpc.masters import Masters
from dfs.errors import DfsError, NoQuorum
from dfs.net.messages import MakeDirectory, Stat, StatReply
from dfs.net.parts import CallId
from dfs.net.security.auth import ClusterKey
from dfs.rules.ids import new_session_id
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos.faults import sequential_plan
from tests.support.chaos.namespaces import Namespaces, is_permitted
from tests.support.chaos.run import run_chaos
from tests.support.credentials import client_with, key_access

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
MASTERS, SERVERS = ("m1", "m2", "m3"), ("c1", "c2", "c3", "c4")
CHUNK_SIZE = 64 * 1024
LONG_TIMEOUT_S, SHORT_TIMEOUT_S = 60.0, 4.0
LATE_S = 60.0  # extra time for the planned faults and recovery on a busy machine


class Writer:
    """A thread that puts small files with an access key until stopped and records the outcome of each."""

    def __init__(self, cluster: ClusterUnderTest) -> None:
        self.stored: list[str] = []
        self.in_doubt: list[str] = []
        self.refused: list[str] = []
        self._cluster = cluster
        key_access(cluster)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        number = 0
        with client_with("key", self._cluster, SHORT_TIMEOUT_S) as client:
            while not self._stop.is_set():
                number += 1
                path = f"/written-{number}"
                try:
                    client.put(io.BytesIO(path.encode()), path)
                except DfsError as error:
                    (self.in_doubt if error.may_have_happened else self.refused).append(path)
                else:
                    self.stored.append(path)

    def end(self) -> None:
        self._stop.set()
        self._thread.join()

    def check(self, client: DfsClient) -> None:
        """Assert that acknowledged files exist, indeterminate ones are complete or absent, and rejected ones absent."""
        assert self.stored
        for path in self.stored:
            assert content(client, path) == path.encode()
        for path in self.in_doubt:
            assert not client.exists(path) or content(client, path) == path.encode()
        assert not [path for path in self.refused if client.exists(path)]


def content(client: DfsClient, path: str) -> bytes:
    return b"".join(client.read(path))


@pytest.mark.guarantee("Requests do not hang")
def test_quorum_loss_rejects_requests_and_loses_no_data(tmp_path: Path) -> None:
    big = os.urandom(20 * CHUNK_SIZE)
    with (
        ClusterUnderTest(tmp_path, chunk_size=CHUNK_SIZE) as cluster,
        cluster.client(timeout_s=LONG_TIMEOUT_S) as client,
    ):
        client.put(io.BytesIO(big), "/big")
        writer = Writer(cluster)
        wait_until(lambda: len(writer.stored) > 10, LONG_TIMEOUT_S, "files are being stored")
        pieces = client.read("/big")
        first = bytes(next(pieces))
        leader = cluster.leader()
        follower = next(name for name in MASTERS if name != leader)
        cluster.kill(leader)
        cluster.kill(follower)
        assert first + b"".join(pieces) == big, "a read in progress continues without the masters"
        with cluster.client(timeout_s=SHORT_TIMEOUT_S) as impatient:
            with pytest.raises(NoQuorum, match=r"2 of (the )?3") as refusal:
                impatient.stat("/big")
            assert not refusal.value.may_have_happened
            with pytest.raises(NoQuorum, match=r"2 of (the )?3") as refusal:
                impatient.put(io.BytesIO(b"x"), "/refused")
            assert not refusal.value.may_have_happened
        done = len(writer.stored)
        wait_until(lambda: len(writer.refused) > 0, LONG_TIMEOUT_S, "the writer is refused as well")
        assert len(writer.stored) == done, "nothing is acknowledged by a minority"
        cluster.start(follower)
        wait_until(lambda: len(writer.stored) > done + 10, LONG_TIMEOUT_S, "two of three masters store files again")
        writer.end()
        writer.check(client)
        assert not client.exists("/refused")
        assert content(client, "/big") == big


@pytest.mark.guarantee("Acknowledged writes are durable")
def test_killed_and_wiped_masters_rejoin_under_load(tmp_path: Path) -> None:
    masters = sequential_plan("kill-all-masters", "wipe-follower", "kill-all-masters", lasts_s=0.3, pause_s=0.7)
    report = run_chaos(4, 8, directory=tmp_path, plan=masters, late_s=LATE_S)
    text, done = "\n".join(lines(report)), report.verdict.calls
    assert report.outcome == "clean", text
    assert report.verdict.faults.keys() == {"kill-all-masters", "wipe-follower"}, text
    assert all(done.get(f"{name} done", 0) > 5 for name in ("touch", "move", "put", "read")), text


@pytest.fixture
def network() -> Iterator[Namespaces]:
    if not is_permitted():
        pytest.skip("network partitions require root, iproute2 and network namespaces")
    with Namespaces((*MASTERS, *SERVERS)) as made:
        yield made


class PinnedClient:
    """A client that sends a continuous stream of stat and mkdir requests to a single master."""

    def __init__(self, cluster: ClusterUnderTest, name: str) -> None:
        self.seen: list[tuple[float, int]] = []  # (time of the request, mtime in the reply)
        self.made: list[str] = []
        self.refused: list[str] = []
        self.refusals = 0
        self._address = cluster.config.master(name).address
        self._pool = ChannelPool(ClusterKey.load(cluster.access.secret_file, cluster.access.cluster))
        self._masters = Masters(cluster.access.cluster, (self._address,), self._pool)
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=work, daemon=True) for work in (self._inspect, self._make)]
        for thread in self._threads:
            thread.start()

    def _inspect(self) -> None:
        while not self._stop.wait(0.01):
            asked_s = time.monotonic()
            try:
                reply = self._masters.ask(self._address, Stat("/clock"), StatReply, Deadline.after(SHORT_TIMEOUT_S))
            except DfsError:
                self.refusals += 1
            else:
                self.seen.append((asked_s, reply.status.mtime_ms))

    def _make(self) -> None:
        while not self._stop.wait(0.05):
            path = f"/made-{len(self.made) + len(self.refused)}"
            message = MakeDirectory(CallId(new_session_id(), 1, 1), path)
            try:
                self._masters.ask(self._address, message, StatReply, Deadline.after(SHORT_TIMEOUT_S))
            except DfsError:
                self.refused.append(path)  # includes unknown outcomes, so the directory may exist
            else:
                self.made.append(path)

    def end(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        self._pool.close()


@pytest.mark.guarantee("Metadata is linearizable")
def test_partitioned_leader_serves_no_stale_read_and_loses_no_write(tmp_path: Path, network: Namespaces) -> None:
    """A client keeps querying the deposed leader, which must reject requests instead of serving stale state."""
    names = (*MASTERS, *SERVERS)
    with (
        ClusterUnderTest(
            tmp_path,
            hosts={name: network.address(name) for name in names},
            launchers={name: network.launcher(name) for name in names},
        ) as cluster,
        cluster.client(timeout_s=LONG_TIMEOUT_S) as client,
    ):
        client.touch("/clock", mtime_ms=1)
        old = cluster.leader()
        pinned = PinnedClient(cluster, old)
        acknowledged: list[tuple[float, int]] = []  # (time of the acknowledgement, mtime written)

        def tick(count: int) -> None:
            for _ in range(count):
                stamp = len(acknowledged) + 2
                client.touch("/clock", mtime_ms=stamp)
                acknowledged.append((time.monotonic(), stamp))

        tick(20)
        wait_until(lambda: len(pinned.seen) > 10 and len(pinned.made) > 2, LONG_TIMEOUT_S, "the leader answers")
        for other in MASTERS:
            if other != old:
                network.cut(old, other)
                network.cut(other, old)
        tick(50)  # the first write waits for the election
        refusals = pinned.refusals
        wait_until(lambda: pinned.refusals > refusals, LONG_TIMEOUT_S, "the old leader refuses to answer")
        assert cluster.leader() != old
        network.heal()
        tick(20)
        pinned.end()
        for asked_s, stamp in pinned.seen:
            newest = max((written for at_s, written in acknowledged if at_s <= asked_s), default=1)
            assert stamp >= newest, f"{stamp} was read when {newest} had been acknowledged"
        assert client.stat("/clock").mtime_ms == acknowledged[-1][1]
        present = {entry.path for entry in client.list("/")}
        assert {path[1:] for path in pinned.made} <= present, "what the old leader acknowledged is there"


def test_guarantees_hold_when_masters_restart_on_stale_disks(tmp_path: Path) -> None:
    masters = sequential_plan("restore-follower", "revive-follower", "kill-leader")
    report = run_chaos(4, 8, directory=tmp_path, plan=masters, late_s=LATE_S)
    assert report.outcome == "clean", "\n".join(lines(report))
    assert report.verdict.faults.keys() >= {"restore-follower", "revive-follower"}

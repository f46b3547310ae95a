"""No acknowledged write is lost when all daemons are repeatedly killed at the same time under load.

Set DFS_ROUNDS to change the number of rounds.
"""

import functools
import hashlib
import io
import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from dfs.admin.chaos.records import Acknowledged, check_exactly_once, make_record
from dfs.client import DfsClient
from dfs.errors import DfsError, NotFound
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.credentials import CREDENTIALS, both_clients, client_with, key_access

ROUNDS = int(os.environ.get("DFS_ROUNDS", "3"))
pytestmark = [
    pytest.mark.long,
    pytest.mark.guarantee("Acknowledged writes are durable"),
    pytest.mark.timeout(120 + 30 * ROUNDS),
]
CALL_TIMEOUT_S = 60.0  # long enough to retry across a restart, so that no call has an unknown outcome


class Writers:
    """Clients that put, delete and append on separate paths and record what was acknowledged."""

    def __init__(self, cluster: ClusterUnderTest) -> None:
        self.crash: Exception | None = None
        self.acknowledged = 0
        self.files: dict[str, bytes | None] = {}  # content digest, or None if deleted
        self.acknowledged_records: list[Acknowledged] = []
        self._cluster = cluster
        self._stop = threading.Event()
        key_access(cluster)
        works = (self._put_and_delete, self._put_and_delete, self._append, self._append)  # with each credential
        self._threads = [threading.Thread(target=self._run, args=item, daemon=True) for item in enumerate(works)]
        for thread in self._threads:
            thread.start()

    def is_past(self, count: int) -> bool:
        """Return whether more than `count` calls were acknowledged or a client has failed."""
        return self.acknowledged > count or self.crash is not None

    def end(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        if self.crash is not None:
            raise self.crash

    def _run(self, number: int, work: Callable[[DfsClient, int, int], None]) -> None:
        turn = 0
        try:
            with client_with(CREDENTIALS[number % 2], self._cluster, CALL_TIMEOUT_S) as client:
                client._masters._unreachable_grace_s = CALL_TIMEOUT_S  # a busy machine starts daemons slowly
                while not self._stop.is_set():
                    turn += 1
                    work(client, number, turn)
        except Exception as error:  # noqa: BLE001 - re-raised by `end`
            self.crash = error

    def _put_and_delete(self, client: DfsClient, number: int, turn: int) -> None:
        path = f"/file {number} {turn}"
        content = os.urandom(1 + turn * 7919 % 300_000)
        self._record(path, client, content)
        gone = f"/file {number} {turn - 1}"
        if turn % 3 == 0 and gone in self.files:  # its put may have failed
            client.delete(gone, skip_trash=True)
            self.files[gone] = None
            self.acknowledged += 1

    def _record(self, path: str, client: DfsClient, content: bytes) -> None:
        try:
            client.put(io.BytesIO(content), path)
        except DfsError:  # a put may fail if its chunk servers die during the transfer
            return
        self.files[path] = hashlib.sha256(content).digest()
        self.acknowledged += 1

    def _append(self, client: DfsClient, number: int, turn: int) -> None:
        writer = 2 * turn + number % 2
        with client.appender("/log") as appender:
            for sequence in (1, 2, 3, 4):
                offset = appender.append(make_record(writer, sequence, 200)).result()
                self.acknowledged_records.append(Acknowledged(writer, sequence, offset))
                self.acknowledged += 1


def check_nothing_lost(client: DfsClient, writers: Writers) -> None:
    for path, digest in writers.files.items():
        try:
            found = hashlib.sha256(b"".join(client.read(path))).digest()
        except NotFound:
            found = None
        assert found == digest, f"{path} was lost, changed or resurrected"
    check_exactly_once(b"".join(client.read("/log")), writers.acknowledged_records)


def has_ended(cluster: ClusterUnderTest, name: str) -> bool:
    return name not in cluster.local.pids()


def test_killing_all_daemons_loses_no_acknowledged_write(tmp_path: Path) -> None:
    with ClusterUnderTest(tmp_path) as cluster:
        writers = Writers(cluster)
        for turn in range(ROUNDS):
            enough = writers.acknowledged + 20
            wait_until(functools.partial(writers.is_past, enough), 120, "clients work")
            pids = cluster.local.pids()
            for pid in pids.values():  # kill all before any of them can react
                os.kill(pid, signal.SIGKILL)
            for name in pids:
                wait_until(functools.partial(has_ended, cluster, name), 60, f"{name} has ended")
                cluster.start(name)
            cluster.wait_healthy()
            assert writers.crash is None, f"round {turn + 1}: {writers.crash!r}"
        writers.end()
        with both_clients(cluster, 60) as clients:
            for client in clients.values():
                check_nothing_lost(client, writers)
        assert len(writers.acknowledged_records) > 4

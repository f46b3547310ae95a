"""Run appender processes that log every acknowledgement while appenders and daemons are killed.

A killed appender is restarted with the same identity and resumes. dfs.admin.chaos.records checks the final file.
"""

import argparse
import contextlib
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import TextIO

from dfs.admin.chaos.records import Acknowledged, check_exactly_once, make_record
from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from dfs.errors import DfsError
from dfs.net.messages import Locate, LocateReply
from dfs.testing.cluster import ClusterUnderTest

PATH = "/log"
SIZE_MIN, SIZE_MAX = 100, 64 * 1024
OUTSTANDING_MAX = 64  # unacknowledged records per appender
APPENDER_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class ChaosPlan:
    """The amount of data to append and the interval between kills."""

    appenders: int
    records: int  # per appender
    seed: int
    kill_every_s: float
    size_max: int = SIZE_MAX

    def size(self, appender: int, sequence: int) -> int:
        """Return the size of a record: usually small, occasionally large."""
        rng = random.Random(self.seed << 40 | appender << 24 | sequence)
        return rng.randrange(SIZE_MIN, self.size_max if rng.random() < 0.1 else SIZE_MIN * 5)


# --- the appender process


def run_appender(config: Path, number: int, plan: ChaosPlan, journal: Path) -> None:
    """Append one appender's records, resuming after those of an earlier process that was killed.

    Each acknowledgement is written to `journal` as a line `sequence offset` before the next one is awaited.
    """
    identity = number.to_bytes(16, "big")
    access = ClusterAccess.from_config(load_config(config))
    with DfsClient(access, timeout_s=APPENDER_TIMEOUT_S) as client, journal.open("a", encoding="ascii") as acks:
        appender = client.appender(PATH, identity=identity)
        waiting = []
        for sequence in range(appender.last_sequence + 1, plan.records + 1):
            waiting.append((sequence, appender.append(make_record(number, sequence, plan.size(number, sequence)))))
            if len(waiting) >= OUTSTANDING_MAX:
                _record(acks, *waiting.pop(0))
        for item in waiting:
            _record(acks, *item)
        appender.flush()


def _record(acks: TextIO, sequence: int, outcome: Future[int]) -> None:
    acks.write(f"{sequence} {outcome.result()}\n")
    acks.flush()


def read_journal(path: Path, number: int) -> list[Acknowledged]:
    """Return the acknowledgements that an appender logged, ignoring a last line torn by a kill."""
    if not path.exists():
        return []
    lines = path.read_text(encoding="ascii").split("\n")[:-1]
    return [Acknowledged(number, *map(int, line.split())) for line in lines]


# --- the controller


class AppendChaos:
    """A run that starts the appenders and repeatedly kills them, the leader and the tail's chunk servers."""

    def __init__(self, cluster: ClusterUnderTest, plan: ChaosPlan, directory: Path) -> None:
        self.kills: list[str] = []
        self._cluster = cluster
        self._plan = plan
        self._directory = directory
        self._rng = random.Random(plan.seed)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._failures: list[str] = []

    def run(self, wait_s: float) -> list[str]:
        """Run until all records are appended, restore the cluster to health, and return the failures."""
        for number in range(1, self._plan.appenders + 1):
            self._start(number)
        until_s = time.monotonic() + wait_s
        spare_from_s = until_s - wait_s / 2  # stop killing at half time, so that a busy machine can finish
        victims = self._victims()
        try:
            while self._processes and time.monotonic() < until_s:
                time.sleep(self._plan.kill_every_s)  # paces the kills
                self._reap()
                if self._processes and time.monotonic() < spare_from_s:
                    self._kill(next(victims))
        finally:
            for process in self._processes.values():
                process.kill()
                process.communicate()
        self._failures += [f"appender {number} did not finish" for number in self._processes]
        for name in self._cluster.names():
            if name not in self._cluster.local.pids():
                self._cluster.start(name)
        self._cluster.wait_healthy()
        return self._failures

    def _victims(self) -> Iterator[str]:
        while True:
            kinds = ["head", "middle", "last", "leader", "appender"]
            self._rng.shuffle(kinds)
            yield from kinds

    def _start(self, number: int) -> None:
        plan = self._plan
        command = [sys.executable, "-m", "tests.support.chaos.appenders", "--appender", str(number)]
        command += ["--config", str(self._cluster.config_path), "--journal", str(self._journal(number))]
        command += ["--records", str(plan.records), "--seed", str(plan.seed), "--size-max", str(plan.size_max)]
        self._processes[number] = subprocess.Popen(command, stderr=subprocess.PIPE)

    def _journal(self, number: int) -> Path:
        return self._directory / f"acks-{number}"

    def _reap(self) -> None:
        for number, process in list(self._processes.items()):
            if process.poll() is None:
                continue
            del self._processes[number]
            _, errors = process.communicate()
            if process.returncode < 0:
                self._start(number)  # it was killed; resume it
            elif process.returncode:
                self._failures.append(f"appender {number}: {errors.decode()[-600:]}")

    def _kill(self, kind: str) -> None:
        if kind == "appender":
            number = self._rng.choice(list(self._processes))
            self._processes[number].kill()
            self.kills.append(f"appender {number}")
            return
        name = self._cluster.leader() if kind == "leader" else self._chain_server(kind)
        if name is None:
            return
        self.kills.append(f"{kind} {name}")
        with contextlib.suppress(DfsError):
            self._cluster.kill(name)
        self._cluster.start(name)

    def _chain_server(self, kind: str) -> str | None:
        """Return the head, middle or last server in the replication chain of the open tail."""
        with self._cluster.client(timeout_s=5) as client, contextlib.suppress(DfsError):
            reply = locate(client, PATH)
            if reply.tail:
                chain = reply.tail[0].chain
                index = {"head": 0, "middle": len(chain) // 2, "last": len(chain) - 1}[kind]
                return reply.servers[chain[index]].name
        return None

    def judge(self) -> int:
        """Check the append guarantees before and after sealing the file; return the number of records."""
        acknowledged = [
            one for number in range(1, self._plan.appenders + 1) for one in read_journal(self._journal(number), number)
        ]
        with self._cluster.client() as client:
            growing = b"".join(client.read(PATH))
            found = check_exactly_once(growing, acknowledged)
            client.rename(PATH, PATH + ".done")  # seals
            content = b"".join(client.read(PATH + ".done"))
            assert content == growing, "sealing changed the content"
            check_replicas_alike(self._cluster, client)
        expected = dict.fromkeys(range(1, self._plan.appenders + 1), self._plan.records)
        actual = {number: sum(one.appender == number for one in found) for number in expected}
        assert actual == expected, f"records in the file by appender: {actual}"
        return len(found)


def locate(client: DfsClient, path: str) -> LocateReply:
    """Send a Locate request for a file to the leader."""
    return client._ask(Locate(path, takes_inline=True), LocateReply)


def check_replicas_alike(cluster: ClusterUnderTest, client: DfsClient) -> None:
    """Raise AssertionError unless all registered replicas of each chunk of the file are identical."""
    reply = locate(client, PATH + ".done")
    names = {server.server_id: server.name for server in reply.servers}
    assert not reply.has_more, "the file has more than one page of extents; extend this check"
    for extent in reply.extents:
        files = set()
        for index in extent.replicas:
            name = names[reply.servers[index].server_id]
            files |= {replica.data() for replica in cluster.replicas(name) if replica.handle == extent.handle}
        assert len(files) == 1, f"replicas of {extent.handle.hex()} differ: {len(files)} contents"


def main() -> None:
    """Run one appender process."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--appender", type=int, required=True)
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--journal", type=Path, required=True)
    parser.add_argument("--records", type=int, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--size-max", type=int, default=SIZE_MAX)
    given = parser.parse_args()
    plan = ChaosPlan(0, given.records, given.seed, 0.0, given.size_max)
    run_appender(given.config, given.appender, plan, given.journal)


if __name__ == "__main__":
    main()

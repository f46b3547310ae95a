"""Kill each server of a chain, and appenders, in the middle of a push and of a forwarded batch.

    python -m tests.support.chaos.forwarding --minutes 20

The victims kill themselves with SIGKILL at crash points, so each counted kill happened while data was being forwarded.
Each round uses a new cluster, fires every crash point once, and then checks the file.
"""

import argparse
import contextlib
import itertools
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from dfs.admin.chaos.records import Acknowledged, check_exactly_once, check_order, make_record
from dfs.chunk.tails.log import TailFile
from dfs.chunk.tails.open_tail import OpenTail
from dfs.chunk.tails.pushes import PUSH_SIZE_MIN
from dfs.chunk.tails.service import TailService
from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from dfs.net.blocking.channel import Channel
from dfs.net.messages import AppendRecords
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.chaos import sabotage
from tests.support.chaos.appenders import PATH, check_replicas_alike
from tests.support.chaos.wrapping import run_dfs, wrapped

MODULE = "tests.support.chaos.forwarding"
ROLES = ("head", "middle", "last")
# In a push, half of the data has arrived. In a batch that refers to a push, the data is written and the batch has been
# forwarded; in a synced batch, it is also in the journal. An appender has sent half of its request, or all of it.
POINTS = (
    *(f"{role} in a {step}" for role in ROLES for step in ("push", "batch", "synced batch")),
    "appender in a push",
    "appender in a batch",
)
SERVERS, APPENDERS = ("c1", "c2", "c3", "c4"), (1, 2, 3)
CHUNK_SIZE = 4 * 1024 * 1024
SIZES = (100, 5000, PUSH_SIZE_MIN - 1, PUSH_SIZE_MIN, 3 * PUSH_SIZE_MIN + 1)
THINK_S = 0.05  # between the records of an appender; limits the size of the file


def _fires(directory: Path, point: str) -> bool:
    """Disarm a crash point. Only one process succeeds, and it must then die."""
    with contextlib.suppress(FileNotFoundError):
        (directory / point).unlink()
        return True
    return False


def _die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def _role(tail: OpenTail) -> str:
    return "head" if tail.is_head else "middle" if tail.route.chain else "last"


def run_server(directory: Path) -> None:
    """Run `dfs` with the crash points of a chunk server."""
    receive, store, append = TailService._receive, OpenTail._store, TailFile.append

    def receiving(service: TailService, channel: Channel, received: Any, groups: Any, push: Any = None) -> Any:
        tail = service._open.get(received.message.handle)
        is_pushed = push is not None and tail is not None and (push._channel is not None or _role(tail) == "last")
        if is_pushed and _fires(directory, f"{_role(tail)} in a push"):
            try:
                half = memoryview(bytearray(received.payload_size // 2))
                push.relay(channel, half, channel.payload_timeout(received, WAIT_S))
            finally:
                _die()
        return receive(service, channel, received, groups, push)

    def storing(tail: OpenTail, message: Any, *given: Any, **named: Any) -> bool:
        tail.file.role = _role(tail) if message.pushes else "none"
        return store(tail, message, *given, **named)

    def appending(file: Any, item: Any) -> None:
        if _fires(directory, f"{file.role} in a batch"):
            _die()
        append(file, item)
        if _fires(directory, f"{file.role} in a synced batch"):
            _die()

    TailService._receive, OpenTail._store, TailFile.append = receiving, storing, appending
    with sabotage.without(sabotage.LOCAL_PUSHES):
        run_dfs()


def run_appender(directory: Path, config: Path, number: int) -> None:
    """Append until the file `stop` exists, after the records of a killed predecessor. Log each acknowledgement."""
    send = Channel.send

    def sending(channel: Channel, message: Any, deadline: Any, **named: Any) -> None:
        data = named.get("payload") or b""
        is_large = isinstance(message, AppendRecords) and len(data) > 2 * PUSH_SIZE_MIN
        if is_large and _fires(directory, "appender in a push"):
            try:
                send(channel, message, deadline, payload_size=len(data))
                channel.send_bytes(data[: len(data) // 2], deadline)
            finally:
                _die()
        send(channel, message, deadline, **named)
        if is_large and _fires(directory, "appender in a batch"):
            _die()

    Channel.send = sending
    access = ClusterAccess.from_config(load_config(config))
    with DfsClient(access, timeout_s=WAIT_S) as client, (directory / f"acks-{number}").open("a", buffering=1) as acks:
        appender = client.appender(PATH, identity=number.to_bytes(16, "big"))
        for sequence in itertools.count(appender.last_sequence + 1):
            record = make_record(number, sequence, random.Random(number << 32 | sequence).choice(SIZES))
            sent_s, offset = time.monotonic(), appender.append(record).result()
            acks.write(f"{sequence} {offset} {sent_s} {time.monotonic()}\n")
            if (directory / "stop").exists():
                return
            time.sleep(THINK_S)


class Round:
    """The appenders of one cluster."""

    def __init__(self, cluster: ClusterUnderTest, directory: Path) -> None:
        self._cluster, self._directory = cluster, directory
        self._appenders = {number: self._start(number) for number in APPENDERS}

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        config = self._cluster.config_path
        return subprocess.Popen([sys.executable, "-m", MODULE, "appender", self._directory, config, str(number)])

    def _ended(self) -> list[int]:
        return [number for number, process in self._appenders.items() if process.poll() is not None]

    def _acknowledgements(self, number: int) -> list[list[str]]:
        path = self._directory / f"acks-{number}"
        return [line.split() for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def kill_at(self, point: str) -> None:
        """Arm a crash point, restart its victim, and wait until every appender makes progress."""
        (self._directory / point).touch()
        wait_until(lambda: bool(self._ended() or self._cluster.local.died()), WAIT_S, f"a kill of the {point}")
        assert not (self._directory / point).exists(), "a process ended before it reached the crash point"
        for name in self._cluster.local.died():
            self._cluster.start(name)
        for number in self._ended():
            assert self._appenders[number].returncode == -signal.SIGKILL, f"appender {number} failed"
            self._appenders[number] = self._start(number)
        self._cluster.wait_healthy()
        before = {number: len(self._acknowledgements(number)) for number in APPENDERS}
        wait_until(
            lambda: all(len(self._acknowledgements(number)) > count for number, count in before.items()),
            WAIT_S,
            f"all appenders continue after a kill of the {point}",
        )

    def check(self) -> int:
        """Stop the appenders and check the file, before and after it is sealed. Return the number of records."""
        (self._directory / "stop").touch()
        assert [process.wait(WAIT_S) for process in self._appenders.values()] == [0] * len(APPENDERS)
        lines = [(number, *line) for number in APPENDERS for line in self._acknowledgements(number)]
        check_order((int(offset), float(sent), float(acknowledged)) for *_, offset, sent, acknowledged in lines)
        with self._cluster.client() as client:
            content = b"".join(client.read(PATH))
            found = check_exactly_once(content, [Acknowledged(*map(int, line[:3])) for line in lines])
            client.rename(PATH, PATH + ".done")  # seals
            assert b"".join(client.read(PATH + ".done")) == content, "sealing changed the content"
            check_replicas_alike(self._cluster, client)
        return len(found)

    def close(self) -> None:
        for process in self._appenders.values():
            process.kill()
            process.wait()


def run_round(directory: Path, points: Iterable[str]) -> int:
    """Fire these crash points in a new cluster, and return the number of records. Raise if a guarantee is violated."""
    launchers = dict.fromkeys(SERVERS, wrapped(MODULE, "server", str(directory)))
    with (
        ClusterUnderTest(directory, masters=1, chunk_size=CHUNK_SIZE, launchers=launchers) as cluster,
        contextlib.closing(Round(cluster, directory)) as appenders,
    ):
        for point in points:
            appenders.kill_at(point)
        return appenders.check()


def main() -> None:
    """Run rounds until the time is up, and print how often each crash point has killed a process."""
    parser = argparse.ArgumentParser(prog=f"python -m {MODULE}", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="determines the order of the kills")
    parser.add_argument("--minutes", type=float, default=0.0, help="keep running further rounds for this long")
    given = parser.parse_args()
    end_s, kills = time.monotonic() + 60 * given.minutes, Counter[str]()
    for seed in itertools.count(given.seed):
        points = random.Random(seed).sample(POINTS, len(POINTS))
        with tempfile.TemporaryDirectory(prefix="dfs-chaos-") as directory:
            count = run_round(Path(directory), points)
        kills.update(points)
        print(f"seed {seed}: {len(points)} kills, {count} records exactly once and in order", flush=True)
        if time.monotonic() >= end_s:
            break
    print(*(f"{kills[point]:5} kills of the {point}" for point in POINTS), sep="\n")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["server", directory, *_]:
            run_server(Path(directory))
        case ["appender", directory, config, number]:
            run_appender(Path(directory), Path(config), int(number))
        case _:
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # unwind the stack, so that the cluster is stopped
            main()

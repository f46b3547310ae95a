"""Measure one writer on a real cluster of three masters, in turns alone and beside many idle mounts.

The writer creates directories one at a time. A second process simulates the mounts: each has its own connection, and
polls the change feed as the daemon does. It watches the root and a tree that the writer does not change. The figures
are medians of the rounds.

Result of 7 rounds: beside 200 mounts, the writer keeps 0.86 of its rate, or 0.40 if the mounts have no watch.
"""

import argparse
import heapq
import json
import multiprocessing
import os
import selectors
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final, NamedTuple

from bench.harness.machine import noise_checked
from bench.harness.signals import exit_on_signals
from dfs.client import ClusterAccess, DfsClient
from dfs.errors import DfsError
from dfs.mount.feed import UNRELATED_PAUSE_S, WAIT_MS
from dfs.net import messages as m
from dfs.net.blocking.channel import Channel, expect
from dfs.net.messages.changes import coarsened
from dfs.rules.ids import new_session_id
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import ClusterUnderTest

TIMEOUT_S: Final = 60.0
CASES: Final = {"alone": None, "idle_mounts": True, "idle_mounts_without_watches": False}  # whether they have watches


class Mounts(NamedTuple):
    """The simulated mounts. Without `inodes`, they have no watches."""

    access: ClusterAccess
    leader: str
    mount_count: int
    inodes: tuple[int, ...]


class Mount:
    """One simulated mount."""

    def __init__(self, mounts: Mounts) -> None:
        deadline, self._session = Deadline.after(TIMEOUT_S), new_session_id()
        self.channel = Channel.connect(mounts.leader, mounts.access.load_key(), deadline)
        self._reply = expect(self.channel.call(m.FollowChanges(0, 0, self._session, 0), deadline), m.FollowChangesReply)
        if mounts.inodes:
            ranges, shift = coarsened(set(mounts.inodes))
            watch = m.WatchInodes(self._reply.feed, 0, self._session, 0, tuple(ranges), shift, True)
            self._reply = expect(self.channel.call(watch, deadline), m.FollowChangesReply)

    def poll(self) -> None:
        message = m.FollowChanges(self._reply.feed, self._reply.last, self._session, WAIT_MS, self._reply.watch)
        self.channel.send(message, Deadline.after(TIMEOUT_S), request_id=1)

    def receive(self) -> float:
        """Take the reply to a poll, and return the pause before the next one."""
        self._reply = expect(self.channel.receive(Deadline.after(TIMEOUT_S)).message, m.FollowChangesReply)
        return UNRELATED_PAUSE_S if self._reply.inodes else 0.0


def simulate(mounts: Mounts, parent: Connection) -> None:
    """Tell the parent when the mounts start to poll, and run until it answers. Then confirm that none has failed.

    One thread serves all mounts, because real ones would not take CPU time from the cluster's machine.
    """
    running, selector = [Mount(mounts) for _ in range(mounts.mount_count)], selectors.DefaultSelector()
    selector.register(parent, selectors.EVENT_READ)
    for index, mount in enumerate(running):
        selector.register(mount.channel, selectors.EVENT_READ, index)
    due = [(time.monotonic() + WAIT_MS / 1000 * index / len(running), index) for index in range(len(running))]
    parent.send(None)
    while True:
        for key, _ in selector.select(due[0][0] - time.monotonic() if due else None):
            if key.fileobj is parent:
                parent.send(parent.recv())
                return
            heapq.heappush(due, (time.monotonic() + running[key.data].receive(), key.data))
        while due and due[0][0] <= time.monotonic():
            running[heapq.heappop(due)[1]].poll()


@contextmanager
def polling(mounts: Mounts) -> Iterator[None]:
    child, other_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=simulate, args=(mounts, other_end))
    process.start()
    other_end.close()
    try:
        child.recv()
        time.sleep(WAIT_MS / 1000)  # until all mounts poll
        yield
        child.send(None)
        child.recv()
    finally:
        process.kill()
        process.join()
        child.close()


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def write(client: DfsClient, directory: str, leader_pid: int, duration_s: float) -> dict[str, float]:
    client.make_directory(directory)
    count, begun_s, begun_cpu_s = 0, time.monotonic(), cpu_s(leader_pid)
    while not count or time.monotonic() - begun_s < duration_s:
        client.make_directory(f"{directory}/{count}")
        count += 1
    return {
        "mkdir_per_s": count / (time.monotonic() - begun_s),
        "leader_cpu_per_mkdir_us": 1e6 * (cpu_s(leader_pid) - begun_cpu_s) / count,
    }


def measure(directory: Path, given: argparse.Namespace) -> dict[str, dict[str, float]]:
    rounds: dict[str, list[dict[str, float]]] = {name: [] for name in CASES}
    with ClusterUnderTest(directory, chunk_servers=3) as cluster, cluster.client(timeout_s=TIMEOUT_S) as client:
        cluster.wait_settled()
        cached = ["/cached", *(f"/cached/{number}" for number in range(given.inodes))]
        for path in ("/written", *cached):
            client.make_directory(path)
        inodes, leader = tuple(client.stat(path).inode for path in ("/", *cached)), cluster.leader()
        address = next(master.address for master in cluster.config.masters if master.name == leader)
        for number in range(given.rounds):
            for name, has_watches in CASES.items():
                mounts = Mounts(cluster.access, address, given.mounts, inodes if has_watches else ())
                with nullcontext() if has_watches is None else polling(mounts):
                    figures = write(client, f"/written/{name}-{number}", cluster.local.pids()[leader], given.seconds)
                rounds[name].append(figures)
                figures["relative_speed"] = figures["mkdir_per_s"] / rounds["alone"][-1]["mkdir_per_s"]
    return {
        name: {figure: round(statistics.median(one[figure] for one in found), 2) for figure in found[0]}
        for name, found in rounds.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale idle_mounts", description=__doc__)
    parser.add_argument("--mounts", type=int, default=200, help="number of idle mounts (default: 200)")
    parser.add_argument("--inodes", type=int, default=1000, help="inodes that each mount caches (default: 1000)")
    parser.add_argument("--rounds", type=int, default=7, help="turns of each case (default: 7)")
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of one turn (default: 2)")
    given = parser.parse_args()
    if min(given.mounts, given.inodes, given.rounds, given.seconds) <= 0:
        parser.error("all values must be positive")
    exit_on_signals()
    try:
        with tempfile.TemporaryDirectory(prefix="dfs-bench-") as directory:
            figures = measure(Path(directory), given)
    except (DfsError, OSError, EOFError) as error:
        sys.exit(f"FAILED: {error!r}")
    print(json.dumps(figures, indent=2))


if __name__ == "__main__":
    with noise_checked("idle_mounts"):
        main()

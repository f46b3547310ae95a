"""Single calls from one or many clients: small files, metadata operations and random reads.

They run on the cluster, the local disk and a peer. Each client has its own directory and uses the entries that earlier
workloads of the same round created there. The local disk is faster, so it runs for a third of the time.
"""

import os
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from bench.demo import write_random
from bench.harness.aims import PEER
from bench.harness.clients import ONCE, Limit, Step, rate, run_clients
from bench.harness.figures import Key
from bench.harness.rounds import Measure, Site
from bench.harness.targets import Endpoint, Target, clients_of

KIB = 1024
LARGE_SHARE = 4  # the file for random reads is this many times smaller than the large file
LOCAL_SHARE = 3
LOCAL = "local"
UNIT = "calls"


@dataclass(frozen=True, slots=True)
class Work:
    """An operation to repeat.

    `ready(target, client's directory, number of usable entries)` returns the step. `makes` is the name prefix of the
    entries that it creates, one per step, and `uses` the prefix of those it needs. With `takes`, a step consumes one.
    """

    workload: str
    ready: Callable[[Target, str, int], Step]
    makes: str = ""
    uses: str = ""
    takes: bool = False


def small_files() -> list[Work]:
    """Return workloads that create and read small files."""
    small, medium = os.urandom(4 * KIB), os.urandom(100 * KIB)
    return [
        Work("create 4 KiB", lambda target, own, _: lambda n: target.put(f"{own}/s{n}", small), makes="s"),
        Work("read 4 KiB", lambda target, own, count: lambda n: target.get(f"{own}/s{n % count}"), uses="s"),
        Work("create 100 KiB", lambda target, own, _: lambda n: target.put(f"{own}/m{n}", medium), makes="m"),
        Work("read 100 KiB", lambda target, own, count: lambda n: target.get(f"{own}/m{n % count}"), uses="m"),
    ]


def names(listed: int) -> list[Work]:
    """Return the metadata operations, which involve only the masters."""
    return [
        Work("mkdir", lambda target, own, _: lambda n: target.mkdir(f"{own}/d{n}"), makes="d"),
        Work("touch", lambda target, own, _: lambda n: target.touch(f"{own}/t{n}"), makes="t"),
        Work("stat", lambda target, own, count: lambda n: target.stat(f"{own}/t{n % count}"), uses="t"),
        Work(
            "rename",
            lambda target, own, _: lambda n: target.rename(f"{own}/d{n}", f"{own}/r{n}"),
            uses="d",
            takes=True,
        ),
        Work("rm", lambda target, own, _: lambda n: target.remove(f"{own}/t{n}"), uses="t", takes=True),
        Work(f"list {listed:,} entries", lambda target, _, __: lambda _: target.count("/listed")),
    ]


def random_reads(size: int) -> list[Work]:
    """Return a workload of random 4 KiB reads from one open file."""
    blocks = size // (4 * KIB)

    def ready(target: Target, _: str, __: int) -> Step:
        read_at = target.opened("/large")
        return lambda _: read_at(random.randrange(blocks) * 4 * KIB, 4 * KIB)

    return [Work("4 KiB at random", ready)]


class CallBenchmarks:
    """Builds the measurements for a set of targets and tracks how many entries each client created in this round."""

    def __init__(self, targets: Sequence[Endpoint], site: Site) -> None:
        self._targets = targets
        self._sizes = site.sizes
        self._made: dict[tuple[str, str, int], int] = {}

    def prepare(self, large: Path) -> None:
        """Create the directories of all clients and rounds, the directory to list and the large file."""
        file_systems = {endpoint.root: endpoint for endpoint in self._targets}  # several clients share the cluster
        for endpoint in file_systems.values():

            @contextmanager
            def job(_: int, endpoint: Endpoint = endpoint) -> Iterator[Step]:
                with endpoint.opened() as target:
                    yield lambda _: self._prepare(target, large)

            run_clients(1, job, ONCE, endpoint.namespace)

    def _prepare(self, target: Target, large: Path) -> None:
        for subject in {endpoint.subject for endpoint in self._targets}:
            for round_ in self._sizes.all_rounds:
                for clients in (1, self._sizes.concurrency):
                    for number in range(clients):
                        target.mkdir(own_directory(subject, round_, clients, number))
        target.mkdir("/listed")
        for number in range(self._sizes.listed):
            target.touch(f"/listed/{number:06d}")
        target.put_file(large, "/large")

    def measures(self, works: Sequence[Work]) -> Iterator[Measure]:
        for work in works:
            for clients in (1, self._sizes.concurrency):
                for endpoint in self._targets:
                    yield self._measure(work, endpoint, clients)

    def _measure(self, work: Work, endpoint: Endpoint, clients: int) -> Measure:
        def run(round_: int) -> float:
            count = self._made[endpoint.subject, work.uses, clients] if work.uses else 0

            @contextmanager
            def job(number: int) -> Iterator[Step]:
                with endpoint.opened() as target:
                    yield work.ready(target, own_directory(endpoint.subject, round_, clients, number), count)

            done = run_clients(clients, job, self._limit(endpoint, work, count), endpoint.namespace)
            if work.makes:
                self._made[endpoint.subject, work.makes, clients] = min(each.count for each in done)
            return rate(done)

        return Measure(Key(work.workload, endpoint.subject, clients), UNIT, run)

    def _limit(self, endpoint: Endpoint, work: Work, count: int) -> Limit:
        seconds = self._sizes.seconds / (LOCAL_SHARE if endpoint.subject == LOCAL else 1)
        limit = Limit(seconds)
        return replace(limit, count=count) if work.takes else limit


def own_directory(subject: str, round_: int, clients: int, number: int) -> str:
    return f"/{subject} {round_}-{clients}-{number}"


@contextmanager
def calls(site: Site) -> Iterator[list[Measure]]:
    local, large = site.directory / "local", site.directory / "random.bin"
    local.mkdir()
    size = site.sizes.large // LARGE_SHARE
    write_random(large, size)
    targets = [*clients_of(site.cluster.access, site.network), Endpoint(LOCAL, root=local)]
    if site.peer is not None:
        targets.append(Endpoint(PEER, root=site.peer))
    benchmarks = CallBenchmarks(targets, site)
    benchmarks.prepare(large)
    yield list(benchmarks.measures([*small_files(), *names(site.sizes.listed), *random_reads(size)]))

"""Put and get of one large file, compared with cp, a raw socket and a peer.

`3x` baselines make three sequential copies, to match three replicas. `put, unsynced` runs on a cluster with
`fsync = no`. All source files are in the page cache. A peer's file is evicted from its mount's cache before a read.

A measurement's copies are deleted just before the next measurement. A virtual machine may return memory that has been
free for seconds to its host, and faulting it back in costs up to 9 times the CPU time of a copy. Deleting late gives
the next measurement recently freed memory. For the same reason, each get runs twice and the second run is timed,
and each put follows three local copies that are deleted at once.
"""

import itertools
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from bench.demo import write_random
from bench.harness.aims import PEER
from bench.harness.clients import ONCE, Job, Step, rate, run_clients
from bench.harness.figures import Key
from bench.harness.rounds import Measure, Site
from bench.harness.targets import Endpoint, Target, clients_of, copy, sync_file
from bench.workloads.raw_socket import serving
from dfs.config import MIB

COPIES = 3
UNIT = "MiB"
STORED = "/large.bin"


@contextmanager
def fsynced(site: Site) -> Iterator[list[Measure]]:
    """Measure a durable put, a get to a local file and a read into memory."""
    bulk = _Bulk(site)
    with serving(bulk.source, site.network) as sender:
        workload = "put, fsynced"
        yield [
            bulk.cp(workload, "cp + fsync", 1, synced=True),
            bulk.cp(workload, "3x cp + fsync", COPIES, synced=True),
            *bulk.puts(workload, synced=True),
            bulk.cp_get("get to a file"),
            *bulk.gets("get to a file"),
            bulk.raw_socket("read, verified", "raw socket", lambda: sender.receive(verified=False)),
            bulk.raw_socket("read, verified", "raw socket, verified", lambda: sender.receive(verified=True)),
            *bulk.reads("read, verified"),
        ]


@contextmanager
def unsynced(site: Site) -> Iterator[list[Measure]]:
    """Measure a put that only reaches the page cache. The cluster has `fsync = no`."""
    bulk = _Bulk(site)
    workload = "put, unsynced"
    yield [
        bulk.cp(workload, "cp", 1, synced=False),
        bulk.cp(workload, "3x cp", COPIES, synced=False),
        *bulk.puts(workload, synced=False),
    ]


class _Bulk:
    """The large file and the targets. Each target stores the file up front, for the gets."""

    def __init__(self, site: Site) -> None:
        self.source = site.directory / "large.bin"
        self._mebibytes = site.sizes.large / MIB
        self._directory = site.directory
        self._numbers = itertools.count()
        self._copies = site.directory / "none-yet"  # replaced for each measurement; see `bench.harness.machine.spread`
        self._network = site.network
        self._targets = clients_of(site.cluster.access, site.network)
        keepers = self._targets[:1]  # all dfs clients read the same stored file
        if site.peer is not None:
            peer = Endpoint(PEER, root=site.peer)
            self._targets.append(peer)
            keepers.append(peer)
        write_random(self.source, site.sizes.large)
        for endpoint in keepers:
            self._once(endpoint, lambda target: target.put_file(self.source, STORED))

    def _once(self, endpoint: Endpoint, work: Callable[[Target], object]) -> None:
        """Run `work` in a child process, so that this process has no client threads when it forks."""

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            with endpoint.opened() as target:
                yield lambda _: work(target)

        run_clients(1, job, ONCE, endpoint.namespace)

    def cp(self, workload: str, subject: str, copies: int, *, synced: bool) -> Measure:
        def work(_: int) -> None:
            for number in range(copies):
                target = self._copies / f"copy-{number}"
                copy(self.source, target)
                if synced:
                    sync_file(target)

        return self.measure(workload, subject, work)

    def puts(self, workload: str, *, synced: bool) -> Iterator[Measure]:
        for endpoint in self._targets:

            @contextmanager
            def job(_: int, endpoint: Endpoint = endpoint) -> Iterator[Step]:
                def put(_: int) -> None:
                    target.put_file(self.source, "/put")
                    if synced:
                        target.sync("/put")

                with endpoint.opened() as target:
                    self._warm_page_cache()
                    yield put
                    target.remove("/put")
                    target.drain()

            yield self._by_process(workload, endpoint, job)

    def cp_get(self, workload: str) -> Measure:
        @contextmanager
        def job(_: int) -> Iterator[Step]:
            yield self._warmed_up(partial(copy, self.source))

        return Measure(Key(workload, "cp"), UNIT, lambda _: self._run(job))

    def gets(self, workload: str) -> Iterator[Measure]:
        for endpoint in self._targets:

            @contextmanager
            def job(_: int, endpoint: Endpoint = endpoint) -> Iterator[Step]:
                with endpoint.opened() as target:
                    step = self._warmed_up(partial(target.get_file, STORED))
                    target.evict(STORED)
                    yield step

            yield self._by_process(workload, endpoint, job)

    def _warmed_up(self, get: Callable[[Path], None]) -> Step:
        """Run `get` once and delete its output, then return a step that repeats it."""
        output = self._copies / "got"
        get(output)
        output.unlink()
        return lambda _: get(output)

    def reads(self, workload: str) -> Iterator[Measure]:
        for endpoint in self._targets:

            @contextmanager
            def job(_: int, endpoint: Endpoint = endpoint) -> Iterator[Step]:
                with endpoint.opened() as target:
                    if endpoint.root is None:
                        target.get(STORED)  # warm-up; see `raw_socket`
                    target.evict(STORED)
                    yield lambda _: target.get(STORED)

            yield self._by_process(workload, endpoint, job)

    def raw_socket(self, workload: str, subject: str, receive: Callable[[], object]) -> Measure:
        """Time the second of two reads, as for dfs: pages that were idle for seconds are read half as fast."""

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            receive()
            yield lambda _: receive()

        return Measure(Key(workload, subject), UNIT, lambda _: self._run(job, self._network.clients))

    def measure(self, workload: str, subject: str, work: Step) -> Measure:
        """Return a measurement that does not use the cluster. It also runs in a child process."""

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            self._warm_page_cache()
            yield work

        return Measure(Key(workload, subject), UNIT, lambda _: self._run(job))

    def _warm_page_cache(self) -> None:
        """Fill as much page cache as three replicas need, and free it for the measurement."""
        outputs = [self._copies / f"warm-up-{number}" for number in range(COPIES)]
        for output in outputs:
            copy(self.source, output)
        for output in outputs:
            output.unlink()

    def _by_process(self, workload: str, endpoint: Endpoint, job: Job) -> Measure:
        return Measure(Key(workload, endpoint.subject), UNIT, lambda _: self._run(job, endpoint.namespace))

    def _run(self, job: Job, namespace: str = "") -> float:
        shutil.rmtree(self._copies, ignore_errors=True)
        self._copies = self._directory / f"copies-{next(self._numbers)}"
        self._copies.mkdir()
        return self._mebibytes * rate(run_clients(1, job, ONCE, namespace))

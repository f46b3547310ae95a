"""Record append from one or many clients, compared with local appends and a peer.

`local` writes and fdatasyncs each record to one file. `3x local` writes each record, or each batch of the size that dfs
uses, to three files on the same disk and fdatasyncs them in parallel: the cost of three replicas without a network. On
a peer, all writers append to one file and fsync each record.
"""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from bench.harness.aims import PEER
from bench.harness.clients import ONCE, Step, rate, run_clients
from bench.harness.figures import Key
from bench.harness.rounds import Measure, Site
from bench.harness.targets import TIMEOUT_S, Endpoint, clients_of
from dfs.client import DfsClient
from dfs.config import MIB

SMALL, LARGE = 4096, MIB
COPIES = 3
GROUP = MIB // SMALL  # records per dfs batch
SHARE_AWAITED = 20  # divides the number of records when each append is awaited
SHARE_LARGE = 80
UNIT = "records"
PIPELINED, AWAITED, BIG = "append 4 KiB", "append 4 KiB, each awaited", "append 1 MiB"


@contextmanager
def appends(site: Site) -> Iterator[list[Measure]]:
    yield list(_Appends(site).measures())


class _Appends:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._clients = clients_of(site.cluster.access, site.network)

    def measures(self) -> Iterator[Measure]:
        sizes = self._site.sizes
        few, large = max(8, sizes.records // SHARE_AWAITED), max(4, sizes.records // SHARE_LARGE)
        yield self._local(AWAITED, "local", 1, SMALL, few, 1)
        yield self._local(AWAITED, "3x local", COPIES, SMALL, few, 1)
        for clients in (1, sizes.appenders):
            for endpoint in self._clients:
                yield self._dfs(endpoint, AWAITED, clients, SMALL, few, is_awaited=True)
            if self._site.peer is not None:
                yield self._peer(AWAITED, self._site.peer, clients, SMALL, few)
        yield self._local(PIPELINED, "3x local, by the MiB", COPIES, SMALL, sizes.records, min(GROUP, sizes.records))
        for clients in (1, sizes.appenders):
            for endpoint in self._clients:
                yield self._dfs(endpoint, PIPELINED, clients, SMALL, sizes.records, is_awaited=False)
        yield self._local(BIG, "3x local", COPIES, LARGE, large, 1)
        for endpoint in self._clients:
            yield self._dfs(endpoint, BIG, 1, LARGE, large, is_awaited=False)

    def _dfs(
        self, endpoint: Endpoint, workload: str, clients: int, size: int, count: int, *, is_awaited: bool
    ) -> Measure:
        each, data = max(1, count // clients), os.urandom(size)

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            with (
                DfsClient(self._site.cluster.access, timeout_s=TIMEOUT_S) as client,
                client.appender("/records") as appender,
            ):
                appender.append(data).result()  # allocate the tail chunk before the timing starts

                def append_all(_: int) -> None:
                    for _ in range(each):
                        outcome = appender.append(data)
                        if is_awaited:
                            outcome.result()
                    appender.flush()

                yield append_all

        def run(_: int) -> float:
            return each * rate(run_clients(clients, job, ONCE, endpoint.namespace))

        return Measure(Key(workload, endpoint.subject, clients), UNIT, run)

    def _local(self, workload: str, subject: str, copies: int, size: int, count: int, group: int) -> Measure:
        batches, data = max(1, count // group), os.urandom(size) * group
        paths = [self._site.directory / f"records-{number}" for number in range(copies)]

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            fds = [os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600) for path in paths]

            def append(fd: int) -> None:
                write_all(fd, data)
                os.fdatasync(fd)

            def append_all(_: int) -> None:
                for _ in range(batches):
                    list(threads.map(append, fds))

            with ThreadPoolExecutor(copies) as threads:
                yield append_all

        return Measure(Key(workload, subject), UNIT, lambda _: batches * group * rate(run_clients(1, job, ONCE)))

    def _peer(self, workload: str, root: Path, clients: int, size: int, count: int) -> Measure:
        each, data = max(1, count // clients), os.urandom(size)

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            fd = os.open(root / "records", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

            def append_all(_: int) -> None:
                for _ in range(each):
                    write_all(fd, data)
                    os.fsync(fd)

            yield append_all

        return Measure(Key(workload, PEER, clients), UNIT, lambda _: each * rate(run_clients(clients, job, ONCE)))


def write_all(fd: int, data: bytes) -> None:
    """Write all of `data`, continuing after short writes."""
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]

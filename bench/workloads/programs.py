"""Workloads of Python data tools: an fsspec directory upload, a Parquet column read, and the CPU cost of `open`.

The first two are skipped unless fsspec, pandas and pyarrow (extra `dev`) are installed.
"""

import importlib
import importlib.util
import itertools
import multiprocessing
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench.demo import write_random
from bench.harness.clients import ONCE, Step, rate, run_clients
from bench.harness.figures import Key
from bench.harness.rounds import Measure, Site
from bench.harness.targets import DfsTarget, Endpoint, Target, clients_of
from bench.workloads.raw_socket import serving
from bench.workloads.trees import write_tree
from dfs.config import MIB

PUT_DIRECTORY = "put(dir) of 4 KiB files"
TABLE = "parquet, 3 of 40 columns"
READ = "read by open, CPU time"
COLUMNS, WANTED = 40, ["c3", "c17", "c31"]
ROWS_SHARE = 8  # the table is this many times smaller than the large file
TABLES = 10  # reads per measurement; a single one is too short to time
READ_SIZE = MIB  # per call
STORED = "/programs.bin"

Work = Callable[[Any], object]  # takes the fsspec file system


@contextmanager
def programs(site: Site) -> Iterator[list[Measure]]:
    clients = clients_of(site.cluster.access, site.network)
    measures: list[Measure] = []
    if importlib.util.find_spec("fsspec"):
        measures += _directories(site, clients)
        if importlib.util.find_spec("pandas") and importlib.util.find_spec("pyarrow"):
            measures += _tables(site, clients)
    with _reads(site, clients) as reads:
        yield [*measures, *reads]


def _directories(site: Site, clients: list[Endpoint]) -> Iterator[Measure]:
    count, numbers, source = site.sizes.listed, itertools.count(), site.directory / "small"
    write_tree(source, count)

    def put(fs: Any) -> None:
        fs.put(str(source), f"/programs-{next(numbers)}", recursive=True)

    def put_one_by_one(fs: Any) -> None:
        target = f"/programs-{next(numbers)}"
        for path in source.glob("*/*"):
            fs.put_file(str(path), f"{target}/{path.parent.name}/{path.name}")

    for subject, endpoint, work in (
        *((endpoint.subject, endpoint, put) for endpoint in clients),
        ("one by one", clients[0], put_one_by_one),
    ):
        yield _measure(site, Key(PUT_DIRECTORY, subject), "files", count, work, endpoint.namespace)


def _tables(site: Site, clients: list[Endpoint]) -> Iterator[Measure]:
    pandas: Any = importlib.import_module("pandas")  # import before the client processes fork
    numpy: Any = importlib.import_module("numpy")
    local, stored = site.directory / "table.parquet", "/programs.parquet"
    rows = site.sizes.large // ROWS_SHARE // COLUMNS // 8

    def write(fs: Any) -> None:
        numbers = numpy.random.default_rng(1)
        pandas.DataFrame({f"c{column}": numbers.random(rows) for column in range(COLUMNS)}).to_parquet(local)
        fs.put_file(str(local), stored)

    def read(path: str) -> Work:
        def work(fs: Any) -> None:
            for _ in range(TABLES):
                with fs.open(stored) if path == stored else Path(path).open("rb") as file:
                    assert len(pandas.read_parquet(file, columns=WANTED)) == rows

        return work

    _run(site, write, clients[0].namespace)
    yield _measure(site, Key(TABLE, "local"), "tables", TABLES, read(str(local)), "")
    for endpoint in clients:
        yield _measure(site, Key(TABLE, endpoint.subject), "tables", TABLES, read(stored), endpoint.namespace)


@contextmanager
def _reads(site: Site, clients: list[Endpoint]) -> Iterator[list[Measure]]:
    """Measure a client's CPU time for a read. The baseline only receives the bytes and verifies their checksums."""
    source = site.directory / "large.bin"
    write_random(source, site.sizes.large)
    used_s = multiprocessing.get_context("fork").Value("d")

    def put(target: Target) -> None:
        target.put_file(source, STORED)

    def read(target: Target) -> None:
        assert isinstance(target, DfsTarget), "this workload runs on dfs only"
        with target.client.open(STORED) as file:
            while file.read(READ_SIZE):
                pass

    def run(endpoint: Endpoint, work: Callable[[Target], object]) -> float:
        """Run `work` in a client process and return MiB per second of CPU time."""

        @contextmanager
        def job(_: int) -> Iterator[Step]:
            with endpoint.opened() as target:
                before_s = time.process_time()
                yield lambda _: work(target)
                used_s.value = time.process_time() - before_s

        run_clients(1, job, ONCE, endpoint.namespace)
        return site.sizes.large / MIB / float(used_s.value)

    def measure(endpoint: Endpoint, work: Callable[[Target], object]) -> Measure:
        return Measure(Key(READ, endpoint.subject), "MiB", lambda _: run(endpoint, work))

    run(clients[0], put)
    with serving(source, site.network) as sender:
        floor = Endpoint("raw socket, verified", root=site.directory, namespace=clients[0].namespace)
        yield [
            *(measure(endpoint, read) for endpoint in clients),
            measure(floor, lambda _: sender.receive(verified=True)),
        ]


def _measure(site: Site, key: Key, unit: str, count: int, work: Work, namespace: str) -> Measure:
    return Measure(key, unit, lambda _: count * _run(site, work, namespace))


def _run(site: Site, work: Work, namespace: str) -> float:
    """Run `work` twice in a new process and return the rate of the second run, in runs per second."""

    @contextmanager
    def job(_: int) -> Iterator[Step]:
        fs = importlib.import_module("fsspec").filesystem("dfs", config=str(site.cluster.config_path))
        work(fs)  # warm-up: the first call triggers many imports
        yield lambda _: work(fs)

    return rate(run_clients(1, job, ONCE, namespace))

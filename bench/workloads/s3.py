"""PUT, GET and LIST against S3 servers, from one and from several clients.

All objects differ, and every byte and key that is read is verified. Objects are deleted only after the last round,
because a server frees their space in the background, during the next server's measurement.

Each client is a process with one persistent connection. It sends presigned requests with unsigned payloads, and a PUT
is always a single request. A measurement starts requests for `Sizes.seconds` and waits for them to finish. PUTs stop
earlier after `STORED_MAX` bytes, but each client stores at least one object. GETs read the objects of the same round:
first once, from wherever the server has left them, and then repeatedly. The servers take turns on every row, and dirty
pages are flushed before each turn.
"""

import math
import os
import random
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from typing import Final

from bench.demo import Failure
from bench.harness.clients import ONCE, Done, Limit, Step, rate, run_clients
from bench.harness.figures import Key
from bench.harness.rounds import Measure, Sizes
from bench.harness.s3_client import BucketClient, S3Server
from bench.harness.signals import signals_blocked
from dfs.config import MIB

KIB: Final = 1024
PARTS: Final = ("small", "medium", "large", "list")
STORED_MAX: Final = 128 * MIB  # by one measurement, but at least one object per client
OFFSETS: Final = 1 << 18  # more than the objects of one measurement
ALIGNMENT: Final = 8
WARM_UP_GETS: Final = 3  # a large object may have left the page cache, and reads rotate among its three replicas

Operation = Callable[[BucketClient, int, int], object]  # (connection, client number, iteration)


@dataclass(frozen=True, slots=True)
class Contents:
    """The contents of objects of one size: windows of one random buffer, at different offsets."""

    buffer: bytes
    size: int

    def of(self, number: int) -> memoryview:
        offset = self._offset(number)
        return memoryview(self.buffer)[offset : offset + self.size]

    def verify(self, number: int, pieces: Iterable[memoryview], name: str) -> None:
        """Raise `Failure` unless the pieces are the content of that object."""
        offset, received = self._offset(number), 0
        for piece in pieces:
            if not self.buffer.startswith(piece, offset + received):  # much faster than comparing memory views
                raise Failure(f"{name}: wrong content after {received} bytes")
            received += len(piece)
        if received != self.size:
            raise Failure(f"{name}: received {received} bytes instead of {self.size}")

    @staticmethod
    def _offset(number: int) -> int:
        return number % OFFSETS * ALIGNMENT


class Bucket:
    """A new bucket on one server, and the measurements in it."""

    def __init__(self, server: S3Server, sizes: Sizes) -> None:
        self._server, self._sizes = server, sizes
        self._name = f"dfs-bench-{os.urandom(6).hex()}"
        self._listed = [f"listed/{number:06d}" for number in range(sizes.listed)]
        self._stored: dict[str, int] = {}  # by prefix, the number of objects that every client has put

    def create(self) -> None:
        self._run(lambda connection, _, __: connection.create_bucket(), 1, ONCE)

    def delete(self) -> None:
        with signals_blocked():
            self._run(lambda connection, _, __: connection.delete_bucket(), 1, ONCE)

    def fill(self) -> None:
        """Store the objects to list. This also warms the server up."""
        clients = self._sizes.concurrency

        def put_share(connection: BucketClient, client: int, _: int) -> None:
            for key in self._listed[client::clients]:
                connection.put(key, memoryview(key.encode()))

        self._run(put_share, clients, ONCE)

    def listing(self, clients: int) -> Measure:
        def list_keys(connection: BucketClient, _: int, __: int) -> None:
            if connection.list_keys("listed/") != self._listed:
                raise Failure(f"{self._server.name}: the listing is not the {len(self._listed)} stored keys in order")

        key = Key(f"LIST {len(self._listed):,} keys", self._server.name, clients)
        return Measure(key, "requests", lambda _: rate(self._timed(list_keys, clients)))

    def puts(self, contents: Contents, clients: int) -> Measure:
        def run(prefix: str) -> list[Done]:
            def put(connection: BucketClient, client: int, n: int) -> None:
                number = n * clients + client
                connection.put(f"{prefix}{number}", contents.of(number))

            done = self._timed(put, clients, count=max(1, STORED_MAX // contents.size // clients))
            self._stored[prefix] = min(each.count for each in done)
            return done

        return self._transfer("PUT", contents.size, clients, run)

    def first_gets(self, contents: Contents, clients: int) -> Measure:
        """Return the measurement that reads each object of `puts` for the first time."""

        def run(prefix: str) -> list[Done]:
            return self._timed(self._get(contents, clients, prefix), clients, count=self._stored[prefix])

        return self._transfer("First GET", contents.size, clients, run)

    def gets(self, contents: Contents, clients: int) -> Measure:
        """Return the measurement that repeatedly reads what `puts` has stored in the same round."""

        def run(prefix: str) -> list[Done]:
            return self._timed(self._get(contents, clients, prefix), clients, warm_ups=WARM_UP_GETS)

        return self._transfer("GET", contents.size, clients, run)

    def _get(self, contents: Contents, clients: int, prefix: str) -> Operation:
        def get(connection: BucketClient, client: int, n: int) -> None:
            number = n % self._stored[prefix] * clients + client
            contents.verify(number, connection.get(f"{prefix}{number}"), f"{self._server.name}: {prefix}{number}")

        return get

    def _transfer(self, method: str, size: int, clients: int, run: Callable[[str], list[Done]]) -> Measure:
        label, unit, scale = (
            (f"{size // MIB} MiB", "MiB", size / MIB) if size >= MIB else (f"{size // KIB} KiB", "requests", 1)
        )
        key = Key(f"{method} {label}", self._server.name, clients)
        return Measure(key, unit, lambda round_: scale * rate(run(f"{size}-{clients}-{round_}/")))

    def _timed(self, operation: Operation, clients: int, count: int = 1 << 62, warm_ups: int = 0) -> list[Done]:
        return self._run(operation, clients, Limit(self._sizes.seconds, count, warm_ups=warm_ups))

    def _run(self, operation: Operation, clients: int, limit: Limit) -> list[Done]:
        @contextmanager
        def job(client: int) -> Iterator[Step]:
            with closing(BucketClient(self._server, self._name)) as connection:
                if math.isfinite(limit.seconds):  # connect and authenticate before the timing starts
                    connection.put(f"warm-up/{client}", memoryview(bytes(8 * KIB)))
                yield lambda n: operation(connection, client, n)

        return run_clients(clients, job, limit, self._server.network_namespace)


@contextmanager
def s3_requests(servers: Sequence[S3Server], parts: Collection[str], sizes: Sizes) -> Iterator[list[Measure]]:
    """Create a bucket on each server, yield the measurements of `parts`, and delete the buckets."""
    object_sizes = {"small": 4 * KIB, "medium": MIB, "large": sizes.large}
    buffer = random.Random(0).randbytes(max(object_sizes.values()) + OFFSETS * ALIGNMENT)
    contents = [Contents(buffer, size) for part, size in object_sizes.items() if part in parts]
    buckets, concurrencies = [Bucket(server, sizes) for server in servers], (1, sizes.concurrency)
    measures = [
        transfer(bucket, content, clients)
        for content in contents
        for transfer in (Bucket.puts, Bucket.first_gets, Bucket.gets)
        for clients in concurrencies
        if transfer is not Bucket.first_gets or (clients == 1 and content.size >= MIB)
        for bucket in buckets
    ]
    with ExitStack() as cleanup:
        for bucket in buckets:
            bucket.create()
            cleanup.callback(bucket.delete)
        if "list" in parts:
            for bucket in buckets:
                bucket.fill()
            measures += [bucket.listing(clients) for clients in concurrencies for bucket in buckets]
        yield measures

"""Continuous S3 load that checks every response against a model of the bucket. No request is retried."""

import contextlib
import hashlib
import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from dfs.testing.cluster import wait_until

ACCESS_KEY_ID = "kubernetes-test"
SECRET_ACCESS_KEY = "kubernetes-test-secret"
BUCKET = "load"
WORKERS = 4
SIZES = (*(100, 3_000, 30_000, 300_000) * 10, 5_000_000)  # inline, packed and whole chunks; an odd number of sizes
KEYS_PER_PREFIX = 50
PAUSE_S = 0.2  # between the cycles of a worker, which leaves CPU time for Kubernetes
ADVANCE_REQUESTS = 200
ADVANCE_WAIT_S = 300.0


class Request(NamedTuple):
    method: str
    key: str
    started_s: float
    ended_s: float
    error: str


class WrongResponse(Exception):
    pass


def connect(endpoint: str):
    config = Config(retries={"total_max_attempts": 1}, s3={"addressing_style": "path"})
    session = boto3.Session(ACCESS_KEY_ID, SECRET_ACCESS_KEY, region_name="us-east-1")
    return session.client("s3", endpoint_url=endpoint, config=config)


def content(key: str) -> bytes:
    return hashlib.shake_128(key.encode()).digest(SIZES[int(key.rpartition("/")[2]) % len(SIZES)])


def check_object(client, key: str) -> None:
    if client.get_object(Bucket=BUCKET, Key=key)["Body"].read() != content(key):
        raise WrongResponse(f"{key} has the wrong content")


def check_listing(client, prefix: str, keys: set[str]) -> None:
    pages = client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=prefix)
    listed = {entry["Key"] for page in pages for entry in page.get("Contents", ())}
    expected = {key for key in keys if key.startswith(prefix)}
    if listed != expected:
        raise WrongResponse(f"missing: {sorted(expected - listed)}; unexpected: {sorted(listed - expected)}")


def summary(requests: list[Request]) -> str:
    """Describe the requests. A pause is a time in which no worker received a response."""
    methods = ", ".join(f"{count} {method}" for method, count in sorted(Counter(it.method for it in requests).items()))
    pause_s = max(later - earlier for earlier, later in itertools.pairwise(sorted(it.ended_s for it in requests)))
    return (
        f"{len(requests)} requests ({methods}), {sum(bool(it.error) for it in requests)} failed;"
        f" longest pause {pause_s:.1f} s, slowest request {max(it.ended_s - it.started_s for it in requests):.1f} s"
    )


class Worker:
    """One client with a keep-alive connection. `keys` are the objects that it has stored and not deleted."""

    def __init__(self, number: int) -> None:
        self.keys: set[str] = set()
        self._name = f"worker-{number}"
        self._numbers = itertools.count()
        self._random = random.Random(number)

    def run(self, client, requests: list[Request], stop: threading.Event) -> None:
        while not stop.wait(PAUSE_S):
            for method, key, call in self._cycle(client):
                started_s, error = time.time(), ""
                try:
                    call()
                except (BotoCoreError, ClientError, WrongResponse) as failure:
                    error = repr(failure)
                requests.append(Request(method, key, started_s, time.time(), error))
                if error:
                    break

    def _cycle(self, client) -> Iterator[tuple[str, str, Callable[[], object]]]:
        """Yield the requests of one cycle. The caller resumes this generator only if the last one succeeded."""
        number = next(self._numbers)
        prefix = f"{self._name}/{number // KEYS_PER_PREFIX}/"
        key = f"{prefix}{number}"
        yield "PUT", key, lambda: client.put_object(Bucket=BUCKET, Key=key, Body=content(key))
        self.keys.add(key)
        yield "GET", key, lambda: check_object(client, key)
        older = self._random.choice(sorted(self.keys))
        yield "GET", older, lambda: check_object(client, older)
        if number % 2:
            self.keys.remove(older)
            yield "DELETE", older, lambda: client.delete_object(Bucket=BUCKET, Key=older)
        yield "LIST", prefix, lambda: check_listing(client, prefix, self.keys)


class Load:
    def __init__(self) -> None:
        self._workers = [Worker(number) for number in range(WORKERS)]

    @contextlib.contextmanager
    def running(self, endpoint: str) -> Iterator[None]:
        """Send requests from before the block until after it, print their summary, and fail if any failed."""
        requests, stop = list[Request](), threading.Event()
        with contextlib.ExitStack() as stack, ThreadPoolExecutor(WORKERS) as pool:
            clients = [stack.enter_context(contextlib.closing(connect(endpoint))) for _ in self._workers]
            futures = [pool.submit(it.run, one, requests, stop) for it, one in zip(self._workers, clients, strict=True)]
            try:
                _advance(requests)
                yield
                _advance(requests)
            finally:
                stop.set()
                for future in futures:
                    future.result()
        print(f"  {summary(requests)}", flush=True)
        failures = [
            f"{time.strftime('%H:%M:%S', time.gmtime(it.started_s))} UTC, after {it.ended_s - it.started_s:.1f} s:"
            f" {it.method} {it.key}: {it.error}"
            for it in requests
            if it.error
        ]
        assert not failures, "requests failed:\n" + "\n".join(failures[:20])

    def verify(self, endpoint: str) -> int:
        """Check that the bucket holds exactly the acknowledged objects, and return their number."""
        keys = set().union(*(worker.keys for worker in self._workers))
        assert keys
        with contextlib.closing(connect(endpoint)) as client:
            check_listing(client, "", keys)
            for key in keys:
                check_object(client, key)
        return len(keys)


def _advance(requests: list[Request]) -> None:
    wanted = len(requests) + ADVANCE_REQUESTS
    wait_until(lambda: len(requests) >= wanted, ADVANCE_WAIT_S, "the load makes progress")

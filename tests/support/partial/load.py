"""The paced loops of the client machine: `python -m tests.support.partial.load MOUNT LOG`.

Each step writes, reads back and compares, with the default timeouts and without retries, and is logged as a `Step`.
"""

import itertools
import json
import os
import random
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from dfs.client import DfsClient
from dfs.config import MIB
from dfs.rules.addresses import split_address
from dfs.testing.cluster import WAIT_S, wait_until

# The seconds from one step to the next. Each loop has a directory of its name, which for S3 is the bucket.
LOOPS = {"small": 0.25, "large": 2.0, "append": 0.25, "mount": 1.0, "objects": 1.0}
SMALL, MIXED, LARGE = (100, 3_000, 30_000), (3_000, 100_000, 600_000), (MIB, 2 * MIB, 4 * MIB)
FILES_KEPT = 20  # per loop
RECORDS_PER_FILE = 40  # few, so that new tails are needed during every fault
S3_ADDRESS = "127.0.0.1:9000"  # in the client's namespace
S3_VARIABLES = {"DFS_S3_ACCESS_KEY_ID": "partial-failures", "DFS_S3_SECRET_ACCESS_KEY": "only-for-this-test-cluster"}


class Step(NamedTuple):
    loop: str
    start_s: float  # of time.monotonic(), which all namespaces share
    end_s: float
    error: str


class StepLog:
    """Follows the log of the load."""

    def __init__(self, path: Path) -> None:
        self.path, self._offset = path, 0
        self._steps: list[Step] = []

    def ended_after(self, time_s: float) -> list[Step]:
        with self.path.open("a+b") as file:
            file.seek(self._offset)
            lines = [line for line in file if line.endswith(b"\n")]
        self._offset += sum(map(len, lines))
        self._steps += [Step(*json.loads(line)) for line in lines]
        return [step for step in self._steps if step.end_s > time_s]

    def all_loops_ran(self, since_s: float, count: int = 1) -> bool:
        """Return whether every loop has finished `count` steps that began after `since_s`."""
        loops = [step.loop for step in self.ended_after(since_s) if step.start_s > since_s]
        return all(loops.count(name) >= count for name in LOOPS)


def content(size: int) -> bytes:
    return random.Random().randbytes(size)


def compare(name: object, found: bytes, expected: bytes) -> None:
    if found != expected:
        raise AssertionError(f"wrong bytes in {name}: read {len(found)}, wrote {len(expected)}")


def files(write: Callable[[str, bytes], object], read: Callable[[str], bytes], sizes: tuple[int, ...]) -> Iterator:
    """Replace files in turn. Each is compared after it is written, and again before it is replaced."""
    stored: dict[str, bytes] = {}
    for number in itertools.count():
        name, data = str(number % FILES_KEPT), content(sizes[number % len(sizes)])
        if name in stored:
            compare(name, read(name), stored[name])
        write(name, data)
        stored[name] = data
        compare(name, read(name), data)
        yield


def library_files(client: DfsClient, directory: str, sizes: tuple[int, ...]) -> Iterator:
    return files(
        lambda name, data: client.put(data, f"{directory}/{name}", overwrite=True),
        lambda name: client.read_file(f"{directory}/{name}")[1],
        sizes,
    )


def mounted_files(directory: Path) -> Iterator:
    def read(name: str) -> bytes:
        with (directory / name).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return file.read()

    return files(lambda name, data: (directory / name).write_bytes(data), read, MIXED)


def objects(s3) -> Iterator:
    return files(
        lambda name, data: s3.put_object(Bucket="objects", Key=name, Body=data),
        lambda name: s3.get_object(Bucket="objects", Key=name)["Body"].read(),
        MIXED,
    )


def records(client: DfsClient) -> Iterator:
    """Append records and compare each, and then the whole file, which must have each record exactly once."""
    while True:
        path, expected = f"/append/{time.time_ns()}", b""
        with client.appender(path) as appender:
            for _ in range(RECORDS_PER_FILE):
                record = content(1000)
                offset = appender.append(record).result()
                compare(path, b"".join(client.read(path, offset=offset, length=len(record))), record)
                expected += record
                yield
        compare(path, client.read_file(path)[1], expected)
        client.delete(path)


def run(name: str, begin: Callable[[], Iterator], log: Path) -> None:
    """Take steps at the loop's pace, without catching up after a delay. After an error, begin again."""
    steps = begin()
    with log.open("a", buffering=1) as file:
        while True:
            start_s, error = time.monotonic(), ""
            try:
                next(steps)
            except Exception as caught:  # noqa: BLE001 - reported in the log
                steps, error = begin(), f"{type(caught).__name__}: {caught}"
            file.write(json.dumps(Step(name, start_s, time.monotonic(), error)) + "\n")
            time.sleep(max(0, start_s + LOOPS[name] - time.monotonic()))


def is_gateway_listening() -> bool:
    with socket.socket() as probe:
        return not probe.connect_ex(split_address(S3_ADDRESS))


def main(mount: Path, log: Path) -> None:
    from tests.support.frontends.s3 import Credentials, Gateway  # boto3 is slow to import

    wait_until(is_gateway_listening, WAIT_S, "the S3 gateway listens")
    with Gateway(f"http://{S3_ADDRESS}", None).boto3(Credentials(*S3_VARIABLES.values())) as s3:
        small, large, appending = (DfsClient.connect() for _ in range(3))  # each must find a fault by itself
        loops = {
            "small": lambda: library_files(small, "/small", SMALL),
            "large": lambda: library_files(large, "/large", LARGE),
            "append": lambda: records(appending),
            "mount": lambda: mounted_files(mount / "mount"),
            "objects": lambda: objects(s3),
        }
        for name, begin in loops.items():
            threading.Thread(target=run, args=(name, begin, log), daemon=True).start()
        parent = os.getppid()
        while os.getppid() == parent:
            time.sleep(1)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))

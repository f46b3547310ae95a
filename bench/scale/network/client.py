"""One client of the network benchmark, as a program: it prints a line when ready, waits for one, and runs its job.

It uses only the public library API and does not import `bench`, so that it runs with any checkout of dfs.
"""

import json
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

lazy from dfs.client import DfsClient

MB: Final = 10**6
READ_MB: Final = 4  # of a random read
HOT_MB: Final = 24  # what every client reads of the same chunk


class Task(NamedTuple):
    """The job of client `number` of `clients`. Reads use the files that `writers` concurrent clients have written."""

    job: str
    number: int
    clients: int
    writers: int
    size_mb: int  # of each file
    seconds: float
    mount_point: str  # empty for the library

    def path(self, clients: int, number: int) -> str:
        return f"{self.mount_point}/{clients}-{number}"


def verified(data: bytes, block: bytes, count: int) -> int:
    if data != block * count:
        raise SystemExit("a read returned wrong data")
    return len(data)


def library_job(dfs: DfsClient, task: Task, blocks: list[bytes]) -> Iterator[int]:
    """Run a job, and yield the size of each transfer. The file of writer n repeats `blocks[n]`."""
    until_s, rand = time.monotonic() + task.seconds, random.Random(task.number)

    def read(writer: int, offset_mb: int, size_mb: int) -> int:
        pieces = dfs.read(task.path(task.writers, writer), offset=offset_mb * MB, length=size_mb * MB)
        return verified(b"".join(pieces), blocks[writer], size_mb)

    if task.job == "write":
        with dfs.open(task.path(task.clients, task.number), "wb") as file:
            yield from (file.write(blocks[task.number]) for _ in range(task.size_mb))
    elif task.job == "read":
        while time.monotonic() < until_s:
            yield read(rand.randrange(task.writers), rand.randrange(task.size_mb - READ_MB + 1), READ_MB)
    elif task.job == "hot-read":
        yield read(0, 0, min(task.size_mb, HOT_MB))
    else:
        with dfs.appender(f"/log-{task.clients}" if task.job == "append" else f"/own-log-{task.number}") as log:
            while time.monotonic() < until_s:
                log.append(blocks[task.number]).result()
                yield MB


def mount_job(task: Task, blocks: list[bytes]) -> Iterator[int]:
    """Like `library_job`, on a new mount. No range is read twice, so every byte crosses the client's link."""
    until_s, own = time.monotonic() + task.seconds, blocks[task.number]
    if task.job == "write":
        with Path(task.path(task.clients, task.number)).open("wb") as output:
            yield from (output.write(own) for _ in range(task.size_mb))
            output.flush()
            os.fsync(output)
    elif task.job == "sequential-read":
        with Path(task.path(task.writers, task.number)).open("rb", buffering=0) as file:
            yield from (verified(file.read(MB), own, 1) for _ in range(task.size_mb))
    else:
        ranges = [(writer, n * READ_MB * MB) for writer in range(task.writers) for n in range(task.size_mb // READ_MB)]
        random.Random(task.number).shuffle(ranges)
        while ranges and time.monotonic() < until_s:
            writer, offset = ranges.pop()
            with Path(task.path(task.writers, writer)).open("rb", buffering=0) as file:
                yield verified(os.pread(file.fileno(), READ_MB * MB, offset), blocks[writer], READ_MB)


def serve(job: Callable[[], Iterator[int]]) -> None:
    print("ready", flush=True)
    if sys.stdin.readline():
        print(sum(job()), flush=True)
        sys.stdin.readline()  # an exit would take CPU time from the clients that are still running


def main(task: Task) -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the client without a traceback
    blocks = [random.Random(writer).randbytes(MB) for writer in range(task.writers)]
    if task.mount_point:
        serve(partial(mount_job, task, blocks))
        return
    with DfsClient.connect() as dfs:
        dfs.stat("/")  # connect before the timing starts
        serve(partial(library_job, dfs, task, blocks))


if __name__ == "__main__":
    main(Task(*json.loads(sys.argv[1])))

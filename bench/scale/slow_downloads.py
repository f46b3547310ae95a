"""Measure what slow downloads cost a default `dfs serve`: the latency of a small GET, and the gateway's memory.

All requests use one access key. The downloads start at once, and run in a separate process on the same machine.
Turns with and without them alternate. "Queued" is the data in the kernel's send queues, which RSS does not include.

Results for 1,000 downloads at 64 KiB/s: the median GET takes 3.6 ms instead of 3.2 ms, and about 270 MiB are queued. A
GET that arrives just as all downloads start waits behind them for up to 1.4 s. The 99th percentile rises from 7.6 to
30 ms, and the gateway peaks at 450 MiB.
"""

import argparse
import multiprocessing
import os
import re
import socket
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median, quantiles
from typing import Final
from urllib.parse import urlsplit

from bench.harness.machine import noise_checked
from bench.harness.s3_client import BucketClient
from bench.harness.signals import exit_on_signals
from bench.scale.serve import BUCKET, process_tree, serving
from dfs.config import MIB
from dfs.runtime.descriptor_limit import raise_descriptor_limit

OBJECT_SIZE: Final = 64 * MIB
SMALL_SIZE: Final = 4096
GET_EVERY_S: Final = 0.01


def download(url: str, count: int, rate: int, pipe: Connection) -> None:
    """Read `rate` bytes a second from each of `count` downloads. When asked, report the lowest rate of any."""
    raise_descriptor_limit(2 * count)
    parts, buffer = urlsplit(url), bytearray(rate)
    with ExitStack() as stack:
        sizes = {stack.enter_context(socket.create_connection((parts.hostname, parts.port))): 0 for _ in range(count)}
        for connection in sizes:
            connection.sendall(f"GET {parts.path}?{parts.query} HTTP/1.1\r\nHost: {parts.netloc}\r\n\r\n".encode())
        for connection in sizes:
            if (status := connection.recv(12, socket.MSG_WAITALL)) != b"HTTP/1.1 200":
                raise SystemExit(f"a download got {status!r}")
        pipe.send(None)
        began_s, second = time.monotonic(), 0
        while not pipe.poll():
            for number, connection in enumerate(list(sizes)):
                time.sleep(max(0.0, began_s + second + number / count - time.monotonic()))
                with suppress(BlockingIOError):
                    while (due := min(rate, rate * (second + 1) - sizes[connection])) > 0:
                        if not (size := connection.recv_into(buffer, due, socket.MSG_DONTWAIT)):
                            raise SystemExit("a download has ended")
                        sizes[connection] += size
            second += 1
        pipe.send(min(sizes.values()) / max(1, time.monotonic() - began_s))


def latencies_ms(client: BucketClient, seconds: float) -> list[float]:
    found, until_s = [], time.monotonic() + seconds
    while (began_s := time.monotonic()) < until_s:
        assert sum(map(len, client.get("small"))) == SMALL_SIZE, "the object is whole"
        found.append(1000 * (time.monotonic() - began_s))
        time.sleep(GET_EVERY_S)
    return found


def queued_mib(port: int) -> float:
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return sum(int(row[4].partition(":")[0], 16) for row in rows if row[1].endswith(f":{port:04X}")) / MIB


def peak_mib(root: int) -> float:
    """Return the largest resident set that the gateway has had."""
    (pid,) = (it for it in process_tree(root) if b"\0s3\0" in Path(f"/proc/{it}/cmdline").read_bytes())
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1024


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale slow_downloads", description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="downloads (default: 1000)")
    parser.add_argument("--rate", type=int, default=64, metavar="KIB", help="per second and download (default: 64)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=15.0, help="of each turn with downloads; a third without")
    given = parser.parse_args()
    if min(given.count, given.rate, given.rounds, given.seconds) <= 0:
        parser.error("all values must be positive")
    exit_on_signals()
    with (
        tempfile.TemporaryDirectory(prefix="dfs-serve-") as scratch,
        serving(Path(scratch, "data")) as served,
        closing(BucketClient(served.gateway, BUCKET)) as client,
    ):
        client.put("video", memoryview(os.urandom(OBJECT_SIZE)))
        client.put("small", memoryview(os.urandom(SMALL_SIZE)))
        url = served.gateway.url + client.presigned("GET", "video", "")
        alone, beside = list[float](), list[float]()
        for _ in range(given.rounds):
            alone += latencies_ms(client, given.seconds / 3)
            ours, theirs = multiprocessing.Pipe()
            arguments = url, given.count, 1024 * given.rate, theirs
            process = multiprocessing.get_context("spawn").Process(target=download, args=arguments, daemon=True)
            process.start()
            theirs.close()
            starting = []
            while not ours.poll():
                starting += latencies_ms(client, GET_EVERY_S)
            ours.recv()
            beside += latencies_ms(client, given.seconds)
            queued = queued_mib(urlsplit(url).port or 0)
            ours.send(None)
            print(
                f"slowest GET while the downloads start: {max(starting):.0f} ms; "
                f"slowest download: {ours.recv() / 1024:.0f} KiB/s; queued: {queued:.0f} MiB"
            )
            process.join()
        for name, found in (("alone", alone), (f"beside {given.count} downloads", beside)):
            print(f"GET {name}: median {median(found):.2f} ms, 99th percentile {quantiles(found, n=100)[-1]:.2f} ms")
        print(f"peak RSS of the gateway: {peak_mib(served.pid):.0f} MiB")


if __name__ == "__main__":
    with noise_checked("slow_downloads"):
        main()

"""Measure what file versions cost: the rate of small PUTs, requests for a key with many versions, and master memory.

One client uses the S3 gateway of a local cluster with three masters. The cases of each comparison alternate.
With --sweeps, measure instead how changes of a large versioned directory delay other requests.

Results for objects of 4 KiB (medians of 1,000): versioning takes a PUT of a new key from 6.49 to 6.73 ms, and a PUT
over a key from 6.48 to 6.87 ms. With 10 and 100,000 versions of a key, a PUT takes 5.68 and 5.61 ms, a GET 1.29
and 1.22 ms, and a page of 10 versions 3.01 and 2.74 ms. Memory is measured by tracemalloc, with a lock and S3 metadata
but without the records of the chunks.
"""

import argparse
import gc
import itertools
import os
import random
import time
import tracemalloc
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from statistics import mean, median
from typing import Final

from bench.demo import directory_with_space
from bench.groups import cluster_in
from bench.harness.machine import noise_checked
from bench.harness.network import Network
from bench.harness.s3_client import BucketClient
from bench.harness.s3_servers import gateway_of
from bench.harness.signals import exit_on_signals
from dfs.client import DfsClient
from dfs.client.core import core_of
from dfs.client.object_metadata.record import Metadata
from dfs.config import GIB
from dfs.errors import NotFound
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RaiseLevel, encode_command
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.net.stamps import LockMode
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import SessionId

CONTENT: Final = memoryview(os.urandom(4096))
FEW: Final = 10  # versions of a key, and entries of a page
WRITERS: Final = 16  # that create the many versions
PROBE_PAUSE_S: Final = 0.02  # between requests, so that they arrive at any point of a step
SWEEP_TIMEOUT_S: Final = 3600


def compare(title: str, count: int, cases: Mapping[str, Callable[[int], object]]) -> None:
    """Print the median time of two cases, and the second one's rate relative to the first."""
    times: dict[str, list[float]] = {name: [] for name in cases}
    for number in range(count):
        for name in sorted(cases, reverse=bool(number % 2)):
            began_s = time.perf_counter()
            cases[name](number)
            times[name].append(1000 * (time.perf_counter() - began_s))
    first, second = map(median, times.values())
    print(f"{title}: {', '.join(f'{it} {median(times[it]):.2f} ms' for it in cases)}; rate {first / second:.2f}")


def measure_puts(client: DfsClient, plain: BucketClient, kept: BucketClient, count: int) -> None:
    def put(bucket: BucketClient, number: int) -> None:
        bucket.put(f"few/{number}", CONTENT)

    def log_index() -> int:
        return core_of(client).ask(m.GetMasterStatus(), m.GetMasterStatusReply).master.commit

    for title in "PUT of a new key", "PUT over a key":
        compare(title, count, {"unversioned": partial(put, plain), "versioned": partial(put, kept)})
    first = log_index()
    for number in range((FEW - 2) * count):
        put(kept, number % count)
    print(f"Raft entries per versioned PUT, with background work: {(log_index() - first) / (FEW - 2) / count:.2f}")


def measure_depth(client: DfsClient, kept: BucketClient, count: int, versions: int) -> None:
    tree = client.objects("/kept")
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(lambda _: tree.put("many/0", b"").size, range(versions)))
    requests: dict[str, Callable[[str], object]] = {
        "PUT": lambda key: kept.put(key, CONTENT),
        "GET": lambda key: list(kept.get(key)),
        f"page of {FEW} versions": lambda key: kept.list_versions(key, FEW),
    }

    def send(request: Callable[[str], object], pattern: str, number: int) -> None:
        request(pattern.format(number))

    for title, request in requests.items():
        patterns = {f"{FEW} versions": "few/{}", f"{versions} versions": "many/0"}
        compare(title, count, {name: partial(send, request, pattern) for name, pattern in patterns.items()})


def await_sweeps(client: DfsClient) -> None:
    core_of(client).ask(m.ListSnapshots("/kept"), m.ListSnapshotsReply)  # a request for the whole tree waits for them


def measure_sweeps(client: DfsClient) -> None:
    """Time a change of a whole directory, up to the end of its sweep."""
    client.make_directory("/tree")
    count = sum(client.copy("/plain/few", f"/tree/{it}", recursive=True).file_count for it in range(20))
    changes: dict[str, Callable[[], object]] = {
        "move into the bucket": partial(client.rename, "/tree", "/kept/tree"),
        "move within it": partial(client.rename, "/kept/tree", "/kept/moved"),
        "delete": partial(client.delete, "/kept/moved", recursive=True),
    }
    for title, change in changes.items():
        began_s = time.perf_counter()
        change()
        await_sweeps(client)
        print(f"{title}, {count} files: {time.perf_counter() - began_s:.1f} s")


def probe(client: DfsClient, is_done: Callable[[], bool]) -> dict[str, list[float]]:
    """Return the times of requests for an unversioned directory, in milliseconds. A failure ends the benchmark."""
    requests = {"stat": partial(client.stat, "/other"), "put": partial(client.put, b"x", "/other/f", overwrite=True)}
    times: dict[str, list[float]] = {name: [] for name in requests}
    while not (times["put"] and is_done()):
        for name, request in requests.items():
            time.sleep(PROBE_PAUSE_S)
            began_s = time.perf_counter()
            request()
            times[name].append(1000 * (time.perf_counter() - began_s))
    return times


def probe_inside(client: DfsClient, directories: int, width: int, is_done: Callable[[], bool]) -> dict[str, float]:
    """Return the longest time of each kind of request for the old and new names of the directory, in seconds."""
    ask = core_of(client).ask
    requests: dict[str, Callable[[str], object]] = {
        "stat": lambda key: client.stat(f"/kept/{key}"),
        "put": lambda key: client.put(b"", f"/kept/{key}", overwrite=True, parents=True),
        "list": lambda key: list(client.list(f"/kept/{key.rpartition('/')[0]}")),
        "list objects": lambda key: ask(m.ListObjects("/kept", 1, start=key), m.ListObjectsReply),
        "list versions": lambda key: ask(m.ListVersions("/kept", 1, start=key), m.ListVersionsReply),
    }
    longest: dict[str, float] = {}
    while not (longest and is_done()):
        for name, request in requests.items():
            time.sleep(PROBE_PAUSE_S)
            key = f"{random.choice(('tree', 'moved'))}/{random.randrange(directories)}/{random.randrange(width)}"
            began_s = time.perf_counter()
            with suppress(NotFound):
                request(key)
            longest[name] = max(longest.get(name, 0), time.perf_counter() - began_s)
    return longest


def measure_interference(owner: DfsClient, other: DfsClient, inside: DfsClient, count: int) -> None:
    """Compare the requests of `other` before and during each change that `owner` makes to `count` versioned files.

    Meanwhile, `inside` uses those files.
    """
    for path in "/other", "/seed", "/kept", "/kept/tree":
        owner.make_directory(path)
    owner.put(CONTENT, "/file")
    for number in range(width := min(count, 1000)):
        owner.copy("/file", f"/seed/{number}")
    for number in range(count // width):
        owner.copy("/seed", f"/kept/tree/{number}", recursive=True)
    owner.versioning.set("/kept", m.VersioningState.ENABLED)

    def expire() -> None:
        owner.versioning.set("/kept", keep_s=1)
        while owner.stat("/kept").size:
            time.sleep(1)

    def complete(change: Callable[[], object]) -> float:
        began_s = time.perf_counter()
        change()
        await_sweeps(owner)
        return time.perf_counter() - began_s

    changes: dict[str, Callable[[], object]] = {
        "move": partial(owner.rename, "/kept/tree", "/kept/moved"),
        "delete": partial(owner.delete, "/kept/moved", recursive=True),
        "expire": expire,
    }
    with ThreadPoolExecutor(2) as pool:
        for title, change in changes.items():
            before = probe(other, pool.submit(time.sleep, min(20, count / 2000)).done)
            work = pool.submit(complete, change)
            waits = None if change is expire else pool.submit(probe_inside, inside, count // width, width, work.done)
            during = probe(other, work.done)
            print(f"{title}, {count // width * width} files: {work.result():.0f} s")
            if waits is not None:
                print(f"  longest wait inside: {', '.join(f'{it} {s:.2f} s' for it, s in waits.result().items())}")
            for name in before:
                pairs = {it.__name__: (it(before[name]), it(during[name])) for it in (median, mean, p99)}
                texts = (f"{it} {old:.2f} -> {new:.2f} ms ({new / old:.1f}x)" for it, (old, new) in pairs.items())
                print(f"  {name}: {', '.join(texts)}; longest {max(during[name]):.0f} ms", flush=True)


def p99(times: list[float]) -> float:
    return sorted(times)[len(times) * 99 // 100]


def measure_memory(count: int) -> tuple[float, float]:
    """Return the bytes of a key's first and second old version: locked, with S3 metadata, without a chunk."""
    state, sequence = MasterState(), itertools.count()

    def apply(build: Callable[[CallId], m.Message]) -> None:
        number = next(sequence)
        command = build(CallId(SessionId(bytes(range(16))), number, number))
        reply = state.apply_encoded(encode_command(1_800_000_000_000 + number, command))
        assert not isinstance(reply, m.ErrorReply), reply

    def put(number: int, call: CallId) -> m.Message:
        new = Metadata(0, os.urandom(16), (("content-type", "image/jpeg"),)).attributes()
        return m.CommitFile(call, f"/b/{number % 100}/object-{number:08}", (), (), 3, True, True, 0, new, 0, 1)

    retention = m.DefaultRetention(LockMode.GOVERNANCE, days=30)
    apply(lambda _: RaiseLevel(LEVEL))
    apply(lambda call: m.MakeDirectory(call, "/b"))
    apply(lambda call: m.SetVersioning(call, "/b", m.VersioningState.ENABLED, retention=retention))
    tracemalloc.start()
    sizes = []
    for _ in range(3):
        for number in range(count):
            apply(partial(put, number))
        gc.collect()
        sizes.append(tracemalloc.get_traced_memory()[0] / count)
    tracemalloc.stop()
    return sizes[1] - sizes[0], sizes[2] - sizes[1]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale versions", description=__doc__)
    parser.add_argument("--count", type=int, default=1000, help="requests of each case (default: 1000)")
    parser.add_argument("--versions", type=int, default=100_000, help="of one key (default: 100000)")
    parser.add_argument("--sweeps", type=int, metavar="FILES", help="files in the large directory, such as 200000")
    given = parser.parse_args()
    if min(given.count, given.versions, 1 if given.sweeps is None else given.sweeps) <= 0:
        parser.error("all values must be positive")
    exit_on_signals()
    if given.sweeps:
        with (
            cluster_in(directory_with_space(GIB), Network(), fsync="yes") as cluster,
            cluster.client(timeout_s=SWEEP_TIMEOUT_S) as owner,
            cluster.client() as other,
            cluster.client() as inside,
        ):
            measure_interference(owner, other, inside, given.sweeps)
        return
    with (
        cluster_in(directory_with_space(GIB), Network(), fsync="yes") as cluster,
        gateway_of(cluster) as gateway,
        cluster.client() as client,
        closing(BucketClient(gateway, "plain")) as plain,
        closing(BucketClient(gateway, "kept")) as kept,
    ):
        plain.create_bucket()
        kept.create_bucket()
        client.versioning.set("/kept", m.VersioningState.ENABLED)
        measure_puts(client, plain, kept, given.count)
        kept.close()  # the gateway would close the idle connection
        measure_depth(client, kept, given.count, given.versions)
        measure_sweeps(client)
    first, further = measure_memory(20 * given.count)
    print(f"master memory: {first:.0f} bytes for a key's first old version, {further:.0f} for each further one")


if __name__ == "__main__":
    with noise_checked("versions"):
        main()

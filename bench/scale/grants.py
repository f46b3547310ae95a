"""Compare a key with 100 grants to a key with one, and `dfs du --by-owner` to `dfs find`, on an encrypted cluster.

Run `python -m bench scale grants [FILES]`. Both sides take turns, and each ratio is the median of the rounds.
"""

import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from bench.groups import cluster_in
from bench.harness.machine import noise_checked
from bench.harness.network import Network
from bench.harness.s3_client import BucketClient
from bench.harness.s3_servers import gateway_of
from bench.harness.signals import exit_on_signals
from bench.report.markdown import table
from dfs.documents import s3_credentials_json
from dfs.testing.cluster import ClusterUnderTest

GRANTS: Final = 100
FILES: Final = 50_000
RIGHTS: Final = "read,list,write"

type Job = Callable[[], object]


def compared(jobs: Sequence[Job], calls: int, rounds: int) -> list[str]:
    """Return the time of one call of each of two jobs, and the speed of the second relative to the first."""

    def timed_ms(job: Job) -> float:
        began_s = time.perf_counter()
        for _ in range(calls):
            job()
        return 1000 * (time.perf_counter() - began_s) / calls

    _, *pairs = ([timed_ms(job) for job in jobs] for _ in range(rounds + 1))
    times = (f"{statistics.median(each):,.2f} ms" for each in zip(*pairs, strict=True))
    return [*times, f"{statistics.median(first / second for first, second in pairs):.2f}"]


def run(cluster: ClusterUnderTest, *arguments: str) -> None:
    cluster.run_cli(*arguments).check_returncode()


def download(bucket: BucketClient) -> None:
    for _ in bucket.get("small"):
        pass


def measure(directory: Path, file_count: int) -> str:
    with ExitStack() as stack:
        cluster = stack.enter_context(cluster_in(directory, Network(), encrypt="yes"))
        gateway, admin = stack.enter_context(gateway_of(cluster)), stack.enter_context(cluster.client())
        keys = [admin.keys.create(name, "/bucket0", RIGHTS) for name in ("one", "many")]
        for number in range(1, GRANTS):
            admin.keys.grant("many", f"/bucket{number}", RIGHTS)
        admin.put(bytes(1024), "/bucket0/small")
        stats, gets = [], []
        for key in keys:
            access_key, secret_key = s3_credentials_json(admin.keys.key_file(key).key).values()
            server = replace(gateway, access_key=access_key, secret_key=secret_key)
            bucket = stack.enter_context(closing(BucketClient(server, "bucket0")))
            stats.append(partial(stack.enter_context(admin.as_key(key)).stat, "/bucket0/small"))
            gets.append(partial(download, bucket))
        rows = [
            [f"`stat` with 1 and {GRANTS} grants", *compared(stats, calls=100, rounds=50)],
            [f"S3 GET of 1 KiB with 1 and {GRANTS} grants", *compared(gets, calls=50, rounds=50)],
        ]
        admin.put_many({f"/tree/{number // 500}/{number}": b"x" for number in range(file_count)}, parents=True)
        find, usage = partial(run, cluster, "find", "/tree"), partial(run, cluster, "du", "--by-owner", "/tree")
        rows.append(
            [f"`find` and `du --by-owner` of {file_count:,} files", *compared([find, usage], calls=1, rounds=5)]
        )
    return table(["Job", "First", "Second", "Relative speed"], rows)


if __name__ == "__main__":
    exit_on_signals()
    with noise_checked("grants"), tempfile.TemporaryDirectory(prefix="dfs-bench-") as scratch:
        print(measure(Path(scratch), int(sys.argv[1]) if sys.argv[1:] else FILES))

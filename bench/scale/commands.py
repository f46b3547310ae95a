"""Time short commands from start to exit: `dfs` on an encrypted cluster, and `mc` and `rclone` on four MinIO nodes.

Run `python -m bench scale commands [ROUNDS]` as root. Such a command spends most of its time on starting and
connecting. The programs take turns, and the output of each run is checked.
"""

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from bench.demo import Failure
from bench.groups import cluster_in
from bench.harness.machine import noise_checked
from bench.harness.network import Network, enter
from bench.harness.s3_client import BucketClient, S3Server
from bench.harness.s3_servers import minio_nodes, program
from bench.harness.signals import exit_on_signals
from bench.report.markdown import table

ROUNDS: Final = 15
CONTENT: Final = b"x" * 4095 + b"\n"
FILES: Final = {"few": 10, "many": 1_000}  # by directory
DFS: Final = str(Path(sys.executable).with_name("dfs"))


def jobs(source: Path) -> dict[tuple[str, int], list[list[str]]]:
    """Return the command of each program, by the job's name and the lines that it prints."""
    mc, rclone = program("mc"), program("rclone")
    listings = {
        (f"List {count:,} files", count): [
            [DFS, "ls", f"/bench/{name}"],
            [mc, "ls", f"peer/bench/{name}"],
            [rclone, "lsf", f"peer:bench/{name}"],
        ]
        for name, count in FILES.items()
    }
    return listings | {
        ("Print 4 KiB", 1): [
            [DFS, "cat", "/bench/few/0"],
            [mc, "cat", "peer/bench/few/0"],
            [rclone, "cat", "peer:bench/few/0"],
        ],
        ("Store 4 KiB", 0): [
            [DFS, "put", "--force", str(source), "/bench/new"],
            [mc, "put", "--quiet", str(source), "peer/bench/new"],
            [rclone, "copyto", "--ignore-times", str(source), "peer:bench/new"],
        ],
    }


def peer_variables(minio: S3Server) -> dict[str, str]:
    remote = {"TYPE": "s3", "PROVIDER": "Minio", "ENDPOINT": minio.url, "ENV_AUTH": "true"}
    return {
        "AWS_ACCESS_KEY_ID": minio.access_key,
        "AWS_SECRET_ACCESS_KEY": minio.secret_key,
        "MC_HOST_peer": minio.url.replace("://", f"://{minio.access_key}:{minio.secret_key}@"),
        "SSL_CERT_FILE": minio.certificate,
        **{f"RCLONE_CONFIG_PEER_{name}": value for name, value in remote.items()},
    }


def timed_ms(command: Sequence[str], lines: int, environment: Mapping[str, str]) -> float:
    began_s = time.perf_counter()
    done = subprocess.run(command, env=environment, capture_output=True, check=False)
    elapsed_s = time.perf_counter() - began_s
    if done.returncode != 0 or (lines and done.stdout.count(b"\n") != lines):
        raise Failure(f"{' '.join(command)} failed: {done.stderr or done.stdout[:300]!r}")
    return 1000 * elapsed_s


def measure(directory: Path, rounds: int) -> str:
    keys = [f"{name}/{number}" for name, count in FILES.items() for number in range(count)]
    (source := directory / "source").write_bytes(CONTENT)
    with ExitStack() as stack:
        minio = stack.enter_context(minio_nodes(directory / "minio"))
        enter(minio.network_namespace)
        cluster = stack.enter_context(cluster_in(directory, Network(), fsync="yes", encrypt="yes", local_reads="no"))
        with cluster.client() as client, closing(BucketClient(minio, "bench")) as bucket:
            client.put_many({f"/bench/{key}": CONTENT for key in keys}, parents=True)
            bucket.create_bucket()
            for key in keys:
                bucket.put(key, memoryview(CONTENT))
        environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "LANG": "C.UTF-8", **peer_variables(minio)}
        environment |= {"DFS_CONFIG": str(cluster.config_path), "DFS_SETTINGS": str(directory / "metadata.json")}
        rows = []
        for (job, lines), commands in jobs(source).items():
            _, *times = ([timed_ms(command, lines, environment) for command in commands] for _ in range(rounds + 1))
            rows.append([job, *(f"{statistics.median(each):.0f} ms" for each in zip(*times, strict=True))])
    return table(["Command", "dfs", "mc", "rclone"], rows)


if __name__ == "__main__":
    exit_on_signals()
    with noise_checked("commands"), tempfile.TemporaryDirectory(prefix="dfs-bench-") as scratch:
        print(measure(Path(scratch), int(sys.argv[1]) if sys.argv[1:] else ROUNDS))

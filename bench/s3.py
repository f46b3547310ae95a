r"""`python -m bench s3`: benchmark the S3 gateway of a temporary cluster, in turns with other S3 servers.

The published peers are conda-forge's `minio-server` and `seaweedfs`. Start them in an empty directory:

    mkdir d1 d2 d3 d4 master filer v1 v2 v3
    export AWS_ACCESS_KEY_ID=bench AWS_SECRET_ACCESS_KEY=bench-secret
    export MINIO_ROOT_USER=bench MINIO_ROOT_PASSWORD=bench-secret MINIO_UPDATE=off MINIO_BROWSER=off
    export MINIO_STORAGE_CLASS_STANDARD=EC:2 MINIO_ROOTDRIVE_THRESHOLD_SIZE=1MiB
    minio server --address 127.0.0.1:19000 "$PWD/d{1...4}" &
    weed master -ip=127.0.0.1 -mdir=master -peers=none -defaultReplication=002 -volumeSizeLimitMB=1024 \
      -telemetry=false &
    for n in 1 2 3; do weed volume -ip=127.0.0.1 -port=808$n -dir=v$n -master=127.0.0.1:9333 -max=500 & done
    weed filer -ip=127.0.0.1 -master=127.0.0.1:9333 -defaultStoreDir=filer -defaultReplicaPlacement=002 \
      -s3 -s3.ip.bind=127.0.0.1 -s3.port=19001 -s3.port.iceberg=0 &
    sleep 30
    echo 'fs.configure -locationPrefix=/buckets/ -replication=002 -fsync -apply' |
      weed shell -master=127.0.0.1:9333 -filer=127.0.0.1:8888

The file for `--peers` has a table for each. The performance page shows the name and the note.

    [[peer]]
    name = "MinIO 2025-01-20"
    url = "http://127.0.0.1:19000"
    access_key = "bench"
    secret_key = "bench-secret"
    note = "one process with synced 2+2 erasure coding, so it writes 2 bytes where dfs writes 3."

    [[peer]]
    name = "SeaweedFS 4.18"
    url = "http://127.0.0.1:19001"
    access_key = "bench"
    secret_key = "bench-secret"
    note = "3 replicas. It ignores the configured fsync for S3 uploads."

Where the CPU time of dfs goes, by py-spy and /proc:

- GET of 4 KiB: the masters use nearly half, because they confirm the leadership for each linearizable read.
- GET of 1 MiB: the masters use about a third, and Python in the gateway most of the rest. The gateway caches fewer
  descriptors than there are objects, so it asks a chunk server for one in nearly every request.
- GET of 128 MiB: the gateway spends more than half of its time in the kernel, mostly on copies. An object that is not
  in the page cache goes through a chunk server, and takes longer.
- PUT of 4 KiB: the masters use two thirds. The cost of a large PUT is writing and syncing three replicas.
  On a virtual machine that returns free memory to its host, most of that is faulting in new page cache: `dd` with
  `conv=fsync` wrote 220 MiB/s there, and 1,000 MiB/s with `oflag=direct`.
- PUT of 1 MiB: the chunk servers use more than half. In the gateway, MD5 and TLS are the largest parts.
- LIST: the leader and the gateway have equal shares, in proportion to the number of keys.
"""

import argparse
import datetime as dt
import os
import re
import subprocess
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Final

from bench.demo import Failure, directory_with_space
from bench.groups import cluster_in
from bench.harness.aims import DFS
from bench.harness.figures import Report
from bench.harness.machine import commit, describe
from bench.harness.network import Network
from bench.harness.rounds import TINY, Site, Sizes, run_group
from bench.harness.s3_client import S3Server, read_peers
from bench.harness.signals import exit_on_signals
from bench.report import s3_section
from bench.report.table import noise_lines
from bench.workloads.s3 import PARTS, STORED_MAX, s3_requests
from dfs.config import GIB, MIB
from dfs.errors import DfsError
from dfs.testing.cluster import ClusterUnderTest

PRESETS: Final = {"page": Sizes(warm_ups=0, large=128 * MIB), "tiny": TINY}
REPLICAS: Final = 3


def parsed(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench s3",
        description="Measure PUT, GET and LIST on the S3 gateway of a temporary cluster, and on other S3 servers. Each "
        "server gets a new bucket with up to 1.4 GiB per round, which is deleted at the end.",
    )
    parser.add_argument(
        "--peers",
        type=Path,
        metavar="FILE",
        help="a TOML file with a [[peer]] table for each other server: name, url, access_key, secret_key, and "
        "optionally note, region and network_namespace",
    )
    parser.add_argument("--preset", choices=PRESETS, default="page", help="workload sizes (default: page)")
    parser.add_argument("--rounds", type=int, help="number of rounds")
    parser.add_argument("--seconds", type=float, help="duration of each measurement")
    parser.add_argument("--only", nargs="+", choices=PARTS, help="objects of 4 KiB, 1 MiB or 128 MiB, or listings")
    parser.add_argument("--remote", action="store_true", help="read all replicas over TCP, as on another machine")
    parser.add_argument("--json", type=Path, metavar="FILE", help="where to save the results (default: in build/)")
    parser.add_argument("--page", type=Path, metavar="FILE", help="replace the S3 section of this performance page")
    given = parser.parse_args(arguments)
    given.json = given.json or Path("build", "bench-s3-remote.json" if given.remote else "bench-s3.json")
    if given.page is not None and (given.only is not None or given.remote):
        parser.error("--page cannot be combined with --only or --remote")
    if given.page is not None and not given.page.is_file():
        parser.error(f"{given.page} is not a file")
    if given.rounds is not None and given.rounds < 1:
        parser.error("--rounds must be at least 1")
    if given.seconds is not None and not 0 < given.seconds <= 300:
        parser.error("--seconds must be more than 0 and at most 300")
    return given


def measure(peers: Sequence[S3Server], sizes: Sizes, parts: Collection[str], *, is_remote: bool) -> Report:
    stored = sizes.rounds * ((sizes.concurrency + 1) * sizes.large + 2 * STORED_MAX)
    parent, network = directory_with_space(GIB + REPLICAS * stored), Network()
    group, local_reads = ("s3-remote", "no") if is_remote else ("s3", "yes")
    with cluster_in(parent, network, fsync="yes", local_reads=local_reads) as cluster, gateway_of(cluster) as gateway:
        site = Site(cluster, cluster.folder, None, sizes, network)
        figures, calibrations = run_group(group, partial(s3_requests, [gateway, *peers], parts), site)
    when = dt.datetime.now(dt.UTC).isoformat(timespec="seconds")
    notes = "\n".join(f"{peer.name}: {peer.note}" for peer in peers if peer.note)
    return Report(when, commit(), describe(parent), asdict(sizes), tuple(figures), tuple(calibrations), peer_note=notes)


@contextmanager
def gateway_of(cluster: ClusterUnderTest) -> Iterator[S3Server]:
    """Run a gateway on a free loopback port, and create an access key for it."""
    with cluster.client() as client:
        key = client.keys.key_file(client.keys.create("bench", "/", "read,list,write")).key
    command = [sys.executable, "-P", "-m", "dfs", "--config", str(cluster.config_path), "s3", "--listen", "127.0.0.1:0"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("DFS_")}
    environment |= {"DFS_KEY_FILE": "", "DFS_SETTINGS": str(cluster.folder / "metadata.json")}
    with subprocess.Popen(  # in its own session, so that it outlasts Ctrl-C until the bucket is deleted
        [*command, *s3_section.GATEWAY_OPTIONS],
        stdout=subprocess.PIPE,
        text=True,
        env=environment,
        start_new_session=True,
    ) as process:
        try:
            assert process.stdout is not None, "stdout is a pipe"
            if (url := re.search(r"http://\S+", process.stdout.readline())) is None:
                raise Failure("the S3 gateway did not start")
            yield S3Server(DFS, url[0], key.id.hex().upper(), key.secret.hex())
        finally:
            process.terminate()


def main(arguments: Sequence[str]) -> None:
    given = parsed(arguments)
    sizes = PRESETS[given.preset]
    sizes = replace(sizes, rounds=given.rounds or sizes.rounds, seconds=given.seconds or sizes.seconds)
    exit_on_signals()
    try:
        peers = [] if given.peers is None else read_peers(given.peers)
        if given.page is not None and (unexplained := [peer.name for peer in peers if not peer.note]):
            raise Failure(f"--page needs a note with the durability settings of {', '.join(unexplained)}")
        report = measure(peers, sizes, given.only or PARTS, is_remote=given.remote)
        report.save(given.json)
        print(s3_section.results_table(report), *noise_lines(report), f"results saved to {given.json}", sep="\n")
        if given.page is not None:
            s3_section.write(report, given.page)
    except (Failure, DfsError, OSError, ValueError) as error:
        sys.exit(f"FAILED: {error}")

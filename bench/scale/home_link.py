"""Run `dfs sync` in both directions over slow links, directly and through `ssh -D`, with an access key.

Each run has a link of its own, and all run concurrently. "Use" is the size of the files relative to what the link can
carry from the start to the exit of the command. "Bytes per byte" counts the IP packets in the direction of the data.
With --interruptions, the command is killed that often, at random points, and run again.
Usage, as root: python -m bench scale home_link

Results for files of 3 MiB, a round trip of 40 ms and a queue of 200 ms: the use is 92% to 95% directly, and 90% to 94%
through `ssh -D`. Every run had 1.04 bytes per byte, which is the overhead of the headers.

With `--mbit 8 --size 209715200 --files 1 --interruptions 5`, a transfer takes 1.12 bytes per byte up and 1.09 down, or
1.40 and 1.13 through `ssh -D`.
"""

import argparse
import filecmp
import itertools
import os
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from bench.harness.home_link import Direction, home_links
from bench.harness.network import Host, is_permitted, separate_hosts
from dfs.client import DfsClient
from dfs.client.settings import Settings
from dfs.config import MIB
from dfs.testing.cluster import ClusterUnderTest
from tests.support import ssh

NODES: Final = ("m1", "m2", "m3", "c1", "c2", "c3")
POLL_S: Final = 0.05


class Run(NamedTuple):
    mbit: float
    path: str  # direct or ssh
    direction: str  # up or down

    @property
    def name(self) -> str:
        return "-".join(map(str, self))


def prepare(run: Run, folder: Path, admin: DfsClient, size: int, seconds: float, count_min: int) -> int:
    """Create the files of a run, which take about `seconds`, and its settings. Return their total size."""
    (source := folder / "source").mkdir(parents=True)
    count = max(count_min, round(seconds * run.mbit * 1e6 / 8 / size))
    admin.make_directory(f"/{run.name}")
    for number in range(count):
        (file := source / f"{number}.jpg").write_bytes(os.urandom(size))
        if run.direction == "down":
            admin.put(file, f"/{run.name}/{file.name}")
    proxy = ssh.PROXY if run.path == "ssh" else None
    Settings(key_file=str(folder.parent / "key"), proxy=proxy).save(folder / "metadata.json")
    return count * size


def kill_at(command: list[str], environ: dict[str, str], link: Direction, sent: int) -> None:
    """Run a command until its link has carried `sent` bytes in all."""
    with subprocess.Popen(command, env=environ, stdout=subprocess.DEVNULL) as process:
        while link.sent.value < sent and process.poll() is None:
            time.sleep(POLL_S)
        process.kill()


def measure(run: Run, folder: Path, host: Host, link: Direction, size: int, admin: DfsClient, kills: int) -> str:
    source, copy, remote = folder / "source", folder / "copy", f"dfs:/{run.name}"
    operands = [str(source), remote] if run.direction == "up" else [remote, str(copy)]
    environ = {"DFS_SETTINGS": str(folder / "metadata.json"), "XDG_STATE_HOME": str(folder), "PATH": os.environ["PATH"]}
    began_s, before = time.monotonic(), link.sent.value
    command = [*host.launcher(), sys.executable, "-m", "dfs", "sync", *operands]
    for offset in sorted(random.Random(run.name).sample(range(size), kills)):
        kill_at(command, environ, link, before + offset)
    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    use, ratio = size / link.bytes_per_s / (time.monotonic() - began_s), (link.sent.value - before) / size
    head = f"| {run.mbit:g} | {run.path} | {run.direction} | {size / MIB:.0f} |"
    if done.returncode:
        return f"{head} failed: {done.stderr.strip()[:200]!r} | |"
    for file in source.iterdir():
        if run.direction == "up":
            assert admin.read_file(f"/{run.name}/{file.name}")[1] == file.read_bytes(), file
        else:
            assert filecmp.cmp(file, copy / file.name, shallow=False), file
    return f"{head} {use:.0%} | {ratio:.2f} |"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale home_link", description=__doc__)
    parser.add_argument("--mbit", type=float, nargs="+", default=[1, 2, 20], help="the rates of the links")
    parser.add_argument("--round-trip-ms", type=float, default=40)
    parser.add_argument("--queue-ms", type=float, default=200, help="the longest wait of a packet in the modem")
    parser.add_argument("--size", type=int, default=3 * MIB, help="bytes per file")
    parser.add_argument("--seconds", type=float, default=60, help="per run, but at least --files files")
    parser.add_argument("--files", type=int, default=4)
    parser.add_argument("--interruptions", type=int, default=0)
    given = parser.parse_args()
    if not (is_permitted() and ssh.is_available()):
        raise SystemExit("this needs root, iproute2, and the client and server of OpenSSH")
    runs = [Run(*it) for it in itertools.product(given.mbit, ("direct", "ssh"), ("up", "down"))]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hosts = stack.enter_context(separate_hosts(["servers", *(run.name for run in runs)]))
        server = hosts["servers"]
        addresses, launchers = dict.fromkeys(NODES, server.address), dict.fromkeys(NODES, server.launcher())
        cluster = ClusterUnderTest(
            folder,
            chunk_servers=3,
            chunk_size=64 * MIB,
            settings={"encrypt": "yes"},
            hosts=addresses,
            launchers=launchers,
        )
        admin = stack.enter_context(stack.enter_context(cluster).client())
        admin.keys.key_file(admin.keys.create("pc", "/", "read,list,write")).write(folder / "key")
        sizes = {run: prepare(run, folder / run.name, admin, given.size, given.seconds, given.files) for run in runs}
        rates = {hosts[run.name]: run.mbit * 1e6 for run in runs}
        links = stack.enter_context(home_links(server, rates, given.round_trip_ms / 1000, given.queue_ms / 1000))
        stack.enter_context(ssh.ssh_server(folder, server.launcher(), server.address))
        for run in runs:
            if run.path == "ssh":
                stack.enter_context(ssh.ssh_tunnel(folder, hosts[run.name].launcher(), server.address))
        pool, rows = stack.enter_context(ThreadPoolExecutor(len(runs))), []
        for run in runs:
            host = hosts[run.name]
            link = links[host][run.direction == "down"]
            rows.append(
                pool.submit(measure, run, folder / run.name, host, link, sizes[run], admin, given.interruptions)
            )
            time.sleep(1)  # so that the commands do not compete for the CPUs while they start
        print("| Mbit/s | Path | Direction | MiB | Use | Bytes per byte |\n| ---: | --- | --- | ---: | ---: | ---: |")
        for row in rows:
            print(row.result(), flush=True)


if __name__ == "__main__":
    main()

"""Measure 4+2 erasure coding against three replicas, on a real cluster of six chunk servers on this machine.

Space is the size of the replica files and volumes on disk, per byte of file content. The large files have sizes from 2
to 200 MiB, uniform on a logarithmic scale. The source tree has the .py files of the standard library and the installed
packages.

Each round reads the same ranges of the coded and the replicated files in turns, over TCP and from the page cache.

Memory is that of a generated chunk map, per data chunk and including its share of the parity chunks and the group.
Each group is on a random copyset.

Results on two cores: with `--only memory --chunks 200000 --servers 30`, the 50,000 groups have 2,250 shapes, and take
470 B per data chunk. Reading only the chunks of a dead server has 0.16 of the replicated speed, because a decoded byte
is transferred four times. The published speeds are relative, because the machine failed the noise check.
"""

import argparse
import contextlib
import itertools
import json
import random
import statistics
import sys
import sysconfig
import tempfile
import time
import tracemalloc
from collections.abc import Generator, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from bench.demo import Failure
from bench.harness.machine import noise_checked
from bench.harness.rounds import SETTINGS
from bench.harness.signals import exit_on_signals
from bench.scale.many_files import note
from bench.scale.state_scale import LENGTH_MAX, START_MS, Load
from dfs.client import DfsClient, ReadRules
from dfs.client.packs import PackItem
from dfs.client.read.open_file import extent_at
from dfs.config import MIB
from dfs.errors import DfsError
from dfs.master.healing.copysets import copysets
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.views import Group
from dfs.rules.checksum import crc32c
from dfs.rules.erasure import Code
from dfs.rules.ids import ChunkHandle
from dfs.testing.cluster import ClusterUnderTest, wait_until

CODE: Final = Code(4, 2)
CODED, REPLICATED = "/coded", "/replicated"
FILE_SIZE_MIN, FILE_SIZE_MAX = 2 * MIB, 200 * MIB
WAIT_S: Final = 300.0  # for a conversion
QUIET_S: Final = 6.0  # disk usage is final once it has not changed for longer than the interval of volume compaction
CLUSTER_SETTINGS: Final = {**SETTINGS, "erasure_rate": "0", "compaction_interval": "2 s", "repair_after": "1 h"}

Figures = Generator[tuple[str, float]]


class Span(NamedTuple):
    """An extent of a coded file."""

    name: str
    offset: int
    length: int
    is_decoded: bool  # the masters list its decoders instead of its one replica


def add_replicated(load: Load, chunks: ChunkMap) -> None:
    for _ in range(CODE.data_count):
        it = load.chunk(load.rng.randrange(MIB, LENGTH_MAX))
        chunks.add(it.handle, it.length, it.crc, it.servers, 3, 1)


def add_coded(load: Load, chunks: ChunkMap) -> None:
    sets = copysets(tuple((it, "") for it in load.servers), CODE.width, CODE.width) or [frozenset(load.servers)]
    homes = load.rng.sample(sorted(load.rng.choice(sets)), CODE.width)
    members = [load.chunk(load.rng.randrange(MIB, LENGTH_MAX)) for _ in homes]
    for index, (it, home) in enumerate(zip(members, homes, strict=True)):
        is_data = index < CODE.data_count
        chunks.add(it.handle, it.length, it.crc, (home,), 3 * is_data, int(is_data))
    handles = tuple(ChunkHandle(bytes(bytearray(it.handle))) for it in members)  # a log command has its own objects
    chunks.form_group(Group(Code.parse(str(CODE)), handles, START_MS + len(chunks)), homes)


def measure_memory(count: int, server_count: int) -> Figures:
    group_count = count // CODE.data_count
    for label, add in (("replicated", add_replicated), ("coded", add_coded)):
        load = Load(server_count)
        tracemalloc.start()
        for _ in range(group_count):
            add(load, load.state.parts.chunks)
        size = tracemalloc.get_traced_memory()[0]
        tracemalloc.stop()
        yield f"master_bytes_per_{label}_chunk", size / (group_count * CODE.data_count)
    yield "master_bytes_per_member", size / (group_count * CODE.width)
    yield "shapes", len(load.state.parts.chunks.groups.shapes())


def disk_usage(cluster: ClusterUnderTest) -> int:
    size = 0
    for pattern in ("c*/disk*/chunks/*/*", "c*/disk*/volumes/*"):
        for path in cluster.folder.glob(pattern):
            with contextlib.suppress(FileNotFoundError):
                size += path.stat().st_blocks * 512
    return size


def has_garbage(cluster: ClusterUnderTest, client: DfsClient) -> bool:
    stored = sum(it.length for server in cluster.config.chunk_servers for it in cluster.replicas(server.name))
    return stored > client.cluster_status().space.chunk_stored_size


def convert(cluster: ClusterUnderTest, client: DfsClient) -> int:
    """Code the directory, and return the bytes on disk once the replicas are deleted."""
    client.erasure.set(CODED, str(CODE), after_s=0)
    size, changed_s = 0, time.monotonic()

    def is_finished() -> bool:
        nonlocal size, changed_s
        status, usage, before = client.cluster_status().erasure, client.erasure.list(CODED)[0].usage, size
        size = disk_usage(cluster)
        is_trimmed = 0 < status.stored_size == status.coded_size + status.parity_size
        if size != before or usage is None or usage.pending_size or not is_trimmed:
            changed_s = time.monotonic()
        return time.monotonic() - changed_s > QUIET_S and not has_garbage(cluster, client)

    wait_until(is_finished, WAIT_S, "the conversion has finished", interval_s=0.5)
    return size


@contextlib.contextmanager
def new_cluster(directory: Path) -> Iterator[tuple[ClusterUnderTest, DfsClient]]:
    directory.mkdir()
    with ClusterUnderTest(
        directory, masters=1, chunk_servers=CODE.width, chunk_size=64 * MIB, settings=CLUSTER_SETTINGS
    ) as cluster:
        cluster.wait_settled()
        with cluster.client(reads=ReadRules(local=False)) as client:
            yield cluster, client


def source_files(size_max: int) -> Iterator[tuple[str, Path]]:
    """Yield the cluster path and the local path of Python sources, up to a total size."""
    for name in ("stdlib", "purelib"):
        root = Path(sysconfig.get_path(name))
        for path in sorted(filter(Path.is_file, root.rglob("*.py"))):
            if (size_max := size_max - path.stat().st_size) < 0:
                return
            yield f"{CODED}/{name}/{path.relative_to(root)}", path


def measure_tree(directory: Path, size_max: int) -> Figures:
    files = dict(source_files(size_max))
    count, size = len(files), sum(path.stat().st_size for path in files.values())
    with new_cluster(directory / "tree") as (cluster, client):
        client.put_many((PackItem(local, path) for path, local in files.items()), parents=True)
        yield "tree_files", count
        yield "tree_mib", size / MIB
        yield "tree_replicated_bytes_per_byte", disk_usage(cluster) / size
        yield "tree_coded_bytes_per_byte", convert(cluster, client) / size
        for path, content in client.read_many(files):
            if content != files[path].read_bytes():
                raise Failure(f"{path} differs from its source")


def put_large(client: DfsClient, root: str, total: int) -> dict[str, int]:
    """Store the same files on every call, and return their CRCs by name."""
    rng, crcs = random.Random(1), dict[str, int]()
    pattern = rng.randbytes(MIB + 1)  # no two blocks of a file are equal
    client.make_directory(root)
    while total:
        size = min(total, round(FILE_SIZE_MIN * (FILE_SIZE_MAX / FILE_SIZE_MIN) ** rng.random()))
        name, content = f"{len(crcs):04d}", memoryview(pattern * (size // MIB + 2))[len(crcs) :][:size]
        client.put(content, f"{root}/{name}")
        crcs[name], total = crc32c(content), total - size
    return crcs


def spans_of(client: DfsClient, name: str) -> Iterator[Span]:
    with client.open(f"{CODED}/{name}") as file:
        offset = 0
        while offset < file.size:
            located = extent_at(file, offset)
            yield Span(name, offset, located.extent.length, len(located.extent.replicas) != 1)
            offset = located.end


def compare_reads(client: DfsClient, label: str, spans: Sequence[Span], rounds: int) -> Figures:
    times = {root: [0.0] * rounds for root in (CODED, REPLICATED)}
    for number in range(rounds):
        for index, span in enumerate(spans):
            for root in sorted(times, reverse=(number + index) % 2 == 1):
                begun_s = time.perf_counter()
                sum(map(len, client.read(f"{root}/{span.name}", offset=span.offset, length=span.length)))
                times[root][number] += time.perf_counter() - begun_s
    for root, taken in times.items():
        yield f"{label}_{root[1:]}_mib_per_s", sum(span.length for span in spans) / MIB / statistics.median(taken)
    yield f"{label}_ratio", statistics.median(a / b for a, b in zip(times[REPLICATED], times[CODED], strict=True))


def check_content(client: DfsClient, crcs: dict[str, int]) -> None:
    """Read both copies of every file, which also loads them into the page cache."""
    for root, (name, expected) in itertools.product((CODED, REPLICATED), crcs.items()):
        crc = 0
        for piece in client.read(f"{root}/{name}"):
            crc = crc32c(piece, crc)
        if crc != expected:
            raise Failure(f"{root}/{name} differs from what was written")


def measure_large(directory: Path, total: int, rounds: int) -> Figures:
    with new_cluster(directory / "large") as (cluster, client):
        crcs = put_large(client, CODED, total)
        yield "large_files", len(crcs)
        yield "large_replicated_bytes_per_byte", disk_usage(cluster) / total
        yield "large_coded_bytes_per_byte", convert(cluster, client) / total
        put_large(client, REPLICATED, total)
        for label, victim in (("healthy", ""), ("one_dead", "c1"), ("two_dead", "c2")):
            if victim:
                cluster.kill(victim)
                wait_for_death(client, victim)
            check_content(client, crcs)
            spans = [span for name in crcs for span in spans_of(client, name)]
            yield from compare_reads(client, label, spans, rounds)
            if label == "one_dead" and (decoded := [span for span in spans if span.is_decoded]):
                yield "one_dead_decoded_share", sum(span.length for span in decoded) / total
                yield from compare_reads(client, "decoded_only", decoded, rounds)


def wait_for_death(client: DfsClient, name: str) -> None:
    def is_dead() -> bool:
        return not any(it.info.is_alive for it in client.cluster_status().servers if it.info.name == name)

    wait_until(is_dead, WAIT_S, f"the leader has noticed the death of {name}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench scale erasure", description=__doc__)
    for name, default, text in (
        ("--mib", 1024, "total size of the large files"),
        ("--tree-mib", 128, "maximum size of the source tree"),
        ("--rounds", 3, "rounds of each read"),
        ("--chunks", 100_000, "data chunks in the generated chunk map"),
        ("--servers", CODE.width, "chunk servers in the generated chunk map"),
    ):
        parser.add_argument(name, type=int, default=default, metavar="N", help=f"{text} (default: {default})")
    parser.add_argument("--only", choices=("memory", "tree", "large"), help="run one part")
    parser.add_argument("--directory", type=Path, help="where to create the clusters (default: a temporary directory)")
    given = parser.parse_args()
    if given.rounds < 1 or min(given.mib, given.tree_mib, given.chunks, given.servers) < CODE.width:
        parser.error(f"--rounds must be at least 1, and the other numbers at least {CODE.width}")
    exit_on_signals()
    figures = {}
    try:
        with tempfile.TemporaryDirectory(prefix="dfs-bench-", dir=given.directory) as temporary:
            directory = Path(temporary).resolve()
            parts = {
                "memory": measure_memory(given.chunks, given.servers),
                "tree": measure_tree(directory, given.tree_mib * MIB),
                "large": measure_large(directory, given.mib * MIB, given.rounds),
            }
            for part in [given.only] if given.only else parts:
                with contextlib.closing(parts[part]) as results:
                    for name, value in results:
                        figures[name] = round(value, 3)
                        note(f"{name}: {figures[name]}")
    except (Failure, DfsError, OSError) as error:
        sys.exit(f"FAILED: {error}")
    print(json.dumps(figures, indent=2))


if __name__ == "__main__":
    with noise_checked("erasure"):
        main()

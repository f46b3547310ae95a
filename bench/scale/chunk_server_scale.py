"""Measure chunk servers with many replicas: start-up time, memory, full chunk reports and idle CPU use.

The replicas are written directly to the disks of four servers and then committed to the masters.
Usage: python -m bench scale chunk_server_scale [replicas per server] [bytes per replica] [volumes | files]
`volumes` packs the replicas like small chunks; `files` stores one file per replica, like large chunks.

Result: with 50,000 replicas, a server starts in about 1.8 s, and typically uses less than 0.5% of a core when idle.
"""

import os
import re
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from bench.harness.machine import noise_checked
from dfs.chunk.storage.disk import CHUNK_DIRECTORY_COUNT
from dfs.chunk.storage.layout import encode_footer
from dfs.chunk.storage.store import FileStore
from dfs.client import DfsClient
from dfs.net.messages import REPORT_PAGE_MAX, CommitFile, StatReply
from dfs.net.parts import NewChunk, NewExtent
from dfs.rules.checksum import block_checksums, combine_blocks, crc32c
from dfs.rules.ids import ChunkHandle, ServerId, id_text, new_chunk_handle
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import ClusterUnderTest, wait_until
from dfs.testing.replicas import put

NAMES = ("c1", "c2", "c3", "c4")
CHUNKS_PER_FILE = 1000
SETTINGS = {"heartbeat_interval": "1 s", "dead_after": "10 s", "repair_after": "1 h", "scrub_period": "0 s"}
IDLE_S = 20.0  # duration of the idle measurement
WAIT_S = 120.0
TICKS = os.sysconf("SC_CLK_TCK")
PAGE = os.sysconf("SC_PAGE_SIZE")


def fill_volumes(disk: Path, count: int, data: bytes) -> list[ChunkHandle]:
    """Store replicas as a chunk server does, but without fsync. Return their handles."""
    store = FileStore([disk], "test", disk_reserve=0, fsync=False, volume_chunk_max=len(data))
    handles = [put(store, data, new_chunk_handle(now_ms())).handle for _ in range(count)]
    store.close()
    os.sync()
    return handles


def fill_files(disk: Path, count: int, data: bytes) -> list[ChunkHandle]:
    checksums = block_checksums(data)
    crc = combine_blocks(checksums, len(data))
    for number in range(CHUNK_DIRECTORY_COUNT):
        (disk / "chunks" / f"{number:02x}").mkdir(parents=True, exist_ok=True)
    handles = [new_chunk_handle(now_ms()) for _ in range(count)]
    for handle in handles:
        name = id_text(handle)
        (disk / "chunks" / name[:2] / name).write_bytes(data + encode_footer(handle, len(data), crc, checksums))
    return handles


FILLS: dict[str, Callable[[Path, int, bytes], list[ChunkHandle]]] = {"volumes": fill_volumes, "files": fill_files}


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def resident(pid: int) -> int:
    """Return the resident bytes of a process."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


def commit(client: DfsClient, server: ServerId, name: str, handles: list[ChunkHandle], data: bytes) -> None:
    """Commit one server's chunks as multi-chunk files with one replica."""
    crc = crc32c(data)
    for start in range(0, len(handles), CHUNKS_PER_FILE):
        chunks = tuple(
            NewChunk(handle, len(data), crc, (server,)) for handle in handles[start : start + CHUNKS_PER_FILE]
        )
        extents = tuple(NewExtent(number, 0, len(data)) for number in range(len(chunks)))
        path = f"/{name}-{start}"
        client._calls.call(  # the public API cannot commit chunks that the client did not write
            lambda call, path=path, chunks=chunks, extents=extents: CommitFile(call, path, chunks, extents, 1),  # type: ignore[misc]
            StatReply,
            Deadline.after(WAIT_S),
        )


def wait_for(cluster: ClusterUnderTest, words: str) -> None:
    """Wait until every chunk server has logged the pattern `words` since its last restart."""
    for name in NAMES:
        wait_until(
            lambda name=name: re.search(words, cluster.log_of(name).rpartition("stopped")[2]) is not None,  # type: ignore[misc]
            WAIT_S,
            f"{name} has logged {words}",
        )


def measure(cluster: ClusterUnderTest, count: int, size: int, kind: str) -> None:
    data = os.urandom(size)
    with cluster, cluster.client(timeout_s=60) as client:
        ids = {server.info.name: server.info.server_id for server in client.cluster_status().servers}
        leader, empty_size = cluster.leader(), resident(cluster.local.pids()[NAMES[0]])
        for name in NAMES:
            cluster.stop(name)
            handles = FILLS[kind](cluster.config.chunk_server(name).data_dirs[0], count, data)
            commit(client, ids[name], name, handles, data)
        print(f"{len(NAMES)} servers with {count:,} replicas of {size:,} bytes each, in {kind}", flush=True)
        master = cluster.local.pids()[leader]
        began_cpu_s, began_s = cpu_s(master), time.perf_counter()
        for name in NAMES:
            cluster.start(name)
        wait_for(cluster, "store_opened")
        print(f"started concurrently; stores open after {time.perf_counter() - began_s:.2f} s")
        wait_for(cluster, rf"reported .*replicas={count}\b")
        pages, used_s = len(NAMES) * -(-count // REPORT_PAGE_MAX), cpu_s(master) - began_cpu_s
        print(f"all full reports acknowledged after {time.perf_counter() - began_s:.2f} s")
        print(f"leader: {1000 * used_s / pages:.1f} ms of CPU time per report page, including its other work")
        pids = cluster.local.pids()
        print(f"{NAMES[0]}: {(resident(pids[NAMES[0]]) - empty_size) / count:.0f} resident bytes per replica")
        began_s, begun = time.perf_counter(), {name: cpu_s(pids[name]) for name in (leader, *NAMES)}
        time.sleep(IDLE_S)
        lasted_s = time.perf_counter() - began_s
        shares = (f"{name} {(cpu_s(pids[name]) - used_s) / lasted_s:.2%}" for name, used_s in begun.items())
        print("idle CPU use: " + "  ".join(shares))


def main() -> None:
    count, size = (int(word) for word in (*sys.argv[1:3], *("50000", "4096")[len(sys.argv[1:3]) :]))
    kind = sys.argv[3] if len(sys.argv) > 3 else "volumes"
    if kind not in FILLS:
        raise SystemExit(f"unknown layout {kind}: choose {' or '.join(FILLS)}")
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as directory:
        measure(ClusterUnderTest(Path(directory), settings=SETTINGS), count, size, kind)


if __name__ == "__main__":
    with noise_checked("chunk_server_scale"):
        main()

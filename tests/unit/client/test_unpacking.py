"""Tests of read runs and repack plans for arbitrary file layouts."""

import random
from contextlib import suppress
from pathlib import Path
from typing import cast

import pytest

from dfs.client.batch_reads import ManyReader
from dfs.client.read.chunks import ReplicaReader
from dfs.client.unpacking import GAP_MAX, RUN_SIZE_MAX, UnpackItem, UnresponsiveServers, is_packable, plan_runs
from dfs.errors import ConnectionFailed
from dfs.net.messages import LocateManyReply
from dfs.net.parts import Kind, LocatedChunk, LocatedFile, NewExtent, ServerInfo
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ChunkHandle, ServerId

MIB = 1024 * 1024


def item(name: str, *extents: NewExtent) -> UnpackItem:
    size = sum(extent.length for extent in extents)
    return UnpackItem(LocatedFile(name, Kind.FILE, size, 0, 1, 3, extents), f"/{name}", Path(name))


@pytest.mark.parametrize("seed", range(20))
def test_runs_cover_each_extent_once_in_whole_blocks(seed: int) -> None:
    rng = random.Random(seed)
    lengths = [rng.randrange(1, 12 * MIB) for _ in range(3)]
    items = []
    for number in range(200):
        chunk = rng.randrange(3)
        length = rng.randrange(1, min(MIB, lengths[chunk]) + 1)
        items.append(item(str(number), NewExtent(chunk, rng.randrange(lengths[chunk] - length + 1), length)))
    items.append(item("empty"))
    runs = list(plan_runs(items, lengths))
    assert sorted(found.path for run in runs for found in run.items) == sorted(i.path for i in items if i.file.extents)
    for run in runs:
        assert run.start % BLOCK_SIZE == 0
        assert run.end % BLOCK_SIZE == 0 or run.end == lengths[run.chunk]
        assert run.end - run.start <= RUN_SIZE_MAX + 2 * MIB
        for found in run.items:
            (extent,) = found.file.extents
            assert extent.chunk == run.chunk
            assert run.start <= extent.offset
            assert extent.offset + extent.length <= run.end


def test_only_nearby_files_share_a_run() -> None:
    lengths = [64 * MIB, 64 * MIB]
    near = [item(str(n), NewExtent(0, n * 4096, 4096)) for n in range(100)]
    (run,) = plan_runs(near, lengths)
    assert (run.start, run.end) == (0, 100 * 4096 + -100 * 4096 % BLOCK_SIZE)
    far = item("far", NewExtent(0, run.end + GAP_MAX + BLOCK_SIZE, 10))
    other = item("other", NewExtent(1, 0, 10))
    assert [len(run.items) for run in plan_runs([*near, far, other], lengths)] == [100, 1, 1]


def test_only_small_files_in_one_piece_are_packable() -> None:
    assert is_packable(item("empty").file)
    assert is_packable(item("small", NewExtent(0, 0, MIB)).file)
    assert not is_packable(item("large", NewExtent(0, 0, MIB + 1)).file)
    assert not is_packable(item("two", NewExtent(0, 0, 1), NewExtent(0, 5, 1)).file)
    assert not is_packable(LocatedFile("many", Kind.FILE, 10, 0, 1, 3, (), is_partial=True))
    assert not is_packable(LocatedFile("directory", Kind.DIRECTORY, 0, 0, 0, 0, ()))


def test_unresponsive_server_does_not_block_other_files() -> None:
    """The sizes are chosen so that the second file is read after the first."""
    servers = tuple(ServerInfo(ServerId(name * 16), "", f"{name!r}:1", "", True) for name in (b"a", b"b"))
    chunks = tuple(LocatedChunk(ChunkHandle(name * 16), 32 * MIB, 0, b"", (n,)) for n, name in enumerate((b"1", b"2")))
    first, second = (NewExtent(number, 0, 32 * MIB) for number in range(2))
    files = (item("on both", first, second).file, item("on the first", first).file)

    def read_alone(path: str) -> bytes:
        if path == "on both":
            raise ConnectionFailed("the second server is silent")
        return b"content"

    reader = ManyReader(cast(ReplicaReader, None), lambda _: LocateManyReply(files, chunks, servers, False), read_alone)
    found = dict(reader.run(file.path for file in files))
    assert isinstance(found["on both"], ConnectionFailed)
    assert found["on the first"] == b"content"


def test_batch_skips_unresponsive_but_not_restarting_servers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s, silent, holders = 100.0, UnresponsiveServers(), frozenset({ServerId(b"s" * 16)})
    monkeypatch.setattr("dfs.client.unpacking.time.monotonic", lambda: now_s)

    def fail_after(wait_s: float) -> None:
        nonlocal now_s
        with suppress(ConnectionFailed), silent.guard("/file", holders):
            now_s += wait_s
            raise ConnectionFailed("no answer")

    fail_after(0.0)
    silent.check("/another", holders)
    fail_after(5.0)
    with pytest.raises(ConnectionFailed, match="was skipped"):
        silent.check("/another", holders)

"""The space that the leader reports for each snapshot is what removing the snapshot frees."""

import asyncio
import json
from collections import defaultdict
from contextlib import asynccontextmanager
from random import Random

import pytest

from dfs.errors import AccessDenied
from dfs.master.compaction.snapshot_space import measure_snapshots
from dfs.master.compaction.survey import Survey
from dfs.master.state.commands import PutServer
from dfs.master.state.content.extents import HOLE
from dfs.master.state.file_extents import extents_in
from dfs.master.state.tree.namespace import files_below
from dfs.net import messages as m
from dfs.net.parts import NewChunk, NewExtent, PackedFile
from dfs.rules.ids import ServerId
from tests.support.credentials import client_with_key
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs
from tests.support.in_process.single_master import SERVERS, Master

pytestmark = pytest.mark.long

KIB = 1024
SECOND_SERVER = ServerId(b"d" * 16)
DIRECTORIES = ("/", "/a", "/a/b", "/c")


def random_change(master, rng):
    """Send a command, which may fail."""

    def path():
        return f"{rng.choice(DIRECTORIES).rstrip('/')}/{rng.choice(['f', 'g', 'h', 'pack/1', 'pack/2'])}"

    def chunks(size):
        return (NewChunk(rng.randbytes(16), size, 7, (*SERVERS, SECOND_SERVER)[: rng.randint(1, 2)]),)

    def pieces(count):  # more than 64 are stored in pages; they may overlap
        return tuple(NewExtent(0, rng.randrange(90), rng.randint(1, 10)) for _ in range(count))

    directory = rng.choice(DIRECTORIES)
    pack = f"{directory.rstrip('/')}/pack"
    packed = tuple(PackedFile(f"{pack}/{number}", (NewExtent(0, number, 1),)) for number in range(rng.choice([3, 100])))
    old = [f"{above.rstrip('/')}/.snapshot/{name}" for above, name, _, _ in master.state.parts.snapshots.roots()]
    master.now_ms += 1
    master.send(
        *rng.choice(
            [
                *[(m.CommitFile, path(), chunks(50), (NewExtent(0, 0, 50),), 1, True, True)] * 3,
                (m.CommitFile, path(), chunks(100), pieces(rng.choice([2, 150])), 1, True, True),
                (m.CommitMany, chunks(100), packed, 1, True, True),
                *[(m.WriteRange, path(), rng.randrange(70), chunks(100), pieces(1))] * 2,
                (m.Truncate, path(), rng.randrange(60)),
                (m.Copy, path(), path(), False, True),
                (m.Copy, f"{rng.choice(old or [''])}/f", path(), False, True),
                (m.Link, path(), path()),
                (m.Rename, path(), path(), True),
                *[(m.Delete, rng.choice([path(), path(), pack]), True, rng.random() < 0.6)] * 2,
                *[(m.CreateSnapshot, directory, f"s{rng.randrange(1000)}")] * 3,
            ]
        )
    )


def holders_by_byte(parts):
    """Walk every tree in full."""
    trees = [("live", parts.namespace.root), *(("trash", entry.node) for _, entry in parts.trash.items())]
    trees += [((directory, name), root) for directory, name, _, root in parts.snapshots.roots()]
    found = defaultdict(set)
    for holder, tree in trees:
        for file in files_below(tree):
            for _, (handle, offset, length) in extents_in(parts.chunks, file):
                for byte in range(offset, offset + length) if handle != HOLE else ():
                    found[handle, byte].add(holder)
    return [(holders, len(parts.chunks.view(handle).servers)) for (handle, _), holders in found.items()]


@pytest.mark.parametrize("seed", range(12))
def test_figures_equal_what_removing_each_snapshot_frees(seed):
    master, rng = Master(level=2 if seed == 0 else 5), Random(seed)
    master.state.check_invariants = lambda: None
    master.apply(PutServer(SECOND_SERVER, "d", "h:2", ""))
    for _ in range(120):
        random_change(master, rng)
    master.settle()
    parts, space = master.state.parts, measure_snapshots(master.state.parts)
    held = [(holders, count) for holders, count in holders_by_byte(parts) if "live" not in holders]
    shared = [(holders, count) for holders, count in held if "trash" not in holders and len(holders) > 1]
    assert space.trash_stored_size == sum(count for holders, count in held if "trash" in holders and len(holders) > 1)
    assert space.shared_stored_size == sum(count for _, count in shared) > 0
    for it in space.entries:
        name = it.snapshot.directory, it.snapshot.name
        assert it.shared_stored_size == sum(count for holders, count in shared if name in holders)

    while space.entries:
        chosen, garbage = rng.choice(space.entries), parts.chunks.garbage_stored_size
        assert space.stored_size == Survey(parts).usage.snapshot_stored_size
        master.do(m.RemoveSnapshot, chosen.snapshot.directory, chosen.snapshot.name)
        master.settle()
        assert parts.chunks.garbage_stored_size - garbage == chosen.freed_stored_size
        assert space.stored_size - Survey(parts).usage.snapshot_stored_size == chosen.exclusive_stored_size
        space = measure_snapshots(parts)
    assert space == m.SnapshotSpace((), 0, 0, 0)


def test_command_waits_for_a_slow_leader_and_is_only_for_the_administrator(tmp_path, monkeypatch):
    with MemoryCluster(tmp_path) as cluster, cluster.client() as client:
        dfs = Dfs(client)
        assert dfs("snapshot", "du") == b"there are no snapshots\n"
        for name, size in [("only", 100), ("both", 200), ("trashed", 70), ("live", 80)]:
            client.put(bytes([1]) * size * KIB, f"/p/{name}", parents=True)
        client.snapshots.create("/p", "monday")
        client.delete("/p/only", skip_trash=True)
        client.snapshots.create("/", "tuesday")
        client.delete("/p/both", skip_trash=True)
        client.delete("/p/trashed")

        lines = dfs("snapshot", "du", "-h", "/p").decode().splitlines()
        assert lines[1].split()[2:] == ["4", "300K", "300K", "600K", "/p", "monday"]
        assert "900.0 KiB with replicas is used only by snapshots" in lines[3]
        assert "210.0 KiB of deleted files" in lines[5]
        with monkeypatch.context() as patch:
            patch.setattr("dfs.master.state.reply_budget.REPLY_SIZE_MAX", 1)  # one snapshot
            listed = json.loads(dfs("snapshot", "du", "--json"))["snapshots"]
        assert [(it["name"], it["freed_stored_size"]) for it in listed] == [("tuesday", 0), ("monday", 300 * KIB)]
        with client_with_key(client, "p") as key, pytest.raises(AccessDenied):
            key.snapshots.space()

        measurer, forks, is_released = cluster.masters[0].snapshot_space, [], asyncio.Event()
        host = measurer._host

        @asynccontextmanager
        async def slow_fork(*arguments):
            forks.append(arguments)
            await is_released.wait()
            async with host.fork_state(*arguments) as child:
                yield child

        async def release():
            is_released.set()

        measurer._host = host._replace(fork_state=slow_fork)
        monkeypatch.setattr("dfs.master.admin.tasks.WAIT_SHARE", 0.001)
        assert client.snapshots.space(progress=lambda _: cluster.run(release())).stored_size == 900 * KIB
        assert len(forks) == 1

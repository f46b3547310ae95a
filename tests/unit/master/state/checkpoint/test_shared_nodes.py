"""From feature level 3 on, a snapshot costs what changed: in memory, in checkpoints, and after loading one."""

import itertools
from random import Random

import msgspec
import pytest

from dfs.errors import StorageCorrupt
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state.checkpoint import rows as checkpoint_rows
from dfs.master.state.checkpoint.checkpoint import read_piece
from dfs.master.state.commands import ExpireTrash, PutServer, RaiseLevel
from dfs.master.state.levels import LEVEL_ATTRIBUTES
from dfs.master.state.old_formats import index_build
from dfs.master.state.queries.listings import list_tree
from dfs.master.state.tree import nodes, sharing, trash
from dfs.master.state.tree.namespace import walk
from dfs.master.state.tree.nodes import Directory, File
from dfs.net import messages as m
from dfs.net.parts import CallId, NewChunk, NewExtent, PackedFile
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, SessionId

pytestmark = pytest.mark.guarantee("A snapshot costs what changed")


SERVER = ServerId(b"c" * 16)


class Masters:
    """Two states that apply the same commands. The second is reloaded from its checkpoint on request."""

    def __init__(self, level: int = LEVEL) -> None:
        self.first, self.second = MasterState(replication=1), MasterState(replication=1)
        self.numbers, self.calls = itertools.count(1), itertools.count(1)
        self.apply(PutServer(SERVER, "c", "h:1", ""))
        self.apply(RaiseLevel(level))

    def apply(self, command):
        now_ms = 1000 + next(self.numbers)
        reply = self.first.apply(now_ms, command)
        assert self.second.apply(now_ms, command) == reply
        assert self.first.fault is None
        return reply

    def call(self, kind, *args, **kwargs):
        number = next(self.calls)
        return self.apply(kind(CallId(SessionId(b"s" * 16), number, number), *args, **kwargs))

    def do(self, kind, *args, **kwargs):
        reply = self.call(kind, *args, **kwargs)
        assert not isinstance(reply, m.ErrorReply), reply

    def put(self, *paths):
        chunk = NewChunk(ChunkHandle(next(self.numbers).to_bytes(16, "big")), 10, 7, (SERVER,))
        files = tuple(PackedFile(path, (NewExtent(0, 0, 10),)) for path in paths)
        self.call(m.CommitMany, (chunk,), files, 1, True, True)

    def reload(self):
        pieces = list(self.second.dump())
        assert pieces == list(self.first.dump())
        self.second.load(pieces)
        self.first.check_invariants()
        self.second.check_invariants()
        assert list(self.second.dump()) == pieces
        return pieces


def trees(state):
    return [state._parts.namespace.root, *(root for *_, root in state._parts.snapshots.roots())]


def distinct(state):
    """Return the number of nodes and of blocks in memory."""
    found = {id(node): node for tree in trees(state) for node in walk(tree)}
    directories = [node for node in found.values() if isinstance(node, Directory)]
    return len(found), len({id(block) for node in directories for _, block in node.entries.blocks()})


def node_rows(pieces):
    tables = (piece for piece in map(read_piece, pieces) if isinstance(piece, checkpoint_rows.InodeNodes))
    return [row for table in tables for row in table.rows]


def listing(state, path):
    entries, has_more = list_tree(state.parts, path, "", 1000)
    assert not has_more
    return entries


@pytest.mark.long
@pytest.mark.parametrize("suffix", ["", "/file"], ids=["files", "subdirectories"])
def test_snapshots_cost_what_changed(suffix):
    masters = Masters()
    masters.put(*(f"/d/{number:04}{suffix}" for number in range(1000)))
    (node_count, block_count), row_count = distinct(masters.first), len(node_rows(masters.first.dump()))
    for hour in range(20):
        masters.do(m.CreateSnapshot, "/d", f"hour-{hour:02}")
        masters.do(m.Touch, f"/d/{hour * 37:04}{suffix}")
    pieces = masters.reload()
    assert len(node_rows(pieces)) <= row_count + 20 * 8
    for state in (masters.first, masters.second):
        assert distinct(state)[0] == node_count + 20 * (3 if suffix else 2)
        assert distinct(state)[1] <= block_count + 20 * 4
    masters.second.load(import_pieces(export_lines(pieces, cluster="c", log_index=1)))
    assert list(masters.second.dump()) == pieces


def test_visited_yields_each_record_once():
    masters = Masters()
    masters.put(*(f"/d/{number % 3}/{number}" for number in range(400)))
    for hour in range(4):
        masters.do(m.CreateSnapshot, "/d", str(hour))
        masters.put(f"/d/{hour % 2}/{hour}")
    visited = sharing.Visited()
    found = [id(file) for tree in trees(masters.first) for files in visited.files(tree) for file in files]
    assert sorted(found) == sorted(
        {id(node) for tree in trees(masters.first) for node in walk(tree) if isinstance(node, File)}
    )


def test_upgrade_ends_the_wait_for_a_large_directory(monkeypatch):
    monkeypatch.setattr(sharing, "IMMEDIATE_COPY_MAX", 3)
    monkeypatch.setattr(sharing, "STEP_MAX", 1)
    masters = Masters(LEVEL_ATTRIBUTES)
    masters.put(*(f"/d/{number}" for number in range(10)))
    masters.do(m.CreateSnapshot, "/d", "s")
    assert masters.call(m.Touch, "/d/5").code == "overloaded"
    masters.apply(RaiseLevel(LEVEL))
    masters.do(m.Touch, "/d/5")
    masters.do(m.RestoreSnapshot, "/d", "s", "5", "before")
    masters.reload()


def test_directory_that_shares_entries_with_its_ancestor_is_reloaded(monkeypatch):
    monkeypatch.setattr(index_build, "STEP_MAX", 0)  # the inode index build would renumber, and so clone, the files
    masters = Masters(LEVEL_ATTRIBUTES)
    masters.put("/d/sub/a", "/d/sub/z")
    masters.do(m.CreateSnapshot, "/d", "s")
    masters.do(m.Rename, "/d/sub", "/moved")
    masters.do(m.RestoreSnapshot, "/d", "s", "sub")
    masters.apply(RaiseLevel(LEVEL))
    masters.do(m.Rename, "/moved", "/d/sub/m")
    assert any(row.shared and row.node.depth == 4 for row in node_rows(masters.reload()))
    assert [entry.path for entry in listing(masters.second, "/d/sub")] == ["a", "m", "m/a", "m/z", "z"]


@pytest.mark.parametrize("change", [{"source": 0}, {"source": 99}, {"start": -1}, {"count": 0}, {"count": 99}])
def test_invalid_run_is_reported_as_corruption(change):
    masters = Masters()
    masters.put("/d/a", "/d/b")
    masters.do(m.CreateSnapshot, "/d", "s")
    masters.do(m.Touch, "/d/a")
    pieces = [read_piece(piece) for piece in masters.first.dump()]
    (rows,) = (piece.rows for piece in pieces if isinstance(piece, checkpoint_rows.InodeNodes))
    rows[-1] = msgspec.structs.replace(rows[-1], shared=msgspec.structs.replace(rows[-1].shared, **change))
    with pytest.raises(StorageCorrupt, match="shared entries"):
        MasterState().load(map(msgspec.msgpack.encode, pieces))


@pytest.mark.parametrize("seed", range(6))
def test_masters_with_different_blocks_agree_and_snapshots_never_change(seed, monkeypatch):
    monkeypatch.setattr(nodes, "BLOCK_MAX", 4)
    monkeypatch.setattr(trash.ReleaseQueue.step, "__defaults__", (3,))
    rng, masters, kept = Random(seed), Masters(), {}

    def path():
        return rng.choice(["/d", "/d", "/d/e", "/d/e/f"]) + f"/{rng.randrange(25)}"

    masters.put(*(path() for _ in range(60)))
    for step in range(200):
        top = rng.choice(["/", "/d", "/d/e"])
        match rng.randrange(12):
            case 0 | 1:
                name = f"{rng.randrange(10)}-{step}"
                masters.do(m.CreateSnapshot, top, name)
                kept[top, name] = listing(masters.first, top)
            case 2 if kept:
                masters.do(m.RemoveSnapshot, *(key := rng.choice(list(kept))))
                del kept[key]
            case 3 if kept:
                masters.call(m.RestoreSnapshot, *rng.choice(list(kept)))
            case 4:
                masters.call(m.Rename, path(), path(), True)
            case 5:
                masters.call(m.Link, path(), path())
            case 6 | 7:
                masters.call(m.Delete, path(), True, rng.random() < 0.7)
            case 8:
                masters.call(m.SetReplication, rng.choice([path(), "/d/e/f"]), rng.randint(1, 3), True)
            case _:
                masters.put(path())
        if step % 25 == 24:
            masters.reload()
    for (top, name), entries in kept.items():
        assert listing(masters.second, f"{top.rstrip('/')}/.snapshot/{name}") == entries
    for key in kept:
        masters.do(m.RemoveSnapshot, *key)
    while masters.first._parts.has_steps:
        masters.apply(ExpireTrash(1))
    masters.reload()
    assert not list(masters.second._parts.sharing.counts.items())

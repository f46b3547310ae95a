"""`RaiseRetainedStep` raises the replication factor of snapshots and deleted files, and changes nothing else."""

from random import Random

import pytest
from msgspec.structs import replace

from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ExpireTrash, PinInodes, PutServer, RaiseLevel, SetOptions
from dfs.master.state.handlers import tree_steps
from dfs.master.state.tree import nodes
from dfs.master.state.tree.namespace import files_below, walk
from dfs.net import messages as m
from dfs.net.attributes import with_replication
from dfs.net.parts import CallId, NewChunk, NewExtent
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, SessionId
from tests.support.tiers import sampled

SERVERS = tuple(ServerId(bytes([number]) * 16) for number in (1, 2, 3))


class Masters:
    """Two states with three servers that apply the same log. The second is reloaded before each step."""

    def __init__(self) -> None:
        self.state, self._twin, self._count = MasterState(), MasterState(), 0
        for number, server_id in enumerate(SERVERS):
            self.apply(PutServer(server_id, f"c{number}", f"host:{number}", "r1"))
        self.apply(RaiseLevel(LEVEL))
        self.apply(SetOptions(86_400_000, 1))
        self.apply(PinInodes((), b"h" * 16))  # the lease of a mount keeps files in the unlinked list
        self.parts = self.state.parts

    def apply(self, command: m.Message) -> m.Message:
        reply = self.state.apply(1000, command)
        assert (self._twin.apply(1000, command), self.state.fault) == (reply, None)
        return reply

    def send(self, kind: type[m.Mutation], *arguments: object) -> m.Message:
        self._count += 1
        return self.apply(kind(CallId(SessionId(b"s" * 16), self._count, self._count), *arguments))

    def do(self, kind: type[m.Mutation], *arguments: object) -> m.Message:
        reply = self.send(kind, *arguments)
        assert not isinstance(reply, m.ErrorReply), reply
        return reply

    def put(self, path: str, replication: int = 1, extent_count: int = 1) -> None:
        chunk = NewChunk(ChunkHandle((self._count + 1).to_bytes(16, "big")), 10, 7, SERVERS[:1])
        self.send(m.CommitFile, path, (chunk,), (NewExtent(0, 0, 10),) * extent_count, replication, True, True)

    def raise_retained(self, path: str, replication: int) -> int:
        """Send all steps, and return their number."""
        reply, count = m.TreeStepReply(0, "", True), 0
        while reply.has_more:
            self._twin = MasterState()
            self._twin.load(list(self.state.dump()))
            reply, count = self.do(m.RaiseRetainedStep, path, replication, reply.after), count + 1
            self.state.check_invariants()
            self._twin.check_invariants()
            assert list(self.state.dump()) == list(self._twin.dump())
        return count

    def settle(self) -> None:
        while self.parts.has_steps:
            self.apply(ExpireTrash(0))

    def retained(self) -> list[nodes.Node]:
        deleted = [entry.node for _, entry in (*self.parts.trash.items(), *self.parts.unlinked.items())]
        return [*deleted, *(root for *_, root in self.parts.snapshots.roots())]

    def factor(self, path: str) -> int:
        return self.parts.find(path).attributes.replication

    def goals(self) -> set[int]:
        return {chunk.replicas.goal for _, chunk in self.parts.chunks.chunks()}


@pytest.fixture
def masters() -> Masters:
    return Masters()


def random_history(masters: Masters, rng: Random) -> None:
    def path(depth_max: int = 3) -> str:
        return "/" + "/".join(rng.choices("abcde", k=rng.randint(1, depth_max)))

    for number in range(150):
        kind = rng.randrange(14)
        if kind < 7:
            masters.put(f"{path(2)}/f{rng.randrange(9)}", rng.choice([1, 1, 2, 4]), rng.choice([1, 1, 30]))
        elif kind < 10:
            masters.send(m.CreateSnapshot, rng.choice(["/", "/", path(1)]), f"s{number}")
        elif kind == 10:
            masters.send(m.Rename, path(2), path(2))
        elif kind == 11:
            masters.send(m.Link, f"{path(1)}/f{rng.randrange(9)}", f"{path(1)}/l{number}")
        else:
            masters.send(m.Delete, rng.choice([path(2), f"{path(1)}/f{rng.randrange(9)}"]), True, rng.random() < 0.4)
    masters.settle()


@pytest.mark.usefixtures("tiny_pages")
@pytest.mark.parametrize("seed", sampled(range(3), [0]))
def test_all_retained_files_are_raised_and_otherwise_unchanged(
    seed: int, masters: Masters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nodes, "BLOCK_MAX", 3)
    monkeypatch.setattr(tree_steps, "STEP_MAX", 30)
    random_history(masters, Random(seed))
    assert all((masters.parts.snapshots.count, len(masters.parts.trash), len(masters.parts.unlinked)))
    if seed % 2:
        masters.do(m.SetReplication, "/", 3, True)
    files = [file for tree in masters.retained() for file in files_below(tree)]
    expected = [replace(it, attributes=with_replication(it.attributes, max(3, it.replication))) for it in files]
    assert masters.raise_retained("/", 3) > 3
    assert [file for tree in masters.retained() for file in files_below(tree)] == expected
    assert not seed % 2 or min(masters.goals()) == 3


@pytest.mark.parametrize("step_max", [1, 2000])
def test_snapshots_keep_sharing_their_metadata(
    masters: Masters, monkeypatch: pytest.MonkeyPatch, step_max: int
) -> None:
    def object_counts() -> list[int]:
        found = [node for tree in masters.retained() for node in walk(tree)]
        tables = [node.entries for node in found if isinstance(node, nodes.Directory)]
        blocks = [block for table in tables for _, block in table.blocks()]
        return [len(set(map(id, objects))) for objects in (found, tables, blocks)]

    monkeypatch.setattr(nodes, "BLOCK_MAX", 4)
    monkeypatch.setattr(tree_steps, "STEP_MAX", step_max)
    for number in range(24):
        masters.put(f"/d/{number % 2}/f{number}")
    for number in range(6):
        masters.put(f"/d/0/f{2 * number}")
        masters.do(m.CreateSnapshot, "/d", f"s{number}")
    masters.do(m.SetReplication, "/d", 3, True)
    masters.settle()
    before = object_counts()
    masters.raise_retained("/d", 3)
    assert object_counts() == before
    assert {file.replication for root in masters.retained()[-6:] for file in files_below(root)} == {3}


def test_only_what_is_below_the_path_changes(masters: Masters) -> None:
    for directory in ("/a", "/ab"):
        for name in ("deleted", "sub/f", "sub/g", "z"):
            masters.put(f"{directory}/{name}")
        masters.do(m.Delete, f"{directory}/deleted")
        masters.do(m.CreateSnapshot, directory, "s")
        masters.do(m.CreateSnapshot, directory, "t")
    masters.raise_retained("/a", 2)
    assert [entry.node.replication for _, entry in masters.parts.trash.items()] == [2, 1]
    assert [*map(masters.factor, ("/a/.snapshot/s/z", "/a/z", "/ab/.snapshot/s/z"))] == [2, 1, 1]
    masters.raise_retained("/ab/.snapshot/s/sub/f", 3)
    masters.raise_retained("/ab/.snapshot/t/sub", 2)
    paths = [f"/ab/.snapshot/{snapshot}/{name}" for snapshot in "st" for name in ("sub/f", "sub/g", "z")]
    assert [*map(masters.factor, paths)] == [3, 1, 1, 2, 2, 1]


def test_factor_is_neither_lowered_nor_raised_above_the_number_of_servers(masters: Masters) -> None:
    masters.put("/d/f", 2)
    masters.do(m.CreateSnapshot, "/d", "s")
    assert masters.send(m.RaiseRetainedStep, "/d/.snapshot/s", 1).code == "read_only"
    assert "at most 3" in masters.send(m.RaiseRetainedStep, "/d/.snapshot/s/f", 4).text
    masters.raise_retained("/", 1)
    assert masters.factor("/d/.snapshot/s/f") == 2
    masters.raise_retained("/", 9)
    assert masters.factor("/d/.snapshot/s/f") == 3


def test_quota_applies_only_to_a_live_hard_link(masters: Masters) -> None:
    masters.put("/old/a")
    masters.put("/old/b")
    masters.put("/quota/f")
    masters.do(m.Link, "/old/b", "/quota/link")
    masters.do(m.CreateSnapshot, "/quota", "s")
    masters.do(m.SetQuota, "/quota", 0, 20)
    masters.do(m.Delete, "/old", True)
    masters.raise_retained("/quota", 3)
    first = masters.do(m.RaiseRetainedStep, "/", 3)
    assert (first.file_count, first.has_more) == (1, True)
    assert masters.send(m.RaiseRetainedStep, "/", 3, first.after).code == "quota_exceeded"

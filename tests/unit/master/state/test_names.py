"""Has everything in the tree, the trash and the snapshots a name that calls take, whatever was moved where?"""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from dfs import paths
from dfs.errors import InvalidName
from dfs.feature_level import LEVEL
from dfs.ids import SessionId
from dfs.master.raft_state import MasterState
from dfs.master.state import namespace
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.nodes import Directory
from dfs.net import messages as m
from dfs.net.parts import CallId

SESSION = SessionId(b"s" * 16)
DEEP = "/d" * 501


class Tree:
    """A state, and calls on it."""

    def __init__(self, level: int = LEVEL) -> None:
        self.state = MasterState()
        self.state.apply(1_000, RaiseLevel(level))
        self._sequence = 0

    def do(self, kind: type[m.Mutation], *arguments: object) -> m.Message:
        self._sequence += 1
        return self.state.apply(1_000, kind(CallId(SESSION, self._sequence, self._sequence), *arguments))

    def is_refused(self, kind: type[m.Mutation], *arguments: object) -> bool:
        """Do it; return whether that would have made names that are too long. Nothing else may hinder it."""
        reply = self.do(kind, *arguments)
        assert not isinstance(reply, m.ErrorReply) or reply.code == InvalidName.code, reply
        return isinstance(reply, m.ErrorReply)

    def names(self, path: str = "/") -> Iterator[str]:
        """Yield the names of all there is, in snapshots too."""
        for name, node in self.state._parts.namespace.find(path).entries.items():  # type: ignore[union-attr]
            yield paths.join(path, name)
            if isinstance(node, Directory):
                yield from self.names(paths.join(path, name))


@pytest.fixture
def deep() -> Tree:
    tree = Tree()
    tree.do(m.MakeDirectory, "/a" + DEEP, True)
    tree.do(m.Touch, f"/a{DEEP}/f")
    tree.do(m.MakeDirectory, "/1/2/3/4/5/6/7/8/9/10", True)
    return tree


@pytest.mark.parametrize("verb", [(m.Rename,), (m.Copy, True)], ids=["mv", "cp"])
def test_no_directory_is_put_where_what_is_in_it_could_not_be_named(
    deep: Tree, verb: tuple[type[m.Mutation], bool]
) -> None:
    kind, *options = verb
    assert deep.is_refused(kind, "/a", "/1/2/3/4/5/6/7/8/9/10/a", *options)
    assert not deep.is_refused(kind, "/a", "/1/2/3/4/5/6/7/8/9/a", *options), "a component less fits"
    assert deep.state.stat(f"/1/2/3/4/5/6/7/8/9/a{DEEP}/f").size == 0
    deep.state.check_invariants()


def test_what_has_gone_hinders_nobody(deep: Tree) -> None:
    deep.do(m.Delete, f"/a{DEEP}", True)
    assert not deep.is_refused(m.Rename, "/a", "/1/2/3/4/5/6/7/8/9/10/a")
    deep.state.check_invariants()


def test_long_names_count_in_bytes() -> None:
    tree = Tree()
    name = "ü" * 127
    tree.do(m.MakeDirectory, "/a" + f"/{name}" * 15, True)
    tree.do(m.MakeDirectory, "/" + "b" * 250)
    room = paths.PATH_SIZE_MAX - len(f"/{name}".encode()) * 15 - len("/" + "b" * 250 + "/")
    assert tree.is_refused(m.Rename, "/a", "/" + "b" * 250 + "/" + "a" * (room + 1))
    assert not tree.is_refused(m.Rename, "/a", "/" + "b" * 250 + "/" + "a" * room)
    assert max(len(found.encode()) for found in tree.names()) == paths.PATH_SIZE_MAX


def test_snapshots_have_names_too(deep: Tree) -> None:
    assert not deep.is_refused(m.CreateSnapshot, "/a", "s")
    deep.do(m.Delete, f"/a{DEEP}", True)
    assert deep.is_refused(m.Rename, "/a", "/1/2/3/4/5/6/7/8/a"), "its snapshots go with it"
    assert not deep.is_refused(m.Rename, "/a", "/1/2/3/4/5/6/7/a")
    deep.do(m.MakeDirectory, "/b/1/2/3/4/5/6/7/8/9/10" + DEEP, True)
    assert deep.is_refused(m.CreateSnapshot, "/b", "s")
    deep.state.check_invariants()


def test_a_refusal_names_the_same_snapshots_on_a_master_that_was_loaded() -> None:
    tree = Tree()
    for path in ("/a/2", "/a/1"):
        tree.do(m.MakeDirectory, path + "/d" * 505, True)
        tree.do(m.CreateSnapshot, path, "s")
        tree.do(m.Delete, path + "/d", True)
    tree.do(m.MakeDirectory, "/1/2/3/4/5", True)
    loaded = MasterState()
    loaded.load(tree.state.dump())
    move = m.Rename(CallId(SESSION, 99, 99), "/a", "/1/2/3/4/5/a")
    reply = tree.state.apply(1_000, move)
    assert isinstance(reply, m.ErrorReply)
    assert loaded.apply(1_000, move) == reply


def test_old_logs_keep_their_outcome() -> None:
    tree = Tree(level=1)
    tree.do(m.MakeDirectory, "/a" + DEEP, True)
    tree.do(m.MakeDirectory, DEEP, True)
    assert not tree.is_refused(m.Rename, "/a", f"{DEEP}/a")


def test_a_move_is_refused_exactly_when_it_would_make_too_long_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """Random moves under narrow limits, judged by a walk; a loaded state, which knows nothing of before, agrees."""
    for module in (paths, namespace):
        monkeypatch.setattr(module, "PATH_DEPTH_MAX", 7)
        monkeypatch.setattr(module, "PATH_SIZE_MAX", 20)
    rng, tree, outcomes = random.Random(5), Tree(), set()
    for _ in range(700):
        known = ["/", *tree.names()]
        source, parent = rng.choice(known), rng.choice(known)
        target = paths.join(parent, rng.choice(["x", "yy", "zzz", "ü"]))
        below = [found for found in known if paths.is_below(found, source)]
        is_free = target not in known and source != "/" and not paths.is_below(target, source)
        kind = rng.choice([m.Rename, m.Copy, m.MakeDirectory, m.MakeDirectory, m.Delete])
        if kind in (m.Rename, m.Copy) and is_free:
            moved = [target + found[len(source) :] for found in below]
            is_too_long = any(len(found.encode()) > 20 or found.count("/") > 7 for found in moved)
            twin = Tree()
            twin.state.load(tree.state.dump())
            arguments = (source, target, True) if kind is m.Copy else (source, target)
            twin._sequence = tree._sequence
            assert tree.is_refused(kind, *arguments) is twin.is_refused(kind, *arguments) is is_too_long
            outcomes.add((kind, is_too_long))
        elif kind is m.MakeDirectory or len(known) > 60:
            tree.do(*((m.MakeDirectory, target) if len(known) < 60 else (m.Delete, source, True, True)))
        elif kind is m.Delete and rng.random() < 0.3:
            tree.do(m.Delete, source, True, True)
        tree.state.check_invariants()
    assert len(outcomes) == 4

"""Path limits: no rename or copy may create a path that is too long or too deep to be used."""

import random
from collections.abc import Iterator

import pytest

from dfs import paths
from dfs.errors import InvalidName
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.queries.listings import stat_path
from dfs.master.state.tree import path_bounds
from dfs.master.state.tree.nodes import Directory
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import SessionId

SESSION = SessionId(b"s" * 16)
DEEP = "/d" * 501


class Tree:
    """A state and a client that numbers its calls."""

    def __init__(self, level: int = LEVEL) -> None:
        self.state = MasterState()
        self.state.apply(1_000, RaiseLevel(level))
        self._sequence = 0

    def do(self, kind: type[m.Mutation], *arguments: object) -> m.Message:
        self._sequence += 1
        return self.state.apply(1_000, kind(CallId(SESSION, self._sequence, self._sequence), *arguments))

    def is_refused(self, kind: type[m.Mutation], *arguments: object) -> bool:
        """Apply a command; return whether it failed with `InvalidName`. Any other error fails the test."""
        reply = self.do(kind, *arguments)
        assert not isinstance(reply, m.ErrorReply) or reply.code == InvalidName.code, reply
        return isinstance(reply, m.ErrorReply)

    def names(self, path: str = "/") -> Iterator[str]:
        """Yield all live paths below `path`."""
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
def test_move_or_copy_exceeding_path_depth_is_refused(deep: Tree, verb: tuple[type[m.Mutation], bool]) -> None:
    kind, *options = verb
    assert deep.is_refused(kind, "/a", "/1/2/3/4/5/6/7/8/9/10/a", *options)
    assert not deep.is_refused(kind, "/a", "/1/2/3/4/5/6/7/8/9/a", *options), "one component fewer fits"
    assert stat_path(deep.state.parts, f"/1/2/3/4/5/6/7/8/9/a{DEEP}/f").size == 0
    deep.state.check_invariants()


def test_deleted_paths_do_not_count_towards_limit(deep: Tree) -> None:
    deep.do(m.Delete, f"/a{DEEP}", True)
    assert not deep.is_refused(m.Rename, "/a", "/1/2/3/4/5/6/7/8/9/10/a")
    deep.state.check_invariants()


def test_path_length_is_counted_in_bytes() -> None:
    tree = Tree()
    name = "ü" * 127
    tree.do(m.MakeDirectory, "/a" + f"/{name}" * 15, True)
    tree.do(m.MakeDirectory, "/" + "b" * 250)
    room = paths.PATH_SIZE_MAX - len(f"/{name}".encode()) * 15 - len("/" + "b" * 250 + "/")
    assert tree.is_refused(m.Rename, "/a", "/" + "b" * 250 + "/" + "a" * (room + 1))
    assert not tree.is_refused(m.Rename, "/a", "/" + "b" * 250 + "/" + "a" * room)
    assert max(len(found.encode()) for found in tree.names()) == paths.PATH_SIZE_MAX


def test_a_snapshot_needs_only_its_own_path_within_the_limits(deep: Tree) -> None:
    assert not deep.is_refused(m.CreateSnapshot, "/a", "s")
    deep.do(m.Delete, "/a/d", True)
    deep.do(m.MakeDirectory, "/e" * 511, True)
    assert deep.is_refused(m.CreateSnapshot, "/e" * 511, "s")
    assert deep.is_refused(m.Rename, "/a", "/e" * 510 + "/a")
    assert not deep.is_refused(m.Rename, "/a", "/e" * 509 + "/a")


def test_path_limits_apply_to_the_contents_of_snapshots_at_level_4() -> None:
    deep = Tree(level=4)
    deep.do(m.MakeDirectory, f"/a{DEEP}/f", True)
    deep.do(m.MakeDirectory, "/1/2/3/4/5/6/7/8", True)
    assert not deep.is_refused(m.CreateSnapshot, "/a", "s")
    deep.do(m.Delete, f"/a{DEEP}", True)
    assert deep.is_refused(m.Rename, "/a", "/1/2/3/4/5/6/7/8/a"), "its snapshots move with it"
    assert not deep.is_refused(m.Rename, "/a", "/1/2/3/4/5/6/7/a")
    deep.do(m.MakeDirectory, "/b/1/2/3/4/5/6/7/8/9/10" + DEEP, True)
    assert deep.is_refused(m.CreateSnapshot, "/b", "s")
    deep.state.check_invariants()


def test_path_limit_error_is_identical_after_reload() -> None:
    tree = Tree(level=4)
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


def test_level_1_does_not_check_moved_paths() -> None:
    tree = Tree(level=1)
    tree.do(m.MakeDirectory, "/a" + DEEP, True)
    tree.do(m.MakeDirectory, DEEP, True)
    assert not tree.is_refused(m.Rename, "/a", f"{DEEP}/a")


@pytest.mark.long
@pytest.mark.guarantee("No operation creates an unusable path")
def test_move_is_refused_exactly_when_a_path_would_exceed_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check random moves under small limits against a full walk, and against a freshly loaded state."""
    for module in (paths, path_bounds):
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

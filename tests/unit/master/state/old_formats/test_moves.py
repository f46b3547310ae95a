"""Finding a file after renames and deletions, checked against a full walk of the tree."""

from random import Random

import pytest

from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RaiseLevel
from dfs.master.state.levels import LEVEL_ATTRIBUTES
from dfs.master.state.old_formats import moves
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.queries.listings import list_directory
from dfs.master.state.queries.open_files import find_files
from dfs.net import messages as m
from dfs.net.parts import CallId, Kind
from dfs.rules.ids import SessionId

SESSION = SessionId(b"s" * 16)


class Tree:
    """A state whose files and directories are changed at random."""

    def __init__(self, rng: Random) -> None:
        self.state, self.rng, self.sequence = MasterState(), rng, 0
        for path in ("/a", "/a/b", "/a/b/c", "/d", "/d/e"):
            self.apply(m.MakeDirectory, path)
            self.apply(m.Touch, f"{path}/f")

    def apply(self, kind: type[m.Mutation], *arguments: object) -> m.Message:
        self.sequence += 1
        return self.state.apply(1_000 + self.sequence, kind(CallId(SESSION, self.sequence, self.sequence), *arguments))

    def inodes(self) -> dict[str, int]:
        found, stack = {}, ["/"]
        while stack:
            above = stack.pop()
            for entry in list_directory(self.state.parts, above, "", 100)[0]:
                path = f"{above.rstrip('/')}/{entry.path}"
                found[path] = entry.inode
                if entry.kind is Kind.DIRECTORY:
                    stack.append(path)
        return found

    def change(self) -> None:
        rng, paths = self.rng, sorted(self.inodes())
        if not paths or rng.random() < 0.2:
            self.apply(m.MakeDirectory, f"/{rng.choice('adx')}")
            self.apply(m.Touch, f"/{rng.choice('adx')}/f")
            return
        source, target = rng.choice(paths), f"{rng.choice(['', *paths])}/{rng.choice('abcf')}"
        if rng.random() < 0.15:
            self.apply(m.Delete, source, True, rng.random() < 0.5)
        else:
            self.apply(m.Rename, source, target, True)


def seen(found: dict[str, int], path: str) -> m.SeenFile:
    above = [path]
    while parent := above[-1].rpartition("/")[0]:
        above.append(parent)
    return m.SeenFile(path, tuple(found[ancestor] for ancestor in above))


@pytest.mark.parametrize("seed", range(12))
def test_a_file_is_found_wherever_it_was_moved(seed: int) -> None:
    tree = Tree(Random(seed))
    for _ in range(25):
        before = tree.inodes()
        for _ in range(tree.rng.randint(1, 6)):
            tree.change()
        now = {inode: path for path, inode in tree.inodes().items()}
        files = [seen(before, path) for path in before]
        reply = find_files(tree.state.parts, m.FindFiles(tuple(files)))
        assert reply.paths == tuple(now.get(file.inodes[0], "") for file in files)


def test_file_is_found_without_ancestor_inodes() -> None:
    """A mount is in this situation after another client has moved one of its open files."""
    tree = Tree(Random(1))
    file = m.SeenFile("/a/b/f", seen(tree.inodes(), "/a/b/f").inodes[:1])
    for source, target in (("/a", "/c"), ("/c", "/a"), ("/a/b", "/d/b"), ("/d", "/moved")):
        tree.apply(m.Rename, source, target)
    tree.apply(m.MakeDirectory, "/a/b")
    tree.apply(m.Touch, "/a/b/f")
    assert find_files(tree.state.parts, m.FindFiles((file,))).paths == ("/moved/b/f",)
    tree.apply(m.Delete, "/moved", True)
    assert find_files(tree.state.parts, m.FindFiles((file,))).paths == (None,)


def test_evicted_move_is_not_reported_as_deletion(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "MOVES_MAX", 1)
    tree = Tree(Random(1))
    file = seen(tree.inodes(), "/a/b/f")
    tree.apply(m.Rename, "/a/b", "/moved")
    assert find_files(tree.state.parts, m.FindFiles((file,))).paths == ("/moved/f",)
    tree.apply(m.Delete, "/d", True)
    assert find_files(tree.state.parts, m.FindFiles((file,))).paths == (None,)


def test_file_moved_out_of_deleted_directory_is_not_reported_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "MOVES_MAX", 1)
    for is_loaded in (False, True):
        tree = Tree(Random(1))
        tree.state.apply(1_000, RaiseLevel(LEVEL_ATTRIBUTES))
        file = seen(tree.inodes(), "/a/b/f")
        before = find_files(tree.state.parts, m.FindFiles((file,))).as_of_us
        tree.apply(m.Rename, "/a/b/f", "/f")
        after = find_files(tree.state.parts, m.FindFiles((file,))).as_of_us
        if is_loaded:
            tree.state.load(list(tree.state.dump()))
        tree.apply(m.Delete, "/a/b", True)
        assert find_files(tree.state.parts, m.FindFiles((file,), before)).paths == (None,)
        another = m.SeenFile("/a/b/g", (1 << 40, *file.inodes[1:]))
        assert find_files(tree.state.parts, m.FindFiles((another,), after)).paths == ("",)


def test_file_in_undeleted_directory_is_found() -> None:
    tree = Tree(Random(1))
    file = seen(tree.inodes(), "/a/b/f")
    tree.apply(m.Rename, "/a/b", "/d/b")
    deleted = tree.apply(m.Delete, "/d", True)
    assert isinstance(deleted, m.DeleteReply)
    assert find_files(tree.state.parts, m.FindFiles((file,))).paths == ("",)
    tree.apply(m.Undelete, "/d", deleted.trash_id)
    assert find_files(tree.state.parts, m.FindFiles((file,))).paths == ("/d/b/f",)


def test_file_in_snapshot_is_not_reported_moved() -> None:
    tree = Tree(Random(1))
    inodes = seen(tree.inodes(), "/a/b/f").inodes
    tree.apply(m.CreateSnapshot, "/a", "kept")
    tree.apply(m.Delete, "/a/b/f")
    kept = m.SeenFile("/a/.snapshot/kept/b/f", inodes)
    assert find_files(tree.state.parts, m.FindFiles((kept,))).paths == (None,)


def test_restored_file_is_not_reported_deleted() -> None:
    tree = Tree(Random(1))
    tree.apply(m.CreateSnapshot, "/a", "kept")
    tree.apply(m.Delete, "/a/b/f")
    tree.apply(m.RestoreSnapshot, "/a", "kept", "b/f")
    file = seen(tree.inodes(), "/a/b/f")
    tree.apply(m.Rename, "/a/b", "/moved")
    assert find_files(tree.state.parts, m.FindFiles((file,))).paths == ("/moved/f",)


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("others_fate", ["/elsewhere", ""])
def test_files_with_same_inode_are_not_confused(others_fate: str, is_loaded: bool) -> None:
    """A snapshot restore duplicates an inode if the original was moved away."""
    tree = Tree(Random(1))
    tree.apply(m.CreateSnapshot, "/a", "kept")
    tree.apply(m.Rename, "/a/b/f", "/original")
    tree.apply(m.RestoreSnapshot, "/a", "kept", "b/f")
    if is_loaded:
        tree.state.load(list(tree.state.dump()))
    found = tree.inodes()
    files = seen(found, "/a/b/f"), seen(found, "/original")
    assert files[0].inodes[0] == files[1].inodes[0]
    before = find_files(tree.state.parts, m.FindFiles(files)).as_of_us
    tree.apply(*((m.Rename, "/original", others_fate) if others_fate else (m.Delete, "/original")))
    tree.apply(m.Rename, "/a/b", "/moved")
    assert find_files(tree.state.parts, m.FindFiles(files, before)).paths == ("/moved/f", others_fate)
    tree.apply(m.Delete, "/moved", True)
    assert find_files(tree.state.parts, m.FindFiles(files, before)).paths == (None, others_fate)


def test_a_file_that_was_moved_twice_is_found_after_a_load() -> None:
    tree = Tree(Random(1))
    tree.state.load(list(tree.state.dump()))
    file = seen(tree.inodes(), "/a/b/f")
    for source, target in (("/a/b/f", "/g"), ("/g", "/d/g"), ("/d", "/moved")):
        tree.apply(m.Rename, source, target)
    assert find_files(tree.state.parts, m.FindFiles((file,))).paths == ("/moved/g",)


def test_file_is_found_when_symlink_replaces_old_path() -> None:
    tree = Tree(Random(1))
    tree.state.apply(1_000, RaiseLevel(LEVEL_ATTRIBUTES))
    files = tuple(seen(tree.inodes(), path) for path in ("/a/b/c/f", "/d/e/f"))
    tree.apply(m.Rename, "/a/b", "/moved")
    tree.apply(m.MakeDirectory, "/a/b/c", True)
    tree.apply(m.CreateFile, "/a/b/c/f", None, True, False, b"/elsewhere/g")
    tree.apply(m.Rename, "/d/e", "/e")
    tree.apply(m.CreateFile, "/d/e", None, True, False, b"/e")
    assert find_files(tree.state.parts, followed(tree.state.parts, m.FindFiles(files))).paths == ("/moved/c/f", "/e/f")
    tree.state.load(list(tree.state.dump()))  # clears the move log; the link still leads to the file
    assert find_files(tree.state.parts, followed(tree.state.parts, m.FindFiles(files))).paths == (None, "/e/f")

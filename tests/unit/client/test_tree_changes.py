"""Tests of tree comparison, including rename detection."""

from collections.abc import Iterator, Sequence
from random import Random

import pytest

from dfs.client.api.snapshots import Change, ChangeKind, _changes
from dfs.net.messages import DiffEntry, Difference, DirectoryPair
from dfs.net.parts import FileStatus, Kind

Tree = dict[str, tuple[int, int]]  # relative path -> (inode, version); version 0 is a directory


def listing(tree: Tree, directory: str | None) -> dict[str, DiffEntry]:
    entries = {}
    for path, (inode, version) in tree.items():
        parent, _, name = path.rpartition("/")
        if parent == directory:
            kind = Kind.FILE if version else Kind.DIRECTORY
            entries[name] = DiffEntry(FileStatus(name, kind, 0, 0, 0, inode, version, 1 if version else 0, 0), version)
    return entries


def compare_trees(old: Tree, new: Tree) -> list[Change]:
    def differ(pairs: Sequence[DirectoryPair]) -> Iterator[Difference]:
        for index, (old_path, new_path) in enumerate(pairs):
            before, after = listing(old, old_path), listing(new, new_path)
            for name in sorted(before | after):
                yield Difference(index, name, before.get(name), after.get(name))

    return _changes(differ)


def changes(old: Tree, new: Tree) -> list[str]:
    return [
        f"{change.kind.value} {change.source + ' -> ' if change.source else ''}{change.path}"
        for change in compare_trees(old, new)
    ]


def test_identical_trees_have_no_changes() -> None:
    tree: Tree = {"a": (2, 0), "a/f": (3, 3), "g": (4, 9)}
    assert changes(tree, dict(tree)) == []


def test_changes_are_sorted_by_path() -> None:
    old: Tree = {"a": (2, 0), "a/f": (3, 3), "gone": (4, 4), "same": (5, 5)}
    new: Tree = {"a": (2, 0), "a/f": (3, 8), "a/new": (6, 6), "same": (5, 5)}
    assert changes(old, new) == ["modified a/f", "created a/new", "deleted gone"]


def test_new_directory_is_one_change() -> None:
    assert changes({}, {"d": (2, 0), "d/f": (3, 3)}) == ["created d"]


def test_a_renamed_directory_is_compared_with_what_it_was() -> None:
    old: Tree = {"d": (2, 0), "d/f": (3, 3), "d/x": (4, 4)}
    new: Tree = {"e": (2, 0), "e/f": (3, 7), "e/y": (4, 4)}
    assert changes(old, new) == ["renamed d -> e", "modified e/f", "renamed d/x -> e/y"]


def test_what_moved_between_directories_is_a_rename() -> None:
    old: Tree = {"a": (2, 0), "a/f": (3, 3), "b": (4, 0)}
    new: Tree = {"a": (2, 0), "b": (4, 0), "b/f": (3, 3)}
    assert changes(old, new) == ["renamed a/f -> b/f"]


def test_file_replacing_directory_is_delete_and_create() -> None:
    assert changes({"x": (2, 0)}, {"x": (3, 3)}) == ["created x", "deleted x"]


def test_a_new_file_of_an_old_name_is_a_modification() -> None:
    assert changes({"x": (2, 2)}, {"x": (3, 3)}) == ["modified x"]


@pytest.mark.parametrize("seed", range(50))
def test_applying_the_changes_to_the_old_names_gives_the_new_ones(seed: int) -> None:
    rng = Random(seed)
    old = _grown({}, rng, 1, 8)
    new = _grown({path: item for path, item in old.items() if rng.random() < 0.9 or not item[1]}, rng, 100, 4)
    files = {path for path, (_, version) in old.items() if version}
    for change in compare_trees(old, new):
        files = _applied(change, files, new)
    assert files == {path for path, (_, version) in new.items() if version}


def _grown(tree: Tree, rng: Random, first: int, count: int) -> Tree:
    made = dict(tree)
    for inode in range(first, first + count):
        directories = ["", *[path for path, (_, version) in made.items() if not version]]
        name = rng.choice("abcdef")
        parent = rng.choice(directories)
        path = f"{parent}/{name}" if parent else name
        if path not in made:
            made[path] = (inode, 0 if rng.random() < 0.4 else inode)
    return made


def _applied(change: Change, files: set[str], new: Tree) -> set[str]:
    """These trees have no renames, so each change can be applied independently."""
    assert change.kind is not ChangeKind.RENAMED
    below = {path for path in files if path == change.path or path.startswith(change.path + "/")}
    if change.kind is ChangeKind.DELETED:
        return {path for path in files if path not in below or new.get(path, (0, 0))[1]}
    return files | {
        path
        for path, (_, version) in new.items()
        if version and (path == change.path or path.startswith(change.path + "/"))
    }

"""The fast listings of both sides agree with plain listings."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.errors import ConnectionFailed, NotFound
from dfs.master.state.queries import directory_walk
from dfs.master.state.queries.directory_walk import directories_page
from dfs.master.state.tree.nodes import Directory, File
from dfs.net.attributes import FILE_MODE, LINK_MODE, Attributes, plain
from dfs.net.messages import ListDirectoriesReply
from dfs.net.parts import ListedDirectory
from dfs.sync.local_tree import LocalTree, scan_directory
from dfs.sync.plan import DIRECTORY, OTHER, Entry, Listing, Type, subdirectories_if_equal
from dfs.sync.remote_tree import RemoteTree, listing_from_columns
from dfs.system import directories

Shape = dict[str, "int | Shape"]  # maps a name to a file size or a subtree

NAMES = st.sampled_from(["a", "a.b", "a b", "b", "é", "-", "ab"])
SHAPES: st.SearchStrategy[Shape] = st.recursive(
    st.dictionaries(NAMES, st.integers(0, 7), max_size=5),
    lambda inner: st.dictionaries(NAMES, st.one_of(st.integers(0, 7), inner), max_size=5),
    max_leaves=30,
)


def file_of(size: int, time_ms: int = 5) -> File:
    return File(1, 1, time_ms * 1000, 9_000, plain(FILE_MODE, 0, 0, 3), size, b"")


def tree_of(shape: Shape) -> Directory:
    root = Directory(1, 0, 0)
    for name, content in shape.items():
        node = file_of(content) if isinstance(content, int) else tree_of(content)
        root.entries.add(name, node)
        if isinstance(node, Directory):
            root.directory_count += 1 + node.directory_count
    return root


def listings(shape: Shape, path: str = "") -> Iterator[tuple[str, Listing]]:
    """Yield all directories in order: the reference model."""
    yield (
        path,
        {
            name: Entry(Type.FILE, content, 5) if isinstance(content, int) else DIRECTORY
            for name, content in shape.items()
        },
    )
    for name, content in sorted(shape.items()):
        if not isinstance(content, int):
            yield from listings(content, f"{path}/{name}" if path else name)


@settings(max_examples=60, deadline=None)
@given(SHAPES, st.integers(1, 20), st.data())
def test_pages_of_any_size_list_every_directory_once(shape: Shape, size: int, data: st.DataObject) -> None:
    root, result, start = tree_of(shape), [], ""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(directory_walk, "_DIRECTORY_COST", directory_walk.ENTRIES_MAX // size)
        while not result or start:
            page, start = directories_page(root, start)
            result += page
        assert [(each.path, dict(listing_from_columns(each))) for each in result] == list(listings(shape))
        gone = data.draw(NAMES)  # a page that starts at a removed path continues after it
        behind = [path for path, _ in listings(shape) if path.split("/") > [gone, "gone"]]
        found = directories_page(root, f"{gone}/gone")[0]
        assert [each.path for each in found] == behind[: len(found)]
        assert bool(found) == bool(behind)


def test_pages_include_links_and_times() -> None:
    root = Directory(1, 0, 0)
    root.entries.add("link", File(1, 1, 0, 0, Attributes(LINK_MODE, 0, 0, 3, b"to/\xc3\xa9"), 0, b""))
    root.entries.add("made", File(7, 7, 9_000, 9_000, plain(FILE_MODE, 0, 0, 3), 4, b""))
    root.entries.add("put", file_of(4, 0))
    assert dict(listing_from_columns(directories_page(root, "")[0][0])) == {
        "link": Entry(Type.LINK, link="to/é"),
        "made": Entry(Type.FILE, 4, 9, has_content_time=False),
        "put": Entry(Type.FILE, 4, 1),
    }


def test_large_directory_is_listed_separately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory_walk, "ENTRIES_MAX", 2)
    shape: Shape = {"long": {"a": 1, "b": 1, "c": 1}, "short": {"a": 1}}
    remote = RemoteTree(
        lambda start: ListDirectoriesReply(*directories_page(tree_of(shape), start)), lambda path, _: {path: OTHER}
    )
    assert dict(remote("")) == {"long": DIRECTORY, "short": DIRECTORY}
    assert remote("long") == {"long": OTHER}
    assert dict(remote("short")) == {"a": Entry(Type.FILE, 1, 5)}


def test_skipped_pages_are_not_fetched_and_errors_are_raised() -> None:
    asked: list[str] = []

    def fetch(start: str) -> ListDirectoriesReply:
        asked.append(start)
        if start == "z":
            raise ConnectionFailed("the cluster has gone")
        if start == "y":
            raise NotFound("y has just gone")
        return ListDirectoriesReply((ListedDirectory(start),), {"": "b", "x2": "z"}.get(start, ""))

    remote = RemoteTree(fetch, lambda path, _: {path: OTHER})
    assert remote("") == {}
    assert remote("x") == {}
    assert asked == ["", "b", "x"], "the prefetched page was skipped"
    assert remote("y") == {"y": OTHER}
    assert remote("x2") == {}
    with pytest.raises(ConnectionFailed):
        remote("z")  # the prefetched page
    assert remote("z2") == {}, "the cluster is reachable again"


@pytest.mark.parametrize("count", [0, 1, 5])
def test_statx_fast_path_agrees_with_scandir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    monkeypatch.setattr(directories, "STATX_BATCH_SIZE", 2)
    for number in range(count):
        (tmp_path / f"é{number}").write_bytes(bytes(number))
        os.utime(tmp_path / f"é{number}", ns=(0, (number - 1) * 1_500_000_001))
    (tmp_path / "inner").mkdir()
    tree = LocalTree(tmp_path)
    folder = str(tmp_path)
    assert tree("").stats == scan_directory(folder).stats
    assert tree("inner").stats == {}
    assert subdirectories_if_equal(tree(""), scan_directory(folder)) == ["inner"]
    (tmp_path / "link").symlink_to("inner")
    os.mkfifo(tmp_path / "pipe")
    found = tree("")
    assert (found["link"], found["pipe"], found["inner"]) == (
        Entry(Type.LINK, link="inner"),
        Entry(Type.PIPE),
        DIRECTORY,
    )
    assert len(found) == count + 3
    with pytest.raises(FileNotFoundError):
        tree("missing")


def test_file_removed_during_listing_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "there").touch()
    monkeypatch.setattr(os, "listdir", lambda _: [b"gone", b"there"])
    assert list(LocalTree(tmp_path)("")) == ["there"]

"""What the kernel refers to: paths follow renames, numbers are never mixed up, and what is forgotten is gone."""

from __future__ import annotations

import pytest

from dfs.errors import Conflict
from dfs.mount.nodes import YOUNG_S, Nodes
from dfs.net.parts import FileStatus, Kind


def status(inode: int, kind: Kind = Kind.FILE, path: str = "x") -> FileStatus:
    return FileStatus(path, kind, 0, 0, 0, inode, inode, 3, 0)


def test_paths_follow_renames_of_the_directories_above() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/mounted"))
    folder = nodes.refer(nodes.root, "a", status(2, Kind.DIRECTORY))
    file = nodes.refer(folder, "f", status(3))
    assert file.path() == "/mounted/a/f"
    nodes.move(nodes.root, "a", nodes.root, "b", status(2, Kind.DIRECTORY))
    assert file.path() == "/mounted/b/f"
    nodes.remove(nodes.root, "b", 0)
    with pytest.raises(Conflict, match="was deleted"):
        file.path()


def test_another_file_under_the_same_name_is_another_node() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/"))
    first = nodes.refer(nodes.root, "f", status(2))
    assert nodes.refer(nodes.root, "f", status(2)) is first
    second = nodes.refer(nodes.root, "f", status(3))
    assert second.id != first.id
    assert second.path() == "/f"
    with pytest.raises(Conflict):
        first.path()


def test_a_node_goes_with_its_last_reference() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/"))
    file = nodes.refer(nodes.root, "f", status(2))
    nodes.refer(nodes.root, "f", status(2))
    nodes.forget(file.id, 1)
    assert nodes[file.id] is file
    nodes.forget(file.id, 1)
    assert len(nodes) == 1
    assert nodes.child(nodes.root, "f") is None
    with pytest.raises(Conflict, match="given up"):
        nodes[file.id]
    nodes.forget(nodes.root.id, 5)
    assert nodes[nodes.root.id] is nodes.root


def test_a_file_has_other_numbers_in_snapshots() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/"))
    snapshots = nodes.refer(nodes.root, ".snapshot", status(0, Kind.DIRECTORY))
    shown = {nodes.refer(nodes.root, "f", status(7)).shown_inode(7)}
    for name in ("monday", "tuesday"):
        shown.add(nodes.refer(nodes.refer(snapshots, name, status(1, Kind.DIRECTORY)), "f", status(7)).shown_inode(7))
    assert len(shown) == 3


def test_a_file_is_young_for_an_hour_after_it_was_made_here(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/"))
    file = nodes.refer(nodes.root, "f", status(7))
    assert not file.is_young
    monkeypatch.setattr("dfs.mount.nodes.time.monotonic", lambda: 1000.0 + YOUNG_S)
    file.made_s = 1000.0
    assert file.is_young
    file.made_s = 999.0
    assert not file.is_young

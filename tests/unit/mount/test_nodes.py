"""The node table: one node per inode, stable request paths, and removal with the last reference."""

import os
import random
import time

import pytest
from msgspec.structs import replace

from dfs.errors import Conflict
from dfs.mount.cache.node import YOUNG_S
from dfs.mount.cache.nodes import NOWHERE, Nodes
from dfs.mount.handover.records import make_memory
from dfs.mount.handover.state import HandoverState
from dfs.net.parts import FileStatus, Kind
from dfs.paths import at_inode


def status(inode: int, kind: Kind = Kind.FILE, path: str = "x") -> FileStatus:
    return FileStatus(path, kind, 0, 0, 0, inode, inode, 3, 0)


def test_a_request_path_survives_renames_and_removal() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/mounted"))
    directory = nodes.refer(nodes.root, "a", status(2, Kind.DIRECTORY))
    file = nodes.refer(directory, "f", status(3))
    assert file.cached_path() == "/mounted/a/f"
    assert nodes.entry_moved(nodes.root, "a", nodes.root, "b", status(2, Kind.DIRECTORY)) is directory
    assert file.cached_path() == "/mounted/b/f"
    nodes.entry_removed(directory, "f")
    assert (file.path, file.names(), nodes.unlinked) == (at_inode(3), [], {file})


def test_there_is_one_node_per_inode() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/"))
    first = nodes.refer(nodes.root, "f", status(2))
    assert nodes.refer(nodes.root, "link", status(2)) is first
    second = nodes.refer(nodes.root, "f", status(3))
    assert second.id != first.id
    assert (first.names(), second.names()) == ([(nodes.root, "link")], [(nodes.root, "f")])


def test_the_aliases_after_a_new_name_are_the_other_current_names() -> None:
    rng, nodes = random.Random(0), Nodes(status(1, Kind.DIRECTORY, "/"))
    for _ in range(500):
        name, inode = rng.choice("abcdefghijklmnop"), rng.choice([2, 2, 2, 2, 3, None])
        if inode is None:
            if name in nodes.root.children and rng.random() < 0.5:
                nodes.drop_name(nodes.root, name, nodes.root.children[name])
            else:
                nodes.entry_removed(nodes.root, name)
            continue
        is_new = getattr(nodes.root.children.get(name), "inode", None) != inode
        node = nodes.refer(nodes.root, name, status(inode))
        current = [known for known, child in nodes.root.children.items() if child is node]
        assert sorted(known for _, known in node.names()) == sorted(current)
        if is_new and node.aliases_checked == nodes._lost_names:
            assert sorted(known for _, known in node.alias_ids) == sorted(set(current) - {name})


def test_a_node_becomes_stale_when_the_root_takes_its_inode() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/a"))
    inner = nodes.refer(nodes.root, "b", moved := status(2, Kind.DIRECTORY))
    nodes.rebind_root(moved)
    assert (inner.path, nodes.changed_remotely(2)) == (NOWHERE, nodes.root)
    nodes.rebind_root(status(3, Kind.DIRECTORY))
    assert nodes.refer(nodes.root, "c", moved).id != inner.id


def test_a_successor_knows_all_names_and_paths() -> None:
    memory = make_memory()
    root = status(1, Kind.DIRECTORY, "/")
    nodes = Nodes(root, HandoverState(memory))
    snapshots = nodes.refer(nodes.root, ".snapshot", status(9, Kind.DIRECTORY))
    made = [snapshots, nodes.refer(snapshots, "s", root), *(nodes.refer(nodes.root, name, status(2)) for name in "ab")]
    successor = Nodes(root, HandoverState(memory))
    os.close(memory)
    assert len({node.path for node in made}) == 3
    for node in made:
        restored = successor[node.id]
        assert (restored.path, restored.salt) == (node.path, node.salt)
        assert [name for _, name in restored.names()] == [name for _, name in node.names()]


@pytest.mark.parametrize("link", [b"", b"target"])
def test_a_lookup_of_a_hard_link_does_not_take_a_name_from_its_new_file(link: bytes) -> None:
    memory = make_memory()
    root, old = status(1, Kind.DIRECTORY, "/"), replace(status(2), link=link)
    nodes = Nodes(root, HandoverState(memory))
    for name, entry in (("a", old), ("b", old), ("a", status(3)), ("b", old)):
        nodes.refer(nodes.root, name, entry)
    successor = Nodes(root, HandoverState(memory))
    os.close(memory)
    assert {name: node.inode for name, node in successor.root.children.items()} == {"a": 3, "b": 2}


def test_a_node_is_removed_with_its_last_reference() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/"))
    file = nodes.refer(nodes.root, "f", status(2))
    nodes.refer(nodes.root, "f", status(2))
    nodes.forget(file.id, 1)
    assert nodes[file.id] is file
    nodes.forget(file.id, 1)
    assert len(nodes) == 1
    assert not nodes.root.children
    with pytest.raises(Conflict, match="forgotten"):
        nodes[file.id]
    nodes.forget(nodes.root.id, 5)
    assert nodes[nodes.root.id] is nodes.root


def test_a_file_has_a_different_st_ino_in_each_snapshot() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/"))
    snapshots = nodes.refer(nodes.root, ".snapshot", status(0, Kind.DIRECTORY))
    shown = {nodes.refer(nodes.root, "f", status(7)).shown_inode(7)}
    for name in ("monday", "tuesday"):
        shown.add(nodes.refer(nodes.refer(snapshots, name, status(1, Kind.DIRECTORY)), "f", status(7)).shown_inode(7))
    assert len(shown) == 3


def test_a_file_is_young_for_a_few_seconds_after_its_creation(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/"))
    file = nodes.refer(nodes.root, "f", status(7))
    assert not file.is_young
    monkeypatch.setattr("dfs.mount.cache.nodes.time.monotonic", lambda: 1000.0 + YOUNG_S)
    file.created_s = 1000.0
    assert file.is_young
    file.created_s = 999.0
    assert not file.is_young


def test_a_gap_in_the_change_feed_invalidates_inherited_attributes() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/"))
    directory = nodes.refer(nodes.root, "d", status(2, Kind.DIRECTORY))
    asked_s = time.monotonic()
    assert nodes.freshness.is_undisturbed(asked_s, directory)
    nodes.track(0.0)
    assert not nodes.freshness.is_undisturbed(asked_s, directory)


def test_change_after_a_reset_of_the_cluster_time_drops_the_cached_status() -> None:
    nodes = Nodes(status(1, Kind.DIRECTORY, "/"))
    nodes.track(0.0)
    future = replace(status(2, Kind.DIRECTORY), ctime_us=9_000_000_000)
    directory = nodes.refer(nodes.root, "d", future)
    earlier = replace(status(3), ctime_us=1_000_000_000)
    for change in (
        lambda: nodes.cache_change(directory, replace(future, ctime_us=earlier.ctime_us), time.monotonic()),
        lambda: nodes.entry_added(directory, "f", earlier),
    ):
        nodes.cache(directory, future, time.monotonic())
        assert nodes.cached(directory) is not None
        change()
        assert nodes.cached(directory) is None

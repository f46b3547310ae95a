"""Feature level 3: requests by inode, hard links, the unlinked list, restore, and the migration from level 2.

The randomized tests compare the state with a model in which files are plain Python objects, so identity is obvious.
"""

import copy
from dataclasses import dataclass, field
from random import Random

import pytest

from dfs.errors import Conflict, InvalidName, NotFound, Overloaded
from dfs.master.state.commands import BeginTail, CommitTail, ExpireLocks, ExpireTrash, RaiseLevel
from dfs.master.state.levels import LEVEL_ATTRIBUTES
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.queries.files import contents_of
from dfs.master.state.queries.listings import list_quotas, list_tree
from dfs.master.state.queries.space import space_status
from dfs.master.state.tree import inodes
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, Kind, NewAttributes, NewExtent, PackedFile
from dfs.paths import at_inode, decode_name
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.single_master import SERVERS, Master

pytestmark = pytest.mark.long


def test_index_matches_a_dict(monkeypatch):
    monkeypatch.setattr(inodes, "BLOCK_SIZE_MAX", 60)
    rng, index, rows = Random(1), inodes.InodeIndex(), set()
    for _ in range(5000):
        row = rng.randrange(2, 300), rng.choice([-1, 1, 17, 0x11]), rng.choice(["a", "1", "ä\n", "11"])
        assert index.has(*row) == (row in rows)
        (index.remove if row in rows else index.add)(*row)
        rows ^= {row}
        assert sorted(index.entries(row[0])) == sorted(other[1:] for other in rows if other[0] == row[0])
    assert set(index.rows()) == rows


# --- requests by inode


@pytest.mark.guarantee("Writes never reach another file")
def test_inode_request_follows_renamed_directory():
    master = Master()
    master.put("/cur/f", 1)
    master.put("/next/f", 2)
    cur = master.stat("/cur").inode
    master.do(m.Rename, "/cur", "/prev")
    master.do(m.Rename, "/next", "/cur")
    assert master.do(m.Delete, at_inode(cur, "f")).size == 1
    assert master.stat("/cur/f").size == 2


def test_bare_inode_of_symlink_is_not_followed():
    master = Master()
    master.put("/f")
    link = master.do(m.CreateFile, "/l", link=b"f")
    assert followed(master.state.parts, m.Stat(at_inode(link.inode))).path == "/l"
    assert followed(master.state.parts, m.Stat(at_inode(1, "l"))).path == "/f"


@pytest.mark.parametrize("path", ["/\0", "/\0t1", "/\0t1/f", "/\0u1", "/\x000", "/\x002/../f", "/\x002/"])
def test_request_cannot_name_internal_paths(path):
    master = Master()
    master.put("/d/f")
    master.do(m.Delete, "/d", True)
    assert master.error(m.Touch, path) == InvalidName.code
    assert master.error(m.CommitMany, (), (PackedFile(path, ()),), 1, True) == InvalidName.code
    with pytest.raises(InvalidName):
        list(contents_of(master.state.parts, [path]))


def test_level_2_refuses_inode_paths():
    assert Master(LEVEL_ATTRIBUTES).error(m.Touch, at_inode(1, "f")) == InvalidName.code


def test_deleted_directory_takes_no_entries():
    master = Master()
    inode = master.do(m.MakeDirectory, "/d").inode
    master.do(m.Delete, "/d", True)
    assert master.error(m.Touch, at_inode(inode, "f")) == NotFound.code
    assert master.error(m.Rename, at_inode(inode), "/e") == NotFound.code


def test_change_feed_names_entries_and_inodes():
    master, seen = Master(), []
    master.state.on_inode_change = lambda _session, changes: seen.extend(changes)
    inode = master.put("/a").inode
    master.do(m.Rename, "/a", "/b")
    assert seen == [(1, "a", inode), (1, "a", inode), (1, "b", inode), (0, "", inode)]


# --- the unlinked list


@pytest.mark.guarantee("Open files outlive their names")
def test_space_is_released_immediately_without_mounts():
    master = Master()
    inode = master.put("/f").inode
    master.do(m.Delete, "/f", skip_trash=True)
    assert space_status(master.state.parts, None).garbage_count == 1
    with pytest.raises(Conflict):
        master.stat(at_inode(inode))


@pytest.mark.guarantee("Open files outlive their names")
@pytest.mark.parametrize("way", ["replace", "skip trash", "expunge", "tree"])
def test_open_file_outlives_its_name_until_reports_stop(way):
    master = Master(reloads=True)
    master.keep_open()
    inode = master.put("/d/f", 5).inode
    master.put("/d/other", 7)
    if way == "replace":
        master.do(m.Rename, "/d/other", "/d/f", True)
    else:
        master.do(m.Delete, "/d" if way == "tree" else "/d/f", True, skip_trash=way != "expunge")
        master.do(m.EmptyTrash)
    for _ in range(10):
        master.serve(30)
        master.keep_open(inode)
    status = master.append(at_inode(inode), 3)
    assert (status.size, status.link_count) == (8, 0)
    assert space_status(master.state.parts, None).unlinked_size == 8, "the rest of a deleted tree is released"
    master.serve(60)
    assert space_status(master.state.parts, None).unlinked_count == 0
    assert master.error(m.Touch, at_inode(inode)) == Conflict.code


@pytest.mark.guarantee("Open files outlive their names")
def test_outage_does_not_end_the_lease():
    master = Master()
    master.keep_open()
    inode = master.put("/f").inode
    master.do(m.Delete, "/f", skip_trash=True)
    master.now_ms += 3_600_000
    master.serve(10)
    assert master.stat(at_inode(inode)).size == 10


@pytest.mark.guarantee("Quotas are exact")
def test_unlinked_file_cannot_outgrow_its_former_quota():
    master = Master()
    directory = master.do(m.MakeDirectory, "/d").inode
    master.do(m.SetQuota, "/d", stored_size=15)
    path = at_inode(master.do(m.CreateTemporary, at_inode(directory)).inode)
    master.append(path, 10)
    assert master.error(m.AppendExtents, path, *master.content(10)) == "quota_exceeded"
    assert master.do(m.Link, path, "/d/f").link_count == 1
    assert space_status(master.state.parts, None).unlinked_count == 0


@pytest.mark.guarantee("Open files outlive their names")
def test_tail_of_deleted_file_follows_it_out_of_the_trash():
    master = Master(reloads=True)
    status, handle = master.put("/log"), ChunkHandle(b"t" * 16)
    master.do(m.Delete, "/log")
    path = followed(master.state.parts, m.OpenTail(at_inode(status.inode))).path
    assert master.apply(BeginTail(path, status.inode, status.version, handle, SERVERS, 100)) == m.Done()
    master.do(m.EmptyTrash)
    master.serve(100)
    assert master.apply(CommitTail(path, handle, 5, 9, SERVERS, (), ())) == m.Done()
    assert master.stat(at_inode(status.inode)).size == 15


# --- hard links


@pytest.mark.guarantee("Hard links share one file")
def test_put_replaces_one_name_unless_it_expects_a_version():
    master = Master()
    first = master.put("/a", 1)
    master.do(m.Link, "/a", "/b")
    master.put("/a", 2, version=first.version)
    assert master.stat("/b").size == 2
    assert master.put("/a", 3).inode != first.inode
    assert (master.stat("/b").size, master.stat("/b").link_count) == (2, 1)


@pytest.mark.guarantee("Quotas count every hard link")
def test_write_checks_the_quotas_of_all_names():
    master = Master()
    master.put("/a", 10)
    master.do(m.MakeDirectory, "/q")
    master.do(m.SetQuota, "/q", stored_size=15)
    master.do(m.Link, "/a", "/q/b")
    assert master.error(m.Link, "/a", "/q/c") == "quota_exceeded"
    assert master.error(m.AppendExtents, "/a", *master.content(10)) == "quota_exceeded"
    assert master.error(m.SetReplication, "/a", 2) == "quota_exceeded"
    assert master.put("/a", 100).link_count == 1


def test_link_limit(monkeypatch):
    monkeypatch.setattr(m, "LINKS_MAX", 2)
    master = Master()
    master.put("/a")
    master.do(m.Link, "/a", "/b")
    assert master.send(m.Link, "/a", "/c").details == {"links": "full"}


@pytest.mark.guarantee("Hard links share one file")
def test_change_through_any_name_waits_for_the_tail():
    master = Master(reloads=True)
    status, handle = master.put("/a"), ChunkHandle(b"t" * 16)
    master.put("/d/other")
    master.do(m.Link, "/a", "/d/b")
    assert master.apply(BeginTail("/a", status.inode, status.version, handle, SERVERS, 100)) == m.Done()
    assert master.error(m.Truncate, "/d/b", 0) == master.error(m.CreateSnapshot, "/d", "s") == "tail_open"
    master.apply(CommitTail("/a", handle, 5, 9, SERVERS, (), ()))
    assert master.stat("/d/b").size == 15


def test_exchange_swaps_quotas_and_snapshots_with_their_directories():
    master = Master()
    master.put("/a/f")
    master.put("/b")
    master.do(m.SetQuota, "/a", names=5)
    master.do(m.CreateSnapshot, "/a", "s")
    master.do(m.Exchange, "/a", "/b")
    assert master.stat("/a").kind is Kind.FILE
    assert master.stat("/b/.snapshot/s/f").size == 10
    assert [quota.path for quota in list_quotas(master.state.parts, "/", "", is_effective=False)[0]] == ["/b"]
    assert master.error(m.Exchange, "/b", "/b/f") == "invalid_argument"


# --- times, holes and names


def test_mtime_has_nanoseconds_and_is_the_time_of_the_write():
    master = Master(reloads=True)
    assert master.put("/f", attributes=NewAttributes(mtime_us=5, mtime_rest_ns=999)).mtime_ns == 5999
    assert master.do(m.SetAttributes, "/f", NewAttributes(mode=0o600)).mtime_ns == 5999
    assert master.do(m.WriteRange, "/f", 0, *master.content(1), mtime_ns=7001).mtime_ns == 7001
    assert master.do(m.Truncate, "/f", 3, mtime_ns=8002).mtime_ns == 8002
    assert master.error(m.SetAttributes, "/f", NewAttributes(mtime_us=5, mtime_rest_ns=1000)) == "invalid_argument"


@pytest.mark.parametrize(("touched_ms", "expected_ms"), [(0, 40_000), (39_000, 39_000), (2_000, 40_000)])
def test_seal_does_not_move_mtime_to_its_own_time(touched_ms, expected_ms):
    master, handle = Master(), ChunkHandle(b"t" * 16)
    master.apply(BeginTail("/log", 0, 0, handle, SERVERS, 100))
    if touched_ms:
        master.now_ms = touched_ms
        master.do(m.Touch, "/log")
    master.now_ms = 100_000
    master.apply(CommitTail("/log", handle, 5, 9, SERVERS, (), (), written_ms=40_000))
    assert master.stat("/log").mtime_ms == expected_ms


def test_status_reports_holes():
    master = Master()
    chunks, (data,) = master.content(3)
    extents = NewExtent(HOLE_NUMBER, 0, 100), data, NewExtent(HOLE_NUMBER, 0, 20), data
    assert master.do(m.CommitFile, "/f", chunks, extents, 1).hole_size == 120


@pytest.mark.guarantee("Names can contain any bytes")
def test_name_limit_counts_original_bytes_from_level_3_on():
    name = "/" + decode_name(b"\xe9" * 255)
    assert Master(reloads=True).put(name).path == name
    assert Master(LEVEL_ATTRIBUTES).error(m.Touch, name) == InvalidName.code
    assert Master().error(m.Touch, "/\U0010fec3\U0010fea9") == InvalidName.code, "these bytes are valid UTF-8"


@pytest.mark.guarantee("No operation creates an unusable path")
def test_undelete_refuses_to_create_an_unusable_path():
    master, deep = Master(), ("/" + "n" * 250) * 10
    master.put(f"/a/d{deep}/f")
    master.do(m.MakeDirectory, deep, True)
    master.do(m.Delete, "/a/d", True)
    master.do(m.RemoveDirectory, "/a")
    master.do(m.CreateFile, "/a", link=deep.encode())
    assert master.error(m.Undelete, "/a/d") == InvalidName.code


# --- restore and migration


@pytest.mark.guarantee("Writes never reach another file")
def test_write_by_inode_never_reaches_the_restored_file():
    master = Master()
    inode = master.put("/d/f", 5).inode
    master.do(m.CreateSnapshot, "/d", "s")
    master.do(m.Rename, "/d/f", "/d/g")
    assert master.do(m.RestoreSnapshot, "/d", "s", "f").inode != inode
    master.append(at_inode(inode), 1)
    assert (master.stat("/d/f").size, master.stat("/d/g").size) == (5, 6)


@pytest.mark.guarantee("Restoring a snapshot is atomic")
@pytest.mark.usefixtures("tiny_steps")
def test_partly_restored_tree_is_not_visible():
    master = Master()
    for name in "abc":
        master.put(f"/d/sub/{name}")
    master.do(m.CreateSnapshot, "/d", "s")
    master.do(m.Delete, "/d/sub", True)
    assert master.do(m.RestoreSnapshot, "/d", "s").file_count == 3
    for request in (m.Stat("/d/sub/c"), m.ListDirectory("/d", "", 10), m.ListTree("/", "", 10)):
        with pytest.raises(Overloaded):
            followed(master.state.parts, request)
    assert followed(master.state.parts, m.Stat("/other")).path == "/other"
    assert master.stat("/d").file_count == 3


@pytest.mark.usefixtures("tiny_steps")
def test_restore_removes_links_in_displaced_directories_from_the_link_count():
    master = Master(reloads=True)
    master.settle()
    master.keep_open()
    master.put("/t/a")
    master.do(m.CreateSnapshot, "/t", "s")
    master.do(m.MakeDirectory, "/t/new/deep", True)
    master.do(m.Link, "/t/a", "/t/new/deep/b")
    master.do(m.RestoreSnapshot, "/t", "s")
    assert (master.stat("/t/a").link_count, master.stat("/t").directory_count) == (1, 0)


@pytest.mark.guarantee("Writes never reach another file")
def test_migration_retires_a_duplicate_inode():
    master = Master(LEVEL_ATTRIBUTES)
    inode = master.put("/d/f").inode
    master.do(m.CreateSnapshot, "/d", "s")
    master.do(m.Rename, "/d/f", "/d/g")
    assert master.do(m.RestoreSnapshot, "/d", "s", "f").inode == inode
    master.apply(RaiseLevel(LEVEL))
    assert len({inode, master.stat("/d/f").inode, master.stat("/d/g").inode}) == 3
    assert master.error(m.Truncate, at_inode(inode), 0) == Conflict.code


OPERATIONS = (
    *("mkdir", "put", "put", "write", "chmod", "link", "link", "rename", "swap"),
    *("rm", "undelete", "snap", "restore", "open", "time"),
)


@dataclass(eq=False)
class Node:
    """A file (`entries` is None) or a directory of the model."""

    entries: dict | None = None
    size: int = 0
    mode: int = 0o644


@dataclass
class Model:
    """A tree with hard links, a trash, snapshots of the root, and open files."""

    master: Master
    rng: Random
    root: Node = field(default_factory=lambda: Node({}))
    trash: list = field(default_factory=list)
    snapshots: dict = field(default_factory=dict)
    opened: dict = field(default_factory=dict)  # inode -> node

    def walk(self, node=None, path=""):
        for name, child in sorted(((node or self.root).entries or {}).items()):
            yield f"{path}/{name}", child
            yield from self.walk(child, f"{path}/{name}")

    def slot(self, path):
        directory, _, name = path.rpartition("/")
        parent = dict(self.walk()).get(directory, self.root if not directory else None)
        return None if parent is None else parent.entries, name

    def pick(self):
        directories = ["", *(path for path, node in self.walk() if node.entries is not None and len(path) < 6)]
        return f"{self.rng.choice(directories)}/{self.rng.choice('abc')}"

    def step(self):
        master, path, other = self.master, self.pick(), self.pick()
        (entries, name), (other_entries, other_name) = self.slot(path), self.slot(other)
        node, target = entries.get(name), other_entries.get(other_name)
        is_file, is_indexed = node is not None and node.entries is None, master.state.parts.is_indexed
        is_nested = f"{other}/".startswith(f"{path}/") or f"{path}/".startswith(f"{other}/")
        can_replace = target is None or (is_file and target.entries is None)
        match self.rng.choice(OPERATIONS):
            case "mkdir" if node is None:
                master.do(m.MakeDirectory, path)
                entries[name] = Node({})
            case "put" if node is None:
                entries[name] = Node(size=master.put(path, self.rng.randrange(1, 99)).size)
            case "write" if is_file:
                master.append(path, 1)
                node.size += 1
            case "chmod" if is_file:
                node.mode ^= 0o011
                master.do(m.SetAttributes, path, NewAttributes(mode=node.mode))
                master.do(m.SetReplication, path.rpartition("/")[0] or "/", self.rng.choice([1, 2]), True)
            case "link" if is_file and can_replace and master.state.level == LEVEL:
                master.do(m.Link, path, other, True)
                other_entries[other_name] = node
            case "rename" if node and can_replace and not is_nested:
                master.do(m.Rename, path, other, is_file)
                if target is not node:
                    other_entries[other_name] = entries.pop(name)
            case "swap" if node and target and not is_nested and master.state.level == LEVEL:
                master.do(m.Exchange, path, other)
                entries[name], other_entries[other_name] = target, node
            case "rm" if node:
                del entries[name]
                has_other_names = any(named is node for _, named in self.walk())
                if trash_id := master.do(m.Delete, path, True, self.rng.random() < 0.4).trash_id:
                    self.trash.append((trash_id, path, copy.copy(node) if has_other_names else node))
            case "undelete" if self.trash:
                self.undelete(*self.trash.pop())
            case "snap" if len(self.snapshots) < 3:
                master.do(m.CreateSnapshot, "/", label := str(len(self.snapshots)))
                self.snapshots[label] = copy.deepcopy(self.root)
            case "restore" if self.snapshots:
                self.restore(self.rng.choice(sorted(self.snapshots)), self.rng.choice(["", path]))
            case "open" if is_file and is_indexed:
                master.keep_open()
                self.opened[master.stat(path).inode] = node
            case "time" if is_indexed:
                master.keep_open(*self.opened)
                master.apply(ExpireLocks(m.HOLDER_LEASE_MS, 40_000, 1))
                master.keep_open(*self.opened)
                for inode, file in self.opened.items():
                    file.size += 1
                    assert master.append(at_inode(inode), 1).size == file.size

    def undelete(self, trash_id, path, node):
        entries, name = self.slot(path)
        if entries is None or name in entries or self.rng.random() < 0.3:
            self.master.do(m.EmptyTrash, trash_id)
        else:
            self.master.do(m.Undelete, path, trash_id)
            entries[name] = node

    def restore(self, label, path):
        """Restore the root or one path. A file that kept its inode is still the same object; all others are new."""
        wanted = dict(self.walk(self.snapshots[label])).get(path) if path else self.snapshots[label]
        if wanted is None:
            return
        known = {self.master.stat(name).inode: node for name, node in self.walk() if node.entries is None}
        self.master.do(m.RestoreSnapshot, "/", label, path[1:])
        restored = copy.deepcopy(wanted)
        if path:
            entries, name = self.slot(path)
            entries[name] = restored
        else:
            self.root = restored
        groups = {}
        for name, node in list(self.walk()):
            if node.entries is None and f"{name}/".startswith(f"{path}/") and self.master.state.level == LEVEL:
                inode = self.master.stat(name).inode
                assert groups.setdefault(node, inode) == inode, "the restore split a group of hard links"
                if (kept := known.get(inode)) is not None:
                    assert (kept.size, kept.mode) == (node.size, node.mode), "a changed file kept its inode"
                    entries, last = self.slot(name)
                    entries[last] = kept

    def check(self):
        while self.master.state._parts.restore is not None:
            self.master.apply(ExpireTrash(0))
        for prefix, root in [("/", self.root), *((f"/.snapshot/{k}", tree) for k, tree in self.snapshots.items())]:
            found = {f"/{status.path}": status for status in list_tree(self.master.state.parts, prefix, "", 1000)[0]}
            expected = dict(self.walk(root))
            assert found.keys() == expected.keys()
            files = {path: node for path, node in expected.items() if node.entries is None}
            for path, node in files.items():
                assert (found[path].size, found[path].mode & 0o777) == (node.size, node.mode), path
            if root is self.root and self.master.state.parts.is_indexed:
                pairs = {(found[path].inode, node) for path, node in files.items()}
                assert len(pairs) == len({inode for inode, _ in pairs}) == len(set(files.values()))


def make_duplicates(model):
    """At level 2, move entries aside and restore them, which duplicates the inodes of whole subtrees."""
    master = model.master
    master.do(m.CreateSnapshot, "/", "before")
    model.snapshots["before"] = copy.deepcopy(model.root)
    for number, (path, _) in enumerate(model.rng.choices(list(model.walk()), k=4) if model.root.entries else ()):
        entries, name = model.slot(path)
        if entries is not None and name in entries:
            master.do(m.Rename, path, f"/{number}")
            model.root.entries[str(number)] = entries.pop(name)
            model.restore("before", path)
            if model.rng.random() < 0.3:
                master.do(m.Delete, f"/{number}", True)
                del model.root.entries[str(number)]


def run_history(seed, *, reloads):
    """Run random commands at level 2, upgrade, and continue while the index is built and afterwards."""
    rng = Random(seed)
    model = Model(Master(LEVEL_ATTRIBUTES, reloads=reloads), rng)
    upgrade_at = rng.choice([0, 40, 80, 120])
    for number in range(250):
        if number == upgrade_at:
            make_duplicates(model)
            model.master.apply(RaiseLevel(LEVEL))
        model.step()
        model.check()
    for label in model.snapshots:
        model.master.do(m.RemoveSnapshot, "/", label)
    for name in model.root.entries:
        model.master.do(m.Delete, f"/{name}", True)
    model.master.do(m.EmptyTrash)
    model.master.serve(60)
    space = space_status(model.master.state.parts, None)
    assert (space.chunk_count, space.inode_count) == (0, 1), "something was never released"


@pytest.mark.guarantee("Hard links share one file")
@pytest.mark.parametrize("seed", range(10))
def test_random_histories_match_model(seed):
    run_history(seed, reloads=False)


@pytest.mark.guarantee("Restoring a snapshot is atomic")
@pytest.mark.guarantee("Stored data stays readable")
@pytest.mark.usefixtures("tiny_steps")
@pytest.mark.parametrize("seed", range(100, 105))
def test_every_step_of_migration_restore_and_expiry_survives_a_restart(seed):
    run_history(seed, reloads=True)

"""Example-based tests of the namespace, content, trash and replica commands."""

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from dfs.errors import Conflict, IsADirectory, NotFound
from dfs.master.raft_state import MasterState
from dfs.master.state import parts as limits
from dfs.master.state.commands import (
    ChangeReplicas,
    ExpireTrash,
    ForgetGarbage,
    PutServer,
    RaiseLevel,
    ReplicaChange,
    SetOptions,
)
from dfs.master.state.content import extents as packing
from dfs.master.state.levels import LEVEL_EMPTY_TARGETS
from dfs.master.state.queries.files import extent_window
from dfs.master.state.queries.listings import list_directory, list_quotas, list_trash, stat_path
from dfs.master.state.queries.space import space_status
from dfs.master.state.tree.trash import RELEASE_STEP_MAX
from dfs.net import messages as m
from dfs.net import parts
from dfs.paths import PATH_SIZE_MAX
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, SessionId

SERVERS = [ServerId(bytes([number]) * 16) for number in (1, 2, 3, 4)]


class Master:
    """A state with four servers and a client that acknowledges each call."""

    def __init__(self) -> None:
        self.state = MasterState()
        self.now_ms = 1_000
        self.sequence = 0
        self.handles = itertools.count(1)
        for number, server_id in enumerate(SERVERS):
            self.apply_internal(PutServer(server_id, f"c{number}", f"host:{number}", "r1"))

    def apply_internal(self, command: m.Message) -> m.Message:
        reply = self.state.apply(self.now_ms, command)
        self.state.check_invariants()
        return reply

    def call(self, command: type[m.Mutation], *args: Any, **kwargs: Any) -> m.Message:
        self.sequence += 1
        make: Callable[..., m.Message] = command
        return self.apply_internal(
            make(parts.CallId(SessionId(b"s" * 16), self.sequence, self.sequence), *args, **kwargs)
        )

    def ok[MessageT: m.Message](
        self, reply_type: type[MessageT], command: type[m.Mutation], *args: Any, **kwargs: Any
    ) -> MessageT:
        reply = self.call(command, *args, **kwargs)
        assert isinstance(reply, reply_type), reply
        return reply

    def refused(self, command: type[m.Mutation], *args: Any, **kwargs: Any) -> str:
        reply = self.call(command, *args, **kwargs)
        assert isinstance(reply, m.ErrorReply), reply
        return reply.code

    def chunk(self, length: int = 10, servers: tuple[ServerId, ...] = tuple(SERVERS[:3])) -> parts.NewChunk:
        return parts.NewChunk(ChunkHandle(next(self.handles).to_bytes(16, "big")), length, 7, servers)

    def put(self, path: str, length: int = 10, replication: int = 3, **kwargs: Any) -> ChunkHandle:
        """Put a file of one chunk; return the chunk."""
        chunk = self.chunk(length)
        self.ok(m.StatReply, m.CommitFile, path, (chunk,), (parts.NewExtent(0, 0, length),), replication, **kwargs)
        return chunk.handle

    def names(self, path: str = "/") -> list[str]:
        return [entry.path for entry in list_directory(self.state.parts, path, "", 1000)[0]]


@pytest.fixture
def master() -> Master:
    return Master()


def test_put_creates_parents_only_on_request(master: Master) -> None:
    assert master.refused(m.CommitFile, "/a/b/f", (), (), 3) == "not_found"
    assert master.ok(m.StatReply, m.CommitFile, "/a/b/f", (), (), 3, parents=True).status.size == 0
    assert stat_path(master.state.parts, "/a").directory_count == 1


def test_overwrite_releases_old_content_and_keeps_inode(master: Master) -> None:
    first = master.put("/f", 10)
    before = stat_path(master.state.parts, "/f")
    assert master.refused(m.CommitFile, "/f", (), (), 3) == "already_exists"
    second = master.put("/f", 20, overwrite=True)
    after = stat_path(master.state.parts, "/f")
    assert (after.inode, after.size, after.stored_size) == (before.inode, 20, 60)
    assert after.version > before.version
    assert (master.state.parts.chunks.view(first), master.state.parts.chunks.is_garbage(first)) == (None, True)
    assert master.state.parts.chunks.view(second) is not None
    assert list_trash(master.state.parts, 0, 10) == ((), False)


def test_a_path_never_shows_two_contents_under_one_version(master: Master) -> None:
    """A reader that pages through extents must detect any replacement, including by delete and put or by rename."""
    seen = set()
    for change in range(4):
        if change == 1:
            master.ok(m.DeleteReply, m.Delete, "/f")
        if change == 3:
            master.put("/g")
            master.ok(m.StatReply, m.Rename, "/g", "/f", True)
        else:
            master.put("/f", overwrite=True)
        seen.add(stat_path(master.state.parts, "/f").version)
    assert len(seen) == 4
    with pytest.raises(Conflict, match="changed"):
        extent_window(master.state.parts, "/f", 0, 10, min(seen))


def test_append_adds_to_the_end_and_changes_the_version(master: Master) -> None:
    first = master.put("/f", 10)
    version = stat_path(master.state.parts, "/f").version
    chunk = master.chunk(8)
    extents = (parts.NewExtent(0, 4, 4), parts.NewExtent(0, 0, 2))
    master.ok(m.StatReply, m.AppendExtents, "/f", (chunk,), extents)
    view = extent_window(master.state.parts, "/f", 0, 10, 0)
    assert view.extents == ((first, 0, 10), (chunk.handle, 4, 4), (chunk.handle, 0, 2))
    assert view.status.size == 16
    assert view.status.version > version
    assert extent_window(master.state.parts, "/f", 2, 1, 0).first_offset == 14


def test_append_of_nothing_changes_nothing(master: Master) -> None:
    master.apply_internal(RaiseLevel(LEVEL))
    master.put("/f")
    before = stat_path(master.state.parts, "/f")
    master.now_ms += 50
    assert master.ok(m.StatReply, m.AppendExtents, "/f", (), ()).status == before


def test_append_beyond_extent_limit_is_refused(master: Master, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "EXTENTS_MAX", 2)
    master.put("/f")
    chunk = master.chunk()
    extents = (parts.NewExtent(0, 0, 1), parts.NewExtent(0, 0, 10))
    assert master.refused(m.AppendExtents, "/f", (chunk,), extents) == "limit_exceeded"
    assert master.ok(m.StatReply, m.AppendExtents, "/f", (chunk,), extents[1:]).status.extent_count == 2


def test_a_chunk_on_an_unregistered_server_is_refused(master: Master) -> None:
    chunk = master.chunk(10, (ServerId(b"?" * 16),))
    assert master.refused(m.CommitFile, "/f", (chunk,), (parts.NewExtent(0, 0, 10),), 3) == "invalid_argument"
    assert master.names() == []


def test_live_or_garbage_handle_cannot_be_reused(master: Master) -> None:
    handle = master.put("/f")
    chunk = parts.NewChunk(handle, 10, 7, (SERVERS[0],))
    content = ((chunk,), (parts.NewExtent(0, 0, 10),))
    assert master.refused(m.CommitFile, "/g", *content, 3) == "chunk_exists"
    master.ok(m.DeleteReply, m.Delete, "/f", skip_trash=True)
    assert master.refused(m.CommitFile, "/g", *content, 3) == "chunk_exists"


def test_too_many_chunks_in_one_call_are_refused(master: Master) -> None:
    extents = (parts.NewExtent(0, 0, 1),) * (m.COMMIT_CHUNKS_MAX + 1)
    assert master.refused(m.CommitFile, "/f", (master.chunk(),), extents, 3) == "limit_exceeded"


def test_mkdir_with_parents_is_idempotent(master: Master) -> None:
    made = master.ok(m.StatReply, m.MakeDirectory, "/a/b/c", parents=True).status
    assert master.ok(m.StatReply, m.MakeDirectory, "/a/b/c", parents=True).status == made
    assert master.refused(m.MakeDirectory, "/a/b/c") == "already_exists"
    assert master.ok(m.StatReply, m.MakeDirectory, "/", parents=True).status.directory_count == 3


def test_file_used_as_directory_is_not_a_directory(master: Master) -> None:
    master.put("/f")
    assert master.refused(m.MakeDirectory, "/f/a/b", parents=True) == "not_a_directory"
    assert master.refused(m.Touch, "/f/a") == "not_a_directory"
    assert master.refused(m.RemoveDirectory, "/f") == "not_a_directory"


@pytest.mark.parametrize("command", [m.RemoveDirectory, m.Delete])
def test_the_root_cannot_be_removed(master: Master, command: type[m.Mutation]) -> None:
    assert master.refused(command, "/") == "invalid_argument"


def test_the_root_cannot_be_moved_copied_or_replaced(master: Master) -> None:
    master.ok(m.StatReply, m.MakeDirectory, "/a")
    assert master.refused(m.Rename, "/", "/b") == "invalid_argument"
    assert master.refused(m.Copy, "/", "/b", recursive=True) == "invalid_argument"
    assert master.refused(m.Rename, "/a", "/", overwrite=True) == "already_exists"


def test_directory_cannot_be_moved_or_copied_into_itself(master: Master) -> None:
    master.ok(m.StatReply, m.MakeDirectory, "/a/b", parents=True)
    assert master.refused(m.Rename, "/a", "/a/b/c") == "invalid_argument"
    assert master.refused(m.Copy, "/a", "/a/b/c", recursive=True) == "invalid_argument"
    master.ok(m.StatReply, m.Rename, "/a", "/ab")
    assert master.names("/ab") == ["b"]


def test_rename_onto_itself_changes_nothing(master: Master) -> None:
    master.apply_internal(RaiseLevel(LEVEL))
    master.put("/f")
    before = stat_path(master.state.parts, "/f")
    master.now_ms += 9
    assert master.ok(m.StatReply, m.Rename, "/f", "/f").status == before


def test_rename_replaces_empty_directory_from_level_2(master: Master) -> None:
    master.put("/new/f", parents=True)
    master.ok(m.StatReply, m.MakeDirectory, "/old/inner", True)
    master.ok(m.QuotaReply, m.SetQuota, "/old/inner", 1, 0)
    assert master.refused(m.Rename, "/new", "/old/inner", True) == "already_exists"
    master.apply_internal(RaiseLevel(LEVEL_EMPTY_TARGETS))
    assert master.refused(m.Rename, "/new", "/old/inner") == "already_exists", "overwrite is required"
    assert master.refused(m.Rename, "/new", "/old", True) == "already_exists", "it is not empty"
    master.ok(m.SnapshotReply, m.CreateSnapshot, "/old/inner", "s")
    assert master.refused(m.Rename, "/new", "/old/inner", True) == "has_snapshots"
    master.ok(m.SnapshotReply, m.RemoveSnapshot, "/old/inner", "s")
    inode = stat_path(master.state.parts, "/new").inode
    assert master.ok(m.StatReply, m.Rename, "/new", "/old/inner", True).status.inode == inode
    assert stat_path(master.state.parts, "/").directory_count == 2
    assert list_quotas(master.state.parts, "/", "", is_effective=False) == ((), False), "the target's quota is dropped"


def test_rename_never_replaces_a_directory_at_level_1(master: Master) -> None:
    master.ok(m.StatReply, m.MakeDirectory, "/d")
    master.ok(m.StatReply, m.MakeDirectory, "/e")
    master.put("/f")
    for source, target in (("/f", "/d"), ("/e", "/d"), ("/d", "/f")):
        assert master.refused(m.Rename, source, target, overwrite=True) == "already_exists"


def test_rename_moves_subtree_and_totals(master: Master) -> None:
    master.put("/a/b/c/f", 10, 2, parents=True)
    master.ok(m.StatReply, m.MakeDirectory, "/z")
    master.ok(m.StatReply, m.Rename, "/a/b", "/z/y")
    status = stat_path(master.state.parts, "/z")
    assert (status.file_count, status.directory_count, status.size, status.stored_size) == (1, 2, 10, 20)
    assert stat_path(master.state.parts, "/a").file_count == 0
    assert stat_path(master.state.parts, "/z/y/c/f").size == 10


def test_copy_shares_chunks_until_last_reference_is_dropped(master: Master) -> None:
    handle = master.put("/f")
    copied = master.ok(m.StatReply, m.Copy, "/f", "/g").status
    assert copied.inode != stat_path(master.state.parts, "/f").inode
    master.ok(m.DeleteReply, m.Delete, "/f", skip_trash=True)
    assert master.state.parts.chunks.view(handle) is not None
    master.ok(m.DeleteReply, m.Delete, "/g", skip_trash=True)
    assert master.state.parts.chunks.is_garbage(handle)


def test_a_copy_over_a_file_that_shares_the_chunk_keeps_it(master: Master) -> None:
    handle = master.put("/f")
    master.ok(m.StatReply, m.Copy, "/f", "/g")
    master.ok(m.StatReply, m.Copy, "/f", "/g", overwrite=True)
    view = master.state.parts.chunks.view(handle)
    assert view is not None
    assert view.reference_count == 2
    assert master.refused(m.Copy, "/f", "/f", overwrite=True) == "invalid_argument"


def test_a_recursive_copy_is_independent_of_its_source(master: Master) -> None:
    master.put("/a/b/f", parents=True)
    assert master.refused(m.Copy, "/a", "/c") == "is_a_directory"
    master.ok(m.StatReply, m.Copy, "/a", "/c", recursive=True)
    master.ok(m.DeleteReply, m.Delete, "/a", recursive=True, skip_trash=True)
    assert stat_path(master.state.parts, "/c/b/f").size == 10
    assert stat_path(master.state.parts, "/").file_count == 1


@pytest.mark.parametrize("command", [m.Copy, m.SetReplication])
def test_recursive_commands_are_limited_in_size(
    master: Master, monkeypatch: pytest.MonkeyPatch, command: type[m.Mutation]
) -> None:
    monkeypatch.setattr("dfs.master.state.handlers.tree_commands.SUBTREE_MAX", 3)
    for name in "abcd":
        master.ok(m.StatReply, m.Touch, f"/{name}")
    master.ok(m.StatReply, m.MakeDirectory, "/d2")
    args = ("/x",) if command is m.Copy else (2, True)
    for name in "abcd":
        master.ok(m.StatReply, m.Rename, f"/{name}", f"/d2/{name}")
    assert (
        master.refused(command, "/d2", *args, **({"recursive": True} if command is m.Copy else {})) == "limit_exceeded"
    )


def test_global_node_and_size_limits_are_enforced(master: Master, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "NODES_MAX", 2)
    master.put("/a/f", 10, 3, parents=True)
    assert master.refused(m.Touch, "/g") == "limit_exceeded"
    assert master.refused(m.MakeDirectory, "/g") == "limit_exceeded"
    monkeypatch.setattr(limits, "NODES_MAX", 100)
    monkeypatch.setattr(limits, "SIZE_TOTAL_MAX", 50)
    assert master.refused(m.Copy, "/a/f", "/g") == "limit_exceeded"
    assert master.refused(m.SetReplication, "/", 6, True) == "limit_exceeded"
    master.put("/a/f", 16, 3, overwrite=True)


def test_shared_chunk_goal_is_highest_replication_factor(master: Master) -> None:
    handle = master.put("/f", replication=3)
    master.ok(m.StatReply, m.Copy, "/f", "/g")

    def goal() -> int:
        view = master.state.parts.chunks.view(handle)
        assert view is not None
        return view.goal

    master.ok(m.SetReplicationReply, m.SetReplication, "/g", 1)
    assert goal() == 3
    master.ok(m.SetReplicationReply, m.SetReplication, "/f", 2)
    assert goal() == 2
    master.ok(m.DeleteReply, m.Delete, "/f")
    assert goal() == 2, "a file in the trash still counts"
    master.ok(m.EmptyTrashReply, m.EmptyTrash)
    assert goal() == 1


def test_setrep_of_a_tree_counts_files_and_stored_bytes(master: Master) -> None:
    master.put("/a/f", 10, 3, parents=True)
    master.put("/a/b/g", 10, 1, parents=True)
    assert master.refused(m.SetReplication, "/a", 2) == "is_a_directory"
    assert master.ok(m.SetReplicationReply, m.SetReplication, "/a", 2, recursive=True).file_count == 2
    assert [stat_path(master.state.parts, path).stored_size for path in ("/", "/a", "/a/b")] == [40, 40, 20]


def test_undelete_restores_deleted_tree_unchanged(master: Master) -> None:
    master.put("/a/b/f", parents=True)
    before = stat_path(master.state.parts, "/a/b/f")
    reply = master.ok(m.DeleteReply, m.Delete, "/a/b", recursive=True)
    assert (reply.file_count, reply.size, reply.expires_ms) == (1, 10, master.now_ms + master.state.parts.trash_keep_ms)
    master.ok(m.Done, m.RemoveDirectory, "/a")
    master.ok(m.StatReply, m.Undelete, "/a/b")
    assert stat_path(master.state.parts, "/a/b/f") == before
    assert list_trash(master.state.parts, 0, 10) == ((), False)


def test_undelete_defaults_to_newest_entry(master: Master) -> None:
    ids = []
    for length in (1, 2, 3):
        master.put("/f", length)
        ids.append(master.ok(m.DeleteReply, m.Delete, "/f").trash_id)
    assert master.ok(m.StatReply, m.Undelete, "/f", ids[1]).status.size == 2
    assert master.refused(m.Undelete, "/f") == "already_exists"
    assert master.refused(m.Undelete, "/g", ids[0]) == "invalid_argument"
    master.ok(m.DeleteReply, m.Delete, "/f", skip_trash=True)
    assert master.ok(m.StatReply, m.Undelete, "/f").status.size == 3
    assert master.refused(m.Undelete, "/nothing") == "not_found"


def test_trash_is_listed_in_pages_oldest_first(master: Master) -> None:
    for name in "abc":
        master.put(f"/{name}")
        master.ok(m.DeleteReply, m.Delete, f"/{name}")
    first, has_more = list_trash(master.state.parts, 0, 2)
    assert ([entry.path for entry in first], has_more) == (["/a", "/b"], True)
    assert [entry.path for entry in list_trash(master.state.parts, first[-1].trash_id, 2)[0]] == ["/c"]


def test_trash_expires_by_state_clock_in_bounded_batches(master: Master) -> None:
    master.apply_internal(SetOptions(1_000, 3))
    for name in "abc":
        master.put(f"/{name}")
        master.ok(m.DeleteReply, m.Delete, f"/{name}")
        master.now_ms += 100
    assert master.state.parts.next_trash_expiry_ms() == 2_000
    master.now_ms = 1_999
    assert master.apply_internal(ExpireTrash(10)) == m.EmptyTrashReply(0, 0, False)
    master.now_ms = 2_199
    assert master.apply_internal(ExpireTrash(1)) == m.EmptyTrashReply(1, 10, True)
    assert master.apply_internal(ExpireTrash(10)) == m.EmptyTrashReply(1, 10, False)
    assert master.state.parts.next_trash_expiry_ms() == 2_200


def test_state_clock_never_decreases(master: Master) -> None:
    master.put("/a")
    master.now_ms = 5
    master.put("/b")
    assert master.state.clock_ms == 1_000
    assert stat_path(master.state.parts, "/b").mtime_ms == 1_000


@pytest.mark.parametrize("now_ms", [-1, 1 << 62])
def test_invalid_timestamp_changes_nothing(master: Master, now_ms: int) -> None:
    before = list(master.state.dump())
    master.now_ms = now_ms
    assert master.refused(m.Touch, "/f") == "invalid_argument"
    assert list(master.state.dump()) == before


def test_zero_retention_disables_trash(master: Master) -> None:
    master.apply_internal(SetOptions(0, 3))
    handle = master.put("/f")
    assert master.ok(m.DeleteReply, m.Delete, "/f").trash_id == 0
    assert master.state.parts.chunks.is_garbage(handle)


@pytest.mark.parametrize("options", [SetOptions(-1, 3), SetOptions(5, 0), SetOptions(5, 17)])
def test_invalid_options_are_refused(master: Master, options: SetOptions) -> None:
    assert isinstance(master.apply_internal(options), m.ErrorReply)
    assert (master.state.parts.replication, master.state.parts.trash_keep_ms) == (3, 3 * 86_400_000)


def test_a_large_release_is_spread_over_the_next_commands(master: Master) -> None:
    master.ok(m.StatReply, m.MakeDirectory, "/d")
    chunk = master.chunk(10)
    count = 2 * RELEASE_STEP_MAX + 10
    master.ok(m.StatReply, m.CommitFile, "/d/f", (chunk,), (parts.NewExtent(0, 0, 10),) * count, 3)
    master.put("/d/g")
    master.ok(m.DeleteReply, m.Delete, "/d", recursive=True, skip_trash=True)
    assert master.names() == []
    assert stat_path(master.state.parts, "/").size == 0
    left = []
    while (view := master.state.parts.chunks.view(chunk.handle)) is not None:
        left.append(view.reference_count)
        assert master.state.parts.next_trash_expiry_ms() == master.now_ms, "the leader must see that work is pending"
        other = MasterState()
        other.load(master.state.dump())
        other.check_invariants()
        master.apply_internal(ExpireTrash(1))
    assert len(left) == 2
    assert left == sorted(left, reverse=True)
    assert master.state.parts.next_trash_expiry_ms() is None
    assert master.state.parts.chunks.is_garbage(chunk.handle)


def test_empty_trash_is_bounded_and_reports_more(master: Master, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.master.state.handlers.tree_commands.EMPTY_TRASH_MAX", 2)
    for name in "abc":
        master.put(f"/{name}")
        master.ok(m.DeleteReply, m.Delete, f"/{name}")
    assert master.ok(m.EmptyTrashReply, m.EmptyTrash) == m.EmptyTrashReply(2, 20, True)
    assert master.ok(m.EmptyTrashReply, m.EmptyTrash) == m.EmptyTrashReply(1, 10, False)
    assert master.refused(m.EmptyTrash, 1) == "not_found"


def test_a_released_chunk_is_garbage_until_every_server_has_confirmed(master: Master) -> None:
    handle = master.put("/f", 10)
    master.ok(m.DeleteReply, m.Delete, "/f", skip_trash=True)
    assert space_status(master.state.parts, None).garbage_stored_size == 30
    master.apply_internal(ForgetGarbage(SERVERS[0], (handle, handle)))
    master.apply_internal(ForgetGarbage(SERVERS[3], (handle,)))
    assert next(master.state.parts.chunks.garbage()) == (handle, 10, (SERVERS[1], SERVERS[2]), master.now_ms)
    master.apply_internal(ForgetGarbage(SERVERS[1], (handle,)))
    master.apply_internal(ChangeReplicas(SERVERS[2], (ReplicaChange(handle, False),)))
    assert not master.state.parts.chunks.is_garbage(handle)
    assert space_status(master.state.parts, None).garbage_stored_size == 0


def test_replicas_are_added_only_with_the_right_content(master: Master) -> None:
    handle = master.put("/f", 10)
    for change in (ReplicaChange(handle, True, 9, 7), ReplicaChange(handle, True, 10, 8)):
        master.apply_internal(ChangeReplicas(SERVERS[3], (change,)))
        view = master.state.parts.chunks.view(handle)
        assert view is not None
        assert view.servers == tuple(SERVERS[:3])
    master.apply_internal(ChangeReplicas(SERVERS[3], (ReplicaChange(handle, True, 10, 7),)))
    master.apply_internal(ChangeReplicas(SERVERS[0], (ReplicaChange(handle, False),)))
    master.apply_internal(ChangeReplicas(ServerId(b"?" * 16), (ReplicaChange(handle, True, 10, 7),)))
    view = master.state.parts.chunks.view(handle)
    assert view is not None
    assert view.servers == tuple(SERVERS[1:])


def test_space_counts_under_replicated_and_missing_chunks(master: Master) -> None:
    handle = master.put("/f", 10)
    assert space_status(master.state.parts, None).under_replicated == 0
    space = space_status(master.state.parts, [SERVERS[2]])
    assert (space.under_replicated, space.under_replicated_live, space.missing) == (0, 1, 0)
    assert space_status(master.state.parts, [SERVERS[3]]).missing == 1
    for server_id in SERVERS[:3]:
        master.apply_internal(ChangeReplicas(server_id, (ReplicaChange(handle, False),)))
    space = space_status(master.state.parts, None)
    assert (space.under_replicated, space.missing, space.chunk_stored_size) == (1, 1, 0)
    assert space.live_size == 10


def test_a_chunk_without_replicas_leaves_no_garbage(master: Master) -> None:
    handle = master.put("/f", 10)
    for server_id in SERVERS[:3]:
        master.apply_internal(ChangeReplicas(server_id, (ReplicaChange(handle, False),)))
    master.ok(m.DeleteReply, m.Delete, "/f", skip_trash=True)
    assert not master.state.parts.chunks.is_garbage(handle)
    assert not len(master.state.parts.chunks)


def test_server_labels_can_change_and_are_validated(master: Master) -> None:
    master.apply_internal(PutServer(SERVERS[0], "renamed", "other:1", ""))
    server = master.state.parts.servers.get(SERVERS[0])
    assert server is not None
    assert (server.name, server.address, server.rack) == ("renamed", "other:1", "")
    assert [known.server_id for known in master.state.parts.servers.all()] == SERVERS
    bad = [
        PutServer(ServerId(b"x"), "n", "a", ""),
        PutServer(SERVERS[0], "", "a", ""),
        PutServer(SERVERS[0], "n", "a" * 256, ""),
        PutServer(SERVERS[0], "\udc80", "a", ""),
    ]
    assert all(isinstance(master.apply_internal(command), m.ErrorReply) for command in bad)


def test_listings_are_paged_in_code_point_order(master: Master) -> None:
    for name in ("b", "a", "ä", "B", "\U0001f600", "\uffff"):
        master.ok(m.StatReply, m.Touch, f"/{name}")
    assert master.names() == ["B", "a", "b", "ä", "\uffff", "\U0001f600"]
    page, has_more = list_directory(master.state.parts, "/", "a", 2)
    assert ([entry.path for entry in page], has_more) == (["b", "ä"], True)


def test_invalid_queries_raise_specific_errors(master: Master) -> None:
    with pytest.raises(NotFound, match="does not exist"):
        stat_path(master.state.parts, "/nothing")
    with pytest.raises(IsADirectory, match="is a directory"):
        extent_window(master.state.parts, "/", 0, 1, 0)
    for limit in (0, m.LIST_LIMIT_MAX + 1):
        with pytest.raises(ValueError, match="page size"):
            list_directory(master.state.parts, "/", "", limit)


def test_handler_bug_returns_internal_error_and_records_traceback(
    master: Master, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object) -> None:
        raise ZeroDivisionError("oh")

    monkeypatch.setattr(master.state._parts.namespace, "locate", broken)
    assert master.refused(m.Touch, "/f") == "internal"
    assert master.state.fault is not None
    assert "ZeroDivisionError: oh" in master.state.fault


def test_very_deep_trees_need_no_recursion(master: Master) -> None:
    """At feature level 1, renames can nest a tree beyond the path depth limit. Walking it must not crash a master."""
    master.ok(m.StatReply, m.MakeDirectory, "/d" * 500, parents=True)
    for number in range(3):
        master.sequence += 1
        call = parts.CallId(SessionId(b"s" * 16), master.sequence, master.sequence)
        master.state.apply(5, m.MakeDirectory(call, f"/t{number}" + "/d" * 498, True))
        master.sequence += 1
        call = parts.CallId(SessionId(b"s" * 16), master.sequence, master.sequence)
        reply = master.state.apply(5, m.Rename(call, "/d", f"/t{number}" + "/d" * 499))
        assert isinstance(reply, m.StatReply), reply
        master.sequence += 1
        call = parts.CallId(SessionId(b"s" * 16), master.sequence, master.sequence)
        master.state.apply(5, m.Rename(call, f"/t{number}", "/d"))
    assert stat_path(master.state.parts, "/").directory_count > 1_500
    other = MasterState()
    other.load(master.state.dump())
    assert list(other.dump()) == list(master.state.dump())
    master.ok(m.StatReply, m.Copy, "/d", "/e", recursive=True)
    master.ok(m.DeleteReply, m.Delete, "/d", recursive=True, skip_trash=True)
    for _ in range(4):
        master.apply_internal(ExpireTrash(1))
    assert master.state.parts.next_trash_expiry_ms() is None


def test_path_of_maximum_length_works(master: Master) -> None:
    path = "/" + "/".join(["x" * 255] * 16)
    assert len(path) == PATH_SIZE_MAX
    master.put(path, parents=True)
    assert stat_path(master.state.parts, path).size == 10
    assert master.refused(m.Touch, path + "x") == "invalid_name"

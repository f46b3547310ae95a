"""Interactions between features of the replicated state: record append, packs, snapshots, quotas and symbolic links.

The randomized test applies all kinds of commands to two masters, one of which is reloaded from checkpoints.
"""

from collections import Counter
from random import Random

import pytest

from dfs.errors import InvalidName
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state import file_extents
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.commands import (
    BeginTail,
    CommitTail,
    ExpireTrash,
    PutServer,
    RaiseLevel,
    SetCalendar,
    as_caller,
    encode_command,
)
from dfs.master.state.content import extents
from dfs.master.state.handlers import content_commands, tree_steps
from dfs.master.state.handlers.relocation import RelocateExtents
from dfs.master.state.handlers.schedule_commands import RunSchedule
from dfs.master.state.parts import SIZE_TOTAL_MAX
from dfs.master.state.queries.listings import stat_path
from dfs.master.state.tree import sharing, tails
from dfs.master.state.tree.namespace import walk
from dfs.master.state.tree.nodes import File
from dfs.master.state.tree.tails import named_paths
from dfs.net import messages as m
from dfs.net import parts
from dfs.net.security.caller import NODE, Caller
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, SessionId
from tests.differential.differences import seeds
from tests.support.models.state_chooser import StateChooser
from tests.support.models.state_commands import KEEP_MS, with_present, without_sessions
from tests.support.models.state_commands import SERVERS as MODEL_SERVERS

SERVERS = tuple(ServerId(bytes([number]) * 16) for number in (1, 2, 3))
SESSION = SessionId(b"s" * 16)


class Master:
    """A state with three servers, and one client."""

    def __init__(self) -> None:
        self.state = MasterState()
        self.sequence = 0
        for number, server_id in enumerate(SERVERS):
            self.apply(PutServer(server_id, f"c{number}", f"host:{number}", "r1"))

    def apply(self, command: m.Message) -> m.Message:
        reply = self.state.apply(1000, command)
        assert self.state.fault is None, self.state.fault
        self.state.check_invariants()
        return reply

    def call(self) -> parts.CallId:
        self.sequence += 1
        return parts.CallId(SESSION, self.sequence, self.sequence)


def chunk(number: int, length: int = 10) -> parts.NewChunk:
    return parts.NewChunk(ChunkHandle(number.to_bytes(16, "big")), length, 7, SERVERS)


def whole(length: int = 10) -> tuple[parts.NewExtent, ...]:
    return (parts.NewExtent(0, 0, length),)


def test_commit_cannot_reuse_handle_of_open_tail() -> None:
    master, item = Master(), chunk(1)
    assert master.apply(BeginTail("/log", 0, 0, item.handle, SERVERS, 100)) == m.Done()
    taken = [
        m.CommitFile(master.call(), "/thief", (item,), whole(), 3),
        m.AppendExtents(master.call(), "/thief", (item,), whole(), True),
        m.CommitMany(master.call(), (item,), (parts.PackedFile("/thief", whole()),), 3),
    ]
    for command in taken:
        reply = master.apply(command)
        assert isinstance(reply, m.ErrorReply)
        assert reply.code == "chunk_exists"
    assert master.apply(CommitTail("/log", item.handle, 5, 9, SERVERS, (), ())) == m.Done()
    view = master.state.parts.chunks.view(item.handle)
    assert view is not None
    assert (view.length, view.crc, view.reference_count) == (5, 9, 1)


def test_pack_waits_for_copy_of_directory_shared_by_live_trees(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sharing, "IMMEDIATE_COPY_MAX", 1)
    monkeypatch.setattr(sharing, "STEP_MAX", 1)
    master = Master()
    for name in ("", "/a", "/b", "/c"):
        master.apply(m.MakeDirectory(master.call(), f"/d/sub{name}", True))
    master.apply(m.CreateSnapshot(master.call(), "/d", "s"))
    while isinstance(master.apply(rename := m.Rename(master.call(), "/d/sub", "/moved")), m.ErrorReply):
        pass
    assert rename.target == "/moved"
    assert isinstance(master.apply(m.RestoreSnapshot(master.call(), "/d", "s", "sub")), m.StatReply)
    master.apply(m.RemoveSnapshot(master.call(), "/d", "s"))
    while master.state.parts.next_trash_expiry_ms() is not None:
        master.apply(ExpireTrash(1))
    pack = m.CommitMany(master.call(), (chunk(1),), (parts.PackedFile("/moved/f", whole()),), 3)
    codes = []
    while isinstance(reply := master.apply(pack), m.ErrorReply):
        codes.append(reply.code)
        assert len(codes) < 10
    assert set(codes) == {"overloaded"}
    assert reply == m.CommitManyReply(())
    assert stat_path(master.state.parts, "/moved/f").size == 10


@pytest.mark.parametrize("path", ["/log/", "/d//", "/d/../log"])
def test_invalid_path_does_not_wait_for_tail(path: str) -> None:
    master = Master()
    master.apply(m.MakeDirectory(master.call(), "/d"))
    for number, known in enumerate(("/log", "/d/log"), 1):
        assert master.apply(BeginTail(known, 0, 0, chunk(number).handle, SERVERS, 100)) == m.Done()
    reply = master.apply(m.Delete(master.call(), path, True))
    assert isinstance(reply, m.ErrorReply)
    assert reply.code == InvalidName.code, "with tail_open, the leader would retry forever"


def test_atomic_commit_checks_net_quota_growth() -> None:
    master = Master()
    master.apply(RaiseLevel(LEVEL))
    master.apply(m.MakeDirectory(master.call(), "/d"))
    master.apply(m.CommitFile(master.call(), "/d/a", (chunk(1),), whole(), 1))
    master.apply(m.CommitFile(master.call(), "/d/b", (chunk(2, 30),), whole(30), 1))
    master.apply(m.SetQuota(master.call(), "/d", -1, 40))
    files = parts.PackedFile("/d/a", whole(30)), parts.PackedFile("/d/b", whole(10))
    assert master.apply(m.CommitTogether(master.call(), (chunk(3, 30),), files, 1, True)) == m.CommitManyReply(())
    assert [stat_path(master.state.parts, path).size for path in ("/d/a", "/d/b")] == [30, 10]


def test_oversized_holes_are_refused_and_state_still_loads() -> None:
    master = Master()
    master.apply(RaiseLevel(LEVEL))
    holes = (parts.NewExtent(parts.HOLE_NUMBER, 0, SIZE_TOTAL_MAX),) * 32
    files = parts.PackedFile("/small", whole()), parts.PackedFile("/vast", holes)
    reply = master.apply(m.CommitMany(master.call(), (chunk(1),), files, 1))
    assert isinstance(reply, m.CommitManyReply)
    assert [(failure.index, failure.code) for failure in reply.failures] == [(1, "limit_exceeded")]
    refused = master.apply(m.CommitFile(master.call(), "/vast", (), holes, 1))
    assert isinstance(refused, m.ErrorReply)
    assert refused.code == "limit_exceeded"
    MasterState().load(master.state.dump())


def test_undelete_follows_symlink_created_since_deletion() -> None:
    master = Master()
    master.apply(RaiseLevel(LEVEL))
    master.apply(m.MakeDirectory(master.call(), "/d"))
    for number in (1, 2):
        master.apply(m.CommitFile(master.call(), f"/d/{number}", (chunk(number),), whole(), 1))
        master.apply(m.Delete(master.call(), f"/d/{number}"))
    master.apply(m.Rename(master.call(), "/d", "/moved"))
    master.apply(m.CreateFile(master.call(), "/d", None, True, False, b"moved"))
    for command in (m.Undelete(master.call(), "/d/1"), m.Undelete(master.call(), "/d/2", 2)):
        assert isinstance(reply := master.apply(command), m.StatReply)
        assert reply.status.path == command.path.replace("/d", "/moved")
    master.apply(m.Delete(master.call(), "/d/1"))
    assert isinstance(master.apply(m.Undelete(master.call(), "/d/1")), m.StatReply), "deleted through the link"


def test_broken_symlink_fails_only_its_own_file_in_pack() -> None:
    master = Master()
    master.apply(RaiseLevel(LEVEL))
    for path, link in (("/loop", b"loop"), ("/gone", b"none/../f")):
        master.apply(m.CreateFile(master.call(), path, None, True, False, link))
    files = tuple(parts.PackedFile(path, whole()) for path in ("/loop", "/f", "/gone", "/loop/f"))
    reply = master.apply(m.CommitMany(master.call(), (chunk(1),), files, 1, True))
    assert isinstance(reply, m.CommitManyReply)
    assert [failure.index for failure in reply.failures] == [0, 2, 3]
    assert stat_path(master.state.parts, "/f").size == 10
    together = master.apply(m.CommitTogether(master.call(), (chunk(2),), files[:2], 1, True))
    assert isinstance(together, m.ErrorReply)
    assert together.code == "link_loop"


def test_repack_keeps_concurrent_attribute_changes() -> None:
    master = Master()
    master.apply(RaiseLevel(LEVEL))
    master.apply(m.CommitFile(master.call(), "/f", (chunk(1),), whole(), 1, mtime_ms=5000))
    read = stat_path(master.state.parts, "/f")
    master.apply(m.SetReplication(master.call(), "/f", 3))
    master.apply(m.SetAttributes(master.call(), "/f", parts.NewAttributes(mtime_us=9_000_001)))
    packed = parts.PackedFile("/f", whole(), read.mtime_ms, read.version)
    assert master.apply(m.CommitMany(master.call(), (chunk(2),), (packed,), 1, True)) == m.CommitManyReply(())
    found = stat_path(master.state.parts, "/f")
    assert (found.replication, found.mtime_us, found.version > read.version) == (3, 9_000_001, True)
    view = master.state.parts.chunks.view(chunk(2).handle)
    assert view is not None
    assert view.goal == 3


# --- random histories of all commands


class Contents:
    """Checks that a version of a file always has the same bytes, wherever compaction has moved them."""

    def __init__(self) -> None:
        self.origins: dict[tuple[ChunkHandle, int], tuple[ChunkHandle, int]] = {}  # of the bytes that were copied
        self.versions: dict[tuple[int, int], list[object]] = {}

    def copy(self, command: RelocateExtents) -> None:
        places = [(part.handle, part.offset + n) for part in command.sources for n in range(part.length)]
        self.origins.update({(command.chunk.handle, n): self.origins.get(old, old) for n, old in enumerate(places)})

    def check(self, state: MasterState) -> None:
        tables = state.parts
        trees = [tables.namespace.root, *(root for *_, root in tables.snapshots.roots())]
        trees += [entry.node for table in (tables.trash, tables.unlinked) for _, entry in table.items()]
        for file in {id(node): node for tree in trees for node in walk(tree) if isinstance(node, File)}.values():
            content: list[object] = []
            for _, (handle, offset, length) in file_extents.extents_in(state.parts.chunks, file):
                places = [(handle, 0 if handle == extents.HOLE else offset + n) for n in range(length)]
                content += [self.origins.get(place, place) for place in places]
            known = self.versions.setdefault((file.inode, file.version), content)
            assert known == content, f"version {file.version} of inode {file.inode} has two contents"


class Mixture:
    """Two masters that apply the same commands. The second is occasionally reloaded from a checkpoint."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.reloads_always = rng.random() < 0.2
        self.first, self.second = (MasterState(trash_keep_ms=KEEP_MS, replication=2) for _ in range(2))
        self.chooser = StateChooser(rng, self.first)
        self.contents = Contents()
        self.now_ms = 1_000
        self.sequences: Counter[tuple[bytes, SessionId]] = Counter()  # each access key has its own sessions
        for server_id in MODEL_SERVERS[:3]:
            self.apply_once(PutServer(server_id, "c", "h:1", "rack"))
        if rng.random() < 0.8:
            self.apply_once(RaiseLevel(LEVEL))
        for number, path in enumerate(("/a/a/a", "/a/b", "/b/a") if rng.random() < 0.7 else (), 1):
            scattered = tuple(parts.NewExtent(0, offset, 1) for offset in range(0, 9 * number, 2))
            made = parts.NewChunk(chunk(number << 32).handle, 30, 7, tuple(MODEL_SERVERS[:2]))
            commit = m.CommitFile(parts.CallId(SESSION, number, number), path, (made,), scattered, 2, parents=True)
            assert isinstance(self.apply_once(commit), m.StatReply)

    def apply_once(self, command: m.Message, caller: Caller = NODE) -> m.Message:
        command = as_caller(caller, command)
        reply = self.first.apply(self.now_ms, command)
        assert self.first.fault is None, self.first.fault
        assert self.second.apply_encoded(encode_command(self.now_ms, command)) == reply
        if self.reloads_always:
            self.reload()
        return reply

    def reload(self) -> None:
        pieces = list(self.second.dump())
        assert list(import_pieces(list(export_lines(pieces, cluster="c", log_index=1)))) == pieces
        self.second = MasterState()
        self.second.load(pieces)
        assert list(self.second.dump()) == pieces

    def step(self) -> None:
        chooser, first = self.chooser, self.first
        what, session, passed_ms, extra = chooser.mixed()
        self.now_ms += passed_ms
        if first.level >= 4 and self.rng.random() < 0.02:
            self.reset_time()
        if isinstance(what, m.Message):
            command, caller = what, NODE
        else:
            caller = chooser.features.caller()
            self.sequences[caller.key_id, session] += 1
            sequence = self.sequences[caller.key_id, session]
            command = with_present(first, what(parts.CallId(session, sequence, max(1, sequence - 3))))
        if isinstance(command, RelocateExtents):
            self.contents.copy(command)
        before = without_sessions(first)
        has_waited, is_idle = self.waits, not first._parts.has_steps  # pending work continues after any command
        reply = self.apply(command, caller)
        chooser.features.observe(command, reply)
        if isinstance(reply, m.ErrorReply):
            assert self.waits > has_waited or not is_idle or without_sessions(first) == before, (
                "an error changed something"
            )
        elif isinstance(command, m.Mutation):
            after, is_idle = list(first.dump()), not first._parts.has_steps
            assert self.apply_once(command, caller) == reply
            assert not is_idle or list(first.dump()) == after, "a replay changed something"
        if extra == "reload":
            self.reload()
        first.check_invariants()
        self.second.check_invariants()
        self.contents.check(first)

    def reset_time(self) -> None:
        """Set the calendar back, as after clocks that were ahead since an earlier command."""
        first, time_ms = self.first, self.rng.randint(1, max(1, self.first.parts.calendar_ms))
        horizon_ms = first.parts.horizon_ms
        reply = self.apply_once(SetCalendar(time_ms))
        assert isinstance(reply, m.ResetTimeReply)
        assert not reply.ahead_ms or first.parts.calendar_ms == time_ms
        assert first.clock_ms >= self.now_ms
        assert first.parts.horizon_ms >= horizon_ms

    waits = 0

    def apply(self, command: m.Message, caller: Caller = NODE) -> m.Message:
        """Apply a command as a leader does: seal the tails that block it, then retry."""
        first = self.first
        reply = self.apply_once(command, caller)
        for _ in range(1000):
            code = reply.code if isinstance(reply, m.ErrorReply) else ""
            if code == "tail_open":
                assert isinstance(command, m.Mutation | RunSchedule)
                is_schedule = isinstance(command, RunSchedule)
                paths = [command.path] if is_schedule else named_paths(authorize_caller(first.parts, command, caller))
                for tail in [tail for path in paths for tail in first.parts.tails.below(path)]:
                    if first.parts.tails.at(tail.path) == tail:
                        assert self.apply(self.chooser.seal(tail.path)) == m.Done(), "a seal was refused"
            elif code != "overloaded":
                return reply
            self.waits += 1
            first.check_invariants()
            reply = self.apply_once(command, caller)
        raise AssertionError(f"{command} was still blocked after 1000 retries")


def _mix(rng: Random, count: int) -> None:
    mixture = Mixture(rng)
    for _ in range(count):
        mixture.step()
    assert list(mixture.first.dump()) == list(mixture.second.dump())
    for _ in range(10_000):
        if not mixture.first._parts.has_steps:
            return
        assert not isinstance(mixture.first.apply(mixture.now_ms, ExpireTrash(0)), m.ErrorReply)
    raise AssertionError("incremental work never finished")


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(6))
def test_mixed_commands_give_same_state_after_reload(
    seed: int, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    if seed % 2:
        request.getfixturevalue("tiny_steps")
        monkeypatch.setattr(sharing, "IMMEDIATE_COPY_MAX", 1)
        monkeypatch.setattr(content_commands, "LINKED_NAMES_MAX", 2)
        monkeypatch.setattr(tree_steps, "STEP_MAX", 1)
    if seed % 3:
        request.getfixturevalue("tiny_pages")
    monkeypatch.setattr(tails, "IDLE_HISTORIES_MAX", 2)
    _mix(Random(seed), 150)

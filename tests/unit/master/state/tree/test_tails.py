"""The replicated state of record append: opening and sealing tails, appender states, quotas and checkpoints."""

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from dfs.errors import Conflict, InvalidArgument, LimitExceeded, NotFound, QuotaExceeded, TailOpen
from dfs.master.admin.export import export_lines, load_export, read_export
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import BeginTail, ChangeReplicas, CommitTail, ForgetAppenders, PutServer, ReplicaChange
from dfs.master.state.queries.files import content_below, extent_window
from dfs.master.state.queries.listings import list_directories, stat_path
from dfs.master.state.tree import tails as limits
from dfs.net import messages as m
from dfs.net import parts
from dfs.net.parts import AppenderState
from dfs.rules.ids import ChunkHandle, ServerId, SessionId

SERVERS = tuple(ServerId(bytes([number]) * 16) for number in (1, 2, 3))
A, B = b"a" * 16, b"b" * 16
DAY_MS = 24 * 60 * 60 * 1000
NOW_MS = 10 * DAY_MS


class Master:
    """A state with three servers, and one client."""

    def __init__(self) -> None:
        self.state = MasterState()
        self.now_ms = NOW_MS
        self.sequence = 0
        self._handles = itertools.count(1)
        for number, server_id in enumerate(SERVERS):
            self.apply(PutServer(server_id, f"c{number}", f"host:{number}", "r1"))

    def apply(self, command: m.Message) -> m.Message:
        reply = self.state.apply(self.now_ms, command)
        assert self.state.fault is None, self.state.fault
        self.state.check_invariants()
        return reply

    def call(self, command: type[m.Mutation], *args: Any, again: bool = False, **kwargs: Any) -> m.Message:
        self.sequence += not again
        make: Callable[..., m.Message] = command
        return self.apply(make(parts.CallId(SessionId(b"s" * 16), self.sequence, self.sequence), *args, **kwargs))

    def handle(self) -> ChunkHandle:
        return ChunkHandle(b"%010d" % next(self._handles) + self.now_ms.to_bytes(6, "big"))

    def begin(self, path: str = "/log", **changed: Any) -> m.Message:
        status = stat_path(self.state.parts, path) if self.exists(path) else None
        inode, version = (status.inode, status.version) if status is not None else (0, 0)
        fields = {"path": path, "inode": inode, "version": version, "handle": self.handle(), "servers": SERVERS}
        return self.apply(BeginTail(**{**fields, "size_max": 100, "reserves": True, **changed}))

    def commit(self, length: int, *appenders: AppenderState, path: str = "/log", **changed: Any) -> m.Message:
        tail = self.state.parts.tails.at(path)
        handle = tail.handle if tail is not None else self.handle()
        fields = {"path": path, "handle": handle, "length": length, "crc": 7 if length else 0}
        fields |= {"servers": SERVERS if length else (), "appenders": appenders, "closed": ()}
        return self.apply(CommitTail(**{**fields, **changed}))

    def exists(self, path: str) -> bool:
        try:
            stat_path(self.state.parts, path)
        except NotFound:
            return False
        return True


@pytest.fixture
def master() -> Master:
    return Master()


def refusal(reply: m.Message) -> str:
    assert isinstance(reply, m.ErrorReply), reply
    return reply.code


def test_sealed_tail_is_appended_to_its_file(master: Master) -> None:
    assert master.begin() == m.Done()
    assert master.commit(60) == m.Done()
    assert master.begin() == m.Done()
    assert master.commit(40) == m.Done()
    view = extent_window(master.state.parts, "/log", 0, 10, 0)
    assert [extent.length for extent in view.extents] == [60, 40]
    assert (view.status.size, view.status.extent_count) == (100, 2)


def test_empty_tail_leaves_file_unchanged(master: Master) -> None:
    master.begin()
    before = stat_path(master.state.parts, "/log")
    assert master.commit(0) == m.Done()
    assert stat_path(master.state.parts, "/log") == before
    assert master.state.parts.tails.at("/log") is None


def test_a_file_has_one_tail_and_a_tail_is_sealed_once(master: Master) -> None:
    master.begin()
    assert refusal(master.begin()) == Conflict.code
    tail = master.state.parts.tails.at("/log")
    assert tail is not None
    master.commit(10)
    assert refusal(master.commit(20, handle=tail.handle)) == Conflict.code
    master.begin()
    assert refusal(master.commit(20, handle=tail.handle)) == Conflict.code, "a stale seal must not close the next tail"
    assert stat_path(master.state.parts, "/log").size == 10


def test_begin_tail_requires_expected_inode_and_version(master: Master) -> None:
    master.begin()
    master.commit(10)
    status = stat_path(master.state.parts, "/log")
    assert refusal(master.begin(version=status.version - 1)) == Conflict.code
    assert refusal(master.begin(inode=0, version=0)) == Conflict.code
    assert refusal(master.begin(path="/other", inode=status.inode, version=status.version)) == Conflict.code


def test_invalid_tails_and_seals_are_refused(master: Master) -> None:
    assert refusal(master.begin(handle=ChunkHandle(b"short"))) == InvalidArgument.code
    assert refusal(master.begin(servers=())) == InvalidArgument.code
    assert refusal(master.begin(servers=(SERVERS[0], SERVERS[0]))) == InvalidArgument.code
    assert refusal(master.begin(servers=(ServerId(b"?" * 16),))) == InvalidArgument.code
    master.begin(servers=SERVERS[:2])
    assert refusal(master.commit(10, servers=SERVERS)) == InvalidArgument.code, "one was not in the chain"
    assert refusal(master.commit(10, servers=())) == InvalidArgument.code
    assert master.commit(10, servers=SERVERS[1:2]) == m.Done()


def test_only_a_tail_from_before_an_import_is_sealed_outside_its_chain(master: Master) -> None:
    master.begin(servers=SERVERS[:2])
    assert refusal(master.commit(10, servers=SERVERS[2:])) == InvalidArgument.code
    tail = master.state.parts.tails.at("/log")
    assert tail is not None
    imported = Master()
    imported.state = load_export(export_lines(master.state.dump(), cluster="demo", log_index=7), "file")
    imported.now_ms = NOW_MS + 1
    assert imported.commit(10, servers=SERVERS[2:]) == m.Done()
    chunk = imported.state.parts.chunks.view(tail.handle)
    assert chunk is not None
    assert chunk.servers == SERVERS[2:]


def test_orphan_horizon_applies_to_begin_but_not_to_seal(master: Master) -> None:
    old = master.handle()
    master.begin("/known", handle=master.handle())
    master.now_ms += 2 * DAY_MS
    assert refusal(master.begin(handle=old)) == Conflict.code
    assert master.commit(10, path="/known") == m.Done(), "an open tail can be sealed regardless of its age"


@pytest.mark.parametrize(
    ("command", "args"),
    [
        (m.Delete, ("/d/log",)),
        (m.Delete, ("/d", True)),
        (m.Rename, ("/d", "/e")),
        (m.Rename, ("/d/log", "/e")),
        (m.Rename, ("/other", "/d/log", True)),
        (m.Copy, ("/d/log", "/e")),
        (m.Copy, ("/d", "/e", True)),
        (m.CommitFile, ("/d/log", (), (), 3, True)),
        (m.AppendExtents, ("/d/log", (), ())),
        (m.CommitMany, ((), (parts.PackedFile("/d/log", ()),), 3, True)),
        (m.CommitTogether, ((), (parts.PackedFile("/d/log", ()),), 3, True)),
        (m.CreateSnapshot, ("/d", "s")),
        (m.Concat, ("/other", ("/d/log",))),
        (m.SetReplication, ("/d/log", 2)),
    ],
)
def test_conflicting_command_succeeds_on_retry_after_seal(
    master: Master, command: type[m.Mutation], args: tuple[Any, ...]
) -> None:
    master.call(m.MakeDirectory, "/d")
    master.call(m.Touch, "/other")
    master.begin("/d/log")
    assert refusal(master.call(command, *args)) == TailOpen.code
    assert refusal(master.call(command, *args, again=True)) == TailOpen.code, "a retry is still blocked"
    master.commit(10, path="/d/log")
    reply = master.call(command, *args, again=True)
    assert not isinstance(reply, m.ErrorReply), reply
    assert master.call(command, *args, again=True) == reply, "the final result is stored in the session"


def test_bulk_locate_omits_extents_of_file_with_open_tail(master: Master) -> None:
    master.call(m.MakeDirectory, "/d")
    master.call(m.Touch, "/d/still")
    master.begin("/d/log")
    for path, above in (("/d", ""), ("/", "d/")):
        located = {name: extents for name, _, extents in content_below(master.state.parts, path, "")}
        assert located.pop("d", ()) == ()
        assert located == {f"{above}log": None, f"{above}still": ()}


def test_unrelated_commands_do_not_wait_for_seal(master: Master) -> None:
    master.call(m.MakeDirectory, "/d")
    master.begin("/d/log")
    for command, args in (
        (m.Touch, ("/d/log",)),
        (m.MakeDirectory, ("/d/e",)),
        (m.Copy, ("/d/e", "/d/f", True)),
        (m.Delete, ("/d/e", True)),
    ):
        assert not isinstance(reply := master.call(command, *args), m.ErrorReply), reply
    assert master.commit(10, path="/d/log") == m.Done()


def test_appenders_survive_seal_rename_and_overwrite(master: Master) -> None:
    master.begin()
    master.commit(10, AppenderState(A, 3, (4, 8)), AppenderState(B, 1, (0,)))
    inode = stat_path(master.state.parts, "/log").inode
    master.call(m.Rename, "/log", "/moved")
    master.begin("/moved")
    master.commit(10, AppenderState(A, 5, (18,)), path="/moved", closed=(B,))
    master.call(m.CommitFile, "/moved", (), (), 3, True)
    assert master.state.parts.tails.seeds(inode) == (AppenderState(A, 5, (18,)),)


def test_only_idle_appenders_expire(master: Master) -> None:
    master.begin()
    master.commit(10, AppenderState(A, 3, ()))
    inode = stat_path(master.state.parts, "/log").inode
    master.now_ms += DAY_MS // 2
    master.begin()
    master.commit(10, AppenderState(B, 1, ()))
    master.now_ms += DAY_MS // 2
    master.apply(ForgetAppenders(DAY_MS, 10))
    assert master.state.parts.tails.seeds(inode) == (AppenderState(B, 1, ()),)
    assert not master.state.parts.tails.has_idle_appenders(DAY_MS, master.state.clock_ms)


def test_tail_and_appender_limits_are_enforced(master: Master, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "OPEN_TAILS_MAX", 1)
    master.begin("/a")
    assert refusal(master.begin("/b")) == LimitExceeded.code
    assert not master.exists("/b")
    master.commit(10, AppenderState(A, 1, ()), path="/a")
    monkeypatch.setattr(limits, "APPENDERS_MAX", 1)
    assert refusal(master.begin("/b")) == LimitExceeded.code


def test_reader_of_prefix_version_continues_during_appends(master: Master) -> None:
    master.begin()
    master.commit(10)
    version = stat_path(master.state.parts, "/log").version
    master.begin()
    master.commit(10)
    master.begin()
    master.commit(10)
    assert len(extent_window(master.state.parts, "/log", 0, 10, version).extents) == 3
    master.call(m.CommitFile, "/log", (), (), 3, True)
    replaced = stat_path(master.state.parts, "/log").version
    master.begin()
    master.commit(10)
    with pytest.raises(Conflict):
        extent_window(master.state.parts, "/log", 0, 10, version)
    assert len(extent_window(master.state.parts, "/log", 0, 10, replaced).extents) == 1


def test_dumps_and_exports_keep_tails_and_appenders(master: Master) -> None:
    master.begin("/a")
    master.commit(10, AppenderState(A, 3, (4, 8)), AppenderState(B, 1, (0,)), path="/a")
    master.begin("/a")
    master.begin("/empty")
    master.commit(0, path="/empty")
    loaded = MasterState()
    loaded.load(master.state.dump())
    imported = read_export(export_lines(master.state.dump(), cluster="demo", log_index=7), "file")
    for other in (loaded, imported):
        other.check_invariants()
        assert list(other.dump())[1:] == list(master.state.dump())[1:], "only the header's creation time may differ"
        assert other.parts.tails.all() == master.state.parts.tails.all()
        assert other.parts.tails.seeds(stat_path(other.parts, "/a").inode) == master.state.parts.tails.seeds(
            stat_path(master.state.parts, "/a").inode
        )


def test_histories_without_appenders_are_bounded(master: Master, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "IDLE_HISTORIES_MAX", 3)
    before = {}
    for path in ("/a", "/b", "/c", "/d", "/e"):
        master.begin(path)
        master.commit(5, path=path)
        before[path] = stat_path(master.state.parts, path).version
        if path == "/d":
            loaded = MasterState()
            loaded.load(master.state.dump())
            master.state = loaded
        if path == "/c":  # use /a again, so that it is no longer the least recently used
            master.begin("/a")
            master.commit(5, AppenderState(A, 1, (5,)), path="/a")
            master.begin("/a")
            master.commit(5, path="/a", closed=(A,))
    assert list(master.state.parts.tails.histories) == [
        stat_path(master.state.parts, path).inode for path in ("/a", "/d", "/e")
    ]
    assert extent_window(master.state.parts, "/a", 0, 10, before["/a"]).extents, (
        "a reader of an earlier version can continue"
    )
    assert master.state.fault is None


# --- quotas


@pytest.mark.guarantee("Quotas are exact")
def test_tail_reserves_space_in_all_quotas(master: Master) -> None:
    """Sealing a tail of any size exceeds no quota, because other writers cannot use the reserved space."""
    master.call(m.MakeDirectory, "/d/e", True)
    master.call(m.SetQuota, "/d", 0, 1000)
    master.call(m.SetQuota, "/d/e", 0, 900)
    assert refusal(master.begin("/d/e/log", size_max=301)) == QuotaExceeded.code
    assert master.begin("/d/e/log", size_max=300) == m.Done()
    assert (master.state.parts.room_at("/d/e/x"), master.state.parts.room_at("/d/x")) == ((0, "/d/e"), (100, "/d"))
    assert master.state.parts.room_at("/x") == (0, "")
    assert refusal(master.begin("/d/other", size_max=34)) == QuotaExceeded.code
    assert master.begin("/d/other", size_max=33) == m.Done()
    master.commit(10, path="/d/other")
    assert master.state.parts.room_at("/d/x") == (70, "/d")
    master.commit(300, path="/d/e/log")
    assert master.state.parts.room_at("/d/e/x") == (0, "/d/e")
    assert refusal(master.begin("/d/e/log", size_max=1)) == QuotaExceeded.code


def test_old_begin_tail_entry_reserves_nothing(master: Master) -> None:
    """The log entry succeeded originally, so it must succeed on replay, or acknowledged records would be lost."""
    master.call(m.MakeDirectory, "/d")
    master.call(m.SetQuota, "/d", 0, 200)
    assert refusal(master.begin("/d/log")) == QuotaExceeded.code
    assert master.begin("/d/log", reserves=False) == m.Done()
    assert master.state.parts.room_at("/d/x") == (200, "/d")
    assert master.commit(100, path="/d/log") == m.Done()


def test_setrep_on_unreserved_tail_replays_without_waiting(
    master: Master,
) -> None:
    master.call(m.MakeDirectory, "/d")
    master.begin("/d/log", reserves=False)
    assert master.call(m.SetReplication, "/d/log", 2) == m.SetReplicationReply(1)
    master.commit(10, path="/d/log")
    assert stat_path(master.state.parts, "/d/log").replication == 2


def test_reservations_survive_checkpoint_and_export(master: Master) -> None:
    master.call(m.MakeDirectory, "/d")
    master.call(m.SetQuota, "/d", 0, 1000)
    master.begin("/d/log", size_max=300)
    loaded = MasterState()
    loaded.load(master.state.dump())
    imported = load_export(export_lines(master.state.dump(), cluster="demo", log_index=7), "file")
    for other in (loaded, imported):
        other.check_invariants()
        assert other.parts.room_at("/d/x") == (100, "/d")


def test_reservation_is_released_when_chain_loses_last_server(master: Master) -> None:
    master.call(m.MakeDirectory, "/d")
    master.call(m.SetQuota, "/d", 0, 1000)
    master.begin("/d/log", size_max=300)
    tail = master.state.parts.tails.at("/d/log")
    assert tail is not None
    for server_id in SERVERS:
        assert master.state.parts.room_at("/d/x") == (100, "/d")
        master.apply(ChangeReplicas(server_id, (ReplicaChange(tail.handle, is_added=False),)))
    assert master.state.parts.room_at("/d/x") == (1000, "/d")


# --- attributes


def test_only_explicit_mtime_change_waits_for_seal(master: Master) -> None:
    master.begin("/log")
    new = parts.NewAttributes(mode=0o600, uid=7, xattrs=(("user.a", b"b"),), mtime_us=parts.TIME_NOW)
    reply = master.call(m.SetAttributes, "/log", new)
    assert isinstance(reply, m.StatReply)
    assert reply.is_open
    made = master.call(m.CreateFile, "/log", None, False)
    assert isinstance(made, m.StatReply)
    assert made.is_open
    assert refusal(master.call(m.SetAttributes, "/log", parts.NewAttributes(mtime_us=5_000))) == TailOpen.code
    master.commit(10)
    status = stat_path(master.state.parts, "/log")
    assert (status.size, status.mode & 0o777, status.uid) == (10, 0o600, 7)
    closed = master.call(m.SetAttributes, "/log", parts.NewAttributes(mtime_us=5_000), again=True)
    assert isinstance(closed, m.StatReply)
    assert (closed.is_open, closed.status.mtime_ms) == (False, 5)


def test_directory_with_open_tail_needs_separate_listing(master: Master) -> None:
    def long_ones(path: str) -> list[str]:
        return [listed.path for listed in list_directories(master.state.parts, path, "")[0] if listed.is_long]

    master.call(m.MakeDirectory, "/t/logs", True)
    master.begin("/t/logs/a")
    assert [long_ones(path) for path in ("/", "/t", "/t/logs")] == [["t/logs"], ["logs"], [""]]
    master.commit(7, path="/t/logs/a")
    assert long_ones("/") == []

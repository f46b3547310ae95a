"""Creating, rotating, revoking and importing access keys, their limits, and the audit log."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from dfs.errors import AuthenticationFailed, Overloaded
from dfs.master import proposals
from dfs.master.access import audit
from dfs.master.access import control as access_control
from dfs.master.access import limits as key_limits
from dfs.master.access.audit import AuditFile
from dfs.master.admin.data_directory import check_empty
from dfs.master.admin.export import export_lines, import_pieces, load_export
from dfs.master.raft_state import MasterState
from dfs.master.state.access import authorization
from dfs.master.state.access.authorization import authorize_caller
from dfs.master.state.clients import keys, locks, sessions
from dfs.master.state.commands import BeginTail, CommitTail, RecordRollback, as_caller
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from dfs.net.parts import AppenderState, CallId, FileLock
from dfs.net.security.caller import Caller
from dfs.paths import at_inode
from dfs.rules.ids import SessionId
from tests.support.in_process.keys import ALL, User, World, content

HOLDER = b"h" * 16


@pytest.fixture
def world():
    with World() as made:
        yield made


def byte_lock(inode: int, offset: int) -> FileLock:
    return FileLock(inode, 1, False, True, 2 * offset, 2 * offset + 1)


def connect(world: World, caller: Caller) -> list[bool]:
    """Register a connection; the returned list gets an item when the master aborts it."""
    aborted: list[bool] = []
    world.master.access_control.gate.enter(object(), caller, lambda: aborted.append(True))
    return aborted


# --- the table


def test_create_resolves_and_makes_the_directory(world: World) -> None:
    world.admin.symlink("/real", "/link")
    key = world.key("k", "/link/team", m.KeyRights.WRITE, owner=(5, 6)).do(m.GetKey).key
    assert (key.root, m.KeyRights(key.rights).names) == ("/real/team", ["append", "write"])
    assert stat_path(world.state.parts, "/real/team").uid == 5


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({"name": "taken"}, "already_exists"),
        ({"name": ""}, "invalid_argument"),
        ({"name": "a\n"}, "invalid_argument"),
        ({"key_id": bytes(16)}, "invalid_argument"),
        ({"key_id": b"short"}, "invalid_argument"),
        ({"rights": 0}, "invalid_argument"),
        ({"rights": 32}, "invalid_argument"),
        ({"expires_ms": 5}, "invalid_argument"),
        ({"secret_number": 256}, "invalid_argument"),
        ({"owner": (-1, 0)}, "invalid_argument"),
        ({"path": "/file"}, "not_a_directory"),
        ({"path": "/.snapshot/s"}, "read_only"),
    ],
)
def test_invalid_key_is_refused_and_changes_nothing(world: World, change: dict[str, Any], code: str) -> None:
    world.key("taken")
    world.admin.put("/file")
    before = world.files()
    assert (
        world.admin.code(m.CreateKey, **{"key_id": b"k" * 16, "name": "k", "path": "/new", "rights": 1, **change})
        == code
    )
    assert world.files() == before


def test_full_table_drops_revoked_keys_and_is_listed_in_pages(world: World, monkeypatch) -> None:
    monkeypatch.setattr(keys, "KEYS_MAX", 3)
    monkeypatch.setattr(keys, "KEYS_PAGE_MAX", 2)
    users = [world.key(name) for name in "abc"]
    assert world.admin.code(m.CreateKey, b"k" * 16, "d", "/", ALL) == "limit_exceeded"
    world.admin.do(m.RevokeKey, "b")
    world.key("d")
    assert "has no access key" in users[1].send(m.Stat, "/data").text
    first = world.admin.do(m.ListKeys)
    second = world.admin.do(m.ListKeys, first.keys[-1].key_id)
    assert (first.has_more, second.has_more) == (True, False)
    assert sorted(key.name for key in first.keys + second.keys) == ["a", "c", "d"]


# --- revocation


@pytest.mark.guarantee("Revocation takes a second")
@pytest.mark.parametrize("reason", ["was revoked", "was rotated", "has expired"])
def test_invalid_key_is_refused_at_once_and_disconnected(world: World, reason: str) -> None:
    user, bystander = world.key("k", expires_ms=world.trio.clock.wall_ms() + 5000), world.key("bystander")
    aborted, spared = connect(world, user.caller), connect(world, bystander.caller)
    call = user.build(m.Touch, "/data/f")
    assert isinstance(world.run(user.request(call)), m.StatReply)
    if reason == "has expired":
        world.trio.clock.advance(5)
    else:
        world.admin.do(m.RevokeKey if reason == "was revoked" else m.RotateKey, "k")
        lowest = 2**32 if reason == "was revoked" else 2
        assert world.run(world.server.beat()).revoked == ((user.caller.key_id, lowest),)
    for request in (call, m.Ping(), m.Stat("/data", stale_ms=500), m.Allocate(1)):
        error = world.run(user.request(request)).error()
        assert isinstance(error, AuthenticationFailed)
        assert f"'k' {reason}" in str(error)
    refused = world.state.apply(world.trio.clock.wall_ms(), as_caller(user.caller, call))
    assert reason in refused.text, "a command that was already in the log"
    with pytest.raises(AuthenticationFailed, match=reason):
        connect(world, user.caller)
    world.master.access_control.sweep()
    assert (aborted, spared) == ([True], [])


def test_secret_of_another_generation_or_cluster_secret_is_refused(world: World) -> None:
    key_id = world.key("k").caller.key_id
    for caller in (Caller(key_id, 0), Caller(key_id, 2), Caller(key_id, 1, 1), Caller(b"x" * 16, 1)):
        assert User(world, caller).code(m.Stat, "/data") == "authentication_failed"


def test_read_that_waits_during_a_revocation_is_refused(world: World) -> None:
    user = world.key("k")
    feed = user.do(m.FollowChanges, 0, 0, user.session, 0)

    async def race() -> m.Message:
        poll = asyncio.ensure_future(user.request(m.FollowChanges(feed.feed, feed.last, SessionId(b""), 1000)))
        await world.admin.request(world.admin.build(m.RevokeKey, "k"))
        await world.admin.request(world.admin.build(m.Touch, "/data/later"))
        return await poll

    assert world.run(race()).code == "authentication_failed"


@pytest.mark.guarantee("Revocation takes a second")
def test_follower_neither_serves_a_key_for_long_nor_rejects_a_new_one() -> None:
    with World(("m1", "m2", "m3")) as world:
        user = world.key("k")
        read = m.Stat("/data", stale_ms=3_600_000)
        world.trio.logs["m2"].staleness_s = lambda: 0.5
        assert isinstance(world.run(user.request(read, "m2")), m.StatReply)
        world.trio.group.cut_off("m2")
        world.trio.logs["m2"].staleness_s = lambda: 1.5
        world.admin.do(m.RevokeKey, "k")
        assert isinstance(world.run(world.admin.request(read, "m2")), m.StatReply)
        for sender in (user, world.key("new")):
            assert world.run(sender.request(read, "m2")).code in ("not_leader", "no_quorum")


def test_revocation_releases_locks_and_the_name_but_rotation_keeps_them(world: World) -> None:
    user = world.key("k")
    wanted = byte_lock(user.put("/data/f").inode, 0)
    user.do(m.LockFile, HOLDER, wanted, True)
    assert world.user(world.admin.do(m.RotateKey, "k").key).do(m.ListLocks, HOLDER).locks == (wanted,)
    world.admin.do(m.RevokeKey, "k")
    assert world.admin.do(m.GetLock, HOLDER, wanted).blocker is None
    assert len(world.state.parts.sessions) == 1
    assert world.admin.code(m.RotateKey, "k") == "not_found"
    world.admin.do(m.CreateKey, b"n" * 16, "k", "/data", ALL)


def test_expired_key_is_rotated_only_with_a_new_expiry(world: World) -> None:
    world.key("k", expires_ms=world.trio.clock.wall_ms() + 1)
    world.trio.clock.advance(1)
    assert "--expires" in world.admin.send(m.RotateKey, "k").text
    world.user(world.admin.do(m.RotateKey, "k", expires_ms=0).key).do(m.Stat, "/data")


@pytest.mark.guarantee("Revocation takes a second")
def test_import_disables_keys_and_never_reissues_a_generation(world: World) -> None:
    user = world.key("k")
    exported = list(export_lines(world.state.dump(), cluster="test", log_index=1))
    leaked = world.admin.do(m.RotateKey, "k").key
    state = load_export(exported, "the export")
    with pytest.raises(AuthenticationFailed, match="disabled when the cluster's metadata was imported"):
        authorize_caller(state.parts, m.Stat("/data"), user.caller)
    key = state.apply(state.clock_ms, m.RotateKey(CallId(SessionId(b"n" * 16), 1, 1), "k")).key
    assert key.generation > leaked.generation
    authorize_caller(state.parts, m.Stat("/data"), Caller(key.key_id, key.generation))


def test_an_enabled_key_keeps_its_secret_and_still_skips_the_lost_generations(world: World) -> None:
    user = world.key("k")
    state = load_export(list(export_lines(world.state.dump(), cluster="test", log_index=1)), "the export")
    leaked = world.admin.do(m.RotateKey, "k").key
    state.apply(state.clock_ms, m.EnableKey(CallId(SessionId(b"n" * 16), 1, 1), "k"))
    authorize_caller(state.parts, m.Stat("/data"), user.caller)
    key = state.apply(state.clock_ms, m.RotateKey(CallId(SessionId(b"n" * 16), 2, 2), "k")).key
    assert key.generation > leaked.generation


def test_rollback_disables_keys_and_never_reissues_a_generation(world: World) -> None:
    user, state = world.key("k"), MasterState()
    state.load(world.state.dump())
    leaked = world.admin.do(m.RotateKey, "k").key
    world.admin.do(m.RevokeKey, "k")
    state.apply(state.clock_ms, RecordRollback("c1", state.clock_ms + 1, 9))
    with pytest.raises(AuthenticationFailed, match="rolled back"):
        authorize_caller(state.parts, m.Stat("/data"), user.caller)
    key = state.apply(state.clock_ms, m.RotateKey(CallId(SessionId(b"n" * 16), 1, 1), "k")).key
    assert key.generation > leaked.generation


def test_log_checkpoint_and_export_give_the_same_state() -> None:
    with World(("m1", "m2", "m3")) as world:
        user, other = world.key("k", owner=(1, 2)), world.key("other", "/other", m.KeyRights.READ)
        user.do(m.LockFile, HOLDER, byte_lock(user.put("/data/f").inode, 0), True)
        assert other.code(m.Delete, "/data/f") == "access_denied"
        world.admin.do(m.RevokeKey, "other")
        world.key("other2", expires_ms=2 * world.trio.clock.wall_ms())
        dump = list(world.state.dump())
        world.run(world.trio.logs["m3"].close())
        replayed = world.run(world.trio.start_master("m3")).state
        world.trio.group.deliver()
        loaded, imported = MasterState(), MasterState()
        loaded.load(dump)
        imported.load(import_pieces(export_lines(dump, cluster="test", log_index=1)))
        for state in (replayed, loaded, imported):
            state.check_invariants()
            assert list(state.dump()) == dump


# --- one key at its limits blocks no other


@pytest.mark.guarantee("One key at its limits blocks no other")
def test_limit_of_sessions(world: World) -> None:
    world.state.parts.sessions._sessions_max = 30
    greedy, other = world.key("greedy"), world.key("other")

    def new_session(user: User, number: int) -> str:
        return User(world, user.caller, bytes([number]) * 16).code(m.Touch, "/data/f")

    assert [new_session(greedy, number) for number in range(4)] == ["ok", "ok", "ok", "overloaded"]
    assert new_session(other, 0) == "ok"
    many = [new_session(user, number) for user in [world.key(f"k{n}") for n in range(9)] for number in range(3)]
    assert many[-1] == "overloaded"
    assert new_session(world.admin, 0) == "ok", "keys leave room for the administrator"
    world.trio.clock.advance(sessions.IDLE_KEPT_MS / 1000)
    assert new_session(greedy, 3) == "ok"


@pytest.mark.guarantee("One key at its limits blocks no other")
def test_limits_of_locks_and_holders(world: World, monkeypatch) -> None:
    monkeypatch.setattr(locks, "KEY_LOCKS_MAX", 3)
    monkeypatch.setattr(locks, "KEY_HOLDERS_MAX", 2)
    greedy, other = world.key("greedy"), world.key("other")
    inode = greedy.put("/data/f").inode
    codes = [greedy.code(m.LockFile, bytes([n]) * 16, byte_lock(inode, n), True) for n in range(3)]
    codes += [greedy.code(m.LockFile, bytes(16), byte_lock(inode, n)) for n in (3, 4)]
    assert codes == ["ok", "ok", "limit_exceeded", "ok", "limit_exceeded"]
    other.do(m.LockFile, HOLDER, byte_lock(inode, 9), True)
    greedy.do(m.KeepLocks, bytes(16), True)
    greedy.do(m.LockFile, HOLDER, byte_lock(inode, 4), True)


def begin_tail(user: User, path: str) -> tuple[str, BeginTail]:
    world = user.world
    begin = BeginTail(path, 0, 0, world.admin.do(m.Allocate, 1).chunks[0].handle, (world.server.server_id,), 10)
    return getattr(world.state.apply(world.state.clock_ms, as_caller(user.caller, begin)), "code", "ok"), begin


def test_limit_of_files_open_for_append(world: World, monkeypatch) -> None:
    monkeypatch.setattr(authorization, "KEY_TAILS_MAX", 2)
    greedy, other = world.key("greedy"), world.key("other", "/other")
    assert [begin_tail(greedy, f"/data/{name}")[0] for name in "abc"] == ["ok", "ok", "limit_exceeded"]
    assert begin_tail(other, "/other/a")[0] == "ok"


def test_limit_of_appenders(world: World, monkeypatch) -> None:
    monkeypatch.setattr(key_limits, "KEY_APPENDERS_MAX", 2)
    greedy, other = world.key("greedy"), world.key("other", "/other")
    _, begin = begin_tail(greedy, "/data/log")
    begin_tail(other, "/other/log")
    greedy.do(m.OpenTail, "/data/log")
    appenders = tuple(AppenderState(bytes([n]) * 16, 1, ()) for n in range(2))
    world.state.apply(world.state.clock_ms, CommitTail("/data/log", begin.handle, 1, 0, begin.servers, appenders, ()))
    assert "2 open appenders" in greedy.send(m.OpenTail, "/data/log").text
    other.do(m.OpenTail, "/other/log")


def test_limit_of_long_running_puts(world: World, monkeypatch) -> None:
    monkeypatch.setattr(key_limits, "KEY_PUTS_MAX", 2)
    greedy, other = world.key("greedy"), world.key("other")

    def keep(user: User, count: int) -> list[str]:
        chunks = user.do(m.Allocate, count, is_kept=True).chunks
        return [user.code(m.KeepWrites, chunk.handle, chunk.receipt) for chunk in (*chunks, chunks[0])]

    assert keep(greedy, 3) == ["ok", "ok", "overloaded", "ok"]
    assert keep(other, 1) == ["ok", "ok"]


@pytest.mark.guarantee("One key at its limits blocks no other")
def test_quota_limits_uncommitted_data(world: World) -> None:
    greedy, other = world.key("greedy"), world.key("other", "/other")
    world.admin.do(m.SetQuota, "/", stored_size=1000)
    (chunk,) = greedy.do(m.Allocate, 1, is_kept=True).chunks
    world.run(world.server.beat(added=[world.server.put(chunk.handle, 2001, 7)]))
    assert "unfinished puts" in greedy.send(m.Allocate, 1).text
    other.do(m.Allocate, 1)
    (batch,) = greedy.do(m.Allocate, 1, is_write_back=True).chunks
    world.run(world.server.beat(added=[world.server.put(batch.handle, 2001, 7)]))
    assert "unfinished puts" in greedy.send(m.Allocate, 1, is_write_back=True).text
    greedy.do(m.AbandonWrites, chunk.handle, chunk.receipt)
    greedy.do(m.Allocate, 1)


@pytest.mark.guarantee("One key at its limits blocks no other")
@pytest.mark.parametrize(
    ("module", "limit"), [(access_control, "KEY_REQUESTS_MAX"), (proposals, "KEY_PENDING_SIZE_MAX")]
)
def test_limits_of_requests_in_progress(world: World, monkeypatch, module: object, limit: str) -> None:
    monkeypatch.setattr(module, limit, 1)
    greedy, other = world.key("greedy"), world.key("other")

    async def burst() -> list[Any]:
        return await asyncio.gather(*(user.request(user.build(m.Touch, "/data/f")) for user in (greedy, greedy, other)))

    for _ in range(2):
        assert [getattr(reply, "code", "ok") for reply in world.run(burst())] == ["ok", "overloaded", "ok"]


@pytest.mark.guarantee("One key at its limits blocks no other")
def test_limits_of_connections(world: World, monkeypatch) -> None:
    monkeypatch.setattr(access_control, "KEY_CONNECTIONS_MAX", 2)
    monkeypatch.setattr(access_control, "KEYS_CONNECTIONS_MAX", 3)
    greedy, other = world.key("greedy").caller, world.key("other").caller
    for caller in (greedy, greedy):
        connect(world, caller)
    with pytest.raises(Overloaded, match="this access key"):
        connect(world, greedy)
    connect(world, other)
    with pytest.raises(Overloaded, match="access keys have 3"):
        connect(world, other)


# --- the audit log


class Audit:
    """Reads the lines that a master has added to its audit log."""

    def __init__(self, world: World, directory: Path) -> None:
        self.file = world.master.access_control._audit._file = AuditFile(directory)
        self.file.close()  # the test flushes, instead of the thread

    def take(self, *fields: str) -> list[tuple[Any, ...]]:
        self.file.close()
        self.file.flush()
        lines = self.file.path.read_text().splitlines() if self.file.path.exists() else []
        self.file.path.unlink(missing_ok=True)
        return [tuple(json.loads(line).get(field) for field in fields) for line in lines]


def test_audit_log_has_one_line_per_change_and_denial(world: World, tmp_path: Path) -> None:
    log = Audit(world, tmp_path)
    world.admin.put("/before")
    user = world.key("k")
    inode = user.put("/data/new\nline").inode
    user.do(m.Stat, "/data")
    user.do(m.Rename, at_inode(inode), "/data/b")
    user.send(m.Delete, "/data/missing")
    user.send(m.Stat, "/before")
    user.send(m.CommitFile, "/before", *content(), 1)
    world.admin.do(m.Delete, "/before")
    world.run(world.server.beat())
    world.admin.do(m.RevokeKey, "k")
    with pytest.raises(AuthenticationFailed):
        connect(world, user.caller)
    assert log.take("key", "request", "paths", "outcome", "name") == [
        (None, "CreateKey", ["/data"], "ok", "k"),
        ("k", "CommitFile", ["/data/new\nline"], "ok", None),
        ("k", "Rename", ["/data/new\nline", "/data/b"], "ok", None),
        ("k", "Delete", ["/data/missing"], "not_found", None),
        ("k", "Stat", ["/before"], "denied", None),
        ("k", "CommitFile", ["/before"], "denied", None),
        (None, "Delete", ["/before"], "ok", None),
        (None, "RevokeKey", [], "ok", "k"),
        ("k", "Connect", [], "denied", None),
    ]
    assert not world.master.access_control._applied


def test_audit_log_does_not_block_an_import(tmp_path: Path) -> None:
    (tmp_path / audit.FILE_NAME).write_text("{}\n")  # masters that lost their state deny every key
    check_empty(tmp_path, "m1")


def test_flood_of_denials_is_counted_and_hides_no_other_key(world: World, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(audit, "DENIALS_PER_SECOND_MAX", 2)
    noisy, quiet = world.key("noisy"), world.key("quiet")
    log = Audit(world, tmp_path)
    for user in [noisy] * 5 + [quiet]:
        user.send(m.Stat, "/")
    world.trio.clock.advance(1)
    world.master.access_control.sweep()
    assert log.take("key", "count") == [("noisy", None), ("noisy", None), ("quiet", None), ("noisy", 3)]


def test_audit_file_is_private_rotates_and_survives_a_failing_disk(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(audit, "FILE_SIZE_MAX", 2)
    monkeypatch.setattr(audit, "FILES_KEPT", 2)
    monkeypatch.setattr(audit, "QUEUED_SIZE_MAX", 4)
    directory = tmp_path / "missing"
    file = AuditFile(directory)
    for line in (b"1\n", b"2\n", b"3\n"):
        file.write(line)
    file.close()
    directory.mkdir()
    file.flush()
    assert file.path.read_bytes() == b"1\n2\n3\n"
    for line in (b"4\n", b"5\n", b"6\n"):
        file.write(line)
        file.flush()
    assert [path.read_bytes() for path in sorted(directory.iterdir())] == [b"6\n", b"5\n", b"4\n"]
    assert file.path.stat().st_mode & 0o777 == 0o600

"""A key that may delete can always delete: at its limit, its own oldest trash entries expire early."""

import logging

import pytest

from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import AsKey, ExpireKeyTrash, ExpireTrash, RaiseLevel, as_caller, encode_command
from dfs.master.state.queries.listings import list_trash
from dfs.master.state.tree import key_trash
from dfs.net import messages as m
from tests.support.in_process.keys import ALL, User, World

pytestmark = pytest.mark.guarantee("A key that may delete can always delete")


@pytest.fixture
def world():
    with World() as made:
        yield made


@pytest.fixture
def team(world: World) -> User:
    """A key whose trash holds three files of four bytes."""
    user = world.key("team")
    world.admin.do(m.SetQuota, "/data", stored_size=12)
    return user


def discard(user: User, *names: str, data: bytes = b"data") -> None:
    for name in names:
        user.put(f"/data/{name}", data)
        user.do(m.Delete, f"/data/{name}")


def trashed(state: MasterState) -> str:
    return " ".join(entry.path.rpartition("/")[2] for entry in list_trash(state.parts, 0, 1000)[0])


def test_oldest_entries_expire_at_the_limit(world: World, team: User) -> None:
    discard(team, *"abc")
    assert trashed(world.state) == "a b c"
    discard(team, "d")
    assert trashed(world.state) == "b c d"
    team.put("/data/e"), team.put("/data/f")
    assert not team.do(m.DeleteMany, (m.DeletedEntry("/data/e"), m.DeletedEntry("/data/f")), 1).failures
    assert trashed(world.state) == "d e f"
    assert team.do(m.Undelete, "/data/d").size == 4


def test_entries_that_others_deleted_never_expire_early(world: World, team: User) -> None:
    colleague = world.key("colleague")
    for user, name in ((world.admin, "x"), (team, "a"), (colleague, "x"), (team, "x"), (world.admin, "y"), (team, "b")):
        discard(user, name)
    discard(team, "large", data=bytes(12))
    assert trashed(world.state) == "x x y large"


def test_entries_of_the_current_command_are_kept(world: World, team: User) -> None:
    discard(team, "old")
    team.put("/data/a"), team.put("/data/b")
    world.admin.do(m.SetQuota, "/data", stored_size=1)
    assert trashed(world.state) == "old", "only a delete makes entries expire"
    assert team.code(m.Delete, "/data/missing") == "not_found"
    assert trashed(world.state) == "old"
    team.do(m.DeleteMany, (m.DeletedEntry("/data/a"), m.DeletedEntry("/data/b")), 1)
    assert trashed(world.state) == "a b"
    assert not world.state.parts.has_steps


@pytest.mark.parametrize("way", ["undelete", "empty"])
def test_entries_that_left_the_trash_do_not_count(world: World, team: User, way: str) -> None:
    discard(team, "old")
    for _ in range(4):
        team.put("/data/f", bytes(8), overwrite=True)
        trash_id = team.do(m.Delete, "/data/f").trash_id
        team.do(m.Undelete, "/data/f") if way == "undelete" else world.admin.do(m.EmptyTrash, trash_id)
    assert trashed(world.state) == "old"


def test_expired_entries_do_not_count(world: World, team: User) -> None:
    discard(team, *"abc")
    world.state.apply(world.state.clock_ms + world.state.parts.trash_keep_ms, ExpireTrash(10))
    discard(team, *"def")
    assert trashed(world.state) == "d e f"


def test_number_of_files_is_limited_without_a_quota(world: World, monkeypatch) -> None:
    monkeypatch.setattr(key_trash, "KEY_TRASH_NODES_MAX", 3)
    user = world.key("team")
    discard(user, *"ab")
    user.put("/data/tree/f")
    user.do(m.Delete, "/data/tree", recursive=True)
    assert trashed(world.state) == "b tree"


def test_expiry_continues_in_bounded_steps_after_a_checkpoint_or_export(world: World, team: User, monkeypatch) -> None:
    monkeypatch.setattr(key_trash, "STEP_MAX", 1)
    discard(team, *"abc")
    discard(team, "large", data=bytes(12))
    assert trashed(world.state) == "b c large"
    dump, loaded, imported = list(world.state.dump()), MasterState(), MasterState()
    loaded.load(dump)
    imported.load(import_pieces(export_lines(dump, cluster="test", log_index=1)))
    for state in (world.state, loaded, imported):
        assert list(state.dump()) == dump
        for left in ("c large", "large"):
            assert state.parts.next_trash_expiry_ms() == state.clock_ms
            state.apply(state.clock_ms, ExpireTrash(10))
            assert trashed(state) == left
        state.check_invariants()


def test_an_entry_that_yields_to_a_key_is_exempt_from_its_limits(world: World, team: User, monkeypatch) -> None:
    monkeypatch.setattr(key_trash, "KEY_TRASH_NODES_MAX", 3)
    for name in "abc":
        team.put(f"/data/volume/{name}", b"data")
    assert team.code(m.Delete, "/data/volume", recursive=True, yields_to="team") == "access_denied"
    assert world.admin.code(m.Delete, "/data/volume", recursive=True, yields_to="no name") == "invalid_argument"
    world.admin.do(m.Delete, "/data/volume", recursive=True, yields_to="team")
    discard(team, *"abcd")
    assert trashed(world.state) == "volume b c d"


def test_an_entry_yields_to_the_replacement_of_a_revoked_key_also_after_an_export(world: World, team: User) -> None:
    team.put("/data/f", b"data")
    trash_id = world.admin.do(m.Delete, "/data/f", yields_to="team").trash_id
    world.admin.do(m.RevokeKey, "team")
    successor = world.user(world.admin.do(m.CreateKey, b"s" * 16, "team", "/data", ALL).key)
    other, state = world.key("other"), MasterState()
    state.load(import_pieces(export_lines(world.state.dump(), cluster="test", log_index=1)))
    for user, left in ((other, "f"), (successor, "")):
        state.apply(state.clock_ms, ExpireKeyTrash(user.caller.key_id, (trash_id,), 4))
        assert trashed(state) == left
    state.check_invariants()


def test_count_survives_a_change_of_leader(world: World, team: User) -> None:
    discard(team, *"abc")
    world.master.on_leadership(True)
    discard(team, "d")
    assert trashed(world.state) == "b c d"


def test_leader_logs_an_early_expiry(world: World, team: User, caplog) -> None:
    discard(team, *"abcde")
    with caplog.at_level(logging.INFO):
        world.master.access_control.sweep()
        world.master.access_control.sweep()
    (record,) = [record for record in caplog.records if record.getMessage() == "trash_expired_early"]
    assert record.dfs_fields.items() >= {"key": "team", "entries": 2, "size": 8, "last_path": "/data/b"}.items()


def test_feature_level_3_keeps_all_entries_and_replays_a_refusal(world: World, team: User) -> None:
    state, admin = MasterState(), User(world, world.admin.caller)
    state.apply(1, RaiseLevel(3))
    state.apply(1, admin.build(m.CreateKey, team.caller.key_id, "team", "/data", ALL))
    state.apply(1, admin.build(m.SetQuota, "/data", stored_size=4))
    for name in "abc":
        path = f"/data/{name}"
        for request in ((m.Touch, path), (m.Truncate, path, 4), (m.Delete, path)):
            state.apply(1, as_caller(team.caller, team.build(*request)))
    assert trashed(state) == "a b c"
    assert not list(state.parts.trash.of_keys.rows()), "the previous release cannot load such rows"
    state.apply(1, admin.build(m.Touch, "/data/f"))
    refused = AsKey(team.caller.key_id, 1, 0, encode_command(0, team.build(m.Delete, "/data/f")), is_trash_full=True)
    assert state.apply(1, refused).code == "limit_exceeded"


def test_a_batch_of_undeletes_stays_in_the_directory_of_its_key(world: World) -> None:
    user = world.key("team")
    world.admin.put("/outside/secret")
    secret = m.UndeletedEntry("/data/x", world.admin.do(m.Delete, "/outside/secret").trash_id)
    assert user.code(m.UndeleteMany, (secret,)) == "not_found"
    user.put("/data/d/f")
    file = m.UndeletedEntry("/data/d/f", user.do(m.Delete, "/data/d/f").trash_id)
    world.admin.do(m.Rename, "/data/d", "/data/e")
    world.admin.symlink("/outside", "/data/d")
    link = m.UndeletedEntry("/data/d", user.do(m.Delete, "/data/d").trash_id)
    assert [it.index for it in user.do(m.UndeleteMany, (link, file)).failures] == [1]
    assert not len(world.state.parts.find("/outside").entries)

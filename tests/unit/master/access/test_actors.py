"""The trash records the key and the Unix user that deleted an entry."""

import pytest
from msgspec.structs import replace

from dfs.master.admin.export import export_lines, read_export
from dfs.master.raft_state import MasterState
from dfs.master.state.operations.levels import in_logged_form
from dfs.master.state.queries.listings import list_trash
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.rules.feature_level import LEVEL_ACTORS
from tests.support.in_process.keys import World

ACTORS = [("alice", 0), ("bob", None), (None, 2001), (None, None)]


def delete(user, path, uid):
    request = user.build(m.Delete, path)
    reply = user.world.run(user.request(replace(request, call=replace(request.call, uid=uid))))
    assert isinstance(reply, m.DeleteReply), reply


def actors_of(entries):
    return [(entry.key, entry.uid) for entry in entries]


@pytest.fixture
def world():
    with World() as made:
        made.alice, bob = made.key("alice"), made.key("bob")
        for name in "abcd":
            made.admin.put(f"/data/{name}")
        delete(made.alice, "/data/a", 0)
        delete(bob, "/data/b", None)
        delete(made.admin, "/data/c", 2001)
        delete(made.admin, "/data/d", None)
        yield made


def test_the_actors_survive_a_checkpoint_and_an_export(world):
    assert actors_of(world.admin.do(m.ListTrash).entries) == ACTORS
    loaded = MasterState()
    loaded.load(world.state.dump())
    imported = read_export(export_lines(world.state.dump(), cluster="test", log_index=1), "the export")
    for state in loaded, imported:
        assert actors_of(list_trash(state.parts, 0, 10)[0]) == ACTORS


def test_a_key_does_not_learn_the_name_of_another_key(world):
    assert actors_of(world.alice.do(m.ListTrash).entries) == [ACTORS[0], (None, None), *ACTORS[2:]]
    for query in {"newest_of": "/data/b"}, {"containing": "/data/b"}:
        assert actors_of(world.alice.do(m.ListTrash, **query).entries) == [(None, None)]


def test_no_uid_is_logged_before_the_upgrade_is_finished():
    change = m.DeferredChange(m.Action.DELETE, ("/a",), (m.Expected(),), 1, uid=2001)
    batch = m.WriteBack(CallId(b"s" * 16, 1, 1, uid=2001), b"d" * 16, 0, (change,), (), 1)
    assert in_logged_form(batch, LEVEL_ACTORS, 1) == batch
    logged = in_logged_form(batch, LEVEL_ACTORS - 1, 1)
    assert (logged.call.uid, logged.changes[0].uid) == (None, None)

"""No access key can ask for more replicas than the cluster can hold, which would leave it degraded."""

import pytest

from dfs.master.raft_state import MasterState
from dfs.master.state.commands import PutServer, RaiseLevel, SetOptions, as_caller
from dfs.master.state.queries.listings import stat_path
from dfs.master.state.queries.space import space_status
from dfs.net import messages as m
from dfs.net.parts import NewChunk, PackedFile
from tests.support.in_process.keys import ALL, EXTENTS, User, World
from tests.support.in_process.masters import FakeChunkServer


@pytest.fixture
def world():
    """Two chunk servers, and a default of one replica."""
    with World() as made:
        made.run(FakeChunkServer(made.trio, 2).join())
        made.state.apply(
            made.state.clock_ms, SetOptions(made.state.parts.trash_keep_ms, 1, made.state.parts.orphan_grace_ms)
        )
        yield made


@pytest.fixture
def user(world: World) -> User:
    return world.key("team")


def stored(user: User) -> tuple[NewChunk, ...]:
    """Return a new chunk of four bytes that is on both servers."""
    (chunk,) = user.do(m.Allocate, 1, 5).chunks
    servers = tuple(server.server_id for server in user.world.state.parts.servers.all())
    return (NewChunk(chunk.handle, 4, 7, servers, receipt=chunk.receipt),)


def under_replicated(world: World) -> int:
    return space_status(world.state.parts, None).under_replicated


@pytest.mark.guarantee("One key at its limits blocks no other")
@pytest.mark.parametrize("kind", [m.CommitFile, m.CommitMany, m.CommitTogether, m.CommitFiles, m.ComposeFile])
def test_new_file_gets_at_most_one_replica_per_server(world: World, user: User, kind: type[m.Message]) -> None:
    if kind is m.CommitFile:
        user.do(kind, "/data/f", stored(user), EXTENTS, 5)
    elif kind is m.ComposeFile:
        user.do(m.CommitFile, "/data/part", stored(user), EXTENTS, 1)
        user.do(
            kind,
            "/data/f",
            ranges=(m.FileRange("/data/part", offset=0, length=4, version=0),),
            root_depth=1,
            replication=5,
        )
    else:
        assert not user.do(kind, chunks=stored(user), files=(PackedFile("/data/f", EXTENTS),), replication=5).failures
    user.do(m.AppendExtents, "/data/f", stored(user), EXTENTS)
    assert (stat_path(world.state.parts, "/data/f").replication, under_replicated(world)) == (2, 0)


def test_invalid_factor_is_still_refused(user: User) -> None:
    assert user.code(m.CommitFile, "/data/f", stored(user), EXTENTS, m.REPLICATION_MAX + 1) == "invalid_argument"


def test_setting_a_higher_factor_is_refused(world: World, user: User) -> None:
    user.do(m.CommitFile, "/data/f", stored(user), EXTENTS, 1)
    assert "at most 2" in user.send(m.SetReplication, "/data/f", 3).text
    assert "at most 2" in user.send(m.SetReplicationStep, "/data", 3, inode=0, after="").text
    user.do(m.SetReplication, "/data/f", 2)
    assert under_replicated(world) == 0
    world.admin.do(m.SetReplication, "/data/f", 3)
    assert under_replicated(world) == 1


@pytest.mark.guarantee("One key at its limits blocks no other")
@pytest.mark.parametrize("way", ["file", "tree", "steps"])
def test_copy_does_not_keep_the_cluster_degraded(world: World, user: User, way: str) -> None:
    world.admin.do(m.CommitFile, "/data/source/inner/f", stored(world.admin), EXTENTS, 5, parents=True)
    if way == "file":
        assert user.do(m.Copy, "/data/source/inner/f", "/data/copy").replication == 2
    elif way == "tree":
        assert user.do(m.Copy, "/data/source", "/data/copy", recursive=True).stored_size == 8
    else:
        user.do(m.CopyStep, "/data/source", "/data/copy", inode=0, after="")
    world.admin.do(m.SetReplication, "/data/source/inner/f", 2)
    assert (stat_path(world.state.parts, "/").stored_size, under_replicated(world)) == (16, 0)


def test_rewritten_file_keeps_the_factor_of_an_administrator(world: World, user: User) -> None:
    world.admin.do(m.CommitFile, "/data/f", stored(world.admin), EXTENTS, 4)
    assert user.do(m.CommitFile, "/data/f", stored(user), EXTENTS, 5, overwrite=True).replication == 4
    files = PackedFile("/data/f", EXTENTS), PackedFile("/data/new", EXTENTS)
    user.do(m.CommitMany, chunks=stored(user), files=files, replication=4, overwrite=True)
    assert stat_path(world.state.parts, "/data/new").replication == 2


@pytest.mark.parametrize(("level", "codes"), [(3, ["ok", "ok"]), (4, ["ok", "invalid_argument"])])
def test_default_factor_is_always_allowed_and_level_3_has_no_limit(world: World, user: User, level, codes) -> None:
    state, admin = MasterState(replication=3), User(world, world.admin.caller)
    state.apply(1, RaiseLevel(level))
    state.apply(1, PutServer(world.server.server_id, "c1", "10.0.0.1:1", ""))
    state.apply(1, admin.build(m.CreateKey, user.caller.key_id, "team", "/data", ALL))
    state.apply(1, admin.build(m.Touch, "/data/f"))
    replies = [state.apply(1, as_caller(user.caller, user.build(m.SetReplication, "/data/f", n))) for n in (3, 4)]
    assert [getattr(reply, "code", "ok") for reply in replies] == codes

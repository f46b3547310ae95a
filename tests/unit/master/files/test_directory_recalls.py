"""Every request that could observe a mount's unsent changes recalls its delegation, and no other does."""

import pytest
from msgspec.structs import replace

from dfs.errors import NotEnoughServers
from dfs.master.files.delegation_policy import DelegationPolicy
from dfs.master.state.commands import BeginTail, ExpireLocks
from dfs.master.state.handlers.schedule_commands import RunSchedule
from dfs.master.state.operations.declarations import OPERATIONS
from dfs.net import messages as m
from dfs.net.parts import NewAttributes, PackedFile
from dfs.paths import at_inode
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.delegates import Delegate
from tests.support.in_process.keys import EXTENTS, World, content
from tests.support.sample_messages import sample

pytestmark = pytest.mark.guarantee("Other clients see deferred changes")

# These are taken from the messages, so that an incomplete declaration fails too.
PATH_FIELDS = {"path", "paths", "source", "sources", "target", "files", "entries", "ranges", "removed", "old", "new"}
WITHOUT_PATHS = {m.ChunkReport, m.DrainDisk, m.Heartbeat, m.TransferLeadership}  # only the names match
WITHOUT_PATHS.add(m.RemoveGrant)  # no mount may delay it
FIELDS = [
    (kind, field)
    for kind in OPERATIONS
    if kind.__module__.startswith(m.__name__) and kind not in WITHOUT_PATHS
    for field in kind.__struct_fields__
    if field in PATH_FIELDS
]
SHALLOW = {m.MakeDirectory, m.SetAttributes, m.CreateTemporary, m.AcquireDirectory, m.ListOrigins, m.ListMirrors}
SHALLOW.add(m.ListVersioning)  # no delegation overlaps a versioned directory


@pytest.fixture
def world():
    with World() as made:
        made.admin.put("/data/above/tree/f")
        made.admin.put("/data/other/f")
        yield made


@pytest.fixture
def mount(world):
    return Delegate(world.admin).acquire("/data/above/tree")


def request_with(user, kind, field, path):
    """Return a request that has `path` in one field, and an unrelated path in the others."""
    made, defaults = sample(kind), dict(zip(kind.__struct_fields__[::-1], kind.__struct_defaults__[::-1], strict=False))
    made = replace(made, **{name: value for name, value in defaults.items() if name not in PATH_FIELDS})
    values = {"chunks": (), "attributes": NewAttributes(), "takes_inline": True, "delegate": b"x" * 16}
    values |= {"run": b"r" * 16, "is_repack": False}
    for name in PATH_FIELDS.intersection(kind.__struct_fields__):
        wanted, old = path if name == field else "/data/other/f", getattr(made, name)
        if isinstance(old, str):
            values[name] = wanted
        else:
            values[name] = (wanted if isinstance(old[0], str) else replace(old[0], path=wanted),)
    if issubclass(kind, m.Mutation):
        values["call"] = user.build(m.EmptyTrash).call
    return replace(made, **{name: value for name, value in values.items() if name in kind.__struct_fields__})


@pytest.mark.parametrize("path", ["/data/above/tree/f", "/data/above/tree", "/data/above"])
@pytest.mark.parametrize("has_key", [False, True])
def test_each_path_of_each_request_recalls(world, path, has_key):
    user, missed = world.key("k") if has_key else world.admin, []
    user.do(m.Touch, "/data/other/f")
    mount = Delegate(world.admin).acquire("/data/above/tree")
    for kind, field in FIELDS:
        if (has_key and OPERATIONS[kind].rights is None) or (path == "/data/above" and kind in SHALLOW):
            continue
        world.master.recalls.reset()
        reply = world.run(user.request(request_with(user, kind, field, path)))
        if getattr(reply, "code", "") != "overloaded" or not mount.is_recalled:
            missed.append((kind.__name__, field, reply))
    assert len(FIELDS) > 55
    assert not missed


@pytest.mark.parametrize("kind", [m.ListTrash, m.EmptyTrash])
def test_the_trash_recalls(world, mount, kind):
    assert (world.admin.code(kind), mount.is_recalled) == ("overloaded", True)


@pytest.mark.parametrize("path", ["/data/in/f", "/data/above/tree/out/f", "/data/through/f"])
def test_a_symbolic_link_into_or_out_of_a_subtree_recalls(world, path):
    world.admin.symlink("above/tree", "/data/in")
    world.admin.symlink("/data/other", "/data/above/tree/out")
    world.admin.symlink("above/tree/unsent/../../../other", "/data/through")
    mount = Delegate(world.admin).acquire("/data/above/tree")
    assert (world.admin.code(m.Stat, path), mount.is_recalled) == ("overloaded", True)


def test_an_undelete_through_a_symbolic_link_recalls(world, mount):
    world.admin.symlink("above/tree", "/data/in")
    assert (world.admin.code(m.Undelete, "/data/in/f"), mount.is_recalled) == ("overloaded", True)


def test_a_key_whose_directory_may_be_unsent_recalls(world):
    user = world.key("k", "/data/above/tree/home")
    world.admin.do(m.RemoveDirectory, "/data/above/tree/home")
    mount = Delegate(world.admin).acquire("/data/above/tree")
    assert (user.code(m.Stat, "/data/above/tree/home"), mount.is_recalled) == ("overloaded", True)


@pytest.mark.parametrize("is_snapshot", [False, True])
def test_commands_of_the_leader_recall(world, is_snapshot):
    world.admin.do(m.SetSchedule, "/data", 1, 0, 0)
    (schedule,) = world.admin.do(m.ListSchedules, "/data").entries
    snapshot = RunSchedule(inode=world.admin.do(m.Stat, "/data").inode, period=schedule.period, path="/data")
    tail = BeginTail("/data/above/tree/log", 0, 0, ChunkHandle(b"c" * 16), (), 1)
    mount = Delegate(world.admin).acquire("/data/above/tree")
    reply = world.state.apply(world.state.clock_ms, snapshot if is_snapshot else tail)
    assert (reply.code, mount.is_recalled) == ("overloaded", True)


def test_another_mount_recalls_only_what_it_would_see(world):
    data, above = (at_inode(world.admin.do(m.Stat, path).inode) for path in ("/data", "/data/above"))
    world.admin.do(m.CreateSnapshot, "/data/above/tree", "s")
    mount = Delegate(world.admin).acquire("/data/above/tree")
    world.admin.do(m.Stat, above)
    world.admin.do(m.Stat, "/data/above", without_totals=True)
    world.admin.do(m.ListDirectory, data, "", 10)
    world.admin.do(m.Stat, "/data/above/tree/.snapshot/s/f")
    world.admin.put("/data/above/tree2")
    mount.put("/data/above/tree/own")
    mount.do(m.Stat, "/data/above/tree/own", under=mount.id)
    assert not mount.is_recalled
    assert (world.admin.code(m.ListDirectory, above, "", 10), mount.is_recalled) == ("overloaded", True)


def test_a_key_can_neither_recall_outside_its_directory_nor_use_another_delegation(world):
    outside, inside = world.key("outside", "/data/other"), world.key("inside")
    mount = Delegate(world.admin).acquire("/data/above/tree")
    assert outside.code(m.Stat, "/data/above/tree/f") == "access_denied"
    outside.do(m.ListTrash)
    inside.do(m.ReturnDirectories, mount.id)
    assert not mount.is_recalled
    assert inside.code(m.Stat, "/data/above/tree/f", under=mount.id) == "overloaded"


@pytest.mark.parametrize(
    "request_",
    [
        (m.Rename, "/data/above", "/data/moved"),
        (m.RemoveDirectory, "/data/above/tree"),
        (m.Rename, "/data/other", "/data/above/tree/with-a-quota"),
        (m.Exchange, "/data/above/tree/f", "/data/other"),
    ],
)
def test_a_delegate_cannot_move_its_subtree_or_bring_a_quota_into_it(world, mount, request_):
    world.admin.do(m.SetQuota, "/data/other", 5)
    assert (mount.code(*request_), mount.is_recalled) == ("overloaded", True)


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_client_that_needs_reserved_room_recalls_it(world, is_batch):
    world.admin.do(m.SetQuota, "/data", -1, 18)
    mount = Delegate(world.admin).acquire("/data/above/tree")
    assert mount.grant.allowance.size * mount.grant.replication == 3
    world.admin.put("/data/other/fits")
    assert not mount.is_recalled
    single = m.CommitFile, "/data/other/g", *content(), 1
    request = (m.CommitMany, content()[0], (PackedFile("/data/other/g", EXTENTS),), 1) if is_batch else single
    assert (world.admin.code(*request), mount.is_recalled) == ("overloaded", True)
    mount.do(m.ReturnDirectories, mount.id)
    world.admin.do(*request)
    assert world.admin.do(m.Stat, "/data/other/g").size == 4


@pytest.mark.parametrize("kind", [m.RevokeKey, m.RotateKey])
def test_a_change_of_a_key_recalls_but_does_not_depend_on_its_mount(world, kind, monkeypatch):
    monkeypatch.setattr("dfs.master.files.recalls.WAIT_MAX_S", 0.01)
    mount = Delegate(world.key("k")).acquire("/data/above/tree")
    world.admin.do(kind, "k")
    assert [*world.master.recalls._of_directories] == [mount.caller.key_id + mount.id]


def test_a_path_that_a_client_has_waited_for_is_not_delegated_again_at_once(world, mount, monkeypatch):
    monkeypatch.setattr("dfs.master.files.delegation_policy.CONTESTED_S", 3600)
    world.admin.send(m.CreateSnapshot, "/data", "s")
    mount.do(m.ReturnDirectories, mount.id)
    assert mount.code(m.AcquireDirectory, "/data/other", mount.id, True) == "conflict"
    monkeypatch.setattr("dfs.master.files.delegation_policy.CONTESTED_S", -1)
    assert mount.code(m.AcquireDirectory, "/data/other", mount.id, True) == "ok"


def test_nothing_is_delegated_while_no_data_can_be_stored(world, mount, monkeypatch):
    def full(_replication):
        raise NotEnoughServers("full")

    master = world.master
    monkeypatch.setattr(master.locator, "chain", full)
    assert mount.code(m.AcquireDirectory, "/data/other", mount.id) == "conflict"
    world.run(DelegationPolicy(world.state, master.leadership, master.recalls, master.locator).run_once())
    assert mount.is_recalled


def test_a_mount_that_ignores_a_recall_is_revoked(world, mount, monkeypatch):
    assert world.admin.code(m.Stat, "/data/above/tree") == "overloaded"
    world.run(world.master.recalls.run_once())
    assert mount.is_recalled
    monkeypatch.setattr(m, "RECALL_TIMEOUT_MS", 0)
    world.run(world.master.recalls.run_once())
    assert world.admin.code(m.Stat, "/data/above/tree") == "ok"
    assert mount.code(m.FollowRecalls, mount.id) == "fenced"


@pytest.mark.usefixtures("mount")
@pytest.mark.parametrize("is_among_the_last", [True, False])
def test_a_silent_mount_is_revoked_and_forgotten_unless_it_is_among_the_last(world, monkeypatch, is_among_the_last):
    monkeypatch.setattr("dfs.master.state.clients.delegates.REVOKED_KEPT", int(is_among_the_last))
    world.state.apply(0, ExpireLocks(m.RETENTION_MS, m.HOLDER_LEASE_MS, 1))
    assert (world.admin.code(m.Stat, "/data/above/tree"), len(world.state.parts.delegates)) == ("ok", 1)
    world.state.apply(0, ExpireLocks(m.RETENTION_MS, m.RETENTION_MS, 1))
    assert len(world.state.parts.delegates) == is_among_the_last

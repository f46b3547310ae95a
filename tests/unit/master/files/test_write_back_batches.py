"""The masters apply a batch of deferred changes in order and once, and do not trust the mount that sends it."""

import pytest

from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RevokeDirectories
from dfs.master.state.content.delayed_truncation import survivors_of
from dfs.master.state.queries.lineage import is_lost
from dfs.net import messages as m
from dfs.net.messages import Action
from dfs.net.parts import NewAttributes, NewExtent
from tests.support.in_process.delegates import Delegate
from tests.support.in_process.keys import World, content


@pytest.fixture
def world():
    with World() as made:
        made.file = made.admin.put("/data/d/f", b"old")
        yield made


@pytest.fixture(params=["secret", "key"])
def mount(world, request):
    return Delegate(world.admin if request.param == "secret" else world.key("k")).acquire("/data/d")


def revoke(mount):
    mount.world.state.apply(0, RevokeDirectories(mount.caller.key_id + mount.id))


def sizes(world):
    return {name: node.size for name, node in world.state.parts.find("/data/d").entries.items()}


def trash(world):
    return [(entry.path.split("-")[0], entry.node.size) for _, entry in world.state.parts.trash.items()]


@pytest.mark.guarantee("Requests are applied exactly once")
def test_a_batch_that_overlaps_an_earlier_one_applies_only_its_new_changes(world, mount):
    appends = [mount.change(Action.APPEND, "/data/d/f") for _ in range(3)]
    mount.write_back(*appends[:2])
    reply = mount.write_back(*appends, start=0)
    assert (reply.count, reply.must_return, sizes(world)) == (3, False, {"f": 15})
    assert world.state.parts.find("/data/d/f").version == appends[2].number


def test_a_delayed_truncation_keeps_only_the_deferred_appends_even_after_an_export(world, mount):
    mount.write_back(*(mount.change(Action.APPEND, "/data/d/f") for _ in range(2)))
    twin = MasterState()
    twin.load(import_pieces(list(export_lines(world.state.dump(), cluster="c", log_index=1))))
    file = twin.parts.find("/data/d/f")
    kept = survivors_of(twin.parts.edits, "/data/d/f", world.file.version, file.version, file.size)
    assert (list(kept.spans), kept.appended_size) == ([(3, 11)], 8)


def test_delegations_survive_a_checkpoint_and_an_export(world, mount):
    mount.write_back(mount.change(Action.CREATE_FILE, "/data/d/g"))
    twin = MasterState()
    twin.load(import_pieces(list(export_lines(world.state.dump(), cluster="c", log_index=1))))
    twin.check_invariants()
    assert twin.parts.delegates == world.state.parts.delegates
    assert [*twin.parts.delegates.holders] == ["/data/d"]


@pytest.mark.guarantee("A revoked mount overwrites nothing")
@pytest.mark.parametrize(
    "conflict",
    [
        (m.AppendExtents, "/data/d/f", *content()),
        (m.SetAttributes, "/data/d/f", NewAttributes(mode=0o600)),
        (m.Rename, "/data/d/f", "/data/moved"),
    ],
)
@pytest.mark.parametrize("action", [Action.REPLACE_CONTENT, Action.DELETE_PERMANENTLY, Action.SET_ATTRIBUTES])
def test_late_changes_end_at_the_first_conflict_and_their_data_goes_to_the_trash(world, mount, conflict, action):
    revoke(mount)
    world.admin.do(*conflict)
    before, first = sizes(world), mount.change(Action.CREATE_FILE, "/data/d/first")
    assert mount.write_back(first, mount.change(action, "/data/d/f", seen=world.file)).rejected_from == 1
    created = world.admin.do(m.Stat, "/data/d/first")
    assert mount.write_back(mount.change(Action.APPEND, created.path, seen=created)).count == 3
    assert sizes(world) == before | {"first": 0}
    assert trash(world) == [("/data/d/f.rejected", 4)] * (action is Action.REPLACE_CONTENT) + [
        ("/data/d/first.rejected", 4)
    ]


def test_a_late_change_recalls_the_next_delegate_and_gets_the_current_time(world, mount):
    revoke(mount)
    successor = Delegate(world.admin, b"e" * 16).acquire("/data/d")
    change = mount.change(Action.APPEND, "/data/d/f", seen=world.file)
    assert (mount.write_back(change).count, successor.is_recalled) == (0, True)
    successor.do(m.ReturnDirectories, successor.id)
    assert mount.write_back(change).rejected_from is None
    assert world.admin.do(m.Stat, "/data/d/f").ctime_us > successor.grant.time_us


@pytest.mark.parametrize("time_us", [-5, 1 << 62])
def test_the_clock_of_a_mount_cannot_move_times_far(world, mount, time_us):
    assert mount.write_back(mount.change(Action.CREATE_FILE, "/data/d/g", time_us=time_us)).must_return
    parts = world.state.parts
    assert mount.grant.time_us <= parts.find("/data/d/g").ctime_us <= parts.now_us <= (parts.calendar_ms + 1000) * 1000


def test_a_number_must_be_reserved_and_unused(world, mount):
    first = mount.change(Action.CREATE_FILE, "/data/d/g")
    assert (
        mount.write_back(first, mount.change(Action.CREATE_FILE, "/data/d/h", number=first.number)).rejected_from == 1
    )
    assert sizes(world) == {"f": 3, "g": 0}


def test_a_version_never_decreases(world, mount):
    mount.put("/data/d/f", b"newer", overwrite=True)
    assert mount.write_back(mount.change(Action.REPLACE_CONTENT, "/data/d/f")).rejected_from == 0
    assert sizes(world) == {"f": 5}


@pytest.mark.parametrize("fields", [{"expected": ()}, {"extent": NewExtent(-1, 0, 9)}, {"extent": NewExtent(0, 1, 4)}])
def test_a_malformed_batch_changes_nothing(world, mount, fields):
    changes = mount.change(Action.CREATE_FILE, "/data/d/g"), mount.change(Action.APPEND, "/data/d/f", **fields)
    assert (mount.write_back(*changes).code, sizes(world)) == ("invalid_argument", {"f": 3})


@pytest.mark.guarantee("Access keys are denied by default")
@pytest.mark.parametrize("path", ["/secret", "/data/../secret", "/data", "", "/\0t1", "/data/d/.snapshot/s/f"])
def test_a_key_cannot_leave_its_directory(world, path):
    secret = world.admin.put("/secret", b"x")
    mount = Delegate(world.key("k")).acquire("/data/d")
    revoke(mount)
    assert mount.write_back(mount.change(Action.REPLACE_CONTENT, path, seen=secret)).rejected_from == 0
    assert (world.admin.do(m.Stat, "/secret"), trash(world)) == (secret, [("/data/unnamed.rejected", 4)])


def test_a_key_cannot_plant_a_setuid_program(world):
    mount = Delegate(world.key("k", owner=(7, 8))).acquire("/data/d")
    new = NewAttributes(mode=0o4755)
    actions = Action.CREATE_FILE, Action.APPEND, Action.SET_ATTRIBUTES
    mount.write_back(*(mount.change(action, "/data/d/g", attributes=new) for action in actions))
    stored = world.state.parts.find("/data/d/g").attributes
    assert (stored.mode, stored.uid, stored.gid) == (0o100755, 7, 8)


def test_each_change_is_audited(world, monkeypatch):
    mount, lines = Delegate(world.key("k")).acquire("/data/d"), []
    monkeypatch.setattr(world.master.access_control._audit, "record", lambda *line: lines.append(type(line[3])))
    mount.write_back(mount.change(Action.CREATE_FILE, "/data/d/g"), mount.change(Action.DELETE, "/data/d/f"))
    assert lines == [m.CreateFile, m.Delete, m.WriteBack]


def test_a_restore_rejects_unsent_changes_and_counts_reserved_versions_as_lost(world):
    mount = Delegate(world.admin).acquire("/data/d")
    change = mount.change(Action.APPEND, "/data/d/f", seen=world.file)
    world.state.begin_new_incarnation()
    assert is_lost(world.state.parts, change.number)
    assert mount.write_back(change).rejected_from == 0
    assert (sizes(world), trash(world)) == ({"f": 3}, [("/data/d/f.rejected", 4)])


@pytest.mark.parametrize("obstacle", [(m.SetQuota, "/data/d", 5), (m.CreateSnapshot, "/data/d", "s")])
def test_a_quota_or_snapshot_prevents_delegations_above_it(world, obstacle):
    world.admin.do(*obstacle)
    mount = Delegate(world.admin)
    codes = [mount.code(m.AcquireDirectory, path, mount.id, True) for path in ("/", "/data", "/data/d")]
    assert codes == ["conflict", "conflict", "ok"]


def test_subtrees_do_not_overlap(world, mount):
    assert Delegate(world.admin, b"e" * 16).code(m.AcquireDirectory, "/data", b"e" * 16, True) == "conflict"
    assert mount.acquire("/data").grant.directories == ("/data",)

"""Every kind of write gets the quota that an open tail has reserved but not used.

For contention and failures, see tests/sim/test_quota_scenarios.py.
"""

from types import SimpleNamespace

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.client.core import core_of
from dfs.errors import NotEnoughServers, QuotaExceeded, TailOpen
from dfs.master.state.commands import RevokeDirectories
from dfs.mirror import pull
from dfs.net import messages as m
from dfs.net.messages import Action
from dfs.net.parts import NewAttributes, NewExtent, PackedFile
from dfs.net.security.caller import NODE, Caller
from dfs.paths import at_inode
from dfs.runtime.clock import Deadline
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.delegates import Delegate
from tests.support.in_process.keys import User, content

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Quotas are exact")]

SIZE = 1000  # of each write
DATA = bytes(SIZE)
RECORD = b"record"


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1) as running:
        yield running


@pytest.fixture
def admin(cluster):
    """A client with the cluster secret, which has made the files that the writes start from."""
    with DfsClient(ClusterAccess.from_config(cluster.config), timeout_s=30) as made:
        made.put_many({"/q/d/empty": b"", "/q/d/old": DATA, "/out/file": DATA}, parents=True)
        yield made


@pytest.fixture
def user(cluster):
    """Sends single requests, without the retries of a client."""
    return User(SimpleNamespace(run=cluster.run, trio=SimpleNamespace(masters={"m1": cluster.masters[0]})), NODE)


def parts_of(cluster):
    return cluster.masters[0].state.parts


def used(admin):
    return next(admin.quotas.effective("/q")).stored_size_used


def leave_room(cluster, admin, room):
    """Open a log, whose tail reserves a part of the `room` that its record leaves in the quota of /q."""
    admin.quotas.set("/q", stored_size=parts_of(cluster).find("/q").stored_size + len(RECORD) + room)
    admin.append_record("/q/log", RECORD)
    assert parts_of(cluster).tails.reserved("/q") > len(RECORD)


def commit_together(client):
    with client.transaction() as transaction:
        transaction.put(DATA, "/q/d/new")


def compose(client):
    core, source = core_of(client), client.stat("/out/file")
    ranges = (m.FileRange(source.path, source.version, 0, SIZE),)
    core.change(lambda call: m.ComposeFile(call, "/q/d/new", 0, ranges), m.StatReply)


def put_many(client):
    client.put_many({f"/q/d/new{number}": bytes(SIZE // 10) for number in range(10)})


WRITES = {
    "put": lambda client: client.put(DATA, "/q/d/new"),
    "overwrite": lambda client: client.put(DATA * 2, "/q/d/old", overwrite=True),
    "put_many": put_many,
    "transaction": commit_together,
    "compose": compose,
    "append": lambda client: client.append(DATA, "/q/d/old"),
    "write_at": lambda client: client.write_at("/q/d/empty", 0, DATA),
    "truncate": lambda client: client.truncate("/q/d/empty", SIZE),
    "record": lambda client: client.append_record("/q/d/new", DATA),
    "rename": lambda client: client.rename("/out/file", "/q/d/new"),
    "rename_directory": lambda client: client.rename("/out", "/q/d/new"),
    "link": lambda client: client.link("/out/file", "/q/d/new"),
    "copy": lambda client: client.copy("/out", "/q/d/new", recursive=True),
    "concat": lambda client: client.concat("/q/d/old", ["/out/file"]),
}


@both_credentials
@pytest.mark.parametrize("write", WRITES)
def test_a_write_gets_the_last_byte_of_a_quota_and_no_more(cluster, admin, write):
    with cluster.client() as client:
        leave_room(cluster, admin, SIZE)
        WRITES[write](client)
        with pytest.raises(QuotaExceeded):
            client.append_record("/q/log", b"!")
    assert admin.read_file("/q/log")[1] == RECORD
    assert used(admin) == 2 * SIZE + len(RECORD)


@pytest.mark.parametrize("write", sorted(WRITES.keys() - {"put_many"}))
def test_the_records_in_a_tail_count_against_a_write(cluster, admin, write):
    leave_room(cluster, admin, SIZE - 1)
    with pytest.raises(QuotaExceeded):
        WRITES[write](admin)


def test_setrep_gets_reserved_room(cluster, admin):
    leave_room(cluster, admin, SIZE)
    assert admin.set_replication("/q/d", 2, recursive=True) == 2


def test_an_undelete_gets_reserved_room(cluster, admin):
    admin.delete("/q/d/old")
    leave_room(cluster, admin, SIZE)
    assert admin.undelete("/q/d/old").size == SIZE


def test_a_restore_gets_reserved_room(cluster, admin, user):
    user.do(m.CreateSnapshot, "/q/d", "before")
    admin.delete("/q/d/old")
    leave_room(cluster, admin, SIZE)
    user.do(m.RestoreSnapshot, "/q/d", "before")
    assert admin.stat("/q/d/old").size == SIZE


def test_a_deleted_open_file_gets_reserved_room(cluster, admin, user):
    inode = admin.stat("/q/d/empty").inode
    admin.delete("/q/d/empty")
    leave_room(cluster, admin, SIZE)
    assert user.do(m.Truncate, at_inode(inode), SIZE).size == SIZE
    assert user.code(m.Truncate, at_inode(inode), SIZE + 1) == QuotaExceeded.code


def test_the_check_before_an_upload_ignores_reservations_and_seals_nothing(cluster, admin, user):
    leave_room(cluster, admin, SIZE)
    assert user.code(m.CheckPut, "/q/d/new", 0, SIZE) == "ok"
    assert user.code(m.CheckPut, "/q/d/new", 0, 2 * SIZE) == QuotaExceeded.code
    assert len(parts_of(cluster).tails) == 1


def commit_files(user, sizes):
    """Commit files of these sizes by path in one batch, and return the codes of its failures by index."""
    files = tuple(PackedFile(path, (NewExtent(0, 0, size),)) for path, size in sizes.items())
    reply = user.do(m.CommitFiles, content(bytes(max(sizes.values())))[0], files, 1, overwrite=True)
    return {failure.index: failure.code for failure in reply.failures}


def test_a_batch_fails_only_the_files_that_do_not_fit(cluster, admin, user):
    leave_room(cluster, admin, SIZE)
    sizes = {"/q/d/a": SIZE // 2, "/q/d/b": SIZE, "/q/d/old": 1, "/q/d/c": SIZE * 3 // 2 - 1}
    assert commit_files(user, sizes) == {1: QuotaExceeded.code}


def test_a_batch_seals_no_tail_for_a_file_that_cannot_fit(cluster, admin, user):
    leave_room(cluster, admin, SIZE)
    assert commit_files(user, {"/q/d/a": 2 * SIZE, "/q/d/b": 10}) == {0: QuotaExceeded.code}
    assert len(parts_of(cluster).tails) == 1


def test_a_batch_gets_reserved_room_for_another_name_of_a_file(cluster, admin, user):
    status = admin.link("/q/d/empty", "/out/link")
    leave_room(cluster, admin, SIZE)
    chunks, extents = content(DATA)
    assert not user.do(m.CommitFiles, chunks, (PackedFile("/out/link", extents, version=status.version),), 1).failures
    assert admin.stat("/q/d/empty").size == SIZE


def test_a_batch_gets_reserved_room_for_the_versions_that_it_keeps(cluster, admin, user):
    admin.versioning.set("/q/d", m.VersioningState.ENABLED)
    leave_room(cluster, admin, SIZE)
    assert commit_files(user, {"/q/d/old": SIZE}) == {}
    assert used(admin) == 2 * SIZE + len(RECORD)


def test_a_pull_gets_reserved_room(cluster, admin):
    leave_room(cluster, admin, SIZE)
    snapshot = admin.snapshots.create("/out", "one")
    with admin.as_key(admin.keys.create("k", "/out", "read,list")) as source:
        pull(source, "/out", admin, "/q/mirror")
    assert admin.read_file(f"/q/mirror/.snapshot/{snapshot.name}/file")[1] == DATA


def test_a_repeated_call_that_has_sealed_a_tail_is_applied_once(cluster, admin, user):
    leave_room(cluster, admin, SIZE)
    request = user.build(m.AppendExtents, "/q/d/empty", *content(DATA))
    first, second = (cluster.run(user.request(request)) for _ in range(2))
    assert first.status.size == second.status.size == admin.stat("/q/d/empty").size == SIZE


@pytest.mark.parametrize("is_behind_deletion", [False, True])
def test_the_late_changes_of_a_mount_get_reserved_room(cluster, admin, user, is_behind_deletion):
    """The check of the whole batch cannot resolve a path below a file that the batch replaces with a directory."""
    empty = admin.stat("/q/d/empty")
    mount = Delegate(user).acquire("/q/d")
    cluster.run(cluster.masters[0].leadership.propose_or_raise(RevokeDirectories(mount.id)))
    leave_room(cluster, admin, SIZE)
    path, changes = "/q/d/new", []
    if is_behind_deletion:
        path = "/q/d/empty/new"
        changes += [
            mount.change(Action.DELETE, empty.path, seen=empty),
            mount.change(Action.MAKE_DIRECTORY, empty.path),
        ]
    changes.append(
        created := mount.change(Action.CREATE_FILE, path, attributes=NewAttributes(mode=0o600, uid=1, gid=1))
    )
    seen = SimpleNamespace(inode=created.number, version=created.number, mode=0o100600, uid=1, gid=1)
    changes.append(mount.change(Action.APPEND, path, seen=seen, extent=NewExtent(0, 0, SIZE)))
    for _ in range(1 + is_behind_deletion):
        reply = mount.do(m.WriteBack, mount.id, 0, tuple(changes), content(DATA)[0], 1)
    assert (reply.count, reply.rejected_from, admin.stat(path).size) == (len(changes), None, SIZE)


def test_a_new_quota_limits_a_tail_that_is_already_open(admin):
    with pytest.raises(QuotaExceeded), admin.appender("/q/log") as appender:  # noqa: PT012
        appender.append(RECORD).result(60)
        admin.quotas.set("/q", stored_size=2 * SIZE)
        appender.append(DATA)
    assert admin.read_file("/q/log")[1] == RECORD


def test_an_undeleted_log_brings_no_reservation_into_a_quota(cluster, admin, user):
    inode = admin.stat("/q/d/empty").inode
    admin.delete("/q/d/empty")
    user.do(m.OpenTail, at_inode(inode))
    admin.quotas.set("/q", stored_size=2 * SIZE)
    admin.undelete("/q/d/empty")
    assert parts_of(cluster).tails.reserved("/q") <= SIZE


def test_a_key_gets_the_room_of_a_log_outside_its_directory(cluster, admin):
    leave_room(cluster, admin, SIZE)
    with admin.as_key(admin.keys.create("k", "/q/d", "read,list,write")) as client:
        assert client.put(DATA, "/q/d/new").size == SIZE


def test_a_refusal_at_the_deadline_does_not_name_the_directory_of_the_quota(cluster, admin, user, monkeypatch):
    leave_room(cluster, admin, SIZE)
    monkeypatch.setattr(Deadline, "has_passed", True)
    reply = user.send(m.Truncate, "/q/d/empty", SIZE)
    monkeypatch.undo()
    assert reply.code == TailOpen.code
    assert "/q" not in repr(reply)


def test_a_key_does_not_learn_which_log_cannot_be_sealed(cluster, admin, user):
    leave_room(cluster, admin, SIZE)
    key = admin.keys.create("k", "/q/d", "read,list,write")
    cluster.chunk_servers[0].stop()
    user.caller = Caller(key.key_id, key.generation, key.secret_number)
    reply = user.send(m.Truncate, "/q/d/empty", SIZE)
    assert reply.code == NotEnoughServers.code
    assert "another file that reserves the remaining quota" in reply.text
    assert "/q" not in repr(reply)

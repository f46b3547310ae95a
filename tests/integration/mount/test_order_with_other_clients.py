"""A change of a file with uncommitted writes is ordered among the changes of other clients, as on a local disk."""

import os
import stat
import struct
from itertools import count
from random import Random

import pytest

from dfs import errors
from dfs.client import ClusterAccess
from dfs.client.rpc.masters import Masters
from dfs.mount.device import STORED
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.file_io import KEEP_SIZE, PUNCH_HOLE
from dfs.mount.remote.fencing import current_change
from dfs.net import messages as m
from dfs.net.parts import NewAttributes
from dfs.rules import acl
from tests.support.mount.daemon import Killed, begin, copy
from tests.support.mount.machine import Machine, node_on, refuse
from tests.support.mount.requests import setattr_

pytestmark = pytest.mark.full

_names = (f"file-{number}" for number in count())
VALUES = {"mode": [0o600, 0o644, 0o666], "uid": [0, 11, 21], "gid": [0, 12, 22]}
FLAGS = {"mode": k.SET_MODE, "uid": k.SET_UID, "gid": k.SET_GID}
STARTS = ["new", "overwritten", "emptied", "appended"]


def written(machine, start):
    """Return the path, node and handle of a file. After any of `STARTS`, it has the uncommitted content b"data"."""
    name = next(_names)
    if start in ("new", "created"):
        node, handle = machine.create(name)
    else:
        node = machine.put(name, b"da")
        handle = machine.open(node, os.O_RDWR | os.O_APPEND * (start == "appended"))
    if start.endswith("emptied"):
        machine.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=0), node)
    if start == "appended":
        machine.ask(k.Write(handle, 2, memoryview(b"ta"), 0, os.O_APPEND))
    elif start in STARTS:
        machine.write(handle, b"data")
    return f"/{name}", node, handle


def change_here(machine, node, field, value):
    machine.ask(setattr_(FLAGS[field], **{field: value}), node)


def change_remotely(client, path, field, value):
    if field == "mode":
        client.chmod(path, value)
    else:
        client.chown(path, **{"uid": -1, "gid": -1, field: value})


def access_of(status):
    return {"mode": stat.S_IMODE(status.mode), "uid": status.uid, "gid": status.gid}


@pytest.mark.parametrize("start", [*STARTS, "created", "only emptied"])
def test_every_client_sees_the_last_mode_and_owner(counted, there, other, start):
    """Two mounts with uncommitted writes and the library take turns. Values repeat, so some calls change nothing."""
    for seed in range(12):
        rng = Random(f"{start} {seed}")
        path, node, handle = written(counted, start)
        far = node_on(there, path)
        files = {counted: (node, handle), there: (far, there.open(far))}
        expected, fields = access_of(other.stat(path)), rng.sample(list(VALUES), rng.choice([1, 1, 3]))
        for step in range(8):
            who, field = rng.choice([counted, counted, there, other]), rng.choice(fields)
            if (roll := rng.random()) < 0.1:
                counted.poll_feed()
            elif roll < 0.35 and who is other:
                other.write_at(path, 0, b"d")
            elif roll < 0.35:
                who.write(files[who][1], b"d")
            else:
                expected[field] = value = rng.choice(VALUES[field])
                if who is other:
                    change_remotely(other, path, field, value)
                else:
                    change_here(who, files[who][0], field, value)
            assert access_of(other.stat(path)) == expected, (seed, step)
        for machine in rng.sample(list(files), 2):
            machine.close(files[machine][1])
        status, data = other.read_file(path)
        assert access_of(status) == expected, seed
        assert data.startswith(b"data") or start not in STARTS, seed


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize(("field", "value"), [("mode", 0o600), ("mode", 0o666), ("uid", 11)])
def test_a_client_that_sees_the_mode_or_owner_sees_the_earlier_writes(counted, other, start, field, value):
    path, node, handle = written(counted, start)
    change_here(counted, node, field, value)
    status, data = other.read_file(path)
    assert (access_of(status)[field], data) == (value, b"data")
    counted.close(handle)


@pytest.mark.parametrize(("mode", "shown"), [(0o600, b"da"), (0o770, b"da"), (0o644, b""), (0o641, b""), (0o4640, b"")])
def test_only_a_mode_that_exposes_the_old_content_commits_a_bare_truncation(counted, other, mode, shown):
    path, node, handle = written(counted, "only emptied")
    change_here(counted, node, "mode", 0o640)
    change_here(counted, node, "mode", mode)
    status, data = other.read_file(path)
    assert (stat.S_IMODE(status.mode), data) == (mode, shown)
    counted.close(handle)


@pytest.mark.parametrize("start", [*STARTS, "created"])
@pytest.mark.parametrize("uid", [0, 21])
def test_chown_clears_the_set_id_bits_that_another_client_has_set(counted, other, start, uid):
    path, node, handle = written(counted, start)
    other.chmod(path, 0o6755)
    change_here(counted, node, "uid", uid)
    assert access_of(other.stat(path)) == {"mode": 0o755, "uid": uid, "gid": 0}
    counted.close(handle)


@pytest.mark.parametrize("start", STARTS)
def test_chown_does_not_bring_back_a_cached_mode(counted, other, start):
    path, node, handle = written(counted, start)
    change_here(counted, node, "mode", 0o4755)
    counted.write(handle, b"d")
    other.chmod(path, 0o600)
    change_here(counted, node, "uid", 11)
    counted.close(handle)
    assert access_of(other.stat(path)) == {"mode": 0o600, "uid": 11, "gid": 0}


@pytest.mark.parametrize("start", STARTS)
def test_set_id_bits_follow_the_same_clients_chown(counted, other, start):
    path, node, handle = written(counted, start)
    change_here(counted, node, "uid", 11)
    change_here(counted, node, "mode", 0o4755)
    counted.close(handle)
    assert access_of(other.stat(path)) == {"mode": 0o4755, "uid": 11, "gid": 0}


@pytest.mark.parametrize("start", STARTS)
def test_a_minimal_acl_replaces_the_one_that_another_client_has_set(counted, other, start):
    def packed(*entries):
        return acl.VERSION + b"".join(struct.pack("<HHi", *entry) for entry in entries)

    path, node, handle = written(counted, start)
    other.setxattr(path, acl.ACCESS, packed((1, 6, -1), (2, 6, 21), (4, 4, -1), (16, 6, -1), (32, 0, -1)))
    counted.ask(k.SetXattr(acl.ACCESS, packed((1, 6, -1), (4, 4, -1), (32, 0, -1)), 0), node)
    counted.close(handle)
    assert (stat.S_IMODE(other.stat(path).mode), other.stat(path).xattrs) == (0o640, ())


@pytest.mark.parametrize("start", ["new", "overwritten", "emptied"])
@pytest.mark.parametrize("mode", [0o600, 0o644])
@pytest.mark.parametrize("is_remote", [False, True])
def test_a_chmod_of_unknown_outcome_does_not_undo_the_next_one(cluster, other, monkeypatch, start, mode, is_remote):
    def lose(masters, message, *arguments, **options):
        if is_cut_off and getattr(getattr(message, "attributes", None), "mode", None) == 0o666:
            raise errors.DeadlineExceeded("no reply", may_have_happened="yes")
        return call(masters, message, *arguments, **options)

    call, is_cut_off = Masters.call_reporting_resends, True
    monkeypatch.setattr(Masters, "call_reporting_resends", lose)
    server = begin(cluster)
    node, handle = server.create(name := next(_names))
    if start != "new":
        server.write(handle, b"older")
        server.ask(k.Flush(handle))
    if start == "emptied":
        server.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=0), node)
    server.write(handle, b"data", 0)
    server.ask(setattr_(k.SET_MTIME, mtime_s=7), node)
    with pytest.raises(errors.DeadlineExceeded):
        change_here(server, node, "mode", 0o666)
    is_cut_off = False
    if is_remote:
        other.chmod(f"/{name}", mode)
    else:
        change_here(server, node, "mode", mode)
    server.ask(k.Flush(handle))
    status, data = other.read_file(f"/{name}")
    assert (stat.S_IMODE(status.mode), data[:4]) == (mode, b"data")
    server.end()


@pytest.mark.parametrize("start", STARTS)
def test_a_key_with_an_owner_gets_an_error_for_giving_a_file_away(cluster, other, monkeypatch, start):
    other.make_directory(directory := f"/{next(_names)}")
    key = other.keys.create(directory[1:], directory, "read,list,append,write", owner=(7, 8))
    access = ClusterAccess(other.access.cluster, other.access.masters, key=other.keys.key_file(key).key)
    monkeypatch.setattr(cluster, "access", lambda: access)
    machine = Machine(cluster, path=directory)
    path, node, handle = written(machine, start)
    with pytest.raises(errors.AccessDenied):
        change_here(machine, node, "uid", 11)
    machine.close(handle)
    machine.end()
    status, data = other.read_file(directory + path)
    assert (status.uid, data) == (7, b"data")


def test_a_successor_finishes_an_inherited_commit_before_a_chmod(cluster, monkeypatch):
    def die_before_sending(masters, message, *arguments, **options):
        if isinstance(message, m.CommitFile) and not first.left:
            first.left = copy(first.handover.records)
            raise Killed
        return call(masters, message, *arguments, **options)

    call = Masters.call_reporting_resends
    monkeypatch.setattr(Masters, "call_reporting_resends", die_before_sending)
    first = begin(cluster)
    node, handle = first.create("inherited")
    first.write(handle, b"data")
    with pytest.raises(Killed):
        change_here(first, node, "mode", 0o666)
    second = first.successor()
    change_here(second, node, "mode", 0o600)
    second.ask(k.Flush(handle))
    assert stat.S_IMODE(second.client.lookup("/inherited").mode) == 0o600
    second.end()


@pytest.mark.parametrize("start", ["overwritten", "emptied"])
def test_replaced_bytes_are_not_exposed_while_the_commit_is_refused(counted, other, monkeypatch, start):
    path, node, handle = written(counted, start)
    with monkeypatch.context() as patch:
        patch.setattr(counted.committer, "apply", refuse)
        change_here(counted, node, "mode", 0o600)
        assert stat.S_IMODE(other.stat(path).mode) == 0o600
        for field, value in [("mode", 0o640), ("uid", 11), ("gid", 12)]:
            with pytest.raises(errors.QuotaExceeded):
                change_here(counted, node, field, value)
    counted.close(handle)
    status, data = other.read_file(path)
    assert (access_of(status), data) == ({"mode": 0o600, "uid": 0, "gid": 0}, b"data")


def test_a_new_file_gets_its_owner_and_mode_while_the_commit_is_refused(counted, other, monkeypatch):
    path, node, handle = written(counted, "new")
    with monkeypatch.context() as patch:
        patch.setattr(counted.committer, "apply", refuse)
        change_here(counted, node, "uid", 11)
        change_here(counted, node, "mode", 0o4755)
        with pytest.raises(errors.QuotaExceeded):
            counted.ask(k.Flush(handle))
    counted.close(handle)
    status, data = other.read_file(path)
    assert (access_of(status), data) == ({"mode": 0o4755, "uid": 11, "gid": 0}, b"data")


def test_set_id_bits_are_refused_after_a_failed_chown(counted, other, monkeypatch):
    """GNU tar sets the mode anyway, which would make the program run as root."""
    path, node, handle = written(counted, "emptied")
    with monkeypatch.context() as patch:
        patch.setattr(counted.committer, "apply", refuse)
        with pytest.raises(errors.QuotaExceeded):
            change_here(counted, node, "uid", 11)
    change_here(counted, node, "gid", 0)
    with pytest.raises(PermissionError):
        change_here(counted, node, "mode", 0o4755)
    assert access_of(other.stat(path)) == {"mode": 0o644, "uid": 0, "gid": 0}
    change_here(counted, node, "uid", 11)
    change_here(counted, node, "mode", 0o4755)
    counted.close(handle)
    assert access_of(other.stat(path)) == {"mode": 0o4755, "uid": 11, "gid": 0}


@pytest.mark.parametrize("is_restarted", [False, True])
def test_data_whose_chown_has_failed_is_not_stored_under_the_old_set_id_bits(cluster, other, monkeypatch, is_restarted):
    server = begin(cluster)
    node, handle = server.create(name := next(_names))
    server.write(handle, b"old")
    change_here(server, node, "mode", 0o6755)
    server.write(handle, b"new")
    with monkeypatch.context() as patch:
        patch.setattr(server.committer, "apply", refuse)
        with pytest.raises(errors.QuotaExceeded):
            change_here(server, node, "uid", 11)
    server = server.successor() if is_restarted else server
    server.ask(k.Flush(handle))
    server.end()
    status, data = other.read_file(f"/{name}")
    assert (stat.S_IMODE(status.mode), data) == (0o755, b"new")


def test_another_clients_replaced_bytes_are_not_exposed_while_the_commit_is_refused(counted, other, monkeypatch):
    path, node, handle = written(counted, "created")
    change_here(counted, node, "mode", 0o600)
    other.append(b"secret", path)
    counted.write(handle, b"public")
    with monkeypatch.context() as patch:
        patch.setattr(counted.committer, "apply", refuse)
        with pytest.raises(errors.QuotaExceeded):
            change_here(counted, node, "mode", 0o644)
    counted.close(handle)


def test_an_unprivileged_write_does_not_bring_back_a_cached_mode(counted, other):
    path, node, handle = written(counted, "new")
    change_here(counted, node, "mode", 0o4777)
    other.chmod(path, 0o600)
    counted.ask(k.Write(handle, 0, memoryview(b"d"), k.WRITE_KILL_SUIDGID, 0))
    counted.close(handle)
    assert stat.S_IMODE(other.stat(path).mode) == 0o600


def test_a_mode_that_overtakes_a_truncation_is_shown(counted, other):
    path, node, handle = written(counted, "only emptied")
    before = other.append(b"more", path)
    change_here(counted, node, "mode", 0o600)
    content = counted.filesystem._files.by_handle(handle).content
    content.update(before)  # a late reply
    assert stat.S_IMODE(content.dirty_status().mode) == 0o600
    counted.close(handle)


@pytest.mark.parametrize(("field", "value", "mode"), [("uid", 11, 0o600), ("mode", 0o400, 0o400)])
def test_a_change_follows_the_mode_that_an_earlier_release_has_queued(counted, other, field, value, mode):
    path, node, handle = written(counted, "only emptied")
    other.chmod(path, 0o4755)
    layers = counted.filesystem._files.by_handle(handle).content.layers
    with layers.lock:
        layers.queue(NewAttributes(mode=0o600))
    change_here(counted, node, field, value)
    counted.close(handle)
    assert stat.S_IMODE(other.stat(path).mode) == mode


@pytest.mark.parametrize("start", [*STARTS, "only emptied"])
def test_an_unprivileged_write_clears_the_set_id_bits_that_the_feed_has_reported(counted, other, start):
    path, _, handle = written(counted, start)
    other.append(b"more", path)
    other.chmod(path, 0o4755)
    counted.poll_feed()
    counted.calls.clear()
    counted.ask(k.Write(handle, 0, memoryview(b"d"), k.WRITE_KILL_SUIDGID, os.O_APPEND))
    assert not counted.calls, "a write must not wait for the masters"
    counted.close(handle)
    assert stat.S_IMODE(other.stat(path).mode) == 0o755


@pytest.mark.parametrize("step", ["set-id check", "quota check", "commit"])
def test_a_late_commit_yields_to_the_next_lock_holder_whichever_step_has_failed(counted, other, monkeypatch, step):
    handle = counted.open(counted.put(name := next(_names), bytes(8)))
    if step == "set-id check":
        other.chmod(f"/{name}", 0o666)
        counted.poll_feed()
    counted.ask(k.Write(handle, 0, memoryview(b"old"), k.WRITE_KILL_SUIDGID, 0))
    with monkeypatch.context() as patch:
        patch.setattr(counted.client, "lookup", refuse)
        patch.setattr(counted.committer, "apply", refuse)
        patch.setattr(counted.committer, "check_room", refuse)
        if step == "quota check":  # it follows a refusal, here from before the lock
            with pytest.raises(errors.QuotaExceeded):
                counted.ask(k.Fsync(handle))
        patch.setattr(counted.client.delegations, "fence", lambda: b"token")
        counted.ask(k.Release(handle))
    other.write_at(f"/{name}", 0, b"next")
    counted.ask(k.GetXattr(STORED, 128))
    assert other.read_file(f"/{name}")[1].startswith(b"next")


def test_a_lock_holders_chmod_is_fenced_although_another_process_has_written_the_file(counted, other, monkeypatch):
    path, node, handle = written(counted, "new")
    counted.filesystem._files.by_handle(handle).content.writers._ids = {111}
    with monkeypatch.context() as patch:
        patch.setattr("dfs.mount.filesystem.session_of", lambda _: 222)
        patch.setattr(counted.client.delegations, "fence", lambda: bytes(16) * is_by(222))
        with pytest.raises(errors.Fenced):
            change_here(counted, node, "mode", 0o666)
    counted.close(handle)
    assert stat.S_IMODE(other.stat(path).mode) == 0o644


def is_by(session):
    return (change := current_change.get()) is not None and session in change.sessions


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("how", ["ftruncate", "truncate", "punch"])
def test_truncation_and_punching_remove_what_another_client_has_added(counted, other, start, how):
    path, node, handle = written(counted, start)
    other.write_at(path, 10, b"X" * 10)
    if how == "punch":
        counted.ask(k.Allocate(handle, 6, 100, PUNCH_HOLE | KEEP_SIZE), node)
    else:
        counted.ask(setattr_(k.SET_SIZE | k.SET_HANDLE * (how == "ftruncate"), handle=handle, size=6), node)
    counted.close(handle)
    data = other.read_file(path)[1]
    assert data.startswith(b"da")
    assert not any(data[6:])
    assert how == "punch" or len(data) == 6


@pytest.mark.parametrize("start", ["new", "overwritten", "emptied"])
@pytest.mark.parametrize("size", [12, 100_000])
def test_another_mounts_extension_is_not_taken_for_an_append(here, there, other, start, size):
    path, _, handle = written(here, start)
    there.ask(setattr_(k.SET_SIZE, size=size), node_on(there, path))
    here.close(handle)
    assert other.read_file(path)[1] == b"data".ljust(size, b"\0")

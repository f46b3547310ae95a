"""A change of a file with uncommitted writes is ordered among the changes of other clients, as on a local disk."""

import os
import stat
import time
from itertools import count, product

import pytest

from dfs import errors
from dfs.client.rpc.masters import Masters
from dfs.feature_level import LEVEL_WRITE_BACK
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.file_io import KEEP_SIZE, PUNCH_HOLE
from dfs.net import messages as m
from dfs.testing.cluster import wait_until
from tests.support.in_process.commands import cluster_at_level
from tests.support.mount.daemon import Killed, begin, copy
from tests.support.mount.machine import Machine
from tests.support.mount.requests import setattr_

_names = (f"file-{number}" for number in count())
OWN = {"mode": 0o640, "uid": 11, "gid": 12}
REMOTE = {"mode": 0o600, "uid": 21, "gid": 22}
FLAGS = {"mode": k.SET_MODE, "uid": k.SET_UID, "gid": k.SET_GID}
STARTS = ["new", "overwritten", "emptied", "appended"]


def written(machine, start):
    """Return the path, the node and a handle of a file whose content is b"data", which is not committed."""
    name = next(_names)
    if start == "new":
        node, handle = machine.create(name)
    else:
        node = machine.put(name, b"da")
        handle = machine.open(node, os.O_RDWR | os.O_APPEND * (start == "appended"))
    if start == "emptied":
        machine.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=0), node)
    if start == "appended":
        machine.ask(k.Write(handle, 2, memoryview(b"ta"), 0, os.O_APPEND))
    else:
        machine.write(handle, b"data")
    return f"/{name}", node, handle


def change_here(machine, node, field, value):
    machine.ask(setattr_(FLAGS[field], **{field: value}), node)


def wait_for_next_millisecond(client):
    def is_later():
        client.utime("/")
        return client.stat("/").ctime_us > before_us

    before_us = time.time_ns() // 1000
    wait_until(is_later, 30, "the clock of the masters advances")


def change_remotely(client, path, field, value):
    """Make a change whose time differs from those before and after it, although the masters count milliseconds."""
    wait_for_next_millisecond(client)
    if field == "mode":
        client.chmod(path, value)
    else:
        client.chown(path, **{"uid": -1, "gid": -1, field: value})
    wait_until(lambda: time.time_ns() // 1000 > client.stat(path).ctime_us, 30, "the local clock advances")


def access_of(status):
    return {"mode": stat.S_IMODE(status.mode), "uid": status.uid, "gid": status.gid}


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("is_noticed", [False, True])
def test_the_later_mode_or_owner_wins(counted, other, start, is_noticed):
    for own, remote, order in product(OWN, REMOTE, ["own remote", "remote own", "own remote own"]):
        path, node, handle = written(counted, start)
        expected = access_of(other.stat(path))
        for who in order.split():
            if who == "own":
                expected[own] = OWN[own]
                change_here(counted, node, own, OWN[own])
            else:
                expected[remote] = REMOTE[remote]
                change_remotely(other, path, remote, REMOTE[remote])
                if is_noticed:
                    counted.poll_feed()
        counted.close(handle)
        status, data = other.read_file(path)
        assert (access_of(status), data) == (expected, b"data"), (own, remote, order)


def test_a_redundant_chown_does_not_undo_a_later_one(counted, other):
    node, handle = counted.create("journal")
    change_here(counted, node, "uid", 0)
    change_remotely(other, "/journal", "uid", 21)
    counted.close(handle)
    assert other.stat("/journal").uid == 21


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize(("own", "remote"), [("mode", "uid"), ("uid", "mode")])
def test_set_id_bits_never_pass_to_an_owner_that_another_client_has_set(counted, other, start, own, remote):
    values = {"mode": 0o6755, "uid": 21}
    path, node, handle = written(counted, start)
    change_here(counted, node, own, values[own])
    change_remotely(other, path, remote, values[remote])
    counted.close(handle)
    assert access_of(other.stat(path)) == {"mode": 0o755, "uid": 21, "gid": 0}


@pytest.mark.parametrize("start", STARTS)
def test_set_id_bits_follow_the_same_clients_chown(counted, other, start):
    path, node, handle = written(counted, start)
    change_here(counted, node, "uid", 11)
    change_here(counted, node, "mode", 0o4755)
    counted.close(handle)
    assert access_of(other.stat(path)) == {"mode": 0o4755, "uid": 11, "gid": 0}


def test_a_commit_of_unknown_outcome_is_not_taken_for_another_clients_change(counted, other, monkeypatch):
    def delayed(*arguments, **options):
        late.append(lambda: send(*arguments, **options))
        raise errors.DeadlineExceeded("no reply", may_have_happened="yes")

    path, node, handle = written(counted, "appended")
    change_here(counted, node, "mode", 0o666)
    late, send = [], counted.client.set_attributes
    with monkeypatch.context() as patch:
        patch.setattr(counted.client, "set_attributes", delayed)
        with pytest.raises((OSError, errors.DfsError)):
            counted.ask(k.Fsync(handle))
    change_here(counted, node, "mode", 0o600)
    late[-1]()
    counted.close(handle)
    assert stat.S_IMODE(other.stat(path).mode) == 0o600


def test_a_successor_does_not_take_an_inherited_commit_for_another_clients_change(cluster, monkeypatch):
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
    change_here(first, node, "mode", 0o666)
    with pytest.raises(Killed):
        first.ask(k.Flush(handle))
    second = first.successor()
    change_here(second, node, "mode", 0o600)
    second.ask(k.Flush(handle))
    assert stat.S_IMODE(second.client.lookup("/inherited").mode) == 0o600
    second.end()


@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("then", ["rename", "setxattr"])
def test_a_later_ctime_from_this_mount_does_not_make_an_earlier_remote_mode_win(counted, other, start, then):
    path, node, handle = written(counted, start)
    change_remotely(other, path, "mode", 0o666)
    change_here(counted, node, "mode", 0o600)
    wait_for_next_millisecond(other)
    if then == "rename":
        counted.ask(k.Rename(path[1:], k.ROOT, f"{path[1:]}-renamed", 0))
        path += "-renamed"
    else:
        counted.ask(k.SetXattr("user.a", b"b", 0), node)
    counted.close(handle)
    assert stat.S_IMODE(other.stat(path).mode) == 0o600


def test_mode_and_owner_can_be_changed_while_the_commit_is_refused(counted, other, monkeypatch):
    def refuse(*_arguments):
        raise errors.QuotaExceeded("the quota is full")

    path, node, handle = written(counted, "new")
    with monkeypatch.context() as patch:
        patch.setattr(counted.client.committer, "apply", refuse)
        for field, value in OWN.items():
            change_here(counted, node, field, value)
            with pytest.raises(errors.QuotaExceeded):
                counted.ask(k.Fsync(handle))
    counted.close(handle)
    assert access_of(other.stat(path)) == OWN


def test_masters_apply_a_queued_mode_as_earlier_releases_do_until_the_upgrade_is_finished(tmp_path):
    with cluster_at_level(tmp_path, LEVEL_WRITE_BACK) as cluster, cluster.client() as other:
        here = Machine(cluster)
        path, node, handle = written(here, "new")
        change_here(here, node, "mode", 0o640)
        change_remotely(other, path, "mode", 0o600)
        here.close(handle)
        here.end()
        assert stat.S_IMODE(other.stat(path).mode) == 0o640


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
    there.ask(setattr_(k.SET_SIZE, size=size), there.look(path[1:]))
    here.close(handle)
    assert other.read_file(path)[1] == b"data".ljust(size, b"\0")

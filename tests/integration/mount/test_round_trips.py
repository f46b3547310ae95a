"""The requests that common operations on a mount send to the masters."""

import os
import random
import struct
from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest

from dfs import errors
from dfs.client.rpc.masters import Masters
from dfs.mount.data import ordered_attributes, resizing
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.file_io import KEEP_SIZE, PUNCH_HOLE
from dfs.net import messages as m
from dfs.net.parts import KEPT_EXTENTS_MAX, KEPT_NUMBER, NewAttributes, NewExtent
from dfs.rules import acl
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.counting import CountedMachine
from tests.support.mount.machine import Machine
from tests.support.mount.requests import acl_of, setattr_, stat

pytestmark = pytest.mark.long

GAP = 70_000  # too large for ranges to be merged
SET = {"SetAttributes": 1}
VALIDITY_SIZE = 16  # bytes of a GETATTR reply that precede the attributes
SIZE_MODE_OWNER = struct.Struct("=8xQ44xI4xII12x")  # of the attributes that end a reply
CTIME = struct.Struct("=40xq8xI28x")


@pytest.fixture
def here(
    cluster: MemoryCluster, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[CountedMachine]:
    machine = CountedMachine(cluster, monkeypatch, **getattr(request, "param", {}))
    yield machine
    machine.end()


@pytest.mark.parametrize(("count", "commands"), [(1, 1), (2, 1), (64, 1), (65, 2), (130, 3)])
def test_one_command_commits_up_to_64_ranges(here: CountedMachine, count: int, commands: int) -> None:
    name, rng = f"ranges-{count}", random.Random(count)
    here.client.put(rng.randbytes(GAP + 100), f"/{name}")
    here.client.truncate(f"/{name}", count * GAP + 100)
    expected = bytearray(here.client.read_file(f"/{name}")[1])
    handle = here.open(here.look(name))
    for _ in range(2):  # the second time, the kept ranges consist of earlier writes
        here.calls.clear()
        shift = rng.randrange(100)
        for offset in range(shift, count * GAP, GAP):
            expected[offset : offset + 7] = data = rng.randbytes(7)
            here.write(handle, data, offset)
        here.ask(k.Fsync(handle))
        assert here.calls == {"WriteRange": commands}
    here.close(handle)
    assert here.client.read_file(f"/{name}")[1] == expected


def test_unlink_updates_the_cached_times_of_the_directory(here: CountedMachine) -> None:
    """Linux 6 requests the attributes of the directory before each unlink, to check the permissions."""
    here.put("unlinked", b"data")
    before = here.ask(k.GetAttributes(0, 0))
    here.calls.clear()
    here.ask(k.Unlink("unlinked"))
    cached = here.ask(k.GetAttributes(0, 0))
    assert here.calls == {"Delete": 1}
    here.filesystem._nodes.changed_remotely(here.filesystem._nodes.root.inode)
    stored = here.ask(k.GetAttributes(0, 0))
    assert here.calls == {"Delete": 1, "Stat": 1}
    assert before[VALIDITY_SIZE:] != cached[VALIDITY_SIZE:] == stored[VALIDITY_SIZE:]


def test_kept_ranges_preserve_a_concurrent_write_and_truncation(cluster: MemoryCluster, here: CountedMachine) -> None:
    handle = here.open(here.put("concurrent", b"." * 12))
    here.write(handle, b"a", 1)
    here.write(handle, b"b", 10)
    with cluster.client() as other:
        other.write_at("/concurrent", 3, b"X")
        other.truncate("/concurrent", 6)
    here.close(handle)
    assert here.client.read_file("/concurrent")[1] == b".a.X..\0\0\0\0b"


def test_the_masters_refuse_invalid_kept_ranges(here: CountedMachine) -> None:
    here.put("invalid", b"data")

    def write(*extents: NewExtent) -> None:
        here.client._change(lambda call: m.WriteRange(call, "/invalid", 0, (), extents), m.StatReply)

    with pytest.raises(errors.LimitExceeded):
        write(*[NewExtent(KEPT_NUMBER, 0, 1)] * (KEPT_EXTENTS_MAX + 1))
    for extent in NewExtent(KEPT_NUMBER, 0, -1), NewExtent(KEPT_NUMBER, 0, 0), NewExtent(KEPT_NUMBER, 1, 1):
        with pytest.raises(errors.InvalidArgument):
            write(extent)
    assert here.client.read_file("/invalid")[1] == b"data"


def test_a_commit_uses_chunk_servers_when_the_masters_refuse_inline_data(
    here: CountedMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = Masters.call_reporting_resends

    def refusing(masters: Masters, message: m.Message, *arguments: Any, **options: Any) -> tuple[m.Message, bool]:
        if any(chunk.content for chunk in getattr(message, "chunks", ())):
            return m.ErrorReply.of(errors.LimitExceeded("no room for inline chunks", inline="full")), False
        return call(masters, message, *arguments, **options)

    monkeypatch.setattr(Masters, "call_reporting_resends", refusing)
    monkeypatch.setattr(type(here.client._upload._reserve), "inline_size_max", lambda *_: 4096)
    handle = here.open(here.put("refused", b"small"))
    here.write(handle, b"S")
    here.close(handle)
    assert here.client.read_file("/refused")[1] == b"Small"


@pytest.mark.parametrize(
    ("change", "stored", "sent"),
    [
        pytest.param(setattr_(k.SET_UID, uid=0), (0, 0o644), {"Stat": 1}, id="same-owner"),
        pytest.param(setattr_(k.SET_MODE, mode=0o644), (0, 0o644), {"Stat": 1}, id="same-mode"),
        pytest.param(setattr_(k.SET_MODE, mode=0o755), (0, 0o755), SET, id="more-permissions"),
        pytest.param(setattr_(k.SET_MTIME, mtime_s=1), (0, 0o644), SET, id="time"),
        pytest.param(setattr_(k.SET_UID, uid=7), (7, 0o644), SET, id="another-owner"),
        pytest.param(setattr_(k.SET_MODE, mode=0o740), (0, 0o740), SET, id="fewer-permissions"),
        pytest.param(setattr_(k.SET_MODE, mode=0o4644), (0, 0o4644), SET, id="setuid"),
    ],
)
def test_attributes_of_a_new_file_travel_with_its_data_if_they_change_nothing(here, request, change, stored, sent):
    node, handle = here.create(name := request.node.callspec.id)
    here.calls.clear()
    here.ask(change, node)
    assert here.calls == sent
    here.write(handle, b"data")
    here.close(handle)
    assert here.calls == {**sent, "CommitFile": 1}
    status = here.client.stat(f"/{name}")
    assert (status.uid, status.mode & 0o7777) == stored


@pytest.mark.parametrize(("uid", "extra"), [(None, {}), (0, {"Stat": 1}), (7, SET)])
def test_the_attributes_that_tar_sets_travel_with_the_data(here, uid, extra):
    node, handle = here.create(name := f"extracted-{uid}")
    here.calls.clear()
    here.write(handle, b"data")
    here.ask(setattr_(k.SET_MTIME, mtime_s=7), node)
    if uid is not None:
        here.ask(setattr_(k.SET_UID, uid=uid), node)
    here.ask(setattr_(k.SET_MODE, mode=0o755), node)
    here.close(handle)
    assert here.calls == {**extra, "CommitFile": 1}
    status = here.client.stat(f"/{name}")
    assert (status.uid, status.mode & 0o7777, status.mtime_us) == (uid or 0, 0o755, 7_000_000)


@pytest.mark.parametrize("steps", [*product(["same", "local", "remote", "unnoticed"], repeat=2)], ids="-".join)
def test_each_chmod_of_a_new_file_takes_effect_at_once_and_in_order(here, cluster, steps):
    node, handle = here.create(order := "-".join(steps))
    with cluster.client() as other:
        for step in steps:
            mode = {"same": 0o644, "local": 0o600, "remote": 0o640, "unnoticed": 0o666}[step]
            if step in ("remote", "unnoticed"):
                other.chmod(f"/{order}", mode)
                if step == "remote":
                    here.poll_feed()
            else:
                here.ask(setattr_(k.SET_MODE, mode=mode), node)
            assert other.stat(f"/{order}").mode & 0o777 == mode
        here.write(handle, b"data")
        here.close(handle)
        assert other.stat(f"/{order}").mode & 0o777 == mode


def test_a_mode_is_sent_after_a_change_that_may_still_be_applied(here, monkeypatch):
    def time_out(*_arguments):
        raise errors.DeadlineExceeded("no reply", may_have_happened="yes")

    node, handle = here.create("uncertain")
    with monkeypatch.context() as patch:
        patch.setattr(ordered_attributes, "send_attributes", time_out)
        with pytest.raises(errors.DeadlineExceeded):
            here.ask(setattr_(k.SET_MODE, mode=0o666), node)
    here.calls.clear()
    here.ask(setattr_(k.SET_MODE, mode=0o644), node)
    assert here.calls == SET
    here.close(handle)


def test_a_deferred_ctime_does_not_hide_that_of_a_remote_write(here, cluster):
    node, handle = here.create("written")
    here.ask(setattr_(k.SET_MODE, mode=0o644), node)
    with cluster.client() as other:
        other.write_at("/written", 0, b"remote")
        here.ask(k.Fsync(handle))
        status = other.stat("/written")
    assert here.filesystem._contents[here.filesystem._nodes[node]].shown_ctime_us(status) == status.ctime_us
    here.close(handle)


@pytest.mark.parametrize("end", [k.Flush, k.Fsync])
def test_a_change_of_nothing_updates_the_ctime_once(here, end):
    node, handle = here.create(name := end.__name__)
    created_us, before = here.client.stat(f"/{name}").ctime_us, here.ask(k.GetAttributes(0, 0), node)
    shown = here.ask(setattr_(k.SET_MODE, mode=0o644), node)[VALIDITY_SIZE:]
    assert shown != before[VALIDITY_SIZE:]
    reader = here.open(node, os.O_RDONLY)
    here.ask(end(handle))
    assert here.client.stat(f"/{name}").ctime_us > created_us
    assert here.ask(k.GetAttributes(0, 0), node)[VALIDITY_SIZE:] == shown
    here.close(handle)
    here.close(reader)


def test_a_mode_is_sent_if_the_file_is_closed_while_it_is_confirmed(here, monkeypatch):
    def racing(path):
        monkeypatch.setattr(here.client, "lookup", lookup)
        status = lookup(path)
        here.close(handle)
        return status

    (node, handle), lookup = here.create("closed"), here.client.lookup
    created_us = here.client.stat("/closed").ctime_us
    monkeypatch.setattr(here.client, "lookup", racing)
    here.ask(setattr_(k.SET_MODE, mode=0o644), node)
    assert here.client.stat("/closed").ctime_us > created_us


def test_a_deleted_file_with_a_new_ctime_closes(here, other):
    node, handle = here.create("deleted")
    here.ask(setattr_(k.SET_MODE, mode=0o644), node)
    other.delete("/deleted", skip_trash=True)
    here.close(handle)
    assert not other.exists("/deleted")


REMOTE_CHANGES = {
    "write": lambda client, path: client.write_at(path, 0, b"x" * 100),
    "append": lambda client, path: client.append(b"12345", path),
    "setuid": lambda client, path: client.chmod(path, 0o4755),
    "acl": lambda client, path: client.set_attributes(
        path, NewAttributes(xattrs=((acl.ACCESS, acl_of(0o644, is_extended=True)),))
    ),
}
NEXT_REQUESTS = {
    "stat": lambda *_: k.GetAttributes(0, 0),
    "lookup": lambda name, _: k.Lookup(name),
    "read": lambda _, handle: k.Read(handle, 0, 200),
    "seek": lambda _, handle: k.Seek(handle, 0, os.SEEK_DATA),
    "write": lambda _, handle: k.Write(handle, 2, memoryview(b"y"), 0, 0),
    "truncate": lambda _, handle: setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=3),
    "punch": lambda _, handle: k.Allocate(handle, 0, 3, PUNCH_HOLE | KEEP_SIZE),
    "chown": lambda *_: setattr_(k.SET_UID | k.SET_KILL_SUIDGID, uid=7),
    "acl": lambda *_: k.SetXattr(acl.ACCESS, acl_of(0o640), 0),
}


def reply_without_times(machine, body, node):
    try:
        reply = machine.ask(body, k.ROOT if isinstance(body, k.Lookup) else node)
    except OSError as error:
        return error.errno
    has_attributes = isinstance(body, k.Lookup | k.GetAttributes | k.SetAttributes)
    return SIZE_MODE_OWNER.unpack(reply[-SIZE_MODE_OWNER.size :]) if has_attributes else reply


@pytest.mark.parametrize("next_request", NEXT_REQUESTS)
def test_a_queued_ctime_changes_the_result_of_no_request(here, cluster, monkeypatch, next_request):
    def results(change, is_noticed, *, is_queued):
        node, handle = here.create(name := f"{next_request}-{change}-{is_noticed}-{is_queued}")
        if is_queued:
            here.ask(setattr_(k.SET_MODE, mode=0o644), node)
        REMOTE_CHANGES[change](other, f"/{name}")
        if is_noticed:
            here.poll_feed()
        reply = reply_without_times(here, NEXT_REQUESTS[next_request](name, handle), node)
        here.close(handle)
        status, data = other.read_file(f"/{name}")
        return reply, status.mode, status.uid, data, here.client.xattrs(f"/{name}")

    monkeypatch.setattr(type(here.filesystem._nodes), "cached", lambda *_: None)  # each status has expired
    with cluster.client() as other:
        for case in product(REMOTE_CHANGES, [False, True]):
            assert results(*case, is_queued=True) == results(*case, is_queued=False), case


def test_a_redundant_chmod_shows_the_status_that_confirmed_it(here, cluster):
    node, handle = here.create("confirmed")
    with cluster.client() as other:
        other.write_at("/confirmed", 0, b"remote")
    here.ask(setattr_(k.SET_MODE, mode=0o644), node)
    assert stat(here, node)["size"] == len(b"remote")
    here.close(handle)


def test_a_queued_ctime_does_not_replace_a_later_one_that_was_shown(here, cluster):
    node, handle = here.create("later")
    here.ask(setattr_(k.SET_MODE, mode=0o644), node)
    with cluster.client() as other:
        other.chmod("/later", 0o600)
    here.poll_feed()
    shown = CTIME.unpack(here.ask(k.Lookup("later"))[-CTIME.size :])
    here.ask(k.Fsync(handle))
    assert CTIME.unpack(here.ask(k.GetAttributes(0, 0), node)[-CTIME.size :]) >= shown
    here.close(handle)


@pytest.mark.parametrize("valid", [k.SET_MODE, k.SET_UID], ids=["chmod", "chown"])
def test_attributes_that_cannot_be_committed_hide_no_remote_data(here, cluster, monkeypatch, valid):
    def refuse(*_arguments):
        raise errors.DiskFull("the masters' disks are full")

    node, handle = here.create(name := f"late-{valid}")
    here.ask(setattr_(valid, mode=0o644), node)
    with monkeypatch.context() as patch, cluster.client() as other:
        patch.setattr("dfs.mount.commit.file_commit.send_attributes", refuse)
        here.ask(k.Release(handle))
        other.write_at(f"/{name}", 0, b"remote")
        handle = here.open(node)
        assert here.ask(k.Read(handle, 0, 10)) == b"remote"
    opened = here.filesystem._files.by_handle(handle).content
    with cluster.client() as other:
        other.write_at(f"/{name}", 0, b"R")  # between a truncation's `Stat` and its commit
        resizing.truncate(opened, 0)
        assert other.stat(f"/{name}").size == 0
    here.close(handle)


def test_a_truncation_after_a_redundant_chown_removes_remote_data(here, cluster):
    node, handle = here.create("cut")
    here.ask(setattr_(k.SET_UID, uid=0), node)
    with cluster.client() as other:
        other.write_at("/cut", 0, b"remote")
        here.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=3), node)
        assert other.read_file("/cut")[1] == b"rem"
    here.close(handle)


def test_a_reader_builds_nothing_that_only_changes_need(here, monkeypatch):
    node = here.put("only-read", b"data")
    for name in "data.content.Commit", "buffers.layers.AppendBuffer", "handover.state.FileJournal":
        monkeypatch.setattr(f"dfs.mount.{name}", None)
    handles = [here.open(node, os.O_RDONLY) for _ in range(2)]
    here.client.chmod("/only-read", 0o600)
    here.filesystem._nodes.changed_remotely(here.filesystem._nodes[node].inode)
    here.ask(k.GetAttributes(0, 0), node)
    for handle in handles:
        assert here.ask(k.Read(handle, 0, 10)) == b"data"
        here.close(handle)


def test_a_lock_holder_reads_remote_changes_although_another_process_writes_during_the_revalidation(
    cluster: MemoryCluster, here: CountedMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = here.put("two-counters", b"00")
    handle, lookup = here.open(node), here.client.lookup
    assert here.ask(k.Read(handle, 0, 2)) == b"00"
    with cluster.client() as other:
        other.write_at("/two-counters", 1, b"1")

    def racing(path: str) -> Any:
        here.write(handle, b"x")
        return lookup(path)

    with monkeypatch.context() as patch:
        patch.setattr(here.client, "lookup", racing)
        here.filesystem._contents[here.filesystem._nodes[node]].revalidate()
    assert here.ask(k.Read(handle, 0, 2)) == b"x1"
    here.close(handle)


@pytest.mark.guarantee("Locks are cluster-wide")
def test_a_slow_locate_does_not_replace_the_reader_of_a_later_version(
    cluster: MemoryCluster, here: CountedMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = here.put("slow-locate", b"00")
    handle, open_range = here.open(node), here.client.open_range
    content = here.filesystem._contents[here.filesystem._nodes[node]]
    here.write(handle, b"x")

    def slow(*arguments: Any, **options: Any) -> Any:
        old = open_range(*arguments, **options)
        monkeypatch.setattr(here.client, "open_range", open_range)
        with cluster.client() as other:
            other.write_at("/slow-locate", 1, b"1")
        content.revalidate()
        return old

    monkeypatch.setattr(here.client, "open_range", slow)
    content.locate_current()
    assert here.ask(k.Read(handle, 0, 2)) == b"x1"
    here.close(handle)


def read(machine: Machine, node: int) -> bytes:
    handle = machine.open(node, os.O_RDONLY)
    try:
        return machine.ask(k.Read(handle, 0, 100))
    finally:
        machine.close(handle)


@pytest.mark.parametrize(("here", "sent"), [({}, {"Locate": 1}), ({"has_close_to_open": False}, {})], indirect=["here"])
def test_only_nocto_opens_from_the_cache(cluster: MemoryCluster, here: CountedMachine, sent: dict[str, int]) -> None:
    name = f"cached-{len(sent)}"
    node = here.put(name, b"old")
    assert read(here, node) == b"old"
    here.calls.clear()
    here.close(here.open(node, os.O_RDONLY))
    assert here.calls == sent

    handle = here.open(node)
    here.write(handle, b"own")
    here.close(handle)
    assert read(here, node) == b"own"

    with cluster.client() as other:
        other.write_at(f"/{name}", 0, b"remote")
    here.poll_feed()
    here.calls.clear()
    here.close(here.open(node, os.O_RDONLY))
    assert here.calls == {"Locate": 1}
    assert read(here, node) == b"remote"

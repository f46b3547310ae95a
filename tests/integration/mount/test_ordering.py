"""Changes to one file take effect in program order, and clear privileges as on a local disk.

The tests call the request handlers in place of the kernel, so nothing is mounted.
"""

import errno
import itertools
import math
import os
import stat
import struct
import time
from collections.abc import Callable
from typing import Any

import pytest

import dfs.mount.handlers.closing
from dfs import errors
from dfs.client import DfsClient
from dfs.mount.commit.appenders import EXTENTS_MIN
from dfs.mount.commit.file_commit import COMMIT_AFTER_S
from dfs.mount.fuse import protocol as k
from dfs.mount.status import GrowingStatus
from dfs.net.attributes import CAPABILITY
from dfs.net.parts import NewAttributes
from dfs.rules import acl
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Server
from tests.support.mount.machine import CHUNK, HEADER, Machine, mtime_us_in
from tests.support.mount.requests import acl_of, setattr_

pytestmark = pytest.mark.long

NOBODY = HEADER._replace(uid=65534, gid=65534)
OLD = b"old content\n"
NAMES = (f"file-{number}" for number in itertools.count())


@pytest.fixture
def name() -> str:
    return next(NAMES)


def ask_as(machine: Machine, caller: k.Header, body: Any, node: int) -> bytes:
    return b"".join(machine.filesystem.handlers[type(body)](caller._replace(node=node), body))


def mode_in(machine: Machine, node: int) -> int:
    return stat.S_IMODE(struct.unpack_from("=I", machine.ask(k.GetAttributes(0, 0), node), 76)[0])


# --- mode, owner, ACL -----------------------------------------------------------------------------------------

STEPS = {  # the request, and the mode that it sets
    "chown": (setattr_(k.SET_UID, uid=1234), None),
    "chmod": (setattr_(k.SET_MODE, mode=0o600), 0o600),
    "plain-acl": (k.SetXattr(acl.ACCESS, acl_of(0o755), 0), 0o755),
    "extended-acl": (k.SetXattr(acl.ACCESS, acl_of(0o660, is_extended=True), 0), 0o660),
}


@pytest.mark.parametrize("steps", list(itertools.permutations(STEPS, 3)), ids="+".join)
def test_the_last_mode_set_on_a_dirty_file_holds(here: Machine, name: str, steps: tuple[str, ...]) -> None:
    node, handle = here.create(name)
    mode, is_extended = 0o644, False
    for step in steps:
        request, new_mode = STEPS[step]
        here.write(handle, b"data")
        here.ask(request, node)
        mode, is_extended = new_mode or mode, step == "extended-acl" or (is_extended and step != "plain-acl")
        assert mode_in(here, node) == mode
        if is_extended:
            assert here.ask(k.GetXattr(acl.ACCESS, 100), node) == acl_of(mode, is_extended=True)
    here.close(handle)
    status = here.client.lookup(f"/{name}")
    assert (stat.S_IMODE(status.mode), status.uid) == (mode, 1234 if "chown" in steps else 0)
    assert dict(status.xattrs).get(acl.ACCESS) == (acl_of(mode, is_extended=True) if is_extended else None)


def test_attributes_of_an_open_file_can_be_set_after_a_remote_rename(
    here: Machine, other: DfsClient, name: str
) -> None:
    node = here.put(name, OLD)
    here.open(node)
    other.rename(f"/{name}", f"/{name}-moved")
    here.ask(setattr_(k.SET_MODE, mode=0o600), node)
    assert stat.S_IMODE(other.stat(f"/{name}-moved").mode) == 0o600


# --- times ----------------------------------------------------------------------------------------------------


def test_an_mtime_survives_the_commit_of_earlier_chunks(
    here: Machine, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, handle = here.create(name)
    with monkeypatch.context() as patch:  # the background commit of the first chunk has not started
        patch.setattr(here.filesystem._files._background, "submit", lambda *_: None)
        here.write(handle, bytes(CHUNK))
    here.write(handle, b"rest", CHUNK)
    here.ask(setattr_(k.SET_MTIME, mtime_s=10**9), node)
    here.close(handle)
    assert here.client.lookup(f"/{name}").mtime_us == 10**15


@pytest.mark.parametrize("flags", [os.O_RDWR, os.O_WRONLY | os.O_APPEND])
def test_a_late_commit_keeps_the_time_of_the_write(here: Machine, name: str, flags: int) -> None:
    node = here.put(name, OLD)
    handle = here.open(node, flags)
    here.write(handle, b"new", 3)
    written_us = mtime_us_in(here, node)
    here.close(handle)
    assert here.client.lookup(f"/{name}").mtime_us == written_us


@pytest.mark.parametrize("interval_s", [0.0, 3600.0])
def test_the_mtime_of_a_log_follows_its_last_line(
    here: Machine, other: DfsClient, name: str, interval_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.mount.commit.append_sender.TOUCH_INTERVAL_S", interval_s)
    node = here.put(name, b"")
    for _ in range(EXTENTS_MIN + 4):
        before_us, stored_us = time.time_ns() // 1000, other.stat(f"/{name}").mtime_us
        handle = here.open(node, os.O_WRONLY | os.O_APPEND)
        here.write(handle, b"line\n")
        here.close(handle)
    assert mtime_us_in(here, node) >= before_us
    assert (other.stat(f"/{name}").mtime_us > stored_us) == (not interval_s), (
        "the masters are updated once per interval"
    )


def test_a_later_tail_does_not_bring_back_the_time_of_the_last_line(here, other, name):
    """Closing the idle appender opens an empty tail."""
    node = here.put(name, b"")
    for _ in range(EXTENTS_MIN + 1):
        handle = here.open(node, os.O_WRONLY | os.O_APPEND)
        here.write(handle, b"line\n")
        here.close(handle)
    here.ask(setattr_(k.SET_MTIME, mtime_s=77), node)
    here.filesystem._files._appenders.close_idle(0)
    assert isinstance(here.client.lookup(f"/{name}"), GrowingStatus)
    here.filesystem._nodes.track(math.inf)  # discards the cached status
    assert mtime_us_in(here, node) == other.stat(f"/{name}").mtime_us == 77_000_000


# --- truncation -----------------------------------------------------------------------------------------------


def append_record(client: DfsClient, path: str) -> None:
    with client.appender(path) as appender:
        appender.append(b"line\n").result()


REMOTE: dict[str, tuple[Callable[[DfsClient, str], object], bytes, bytes]] = {  # the result without and with "A" here
    "chmod": (lambda client, path: client.chmod(path, 0o600), b"", b"A"),
    "append": (lambda client, path: client.append(b"line\n", path), b"line\n", b"Aline\n"),
    "record": (append_record, b"line\n", b"Aline\n"),
    "rewrite": (lambda client, path: client.put(OLD + b"2", path, overwrite=True), OLD + b"2", b"A" + OLD[1:] + b"2"),
    "write": (lambda client, path: client.write_at(path, 4, b"xy"), b"\0\0\0\0xy", b"A\0\0\0xy"),
    "far-write": (lambda client, path: client.write_at(path, 20, b"x"), bytes(20) + b"x", b"A" + bytes(19) + b"x"),
    "truncate": (lambda client, path: client.truncate(path, 3), bytes(3), b"A\0\0"),
}


@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.parametrize("how", ["open", "ftruncate", "restart"])
@pytest.mark.parametrize("remote", REMOTE)
def test_a_delayed_truncation_removes_only_what_was_there_before(
    cluster: MemoryCluster, other: DfsClient, name: str, remote: str, how: str, is_written: bool
) -> None:
    path, (change, *expected) = f"/{name}", REMOTE[remote]
    other.put(OLD, path)
    daemon = Server(cluster)
    try:
        node = daemon.node(name)
        flags = os.O_WRONLY if how == "ftruncate" else os.O_WRONLY | os.O_TRUNC
        (handle,) = struct.unpack_from("=Q", daemon.ask(k.Open(flags), node))
        if how == "ftruncate":
            daemon.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle), node)
        if is_written:
            daemon.write(handle, b"A")
        assert other.read_file(path)[1] == OLD
        change(other, path)
        if how == "restart":
            daemon = daemon.successor()
        daemon.ask(k.Fsync(handle))
        assert other.read_file(path)[1] == daemon.read(handle) == expected[is_written]
    finally:
        daemon.end()


@pytest.mark.parametrize("remote", ["append", "rewrite", "write"])
def test_a_delayed_truncation_is_applied_once_wherever_the_daemon_dies(
    cluster: MemoryCluster, other: DfsClient, monkeypatch: pytest.MonkeyPatch, remote: str
) -> None:
    change, _, expected = REMOTE[remote]
    for step in itertools.count(1):
        name = next(NAMES)
        other.put(OLD, f"/{name}")
        daemon = Server(cluster)
        (handle,) = struct.unpack_from("=Q", daemon.ask(k.Open(os.O_WRONLY | os.O_TRUNC), daemon.node(name)))
        daemon.write(handle, b"A")
        change(other, f"/{name}")
        has_died = daemon.dies(monkeypatch, step, k.Fsync(handle))
        daemon = daemon.successor()
        try:
            daemon.ask(k.Fsync(handle))
        finally:
            daemon.end()
        assert other.read_file(f"/{name}")[1] == expected, f"killed at step {step}"
        if not has_died:
            break
    assert step > 2


def test_a_truncation_alone_is_committed_by_the_timer(here: Machine, name: str) -> None:
    node = here.put(name, OLD)
    here.open(node, os.O_WRONLY | os.O_TRUNC)
    assert here.filesystem._contents[here.filesystem._nodes[node]].is_due(time.monotonic() + COMMIT_AFTER_S)


def test_a_truncation_is_committed_when_its_handle_is_released(
    here: Machine, other: DfsClient, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dfs.mount.handlers.closing, "has_descriptor", lambda *_: True)
    node = here.put(name, OLD)
    here.open(node, os.O_RDONLY)
    here.close(here.open(node, os.O_RDWR | os.O_TRUNC))
    assert other.read_file(f"/{name}")[1] == b""


def test_a_second_truncation_removes_what_was_written_after_the_first(
    here: Machine, other: DfsClient, name: str
) -> None:
    node = here.put(name, OLD)
    here.write(here.open(node, os.O_WRONLY | os.O_TRUNC), b"first")
    other.append(b"line\n", f"/{name}")
    here.ask(k.Fsync(here.open(node, os.O_WRONLY | os.O_TRUNC)))
    assert other.read_file(f"/{name}")[1] == b""


def test_other_truncations_are_committed_before_they_return(here: Machine, other: DfsClient, name: str) -> None:
    path, node = f"/{name}", here.put(name, OLD)
    here.ask(setattr_(k.SET_SIZE | k.SET_HANDLE, handle=here.open(node), size=3), node)
    assert other.read_file(path)[1] == OLD[:3]
    here.open(node, os.O_RDONLY | os.O_TRUNC)
    assert other.read_file(path)[1] == b""
    append_record(other, path)
    here.open(node, os.O_WRONLY | os.O_TRUNC)
    assert other.read_file(path)[1] == b"", "the file had an open tail"


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_failed_truncation_does_not_erase_later_writes(
    here: Machine, other: DfsClient, name: str, monkeypatch: pytest.MonkeyPatch, is_repeated: bool
) -> None:
    def fail(*_: object, **_named: object) -> None:
        raise errors.NoQuorum("no leader")

    node = here.put(name, OLD)
    handle = here.open(node)
    request = setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=3)
    with monkeypatch.context() as patch:
        patch.setattr(here.committer._calls, "truncate", fail)
        with pytest.raises(errors.NoQuorum):
            here.ask(request, node)
    other.append(b"line\n", f"/{name}")
    if is_repeated:
        here.ask(request, node)
    here.close(handle)
    assert other.read_file(f"/{name}")[1] == (OLD[:3] if is_repeated else OLD + b"line\n")


# --- privileges and extended attributes -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("caller", "before", "after"),
    [
        (NOBODY, 0o6777, 0o777),
        (NOBODY, 0o2666, 0o666),
        (NOBODY._replace(gid=0), 0o6666, 0o2666),
        (HEADER, 0o6777, 0o6777),
    ],
)
@pytest.mark.parametrize("call", ["write", "fallocate", "punch", "copy", "open"])
def test_a_data_change_clears_set_id_bits(
    here: Machine, name: str, call: str, caller: k.Header, before: int, after: int
) -> None:
    source, node = here.open(here.put(f"{name}-source", OLD)), here.put(name, OLD)
    here.ask(setattr_(k.SET_MODE, mode=before), node)
    handle, is_user = here.open(node), bool(caller.uid)
    request = {
        "write": k.Write(handle, 0, memoryview(b"x"), k.WRITE_KILL_SUIDGID * is_user, 0),
        "fallocate": k.Allocate(handle, 0, 100, 0),
        "punch": k.Allocate(handle, 0, 1, 3),
        "copy": k.CopyRange(source, 0, node, handle, len(OLD), 100, 0),
        "open": k.Open(os.O_WRONLY | os.O_TRUNC, k.OPEN_KILL_SUIDGID * is_user),
    }[call]
    ask_as(here, caller, request, node)
    assert stat.S_IMODE(here.client.lookup(f"/{name}").mode) == mode_in(here, node) == after


@pytest.mark.parametrize(("uid", "after"), [(65534, 0o755), (65533, 0o6755), (0, 0o6755)])
def test_a_chown_without_ids_clears_set_id_bits_for_an_unprivileged_owner_only(
    here: Machine, name: str, uid: int, after: int
) -> None:
    """The kernel sends the same request when root writes to a file with a capability, which keeps the bits."""
    node = here.put(name, OLD)
    here.client.set_attributes(f"/{name}", NewAttributes(uid=65534))
    here.ask(setattr_(k.SET_MODE, mode=0o6755), node)
    ask_as(here, NOBODY._replace(uid=uid), setattr_(0), node)
    assert mode_in(here, node) == after


@pytest.mark.parametrize(("gid", "after"), [(0, 0o2750), (65534, 0o750)])
def test_an_acl_set_by_a_non_member_clears_setgid(here: Machine, name: str, gid: int, after: int) -> None:
    node = here.put(name, OLD)
    here.ask(setattr_(k.SET_MODE, mode=0o2755), node)
    ask_as(here, NOBODY._replace(gid=gid), k.SetXattr(acl.ACCESS, acl_of(0o750, is_extended=True), 0), node)
    assert mode_in(here, node) == after


def test_a_read_only_open_commits_its_truncation_of_an_empty_file(here: Machine, name: str) -> None:
    """Otherwise other clients would not see the new mtime until the timer commits it."""
    node = here.put(name, b"")
    here.client.set_attributes(f"/{name}", NewAttributes(mtime_us=1))
    here.open(node, os.O_RDONLY | os.O_TRUNC)
    assert here.client.lookup(f"/{name}").mtime_us > 1


def test_fallocate_within_the_size_updates_the_mtime(here: Machine, name: str) -> None:
    node = here.put(name, OLD)
    here.client.set_attributes(f"/{name}", NewAttributes(mtime_us=1))
    handle = here.open(node, os.O_WRONLY)
    here.ask(k.Allocate(handle, 0, 1, 0), node)
    here.close(handle)
    assert here.client.lookup(f"/{name}").mtime_us > 1


def test_a_direct_write_removes_file_capabilities(here: Machine, name: str) -> None:
    node = here.put(name, OLD)
    handle = here.open(node, os.O_WRONLY)
    for _ in range(2):
        here.ask(k.SetXattr(CAPABILITY, b"value", 0), node)
        assert here.client.listxattr(f"/{name}") == [CAPABILITY]
        here.write(handle, b"x")
        assert here.client.listxattr(f"/{name}") == []


def test_trusted_attributes_are_listed_to_root_only(here: Machine, name: str) -> None:
    node = here.put(name, OLD)
    for attribute in ("trusted.a", "user.b"):
        here.ask(k.SetXattr(attribute, b"1", 0), node)
    assert here.ask(k.ListXattr(100), node) == b"trusted.a\0user.b\0"
    assert ask_as(here, NOBODY, k.ListXattr(100), node) == b"user.b\0"


def test_removing_an_absent_attribute_fails_unless_it_is_an_acl(here: Machine, name: str) -> None:
    node = here.put(name, OLD)
    for attribute in (acl.ACCESS, acl.DEFAULT):
        here.ask(k.RemoveXattr(attribute), node)
    with pytest.raises(OSError, match=os.strerror(errno.ENODATA)):
        here.ask(k.RemoveXattr("user.absent"), node)


@pytest.mark.parametrize("flags", [0, 1], ids=["plain", "RENAME_NOREPLACE"])
def test_a_rename_to_a_new_name_publishes_the_data_of_an_open_file(here, other, name, flags):
    _, handle = here.create(f"{name}.partial")
    here.write(handle, OLD)
    here.ask(k.Rename(f"{name}.partial", k.ROOT, name, flags))
    assert other.read_file(f"/{name}")[1] == OLD
    here.close(handle)

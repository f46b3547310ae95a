"""An append whose outcome is unknown is stored once, whatever interrupts the attempts that follow."""

import contextlib
import os

import pytest

from dfs import errors
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Server
from tests.support.mount.requests import errno_of

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path):
    with MemoryCluster(tmp_path) as made:
        yield made


@pytest.fixture
def other(cluster):
    with cluster.client() as made:
        made.put(b"old ", "/log")
        yield made


def appending(cluster, data, after_append):
    """Return a mount and a descriptor with an unsent append, whose replies `after_append` replaces."""
    mount = Server(cluster)
    handle = int.from_bytes(mount.ask(k.Open(os.O_WRONLY | os.O_APPEND), mount.node("log"))[:8], "little")
    mount.write(handle, data)
    send = mount.client.tap.send

    def tapped(message, deadline):
        reply = send(message, deadline)
        return after_append() if type(message) is m.AppendExtents else reply

    mount.client.tap.send = tapped
    return mount, handle, send


@pytest.mark.parametrize("step", range(1, 8))
def test_a_daemon_that_dies_after_the_session_has_expired_does_not_append_again(cluster, other, monkeypatch, step):
    mount, handle, _ = appending(cluster, b"mine", lambda: (m.ErrorReply.of(errors.SessionExpired("expired")), True))
    with contextlib.suppress(errors.DfsError):
        mount.dies(monkeypatch, step, k.Flush(handle))
    mount = mount.successor()
    mount.filesystem.close()
    mount.end()
    assert other.read_file("/log")[1] == b"old mine"


@pytest.mark.parametrize("size", [4, 100_000])
def test_a_replay_that_fails_before_it_reaches_the_append_keeps_its_call(cluster, other, size):
    def lose():
        raise errors.DeadlineExceeded("no reply", may_have_happened="yes")

    def fail(*_arguments, **_keywords):
        raise errors.ConnectionFailed("cannot reach any master")

    mount, handle, send = appending(cluster, b"x" * size, lose)
    tap, ask = mount.client.tap, mount.client.tap.ask
    assert errno_of(mount, k.Flush(handle))
    tap.send = tap.ask = fail
    assert errno_of(mount, k.Flush(handle))
    tap.send, tap.ask = send, ask
    mount.ask(k.Flush(handle))
    mount.filesystem.close()
    mount.end()
    assert other.read_file("/log")[1] == b"old " + b"x" * size

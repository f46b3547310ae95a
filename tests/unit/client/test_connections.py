"""Is a connection that was cut off while it was lent, or that another process has too, never lent again?"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import warnings
from collections.abc import Callable, Iterator
from typing import NoReturn

import pytest

from dfs.client.parallel import Cancellation
from dfs.client.plan import Located, ServerHealth
from dfs.client.read.chunks import ReplicaReader
from dfs.client.read.local_replicas import LocalReplicas
from dfs.client.rpc.connections import ChannelPool
from dfs.client.rpc.masters import Calls, Masters
from dfs.client.write.allocation import ChunkReserve
from dfs.clock import Deadline
from dfs.errors import ConnectionFailed, DfsError, InvalidArgument, NoQuorum
from dfs.ids import new_chunk_handle, new_server_id
from dfs.net.auth import ClusterKey
from dfs.net.blocking import Channel
from dfs.net.messages import MakeDirectory, Stat, StatReply, Touch
from dfs.net.parts import LocatedExtent, ServerInfo
from dfs.net.stream import SocketStream

NOBODY = "127.0.0.1:1"  # where a new connection is refused
SERVER = ServerInfo(new_server_id(), "c1", NOBODY, "", is_alive=True)
KEY = ClusterKey.from_secret(b"x" * 32, "test")


@contextlib.contextmanager
def connected() -> Iterator[tuple[Channel, socket.socket]]:
    mine, theirs = socket.socketpair()
    with theirs, Channel(SocketStream(mine, NOBODY)) as channel:
        yield channel, theirs


def test_a_connection_that_worked_a_moment_ago_is_lent_again() -> None:
    pool = ChannelPool(KEY)
    with connected() as (channel, _):
        pool.give(NOBODY, channel)
        assert pool.take(NOBODY, Deadline.after(5.0)) is channel


def test_a_connection_that_was_cut_off_behind_its_last_reply_is_not_lent_again() -> None:
    pool, cancellation = ChannelPool(KEY), Cancellation()
    with connected() as (channel, _):
        with cancellation.watched(channel):
            cancellation.cancel()  # the transfer ends while this part of it has all it wanted, and looks at no flag
        pool.give(NOBODY, channel)
        with pytest.raises(ConnectionFailed):
            pool.take(NOBODY, Deadline.after(5.0))
        assert channel.fileno() == -1


def test_a_message_that_cannot_be_written_is_told_at_once() -> None:
    """It was sent to nobody, so nothing has happened."""
    pool = ChannelPool(KEY)
    with connected() as (channel, _):
        pool.give(NOBODY, channel)
        calls = Calls(Masters("test", (NOBODY,), pool))
        with pytest.raises(InvalidArgument, match="larger than any"):
            calls.call(lambda call: Touch(call, "/f", 1 << 70), StatReply, Deadline.after(5.0))


# --- forks ----------------------------------------------------------------------------------------------


def never(*_: object) -> NoReturn:
    raise NoQuorum("no master is asked")


def in_child(work: Callable[[], object]) -> str:
    """Return what `work` failed with in a forked child."""
    reader, writer = os.pipe()
    with warnings.catch_warnings():  # from 3.12 on fork warns when there are threads; the child uses none of them
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if not child:
        signal.alarm(20)  # it must not wait for ever
        try:
            work()
            os.write(writer, b"nothing")
        except DfsError as error:
            os.write(writer, f"{type(error).__name__}: {error}".encode())
        finally:
            os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as words:
        told = words.read().decode()
    assert os.waitpid(child, 0) == (child, 0)
    return told


def test_a_connection_is_not_shared_with_a_forked_child() -> None:
    pool = ChannelPool(KEY)
    with connected() as (channel, _):
        pool.give(NOBODY, channel)
        told = in_child(lambda: pool.take(NOBODY, Deadline.after(5.0)))
        assert told.startswith("InvalidArgument")
        assert "create a new one in each process" in told
        assert pool.take(NOBODY, Deadline.after(5.0)) is channel


def test_a_descendant_that_got_the_number_of_a_dead_process_is_not_taken_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It would go on with the calls of the dead one, and get the outcomes of those."""
    pool, number = ChannelPool(KEY), os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: number)
    assert "create a new one in each process" in in_child(lambda: pool.take(NOBODY, Deadline.after(5.0)))


@pytest.mark.parametrize("use", ["call", "read", "change", "reserve", "range"])
def test_a_client_is_not_shared_with_a_forked_child_whatever_its_other_threads_are_doing(use: str) -> None:
    """A lock that one of them holds at the fork is held in the child for ever."""
    masters = Masters("test", (NOBODY,), ChannelPool(KEY), unreachable_grace_s=0.0)
    masters._unresponsive_until_s[NOBODY] = float("inf")
    calls, reserve = Calls(masters), ChunkReserve(masters, ServerHealth())
    reader = ReplicaReader(masters._pool, ServerHealth(), LocalReplicas(KEY, is_used=False), 0.0)
    located = Located(0, 0, LocatedExtent(new_chunk_handle(), 0, 5, 5, 0, b"", (0,)), (SERVER,))
    deadline = Deadline.after(20.0)
    uses: dict[str, Callable[[], object]] = {
        "call": lambda: masters.call(Stat("/"), StatReply, deadline),
        "read": lambda: masters.call_any(Stat("/"), StatReply, deadline),
        "change": lambda: calls.call(lambda call: MakeDirectory(call, "/d"), StatReply, deadline),
        "reserve": lambda: reserve.take(3, deadline),
        "range": lambda: reader.read_range(located, 0, memoryview(bytearray(5)), relocate=never, path="/f"),
    }
    shelf = reserve._reserve_for(3)
    with masters._lock, calls._lock, reserve._lock, shelf.lock, reader._lock, reader._local._lock:
        assert "create a new one in each process" in in_child(uses[use])
    with pytest.raises(ConnectionFailed):
        uses[use]()

"""Tests that interrupted connections, and connections inherited across a fork, are never reused."""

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
from dfs.errors import ConnectionFailed, DfsError, InvalidArgument, NoQuorum, NotFound
from dfs.net.blocking.channel import Channel
from dfs.net.blocking.stream import SocketStream
from dfs.net.frames import encode_frame
from dfs.net.messages import ErrorReply, MakeDirectory, Message, Stat, StatReply, Touch, encode
from dfs.net.parts import LocatedExtent, ServerInfo
from dfs.net.security.auth import ClusterKey
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import new_chunk_handle, new_server_id
from dfs.runtime.clock import Deadline

CLOSED_PORT = "127.0.0.1:1"  # refuses connections
SERVER = ServerInfo(new_server_id(), "c1", CLOSED_PORT, "", is_alive=True)
KEY = ClusterKey.from_secret(b"x" * 32, "test")


@contextlib.contextmanager
def connected() -> Iterator[tuple[Channel, socket.socket]]:
    mine, theirs = socket.socketpair()
    with theirs, Channel(SocketStream(mine, CLOSED_PORT)) as channel:
        yield channel, theirs


def test_recently_used_connection_is_reused() -> None:
    pool = ChannelPool(KEY)
    with connected() as (channel, _):
        pool.give(CLOSED_PORT, channel)
        assert pool.take(CLOSED_PORT, Deadline.after(5.0)) is channel


@pytest.mark.parametrize("error", [NotFound("/a"), NoQuorum("no leader"), InvalidArgument("bad")])
def test_fast_path_takes_only_the_error_of_an_absent_name(error: DfsError) -> None:
    reply, deadline = ErrorReply.of(error), Deadline.after(5.0)
    with connected() as (channel, theirs):
        theirs.sendall(encode_frame(reply.type_code, encode(reply), request_id=7))
        answer = channel.ask(Stat("/a"), Message, deadline, wait_s=5.0, request_id=7)
        assert (answer is not None) == isinstance(error, NotFound)
        assert (answer or channel.receive(deadline).message) == reply


def test_interrupted_connection_is_not_reused() -> None:
    pool, cancellation = ChannelPool(KEY), Cancellation()
    with connected() as (channel, _):
        with cancellation.watched(channel):
            cancellation.cancel()  # cancelled after this part has finished, so it never checks the flag
        pool.give(CLOSED_PORT, channel)
        with pytest.raises(ConnectionFailed):
            pool.take(CLOSED_PORT, Deadline.after(5.0))
        assert channel.fileno() == -1


def test_unencodable_message_fails_immediately() -> None:
    """The message was never sent, so it had no effect."""
    pool = ChannelPool(KEY)
    with connected() as (channel, _):
        channel.peer_level = LEVEL
        pool.give(CLOSED_PORT, channel)
        calls = Calls(Masters("test", (CLOSED_PORT,), pool))
        with pytest.raises(InvalidArgument, match="out of range"):
            calls.call(lambda call: Touch(call, "/f", 1 << 70), StatReply, Deadline.after(5.0))


# --- forks ----------------------------------------------------------------------------------------------


def never(*_: object) -> NoReturn:
    raise NoQuorum("no master is asked")


def in_child(work: Callable[[], object]) -> str:
    """Run `work` in a forked child and return its error."""
    reader, writer = os.pipe()
    with warnings.catch_warnings():  # Python warns about fork with threads; the child uses none
        warnings.simplefilter("ignore", DeprecationWarning)
        child = os.fork()
    if not child:
        signal.alarm(20)  # do not hang on a deadlock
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
        pool.give(CLOSED_PORT, channel)
        told = in_child(lambda: pool.take(CLOSED_PORT, Deadline.after(5.0)))
        assert told.startswith("InvalidArgument")
        assert "create a new one in each process" in told
        assert pool.take(CLOSED_PORT, Deadline.after(5.0)) is channel


def test_fork_is_detected_despite_pid_reuse(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise it would reuse the dead process's call IDs and receive their results."""
    pool, number = ChannelPool(KEY), os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: number)
    assert "create a new one in each process" in in_child(lambda: pool.take(CLOSED_PORT, Deadline.after(5.0)))


@pytest.mark.parametrize("use", ["call", "read", "change", "reserve", "range"])
def test_a_client_is_not_shared_with_a_forked_child_whatever_its_other_threads_are_doing(use: str) -> None:
    """A lock that another thread holds at the fork stays locked in the child."""
    masters = Masters("test", (CLOSED_PORT,), ChannelPool(KEY), unreachable_grace_s=0.0)
    masters._unresponsive_until_s[CLOSED_PORT] = float("inf")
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

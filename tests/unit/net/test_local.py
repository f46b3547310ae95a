"""Tests that the local socket leaks no file descriptors, and answers retired messages with `unsupported`."""

import array
import os
import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from dfs.errors import ProtocolError, Unsupported
from dfs.net.blocking.channel import expect
from dfs.net.blocking.local import LocalChannel, LocalStream
from dfs.net.frames import encode_frame
from dfs.net.messages import OpenReplicaReply
from dfs.net.messages.base import RETIRED
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer, soon


@pytest.fixture
def server(tmp_path: Path) -> Iterator[LoopbackChunkServer]:
    with closing(LoopbackChunkServer(tmp_path / "server")) as running:
        running.open_local_socket()
        yield running


def held_count(path: Path) -> int:
    """Count this process's file descriptors for one file. The total would be unstable."""
    count = 0
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # closed in the meantime, like the listing's own descriptor
            count += link.readlink() == path
    return count


@pytest.fixture
def unwanted(tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "unwanted"
    path.write_bytes(b"unsolicited")
    yield path
    assert held_count(path) == 0


@pytest.mark.parametrize("per_message", [1, 2, 50])
def test_unsolicited_descriptors_are_closed_before_the_handshake(
    server: LoopbackChunkServer, unwanted: Path, per_message: int
) -> None:
    """A user other than root can have only RLIMIT_NOFILE descriptors in flight, often 1,024. Those of a connection
    still count for a moment after its peer has closed it, so the total of all connections must be lower."""
    with unwanted.open() as file:
        rights = array.array("i", [file.fileno()] * per_message)
        for _ in range(3):
            with socket.socket(socket.AF_UNIX) as sock:
                sock.settimeout(WAIT_S)
                sock.connect(f"\0dfs/{server.store.server_id.hex()}")
                with suppress(ConnectionError):
                    for _ in range(3):
                        sock.sendmsg([b"D"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)])
                with suppress(ConnectionResetError):  # until the server has closed, it may still receive descriptors
                    while sock.recv(4096):
                        pass
    wait_until(lambda: held_count(unwanted) == 0, WAIT_S, "the descriptor is closed")
    with LocalChannel.enter(server.store.server_id, KEY, soon()) as channel:
        assert not channel.is_broken


def test_a_stream_holds_one_descriptor_at_most(unwanted: Path) -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX)
    with theirs, unwanted.open() as file, closing(LocalStream(ours, "a peer")) as stream:
        for _ in range(2):
            socket.send_fds(theirs, [b"x"], [file.fileno()])
        with pytest.raises(ProtocolError, match="another was still pending"):
            stream.take(2, soon())
        assert stream.is_broken
        assert held_count(unwanted) == 1, "only the test's own descriptor"


@pytest.mark.parametrize("number", RETIRED)
def test_retired_request_is_unsupported_and_the_connection_stays_open(
    server: LoopbackChunkServer, unwanted: Path, number: int
) -> None:
    fd = os.open(unwanted, os.O_RDONLY)
    with LocalChannel.enter(server.store.server_id, KEY, soon()) as channel:
        for _ in range(2):
            channel._stream.send_descriptor(encode_frame(number, b"\x91\x05", request_id=7), fd, soon())
            with pytest.raises(Unsupported, match=f"{number:#06x}"):
                expect(channel.receive(soon()).message, OpenReplicaReply)
    os.close(fd)
    wait_until(lambda: held_count(unwanted) == 0, WAIT_S, "the descriptor is closed")

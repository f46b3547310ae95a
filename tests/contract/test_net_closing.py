"""A server that stops closes every connection, however far the event loop has got in accepting it."""

import asyncio
import socket
from contextlib import suppress
from unittest.mock import Mock

import pytest

from dfs.net.aio.server import AioServer
from dfs.net.security.auth import ClusterKey
from dfs.raft.transport import RaftTransport

KEY = ClusterKey.from_secret(b"s" * 32, "demo")


async def client_port():
    server = await AioServer.start("127.0.0.1:0", KEY, Mock(), allowed=frozenset())
    return server, server.close


async def raft_port():
    async def close():
        transport.close()
        await transport.drain()

    transport = RaftTransport(name="m1", peers={"m1": "127.0.0.1:0"}, key=KEY, dead_after_s=1000.0)
    await transport.start(Mock(), Mock(), Mock())
    return transport, close


@pytest.mark.parametrize("start", [client_port, raft_port])
@pytest.mark.parametrize("turns", range(6))
def test_a_connection_that_is_being_accepted_is_closed(start, turns):
    async def run():
        server, close = await start()
        peer.connect(server._server.sockets[0].getsockname())
        for _ in range(turns):
            await asyncio.sleep(0)
        await close()

    with socket.socket() as peer:
        peer.settimeout(60)
        asyncio.run(run())
        with suppress(ConnectionResetError):
            while peer.recv(4096):  # this times out if the connection has leaked
                pass

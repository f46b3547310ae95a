"""Stops an asyncio server without leaking the connections that it is accepting."""

import asyncio
from typing import Final

ACCEPT_TURNS: Final = 2  # event loop iterations from an accepted socket to `connection_made`


def stop_listening(server: asyncio.AbstractServer) -> None:
    """Accept no further connection. Those already accepted reach their protocols, which the caller must close."""
    if isinstance(server, asyncio.Server) and server.sockets:
        # Unlike uvloop, asyncio creates a transport one iteration later, and leaks it if the server is closed by then.
        for listener in server.sockets:
            server.get_loop().remove_reader(listener.fileno())
        server.get_loop().call_soon(server.close)
    else:
        server.close()

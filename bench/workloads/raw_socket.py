"""The upper bound for a remote read: sendfile from the page cache through a TCP socket on the clients' network."""

import multiprocessing
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path

from bench.harness.network import Network, enter
from bench.harness.signals import signals_blocked, unblock_signals
from dfs.config import MIB
from dfs.errors import DfsError
from dfs.net.sockets import tune
from dfs.rules.checksum import BLOCK_SIZE, crc32c

BUFFER = MIB
START_WAIT_S = 30.0


class Sender:
    """Handle to a process that sends one file on each connection."""

    def __init__(self, address: str, port: int, size: int) -> None:
        self._address = (address, port)
        self._size = size

    def receive(self, *, verified: bool) -> int:
        """Receive the file into a reused buffer and return its size."""
        received, buffer = 0, memoryview(bytearray(BUFFER))
        with socket.socket() as sock:
            tune(sock, is_bulk=True)
            sock.connect(self._address)
            while received < self._size:
                filled = 0
                while filled < BUFFER and (count := sock.recv_into(buffer[filled:])):
                    filled += count
                if not filled:
                    raise ConnectionError(f"the sender ended after {received} of {self._size} bytes")
                if verified:
                    for start in range(0, filled, BLOCK_SIZE):
                        crc32c(buffer[start : min(start + BLOCK_SIZE, filled)])
                received += filled
        return received


@contextmanager
def serving(path: Path, network: Network) -> Iterator[Sender]:
    """Serve a file from a child process in the servers' network namespace."""
    context = multiprocessing.get_context("fork")
    own, theirs = context.Pipe(duplex=False)
    process = context.Process(target=_serve, args=(path, network, theirs), daemon=True)
    with signals_blocked():
        process.start()
    theirs.close()
    try:
        if not own.poll(START_WAIT_S):
            raise DfsError(f"the raw socket server did not listen on {network.address} within {START_WAIT_S:.0f} s")
        yield Sender(network.address, own.recv(), path.stat().st_size)
    except EOFError:
        raise DfsError(f"the raw socket server on {network.address} died") from None
    finally:
        process.kill()
        process.join()
        own.close()


def _serve(path: Path, network: Network, port: Connection) -> None:
    unblock_signals()
    enter(network.servers)
    listener = socket.create_server((network.address, 0))
    tune(listener, is_bulk=True)
    port.send(listener.getsockname()[1])
    size = path.stat().st_size
    with path.open("rb") as file:
        while True:
            sock, _ = listener.accept()
            with sock:
                sent = 0
                while sent < size:
                    sent += os.sendfile(sock.fileno(), file.fileno(), sent, size - sent)

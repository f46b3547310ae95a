"""The entry point of a worker: client code that the leader runs in a child process (dfs.master.children)."""

import contextlib
import logging
import os
import pickle
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator

from dfs.client.filesystem import DfsClient
from dfs.client.rpc.connections import ClusterAccess
from dfs.config import ClusterConfig
from dfs.system.child_frames import DATA, FINISHED, receive_frame, send_failure, send_frame


class Leader:
    """A worker's connection to the master that started it."""

    def __init__(self, connection: socket.socket, source: int | None) -> None:
        self._connection, self._source = connection, source
        self._stream = connection.makefile("rb")

    def receive(self) -> bytes:
        """Wait for the master's next frame."""
        return receive_frame(self._stream) or b""

    def send(self, data: bytes) -> None:
        send_frame(self._connection, DATA, data)

    def source(self) -> Iterator[bytes]:
        """Yield the frames of the master's forked child; raise `ChildFailed` if they are incomplete."""
        assert self._source is not None, "the worker was started without a source"
        with os.fdopen(self._source, "rb") as stream:
            while (data := receive_frame(stream)) is not None:
                yield data


def run_worker(main: Callable[[DfsClient, Leader], None]) -> None:
    """Call `main` with a client of the master's cluster, and report its outcome to the master."""
    descriptor, *source = sys.argv[1:]
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    logging.disable()  # the master logs the outcome
    threading.Thread(target=_exit_with_master, name="dfs-lifeline", daemon=True).start()
    connection = socket.socket(fileno=int(descriptor))
    try:
        leader = Leader(connection, int(source[0]) if source else None)
        found: ClusterConfig = pickle.loads(leader.receive())  # noqa: S301 - sent by the parent process
        with DfsClient(ClusterAccess.from_config(found), timeout_s=found.client_timeout_s) as client:
            main(client, leader)
        send_frame(connection, FINISHED)
    except Exception as error:  # noqa: BLE001 - reported to the master
        with contextlib.suppress(OSError):
            send_failure(connection, error)
    os._exit(0)


def _exit_with_master() -> None:
    os.read(0, 1)
    os._exit(1)

"""The framing on the socket between a master and one of its child processes (dfs.master.children).

A frame is a kind, a length and that many bytes. A child's last frame reports success or failure, so that a stream that
was cut short is never mistaken for a complete one.
"""

import socket
import struct
from typing import BinaryIO, Final

from dfs.errors import DfsError, InternalError

HEAD: Final = struct.Struct("<BI")
DATA, FINISHED, FAILED = range(3)
ChildFailed = InternalError  # a child process of the master raised an exception or was killed


def send_frame(connection: socket.socket, kind: int, data: bytes = b"") -> None:
    connection.sendall(HEAD.pack(kind, len(data)) + data)


def send_failure(connection: socket.socket, error: BaseException) -> None:
    text = error.message if isinstance(error, DfsError) else f"{type(error).__name__}: {error}"
    send_frame(connection, FAILED, text.encode(errors="replace"))


def receive_frame(stream: BinaryIO) -> bytes | None:
    """Return the next frame's data, or None after the last; raise `ChildFailed` if the sender failed."""
    head = stream.read(HEAD.size)
    if len(head) == HEAD.size:
        kind, size = HEAD.unpack(head)
        if len(data := stream.read(size)) == size:
            return content_of(kind, data)
    raise cut_short()


def content_of(kind: int, data: bytes) -> bytes | None:
    if kind == FAILED:
        raise ChildFailed(data.decode())
    return data if kind == DATA else None


def cut_short() -> ChildFailed:
    return ChildFailed("a background process of the master exited before it had finished")

"""Messages between the node plugin, the mount service and its supervisors: one request and one reply per connection.

Each carries the descriptors of the volume's mount if its sender has them, so whichever side has restarted gets them
back. The two sides can be of different releases, so fields may only be added, with defaults.
"""

import socket
from pathlib import Path
from typing import Final

import msgspec

from dfs.csi.state import Staging
from dfs.errors import ConnectionFailed, DfsError, from_code
from dfs.mount.handover.saved import SavedState
from dfs.mount.hosted import HostedMount

SIZE_MAX: Final = 128 * 1024  # bytes of a message; more than a key file and the options
TIMEOUT_S: Final = 10.0


class Message(msgspec.Struct, omit_defaults=True):
    """A request without `staging` and `is_unstaged` only exchanges the descriptors."""

    name: str = ""  # of the volume's directory
    staging: Staging | None = None  # mount the volume unless it is mounted
    key: str = ""  # with `staging`: a new key file of a static volume
    is_unstaged: bool = False  # forget the volume if its mount is released
    error: tuple[str, str] | None = None  # of a reply: the code and the text
    saved: str = ""  # with descriptors: the path of the first one
    can_resend: bool = False  # likewise


def connect(path: Path, timeout_s: float = TIMEOUT_S) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.settimeout(timeout_s)
    try:
        connection.connect(str(path))
    except OSError as error:
        connection.close()
        raise ConnectionFailed(f"the mount service of this node is not running: {error.strerror or error}") from None
    return connection


def send(connection: socket.socket, message: Message, hosted: HostedMount | None) -> None:
    if hosted is not None:
        message = msgspec.structs.replace(message, saved=str(hosted.saved.directory), can_resend=hosted.can_resend)
    socket.send_fds(connection, [msgspec.json.encode(message)], () if hosted is None else hosted.descriptors)


def send_error(connection: socket.socket, error: DfsError | OSError) -> None:
    code = error.code if isinstance(error, DfsError) else ConnectionFailed.code
    send(connection, Message(error=(code, str(error).encode(errors="backslashreplace").decode())), None)


def receive(connection: socket.socket) -> tuple[Message, HostedMount | None]:
    """Return a message and its descriptors, which the caller must close. Raise the error of a reply."""
    data, descriptors, flags, _ = socket.recv_fds(connection, SIZE_MAX, 3)
    if not data or flags & (socket.MSG_TRUNC | socket.MSG_CTRUNC):
        for descriptor in descriptors:
            socket.close(descriptor)
        raise ConnectionFailed("the exchange with the mount service was interrupted")
    message = msgspec.json.decode(data, type=Message)
    if message.error is not None:
        raise from_code(*message.error, {})
    if not descriptors:
        return message, None
    directory, memory, device = descriptors
    return message, HostedMount(SavedState(Path(message.saved), directory), memory, device, message.can_resend)

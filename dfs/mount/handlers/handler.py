"""The interface between the server and the handler of a FUSE request.

A handler gets the header and the body of a request. It returns the body of the reply, or None if it will send the reply
itself later. The server turns an exception into an errno (dfs.mount.fuse.error_numbers). In particular, `Conflict`
becomes ESTALE.
"""

import os
from collections.abc import Callable

from dfs.mount.fuse import protocol as k

type Answer = tuple[bytes | bytearray | memoryview, ...] | None
type Handler = Callable[[k.Header, k.Body], Answer]
type Notify = Callable[[list[bytes | bytearray | memoryview]], None]  # sends a notification or a reply to the kernel


def os_error(number: int) -> OSError:
    """Return the exception that makes a request fail with this errno."""
    return OSError(number, os.strerror(number))

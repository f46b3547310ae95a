"""The Unix user to whom a change is attributed in the audit log and the trash.

A change that a FUSE request makes directly has the UID of that request. A commit has the UID of the requests that made
its changes, whichever thread sends it. A commit has no UID if several users made its changes, or if the daemon has
inherited them from its predecessor.

Some requests have no user. The kernel names none when it writes the pages of a shared mapping. On an ID-mapped mount,
it names one only when it creates an entry.
"""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass

from msgspec.structs import replace

from dfs.client.rpc.interceptors import Interceptor, Send
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from dfs.runtime.clock import Deadline

current_uid: ContextVar[int | None] = ContextVar("current_uid", default=None)  # of this thread's changes


@dataclass(slots=True)
class Author:
    """The one user who has made all uncommitted changes of a file, if there is one."""

    uid: int | None = None

    def record_change(self, *, is_first: bool) -> None:
        """Record a change by this thread. `is_first`: the file has no other uncommitted changes."""
        uid = current_uid.get()
        if is_first:
            self.uid = uid
        elif uid != self.uid:  # a second user
            self.uid = None


def run_as_caller[T](handler: Callable[[k.Header, k.Body], T], header: k.Header, body: k.Body) -> T:
    """Run a handler, and attribute its changes to the user of the request."""
    # When the kernel writes the pages of a mapping, the header names root, not the user who changed them.
    is_from_cache = type(body) is k.Write and body.write_flags & k.WRITE_FROM_CACHE
    uid = None if is_from_cache or header.uid == k.NO_ID else header.uid
    token = current_uid.set(uid)
    try:
        return handler(header, body)
    finally:
        current_uid.reset(token)


class CallerUid(Interceptor):
    """Adds `current_uid` to each mutation."""

    def wrap_send(self, send: Send) -> Send:
        def send_with_uid(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            uid = current_uid.get()
            if uid is not None and isinstance(message, m.Mutation):
                message = replace(message, call=replace(message.call, uid=uid))
            return send(message, deadline)

        return send_with_uid

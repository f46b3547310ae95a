"""Asks the masters for the ctimes of the directories that a mutation of the mount changes.

The masters then wrap their reply in a `VersionedReply`, which has the ctime of each directory before and after the
call. If the first is not the one that the mount knows, another client has changed the directory in between, and the
mount's caches must catch up (dfs.mount.cache.directory_ctimes).
"""

from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from dfs.client.rpc.interceptors import Interceptor, Send
from dfs.mount.write_back.view import split_request_path
from dfs.net import messages as m
from dfs.runtime.clock import Deadline

_UNKNOWN_CTIME: Final = 0
_PATH_FIELDS: Final = {  # for each mutation that can change a directory: its fields with the paths that it changes
    m.CreateFile: ("path",),
    m.MakeDirectory: ("path",),
    m.Delete: ("path",),
    m.RemoveDirectory: ("path",),
    m.SetAttributes: ("path",),
    m.Link: ("target",),
    m.Rename: ("source", "target"),
    m.Exchange: ("source", "target"),
}


class CtimeRequests(Interceptor):
    """Passes (inode, ctime before, ctime after) for the directories of each call to `observe`, even if it fails."""

    def __init__(self, observe: Callable[[Iterable[tuple[int, int, int]]], None]) -> None:
        self._observe = observe

    def wrap_send(self, send: Send) -> Send:
        def send_and_observe(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            fields = _PATH_FIELDS.get(type(message))
            if fields is None or not isinstance(message, m.Mutation):
                return send(message, deadline)
            request = replace(message, call=replace(message.call, wants_versions=True))
            reply, was_resent = send(request, deadline)
            if isinstance(reply, m.VersionedReply):
                self._observe(reply.versions)
                return m.decode(reply.code, reply.header), was_resent  # the wrapped reply, which may be an error
            # The reply to a retry has no ctimes. Report them as unknown for the directories of the named entries.
            entries = (split_request_path(getattr(message, field)) for field in fields)
            directories = (directory for directory, name in entries if directory and name)
            self._observe([(directory, _UNKNOWN_CTIME, _UNKNOWN_CTIME) for directory in directories])
            return reply, was_resent

        return send_and_observe

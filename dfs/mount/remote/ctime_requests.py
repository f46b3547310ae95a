"""Asks the masters for the ctimes of the directories in which the mount makes a call."""

from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from dfs.client.rpc.interceptors import Interceptor, Send
from dfs.mount.write_back.view import split_request_path
from dfs.net import messages as m
from dfs.runtime.clock import Deadline

_NAMING: Final = {  # the path fields of the calls that change a directory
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
    """Passes the ctimes in each reply or error to `observe`, as in `VersionedReply`. An unknown ctime is 0."""

    def __init__(self, observe: Callable[[Iterable[tuple[int, int, int]]], None]) -> None:
        self._observe = observe

    def wrap_send(self, send: Send) -> Send:
        def send_and_observe(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            if (fields := _NAMING.get(type(message))) is None or not isinstance(message, m.Mutation):
                return send(message, deadline)
            reply, was_resent = send(replace(message, call=replace(message.call, wants_versions=True)), deadline)
            if isinstance(reply, m.VersionedReply):
                self._observe(reply.versions)
                return m.decode(reply.code, reply.header), was_resent
            entries = (split_request_path(getattr(message, field)) for field in fields)
            self._observe([(directory, 0, 0) for directory, name in entries if directory and name])
            return reply, was_resent

        return send_and_observe

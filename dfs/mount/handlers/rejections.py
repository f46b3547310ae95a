"""Reports rejected deferred changes with EIO: before a request that could build on them, and after one that syncs."""

import os
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

from dfs.errors import Fenced
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data.content import Content
from dfs.mount.device import STORED
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.names import Handler
from dfs.mount.handover.calls import CallJournal
from dfs.mount.remote.fencing import session_of
from dfs.mount.write_back.rejections import INODE, SESSION, WHOLE_MOUNT, Rejections, Subject
from dfs.net.parts import Kind

_Answer = tuple[bytes | bytearray | memoryview, ...] | None


class RejectionReports:
    """Thread-safe."""

    def __init__(
        self, rejections: Rejections, nodes: Nodes, contents: Mapping[Node, Content], calls: CallJournal
    ) -> None:
        self._rejections, self._nodes, self._contents, self._calls = rejections, nodes, contents, calls

    def around(
        self, handlers: Mapping[type[k.Body], Handler], mutating: Iterable[type[k.Body]]
    ) -> dict[type[k.Body], Handler]:
        """Return the handlers that replace some of `handlers`."""
        wrapped: dict[type[k.Body], Handler] = {}
        for body in (*mutating, k.Open):
            wrapped[body] = partial(self._change, handlers[body])
        for body in (k.Fsync, k.FsyncDirectory, k.Write, k.GetXattr):
            wrapped[body] = partial(self._sync, handlers[body])
        return wrapped

    def _change(self, handler: Handler, header: k.Header, body: k.Body) -> _Answer:
        if (self._rejections.marks or header.unique & k.RESENT) and not self._calls.pending:  # else it was executed
            self._report(header, body)
        try:
            return handler(header, body)
        except Fenced:  # the rejection may have arrived meanwhile
            self._report(header, body)
            raise

    def _sync(self, handler: Handler, header: k.Header, body: k.Body) -> _Answer:
        answer = handler(header, body)
        if self._rejections.marks or header.unique & k.RESENT:
            self._report(header, body)
        return answer

    def _report(self, header: k.Header, body: k.Body) -> None:
        marked = [subject for subject in self._subjects(header, body) if subject in self._rejections.marks]
        if marked:
            for content in tuple(self._contents.values()):  # without the marks, its data would be committed
                content.check_rejected()
        self._rejections.report(header.unique, marked)

    def _subjects(self, header: k.Header, body: k.Body) -> Iterator[Subject]:
        nodes = [self._nodes.get(header.node)]
        match body:
            case k.Open() if not body.flags & (os.O_ACCMODE | os.O_TRUNC):
                return
            case k.Write() if not body.flags & os.O_DSYNC:
                return
            case k.GetXattr() if body.name != STORED:
                return
            case k.FsyncDirectory() | k.GetXattr():
                yield WHOLE_MOUNT
            case k.Rename():
                nodes = [self._child(header.node, body.name), self._child(body.new_parent, body.new_name)]
            case k.Link():
                nodes = [self._nodes.get(body.node)]
            case k.CopyRange():
                nodes = [self._nodes.get(body.target_node)]
            case _ if nodes[0] is not None and nodes[0].kind is Kind.DIRECTORY:  # its mark is for its fsync or rename
                nodes = []
        yield SESSION, session_of(header.pid)
        yield from ((INODE, node.inode) for node in nodes if node is not None)

    def _child(self, directory_id: int, name: str) -> Node | None:
        directory = self._nodes.get(directory_id)
        return None if directory is None else directory.children.get(name)

"""Reports to programs, with EIO, that the masters have rejected a deferred change.

With close=async, the request for a change has succeeded long before the change can be rejected. A rejection therefore
leaves *marks* on its subjects, such as a session or an inode (dfs.mount.write_back.rejections). This module wraps the
handlers, so that the next request which concerns a marked subject fails: before it runs if it could build on the
rejected change, and after it has run if it syncs. For example, if the creation of a file is rejected, the next mkdir or
fsync by a process of the same session (see setsid(2)) fails. That removes the session's mark.

The failure is the exception `Fenced`. If the daemon dies before it replies, the kernel sends the request again with the
bit `k.RESENT`. Its marks are gone by then, but `Rejections.report` remembers its ID and fails it again.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from functools import partial

from dfs.errors import Fenced
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data.content import Content
from dfs.mount.device import STORED
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.handler import Answer, Handler
from dfs.mount.handover.calls import CallJournal
from dfs.mount.remote.fencing import session_of
from dfs.mount.write_back.rejections import INODE, SESSION, WHOLE_MOUNT, Rejections, Subject
from dfs.net.parts import Kind


class RejectionReports:
    """Wraps the handlers whose requests can report a rejection. Thread-safe."""

    def __init__(
        self, rejections: Rejections, nodes: Nodes, contents: Mapping[Node, Content], calls: CallJournal
    ) -> None:
        self._rejections = rejections
        self._nodes = nodes
        self._contents = contents
        self._calls = calls

    def around(
        self, handlers: Mapping[type[k.Body], Handler], mutating: Iterable[type[k.Body]]
    ) -> dict[type[k.Body], Handler]:
        """Return the wrapped handlers that replace some of `handlers`. The `mutating` requests change something."""
        wrapped: dict[type[k.Body], Handler] = {}
        for body_type in (*mutating, k.Open):
            wrapped[body_type] = partial(self._report_before, handlers[body_type])
        for body_type in (k.Fsync, k.FsyncDirectory, k.Write, k.GetXattr):
            wrapped[body_type] = partial(self._report_after, handlers[body_type])
        return wrapped

    def _report_before(self, handler: Handler, header: k.Header, body: k.Body) -> Answer:
        may_have_report = self._rejections.marks or header.unique & k.RESENT
        # Pending calls mean that the previous daemon has passed this check and begun the change. It must finish.
        if may_have_report and not self._calls.pending:
            self._report(header, body)
        try:
            return handler(header, body)
        except Fenced:  # if a rejection during the request has caused this, remove its marks: it is reported now
            self._report(header, body)
            raise

    def _report_after(self, handler: Handler, header: k.Header, body: k.Body) -> Answer:
        answer = handler(header, body)
        if self._rejections.marks or header.unique & k.RESENT:
            self._report(header, body)
        return answer

    def _report(self, header: k.Header, body: k.Body) -> None:
        """Raise EIO if a request concerns a marked subject, and remove those marks."""
        marked = [subject for subject in self._subjects(header, body) if subject in self._rejections.marks]
        if marked:
            # The marks also keep dirty data that depends on the rejected change from being committed. Make those files
            # fail for good before the marks are removed.
            for content in tuple(self._contents.values()):
                content.check_rejected()
        self._rejections.report(header.unique, marked)

    def _subjects(self, header: k.Header, body: k.Body) -> Iterator[Subject]:
        """Yield the subjects whose marks make a request fail."""
        node = self._nodes.get(header.node)
        affected = [node]
        match body:
            case k.Open() if not body.flags & (os.O_ACCMODE | os.O_TRUNC):  # it only reads
                return
            case k.Write() if not body.flags & os.O_DSYNC:  # it does not sync
                return
            case k.GetXattr() if body.name != STORED:  # only reading that attribute syncs
                return
            case k.FsyncDirectory() | k.GetXattr():  # both sync the whole mount
                yield WHOLE_MOUNT
            case k.Rename():
                affected = [self._child(header.node, body.name), self._child(body.new_parent, body.new_name)]
            case k.Link():
                affected = [self._nodes.get(body.node)]
            case k.CopyRange():
                affected = [self._nodes.get(body.target_node)]
            case _ if node is not None and node.kind is Kind.DIRECTORY:
                # A directory is marked for any rejection below it. Only its own fsync or rename reports that, and not,
                # for example, the creation of an entry in it.
                affected = []
        yield SESSION, session_of(header.pid)
        for affected_node in affected:
            if affected_node is not None:
                yield INODE, affected_node.inode

    def _child(self, directory_id: int, name: str) -> Node | None:
        directory = self._nodes.get(directory_id)
        return None if directory is None else directory.children.get(name)

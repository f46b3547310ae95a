"""The handlers of the requests that locate and allocate chunks."""

from dfs.master.component import Component
from dfs.master.files.chunk_locator import ChunkLocator
from dfs.master.leadership import Leadership
from dfs.master.state.operations.declarations import read, request
from dfs.master.state.operations.lookups import LISTED, LITERAL, follow
from dfs.master.state.operations.rights import APPEND, LIST, READ, Need, Rights, on_path, on_root, to_read_tree
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext


class ChunkRequests:
    """Serves requests with a `ChunkLocator`, which does not know whether this master is the leader."""

    def __init__(self, locator: ChunkLocator, leadership: Leadership) -> None:
        self._locator, self._leadership = locator, leadership

    def component(self) -> Component:
        return Component(
            reads={m.Locate: self._locate, m.LocateMany: self._locate_many, m.LocateFiles: self._locate_files},
            handlers={m.Allocate: self._allocate},
        )

    @read(m.Locate, paths={"path": follow(on_deleted=True)}, rights=on_path(READ), is_counted=True)
    def _locate(self, query: m.Locate) -> m.Message:
        return self._locator.locate(query, has_heartbeats=self._leadership.is_leader)

    @read(m.LocateMany, paths={"path": LISTED}, rights=to_read_tree(READ | LIST), is_counted=True)
    def _locate_many(self, query: m.LocateMany) -> m.Message:
        return self._locator.locate_many(query, has_heartbeats=self._leadership.is_leader)

    @read(
        m.LocateFiles,
        paths={"paths": LITERAL},
        rights=Rights(lambda it: [Need(READ, path) for path in it.paths] or [Need(READ)]),
        is_counted=True,
    )
    def _locate_files(self, query: m.LocateFiles) -> m.Message:
        return self._locator.locate_files(query, has_heartbeats=self._leadership.is_leader)

    @request(m.Allocate, paths={}, rights=on_root(APPEND), is_audited=False, is_counted=True)
    async def _allocate(self, message: m.Allocate, _context: RequestContext) -> m.Message:
        """Allocate chunks without confirming leadership, because an allocation guarantees nothing.

        A deposed leader that does not know it yet can allocate safely. Handles are random, so they do not collide.
        Tokens are signed with the key that all masters share. Placement uses heartbeats from within `dead_after`, as on
        the real leader, and the client retries a failed chain elsewhere. The chunks are invisible until their commit,
        which the real leader validates against its own state: it rejects unregistered servers and chunks allocated more
        than `orphan_grace` ago (docs/internals/healing.md). A round trip to the other masters would add nothing.
        """
        self._leadership.require()
        return self._locator.allocate(message)

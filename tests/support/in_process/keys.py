"""One in-process master with access keys, driven synchronously and without sockets."""

import asyncio
import hashlib
from typing import Any

from dfs.errors import DfsError
from dfs.master.state.queries.listings import list_quotas, list_snapshots, list_trash, list_tree
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.parts import CallId, NewChunk, NewExtent
from dfs.net.security.caller import NODE, Caller
from dfs.rules.checksum import crc32c
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, SessionId
from dfs.runtime.clock import Deadline
from tests.support.in_process.masters import FakeChunkServer, MasterTrio, serve

ALL = sum(~m.KeyRights.GOVERN)
EXTENTS = (NewExtent(0, 0, 4),)


def content(data: bytes = b"data") -> tuple[tuple[NewChunk, ...], tuple[NewExtent, ...]]:
    """Return the `chunks` and `extents` of a commit with inline data."""
    return (NewChunk(ChunkHandle(b""), len(data), crc32c(data), (), data),), (NewExtent(0, 0, len(data)),)


class User:
    """A client with one session. `send` returns an error as an `ErrorReply`; `do` asserts that there is none."""

    def __init__(self, world: World, caller: Caller, session: bytes = b"s" * 16) -> None:
        self.world, self.caller, self.session, self.sequence = world, caller, SessionId(session), 0

    def build(self, kind: type[m.Message], *arguments: Any, **keywords: Any) -> m.Message:
        if not issubclass(kind, m.Mutation):
            return kind(*arguments, **keywords)
        self.sequence += 1
        return kind(CallId(self.session, self.sequence, self.sequence), *arguments, **keywords)

    async def request(self, message: m.Message, to: str = "m1") -> Any:
        context = RequestContext("10.0.2.1:5000", 1, Deadline.after(30), self.caller)
        try:
            return await serve(self.world.trio.masters[to], message, context)
        except DfsError as error:
            return m.ErrorReply.of(error)

    def send(self, kind: type[m.Message], *arguments: Any, **keywords: Any) -> Any:
        return self.world.run(self.request(self.build(kind, *arguments, **keywords)))

    def do(self, kind: type[m.Message], *arguments: Any, **keywords: Any) -> Any:
        reply = self.send(kind, *arguments, **keywords)
        assert not isinstance(reply, m.ErrorReply), reply
        return getattr(reply, "status", reply)

    def code(self, kind: type[m.Message], *arguments: Any, **keywords: Any) -> str:
        return getattr(self.send(kind, *arguments, **keywords), "code", "ok")

    def put(self, path: str, data: bytes = b"data", **keywords: Any) -> Any:
        return self.do(m.CommitFile, path, *content(data), 1, **{"parents": True, **keywords})

    def symlink(self, target: str, path: str) -> Any:
        return self.do(m.CreateFile, path, None, True, True, target.encode())


class World:
    """Masters and one chunk server. `admin` has the cluster secret. Use it as a context manager."""

    def __init__(self, names: tuple[str, ...] = ("m1",), level: int = LEVEL, **settings: Any) -> None:
        self._runner = asyncio.Runner()
        self.run = self._runner.get_loop().run_until_complete
        self.trio = self.run(MasterTrio(names, replication=1, **settings).start(level))
        self.master, self.state = self.trio.leader, self.trio.leader.state
        self.server = FakeChunkServer(self.trio, 1)
        self.run(self.server.join())
        self.admin = User(self, NODE, b"a" * 16)

    def __enter__(self) -> World:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._runner.close()
        if kind is None:
            assert self.state.fault is None, self.state.fault
            self.state.check_invariants()

    def key(self, name: str, root: str = "/data", rights: int = ALL, **keywords: Any) -> User:
        key_id = hashlib.sha256(name.encode()).digest()[:16]
        return self.user(self.admin.do(m.CreateKey, key_id, name, root, int(rights), **keywords).key)

    def user(self, key: m.KeyRecord) -> User:
        return User(self, Caller(key.key_id, key.generation, key.secret_number))

    def files(self) -> object:
        """Return everything that a denied request must leave unchanged."""
        state = self.state
        trees = (
            list_tree(state.parts, "/", "", 1000),
            list_trash(state.parts, 0, 1000),
            list_snapshots(state.parts, "/", ("", "")),
        )
        quotas = list_quotas(state.parts, "/", "", is_effective=False)
        return (
            trees,
            quotas,
            list(state.parts.keys),
            state.parts.locks.holder_count,
            len(state.parts.tails),
            len(state.parts.chunks),
        )

"""A replicated state with one client, whose invariants are checked after every command."""

import dfs.master.assembly  # noqa: F401 - declares the reads, whose paths `followed` resolves
from dfs.errors import Overloaded
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import ExpireLocks, ExpireTrash, PutServer, RaiseLevel, SweepAhead
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.queries.listings import stat_path
from dfs.master.state.queries.open_files import plan_pins
from dfs.net import messages as m
from dfs.net.parts import CallId, NewChunk, NewExtent
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, SessionId

SERVERS = (ServerId(b"c" * 16),)
SESSION = SessionId(b"s" * 16)


class Master:
    """A state and one client. With `reloads`, a twin is rebuilt from an export before every command."""

    def __init__(self, level=LEVEL, *, reloads=False):
        self.state, self.sequence, self.reloads, self.now_ms = MasterState(replication=1), 0, reloads, 1000
        self.apply(PutServer(SERVERS[0], "c", "h:1", ""))
        self.apply(RaiseLevel(level))

    def apply(self, command):
        twin = MasterState()
        if self.reloads:
            twin.load(import_pieces(list(export_lines(self.state.dump(), cluster="c", log_index=1))))
        reply = self.state.apply(self.now_ms, command)
        assert self.state.fault is None, self.state.fault
        self.state.check_invariants()
        if self.reloads:
            assert twin.apply(self.now_ms, command) == reply
            assert list(twin.dump()) == list(self.state.dump())
        return reply

    def send(self, kind, *arguments, **keywords):
        self.sequence += 1
        command = kind(CallId(SESSION, self.sequence, self.sequence), *arguments, **keywords)
        while getattr(reply := self.apply(command), "code", "") == "overloaded":
            if self.state.parts.sweeps:
                self.advance()
        return reply

    def advance(self):
        """Do one step of what requests wait for, and as little else as possible."""
        wanted = self.state.parts.sweeps.take_wanted()
        self.apply(ExpireTrash(0) if wanted is None else SweepAhead(*wanted, 1000))

    def do(self, kind, *arguments, **keywords):
        reply = self.send(kind, *arguments, **keywords)
        assert not isinstance(reply, m.ErrorReply), reply
        return getattr(reply, "status", reply)

    def error(self, kind, *arguments, **keywords):
        return getattr(self.send(kind, *arguments, **keywords), "code", None)

    def content(self, size):
        handle = ChunkHandle((self.sequence + 1).to_bytes(16, "big"))
        return (NewChunk(handle, size, 7, SERVERS),), (NewExtent(0, 0, size),)

    def put(self, path, size=10, **keywords):
        return self.do(m.CommitFile, path, *self.content(size), 1, overwrite=True, parents=True, **keywords)

    def append(self, path, size):
        return self.do(m.AppendExtents, path, *self.content(size))

    def stat(self, path):
        while True:
            try:
                return stat_path(self.state.parts, followed(self.state.parts, m.Stat(path, is_itself=True)).path)
            except Overloaded:
                self.advance()

    def keep_open(self, *numbers):
        if (command := plan_pins(self.state.parts, numbers)) is not None:
            assert self.apply(command) == m.Done()

    def serve(self, seconds):
        self.apply(ExpireLocks(m.HOLDER_LEASE_MS, seconds * 1000, 1))
        self.settle()

    def settle(self):
        while self.state._parts.has_steps:
            self.apply(ExpireTrash(0))

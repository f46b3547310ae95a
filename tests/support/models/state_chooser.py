"""A random generator of all kinds of commands, for tests that need no reference model."""

from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any

import dfs.master.assembly  # noqa: F401 - declares the reads, whose paths `followed` resolves
from dfs.errors import DfsError
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import BeginTail, CommitTail, ExpireLocks, ExpireSessions, ForgetAppenders, PinInodes
from dfs.master.state.handlers.schedule_commands import RunSchedule
from dfs.master.state.levels import LEVEL_INODES
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.queries.listings import list_snapshots, list_trash, list_tree, stat_path
from dfs.net import messages as m
from dfs.net import parts
from dfs.paths import at_inode, join
from dfs.rules.ids import ChunkHandle, SessionId
from tests.support.models.feature_chooser import HOUR_MS, FeatureChooser
from tests.support.models.naive_attributes import PRESENT, NaiveDirectory
from tests.support.models.naive_state import NaiveFile
from tests.support.models.state_commands import NAMES, SERVERS, Chooser, tree_of


def model_view(state: MasterState) -> Any:
    """Return a stand-in for the reference model, with the fields that a `Chooser` reads."""
    snapshots: dict[str, dict[str, Any]] = {}
    for item in list_snapshots(state.parts, "/", ("", ""))[0]:
        tree = _nodes(state, join(join(item.directory, ".snapshot"), item.name))
        snapshot_dir = snapshots.setdefault(item.directory, {})
        snapshot_dir[item.name] = SimpleNamespace(
            tree={"" if path == "/" else path: node for path, node in tree.items()}
        )
    trash = {entry.trash_id: entry for entry in list_trash(state.parts, 0, 1000)[0]}
    chunks = {handle: state.parts.chunks.view(handle) for handle, _ in state.parts.chunks.chunks()}
    servers = {server.server_id: server for server in state.parts.servers.all()}
    return SimpleNamespace(
        tree=_nodes(state), snapshots=snapshots, trash=trash, chunks=chunks, servers=servers, level=state.level
    )


def _nodes(state: MasterState, root: str = "") -> dict[str, NaiveFile | int]:
    return {
        path: NaiveFile(*shape) if len(shape) > 2 else NaiveDirectory(*shape)  # type: ignore[arg-type,misc]  # as tree_of makes them
        for path, shape in tree_of(state, root).items()
    }


class StateChooser(Chooser):
    """A `Chooser` that reads a real state, and adds record append commands and those of feature level 3."""

    def __init__(self, rng: Random, state: MasterState) -> None:
        super().__init__(rng, model_view(state), present=PRESENT)
        self.state = state
        self.features = FeatureChooser(self, state)
        self.inodes: list[int] = [1]  # every inode seen so far, including deleted and released ones

    def mixed(self) -> tuple[Callable[[parts.CallId], m.Message] | m.Message, SessionId, int, str]:
        """Like `step`, with all kinds of commands."""
        self.model = model_view(self.state)
        seen = [status.inode for status in list_tree(self.state.parts, "/", "", 1000)[0]]
        self.inodes = list(dict.fromkeys(self.inodes + seen))
        what, session, passed_ms, extra = self.step()
        choice = self.rng.random()
        if choice < 0.17:
            what = self.tail()
        elif choice < 0.37 and self.state.level >= LEVEL_INODES:
            what = self.link_command()
        elif choice < 0.65 and self.state.level >= LEVEL_INODES:
            what = self.features.command()
        if isinstance(what, RunSchedule) and self.flag():
            passed_ms = HOUR_MS
        return what, session, passed_ms, extra

    def path(self, *, fresh: bool = False) -> str:
        rng = self.rng
        if self.state.level < LEVEL_INODES or rng.random() < 0.75:
            return super().path(fresh=fresh)
        return at_inode(rng.choice(self.inodes[-12:]), *([rng.choice(NAMES)] if rng.random() < 0.2 + fresh / 2 else []))

    def link_command(self) -> Callable[[parts.CallId], m.Message] | m.Message:
        """Generate a command of feature level 3, or one that advances the lease of the unlinked list."""
        rng, tree = self.rng, self.model.tree
        path, other, fresh, x = self.path(), self.path(), self.path(fresh=True), self.flag()
        file = rng.choice([known for known in tree if isinstance(tree[known], NaiveFile)] or ["/"])
        new = parts.NewAttributes(mtime_us=5, mtime_rest_ns=rng.choice([0, 999, 1000]))
        self.inodes.append(self.state._parts.namespace.next_id)  # what `CreateTemporary` would allocate
        return rng.choice(
            [
                lambda call: m.Link(call, file, fresh, x, True),
                lambda call: m.Link(call, file, fresh, x, True),
                lambda call: m.Link(call, file, fresh, x),
                lambda call: m.Link(call, path, fresh, x),
                lambda call: m.Exchange(call, path, other),
                lambda call: m.CreateTemporary(call, rng.choice(["/", path]), new),
                lambda call: m.Truncate(call, path, 20, mtime_ns=rng.choice([7001, -1])),
                lambda call: m.Delete(call, path, True, x),
                PinInodes(tuple(rng.sample(self.inodes, len(self.inodes) // 2))),
                ExpireLocks(m.HOLDER_LEASE_MS, rng.choice([10_000, 60_000]), 1),
            ]
        )

    def tail(self) -> m.Message:
        rng, opened = self.rng, self.state.parts.tails.all()
        what = rng.randrange(12)
        if what == 0:
            return ForgetAppenders(rng.choice([0, 1, 900, 5_000]), rng.choice([0, 1, 9]))
        if what == 1:
            return ExpireSessions(rng.choice([0, 60_000]), 1)
        if what < 7 or not opened:
            return self.begin()
        return self.seal(rng.choice(opened).path, is_valid=rng.random() < 0.9)

    def begin(self) -> BeginTail:
        rng, path = self.rng, self.path(fresh=self.rng.random() < 0.3)
        try:
            path = followed(self.state.parts, m.OpenTail(path)).path
            status = stat_path(self.state.parts, path)
            inode, version = status.inode, status.version
        except DfsError:
            path, inode, version = path.replace("\0", ""), 0, 0  # the leader proposes only resolved paths
        handle = ChunkHandle(self.next_number.to_bytes(16, "big"))
        self.next_number += 1
        servers = rng.sample(SERVERS[:3], rng.randint(1, 3))
        return BeginTail(
            path,
            inode,
            version + (rng.random() < 0.05),
            rng.choice([handle] * 9 + [self.handle()]),
            (*servers,),
            9,
            self.flag(),
        )

    def seal(self, path: str, *, is_valid: bool = True) -> CommitTail:
        """Return a valid seal of an open tail, or one with a random handle unless `is_valid`."""
        rng, tail = self.rng, self.state.parts.tails.at(path)
        assert tail is not None
        length = rng.choice([0, 1, 5, 9])
        servers = tail.servers[rng.randrange(len(tail.servers)) :] if length else ()
        ids = [bytes([number]) * 16 for number in range(4)]
        known = [parts.AppenderState(name, rng.randrange(9), (rng.randrange(9),)) for name in rng.sample(ids, 2)]
        handle = tail.handle if is_valid else self.handle()
        return CommitTail(path, handle, length, 5 if length else 0, servers, (*known,), (*rng.sample(ids, 2),))

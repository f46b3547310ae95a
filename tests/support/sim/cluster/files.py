"""Compares the files of the masters' state with what the clients wrote.

The log supplies only what a client cannot know: the order of concurrent requests, and whether an unacknowledged request
or record took effect. Each copy of the metadata has its own `FileModel`, so a restore also restores the expectation.

Only `dfs admin seal --discard` and the forced removal of a tail's last server may discard acknowledged records. The
model has no hard links, inline chunks or deferred changes of a mount. Each file has one appender, which never resends a
record; tests/sim/test_tail_seeds.py covers concurrent appenders and retries.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterator

from dfs.master.state import commands as c
from dfs.master.state.content.extents import HOLE
from dfs.master.state.file_extents import extents_in
from dfs.master.state.handlers.relocation import RelocateExtents
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.file_walk import entries_after
from dfs.master.state.tree.nodes import File, Node
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.net.stamps import HISTORY
from dfs.rules.ids import ChunkHandle, ServerId, id_text
from tests.support.sim.cluster.contents import Content, Piece, cut, joined, size_of, zeros
from tests.support.sim.cluster.file_model import FileModel, snapshot_path, trash_path
from tests.support.sim.cluster.versions import VersionCheck, is_waiting
lazy from tests.support.sim.cluster.cluster import SimCluster
lazy from tests.support.sim.cluster.log import Replication
lazy from tests.support.sim.cluster.oracle import Oracle

FILE_COMMANDS = (m.Mutation, c.BeginTail, c.ReopenTail, c.CommitTail, c.ExpireVersions, RelocateExtents)


class Files:
    def __init__(self, cluster: SimCluster, oracle: Oracle) -> None:
        self._cluster, self._oracle = cluster, oracle
        self.written: dict[ChunkHandle, Content] = defaultdict(tuple)  # every copy of a chunk has a prefix of this
        self.puts: dict[CallId, Content] = {}
        self._numbers = itertools.count(1)
        self._committed: set[CallId] = set()
        self._tail_paths: dict[ChunkHandle, str] = {}
        self._given_up: set[str] = set()  # the files whose open tail an administrator has agreed to lose
        self._forced_out: set[str] = set()  # the names or IDs of the servers that one has removed with --force

    # --- what the clients do

    def new_write(self, kind: str, size: int) -> Content:
        """Return content that differs from that of every other write."""
        return (Piece(f"{kind} {next(self._numbers)}", 0, size),)

    def record_request(self, request: m.Message) -> None:
        if isinstance(request, m.EndTail) and request.gives_up:
            self._given_up.add(request.path)
        elif isinstance(request, m.RemoveServer) and request.is_forced:
            self._forced_out.add(request.name)

    def acknowledge_put(self, path: str, call: CallId) -> None:
        self._cluster.count("put acknowledged", path)
        if call not in self._committed:
            self._oracle.report(f"the put of {path} is acknowledged, but not committed")

    def acknowledge_record(self, path: str, handle: ChunkHandle, end: int) -> None:
        """Check a record. One that the fenced servers already had may be acknowledged after the seal."""
        self._cluster.count("record acknowledged", handle, end)
        self._oracle.acknowledged[handle] = end
        if self._tail_paths.get(handle) != path:
            self._oracle.report(f"a record is acknowledged in {handle[:4].hex()}, which is not a tail of {path}")
        if (length := self._cluster.replication.lineage.files.sealed_tails.get(handle)) is not None:
            self.check_seal(handle, length)

    # --- what the masters do

    def check_seal(self, handle: ChunkHandle, length: int) -> None:
        """Check the length at which a server seals a tail. That is final even if no master commits it."""
        if length < (needed := self._oracle.acknowledged.get(handle, 0)):
            self._oracle.report(f"{handle[:4].hex()} is sealed at {length} of {needed} bytes of acknowledged records")

    def record_commit(self, replication: Replication, command: m.Message, reply: m.Message) -> None:
        model = replication.lineage.files
        match command:
            case _ if isinstance(reply, m.ErrorReply):
                pass
            case c.AsKey():
                self.record_commit(replication, c.decode_command(command.entry)[1], reply)
            case m.CommitFile():
                self._committed.add(command.call)
                is_versioned = model.versions.settings(command.path).state is m.VersioningState.ENABLED
                is_trashed = command.trashes_replaced and replication.parts.trash_keep_ms and not is_versioned
                if is_trashed and command.path in model.contents:
                    model.contents[trash_path(replication.parts.trash.next_id - 1)] = model.contents[command.path]
                model.contents[command.path] = self.puts.get(command.call, ())
            case m.WriteRange():
                model.write(command.path, command.offset, self.puts[command.call])
            case m.Mutation():
                model.apply(command, reply)
            case c.BeginTail() | c.ReopenTail():
                model.contents.setdefault(command.path, ())
                model.open_tails[command.handle] = command.path
                self._tail_paths.setdefault(command.handle, command.path)
                self._given_up.discard(command.path)
            case c.CommitTail():
                self._close_tail(model, command.handle, command.length)
            case c.ChangeReplicas() if self._is_forced_out(command.server_id):  # a tail goes with its last server
                for change in command.changes:
                    if not replication.parts.tails.of_handle(change.handle):
                        model.open_tails.pop(change.handle, None)
        if isinstance(command, FILE_COMMANDS) or replication.lineage.was_blocked:
            when = f"after {type(command).__name__}"
            versions = VersionCheck(self._cluster, replication, self._read, when)
            if not isinstance(reply, m.ErrorReply):
                versions.apply(command, reply)
            versions.compare()
            self.compare(replication, when)
        replication.lineage.was_blocked = replication.parts.is_blocked

    def _is_forced_out(self, server_id: ServerId) -> bool:
        return bool(self._forced_out & {id_text(server_id), self._cluster.server_of(server_id).name})

    def _close_tail(self, model: FileModel, handle: ChunkHandle, length: int) -> None:
        """Expect every acknowledged record, and those others that fit whole into the sealed length."""
        path, records = model.open_tails.pop(handle), self.written[handle]
        if not length and path in self._given_up:
            return
        while size_of(records) > max(length, self._oracle.acknowledged.get(handle, 0)):
            records = records[:-1]
        model.contents[path] += records
        model.sealed_tails[handle] = length

    # --- the comparison

    def check(self, replication: Replication, when: str) -> None:
        versions = VersionCheck(self._cluster, replication, self._read, when)
        versions.compare()
        versions.compare_snapshots()
        self.compare(replication, when)

    def compare(self, replication: Replication, when: str) -> None:
        """Compare all files, including those in snapshots and in the trash entries that have not expired."""
        parts, model = replication.parts, replication.lineage.files
        roots = dict(_roots(parts))
        found = {path: self._read(parts, file) for root in roots.items() for path, file in _files(*root)}
        expected = {path: it for path, it in model.contents.items() if path.partition("/")[0] in roots}
        for path in sorted(found.keys() | expected.keys()):
            if found.get(path) != expected.get(path) and not is_waiting(parts, path):
                self._oracle.report(f"{when}, {path} has {found.get(path)}, but clients wrote {expected.get(path)}")
        for handle, path in sorted({(it.handle, it.path) for it in parts.tails.all()} ^ model.open_tails.items()):
            self._oracle.report(f"{when}, {path} has lost or gained the open tail {handle[:4].hex()}")

    def _read(self, parts: StateParts, file: File) -> Content:
        found = []
        for _, (handle, offset, length) in extents_in(parts.chunks, file):
            if handle == HOLE:
                found.append(zeros(length))
            elif (chunk := parts.chunks.view(handle)) is not None:
                found.append(cut(self.written[handle], offset, min(length, chunk.length - offset)))
        return joined(*found)


def _roots(parts: StateParts) -> Iterator[tuple[str, Node]]:
    yield "", parts.find("/")
    for directory, name, _, root in parts.snapshots.roots():
        yield snapshot_path(directory, name), root
    trash_id = 0
    while trash_id := parts.trash.next_after(trash_id):
        yield trash_path(trash_id), parts.trash.get(trash_id).node


def _files(path: str, node: Node) -> list[tuple[str, File]]:
    if isinstance(node, File):
        return [(path, node)]
    return [
        (f"{path}/{name}", it) for name, it in entries_after(node, "") if isinstance(it, File) and HISTORY not in name
    ]

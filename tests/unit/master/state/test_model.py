"""The replicated state, compared with a naive reference model on random command sequences."""

from collections.abc import Collection
from contextlib import suppress
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from dfs.errors import VersionMismatch
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import PutServer, RaiseLevel, encode_command
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.content.inline import on_servers
from dfs.master.state.queries.listings import list_quotas, list_snapshots, list_trash
from dfs.master.state.queries.space import space_status
from dfs.master.state.tree import sharing
from dfs.net import messages as m
from dfs.net import parts
from dfs.paths import join
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, SessionId
from tests.support.models.naive_attributes import DIRECTORY, PRESENT
from tests.support.models.naive_snapshots import NaiveWholeState
from tests.support.models.naive_state import NaiveFile
from tests.support.models.state_commands import (
    KEEP_MS,
    SERVERS,
    SESSIONS,
    Chooser,
    tree_of,
    with_present,
    without_sessions,
)

pytestmark = pytest.mark.long

LEAVE = ChunkMap.drop_inline_data


class History:
    """Two masters and the model, given the same commands. One master is occasionally reloaded from a checkpoint."""

    def __init__(self, *, reloads_always: bool = False) -> None:
        self.reloads_always = reloads_always
        self.first, self.second = (MasterState(trash_keep_ms=KEEP_MS, replication=2) for _ in range(2))
        self.model = NaiveWholeState(trash_keep_ms=KEEP_MS, replication=2)
        self.now_ms = 1_000
        self.sequences = dict.fromkeys(SESSIONS, 0)
        for server_id in SERVERS[:3]:
            self.apply(PutServer(server_id, "c", "h:1", "rack"))

    def apply(self, command: m.Message) -> m.Message:
        reply = self.apply_once(command)
        while isinstance(reply, m.ErrorReply) and reply.code == "overloaded":  # a large directory is being copied
            self.first.check_invariants()
            reply = self.apply_once(command)
        expected = self.model.apply(self.now_ms, command)
        assert (reply.code if isinstance(reply, m.ErrorReply) else "") == expected, (command, reply)
        assert self.first.fault is None
        if isinstance(reply, m.CommitManyReply):
            assert [(failure.index, failure.code) for failure in reply.failures] == self.model.failures
        return reply

    def apply_once(self, command: m.Message) -> m.Message:
        command = with_present(self.first, command)
        reply = self.first.apply(self.now_ms, command)
        assert self.second.apply_encoded(encode_command(self.now_ms, command)) == reply
        if self.reloads_always:
            self.reload()
        return reply

    def reload(self) -> None:
        pieces = list(self.second.dump())
        assert list(import_pieces(list(export_lines(pieces, cluster="c", log_index=1)))) == pieces
        loading = self.second.begin_load(pieces)
        while not loading.step():
            pass
        loading.install()
        while not loading.step():
            pass  # frees the old state, including shared subtrees
        assert list(self.second.dump()) == pieces

    def step(self, make: Any, session: SessionId, passed_ms: int, extra: str) -> None:
        self.now_ms += passed_ms
        before = without_sessions(self.first)
        if isinstance(make, m.Message):
            command = make
            self.apply(command)
        else:
            self.sequences[session] += 1
            sequence = self.sequences[session]
            command = make(parts.CallId(session, sequence, max(1, sequence - 3)))
            reply = self.apply(command)
            if isinstance(reply, m.ErrorReply):
                assert without_sessions(self.first) == before, "an error changed something"
            if extra == "replay":
                after = list(self.first.dump())
                assert self.first.apply(self.now_ms, command) == reply
                assert self.second.apply(self.now_ms, command) == reply
                assert list(self.first.dump()) == after, "a replay changed something"
        if extra == "reload":
            self.reload()
        self.first.check_invariants()
        self.second.check_invariants()
        self.compare()

    def compare(self) -> None:
        state, model = self.first, self.model
        tree = tree_of(state)
        assert tree == {path: _shape(node) for path, node in model.tree.items()}
        entries, _ = list_trash(state.parts, 0, 1000)
        assert [(e.trash_id, e.path, e.size, e.deleted_ms, e.expires_ms) for e in entries] == [
            (number, e.path, model.size_of(e.tree), e.deleted_ms, e.deleted_ms + model.trash_keep_ms)
            for number, e in model.trash.items()
        ]
        used = model.references()
        assert dict(state.parts.chunks.chunks()).keys() == model.chunks.keys()
        for handle, chunk in model.chunks.items():
            view = state.parts.chunks.view(handle)
            assert view is not None
            assert (view.length, view.crc, view.servers) == (chunk.length, chunk.crc, tuple(sorted(chunk.servers)))
            assert (view.is_inline, state.parts.chunks.inline.get(handle)) == (bool(chunk.content), chunk.content)
            assert view.goal == max(used[handle])
            if model.snapshots:  # a file that is shared between trees holds only one reference
                assert 1 <= view.reference_count <= len(used[handle])
            else:
                assert view.reference_count == len(used[handle])
        assert {item.handle: set(item.servers) for item in state.parts.chunks.garbage()} == model.garbage
        modes = {
            server.server_id: (server.is_leaving, server.maintenance_until_ms) for server in state.parts.servers.all()
        }
        assert modes == {server_id: model.modes.get(server_id, (False, 0)) for server_id in model.servers}
        assert state.parts.balance == model.balance
        tallies: dict[tuple[tuple[ServerId, ...], int], list[int]] = {}
        for handle, chunk in model.chunks.items():
            if chunk.content:
                continue  # inline chunks are not re-replicated
            tally = tallies.setdefault((tuple(sorted(chunk.servers)), max(used[handle])), [0, 0])
            tally[0] += 1
            tally[1] += chunk.length
        rows = [row for piece in state.parts.chunks.sets_to_heal() for row in piece]
        assert {(row.servers, row.goal): [row.count, row.size] for row in rows} == tallies
        self.compare_space()
        self.compare_snapshots()

    def compare_snapshots(self) -> None:
        state, model = self.first, self.model
        for path, snapshot_dir in model.snapshots.items():
            for name, snapshot in snapshot_dir.items():
                expected = {known or "/": _shape(node) for known, node in snapshot.tree.items()}
                assert tree_of(state, join(join(path, ".snapshot"), name)) == expected
        listed, _ = list_snapshots(state.parts, "/", ("", ""))
        assert [(item.directory, item.name, item.created_ms, item.size) for item in listed] == [
            (path, name, snapshot.created_ms, model.size_of(snapshot.tree))
            for path, snapshot_dir in sorted(model.snapshots.items())
            for name, snapshot in sorted(snapshot_dir.items())
        ]
        quotas, _ = list_quotas(state.parts, "/", "", is_effective=False)
        assert [(q.path, q.names, q.stored_size, (q.names_used, q.stored_size_used)) for q in quotas] == [
            (path, quota.names, quota.stored_size, model.used(path)) for path, quota in sorted(model.quotas.items())
        ]

    def compare_space(self) -> None:
        model = self.model
        live = set(SERVERS[:2])
        space = space_status(self.first.parts, live)
        files = [node for node in model.tree.values() if isinstance(node, NaiveFile)]
        used = model.references()
        on_servers = {handle: chunk for handle, chunk in model.chunks.items() if not chunk.content}
        short = [len(c.servers) < max(used[h]) for h, c in on_servers.items()]
        short_live = [len(c.servers & live) < max(used[h]) for h, c in on_servers.items()]
        assert space.file_count == len(files)
        assert space.directory_count == len(model.tree) - len(files) - 1
        assert space.live_size == sum(file.size for file in files)
        assert (space.trash_count, space.trash_size) == (
            len(model.trash),
            sum(model.size_of(entry.tree) for entry in model.trash.values()),
        )
        assert space.chunk_count == len(model.chunks)
        assert space.chunk_stored_size == sum(c.length * len(c.servers) for c in model.chunks.values())
        assert (space.under_replicated, space.under_replicated_live) == (sum(short), sum(short_live))
        assert space.missing == sum(not c.servers & live for c in on_servers.values())
        inline = [chunk.length for chunk in model.chunks.values() if chunk.content]
        assert (space.inline_count, space.inline_size) == (len(inline), sum(inline))
        assert space.garbage_count == len(model.garbage)
        kept = [snapshot for snapshot_dir in model.snapshots.values() for snapshot in snapshot_dir.values()]
        assert space.snapshot_count == len(kept)
        assert space.snapshot_size == sum(model.size_of(snapshot.tree) for snapshot in kept)


def _shape(node: NaiveFile | int) -> object:
    if isinstance(node, NaiveFile):
        return node.extents, node.replication, node.mtime_ms, node.attrs
    return int(node), getattr(node, "attrs", DIRECTORY)


def _run(rng: Random, count: int, *, reloads_always: bool = False) -> None:
    history = History(reloads_always=reloads_always)
    if rng.random() < 0.8:
        history.apply(RaiseLevel(LEVEL))
    chooser = Chooser(rng, history.model, present=PRESENT)
    for _ in range(count):
        history.step(*chooser.step())
    assert list(history.first.dump()) == list(history.second.dump())


@pytest.mark.guarantee("Requests are applied exactly once")
@pytest.mark.guarantee("Snapshots are immutable")
@pytest.mark.guarantee("Needed replicas are never removed")
@pytest.mark.parametrize("seed", range(8))
def test_random_histories_match_model(seed: int) -> None:
    _run(Random(seed), 100)


@pytest.mark.parametrize("seed", range(5))
def test_histories_with_incremental_copies_match_model(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sharing, "IMMEDIATE_COPY_MAX", 1)
    monkeypatch.setattr(sharing, "STEP_MAX", 1)
    _run(Random(1000 + seed), 100, reloads_always=True)


@settings(max_examples=30, deadline=None, suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large])
@given(st.randoms(use_true_random=False), st.integers(1, 30))
def test_hypothesis_histories_match_model(rng: Random, count: int) -> None:
    _run(rng, count)


@settings(max_examples=100, deadline=None)
@given(
    st.one_of(st.binary(max_size=80), st.tuples(st.integers(0, 1 << 63), st.integers(0, 0x900), st.binary(max_size=60)))
)
def test_random_bytes_in_log_change_nothing(entry: Any) -> None:
    state = MasterState()
    data = entry if isinstance(entry, bytes) else msgspec.msgpack.encode(entry)
    before = list(state.dump())
    with suppress(VersionMismatch):
        assert isinstance(state.apply_encoded(data), m.Message)
    assert state.fault is None
    state.check_invariants()
    assert list(state.dump())[1:] == before[1:]


# --- mutation tests: the comparison must detect each of these faulty versions of `drop_inline_data`


def lose_bytes(chunks: ChunkMap, handle: ChunkHandle, _servers: Collection[ServerId]) -> None:
    """Drop the inline data without checking that any server has a replica."""
    chunk = chunks._find(handle)
    if chunk is not None and handle in chunks.inline:
        chunks.inline.drop(handle)
        chunks._move(chunk, on_servers(chunk.replicas.servers), chunk.replicas.goal)


def move_late(chunks: ChunkMap, handle: ChunkHandle, servers: Collection[ServerId]) -> None:
    """Overwrite a chunk's current replica locations with stale ones."""
    chunk = chunks._find(handle)
    if chunk is not None and handle not in chunks.inline:
        chunks._move(chunk, tuple(sorted(servers)), chunk.replicas.goal)
    LEAVE(chunks, handle, servers)


@pytest.mark.parametrize("wrong", [lose_bytes, move_late])
def test_model_detects_faulty_inline_move(wrong: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ChunkMap, "drop_inline_data", wrong)
    with pytest.raises(AssertionError):
        _run_some()


def _run_some() -> None:
    for seed in range(12):
        _run(Random(seed), 100)

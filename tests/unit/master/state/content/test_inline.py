"""Inline chunks: their data stays in the state exactly as long as it is needed, and within the memory limit."""

from itertools import count

import pytest

from dfs.errors import DfsError, InvalidArgument, LimitExceeded
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state.checkpoint.checkpoint import read_piece
from dfs.master.state.commands import ChangeReplicas, ForgetServer, InlineMove, MoveInline, PutServer, ReplicaChange
from dfs.master.state.content import inline
from dfs.master.state.content.chunkmap import InlineRows
from dfs.master.state.queries.space import space_status
from dfs.net import messages as m
from dfs.net.parts import CallId, NewChunk, NewExtent
from dfs.rules.ids import ChunkHandle, ServerId, SessionId
from dfs.rules.small_data import INLINE_ACCEPTED_SIZE_MAX

SERVERS = tuple(ServerId(bytes([number]) * 16) for number in range(1, 5))
DATA = b"some bytes"


class Scene:
    """A state with four servers, and helpers that apply a client's commands."""

    def __init__(self) -> None:
        self.state = MasterState(trash_keep_ms=1000)
        self._calls = count(1)
        for server_id in SERVERS:
            self.state.apply(1_000, PutServer(server_id, "c", "h:1", "r"))

    def apply(self, command: m.Message, now_ms: int = 2_000) -> m.Message:
        reply = self.state.apply(now_ms, command)
        self.state.check_invariants()
        if isinstance(reply, m.ErrorReply):
            raise reply.error()
        return reply

    def call(self) -> CallId:
        return CallId(SessionId(b"s" * 16), next(self._calls), 1)

    def put(self, path: str, content: bytes = DATA, *servers: ServerId) -> ChunkHandle:
        number = next(self._calls)
        chunk = NewChunk(ChunkHandle(number.to_bytes(16, "big")), len(content), 7, servers, content)
        extents = (NewExtent(0, 0, len(content)),)
        self.apply(m.CommitFile(CallId(SessionId(b"s" * 16), number, 1), path, (chunk,), extents, 3, overwrite=True))
        return chunk.handle

    def store(self, handle: ChunkHandle, *servers: ServerId) -> None:
        """Register replicas of a chunk on these servers."""
        change = ReplicaChange(handle, True, len(self.state.parts.chunks.inline.get(handle)), 7)
        for server_id in servers:
            self.apply(ChangeReplicas(server_id, (change,)))

    def move(self, handle: ChunkHandle, *servers: ServerId) -> None:
        """Register replicas on these servers, then drop the inline data."""
        self.store(handle, *servers)
        self.apply(MoveInline((InlineMove(handle, servers),)))

    def held(self) -> dict[ChunkHandle, bytes]:
        return dict(self.state.parts.chunks.inline.items())


@pytest.fixture
def scene() -> Scene:
    return Scene()


def test_inline_data_stays_until_last_reference_is_dropped(scene: Scene) -> None:
    handle = scene.put("/a")
    scene.apply(m.Copy(scene.call(), "/a", "/b"))
    scene.apply(m.Truncate(scene.call(), "/a", 4))
    scene.apply(m.CreateSnapshot(scene.call(), "/", "s"))
    scene.apply(m.Delete(scene.call(), "/a", skip_trash=True))
    scene.apply(m.Delete(scene.call(), "/b"))
    scene.apply(m.EmptyTrash(scene.call()))
    assert scene.held() == {handle: DATA}
    scene.apply(m.RemoveSnapshot(scene.call(), "/", "s"))
    assert scene.held() == {}
    assert scene.state.parts.chunks.inline.memory_size == 0
    assert not scene.state.parts.chunks.garbage_handles(), "no server has to delete it"


def test_inline_chunk_is_not_under_replicated(scene: Scene) -> None:
    scene.put("/a")
    space = space_status(scene.state.parts, set(SERVERS))
    assert (space.missing, space.single, space.under_replicated, space.under_replicated_live) == (0, 0, 0, 0)
    assert (space.chunk_count, space.chunk_stored_size, space.inline_count, space.inline_size) == (1, 0, 1, len(DATA))
    live_counts = [live_count for _, live_count, *_ in scene.state.parts.chunks.tallies(set(SERVERS))]
    assert live_counts == [3], "it counts as fully replicated"
    assert not [row for rows in scene.state.parts.chunks.sets_to_heal() for row in rows], "it needs no re-replication"


def test_move_drops_inline_data_and_keeps_all_replicas(scene: Scene) -> None:
    handle = scene.put("/a")
    scene.store(handle, SERVERS[3])
    chunk = scene.state.parts.chunks.view(handle)
    assert chunk is not None
    assert (chunk.is_inline, chunk.servers) == (True, SERVERS[3:])
    assert space_status(scene.state.parts, None).chunk_stored_size == len(DATA)
    scene.move(handle, *SERVERS[:2])
    chunk = scene.state.parts.chunks.view(handle)
    assert chunk is not None
    assert (chunk.is_inline, chunk.servers) == (False, (*SERVERS[:2], SERVERS[3]))
    assert scene.held() == {}


def test_stale_move_changes_nothing(scene: Scene) -> None:
    handle, gone = scene.put("/a"), scene.put("/gone")
    scene.apply(m.Delete(scene.call(), "/gone", skip_trash=True))
    scene.move(handle, *SERVERS[:2])
    scene.apply(ChangeReplicas(SERVERS[0], (ReplicaChange(handle, False),)))
    before = list(scene.state.dump())
    scene.apply(MoveInline((InlineMove(handle, SERVERS[:3]), InlineMove(gone, SERVERS[:2]))))
    assert list(scene.state.dump()) == before


@pytest.mark.parametrize("lost", [SERVERS[0], SERVERS[1]])
def test_inline_data_stays_if_replica_is_lost_during_move(scene: Scene, lost: ServerId) -> None:
    handle = scene.put("/a")
    scene.store(handle, *SERVERS[:2])
    scene.apply(ChangeReplicas(lost, (ReplicaChange(handle, False),)))
    scene.apply(MoveInline((InlineMove(handle, SERVERS[:2]),)))
    assert scene.held() == {handle: DATA}


@pytest.mark.parametrize("servers", [(), (SERVERS[0], ServerId(b"?" * 16)), SERVERS[:2]])
def test_inline_data_stays_unless_all_listed_servers_have_it(scene: Scene, servers: tuple[ServerId, ...]) -> None:
    handle = scene.put("/a")
    scene.store(handle, SERVERS[0])
    scene.apply(MoveInline((InlineMove(handle, servers),)))
    assert scene.held() == {handle: DATA}


def test_replicas_of_deleted_inline_chunk_become_garbage(scene: Scene) -> None:
    handle = scene.put("/a")
    scene.store(handle, SERVERS[1])
    with pytest.raises(DfsError):
        scene.apply(ForgetServer(SERVERS[1]))
    scene.apply(m.Delete(scene.call(), "/a", skip_trash=True))
    assert [(item.handle, item.servers) for item in scene.state.parts.chunks.garbage()] == [(handle, (SERVERS[1],))]


def test_commit_over_memory_limit_is_refused(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inline, "MEMORY_MAX", 2 * (len(DATA) + inline.OVERHEAD))
    first, second = scene.put("/a"), scene.put("/b")
    with pytest.raises(LimitExceeded) as caught:
        scene.put("/c")
    assert caught.value.details == {"inline": "full"}
    assert scene.held().keys() == {first, second}
    scene.move(first, *SERVERS[:3])
    scene.put("/c")


@pytest.mark.parametrize(("content", "servers"), [(DATA, SERVERS[:1]), (bytes(INLINE_ACCEPTED_SIZE_MAX + 1), ())])
def test_invalid_inline_chunk_is_refused(scene: Scene, content: bytes, servers: tuple[ServerId, ...]) -> None:
    with pytest.raises(InvalidArgument):
        scene.put("/a", content, *servers)
    assert scene.held() == {}


def test_checkpoint_and_export_preserve_inline_data(scene: Scene) -> None:
    handles = [scene.put(f"/{number}", bytes([number]) * number) for number in range(1, 9)]
    pieces = list(scene.state.dump())
    assert list(import_pieces(export_lines(pieces, cluster="c", log_index=1))) == pieces
    other = MasterState()
    other.load(pieces)
    other.check_invariants()
    assert list(other.parts.chunks.inline.items()) == list(scene.state.parts.chunks.inline.items()), (
        "loading preserves the order"
    )
    assert list(other.dump()) == pieces
    for handle in handles:
        scene.move(handle, *SERVERS[:3])
    assert not any(isinstance(read_piece(piece), InlineRows) for piece in scene.state.dump())

"""Multi-file commits (`CommitMany`, `CommitTogether`) and paged listing of a tree."""

import random

import pytest

from dfs.errors import LimitExceeded, NotADirectory
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import PutServer
from dfs.master.state.queries.files import content_below
from dfs.master.state.queries.listings import stat_path
from dfs.net import messages as m
from dfs.net.parts import CallId, NewChunk, NewExtent, PackedFile
from dfs.rules.ids import ChunkHandle, ServerId, SessionId

SERVER = ServerId(bytes(16))
SESSION = SessionId(b"s" * 16)


class State:
    """A state with one server, and a client that numbers its calls."""

    def __init__(self) -> None:
        self.state = MasterState()
        self.state.apply(1, PutServer(SERVER, "c", "h:1", ""))
        self._sequence = 0
        self._chunks = 0

    def chunk(self, length: int = 100) -> NewChunk:
        self._chunks += 1
        return NewChunk(ChunkHandle(self._chunks.to_bytes(16, "big")), length, 7, (SERVER,))

    def call(self) -> CallId:
        self._sequence += 1
        return CallId(SESSION, self._sequence, self._sequence)

    def apply(self, command: m.Message) -> m.Message:
        reply = self.state.apply(1000, command)
        self.state.check_invariants()
        return reply

    def pack(self, chunks: list[NewChunk], files: list[PackedFile], **flags: bool) -> list[tuple[int, str]]:
        reply = self.apply(m.CommitMany(self.call(), tuple(chunks), tuple(files), 1, **flags))
        assert isinstance(reply, m.CommitManyReply), reply
        return [(failure.index, failure.code) for failure in reply.failures]


def test_packed_files_share_chunk_until_last_is_deleted() -> None:
    state = State()
    chunk = state.chunk()
    files = [PackedFile(f"/d/{n}", (NewExtent(0, n * 10, 10),)) for n in range(10)]
    assert state.pack([chunk], [*files, PackedFile("/d/empty", ())], parents=True) == []
    view = state.state.parts.chunks.view(chunk.handle)
    assert view is not None
    assert view.reference_count == 10
    assert stat_path(state.state.parts, "/d").file_count == 11
    assert stat_path(state.state.parts, "/d").size == 100
    for n in range(9):
        state.apply(m.Delete(state.call(), f"/d/{n}", skip_trash=True))
    assert state.state.parts.chunks.view(chunk.handle) is not None
    state.apply(m.Delete(state.call(), "/d/9", skip_trash=True))
    assert state.state.parts.chunks.view(chunk.handle) is None
    assert state.state.parts.chunks.is_garbage(chunk.handle)


@pytest.mark.guarantee("Files in a batch are independent")
def test_failures_are_per_file_and_unused_chunks_become_garbage() -> None:
    state = State()
    first, second = state.chunk(), state.chunk()
    assert state.pack([], [PackedFile("/taken", ())]) == []
    files = [
        PackedFile("/taken", (NewExtent(1, 0, 100),)),
        PackedFile("/new", (NewExtent(0, 0, 50),)),
        PackedFile("/no/parent", ()),
        PackedFile("/new/below", ()),
        PackedFile("/", ()),
    ]
    failures = state.pack([first, second], files)
    assert failures == [(0, "already_exists"), (2, "not_found"), (3, "not_a_directory"), (4, "is_a_directory")]
    assert stat_path(state.state.parts, "/new").size == 50
    assert state.state.parts.chunks.is_garbage(second.handle)
    assert not state.state.parts.chunks.is_garbage(first.handle)


def test_later_file_of_a_call_replaces_an_earlier_one_of_the_same_name() -> None:
    state = State()
    chunk = state.chunk()
    files = [PackedFile("/f", (NewExtent(0, 0, 30),)), PackedFile("/f", (NewExtent(0, 30, 70),))]
    assert state.pack([chunk], files, overwrite=True) == []
    assert stat_path(state.state.parts, "/f").size == 70
    view = state.state.parts.chunks.view(chunk.handle)
    assert view is not None
    assert view.reference_count == 1


def test_version_precondition_detects_concurrent_write() -> None:
    state = State()
    state.pack([], [PackedFile("/f", ())])
    version = stat_path(state.state.parts, "/f").version
    assert state.pack([state.chunk()], [PackedFile("/f", (NewExtent(0, 0, 5),), 0, version)]) == []
    assert state.pack([state.chunk()], [PackedFile("/f", (NewExtent(0, 0, 6),), 0, version)]) == [(0, "conflict")]
    assert state.pack([], [PackedFile("/gone", (), 0, version)]) == [(0, "conflict")]
    assert stat_path(state.state.parts, "/f").size == 5


def test_commit_many_is_idempotent() -> None:
    state = State()
    state.pack([], [PackedFile("/taken", ())])
    files = (PackedFile("/taken", ()), PackedFile("/f", (NewExtent(0, 0, 9),)))
    command = m.CommitMany(state.call(), (state.chunk(),), files, 1)
    reply = state.apply(command)
    inode = stat_path(state.state.parts, "/f").inode
    assert state.apply(command) == reply
    assert stat_path(state.state.parts, "/f").inode == inode


def test_call_with_too_many_files_is_refused_as_a_whole() -> None:
    state = State()
    files = tuple(PackedFile(f"/{n}", ()) for n in range(m.PACKED_FILES_MAX + 1))
    reply = state.apply(m.CommitMany(state.call(), (), files, 1))
    assert isinstance(reply, m.ErrorReply)
    assert isinstance(reply.error(), LimitExceeded)
    assert stat_path(state.state.parts, "/").file_count == 0


# --- paged listing


def grown(seed: int) -> tuple[State, random.Random]:
    state, rng = State(), random.Random(seed)
    directories = ["/"]
    for number in range(200):
        parent = rng.choice(directories[-8:] + directories[:3]).rstrip("/")
        name = f"{parent}/{rng.choice(['a', 'b', 'é', '-', '.x', 'zz'])}{number}"
        if rng.random() < 0.3:
            state.apply(m.MakeDirectory(state.call(), name))
            directories.append(name)
        else:
            state.pack([], [PackedFile(name, ())])
    return state, rng


def names_after(state: State, after: str) -> list[str]:
    return [path for path, _, _ in content_below(state.state.parts, "/", after)]


@pytest.mark.parametrize("seed", range(3))
def test_listing_resumes_after_any_path(seed: int) -> None:
    state, rng = grown(seed)
    whole = names_after(state, "")
    assert len(whole) == 200
    assert whole == sorted(whole, key=lambda path: path.split("/"))
    for index in [0, len(whole) - 1, *(rng.randrange(len(whole)) for _ in range(40))]:
        assert names_after(state, whole[index]) == whole[index + 1 :]


@pytest.mark.parametrize("seed", range(3))
def test_surviving_entries_are_listed_once_despite_deletions(seed: int) -> None:
    state, rng = grown(seed)
    stays = set(names_after(state, ""))
    seen: list[str] = []
    while page := names_after(state, seen[-1] if seen else "")[:7]:
        seen += page
        if rng.random() < 0.5:
            victim = rng.choice([*seen[-3:], *names_after(state, "")])
            reply = state.apply(m.Delete(state.call(), f"/{victim}", recursive=True, skip_trash=True))
            if not isinstance(reply, m.ErrorReply):
                stays = {path for path in stays if path != victim and not path.startswith(f"{victim}/")}
    assert len(set(seen)) == len(seen)
    assert stays <= set(seen)


def test_content_below_requires_a_directory() -> None:
    state = State()
    state.pack([], [PackedFile("/f", ())])
    with pytest.raises(NotADirectory):
        content_below(state.state.parts, "/f", "")


# --- atomic commits


def together(state: State, files: list[PackedFile], **flags: bool) -> str:
    """Atomically commit files that share one chunk; return the error code, or "" on success."""
    chunks = (state.chunk(),) if any(file.extents for file in files) else ()
    reply = state.apply(m.CommitTogether(state.call(), chunks, tuple(files), 1, **flags))
    return reply.code if isinstance(reply, m.ErrorReply) else ""


def test_commit_together_is_atomic() -> None:
    state = State()
    whole = (NewExtent(0, 0, 100),)
    assert together(state, [PackedFile("/d/a", whole), PackedFile("/d/e/b", whole)], parents=True) == ""
    version = stat_path(state.state.parts, "/d/a").version
    before = stat_path(state.state.parts, "/")
    for files, code in [
        ([PackedFile("/d/new", whole), PackedFile("/d/a", whole)], "already_exists"),
        ([PackedFile("/d/new", whole), PackedFile("/d", whole)], "is_a_directory"),
        ([PackedFile("/d/new", whole), PackedFile("/none/new", whole)], "not_found"),
        ([PackedFile("/d/new", whole), PackedFile("/d/a", whole, 0, version + 1)], "conflict"),
        ([PackedFile("/d/new", whole), PackedFile("/d/new", whole)], "invalid_argument"),
        ([PackedFile("/d/new", whole), PackedFile("/d/other", whole, -1)], "invalid_argument"),
    ]:
        assert together(state, files) == code
        assert stat_path(state.state.parts, "/") == before
    assert together(state, [PackedFile("/d/a", whole, 0, version), PackedFile("/d/new", ())]) == ""


def test_commit_together_checks_combined_quota_use() -> None:
    state = State()
    state.apply(m.MakeDirectory(state.call(), "/d"))
    state.apply(m.SetQuota(state.call(), "/d", 4, 150))
    whole = (NewExtent(0, 0, 100),)
    assert together(state, [PackedFile("/d/a", whole), PackedFile("/d/b", whole)]) == "quota_exceeded"
    names = [PackedFile(f"/d/new/{number}", ()) for number in range(4)]
    assert together(state, names, parents=True) == "quota_exceeded"
    assert together(state, names[:3], parents=True) == "", "their common new parent counts once"


def test_commit_together_refuses_file_below_another_file() -> None:
    for paths in (["/a", "/a/b"], ["/a/b", "/a"], ["/a/b/c", "/a/b"]):
        assert together(State(), [PackedFile(path, ()) for path in paths], parents=True) == "not_a_directory"

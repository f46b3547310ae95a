"""The rows of files and directories, which are decoded strictly and loaded in batches."""

from itertools import count

import msgspec
import pytest

from dfs.errors import StorageCorrupt, VersionMismatch
from dfs.master.raft_state import MasterState
from dfs.master.state import commands
from dfs.master.state.checkpoint import checkpoint
from dfs.master.state.checkpoint.rows import InodeNodes
from dfs.master.state.tree.namespace import walk
from dfs.master.state.tree.nodes import BLOCK_MAX, Directory
from dfs.net import messages as m
from dfs.net.parts import CallId, NewChunk, NewExtent
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ChunkHandle, ServerId, SessionId
from tests.support.call_counts import counted_here, deviation

SERVER = ServerId(b"s" * 16)
FILES = 3 * BLOCK_MAX + 5
NODE, SHARED, FIELD_COUNT = 0, 10, 13  # positions in a row, and its length when it has all fields
PYTHON_CALLS = 22  # per file


def filled(level=LEVEL):
    """Return a state whose files are interrupted by directories. One is renamed, and a snapshot shares entries."""
    state, numbers = MasterState(), count(1)

    def apply(kind, *fields, **options):
        number = next(numbers)
        reply = state.apply(1_000 + number, kind(CallId(SessionId(b"c" * 16), number, number), *fields, **options))
        assert not isinstance(reply, m.ErrorReply), reply

    state.apply(1_000, commands.RaiseLevel(level))
    state.apply(1_000, commands.PutServer(SERVER, "c", "h:1", "r"))
    for number in range(FILES):
        chunk = NewChunk(ChunkHandle(number.to_bytes(2, "little") + b"h" * 14), 1 + number, 5, (SERVER,))
        path = f"/d/{number:03d}{'é' * (number % 7)}{'' if number % 70 else '/below'}"
        apply(m.CommitFile, path, (chunk,), (NewExtent(0, 0, chunk.length),), 1 + number % 3, parents=True)
    apply(m.Rename, "/d/070", "/d/071 renamed")
    apply(m.CreateSnapshot, "/d", "before")
    apply(m.MakeDirectory, "/d/100")
    return state


def edited(state, edit):
    """Return the checkpoint of a state after `edit` has changed its piece of nodes, which it gets as nested lists."""
    pieces = [msgspec.msgpack.decode(piece) for piece in state.dump()]
    (nodes,) = [piece for piece in pieces if piece[0] == InodeNodes.__struct_config__.tag]
    edit(nodes)
    return list(map(msgspec.msgpack.encode, pieces))


def last_file(nodes):
    return next(row for row in reversed(nodes[1]) if row[NODE][1].startswith("150"))


def padded(row):
    row += [0] * (FIELD_COUNT - len(row))
    return row


PLACES = {
    "piece": lambda nodes: nodes,
    "row": lambda nodes: padded(last_file(nodes)),
    "node": lambda nodes: last_file(nodes)[NODE],
    "shared run": lambda nodes: next(row[SHARED] for row in nodes[1] if row[SHARED]),
}


@pytest.mark.parametrize("place", PLACES)
def test_unknown_field_is_refused_unless_it_is_empty(place):
    state, loaded = filled(), MasterState()
    with pytest.raises(VersionMismatch, match="unknown field"):
        loaded.load(edited(state, lambda nodes: PLACES[place](nodes).extend([0, 7])))
    loaded.load(edited(state, lambda nodes: PLACES[place](nodes).extend([0, ""])))
    assert list(loaded.dump()) == list(state.dump())


@pytest.mark.parametrize(
    ("field", "value"),
    [(0, 5), (0, -1), (1, "000"), (1, "149éé"), (1, "150/"), (1, "150\0"), (1, "150" + "é" * 130), (2, 0), (2, 2**40)]
    + [(7, extents) for extents in (b"x" * 16, b"x" * 17, b"x" * 24, b"x" * 28)],
)
def test_invalid_file_within_a_batch_is_refused(field, value):
    def edit(nodes):
        last_file(nodes)[NODE][field] = value

    with pytest.raises(StorageCorrupt):
        MasterState().load(edited(filled(), edit))


@pytest.mark.parametrize("level", [1, 2, LEVEL])
@pytest.mark.parametrize("piece_size", [100, 3_000, 2**20])
def test_batches_of_any_size_give_the_same_directories(level, piece_size, monkeypatch):
    def totals(state):
        directories = (node for node in walk(state.parts.namespace.root) if isinstance(node, Directory))
        return [(it.file_count, it.size, it.stored_size, it.reach_depth) for it in directories]

    monkeypatch.setattr(checkpoint, "PIECE_SIZE", piece_size)
    state, loaded = filled(level), MasterState()
    loaded.load(state.dump())
    loaded.check_invariants()
    assert list(loaded.dump()) == list(state.dump())
    assert totals(loaded) == totals(state)
    assert loaded.parts.namespace.find("/d/071 renamed").reach_size == len("/below")
    assert loaded.parts.namespace.find("/d").reach_size == len("/071 renamed/below")


def test_own_checkpoint_is_not_searched_for_unknown_fields():
    pieces, state = list(filled().dump()), MasterState()
    with counted_here() as calls:
        state.load(pieces)
    assert not [name for _, name in calls if name.endswith("_has_extra_fields")]
    assert not (text := deviation("a file", calls, FILES, PYTHON_CALLS)), text

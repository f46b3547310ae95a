"""Feature levels: data from a newer release is never skipped or partly applied, and downgrade works until the raise."""

import dataclasses
import stat
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest
from msgspec import inspect

from dfs.errors import InvalidArgument, Overloaded, ProtocolError, Unsupported, VersionMismatch
from dfs.master.admin.export import export_lines, load_export
from dfs.master.raft_state import MasterState
from dfs.master.state.checkpoint import checkpoint
from dfs.master.state.clients import sessions
from dfs.master.state.clients.sessions import SessionTable
from dfs.master.state.commands import Envelope, PutServer, RaiseLevel, SetBalance, decode_command, encode_command
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.levels import LEVEL_FIRST, LEVEL_IMPORTS
from dfs.master.state.operations.declarations import Since
from dfs.master.state.operations.levels import require_level
from dfs.master.state.queries.listings import list_tree
from dfs.net import messages as m
from dfs.net.parts import CallId, FileFailure, NewAttributes, PackedFile
from dfs.rules import acl
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import ServerId, SessionId

SESSION = SessionId(b"s" * 16)


def _call(sequence: int, first_unacked: int = 1) -> CallId:
    return CallId(SESSION, sequence, first_unacked)


def _entry(type_code: int, *fields: Any) -> bytes:
    """Return a log entry with arbitrary fields, as a newer release might write it."""
    return msgspec.msgpack.encode(Envelope(5_000, type_code, msgspec.msgpack.encode(fields)))


def _filled() -> MasterState:
    state = MasterState()
    state.apply(1_000, PutServer(ServerId(b"1" * 16), "c1", "h:1", "r"))
    state.apply(1_000, m.MakeDirectory(_call(1), "/a"))
    state.apply(1_000, m.SetQuota(_call(2), "/a", 5))
    return state


@contextmanager
def _refused(state: MasterState, match: str) -> Iterator[None]:
    """Expect a `VersionMismatch` that tells the operator to upgrade, and an unchanged state."""
    before = list(state.dump())
    with pytest.raises(VersionMismatch, match=match) as caught:
        yield
    assert "upgrade this master" in str(caught.value)
    assert list(state.dump()) == before


# --- the log


CALL = [SESSION, 3, 1]
NEWER = {
    "unknown command": _entry(0x08FF, "/b"),
    "message that became a command": _entry(m.Ping.type_code),
    "extra field": _entry(m.MakeDirectory.type_code, CALL, "/b", False, None, "key=7"),
    "extra nested field": _entry(m.MakeDirectory.type_code, [*CALL, b"", b"", False, "key 7"], "/b", False),
    "extra field after empty ones": _entry(m.MakeDirectory.type_code, CALL, "/b", False, None, 0, "", 7),
    "extra envelope field": msgspec.msgpack.encode([5_000, SetBalance.type_code, b"\x91\x00", 1]),
    "changed field type": _entry(m.MakeDirectory.type_code, CALL, ["/b", "/c"]),
    "higher feature level": encode_command(5_000, RaiseLevel(LEVEL + 1)),
}


@pytest.mark.parametrize("what", NEWER)
def test_log_entry_from_newer_release_stops_master_unapplied(what: str) -> None:
    state = _filled()
    with _refused(state, "log|level"):
        state.apply_encoded(NEWER[what])


def test_unknown_empty_fields_are_accepted() -> None:
    state, twin = _filled(), _filled()
    state.apply_encoded(
        _entry(m.MakeDirectory.type_code, [*CALL, b"", b"", False, b"", 0], "/b", False, None, "", False)
    )
    twin.apply(5_000, m.MakeDirectory(CallId(SESSION, 3, 1), "/b"))
    assert list(state.dump()) == list(twin.dump())


def _defaults(kind: inspect.Type) -> Iterator[tuple[str, object]]:
    """Yield (name, default) for the optional fields of a type and its nested types."""
    if isinstance(kind, inspect.StructType):
        for field in kind.fields:
            if field.default is not msgspec.NODEFAULT:
                yield f"{kind.cls.__name__}.{field.name}", field.default
            yield from _defaults(field.type)
    elif isinstance(kind, inspect.VarTupleType | inspect.ListType):
        yield from _defaults(kind.item_type)


def test_optional_replicated_fields_have_empty_defaults() -> None:
    kinds = inspect.multi_type_info([*COMMANDS, *checkpoint.PIECES])
    full = {name for kind in kinds for name, default in _defaults(kind) if default}
    old = {"SetOptions.orphan_grace_ms", "Start.orphan_grace_ms", "SetQuota.names", "SetQuota.stored_size"}
    assert full == old | {"VersioningSettings.retention"}, "these fields are as old as their structs"


def test_fields_added_to_commands_are_optional() -> None:
    assert decode_command(_entry(SetBalance.type_code, 1)) == (5_000, SetBalance(1))


def test_undecodable_command_is_not_logged() -> None:
    broken: Any = "every hour"
    with pytest.raises(ProtocolError, match="SetBalance"):
        encode_command(1_000, SetBalance(broken))


# --- levels


def test_level_never_decreases_and_survives_checkpoint_and_export() -> None:
    state, loaded = _filled(), MasterState()
    assert state.level == LEVEL_FIRST
    for level in (LEVEL, LEVEL_FIRST):
        assert state.apply_encoded(encode_command(2_000, RaiseLevel(level))) == m.Done()
        assert state.level == LEVEL
    loaded.load(state.dump())
    exported = load_export(export_lines(state.dump(), cluster="c", log_index=1), "it")
    assert (loaded.level, exported.level) == (LEVEL, LEVEL)
    assert list(loaded.dump()) == list(state.dump())


def test_import_flag_is_checkpointed_also_for_an_export_of_level_1() -> None:
    state = _filled()
    for level in (LEVEL_FIRST, LEVEL_IMPORTS):
        state.apply(2_000, RaiseLevel(level))
        imported, loaded = load_export(export_lines(state.dump(), cluster="c", log_index=1), "it"), MasterState()
        loaded.load(imported.dump())
        assert loaded.parts.writers.is_imported
        assert not state.parts.writers.is_imported


def test_new_command_is_refused_until_its_level(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(COMMANDS, m.Touch, dataclasses.replace(COMMANDS[m.Touch], since=Since(LEVEL)))
    state = _filled()
    require_level(state.level, m.MakeDirectory(_call(3), "/b"))
    with pytest.raises(Unsupported, match="dfs admin finish-upgrade"):
        require_level(state.level, m.Touch(_call(3), "/b"))
    state.apply(2_000, RaiseLevel(LEVEL))
    require_level(state.level, m.Touch(_call(3), "/b"))


@pytest.mark.parametrize("name", [acl.ACCESS, acl.DEFAULT])
@pytest.mark.parametrize("masks", [1, 2, 100])
def test_acl_with_multiple_masks_is_not_logged(masks: int, name: str) -> None:
    kinds = acl.OWNER, acl.OWNING_GROUP, acl.OTHERS, *[acl.MASK] * masks
    value = acl.VERSION + b"".join(struct.pack("<HHI", kind, 7, 0) for kind in kinds)
    new = NewAttributes(xattrs=((name, value),))
    for command in (
        m.SetAttributes(_call(3), "/a", new),
        m.CreateFile(_call(3), "/b", new),
        m.CommitMany(_call(3), (), (PackedFile("/b", ()), PackedFile("/b", (), attributes=new)), 2),
    ):
        state = _filled()
        state.apply(2_000, RaiseLevel(LEVEL))
        if masks > 1:
            with pytest.raises(InvalidArgument, match="mask"):
                require_level(state.level, command)
        else:
            require_level(state.level, command)
            state.apply(2_000, command)
            assert {stat.S_IFMT(entry.mode) for entry in list_tree(state.parts, "/", "", 9)[0]} <= {
                stat.S_IFDIR,
                stat.S_IFREG,
            }


def test_invalid_default_acl_is_not_logged() -> None:
    state = _filled()
    state.apply(2_000, RaiseLevel(LEVEL))
    for value in (b"garbage", acl.VERSION, acl.VERSION + struct.pack("<HHI", acl.OWNER, 7, 0)):
        with pytest.raises(InvalidArgument, match="access control list"):
            require_level(state.level, m.SetAttributes(_call(3), "/a", NewAttributes(xattrs=((acl.DEFAULT, value),))))


def test_backpressure_is_independent_of_error_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "RESULTS_SIZE_MAX", 100_000)

    def refused(text: str) -> list[int]:
        table, found = SessionTable(), []
        table.level = LEVEL
        for sequence in range(1, 10):
            try:
                table.begin(_call(sequence), 5)
            except Overloaded:
                found.append(sequence)
            else:
                failures = (FileFailure(number, "conflict", text) for number in range(50))
                table.finish(_call(sequence), m.CommitManyReply(tuple(failures)))
        return found

    assert refused("no") == refused("it cannot be done, " * 15) == [5, 6, 7, 8, 9]


# --- dumps


def _decoded(state: MasterState) -> list[Any]:
    return [msgspec.msgpack.decode(piece) for piece in state.dump()]


def _with_start(pieces: list[Any]) -> None:
    pieces[0][1] = LEVEL + 1


def _with_counter(pieces: list[Any]) -> None:
    pieces[0].append(7)


def _with_column(pieces: list[Any]) -> None:
    (quotas,) = [piece for piece in pieces if piece[0] == 10]
    quotas[1] = [[*row, "owner=7"] for row in quotas[1]]


def _with_table(pieces: list[Any]) -> None:
    pieces.insert(-1, [99, []])


@pytest.mark.parametrize("change", [_with_start, _with_counter, _with_column, _with_table])
def test_checkpoint_from_newer_release_is_refused(change: Any) -> None:
    state, pieces = _filled(), _decoded(_filled())
    change(pieces)
    with _refused(state, "checkpoint"):
        state.load(map(msgspec.msgpack.encode, pieces))
    with _refused(state, "checkpoint"):
        loading = state.begin_load(map(msgspec.msgpack.encode, pieces))
        while not loading.step():
            pass
    with _refused(state, "checkpoint"):
        list(export_lines(map(msgspec.msgpack.encode, pieces), cluster="c", log_index=1))


def test_export_from_newer_release_is_refused() -> None:
    lines = list(export_lines(_filled().dump(), cluster="c", log_index=1))
    header = msgspec.json.decode(lines[0])
    lines[0] = msgspec.json.encode({**header, "level": LEVEL + 1}) + b"\n"
    with pytest.raises(VersionMismatch, match="it cannot be imported"):
        load_export(lines, "it")


# --- errors that stop a master


@pytest.mark.parametrize("error", [MemoryError, RecursionError])
@pytest.mark.parametrize("command", [m.Touch(_call(3), "/a/f"), PutServer(ServerId(b"2" * 16), "c2", "h:2", "r")])
def test_local_resource_error_propagates_instead_of_becoming_a_reply(
    error: type[Exception], command: m.Message, monkeypatch: pytest.MonkeyPatch
) -> None:
    def short(*_: object) -> None:
        raise error

    state = _filled()
    monkeypatch.setattr(type(state._parts.namespace), "create_file", short)
    monkeypatch.setattr(type(state._parts.servers), "put", short)
    with pytest.raises(error):
        state.apply_encoded(encode_command(2_000, command))

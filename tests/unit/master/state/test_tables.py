"""The declarations of the replicated tables, and the formats that are derived from them."""

import dataclasses
import importlib
import pkgutil
from pathlib import Path
from typing import Any

import msgspec
import pytest

import dfs.master.state
from dfs.errors import StorageCorrupt
from dfs.master.admin.export import export_lines
from dfs.master.raft_state import MasterState
from dfs.master.state import invariants
from dfs.master.state.checkpoint import checkpoint
from dfs.master.state.clients.locks import LOCKS
from dfs.master.state.commands import RecordRollback
from dfs.master.state.old_formats.holds import HOLDS
from dfs.master.state.parts import BOUND_TABLES, HEADER_FIELDS, StateParts
from dfs.master.state.table import Table, check_all_listed, hex_field, owned_by
from dfs.master.state.tree.trash import TrashRows
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.rules.checksum import crc32c
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import SessionId

DATA = Path(__file__).parents[3] / "data"
CALLS = [CallId(SessionId(b"s" * 16), number, number) for number in (1, 2)]


class Row(msgspec.Struct, array_like=True):
    nested: tuple[tuple[int, bytes], ...]


class Rows(msgspec.Struct, array_like=True, tag=999):
    rows: list[Row]


class UntaggedRows(msgspec.Struct, array_like=True):
    rows: list[Row]


@pytest.mark.parametrize("name", [field.name for field in dataclasses.fields(Table)])
def test_no_property_of_a_table_has_a_default(name: str) -> None:
    properties = {field.name: getattr(HOLDS, field.name) for field in dataclasses.fields(Table) if field.name != name}
    with pytest.raises(TypeError, match=name):
        Table(**properties)


@pytest.mark.parametrize(
    ("table", "changes", "message"),
    [
        (LOCKS, {"export_fields": {}}, "must convert.*holder"),
        (HOLDS, {"piece": Rows}, "must convert.*nested"),
        (HOLDS, {"export_fields": {"holder": hex_field("holder")}}, "rows lack.*holder"),
        (HOLDS, {"piece": UntaggedRows}, "integer tag"),
    ],
)
def test_table_that_cannot_be_stored_is_refused(table: Table[Any, Any], changes: dict[str, Any], message: str) -> None:
    with pytest.raises(TypeError, match=message):
        dataclasses.replace(table, **changes)


def test_field_of_the_state_must_be_listed_and_must_exist() -> None:
    parts = StateParts(0, 1)
    with pytest.raises(TypeError, match=r"would lose.*\['holds'\]"):
        check_all_listed(parts, vars(parts).keys() - {"holds"})
    with pytest.raises(AttributeError, match="held"):
        check_all_listed(parts, [*vars(parts), "unlinked.held"])


def test_each_declared_table_is_listed_once() -> None:
    modules = pkgutil.walk_packages(dfs.master.state.__path__, "dfs.master.state.")
    values = (value for module in modules for value in vars(importlib.import_module(module.name)).values())
    declared = {id(value): value.export_name for value in values if isinstance(value, Table)}
    assert sorted(declared.values()) == sorted(entry.table.export_name for entry in BOUND_TABLES)


def test_header_fields_survive_a_checkpoint() -> None:
    state, loaded = MasterState(), MasterState()
    values = {name: number for number, name in enumerate(HEADER_FIELDS, 1000)} | {"level": 2}
    vars(state.parts).update(values)
    loaded.load(state.dump())
    assert {name: getattr(loaded.parts, name) for name in HEADER_FIELDS} == values


def test_invariants_of_each_table_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    checked: list[str] = []
    entries = [
        entry._replace(
            table=dataclasses.replace(
                entry.table, check_invariants=lambda _, name=entry.table.export_name: checked.append(name)
            )
        )
        for entry in BOUND_TABLES
    ]
    monkeypatch.setattr(invariants, "BOUND_TABLES", entries)
    MasterState().check_invariants()
    assert checked == [entry.table.export_name for entry in BOUND_TABLES]


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (None, ["on_incarnation_end", "on_restore"]),
        ([RecordRollback("c1", 1, 99)], ["on_incarnation_end", "on_rollback"]),
        ([m.MakeDirectory(CALLS[0], "/a"), m.Rename(CALLS[1], "/a", "/b")], ["on_directory_rename"]),
    ],
    ids=["restore", "rollback", "rename"],
)
def test_events_reach_each_table_that_declares_them(
    commands: list[m.Message] | None, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    state, seen = MasterState(), []
    state.parts.raise_level(LEVEL)
    names = [field.name for field in dataclasses.fields(Table) if field.name.startswith("on_")]
    hooks = {name: lambda owner, *_, name=name: seen.append((name, owner)) for name in names}
    entry = owned_by("holds", dataclasses.replace(HOLDS, **hooks))
    monkeypatch.setattr("dfs.master.state.parts.BOUND_TABLES", [*BOUND_TABLES, entry])
    if commands is None:
        state.begin_new_incarnation()
    for command in commands or ():
        assert not isinstance(state.apply(1_000, command), m.ErrorReply)
    assert seen == [(name, state.parts.holds) for name in expected]


def test_trash_rows_out_of_order_are_refused() -> None:
    state, calls = MasterState(), (CallId(SessionId(b"s" * 16), number, number) for number in range(1, 5))
    for path in ("/a", "/b"):
        state.apply(1_000, m.Touch(next(calls), path))
        state.apply(1_000, m.Delete(next(calls), path))
    pieces = map(checkpoint.read_piece, state.dump())
    damaged = [TrashRows(piece.rows[::-1]) if isinstance(piece, TrashRows) else piece for piece in pieces]
    with pytest.raises(StorageCorrupt, match="trash IDs are out of order"):
        state.load(map(msgspec.msgpack.encode, damaged))


@pytest.mark.parametrize(
    ("level", "checksum", "export"),
    [(1, 0x354B8FB0, 0x1CD1D9C8), (2, 0x559331A3, 0x2595952D), (3, 0x59F368C6, 0x3A25FCA7)],
)
def test_piece_boundaries_and_export_records_never_change(
    level: int, checksum: int, export: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """test_replay.py pins the rows. The masters' checksums also depend on where the size estimates end each piece."""
    checksum_crc = export_crc = 0
    for log in msgspec.msgpack.decode((DATA / f"log_level_{level}.msgpack").read_bytes()):
        state = MasterState()
        for number, (entry, _) in enumerate(log, 1):
            state.apply_encoded(entry)
            if number % 10 == 0:
                monkeypatch.setattr(checkpoint, "PIECE_SIZE", number + 20)
                checksum_crc = crc32c(b"".join(state.canonical_dump()), checksum_crc)
                *lines, _ = export_lines(state.dump(), cluster="c", log_index=1)
                stable = (line for line in lines if not line.startswith(b'{"type":"session"'))  # these hold error text
                export_crc = crc32c(b"".join(stable), export_crc)
    assert (checksum_crc, export_crc) == (checksum, export)

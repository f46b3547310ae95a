"""`Table`, the declaration of a replicated table, from which its checkpoint, export and invariant check are derived.

Each table is declared in its own module, and listed in `dfs.master.state.parts.TABLES`. The declaration also says what
a restore, a rollback and a directory rename do to the table.

The tag, the row fields and the size estimates are part of the checkpoint format, and the masters compare checksums of
their checkpoints. A new table must therefore stay empty until the cluster reaches its feature level. A new field of a
row goes last and has an empty default (0, False, ""). Old checkpoints then still load, and the previous release can
load new ones until the feature level is raised (see dfs.master.state.commands).

To add a table, follow the example of dfs/master/state/old_formats/holds.py:

1. Create its module in dfs/master/state/tree, content, clients or cluster. It has the class that holds the rows in
   memory, a struct for one row, a struct for a list of rows with a tag that no other table has, and the `Table`.
2. Decide each `on_` property. For example, access keys are disabled after a restore or a rollback, because the copy
   lacks later revocations. Locks are released when an incarnation ends, and quotas follow a renamed directory.
3. In dfs/master/state/parts.py, add the owner to `StateParts`, and `owned_by(FIELD, TABLE)` to the end of `TABLES`.
   Handlers reach it as a field of `parts`. An invariant that spans tables goes in dfs/master/state/invariants.py.
4. Record its fields with `python tests/compat/test_fields_only_grow.py`.

Once a table is released, its tag, position and size estimates never change.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from operator import attrgetter
from types import EllipsisType, NoneType, UnionType
from typing import Any, Final, NamedTuple, Protocol, get_args, get_origin

import msgspec

from dfs.net.messages import RollbackStatus

UNCHANGED: Final = None  # declares that an event leaves a table as it is


class Piece[RowT: msgspec.Struct](Protocol):
    """A batch of rows in a checkpoint: a struct with the table's tag."""

    @property
    def rows(self) -> list[RowT]: ...


class ExportField(NamedTuple):
    """The key of a row's field in an export record, and the conversion of its value to JSON and back."""

    key: str
    encode: Callable[[Any], Any] = lambda value: value
    decode: Callable[[Any], Any] = lambda value: value
    is_omitted_if_empty: bool = False


def hex_field(key: str) -> ExportField:
    return ExportField(key, bytes.hex, bytes.fromhex)


def hex_list_field(key: str) -> ExportField:
    return ExportField(key, lambda ids: [one.hex() for one in ids], lambda ids: tuple(map(bytes.fromhex, ids)))


XATTRS_FIELD: Final = ExportField(
    "xattrs",
    lambda xattrs: {name: value.hex() for name, value in xattrs},
    lambda xattrs: tuple((name, bytes.fromhex(value)) for name, value in xattrs.items()),
)


class MetadataRestore(NamedTuple):
    """A restore or an import begins a new incarnation from a copy of the state. Its first leader chooses the ID."""

    level: int
    calendar_ms: int


class Rollback(NamedTuple):
    """A leader has detected that the masters went back in time, and begins the incarnation with this ID."""

    status: RollbackStatus
    incarnation: int
    calendar_ms: int


class IncarnationEnd(NamedTuple):
    """The state lacks the changes that its incarnation made after `base_ms`."""

    base_ms: int
    gaps: tuple[tuple[int, int], ...]  # of the incarnations so far; see `Lineage.gaps`
    reserved: tuple[tuple[int, int], ...]  # ranges of identifiers that the lost changes may have used


@dataclass(frozen=True, kw_only=True)
class Table[OwnerT, RowT: msgspec.Struct]:
    """How one kind of row is stored. The *owner* is the object that holds the rows in memory.

    `rows` yields each row with its estimated size in bytes, in the same order on every master. `restore` receives them
    in that order, and raises ValueError or KeyError for an invalid one. `export_fields` names the fields that an export
    renames or converts; it must include all that JSON cannot represent, such as bytes.

    Each `on_` property is a function that updates the table after an event, or `UNCHANGED`. It reads only its owner and
    the event, so the order of the tables does not matter. Once released, it can change only with a new feature level.

    - `on_restore`: the state is a copy that is being restored or imported. This is not the restore of a snapshot.
    - `on_rollback`: the state was found to be older than one that the masters had before.
    - `on_incarnation_end`: precedes both of these, from `LEVEL_ID_SKIPS` on.
    - `on_directory_rename`: a directory has moved from the first path to the second. An exchange is three such moves,
      through a temporary path that is not valid.
    """

    piece: type[Piece[RowT]]
    export_name: str
    export_fields: Mapping[str, ExportField]
    rows: Callable[[OwnerT], Iterable[tuple[int, RowT]]]
    restore: Callable[[OwnerT, RowT], None]
    check_invariants: Callable[[OwnerT], None]
    on_restore: Callable[[OwnerT, MetadataRestore], None] | None
    on_rollback: Callable[[OwnerT, Rollback], None] | None
    on_incarnation_end: Callable[[OwnerT, IncarnationEnd], None] | None
    on_directory_rename: Callable[[OwnerT, str, str], None] | None

    def __post_init__(self) -> None:
        piece: Any = self.piece
        if not isinstance(piece.__struct_config__.tag, int) or not piece.__struct_config__.array_like:
            raise TypeError(f"{piece.__name__} must be an array-like struct with an integer tag")
        types = {field.name: field.type for field in msgspec.structs.fields(self.row_type)}
        if unknown := self.export_fields.keys() - types.keys():
            raise TypeError(f"table {self.export_name!r} exports fields that its rows lack: {sorted(unknown)}")
        if missing := [name for name, kind in types.items() if name not in self.export_fields and not _is_json(kind)]:
            raise TypeError(f"table {self.export_name!r} must convert these fields in `export_fields`: {missing}")

    def stored(self, row: RowT) -> Any:
        """Return a row as a checkpoint has it."""
        return row

    @property
    def row_type(self) -> type[RowT]:
        piece: Any = self.piece
        (row_type,) = get_args(msgspec.structs.fields(piece)[0].type)
        return row_type  # type: ignore[no-any-return]


@dataclass(frozen=True, kw_only=True)
class ExtendedTable[OwnerT, RowT: msgspec.Struct](Table[OwnerT, RowT]):
    """A released table with `added_count` new fields. Rows that set none omit them, as its release did."""

    added_count: int

    def stored(self, row: RowT) -> Any:
        values = msgspec.structs.astuple(row)
        return row if any(values[-self.added_count :]) else values[: -self.added_count]


def _is_json(kind: Any) -> bool:
    """Whether the values of a type are unchanged by a round trip through JSON."""
    if get_origin(kind) in (list, tuple, UnionType):
        return all(isinstance(item, EllipsisType) or _is_json(item) for item in get_args(kind))
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return all(_is_json(field.type) for field in msgspec.structs.fields(kind))
    return isinstance(kind, type) and issubclass(kind, int | str | NoneType)


def require(condition: bool, what: str) -> None:
    """Refuse an invalid row of a checkpoint."""
    if not condition:
        raise ValueError(what)


# --- the entries of the list of tables


class BoundTable(NamedTuple):
    """A table, the fields of the state that it stores, and the function that returns its owner."""

    table: Table[Any, Any]
    fields: tuple[str, ...]
    owner: Callable[[Any], Any]


class Trees(NamedTuple):
    """The place of the directory trees among the tables, and their fields (dfs.master.state.checkpoint.trees)."""

    fields: tuple[str, ...]


def owned_by(field: str, table: Table[Any, Any]) -> BoundTable:
    """Bind a table whose owner is a field of the state, such as "locks" or "unlinked.retained"."""
    return BoundTable(table, (field,), attrgetter(field))


def owned_by_state(table: Table[Any, Any], *fields: str) -> BoundTable:
    """Bind a table whose functions read and assign `fields` of the state itself."""
    return BoundTable(table, fields, lambda state: state)


def check_all_listed(state: object, listed: Iterable[str]) -> None:
    """Raise TypeError if a field of the state is not listed, and AttributeError if a listed field does not exist."""
    fields = set(listed)
    attrgetter(*fields)(state)
    if missing := vars(state).keys() - fields:
        raise TypeError(f"a checkpoint would lose these fields of the state; add them to `TABLES`: {sorted(missing)}")

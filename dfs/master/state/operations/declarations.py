"""The decorators that declare an operation on its handler, and the tables that they fill.

An operation is a type of request to a master, or of command in the Raft log. Code that treats operations differently
reads their declarations here, and keeps no list of message types. Only `since` and `batch` have defaults.

Most properties of a command affect how its log entries replay. Once released, they can change only with a new feature
level.

To add a mutation, follow the example of `Exchange`:

1. Define the message in a module of dfs/net/messages, with a type code that is neither in use nor retired.
2. Write its handler in a module of dfs/master/state/handlers, and declare it with `mutation`. The handler validates
   first and then modifies the state, so that an error changes nothing. `since` must be an unreleased feature level. A
   new module of handlers is listed in dfs/master/state/handlers/table.py.
3. Send it with `_change` from a method of `DfsClient`, in dfs/client/namespace.py unless it transfers file content. The
   mount has its own client; see `swap` in dfs/mount/remote/client.py.
4. If an access key may send it, add a case to `cases` in tests/unit/master/access/test_key_rights.py. A new reply needs
   an entry in `REDACTIONS` (dfs/master/access/replies.py), which removes what the key may not see.
5. Run `make docs` and `python tests/compat/test_fields_only_grow.py`. `MemoryCluster` tests it in one process.

The leader's own log commands use `leader_command`. Requests that are not logged use `read` or `request`, and their
handlers are also listed in the `component()` of their class.
"""

import enum
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, get_args

from msgspec.structs import fields as fields_of
from msgspec.structs import replace

from dfs.master.state.levels import LEVEL_FIRST
from dfs.master.state.operations.batches import Atomic, Batch
from dfs.master.state.operations.lookups import Lookup
from dfs.master.state.operations.rights import NODE_ONLY, Rights
from dfs.master.state.operations.version_effects import Effects, EffectsOf
from dfs.master.state.parts import StateParts
from dfs.master.state.versions.rule import Effect
from dfs.net import messages as m
from dfs.net.parts import NewChunk

type Handler = Callable[[StateParts, Any], m.Message]
type Selector = str | Callable[[Any], Sequence[str]]  # a path field, or a function that returns a command's paths
type ChunkSelector = str | Callable[[Any], Sequence[NewChunk]]  # the same for the chunks that it commits
type Versions = Mapping[str, Effect] | EffectsOf  # the effect at each path field, or a function

# With these fields, an access key could act as another client or user.
_IDENTITY_FIELDS: Final = frozenset({"holder", "delegate", "key_id", "creator", "whiteout"})


class Change(enum.Enum):
    """What a command does at a path. The change feed reports each kind."""

    ENTRY = enum.auto()  # creates or removes one entry, or changes its times or extended attributes
    CONTENT = enum.auto()  # changes a file's content, mode or owner; if a key does, the file loses setuid and setgid
    TREE = enum.auto()  # may move or remove a directory with its contents
    COPY = enum.auto()  # creates a copy of `source`; a key's copy gets the attributes that the key may set
    COPY_STEP = enum.auto()  # the same, for the entries of `source` that follow `after`
    UNKNOWN = enum.auto()  # may change anything at or below the path; the change feed reports a gap


_REPLACING: Final = frozenset({Change.CONTENT, Change.TREE, Change.COPY, Change.COPY_STEP})


@dataclass(frozen=True, slots=True)
class Since:
    """The feature level of a command, and those of the fields that were added later.

    An older master stops at a field that it does not know. Below the level of a field, the leader therefore `refuses` a
    command that sets it or, if the command is still correct without the field, `drops` it.
    """

    level: int
    refuses: Mapping[str, int] = field(default_factory=dict)
    drops: Mapping[str, int] = field(default_factory=dict)


RELEASED: Final = Since(LEVEL_FIRST)  # the previous release knows the command and all its fields


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """The properties of every operation; see `request`."""

    paths: Mapping[str, Lookup]
    rights: Rights | None
    is_audited: bool
    is_counted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Command(Operation):
    """The properties of an operation that goes through the log; see `mutation`."""

    handler: Handler
    since: Since
    seals: bool | Callable[[Any], bool]
    changes: Mapping[Selector, Change]
    shares: Sequence[Selector]
    new_chunks: ChunkSelector | None
    versions: Versions
    is_user_change: bool
    batch: Atomic | Batch | str = ""

    def fitting[CommandT: m.Message](self, parts: StateParts, command: CommandT) -> CommandT:
        return command if isinstance(self.batch, str) else self.batch.fitting(parts, command)

    def needs_seal(self, command: m.Message) -> bool:
        return self.seals if isinstance(self.seals, bool) else self.seals(command)

    def makes(self, change: Change) -> bool:
        return change in self.changes.values()

    def changed(self, command: m.Message, change: Change) -> list[str]:
        """Return the paths at which a command makes one kind of change."""
        if change not in self.changes.values():
            return []
        return [path for one, kind in self.changes.items() if kind is change for path in select(command, one)]

    def effects(self, parts: StateParts, sent: m.Message, found: m.Message) -> Effects:
        """Return what a command does to the content at each of its resolved paths."""
        if callable(self.versions):
            return self.versions(parts, sent, found)
        return {path: effect for one, effect in self.versions.items() for path in select(found, one)}

    def shared(self, command: m.Message) -> list[str]:
        """Return the paths whose content a command gives to other files."""
        return [path for one in self.shares for path in select(command, one)]


OPERATIONS: Final[dict[type[m.Message], Operation]] = {}  # complete once dfs.master.assembly is imported
COMMANDS: Final[dict[type[m.Message], Command]] = {}  # complete once dfs.master.state.handlers.table is imported


def mutation[HandlerT: Handler](
    kind: type[m.Mutation],
    *,
    since: int | Since = RELEASED,
    paths: Mapping[str, Lookup],
    rights: Rights | None,
    seals: bool | Callable[[Any], bool],
    changes: Mapping[Selector, Change],
    shares: Sequence[Selector],
    new_chunks: str | None,
    versions: Versions,
    batch: Atomic | Batch | str = "",
    is_user_change: bool,
) -> Callable[[HandlerT], HandlerT]:
    """Declare the handler of a client's request that changes the replicated state.

    - `since`: the feature level of a command or field that the previous release lacks. The next release removes it.
    - `paths`: each field that holds paths, and how they are resolved before the handler sees them.
    - `rights`: what an access key needs, or `NODE_ONLY`.
    - `seals`: whether the tails at and below its paths are sealed first. They must be if the command reads, moves or
      replaces the content of existing files, or changes what a tail reserves.
    - `changes`: what it does at which paths. Locks, quotas, keys and replication factors need no entry.
    - `shares`: the paths whose content other files get without a copy of the data. Compaction keeps it shared; it
      finds new snapshots and hard links by itself.
    - `new_chunks`: the field with the `NewChunk` records that it commits, or None. The leader checks an access key's
      receipts for them, assigns handles to the inline ones, and watches their replicas after an election.
    - `versions`: what it does to the content of which names. The file versions that are kept follow from this.
    - `batch`: required if the request has a list. A `Batch` ends where the work budget is spent
      (dfs.master.state.tree.budget), and an `Atomic` has a size limit. For any other list,
      a text says what bounds its work.
    - `is_user_change`: whether the command is audited, and counts as a change when a recovery compares copies of the
      state. It is false for what idle clients send.
    """

    def register(handler: HandlerT) -> HandlerT:
        command = Command(
            paths=paths,
            rights=rights,
            is_audited=is_user_change,
            is_counted=True,
            handler=handler,
            since=since if isinstance(since, Since) else Since(since),
            seals=seals,
            changes=changes,
            shares=shares,
            new_chunks=new_chunks,
            versions=versions,
            batch=batch,
            is_user_change=is_user_change,
        )
        _declare(kind, command)
        return handler

    return register


def leader_command[HandlerT: Handler](
    kind: type[m.Message],
    *,
    since: int | Since = RELEASED,
    changes: Mapping[Selector, Change],
    shares: Sequence[Selector],
    new_chunks: ChunkSelector | None,
    versions: Versions,
    is_user_change: bool,
) -> Callable[[HandlerT], HandlerT]:
    """Declare the handler of a command that the leader generates; see `mutation`. Its paths are already resolved."""

    def register(handler: HandlerT) -> HandlerT:
        command = Command(
            paths={},
            rights=NODE_ONLY,
            is_audited=False,
            is_counted=False,
            handler=handler,
            since=since if isinstance(since, Since) else Since(since),
            seals=False,
            changes=changes,
            shares=shares,
            new_chunks=new_chunks,
            versions=versions,
            is_user_change=is_user_change,
        )
        _declare(kind, command)
        return handler

    return register


def request[FunctionT: Callable[..., Any]](
    kind: type[m.Message], *, paths: Mapping[str, Lookup], rights: Rights | None, is_audited: bool, is_counted: bool
) -> Callable[[FunctionT], FunctionT]:
    """Declare the handler of a request that is not itself logged. For `paths` and `rights`, see `mutation`.

    - `is_audited`: whether the audit log records each such request. It always records denials.
    - `is_counted`: whether it counts in the dashboard's request rate and latency. Periodic messages would hide an idle
      cluster, and long polls would dominate the mean.
    """
    _declare(kind, Operation(paths=paths, rights=rights, is_audited=is_audited, is_counted=is_counted))
    return lambda handler: handler


def read[FunctionT: Callable[..., Any]](
    kind: type[m.Message], *, paths: Mapping[str, Lookup], rights: Rights | None, is_counted: bool
) -> Callable[[FunctionT], FunctionT]:
    """Declare the handler of a request that only reads the state, and is therefore not audited; see `request`."""
    return request(kind, paths=paths, rights=rights, is_audited=False, is_counted=is_counted)


def select(command: m.Message, selector: Selector) -> Sequence[str]:
    """Return the paths that a selector stands for. A field holds a path, "" for none, or a tuple of paths or files."""
    if not isinstance(selector, str):
        return selector(command)
    value = getattr(command, selector)
    if isinstance(value, str):
        return (value,) if value else ()
    return [item if isinstance(item, str) else item.path for item in value]


def new_chunks_of(command: m.Message) -> Sequence[NewChunk]:
    """Return the chunks that a command commits if it succeeds."""
    selector = COMMANDS[type(command)].new_chunks
    if selector is None:
        return ()
    return getattr(command, selector) if isinstance(selector, str) else selector(command)


def with_new_chunks[MutationT: m.Mutation](command: MutationT, chunks: Iterable[NewChunk]) -> MutationT:
    """Return a mutation with `chunks` in place of those that it commits."""
    name = COMMANDS[type(command)].new_chunks
    assert isinstance(name, str), f"{type(command).__name__} commits no chunks"
    return replace(command, **{name: tuple(chunks)})


def _declare(kind: type[m.Message], operation: Operation) -> None:
    name, fields = kind.__name__, set(kind.__struct_fields__)
    if kind in OPERATIONS:
        raise TypeError(f"{name} is declared twice")
    if unknown := _named_fields(operation) - fields:
        raise TypeError(f"the declaration of {name} names fields that it does not have: {sorted(unknown)}")
    if operation.rights is not None and operation.rights.confine is None and (found := fields & _IDENTITY_FIELDS):
        raise TypeError(f"the rights of {name} must confine the fields {sorted(found)} to those of the access key")
    if isinstance(operation, Command) and not operation.versions and _REPLACING & {*operation.changes.values()}:
        raise TypeError(f"{name} changes files, so it must declare its effect on their versions")
    if isinstance(operation, Command) and not operation.batch and issubclass(kind, m.Mutation) and _has_list(kind):
        raise TypeError(f"{name} has a list, so it must declare with `batch` what bounds its work")
    OPERATIONS[kind] = operation
    if isinstance(operation, Command):
        COMMANDS[kind] = operation


def _has_list(kind: type[m.Message]) -> bool:
    return any(... in get_args(it.type) for it in fields_of(kind))


def _named_fields(operation: Operation) -> set[str]:
    names: list[object] = [*operation.paths]
    for lookup in operation.paths.values():
        names += [lookup.unless, lookup.on_deleted, lookup.is_shallow]
    if operation.rights is not None:
        names.append(operation.rights.node_only_flag)
    if isinstance(operation, Command):
        names += [*operation.since.refuses, *operation.since.drops, *operation.changes, *operation.shares]
        names += [operation.new_chunks, *(() if callable(operation.versions) else operation.versions)]
    return {name for name in names if isinstance(name, str)}

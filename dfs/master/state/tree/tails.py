"""The replicated state that makes record append exactly-once (docs/internals/record-append.md).

A *tail* is the open chunk at the end of a file that receives appended records. This table tracks the open tails, the
last sequence number of each appender, and the older revisions of each file that are prefixes of its current content.

Tails are keyed by path. A command that moves or replaces a path is refused until all tails at or below it are sealed.
The tail of a file with hard links is registered under all of its names.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from dfs.errors import LimitExceeded, TailOpen
from dfs.master.state.table import UNCHANGED, Table, hex_field, hex_list_field, require
from dfs.master.state.tree.detached import detached_name, is_detached
from dfs.master.state.tree.nodes import File
from dfs.net import messages as m
from dfs.net.parts import AppenderState
from dfs.paths import INODE_MARK, ROOT, is_below, parent, shown
from dfs.rules.ids import ChunkHandle, ServerId

OPEN_TAILS_MAX = 10_000  # files being appended to concurrently
REVISIONS_MAX = 64  # prefix revisions kept per file; a reader of one of them can continue during appends
APPENDERS_MAX = 200_000  # appenders across all files
IDLE_HISTORIES_MAX = 10_000  # files without appenders whose prefix revisions are still kept for readers


class TailRecord(NamedTuple):
    """The unsealed record-append chunk of the file at `path`.

    `servers` is its replication chain, head first. `reserved` is the number of bytes that it reserves in quotas.
    `serial` comes from the counter of revisions, so that `lineage.is_lost` applies to it; 0 below `LEVEL_ID_SKIPS`.
    """

    path: str
    handle: ChunkHandle
    servers: tuple[ServerId, ...]
    begun_ms: int
    reserved: int
    serial: int = 0


class AppenderRecord(msgspec.Struct, gc=False):
    """The deduplication state of one record-append client, and when a sealed chunk last reported that client."""

    last_sequence: int
    offsets: tuple[int, ...]
    used_ms: int


@dataclass(slots=True)
class History:
    """A file's record-append clients and recent revisions. The content of each revision is a prefix of the next.

    A snapshot restore can bring back an older revision of the inode. Appending to it discards the later revisions.
    """

    revisions: tuple[int, ...] = ()
    appenders: OrderedDict[bytes, AppenderRecord] = field(default_factory=OrderedDict)  # least recently active first


class TailTable:
    """The unsealed record-append chunks (tails) by file path, and the append history of each file by inode."""

    def __init__(self) -> None:
        self._open: dict[str, TailRecord] = {}
        self._names: dict[str, str] = {}  # each name of a file with an open tail -> the path in its `TailRecord`
        self._aliases: dict[str, tuple[str, ...]] = {}  # the path in a `TailRecord` -> the file's other names
        self._handles: dict[ChunkHandle, str] = {}
        self._above: Counter[str] = Counter()  # path -> number of open tails at or below it
        self._reserved: Counter[str] = Counter()  # path -> stored bytes reserved for these tails
        self.histories: dict[int, History] = {}  # least recently sealed first
        self._idle: OrderedDict[int, None] = OrderedDict()  # inodes of histories without appenders, in the same order
        self._appender_count = 0

    # --- open tails

    def __len__(self) -> int:
        return len(self._open)

    def at(self, path: str) -> TailRecord | None:
        known = self._names.get(path)
        return None if known is None else self._open[known]

    def of_handle(self, handle: ChunkHandle) -> TailRecord | None:
        path = self._handles.get(handle)
        return None if path is None else self._open[path]

    def all(self) -> list[TailRecord]:
        return list(self._open.values())

    def below(self, path: str) -> list[TailRecord]:
        """Return the unsealed record-append chunks of the files at or below `path`."""
        return list({tail.handle: tail for _, tail in self.names_below(path)}.values())

    def names_below(self, path: str) -> list[tuple[str, TailRecord]]:
        """Return (path, unsealed chunk) for each name, at or below `path`, of a file under record append."""
        if not self._above[path]:
            return []
        names = (name for name in self._names if is_below(name, path) and is_detached(name) == is_detached(path))
        return [(name, self._open[self._names[name]]) for name in names]

    def check_sealed(self, command: m.Mutation) -> None:
        """Raise `TailOpen` if a record-append chunk at or below one of the command's paths must be sealed first."""
        if not self._open:
            return
        # Tails without a reservation come from older log entries, and SetReplication did not wait for those.
        waiting = self._reserved if isinstance(command, m.SetReplication) else self._above
        for path in named_paths(command):
            if waiting.get(path):  # same test as in `below`; the handler refuses a path that is not normalized
                raise TailOpen(f"records are being appended at or below {shown(path)}; the tail must be sealed first")

    def open(self, tail: TailRecord, aliases: Iterable[str] = ()) -> None:
        """Register a file's unsealed chunk under its path and its other hard links (`aliases`).

        Raise `LimitExceeded` if too many such chunks are open.
        """
        if len(self._open) >= OPEN_TAILS_MAX:
            raise LimitExceeded(f"the limit of {OPEN_TAILS_MAX} files open for append is reached; close some appenders")
        self._open[tail.path] = tail
        self._handles[tail.handle] = tail.path
        self._aliases[tail.path] = tuple(aliases)
        for name in (tail.path, *self._aliases[tail.path]):
            self._names[name] = tail.path
            for known in _with_ancestors(name):
                self._above[known] += 1
                self._reserved[known] += tail.reserved

    def close(self, path: str) -> tuple[str, ...]:
        """Unregister the unsealed chunk that was opened under this path; return the file's other hard links."""
        tail, aliases = self._open.pop(path), self._aliases.pop(path)
        del self._handles[tail.handle]
        for name in (path, *aliases):
            del self._names[name]
            for known in _with_ancestors(name):
                self._above[known] -= 1
                self._reserved[known] -= tail.reserved
                if not self._above[known]:
                    del self._above[known], self._reserved[known]
        return aliases

    def move(self, source: str, target: str) -> None:
        """Update the paths of the unsealed chunks in a deleted subtree that moves from `source` to `target`.

        Such a move, out of the trash or among the deleted files that may still be open, does not seal them first.
        """

        def moved(path: str) -> str:
            return target + path[len(source) :] if is_below(path, source) else path

        for tail in self.below(source):
            self.open(tail._replace(path=moved(tail.path)), map(moved, self.close(tail.path)))

    def reserved(self, path: str) -> int:
        """Return the quota bytes, counting replicas, reserved for unsealed chunks at or below `path`."""
        return self._reserved[path]

    def leave(self, handle: ChunkHandle, server_id: ServerId) -> bool:
        """Remove a lost server from an unsealed chunk's replication chain; return whether `handle` is such a chunk.

        Each remaining server has all acknowledged records. If no server remains, the chunk is dropped.
        """
        tail = self.of_handle(handle)
        if tail is None:
            return False
        rest = tuple(known for known in tail.servers if known != server_id)
        if rest:
            self._open[tail.path] = tail._replace(servers=rest)
        else:
            self.close(tail.path)
        return True

    # --- appenders

    @property
    def appender_count(self) -> int:
        return self._appender_count

    def seeds(self, inode: int) -> tuple[AppenderState, ...]:
        """Return the per-client deduplication state with which the file's next record-append chunk must start."""
        history = self.histories.get(inode)
        known = () if history is None else history.appenders.items()
        return tuple(AppenderState(appender, item.last_sequence, item.offsets) for appender, item in known)

    def remember(self, inode: int, changed: Iterable[AppenderState], closed: Iterable[bytes], now_ms: int) -> None:
        """Store the per-client deduplication state reported with a sealed chunk, and drop the clients that closed."""
        history = self.histories.pop(inode, None) or History()
        self.histories[inode] = history
        before = len(history.appenders)
        for state in changed:
            history.appenders.pop(state.appender, None)
            history.appenders[state.appender] = AppenderRecord(state.last_sequence, state.offsets, now_ms)
        for appender in closed:
            history.appenders.pop(appender, None)
        self._appender_count += len(history.appenders) - before
        self._update_idle(inode, history)
        while len(self._idle) > IDLE_HISTORIES_MAX:
            del self.histories[self._idle.popitem(last=False)[0]]

    def _update_idle(self, inode: int, history: History) -> None:
        self._idle.pop(inode, None)
        if not history.appenders:
            self._idle[inode] = None

    def require_memory(self) -> None:
        """Raise `LimitExceeded` if the cluster has reached its limit of tracked record-append clients."""
        if self._appender_count >= APPENDERS_MAX:
            raise LimitExceeded(
                f"the limit of {APPENDERS_MAX} open appenders is reached; close appenders after use (idle ones expire "
                "after a day)"
            )

    def appended(self, inode: int, before: int, after: int) -> None:
        """Record that revision `after` of a file is revision `before` plus appended records."""
        history = self.histories[inode]
        revisions = history.revisions
        known = revisions[: revisions.index(before) + 1] if before in revisions else (before,)
        history.revisions = (*known[-REVISIONS_MAX + 1 :], after)

    def is_prefix(self, file: File, revision: int) -> bool:
        """Whether `revision` is the file's current revision or a known prefix of it."""
        if revision == file.version:
            return True
        history = self.histories.get(file.inode)
        return history is not None and history.revisions[-1:] == (file.version,) and revision in history.revisions

    def has_idle_appenders(self, idle_ms: int, now_ms: int) -> bool:
        return any(self._has_idle_appender(history, idle_ms, now_ms) for history in self.histories.values())

    @staticmethod
    def _has_idle_appender(history: History, idle_ms: int, now_ms: int) -> bool:
        oldest = next(iter(history.appenders.values()), None)
        return oldest is not None and now_ms - oldest.used_ms >= idle_ms

    def forget(self, idle_ms: int, limit: int, now_ms: int) -> None:
        """Drop the deduplication state of up to `limit` record-append clients that have been idle for `idle_ms`.

        A client counts as active whenever a sealed chunk reports it. An unsealed chunk keeps its own copy of the state.
        """
        for inode, history in list(self.histories.items()):
            if limit <= 0:
                break
            if inode in self._idle:
                continue
            while limit > 0 and self._has_idle_appender(history, idle_ms, now_ms):
                history.appenders.popitem(last=False)
                self._appender_count -= 1
                limit -= 1
            if not history.appenders:
                del self.histories[inode]

    # --- dump and load

    def restore_serial(self, handle: ChunkHandle, serial: int) -> None:
        path = self._handles[handle]
        self._open[path] = self._open[path]._replace(serial=serial)

    def restore_history(
        self, inode: int, revisions: tuple[int, ...], appenders: Iterable[tuple[bytes, AppenderRecord]]
    ) -> None:
        history = self.histories.setdefault(inode, History(revisions))
        for appender, item in appenders:
            history.appenders[appender] = item
            self._appender_count += 1
        self._update_idle(inode, history)

    def check_invariants(self) -> None:
        """Raise AssertionError if the table is inconsistent."""
        counted: Counter[str] = Counter()
        reserved: Counter[str] = Counter()
        for path, tail in self._open.items():
            assert tail.path == path, f"tail {path} is stored under the wrong path"
            assert tail.servers, f"tail {path} is on no server"
            assert self._handles.get(tail.handle) == path, f"tail {path} is not found by its handle"
            for name in (path, *self._aliases[path]):
                assert self._names[name] == path, f"tail {path} is not found by its name {name}"
                counted.update(_with_ancestors(name))
                for known in _with_ancestors(name):
                    reserved[known] += tail.reserved
        assert counted == self._above, f"directories above tails are {self._above}, should be {counted}"
        assert reserved == self._reserved, f"{self._reserved} is reserved for tails, should be {reserved}"
        assert len(self._handles) == len(self._open), "the handle index contains closed tails"
        count = sum(len(history.appenders) for history in self.histories.values())
        assert count == self._appender_count, f"{count} appenders are stored, the counter is {self._appender_count}"
        idle = [inode for inode, history in self.histories.items() if not history.appenders]
        assert list(self._idle) == idle, "the index of histories without appenders is wrong"
        assert len(idle) <= IDLE_HISTORIES_MAX, f"{len(idle)} histories without appenders exceed the limit"


def named_paths(command: m.Message) -> Iterator[str]:
    """Yield every absolute path in a request's fields, including the `path` of nested structs."""
    for name in command.__struct_fields__:
        value = getattr(command, name)
        for item in value if isinstance(value, tuple) else (value,):
            path = getattr(item, "path", item)
            if isinstance(path, str) and path.startswith("/"):
                yield path


def _with_ancestors(path: str) -> Iterator[str]:
    """Yield a path and the directories above it. The internal path of a deleted entry is not below the root."""
    top = INODE_MARK + detached_name(path) if is_detached(path) else ROOT
    yield path
    while path != top:
        path = parent(path)
        yield path


# --- checkpoint rows


class TailRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The unsealed last chunk of a file under record append."""

    path: str
    handle: ChunkHandle
    servers: tuple[ServerId, ...]
    begun_ms: int
    reserved: int = 0


class TailRows(msgspec.Struct, frozen=True, array_like=True, tag=12):
    rows: list[TailRow]  # open tails, in the order they were opened


class TailSerialRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The serial number of an open tail."""

    handle: ChunkHandle
    serial: int


class TailSerialRows(msgspec.Struct, frozen=True, array_like=True, tag=150):
    rows: list[TailSerialRow]  # absent before LEVEL_ID_SKIPS


class AppenderRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The deduplication state of one record-append client of a file.

    A file's rows are consecutive. A file without such clients has one row, with `appender` empty.
    """

    inode: int
    versions: tuple[int, ...]
    appender: bytes
    last_sequence: int
    offsets: tuple[int, ...]
    used_ms: int


class AppenderRows(msgspec.Struct, frozen=True, array_like=True, tag=13):
    rows: list[AppenderRow]  # the record append history of each file


def _restore_serial(tails: TailTable, row: TailSerialRow) -> None:
    require(tails.of_handle(row.handle) is not None, "serial number for a tail that is not open")
    tails.restore_serial(row.handle, row.serial)


def _appender_rows(tails: TailTable) -> Iterator[tuple[int, AppenderRow]]:
    for inode, history in tails.histories.items():
        if not history.appenders:
            yield 48, AppenderRow(inode, history.revisions, b"", 0, (), 0)
        for appender, item in history.appenders.items():
            row = AppenderRow(inode, history.revisions, appender, item.last_sequence, item.offsets, item.used_ms)
            yield 64 + 9 * len(item.offsets), row


def _restore_appender(tails: TailTable, row: AppenderRow) -> None:
    item = AppenderRecord(row.last_sequence, row.offsets, row.used_ms)
    tails.restore_history(row.inode, row.versions, [(row.appender, item)] if row.appender else [])


TAILS: Final = Table[TailTable, TailRow](
    piece=TailRows,
    export_name="tail",
    export_fields={"handle": hex_field("chunk"), "servers": hex_list_field("servers")},
    rows=lambda tails: ((104 + len(tail.path), TailRow(*tail[:5])) for tail in tails.all()),
    restore=lambda tails, row: tails.open(TailRecord(row.path, row.handle, row.servers, row.begun_ms, row.reserved)),
    check_invariants=TailTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,  # a rename seals the tails first
)

TAIL_SERIALS: Final = Table[TailTable, TailSerialRow](
    piece=TailSerialRows,
    export_name="tail_serial",
    export_fields={"handle": hex_field("chunk")},
    rows=lambda tails: ((32, TailSerialRow(tail.handle, tail.serial)) for tail in tails.all() if tail.serial),
    restore=_restore_serial,
    check_invariants=TailTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

APPENDERS: Final = Table[TailTable, AppenderRow](
    piece=AppenderRows,
    export_name="appender",
    export_fields={"appender": hex_field("appender")},
    rows=_appender_rows,
    restore=_restore_appender,
    check_invariants=TailTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

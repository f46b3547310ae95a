"""Client sessions, which make retried calls idempotent, and the writer table, which fences abandoned uploads.

A session stores the result of each call until the client acknowledges it. A retry receives the stored result.
The session IDs of an access key are prefixed with the key's ID, so no other caller can reach its sessions.

A chunk handle encodes the ID of its upload (its *writer*) and the incarnation of the replicated state that allocated it
(see dfs.rules.ids). Masters that lost their disks or started from an import have a new incarnation, and never abandon
chunks of an earlier one.

Each upload has a cutoff time (`floor_ms`). Chunks allocated to it before that time can never be committed, so their
replicas may be deleted. Uploads without an entry share a default cutoff (`horizon_ms`). No command lowers a cutoff, so
an abandoned chunk stays abandoned across leader changes.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import msgspec

from dfs.errors import InvalidArgument, Overloaded, SessionExpired
from dfs.master.state.clients.keys import KEY_SHARE, is_crowded
from dfs.master.state.levels import (
    LEVEL_ATTRIBUTES,
    LEVEL_FAILURE_DETAILS,
    LEVEL_FIRST,
    LEVEL_IMPORTS,
    LEVEL_KEY_LIMITS,
    LEVEL_WORKING_SETS,
)
from dfs.master.state.table import UNCHANGED, ExportField, Table, hex_field, require
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.rules.ids import ID_SIZE, ChunkHandle, SessionId, allocated_ms, id_text, writer_of

SESSIONS_MAX = 100_000  # about 700 bytes each; each run of the command line tool is one session
IDLE_KEPT_MS = 20 * 60 * 1000  # a full table evicts sessions idle this long; clients retry for at most 10 minutes
RESULTS_SIZE_MAX = 8 * 1024 * 1024  # bytes of unacknowledged results per session; the last result may exceed it
SESSION_ROW_SIZE = 256 * 1024  # a session's row in a checkpoint ends once it reaches this many bytes
TYPE_SIZE = 2  # bytes of the type code that precedes an encoded result
_RESULT_SIZE = 512  # nominal bytes per result
_FAILURE_SIZE = 512  # nominal bytes per failed file in a CommitManyReply
_LEVEL_1_STATUS_FIELDS = 11  # fields of a FileStatus at feature level 1
_LEVEL_1_DELETE_FIELDS = 5  # fields of a DeleteReply at feature level 1
_LEVEL_3_FAILURE_FIELDS = 3  # fields of a FileFailure up to feature level 3
_LEVEL_4_WRITE_BACK_FIELDS = 5  # fields of a WriteBackReply at feature level 4
_LEVEL_4_MIRROR_FIELDS = 9
_MANY = m.CommitManyReply.type_code.to_bytes(TYPE_SIZE, "big")
_FILES = m.CommitFilesReply.type_code.to_bytes(TYPE_SIZE, "big")


@dataclass(slots=True, eq=False)
class Session:
    """One client's session. `results` maps each sequence number from `first_unacked` on to its encoded reply."""

    first_unacked: int
    last_used_ms: int
    results: dict[int, bytes]


class SessionTable(OrderedDict[SessionId, Session]):
    """Client sessions, least recently used first.

    The masters create a session when they apply its request 1, so opening one costs no round trip. A duplicate of that
    request would create an expired session again. Clients therefore retry for at most 10 minutes, and `session_expiry`
    must exceed 20 minutes. After the expiry, a duplicate of a later request fails with `session_expired`.
    """

    def __init__(self, sessions_max: int = SESSIONS_MAX) -> None:
        super().__init__()
        self.level = LEVEL_FIRST  # the state's feature level
        self._sessions_max = sessions_max
        self._of_keys: dict[bytes, OrderedDict[SessionId, None]] = {}  # by key ID, least recently used first

    def __setitem__(self, session_id: SessionId, session: Session) -> None:
        super().__setitem__(session_id, session)
        if key_id := session_id[:-ID_SIZE]:
            self._of_keys.setdefault(key_id, OrderedDict())[session_id] = None

    def _drop(self, session_id: SessionId) -> None:
        del self[session_id]
        if key_id := session_id[:-ID_SIZE]:
            del self._of_keys[key_id][session_id]
            if not self._of_keys[key_id]:
                del self._of_keys[key_id]

    def forget_key(self, key_id: bytes) -> None:
        """Drop all sessions of an access key."""
        for session_id in self._of_keys.pop(key_id, ()):
            del self[session_id]

    def begin(self, call: CallId, now_ms: int, key_id: bytes = b"") -> m.Message | None:
        """Start a call: return the stored result if the call is a retry, or None if it must be applied.

        A new session must start with sequence number 1. An error raised here is not stored as the call's result:
        nothing was applied, and the client may send the same call again.
        """
        if len(call.session) != ID_SIZE or not 1 <= call.first_unacked <= call.sequence:
            raise InvalidArgument(
                f"invalid call ID (session {id_text(call.session)[:64]}, sequence {call.sequence}, first "
                f"unacknowledged {call.first_unacked}): the session ID must be {ID_SIZE} bytes, and the first "
                "unacknowledged number must be between 1 and the sequence number"
            )
        session_id = SessionId(key_id + call.session) if key_id else call.session
        session = self.get(session_id)
        if session is None:
            session = self._open(call, now_ms, key_id)
        elif call.sequence < session.first_unacked:
            raise SessionExpired(
                f"call {call.sequence} of session {id_text(call.session)} was already acknowledged "
                f"(first unacknowledged: {session.first_unacked}), so its result has been discarded"
            )
        self.move_to_end(session_id)
        if key_id:
            self._of_keys[key_id].move_to_end(session_id)
        session.last_used_ms = now_ms
        known = session.results.get(call.sequence)
        if known is None and call.sequence > call.first_unacked:  # the oldest outstanding call is never refused
            _require_capacity(session, call, _size_of if self.level > LEVEL_FIRST else len)
        _acknowledge(session, call.first_unacked)
        return None if known is None else _decode_result(known)

    def has_result(self, call: CallId, key_id: bytes = b"") -> bool:
        """Return whether a call is the retry of one that was applied."""
        session = self.get(SessionId(key_id + call.session))
        return session is not None and call.sequence in session.results

    def _open(self, call: CallId, now_ms: int, key_id: bytes) -> Session:
        if call.sequence != 1:
            raise SessionExpired(
                f"session {id_text(call.session)} is unknown and may have expired; check whether its last call took "
                "effect, then start a new session"
            )
        if key_id:
            self._make_room_for_key(key_id, now_ms)
        if len(self) >= self._sessions_max:
            self.expire(IDLE_KEPT_MS, 1, now_ms)
        if len(self) >= self._sessions_max:
            raise Overloaded(
                f"the masters have reached their limit of {self._sessions_max} client sessions; retry after idle "
                "sessions have expired, and reuse one client per program"
            )
        session = self[SessionId(key_id + call.session)] = Session(1, now_ms, {})
        return session

    def _make_room_for_key(self, key_id: bytes, now_ms: int) -> None:
        """Limit a key to one share of the table, and reserve one share for nodes, which must be able to revoke keys."""
        own, share = self._of_keys.get(key_id, ()), self._sessions_max // KEY_SHARE
        if len(own) >= share:
            oldest = next(iter(own))
            if now_ms - self[oldest].last_used_ms < IDLE_KEPT_MS:
                raise Overloaded(
                    f"this access key has reached its limit of {share} client sessions; retry after idle sessions have "
                    "expired, and reuse one client per program"
                )
            self._drop(oldest)
        elif len(self) >= self._sessions_max - share or (
            self.level >= LEVEL_KEY_LIMITS and is_crowded(len(own), len(self), self._sessions_max)
        ):
            if not self.has_idle(IDLE_KEPT_MS, now_ms):
                raise Overloaded("the masters have no more client sessions for this access key; try again later")
            self.expire(IDLE_KEPT_MS, 1, now_ms)

    def finish(self, call: CallId, result: m.Message, key_id: bytes = b"") -> m.Message:
        """Store the result of a call started with `begin`; return it exactly as a retry would receive it."""
        early = _earlier_result(result, self.level) if self.level < LEVEL_WORKING_SETS else None
        session = self[SessionId(key_id + call.session) if key_id else call.session]
        session.results[call.sequence] = encode_result(result) if early is None else early
        return result if early is None else _decode_result(early)

    def usage(self, now_ms: int) -> float:
        """Return the used share of the table, or 0 if a new session could evict an idle one."""
        return 0 if self.has_idle(IDLE_KEPT_MS, now_ms) else len(self) / self._sessions_max

    def has_idle(self, idle_ms: int, now_ms: int) -> bool:
        oldest = next(iter(self.values()), None)
        return oldest is not None and now_ms - oldest.last_used_ms >= idle_ms

    def expire(self, idle_ms: int, limit: int, now_ms: int) -> None:
        """Drop up to `limit` sessions that have been idle for `idle_ms`, least recently used first."""
        while limit > 0 and self.has_idle(idle_ms, now_ms):
            self._drop(next(iter(self)))
            limit -= 1

    def check_invariants(self) -> None:
        assert len(self) <= self._sessions_max, f"{len(self)} sessions exceed the limit"
        of_keys = sorted((known for known in self if known[:-ID_SIZE]), key=lambda known: known[:-ID_SIZE])
        indexed = [known for _, own in sorted(self._of_keys.items()) for known in own]
        assert of_keys == indexed, "the index of the sessions of access keys is wrong"
        times = [session.last_used_ms for session in self.values()]
        assert times == sorted(times), "sessions are not in the order of their last use"
        for session_id, session in self.items():
            text = f"session {id_text(session_id)}"
            assert len(session.results) <= m.OUTSTANDING_CALLS_MAX, f"{text} keeps {len(session.results)} results"
            low, high = session.first_unacked, session.first_unacked + m.OUTSTANDING_CALLS_MAX
            assert all(low <= sequence < high for sequence in session.results), f"{text} keeps acknowledged results"


def _require_capacity(session: Session, call: CallId, size_of: Callable[[bytes], int]) -> None:
    """Apply backpressure: raise `Overloaded` if a session has too many or too large unacknowledged results.

    The oldest outstanding call is exempt, because the others can only be acknowledged after it. `size_of` measures an
    encoded result.
    """
    first = max(session.first_unacked, call.first_unacked)
    if call.sequence - first >= m.OUTSTANDING_CALLS_MAX:
        raise Overloaded(
            f"session {id_text(call.session)} has {m.OUTSTANDING_CALLS_MAX} unacknowledged calls; wait for replies"
        )
    size = sum(size_of(result) for sequence, result in session.results.items() if sequence >= first)
    if call.sequence > first and size >= RESULTS_SIZE_MAX:
        raise Overloaded(
            f"session {id_text(call.session)} has {size} bytes of unacknowledged results, the limit is "
            f"{RESULTS_SIZE_MAX}; wait for replies"
        )


def _size_of(result: bytes) -> int:
    """Return the nominal size of a result, which does not depend on a release's error text or reply fields.

    Feature level 1 uses the real size instead, so its error text is frozen (old_formats/level1_errors.py).
    """
    if result.startswith(_FILES):
        return _RESULT_SIZE * m.COMMIT_FILES_MAX
    reply = _decode_result(result) if result.startswith(_MANY) else None
    return _RESULT_SIZE + (_FAILURE_SIZE * len(reply.failures) if isinstance(reply, m.CommitManyReply) else 0)


def _earlier_result(reply: m.Message, level: int) -> bytes | None:
    """Encode a result without the fields that were added after a feature level; return None if it has none."""
    fields: tuple[object, ...]
    if isinstance(reply, m.WriteBackReply):
        fields = msgspec.structs.astuple(reply)[:_LEVEL_4_WRITE_BACK_FIELDS]
    elif isinstance(reply, m.PullReply):
        fields = reply.serial, reply.failure
    elif isinstance(reply, m.ListMirrorsReply):
        fields = [msgspec.structs.astuple(it)[:_LEVEL_4_MIRROR_FIELDS] for it in reply.entries], reply.has_more
    elif isinstance(reply, m.CommitManyReply | m.CommitFilesReply) and reply.failures and level < LEVEL_FAILURE_DETAILS:
        failures = [msgspec.structs.astuple(failure)[:_LEVEL_3_FAILURE_FIELDS] for failure in reply.failures]
        fields = tuple(failures if field is reply.failures else field for field in msgspec.structs.astuple(reply))
    elif isinstance(reply, m.StatReply) and level < LEVEL_ATTRIBUTES:
        fields = msgspec.structs.astuple(reply.status)[:_LEVEL_1_STATUS_FIELDS], reply.is_open
    elif isinstance(reply, m.DeleteReply) and level < LEVEL_ATTRIBUTES:
        fields = msgspec.structs.astuple(reply)[:_LEVEL_1_DELETE_FIELDS]
    else:
        return None
    return reply.type_code.to_bytes(TYPE_SIZE, "big") + msgspec.msgpack.encode(fields)


def encode_result(result: m.Message) -> bytes:
    return result.type_code.to_bytes(TYPE_SIZE, "big") + m.encode(result)


def _decode_result(data: bytes) -> m.Message:
    return m.decode(int.from_bytes(data[:TYPE_SIZE], "big"), data[TYPE_SIZE:])


def _acknowledge(session: Session, first_unacked: int) -> None:
    """Discard the results with sequence numbers below `first_unacked`."""
    if first_unacked <= session.first_unacked:
        return
    if first_unacked - session.first_unacked <= len(session.results):
        for sequence in range(session.first_unacked, first_unacked):
            session.results.pop(sequence, None)
    else:
        for sequence in [known for known in session.results if known < first_unacked]:
            del session.results[sequence]
    session.first_unacked = first_unacked


WRITERS_MAX = 10_000  # table entries; only writers with a minutes-long upload or a recently abandoned one have one
ALL_WRITERS = 0  # reserved writer ID under which a checkpoint stores the common horizon
WRITER_ID_MAX = 0xFFFFFFFF  # highest writer ID and incarnation ID


class WriterTable:
    """Fences abandoned uploads: chunks allocated to an upload before its cutoff time (Unix ms) cannot be committed.

    A writer ID in the handle replaces a list of abandoned chunks, which would grow with every interrupted put.
    """

    def __init__(self) -> None:
        self.incarnation = 0  # assigned by the first leader at LEVEL_WRITERS; 0: handles have no writer ID yet
        self.is_imported = False  # whether this incarnation started from an import
        self.horizon_ms = 0
        self._floors_ms: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._floors_ms)

    def begin_incarnation(self, incarnation: int, *, is_imported: bool) -> None:
        self.incarnation, self.is_imported = incarnation, is_imported

    def writer_of(self, handle: ChunkHandle) -> int | None:
        """Return the ID of the upload that a chunk handle belongs to.

        Return None if the handle has no such ID, or was allocated by another incarnation of the replicated state.
        """
        return writer_of(handle, self.incarnation) if len(handle) == ID_SIZE else None

    def is_abandoned(self, handle: ChunkHandle) -> bool:
        """Whether the chunk belongs to an upload that was abandoned after the chunk was allocated."""
        writer = writer_of(handle, self.incarnation)
        return writer is not None and allocated_ms(handle) < self._floors_ms.get(writer, self.horizon_ms)

    def abandon(self, writers: Iterable[int], now_ms: int) -> None:
        """Abandon all chunks allocated to these uploads so far.

        An upload that would exceed `WRITERS_MAX` entries is skipped; `advance` abandons its chunks later.
        """
        for writer in writers:
            if writer in self._floors_ms or len(self._floors_ms) < WRITERS_MAX:
                self._floors_ms[writer] = now_ms + 1

    def advance(self, horizon_ms: int, living: Iterable[int]) -> None:
        """Abandon uncommitted chunks allocated before `horizon_ms`, except those of the active uploads in `living`."""
        if horizon_ms <= self.horizon_ms:
            return
        before, floors_ms = self.horizon_ms, self._floors_ms
        kept = {writer: floors_ms.get(writer, before) for writer in living}
        kept |= {writer: floor_ms for writer, floor_ms in floors_ms.items() if floor_ms > horizon_ms}
        self.horizon_ms, self._floors_ms = horizon_ms, kept

    def has_stale(self, horizon_ms: int, living: Collection[int]) -> bool:
        """Whether an inactive upload has a cutoff time at or before `horizon_ms`, so that `advance` could drop it."""
        return any(floor_ms <= horizon_ms and writer not in living for writer, floor_ms in self._floors_ms.items())

    def rows(self) -> Iterator[tuple[int, WriterRow]]:
        """Yield the uploads' cutoff times for a checkpoint, the default cutoff first, or nothing if never used."""
        if self.incarnation or self.horizon_ms or self.is_imported:
            yield 16, WriterRow(ALL_WRITERS, self.horizon_ms, self.incarnation, self.is_imported)
            yield from ((16, WriterRow(writer, floor_ms, 0)) for writer, floor_ms in self._floors_ms.items())

    def restore(self, row: WriterRow) -> None:
        require(
            row.floor_ms >= 0 <= min(row.writer, row.life) and max(row.writer, row.life) <= WRITER_ID_MAX,
            "invalid writer row",
        )
        if row.writer == ALL_WRITERS:
            self.horizon_ms, self.incarnation, self.is_imported = row.floor_ms, row.life, row.is_imported
        else:
            self._floors_ms[row.writer] = row.floor_ms

    def check_invariants(self) -> None:
        assert 0 <= self.incarnation <= WRITER_ID_MAX, f"incarnation ID {self.incarnation} is out of range"
        assert ALL_WRITERS not in self._floors_ms, "an upload has the reserved writer ID"


# --- checkpoint rows


class SessionRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A client session. `results` holds (sequence number, encoded reply); a large session spans consecutive rows."""

    session: SessionId
    first_unacked: int
    last_used_ms: int
    results: tuple[tuple[int, bytes], ...]


class Sessions(msgspec.Struct, frozen=True, array_like=True, tag=6):
    rows: list[SessionRow]  # least recently used first


class WriterRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The time before which an upload's uncommitted chunks are abandoned. Writer ID 0 covers uploads without a row."""

    writer: int
    floor_ms: int
    life: int  # the incarnation ID, only in the row of writer 0; the name is a key of the export
    is_imported: bool = False  # whether the state was imported; set only in the row of writer 0


class WriterRows(msgspec.Struct, frozen=True, array_like=True, tag=14):
    rows: list[WriterRow]  # absent before LEVEL_WRITERS


def _session_rows(sessions: SessionTable) -> Iterator[tuple[int, SessionRow]]:
    for session_id, session in sessions.items():
        results: list[tuple[int, bytes]] = []
        size = 48
        for result in session.results.items():
            results.append(result)
            size += 16 + len(result[1])
            if size >= SESSION_ROW_SIZE:
                yield size, SessionRow(session_id, session.first_unacked, session.last_used_ms, tuple(results))
                results, size = [], 48
        if results or size == 48:
            yield size, SessionRow(session_id, session.first_unacked, session.last_used_ms, tuple(results))


def _restore_session(sessions: SessionTable, row: SessionRow) -> None:
    known = sessions.get(row.session)
    if known is not None:
        known.results.update(row.results)
    else:
        sessions[row.session] = Session(row.first_unacked, row.last_used_ms, dict(row.results))


_RESULTS: Final = ExportField(
    "results",
    lambda results: [(sequence, reply.hex()) for sequence, reply in results],
    lambda results: tuple((sequence, bytes.fromhex(reply)) for sequence, reply in results),
)
SESSIONS: Final = Table[SessionTable, SessionRow](
    piece=Sessions,
    export_name="session",
    export_fields={"session": hex_field("session"), "results": _RESULTS},
    rows=_session_rows,
    restore=_restore_session,
    check_invariants=SessionTable.check_invariants,
    on_restore=UNCHANGED,
    on_rollback=UNCHANGED,
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

WRITERS: Final = Table[WriterTable, WriterRow](
    piece=WriterRows,
    export_name="writer",
    export_fields={"is_imported": ExportField("is_imported", is_omitted_if_empty=True)},
    rows=WriterTable.rows,
    restore=WriterTable.restore,
    check_invariants=WriterTable.check_invariants,
    on_restore=lambda writers, restore: writers.begin_incarnation(0, is_imported=restore.level >= LEVEL_IMPORTS),
    on_rollback=lambda writers, rollback: writers.begin_incarnation(rollback.incarnation, is_imported=True),
    on_incarnation_end=UNCHANGED,
    on_directory_rename=UNCHANGED,
)

"""What makes calls happen once: client sessions, and writers whose uncommitted chunks can no longer be committed.

A resent call returns the result that its session keeps, instead of happening twice.

A handle names its writer, and the *life* of the state in which it was allocated (dfs.ids). Masters that lost their
disks, or began with an import, have another life: they give up none of the chunks from before. What a writer was
allocated before its *floor* can never be committed again, so its replicas may be deleted. The floor of a writer that is
not listed is the horizon of all writers. No command lowers the floor of anybody: what was given up once stays so,
whoever leads.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass

import msgspec

from dfs.errors import InvalidArgument, Overloaded, SessionExpired
from dfs.feature_level import LEVEL_ATTRIBUTES, LEVEL_FIRST
from dfs.ids import ID_SIZE, ChunkHandle, SessionId, allocated_ms, id_text, writer_of
from dfs.net import messages as m
from dfs.net.parts import CallId

SESSIONS_MAX = 100_000  # about 700 bytes each; a command line call is a session
IDLE_KEPT_MS = 20 * 60 * 1000  # a full table gives up sessions idle for longer: clients resend for 10 minutes at most
RESULTS_SIZE_MAX = 8 * 1024 * 1024  # bytes of unacknowledged results of one session, but for the last one
_TYPE_SIZE = 2  # bytes of the message number before an encoded result
_RESULT_SIZE = 512  # what any result is taken for, with its texts
_FAILURE_SIZE = 512  # likewise what a reply about many files tells of one of them
_EARLY_FIELDS = 11  # of a FileStatus, before there were attributes
_MANY = m.CommitManyReply.type_code.to_bytes(_TYPE_SIZE, "big")


@dataclass(slots=True, eq=False)
class Session:
    """One client's calls. `results`: sequence to encoded reply, none below `first_unacked`."""

    first_unacked: int
    last_used_ms: int
    results: dict[int, bytes]


class SessionTable(OrderedDict[SessionId, Session]):
    """Sessions in the order of their last use, oldest first."""

    def __init__(self, sessions_max: int = SESSIONS_MAX) -> None:
        super().__init__()
        self.level = LEVEL_FIRST  # of the state
        self._sessions_max = sessions_max

    def begin(self, call: CallId, now_ms: int) -> m.Message | None:
        """Open a call: return its result when it was applied before, None when it is to be applied now.

        A session begins with sequence 1. Errors raised here are not results: nothing was applied, and the same call may
        be sent again.
        """
        if len(call.session) != ID_SIZE or not 1 <= call.first_unacked <= call.sequence:
            raise InvalidArgument(
                f"call {call.sequence} (first unacknowledged {call.first_unacked}) of session "
                f"{id_text(call.session)[:64]} is not possible: ids have {ID_SIZE} bytes, sequences start at 1"
            )
        session = self.get(call.session)
        if session is None:
            session = self._open(call, now_ms)
        elif call.sequence < session.first_unacked:
            raise SessionExpired(
                f"call {call.sequence} of session {id_text(call.session)} was acknowledged before "
                f"(first unacknowledged: {session.first_unacked}); its result is gone"
            )
        self.move_to_end(call.session)
        session.last_used_ms = now_ms
        known = session.results.get(call.sequence)
        if known is None and call.sequence > call.first_unacked:  # the oldest one always has a place
            _require_place(session, call, _size_of if self.level > LEVEL_FIRST else len)
        _acknowledge(session, call.first_unacked)
        return None if known is None else _decode_result(known)

    def _open(self, call: CallId, now_ms: int) -> Session:
        if call.sequence != 1:
            raise SessionExpired(
                f"session {id_text(call.session)} is not known (idle too long?); check what its last call did, "
                "then begin a new session"
            )
        if len(self) >= self._sessions_max:
            self.expire(IDLE_KEPT_MS, 1, now_ms)
        if len(self) >= self._sessions_max:
            raise Overloaded(
                f"the masters hold {self._sessions_max} client sessions, the most they allow; idle ones expire by "
                "themselves: try again later, and let programs share one client"
            )
        session = self[call.session] = Session(1, now_ms, {})
        return session

    def finish(self, call: CallId, result: m.Message) -> m.Message:
        """Keep the result of a call that `begin` opened; return it as a repetition of the call will get it."""
        early = _early_status(result) if self.level < LEVEL_ATTRIBUTES and isinstance(result, m.StatReply) else None
        self[call.session].results[call.sequence] = encode_result(result) if early is None else early
        return result if early is None else _decode_result(early)

    def has_idle(self, idle_ms: int, now_ms: int) -> bool:
        oldest = next(iter(self.values()), None)
        return oldest is not None and now_ms - oldest.last_used_ms >= idle_ms

    def expire(self, idle_ms: int, limit: int, now_ms: int) -> None:
        """Drop at most `limit` sessions unused for `idle_ms`, those unused longest first."""
        while limit > 0 and self.has_idle(idle_ms, now_ms):
            self.popitem(last=False)
            limit -= 1

    def check_invariants(self) -> None:
        assert len(self) <= self._sessions_max, f"{len(self)} sessions are kept"
        times = [session.last_used_ms for session in self.values()]
        assert times == sorted(times), "sessions are not in the order of their last use"
        for session_id, session in self.items():
            text = f"session {id_text(session_id)}"
            assert len(session.results) <= m.OUTSTANDING_CALLS_MAX, f"{text} keeps {len(session.results)} results"
            low, high = session.first_unacked, session.first_unacked + m.OUTSTANDING_CALLS_MAX
            assert all(low <= sequence < high for sequence in session.results), f"{text} keeps acknowledged results"


def _require_place(session: Session, call: CallId, size_of: Callable[[bytes], int]) -> None:
    """Raise `Overloaded` when too much is kept for the calls that are not acknowledged; never for the oldest of them.

    The others can only be acknowledged after that one. `size_of`: of an encoded result.
    """
    first = max(session.first_unacked, call.first_unacked)
    if call.sequence - first >= m.OUTSTANDING_CALLS_MAX:
        raise Overloaded(
            f"session {id_text(call.session)} has {m.OUTSTANDING_CALLS_MAX} unacknowledged calls; wait for some"
        )
    size = sum(size_of(result) for sequence, result in session.results.items() if sequence >= first)
    if call.sequence > first and size >= RESULTS_SIZE_MAX:
        raise Overloaded(
            f"session {id_text(call.session)} has {size} bytes of unacknowledged results, over {RESULTS_SIZE_MAX}; "
            "wait for some"
        )


def _size_of(result: bytes) -> int:
    """Return about the size of a result: the same on all masters, whatever texts and fields their programs give it.

    The first level counts bytes, so the texts of errors must not change before it is left.
    """
    reply = _decode_result(result) if result.startswith(_MANY) else None
    return _RESULT_SIZE + (_FAILURE_SIZE * len(reply.failures) if isinstance(reply, m.CommitManyReply) else 0)


def _early_status(reply: m.StatReply) -> bytes:
    """Return the encoded status as masters without attributes keep it."""
    fields = msgspec.structs.astuple(reply.status)[:_EARLY_FIELDS]
    return reply.type_code.to_bytes(_TYPE_SIZE, "big") + msgspec.msgpack.encode((fields, reply.is_open))


def encode_result(result: m.Message) -> bytes:
    return result.type_code.to_bytes(_TYPE_SIZE, "big") + m.encode(result)


def _decode_result(data: bytes) -> m.Message:
    return m.decode(int.from_bytes(data[:_TYPE_SIZE], "big"), data[_TYPE_SIZE:])


def _acknowledge(session: Session, first_unacked: int) -> None:
    """Forget results below `first_unacked`."""
    if first_unacked <= session.first_unacked:
        return
    if first_unacked - session.first_unacked <= len(session.results):
        for sequence in range(session.first_unacked, first_unacked):
            session.results.pop(sequence, None)
    else:
        for sequence in [known for known in session.results if known < first_unacked]:
            del session.results[sequence]
    session.first_unacked = first_unacked


WRITERS_MAX = 10_000  # listed: with puts that have gone on for minutes, or were given up some minutes ago
EVERYBODY = 0  # the number under which the common horizon stands in a dump; no writer has it
MARK_MAX = 0xFFFFFFFF  # of writers and lives


class WriterTable:
    """The floors of writers (milliseconds since 1970, as handles have them)."""

    def __init__(self) -> None:
        self.life = 0  # drawn by the first leader that can; 0: no handle names its writer yet
        self.is_imported = False  # this life began with an import
        self.horizon_ms = 0
        self._floors_ms: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._floors_ms)

    def is_given_up(self, handle: ChunkHandle) -> bool:
        """Whether a chunk names its writer, and that one can no longer commit it."""
        writer = writer_of(handle, self.life)
        return writer is not None and allocated_ms(handle) < self._floors_ms.get(writer, self.horizon_ms)

    def give_up(self, writers: Iterable[int], now_ms: int) -> None:
        """Give up all that these writers were allocated until now; without room for one, its silence will do it."""
        for writer in writers:
            if writer in self._floors_ms or len(self._floors_ms) < WRITERS_MAX:
                self._floors_ms[writer] = now_ms + 1

    def advance(self, horizon_ms: int, living: Iterable[int]) -> None:
        """Give up what was allocated before `horizon_ms` to all but the `living`, whose floors stay as they are."""
        if horizon_ms <= self.horizon_ms:
            return
        before, floors_ms = self.horizon_ms, self._floors_ms
        kept = {writer: floors_ms.get(writer, before) for writer in living}
        kept |= {writer: floor_ms for writer, floor_ms in floors_ms.items() if floor_ms > horizon_ms}
        self.horizon_ms, self._floors_ms = horizon_ms, kept

    def has_stale(self, horizon_ms: int, living: Collection[int]) -> bool:
        """Whether `advance` would forget a writer."""
        return any(floor_ms <= horizon_ms and writer not in living for writer, floor_ms in self._floors_ms.items())

    def rows(self) -> Iterator[tuple[int, int, int, bool]]:
        """Yield what `restore` takes, the horizon first; nothing before the first life, but of an import."""
        if self.life or self.horizon_ms or self.is_imported:
            yield EVERYBODY, self.horizon_ms, self.life, self.is_imported
            yield from ((writer, floor_ms, 0, False) for writer, floor_ms in self._floors_ms.items())

    def restore(self, writer: int, floor_ms: int, life: int, *, is_imported: bool) -> None:
        if writer == EVERYBODY:
            self.horizon_ms, self.life, self.is_imported = floor_ms, life, is_imported
        else:
            self._floors_ms[writer] = floor_ms

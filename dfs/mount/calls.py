"""Changes of the cluster that a server of a folder may have made before it died: they are made again under their first
names, so that the masters give the first reply again (docs/internals/architecture.md, "Calls that
happen exactly once").

Each call is noted before it is sent, and its reply before anything else is done. The next server does the same work
from its beginning: a request that the kernel sends again, or a commit that was under way. So does the same server when
a commit got no answer.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Final

from dfs.client.rpc.masters import Send
from dfs.clock import Deadline
from dfs.errors import DfsError
from dfs.log import get_logger
from dfs.mount.records import Record, Records
from dfs.net import messages as m

CALL: Final = 1  # kinds of records: a call that was sent for the work `key`, and a reply to the call at the place `key`
REPLY: Final = 2
BEGUN: Final = 13  # servers that began with the work `key`; extra: how many
COMMIT: Final = 1 << 63  # of a work's key: it is a commit, not a request
_AIMS: Final = ("path", "source", "target", "offset", "size", "name", "is_same_content")  # fields that tell calls apart

log = get_logger(__name__)


class _Made:
    """A call, and its reply if there was one."""

    __slots__ = ("answer", "message", "places")

    def __init__(self, message: m.Message, answer: m.Message | None, places: list[int]) -> None:
        self.message, self.answer, self.places = message, answer, places


class _Work:
    """A block in which the calls of a thread are noted. `again`: those that were made for it before, in their order."""

    __slots__ = ("_before", "_is_repeated", "_notes", "again", "key", "made", "places")

    def __init__(self, notes: CallNotes, key: int, *, is_repeated: bool) -> None:
        self._notes, self.key, self._is_repeated = notes, key, is_repeated
        self._before: _Work | None = None
        self.again: list[_Made] = []
        self.made: list[_Made] = []
        self.places: list[int] = []

    def __enter__(self) -> int:
        self._before = self._notes.begin(self)
        return self._notes.count_server(self) if self._is_repeated else 0

    def __exit__(self, *_error: object) -> None:
        self._notes.end(self, self._before)

    def take(self, message: m.Message) -> _Made | None:
        """Return the call that this one repeats."""
        for index, made in enumerate(self.again):
            if _aim(made.message) == _aim(message):
                self.made.append(made)
                return self.again.pop(index)
        return None

    def begin(self, message: m.Message, place: int) -> _Made:
        """Hear of a new call, which is noted at `place`."""
        made = _Made(message, None, [place])
        self.made.append(made)
        self.places.append(place)
        return made

    def take_back(self, made: _Made) -> list[int]:
        """Forget a call that did not happen; return where it was noted."""
        self.made.remove(made)
        self.places.remove(made.places[0])
        return made.places


def _aim(message: m.Message) -> tuple[object, ...]:
    # Writes that lie close together are stored by one call or by several, of which the first begins at the same offset.
    length = _length(message) if isinstance(message, m.WriteRange) else 0
    return type(message), length, *(getattr(message, name, None) for name in _AIMS)


def _length(message: m.WriteRange) -> int:
    return sum(extent.length for extent in message.extents)


class CallNotes:
    """Thread-safe."""

    def __init__(self, records: Records, found: list[Record]) -> None:
        """`found`: the records of earlier servers, in the order in which they were written."""
        self._records = records
        self._here = threading.local()
        self._again: defaultdict[int, list[_Made]] = defaultdict(list)
        self._begun = {record.key: record for record in found if record.kind == BEGUN}
        replies = {record.key: record for record in found if record.kind == REPLY}
        for record in found:
            if record.kind != CALL:
                continue
            reply, places = replies.pop(record.place, None), [record.place]
            if reply is not None and reply.number < record.number:  # of a call that was at this place before
                reply = None
            answer = None if reply is None else m.decode(reply.extra, reply.body)
            places += [] if reply is None else [reply.place]
            self._again[record.key].append(_Made(m.decode(record.extra, record.body), answer, places))

    @property
    def works(self) -> set[int]:
        """The works for which an earlier server has made calls."""
        return {*self._again, *self._begun}

    def of(self, key: int, *, is_repeated: bool = False) -> AbstractContextManager[int]:
        """Note the calls that this thread makes in the block, and forget them at its end. `key` names its work. Gives
        the number of servers that began with it, as far as it `is_repeated`."""
        return _Work(self, key, is_repeated=is_repeated)

    @contextmanager
    def unrecorded(self) -> Iterator[None]:
        """Do not record this thread's calls in the block. For idempotent calls that a successor derives from the state
        of a file: it might skip one, and then mistake its record for that of a later call on the same path."""
        work, self._here.work = getattr(self._here, "work", None), None
        try:
            yield
        finally:
            self._here.work = work

    def begin(self, work: _Work) -> _Work | None:
        """Let the calls of this thread be those of `work`; return whose they were before."""
        if self._again and (again := self._again.pop(work.key, None)):
            work.again = again
            work.places = [place for made in again for place in made.places]
        before: _Work | None = getattr(self._here, "work", None)
        self._here.work = work
        return before

    def count_server(self, work: _Work) -> int:
        """Note that one more server has begun with a work; return how many did before."""
        begun = self._begun.pop(work.key, None)
        count = 1 if begun is None else begun.extra + 1
        work.places = [self._records.put(BEGUN, work.key, count), *work.places]
        self._records.drop([] if begun is None else [begun.place])
        return count

    def end(self, work: _Work, before: _Work | None) -> None:
        """Forget the calls of `work`: it is done. A commit with an unanswered call is to be done again."""
        is_unanswered, self._here.work = self.is_unanswered, before
        if work.key & COMMIT and is_unanswered:
            self._again[work.key] = work.made + work.again
        else:
            self._records.drop(reversed(work.places))  # replies first: a call without one is only made again

    @property
    def is_unanswered(self) -> bool:
        """Whether a call of the work of this thread may have happened and got no reply."""
        work: _Work | None = getattr(self._here, "work", None)
        return work is not None and any(made.answer is None for made in work.made)

    @property
    def again(self) -> list[m.Message]:
        """The calls that an earlier server made for the work of this thread, and that were not repeated yet."""
        work: _Work | None = getattr(self._here, "work", None)
        return [] if work is None else [made.message for made in work.again]

    def write_again(self, offset: int, length: int) -> m.WriteRange | None:
        """Return the call by which an earlier server wrote a range, if it made one for the work of this thread."""
        for message in self.again:
            if isinstance(message, m.WriteRange) and (message.offset, _length(message)) == (offset, length):
                return message
        return None

    def forget(self, keys: Iterable[int]) -> None:
        """Forget the calls of works that are done."""
        for key in keys:
            self._records.drop(place for made in self._again.pop(key, ()) for place in made.places)
            if (begun := self._begun.pop(key, None)) is not None:
                self._records.drop([begun.place])

    def through(self, send: Send) -> Send:
        """Return what sends calls as `send` does, and notes them; one that repeats a noted one is not sent anew."""

        def noting(message: m.Message, deadline: Deadline) -> tuple[m.Message, bool]:
            work: _Work | None = getattr(self._here, "work", None)
            if work is None:
                return send(message, deadline)
            made = work.take(message)
            if made is not None and made.answer is not None:
                return made.answer, False
            is_again = made is not None
            if made is None:
                made = work.begin(message, self._records.put(CALL, work.key, message.type_code, m.encode(message)))
            else:
                log.info("mount_call_again", call=type(message).__name__)
            try:
                answer, was_resent = send(made.message, deadline)
            except DfsError as error:
                if not is_again and not error.may_have_happened:
                    self._records.drop(work.take_back(made))
                raise
            reply = self._records.put(REPLY, made.places[0], answer.type_code, m.encode(answer))
            made.answer, made.places = answer, [*made.places, reply]
            work.places.append(reply)
            return answer, was_resent or is_again

        return noting

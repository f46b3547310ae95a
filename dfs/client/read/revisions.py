"""Locate the extents of one revision of a file by byte range."""

import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, Protocol

from msgspec import structs

from dfs import errors
from dfs.client.appender import TailSource
from dfs.client.plan import ExtentMoved, Located, ReadPlan, backoff_s, located_in
from dfs.client.rpc.connections import ChannelPool
from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind, LocatedExtent, ServerInfo
from dfs.runtime.clock import Deadline, random_fraction

WHOLE_FILE: Final = range(1 << 62)


class Locator(Protocol):
    """The methods of `Masters` that a reader needs."""

    def call[T: m.Message](self, message: m.Message, reply: type[T], deadline: Deadline, /) -> T: ...

    def call_any[T: m.Message](self, message: m.Message, reply: type[T], deadline: Deadline, /) -> T: ...


@dataclass(slots=True, eq=False)
class FileRevision:
    """One revision of a file being read: its extents, and the appended records that were committed when it was opened.

    With `retain`, the leader keeps the revision available while the file changes. Lookups raise `Conflict` once it is
    no longer available. Record appends do not cause a conflict. Call `open` or `assume` before any other method.
    """

    masters: Locator
    pool: ChannelPool
    path: str
    timeout_s: float
    stale_ms: int = 0
    retain: bool = True
    status: FileStatus = field(init=False)  # the size includes the tail
    first: m.LocateReply | None = None  # the reply to `open`, until one of its extents has moved
    tail: TailSource | None = None
    _number: int = 0

    def open(
        self, wanted: range = WHOLE_FILE, count: int = 0, *, since: int = 0, with_tail: bool = True
    ) -> FileRevision:
        """Look up the current revision, with the extents of the byte range `wanted` and at least `count` in all.

        If `since` is nonzero, the file must not have changed since that revision, except by record appends.
        """
        deadline = Deadline.after(self.timeout_s)
        while True:
            self.first = self._ask(
                m.Locate(self.path, version=since, offset=wanted.start, length=len(wanted), count=count), deadline
            )
            self.status, self.tail = self.first.status, None
            if not self.first.tail or not with_tail:
                break
            self.tail = TailSource(self.pool, self.first.tail[0], self.first.servers, self.timeout_s)
            try:
                size = self.tail.committed()
            except DfsError as error:
                self.seal_tail(error, deadline)
                continue
            self.status = structs.replace(self.status, size=size, stored_size=size * self.status.replication)
            break
        if self.status.kind is Kind.DIRECTORY:
            raise errors.IsADirectory(f"{self.path!r} is a directory; only files have content")
        return self.assume(self.status)

    def assume(self, status: FileStatus) -> FileRevision:
        """Read the revision of `status`, without asking the masters."""
        self.status, self._number = status, status.version
        return self

    def newer(self, wanted: range = WHOLE_FILE) -> FileRevision:
        """Look up the file again; raise `Conflict` if it has changed other than by record appends."""
        return FileRevision(self.masters, self.pool, self.path, self.timeout_s, retain=self.retain).open(
            wanted, since=self._number
        )

    @property
    def sealed_size(self) -> int:
        return self.status.size if self.tail is None else self.tail.base

    def seal_tail(self, error: DfsError, deadline: Deadline) -> None:
        """Ask the leader to seal the file's unreadable open chunk; raise `error` if a retry cannot help."""
        if self.tail is None or (error.retry is errors.Retry.NEVER or deadline.has_passed):
            raise error
        self.stale_ms = 0
        if isinstance(error, errors.Overloaded):  # the chunk is intact, and sealing it would disturb its appenders
            time.sleep(min(backoff_s(1, random_fraction()), deadline.remaining_s()))
        elif not isinstance(error, errors.TokenExpired):
            self.masters.call(m.CloseTail(self.path, self.tail.handle), m.Done, deadline)

    def pages(self, start: int, end: int) -> Iterator[tuple[m.LocateReply, int]]:
        """Yield the replies that cover the sealed range [`start`, `end`), each with the offset from which to use it.

        A reply may begin before that offset, and the last one may end after `end`.
        """
        while start < end:
            page = self.first
            if page is None or not page.first_offset <= start < _end_of(page):
                page = self.page(start, length=end - start)
            yield page, start
            start = _end_of(page)

    def located_now(self, wanted: range) -> Iterator[tuple[Located, range]]:
        """Yield the extents of a sealed range with new tokens, each with the part of the range that it covers."""
        start = wanted.start
        while start < wanted.stop:
            for located in located_in(self.page(start, length=wanted.stop - start)):
                if covered := range(start, min(located.end, wanted.stop)):
                    yield located, covered
                    start = covered.stop

    def relocate(self, plan: ReadPlan, deadline: Deadline) -> tuple[LocatedExtent, tuple[ServerInfo, ...]]:
        """Return a chunk's current replicas and a new access token. Only the leader knows which servers are alive.

        Raise `ExtentMoved` if compaction has replaced the extent.
        """
        self.stale_ms, old = 0, plan.extent
        offset = plan.file_offset - (plan.chunk_offset - old.chunk_offset)
        for located in located_in(self.page(offset, deadline=deadline)):
            new = located.extent
            is_same = (new.handle, new.chunk_offset, new.length) == (old.handle, old.chunk_offset, old.length)
            if is_same and located.offset == offset:
                return new, located.replicas
        self.first = None
        raise ExtentMoved(
            f"the data at offset {offset} of {self.path!r} has moved to another chunk", offset=str(offset)
        )

    def page(self, offset: int, count: int = 0, *, length: int = 0, deadline: Deadline | None = None) -> m.LocateReply:
        """Return consecutive extents that include the one at `offset`, which must be below `sealed_size`."""
        deadline = deadline or Deadline.after(self.timeout_s)
        message = m.Locate(
            self.path, version=self._number, offset=offset, length=length, count=count, takes_retained=self.retain
        )
        page = self._ask(message, deadline)
        if not page.first_offset <= offset < _end_of(page):
            raise errors.ProtocolError(
                f"a master returned the wrong part of the file's extent list for offset {offset} of {self.path!r}; "
                "see `dfs fsck`"
            )
        return page

    def _ask(self, message: m.Locate, deadline: Deadline) -> m.LocateReply:
        message = structs.replace(message, takes_inline=True, knows_holes=True, retain=self.retain)
        if self.stale_ms:
            try:
                return self.masters.call_any(structs.replace(message, stale_ms=self.stale_ms), m.LocateReply, deadline)
            except errors.Conflict:  # this master lags behind the one that reported the revision
                if not message.version:
                    raise
        return self.masters.call(message, m.LocateReply, deadline)


def opening_request(path: str) -> m.Locate:
    """Return the request that `FileRevision.open` sends by default."""
    return m.Locate(path, takes_inline=True, knows_holes=True, offset=0, length=len(WHOLE_FILE), retain=True)


def _end_of(page: m.LocateReply) -> int:
    return page.first_offset + sum([extent.length for extent in page.extents])

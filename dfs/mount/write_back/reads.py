"""Makes the reads of a write-back mount show its own deferred changes, which the masters do not have yet.

The deferred changes wait in a *queue*, and the mount's *view* of its delegated directories already includes them
(dfs.mount.write_back.router). A read takes the first of these ways that applies:

1. The view answers it. The content of a file that was just written comes from the queue.
2. It waits until the queued changes of its inode are sent, and then goes to the masters. If their reply names other
   inodes with queued changes, as a listing can, those are sent too, and the read is repeated.

A read that goes to the masters names the mount's delegate in its field `under`. They would otherwise take it for the
request of another client, and recall the delegation.
"""

from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from dfs import errors, paths
from dfs.client.rpc.interceptors import Ask
from dfs.mount.write_back.delegate import Delegate
from dfs.mount.write_back.sender import Sender
from dfs.mount.write_back.view import Undecided, as_replied, split_request_path
from dfs.mount.write_back.view_access import ViewAccess
from dfs.net import messages as m
from dfs.net.blocking.channel import expect
from dfs.net.parts import FileStatus, LocatedExtent
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ID_SIZE, ChunkHandle
from dfs.runtime.clock import Deadline

ADVISORY_WAIT_S: Final = 1.0  # how long a request waits for a queue on which its correctness does not depend
# The queries that have the field `under`.
_HAVE_UNDER: Final = frozenset({m.Stat, m.ListDirectory, m.Locate, m.LocateFiles, m.ListQuotas, m.SummarizeEdits})


class Reads:
    """Answers the mount's queries while it has a delegate. Thread-safe."""

    def __init__(self, sender: Sender, view_access: ViewAccess, ask: Ask) -> None:
        self._sender = sender
        self._view_access = view_access
        self._ask = ask

    def ask[T: m.Message](self, message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool) -> T:
        """Return the reply to a query, as it will be once the masters have all deferred changes."""
        early_reply: m.Message | None = None  # one that needs no flush
        if isinstance(message, m.Stat | m.ListDirectory):
            early_reply = self._view_access.answer_locally(_read_from_view, message, deadline)
        elif isinstance(message, m.ListQuotas):
            early_reply = self._unaffected_quotas(message, deadline)
        if early_reply is not None:
            return expect(early_reply, reply)
        self.flush_for(message, deadline)
        delegate = self._sender.delegate
        if delegate is not None and type(message) in _HAVE_UNDER:
            message = replace(message, under=delegate.note.id)
        # `ends` has, by inode, the queue index after its last unsent change. A change that is sent during the request
        # may be missing from the reply, so take `ends` first. The queue removes changes by replacing that dictionary.
        ends = self._sender.queue.ends
        answer = self._ask(message, reply, deadline, is_patient=is_patient)
        end = max((ends.get(status.inode, 0) for status in _statuses_in(answer)), default=0)
        if not end:  # no inode in the reply had unsent changes
            return answer
        self._sender.flush(deadline, end)
        return self._ask(message, reply, deadline, is_patient=is_patient)

    def _unaffected_quotas(self, message: m.ListQuotas, deadline: Deadline) -> m.ListQuotasReply | None:
        """Ask the masters for the quotas of an inode without sending the queue first.

        Return None, and discard any reply, if a queued change may count towards one of them. Each write to a full
        quota makes this query (dfs.mount.commit.refusals), and a flush for each would break up other users' batches.
        """
        inode, name = split_request_path(message.path)
        delegate = self._sender.delegate
        unsent_paths = self._sender.unsent_paths()
        is_about_inode = message.is_effective and inode != 0 and not name  # it asks which quotas apply to one inode
        if delegate is None or not is_about_inode or inode in self._sender.queue.ends:
            return None
        quotas = self._ask(replace(message, under=delegate.note.id), m.ListQuotasReply, deadline, is_patient=True)
        is_affected = any(paths.is_below(path, quota.path) for quota in quotas.entries for path in unsent_paths)
        return None if is_affected else quotas

    def flush_for(self, message: m.Message, deadline: Deadline) -> None:
        """Send the changes on which the reply to a request depends."""
        match message:
            case m.Stat() | m.ListDirectory() | m.Locate() | m.SummarizeEdits():
                inode, _name = split_request_path(message.path)
            case m.LockFile() | m.GetLock():
                inode = message.lock.inode
            case m.AcquireDelegation():
                inode = message.delegation.inode
            case m.LocateFiles():
                inode = 0  # not known, as for a full path
            case m.ListQuotas() | m.KeepOpen() if self._sender.failure is None:
                # Quotas should count the queued changes, and an open file may exist only in the queue. Neither request
                # is worth failing for, so the wait is short, and is skipped while sending fails.
                with suppress(errors.DfsError):
                    self._sender.flush(deadline.no_later_than(ADVISORY_WAIT_S))
                return
            case _:
                return
        if inode:  # if it has no unsent change, the index 0 waits for nothing
            self._sender.flush(deadline, end=self._sender.queue.ends.get(inode, 0))
        else:  # it may concern any file
            self._sender.flush(deadline)

    def locate_in_queue(self, delegate: Delegate, message: m.Locate) -> m.LocateReply:
        """Return a location that has the content of a queued file in it, so that reading it needs no chunk server.

        Call this through `ViewAccess.answer_locally`, which handles `Undecided`.
        """
        assert self._sender.lock.locked()
        path = delegate.view.resolve(*split_request_path(message.path))
        status = delegate.view.existing(path)
        data = self._sender.queue.content(status.version) if status.size else b""
        if data is None:  # the content was sent already, or only an append is queued
            raise Undecided
        extent = LocatedExtent(
            handle=ChunkHandle(status.version.to_bytes(ID_SIZE, "big")),  # made up, and unique to the revision
            chunk_offset=0,
            length=len(data),
            chunk_length=len(data),
            chunk_crc=crc32c(data),
            token=b"",
            replicas=(),
            content=data,
        )
        return m.LocateReply(
            status=as_replied(status),
            first_offset=0,
            extents=(extent,) if data else (),
            servers=(),
            has_more=False,
            first_extent=0,
        )


def _read_from_view(delegate: Delegate, message: m.Stat | m.ListDirectory) -> m.Message:
    path = delegate.view.resolve(*split_request_path(message.path))
    if isinstance(message, m.ListDirectory):
        return delegate.view.page(path, message.after, message.limit)
    status = delegate.view.get(path)
    if status is None:
        raise errors.NotFound(f"{paths.shown(path)} does not exist", **{errors.RESOLVED_PATH: path})
    return m.StatReply(status if message.with_xattrs else as_replied(status))


def _statuses_in(reply: m.Message) -> tuple[FileStatus, ...]:
    if isinstance(reply, m.StatReply):
        return (reply.status,)
    if isinstance(reply, m.ListDirectoryReply):
        return reply.entries
    return ()

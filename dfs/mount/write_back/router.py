"""Decides for each request of a write-back mount whether it is answered locally or by the masters.

1. A mutation is deferred if its result is certain (dfs.mount.write_back.plan), and it depends on no lock.
2. Any other mutation is *direct*. It waits until the queue is empty, so the masters get all changes in order. The view
   is not used while it runs, and forgets what it names.
3. A read that the view cannot answer waits for the changes of its inode, and is repeated if its reply lacks others.

`close` is deferred too, because a durable one would leave a Raft entry per file. Changes under a lock are not, because
losing one lock would reject the later changes of all programs. A delegation covers a subtree, so that `rm -r` and
`chmod -R` need no Raft entry per directory.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from msgspec.structs import replace

from dfs import errors, paths
from dfs.client.rpc.interceptors import Ask, Interceptor, Mutate
from dfs.client.write.upload import NO_CALL
from dfs.mount.buffers.authors import current_uid
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.handover.calls import CallJournal
from dfs.mount.write_back.activity import Activity
from dfs.mount.write_back.delegate import Delegate
from dfs.mount.write_back.plan import WITHOUT_DATA, Context, Credentials, plan
from dfs.mount.write_back.queue import Queued
from dfs.mount.write_back.sender import Sender
from dfs.mount.write_back.view import Undecided, Unloaded, View, as_replied, split_request_path
from dfs.net import messages as m
from dfs.net.blocking.channel import expect
from dfs.net.parts import CallId, FileStatus, Kind, LocatedExtent
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ID_SIZE, ChunkHandle
from dfs.rules.small_data import MOUNT_PACKED_SIZE_MAX
from dfs.runtime.clock import Deadline
from dfs.system.waits import Condition

QUEUED_CHANGES_MAX: Final = 2048  # a recall must be able to send them all in time; `Pace` limits their size
VIEW_ENTRIES_MAX: Final = 50_000  # about 30 MiB
LOADS_MAX: Final = 8  # requests to the masters for one local answer
DIRECT_WAIT_S: Final = 0.05  # how long a change waits for direct mutations, before it becomes one itself
ADVISORY_WAIT_S: Final = 1.0  # how long a request waits for a queue on which its correctness does not depend
_UNORDERED: Final = frozenset({m.KeepLocks, m.UnlockFile, m.ReturnDelegation, m.ReturnDirectories})
# These have the field `under`.
_READS: Final = frozenset({m.Stat, m.ListDirectory, m.Locate, m.LocateFiles, m.ListQuotas, m.SummarizeEdits})


class _Full(Exception):
    """The queue, the view or the allowance has no room for a change."""


class Router(Interceptor):
    """Thread-safe. It passes all requests on until `enable`."""

    def __init__(
        self,
        timeout_s: float,
        may_defer: Callable[[], bool],
        current_change: Callable[[], tuple[int | None, tuple[int, ...]]],
        observe: Callable[[Iterable[tuple[int, int, int]]], None],
    ) -> None:
        """`may_defer` returns False if the current thread's mutation must reach the masters before it returns.
        `current_change` returns the file that it commits, if any, and the sessions that have made it. `observe` takes
        the ctimes of the directories of a deferred change, as in `VersionedReply`."""
        self._observe = observe
        self._timeout_s, self._may_defer, self._current_change = timeout_s, may_defer, current_change
        self._ask: Ask
        self._change: Mutate
        self.is_enabled = False
        self.file_size_max = -1  # of the data of a deferred change
        self._activity = Activity()
        self._direct_count = 0
        self._is_acquiring = False

    def enable(
        self,
        sender: Sender,
        nodes: Nodes,
        journal: CallJournal,
        credentials: Credentials,
        memory_size: int,
        may_delegate: Callable[[Node], bool],
    ) -> None:
        self.sender, self._nodes, self._journal, self._credentials = sender, nodes, journal, credentials
        self._memory_size, self._may_delegate = memory_size, may_delegate
        self._direct_ended = Condition(sender.lock)  # `sender.changed` would wake the sending thread too
        self.is_enabled, self.file_size_max = True, min(MOUNT_PACKED_SIZE_MAX, sender.batches.pack_size)
        sender.resume()

    def wrap_ask(self, ask: Ask) -> Ask:
        self._ask = ask
        return self._route_read

    def wrap_change(self, change: Mutate) -> Mutate:
        self._change = change
        return self._route_change

    # --- flushing -------------------------------------------------------------------------------------------

    def flush(self) -> None:
        """Wait until the masters have all earlier changes."""
        if self.is_enabled and self.sender.queue:
            self.sender.flush(Deadline.after(self._timeout_s))

    def is_rejected(self, revision: int) -> bool:
        return self.is_enabled and revision in self.sender.rejections.revisions

    def has_unreported_rejection(self, inode: int, sessions: tuple[int, ...] = ()) -> bool:
        return self.is_enabled and self.sender.rejections.is_marked(inode, sessions)

    def close(self) -> None:
        """Try to send all changes and return the delegations, after the unmount."""
        if self.is_enabled:
            self.sender.close(Deadline.after(self._timeout_s))

    def unsent_paths(self) -> list[str]:
        if not self.is_enabled:
            return []
        with self.sender.lock:
            return list(dict.fromkeys(queued.change.paths[-1] for queued in self.sender.queue.changes))

    # --- mutations ------------------------------------------------------------------------------------------

    def _route_change[T: m.Message](
        self, build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline
    ) -> T:
        if not self.is_enabled or type(message := build(NO_CALL)) in _UNORDERED:
            return self._change(build, reply, deadline)
        if isinstance(message, m.WriteBack | m.AcquireDirectory):
            return self._change(lambda call: build(replace(call, under=message.delegate)), reply, deadline)
        if isinstance(message, m.LockFile | m.AcquireDelegation):
            self._flush_for(message, deadline)
            return self._change(build, reply, deadline)
        if type(message) in WITHOUT_DATA and (answer := self.defer(message, deadline=deadline)) is not None:
            return expect(answer, reply)
        if self._journal.has_recorded(message):  # it was first sent before the queued changes
            self.sender.end()
            return self._change(build, reply, deadline)
        return self._send_direct(message, reply, deadline)

    def _check_rejections(self) -> tuple[int, ...]:
        """Stop a mutation that may depend on an unreported rejection. Return the sessions that make it."""
        inode, sessions = self._current_change()
        self.sender.rejections.require_unmarked(inode, sessions)
        return sessions

    def _send_direct[T: m.Message](self, message: m.Mutation, reply: type[T], deadline: Deadline) -> T:
        if self._displaces_subtree(message):
            self.sender.give_back(deadline)
        with self._exclusively(deadline):
            self._check_rejections()
            delegate, time_us = self.sender.delegate, 0
            under = b"" if delegate is None or not delegate.view.roots else delegate.note.id
            try:
                answer = self._change(lambda call: replace(message, call=replace(call, under=under)), reply, deadline)
                time_us = (
                    answer.status.ctime_us if isinstance(answer, m.StatReply) else getattr(answer, "changed_us", 0)
                )
            except errors.DfsError as error:
                if error.may_have_happened:  # it may still be applied, and the view would not show that
                    self.sender.end()
                raise
            finally:
                if delegate is not None:
                    with self.sender.lock:
                        delegate.view.forget(_paths_of(message))
                        delegate.see_time(time_us)
        if isinstance(message, m.MakeDirectory) and isinstance(answer, m.StatReply):
            with self.sender.lock:
                self._activity.expect(answer.status.inode, time.monotonic())
        return answer

    @contextmanager
    def _exclusively(self, deadline: Deadline) -> Iterator[None]:
        """Empty the queue, and keep the view unused, for a block that changes the state on the masters."""
        with self.sender.lock:
            self._direct_count += 1
        try:
            if self.sender.queue.changes:
                self.sender.flush(deadline)
            yield
        finally:
            with self.sender.lock:
                self._direct_count -= 1
                self._direct_ended.notify_all()

    def _displaces_subtree(self, message: m.Mutation) -> bool:
        """Return whether a mutation seems to move or remove a delegated directory. The masters would recall it."""
        delegate = self.sender.delegate
        if delegate is None or not isinstance(message, m.RemoveDirectory | m.Rename | m.Exchange):
            return False
        entries = ((self._nodes.by_number(inode), name) for inode, name in map(split_request_path, _paths_of(message)))
        named = {directory.children.get(name) for directory, name in entries if directory is not None}
        roots = (self._nodes.by_number(inode) for inode in delegate.view.roots)
        return any(not named.isdisjoint(root.lineage()) for root in roots if root is not None)

    def defer(self, message: m.Mutation, data: bytes = b"", deadline: Deadline | None = None) -> m.Message | None:
        """Queue a mutation, which writes `data`, and return its reply. Return None if it must be sent directly."""
        if self._journal.pending:
            return self._journal.take_deferred(message)
        if not self._may_defer():
            return None
        deadline = deadline or Deadline.after(self._timeout_s)
        self._consider_acquiring(message, deadline)
        for _ in range(2):
            try:
                return self._locally(self._enqueue, message, deadline, data)
            except _Full:
                with self._exclusively(deadline), self.sender.lock:
                    if (delegate := self.sender.delegate) is not None and len(delegate.view) >= VIEW_ENTRIES_MAX:
                        delegate.view.shrink()
        return None

    def _enqueue(self, delegate: Delegate, message: m.Mutation, data: bytes) -> m.Message:
        view, queue, number = delegate.view, self.sender.queue, delegate.next_number()
        if self.sender.failure is not None:
            raise Undecided
        sessions = self._check_rejections()
        is_full = len(queue) >= QUEUED_CHANGES_MAX or queue.size >= min(delegate.pace.queue_size_max, self._memory_size)
        if is_full or not number or len(view) >= VIEW_ENTRIES_MAX:
            raise _Full
        time_us, replication = delegate.next_time_us(), delegate.note.replication
        planned = plan(Context(view, self._credentials, replication, time_us, number, len(data)), message)
        if not delegate.spend(planned.change, len(data)):
            raise _Full
        change = replace(planned.change, uid=current_uid.get())
        self.sender.add(Queued(change, data, planned.entries, sessions), message, planned.reply)
        for path, status in planned.updates:
            if status is not None and status.kind is Kind.DIRECTORY and status.inode in view:
                self._observe([(status.inode, view.existing(path).ctime_us, status.ctime_us)])
            view.put(path, status, is_new=True)
        return planned.reply

    def _consider_acquiring(self, message: m.Mutation, deadline: Deadline) -> None:
        inode, name = split_request_path(_paths_of(message)[0])
        if (delegate := self.sender.delegate) is not None and (inode in delegate.view or delegate.is_ending):
            return
        node = self._nodes.by_number(inode)
        directory = node if node is None or node.kind is Kind.DIRECTORY else node.parent
        if directory is None or "/" in name or (delegate is not None and _way_to(delegate.view, directory) is not None):
            return
        with self.sender.lock:
            is_climbing = isinstance(message, m.RemoveDirectory) and self._displaces_subtree(message)  # as by `rm -r`
            if is_climbing and directory is not self._nodes.root:
                self._activity.expect(directory.inode, time.monotonic())
            is_due = not self._is_acquiring and self._activity.count(directory.inode, time.monotonic())
            if not (is_due and self._may_delegate(directory)):
                return
            self._is_acquiring = True
        try:
            with suppress(errors.DfsError), self._exclusively(deadline):  # the mutation itself gets any lasting error
                if delegate is not None and len(delegate.view.roots) >= m.DELEGATED_DIRECTORIES_MAX:
                    self.sender.give_back(deadline)
                self.sender.acquire(directory.inode, deadline)
        finally:
            with self.sender.lock:
                self._is_acquiring = False
                if self.sender.delegate is None or directory.inode not in self.sender.delegate.view:
                    self._activity.pause(directory.inode, time.monotonic())

    # --- the view -------------------------------------------------------------------------------------------

    def _locally[T: m.Message](
        self, answer: Callable[..., T], message: m.Message, deadline: Deadline, *more: Any
    ) -> T | None:
        """Call `answer` with the delegate and the lock, loading the view as needed. Return None if it is undecided."""
        sender, is_change = self.sender, isinstance(message, m.Mutation)
        for _ in range(LOADS_MAX):
            with sender.lock:
                if self._direct_count and is_change and sender.delegate is not None and not sender.delegate.is_ending:
                    self._direct_ended.wait_for(lambda: not self._direct_count, DIRECT_WAIT_S)
                if (delegate := sender.delegate) is None or not delegate.is_valid or self._direct_count:
                    return None
                try:
                    for path in _paths_of(message) if not isinstance(message, m.Stat | m.Locate) else ():
                        self._reach(delegate.view, split_request_path(path)[0])
                    return answer(delegate, message, *more)
                except Undecided:
                    return None
                except Unloaded as unloaded:
                    request, generation = unloaded.request, delegate.view.generation
                if not is_change and len(delegate.view) >= VIEW_ENTRIES_MAX:
                    return None
            reply = m.StatReply if isinstance(request, m.Stat) else m.ListDirectoryReply
            try:
                load = replace(request, under=delegate.note.id)
                found: m.Message | None = self._ask(load, reply, deadline, is_patient=False)
            except errors.NotFound, errors.NotADirectory:
                found = None
            except errors.InvalidName, errors.Overloaded:  # the latter if the delegation is being recalled
                return None
            with sender.lock:
                if delegate.view.generation == generation and not self._direct_count:
                    delegate.view.load(request, found)
        return None

    def _reach(self, view: View, inode: int) -> None:
        """Load an inode into the view, through the names under which the kernel knows it."""
        if inode not in view and (node := self._nodes.by_number(inode)) is not None:
            for directory, name in _way_to(view, node) or ():
                view.get(view.resolve(directory, name))

    # --- reads ----------------------------------------------------------------------------------------------

    def _route_read[T: m.Message](
        self, message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True
    ) -> T:
        if not self.is_enabled or self.sender.delegate is None:
            return self._ask(message, reply, deadline, is_patient=is_patient)
        if isinstance(message, m.Stat | m.ListDirectory) and (found := self._locally(_read, message, deadline)):
            return expect(found, reply)
        if isinstance(message, m.ListQuotas) and (quotas := self._unaffected_quotas(message, deadline)):
            return expect(quotas, reply)
        self._flush_for(message, deadline)
        if type(message) in _READS and (delegate := self.sender.delegate) is not None:
            message = replace(message, under=delegate.note.id)
        unsent = self.sender.queue.ends
        answer = self._ask(message, reply, deadline, is_patient=is_patient)
        if not (end := max((unsent.get(status.inode, 0) for status in _statuses_in(answer)), default=0)):
            return answer
        self.sender.flush(deadline, end)
        return self._ask(message, reply, deadline, is_patient=is_patient)

    def _unaffected_quotas(self, message: m.ListQuotas, deadline: Deadline) -> m.ListQuotasReply | None:
        """Return the quotas of an inode, unless a queued change counts towards one.

        A flush for each check of one user's full quota would break up the batches of all others.
        """
        inode, name = split_request_path(message.path)
        delegate, unsent = self.sender.delegate, self.unsent_paths()
        if delegate is None or not message.is_effective or not inode or name or inode in self.sender.queue.ends:
            return None
        found = self._ask(replace(message, under=delegate.note.id), m.ListQuotasReply, deadline, is_patient=True)
        is_affected = any(paths.is_below(path, quota.path) for quota in found.entries for path in unsent)
        return None if is_affected else found

    def _flush_for(self, message: m.Message, deadline: Deadline) -> None:
        """Send the changes on which the reply to a request depends."""
        match message:
            case m.Stat() | m.ListDirectory() | m.Locate() | m.SummarizeEdits():
                inode = split_request_path(message.path)[0]
            case m.LockFile() | m.GetLock():
                inode = message.lock.inode
            case m.AcquireDelegation():
                inode = message.delegation.inode
            case m.LocateFiles():
                inode = 0
            case m.ListQuotas() | m.KeepOpen() if self.sender.failure is None:
                with suppress(errors.DfsError):
                    self.sender.flush(deadline.no_later_than(ADVISORY_WAIT_S))
                return
            case _:
                return
        self.sender.flush(deadline, self.sender.queue.ends.get(inode, 0) if inode else None)

    def locate(self, path: str) -> m.LocateReply | None:
        """Return a file with its content inline, if that is in the queue."""
        if not (self.is_enabled and self.sender.queue):
            return None
        return self._locally(self._locate, m.Locate(path), Deadline.after(self._timeout_s))

    def _locate(self, delegate: Delegate, message: m.Locate) -> m.LocateReply:
        status = delegate.view.existing(delegate.view.resolve(*split_request_path(message.path)))
        data = self.sender.queue.content(status.version) if status.size else b""
        if data is None:
            raise Undecided
        handle = ChunkHandle(status.version.to_bytes(ID_SIZE, "big"))
        extent = LocatedExtent(handle, 0, len(data), len(data), crc32c(data), b"", (), data)
        return m.LocateReply(as_replied(status), 0, (extent,) if data else (), (), False, first_extent=0)


def _read(delegate: Delegate, message: m.Stat | m.ListDirectory) -> m.Message:
    path = delegate.view.resolve(*split_request_path(message.path))
    if isinstance(message, m.ListDirectory):
        return delegate.view.page(path, message.after, message.limit)
    if (status := delegate.view.get(path)) is None:
        raise errors.NotFound(f"{paths.shown(path)} does not exist", **{errors.RESOLVED_PATH: path})
    return m.StatReply(status if message.with_xattrs else as_replied(status))


def _statuses_in(reply: m.Message) -> tuple[FileStatus, ...]:
    if isinstance(reply, m.StatReply):
        return (reply.status,)
    return reply.entries if isinstance(reply, m.ListDirectoryReply) else ()


def _paths_of(message: Any) -> tuple[str, ...]:
    """Return the paths of a request. One of an unknown form counts as concerning everything."""
    if hasattr(message, "path"):
        return (message.path,)
    if isinstance(message, m.Concat):
        return message.target, *message.sources
    return (message.source, message.target) if hasattr(message, "source") else (paths.ROOT,)


def _way_to(view: View, node: Node) -> list[tuple[int, str]] | None:
    """Return the directories and names that lead from the view to a node, or None if it seems to be outside."""
    way: list[tuple[int, str]] = []
    for one in node.lineage():
        if one.inode in view:
            return way[::-1]
        if one.parent is not None:
            way.append((one.parent.inode, one.name))
    return None

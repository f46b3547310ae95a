"""Decides for each request of a write-back mount whether it is answered locally or by the masters.

Where a directory changes often, a mount with `close=async` acquires its *delegation*: the masters then keep other
clients out of that subtree until the mount returns it. The mount keeps a *view* of the subtree, and can *defer* a
mutation there: it computes the reply, updates the view, and puts the change in a *queue* that is sent in batches.

1. A mutation is deferred if its result is certain (dfs.mount.write_back.plan), and it depends on no lock.
2. Any other mutation is *direct*. It waits until the queue is empty, so the masters get all changes in order. The view
   is not used while it runs, and afterwards forgets the entries that it names.
3. A read is answered from the view, or waits for the queued changes that it concerns (dfs.mount.write_back.reads).

Rule 2 has exceptions, which `_route_change` sends without emptying the queue: the requests that manage locks and
delegations, and a direct mutation that is replayed after a restart of the daemon.

The commit at close(2) is deferred too, because a durable one would cost a Raft entry per file. Changes under a lock are
not: if the lock were lost, the masters would reject them, and the later changes of all programs in the queue. A
delegation covers a subtree, so that `rm -r` and `chmod -R` need no Raft entry per directory.

The masters can *reject* a deferred change. Its file and the *sessions* (see setsid(2)) that made it are then *marked*,
until a program has been told (dfs.mount.write_back.rejections). The package docstring defines the other terms.
"""

import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from dfs import errors
from dfs.client.rpc.interceptors import Ask, Interceptor, Mutate
from dfs.client.write.upload import NO_CALL
from dfs.mount.buffers.authors import current_uid
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.handover.calls import CallJournal
from dfs.mount.write_back.activity import Activity
from dfs.mount.write_back.delegate import Delegate
from dfs.mount.write_back.plan import DEFERRABLE_WITHOUT_DATA, Context, Credentials, plan
from dfs.mount.write_back.queue import Queued
from dfs.mount.write_back.reads import Reads
from dfs.mount.write_back.sender import Sender
from dfs.mount.write_back.view import Undecided, split_request_path
from dfs.mount.write_back.view_access import ViewAccess, paths_of, steps_to
from dfs.net import messages as m
from dfs.net.blocking.channel import expect
from dfs.net.parts import CallId, Kind
from dfs.rules.small_data import MOUNT_PACKED_SIZE_MAX
from dfs.runtime.clock import Deadline

QUEUED_CHANGES_MAX: Final = 2048  # a recall must be able to send them all in time; `Pace` limits their size
_DEFER_ATTEMPTS: Final = 2  # the second follows a flush that makes room
# The mutations that may overtake the queued changes.
_UNORDERED: Final = frozenset({m.KeepLocks, m.UnlockFile, m.ReturnDelegation, m.ReturnDirectories})


class _Full(Exception):
    """The queue, the view or the allowance has no room for a change."""


class Router(Interceptor):
    """The interceptor that routes the mount's requests. Thread-safe. It passes all of them on until `enable`."""

    def __init__(
        self,
        timeout_s: float,
        may_defer: Callable[[], bool],
        current_change: Callable[[], tuple[int | None, tuple[int, ...]]],
        observe: Callable[[Iterable[tuple[int, int, int]]], None],
    ) -> None:
        """Create a router that is not enabled.

        - `may_defer` returns False if the current thread's mutation must reach the masters before it returns.
        - `current_change` returns the file that this mutation commits, if any, and the sessions that have made it.
        - `observe` takes (inode, ctime before, ctime after) for the directories of a deferred change.
        """
        self._timeout_s = timeout_s
        self._may_defer = may_defer
        self._current_change = current_change
        self._observe_ctimes = observe
        self._ask: Ask  # passes a query on to the masters; `wrap_ask` sets it
        self._change: Mutate  # likewise for a mutation
        self.is_enabled = False
        self.file_size_max = -1  # of the data of a deferred change; until `enable`, not even an empty file fits
        self._activity = Activity()  # the sender's lock guards this and `_is_acquiring`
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
        """Start to defer changes. `memory_size` limits the queue, and `may_delegate` the delegated directories."""
        self.sender = sender
        self._nodes = nodes
        self._journal = journal
        self._credentials = credentials
        self._memory_size = memory_size
        self._may_delegate = may_delegate
        self._view_access = ViewAccess(sender, nodes, self._ask)
        self._reads = Reads(sender, self._view_access, self._ask)
        self.is_enabled = True
        self.file_size_max = min(MOUNT_PACKED_SIZE_MAX, sender.batches.pack_size)
        sender.resume()

    def wrap_ask(self, ask: Ask) -> Ask:
        self._ask = ask
        return self._route_read

    def wrap_change(self, change: Mutate) -> Mutate:
        self._change = change
        return self._route_change

    # --- the state of the deferred changes ------------------------------------------------------------------

    def flush(self) -> None:
        """Wait until the masters have all earlier changes."""
        if self.is_enabled and self.sender.queue:
            self.sender.flush(Deadline.after(self._timeout_s))

    def close(self) -> None:
        """Try to send all changes and return the delegations, after the unmount."""
        if self.is_enabled:
            self.sender.close(Deadline.after(self._timeout_s))

    def unsent_paths(self) -> list[str]:
        return self.sender.unsent_paths() if self.is_enabled else []

    def is_rejected(self, revision: int) -> bool:
        """Return whether the masters have rejected the deferred change that created a revision."""
        return self.is_enabled and revision in self.sender.rejections.revisions

    def has_unreported_rejection(self, inode: int, sessions: tuple[int, ...] = ()) -> bool:
        return self.is_enabled and self.sender.rejections.is_marked(inode, sessions)

    # --- reads ----------------------------------------------------------------------------------------------

    def _route_read[T: m.Message](
        self, message: m.Message, reply: type[T], deadline: Deadline, *, is_patient: bool = True
    ) -> T:
        if not self.is_enabled or self.sender.delegate is None:
            return self._ask(message, reply, deadline, is_patient=is_patient)
        return self._reads.ask(message, reply, deadline, is_patient=is_patient)

    def locate(self, path: str) -> m.LocateReply | None:
        """Return a file with its content inline, if that is in the queue."""
        if not self.is_enabled or not self.sender.queue:
            return None
        deadline = Deadline.after(self._timeout_s)
        return self._view_access.answer_locally(self._reads.locate_in_queue, m.Locate(path), deadline)

    # --- mutations ------------------------------------------------------------------------------------------

    def _route_change[T: m.Message](
        self, build: Callable[[CallId], m.Mutation], reply: type[T], deadline: Deadline
    ) -> T:
        if not self.is_enabled:
            return self._change(build, reply, deadline)
        message = build(NO_CALL)  # to inspect it; it gets its call ID only when it is passed on
        if type(message) in _UNORDERED:
            return self._change(build, reply, deadline)
        if isinstance(message, m.WriteBack | m.AcquireDirectory):  # the sender's own requests
            return self._change(lambda call: build(replace(call, under=message.delegate)), reply, deadline)
        if isinstance(message, m.LockFile | m.AcquireDelegation):
            # A file lock, or the delegation of one file's locks. It waits only for the changes of that file.
            self._reads.flush_for(message, deadline)
            return self._change(build, reply, deadline)
        if type(message) in DEFERRABLE_WITHOUT_DATA:  # for a write, the commit has already tried `defer`
            answer = self.defer(message, deadline=deadline)
            if answer is not None:
                return expect(answer, reply)
        if self._journal.has_recorded(message):
            # The replay of a direct mutation. It was first sent before the queued changes, so it need not wait.
            # The view would not show its result, so stop deferring.
            self.sender.start_return()
            return self._change(build, reply, deadline)
        return self._send_direct(message, reply, deadline)

    def _require_unmarked(self) -> tuple[int, ...]:
        """Return the sessions that make this thread's mutation. Raise if one of them, or its file, is marked."""
        inode, sessions = self._current_change()
        self.sender.rejections.require_unmarked(inode, sessions)
        return sessions

    def _send_direct[T: m.Message](self, message: m.Mutation, reply: type[T], deadline: Deadline) -> T:
        """Send a mutation after all queued changes, and make the view forget what it may have changed."""
        if self._displaces_subtree(message):
            self.sender.return_and_wait(deadline)
        with self._view_access.suspended(deadline):
            self._require_unmarked()
            delegate = self.sender.delegate
            under = b""
            if delegate is not None and delegate.view.roots:
                under = delegate.note.id  # so that the masters do not recall this mount's own delegation
            changed_us = 0  # the masters' time of the change, if the reply has it; deferred changes must be later
            try:
                answer = self._change(lambda call: replace(message, call=replace(call, under=under)), reply, deadline)
                if isinstance(answer, m.StatReply):
                    changed_us = answer.status.ctime_us
                else:
                    changed_us = getattr(answer, "changed_us", 0)
            except errors.DfsError as error:
                if error.may_have_happened:  # it may still be applied, and the view would not show that
                    self.sender.start_return()
                raise
            finally:
                if delegate is not None:
                    with self.sender.lock:
                        delegate.view.forget(paths_of(message))
                        delegate.see_time(changed_us)
        if isinstance(message, m.MakeDirectory) and isinstance(answer, m.StatReply):
            with self.sender.lock:
                self._activity.expect(answer.status.inode, time.monotonic())  # a new directory is usually filled next
        return answer

    def _displaces_subtree(self, message: m.Mutation) -> bool:
        """Return whether a mutation seems to move or remove a delegated directory. The masters would recall it."""
        delegate = self.sender.delegate
        if delegate is None or not isinstance(message, m.RemoveDirectory | m.Rename | m.Exchange):
            return False
        named: set[Node | None] = set()
        for path in paths_of(message):
            inode, name = split_request_path(path)
            if (directory := self._nodes.by_number(inode)) is not None:
                named.add(directory.children.get(name))
        for inode in delegate.view.roots:
            root = self._nodes.by_number(inode)
            if root is not None and not named.isdisjoint(root.lineage()):
                return True
        return False

    # --- deferring ------------------------------------------------------------------------------------------

    def defer(self, message: m.Mutation, data: bytes = b"", deadline: Deadline | None = None) -> m.Message | None:
        """Queue a mutation, which writes `data`, and return its reply. Return None if it must be sent directly."""
        if self._journal.pending:  # a replay: defer only what the previous daemon has deferred, with the same reply
            return self._journal.take_deferred(message)
        if not self._may_defer():
            return None
        deadline = deadline or Deadline.after(self._timeout_s)
        self._consider_acquiring(message, deadline)
        for _ in range(_DEFER_ATTEMPTS):
            try:
                return self._view_access.answer_locally(self._enqueue, message, deadline, data)
            except _Full:
                self._make_room(deadline)
        return None

    def _make_room(self, deadline: Deadline) -> None:
        """Empty the queue, which also renews the allowance, and shrink the view if it is full."""
        with self._view_access.suspended(deadline), self.sender.lock:
            delegate = self.sender.delegate
            if delegate is not None and delegate.view.is_full:
                delegate.view.shrink()

    def _enqueue(self, delegate: Delegate, message: m.Mutation, data: bytes) -> m.Message:
        """Compute the result of a mutation, add it to the queue and the view, and return its reply."""
        assert self.sender.lock.locked()
        view = delegate.view
        queue = self.sender.queue
        number = delegate.next_number()
        if self.sender.failure is not None:  # the masters may not take this change either
            raise Undecided
        sessions = self._require_unmarked()
        queue_size_max = min(delegate.pace.queue_size_max, self._memory_size)
        is_queue_full = len(queue) >= QUEUED_CHANGES_MAX or queue.size >= queue_size_max
        if is_queue_full or not number or view.is_full:  # `number` is 0 if the allowance has none left
            raise _Full
        context = Context(
            view=view,
            credentials=self._credentials,
            replication=delegate.note.replication,
            time_us=delegate.next_time_us(),
            number=number,
            size=len(data),
        )
        planned = plan(context, message)
        if not delegate.spend(planned.change, len(data)):
            raise _Full
        change = replace(planned.change, uid=current_uid.get())
        self.sender.add(Queued(change, data, planned.entries, sessions), message, planned.reply)
        for path, status in planned.updates:
            if status is not None and status.kind is Kind.DIRECTORY and status.inode in view:
                ctime_before_us = view.existing(path).ctime_us
                self._observe_ctimes([(status.inode, ctime_before_us, status.ctime_us)])
            view.put(path, status, is_new=True)  # the view ignores `is_new` for a directory that it knows
        return planned.reply

    # --- acquiring delegations ------------------------------------------------------------------------------

    def _consider_acquiring(self, message: m.Mutation, deadline: Deadline) -> None:
        """Count a mutation outside the delegated subtrees, and acquire its directory if that changes often."""
        inode, name = split_request_path(paths_of(message)[0])
        delegate = self.sender.delegate
        if delegate is not None and (inode in delegate.view or delegate.is_ending):
            return
        node = self._nodes.by_number(inode)
        if node is None:
            return
        directory = node if node.kind is Kind.DIRECTORY else node.parent
        if directory is None or "/" in name:  # the directory of the changed entry is not known
            return
        if delegate is not None and steps_to(delegate.view, directory) is not None:  # delegated, but not loaded yet
            return
        with self.sender.lock:
            # When `rm -r` removes a delegated directory, it continues in the parent, so acquire that at once.
            removes_delegated = isinstance(message, m.RemoveDirectory) and self._displaces_subtree(message)
            if removes_delegated and directory is not self._nodes.root:
                self._activity.expect(directory.inode, time.monotonic())
            if self._is_acquiring:
                return
            is_due = self._activity.count(directory.inode, time.monotonic())
            if not is_due or not self._may_delegate(directory):
                return
            self._is_acquiring = True
        self._acquire(directory, delegate, deadline)

    def _acquire(self, directory: Node, delegate: Delegate | None, deadline: Deadline) -> None:
        """Try to acquire a delegation, and clear `_is_acquiring`. After an error, the mutation is sent directly."""
        try:
            with suppress(errors.DfsError), self._view_access.suspended(deadline):
                if delegate is not None and len(delegate.view.roots) >= m.DELEGATED_DIRECTORIES_MAX:
                    self.sender.return_and_wait(deadline)
                self.sender.acquire(directory.inode, deadline)
        finally:
            with self.sender.lock:
                self._is_acquiring = False
                if self.sender.delegate is None or directory.inode not in self.sender.delegate.view:
                    self._activity.pause(directory.inode, time.monotonic())

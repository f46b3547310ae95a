"""Follows the change feed, and looks up the paths that it names.

There is no thread: the consumer's iteration drives the polls. If the consumer stays away for too long, the feed has a
gap, as after a change of leader, and the whole tree is listed again. An entry counts as removed only if the leader says
so, never because a request has failed.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from typing import Final

from dfs import errors, paths
from dfs.client.calls.grants import is_outside_grants
from dfs.client.core import Core
from dfs.client.core.used_directories import keep_directory
from dfs.client.rpc.paging import paged
from dfs.client.watch.schedule import BATCH_MAX, Schedule, is_ignored
from dfs.client.watch.table import Table, WatchEvent
from dfs.errors import DfsError, Retry
from dfs.net import messages as m
from dfs.net.messages.changes import coarsened
from dfs.net.parts import FileStatus, Kind
from dfs.rules.ids import new_session_id

WAIT_MS: Final = 400  # of an idle poll; after a longer silence, the client would look for another leader
POLL_INTERVAL_S: Final = 0.1  # the least time between two polls, so that the changes of a busy cluster share them
RENEW_S: Final = 2.0  # between two polls during other work; the leader stops recording after 10 s without one
RETRY_S: Final = 0.5  # between two attempts during an outage
TAIL_TIMEOUT_S: Final = 2.0  # for the length of an open tail; all other events wait meanwhile
TAILS_PAUSE_S: Final = 4.0  # after a failure, before the length of any tail is requested again
FAILED_TAIL_PAUSE_S: Final = 60.0  # the same for the tail that has failed, so that the others get their turn
# A key is denied a path that has come to lead through a symbolic link out of its directory.
_ABSENT: Final = (errors.NotFound, errors.NotADirectory, errors.LinkLoop, errors.AccessDenied)


class _Moved(Exception):
    """A directory has left its path during a listing. The path stays due."""


class Watcher:
    """One watch. The constructor lists the tree. Not thread-safe."""

    def __init__(self, core: Core, path: str, *, initial: bool, settle_s: float) -> None:
        if not 0 <= settle_s < math.inf:
            raise errors.InvalidArgument(f"the settle time must be finite and not negative, got {settle_s} s")
        root = core.ask(m.Stat(path, without_totals=True), m.StatReply).status
        if root.kind is not Kind.DIRECTORY:
            raise errors.NotADirectory(f"{paths.shown(path)} is not a directory; watch its parent").about(path)
        if paths.split_snapshot(root.path) is not None:
            raise errors.InvalidArgument(f"{paths.shown(path)} is in a snapshot, which never changes")
        keep_directory(core, root.path)
        self._core, self._root = core, root.path
        self._session = new_session_id()  # not the client's, whose changes the feed would omit
        self._table = Table(root.path, settle_s)
        self._schedule = Schedule(self._table)
        self._feed, self._last, self._polled_s = 0, 0, -math.inf
        self._has_backlog = True
        self._failed_tails: dict[str, float] = {}  # when the length of each timed out
        self._run_once()  # the first reply of the feed is a gap
        while self._schedule.has_gap:
            self._run_once()
        if not initial:
            self._table.skip_events()

    def events(self, on_outage: Callable[[DfsError], None] | None) -> Iterator[WatchEvent]:
        """Yield events until an error is permanent. Call `on_outage` at the start of each outage."""
        is_reachable = True
        while True:
            for event in self._table.take_events(time.monotonic()):
                yield event
                self._renew()
            try:
                self._run_once()
                is_reachable = True
            except errors.NotFound:  # the root; if it is the directory of the key, the feed raises `AccessDenied`
                self._table.update(self._root, (), time.monotonic())
                yield from self._table.take_events(time.monotonic())
                raise
            except DfsError as error:
                if error.retry is Retry.NEVER and not isinstance(error, errors.DeadlineExceeded):
                    raise
                if is_reachable and on_outage is not None:
                    on_outage(error)
                is_reachable = False
                time.sleep(RETRY_S)

    def _run_once(self) -> None:
        """Poll the feed, and update the table."""
        wait_ms = 0
        if not self._has_backlog:
            time.sleep(max(0.0, self._polled_s + POLL_INTERVAL_S - time.monotonic()))
            if self._schedule.is_idle and not self._table.is_settling:
                wait_ms = WAIT_MS
        reply = self._changes(wait_ms)
        self._schedule.record(reply, time.monotonic())
        self._feed, self._last = reply.feed, reply.last
        due = self._schedule.due(time.monotonic())
        self._has_backlog = len(due) == BATCH_MAX
        for path in due:
            try:
                self._table.update(path, self._read(path), time.monotonic())
            except _Moved:
                continue
            self._schedule.finish(path, time.monotonic())

    def _poll(self, wait_ms: int) -> m.FollowChangesReply:
        self._polled_s = time.monotonic()
        return self._core.ask(m.FollowChanges(self._feed, self._last, self._session, wait_ms), m.FollowChangesReply)

    def _changes(self, wait_ms: int) -> m.FollowChangesReply:
        """Return the next changes. If those of all directories exceed one reply, ask for those of this tree only."""
        reply = self._poll(wait_ms)
        if not reply.is_gap or reply.feed != self._feed:
            return reply
        ranges, shift = coarsened({*self._table.inodes, *self._schedule.ancestors})
        message = m.WatchInodes(self._feed, self._last, self._session, 0, tuple(ranges), shift, is_new=False)
        return self._core.ask(message, m.FollowChangesReply)

    def _renew(self) -> None:
        """Keep the leader recording. The position stays, so the next poll gets the same changes."""
        if time.monotonic() - self._polled_s > RENEW_S:
            with contextlib.suppress(DfsError):
                self._poll(0)
            self._polled_s = time.monotonic()

    def _read(self, top: str) -> Iterator[tuple[str, FileStatus]]:
        """Yield the entries at and below a path."""
        status = self._read_root() if top == self._root else self._stat(top)
        if status is None:
            return
        yield top, status
        if status.kind is not Kind.DIRECTORY:
            return
        try:
            yield from self._read_tree(top)
        except errors.AccessDenied as error:  # the key cannot list this grant, or one below this ancestor
            if (status := self._stat(top)) is None or status.kind is not Kind.DIRECTORY:
                raise _Moved from error
            for name in self._listable_names(top):
                yield from self._read(paths.join(top, name))

    def _listable_names(self, directory: str) -> list[str]:
        """Return the names in a directory; none if the key cannot list it, unless it is the root."""
        try:
            pages = paged(self._core.ask, m.ListDirectory(directory, "", m.LIST_LIMIT_MAX), m.ListDirectoryReply)
            return [entry.path for page in pages for entry in page.entries if not is_ignored(entry.path)]
        except _ABSENT:
            if directory == self._root:
                raise
            return []

    def _read_tree(self, top: str) -> Iterator[tuple[str, FileStatus]]:
        for page in self._tree_pages(top):
            for listed in page.entries:
                path = paths.join(top, listed.path)
                if is_ignored(listed.path):
                    continue
                if (status := self._stat(path) if self._may_grow(path, listed) else listed) is not None:
                    yield path, status
            self._renew()

    def _tree_pages(self, top: str) -> Iterator[m.ListDirectoryReply]:
        try:
            yield from paged(self._core.ask, m.ListTree(top, "", m.LIST_LIMIT_MAX), m.ListDirectoryReply)
        except (errors.NotFound, errors.NotADirectory, errors.LinkLoop) as error:
            raise _Moved from error

    def _may_grow(self, path: str, listed: FileStatus) -> bool:
        """Return whether a file may have an open tail. A listing adds its length to `size`, but not `stored_size`."""
        if listed.kind is Kind.DIRECTORY or listed.link:
            return False
        return path in self._schedule.growing or listed.size * listed.replication != listed.stored_size

    def _read_root(self) -> FileStatus:
        found = [status for path in paths.ancestry(self._root) if (status := self._stat(path)) is not None]
        if not found or found[-1].path != self._root or found[-1].kind is not Kind.DIRECTORY:
            text = f"the watched directory {paths.shown(self._root)} was removed or renamed"
            raise errors.NotFound(text).about(self._root)
        self._schedule.ancestors = {status.inode for status in found}
        return found[-1]

    def _stat(self, path: str) -> FileStatus | None:
        """Return the status of an entry, or None if there is none. Note whether it has an open tail."""
        self._renew()
        try:
            reply = self._core.ask(m.Stat(path, is_itself=True, without_totals=True), m.StatReply)
        except _ABSENT as error:
            if is_outside_grants(error) and paths.is_below(path, self._root):
                self._core.ask(m.Stat(self._root, without_totals=True), m.StatReply)  # raises if its grant has ended
            reply = None
        self._schedule.growing.discard(path)
        if reply is None or reply.status.path != path:  # a symbolic link has replaced a directory above it
            return None
        if not reply.is_open:
            return reply.status
        self._schedule.growing.add(path)
        return self._with_tail(path) or reply.status

    def _with_tail(self, path: str) -> FileStatus | None:
        """Return the status of a file with its open tail. If that is not possible now, the records count later."""
        now_s = time.monotonic()
        failed = self._failed_tails = {
            one: failed_s for one, failed_s in self._failed_tails.items() if now_s - failed_s < FAILED_TAIL_PAUSE_S
        }
        if path in failed or now_s - max(failed.values(), default=-math.inf) < TAILS_PAUSE_S:
            return None
        try:
            return self._core.download.with_timeout(TAIL_TIMEOUT_S).status(path)
        except DfsError:  # the key lacks the read right, the file is gone, or a server is down
            if time.monotonic() - now_s >= TAIL_TIMEOUT_S / 2:
                failed[path] = time.monotonic()
            return None

"""Follows the masters' change feed, and invalidates the kernel's dentries and attributes for each remote change.

This lets the kernel cache them for a minute. While the feed is down, everything expires within a second.

The leader numbers the changes in its feed, and each poll asks for those after the last one received. A *gap* means that
changes may have been lost, as after an outage or with a new leader, so all caches are invalidated. The leader reports
only the inodes in the mount's *watch*; `Interest` is the mount's own record of them (dfs.mount.cache.interest). A gap
discards both.

One thread polls. A second one adds newly cached inodes to the watch, which also applies to the running poll.
Neither waits for the kernel: the `Invalidator` sends the invalidations of single changes, from one queue per
directory, and the `Sweeper` those of a gap.

Without `start`, as on a kernel that cannot expire dentries, no thread runs, and the kernel caches everything briefly.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from dfs.errors import DfsError
from dfs.mount.cache.interest import Interest
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.cache.sweep import Sweeper
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.invalidation import Invalidator, Notification
from dfs.mount.handlers.statuses import TRACKED_VALID_S
from dfs.mount.remote.client import MountClient
from dfs.net import messages as m
from dfs.net.parts import Kind
from dfs.paths import SNAPSHOTS
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger
from dfs.system.waits import Event

WAIT_MS: Final = 300  # how long the leader holds a poll while nothing changes
TIMEOUT_S: Final = 1.0  # without a reply in this time, the kernel's caches are invalidated
# The timeout while the feed is down. If many mounts abandon their handshakes each second, few ever finish.
RECONNECT_TIMEOUT_S: Final = 8.0
RETRY_S: Final = 0.3  # between polls that fail
UNRELATED_PAUSE_S: Final = 0.04  # after unrelated changes (see `poll`), so that more of them share a reply
# The invalidations for the feed's changes are repeated, because an older reply may have been on its way to the kernel.
REPEAT_S: Final = 0.5
CATCH_UP_S: Final = 2.0  # the longest wait for the invalidations of earlier changes
CATCH_UP_POLL_S: Final = 0.01
REGISTER_PAUSE_S: Final = 0.03  # between two registrations, so that more inodes share one
REWATCH_S: Final = 60.0  # the least age at which a watch is replaced because unrelated changes arrive
SURPLUS_MAX: Final = 50_000  # a watch is also replaced when it exceeds twice the cached inodes plus this number
MISSED_NOTIFICATIONS: Final = "no data is lost; the mount has missed change notifications, and invalidates its caches"
NO_FEED: Final = 0  # in place of the feed's ID, before the first reply and during an outage
NO_WATCH: Final = 0
_NO_WAIT_MS: Final = 0

# (directory inode, name, inode): that entry was added or removed. (0, "", inode) is a change of content or attributes,
# and (directory inode, "", 0) one of any entry. See `FollowChangesReply.inodes`.
type Change = tuple[int, str, int]
type Invalidation = tuple[int, Notification]  # with the node ID of the directory in whose queue it waits

log = get_logger(__name__)


class _Repeat(NamedTuple):
    """An invalidation that is to be sent a second time."""

    due_s: float
    queue: int  # the node ID of its directory
    notification: Notification


class ChangeFeed:
    """Follows the changes of other clients from `start` until `close`.

    An *outage* lasts from `_disconnect` to the next reply (`_advance`). Meanwhile, the kernel gets only short-lived
    entries. A daemon does not start in an outage, because the previous one may have left long-lived entries.
    """

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        notify: Callable[[Notification], None],
        on_gap: Callable[[], None] = lambda: None,
    ) -> None:
        """`on_gap` is called when the feed continues after a gap, and must not block."""
        self._client = client
        self._nodes = nodes
        self._notify = notify
        self._on_gap = on_gap
        self._invalidator = Invalidator(self._send)
        self._sweeper = Sweeper(nodes, self._send)
        self._gap_s = -math.inf  # when the last gap began or ended
        self._feed = NO_FEED  # the ID of the leader's feed
        self._last = 0  # the number of the last change that was received from it
        self._polled_s = -math.inf  # when the last poll began whose invalidations are queued
        self._is_started = False
        self._is_in_outage = False
        self._repeats: deque[_Repeat] = deque()
        self._has_ended = Event()
        self._lock = threading.RLock()  # guards the position in the feed, and gaps
        self._registering = threading.Lock()  # held during a `WatchInodes` call; taken before `_lock`
        self._queueing = threading.Lock()  # a change leaves the daemon's caches and enters the queues in one step
        self._has_new_inodes = Event()  # to add to the watch
        self._watch_requested_s = -math.inf  # `-inf` if no watch has been requested since the last gap

    def subscribe(self) -> None:
        """Poll for the first time. That reply is always a gap, so it should arrive before anything is cached."""
        with suppress(DfsError):  # the background thread tries again
            self.poll()

    def start(self) -> None:
        """Start the background threads. Requires a kernel with `Feature.HAS_EXPIRE_ONLY`."""
        self._is_started = True
        threading.Thread(target=self._run, name="dfs-mount-feed", daemon=True).start()
        threading.Thread(target=self._run_registrations, name="dfs-mount-watch", daemon=True).start()

    def close(self) -> None:
        """Stop after the current poll."""
        self._has_ended.set()
        self._has_new_inodes.set()
        self._invalidator.close()

    # --- for the handlers of requests -----------------------------------------------------------------------

    def expire(self, directory: Node, name: str) -> None:
        """Make the kernel look up a name again, after the requests that are running in its directory."""
        if self._is_started:  # otherwise all dentries are short-lived
            self._invalidator.send(directory.id, k.invalidate_entry(directory.id, name))

    def invalidate(self, changes: Iterable[Change]) -> None:
        """Treat changes of this mount, which the feed omits, like those of another client."""
        with self._queueing:
            for directory_inode, name, inode in changes:
                for queue, notification in self._changed(directory_inode, name, inode):
                    if self._is_started:
                        self._invalidator.send(queue, notification)

    def invalidate_directories(self, directories: Iterable[Node]) -> None:
        """Treat all entries of these directories as changed."""
        self.invalidate((directory.inode, "", 0) for directory in directories)

    def invalidate_all(self) -> None:
        """Make the kernel fetch all attributes again."""
        if self._is_started:  # otherwise they are short-lived
            now_s = time.monotonic()
            self._sweeper.sweep(_unexpired_since_s(now_s))
            self._sweeper.sweep(now_s - REPEAT_S, delay_s=REPEAT_S)

    def catch_up(self) -> None:
        """Make the changes that are complete now visible on this mount, waiting for at most `CATCH_UP_S`.

        The invalidations need the kernel's directory locks, so a request that holds one uses `reveal` instead.
        """
        if not self._is_started:
            return
        asked_s = time.monotonic()
        deadline = Deadline.after(CATCH_UP_S)
        is_fetched = self._fetch_changes()
        while True:  # if the fetch has failed, wait for the polling thread, and for the sweep that it may start
            is_queued = is_fetched or self._polled_s >= asked_s
            if is_queued and self._sweeper.is_idle:
                break
            if deadline.has_passed or self._has_ended.wait(CATCH_UP_POLL_S):
                break
        self._invalidator.wait(deadline)

    def reveal(self, directories: Iterable[Node], caller: k.Header) -> None:
        """Like `catch_up`, for a request that holds the kernel's locks of these directories.

        This request cannot wait for the invalidations, so later requests in their directories do. Each such directory
        gets a *barrier*, and its attributes are invalidated, which needs no lock. The kernel then sends a GETATTR
        before it uses a dentry there, and that waits at the barrier (dfs.mount.fuse.barriers).
        """
        is_followed = self._is_started and self._nodes.freshness.is_tracked(time.monotonic())
        is_complete = is_followed and self._fetch_changes() and self._sweeper.is_idle
        if not is_complete:  # it is unknown which entries have changed
            self.invalidate_directories(directories)
        marks = self._invalidator.marks()  # by directory: an event that is set once its present queue has been sent
        self._nodes.barriers.add(marks, caller)
        for node_id in marks:
            self._send(k.invalidate_inode(node_id, with_pages=False))

    def _fetch_changes(self) -> bool:
        """Queue the invalidations for the changes that are complete now. Return whether the feed had all of them."""
        if (interest := self._nodes.freshness.interest) is not None:
            interest.exclude_running_requests()  # this fetch omits the inodes that they have yet to add to the watch
        self.register()
        try:
            feed, last, watch = self._position()
            reply = self._client.changes_since(feed, last, _NO_WAIT_MS, TIMEOUT_S, watch)
        except DfsError:
            return False
        self._invalidate(reply)  # the polling thread gets these changes too, and it handles a gap
        return not reply.is_gap

    # --- polling --------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._has_ended.is_set():
                try:
                    is_unrelated = self.poll()
                    if is_unrelated:
                        self._has_ended.wait(UNRELATED_PAUSE_S)
                except DfsError as error:
                    self._disconnect(error.message)
                    self._has_ended.wait(RETRY_S)
        except Exception:
            log.exception("mount_feed_crashed")
            self._disconnect("internal error")
        finally:
            self._nodes.track(math.inf)  # the feed is down for good, so later replies are cached only briefly

    def _position(self) -> tuple[int, int, int]:
        """Return the feed's ID, the number of the last change, and the watch's ID."""
        with self._lock:
            interest = self._nodes.freshness.interest
            watch = NO_WATCH if interest is None else interest.watch
            return self._feed, self._last, watch

    def poll(self) -> bool:
        """Wait for the next changes, and invalidate what they affect.

        Return whether they were *unrelated*: there were some, but none affected the kernel's caches.
        """
        self._invalidator.wait_for_room()
        # Without the background threads, the poll must register the new inodes itself.
        has_replayed_changes = not self._is_started and self.register()
        asked_s = time.monotonic()
        feed, last, watch = self._position()
        wait_ms = _NO_WAIT_MS if has_replayed_changes else WAIT_MS
        timeout_s = RECONNECT_TIMEOUT_S if self._is_in_outage else TIMEOUT_S
        reply = self._client.changes_since(feed, last, wait_ms, timeout_s, watch)
        has_invalidated = self._invalidate_twice(reply)
        self._advance(reply, polled_feed=feed, asked_s=asked_s)
        self._send_due_repeats()
        is_unrelated = bool(reply.inodes) and not has_invalidated and not reply.is_gap
        if self._needs_new_watch(is_unrelated=is_unrelated):
            self._replace_watch()
        return is_unrelated

    def _advance(self, reply: m.FollowChangesReply, *, polled_feed: int, asked_s: float) -> None:
        """Move the position to the end of a reply, after handling the gap that may precede it."""
        with self._lock:
            was_disconnected = polled_feed != self._feed  # by a registration that failed during the poll
            if reply.is_gap or was_disconnected:
                self._record_gap(tracked_s=time.monotonic())
                self._on_gap()
            self._feed = reply.feed
            self._last = reply.last
            self._polled_s = asked_s
            self._is_in_outage = False
            if (interest := self._nodes.freshness.interest) is not None:
                interest.advance(reply.last)

    # --- the watch ------------------------------------------------------------------------------------------

    def _needs_new_watch(self, *, is_unrelated: bool) -> bool:
        """Return whether there is no watch, or one that has many inodes that are no longer cached."""
        if self._watch_requested_s == -math.inf:
            return True
        if is_unrelated and time.monotonic() - self._watch_requested_s >= REWATCH_S:
            return True
        interest = self._nodes.freshness.interest
        return interest is not None and len(interest.since_s) > 2 * self._nodes.cached_count + SURPLUS_MAX

    def _replace_watch(self) -> None:
        """Ask the leader to report only what is cached now. Only the polling thread calls this, between two polls."""
        with self._registering:
            with self._lock:
                if self._feed == NO_FEED:
                    return
                self._watch_requested_s = time.monotonic()
                interest = self._nodes.freshness.interest
                if interest is None:
                    interest = Interest(self._feed, self._last, on_pending=self._has_new_inodes.set)
                inodes = self._nodes.reset_interest(interest)
            after = 0  # a new watch has no changes to replay
            reply = self._client.watch_inodes(interest.feed, after, interest.watch, inodes, TIMEOUT_S, is_new=True)
            interest.watch = reply.watch

    def _run_registrations(self) -> None:
        while not self._has_ended.is_set():
            self._has_new_inodes.wait()
            self._has_new_inodes.clear()
            try:
                self.register()
            except Exception:
                log.exception("mount_feed_crashed")
                self._disconnect("internal error")
            self._has_ended.wait(REGISTER_PAUSE_S)

    def register(self) -> bool:
        """Add the newly cached inodes to the watch, and invalidate those that have changed. Return whether any has."""
        with self._registering:
            interest = self._nodes.freshness.interest
            if interest is None or self._has_ended.is_set():
                return False
            inodes, after = interest.take()
            if not inodes:
                return False
            try:
                reply = self._client.watch_inodes(interest.feed, after, interest.watch, inodes, TIMEOUT_S)
            except DfsError as error:
                self._registration_failed(interest, error.message)
                return False
            if reply.is_gap:
                self._registration_failed(interest, "the leader does not have the recent changes")
                return False
            interest.advance(reply.last)
            return self._invalidate_twice(reply)

    def _registration_failed(self, interest: Interest, reason: str) -> None:
        """Begin an outage, unless a gap has discarded `interest`, and so invalidated its inodes already."""
        with self._lock:
            if interest is self._nodes.freshness.interest:
                self._disconnect(reason)

    # --- invalidations --------------------------------------------------------------------------------------

    def _send(self, notification: Notification) -> None:
        """Send a notification, unless it invalidates attributes or a listing that the kernel does not cache."""
        if self._nodes.root.is_uncached and notification == k.invalidate_inode(k.ROOT, with_pages=True):
            return
        if not self._nodes.is_uncached(k.invalidated_node(notification)):
            self._notify(notification)

    def _invalidate_twice(self, reply: m.FollowChangesReply) -> bool:
        """Queue the invalidations for a reply, and schedule their repetition. Return whether there are any."""
        invalidations = self._invalidate(reply)
        repeats = [_Repeat(time.monotonic() + REPEAT_S, queue, notification) for queue, notification in invalidations]
        self._repeats.extend(repeats)
        return bool(invalidations)

    def _send_due_repeats(self) -> None:
        while self._repeats and self._repeats[0].due_s <= time.monotonic():
            repeat = self._repeats.popleft()
            self._invalidator.send(repeat.queue, repeat.notification)

    def _invalidate(self, reply: m.FollowChangesReply) -> list[Invalidation]:
        """Queue the invalidations for the changes in a reply, and return them."""
        distinct: dict[bytes, Invalidation] = {}  # many changes concern the same directory
        with self._queueing:
            for directory_inode, name, inode in reply.inodes:
                for queue, notification in self._changed(directory_inode, name, inode):
                    distinct[b"".join(notification)] = queue, notification
            for queue, notification in distinct.values():
                self._invalidator.send(queue, notification)
        return list(distinct.values())

    def _changed(self, directory_inode: int, name: str, inode: int) -> Iterator[Invalidation]:
        """Discard the daemon's caches for one change, and yield the kernel's invalidations."""
        node = self._nodes.changed_remotely(inode) if inode else None
        if node is not None:
            if name:  # the node may have lost its cached name; see `dfs.mount.handlers.stale_retries`
                node.dentry_invalidated_s = min(node.dentry_invalidated_s, time.monotonic())
            queue = (node.parent or node).id
            yield queue, k.invalidate_inode(node.id, with_pages=False)
        directory = self._nodes.changed_remotely(directory_inode) if directory_inode else None
        if directory is not None:
            yield from self._entry_changed(directory, name)
        root = self._nodes.root
        if root.is_in_snapshot and (name == SNAPSHOTS or directory_inode == root.inode):
            yield from self._snapshots_changed(root)

    def _entry_changed(self, directory: Node, name: str) -> Iterator[Invalidation]:
        """Yield the invalidations for a change of one entry of a directory, or of all entries if `name` is empty."""
        yield directory.id, k.invalidate_inode(directory.id, with_pages=True)  # its cached listing
        if not name:  # as when it is delegated to another mount, which may change any entry before that is reported
            yield from self._invalidations_in(directory, since_s=_unexpired_since_s(time.monotonic()))
        elif self._nodes.prepare_invalidation(directory, name):  # a needless one would wait for the directory lock
            yield directory.id, k.invalidate_entry(directory.id, name)
        if name == SNAPSHOTS:
            snapshots = directory.children.get(name)
            if snapshots is not None:
                yield from self._snapshots_changed(snapshots)

    def _snapshots_changed(self, node: Node) -> Iterator[Invalidation]:
        """Discard the caches of a `.snapshot` directory or of a mounted snapshot, and return its invalidations."""
        self._nodes.snapshots_changed(node)
        return self._invalidations_in(node)

    def _invalidations_in(self, node: Node, since_s: float = -math.inf) -> Iterator[Invalidation]:
        """Yield the invalidations of a node and its dentries, except those that the kernel got before `since_s`."""
        present = [name for name, child in node.children.copy().items() if child.replied_s >= since_s]
        absent = self._nodes.take_absent(node) if node.absent else ()
        for name in (*present, *absent):
            yield node.id, k.invalidate_entry(node.id, name)
        yield node.id, k.invalidate_inode(node.id, with_pages=node.kind is Kind.DIRECTORY)

    # --- gaps -----------------------------------------------------------------------------------------------

    def _disconnect(self, reason: str) -> None:
        """Invalidate everything, once per outage, because changes may go unreported."""
        with self._lock:
            if not self._is_in_outage:
                log.info("mount_changes_lost", reason=reason, effect=MISSED_NOTIFICATIONS)
                self._record_gap(tracked_s=math.inf)
                self._feed = NO_FEED
                self._last = 0
                self._is_in_outage = True

    def _record_gap(self, *, tracked_s: float) -> None:
        """Record a gap, and invalidate the kernel's long-lived entries that no earlier gap has invalidated.

        The feed is complete again from `tracked_s` on, which is `inf` at the start of an outage. `_feed` and
        `_is_in_outage` must still describe the state before the gap.
        """
        assert self._lock.locked()
        now_s = time.monotonic()
        self._nodes.track(tracked_s)  # this also discards the `Interest`
        # The last gap has swept the replies before it, and those during an outage were short-lived.
        since_s = now_s if self._is_in_outage else max(self._gap_s, _unexpired_since_s(now_s))
        self._sweeper.sweep(since_s)
        if self._feed != NO_FEED:  # long-lived replies may still be on their way to the kernel
            self._sweeper.sweep(now_s - REPEAT_S, delay_s=REPEAT_S)
        self._gap_s = now_s
        self._watch_requested_s = -math.inf  # so that `poll` requests a new watch


def _unexpired_since_s(now_s: float) -> float:
    """Return the time of the earliest reply that the kernel may still have cached."""
    return now_s - TRACKED_VALID_S - REPEAT_S

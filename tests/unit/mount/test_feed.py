"""The change feed invalidates the kernel's caches, also when the feed itself fails."""

import itertools
import threading
import time
from typing import Any
from unittest.mock import Mock

import pytest

from dfs.errors import ConnectionFailed, ProtocolError
from dfs.mount import feed
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.fuse import protocol
from dfs.mount.fuse.invalidation import Invalidator
from dfs.mount.handlers.statuses import TRACKED_VALID_S
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind
from dfs.testing.cluster import wait_until

NOTIFICATION = b"".join(protocol.invalidate_entry(protocol.ROOT, "name"))


class Masters:
    """Returns or raises the given replies in turn."""

    def __init__(self, *answers: m.FollowChangesReply | Exception) -> None:
        self.answers = list(answers)

    def changes_since(self, *_: object) -> m.FollowChangesReply:
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def watch_inodes(self, *_: object, is_new: bool = False) -> m.FollowChangesReply:
        return m.FollowChangesReply(7, 1, (), False)


@pytest.mark.parametrize(
    "error", [ProtocolError("a damaged reply"), ConnectionFailed("no answer"), ValueError("a bug")]
)
@pytest.mark.parametrize("is_heard", [False, True])
def test_everything_is_invalidated_when_the_feed_fails(
    monkeypatch: pytest.MonkeyPatch, error: Exception, is_heard: bool
) -> None:
    nodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    nodes.refer(nodes.root, "name", FileStatus("name", Kind.FILE, 0, 0, 0, 2, 0, 0, 0))
    notifications = list[bytes]()
    client: Any = Masters(*([m.FollowChangesReply(7, 1, (), False)] if is_heard else []), error)
    following = feed.ChangeFeed(client, nodes, lambda parts: notifications.append(b"".join(parts)))
    monkeypatch.setattr(following._has_ended, "wait", lambda _pause_s: following.close())
    monkeypatch.setattr(feed, "log", log := Mock())
    following._run()
    wait_until(lambda: NOTIFICATION in notifications, 30, "the dentry is invalidated")
    (event,) = (call for call in log.info.call_args_list if call.args == ("mount_changes_lost",))
    assert event.kwargs["effect"].startswith("no data is lost")
    assert not nodes.freshness.is_tracked(1e12)


@pytest.mark.parametrize(
    ("inodes", "is_paused"), [((), False), (((8, "name", 9),), True), (((8, "name", 9), (0, "", 2)), False)]
)
def test_only_unrelated_changes_delay_the_next_poll(
    monkeypatch: pytest.MonkeyPatch, inodes: tuple[tuple[int, str, int], ...], is_paused: bool
) -> None:
    nodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    nodes.refer(nodes.root, "name", FileStatus("name", Kind.FILE, 0, 0, 0, 2, 0, 0, 0))
    client: Any = Masters(m.FollowChangesReply(7, 1, (), False, inodes), ConnectionFailed("the end of the test"))
    following, pauses = feed.ChangeFeed(client, nodes, lambda _parts: None), list[float]()

    def wait(pause_s: float) -> None:
        pauses.append(pause_s)
        following.close()

    monkeypatch.setattr(following._has_ended, "wait", wait)
    following._run()
    assert pauses == [feed.UNRELATED_PAUSE_S if is_paused else feed.RETRY_S]


def test_a_blocked_directory_does_not_delay_invalidations_in_another() -> None:
    nodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    parents = [
        nodes.refer(nodes.root, name, FileStatus(name, Kind.DIRECTORY, 0, 0, 0, ord(name), 0, 0, 0)) for name in "ab"
    ]
    slow, quick = (b"".join(protocol.invalidate_entry(parent.id, "name")) for parent in parents)
    for parent in parents:
        nodes.refer(parent, "name", FileStatus("name", Kind.FILE, 0, 0, 0, 3, 0, 0, 0))
    notifications, is_answered = list[bytes](), threading.Event()

    def notify(parts: list[bytes]) -> None:
        notification = b"".join(parts)
        assert notification != slow or is_answered.wait(100), "blocks until the slow request is answered"
        notifications.append(notification)

    client: Any = Masters(m.FollowChangesReply(7, 1, (), False, ((ord("a"), "name", 0), (ord("b"), "name", 0))))
    following = feed.ChangeFeed(client, nodes, notify)
    hearing = threading.Thread(target=following.poll)
    hearing.start()
    try:
        wait_until(lambda: quick in notifications, 60, "the other directory is invalidated")
        assert slow not in notifications
    finally:
        is_answered.set()
        hearing.join()
    following.close()
    wait_until(lambda: slow in notifications, 30, "both directories are invalidated")


def test_invalidations_are_sent_when_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    told = list[bytes]()
    notifications = Invalidator(lambda parts: told.append(b"".join(parts)))
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        notifications.send(protocol.ROOT, protocol.invalidate_entry(protocol.ROOT, "name"))
        assert told == [NOTIFICATION]
    notifications.send(protocol.ROOT, protocol.invalidate_entry(protocol.ROOT, "name"))
    wait_until(lambda: told == [NOTIFICATION, NOTIFICATION], 30, "a sender thread works again")
    notifications.close()


def tree(*directories: str) -> tuple[Nodes, list[Node]]:
    """Return a node table with these directories, each of which has the file "name"."""
    nodes, inodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0)), itertools.count(2)
    parents = [
        nodes.refer(nodes.root, name, FileStatus(name, Kind.DIRECTORY, 0, 0, 0, next(inodes), 0, 0, 0))
        for name in directories
    ]
    for parent in parents:
        nodes.refer(parent, "name", FileStatus("name", Kind.FILE, 0, 0, 0, next(inodes), 0, 0, 0))
    return nodes, parents


def test_a_change_is_followed_while_the_sweep_after_a_gap_is_blocked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "dfs.mount.fuse.invalidation.WAITING_MAX", 1
    )  # as if the table were much larger than the queues
    nodes, parents = tree("a", "b", "c")
    first, slow, last = (b"".join(protocol.invalidate_entry(parent.id, "name")) for parent in parents)
    notifications, is_answered = list[bytes](), threading.Event()

    def notify(parts: list[bytes]) -> None:
        assert b"".join(parts) != slow or is_answered.wait(60), "blocks until the slow request is answered"
        notifications.append(b"".join(parts))

    change = m.FollowChangesReply(7, 2, (), False, ((parents[0].inode, "name", 0),))
    client: Any = Masters(m.FollowChangesReply(7, 1, (), True), change)
    following = feed.ChangeFeed(client, nodes, notify)
    try:
        following.poll()
        wait_until(lambda: {first, last} <= set(notifications), 30, "the other directories are invalidated")
        following.poll()
        wait_until(lambda: notifications.count(first) >= 2, 30, "the change is followed")
        assert slow not in notifications
    finally:
        is_answered.set()
        following.close()
    wait_until(lambda: slow in notifications, 30, "all directories are invalidated")


def test_a_sweep_skips_the_files_whose_entries_have_expired() -> None:
    nodes, parents = tree("recent", "old", "open")
    recent, old, opened = (parent.children["name"] for parent in parents)
    old.replied_s = opened.replied_s = time.monotonic() - 2 * TRACKED_VALID_S
    opened.is_open, notifications = True, list[bytes]()
    client: Any = Masters(m.FollowChangesReply(7, 1, (), True))
    following = feed.ChangeFeed(client, nodes, lambda parts: notifications.append(b"".join(parts)))
    following.poll()
    following.close()
    wait_until(lambda: not following._sweeper._is_running and not following._sweeper._sender_count, 30, "it ends")
    for node, expected in (recent, [True, True]), (old, [False, False]), (opened, [False, True]):
        both = protocol.invalidate_entry(node.parent.id, "name"), protocol.invalidate_inode(node.id, with_pages=False)
        assert [b"".join(parts) in notifications for parts in both] == expected


def test_a_poll_has_more_time_only_while_nothing_is_cached() -> None:
    error, gap = ConnectionFailed("no answer"), m.FollowChangesReply(7, 1, (), True)
    client = Mock()
    client.changes_since.side_effect = [error, error, gap, ValueError("ends the thread")]
    nodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    following = feed.ChangeFeed(client, nodes, lambda _parts: None)
    following._run()
    following.close()
    timeouts_s = [call.args[3] for call in client.changes_since.call_args_list]
    assert timeouts_s == [feed.TIMEOUT_S, feed.RECONNECT_TIMEOUT_S, feed.RECONNECT_TIMEOUT_S, feed.TIMEOUT_S]

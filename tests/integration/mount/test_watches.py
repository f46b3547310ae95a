"""A mount gets the changes of everything that it caches, and no others."""

import time
import uuid

import pytest

from dfs import errors
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.state import HandoverState
from dfs.net import messages as m
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.counting import CountedMachine
from tests.support.mount.daemon import copy
from tests.support.mount.machine import Machine

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), masters=3) as running:
        yield running


@pytest.fixture
def top(other):
    """A directory with the files `a` and `b`."""
    path = f"/{uuid.uuid4().hex}"
    other.make_directory(path)
    for name in "ab":
        other.touch(f"{path}/{name}")
    return path


@pytest.fixture
def mount(cluster, top, monkeypatch):
    monkeypatch.setattr("dfs.mount.feed.WAIT_MS", 0)
    machine = CountedMachine(cluster, monkeypatch, path=top)
    yield machine
    machine.end()


def after_reply(machine, kind, action) -> None:
    """Call `action` with the next reply to a kind of request, before the mount sees it."""
    ask = machine.client.tap.ask

    def tapped(message, *arguments, **options):
        reply = ask(message, *arguments, **options)
        if isinstance(message, kind):
            machine.client.tap.ask = ask
            action(reply)
        return reply

    machine.client.tap.ask = tapped


def fail_next_registration(machine, error) -> None:
    def fail(_reply):
        raise error

    after_reply(machine, m.WatchInodes, fail)


def reported(mount, other, top) -> str:
    """Change both files, and return the names of those that the next poll reports."""
    mount.poll_feed()
    replies = []
    for name in "ab":
        other.touch(f"{top}/{name}")
    after_reply(mount, m.FollowChanges, replies.append)
    mount.poll_feed()
    return "".join(name for name in "ab" if (0, "", other.stat(f"{top}/{name}").inode) in replies[0].inodes)


def invalidation(node: int) -> bytes:
    return b"".join(k.invalidate_inode(node, with_pages=False))


def test_the_watch_follows_the_node_table(mount, other, top, monkeypatch):
    assert reported(mount, other, top) == ""
    node = mount.look("a")
    assert reported(mount, other, top) == "a"
    mount.filesystem._nodes.forget(node, 1)
    monkeypatch.setattr("dfs.mount.feed.REWATCH_S", 0.0)
    assert [reported(mount, other, top) for _ in range(2)] == ["a", ""]


def test_listed_entries_are_watched_without_a_node(mount, other, top):
    mount.ask(k.ReadDirectory(k.node_of(mount.ask(k.OpenDirectory(0))), 0, 4096, is_plus=False))
    assert reported(mount, other, top) == "ab"
    mount.filesystem._feed._replace_watch()
    assert reported(mount, other, top) == "ab"


def test_nodes_that_are_created_without_a_request_share_one_registration(mount, other, top):
    nodes, feed = mount.filesystem._nodes, mount.filesystem._feed
    for name in "ab":
        nodes.refer(nodes.root, name, other.stat(f"{top}/{name}"), is_new=True)
    feed.register()
    fail_next_registration(mount, AssertionError("a second registration"))
    assert reported(mount, other, top) == "ab"


@pytest.mark.parametrize("polls", [0, 3])
def test_a_change_between_a_reply_and_its_registration_is_reported(mount, other, top, polls):
    def change(_reply):
        other.touch(f"{top}/a")
        for _ in range(polls):
            mount.poll_feed()

    after_reply(mount, (m.Stat, m.Locate), change)
    node = mount.filesystem._nodes[mount.look("a")]
    assert not node.remote_change_s
    mount.poll_feed()
    assert node.remote_change_s


def test_a_reply_from_before_the_known_positions_is_not_cached(mount, other, top, monkeypatch):
    monkeypatch.setattr("dfs.mount.cache.interest.POSITIONS_MAX", 1)
    mount.filesystem._feed._disconnect("to apply the limit")
    mount.poll_feed()
    nodes, asked_s, status = mount.filesystem._nodes, time.monotonic(), other.stat(f"{top}/a")
    mount.poll_feed()
    assert not nodes.freshness.is_listed_current(asked_s, status.inode)
    node = nodes.refer(nodes.root, "a", status, asked_s=asked_s)
    assert not nodes.freshness.is_listed_current(asked_s, status.inode)
    for is_usable in nodes.freshness.is_tracked, nodes.freshness.is_latest, nodes.freshness.is_content_current:
        assert not is_usable(asked_s, node)
        assert is_usable(time.monotonic(), node)


def test_a_registration_that_fails_during_a_poll_is_a_gap(mount, other, top):
    def look(_reply):
        mount.look("a")
        fail_next_registration(mount, errors.ConnectionFailed("no reply"))
        mount.filesystem._feed.register()

    freshness, asked_s = mount.filesystem._nodes.freshness, time.monotonic()
    after_reply(mount, m.FollowChanges, look)
    mount.poll_feed()
    assert not freshness.is_tracked(asked_s)
    assert freshness.is_tracked(time.monotonic())
    assert reported(mount, other, top) == "a"


def test_a_new_leader_gets_the_whole_watch(cluster, mount, other, top):
    mount.look("a")
    mount.poll_feed()
    feed = mount.filesystem._feed._feed
    cluster.lead("m2")
    assert reported(mount, other, top) == "a"
    assert mount.filesystem._feed._feed != feed


def test_a_new_daemon_watches_the_inherited_nodes(cluster, mount, other, top, monkeypatch):
    mount.look("a")
    handover = HandoverState(copy(mount.handover.records))
    successor = CountedMachine(cluster, monkeypatch, path=top, handover=handover)
    try:
        assert reported(successor, other, top) == "a"
    finally:
        successor.end()


@pytest.mark.parametrize("is_locking", [False, True])
def test_a_new_node_is_registered_without_waiting_for_a_poll(cluster, other, top, monkeypatch, is_locking):
    if is_locking:
        monkeypatch.setattr("dfs.mount.feed.ChangeFeed._run_registrations", lambda _feed: None)
    monkeypatch.setattr("dfs.mount.feed.ChangeFeed._run", lambda _feed: None)
    here = Machine(cluster, path=top)
    try:
        after_reply(here, (m.Stat, m.Locate), lambda _reply: other.touch(f"{top}/a"))
        node = here.look("a")
        if is_locking:
            here.filesystem._feed.catch_up()
        wait_until(lambda: here.filesystem._nodes[node].remote_change_s > 0, 30, "the change is reported")
        wait_until(lambda: invalidation(node) in here.notifications, 30, "the attributes are invalidated")
    finally:
        here.end()

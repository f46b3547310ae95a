"""An open file never shows a version that is known to be stale: at open, after a change, a gap and a restart.

The tests call the request handlers in place of the kernel, so nothing is mounted.
"""

import os
import threading
import time

import pytest

from dfs.mount.fuse import protocol as k
from dfs.net.parts import LOCK_END
from dfs.runtime.clock import Deadline
from dfs.testing.cluster import wait_until
from tests.support.mount.daemon import Server
from tests.support.mount.machine import MANUAL_FEED, Machine

pytestmark = pytest.mark.long


def size_of(machine, node):
    return int.from_bytes(machine.ask(k.GetAttributes(0, 0), node)[24:32], "little")


def pages_dropped(machine, node):
    """Run the periodic work of a mount; return whether it has dropped the pages of a file."""
    machine.filesystem.commit_due()
    return b"".join(k.invalidate_inode(node, with_pages=True)) in machine.notifications


@pytest.fixture
def deaf(cluster):
    """A mount whose change feed reports only what the test makes it report."""
    machine = Machine(cluster, features=MANUAL_FEED)
    machine.filesystem._nodes.track(0.0)
    yield machine
    machine.end()


def report(machine, node, event):
    nodes = machine.filesystem._nodes
    if event == "change":
        nodes.changed_remotely(nodes[node].inode)
    else:
        nodes.track(time.monotonic())


@pytest.mark.parametrize(
    ("flags", "call"), [(os.O_WRONLY | os.O_TRUNC, "layout"), (os.O_WRONLY, "lookup"), (os.O_RDWR, "open_range")]
)
def test_an_open_does_not_start_from_a_status_that_predates_a_commit(cluster, here, monkeypatch, flags, call):
    """The first content is committed, and its file closed, while the reply for the second open is on its way."""
    name = f"rewritten-{call}"
    node, first = here.create(name)
    here.write(first, b"first, and rather long, draft")
    if call != "layout":  # these requests are made only while the file is not open
        here.close(first)
    ask = getattr(here.client, call)

    def late(*arguments, **options):
        monkeypatch.undo()
        reply = ask(*arguments, **options)
        writer = first if call == "layout" else here.open(node)
        here.write(writer, b"!", 40)
        here.close(writer)
        return reply

    monkeypatch.setattr(here.client, call, late)
    handle = here.open(node, flags)
    here.write(handle, b"final")
    expected = b"final" if flags & os.O_TRUNC else b"final, and rather long, draft".ljust(40, b"\0") + b"!"
    assert size_of(here, node) == len(expected)
    here.close(handle)
    with cluster.client() as client:
        assert client.read_file(f"/{name}")[1] == expected


@pytest.mark.guarantee("An open file follows other clients")
@pytest.mark.parametrize("event", ["change", "gap"])
def test_a_direct_read_returns_a_remote_overwrite(deaf, there, event):
    name = f"direct-{event}"
    node = deaf.put(name, b"old data")
    handle = deaf.open(node, os.O_RDONLY | os.O_DIRECT)
    assert deaf.ask(k.Read(handle, 0, 3)) == b"old"
    there.client.write_at(f"/{name}", 0, b"new")
    report(deaf, node, event)
    assert deaf.ask(k.Read(handle, 0, 3)) == b"new"


@pytest.mark.guarantee("An open file follows other clients")
@pytest.mark.parametrize("event", ["change", "gap"])
@pytest.mark.parametrize("is_dirty", [False, True])
def test_the_pages_of_an_open_file_are_dropped_after_a_remote_overwrite(deaf, there, event, is_dirty):
    name = f"paged-{event}-{is_dirty}"
    node = deaf.put(name, b"old data")
    handle = deaf.open(node)
    assert deaf.ask(k.Read(handle, 0, 8)) == b"old data"
    if is_dirty:
        deaf.write(handle, b"D", 4)
    there.client.write_at(f"/{name}", 0, b"new")
    report(deaf, node, event)
    wait_until(lambda: pages_dropped(deaf, node), 30, "the pages are dropped")
    assert deaf.ask(k.Read(handle, 0, 8)) == (b"new Data" if is_dirty else b"new data")


def test_a_gap_keeps_the_pages_of_an_unchanged_file(deaf):
    node = deaf.put("unchanged", b"data")
    deaf.ask(k.Read(deaf.open(node), 0, 4))
    gap_s = time.monotonic()
    report(deaf, node, "gap")
    wait_until(
        lambda: pages_dropped(deaf, node) or deaf.filesystem._nodes[node].pages_confirmed_s > gap_s, 30, "it is checked"
    )
    assert not pages_dropped(deaf, node)


def test_an_open_file_needs_no_master_while_the_feed_is_down(deaf, monkeypatch):
    node = deaf.put("outage", b"old data")
    handle = deaf.open(node, os.O_RDWR | os.O_DIRECT)
    deaf.filesystem._nodes.track(float("inf"))
    with monkeypatch.context() as patch:
        for call in "lookup", "open_range":
            patch.setattr(deaf.client, call, None)
        deaf.write(handle, b"new")
        assert deaf.ask(k.Read(handle, 0, 8)) == b"new data"


def test_a_dirty_file_shows_what_another_client_has_added(deaf, there):
    node = deaf.put("extended", b"12")
    handle = deaf.open(node)
    deaf.write(handle, b"x", 5)
    there.client.write_at("/extended", 2, b"345678")
    report(deaf, node, "change")
    assert size_of(deaf, node) == 8
    assert deaf.ask(k.Read(handle, 0, 100)) == b"12345x78"
    deaf.close(handle)
    assert there.client.read_file("/extended")[1] == b"12345x78"


def test_reads_reach_the_size_that_a_lookup_has_reported(deaf, there):
    node = deaf.put("looked-up", b"12")
    handle = deaf.open(node, os.O_RDONLY)
    assert deaf.ask(k.Read(handle, 0, 100)) == b"12"
    there.client.write_at("/looked-up", 2, b"34")
    assert int.from_bytes(deaf.ask(k.Lookup("looked-up"))[48:56], "little") == 4
    assert deaf.ask(k.Read(handle, 0, 100)) == b"1234"


def test_pages_that_may_have_raced_with_a_direct_write_are_dropped(deaf):
    node = deaf.put("raced", b"old")
    reader, writer = deaf.open(node, os.O_RDONLY), deaf.open(node, os.O_WRONLY)
    deaf.ask(k.Read(reader, 0, 3))
    deaf.filesystem._nodes[node].last_page_read_s = float("inf")  # however slow this machine is
    deaf.write(writer, b"new")
    wait_until(lambda: pages_dropped(deaf, node), 30, "the pages are dropped")


@pytest.mark.guarantee("An open file follows other clients")
@pytest.mark.parametrize("then", ["read", "stat", "truncate"])
def test_a_successor_does_not_act_on_the_version_of_the_open(cluster, there, then):
    name, first = f"restarted-{then}", Server(cluster)
    there.put(name, b"12")
    node = first.node(name)
    handle = int.from_bytes(first.ask(k.Open(os.O_RDWR), node)[:8], "little")
    there.client.write_at(f"/{name}", 2, b"345678")
    second = first.successor()
    try:
        second.write(handle, b"x", 4)
        if then == "stat":
            assert size_of(second, node) == 8
        elif then == "truncate":
            second.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 7, 0, 0, 0, 0, 0), node)
        expected = b"1234x67" if then == "truncate" else b"1234x678"
        assert second.read(handle) == expected
        second.ask(k.Flush(handle))
        assert there.client.read_file(f"/{name}")[1] == expected
    finally:
        second.end()


@pytest.mark.parametrize("record", ["extension", "trim", "whole"])
def test_a_successor_does_not_truncate_a_base_that_has_grown_under_dirty_data(cluster, there, record):
    name, first = f"rebased-{record}", Server(cluster)
    there.put(name, b"12")
    node = first.node(name)
    handle = int.from_bytes(first.ask(k.Open(os.O_RDWR), node)[:8], "little")
    first.write(handle, b"x")
    content = first.filesystem._contents[first.filesystem._nodes[node]]
    if record == "trim":
        first.write(handle, b"yy", 4)
    if record != "whole":
        first.ask(k.SetAttributes(k.SET_SIZE | k.SET_HANDLE, handle, 4, 0, 0, 0, 0, 0), node)
    else:
        content.layers.journal.replace(content.layers.dirty)
    there.client.write_at(f"/{name}", 2, b"345678")
    content.revalidate()
    second = first.successor()
    try:
        second.ask(k.Flush(handle))
        assert there.client.read_file(f"/{name}")[1] == b"x2345678"
    finally:
        second.end()


def test_a_lock_makes_the_names_of_its_last_holder_visible(cluster, there, monkeypatch):
    here, is_late, go_on = Machine(cluster, has_close_to_open=False), threading.Event(), threading.Event()
    feed = here.filesystem._feed
    monkeypatch.setattr("dfs.mount.feed.CATCH_UP_S", 30.0)
    try:
        wait_until(lambda: here.filesystem._nodes.freshness.is_tracked(time.monotonic()), 30, "the feed is up")
        monkeypatch.setattr(feed, "poll", lambda: is_late.set() or go_on.wait(60))
        assert is_late.wait(30)
        wait_until(lambda: feed._sweeper.is_idle, 30, "the invalidations of the start are sent")
        node = here.put("guard", b"")
        handle = here.open(node)
        assert not here.look("done")
        there.put("done", b"")
        here.notifications.clear()
        here.ask(k.SetLock(handle, 1, 0, LOCK_END - 1, k.EXCLUSIVE, 1, is_flock=True, is_waiting=False), node)
        assert b"".join(k.invalidate_entry(k.ROOT, "done")) in here.notifications
        assert here.look("done")
    finally:
        go_on.set()
        here.end()


@pytest.mark.parametrize("first_use", [k.Lookup("absent"), k.OpenDirectory(os.O_RDONLY)], ids=["lookup", "listing"])
def test_no_invalidation_overtakes_the_first_attributes_of_the_root(here, first_use):
    """The kernel would discard them, and refuse every user but root because of its initial mode of 0."""
    feed, root = here.filesystem._feed, here.filesystem._nodes.root
    invalidations = {b"".join(k.invalidate_inode(k.ROOT, with_pages=pages)) for pages in (False, True)}

    def observe():
        valid_s = int.from_bytes(here.ask(k.GetAttributes(0, 0))[:8], "little")
        feed.invalidate([(root.inode, "new", 0), (0, "", root.inode)])
        feed._invalidator.wait(Deadline.after(30))
        return bool(valid_s), invalidations.intersection(here.notifications)

    assert observe() == (False, set())
    here.ask(first_use)
    assert observe() == (True, invalidations)

"""A successful truncation sets the size, whatever the mount has left uncommitted and another client has changed."""

import os
from contextlib import ExitStack, suppress
from itertools import product

import pytest

from dfs import errors
from dfs.mount.fuse import protocol as k
from tests.support.mount.failed_close import lose_replies, refuse_large_writes, truncate
from tests.support.mount.machine import refuse

pytestmark = pytest.mark.full

FLAGS = {"empty": os.O_TRUNC, "rewrite": os.O_TRUNC, "synced rewrite": os.O_TRUNC, "write": 0, "append": os.O_APPEND}
COMMITS = ("none", "refused", "refused and closed", "request lost", "reply lost", "reply lost and closed")
CHANGES = ("none", "records", "append", "long put", "short put", "truncation")
CALLS = (*product(["path", "handle"], [0, 8, 22, 350]), ("open", 0))
CASES = [(*case, *call) for *case, call in product(FLAGS, COMMITS, [0, 275], CHANGES, [False, True], CALLS)]
EMPTYINGS = list(product(FLAGS, COMMITS, [0, 275], ["none", "append", "truncation"], ["path", "handle", "open"]))


@pytest.fixture(autouse=True)
def delete_replicas(cluster):
    """Each replica holds a descriptor and this cluster collects no garbage, so a full run would exhaust them."""
    yield
    for server in cluster.chunk_servers:
        for handle in server.store.handles():
            server.store.delete(handle)


def leave_uncommitted(failed, start, commit, more_size):
    """Change the file, let its commit fail, and write `more_size` bytes. Return an open handle."""
    server, handle = failed.server, failed.open(os.O_WRONLY | FLAGS[start])
    if start == "synced rewrite":
        server.write(handle, b"w" * 5)
        server.ask(k.Fsync(handle))
    if start != "empty":
        server.write(handle, b"x" * 20, 0 if start == "rewrite" else 5)
    with failed.monkeypatch.context() as patch:
        if "lost" in commit:
            lose_replies(patch, is_applied="reply" in commit)
        else:
            patch.setattr(server.committer, "apply", refuse)
        if commit != "none":
            with suppress(errors.DfsError):
                server.ask(k.Fsync(handle))
        if more_size:
            server.write(handle, b"y" * more_size, 25)
        if "closed" not in commit:
            return handle
        with suppress(errors.DfsError):
            server.ask(k.Flush(handle))
        server.ask(k.Release(handle))
        return failed.open(os.O_WRONLY)


def change_elsewhere(failed, change, stack):
    other, path = failed.other, failed.path
    if change == "records":
        appender = stack.enter_context(other.appender(path))
        appender.append(b"A" * 11).result()
        failed.server.ask(k.GetAttributes(0, 0), failed.node)
        appender.append(b"B" * 30).result()
    elif change == "append":
        other.append(b"L" * 30, path)
    elif change == "truncation":
        other.truncate(path, 0)
    elif change != "none":
        other.put(b"L" * (400 if change == "long put" else 3), path, overwrite=True)


@pytest.mark.parametrize(("start", "commit", "more_size", "change", "has_room", "how", "size"), CASES)
def test_a_truncation_sets_the_size_or_is_refused_for_lack_of_room(
    failed, other, monkeypatch, start, commit, more_size, change, has_room, how, size
):
    assert not failed.warning()
    handle = leave_uncommitted(failed, start, commit, more_size)
    with ExitStack() as stack:
        change_elsewhere(failed, change, stack)
        with monkeypatch.context() as patch:
            if not has_room:
                refuse_large_writes(failed.server, patch, errors.QuotaExceeded, size_max=12)
            try:
                truncate(failed, how, handle, size)
            except errors.QuotaExceeded:
                assert not has_room
                patch.undo()
                truncate(failed, how, handle, size)
        if "closed" in commit:
            with suppress(errors.DfsError):  # superseded changes are reported once
                failed.server.ask(k.Fsync(handle))
        failed.server.ask(k.Fsync(handle))
        assert other.stat(failed.path).size == size


@pytest.mark.parametrize(("start", "commit", "more_size", "change", "how"), EMPTYINGS)
def test_the_writes_to_an_emptied_file_precede_the_appends_of_another_client(
    failed, other, start, commit, more_size, change, how
):
    assert not failed.warning()
    handle = leave_uncommitted(failed, start, commit, more_size)
    change_elsewhere(failed, change, None)
    truncate(failed, how, handle, 0)
    writer = failed.open(os.O_WRONLY) if start == "append" else handle
    failed.server.write(writer, b"new", 0)
    other.append(b"AFTER", failed.path)
    failed.server.ask(k.Fsync(writer))
    assert other.read_file(failed.path)[1] == b"newAFTER"


@pytest.mark.parametrize("commit", COMMITS)
@pytest.mark.parametrize("is_handed_over", [False, True])
def test_a_write_behind_a_failed_truncation_precedes_later_appends(failed, other, commit, is_handed_over):
    assert not failed.warning()
    handle = leave_uncommitted(failed, "empty", commit, 0)
    failed.server.write(handle, b"new", 0)
    if is_handed_over:
        failed.server = failed.server.successor()
    other.append(b"AFTER", failed.path)
    failed.server.ask(k.Fsync(handle))
    assert other.read_file(failed.path)[1] == b"newAFTER"

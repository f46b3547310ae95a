"""The rest of a partly committed rewrite yields only to a change that conflicts with it."""

import os
from contextlib import suppress

import pytest

from dfs import errors
from dfs.mount.fuse import protocol as k
from tests.support.mount.daemon import Server
from tests.support.mount.failed_close import fail_the_rest, open_without_room
from tests.support.mount.machine import refuse

pytestmark = pytest.mark.long

CHANGES = {  # of "first", while "rest" waits: the call, the final content, and whether the rest is superseded
    "before": (lambda other, path: other.write_at(path, 4, b"T"), b"firsTrest", False),
    "after": (lambda other, path: other.write_at(path, 9, b"!"), b"firstrest!", False),
    "extended": (lambda other, path: other.truncate(path, 10), b"firstrest\0", False),
    "overlapping": (lambda other, path: other.write_at(path, 8, b"!"), b"first\0\0\0!", True),
    "appended": (lambda other, path: other.append(b"!", path), b"first!", True),
    "record": (lambda other, path: other.append_record(path, b"!"), b"first!", True),
    "shortened": (lambda other, path: other.truncate(path, 2), b"fi", True),
    "emptied": (lambda other, path: other.truncate(path, 0), b"", True),
    "replaced": (lambda other, path: other.put(b"x", path, overwrite=True), b"x", True),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("when", ["unseen", "read", "restarted", "during the retry"])
@pytest.mark.parametrize("has_followed", [False, True])
def test_the_rest_is_merged_unless_it_conflicts(failed, other, monkeypatch, change, when, has_followed):
    def store_late(*arguments):
        monkeypatch.setattr(failed.server.committer._calls, "_store", store)
        call(other, failed.path)
        return store(*arguments)

    (call, expected, is_superseded), store = CHANGES[change], failed.server.committer._calls._store
    fail_the_rest(failed)
    if has_followed:
        other.write_at(failed.path, 0, b"f")
        open_without_room(failed)
    if when == "during the retry":
        monkeypatch.setattr(failed.server.committer._calls, "_store", store_late)
    else:
        call(other, failed.path)
    if when == "read":
        assert failed.server.read(open_without_room(failed)) == expected or is_superseded
    failed.server = failed.server.successor() if when == "restarted" else failed.server
    assert (bool(failed.warning()), other.read_file(failed.path)[1]) == (is_superseded, expected)


def test_a_new_write_needs_no_room_after_a_change_of_other_bytes(failed, other, monkeypatch):
    fail_the_rest(failed)
    other.write_at(failed.path, 0, b"F")
    with monkeypatch.context() as patch:
        patch.setattr(failed.server.committer, "apply", refuse)
        failed.server.write(failed.open(os.O_WRONLY), b"I", 1)
    assert (failed.warning(), other.read_file(failed.path)[1]) == ("", b"FIrstrest")


def test_the_rest_yields_if_the_masters_have_dropped_the_edit(failed, other, monkeypatch):
    fail_the_rest(failed)
    monkeypatch.setattr("dfs.master.state.content.edits.EDITS_SIZE_MAX", 0)
    other.write_at(failed.path, 0, b"F")
    assert (failed.warning(), other.read_file(failed.path)[1]) == (repr(failed.path), b"First")


def test_a_new_write_does_not_put_the_rest_over_records(failed, other):
    fail_the_rest(failed)
    other.append_record(failed.path, b"RECORD")
    with suppress(errors.Conflict):  # it makes the kernel fetch the new size
        open_without_room(failed)
    failed.server.write(failed.open(os.O_WRONLY), b"I", 1)
    assert (failed.warning(), other.read_file(failed.path)[1]) == (repr(failed.path), b"fIrstRECORD")


def test_the_rest_yields_to_a_delayed_truncation(cluster, failed, other):
    fail_the_rest(failed)
    there = Server(cluster)
    handle = int.from_bytes(there.ask(k.Open(os.O_WRONLY | os.O_TRUNC), there.node(failed.path[1:]))[:8], "little")
    there.write(handle, b"later")
    other.write_at(failed.path, 0, b"F")
    there.ask(k.Flush(handle))
    there.end()
    assert (failed.warning(), other.read_file(failed.path)[1]) == (repr(failed.path), b"later")


def test_data_that_covers_every_byte_is_stored_in_an_emptied_file(failed, other):
    fail_the_rest(failed, lambda handle: failed.server.write(handle, b"FIRST"))
    other.truncate(failed.path, 0)
    assert (failed.warning(), other.read_file(failed.path)[1]) == ("", b"FIRSTrest")

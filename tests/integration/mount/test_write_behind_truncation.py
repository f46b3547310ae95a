"""Writes that arrive while a delayed truncation is being committed without data."""

import os
from itertools import product

import pytest

from dfs import errors
from dfs.mount.commit.truncation import by_edits
from dfs.mount.data import resizing
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.calls import CallJournal
from dfs.net import messages as m
from tests.support.mount.failed_close import lose_replies, truncate
from tests.support.mount.machine import mark_guarded

pytestmark = pytest.mark.long

EDITS = ("known", "dropped")
COMMITS = ("running", "request lost", "reply lost")
ENDS = ("fsync", "handover", "failed close", "failed close and handover")
CHANGES = {
    "append": (lambda other, path: other.append(b"AFTER", path), b"newAFTER"),
    "put": (lambda other, path: other.put(b"12345678", path, overwrite=True), b"new45678"),
    "write": (lambda other, path: other.write_at(path, 2, b"34"), b"new4"),
}


@pytest.fixture(autouse=True)
def store_the_draft(failed):
    assert not failed.warning()


def limit_edits(monkeypatch, edits):
    if edits == "dropped":
        monkeypatch.setattr("dfs.master.state.content.delayed_truncation.STEPS_MAX", -1)


def lose_successes(patch):
    send = CallJournal._send

    def lose_success(journal, sender, *arguments, **options):
        def send_without_success(message, deadline):
            reply, was_resent = sender(message, deadline)
            if isinstance(reply, m.StatReply):
                raise errors.DeadlineExceeded("no reply", may_have_happened="yes")
            return reply, was_resent

        return send(journal, send_without_success, *arguments, **options)

    patch.setattr(CallJournal, "_send", lose_success)


def write_behind_truncation(failed, commit, change, handle=None, offset=0):
    """Write during the commit of a truncation, before another client's change. Return the handle."""
    server, committer = failed.server, failed.server.committer
    handle = handle or failed.open(os.O_WRONLY | os.O_TRUNC)
    apply = committer.apply

    def apply_afterwards(*arguments):
        server.write(handle, b"new", offset)
        CHANGES[change][0](failed.other, failed.path)
        return apply(*arguments)

    with failed.monkeypatch.context() as patch:
        patch.setattr(committer, "apply", apply_afterwards)
        if commit == "running":
            server.ask(k.Fsync(handle))
            return handle
        if commit == "request lost":
            lose_replies(patch, is_applied=False)
        else:
            lose_successes(patch)
        with pytest.raises(errors.DeadlineExceeded):
            server.ask(k.Fsync(handle))
    return handle


def fail_close(failed, handle):
    apply = failed.server.committer.apply

    def refuse_writes(path, changes, chunk_size):
        if changes.ranges.written:
            raise errors.NotEnoughServers("refused")
        return apply(path, changes, chunk_size)

    with failed.monkeypatch.context() as patch:
        patch.setattr(failed.server.committer, "apply", refuse_writes)
        with pytest.raises(errors.NotEnoughServers):
            failed.server.ask(k.Flush(handle))
        failed.server.ask(k.Release(handle))


def stored(failed):
    """Return the content of the file, and that of each of its copies in the trash by label."""
    other, copies = failed.other, {}
    for entry in list(other.list_trash()):
        if entry.path.startswith(f"{failed.path}."):
            other.undelete(entry.path)
            copies[entry.path.split(".")[1].split("-")[0]] = other.read_file(entry.path)[1]
    return other.read_file(failed.path)[1], copies


@pytest.mark.full
@pytest.mark.parametrize(
    ("edits", "commit", "change", "end"),
    [
        *product(EDITS, COMMITS, ["append"], ENDS),
        *product(["known"], COMMITS, ["put", "write"], ENDS),
    ],
)
def test_the_write_is_merged_with_what_the_truncation_has_kept(failed, monkeypatch, edits, commit, change, end):
    limit_edits(monkeypatch, edits)
    handle = write_behind_truncation(failed, commit, change)
    if "close" in end:
        fail_close(failed, handle)
    if "handover" in end:
        failed.server = failed.server.successor()
    if "close" not in end:
        failed.server.ask(k.Fsync(handle))
    assert not failed.warning()
    assert stored(failed) == (CHANGES[change][1], {})


@pytest.mark.parametrize(("edits", "commit", "is_handed_over"), list(product(EDITS, COMMITS, [False, True])))
def test_the_write_also_precedes_appends_after_the_truncation(failed, other, edits, commit, is_handed_over):
    limit_edits(failed.monkeypatch, edits)
    handle = write_behind_truncation(failed, commit, "append")
    assert other.read_file(failed.path)[1] == (b"draftAFTER" if commit == "request lost" else b"AFTER")
    if is_handed_over:
        failed.server = failed.server.successor()
    other.append(b"MORE", failed.path)
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (b"newAFTERMORE", {})


def test_the_write_precedes_appends_if_the_truncation_has_removed_only_dirty_data(failed):
    handle = failed.open(os.O_WRONLY | os.O_TRUNC)
    failed.server.ask(k.Fsync(handle))
    failed.server.write(handle, b"dirty", 0)
    (content,) = failed.server.filesystem._contents.values()
    resizing.truncate(content, 0)
    write_behind_truncation(failed, "running", "append", handle)
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (b"newAFTER", {})


@pytest.mark.parametrize("commit", COMMITS[:2])
def test_the_write_precedes_appends_after_a_conversion(failed, cluster, monkeypatch, commit):
    parts = cluster.masters[0].state.parts
    monkeypatch.setattr(parts.edits, "first_revision", 0)  # masters at level 4 record no edits
    with monkeypatch.context() as patch:
        patch.setattr(by_edits, "TruncationByEdits", by_edits.TruncationByExtents)
        handle = write_behind_truncation(failed, commit, "append")
    parts.raise_level(parts.level)  # begins the record, as the conversion does
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (b"newAFTER", {})


@pytest.mark.parametrize(("change", "content", "copy"), [("append", b"newER", b"AFT"), ("put", b"new45678", b"123")])
def test_the_write_saves_what_it_replaces_if_the_edits_are_dropped_meanwhile(failed, change, content, copy):
    handle = write_behind_truncation(failed, "running", change)
    limit_edits(failed.monkeypatch, "dropped")
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (content, {"overwritten": copy})


@pytest.mark.parametrize("edits", EDITS)
def test_appends_stay_in_place_once_another_client_has_written_into_them(failed, other, monkeypatch, edits):
    limit_edits(monkeypatch, edits)
    handle = write_behind_truncation(failed, "running", "append")
    other.write_at(failed.path, 3, b"4")
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (b"new4R", {"overwritten": b"AFT"} if edits == "dropped" else {})


@pytest.mark.parametrize(("edits", "change"), [*product(EDITS, ["append"]), *product(["known"], ["put", "write"])])
def test_an_append_after_a_failed_close_does_not_supersede_the_write(failed, other, monkeypatch, edits, change):
    limit_edits(monkeypatch, edits)
    fail_close(failed, write_behind_truncation(failed, "running", change))
    other.append(b"MORE", failed.path)
    assert not failed.warning()
    assert stored(failed) == (CHANGES[change][1] + b"MORE", {})


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_write_under_a_lock_yields_only_to_a_version_after_the_truncation(failed, other, is_changed):
    fail_close(failed, write_behind_truncation(failed, "running", "append"))
    (content,) = failed.server.filesystem._contents.values()
    mark_guarded(content)
    if is_changed:
        other.put(b"later", failed.path, overwrite=True)
    assert bool(failed.warning()) == is_changed
    assert stored(failed) == ((b"later", {"superseded": b"new"}) if is_changed else (b"newAFTER", {}))


@pytest.mark.parametrize(
    ("edits", "commit", "how", "data"), list(product(EDITS, COMMITS, ["path", "handle", "open"], [b"", b"x"]))
)
def test_a_second_truncation_removes_what_the_first_has_kept(failed, monkeypatch, edits, commit, how, data):
    limit_edits(monkeypatch, edits)
    handle = write_behind_truncation(failed, commit, "append")
    truncate(failed, how, handle, 0)
    if data:
        failed.server.write(handle, data, 0)
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (data, {})


@pytest.mark.parametrize(("edits", "access"), list(product(EDITS, [os.O_WRONLY, os.O_RDWR])))
def test_a_second_rewrite_precedes_later_appends(failed, other, monkeypatch, edits, access):
    limit_edits(monkeypatch, edits)
    write_behind_truncation(failed, "running", "append")
    failed.server.write(handle := failed.open(access | os.O_TRUNC), b"x", 0)
    other.append(b"MORE", failed.path)
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (b"xMORE", {})


@pytest.mark.parametrize(("how", "is_applied"), list(product(["handle", "open"], [False, True])))
def test_a_second_truncation_needs_no_reply_to_the_first(failed, other, monkeypatch, how, is_applied):
    handle = failed.open(os.O_WRONLY | os.O_TRUNC)
    with monkeypatch.context() as patch:
        lose_replies(patch, is_applied=is_applied)
        with pytest.raises(errors.DeadlineExceeded):
            failed.server.ask(k.Fsync(handle))
        truncate(failed, how, handle, 0)
        failed.server.write(handle, b"new", 0)
    other.append(b"AFTER", failed.path)
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (b"newAFTER", {})


@pytest.mark.parametrize("edits", EDITS)
def test_a_second_truncation_starts_from_a_version_that_another_client_has_emptied(failed, other, monkeypatch, edits):
    limit_edits(monkeypatch, edits)
    write_behind_truncation(failed, "request lost", "append")
    other.truncate(failed.path, 0)
    failed.server.write(handle := failed.open(os.O_RDWR | os.O_TRUNC), b"x", 0)
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (b"x", {})


@pytest.mark.parametrize("edits", EDITS)
def test_a_replay_does_not_take_its_own_write_for_an_append(failed, other, monkeypatch, edits):
    limit_edits(monkeypatch, edits)
    handle = write_behind_truncation(failed, "running", "append", offset=5)
    other.truncate(failed.path, 9)
    with monkeypatch.context() as patch:
        lose_successes(patch)
        with pytest.raises(errors.DeadlineExceeded):
            failed.server.ask(k.Fsync(handle))
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (b"AFTERnew\0", {})


def test_a_replay_saves_what_its_remaining_writes_replace(failed, other, monkeypatch):
    limit_edits(monkeypatch, "dropped")
    failed.server.ask(k.Fsync(handle := failed.open(os.O_WRONLY | os.O_TRUNC)))
    offsets = range(100_000, 8_000_000, 100_000)
    for offset in offsets:
        failed.server.write(handle, b"x", offset)
    other.append(b"AFTER", failed.path)
    other.truncate(failed.path, offsets.stop)
    with monkeypatch.context() as patch:
        lose_successes(patch)
        with pytest.raises(errors.DeadlineExceeded):
            failed.server.ask(k.Fsync(handle))
    other.write_at(failed.path, offsets[-1], b"Q")
    failed.server.ask(k.Fsync(handle))
    content, copies = stored(failed)
    assert content.replace(b"\0", b"") == b"AFTER" + b"x" * len(offsets)
    assert copies["overwritten"].lstrip(b"\0") == b"Q"


@pytest.mark.parametrize(("how", "is_handed_over"), list(product(["handle", "open"], [False, True])))
def test_a_second_truncation_outlasts_the_replayed_result_of_the_first(failed, other, monkeypatch, how, is_handed_over):
    handle = failed.open(os.O_WRONLY | os.O_TRUNC)
    other.append(b"AFTER", failed.path)
    with monkeypatch.context() as patch:
        lose_successes(patch)
        with pytest.raises(errors.DeadlineExceeded):
            failed.server.ask(k.Fsync(handle))
        other.truncate(failed.path, 0)
        truncate(failed, how, handle, 0)
    if is_handed_over:
        failed.server = failed.server.successor()
    failed.server.ask(k.Fsync(handle))
    failed.server.write(handle, b"x", 0)
    other.append(b"MORE", failed.path)
    failed.server.ask(k.Fsync(handle))
    assert stored(failed) == (b"xMORE", {})

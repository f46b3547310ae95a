"""A truncation that has returned an error does not take effect with the retry of other changes."""

import os
import threading
from contextlib import contextmanager, nullcontext, suppress
from itertools import count, product
from unittest.mock import Mock

import pytest

from dfs import errors
from dfs.mount.data import writing
from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.mount.failed_close import (
    close_without_reply,
    fail_the_rest,
    open_without_room,
    refuse_large_writes,
    resize,
    truncate,
)
from tests.support.mount.machine import refuse
from tests.support.mount.requests import setattr_

pytestmark = pytest.mark.full


@pytest.mark.parametrize(
    ("how", "size"), [*(("path", size) for size in (0, 2, 5, 7, 9, 20)), ("handle", 2), ("open", 0)]
)
@pytest.mark.parametrize("later", [None, b"later"])
@pytest.mark.parametrize("has_reader", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_refused_truncation_leaves_the_earlier_changes(
    failed, other, monkeypatch, how, size, later, has_reader, is_restarted
):
    fail_the_rest(failed)
    if has_reader:
        failed.open()
    if later:
        other.put(later, failed.path, overwrite=True)
    with monkeypatch.context() as patch:
        patch.setattr(failed.server.committer, "apply", refuse)
        request = setattr_(k.SET_SIZE, size=size) if how == "path" else k.Open(os.O_RDONLY | os.O_TRUNC)
        if how == "handle":
            request = resize(handle := failed.open(os.O_RDWR), size)
        with pytest.raises(errors.QuotaExceeded):
            failed.server.ask(request, failed.node)
        if how == "handle":
            failed.server.ask(k.Release(handle))
    failed.server = failed.server.successor() if is_restarted else failed.server
    assert bool(failed.warning()) == bool(later)
    assert other.read_file(failed.path)[1] == failed.server.read(failed.open()) == (later or b"firstrest")


def lose_request(*_, **__):
    raise errors.DeadlineExceeded("no reply", may_have_happened="yes")


@pytest.mark.parametrize("is_written_again", [False, True])
@pytest.mark.parametrize("size", [0, 2])
@pytest.mark.parametrize("then", [None, "restart", "write"])
def test_an_unanswered_truncation_of_failed_changes_is_completed_or_reported(
    failed, other, monkeypatch, size, then, is_written_again
):
    fail_the_rest(failed)
    if is_written_again:
        failed.server.write(handle := failed.open(os.O_WRONLY), b"more", 9)
    with monkeypatch.context() as patch:
        patch.setattr("dfs.mount.handover.calls.CallJournal._send", lose_request)
        with pytest.raises(errors.DeadlineExceeded):
            failed.server.ask(setattr_(k.SET_SIZE, size=size), failed.node)
        if is_written_again:
            failed.server.ask(k.Release(handle))
        if then == "restart":
            failed.server = failed.server.successor()
            files = failed.server.filesystem._files
            wait_until(
                lambda: files.background_commits.retrying or not files._contents, 60, "the first retry has failed"
            )
    if then == "write":
        other.write_at(failed.path, 0, b"F")
    assert bool(failed.warning()) == (then == "write")
    assert other.read_file(failed.path)[1] == (b"First" if then == "write" else b"first"[:size])


def truncate_in_vain(failed, size, failure=refuse, error=errors.QuotaExceeded):
    with failed.monkeypatch.context() as patch:
        patch.setattr(failed.server.committer, "apply", failure)
        with pytest.raises(error):
            failed.server.ask(setattr_(k.SET_SIZE, size=size), failed.node)


@pytest.mark.parametrize("size", [0, 2, 20])
@pytest.mark.parametrize("flags", [0, os.O_APPEND])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_refused_truncation_does_not_join_a_later_write(failed, other, size, flags, is_restarted):
    failed.server.ask(k.Fsync(handle := failed.open(os.O_RDWR | flags)))
    truncate_in_vain(failed, size)
    assert not failed.server.filesystem.unsent_paths()
    failed.server.write(handle, b"D")
    failed.server = failed.server.successor() if is_restarted else failed.server
    failed.server.ask(k.Flush(handle))
    assert other.read_file(failed.path)[1] == (b"draftD" if flags else b"Draft")


def test_a_refused_extension_is_undone_although_earlier_data_is_stored(failed, other):
    def apply_after_conflict(*arguments):
        other.write_at(failed.path, 2, b"A")
        return apply(*arguments)

    apply = failed.server.committer.apply
    failed.server.ask(k.Fsync(handle := failed.open(os.O_RDWR)))
    failed.server.write(handle, b"D")
    other.quotas.set("/", stored_size=1000)
    try:
        truncate_in_vain(failed, 1_000_000, failure=apply_after_conflict)
    finally:
        other.quotas.clear("/")
    failed.server.ask(k.Flush(handle))
    assert other.read_file(failed.path)[1] == b"DrAft"


@pytest.mark.parametrize("size", [2, 5])
def test_an_uncertain_truncation_does_not_cut_a_later_version(failed, other, size):
    fail_the_rest(failed)
    truncate_in_vain(failed, size, lose_request, errors.DeadlineExceeded)
    other.put(b"the next", failed.path, overwrite=True)
    assert (bool(failed.warning()), other.read_file(failed.path)[1]) == (size < 5, b"the next")


def test_a_truncation_whose_reply_was_lost_is_not_reported(failed, other, monkeypatch):
    def lose_reply(_journal, send, _operation, call, deadline, **_):
        send(call.message, deadline)
        lose_request()

    fail_the_rest(failed, lambda handle: failed.server.write(handle, b"F"))
    with monkeypatch.context() as patch:
        patch.setattr("dfs.mount.handover.calls.CallJournal._send", lose_reply)
        with pytest.raises(errors.DeadlineExceeded):
            failed.server.ask(setattr_(k.SET_SIZE, size=4), failed.node)
    other.write_at(failed.path, 2, b"R")
    assert (failed.warning(), other.read_file(failed.path)[1]) == ("", b"FiRs")


def test_a_denied_truncation_fails_although_the_file_is_replaced(failed, other, monkeypatch):
    def deny(*_):
        other.put(b"later", failed.path, overwrite=True)
        raise errors.AccessDenied("denied")

    fail_the_rest(failed)
    monkeypatch.setattr(failed.server.committer._calls, "truncate", deny)
    with pytest.raises(errors.AccessDenied):
        failed.server.ask(setattr_(k.SET_SIZE, size=2), failed.node)


def test_a_concurrent_write_is_not_undone(failed, other):
    failed.open(os.O_RDWR)
    (content,) = failed.server.filesystem._contents.values()
    truncate_in_vain(failed, 2, failure=lambda *_: writing.write(content, 0, memoryview(b"D")) or refuse())
    assert (failed.warning(), other.read_file(failed.path)[1]) == ("", b"Dr")


def test_a_stored_truncation_succeeds_although_the_data_fails(failed, other, monkeypatch):
    fail_the_rest(failed)
    failed.server.write(handle := failed.open(os.O_RDWR), b"F")
    with monkeypatch.context() as patch:
        patch.setattr(failed.server.committer._calls, "write_ranges", refuse)
        failed.server.ask(setattr_(k.SET_SIZE, size=2), failed.node)
        assert other.read_file(failed.path)[1] == b"fi"
        with pytest.raises(errors.QuotaExceeded):
            failed.server.ask(k.Flush(handle))
    assert (failed.warning(), other.read_file(failed.path)[1]) == ("", b"Fi")


@pytest.mark.parametrize(("later", "size"), [(b"", 2), (b"", 7), (b"later version", 0)])
def test_a_crash_leaves_a_truncation_done_or_undone(failed, other, monkeypatch, later, size):
    request, whole = setattr_(k.SET_SIZE, size=size), later or b"firstrest"
    for step in count(1):
        fail_the_rest(failed)
        if later:
            other.put(later, failed.path, overwrite=True)
        has_died = False
        with monkeypatch.context() as patch, suppress(errors.QuotaExceeded):
            patch.setattr(failed.server.committer, "apply", refuse)
            patch.setattr("dfs.mount.commit.calls.committer.Committer.apply", refuse)  # for the successor
            has_died = failed.server.dies(monkeypatch, step, request, failed.node)
            unique, failed.server = failed.server.unique, failed.server.successor()
            failed.server.ask(request, failed.node, again=unique)
        failed.warning()
        assert other.read_file(failed.path)[1] in (whole, whole[:size]), step
        if not has_died:
            break


@pytest.mark.parametrize("how", ["path", "handle", "open"])
def test_a_truncation_that_cannot_be_delayed_succeeds_only_if_it_empties_the_later_version(
    failed, other, monkeypatch, how
):
    server = failed.server

    def empty():
        if how == "path":
            server.ask(setattr_(k.SET_SIZE, size=0), failed.node)
            return
        handle = failed.open(os.O_WRONLY | (os.O_TRUNC if how == "open" else 0))
        if how == "handle":
            server.ask(resize(handle, 0), failed.node)
        server.ask(k.Flush(handle))

    failed.supersede()
    monkeypatch.setattr(server.client, "layout", lambda *_: None)  # as for a file with an open tail
    with monkeypatch.context() as patch:
        patch.setattr(server.committer, "store_in_trash", Mock(side_effect=errors.NoQuorum("down")))
        with pytest.raises(errors.NoQuorum):
            empty()
    empty()
    assert other.stat(failed.path).size == 0


@pytest.mark.parametrize(
    ("how", "size"), [*product(["path", "handle"], [0, 50, 400]), ("open", 0), ("read-only open", 0)]
)
@pytest.mark.parametrize("change", ["short put", "long put", "append", "write"])
@pytest.mark.parametrize("rewrite", ["dirty", "refused", "closed"])
@pytest.mark.parametrize("has_tail", [False, True])
def test_a_truncation_also_applies_to_a_version_that_a_rewrite_hides(
    failed, other, monkeypatch, how, size, change, rewrite, has_tail
):
    server = failed.server
    assert not failed.warning()
    server.write(writer := failed.open(os.O_WRONLY | os.O_TRUNC), b"x" * 300)
    if rewrite != "dirty":
        with monkeypatch.context() as patch:
            patch.setattr(server.committer, "apply", refuse)
            with pytest.raises(errors.QuotaExceeded):
                server.ask(k.Flush(writer))
            if rewrite == "closed":
                server.ask(k.Release(writer))
    handle = open_without_room(failed)
    if change == "append":
        other.append(b"later", failed.path)
    elif change == "write":
        other.write_at(failed.path, 100, b"later")
    else:
        other.put(b"later" * (4 if change == "short put" else 20), failed.path, overwrite=True)
    if has_tail:
        monkeypatch.setattr(server.client, "layout", lambda *_: None)
    truncate(failed, how, handle, size)
    server.ask(k.Flush(handle))
    assert other.stat(failed.path).size == size


@pytest.mark.parametrize("obstacle", ["quota", "refused truncation"])
def test_a_rewrite_that_hides_a_version_is_shortened_only_with_it(failed, other, monkeypatch, obstacle):
    server = failed.server
    assert not failed.warning()
    server.write(handle := failed.open(os.O_WRONLY | os.O_TRUNC), b"x" * 300)
    other.quotas.set("/", stored_size=100 * other.stat(failed.path).replication)
    try:
        with pytest.raises(errors.QuotaExceeded):
            server.ask(k.Flush(handle))
        other.append(b"later", failed.path)
        if obstacle == "quota":
            server.ask(resize(handle, 50), failed.node)
    finally:
        other.quotas.clear("/")
    if obstacle != "quota":
        monkeypatch.setattr(server.committer._calls, "truncate", refuse)
        with pytest.raises(errors.QuotaExceeded):
            server.ask(resize(handle, 50), failed.node)
    server.ask(k.Flush(handle))
    assert other.read_file(failed.path)[1] == (b"x" * 50 if obstacle == "quota" else b"x" * 300 + b"later")


@pytest.mark.parametrize("size", [0, 50, 300, 400])
@pytest.mark.parametrize("how", ["path", "handle"])
@pytest.mark.parametrize("was_flushed", [False, True])
@pytest.mark.parametrize("error", [errors.QuotaExceeded, errors.DiskFull, errors.NotEnoughServers])
def test_a_rewrite_that_hides_a_version_and_cannot_be_stored_can_only_be_shortened(
    failed, other, monkeypatch, error, was_flushed, how, size
):
    server, fits = failed.server, size < 300
    assert not failed.warning()
    server.write(handle := failed.open(os.O_WRONLY | os.O_TRUNC), b"x" * 300)
    with monkeypatch.context() as patch:
        refuse_large_writes(server, patch, error)
        if was_flushed:
            with pytest.raises(error):
                server.ask(k.Flush(handle))
        other.append(b"later", failed.path)
        with nullcontext() if fits else pytest.raises(error):
            truncate(failed, how, handle, size)
    server.ask(k.Fsync(handle))
    assert other.read_file(failed.path)[1] == (b"x" * size if fits else b"x" * 300 + b"later")


@contextmanager
def replayed_in_part(failed, patch):
    handle = close_without_reply(failed, is_released=False)
    failed.server.write(handle, b"x" * 291, 9)
    failed.other.put(b"L" * 400, failed.path, overwrite=True)
    refuse_large_writes(failed.server, patch, errors.QuotaExceeded)
    yield handle


@contextmanager
def replayed_before_a_growing_tail(failed, _patch):
    handle = close_without_reply(failed, is_released=False)
    with failed.other.appender(failed.path) as appender:
        appender.append(b"A" * 11).result()
        failed.open(os.O_WRONLY)  # the mount sees this size, and the next record changes nothing else
        appender.append(b"B" * 30).result()
        yield handle


@contextmanager
def answered_after_the_lookup(failed, patch):
    server, is_applied, is_seen = failed.server, threading.Event(), threading.Event()
    server.write(handle := failed.open(os.O_WRONLY), b"x" * 20)
    (content,) = server.filesystem._contents.values()
    apply, update, commit = server.committer.apply, content.update, threading.Thread(target=content.commit)

    def apply_and_wait(*arguments):
        result = apply(*arguments)
        is_applied.set()
        assert is_seen.wait(WAIT_S)
        return result

    def update_and_finish(*arguments):
        result = update(*arguments)
        is_seen.set()
        commit.join()
        return result

    patch.setattr(server.committer, "apply", apply_and_wait)
    commit.start()
    assert is_applied.wait(WAIT_S)
    failed.other.append(b"L" * 30, failed.path)
    patch.setattr(content, "update", update_and_finish)
    patch.setattr(server.client, "layout", lambda *_: None)
    yield handle


@pytest.mark.parametrize(("how", "size"), [*product(["path", "handle"], [0, 5, 20, 30]), ("open", 0)])
@pytest.mark.parametrize("commit", [replayed_in_part, replayed_before_a_growing_tail, answered_after_the_lookup])
def test_a_truncation_applies_to_a_version_that_is_later_than_the_result_of_a_commit(
    failed, other, monkeypatch, commit, how, size
):
    assert not failed.warning()
    with monkeypatch.context() as patch, commit(failed, patch) as handle:
        truncate(failed, how, handle, size)
        failed.server.ask(k.Fsync(handle))
        assert other.stat(failed.path).size == size


@pytest.mark.parametrize(("how", "size"), [*product(["path", "handle"], [0, 5]), ("open", 0)])
def test_a_truncation_applies_to_a_hidden_tail_that_was_empty_at_first(failed, other, monkeypatch, how, size):
    assert not failed.warning()
    failed.server.write(handle := failed.open(os.O_WRONLY | os.O_TRUNC), b"x" * 300)
    refuse_large_writes(failed.server, monkeypatch, errors.QuotaExceeded)
    other.truncate(failed.path, 0)
    other._ask(m.OpenTail(failed.path), m.OpenTailReply)
    failed.open(os.O_WRONLY)
    with other.appender(failed.path) as appender:
        appender.append(b"A" * 30).result()
        truncate(failed, how, handle, size)
        failed.server.ask(k.Fsync(handle))
        assert other.stat(failed.path).size == size

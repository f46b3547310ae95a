"""A truncation that has returned an error does not take effect with the retry of other changes."""

import os

import pytest

from dfs import errors
from dfs.mount.fuse import protocol as k
from tests.support.mount.failed_close import fail_the_rest, resize
from tests.support.mount.machine import refuse
from tests.support.mount.requests import setattr_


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
        patch.setattr(failed.server.client.committer, "apply", refuse)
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


@pytest.mark.parametrize("size", [0, 2])
def test_an_unanswered_truncation_is_not_sent_again_after_the_last_close(failed, other, monkeypatch, size):
    def lose_request(*_, **__):
        raise errors.DeadlineExceeded("no reply", may_have_happened="yes")

    fail_the_rest(failed)
    with monkeypatch.context() as patch:
        patch.setattr("dfs.mount.handover.calls.CallJournal._send", lose_request)
        with pytest.raises(errors.DeadlineExceeded):
            failed.server.ask(setattr_(k.SET_SIZE, size=size), failed.node)
    assert failed.warning() == repr(failed.path)
    assert other.read_file(failed.path)[1] == failed.server.read(failed.open()) == b"first"

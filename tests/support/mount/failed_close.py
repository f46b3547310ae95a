"""A file whose commit has failed, on a mount without a kernel."""

import os
from itertools import count

import pytest

from dfs import errors
from dfs.mount.device import ABANDONED, STORED
from dfs.mount.fuse import protocol as k
from dfs.mount.remote.fencing import Scope, Sessions
from tests.support.mount.daemon import begin
from tests.support.mount.machine import refuse
from tests.support.mount.requests import setattr_

_names = (f"failed-{number}" for number in count())


class FailedClose:
    """A mount with one file whose `close` has failed. The cause is gone."""

    def __init__(self, cluster, other, monkeypatch, offsets=(0,), has_reader=False):
        monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", 3600)
        self.server, self.other, self.monkeypatch, self.path = begin(cluster), other, monkeypatch, f"/{next(_names)}"
        self.node, handle = self.server.create(self.path[1:])
        if has_reader:
            self.open()
        for offset in offsets:
            self.server.write(handle, b"draft", offset)
        with monkeypatch.context() as patch:
            patch.setattr(self.server.committer, "apply", refuse)
            with pytest.raises(errors.QuotaExceeded):
                self.server.ask(k.Flush(handle))
            self.server.ask(k.Release(handle))

    def open(self, flags=os.O_RDONLY):
        return int.from_bytes(self.server.ask(k.Open(flags), self.node)[:8], "little")

    def warning(self):
        self.server.ask(k.GetXattr(STORED, 128))
        return self.server.ask(k.GetXattr(ABANDONED, 128)).decode()

    def supersede(self):
        self.other.append(b"later", self.path)

    def supersede_without_room(self):
        self.monkeypatch.setattr(self.server.committer, "store_in_trash", refuse)
        self.supersede()

    def lose_lock(self):
        lost = Scope(self.other.stat(self.path).inode, Sessions())
        self.server.filesystem._files.locked_files.discard_dirty(
            [lost], Scope.overlaps, errors.Fenced("the lock is lost")
        )

    def lose_version(self):
        with self.monkeypatch.context() as patch:
            patch.setattr("dfs.mount.commit.calls.revision_checks.is_lost", lambda *_: True)
            (content,) = self.server.filesystem._contents.values()
            content.check_lost()


def fail_the_rest(failed, between=lambda _: None, *, is_hole=False):
    """Rewrite the file, and close it after the second of its commits has failed."""
    server, handle = failed.server, failed.open(os.O_WRONLY | os.O_TRUNC)
    server.write(handle, b"first", 0)
    server.ask(k.Fsync(handle))
    between(handle)
    server.ask(k.Allocate(handle, 5, 20, 0)) if is_hole else server.write(handle, b"rest", 5)
    with failed.monkeypatch.context() as patch:
        patch.setattr(server.committer, "apply", refuse)
        with pytest.raises(errors.QuotaExceeded):
            server.ask(k.Flush(handle))
        server.ask(k.Release(handle))


def lose_replies(patch, *, is_applied):
    def lose_reply(_journal, send, _operation, call, deadline, **_):
        if is_applied:
            send(call.message, deadline)
        raise errors.DeadlineExceeded("no reply", may_have_happened="yes")

    patch.setattr("dfs.mount.handover.calls.CallJournal._send", lose_reply)


def close_without_reply(failed, *, is_applied=True, is_released=True):
    """Return a handle that is open after the `close`."""
    server = failed.server
    server.write(handle := failed.open(os.O_WRONLY | os.O_TRUNC), b"first", 0)
    server.ask(k.Fsync(handle))
    server.write(handle, b"rest", 5)
    with failed.monkeypatch.context() as patch:
        lose_replies(patch, is_applied=is_applied)
        with pytest.raises(errors.DeadlineExceeded):
            server.ask(k.Flush(handle))
        if not is_released:
            return handle
        server.ask(k.Release(handle))
        return failed.open(os.O_RDWR)


def open_without_room(failed):
    with failed.monkeypatch.context() as patch:
        patch.setattr(failed.server.committer, "apply", refuse)
        return failed.open(os.O_RDWR)


def resize(handle, size):
    return setattr_(k.SET_SIZE | k.SET_HANDLE, handle=handle, size=size)


def refuse_large_writes(server, patch, error, size_max=100):
    store = server.committer._calls._store

    def store_little(target, parts, base):
        parts = list(parts)
        if sum(part.length for part in parts if not part.is_zero) > size_max:
            raise error("refused")
        return store(target, parts, base)

    patch.setattr(server.committer._calls, "_store", store_little)


def truncate(failed, how, handle, size):
    if how in ("path", "handle"):
        failed.server.ask(setattr_(k.SET_SIZE, size=size) if how == "path" else resize(handle, size), failed.node)
    else:
        failed.open(os.O_TRUNC | (os.O_WRONLY if how == "open" else os.O_RDONLY))

"""Lock requests that race with closes, outages and thread exhaustion."""

import threading
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from dfs.client.calls.locks import LockHolder
from dfs.errors import ConnectionFailed
from dfs.mount.cache.nodes import Nodes
from dfs.mount.fuse import protocol as k
from dfs.mount.handlers.locks import LockRequests
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.delegations import DelegatingHolder
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, FileLock, FileStatus, Kind

HEADER = k.Header(0, 0, 2, k.ROOT, 0, 0, 0)
OWNER = 7


@pytest.mark.parametrize("is_flock", [False, True])
def test_a_lock_is_released_if_its_process_dies_during_the_request(is_flock: bool) -> None:
    asked, answers, told = threading.Event(), threading.Event(), list[str]()

    def take(_lock: FileLock, **_named: bool) -> m.LockReply:
        asked.set()
        assert answers.wait(60)
        told.append("locked")
        return m.LockReply()

    holder: Any = SimpleNamespace(
        is_lost=None, take=take, give_up=lambda _lock: told.append("unlocked"), may_have=lambda *_, **_named: True
    )
    nodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    requests = LockRequests(
        holder, nodes, lambda _: None, dict.fromkeys((k.Flush, k.Release), lambda _header, _body: ()), read_start=None
    )
    body = k.SetLock(1, OWNER, 0, LOCK_END - 1, k.EXCLUSIVE, 5, is_flock, False)
    thread = threading.Thread(target=requests.handlers[k.SetLock], args=(HEADER, body))
    thread.start()
    assert asked.wait(60)
    close = k.Release if is_flock else k.Flush
    requests.handlers[close](HEADER, close(1, OWNER))
    answers.set()
    thread.join()
    assert told == ["unlocked", "locked", "unlocked"]


def test_an_unlock_during_an_outage_is_sent_later(monkeypatch: pytest.MonkeyPatch) -> None:
    nobody: Any = None
    holder, told = LockHolder(nobody, nobody, 1), list[object]()
    nodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    client: Any = SimpleNamespace(lock_holder=holder, delegations=SimpleNamespace())
    delegating = DelegatingHolder(client, HandoverState(), nobody)
    requests = LockRequests(
        delegating, nodes, lambda _: None, dict.fromkeys((k.Flush, k.Release), lambda *_: ()), read_start=None
    )
    monkeypatch.setattr(holder, "_start_renewer", lambda: None)
    monkeypatch.setattr(holder, "_change", lambda *_: m.LockReply())
    requests.handlers[k.SetLock](HEADER, k.SetLock(1, OWNER, 0, 9, k.EXCLUSIVE, 5, False, False))

    def fail(*_: object) -> None:
        raise ConnectionFailed("no answer")

    with monkeypatch.context() as patch:
        patch.setattr(holder, "_change", fail)
        assert requests.handlers[k.SetLock](HEADER, k.SetLock(1, OWNER, 0, 9, k.UNLOCKED, 5, False, False)) == ()
    monkeypatch.setattr(holder, "_change", lambda build, _reply: told.append(build(nobody)))
    holder._send_owed()
    assert [type(one) for one in told] == [m.UnlockFile]


def test_a_blocked_lock_works_after_a_failed_thread_start(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    somebody, answered = m.LockReply(FileLock(1, 8, False, True, 0, 9)), threading.Event()
    replies = [somebody, somebody]
    holder: Any = SimpleNamespace(
        id=b"",
        is_lost=None,
        take=lambda _lock, **_named: replies.pop() if replies else m.LockReply(),
        blocker=lambda _lock, **_named: m.LockReply(),
        following=lambda _on_turn: nullcontext(),
    )
    nodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    handlers = dict.fromkeys((k.Flush, k.Release), lambda *_: ())
    lock = LockRequests(holder, nodes, lambda _: answered.set(), handlers, read_start=None).handlers[k.SetLock]
    body = k.SetLock(1, OWNER, 0, 9, k.EXCLUSIVE, 5, False, True)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError):
            lock(HEADER, body)
    assert lock(HEADER._replace(unique=4), body) is None
    assert answered.wait(60)

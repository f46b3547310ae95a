"""Tests of the order in which a client sends lock and unlock requests."""

import threading
from collections.abc import Callable
from typing import Any

import pytest

from dfs.client.calls.locks import LockHolder
from dfs.net import messages as m
from dfs.net.parts import LOCK_END, CallId, FileLock


def test_deferred_unlock_does_not_release_new_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    asked, answers, told = threading.Event(), threading.Event(), list[str]()
    nobody: Any = None
    holder, lock = LockHolder(nobody, nobody, 1), FileLock(2, 7, False, True, 0, LOCK_END)

    def change(build: Callable[[CallId], m.Mutation], _reply: type[m.Message]) -> m.Message:
        message = build(CallId(nobody, 1, 1))
        if isinstance(message, m.UnlockFile):
            asked.set()
            answers.wait(0.3)  # the other call would overtake this one
        told.append(type(message).__name__)
        return m.LockReply()

    monkeypatch.setattr(holder, "_change", change)
    monkeypatch.setattr(holder, "_start_renewer", lambda: None)
    holder.owe(lock)
    paying = threading.Thread(target=holder._send_owed)
    paying.start()
    assert asked.wait(60)
    holder.take(lock)
    answers.set()
    paying.join()
    assert told == ["UnlockFile", "LockFile"]


def test_deferred_unlocks_are_sent_before_new_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    nobody: Any = None
    holder, told = LockHolder(nobody, nobody, 1), list[tuple[str, int]]()

    def change(build: Callable[[CallId], m.Mutation], _reply: type[m.Message]) -> m.Message:
        message: Any = build(CallId(nobody, 1, 1))
        told.append((type(message).__name__, message.lock.start))
        return m.LockReply()

    monkeypatch.setattr(holder, "_change", change)
    monkeypatch.setattr(holder, "_start_renewer", lambda: None)
    holder.owe(FileLock(2, 7, False, True, 0, 10))
    holder.take(FileLock(2, 7, False, True, 20, 30))
    assert told == [("UnlockFile", 0), ("LockFile", 20)]
    assert not holder._owed

"""The kernel keeps no name for long that others may change unheard."""

from __future__ import annotations

import threading
from types import SimpleNamespace
from typing import Any

import pytest

from dfs.errors import ConnectionFailed, ProtocolError
from dfs.mount import feed, protocol
from dfs.mount.invalidation import Invalidator
from dfs.mount.nodes import Nodes
from dfs.mount.path_adapter import PathAdapter
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind
from dfs.testing.cluster import wait_until

NOTICE = b"".join(protocol.invalidate_entry(protocol.ROOT, "name"))


class Masters:
    """Tell of no change, until they raise an error."""

    def __init__(self, *answers: m.FollowChangesReply | Exception) -> None:
        self.answers = list(answers)

    def changes_since(self, *_: object) -> m.FollowChangesReply:
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer


@pytest.mark.parametrize(
    "error", [ProtocolError("an earlier release"), ConnectionFailed("no answer"), ValueError("a bug")]
)
@pytest.mark.parametrize("is_heard", [False, True])
def test_the_kernel_asks_for_all_when_nobody_tells_of_changes(
    monkeypatch: pytest.MonkeyPatch, error: Exception, is_heard: bool
) -> None:
    nodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    nodes.refer(nodes.root, "name", FileStatus("name", Kind.FILE, 0, 0, 0, 2, 0, 0, 0))
    notices = list[bytes]()
    client: Any = Masters(*([m.FollowChangesReply(7, 1, (), False)] if is_heard else []), error)
    following = feed.ChangeFeed(client, nodes, lambda parts: notices.append(b"".join(parts)))
    monkeypatch.setattr(following._has_ended, "wait", lambda _pause_s: following.close())
    following._run()
    wait_until(lambda: NOTICE in notices, 30, "the kernel hears of the name")
    assert not nodes.is_tracked(1e12)


@pytest.mark.parametrize("path", ["/all", "/all/projects"])
def test_a_move_of_the_mounted_directory_is_a_gap_before_feature_level_3(path: str) -> None:
    nodes = Nodes(FileStatus("/all/projects", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    assert translated(nodes, path, "/else").is_gap
    assert translated(nodes, "/else") == m.FollowChangesReply(7, 1, ("/else",), False)


def translated(nodes: Nodes, *paths: str) -> m.FollowChangesReply:
    unused: Any = SimpleNamespace(call=None)
    adapter = PathAdapter(unused, unused, None, 1.0, unused)
    adapter.attach(nodes, lambda: None, has_inodes=False)
    return adapter.with_inodes(m.FollowChangesReply(7, 1, paths, False))


def test_a_slow_call_in_one_directory_delays_no_notice_of_another() -> None:
    nodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    parents = [
        nodes.refer(nodes.root, name, FileStatus(name, Kind.DIRECTORY, 0, 0, 0, ord(name), 0, 0, 0)) for name in "ab"
    ]
    slow, quick = (b"".join(protocol.invalidate_entry(parent.id, "name")) for parent in parents)
    for parent in parents:
        nodes.refer(parent, "name", FileStatus("name", Kind.FILE, 0, 0, 0, 3, 0, 0, 0))
    notices, is_answered = list[bytes](), threading.Event()

    def notify(parts: list[bytes]) -> None:
        notice = b"".join(parts)
        assert notice != slow or is_answered.wait(30), "the kernel takes it when the slow call is answered"
        notices.append(notice)

    client: Any = Masters(m.FollowChangesReply(7, 1, (), False, ((ord("a"), "name", 0), (ord("b"), "name", 0))))
    following = feed.ChangeFeed(client, nodes, notify)
    hearing = threading.Thread(target=following.poll)
    hearing.start()
    try:
        wait_until(lambda: quick in notices, 10, "the other directory is told of")
        assert slow not in notices
    finally:
        is_answered.set()
        hearing.join()
    following.close()
    wait_until(lambda: slow in notices, 30, "the kernel hears of all")


def test_a_change_is_heard_where_it_is_though_a_directory_above_has_the_same_name() -> None:
    nodes = Nodes(FileStatus("/", Kind.DIRECTORY, 0, 0, 0, 1, 0, 0, 0))
    node = nodes.root
    for inode, name in enumerate("aba", 2):
        parent, node = node, nodes.refer(node, name, FileStatus(name, Kind.DIRECTORY, 0, 0, 0, inode, 0, 0, 0))
    assert translated(nodes, "/a/b/a").inodes == ((parent.inode, "a", node.inode),)


def test_the_kernel_hears_of_changes_though_the_machine_gives_no_more_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    told = list[bytes]()
    notices = Invalidator(lambda parts: told.append(b"".join(parts)))
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        notices.send(protocol.ROOT, protocol.invalidate_entry(protocol.ROOT, "name"))
        assert told == [NOTICE]
    notices.send(protocol.ROOT, protocol.invalidate_entry(protocol.ROOT, "name"))
    wait_until(lambda: told == [NOTICE, NOTICE], 30, "a thread does it again")
    notices.close()

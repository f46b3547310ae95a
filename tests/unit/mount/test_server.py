"""Every request gets a reply, whatever its handler does; that of a killed process gets it immediately.

A socket that preserves message boundaries stands in for /dev/fuse.
"""

import contextlib
import errno
import os
import socket
import struct
import subprocess
import threading
import time
from collections import defaultdict, deque
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from dfs.errors import NotEnoughServers, NotFound, QuotaExceeded
from dfs.mount.device import ABORT
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.threads import THREADS_MAX
from dfs.mount.interrupts import is_exiting
from dfs.mount.remote.outages import OutageWaits
from dfs.mount.server import PAUSED_THREADS_MAX, Server
from dfs.testing.cluster import wait_until

LOOKUP, OPEN, FORGET, UNLINK, RELEASE, GET_XATTR, FLUSH, INTERRUPT, UNKNOWN = 1, 14, 2, 10, 18, 22, 25, 36, 4000


def request(kind: int, unique: int, body: bytes = b"", *, thread: int = 0, user: int = 0) -> bytes:
    return struct.pack("<IIQQIIIHH", k.HEADER_SIZE + len(body), kind, unique, 1, user, 0, thread, 0, 0) + body


class Kernel:
    """Sends requests to a server whose handlers the test supplies."""

    def __init__(self) -> None:
        self.ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.ours.settimeout(30)
        self.theirs = theirs
        self.forgotten: list[k.Forget] = []
        self.undone: list[k.Body] = []
        self.go_on = threading.Event()
        self.handlers: dict[type[k.Body], Any] = {
            k.Lookup: self.look_up,
            k.Open: self.wait,
        }
        self.filesystem: Any = SimpleNamespace(
            handlers=self.handlers,
            forget=self.forgotten.append,
            recording=lambda _header, _body: contextlib.nullcontext(0),
            undo=lambda _header, body, _answer: self.undone.append(body),
            interrupt=lambda _unique: None,
            commit_due=lambda: None,
            close=lambda: None,
            waits=OutageWaits(30),
        )
        self.deferred: list[int] = []
        self.server = Server(theirs.fileno(), self.filesystem, defer_abort=self.deferred.append)
        self.server.start()
        self.thread = threading.Thread(target=self.server.run)
        self.thread.start()

    def look_up(self, _header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        match body[0]:
            case "missing":
                raise NotFound("there is none")
            case "bug":
                raise ValueError("a bug")
            case name:
                return (name.encode(), b"!")

    def wait(self, _header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        self.go_on.wait(30)
        return (b"opened",)

    def send(self, data: bytes) -> None:
        self.ours.send(data)

    def answer(self) -> tuple[int, int, bytes]:
        """Return (request, error number, body)."""
        data = self.ours.recv(4096)
        size, number, unique = struct.unpack_from("<IiQ", data)
        assert size == len(data)
        return unique, -number, data[16:]

    def close(self) -> None:
        """Unmount, which ends the server's threads."""
        self.go_on.set()
        self.ours.close()
        self.thread.join()
        for thread in threading.enumerate():
            if thread.name == "dfs-mount":
                thread.join()
        self.theirs.close()


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Iterator[Kernel]:
    """Emulate the device: it fails after an unmount, whereas a closed socket returns no bytes."""
    read = os.readv

    def readv(fd: int, buffers: Any) -> int:
        size = 0
        with contextlib.suppress(ConnectionResetError):
            size = read(fd, buffers)
        if not size:
            raise OSError(errno.ENODEV, "the end")
        return size

    monkeypatch.setattr("dfs.mount.server.os.readv", readv)
    playing = Kernel()
    yield playing
    playing.close()


def test_every_request_is_answered_whatever_its_handler_does(kernel: Kernel) -> None:
    kernel.send(request(LOOKUP, 1, b"name\0"))
    assert kernel.answer() == (1, 0, b"name!")
    kernel.send(request(LOOKUP, 2, b"missing\0"))
    assert kernel.answer() == (2, errno.ENOENT, b"")
    kernel.send(request(LOOKUP, 3, b"bug\0"))
    assert kernel.answer() == (3, errno.EIO, b"")
    kernel.send(request(UNKNOWN, 4))
    assert kernel.answer() == (4, errno.ENOSYS, b"")
    kernel.send(request(LOOKUP, 6, b"no end"))
    assert kernel.answer() == (6, errno.EIO, b"")


def test_the_reason_for_a_full_cluster_is_logged(kernel: Kernel, caplog: pytest.LogCaptureFixture) -> None:
    def refuse(_header: k.Header, _body: k.Body) -> None:
        raise NotEnoughServers("The trash holds 1 B", servers_full="yes")

    kernel.handlers[k.Lookup] = refuse
    kernel.send(request(LOOKUP, 1, b"name\0"))
    assert kernel.answer() == (1, errno.ENOSPC, b"")
    (warning,) = [record for record in caplog.records if record.levelname == "WARNING"]
    assert "The trash holds 1 B" in warning.__dict__["dfs_fields"]["reason"]


def test_refusals_by_a_quota_pause_in_a_bounded_number_of_threads(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_header: k.Header, _body: k.Body) -> None:
        raise QuotaExceeded("the quota is full")

    paused: list[float] = []
    clock = SimpleNamespace(
        monotonic=time.monotonic, sleep=lambda pause_s: (paused.append(pause_s), kernel.go_on.wait(60))
    )
    monkeypatch.setattr("dfs.mount.server.time", clock)
    kernel.handlers[k.Unlink] = refuse
    for unique in range(1, PAUSED_THREADS_MAX + 1):
        kernel.send(request(UNLINK, unique, b"name\0"))
    wait_until(lambda: len(paused) == PAUSED_THREADS_MAX, 30, "all refusals pause")
    kernel.send(request(UNLINK, 100, b"name\0"))
    assert kernel.answer() == (100, errno.EDQUOT, b"")
    kernel.go_on.set()
    assert {kernel.answer()[1] for _ in paused} == {errno.EDQUOT}


def test_requests_without_a_reply_get_none(kernel: Kernel) -> None:
    kernel.send(request(FORGET, 1, (2).to_bytes(8, "little")))
    kernel.send(request(LOOKUP, 2, b"next\0"))
    assert kernel.answer() == (2, 0, b"next!")
    assert kernel.forgotten == [k.Forget(((1, 2),))]


def test_one_thread_serves_a_sequential_program(kernel: Kernel) -> None:
    threads = set()

    def look_up(header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        threads.add(threading.get_ident())
        os.sched_yield()
        return kernel.look_up(header, body)

    kernel.handlers[k.Lookup] = look_up
    for unique in range(1, 100):
        kernel.send(request(LOOKUP, unique, b"name\0" if unique % 2 else b"missing\0"))
        assert kernel.answer()[0] == unique
    assert len(threads) == 1


@pytest.mark.parametrize("opcode", [OPEN, RELEASE])
@pytest.mark.parametrize("is_spinning", [False, True])
def test_another_thread_reads_while_a_handler_is_busy(kernel: Kernel, opcode: int, is_spinning: bool) -> None:
    def block(*_: object) -> tuple[bytes, ...]:
        while not kernel.go_on.is_set():
            if not is_spinning:
                kernel.go_on.wait()
        return ()

    kernel.handlers[k.Open] = kernel.handlers[k.Release] = block
    for unique in (1, 3):
        kernel.send(request(opcode, unique, bytes(24)))
        kernel.send(request(LOOKUP, unique + 1, b"name\0"))
        assert kernel.answer() == (unique + 1, 0, b"name!")


def test_another_thread_reads_while_an_undo_blocks(kernel: Kernel) -> None:
    is_undoing = threading.Event()
    kernel.handlers[k.Open] = lambda _header, _body: (bytes(16 << 20),)  # more than the socket accepts
    kernel.filesystem.undo = lambda *_: is_undoing.set() or kernel.go_on.wait()
    kernel.send(request(OPEN, 1, bytes(8)))
    assert kernel.answer() == (1, errno.EIO, b"")
    assert is_undoing.wait(30)
    kernel.send(request(LOOKUP, 2, b"name\0"))
    assert kernel.answer() == (2, 0, b"name!")


def test_another_thread_reads_even_if_the_device_cannot_be_polled(kernel: Kernel) -> None:
    kernel.server._threads._standby._device = -1
    kernel.send(request(OPEN, 1, bytes(8)))
    kernel.send(request(LOOKUP, 2, b"name\0"))
    assert kernel.answer() == (2, 0, b"name!")


def test_one_thread_always_reads_however_many_requests_block(kernel: Kernel) -> None:
    count = THREADS_MAX + 5
    for unique in range(1, count + 1):
        kernel.send(request(OPEN, unique, bytes(8)))
    kernel.send(request(FORGET, 998, (1).to_bytes(8, "little")))
    with subprocess.Popen(["sleep", "60"]) as program:
        kernel.send(request(OPEN, 999, bytes(8), thread=program.pid))
        program.kill()
    kernel.send(request(INTERRUPT, 1000, (999).to_bytes(8, "little")))
    assert kernel.answer() == (999, errno.EINTR, b"")
    assert kernel.forgotten == [k.Forget(((1, 1),))]
    kernel.go_on.set()
    assert sorted(kernel.answer()[0] for _ in range(count)) == list(range(1, count + 1))


def test_the_blocked_requests_of_one_user_do_not_delay_another(kernel: Kernel) -> None:
    count = THREADS_MAX + 5
    for unique in range(1, count + 1):
        kernel.send(request(OPEN, unique, bytes(8), user=1001))
    kernel.send(request(LOOKUP, 999, b"name\0", user=1002))
    assert kernel.answer() == (999, 0, b"name!")
    kernel.go_on.set()
    assert sorted(kernel.answer()[0] for _ in range(count)) == list(range(1, count + 1))


def test_the_requests_of_many_users_take_a_limited_number_of_threads(kernel: Kernel) -> None:
    count = THREADS_MAX + 50
    for unique in range(1, count + 1):
        kernel.send(request(OPEN, unique, bytes(8), user=unique))
    kernel.send(request(FORGET, 998, (1).to_bytes(8, "little")))
    wait_until(lambda: kernel.forgotten, 30, "all requests are read")
    assert sum(thread.name == "dfs-mount" for thread in threading.enumerate()) <= THREADS_MAX + 1
    kernel.go_on.set()
    assert sorted(kernel.answer()[0] for _ in range(count)) == list(range(1, count + 1))


def test_a_killed_process_gets_its_reply_immediately(kernel: Kernel) -> None:
    with subprocess.Popen(["sleep", "60"]) as program:
        kernel.send(request(OPEN, 7, bytes(8), thread=program.pid))
        kernel.send(request(INTERRUPT, 8, (7).to_bytes(8, "little")))
        kernel.ours.settimeout(0.3)
        with pytest.raises(TimeoutError):  # a non-fatal signal has no effect
            kernel.answer()
        kernel.ours.settimeout(30)
        assert not is_exiting(program.pid)
        program.kill()
        assert kernel.answer() == (7, errno.EINTR, b"")
    kernel.go_on.set()
    kernel.send(request(LOOKUP, 9, b"next\0"))
    assert kernel.answer() == (9, 0, b"next!")
    wait_until(lambda: kernel.undone == [k.Open(0)], 30, "the late reply is undone")


def test_a_queued_request_is_never_overlooked(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dfs.mount.fuse.threads.THREADS_MAX", 1)

    class Slow(deque[Any]):
        def append(self, work: Any) -> None:
            kernel.go_on.set()
            time.sleep(0.2)  # without the lock, the other thread would become idle now
            super().append(work)

    kernel.server._threads._backlogs = defaultdict(Slow)
    for unique in (1, 2):
        kernel.send(request(OPEN, unique, bytes(8)))
    kernel.ours.settimeout(60)
    assert sorted(kernel.answer()[0] for _ in range(2)) == [1, 2]


def test_the_flush_of_a_killed_process_is_handled_from_the_queue(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.mount.fuse.threads.THREADS_MAX", 1)
    closed = threading.Event()
    kernel.handlers[k.Flush] = lambda _header, _body: closed.set() or ()
    kernel.send(request(OPEN, 1, bytes(8)))
    with subprocess.Popen(["sleep", "60"]) as program:
        kernel.send(request(FLUSH, 2, bytes(24), thread=program.pid))
        program.kill()
    kernel.send(request(INTERRUPT, 3, (2).to_bytes(8, "little")))
    assert kernel.answer() == (2, errno.EINTR, b"")
    assert not closed.is_set()
    kernel.go_on.set()
    assert closed.wait(60)


def test_a_thread_survives_a_bug(kernel: Kernel) -> None:
    def fail(*_: object) -> None:
        raise ValueError("a bug")

    kernel.ours.settimeout(60)
    kernel.filesystem.forget = kernel.filesystem.recording = fail
    kernel.send(request(FORGET, 1, bytes(8)))
    kernel.send(request(UNLINK, 2, b"name\0"))
    assert kernel.answer() == (2, errno.EIO, b"")


def test_requests_are_answered_when_no_thread_can_start(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    kernel.ours.settimeout(60)
    for unique in (1, 2):
        kernel.send(request(LOOKUP, unique, b"name\0"))
        assert kernel.answer() == (unique, 0, b"name!")


def abort(unique: int) -> bytes:
    return request(GET_XATTR, unique, bytes(8) + ABORT.encode() + b"\0")


@pytest.mark.parametrize("unsent", [[], ["/file"]])
def test_an_abort_fails_all_requests_however_many_block(kernel: Kernel, unsent: list[str]) -> None:
    kernel.filesystem.unsent_paths = lambda: unsent
    count = THREADS_MAX + 5
    for unique in range(1, count + 1):
        kernel.send(request(OPEN, unique, bytes(8)))
    kernel.send(abort(998))
    kernel.send(request(LOOKUP, 999, b"name\0"))
    answers = dict(kernel.answer()[:2] for _ in range(count + 1 + (not unsent)))
    if not unsent:  # otherwise the request waits until they are saved
        assert answers.pop(998) == 0
    assert answers == dict.fromkeys([*range(1, count + 1), 999], errno.ENOTCONN)
    kernel.thread.join()
    assert kernel.deferred == ([998] if unsent else [])


def test_another_user_cannot_abort(kernel: Kernel) -> None:
    data = bytearray(abort(1))
    struct.pack_into("<I", data, 24, os.getuid() + 1)
    kernel.send(bytes(data))
    assert kernel.answer() == (1, errno.EPERM, b"")
    kernel.send(request(LOOKUP, 2, b"name\0"))
    assert kernel.answer() == (2, 0, b"name!")

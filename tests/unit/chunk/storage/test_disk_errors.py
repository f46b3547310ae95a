"""Tests that an I/O error at any step fails the affected disk while the other disks keep serving."""

import errno
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from dfs.chunk.serving.service import ChunkService
from dfs.chunk.storage.replicas import Space
from dfs.chunk.storage.store import FileStore
from dfs.errors import ConnectionFailed, DiskFailed
from dfs.net.blocking.channel import Channel
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.messages import ReadChunk
from dfs.net.security.auth import ClusterKey, Rights, sign_token
from dfs.rules.ids import new_chunk_handle
from dfs.runtime.clock import Deadline
from dfs.testing.replicas import DATA, content, path_of, put

KEY = ClusterKey.from_secret(b"0" * 64, "test")
ERRORS = pytest.mark.parametrize("number", [errno.EIO, errno.EROFS, errno.ENODEV], ids=errno.errorcode.get)
Break = Callable[[str, int], None]


class TwoDisks:
    """A store with two disks and one replica on each. The next replica goes to the first disk."""

    def __init__(self, directory: Path) -> None:
        self.first, self.second = self.paths = [directory / "a", directory / "b"]
        self.free = {"a": 2_000_000_000, "b": 1_000_000_000}
        self.store = self.open()
        self.lost = put(self.store).handle
        self.free["b"] = 3_000_000_000
        self.kept = put(self.store).handle
        self.free["b"] = 1_000_000_000
        assert path_of(self.first, self.lost).exists()
        assert path_of(self.second, self.kept).exists()

    def open(self) -> FileStore:
        return FileStore(
            self.paths,
            "test",
            disk_reserve=0,
            probe=lambda path: Space(10**10, self.free[path.name]),
            volume_chunk_max=0,  # volumes have their own tests
        )

    def check_first_has_failed(self) -> None:
        """Assert that the first disk's replica is reported removed and the second disk serves reads and writes."""
        assert [disk.state for disk in self.store.disks()] == ["failed", "ok"]
        assert self.lost in self.store.changes.batch(100).removed
        assert self.lost not in self.store.handles()
        assert content(self.store, self.kept) == DATA
        assert path_of(self.second, put(self.store).handle).exists()


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[TwoDisks]:
    made = TwoDisks(tmp_path)
    yield made
    made.store.close()


@pytest.fixture
def breaks(disks: TwoDisks, monkeypatch: pytest.MonkeyPatch) -> Break:
    """Return a function that makes a system call fail on the first disk only."""

    def is_on_first(argument: object) -> bool:
        try:
            location = str(Path(f"/proc/self/fd/{argument}").readlink()) if isinstance(argument, int) else str(argument)
        except OSError:
            return False
        return location.startswith(str(disks.first))

    def break_call(name: str, number: int) -> None:
        owner: Any = Path if name in ("rename", "unlink") else os
        real = getattr(owner, name)

        def call(first: object, *rest: Any, **named: Any) -> Any:
            if is_on_first(first):
                raise OSError(number, os.strerror(number))
            return real(first, *rest, **named)

        monkeypatch.setattr(owner, name, call)

    return break_call


@pytest.mark.guarantee("Disk failures are isolated")
@ERRORS
@pytest.mark.parametrize("call", ["pwrite", "fdatasync", "rename", "fsync"])
def test_write_error_fails_the_disk_and_discards_the_replica(
    disks: TwoDisks, breaks: Break, call: str, number: int
) -> None:
    breaks(call, number)
    handle = new_chunk_handle()
    with pytest.raises(DiskFailed, match=str(disks.first)):
        put(disks.store, DATA, handle)
    assert not path_of(disks.first, handle).exists()
    assert list((disks.first / "tmp").iterdir()) == []
    disks.check_first_has_failed()


@pytest.mark.parametrize("number", [errno.EROFS, errno.ENODEV], ids=errno.errorcode.get)
def test_read_error_fails_the_disk(disks: TwoDisks, breaks: Break, number: int) -> None:
    breaks("pread", number)  # reads the footer
    with pytest.raises(DiskFailed):
        disks.store.open(disks.lost)
    disks.check_first_has_failed()


@pytest.mark.parametrize("has_sendfile", [True, False])
def test_read_error_while_sending_reports_the_replica_corrupt(
    disks: TwoDisks, breaks: Break, has_sendfile: bool
) -> None:
    content(disks.store, disks.lost)  # caches the descriptor

    def fail(number: int, *_arguments: object) -> int:
        raise OSError(number, os.strerror(number))

    patch = pytest.MonkeyPatch()  # undone before the other disk is checked
    patch.setattr(os, "sendfile", partial(fail, errno.EIO if has_sendfile else errno.EINVAL))
    if not has_sendfile:
        patch.setattr(os, "pread", partial(fail, errno.EIO))
    breaks("preadv", errno.EIO)
    listener = Listener.bind("127.0.0.1:0")
    service = ChunkService(store=disks.store, key=KEY, name="c1", address=listener.address)
    stop = threading.Event()
    thread = threading.Thread(
        target=serve_forever, args=(listener, KEY, service.handle, ServeLimits(drain_s=0.0), stop), daemon=True
    )
    thread.start()
    try:
        token = sign_token(KEY, disks.lost, Rights.READ, 1 << 50)
        with Channel.connect(listener.address, KEY, Deadline.after(20), bulk=True) as channel:
            channel.send(ReadChunk(disks.lost, token, 0, len(DATA)), Deadline.after(20))
            size = channel.receive(Deadline.after(20)).payload_size
            with pytest.raises(ConnectionFailed):
                channel.receive_into(memoryview(bytearray(size)), Deadline.after(20))
    finally:
        stop.set()
        listener.close()
        thread.join(20)
        service.close()
        patch.undo()
    assert [disk.state for disk in disks.store.disks()] == ["ok", "ok"]
    assert disks.store.changes.batch(100).corrupt == (disks.lost,)
    assert disks.store.handles() == [disks.kept]


def test_vanished_directory_is_always_the_reported_reason(disks: TwoDisks) -> None:
    disks.first.rename(disks.first.with_name("elsewhere"))
    with pytest.raises(DiskFailed):
        put(disks.store)
    assert "vanished" in disks.store.disks()[0].reason
    disks.check_first_has_failed()


def test_failed_disk_recovers_only_after_a_restart(disks: TwoDisks) -> None:
    elsewhere = disks.first.with_name("elsewhere")
    disks.first.rename(elsewhere)  # simulate an unmount
    disks.check_first_has_failed()
    elsewhere.rename(disks.first)  # and a remount
    disks.check_first_has_failed()
    disks.store.close()
    disks.store = disks.open()
    assert [disk.state for disk in disks.store.disks()] == ["ok", "ok"]
    assert {disks.lost, disks.kept} <= set(disks.store.handles())


def test_disk_unreadable_at_startup_fails_and_the_others_serve(disks: TwoDisks, breaks: Break) -> None:
    disks.store.close()
    breaks("scandir", errno.EIO)
    disks.store = disks.open()
    assert [disk.state for disk in disks.store.disks()] == ["failed", "ok"]
    assert disks.store.handles() == [disks.kept]

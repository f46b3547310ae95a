"""A listing returns each entry that exists throughout it exactly once, whichever handle or daemon continues it."""

import errno
import struct
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.mount.fuse import protocol as k
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Server, begin
from tests.support.mount.fuse_mounts import mounted_pair

pytestmark = [pytest.mark.long, pytest.mark.guarantee("A listing on a mount is complete")]


NAMES = [f"{number:02}" for number in range(30)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


class Reader:
    """Lists the root directory in place of the kernel, four entries at a time."""

    def __init__(self, server: Server) -> None:
        self.server, self.offset, self.seen = server, 0, []
        self.handle = k.node_of(server.ask(k.OpenDirectory(0)))

    def read(self) -> list[str]:
        answer, found = self.server.ask(k.ReadDirectory(self.handle, self.offset, 128, is_plus=False)), []
        for start in range(0, len(answer), 32):
            self.offset, size = struct.unpack_from("=QI", answer, start + 8)
            found.append(answer[start + 24 : start + 24 + size].decode())
        self.seen += found
        return [name for name in found if not name.startswith(".")]

    def finish(self) -> list[str]:
        while self.read():
            pass
        return self.seen[2:]

    def reopen(self) -> None:
        self.server.ask(k.ReleaseDirectory(self.handle))
        self.handle = k.node_of(self.server.ask(k.OpenDirectory(0)))

    def delete(self, names: list[str]) -> None:
        for name in names:
            self.server.ask(k.Unlink(name))


@pytest.fixture
def reader(cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reader]:
    monkeypatch.setattr("dfs.net.messages.LIST_LIMIT_MAX", 7)
    found = Reader(begin(cluster))
    for name in NAMES:
        found.server.client.put(b"", f"/{name}")
    yield found
    found.server.end()


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_new_handle_continues_after_a_deleted_entry(reader: Reader, is_restarted: bool) -> None:
    while found := reader.read():
        reader.delete(found)
        reader.reopen()
        if is_restarted:
            reader.server = reader.server.successor()
    assert reader.seen[2:] == NAMES


def test_a_new_mount_continues_from_an_offset(reader: Reader, cluster: MemoryCluster) -> None:
    for _ in range(4):
        reader.read()
    reader.delete(NAMES[:3])
    reader.server.end()
    reader.server = Server(cluster)
    reader.reopen()
    assert reader.finish() == NAMES


def test_an_open_handle_keeps_its_position_however_much_else_is_listed(
    reader: Reader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.mount.handover.positions.RECORDED_SIZE_MAX", 0)
    reader.delete(reader.read())
    offset = reader.offset
    reader.read()  # this reply is lost in a crash, so the kernel repeats the request
    reader.offset, reader.seen, reader.server = offset, reader.seen[:4], reader.server.successor()
    assert Reader(reader.server).finish() == NAMES[2:]
    assert reader.finish() == NAMES


@pytest.mark.parametrize("offset", [None, 20], ids=["evicted", "never returned"])
def test_an_unknown_offset_is_an_error(reader: Reader, monkeypatch: pytest.MonkeyPatch, offset: int | None) -> None:
    monkeypatch.setattr("dfs.mount.handover.positions.RECORDED_SIZE_MAX", 0)
    reader.delete(reader.read())
    reader.reopen()
    reader.offset = offset or reader.offset
    with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
        reader.read()


def test_the_kernel_cache_omits_no_entry(tmp_path: Path) -> None:
    """Each size is the number of entries after the change. With "." and "..", 126 and 254 fill whole pages."""
    program = """
import ctypes, os, sys
libc, buffer = ctypes.CDLL(None), ctypes.create_string_buffer(320)
def read(fd):
    size = libc.getdents64(fd, buffer, len(buffer))
    assert size >= 0
    return [buffer.raw[start + 19 : start + 23].decode() for start in range(0, size, 24)]
for size in 40, 126, 254, 1100:
    wanted = os.listdir(str(size))
    assert os.listdir(str(size)) == wanted
    fd = os.open(str(size), os.O_RDONLY)
    seen = read(fd)[2:]
    os.unlink(f"{size}/{seen[-1]}")
    assert len(os.listdir(str(size))) == size
    while more := read(fd):
        seen += more
    assert seen == wanted, (size, len(seen))
"""
    with mounted_pair(tmp_path.resolve()) as pair, pair.cluster.client() as client:
        files = {f"/{size}/{number:04}": b"" for size in (40, 126, 254, 1100) for number in range(size + 1)}
        client.put_many(files, parents=True)
        assert pair.run(sys.executable, "-c", program) == ""

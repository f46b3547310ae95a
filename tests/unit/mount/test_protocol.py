"""Requests recorded from a real kernel are parsed, and replies have the layout of linux/fuse.h."""

import errno
from pathlib import Path

import pytest

from dfs.errors import ProtocolError, VersionMismatch
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.threads import USER_THREADS_MAX

RECORDED = Path(__file__).parents[2] / "data" / "mount_requests.txt"
REQUESTS = {
    line.split()[0]: bytes.fromhex(line.split()[1])
    for line in RECORDED.read_text(encoding="ascii").splitlines()
    if not line.startswith("#")
}
FILE = k.Attributes(7, 1000, 1_500_000_000, 2_000_000_001, 3_000_000_002, 0o100644, 1, 1000, 100)


def parse(name: str) -> k.Body:
    return k.parse(memoryview(REQUESTS[name]))[1]


def test_every_recorded_request_is_parsed() -> None:
    assert len(REQUESTS) > 20
    assert {name: type(parse(name)).__name__ for name in REQUESTS} == {name: name for name in REQUESTS}


def test_recorded_requests_have_the_expected_fields() -> None:
    header, created = k.parse(memoryview(REQUESTS["Create"]))
    assert (header.node, header.uid, header.size) == (k.ROOT, 0, len(REQUESTS["Create"]))
    assert created == k.Create("a", 0o101101, 0o100666, 0o022)
    written = parse("Write")
    assert (written[:2], bytes(written[2])) == ((1, 0), b"a\n")
    assert parse("Rename") == k.Rename("a", 3, "a", 1)
    assert parse("MakeSymlink") == k.MakeSymlink("s", "x")
    assert k.SetAttributes(*parse("SetAttributes")).mtime_ns == 10**18
    assert parse("ReadDirectory") == k.ReadDirectory(5, 0, 65536, is_plus=True)
    assert parse("Forget") == k.Forget(((2, 1),))


@pytest.mark.parametrize("name", REQUESTS)
def test_a_truncated_request_is_rejected(name: str) -> None:
    data = REQUESTS[name]
    with pytest.raises(ProtocolError):
        k.parse(memoryview(data)[: k.HEADER_SIZE - 1])
    with pytest.raises(ProtocolError, match="but its header declares"):
        k.parse(memoryview(data)[:-1] if len(data) > k.HEADER_SIZE else memoryview(data + b"x"))


def test_batch_forget_is_parsed() -> None:
    body = b"\2\0\0\0" + bytes(4) + b"".join(number.to_bytes(8, "little") for number in (5, 1, 6, 2))
    head = (k.HEADER_SIZE + len(body)).to_bytes(4, "little") + (42).to_bytes(4, "little") + bytes(32)
    assert k.parse(memoryview(head + body))[1] == k.Forget(((5, 1), (6, 2)))
    with pytest.raises(ProtocolError, match="too short for 3 nodes"):
        k.parse(memoryview(head + b"\3" + body[1:]))


def test_init_requests_the_wanted_features_and_never_the_writeback_cache() -> None:
    init = parse("Init")
    assert init[3] & k.Feature.WRITEBACK_CACHE, "the recorded kernel offers it"
    taken, answer = k.negotiate(k.Init(*init))
    assert len(answer) == 64
    assert taken == k.WANTED
    assert not taken & k.Feature.WRITEBACK_CACHE
    assert int.from_bytes(answer[20:24], "little") == k.WRITE_SIZE_MAX
    assert int.from_bytes(answer[16:18], "little") < USER_THREADS_MAX, "background requests leave threads for others"
    few, _ = k.negotiate(k.Init(7, 31, 0, k.Feature.BIG_WRITES | k.Feature.WRITEBACK_CACHE))
    assert few == k.Feature.BIG_WRITES


def test_an_old_kernel_gets_auto_inval_data() -> None:
    offered = k.Feature.AUTO_INVAL_DATA | k.Feature.BIG_WRITES
    assert k.negotiate(k.Init(7, 36, 0, offered))[0] == offered
    newer = offered | k.Feature.DIRECT_IO_ALLOW_MMAP
    assert k.negotiate(k.Init(7, 39, 0, newer))[0] == newer & ~k.Feature.AUTO_INVAL_DATA


@pytest.mark.parametrize("version", [(7, 30), (8, 0)])
def test_an_unsupported_protocol_version_is_rejected(version: tuple[int, int]) -> None:
    with pytest.raises(VersionMismatch, match=r"Linux 5\.4"):
        k.negotiate(k.Init(*version, 0, k.Feature(0)))


def test_replies_have_the_sizes_of_the_kernel_structs() -> None:
    assert len(k.entry(2, FILE, 1.0)) == 128
    assert len(k.attributes(FILE, 1.0)) == 104
    assert len(k.opened(1, 0)) == 16
    assert len(k.space(4096, 10, 5, 3, 2)) == 80
    assert k.entry(0, None, 1.5) == bytes(16) + b"\1".ljust(8, b"\0") * 2 + (5 * 10**8).to_bytes(
        4, "little"
    ) * 2 + bytes(88)


def test_attribute_fields_are_at_the_kernel_offsets() -> None:
    body = k.attributes(FILE, 0.0)[16:]
    words = [int.from_bytes(body[at : at + 8], "little") for at in range(0, 48, 8)]
    assert words == [7, 1000, 2, 1, 2, 3], "inode, size, blocks of 512 bytes, three times"
    halves = [int.from_bytes(body[at : at + 4], "little") for at in range(48, 80, 4)]
    assert halves == [500_000_000, 1, 2, 0o100644, 1, 1000, 100, 0]


def test_a_reply_has_its_size_and_a_failure_its_errno() -> None:
    assert b"".join(k.reply(9, b"abc", b"d")) == b"\x14\0\0\0" + bytes(4) + b"\x09".ljust(8, b"\0") + b"abcd"
    (failed,) = k.failure(9, errno.ENOENT)
    assert int.from_bytes(failed[4:8], "little", signed=True) == -errno.ENOENT


@pytest.mark.parametrize("name", [b"a", b"12345678", "ü".encode()])
@pytest.mark.parametrize("is_plus", [False, True])
def test_entry_size_matches_the_encoded_entry(name: bytes, is_plus: bool) -> None:
    plus = k.entry(2, FILE, 1.0) if is_plus else b""
    packed = k.directory_entry(name, 7, 3, 0o040000, plus)
    assert len(packed) == k.entry_size(name, is_plus=is_plus)
    assert len(packed) % 8 == 0
    assert name in packed

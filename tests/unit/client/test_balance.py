"""The choice of a replica by load, and the length of the pieces of a read."""

import pytest

from dfs.client.read.balance import MEMORY_FACTOR, Balancer, Split
from dfs.config import KIB, MIB
from dfs.mount.fuse.readahead import KernelReadahead
from dfs.net.parts import ServerInfo

A, B, C = SERVERS = [ServerInfo(name.encode() * 16, name, f"{name}:1", "", True) for name in "abc"]
MOST = Split(4 * MIB, 4)


def on_link(mbit, connect_s=0.0):
    balancer = Balancer()
    balancer.record(A, 4 * MIB, 0.0, 4 * MIB * 8 / mbit / 1e6, connect_s)
    return balancer


@pytest.mark.parametrize(
    ("balancer", "length", "replicas", "split"),
    [
        (on_link(100), 4 * MIB, 3, Split(512 * KIB, 3)),
        (on_link(100), 4 * MIB, 2, Split(512 * KIB, 2)),
        (on_link(100), 32 * MIB, 3, Split(2 * MIB, 3)),
        (on_link(100), 1024 * MIB, 3, MOST),
        (on_link(100), 512 * KIB, 3, MOST),
        (on_link(100), 4 * MIB, 1, MOST),
        (on_link(1000), 4 * MIB, 3, Split(2496 * KIB, 3)),  # 20 ms, during which a hard disk could seek twice
        (on_link(10_000), 4 * MIB, 3, MOST),
        (on_link(400, connect_s=0.1), 4 * MIB, 3, MOST),
        (on_link(20), 4 * MIB, 3, MOST),
        (Balancer(), 4 * MIB, 3, MOST),
    ],
)
def test_a_read_is_split_only_if_the_pieces_take_longer_than_a_seek(balancer, length, replicas, split):
    assert balancer.split(length, replicas, MOST) == split


def test_a_download_is_split_unless_the_link_is_known_to_be_fast():
    chunks = Split(256 * MIB, 4)
    assert Balancer().split(64 * MIB, 3, chunks) == Split(4 * MIB, 4)
    assert on_link(10_000).split(64 * MIB, 3, chunks) == chunks


def test_pieces_stay_long_when_a_fast_link_is_overloaded():
    balancer = on_link(10_000)
    for second in range(100):
        balancer.record(B, 4 * MIB, second, second + 0.5, 0.0)
    assert balancer.split(4 * MIB, 3, MOST) == MOST


@pytest.mark.parametrize("balancer", [Balancer(), on_link(100)])
def test_the_next_piece_goes_to_the_replica_that_has_finished(balancer):
    for expected in SERVERS:
        assert balancer.choose(SERVERS, 100.0) == expected
        balancer.count(expected, 1)
    balancer.count(B, -1)
    assert balancer.choose(SERVERS, 100.0) == B


def test_a_sequential_reader_stays_until_its_replica_slows_down():
    balancer = on_link(100)
    assert balancer.choose([C, A, B], 0.5) == A
    balancer.record(A, 4 * MIB, 0.5, 1.2, 0.0)  # shared with another reader
    assert balancer.choose(SERVERS, 1.2) == B


def test_a_slow_replica_is_tried_again_later():
    balancer = on_link(100)
    balancer.record(B, MIB, 9.0, 10.0, 0.0)
    balancer.count(C, 1)
    assert balancer.choose([B, C], 10.0) == C
    assert balancer.choose([B, C], 10.0 + MEMORY_FACTOR) == B


def test_small_reads_say_nothing_about_load():
    balancer = on_link(100)
    balancer.record(A, 4 * KIB, 0.0, 1.0, 0.0)
    assert balancer.choose([B, A], 1.0) == A


@pytest.mark.parametrize(("mbit", "kib"), [(20, 512), (100, 512), (500, 1024), (1000, 2048), (10_000, 2048)])
def test_the_readahead_of_a_mount_follows_the_pieces(mbit, kib, tmp_path):
    readahead = KernelReadahead("0:0")
    readahead._setting = tmp_path / "read_ahead_kb"
    for balancer in (Balancer(), on_link(mbit)):
        readahead.follow(balancer.efficient_size)
    assert readahead._setting.read_text() == str(kib)

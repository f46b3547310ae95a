"""The mount takes kernel features from the INIT flags, and a successor daemon keeps them."""

import os
from collections.abc import Iterator

import msgspec
import pytest

from dfs.mount.feed import ChangeFeed
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.formats import MountNote
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.daemon import Server, copy
from tests.support.mount.machine import Machine

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.mark.parametrize("missing", [k.NOTHING, k.Feature.DIRECT_IO_ALLOW_MMAP, k.Feature.HAS_EXPIRE_ONLY])
def test_direct_writes_and_the_change_feed_follow_the_init_flags(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, missing: k.Feature
) -> None:
    started: list[ChangeFeed] = []
    monkeypatch.setattr(ChangeFeed, "start", lambda feed: started.append(feed))  # noqa: PLW0108 - must bind as a method
    first = Machine(cluster, features=k.WANTED & ~missing)
    node = first.put(f"file-{missing.value}", b"data")
    successor = Server(cluster, copy(first.handover.records))
    for daemon in (first, successor):
        flags = int.from_bytes(daemon.ask(k.Open(os.O_WRONLY), node)[8:12], "little")
        daemon.end()
        assert bool(flags & k.OPEN_DIRECT_IO) == (missing != k.Feature.DIRECT_IO_ALLOW_MMAP)
    assert len(started) == (0 if missing == k.Feature.HAS_EXPIRE_ONLY else 2)


def test_a_new_mount_has_no_gap_in_the_change_feed_after_its_first_request(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ChangeFeed, "start", lambda _feed: None)  # the thread is late
    machine = Machine(cluster)
    try:
        node = machine.filesystem._nodes[machine.put("early", b"")]
        machine.filesystem._feed.poll()
        assert machine.filesystem._nodes.cached(node) is not None
    finally:
        machine.end()


def test_handover_state_without_features_implies_those_of_a_kernel_that_can_resend(cluster: MemoryCluster) -> None:
    with cluster.client() as client:
        note = msgspec.msgpack.decode(msgspec.msgpack.encode([client.stat("/"), 1 << 20]), type=MountNote)
    assert k.Feature.DIRECT_IO_ALLOW_MMAP | k.Feature.HAS_EXPIRE_ONLY in k.Feature(note.features)

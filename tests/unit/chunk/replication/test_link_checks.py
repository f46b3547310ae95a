"""A chunk server measures its links to other servers by the kernel's counters."""

import contextlib
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import pytest

from dfs.chunk import link_meter
from dfs.chunk.link_meter import SAMPLE_S, SAMPLE_SIZE, LinkMeter
from dfs.chunk.replication.chain import PeerConnections
from dfs.chunk.replication.link_checks import LinkChecks
from dfs.config import MIB
from dfs.net.messages import HeartbeatReply, LinkUrgency
from dfs.net.parts import LinkSample
from dfs.system import network_counters
from dfs.system.network_counters import Sent
from tests.support.in_process.chunk_server import KEY, LoopbackChunkServer


def test_check_measures_a_running_server_and_fails_for_a_stopped_one(tmp_path: Path) -> None:
    with contextlib.closing(PeerConnections(KEY)) as peers:
        server = LoopbackChunkServer(tmp_path / "a")
        try:
            LinkChecks(peers, int).check(server.address, MIB)
        finally:
            server.close()
        assert peers.meter.interface == "lo"
        (sample,) = peers.meter.take()
        assert (sample.is_check, sample.speed > 0, sample.segment_count > 0) == (True, True, True)
        LinkChecks(peers, int).check(server.address, MIB)
        assert peers.meter.take()[-1] == LinkSample(server.address, 0, is_check=True)


def test_orders_wait_at_the_reserve_of_their_urgency_until_the_server_receives_chunks(tmp_path: Path) -> None:
    received_sizes = [0]
    with (
        contextlib.closing(PeerConnections(KEY)) as peers,
        contextlib.closing(LoopbackChunkServer(tmp_path / "a")) as server,
    ):
        checks = LinkChecks(peers, lambda: received_sizes[-1])
        for urgency in LinkUrgency:
            orders = {"link_checks": (server.address,), "link_urgencies": ((server.address, urgency),)}
            checks.order(HeartbeatReply(must_register=False, must_report=False, **orders))
            for chosen in islice(iter(checks._choose, None), 20):
                checks.check(*chosen)
            assert 0 < len(peers.meter.take()) < 20
        received_sizes.append(300 * MIB)
        assert checks._choose()


def test_transfers_become_a_sample_once_they_outlast_the_clock_tick_and_slow_start() -> None:
    meter = LinkMeter()
    meter.record_transfer("near", Sent(1000, 0.8 * SAMPLE_S, 10, 1))
    meter.record_transfer("far", Sent(1000, 2 * SAMPLE_S, round_trip_s=SAMPLE_S))
    assert meter.take() == ()
    meter.record_transfer("near", Sent(1000, 1.2 * SAMPLE_S, 10, 0))
    meter.record_transfer("fast", Sent(3 * SAMPLE_SIZE, 0.0))
    assert meter.take() == (
        LinkSample("near", round(1000 / SAMPLE_S), 20, 1),
        LinkSample("fast", round(SAMPLE_SIZE / SAMPLE_S)),
    )


def test_traffic_is_that_of_the_interface_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network_counters, "INTERFACES_FILE", tmp_path / "dev")
    monkeypatch.setattr(link_meter, "time", SimpleNamespace(monotonic=iter((10.0, 12.0)).__next__))
    meter, speeds = LinkMeter(), []
    meter.interface = "eth0"
    for sent, other in (100, 0), (300, 9000):
        rest = " 0" * 7
        (tmp_path / "dev").write_text(
            f"Inter-|\n face |\n  tap0: {other}{rest} 0{rest}\n  eth0: 5{rest} {sent}{rest}\n"
        )
        speeds.append(meter.traffic())
    assert speeds == [0, 100]

"""Tests for registration, heartbeats and full reports, including leader changes.

The masters are scripted and run behind real listeners. Tests call `beat` directly instead of waiting for intervals.
"""

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from dfs.chunk import heartbeat as heartbeat_module
from dfs.chunk.heartbeat import (
    ORDERS_WAITING_MAX,
    REFUSED_PAUSE_MAX_S,
    ClusterFacts,
    DeletionOrders,
    Heartbeats,
    LeaderConnection,
    ServerRegistration,
)
from dfs.chunk.replication.replicator import Replicator
from dfs.errors import DfsError, InvalidArgument, NoQuorum, NotLeader, OutcomeUnknown
from dfs.net.blocking.channel import Channel
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.messages import (
    ChunkReport,
    ChunkReportReply,
    ErrorReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    RegisterServer,
    RegisterServerReply,
)
from dfs.net.parts import CopyReplica, DeleteReplica, ScrubStatus
from dfs.net.security.auth import ClusterKey
from dfs.rules.checksum import crc32c
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from dfs.rules.ids import ChunkHandle, ServerId, new_chunk_handle
from dfs.runtime.clock import SYSTEM_CLOCK, Clock, Deadline
from dfs.runtime.log import unexpected
from dfs.testing.cluster import wait_until
from dfs.testing.replicas import DATA, put
from tests.support.doubles.memory_store import MemoryStore

KEY = ClusterKey.from_secret(b"0" * 64, "test")
SERVER = ServerId(bytes(range(16)))
CARD = ServerRegistration("c1", "127.0.0.1:7421", "r1", b"incarnation 1", "boot 1")
INTERVAL_S = 1.0
SCRUB = ScrubStatus(verified_count=1, verified_size=2, corrupt_count=3, lap_progress=0.5, last_lap_ms=4)


class Master:
    """A scripted master that replies like a leader by default and records the messages it receives."""

    def __init__(self) -> None:
        self.requests_seen: list[Message] = []
        self.is_leader = True
        self.leader_hint = ""
        self.registered: set[bytes] = set()
        self.reported: set[bytes] = set()
        self.orders: list[DeleteReplica] = []
        self.copies: list[CopyReplica] = []
        self.copy_rate_max = 0
        self.clock_ms = SYSTEM_CLOCK.wall_ms()
        self.level = LEVEL
        self.refuse: Callable[[Message], DfsError | None] = lambda _message: None
        self.connections = 0
        self._stop = threading.Event()
        self._start("127.0.0.1:0")

    def _start(self, address: str) -> None:
        self._stop = threading.Event()
        self._listener = Listener.bind(address, bulk=False)
        self.address = self._listener.address
        self._thread = threading.Thread(
            target=serve_forever,
            args=(self._listener, KEY, self._serve, ServeLimits(drain_s=0.0), self._stop),
            daemon=True,
        )
        self._thread.start()

    def _serve(self, channel: Channel) -> None:
        self.connections += 1
        while True:
            received = channel.receive(Deadline.after(60))
            try:
                reply = self._reply(received.message)
            except DfsError as error:
                reply = ErrorReply.of(error)
            channel.send(reply, Deadline.after(60), request_id=received.request_id)

    def _reply(self, message: Message) -> Message:
        if not self.is_leader:
            raise NotLeader("not I", **({"leader": self.leader_hint} if self.leader_hint else {}))
        self.requests_seen.append(message)
        if (error := self.refuse(message)) is not None:
            raise error
        match message:
            case RegisterServer():
                self.registered.add(message.incarnation)
                return RegisterServerReply("test")
            case Heartbeat():
                if message.incarnation not in self.registered:
                    return HeartbeatReply(must_register=True, must_report=False, level=self.level)
                orders, self.orders = tuple(self.orders), []
                copies, self.copies = tuple(self.copies), []
                return HeartbeatReply(
                    must_register=False,
                    must_report=message.incarnation not in self.reported,
                    orders=orders,
                    copies=copies,
                    copy_rate_max=self.copy_rate_max,
                    level=self.level,
                    clock_ms=self.clock_ms,
                )
            case ChunkReport():
                if message.is_last:
                    self.reported.add(message.incarnation)
                return ChunkReportReply()
        raise AssertionError(message)

    def take(self) -> list[Message]:
        requests_seen, self.requests_seen = self.requests_seen, []
        return requests_seen

    def stop(self) -> None:
        self._stop.set()
        self._listener.close()
        self._thread.join(20)


@contextmanager
def masters(count: int) -> Iterator[list[Master]]:
    with ExitStack() as stack:
        made = [Master() for _ in range(count)]
        for master in made:
            stack.callback(master.stop)
        yield made


@pytest.fixture(autouse=True)
def long_connect_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the connect timeout, so that a master is not skipped on a loaded machine."""
    monkeypatch.setattr(heartbeat_module, "CONNECT_TIMEOUT_S", 60.0)


@pytest.fixture
def store() -> Iterator[MemoryStore]:
    made = MemoryStore(SERVER, 10**9)
    yield made
    made.close()


@contextmanager
def make_heartbeats(
    store: MemoryStore,
    *addresses: str,
    page_max: int = 100,
    changes_max: int = 100,
    replicator: Replicator | None = None,
    interval_s: float = INTERVAL_S,
    cluster: ClusterFacts | None = None,
    clock: Clock = SYSTEM_CLOCK,
) -> Iterator[tuple[Heartbeats, DeletionOrders]]:
    orders = DeletionOrders(store, store.delete_all)
    leader = LeaderConnection(addresses, KEY)
    heartbeats = Heartbeats(
        store=store,
        leader=leader,
        orders=orders,
        replicator=replicator or Replicator(store, KEY, CARD.address),
        card=CARD,
        cluster=cluster or ClusterFacts(),
        interval_s=interval_s,
        active_streams=lambda: 5,
        disk_wait_ms=lambda: 17,
        scrub=lambda: SCRUB,
        clock=clock,
        page_max=page_max,
        changes_max=changes_max,
    )
    try:
        yield heartbeats, orders
    finally:
        leader.close()


class EpochClock:
    """A clock whose wall time has been set to 1970."""

    def wall_ms(self) -> int:
        return 5

    def monotonic(self) -> float:
        return time.monotonic()


def test_heartbeat_exchanges_clocks(store: MemoryStore) -> None:
    cluster = ClusterFacts(EpochClock())
    with (
        masters(1) as (master,),
        make_heartbeats(store, master.address, cluster=cluster, clock=EpochClock()) as (heartbeats, _),
    ):
        heartbeats.beat()
        assert {beat.clock_ms for beat in heartbeats_of(master.take())} == {5}
        master.clock_ms = 10**12
        heartbeats.beat()
        assert 10**12 <= cluster.now_ms() < 10**12 + 3_600_000


@pytest.mark.parametrize("is_registered", [False, True])
def test_masters_below_the_previous_level_are_refused_until_they_are_upgraded(
    store: MemoryStore, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, is_registered: bool
) -> None:
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, orders):
        if is_registered:
            master.registered.add(CARD.incarnation)
        master.level, master.orders = LEVEL_PREVIOUS - 1, [DeleteReplica(ChunkHandle(bytes(16)))]
        monkeypatch.setattr(orders, "add", lambda *_: pytest.fail("an order was followed"))
        heartbeats.beat()
        assert [type(message) for message in master.take()] == [Heartbeat]
        assert "registration_refused" in caplog.messages
        assert "refuses" in heartbeats.readiness_problem(60.0)
        master.level, master.orders = LEVEL_PREVIOUS, []
        heartbeats.beat()
        assert ChunkReport in map(type, master.take())


def kinds(requests_seen: list[Message]) -> list[str]:
    return [type(message).__name__ for message in requests_seen]


def heartbeats_of(requests_seen: list[Message]) -> list[Heartbeat]:
    return [message for message in requests_seen if isinstance(message, Heartbeat)]


def test_first_beat_registers_then_reports_then_heartbeats(store: MemoryStore) -> None:
    handle = put(store).handle
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, _):
        assert heartbeats.beat() == INTERVAL_S
        requests_seen = master.take()
        assert kinds(requests_seen) == ["Heartbeat", "RegisterServer", "Heartbeat", "ChunkReport", "Heartbeat"]
        register, beat, report = requests_seen[1], requests_seen[2], requests_seen[3]
        assert isinstance(register, RegisterServer)
        assert (register.server_id, register.name) == (SERVER, "c1")
        assert (register.address, register.rack, register.level) == ("127.0.0.1:7421", "r1", LEVEL)
        assert isinstance(beat, Heartbeat)
        assert (beat.capacity, beat.chunk_count, beat.active_streams) == (10**9, 1, 5)
        assert (beat.disk_wait_ms, beat.scrub) == (17, SCRUB)
        assert [replica.handle for replica in beat.added] == [handle]
        assert isinstance(report, ChunkReport)
        assert (report.page, report.is_last) == (0, True)
        assert [(replica.handle, replica.length, replica.crc) for replica in report.replicas] == [
            (handle, len(DATA), crc32c(DATA))
        ]
        heartbeats.beat()
        assert kinds(master.take()) == ["Heartbeat"]
        assert master.connections == 1


def test_full_report_is_paged_in_handle_order(store: MemoryStore) -> None:
    handles = sorted(put(store).handle for _ in range(25))
    with masters(1) as (master,), make_heartbeats(store, master.address, page_max=10) as (heartbeats, _):
        heartbeats.beat()
        pages = [message for message in master.take() if isinstance(message, ChunkReport)]
        shapes = [(page.page, page.is_last, len(page.replicas)) for page in pages]
        assert shapes == [(0, False, 10), (1, False, 10), (2, True, 5)]
        assert [replica.handle for page in pages for replica in page.replicas] == handles
        assert len({page.report_id for page in pages}) == 1


def test_empty_server_reports_one_empty_page(store: MemoryStore) -> None:
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, _):
        heartbeats.beat()
        (report,) = [message for message in master.take() if isinstance(message, ChunkReport)]
        assert (report.page, report.is_last, report.replicas) == (0, True, ())


def test_changes_are_resent_until_acknowledged(store: MemoryStore) -> None:
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, _):
        heartbeats.beat()
        master.take()
        kept, gone = put(store).handle, put(store).handle
        store.delete(gone)
        master.refuse = lambda _message: OutcomeUnknown("the log is slow")
        assert heartbeats.beat() == INTERVAL_S
        master.refuse = lambda _message: None
        heartbeats.beat()
        first, second = heartbeats_of(master.take())
        for beat in (first, second):
            assert [replica.handle for replica in beat.added] == [kept]
            assert beat.removed == (gone,)
        heartbeats.beat()
        (third,) = heartbeats_of(master.take())
        assert (third.added, third.removed) == ((), ())


def test_many_changes_are_split_over_consecutive_heartbeats(store: MemoryStore) -> None:
    with masters(1) as (master,), make_heartbeats(store, master.address, changes_max=10) as (heartbeats, _):
        heartbeats.beat()
        master.take()
        handles = [put(store).handle for _ in range(25)]
        heartbeats.beat()
        beats = heartbeats_of(master.take())
        assert [len(beat.added) for beat in beats] == [10, 10, 5]
        assert [replica.handle for beat in beats for replica in beat.added] == handles


def test_too_many_unacknowledged_changes_become_a_full_report(
    store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store.changes, "_changes_max", 5)
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, _):
        heartbeats.beat()
        master.take()
        handles = sorted(put(store).handle for _ in range(8))
        heartbeats.beat()
        requests_seen = master.take()
        assert kinds(requests_seen) == ["Heartbeat", "ChunkReport", "Heartbeat"]
        assert isinstance(requests_seen[1], ChunkReport)
        assert [replica.handle for replica in requests_seen[1].replicas] == handles


def test_failed_report_restarts_from_the_first_page(store: MemoryStore) -> None:
    for _ in range(25):
        put(store)
    with masters(1) as (master,), make_heartbeats(store, master.address, page_max=10) as (heartbeats, _):
        master.refuse = lambda message: (
            InvalidArgument("does not follow") if isinstance(message, ChunkReport) and message.page == 1 else None
        )
        assert heartbeats.beat() == INTERVAL_S
        master.refuse = lambda _message: None
        heartbeats.beat()
        pages = [(message.report_id, message.page) for message in master.take() if isinstance(message, ChunkReport)]
        assert pages == [(1, 0), (1, 1), (2, 0), (2, 1), (2, 2)]


def test_deletion_orders_are_executed_and_confirmed(store: MemoryStore) -> None:
    handle, unknown = put(store).handle, new_chunk_handle()
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, orders):
        heartbeats.beat()
        master.take()
        master.orders = [DeleteReplica(handle), DeleteReplica(unknown)]
        heartbeats.beat()
        assert orders.run_once() == 1
        assert store.handles() == []
        master.take()
        heartbeats.beat()
        (beat,) = heartbeats_of(master.take())
        assert set(beat.removed) == {handle, unknown}


def test_previous_leaders_deletion_orders_are_dropped(store: MemoryStore) -> None:
    kept = put(store).handle
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, orders):
        heartbeats.beat()
        master.orders = [DeleteReplica(kept)]
        heartbeats.beat()
        master.registered.clear()  # a new leader sees this replica in the report and may delete the others
        master.reported.clear()
        heartbeats.beat()
        assert any(isinstance(message, ChunkReport) for message in master.take())
        assert orders.run_once() == 0
        assert store.handles() == [kept]


def test_registration_with_a_lost_reply_drops_orders_and_repeats_the_damage(store: MemoryStore) -> None:
    kept, damaged = put(store).handle, put(store).handle
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, orders):
        store.changes.damage.update(damaged, lambda _: True)
        heartbeats.beat()
        master.orders = [DeleteReplica(kept)]
        heartbeats.beat()

        def lose_reply(message: Message) -> DfsError | None:
            if not isinstance(message, RegisterServer):
                return None
            master.registered.add(message.incarnation)
            return NoQuorum("the reply was lost")

        master.registered.clear()
        master.refuse = lose_reply
        heartbeats.beat()
        master.take()
        heartbeats.beat()
        assert [beat.damaged for beat in heartbeats_of(master.take())] == [(damaged,)]
        assert orders.run_once() == 0


def test_copy_order_cancels_a_pending_deletion(store: MemoryStore) -> None:
    held = put(store)
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, orders):
        heartbeats.beat()
        master.orders = [DeleteReplica(held.handle)]
        heartbeats.beat()
        master.copies = [CopyReplica(held.handle, held.length, held.crc, (), b"token")]
        heartbeats.beat()
        assert orders.run_once() == 0
        assert store.handles() == [held.handle]


@pytest.mark.guarantee("Needed replicas are never removed")
@pytest.mark.parametrize("is_new_leader", [False, True])
def test_deletion_can_be_cancelled_while_its_keeper_verifies(store: MemoryStore, is_new_leader: bool) -> None:
    held, orders = put(store), DeletionOrders(store, store.delete_all)

    def verify_slowly() -> bool:
        orders.clear() if is_new_leader else orders.cancel([held.handle])
        return True

    orders.add([held.handle], verify_slowly)
    assert (orders.run_once(), store.handles()) == (0, [held.handle])


def test_registration_carries_the_boot_id(store: MemoryStore) -> None:
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, _):
        heartbeats.beat()
        assert [it.boot_id for it in master.take() if isinstance(it, RegisterServer)] == ["boot 1"]


def test_pending_deletions_are_bounded_and_deduplicated(store: MemoryStore) -> None:
    orders = DeletionOrders(store, store.delete_all)
    handles = [ChunkHandle(number.to_bytes(16, "big")) for number in range(ORDERS_WAITING_MAX + 5)]
    orders.add(handles)
    orders.add(handles[:10])
    orders.run_once()
    assert len(store.changes) == ORDERS_WAITING_MAX


def test_leader_is_found_through_a_hint(store: MemoryStore) -> None:
    with masters(3) as group:
        for master in group[:2]:
            master.is_leader = False
            master.leader_hint = group[2].address
        with make_heartbeats(store, *(master.address for master in group)) as (heartbeats, _):
            heartbeats.beat()
            assert kinds(group[2].take())[:2] == ["Heartbeat", "RegisterServer"]
            assert [master.connections for master in group] == [1, 0, 1]


def test_dead_leader_is_replaced_within_one_beat(store: MemoryStore) -> None:
    with masters(3) as group, make_heartbeats(store, *(master.address for master in group)) as (heartbeats, _):
        group[1].is_leader = group[2].is_leader = False
        heartbeats.beat()
        handle = put(store).handle
        group[0].stop()
        group[2].is_leader = True
        assert heartbeats.beat() == INTERVAL_S
        requests_seen = group[2].take()
        assert kinds(requests_seen) == ["Heartbeat", "RegisterServer", "Heartbeat", "ChunkReport", "Heartbeat"]
        assert [replica.handle for replica in heartbeats_of(requests_seen)[1].added] == [handle]


def test_deposed_leader_is_replaced_within_one_beat(store: MemoryStore) -> None:
    with masters(2) as group, make_heartbeats(store, *(master.address for master in group)) as (heartbeats, _):
        group[1].is_leader = False
        heartbeats.beat()
        group[0].is_leader, group[1].is_leader = False, True
        assert heartbeats.beat() == INTERVAL_S
        assert "RegisterServer" in kinds(group[1].take())


def test_hung_leader_is_skipped_after_a_timeout(store: MemoryStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat_module, "CONNECT_TIMEOUT_S", 1.0)
    hanging = Listener.bind("127.0.0.1:0")  # the kernel accepts, but there is no handshake
    try:
        with masters(1) as (master,), make_heartbeats(store, hanging.address, master.address) as (heartbeats, _):
            assert heartbeats.beat() == INTERVAL_S
            assert "RegisterServer" in kinds(master.take())
    finally:
        hanging.close()


def test_leader_search_retries_quickly(store: MemoryStore) -> None:
    with masters(2) as group, make_heartbeats(store, *(master.address for master in group)) as (heartbeats, _):
        for master, other in zip(group, reversed(group), strict=True):
            master.is_leader, master.leader_hint = False, other.address  # each master names the other as the leader
        assert heartbeats.beat() < INTERVAL_S
        leader = LeaderConnection([master.address for master in group], KEY)
        with pytest.raises(NoQuorum, match="no leader found"):
            leader.call(Heartbeat(SERVER, b"", 1, 1, 0, 0, ()), HeartbeatReply)
        leader.close()


def test_copy_orders_are_confirmed_and_failures_resent_until_acknowledged(store: MemoryStore) -> None:
    replicator = Replicator(store, KEY, CARD.address)
    order = CopyReplica(new_chunk_handle(), 1, 0, (), b"token")
    with masters(1) as (master,), make_heartbeats(store, master.address, replicator=replicator) as (heartbeats, _):
        heartbeats.beat()
        master.copies, master.copy_rate_max = [order], 1_000_000
        heartbeats.beat()
        master.take()
        assert replicator._bucket.rate == 1_000_000
        heartbeats.beat()
        (reported,) = heartbeats_of(master.take())
        assert (reported.copying, reported.copy_failures) == ((order.handle,), ())
        assert replicator.run_once() == 0  # the order lists no source
        master.refuse = lambda _message: OutcomeUnknown("no quorum just now")
        heartbeats.beat()
        (reported,) = heartbeats_of(master.take())
        assert (reported.copying, [failure.handle for failure in reported.copy_failures]) == ((), [order.handle])
        master.refuse = lambda _message: None
        for requests_seen in ([order.handle], []):
            heartbeats.beat()
            (reported,) = heartbeats_of(master.take())
            assert [failure.handle for failure in reported.copy_failures] == requests_seen


def test_finished_copies_trigger_an_early_heartbeat(store: MemoryStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat_module, "EARLY_BEAT_FRACTION", 0.0)
    replicator = Replicator(store, KEY, CARD.address)
    held, stop = put(store), threading.Event()
    order = CopyReplica(held.handle, held.length, held.crc, (), b"token")
    with (
        masters(1) as (master,),
        make_heartbeats(store, master.address, replicator=replicator, interval_s=1e6) as (heartbeats, _),
    ):
        thread = threading.Thread(target=heartbeats.run, args=(stop,), daemon=True)
        master.copies = [order]
        thread.start()
        wait_until(lambda: replicator.queue.status().copying == (held.handle,), 30, "the order is here")
        requests_seen = len(master.requests_seen)
        assert replicator.run_once() == 0  # the chunk is already stored, which must be reported
        wait_until(
            lambda: any(not beat.copying for beat in heartbeats_of(master.requests_seen[requests_seen:])),
            30,
            "an early heartbeat reports the copy",
        )
        stop.set()
        heartbeats.wake()
        thread.join(30)
        assert not thread.is_alive(), "stopping must not wait for the interval either"


def test_deletion_order_cancels_a_copy(store: MemoryStore) -> None:
    replicator = Replicator(store, KEY, CARD.address)
    order = CopyReplica(new_chunk_handle(), 1, 0, (), b"token")
    with masters(1) as (master,), make_heartbeats(store, master.address, replicator=replicator) as (heartbeats, _):
        heartbeats.beat()
        master.copies = [order]
        heartbeats.beat()
        master.orders = [DeleteReplica(order.handle)]
        heartbeats.beat()
        assert replicator.queue.take() is None


def test_corrupt_replica_is_flagged_and_deleted_one_is_not(store: MemoryStore) -> None:
    bad, deleted = put(store).handle, put(store).handle
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, _):
        heartbeats.beat()
        master.take()
        with store.open(bad) as opened:
            os.pwrite(opened.fd, b"\xff", 0)
        assert not store.verify(bad)
        store.delete(deleted)
        heartbeats.beat()
        (beat,) = heartbeats_of(master.take())
        assert (set(beat.removed), beat.corrupt) == ({bad, deleted}, (bad,))
        heartbeats.beat()
        (beat,) = heartbeats_of(master.take())
        assert (beat.removed, beat.corrupt) == ((), ())


def test_rejected_registration_is_logged_and_retried_with_backoff(
    store: MemoryStore, caplog: pytest.LogCaptureFixture
) -> None:
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, _):
        master.refuse = lambda message: (
            InvalidArgument("a data directory was copied") if isinstance(message, RegisterServer) else None
        )
        pauses = [heartbeats.beat() for _ in range(8)]
        assert pauses == sorted(pauses)
        assert pauses[-1] == REFUSED_PAUSE_MAX_S
        assert "registration_refused" in [record.message for record in caplog.records if record.levelname == "ERROR"]
        master.refuse = lambda _message: None
        assert heartbeats.beat() == INTERVAL_S


def test_thread_beats_until_it_is_stopped(store: MemoryStore) -> None:
    stop = threading.Event()
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, orders):
        seen = threading.Event()

        def see(message: Message) -> DfsError | None:
            if isinstance(message, ChunkReport):
                seen.set()
            return None

        master.refuse = see
        threads = [threading.Thread(target=worker.run, args=(stop,), daemon=True) for worker in (heartbeats, orders)]
        for thread in threads:
            thread.start()
        assert seen.wait(20)
        stop.set()
        orders.wake()
        for thread in threads:
            thread.join(20)
        assert not any(thread.is_alive() for thread in threads)


def test_unexpected_error_is_counted_and_heartbeats_continue(
    store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop, disks, before = threading.Event(), store.disks, unexpected()
    failures = iter([ZeroDivisionError("a bug")])

    def fail_once() -> object:
        for failure in failures:
            raise failure
        return disks()

    monkeypatch.setattr(store, "disks", fail_once)
    with masters(1) as (master,), make_heartbeats(store, master.address) as (heartbeats, _):
        thread = threading.Thread(target=heartbeats.run, args=(stop,), daemon=True)
        thread.start()
        wait_until(lambda: any(isinstance(message, Heartbeat) for message in master.requests_seen), 60, "it beats on")
        stop.set()
        heartbeats.wake()
        thread.join(20)
        reported = [message.unexpected_count for message in master.requests_seen if isinstance(message, Heartbeat)]
    assert unexpected()["heartbeat_failed"] == before.get("heartbeat_failed", 0) + 1
    assert sum(before.values()) < reported[0] <= sum(unexpected().values()), (
        "other tests in this process may also count"
    )

"""Tests of chunk allocation deadlines, server exclusion and connection pool eviction."""

import threading
import time
from collections.abc import Callable
from typing import cast

import pytest

from dfs.client.plan import ServerHealth
from dfs.client.rpc import connections as pool_module
from dfs.client.rpc.connections import ChannelPool, exchange
from dfs.client.rpc.masters import Masters
from dfs.client.write.allocation import Allocator, ChunkReserve
from dfs.errors import LimitExceeded, NoQuorum, NotEnoughServers, Overloaded
from dfs.net.blocking.channel import Channel, Received
from dfs.net.messages import Allocate, AllocateReply, ErrorReply, Message, Ping
from dfs.net.parts import AllocatedChunk, ServerInfo
from dfs.net.security.auth import ClusterKey
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.runtime.clock import Deadline
from dfs.testing.clock import FakeClock

KEY = ClusterKey.from_secret(b"s" * 32, "demo")
THREADS = 4
TIMEOUT_S = 2.0  # far longer than a scheduling delay on a busy machine


def server(number: int) -> ServerInfo:
    return ServerInfo(ServerId(bytes([number]) * 16), f"c{number}", f"127.0.0.1:{number}", "", is_alive=True)


class UnresponsiveMasters:
    """A fake `Masters` whose calls block until their deadline."""

    def __init__(self) -> None:
        self.deadlines: list[Deadline] = []
        self.asked = threading.Event()

    def call(self, _message: Message, _reply: type[Message], deadline: Deadline, **_: bool) -> Message:
        self.deadlines.append(deadline)
        self.asked.set()
        while not deadline.has_passed:
            threading.Event().wait(deadline.remaining_s())
        raise NoQuorum("nobody leads")


class FewServers:
    """A fake `Masters` that refuses an allocation if it excludes too many servers."""

    def __init__(self, excluded_max: int) -> None:
        self.excluded_max = excluded_max
        self.asked: list[tuple[ServerId, ...]] = []

    def call(self, request: Allocate, _reply: type[Message], _deadline: Deadline, **_: bool) -> Message:
        self.asked.append(request.exclude)
        if len(request.exclude) > self.excluded_max:
            raise NotEnoughServers("too few")
        chunks = (AllocatedChunk(ChunkHandle(b"h" * 16), b"token", (0, 1, 2)),)
        return AllocateReply(chunks, tuple(server(n) for n in range(3)), 1 << 20, replication=3, commit_within_s=60)


class IdleChannel:
    """A fake `Channel` that stays idle in a pool."""

    is_broken = False
    via = ""

    def __init__(self) -> None:
        self.is_closed = False

    def wait_readable(self, _deadline: Deadline) -> bool:
        return False

    def close(self) -> None:
        self.is_closed = True


@pytest.mark.parametrize(("excluded_max", "tries"), [(2, 1), (1, 2), (0, 3)])
def test_server_that_failed_this_chunk_is_reused_last(excluded_max: int, tries: int) -> None:
    masters, health = FewServers(excluded_max), ServerHealth()
    failed_before, failed_now = server(7), server(8)
    health.failed(failed_before, time.monotonic())
    allocator = Allocator(ChunkReserve(cast(Masters, masters), health), 3, TIMEOUT_S)
    allocator.take([failed_now.server_id])
    now, before = failed_now.server_id, failed_before.server_id
    assert masters.asked == [(now, before), (now,), ()][:tries]


def test_chunks_allocated_ahead_are_not_tried_after_two_servers_have_failed() -> None:
    masters = FewServers(3)
    allocator = Allocator(ChunkReserve(cast(Masters, masters), ServerHealth()), 3, TIMEOUT_S)
    allocator._ready.extend(2 * [allocator.take()])
    allocator.take([server(7).server_id])
    assert len(masters.asked) == 1
    allocator.take([server(7).server_id, server(8).server_id])
    assert len(masters.asked) == 2, "only a call to the masters waits for the network"


def test_allocation_that_avoids_a_server_waits_for_starting_masters() -> None:
    class StartingMasters(FewServers):
        def call(self, *arguments, is_patient: bool = True) -> Message:
            if not is_patient:
                raise Overloaded("the masters have restarted")
            return super().call(*arguments)

    allocator = Allocator(ChunkReserve(cast(Masters, StartingMasters(3)), ServerHealth()), 3, TIMEOUT_S)
    assert allocator.take([server(8).server_id]).handle == b"h" * 16


def test_waiting_threads_share_allocation_deadline_and_error() -> None:
    masters = UnresponsiveMasters()
    allocator = Allocator(ChunkReserve(cast(Masters, masters), ServerHealth()), 0, TIMEOUT_S)
    begun_s: list[float] = []
    words: list[str] = []

    def take() -> None:
        begun_s.append(time.monotonic())
        with pytest.raises(NoQuorum) as caught:
            allocator.take()
        words.append(caught.value.message)

    threads = [threading.Thread(target=take) for _ in range(THREADS)]
    threads[0].start()
    assert masters.asked.wait(60)
    for thread in threads[1:]:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert words == ["nobody leads"] * THREADS
    latest_s = max(deadline.at_s for deadline in masters.deadlines)
    assert latest_s < max(begun_s) + 1.5 * TIMEOUT_S, "each waited for the whole time after the others"


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Callable[..., object]:
    monkeypatch.setattr(Channel, "connect", lambda *_, **__: IdleChannel())
    return Channel.connect


@pytest.mark.usefixtures("connect")
def test_expired_channels_do_not_fill_the_pool() -> None:
    clock = FakeClock()
    pool = ChannelPool(KEY, clock)
    lent = []
    for number in range(pool_module.IDLE_MAX):
        with pool.channel(f"10.0.0.{number}:1", Deadline.after(1)) as channel:
            lent.append(cast(IdleChannel, channel))
    clock.advance(pool_module.IDLE_AGE_MAX_S + 1)
    for _ in range(2):
        with pool.channel("10.0.1.1:1", Deadline.after(1)) as channel:
            lent.append(cast(IdleChannel, channel))
    assert lent[-1] is lent[-2]
    assert all(old.is_closed for old in lent[: pool_module.IDLE_MAX])
    pool.close()
    assert lent[-1].is_closed


def test_connection_error_reply_is_not_a_protocol_error() -> None:
    class Talking:
        address = "10.0.0.1:1"

        def send(self, *_: object, **__: object) -> None: ...

        def receive(self, _deadline: Deadline) -> Received:
            return Received(ErrorReply.of(LimitExceeded("too many connections")), 0, 0, 0)

    with pytest.raises(LimitExceeded, match="too many"):
        exchange(cast(Channel, Talking()), Ping(), Deadline.after(1))

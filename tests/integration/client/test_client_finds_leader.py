"""Leader discovery among dead, paused, foreign and leaderless masters. Uses scripted masters on real sockets."""

import socket
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from dfs.client.rpc import masters as discovery
from dfs.client.rpc.connections import ChannelPool
from dfs.client.rpc.masters import Calls, Masters
from dfs.errors import (
    AlreadyExists,
    AuthenticationFailed,
    ConnectionFailed,
    DeadlineExceeded,
    DfsError,
    InvalidArgument,
    NoQuorum,
    NotEnoughServers,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
)
from dfs.net.blocking.channel import Channel
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.messages import (
    Done,
    ErrorReply,
    GetMasterStatus,
    GetMasterStatusReply,
    MakeDirectory,
    Message,
    Ping,
    Pong,
    Stat,
    StatReply,
)
from dfs.net.parts import CallId, MasterStatus
from dfs.net.security.auth import ClusterKey
from dfs.net.security.caller import KeyGate
from dfs.runtime.clock import Deadline
from tests.support.credentials import both_credentials
from tests.support.waiting import wait_for_error

pytestmark = pytest.mark.long

KEY = ClusterKey.from_secret(b"s" * 32, "test")
ACCESS_KEY = ClusterKey.from_access_key(KEY.derive_access_key(b"k" * 16, 1))
OTHER_KEY = ClusterKey.from_secret(b"x" * 32, "test")
PONG = Pong("m", "master", "1")
SHORT_S = 1.0  # for calls that are expected to time out; long enough for a busy machine


class ScriptedMaster:
    """A fake master. `script` returns a reply, an error, or None for no reply, or raises `HangUp` to disconnect."""

    def __init__(self, script: Callable[[Message], Message | DfsError | None], key: ClusterKey = KEY) -> None:
        self.script = script
        self.requests: list[Message] = []
        listener = Listener.bind("127.0.0.1:0")
        self.address = listener.address
        self._stop = threading.Event()
        limits = ServeLimits(drain_s=0.3)
        self._thread = threading.Thread(
            target=serve_forever,
            args=(listener, key, self._serve, limits, self._stop),
            kwargs={"gate": KeyGate(lambda *_: None)},
        )
        self._thread.start()

    def _serve(self, channel: Channel) -> None:
        while True:
            received = channel.receive(Deadline.after(30))
            self.requests.append(received.message)
            try:
                answer = self.script(received.message)
            except HangUp:
                return
            if isinstance(answer, DfsError):
                answer = ErrorReply.of(answer)
            if answer is None:
                self._stop.wait(30)
                return
            channel.send(answer, Deadline.after(60), request_id=received.request_id)

    def stop(self) -> None:
        self._stop.set()
        self._thread.join()


class HangUp(Exception):
    """Makes the fake master close the connection without a reply."""


class Cluster:
    def __init__(self, client_key: ClusterKey) -> None:
        self._client_key = client_key
        self.started: list[ScriptedMaster] = []
        self.pools: list[ChannelPool] = []
        self._held: list[socket.socket] = []

    def start(self, script: Callable[[Message], Message | DfsError | None], key: ClusterKey = KEY) -> ScriptedMaster:
        self.started.append(ScriptedMaster(script, key))
        return self.started[-1]

    def dead_address(self) -> str:
        """Return an address that refuses connections for the rest of the test."""
        held = socket.socket()
        self._held.append(held)
        held.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{held.getsockname()[1]}"

    def masters(self, *addresses: str, attempt_timeout_s: float = 60.0, unreachable_grace_s: float = 0.2) -> Masters:
        """Return a `Masters` client. Only tests with an unresponsive master need a short `attempt_timeout_s`."""
        self.pools.append(ChannelPool(self._client_key))
        return Masters(
            "test",
            addresses,
            self.pools[-1],
            attempt_timeout_s=attempt_timeout_s,
            unreachable_grace_s=unreachable_grace_s,
        )

    def close(self) -> None:
        for pool in self.pools:
            pool.close()
        for master in self.started:
            master.stop()
        for held in self._held:
            held.close()


@pytest.fixture
def cluster(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Use long discovery timeouts: the fake masters always complete the handshake and answer status requests."""
    monkeypatch.setattr(discovery, "CONNECT_TIMEOUT_S", 60.0)
    monkeypatch.setattr(discovery, "OPINION_TIMEOUT_S", 60.0)
    uses_key = "credential" in request.fixturenames and request.getfixturevalue("credential") == "key"
    running = Cluster(ACCESS_KEY if uses_key else KEY)
    yield running
    running.close()


def status_of(role: str) -> MasterStatus:
    return MasterStatus("m", role, 1, 1, 1, "m", "1", 1.0)


def ping(masters: Masters, timeout_s: float = 60.0) -> Pong:
    return masters.call(Ping(), Pong, Deadline.after(timeout_s))


def make(masters: Masters, timeout_s: float = 60.0) -> Done:
    return Calls(masters).call(lambda call: MakeDirectory(call, "/x"), Done, Deadline.after(timeout_s))


def points_to(address: str) -> Callable[[Message], DfsError]:
    return lambda _: NotLeader("not me", leader=address)


# --- discovery ----------------------------------------------------------------------------------------------


@both_credentials
def test_one_reachable_follower_is_enough_to_find_the_leader(cluster: Cluster) -> None:
    leader = cluster.start(lambda _: PONG)
    follower = cluster.start(points_to(leader.address))
    masters = cluster.masters(cluster.dead_address(), follower.address, cluster.dead_address())
    assert ping(masters) == PONG
    assert leader.address in masters.addresses


def test_the_leader_is_cached(cluster: Cluster) -> None:
    leader = cluster.start(lambda _: PONG)
    follower = cluster.start(points_to(leader.address))
    masters = cluster.masters(follower.address, leader.address)
    for _ in range(5):
        ping(masters)
    assert len(follower.requests) == 1
    assert len(leader.requests) == 5


def test_redirect_loop_is_bounded(cluster: Cluster) -> None:
    first = cluster.start(lambda _: NotLeader("not me", leader=second.address))
    second = cluster.start(points_to(first.address))

    def call() -> None:
        first.requests.clear()
        ping(cluster.masters(first.address, second.address), timeout_s=SHORT_S)

    wait_for_error(call, NoQuorum)
    assert len(first.requests) < 30


@both_credentials
def test_client_waits_for_an_election(cluster: Cluster) -> None:
    answers: Iterator[Message | DfsError] = iter([NoQuorum("no leader"), NotLeader("not me"), PONG])
    master = cluster.start(lambda _: next(answers))
    assert ping(cluster.masters(master.address)) == PONG


def test_unresponsive_leader_costs_only_one_attempt(cluster: Cluster) -> None:
    paused = cluster.start(lambda _: None)
    leader = cluster.start(lambda _: PONG)
    masters = cluster.masters(paused.address, leader.address, attempt_timeout_s=2 * SHORT_S)
    assert ping(masters) == PONG
    assert len(paused.requests) == 1
    for _ in range(3):
        ping(masters)
    assert len(paused.requests) == 1


def test_slow_leader_gets_a_longer_timeout_on_retry(cluster: Cluster) -> None:
    def slowly(_: Message) -> Message:
        time.sleep(0.5)  # simulated latency, longer than the first attempt's timeout
        return PONG

    master = cluster.start(slowly)
    assert ping(cluster.masters(master.address, attempt_timeout_s=0.2)) == PONG


@both_credentials
def test_dead_pooled_connection_is_replaced(cluster: Cluster) -> None:
    master = cluster.start(lambda _: PONG)
    masters = cluster.masters(master.address)
    ping(masters)
    master.script = lambda _: (_ for _ in ()).throw(HangUp())
    with pytest.raises(DfsError):
        ping(masters, timeout_s=0.2)
    master.script = lambda _: PONG
    assert ping(masters) == PONG


# --- errors -------------------------------------------------------------------------------------------------


def test_error_names_every_unreachable_master(cluster: Cluster) -> None:
    addresses = [cluster.dead_address() for _ in range(3)]
    with pytest.raises(ConnectionFailed) as caught:
        ping(cluster.masters(*addresses), timeout_s=30)
    assert all(address in caught.value.message for address in addresses)
    assert len(caught.value.message) <= 250


def test_no_quorum_error_reports_the_state_of_each_master(cluster: Cluster) -> None:
    alone = cluster.start(lambda _: NotLeader("I follow nobody"))
    gone = cluster.dead_address()
    addresses = alone.address, gone, cluster.dead_address()
    texts = "no quorum", f"{alone.address}: has no leader", f"{gone}: connection refused", "2 of 3 are running"
    error = wait_for_error(lambda: ping(cluster.masters(*addresses), timeout_s=SHORT_S), NoQuorum, *texts)
    assert len(error.message) <= 250


@pytest.mark.guarantee("Failover is a short pause")
def test_call_abandons_an_unresponsive_leader_after_a_new_election(cluster: Cluster) -> None:
    is_elected = threading.Event()
    paused = cluster.start(lambda _: None)

    def answer(message: Message) -> Message | DfsError:
        if isinstance(message, GetMasterStatus):
            status = GetMasterStatusReply(status_of("leader" if is_elected.is_set() else "follower"), "test")
            is_elected.set()  # the next status request sees the new leader
            return status
        return PONG if is_elected.is_set() else NotLeader("not me", leader=paused.address)

    new_leader = cluster.start(answer)
    masters = cluster.masters(paused.address, new_leader.address, attempt_timeout_s=6.0)
    assert ping(masters, timeout_s=60.0) == PONG
    asked = [type(message) for message in new_leader.requests]
    assert asked == [GetMasterStatus, GetMasterStatus, Ping], "two status probes, each after a quarter of the timeout"
    assert [type(message) for message in paused.requests] == [Ping]


def test_call_to_a_slow_leader_is_not_resent_without_a_new_leader(cluster: Cluster) -> None:
    was_probed = threading.Event()

    def answer_late(_: Message) -> Message:
        assert was_probed.wait(60)
        return PONG

    def follow(message: Message) -> Message | DfsError:
        assert isinstance(message, GetMasterStatus), "the call must not be sent to a follower"
        was_probed.set()
        return GetMasterStatusReply(status_of("follower"), "test")

    slow = cluster.start(answer_late)
    follower = cluster.start(follow)
    assert ping(cluster.masters(slow.address, follower.address, attempt_timeout_s=4.0), timeout_s=60.0) == PONG
    assert [type(message) for message in slow.requests] == [Ping]


def test_error_reports_how_long_the_master_was_unresponsive(cluster: Cluster) -> None:
    master = cluster.start(lambda _: None)
    with pytest.raises(ConnectionFailed, match=r"no answer within (0\.\d+|[1-9](\.\d)?) s"):  # not the attempt's limit
        ping(cluster.masters(master.address, attempt_timeout_s=60), timeout_s=SHORT_S)


def test_wrong_secret_fails_immediately(cluster: Cluster) -> None:
    master = cluster.start(lambda _: PONG, OTHER_KEY)
    with pytest.raises(AuthenticationFailed):
        ping(cluster.masters(master.address, cluster.dead_address()), timeout_s=60)


@both_credentials
def test_master_with_another_secret_does_not_hide_the_others(cluster: Cluster) -> None:
    foreign = cluster.start(lambda _: PONG, OTHER_KEY)
    leader = cluster.start(lambda _: PONG)
    assert ping(cluster.masters(foreign.address, leader.address)) == PONG


def test_permanent_error_is_not_retried(cluster: Cluster) -> None:
    leader = cluster.start(lambda _: NotFound("/x is not there"))
    with pytest.raises(NotFound):
        cluster.masters(leader.address).call(Stat("/x"), StatReply, Deadline.after(60))
    assert len(leader.requests) == 1


def test_overloaded_leader_is_retried_and_its_last_error_is_raised(cluster: Cluster) -> None:
    answers: Iterator[Message | DfsError] = iter([Overloaded("later"), PONG])
    leader = cluster.start(lambda _: next(answers))
    assert ping(cluster.masters(leader.address)) == PONG
    leader.script = lambda _: NotEnoughServers("no server")
    wait_for_error(lambda: ping(cluster.masters(leader.address), timeout_s=SHORT_S), NotEnoughServers)


def test_call_without_retries_raises_a_transient_error(cluster: Cluster) -> None:
    leader = cluster.start(lambda _: NotEnoughServers("no server"))
    with pytest.raises(NotEnoughServers):
        cluster.masters(leader.address).call(Ping(), Pong, Deadline.after(60), is_patient=False)
    assert len(leader.requests) == 1


def test_closed_client_fails_immediately(cluster: Cluster) -> None:
    leader = cluster.start(lambda _: PONG)
    masters = cluster.masters(leader.address)
    ping(masters)
    cluster.pools[-1].close()
    with pytest.raises(InvalidArgument, match="closed"):
        ping(masters, timeout_s=60)


# --- exactly once -----------------------------------------------------------------------------------------------


def received_call_ids(*masters: ScriptedMaster) -> set[CallId]:
    return {message.call for master in masters for message in master.requests if isinstance(message, MakeDirectory)}


@both_credentials
def test_a_call_whose_reply_was_lost_is_resent_under_the_same_id(cluster: Cluster) -> None:
    deaths = iter([True, True, False])

    def script(_: Message) -> Message:
        if next(deaths):
            raise HangUp
        return Done()

    leader = cluster.start(script)
    assert make(cluster.masters(leader.address)) == Done()
    assert len(leader.requests) == 3
    assert len(received_call_ids(leader)) == 1


@both_credentials
def test_a_call_to_a_paused_leader_goes_to_the_next_one_under_the_same_id(cluster: Cluster) -> None:
    paused = cluster.start(lambda _: None)
    new_leader = cluster.start(lambda _: Done())
    assert make(cluster.masters(paused.address, new_leader.address, attempt_timeout_s=SHORT_S)) == Done()
    assert len(received_call_ids(paused, new_leader)) == 1


@both_credentials
def test_unknown_outcome_is_retried_under_the_same_id(cluster: Cluster) -> None:
    replies: Iterator[Message | DfsError] = iter(
        [OutcomeUnknown("?"), NotLeader("election"), AlreadyExists("the first")]
    )
    leader = cluster.start(lambda _: next(replies))
    with pytest.raises(AlreadyExists):
        make(cluster.masters(leader.address))
    assert len(leader.requests) == 3
    assert len(received_call_ids(leader)) == 1


def test_unanswered_mutation_is_reported_as_indeterminate(cluster: Cluster) -> None:
    master = cluster.start(lambda _: None)
    error = wait_for_error(lambda: make(cluster.masters(master.address), timeout_s=SHORT_S), DeadlineExceeded)
    assert error.may_have_happened
    assert "may or may not have been applied" in error.message
    assert master.address in error.message


def revoking_masters(cluster, monkeypatch):
    """Return a client of a follower, a dead master, and a leader that revokes the key instead of replying."""
    revoked = threading.Event()

    def revoke(_):
        revoked.set()
        raise HangUp

    leader, dead = cluster.start(revoke), cluster.dead_address()
    masters = cluster.masters(cluster.start(points_to(leader.address)).address, dead, leader.address)
    take = cluster.pools[-1].take

    def take_unless_revoked(address, deadline, **options):
        if revoked.is_set() and address != dead:
            raise AuthenticationFailed("the key was revoked")
        return take(address, deadline, **options)

    monkeypatch.setattr(cluster.pools[-1], "take", take_unless_revoked)
    return masters


@pytest.mark.parametrize("call", [ping, make])
def test_call_interrupted_by_a_revocation_fails_before_its_deadline(cluster, monkeypatch, call):
    with pytest.raises(AuthenticationFailed, match="was revoked") as caught:
        call(revoking_masters(cluster, monkeypatch), timeout_s=3600)
    assert caught.value.may_have_happened == (call is make)


def test_unanswered_mutation_is_retried_while_only_a_minority_refuses_the_client(cluster):
    replies = iter([None, None, Done()])

    def script(_):
        if (reply := next(replies)) is None:
            raise HangUp
        return reply

    foreign, leader = cluster.start(lambda _: Done(), OTHER_KEY), cluster.start(script)
    assert make(cluster.masters(foreign.address, cluster.dead_address(), leader.address)) == Done()


def test_mutation_refused_by_every_master_raises_no_quorum(cluster: Cluster) -> None:
    master = cluster.start(lambda _: NotLeader("not me"))
    wait_for_error(lambda: make(cluster.masters(master.address), timeout_s=SHORT_S), NoQuorum)


@pytest.mark.guarantee("Requests are applied exactly once")
def test_mutation_is_not_resent_after_its_session_may_have_expired(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = [0.0]
    monkeypatch.setattr("dfs.client.rpc.masters.boot_s", lambda: now_s[0])

    def sleeps(_: Message) -> Message:
        now_s[0] += 2 * 3600.0  # the client's host is suspended before the reply arrives
        raise HangUp

    master = cluster.start(sleeps)
    masters = cluster.masters(master.address, unreachable_grace_s=5.0)
    with pytest.raises(DeadlineExceeded) as caught:
        make(masters, timeout_s=30.0)
    assert caught.value.may_have_happened
    assert len(master.requests) == 1

"""Link checks stay within their bound over hours of virtual time, and still find a bad link and its recovery."""

from collections.abc import Callable

import pytest

from dfs.chunk.link_meter import SAMPLE_S
from dfs.chunk.replication.link_allowance import LinkAllowance
from dfs.chunk.replication.link_checks import MESSAGE_SIZE_MIN, PACKET_COUNT, PACKET_SIZE, checked_speed
from dfs.config import MIB
from dfs.master.servers.links import Links
from dfs.master.servers.suspects import Leaders, Verdict, Vitals, judge
from dfs.net.messages import LinkUrgency
from dfs.net.parts import LinkSample
from dfs.rules.protection import Location
from dfs.system.network_counters import Sent

pytestmark = pytest.mark.long
MBIT, HOUR_S = 125_000, 3600


class Network:
    """Machines whose links have the speed and loss of their worse end. A check is reported two heartbeats later."""

    def __init__(self, mbit: int, write_rate: int, names: str = "abc") -> None:
        self.speeds, self.losses = dict.fromkeys(names, mbit * MBIT), dict.fromkeys(names, 0)
        self.write_rate, self.transfer_speed = write_rate, lambda _: 0  # of the real transfers between two machines
        self.links, self.verdict, self.now_s, self.written_size = Links(1.0), Verdict(), 0, 0
        self.allowances = {name: LinkAllowance(0) for name in names}
        self.sent_size, self._orders = 0, {name: {} for name in names}
        self._running: list[tuple[int, str, str, LinkSample]] = []

    def speed(self, ends: str) -> int:
        return min(map(self.speeds.get, ends))

    def _check(self, ends: str, size_max: int) -> None:
        allowance, usual_speed = self.allowances[ends[0]], round(self.verdict.usual_speed)
        size = MESSAGE_SIZE_MIN
        while size < SAMPLE_S * self.speed(ends):
            size = 2 * size + MESSAGE_SIZE_MIN
        size = min(size, size_max)
        speed, is_presumed = checked_speed(Sent(size, elapsed_s := size / self.speed(ends)), elapsed_s, usual_speed)
        sample = LinkSample(ends[1], speed, 100, max(map(self.losses.get, ends)), True, is_presumed)
        self._running.append((self.now_s + 2, *ends, sample))
        allowance.record(sample, size_max)
        wire_size = round(1.1 * size + 1.5 * PACKET_COUNT * PACKET_SIZE)
        allowance.spend(wire_size)
        self.sent_size += wire_size

    def step(self) -> None:
        self.now_s, self.written_size = self.now_s + 1, self.written_size + self.write_rate
        for at_s, one, other, sample in self._running:
            if at_s == self.now_s:
                self.links.record(one, other, sample, self.now_s)
        self._running = [it for it in self._running if it[0] > self.now_s]
        for ends in "ab", "bc", "ca":
            if speed := self.transfer_speed(ends):
                resent_count = 10 * max(map(self.losses.get, ends))
                self.links.record(*ends, LinkSample("", speed, 1000, resent_count), self.now_s)
        self.links.expire(self.now_s)
        servers = [Vitals(Location(it.encode(), it, it), 10, 0, 0) for it in self.speeds]
        self.verdict = judge(servers, self.links, self.now_s, self.verdict, Leaders())
        for (one, other), urgency in self.links.due_checks([*self.speeds], self.now_s).items():
            self._orders[one][other] = max(urgency, self._orders[one].get(other, urgency))
        for one, allowance in self.allowances.items():
            allowance.refill(self.written_size, self.now_s)
            while chosen := allowance.choose(self._orders[one], round(self.verdict.usual_speed)):
                del self._orders[one][chosen[0]]
                self._check(one + chosen[0], chosen[1])

    def suspects_over(self, seconds: int) -> list[str]:
        """Let the time pass, and return each state that the verdict was in."""
        states: list[str] = []
        for _ in range(seconds):
            self.step()
            if [state := b"".join(sorted(self.verdict.suspects)).decode()] != states[-1:]:
                states.append(state)
        return states


def slow(network: Network, factor: int = 10) -> None:
    network.speeds["b"] //= factor


def lossy(network: Network) -> None:
    network.losses["b"] = 5


def throttled_client(network: Network) -> None:
    network.transfer_speed = lambda _: MBIT


@pytest.mark.parametrize(
    ("mbit", "write_rate", "condition"),
    [
        (10_000, 0, lambda _: None),
        (10_000, 50_000, throttled_client),
        (100, 0, lambda it: slow(it, 3.5)),
        (100, 1000, slow),
    ],
)
def test_checks_of_an_hour_are_bounded(mbit: int, write_rate: int, condition: Callable[[Network], None]) -> None:
    network = Network(mbit, write_rate)
    condition(network)
    network.suspects_over(HOUR_S)
    first_size = network.sent_size
    network.suspects_over(HOUR_S)
    assert first_size <= 3 * (17 * MIB + write_rate * HOUR_S / 15)  # with what a server starts with
    assert 0 < network.sent_size - first_size <= 3 * (9.5 * MIB + write_rate * HOUR_S / 15)


def test_little_credit_for_writes_is_saved_for_later() -> None:
    network = Network(10_000, 1000 * MIB)
    network.suspects_over(10)
    network.write_rate = 0
    network.sent_size = 0
    throttled_client(network)
    network.suspects_over(600)
    assert 0 < network.sent_size < 3 * 64 * MIB


@pytest.mark.parametrize("fault", [slow, lossy])
@pytest.mark.parametrize(("mbit", "write_rate"), [(100, MIB), (1000, 2 * MIB), (10_000, 20 * MIB)])
def test_bad_link_is_named_and_cleared_under_load(mbit: int, write_rate: int, fault: Callable[[Network], None]) -> None:
    network = Network(mbit, write_rate)
    network.transfer_speed = lambda ends: network.speed(ends) if network.now_s % 4 == 0 else 0
    assert network.suspects_over(120) == [""]
    fault(network)
    assert network.suspects_over(30) == ["", "b"]
    assert network.suspects_over(200) == ["b"]
    network.speeds["b"], network.losses["b"] = mbit * MBIT, 0
    assert network.suspects_over(60 if fault is slow else 180) == ["b", ""]


@pytest.mark.parametrize("fault", [slow, lossy])
def test_fault_soon_after_another_is_named_although_it_stops_the_writes(fault: Callable[[Network], None]) -> None:
    network = Network(100, MIB)
    network.transfer_speed = lambda ends: network.speed(ends) if network.now_s % 4 == 0 else 0
    network.suspects_over(30)
    for _ in range(6):
        fault(network)
        network.write_rate = 0
        assert network.suspects_over(40)[-1] == "b"
        network.suspects_over(20)
        network.speeds["b"], network.losses["b"], network.write_rate = 100 * MBIT, 0, MIB
        assert any(network.suspects_over(1) == [""] for _ in range(300))
        network.suspects_over(10)


def test_link_is_cleared_although_another_is_always_in_doubt() -> None:
    network = Network(100, MIB)
    network.suspects_over(30)
    slow(network)
    assert network.suspects_over(60) == ["", "b"]
    network.transfer_speed = lambda ends: MBIT if ends == "ca" else 0  # the suspect gets no real transfers
    network.suspects_over(300)
    network.speeds["b"] = 100 * MBIT
    assert network.suspects_over(120) == ["b", ""]


@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_bad_link_is_named_and_cleared_without_writes(names: str) -> None:
    network = Network(10_000, 0, names)
    assert network.suspects_over(60) == [""]
    slow(network, 1000)
    assert network.suspects_over(1800) == ["", "b"]
    network.speeds["b"] = 10_000 * MBIT
    assert network.suspects_over(1800) == ["b", ""]


def test_check_that_reaches_its_size_limit_does_not_count_against_a_link() -> None:
    network = Network(10_000, 0)
    network.transfer_speed = lambda ends: {"ab": network.speed(ends), "bc": MBIT, "ca": MBIT}[ends]
    assert network.suspects_over(300) == [""]


def test_routine_checks_find_a_fault_that_stops_all_transfers_soon_after_another() -> None:
    network = Network(100, 2 * MIB)
    network.suspects_over(30)
    for _ in range(4):
        lossy(network)
        assert network.suspects_over(30)[-1] == "b"
        network.suspects_over(30)
        network.losses["b"] = 0
        assert any(network.suspects_over(1) == [""] for _ in range(300))
        network.suspects_over(10)


@pytest.mark.parametrize("write_rate", [20 * MIB, 100 * MIB])
def test_servers_save_up_to_measure_a_fast_link_that_stays_in_doubt(write_rate: int) -> None:
    network = Network(10_000, write_rate)
    throttled_client(network)
    network.suspects_over(60)
    slow(network)
    network.transfer_speed = network.speed
    assert network.suspects_over(180) == ["", "b"]


def test_old_checks_of_a_link_outside_the_ring_do_not_hide_a_slow_machine() -> None:
    network = Network(100, 20 * MIB, "abcdef")
    for _ in range(3):
        network.links.record("b", "e", LinkSample("", 100 * MBIT, is_check=True), 0)
    network.suspects_over(30)
    slow(network)
    assert network.suspects_over(60) == ["", "b"]


def test_check_of_a_failed_link_does_not_wait_for_a_large_sample() -> None:
    allowance = LinkAllowance(0)
    allowance.record(LinkSample("b", 1000 * MBIT, is_check=True), 10 * MIB)
    assert not allowance.choose({"b": LinkUrgency.DOUBTED}, 5000 * MBIT)
    assert allowance.choose({"b": LinkUrgency.CHANGING}, 5000 * MBIT)

"""The leader's view of chunk servers: liveness, registration and transitions."""

from msgspec.structs import replace

from dfs.master.servers.view import NEVER_SEEN_S, ClusterView, Liveness, Transition
from dfs.net.messages import Heartbeat
from dfs.net.parts import ClientTraffic, DiskReport
from dfs.rules.ids import ServerId

A, B = ServerId(b"a" * 16), ServerId(b"b" * 16)
HOME, AWAY = "10.0.0.1:7500", "10.0.0.2:7500"


def view() -> ClusterView:
    fresh = ClusterView(heartbeat_interval_s=1.0, dead_after_s=10.0)
    fresh.reset(100.0)
    return fresh


def beat(server_id: ServerId, incarnation: bytes = b"1", free: int = 500) -> Heartbeat:
    return Heartbeat(server_id, incarnation, 1000, free, 3, 1, (DiskReport("/d", 1000, free, 3, "ok"),))


def test_server_becomes_late_then_dead_and_a_heartbeat_revives_it() -> None:
    it = view()
    it.register(A, b"1", HOME, 1000, 100.0)
    assert it.liveness(A, 103.0) is Liveness.ALIVE
    assert it.liveness(A, 103.1) is Liveness.LATE
    assert it.liveness(A, 110.0) is Liveness.LATE
    assert it.liveness(A, 110.1) is Liveness.DEAD
    assert it.record_heartbeat(beat(A), 120.0)
    assert it.liveness(A, 120.0) is Liveness.ALIVE


def test_new_leader_presumes_servers_alive_only_for_dead_after() -> None:
    it = view()
    assert it.liveness(A, 110.0) is Liveness.LATE
    assert it.offered([A, B], 110.0) == {A, B}
    assert it.liveness(A, 110.1) is Liveness.DEAD
    assert it.offered([A, B], 110.1) == set()
    assert it.age_s(A, 105.0) == NEVER_SEEN_S


def test_client_traffic_grows_only_by_what_is_new_to_this_leader() -> None:
    it = view()

    def totals_after(incarnation: bytes, read_size: int) -> tuple[int, int]:
        it.register(A, incarnation, HOME, 1000, 100.0)
        it.record_heartbeat(replace(beat(A, incarnation), traffic=ClientTraffic(read_size, 2 * read_size)), 100.0)
        return it.client_read_size, it.client_written_size

    assert totals_after(b"1", 1000) == (0, 0), "the traffic of earlier terms is not a burst"
    assert totals_after(b"1", 1010) == totals_after(b"1", 1005) == totals_after(b"1", 1010) == (10, 20)
    assert totals_after(b"2", 3) == (13, 26)
    assert totals_after(b"3", 5) == (18, 36), "a restart counts even if the counter has not decreased"
    it.reset(100.0)
    assert totals_after(b"3", 500) == (18, 36)


def test_reset_clears_the_view() -> None:
    it = view()
    it.register(A, b"1", HOME, 1000, 100.0)
    it.reset(200.0)
    assert it.get(A) is None
    assert not it.record_heartbeat(beat(A), 200.0)
    assert it.liveness(A, 201.0) is Liveness.LATE


def test_heartbeat_from_another_incarnation_is_rejected() -> None:
    it = view()
    it.register(A, b"1", HOME, 1000, 100.0)
    assert not it.record_heartbeat(beat(A, b"2"), 105.0)
    assert it.age_s(A, 105.0) == 5.0


def test_restart_at_the_same_address_is_accepted_immediately() -> None:
    it = view()
    it.register(A, b"1", HOME, 1000, 100.0)
    assert it.duplicate_of(A, b"2", HOME, 100.1) is None
    it.register(A, b"2", HOME, 1000, 100.1)
    assert it.known(A, b"2") is not None
    assert it.known(A, b"1") is None


def test_a_copied_identity_is_refused_while_the_first_one_lives() -> None:
    it = view()
    it.register(A, b"1", HOME, 1000, 100.0)
    duplicate = it.duplicate_of(A, b"2", AWAY, 102.0)
    assert duplicate is not None
    assert duplicate.address == HOME
    assert it.duplicate_of(A, b"2", AWAY, 102.1) is None, "no heartbeat for two intervals: the server moved"


def test_the_same_incarnation_registers_again_without_losing_its_heartbeat() -> None:
    it = view()
    it.register(A, b"1", HOME, 1000, 100.0)
    it.record_heartbeat(beat(A), 101.0)
    it.register(A, b"1", HOME, 1000, 102.0)
    server = it.known(A, b"1")
    assert server is not None
    assert server.has_heartbeat
    assert it.age_s(A, 102.0) == 0.0


def test_wiped_server_makes_its_former_id_dead_immediately() -> None:
    it = view()
    it.register(A, b"1", HOME, 1000, 100.0)
    it.register(B, b"2", HOME, 1000, 101.0)
    assert it.liveness(A, 101.0) is Liveness.DEAD
    assert it.liveness(B, 101.0) is Liveness.ALIVE
    assert not it.record_heartbeat(beat(A), 101.5), "the former identity has to register again"


def test_promised_space_decays_with_heartbeats() -> None:
    it = view()
    it.register(A, b"1", HOME, 1000, 100.0)
    for _ in range(4):
        it.promise(A, 100)
    it.promise(B, 100)  # unknown: nothing to count
    it.record_heartbeat(beat(A), 101.0)
    server = it.get(A)
    assert server is not None
    assert (server.promised_size, server.promised_count) == (200, 1), "one of the four is the stream in the heartbeat"
    it.record_heartbeat(beat(A), 102.0)
    it.record_heartbeat(beat(A), 103.0)
    assert (server.promised_size, server.promised_count) == (50, 0)


def test_transitions_are_reported_once() -> None:
    it = view()
    it.register(A, b"1", HOME, 1000, 100.0)
    assert it.transitions([A, B], 100.0) == [Transition(A, None, Liveness.ALIVE), Transition(B, None, Liveness.LATE)]
    assert it.transitions([A, B], 101.0) == []
    assert it.transitions([A, B], 105.0) == [Transition(A, Liveness.ALIVE, Liveness.LATE)]
    assert it.transitions([A, B], 111.0) == [
        Transition(A, Liveness.LATE, Liveness.DEAD),
        Transition(B, Liveness.LATE, Liveness.DEAD),
    ]
    it.record_heartbeat(beat(A), 112.0)
    assert it.transitions([A, B], 112.0) == [Transition(A, Liveness.DEAD, Liveness.ALIVE)]


def test_master_pause_does_not_make_servers_unresponsive() -> None:
    it = view()
    it.register(A, b"1", HOME, 1000, 100.0)
    it.register(B, b"2", AWAY, 1000, 100.0)
    it.record_heartbeat(beat(B, b"2"), 160.0)  # its heartbeat was processed first after the pause
    it.discount_pause(58.0, 160.0)
    assert it.liveness(A, 160.0) is Liveness.ALIVE
    assert it.age_s(A, 160.0) == 2.0
    assert it.age_s(B, 161.0) == 1.0, "the last heartbeat is never moved into the future"

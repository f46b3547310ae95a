"""The one rule for a machine that limps: it works, but so badly that the cluster is better off without it. Pure.

A server limps only by comparison with the median of its peers, never by an absolute threshold alone: under overload
all are equally slow, and avoiding all of them would not help. Placement and reads avoid every server that limps while
others can take its place. Only those of one failure domain are *suspect*, and are treated like stopped ones: chunks are
written without them, and their master does not lead.

Links are measured by the kernel (`TCP_INFO`). Every server of a chain runs at the speed of the slowest, so the
durations of transfers would blame them all.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median, median_low
from typing import Final, NamedTuple

from dfs.master.servers.links import LOSS_MIN, WITNESS_COUNT, Links, Quality
from dfs.rules.formatting import size_text
from dfs.rules.ids import ServerId
from dfs.rules.protection import Location

SERVERS_MIN: Final = 3  # with only two servers, the median cannot identify the slow one
FAILING_WEIGHT: Final = 1e9  # stands for an infinite factor, which could not be doubled
SLOW_FACTOR: Final = 5.0  # a delay counts above this multiple of the median
RECOVERED_FACTOR: Final = 2.0  # and continues to count above this one
WAIT_FLOOR_MS: Final = 100.0  # a synchronous write faster than this is never considered slow
WAIT_SUSPECT_MS: Final = 300.0  # and one faster than this is not worth a copy
WAIT_HANGING_MS: Final = 5000.0
LATENESS_FLOOR_MS: Final = 500.0  # the same floor for heartbeat delay
PUNCTUAL_MS: Final = 100.0  # if most heartbeats are later, the cluster is overloaded, and absences are to be expected
ABSENCES_MIN: Final = 3  # recent ones, after which a server counts as flapping
SLOW_LINK_FACTOR: Final = 4.0  # a link counts as slow below this fraction of the usual speed
RECOVERED_LINK_FACTOR: Final = 3.0
CATCH_UP_S: Final = 60.0  # the time within which repair must copy its backlog

DISK, LINK, LOSS, DELAY = "disk", "link", "loss", "delay"  # the causes, as in `ServerStatus.slow_cause`


class Vitals(NamedTuple):
    """What the leader knows about a server that is not dead."""

    location: Location
    wait_ms: float  # of a small synchronous write
    lateness_ms: float  # of its heartbeats
    absence_count: int  # recent gaps in its heartbeats, and restarts


class Limp(NamedTuple):
    """How a server limps. `factor` is how many times worse it is than its peers, or infinite if it fails writes."""

    factor: float
    cause: str
    text: str
    is_severe: bool = True  # it may make the server a suspect
    speed: float = 0.0  # of its link in bytes per second, if that is the cause

    @property
    def is_failing(self) -> bool:
        return self.factor == math.inf


@dataclass(frozen=True, slots=True)
class Verdict:
    limping: Mapping[ServerId, Limp] = field(default_factory=dict)
    suspects: frozenset[ServerId] = frozenset()  # of `limping`; all are in one failure domain
    usual_speed: float = 0.0  # of a link, when the present slow links were found


class Leaders(NamedTuple):
    """The machines of the present leader and of its recent predecessors."""

    present: str = ""  # it is spared if another would do as well
    yielded: Collection[str] = ()  # for a bad link; that finding holds until the present leader has checked it


def judge(servers: Sequence[Vitals], links: Links, now_s: float, before: Verdict, leaders: Leaders) -> Verdict:
    """Return the servers that limp."""
    if len(servers) < SERVERS_MIN:
        return Verdict()
    locations = {it.location.server_id: it.location for it in servers}
    causes = {locations[it].machine: limp.cause for it, limp in before.limping.items() if it in locations}
    slow = {machine for machine, cause in causes.items() if cause in (LINK, LOSS)}
    # Once a machine is avoided the others are busy, and their checks get only a part of their links.
    usual_speed = max(links.usual_speed(), before.usual_speed if slow else 0.0)
    by_machine = _link_limps(links, {it.machine for it in locations.values()}, usual_speed, slow, leaders, now_s)
    usual = _usual(servers)
    limps = {}
    for server in servers:
        server_id, machine = server.location.server_id, server.location.machine
        found = [*_own_limps(server, usual, server_id in before.limping), *filter(None, [by_machine.get(machine)])]
        if found:  # a bad link explains delays and absences, so it is the better cause to name
            limps[server_id] = max(found, key=lambda it: (it.is_failing, it.is_severe, it.cause != DELAY, it.factor))
    severe = [
        (-_weight(it, server_id in before.suspects), server_id) for server_id, it in limps.items() if it.is_severe
    ]
    domain = locations[min(severe)[1]].domain if severe else None
    return Verdict(limps, frozenset(it for _, it in severe if locations[it].domain == domain), usual_speed)


def _weight(limp: Limp, is_suspect: bool) -> float:
    """Return how urgent it is to do without a server. The present suspect gives way only to a clearly worse one."""
    return min(limp.factor, FAILING_WEIGHT) * (RECOVERED_FACTOR if is_suspect else 1)


def _usual(servers: Sequence[Vitals]) -> Vitals:
    """Return the median server. With enough machines each counts once, however many servers it has."""
    machines = defaultdict[str, list[Vitals]](list)
    for server in servers:
        machines[server.location.machine].append(server)
    return _median([*map(_median, machines.values())] if len(machines) >= SERVERS_MIN else servers)


def _median(servers: Sequence[Vitals]) -> Vitals:
    return Vitals(
        servers[0].location,
        median(it.wait_ms for it in servers),
        median(it.lateness_ms for it in servers),
        median_low(it.absence_count for it in servers),
    )


def _own_limps(server: Vitals, usual: Vitals, has_limped: bool) -> Iterator[Limp]:
    factor = RECOVERED_FACTOR if has_limped else SLOW_FACTOR
    if server.wait_ms > max(WAIT_FLOOR_MS, factor * usual.wait_ms):
        times = math.inf if server.wait_ms >= WAIT_HANGING_MS else server.wait_ms / max(1.0, usual.wait_ms)
        text = f"a small write with fsync takes {server.wait_ms:.0f} ms"
        yield Limp(times, DISK, text, is_severe=server.wait_ms >= WAIT_SUSPECT_MS)
    if server.lateness_ms > max(LATENESS_FLOOR_MS, factor * usual.lateness_ms):
        times = server.lateness_ms / max(PUNCTUAL_MS, usual.lateness_ms)
        yield Limp(times, DELAY, f"its heartbeats are {server.lateness_ms:.0f} ms late")
    if server.absence_count >= ABSENCES_MIN * (1 + usual.absence_count) and usual.lateness_ms < PUNCTUAL_MS:
        yield Limp(SLOW_FACTOR, DELAY, f"it has been away {server.absence_count} times in a row")


def _link_limps(
    links: Links, machines: Collection[str], usual_speed: float, slow: Collection[str], leaders: Leaders, now_s: float
) -> dict[str, Limp]:
    """Return the machines whose links limp. Unless they are a minority, the network as a whole is at fault."""
    checked = {
        machine: {peer: quality for peer, quality in peers.items() if peer in machines}
        for machine, peers in links.checked(usual_speed).items()
        if machine in machines
    }
    unchecked = [it for it in leaders.yielded if it in machines and len(checked.get(it, ())) < WITNESS_COUNT]
    found = dict.fromkeys(unchecked, Limp(SLOW_LINK_FACTOR, LINK, "the previous leader found its link bad"))
    for machine, peers in checked.items():
        factor = RECOVERED_LINK_FACTOR if machine in slow else SLOW_LINK_FACTOR
        if limp := _link_limp(list(peers.values()), links.traffic(machine, now_s), usual_speed, factor):
            found[machine] = limp
    others = {machine: peers for machine, peers in checked.items() if machine not in found}
    found |= _cut_link(others, slow, leaders.present)
    return found if 2 * len(found) < len(machines) else {}


def _cut_link(checked: Mapping[str, Mapping[str, Quality]], slow: Collection[str], leading: str) -> dict[str, Limp]:
    """Choose one of two machines that cannot reach each other, although both reach others. No chain may have both."""
    known = {machine: peers for machine, peers in checked.items() if len(peers) >= WITNESS_COUNT}
    cuts = [
        (one, other) for one, peers in known.items() for other in peers if other in known and not peers[other].speed
    ]

    def innocence(machine: str) -> tuple[int, bool, bool]:
        return -sum(it.has_failures for it in known[machine].values()), machine == leading, machine not in slow

    worst = sorted(cuts, key=lambda cut: (innocence(cut[0]), cut))[:1]
    return {one: Limp(math.inf, LINK, f"its machine and {other} cannot exchange data") for one, other in worst}


def _link_limp(peers: Sequence[Quality], traffic: float, usual_speed: float, factor: float) -> Limp | None:
    """Judge a machine by its best link. One that moves much `traffic` is busy, and neither slow nor lossy."""
    if len(peers) < WITNESS_COUNT:
        return None
    checked, loss = max(it.speed for it in peers), min(it.loss for it in peers)
    speed = checked and max(checked, traffic)
    is_lossy = loss >= LOSS_MIN and 2 * traffic < usual_speed
    is_slow = factor * speed < usual_speed
    if not (is_lossy or is_slow):
        return None
    text = f"its link loses {loss:.0%} of the packets"
    if not is_lossy and speed:
        text = f"its link moves {size_text(round(speed))}/s, and those of the others {size_text(round(usual_speed))}/s"
    elif not is_lossy:
        text = "the other machines cannot send it data"
    cause = LOSS if is_lossy else LINK
    if is_slow and all(it.has_failures for it in peers):
        return Limp(math.inf, cause, text)
    times = max(SLOW_LINK_FACTOR, usual_speed / speed)
    return Limp(times, cause, text, speed=speed)


class CatchUp:
    """Decides whether repair keeps up with the chunks that are written without a suspect.

    If it does not, writes must wait for the suspect again, or a machine that is always slower would leave ever more
    data without its last copy. That lasts until the suspicion has ended and repair has caught up.
    """

    def __init__(self) -> None:
        self.is_behind = False
        self._start: tuple[float, int, int] | None = None  # of this period: its time, the backlog and the copies done

    def update(self, now_s: float, waiting_count: int, copied_count: int, *, has_suspect: bool) -> None:
        if not (has_suspect or waiting_count):
            self._start, self.is_behind = None, False
        elif self._start is None:
            self._start = (now_s, waiting_count, copied_count) if has_suspect else None
        elif now_s - self._start[0] >= CATCH_UP_S:
            self.is_behind |= copied_count - self._start[2] < min(self._start[1], waiting_count)
            self._start = now_s, waiting_count, copied_count

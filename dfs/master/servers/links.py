"""The leader's record of the links between machines, as the chunk servers have measured them. Pure.

Real transfers can only clear a link or cast doubt on it, because a client influences how they go. A link in doubt is
checked with test transfers between the servers (dfs.chunk.replication.link_checks), and only those count against it.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median_high
from typing import Final, NamedTuple

from dfs.net.messages import LinkUrgency
from dfs.net.parts import LinkSample

MACHINES_MIN: Final = 3  # a link between only two machines says nothing about which of them is slow
WITNESS_COUNT: Final = 2  # the other machines that check a machine's link
CHECKS_KEPT: Final = 3  # a link is as good as the best of this many checks
CHECKS_AGE_MAX_S: Final = 1800.0  # of a direction's newest check; a server without traffic can afford only a few
DIRECTION_AGE_MAX_S: Final = 60.0  # of a direction without checks
TRANSFER_AGE_MAX_S: Final = 5.0  # also of a machine's total traffic
ROUTINE_CHECK_S: Final = 15.0  # between samples of a link that is not in doubt
DOUBT_CHECK_S: Final = 1.0  # between checks of a link in doubt
KNOWN_CHECK_S: Final = 5.0  # between checks of a link that all kept checks have found bad
DOUBT_FACTOR: Final = 3.0  # a link that is this much slower than the usual speed is in doubt
LOSS_MIN: Final = 0.015  # as is one that resends this share of its packets


class Quality(NamedTuple):
    """The speed of a link in bytes per second, or 0 if nothing gets through, and the share of packets that it loses."""

    speed: float
    loss: float = 0.0
    has_failures: bool = False


@dataclass(slots=True)
class _Direction:
    """The samples of what one machine sends to another, each with the time of its report."""

    checks: deque[tuple[float, LinkSample]] = field(default_factory=lambda: deque(maxlen=CHECKS_KEPT))
    transfer: tuple[float, LinkSample] | None = None
    is_transfer_recent: bool = False
    ordered_s: float = -math.inf  # when the last check was ordered

    @property
    def latest(self) -> tuple[float, LinkSample] | None:
        return max(filter(None, (self.transfer, *self.checks)), key=lambda it: it[0], default=None)

    @property
    def active_s(self) -> float:
        """The time of the latest sample or order."""
        return max(self.ordered_s, (self.latest or (-math.inf,))[0])

    def speed(self) -> float:
        samples = [it for _, it in self.checks]
        if self.transfer is not None and self.is_transfer_recent:
            samples.append(self.transfer[1])
        return max((it.speed for it in samples), default=0)

    def checked(self, usual_speed: float) -> Quality | None:
        """Return the quality of this direction, or None if it has had too few checks."""
        if len(self.checks) < CHECKS_KEPT:
            return None
        checks = [it for _, it in self.checks]
        speed = max(self.speed(), usual_speed) if any(it.is_presumed for it in checks) else self.speed()
        return Quality(speed, _loss(checks), any(not it.speed for it in checks))


def _loss(samples: Sequence[LinkSample]) -> float:
    resent_count = sum(it.resent_count for it in samples)
    return resent_count / max(1, sum(it.segment_count for it in samples)) if resent_count > 1 else 0.0


class Links:
    """The samples of one leadership. A machine is named as in dfs.rules.protection."""

    def __init__(self, heartbeat_interval_s: float) -> None:
        scale = max(1.0, heartbeat_interval_s)  # orders and samples travel with the heartbeats
        self._direction_age_max_s, self._transfer_age_max_s = scale * DIRECTION_AGE_MAX_S, scale * TRANSFER_AGE_MAX_S
        self._directions = defaultdict[tuple[str, str], _Direction](_Direction)  # by sender and receiver
        self._traffic: dict[str, list[tuple[float, float]]] = {}  # by machine: the times and speeds of its reports

    def record(self, sender: str, receiver: str, sample: LinkSample, now_s: float) -> None:
        if sender != receiver and sample.is_check:
            self._directions[sender, receiver].checks.append((now_s, sample))
        elif sender != receiver:
            self._directions[sender, receiver].transfer = now_s, sample

    def record_traffic(self, machine: str, speed: float, now_s: float) -> None:
        self._traffic[machine] = [*self._recent_traffic(machine, now_s), (now_s, speed)]

    def traffic(self, machine: str, now_s: float) -> float:
        """Return the bytes per second that a machine has recently moved in total. Its link is at least that fast."""
        return max((speed for _, speed in self._recent_traffic(machine, now_s)), default=0.0)

    def _recent_traffic(self, machine: str, now_s: float) -> list[tuple[float, float]]:
        reports = self._traffic.get(machine, ())
        return [(at_s, speed) for at_s, speed in reports if now_s - at_s <= self._transfer_age_max_s]

    def forget(self, machine: str) -> None:
        """Drop the samples of a machine whose server has restarted, since it failed them while it was down."""
        for key in [key for key in self._directions if machine in key]:
            del self._directions[key]

    def expire(self, now_s: float) -> None:
        """Drop the outdated samples. Call this before any query."""
        for key, direction in list(self._directions.items()):
            transfer = direction.transfer
            direction.is_transfer_recent = transfer is not None and now_s - transfer[0] <= self._transfer_age_max_s
            if direction.checks and now_s - direction.checks[-1][0] > CHECKS_AGE_MAX_S:
                direction.checks.clear()
            if not direction.checks and now_s - direction.active_s > self._direction_age_max_s:
                del self._directions[key]

    def _best_speeds(self) -> dict[str, float]:
        """Return for each machine the highest speed that it has shown with any other."""
        best = defaultdict[str, float](float)
        for machines, direction in self._directions.items():
            for machine in machines:
                best[machine] = max(best[machine], direction.speed())
        return best

    def usual_speed(self) -> float:
        return median_high(self._best_speeds().values() or [0.0])

    def checked(self, usual_speed: float) -> dict[str, dict[str, Quality]]:
        """Return the quality of each checked link in its worse direction, by the machines at either end."""
        found = defaultdict[str, dict[str, Quality]](dict)
        for (one, other), direction in self._directions.items():
            if (quality := direction.checked(usual_speed)) is not None:
                back = found[one].get(other, quality)
                speed, loss = min(quality.speed, back.speed), max(quality.loss, back.loss)
                found[one][other] = found[other][one] = Quality(speed, loss, quality.has_failures or back.has_failures)
        return found

    def due_checks(self, machines: Sequence[str], now_s: float) -> dict[tuple[str, str], LinkUrgency]:
        """Return the directions between the working `machines` to check now, and record that they were ordered.

        A machine checks its successors in a ring. If a link is in doubt, so are the ring's links at both of its ends,
        because they tell which end is at fault.
        """
        if len(machines) < MACHINES_MIN:
            return {}
        usual, working = self.usual_speed(), set(machines)
        doubted = {key for key, it in self._directions.items() if _is_in_doubt(it, usual) and working.issuperset(key)}
        ends = {machine for key in doubted for machine in key}
        changing = {key for key in doubted if _is_changing(self._directions[key], usual)}
        changing_ends = {machine for key in changing for machine in key}
        checked = {key for key, it in self._directions.items() if it.checks and working.issuperset(key)}
        witnesses = {key for key in checked if not changing_ends.isdisjoint(key)}  # their checks may be outdated
        due = {}
        for key in sorted({*_ring(machines), *doubted, *witnesses}):
            direction = self._directions[key]
            if ends.isdisjoint(key):
                is_due = now_s - direction.active_s >= ROUTINE_CHECK_S
            else:
                is_due = now_s - direction.ordered_s >= (
                    KNOWN_CHECK_S if _is_known(direction, usual) else DOUBT_CHECK_S
                )
            if not is_due:
                continue
            direction.ordered_s = now_s
            if key in changing:
                due[key] = LinkUrgency.CHANGING
            elif key in doubted or not changing_ends.isdisjoint(key):
                due[key] = LinkUrgency.DOUBTED
            else:
                due[key] = LinkUrgency.ROUTINE
        return due


def _ring(machines: Sequence[str]) -> Iterator[tuple[str, str]]:
    for index, machine in enumerate(machines):
        yield from ((machine, machines[(index + step + 1) % len(machines)]) for step in range(WITNESS_COUNT))


def _is_bad(sample: LinkSample, usual_speed: float) -> bool:
    is_slow = DOUBT_FACTOR * sample.speed < usual_speed and not sample.is_presumed
    return not sample.speed or is_slow or _loss([sample]) >= LOSS_MIN


def _is_in_doubt(direction: _Direction, usual_speed: float) -> bool:
    latest, checks = direction.latest, [it for _, it in direction.checks]
    return latest is not None and (_is_bad(latest[1], usual_speed) or _loss(checks) >= LOSS_MIN)


def _is_known(direction: _Direction, usual_speed: float) -> bool:
    """Return whether all kept checks agree with the latest sample, so that another would hardly change anything."""
    verdicts = [_is_bad(it, usual_speed) for _, it in direction.checks]
    return verdicts == [_is_in_doubt(direction, usual_speed)] * CHECKS_KEPT


def _is_changing(direction: _Direction, usual_speed: float) -> bool:
    """Return whether a direction in doubt has more against it than a slow transfer, but is not confirmed to be bad."""
    has_failed = direction.latest is not None and not direction.latest[1].speed
    has_bad_check = bool(direction.checks) and _is_bad(direction.checks[-1][1], usual_speed)
    return (has_failed or has_bad_check) and not _is_known(direction, usual_speed)

"""The leader's record of the links between machines, as the chunk servers have measured them. Pure.

Real transfers can only clear a link or cast doubt on it, because a client influences how they go. A link in doubt is
checked with test transfers between the servers (dfs.chunk.replication.link_checks), and only those count against it.
The intervals between checks are minimums: dfs.master.servers.link_allowance decides how many there are, and how large.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_high
from typing import Final, NamedTuple

from dfs.master.servers.link_allowance import Allowance
from dfs.net.messages.servers import LINK_CHECK_SIZE_MAX
from dfs.net.parts import LinkSample

MACHINES_MIN: Final = 3  # a link between only two machines says nothing about which of them is slow
WITNESS_COUNT: Final = 2  # the other machines that check a machine's link
CHECKS_KEPT: Final = 3  # a link is as good as the best of this many checks
CHECK_AGE_MAX_S: Final = 7200.0  # long enough for an idle cluster's allowance to replace all kept checks
CHECK_OVERHEAD_SIZE: Final = 32 * 1024  # bytes of a check's handshake, headers and replies
REPORT_WAIT_S: Final = 10.0  # after which an ordered check is presumed lost
DIRECTION_AGE_MAX_S: Final = 60.0  # of a direction that has no checks
TRANSFER_AGE_MAX_S: Final = 5.0  # also of a machine's total traffic
ROUTINE_CHECK_S: Final = 15.0  # between samples of a link that is not in doubt
DOUBT_CHECK_S: Final = 1.0  # between checks of a link in doubt
KNOWN_CHECK_S: Final = 5.0  # between checks of a link that all kept checks have found bad
# The shares of the allowance that checks must leave. Only those that confirm a new fault may use the last part. All
# other links in doubt take turns, so that none can starve another.
ROUTINE_RESERVE, DOUBT_RESERVE = 0.6, 0.25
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
    charged_size: int = 0  # for that check, until it is reported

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
        speed = max(self.speed(), usual_speed) if any(it.is_lower_bound for it in checks) else self.speed()
        return Quality(speed, _loss(checks), any(not it.speed for it in checks))


def _loss(samples: Sequence[LinkSample]) -> float:
    resent_count = sum(it.resent_count for it in samples)
    return resent_count / max(1, sum(it.segment_count for it in samples)) if resent_count > 1 else 0.0


class Links:
    """The samples of one leadership. A machine is named as in dfs.rules.protection."""

    def __init__(self, heartbeat_interval_s: float) -> None:
        self.check_size = LINK_CHECK_SIZE_MAX  # the most payload that an ordered check may send
        self._scale = max(1.0, heartbeat_interval_s)  # orders and samples travel with the heartbeats
        self._transfer_age_max_s = self._scale * TRANSFER_AGE_MAX_S
        self._allowance = Allowance()
        self._directions = defaultdict[tuple[str, str], _Direction](_Direction)  # by sender and receiver
        self._traffic: dict[str, list[tuple[float, float]]] = {}  # by machine: the times and speeds of its reports

    def record(self, sender: str, receiver: str, sample: LinkSample, now_s: float) -> None:
        if sender != receiver and sample.is_check:
            direction = self._directions[sender, receiver]
            direction.checks.append((now_s, sample))
            self._allowance.give(direction.charged_size - sample.size - CHECK_OVERHEAD_SIZE)
            direction.charged_size = 0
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
            while direction.checks and now_s - direction.checks[0][0] > CHECK_AGE_MAX_S:
                direction.checks.popleft()
            if not direction.checks and now_s - direction.active_s > self._scale * DIRECTION_AGE_MAX_S:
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

    def due_checks(self, machines: Sequence[str], written_size: int, now_s: float) -> Mapping[str, list[str]]:
        """Return the machines that each of the working `machines` should check now, and charge the allowance for them.

        A machine checks its successors in a ring. While checks show that a link is changing, the other links at both of
        its ends are checked too, because they tell which end is at fault. `written_size` is the clients' running total.
        """
        if len(machines) < MACHINES_MIN:
            return {}
        self._allowance.refill(len(machines), written_size, now_s)
        charge = min(self._allowance.check_size, LINK_CHECK_SIZE_MAX)
        self.check_size = charge - CHECK_OVERHEAD_SIZE
        usual, working = self.usual_speed(), set(machines)
        sampled = {key: it for key, it in self._directions.items() if working.issuperset(key)}
        doubted = {key for key, it in sampled.items() if _is_in_doubt(it, usual)}
        undecided = {key for key, it in sampled.items() if _is_undecided(it, usual)}
        changing = {key for key in undecided if _has_failed(sampled[key]) or _has_bad_checks(sampled[key], usual)}
        ends = {machine for key in changing for machine in key}
        failing_ends = {machine for key in changing & doubted for machine in key}
        witnesses = {key for key, it in sampled.items() if it.checks and not ends.isdisjoint(key)}
        keys, due = {*_ring(machines), *doubted, *witnesses}, defaultdict[str, list[str]](list)
        for key in sorted(keys, key=lambda it: (self._directions[it].ordered_s, it)):
            direction, is_witness = self._directions[key], not ends.isdisjoint(key)
            if direction.charged_size:
                due_s = direction.ordered_s + self._scale * REPORT_WAIT_S
            elif key in undecided or (is_witness and len(direction.checks) < CHECKS_KEPT):
                due_s = direction.ordered_s + DOUBT_CHECK_S
            elif key in doubted:
                due_s = direction.ordered_s + KNOWN_CHECK_S
            else:  # a good real transfer saves the check
                due_s = direction.active_s + (KNOWN_CHECK_S if is_witness else ROUTINE_CHECK_S)
            if key in doubted and not failing_ends.isdisjoint(key):
                reserve = 0.0
            else:
                reserve = DOUBT_RESERVE if is_witness or key in doubted else ROUTINE_RESERVE
            if now_s >= due_s and self._allowance.take(charge, reserve):
                direction.ordered_s, direction.charged_size = now_s, charge
                due[key[0]].append(key[1])
        return due


def _ring(machines: Sequence[str]) -> Iterator[tuple[str, str]]:
    for index, machine in enumerate(machines):
        yield from ((machine, machines[(index + step + 1) % len(machines)]) for step in range(WITNESS_COUNT))


def _is_bad(sample: LinkSample, usual_speed: float) -> bool:
    is_slow = DOUBT_FACTOR * sample.speed < usual_speed and not sample.is_lower_bound
    return not sample.speed or is_slow or _loss([sample]) >= LOSS_MIN


def _is_in_doubt(direction: _Direction, usual_speed: float) -> bool:
    latest, checks = direction.latest, [it for _, it in direction.checks]
    return latest is not None and (_is_bad(latest[1], usual_speed) or _loss(checks) >= LOSS_MIN)


def _is_known(direction: _Direction, usual_speed: float) -> bool:
    """Return whether all kept checks agree with the latest sample, so that another would hardly change anything."""
    verdicts = [_is_bad(it, usual_speed) for _, it in direction.checks]
    return verdicts == [_is_in_doubt(direction, usual_speed)] * CHECKS_KEPT


def _has_failed(direction: _Direction) -> bool:
    return direction.latest is not None and not direction.latest[1].speed


def _has_bad_checks(direction: _Direction, usual_speed: float) -> bool:
    """Return whether the last check or most checks were bad."""
    verdicts = [_is_bad(it, usual_speed) for _, it in direction.checks]
    return any(verdicts[-1:]) or sum(verdicts) > CHECKS_KEPT / 2


def _is_undecided(direction: _Direction, usual_speed: float) -> bool:
    """Return whether a direction has begun to look bad or to recover, and too few checks have confirmed it."""
    is_suspicious = _is_in_doubt(direction, usual_speed) or _has_bad_checks(direction, usual_speed)
    return is_suspicious and not _is_known(direction, usual_speed)

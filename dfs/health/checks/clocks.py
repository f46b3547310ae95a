"""Checks of time: skew between the machines' clocks, and a cluster time in the future."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

from dfs.health.checks.nodes import ROLES
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation
from dfs.rules.formatting import duration_text, names_text

SKEW_MAX_S: Final = 1.0  # beyond the error of the measurement
WRONG_S: Final = 60.0  # larger skew means that NTP is not working
DELAY_S: Final = 4.0  # the error of a time that was not measured with a ping: status replies and heartbeats can wait
THIS_MACHINE: Final = "this machine"
CLUSTER_TIME: Final = "the cluster's time"


@dataclass(frozen=True, slots=True)
class _Clock:
    """A clock's offset from a reference clock, accurate to ±`error_s`. `role` is empty unless it belongs to a node."""

    role: str
    name: str
    offset_s: float
    error_s: float


def check_clocks(seen: Observation) -> Iterator[Finding]:
    """Compare every clock with the median, using its most precise measurement."""
    pinged = [
        _Clock(ROLES.get(answer.role, "node"), name, answer.clock_offset_s, answer.clock_error_s)
        for name, answer in seen.pings.items()
        if answer.clock_offset_s is not None
    ]
    here_s, error_s = sum(seen.asked_ms) / 2000, (seen.asked_ms[1] - seen.asked_ms[0]) / 2000 + DELAY_S
    timed = [master for master in seen.masters if master.clock_ms and here_s]
    masters = [_Clock("master", master.name, master.clock_ms / 1000 - here_s, error_s) for master in timed]
    servers = [
        _Clock("chunk server", server.info.name, server.clock_ahead_ms / 1000, DELAY_S)
        for server in seen.servers
        if server.state != "dead" and server.heartbeat_age_s >= 0
    ]
    names = {clock.name for clock in pinged}
    direct = [*pinged, *(clock for clock in masters if clock.name not in names)]
    skewed = _skewed(direct, _Clock("", THIS_MACHINE, 0.0, 0.0 if pinged else error_s), reference_votes=0)
    skewed |= {
        clock: ahead_s
        for clock, ahead_s in _skewed(servers, _Clock("", CLUSTER_TIME, 0.0, DELAY_S), reference_votes=1).items()
        if clock.name not in names
    }
    for clock in sorted(skewed, key=lambda clock: -abs(skewed[clock])):
        yield _skew_finding(clock, skewed[clock])
    if pinged and not skewed:
        offsets = [clock.offset_s for clock in pinged]
        yield ok("clocks", names_text(names), f"within {max(max(offsets) - min(offsets), 0.001):.3f} s of each other")


def _skewed(clocks: Sequence[_Clock], reference: _Clock, reference_votes: int) -> dict[_Clock, float]:
    """Return the offset from the median of each clock that is skewed, including the `reference` of the offsets."""
    votes = [*(clock.offset_s for clock in clocks), *[0.0] * reference_votes]
    median_s = median(votes if len(votes) % 2 else [*votes, 0.0])  # an odd count makes the median a real clock
    offsets = {clock: clock.offset_s - median_s for clock in (*clocks, reference)}
    return {clock: ahead_s for clock, ahead_s in offsets.items() if abs(ahead_s) - clock.error_s > SKEW_MAX_S}


def _skew_finding(clock: _Clock, ahead_s: float) -> Finding:
    code = Code.CLOCK_SKEW
    if abs(ahead_s) > WRONG_S:  # the cluster does not use the observer's clock
        code = Code.CLIENT_CLOCK_WRONG if clock.name == THIS_MACHINE else Code.CLOCK_WRONG
    owner = f"{clock.role} {clock.name}".strip()
    subject = owner if owner == CLUSTER_TIME else f"the clock of {owner}"
    text = f"{subject} is {duration_text(abs(ahead_s))} {'ahead' if ahead_s > 0 else 'behind'}"
    summary = text if code is Code.CLOCK_WRONG else f"clocks: {text}; is NTP running?"
    what = f"{abs(ahead_s):.1f} s {'ahead of' if ahead_s > 0 else 'behind'} the others"
    why = "tokens, trash and grace periods use the wall clock: reads may fail, or data may expire too early or too late"
    todo = "run NTP (chrony, systemd-timesyncd) on every machine"
    return problem(code, clock.name, what, why, todo, summary=summary, node=clock.name if clock.role else "")


def check_cluster_time(seen: Observation) -> Iterator[Finding]:
    """Check that the time in the metadata, which only moves forward, is not ahead of the clocks."""
    if seen.cluster is None or (ahead_s := seen.cluster.time_ahead_ms / 1000) <= WRONG_S:
        return
    what = f"the cluster time is {duration_text(ahead_s)} ahead of the clocks"
    why = "new files are dated in the future, and access keys expire early"
    todo = "check that the clocks of all machines are correct, then run `dfs admin reset-time`"
    yield problem(Code.CLUSTER_TIME_AHEAD, "cluster", what, why, todo, summary=what)

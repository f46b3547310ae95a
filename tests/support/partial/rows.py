"""Run one row of the tables: apply its condition, observe the load, `dfs status` and the alerts, and end it."""

import re
import statistics
import time
from collections.abc import Collection
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field

from dfs.errors import DeadlineExceeded
from dfs.testing.cluster import wait_until
from tests.support.partial import alerts
from tests.support.partial.faults import FAULTS, NON_FAULTS, others
from tests.support.partial.load import LOOPS
from tests.support.partial.site import MACHINES, Site, nodes_of

ROLES = ("leader", "follower")
NAMING_S = 60  # `dfs status` and an alert must name the machine within this time
STEADY_AFTER_S = 30  # the write rate is measured from this time on
STEPS_MIN = 3  # of each loop during a fault that ends early
RECOVERY_WAIT_S = 300
# The non-faults that concern no particular machine run only once.
ROWS = [(name, role) for name in FAULTS for role in ROLES] + [(name, "leader") for name in NON_FAULTS]
ROWS += [("large-repair", "follower"), ("link-at-half", "follower")]


@dataclass
class Result:
    """What a row measured. Times are seconds from the start of the fault, or for `healthy_s` from its end."""

    name: str
    role: str
    machine: str
    problems: list[str] = field(default_factory=list)  # the requirements that were not met
    stall_s: float = 0
    rates: dict[str, float] = field(default_factory=dict)  # by loop, as a share of its pace
    elections: int = 0  # Raft terms, until the cluster is healthy again
    status: str = ""  # when and how `dfs status` named the machine
    alert: str = ""
    healthy_s: float = 0

    def text(self, baseline: Result | None = None) -> str:
        """Return a line of figures, and one for each problem. Rates are relative to `baseline`, or to the pace."""
        base = baseline.rates if baseline else {}
        rates = {loop: rate / (base.get(loop) or 1) for loop, rate in self.rates.items()}
        rate = "-"
        if rates:
            slowest = min(rates, key=rates.get)
            rate = f"{statistics.mean(rates.values()):.2f} ({slowest} {rates[slowest]:.2f})"
        line = (
            f"{'FAIL' if self.problems else 'ok':4} {self.name:19} {self.role:8} m{self.machine}"
            f" | stall {self.stall_s:.1f} s | rate {rate} | elections {self.elections}"
            f" | healthy {self.healthy_s:.0f} s | alert {self.alert or '-'} | status {self.status[:120] or '-'}"
        )
        return "\n       ".join([line, *self.problems])


class Watch:
    """The metrics and the outputs of `dfs status` from just before a fault on."""

    def __init__(self, site: Site, pool: ThreadPoolExecutor) -> None:
        self._site, self._pool = site, pool
        self._earlier = {(it["code"], it["where"]) for it in site.status()["findings"]}
        self._statuses: list[Future[tuple[float, dict]]] = []
        self._history = [self._scrape()]

    def _scrape(self) -> alerts.Samples:
        targets = [node.metrics_address for node in self._site.config.nodes.values()]
        return {series: value for it in self._pool.map(alerts.scrape, targets) for series, value in it.items()}

    def poll(self, start_s: float, *, with_status: bool) -> None:
        """Wait for the next scrape and take it. `dfs status` can take long, so it runs in the background."""
        time.sleep(max(0, start_s + len(self._history) * alerts.INTERVAL_S - time.monotonic()))
        if with_status and sum(not it.done() for it in self._statuses) < 3:
            self._statuses.append(self._pool.submit(self._timed_status, start_s))
        self._history.append(self._scrape())

    def _timed_status(self, start_s: float) -> tuple[float, dict]:
        status = self._site.status()
        return time.monotonic() - start_s, status

    def _names(self, text: str, machines: Collection[str]) -> bool:
        """Return whether `text` names one of the machines, other than in a list of all."""
        words = {*re.findall(r"\w+", text), *re.findall(r"\d+(?:\.\d+){3}", text)}
        named = {it for it in MACHINES if words & {*nodes_of(it), self._site.network.address(it)}}
        return len(named) < len(MACHINES) and not named.isdisjoint(machines)

    def status_naming(self, machines: Collection[str]) -> str:
        for seconds, status in (it.result() for it in self._statuses if it.done()):
            new = [it for it in status["findings"] if (it["code"], it["where"]) not in self._earlier]
            for text in (*status["problems"], *(f"{it['code']}: {it['where']}: {it['what']}" for it in new)):
                if seconds <= NAMING_S and self._names(text, machines):
                    return f"{seconds:.0f} s: {text}"
        return ""

    def alert_naming(self, machines: Collection[str]) -> tuple[str, str]:
        """Return the first alert that fires with a label that names a machine, and a description of all new alerts.

        If less than `NAMING_S` has passed, the last samples are taken to persist.
        """
        count = NAMING_S // alerts.INTERVAL_S + 1
        history = (self._history + self._history[-1:] * count)[:count]
        earlier, states = [], {}
        for index, labels in alerts.evaluate(history, self._site.logs):
            name, state = labels["alertname"], labels.pop("alertstate")
            is_named = any(self._names(value, machines) for value in labels.values())
            if index == 0:
                earlier.append(labels)
            elif labels not in earlier:
                if is_named and state == "firing":
                    return f"{index * alerts.INTERVAL_S} s: {name}", ""
                states.setdefault((name, is_named, state), index * alerts.INTERVAL_S)
        return "", ", ".join(
            f"{name} {state} at {seconds} s{'' if is_named else ' without its name'}"
            for (name, is_named, state), seconds in states.items()
        )


def run_row(site: Site, name: str, role: str, seconds: float = NAMING_S) -> Result:
    """Apply a condition for `seconds`. A fault that is not named by then lasts until it is, or until `NAMING_S`."""
    wait_until(lambda: _is_settled(site), RECOVERY_WAIT_S, "the cluster is healthy and avoids no server", interval_s=2)
    leader, term = site.leader()
    result = Result(name, role, leader if role == "leader" else others(leader)[0])
    with ThreadPoolExecutor(16) as pool:
        watch, before_s = Watch(site, pool), time.monotonic()
        with (FAULTS | NON_FAULTS)[name](site, result.machine) as peer:
            start_s = time.monotonic()
            if name in FAULTS:
                _observe_fault(site, watch, result, {result.machine, peer or result.machine}, start_s, seconds)
            else:
                time.sleep(seconds)
                found = [it for it in site.status()["findings"] if it["code"] == "server_slow"]
                result.problems += [f"false alarm: {it['code']}: {it['where']}: {it['what']}" for it in found]
            end_s = time.monotonic()
        _await_recovery(site, result, end_s)
    result.elections = site.leader()[1] - term
    if name in NON_FAULTS and result.elections:
        result.problems.append(f"false alarm: {result.elections} elections")
    _measure_load(site, result, before_s, start_s + STEADY_AFTER_S, end_s)
    return result


def _is_settled(site: Site) -> bool:
    """Return whether the previous row is over. `server_avoided` outlasts its fault, and keeps its alert active."""
    status = site.status()
    return status["health"] == "healthy" and all(it["code"] != "server_avoided" for it in status["findings"])


def _observe_fault(site: Site, watch: Watch, result: Result, blamed: set[str], start_s: float, seconds: float) -> None:
    def has_shown_all() -> bool:
        return bool(result.status and site.steps.all_loops_ran(start_s, STEPS_MIN) and watch.alert_naming(blamed)[0])

    while (elapsed_s := time.monotonic() - start_s) < seconds or (elapsed_s < NAMING_S and not has_shown_all()):
        watch.poll(start_s, with_status=not result.status)
        result.status = watch.status_naming(blamed)
    result.alert, other_alerts = watch.alert_naming(blamed)
    if not result.status:
        status = site.status()
        result.problems.append(f"status does not name the machine: {status['health']} {'; '.join(status['problems'])}")
    if not result.alert:
        result.problems.append(f"no alert names the machine: {other_alerts or 'none is pending'}")
    if not site.steps.all_loops_ran(start_s):
        result.problems.append("a loop finished no step during the fault")


def _await_recovery(site: Site, result: Result, end_s: float) -> None:
    def has_recovered() -> bool:
        return site.steps.all_loops_ran(end_s) and site.status()["health"] == "healthy"

    try:
        wait_until(has_recovered, RECOVERY_WAIT_S, "the cluster is healthy and all loops run", interval_s=2)
    except DeadlineExceeded as error:
        result.problems.append(f"{error}: {'; '.join(site.status()['problems'])}")
        site.local.down(0)  # for the sake of the next row
        site.local.up()
    result.healthy_s = time.monotonic() - end_s


def _measure_load(site: Site, result: Result, before_s: float, steady_s: float, end_s: float) -> None:
    steps = site.steps.ended_after(before_s)
    result.stall_s = max((step.end_s - step.start_s for step in steps), default=0)
    for loop, pace_s in LOOPS.items():
        if errors := [step.error for step in steps if step.loop == loop and step.error]:
            result.problems += [f"{loop}: {errors.count(it)} × {it}" for it in list(dict.fromkeys(errors))[:2]]
        if end_s - steady_s >= alerts.INTERVAL_S:
            count = sum(it.loop == loop and not it.error and steady_s < it.end_s <= end_s for it in steps)
            result.rates[loop] = count * pace_s / (end_s - steady_s)

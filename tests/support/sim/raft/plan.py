"""The parameters that a seed selects: cluster size, speeds, limits, and the kinds and frequency of faults.

Most bugs need a combination of rare events, such as an election while a vote is being written, or a follower that is
behind a checkpoint and holds uncommitted entries. Each fault profile makes one such combination likely.

At least half of the seeds redeliver messages, late and out of order. Real connections prevent this, but safety must not
depend on that, and the duplicates exercise each check of incoming messages on its own.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace

from dfs.raft.engine import BACKLOG_HIGH
from tests.support.sim.raft.mistakes import MISTAKES
from tests.support.sim.raft.partial_failures import PARTIAL_FAILURES
from tests.support.sim.raft.world import RaftLimits

MISTAKE_SHARE = 0.25  # share of seeds with operator errors; most Raft bugs are found without them
PARTIAL_FAILURE_SHARE = 0.3  # share of seeds with a second round of faults
DEFAULT_ELECTION_TIMEOUT_S = (0.5, 1.0)  # as in cluster.ini
MEMBERS_FIRST = 1_000_000  # seeds from this one on change the membership
MEMBER_FAULTS = (
    "kill_at_change", "isolate_at_change", "long_absence", "wrong_file", "move", "wipe", "copy", "put_back",
    "old_machine",
)  # fmt: skip
FAULTS = (
    "kill", "power", "power_in_write", "power_all", "power_at_vote", "power_at_commit", "wipe", "isolate",
    "isolate_leader", "depose", "one_way", "split", "pause", "pause_leader", "clock", "wall_clock", "disk_full",
    "disk_error", "checkpoint", "transfer", "cut",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of one run. `duplicate_rate` is the share of messages delivered again, late and out of order.

    `checks_availability` enables the availability checks at the end of the run.
    """

    seed: int
    profile: str
    size: int
    duration_s: float
    fault_gap_s: float
    faults: tuple[str, ...]
    clients: int
    keys: int
    think_s: float
    net_delay_s: float
    duplicate_rate: float
    checks_availability: bool
    limits: RaftLimits

    @property
    def changes_members(self) -> bool:
        return self.seed >= MEMBERS_FIRST

    def second_round(self, start_s: float) -> Plan | None:
        """Return the plan for a round of partial failures after this one, if the seed has one.

        These take many seconds to have an effect. The round has the default election timeouts, like a real cluster.
        """
        rng = random.Random(f"{self.seed} second round")
        if self.profile == "mistakes" or rng.random() >= PARTIAL_FAILURE_SHARE:
            return None
        return replace(
            self,
            duration_s=start_s + rng.uniform(10.0, 20.0),
            fault_gap_s=rng.choice((1.0, 2.5)),
            faults=(*PARTIAL_FAILURES, "slow_disk", "hanging_disk", *rng.choices(self.faults, k=3)),
            think_s=rng.choice((0.1, 0.3)),
            checks_availability=rng.random() < 0.5,
            limits=replace(self.limits, election_timeout_s=DEFAULT_ELECTION_TIMEOUT_S),
        )

    @classmethod
    def of(cls, seed: int) -> Plan:
        rng = random.Random(f"{seed} plan")
        profile = rng.choice(("mixed", "mixed", *_PROFILES))
        plan = _mixed(seed, rng)
        plan = replace(_PROFILES[profile](plan, rng), profile=profile) if profile in _PROFILES else plan
        if plan.changes_members:
            return _with_member_changes(plan, rng)
        return _mistaken(plan, rng) if rng.random() < MISTAKE_SHARE else plan


def _mixed(seed: int, rng: random.Random) -> Plan:
    """Enable a random half of the faults, which finds more bugs than enabling all of them."""
    chosen = tuple(fault for fault in FAULTS if rng.random() < 0.5)
    return Plan(
        seed=seed,
        profile="mixed",
        size=5 if rng.random() < 0.2 else 3,
        duration_s=rng.uniform(2.0, 5.0),
        fault_gap_s=rng.choice((0.15, 0.4, 0.8)),
        faults=(*chosen, "kill"),
        clients=rng.randint(2, 5),
        keys=rng.randint(1, 4),
        think_s=rng.choice((0.002, 0.01, 0.05)),
        net_delay_s=rng.choice((0.0005, 0.003, 0.01)),
        duplicate_rate=rng.choice((0.0, 0.0, 0.02, 0.1)),
        checks_availability=rng.random() < 0.3,
        limits=RaftLimits(
            segment_size=rng.choice((8, 16, 64)) * 1024,
            slice_entries=rng.choice((2, 5, 512)),
            keep_entries=rng.choice((2, 2, 10, 1000)),
            checkpoint_entries=rng.choice((8, 15, 60, 100_000)),
            piece_size=rng.choice((64, 1000, 256 * 1024)),
            disk_delay_s=rng.choice((0.0002, 0.002, 0.02)),
            election_timeout_s=rng.choice(((0.15, 0.3), (0.15, 0.3), (0.1, 0.5))),
            backlog=_backlog(seed),
        ),
    )


def _backlog(seed: int) -> int:
    """Return the backlog in bytes at which a follower is paused; it is tiny in a quarter of the seeds."""
    return random.Random(f"{seed} links").choice((800, *(BACKLOG_HIGH,) * 3))


def _power(plan: Plan, rng: random.Random) -> Plan:
    """Favor power losses while many writes are pending on slow disks."""
    return replace(
        plan,
        size=3,
        faults=("power", "power_all", "power_at_vote", "power_at_commit", "isolate_leader"),
        fault_gap_s=rng.choice((0.4, 0.8)),
        clients=4,
        keys=1,
        think_s=0.005,
        limits=replace(plan.limits, disk_delay_s=rng.choice((0.005, 0.02))),
    )


def _laggards(plan: Plan, rng: random.Random) -> Plan:
    """Favor partitioned masters that return behind a checkpoint, holding entries that no other master has."""
    return replace(
        plan,
        faults=("depose", "depose", "isolate", "pause_leader", "power"),
        duration_s=0.7 * plan.duration_s,
        fault_gap_s=rng.choice((0.3, 0.6)),
        clients=4,
        keys=rng.randint(1, 3),
        think_s=0.004,
        net_delay_s=rng.choice((0.0005, 0.003)),
        limits=replace(
            plan.limits,
            slice_entries=rng.choice((2, 5)),
            keep_entries=2,
            checkpoint_entries=8,
            piece_size=rng.choice((64, 400, 256 * 1024)),
            disk_delay_s=rng.choice((0.0002, 0.002)),
        ),
    )


def _minorities(plan: Plan, rng: random.Random) -> Plan:
    """Favor a minority of two in five that is partitioned and soon leads again, making old acknowledgements stale."""
    return replace(
        plan,
        size=5,
        faults=("depose", "depose", "depose", "transfer", "power"),
        fault_gap_s=rng.choice((0.2, 0.5)),
        clients=5,
        keys=2,
        think_s=0.01,
        net_delay_s=rng.choice((0.0005, 0.003)),
        duplicate_rate=0.3,
        limits=replace(plan.limits, disk_delay_s=0.0002, election_timeout_s=(0.1, 0.2)),
    )


def _elections(plan: Plan, rng: random.Random) -> Plan:
    """Favor unstable leadership: many terms, split votes and late messages from old terms."""
    plan = replace(
        plan,
        size=rng.choice((3, 5)),
        faults=("power_at_vote", "power_at_vote", "kill", "isolate_leader", "pause", "clock", "transfer", "cut"),
        fault_gap_s=0.1,
        clients=2,
        think_s=0.02,
        net_delay_s=rng.choice((0.003, 0.01)),
        duplicate_rate=rng.choice((0.1, 0.3)),
        limits=replace(plan.limits, election_timeout_s=rng.choice(((0.1, 0.2), (0.1, 0.6)))),
    )
    return _split_votes(plan) if rng.random() < 0.4 else plan


def _split_votes(plan: Plan) -> Plan:
    """Favor several candidates per term, so that a master that forgot its vote is asked again."""
    return replace(
        plan,
        size=5,
        faults=("power_at_vote", "power_at_vote", "isolate_leader", "kill"),
        clients=1,
        think_s=0.05,
        net_delay_s=0.01,
        duplicate_rate=0.3,
        limits=replace(plan.limits, election_timeout_s=(0.1, 0.12), disk_delay_s=0.0002),
    )


def _mistaken(plan: Plan, rng: random.Random) -> Plan:
    """Favor operator errors, with few other faults."""
    return replace(
        plan,
        profile="mistakes",
        duration_s=max(plan.duration_s, 4.0),
        faults=(
            *MISTAKES,
            "put_back",
            "old_machine",
            *rng.sample(("kill", "power", "isolate", "depose", "checkpoint", "sleep"), 3),
        ),
        fault_gap_s=rng.choice((0.15, 0.3)),
        think_s=min(plan.think_s, 0.01),
    )


def _with_member_changes(plan: Plan, rng: random.Random) -> Plan:
    """Keep a profile's faults, but leave enough time between them for changes to complete."""
    own = [fault for fault in MEMBER_FAULTS if rng.random() < 0.6]
    return replace(
        plan,
        size=rng.choice((1, 2, 3, 3, 4, 5)),
        duration_s=rng.uniform(4.0, 7.0),
        faults=(*rng.sample(plan.faults, min(4, len(plan.faults))), *own),
        fault_gap_s=rng.choice((0.15, 0.3, 0.6)),
        clients=min(plan.clients, 2),
        think_s=max(plan.think_s, 0.05),
    )


_PROFILES: dict[str, Callable[[Plan, random.Random], Plan]] = {
    "power": _power,
    "laggards": _laggards,
    "minorities": _minorities,
    "elections": _elections,
}

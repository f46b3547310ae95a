"""Generate the fault schedule of a chaos run from its random seed: which faults, when, and for how long.

dfs.admin.chaos.guard decides whether a fault is safe when it is due, and dfs.admin.chaos.nodes injects it.

At most one master fault and one chunk server fault are active at a time. The target nodes are selected at injection
time, with the random number `Fault.choice`, because the leader may have changed by then.
"""

import enum
import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass

PAUSE_S = (2.0, 6.0)  # range of the fault-free interval between two faults on one track
FIRST_S = 2.0  # minimum time before the first fault, as a baseline


class Action(enum.Enum):
    """What a fault does to a daemon. `KILL`, `PAUSE` and `RESTART` do not affect its stored data."""

    KILL = "kill"  # SIGKILL, then start
    PAUSE = "pause"  # SIGSTOP, then SIGCONT
    RESTART = "restart"  # graceful stop, then start
    WIPE = "wipe"  # SIGKILL, erase the data directory, then start
    FILL = "fill"  # fill the disk completely
    # Only the test suite uses the following, which need root or specially launched daemons.
    DAMAGE = "damage"  # flip one bit of a replica on disk
    RESTORE = "restore"  # replace the data directory with an older copy
    REVIVE = "revive"  # replace a master, then start it on its old disk
    ISOLATE = "isolate"  # partition the node from the masters; clients can still reach it
    DEAFEN = "deafen"  # one-way partition: drop packets from the other masters
    FAIL_DISK = "fail-disk"  # fail all disk I/O with EIO
    CUT_POWER = "cut-power"  # SIGKILL, and discard all writes that were not fsynced
    JUMP_CLOCK = "jump-clock"  # step the wall clock, then step it back
    WRONG_CLOCK = "wrong-clock"  # restart with a wrong wall clock, as after an RTC battery failure


class Target(enum.Enum):
    """The nodes that a fault targets. Targets that break the masters' quorum are never used on a user's cluster."""

    LEADER = "leader"
    FOLLOWER = "follower"
    SERVER = "server"
    TWO_MASTERS = "two-masters"
    ALL_MASTERS = "all-masters"
    EVERYTHING = "everything"

    @property
    def is_master(self) -> bool:
        return self is not Target.SERVER

    @property
    def loses_quorum(self) -> bool:
        return self in (Target.TWO_MASTERS, Target.ALL_MASTERS, Target.EVERYTHING)


@dataclass(frozen=True, slots=True)
class FaultKind:
    """A kind of fault: an action and the nodes that it targets, written as `kill-leader` or `pause-server`."""

    action: Action
    target: Target

    def __str__(self) -> str:
        return f"{self.action.value}-{self.target.value}"


NON_DESTRUCTIVE: tuple[FaultKind, ...] = tuple(
    FaultKind(action, target)
    for action in (Action.KILL, Action.PAUSE, Action.RESTART)
    for target in (Target.LEADER, Target.FOLLOWER, Target.SERVER)
)
DESTRUCTIVE: tuple[FaultKind, ...] = (  # these erase data or fill disks, so they are for throw-away clusters only
    FaultKind(Action.WIPE, Target.FOLLOWER),
    FaultKind(Action.WIPE, Target.SERVER),
    FaultKind(Action.FILL, Target.LEADER),
    FaultKind(Action.FILL, Target.SERVER),
)
KINDS: dict[str, FaultKind] = {str(kind): kind for kind in NON_DESTRUCTIVE + DESTRUCTIVE}


@dataclass(frozen=True, slots=True)
class Fault:
    """A scheduled fault. `begin_s` and `end_s` are in seconds since the start of the chaos run.

    `choice` is a random number in [0, 1) that determines which `count` of the candidate nodes are targeted.
    """

    begin_s: float
    end_s: float
    kind: FaultKind
    choice: float
    count: int = 1

    def pick(self, names: Sequence[str]) -> tuple[str, ...]:
        """Select the nodes to inject this fault into, from the sorted `names` of the candidate nodes."""
        first, count = int(self.choice * len(names)), self.count
        if self.kind.target.loses_quorum:
            count = 2 if self.kind.target is Target.TWO_MASTERS else len(names)
        return tuple(names[(first + n) % len(names)] for n in range(min(count, len(names))))


def plan_faults(
    seed: int,
    duration_s: float,
    kinds: Collection[FaultKind],
    outage_s: tuple[float, float],
    servers_max: int = 1,
    pause_s: tuple[float, float] = PAUSE_S,
) -> tuple[Fault, ...]:
    """Return the master and chunk server faults, ordered by start time. All of them end within `duration_s`.

    `outage_s` is the range of fault durations. `servers_max` limits the chunk servers that one fault may target.
    """
    rng = random.Random(f"chaos {seed}")  # noqa: S311 - a seed must replay
    faults: list[Fault] = []
    for is_master in (True, False):
        track = [kind for kind in sorted(kinds, key=str) if kind.target.is_master is is_master]
        left: list[FaultKind] = []
        now_s = FIRST_S + rng.uniform(0, 1)
        while track and (end_s := now_s + rng.uniform(*outage_s)) < duration_s:
            if not left:
                left = rng.sample(track, len(track))  # use every kind once before repeating any
            kind = left.pop()
            takes_many = kind.action in (Action.KILL, Action.PAUSE, Action.RESTART)
            choice = rng.random()
            count = rng.randint(1, 1 if is_master else servers_max) if takes_many else 1
            faults.append(Fault(now_s, end_s, kind, choice, count))
            now_s = end_s + rng.uniform(*pause_s)
    return tuple(sorted(faults, key=lambda fault: fault.begin_s))

"""The rules for membership changes: given a request and the state of the masters, decide the leader's next step.

A request takes up to four log entries, each committed before the next is planned. The plan depends only on the current
configuration, so any leader can resume an interrupted request. No entry changes more than one voter.

An addition logs the learner, then its disk ID, and then its vote. The vote waits until the learner has caught up,
because a lagging voter stalls commits. No step is taken while a remaining voter is joining, because that master counts
in the size of the quorum but cannot vote. The leader must have committed an entry of its own term, so that no competing
change of an earlier leader can still commit.

Joint consensus would need two sets of voters wherever pysyncobj counts. The library's own membership changes are
unused, because it allows any number at once and forgets them on restart.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

from msgspec.structs import replace

from dfs.config import MASTERS_MAX
from dfs.errors import Conflict, LimitExceeded, NotFound
from dfs.raft.configuration import EPOCH_SHIFT, Configuration, Member

REMOVED_KEPT: Final = 32  # removed names that are remembered, to tell a repeated removal from a mistyped name


@dataclass(frozen=True, slots=True)
class MemberChange:
    """An administrator's request. The addresses are empty for `remove`."""

    action: Literal["add", "remove", "move"]
    name: str
    address: str = ""
    raft_address: str = ""


@dataclass(frozen=True, slots=True)
class PeerReport:
    """What the leader has just observed of a connected master.

    `may_vote` is False while it is joining, and `lag` counts the entries that it lacks.
    """

    disk: str
    has_answered: bool = True
    may_vote: bool = True
    lag: int = 0


@dataclass(frozen=True, slots=True)
class Wait:
    """No step is possible yet."""

    reason: str


@dataclass(frozen=True, slots=True)
class LeadershipTransfer:
    """The leader is to be removed, so it must first transfer leadership to one of `successors`."""

    successors: tuple[str, ...]


Step = Configuration | Wait | LeadershipTransfer | None


def next_step(current: Configuration, change: MemberChange, leader: str, peers: Mapping[str, PeerReport]) -> Step:
    """Return the next step for a request, or None if it is complete. Raise the reason if it is refused.

    `current` must be committed. `peers` describes the connected masters, including the leader.
    """
    member = current.get(change.name)
    if change.action == "add":
        step = _add(current, change, member, peers)
    elif member is None:
        if change.action == "remove" and change.name in current.removed:
            return None
        names = ", ".join(one.name for one in current.members)
        raise NotFound(f"there is no master {change.name!r}; the masters are {names}")
    elif change.action == "remove":
        step = _remove(current, member, leader, peers)
    else:
        step = _move(current, change, member)
    if isinstance(step, Configuration | LeadershipTransfer) and not current.version:
        return replace(current, version=1)  # first record cluster.ini, so that no master depends on its file any more
    return step


def _add(current: Configuration, change: MemberChange, member: Member | None, peers: Mapping[str, PeerReport]) -> Step:
    name, report = change.name, peers.get(change.name)
    if member is None:
        if len(current.members) >= MASTERS_MAX:
            raise LimitExceeded(f"a cluster has at most {MASTERS_MAX} masters; remove one first")
        _check_addresses(current, change)
        return _with(current, Member(name, change.address, change.raft_address, is_voter=False))
    if (member.address, member.raft_address) != (change.address, change.raft_address):
        if member.is_voter:
            raise Conflict(
                f"master {name} already exists at {member.address} (Raft address {member.raft_address}); to change "
                "its addresses, use `dfs admin move-master`"
            )
        return _move(current, change, member)
    if member.is_voter:
        return None
    if report is None or not report.has_answered:
        return Wait(f"master {name} does not answer at {member.raft_address}; start it")
    if report.disk != member.disk:
        if report.may_vote:
            raise Conflict(foreign_state_text(name))
        return _with(current, replace(member, disk=report.disk, generation=(current.version + 1) << EPOCH_SHIFT))
    if not is_caught_up(report):
        return Wait(f"master {name} is catching up ({report.lag} log entries behind)")
    promoted = _with(current, replace(member, is_voter=True))
    return check_quorum(promoted, peers, f"adding master {name}") or promoted


def is_caught_up(report: PeerReport) -> bool:
    return report.may_vote and not report.lag


def foreign_state_text(name: str) -> str:
    return (
        f"master {name} cannot be added, because its data_dir holds the state of a removed master or of another "
        "cluster. Stop it, move its data_dir aside (do not delete it), and start it with a cluster.ini that also "
        "lists the current masters"
    )


def _remove(current: Configuration, member: Member, leader: str, peers: Mapping[str, PeerReport]) -> Step:
    others = tuple(one for one in current.members if one is not member)
    smaller = Configuration(current.version + 1, others, (*current.removed, member.name)[-REMOVED_KEPT:])
    if not member.is_voter:
        return smaller
    if not smaller.voters:
        raise Conflict(f"master {member.name} is the only voting master; add another one first")
    if wait := check_quorum(smaller, peers, f"removing master {member.name}"):
        return wait
    if member.name == leader:  # pysyncobj always counts the leader in a quorum
        return LeadershipTransfer(tuple(name for name in smaller.voters if name in peers and peers[name].has_answered))
    return smaller


def _move(current: Configuration, change: MemberChange, member: Member) -> Step:
    moved = replace(member, address=change.address, raft_address=change.raft_address)
    if moved == member and current.version:  # before version 1, the files of the other masters may differ
        return None
    _check_addresses(current, change)
    return _with(current, moved)


def _with(current: Configuration, member: Member) -> Configuration:
    """Return the next version, in which `member` is added or replaces the master of the same name."""
    members = {one.name: one for one in (*current.members, member)}
    removed = tuple(name for name in current.removed if name != member.name)
    return Configuration(current.version + 1, tuple(members.values()), removed)


def _check_addresses(current: Configuration, change: MemberChange) -> None:
    for other in current.members:
        taken = {other.address, other.raft_address} & {change.address, change.raft_address} - {""}
        if taken and other.name != change.name:
            raise Conflict(f"the address {min(taken)} belongs to master {other.name}")


def check_quorum(wanted: Configuration, peers: Mapping[str, PeerReport], doing: str) -> Wait | None:
    """Return None if a quorum of the `wanted` voters has just answered and none of them is joining."""
    voters = wanted.voters
    quorum = len(voters) // 2 + 1
    absent = [name for name in voters if name not in peers]
    if len(voters) - len(absent) < quorum:
        raise Conflict(
            f"{doing} would lose the quorum: {quorum} of the {len(voters)} masters {', '.join(voters)} must be "
            f"running, but the leader cannot reach {', '.join(absent)}; start or remove unreachable masters first"
        )
    answered = [name for name in voters if name in peers and peers[name].has_answered]
    if joining := [name for name in answered if not peers[name].may_vote]:
        return Wait(f"master {joining[0]} has an empty or copied data_dir and is still joining; wait, or remove it")
    if len(answered) < quorum:
        return Wait(f"only {', '.join(answered)} of the masters {', '.join(voters)} answered in time")
    return None

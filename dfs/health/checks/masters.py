"""Checks of the masters: quorum, membership, replication lag, checkpoints and free space."""

from collections.abc import Iterator
from typing import Final

from dfs.errors import Unsupported
from dfs.health.checks.nodes import unreported_log_reason
from dfs.health.checks.state import RECOVER_HINT
from dfs.health.codes import Code
from dfs.health.findings import Finding, ok, problem
from dfs.health.observation import Observation
from dfs.net.members import differences
from dfs.net.parts import MasterStatus
from dfs.rules.addresses import way_to_start
from dfs.rules.formatting import count_text, size_text

LAG_MAX: Final = 10_000  # log entries by which a follower may lag
JOURNAL_LONG: Final = 1_000_000  # entries since the last checkpoint; masters write one after at most 800,000
DISK_WAIT_HANGING_MS: Final = 20_000  # for one write with fsync; a saturated hard disk can take several seconds
FREE_FULL: Final = 128 << 20  # bytes for the journal to grow; the next checkpoint must fit as well
FREE_LOW: Final = 1 << 30  # bytes, in addition to the size of two checkpoints
MASTER_DISK: Final = ": data_dir"  # follows a master's name in the location of a finding about its free space
UNREACHED_LEADER: Final = "is the leader, but cannot be reached from this machine"
CONVERTING: Final = "the masters are converting the data of an earlier release"
ISOLATED_HINT: Final = (
    "check the network between this master and the others. If their logs say that a disk was replaced or restored,"
    f" this master may hold the newest metadata: keep its data_dir, and {RECOVER_HINT}"
)


def check_masters(seen: Observation) -> Iterator[Finding]:
    yield from _check_config(seen)
    yield from _check_unresponsive(seen)
    yield from check_relayed_leader(seen)
    for master in seen.masters:
        yield from _check_member(seen, master)
        yield from check_hanging_disk(master)
    yield from _check_quorum(seen)
    for master in seen.masters:
        yield from _check_journal(master, 0 if seen.leader is None else seen.leader.commit)
        if master.disk_capacity:
            yield check_master_space(master.name, master.disk_free, master.disk_capacity, master.checkpoint_size)


def _check_config(seen: Observation) -> Iterator[Finding]:
    source = "the settings" if seen.config is None else str(seen.config.source)
    if seen.config is not None and (found := differences(seen.config, seen.members)):
        why = "`dfs admin restore` and a master that has lost its data directory start from this file"
        todo = "replace the [master:NAME] sections on every machine; `dfs admin masters --ini` prints them"
        yield problem(Code.CONFIG_OUTDATED, source, f"out of date: it {'; it '.join(found)}", why, todo)
    if leader := _unlisted_leader(seen):
        what = f"out of date: the address of the leader, {leader}, is not listed"
        why = "this client can find the leader only while one of the listed masters still responds"
        yield problem(Code.CONFIG_LACKS_LEADER, source, what, why, "copy cluster.ini from a master to this machine")


def _unlisted_leader(seen: Observation) -> str:
    """Return the name of the leader if the observer reached it only through a follower's redirect."""
    if seen.cluster is None or seen.leader is not None:
        return ""
    leader = next((master.leader for master in seen.masters if master.leader), "")
    is_listed = any(master.name in (leader, master.address) for master in seen.unresponsive)  # or its name is unknown
    return "" if is_listed else leader


def _is_silent(seen: Observation) -> bool:
    return not seen.masters and not any(master.is_refusal for master in seen.unresponsive)


def _check_unresponsive(seen: Observation) -> Iterator[Finding]:
    for master in () if _is_silent(seen) else seen.unresponsive:
        if master.is_refusal:
            code, what = Code.MASTER_REJECTS_CLIENT, "refuses this client"
            why, todo = master.error.message, "use the cluster name and the secret that the master started with"
        elif seen.leader is None and master.name == seen.named_leader:
            code, what = Code.MASTER_DOWN, UNREACHED_LEADER
            why, todo = "the other masters still follow it", f"unless it has just stopped, {_port_hint(master.address)}"
        else:
            code, what = Code.MASTER_DOWN, "does not answer"
            why, todo = "it may not count towards the quorum", "start it, or check its log and its network"
        yield problem(code, master.name, what, why, todo, summary=f"master {master.name} {what}", node=master.name)


def _port_hint(address: str) -> str:
    return f"check the network and the firewalls between this machine and {address}"


def check_relayed_leader(seen: Observation) -> Iterator[Finding]:
    if seen.leader is not None:
        name = seen.leader.name
        for address, follower in seen.relays.items():
            why, summary = f"the master at {follower} relays the requests", f"master {name} {UNREACHED_LEADER}"
            yield problem(
                Code.MASTER_DOWN, name, UNREACHED_LEADER, why, _port_hint(address), summary=summary, node=name
            )


def _is_isolated(seen: Observation, master: MasterStatus) -> bool:
    return seen.leader is not None and not master.leader and master.role in ("follower", "candidate")


def _check_member(seen: Observation, master: MasterStatus) -> Iterator[Finding]:
    name, why = master.name, "it cannot vote and does not count towards the quorum"
    if master.checksum_dispute:
        what, risk = "holds a different state than another master", "clients may see other files after a leader change"
        todo, summary = f"{name}: {master.checksum_dispute}", f"master {name} {what}"
        yield problem(Code.CHECKSUMS_DISPUTED, name, what, risk, todo, summary=summary, node=name)
    if master.excluded:
        what = "has stopped serving, because its state differs from that of the other masters"
        todo, summary = f"{name}: {master.excluded}", f"master {name} {what}"
        yield problem(Code.MASTER_STATE_DIFFERS, name, what, why, todo, summary=summary, node=name)
    elif master.role in ("joining", "stopped"):
        reason = unreported_log_reason(seen, name)
        what = f"the master is {master.role}{f'; {reason}' if reason else ''}"
        default_hint = "check its log; a joining master needs one reply from each of the other masters"
        todo = "fix the logged cause" if reason else default_hint
        summary = f"master {name} is {master.role}, without a vote"
        yield problem(Code.MASTER_NOT_VOTING, name, what, why, todo, summary=summary, node=name)
    elif master.role == "learner":
        what, todo = "is being added and has no vote yet", "`dfs admin masters` shows its progress"
        summary = f"master {name} {what}"
        yield problem(Code.MASTER_NOT_VOTING, name, f"the master {what}", why, todo, summary=summary, node=name)
    elif seen.leader is not None and _is_isolated(seen, master):
        what = f"has no contact with the leader, {seen.leader.name}"
        why = "this master does not count towards the quorum, so another failure may stop all writes"
        summary = f"master {name} {what}"
        yield problem(Code.MASTER_ISOLATED, name, what, why, ISOLATED_HINT, summary=summary, node=name)


def _is_hanging(master: MasterStatus) -> bool:
    return master.disk_wait_ms > DISK_WAIT_HANGING_MS


def check_hanging_disk(master: MasterStatus) -> Iterator[Finding]:
    """Such a master still answers and applies the log, so nothing else shows that it stores nothing."""
    if _is_hanging(master):
        name, what = master.name, f"its disk hangs: a journal write has taken {master.disk_wait_ms // 1000} s"
        why = "this master does not count towards the quorum, so another failure may stop all writes"
        todo = f"stop no other master; check the disk of {name} (dmesg, smartctl), and that no file system is frozen"
        if master.role == "leader":
            why = "no change succeeds, because the leader acknowledges only what is on its own disk"
            todo += f". If the other masters are a majority, stop {name}, so that they elect a new leader"
        summary = f"the disk of master {name} hangs"
        yield problem(Code.MASTER_DISK_HANGING, name, what, why, todo, summary=summary, node=name)


def is_voting(seen: Observation, master: MasterStatus) -> bool:
    """Whether a master counts towards the quorum."""
    return not (master.role in ("joining", "learner", "stopped") or _is_isolated(seen, master) or _is_hanging(master))


def _check_quorum(seen: Observation) -> Iterator[Finding]:
    count = len(seen.masters) + len(seen.unresponsive)
    needed = count // 2 + 1
    voting = sum(is_voting(seen, it) for it in seen.masters)
    wanted = count_text(needed, "is needed", "are needed")
    shown = f"{voting} of {count_text(count, 'master')} {'is' if voting == 1 else 'are'} voting, {wanted}"
    if not seen.masters and not _is_silent(seen):
        return  # masters that refuse this client may well have a leader
    if seen.leader is None and not (seen.named_leader or _unlisted_leader(seen)):
        yield from _explain_no_leader(seen, shown)
        return
    if seen.leader is not None:
        shown += f"; {seen.leader.name} is the leader"
        why = "one more failure stops all writes" if voting <= needed else f"{voting - needed} more can fail"
        todo = "`dfs status` shows whether the other masters are down or have stopped serving"
        is_reduced = voting < count
        yield (
            problem(Code.QUORUM_REDUCED, "masters", shown, why, todo) if is_reduced else ok("quorum", "masters", shown)
        )
    if seen.is_converting:
        why, todo = "they serve no requests until that is finished", "wait; the leader logs conversion_finished"
        yield problem(Code.LEADER_UNRESPONSIVE, "leader", CONVERTING, why, todo, summary=f"{CONVERTING}; {why}")
    elif seen.error is not None:
        what, why = seen.error.message, "the chunk servers cannot be checked"
        summary = what if isinstance(seen.error, Unsupported) else f"the leader does not respond ({what})"
        if seen.leader is None and seen.named_leader:
            summary = f"the leader, {seen.named_leader}, responds neither directly nor through another master"
        yield problem(Code.LEADER_UNRESPONSIVE, "leader", what, why, "try again", summary=summary)


def _explain_no_leader(seen: Observation, voting: str) -> Iterator[Finding]:
    summary = "no leader: a majority of the masters is not voting or cannot communicate"
    if _is_silent(seen):
        way = way_to_start(master.address for master in seen.unresponsive)
        summary = f"no master answers; are they running ({way})? Run `dfs doctor` for details"
    todo = (
        "retry in 5 seconds in case of an election; then start stopped masters and check their network. If a majority"
        f" of the masters is lost for good, {RECOVER_HINT}"
    )
    why = "the namespace cannot be read or changed"
    yield problem(Code.NO_LEADER, "masters", f"{voting}; no leader", why, todo, summary=summary)
    for master in seen.masters:
        if master.role not in ("joining", "stopped") and (reason := unreported_log_reason(seen, master.name)):
            why, todo = "this may prevent an election", "fix the logged cause"
            yield problem(Code.ELECTION_BLOCKED, master.name, reason, why, todo, node=master.name)


def _check_journal(master: MasterStatus, commit: int) -> Iterator[Finding]:
    name, lag, unsaved = master.name, commit - master.applied, master.applied - master.checkpoint_index
    is_member = master.role not in ("joining", "stopped")
    if is_member and lag > LAG_MAX:
        why = "the master cannot become the leader until it has caught up"
        todo = "check its disk and network, unless it is still catching up after a restart"
        yield problem(Code.MASTER_LAGGING, name, f"{lag} log entries behind the leader", why, todo, node=name)
    if unsaved > JOURNAL_LONG:
        what = f"{unsaved} log entries since its last checkpoint"
        why = "checkpoints are failing: the journal grows without limit and the next start will be slow"
        todo = "search its log for checkpoint_failed; check free disk space and the memory needed to fork"
        yield problem(Code.CHECKPOINTS_FAILING, name, what, why, todo, node=name)
    elif is_member and lag <= LAG_MAX and not _is_hanging(master):
        size = f"{size_text(master.checkpoint_size)}, {count_text(unsaved, 'entry', 'entries')} behind"
        yield ok("journal", name, f"caught up; checkpoint: {size if master.checkpoint_index else 'none needed yet'}")


def check_master_space(name: str, free: int, capacity: int, checkpoint_size: int = 0) -> Finding:
    """Check the free space on the disk of a master's data_dir."""
    where, what = name + MASTER_DISK, f"{size_text(free)} of {size_text(capacity)} free"
    why = "a master stops if it cannot write its journal"
    todo = "delete other data on that disk or enlarge it; never delete files in data_dir"
    if free < FREE_FULL + checkpoint_size:
        summary = f"the disk of master {name} is nearly full ({size_text(free)} free)"
        return problem(Code.MASTER_DISK_FULL, where, what, why, todo, summary=summary, node=name)
    if free < FREE_LOW + 2 * checkpoint_size:
        summary = f"masters: the disk of {name} has only {size_text(free)} free"
        return problem(Code.MASTER_DISK_LOW, where, what, why, todo, summary=summary, node=name)
    return ok("disk", where, what)


def check_audit_log(seen: Observation) -> Iterator[Finding]:
    if seen.cluster is not None and seen.cluster.is_audit_backlogged:
        what, why = "the leader cannot write its audit log", "it refuses changes, except for deletes and revocations"
        todo = "free space on the disk of its data_dir, or fix the cause that it has logged as audit_log_not_written"
        yield problem(Code.AUDIT_LOG_BLOCKED, "cluster", what, why, todo, summary=what)

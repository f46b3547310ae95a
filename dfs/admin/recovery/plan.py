"""Decide the steps that lead from an inventory to a cluster that serves a given copy of the metadata.

No step deletes anything, and the plan can be made again after any step or mistake.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from dfs.admin.recovery.commands import CommandWriter, MachineCommand
from dfs.admin.recovery.copies import CopyKind, MetadataCopy, best_first, contains, is_same_incarnation
from dfs.admin.recovery.inventory import Inventory, MasterCondition, Presence
from dfs.rules.formatting import shell_quote

REPLACE = " --replace"


@dataclass(frozen=True, slots=True)
class RecoveryStep:
    title: str
    commands: Sequence[MachineCommand]


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """`action` is "none", "start" (masters start or rejoin) or "restore" (all masters get the copy).

    `first` are steps that may make the others unnecessary, and after which the plan must be made again.
    """

    action: str
    steps: Sequence[RecoveryStep] = ()
    first: Sequence[RecoveryStep] = ()


def plan_recovery(found: Inventory, wanted: MetadataCopy, write: CommandWriter, now_ms: int) -> RecoveryPlan:
    silent = [it.master for it in found.masters if it.presence is Presence.SILENT]
    if members := _working_group(found, wanted):
        strangers = [it for it in found.masters if it not in members and _must_be_set_aside(it)]
        down = [it.master for it in found.masters if it.presence is not Presence.RUNNING and it not in strangers]
        rejoining = [it.master for it in strangers]
        rejoin = [*write.stop(rejoining), *write.set_aside(rejoining, now_ms), *write.start(rejoining)]
        steps = [
            RecoveryStep("Start the stopped masters. One with an empty data_dir copies the state.", write.start(down)),
            RecoveryStep("Set aside the other states. Those masters then copy the state from the leader.", rejoin),
        ]
        steps = [step for step in steps if step.commands]
        return RecoveryPlan("start" if steps else "none", steps)
    title = "Start each master that does not respond, unless its disk is lost, and run this command again."
    first = [RecoveryStep(title, write.start(silent))] if silent else []
    if unread := [it.master for it in found.masters if it.presence is Presence.RUNNING and it.problem]:
        title = "If `dfs ls /` shows your files, the cluster needs no restore. If not, stop each running master that"
        first.append(RecoveryStep(f"{title} was not read, and run this command on its machine.", write.stop(unread)))
    return RecoveryPlan("restore", restore_steps(wanted, write), first)


def served_copy(found: Inventory, wanted: MetadataCopy) -> MetadataCopy:
    """Return the master's copy that the cluster serves, or will serve, if `wanted` needs no restore."""
    if found.leader is not None:
        return found.leader.copy or wanted
    return best_first([it.copy for it in _working_group(found, wanted) if it.copy])[0]


def _working_group(found: Inventory, wanted: MetadataCopy) -> list[MasterCondition]:
    """Return the masters that serve the changes of `wanted`, or would once they run; none without such a quorum."""
    leader, quorum = found.leader, len(found.masters) // 2 + 1
    holders = {it: it.copy.summary for it in found.masters if it.copy and it.has_state and not it.is_excluded}
    for holder, state in holders.items():
        if not contains(state, wanted.summary):
            continue
        group = [master for master, own in holders.items() if is_same_incarnation(state, own)]
        if holder.is_leader:
            return group
        running = sum(it.presence is Presence.RUNNING for it in group)
        if leader is None and running < quorum <= len(group):
            return group
    return []


def _must_be_set_aside(master: MasterCondition) -> bool:
    """Return whether a master outside the working group has a state that keeps it from joining."""
    if master.copy is None:
        return master.presence is Presence.STOPPED and bool(master.problem)
    return master.has_state or (master.presence is Presence.RUNNING and master.role not in ("joining", "follower"))


def restore_steps(wanted: MetadataCopy, write: CommandWriter) -> list[RecoveryStep]:
    masters = write.masters
    steps = [RecoveryStep("Stop all masters.", write.stop(masters))]
    keeping = "Each present state is kept in its data_dir."
    if wanted.backup is not None:
        commands = write.restore(wanted.backup.id, masters, REPLACE)
        steps.append(RecoveryStep(f"Restore the backup on every master. {keeping}", commands))
    else:
        if wanted.kind is CopyKind.EXPORT and wanted.path is not None:
            host, file = write.own_host, shell_quote(str(wanted.path))
        else:
            commands, host, file = write.export(wanted)
            steps.append(RecoveryStep("Export the state.", commands))
        commands = write.import_file(host, file, wanted.summary, masters, REPLACE)
        steps.append(RecoveryStep(f"Import it on every master. {keeping}", commands))
    steps.append(RecoveryStep("Start the masters.", write.start(masters)))
    title = "Check the files. Access keys are disabled; review each, then run `dfs key enable NAME`."
    return [*steps, RecoveryStep(title, write.here("fsck /"))]

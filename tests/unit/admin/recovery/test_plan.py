"""Tests of the steps that `dfs admin recover` prints for masters on three machines."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from dfs.admin.recovery.commands import CommandWriter, Supervisor
from dfs.admin.recovery.copies import CopyKind, MetadataCopy, newest_copies
from dfs.admin.recovery.installation import newer_lines
from dfs.admin.recovery.inventory import MAY_BE_LOADING, Inventory, MasterCondition, Presence
from dfs.admin.recovery.plan import plan_recovery
from dfs.cli.admin.recover import _advice_lines
from dfs.config import MasterConfig
from dfs.master.state.cluster.lineage import NEVER_MS
from dfs.net.messages import BackupFile, NewerCopy, StateSummary

MASTERS = [
    MasterConfig(name=f"m{n}", address=f"host{n}:7401", raft_address=f"host{n}:7411", data_dir=Path(f"/data/m{n}"))
    for n in (1, 2, 3)
]
WRITE = CommandWriter(MASTERS, frozenset({"m1"}), Supervisor.SYSTEMD)
OLD = StateSummary(7, 10, 150, 100, 1, ((0, 10),), 1)
NEW = StateSummary(7, 10, 250, 200, 2, ((0, 10),), 2)
RESTORED_OLD = StateSummary(8, 300, 400, 100, 1, ((0, 10), (100, 300)), 1)
UNSTARTED_OLD = StateSummary(0, NEVER_MS, 150, 100, 1, ((0, 10), (100, NEVER_MS)), 1)
RESTORED_NEW = StateSummary(9, 300, 400, 200, 2, ((0, 10), (200, 300)), 2)
UNSTARTED_NEW = StateSummary(0, NEVER_MS, 250, 200, 2, ((0, 10), (200, NEVER_MS)), 2)
FILE = "dfs-state-19700101-000000-200.jsonl"


def backup(summary):
    return MetadataCopy(CopyKind.BACKUP, summary, backup=BackupFile(summary.clock_ms, 7, 1, 1))


def inventory(*masters, others=()):
    """Each master is (role, state, more fields); the role may be "stopped" or "silent"."""
    found = []
    for master, (role, state, *more) in zip(MASTERS, masters, strict=True):
        presence = Presence(role) if role in ("stopped", "silent") else Presence.RUNNING
        kind = CopyKind.RUNNING if presence is Presence.RUNNING else CopyKind.DIRECTORY
        fields = {"problem": "no route" if role == "silent" else "", **dict(*more)}
        fields["role"] = role if presence is Presence.RUNNING else ""
        copy = state and MetadataCopy(kind, state, master=master)
        found.append(MasterCondition(master, master is MASTERS[0], presence, copy=copy, **fields))
    return Inventory(found, [*(it.copy for it in found if it.copy), *others], {})


def lines(steps):
    return [f"{command.host}: {command.line}" for step in steps for command in step.commands]


def plan(*masters, others=()):
    found = inventory(*masters, others=others)
    return plan_recovery(found, newest_copies(found.candidates)[0], WRITE, 5000)


def test_a_working_cluster_needs_nothing():
    assert plan(("leader", NEW), ("follower", NEW), ("joining", None), others=[backup(NEW)]).action == "none"


def test_running_masters_that_were_not_read_come_before_a_restore():
    unread = {"problem": "it runs an older version"}
    found = plan(("leader", None, unread), ("follower", None, unread), ("joining", None), others=[backup(OLD)])
    assert lines(found.first) == ["host1: systemctl stop dfs-master@m1", "host2: systemctl stop dfs-master@m2"]
    assert "needs no restore" in found.first[0].title


def test_a_stopped_quorum_is_started_instead_of_restored():
    found = plan(("stopped", NEW), ("candidate", OLD), ("silent", None), others=[backup(NEW)])
    assert lines(found.steps) == ["host1: dfs install", "host3: dfs install"]


def test_the_surviving_master_is_exported_and_sent_to_the_others():
    found = plan(("stopped", None), ("joining", None), ("candidate", NEW), others=[backup(OLD)])
    assert lines(found.steps)[3:9] == [
        f"host3: dfs admin export --folder /data/m3 ~/{FILE}",
        f"host3: scp ~/{FILE} host1:{FILE}",
        f"host3: scp ~/{FILE} host2:{FILE}",
        *(f"host{n}: dfs admin import ~/{FILE} --replace" for n in (1, 2, 3)),
    ]


def test_an_export_does_not_overwrite_a_file_of_the_same_name_on_another_machine():
    export = MetadataCopy(CopyKind.EXPORT, NEW, Path("/root/state.jsonl"))
    found = plan(("stopped", None), ("joining", None), ("joining", None), others=[export])
    assert lines(found.steps)[3:8] == [
        *(f"host1: scp /root/state.jsonl host{n}:{FILE}" for n in (2, 3)),
        "host1: dfs admin import /root/state.jsonl --replace",
        *(f"host{n}: dfs admin import ~/{FILE} --replace" for n in (2, 3)),
    ]


def test_a_backup_is_preferred_to_an_older_survivor_after_the_silent_master_was_tried():
    found = plan(("stopped", OLD), ("joining", None), ("silent", None), others=[backup(NEW)])
    assert lines(found.first) == ["host3: dfs install"]
    assert "host2: dfs admin restore --backup 250-00000007 --replace" in lines(found.steps)


def test_a_lost_master_that_returns_with_newer_changes_is_recovered():
    found = plan(("leader", RESTORED_OLD), ("follower", RESTORED_OLD), ("candidate", NEW, {"is_excluded": True}))
    assert f"host3: dfs admin export --folder /data/m3 ~/{FILE}" in lines(found.steps)


@pytest.mark.parametrize("state", [OLD, UNSTARTED_OLD, UNSTARTED_NEW])
def test_an_excluded_master_with_nothing_new_is_set_aside(state):
    found = plan(("leader", RESTORED_NEW), ("follower", RESTORED_NEW), ("candidate", state, {"is_excluded": True}))
    assert lines(found.steps) == [
        "host3: systemctl stop dfs-master@m3",
        "host3: mv -T /data/m3/raft /data/m3/raft.replaced.5",
        "host3: dfs install",
    ]


def test_a_master_that_was_restored_late_is_only_started():
    found = plan(("stopped", UNSTARTED_NEW), ("leader", RESTORED_NEW), ("follower", RESTORED_NEW))
    assert lines(found.steps) == ["host1: dfs install"]


def test_only_running_masters_that_may_be_ahead_prevent_a_restore():
    found = inventory(("candidate", UNSTARTED_OLD), ("candidate", NEW), ("follower", None, {"problem": "too old"}))
    assert [it.master.name for it in found.running_ahead_of(UNSTARTED_OLD)] == ["m2", "m3"]
    assert [it.master.name for it in found.running_ahead_of(UNSTARTED_NEW)] == ["m3"]


def test_a_kept_copy_on_another_machine_is_named():
    kept = NewerCopy("directory /data/m3/raft.replaced.1 on host3", 200)
    masters = ("leader", RESTORED_OLD, {"newer_copies": (kept,)}), ("follower", RESTORED_OLD), ("silent", None)
    assert inventory(*masters).out_of_reach() == [kept]
    assert inventory(*masters, others=[backup(NEW)]).out_of_reach() == []


def test_a_copy_that_was_given_up_is_not_recommended_again():
    for state, action in (RESTORED_OLD, "restore"), (replace(RESTORED_OLD, accepted_ms=250), "none"):
        assert plan(("leader", state), ("follower", state), ("follower", state), others=[backup(NEW)]).action == action


def advice(*masters, others=()):
    found = inventory(*masters, others=others)
    newest, steps = newest_copies(found.candidates), plan(*masters, others=others)
    return "\n".join(_advice_lines(found, newest, newest[0], steps, "dfs admin recover", WRITE))


def test_the_network_is_blamed_only_if_the_masters_accept_each_other():
    assert "Check the network" in advice(*[("candidate", NEW)] * 3)
    assert "Check the network" not in advice(*[("joining", NEW)] * 3)  # all directories are copies
    assert "Check the network" not in advice(("stopped", None), *[("candidate", NEW, {"is_excluded": True})] * 2)


LOADING = "", None, {"problem": MAY_BE_LOADING}


@pytest.mark.parametrize(
    "masters", [[("candidate", NEW)] * 3, [LOADING] * 3, [LOADING, ("candidate", NEW), ("stopped", None)]]
)
def test_the_first_advice_for_masters_that_are_starting_is_to_wait(masters):
    text = advice(*masters, others=[backup(OLD)])
    assert "Wait, and run this command again" in text.strip().splitlines()[0]
    assert "Otherwise, to recover" in text


def test_waiting_is_not_advised_if_no_master_is_starting():
    assert "Wait" not in advice(*[("", None, {"problem": "wrong secret"})] * 3, others=[backup(OLD)])
    assert "Wait" not in advice(("stopped", None), ("joining", None), ("candidate", NEW))


def test_stopped_masters_are_said_to_serve_their_own_state_instead_of_an_equal_backup():
    text = advice(("stopped", OLD), ("stopped", NEW), LOADING, others=[backup(replace(NEW, clock_ms=260))])
    assert "will serve the state of m2 (" in text


def test_choosing_an_older_backup_of_a_working_cluster_prints_its_steps():
    found = inventory(("leader", NEW), *[("follower", NEW)] * 2, others=[backup(OLD)])
    wanted, newest = found.copies[-1], newest_copies(found.candidates)
    text = "\n".join(_advice_lines(found, newest, wanted, plan_recovery(found, wanted, WRITE, 5000), "again", WRITE))
    assert "its leader, m1 (last change 1970-01-01T00:00:00.200Z, 2 files)" in text
    assert f"admin restore --backup {wanted.name}" in text
    assert "admin restore" not in advice(("leader", NEW), *[("follower", NEW)] * 2)


def test_a_restore_is_not_called_needless_while_a_newer_copy_is_out_of_reach():
    kept = {"newer_copies": (NewerCopy("directory /data/m3/raft.replaced.1 on host3", 200),)}
    assert "needs no restore" in advice(("leader", RESTORED_OLD), *[("follower", RESTORED_OLD)] * 2)
    assert "needs no restore" not in advice(("leader", RESTORED_OLD, kept), *[("follower", RESTORED_OLD)] * 2)


@pytest.mark.parametrize("time_ms", [NEW.changed_ms, NEW.clock_ms])
def test_a_kept_copy_that_is_newer_only_than_an_excluded_master_is_not_reported_as_missing(time_ms):
    leader = "leader", RESTORED_NEW, {"newer_copies": (NewerCopy("a directory or a backup", time_ms),)}
    masters = leader, ("follower", RESTORED_NEW), ("candidate", UNSTARTED_OLD, {"is_excluded": True})
    assert "has all changes of the copies that `dfs status` names" in advice(*masters, others=[backup(NEW)])


def test_a_master_that_failed_a_checksum_is_not_preferred_to_one_with_the_same_changes():
    outvoted = "stopped", NEW, {"is_excluded": True}
    found = plan(outvoted, ("candidate", NEW), ("joining", None))
    assert f"host2: dfs admin export --folder /data/m2 ~/{FILE}" in lines(found.steps)
    set_aside = MetadataCopy(CopyKind.DIRECTORY, NEW, Path("/data/m1/raft.replaced.1"))
    found = inventory(("stopped", None), ("candidate", NEW), ("joining", None), others=[set_aside])
    found = Inventory(found.masters, found.copies, {}, [set_aside.path])
    assert newest_copies(found.candidates)[0].name == "m2"


def test_a_namespace_that_began_empty_is_named_once_and_not_called_newer():
    began_empty = StateSummary(9, 300, 400, 350, 1, ((0, 300),), 1)
    copies = inventory(*[("stopped", began_empty)] * 3).copies
    (line,) = newer_lines(copies, UNSTARTED_NEW, "backup B")
    assert "started empty after backup B" in line
    assert line.endswith("1 file (also in m2, m3)")
    assert "is newer than backup B" in next(newer_lines([backup(NEW)], UNSTARTED_OLD, "backup B"))

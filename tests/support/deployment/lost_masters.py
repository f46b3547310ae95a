"""The rows of docs/admin/recovery.md about lost files, power, masters and the secret."""

import re
import shutil
from pathlib import Path

from tests.support.deployment.drill import CLIENT, MASTERS, Drill
from tests.support.deployment.guide import blocks


def deleted_files(drill: Drill) -> None:
    (drill.expected / "reports").mkdir()
    shutil.copy(f"{drill.expected}{drill.store_around_backup()[1]}/large", drill.expected / "reports/march.txt")
    drill.type(CLIENT, "dfs put -r expected/reports /; dfs rm /reports/march.txt")
    drill.assert_missing("/reports/march.txt")
    drill.block(1, "restore-deleted-files")


def power_failure(drill: Drill) -> None:
    _, newest = drill.store_around_backup()
    with drill.holding(f"{newest}/large"):
        for number in MASTERS:
            drill.site.machines[number].power_off()
        for number in (3, 1, 2):
            drill.site.machines[number].boot()
        drill.site.wait_healthy()


def one_master(drill: Drill) -> None:
    """The disk of m2 is replaced by one whose file system belongs to root, while systemd keeps restarting m2."""
    _, newest = drill.store_around_backup()
    with drill.holding(f"{newest}/small"):
        drill.lose_state(2)
        drill.type(2, "mkdir -p /var/lib/dfs/m2/lost+found")
        drill.masters("start", 2)
        drill.until(2, "systemctl show --property=SubState dfs-master@m2", "auto-restart")
        drill.store()
        drill.block(2, "replace-a-lost-master")
        drill.site.wait_healthy()
    assert drill.site.masters()["m2"] == "follower"
    drill.type(2, "rmdir /var/lib/dfs/m2/lost+found")


def most_masters(drill: Drill) -> None:
    """Machine 1 is lost except for its chunks, and m2 loses its disk. m3 has more than the backup."""
    backup, newest = drill.store_around_backup()
    with drill.holding(f"{newest}/large"):
        drill.lose_state(2)
        drill.replace_machine(1, keeps_disks=True)
        drill.until(CLIENT, "dfs doctor", "dfs admin recover")
        drill.block(1, "move-disks-to-another-machine", 0)
        for number in (1, 2):
            drill.block(number, "recover-the-metadata")
        drill.block(1, "recover-the-metadata", 1)
        advice = drill.recover(1)
        assert (advice.state_of("m3"), advice.state_of(backup), advice.state_of("m1")) == ("newest", "older", "empty")
        drill.follow(advice.first)  # m2, on another machine, may only be stopped
        drill.wait_listening(2)
        advice = drill.recover(1)
        assert not advice.first
        drill.follow(advice.commands)
        drill.site.wait_healthy()
    drill.site.machines[1].power_off()  # the new machine must start its nodes by itself
    drill.site.machines[1].boot()


def all_masters(drill: Drill) -> None:
    """Only the backup is left, so the later files are lost. Their descriptors must not reach the next new files."""
    drill.type(CLIENT, "dfs key create app --path / --rights read,list -o app.key")
    kept = drill.store()
    backup, lost = drill.backup(), drill.store()
    with drill.holding(f"{kept}/large"), drill.holding(f"{lost}/large", "ESTALE"):
        drill.lose_state(*MASTERS)
        for number in MASTERS:
            drill.block(number, "recover-the-metadata")
        advice = drill.recover(2)
        assert advice.state_of(backup) == "newest"
        assert "dfs key enable" in drill.follow(advice.commands, 2)
        drill.forget(lost)
        drill.store()
    drill.refused(CLIENT, "DFS_KEY_FILE=app.key dfs ls /", "was disabled")
    drill.type(CLIENT, "dfs key enable app; DFS_KEY_FILE=app.key dfs ls /")
    _delete_strays(drill)


def _delete_strays(drill: Drill) -> None:
    drill.until(CLIENT, "dfs status", "dfs admin delete-strays")
    drill.block(1, "check-the-cluster-after-a-restore", 2)
    drill.until(CLIENT, "dfs status | grep -c strays", "0")


def unmounted_disks(drill: Drill) -> None:
    _, newest = drill.store_around_backup()
    with drill.holding(f"{newest}/small"):
        drill.masters("stop")
        for number in MASTERS:
            path = f"/var/lib/dfs/m{number}"
            drill.type(number, f"mv {path} /srv/disk; install -d -o dfs -g dfs {path}")
            drill.type(number, f"echo /srv/disk {path} none bind >/etc/fstab")
        drill.masters("start")
        drill.until(CLIENT, "dfs status", "the masters' disks are missing")
        assert "only unmounted" in drill.recover(1).text
        for number in MASTERS:
            drill.block(number, "mount-missing-master-disks", m1=f"m{number}")
        drill.site.wait_healthy()
    drill.check()
    drill.masters("stop")
    for number in MASTERS:
        path = f"/var/lib/dfs/m{number}"
        drill.type(number, f"umount {path}; rm -r {path} /etc/fstab; mv /srv/disk {path}")
    drill.masters("start")


def _roll_back(drill: Drill, *, keeps_copy: bool) -> str:
    """Put all masters back from disk images; return the directory that they lack."""
    drill.store_around_backup()
    states = [drill.site.machines[number].root / f"var/lib/dfs/m{number}/raft" for number in MASTERS]
    drill.masters("stop")
    image = {path: path.read_bytes() for path in _files(states)}
    drill.masters("start")
    lost = drill.store()
    drill.check()  # meanwhile, the chunk servers learn of the new leader
    drill.masters("stop")
    if keeps_copy:
        drill.type(2, "cp -a /var/lib/dfs/m2 /srv/newer")
    for path in _files(states) - image.keys():
        path.unlink()
    for path, content in image.items():  # in place, because a master detects copied files
        path.write_bytes(content)
    drill.masters("start")
    drill.until(CLIENT, "dfs status", "the masters went back in time")
    drill.assert_missing(lost)
    return lost


def _files(directories: list[Path]) -> set[Path]:
    return {path for directory in directories for path in directory.rglob("*") if path.is_file()}


def rollback_undone(drill: Drill) -> None:
    _roll_back(drill, keeps_copy=True)
    assert "a newer copy is not in this list" in drill.recover(2, section="undo-or-accept-a-rollback").text
    advice = drill.recover(2, "/srv/newer", "undo-or-accept-a-rollback")
    assert advice.state_of("/srv/newer") == "newest"
    drill.follow(advice.commands, 2)
    drill.type(2, "rm -r /srv/newer")


def rollback_accepted(drill: Drill) -> None:
    drill.forget(_roll_back(drill, keeps_copy=False))
    advice = drill.recover(1, section="undo-or-accept-a-rollback")
    assert not advice.steps
    assert blocks("undo-or-accept-a-rollback")[1][0] in advice.text
    drill.block(1, "undo-or-accept-a-rollback", 1)
    _delete_strays(drill)


def master_differs(drill: Drill) -> None:
    """m3 imports an older export than m1 and m2."""
    drill.store_around_backup()
    drill.type(3, "dfs admin export -f state.jsonl")
    drill.store()
    drill.type(1, "dfs admin export -f state.jsonl")
    drill.type(1, "scp ~/state.jsonl 10.0.0.2:state.jsonl")
    drill.lose_state(*MASTERS)
    for number in MASTERS:
        drill.type(number, "dfs admin import state.jsonl")
    drill.masters("start")
    status = drill.until(CLIENT, "dfs status", "master m3 has stopped serving")
    assert "dfs admin recover" in status
    assert len(set(re.findall(r"digest (\w+)", status))) == 2
    drill.store()
    advice = drill.recover(1, section="repair-a-master-that-differs")
    assert advice.state_of("m3") == "older"
    assert {command.host for command in advice.commands} == {drill.site.machines[3].address}
    drill.follow(advice.commands)
    drill.site.wait_healthy()
    assert ("directory", "older") in drill.recover(3).copies.values()


def secret(drill: Drill) -> None:
    drill.store_around_backup()
    drill.type(2, "rm /etc/dfs/cluster.secret; systemctl restart dfs-master@m2 dfs-chunk@c2")
    drill.refused(2, "dfs install", "copy it from")
    drill.until(CLIENT, "dfs status", "master m2 does not answer")
    drill.block(2, "restore-the-cluster-secret")

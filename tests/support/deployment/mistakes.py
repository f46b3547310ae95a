"""The mistakes of "If a step goes wrong" in docs/reference/backup.md. Each scenario ends in the newest state."""

import re

from tests.support.deployment.drill import CLIENT, MASTERS, Drill
from tests.support.deployment.guide import Advice


def _leave_only_m3(drill: Drill) -> tuple[str, str]:
    """Lose m1 and m2. Return the ID of a backup, and a directory that only m3 knows."""
    backup, newest = drill.store_around_backup()
    drill.until(3, "dfs admin recover | grep '^m3 '", "newest")
    drill.lose_state(1, 2)
    for number in (1, 2):
        drill.block(number, "recover-the-metadata")
    return backup, newest


def older_copy(drill: Drill) -> None:
    """The backup is restored on all machines, although m3 is newer. Only machine 3 can see that."""
    backup, newest = _leave_only_m3(drill)
    restore = f"dfs admin restore --backup {backup}"
    assert "dfs admin recover" in drill.refused(1, restore, "a master is running whose state may be newer")
    drill.masters("stop", 3)
    for number in (1, 2):
        drill.type(number, restore)
    drill.refused(3, restore, "it may hold the newest metadata")
    assert f"is newer than backup {backup}" in drill.type(3, f"{restore} --replace")
    drill.masters("start")
    status = drill.until(CLIENT, "dfs status", "is newer than the restored state")
    assert "dfs admin recover" in status
    drill.assert_missing(newest)
    drill.refused(1, "dfs admin delete-strays --yes", "dfs admin recover")
    advice = drill.recover(1)
    assert "needs no restore" not in advice.text
    path, host = re.search(r"a newer copy is not in this list: directory (\S+) on host(\d)", advice.text).groups()
    advice = drill.recover(int(host), path)
    assert advice.state_of(path) == "newest"
    drill.follow(advice.commands)


def _restore_different_copies(drill: Drill, *copies: str) -> str:
    """Lose all masters, and give each the "export", or the "older" or "newer" backup. Return the newest directory."""
    drill.store()
    drill.type(1, "dfs admin export -f state.jsonl")
    older, newest = drill.store_around_backup()
    newer = drill.backup()
    lines = {"export": "import state.jsonl", "older": f"restore --backup {older}", "newer": f"restore --backup {newer}"}
    drill.lose_state(*MASTERS)
    for number, copy in zip(MASTERS, copies, strict=True):
        assert (f"backup {newer} is newer" in drill.type(number, f"dfs admin {lines[copy]}")) == (copy != "newer")
    drill.masters("start")
    status = drill.until(CLIENT, "dfs status", "hold different states")
    assert "dfs admin recover" in status
    assert len(set(re.findall(r"digest (\w+)", status))) >= 2
    return newest


def three_copies(drill: Drill) -> None:
    _restore_different_copies(drill, "export", "newer", "older")
    drill.wait_listening(*MASTERS)
    drill.refused(CLIENT, "dfs --timeout 3 ls /", "")
    advice = drill.recover(1)
    assert [advice.state_of(name) for name in ("m1", "m2", "m3")] == ["older", "newest", "older"]
    assert "Check the network" not in advice.text
    drill.follow(advice.commands)


def older_majority(drill: Drill) -> None:
    newest = _restore_different_copies(drill, "older", "older", "newer")
    drill.until(CLIENT, "dfs status", "is newer than the restored state")
    drill.assert_missing(newest)
    advice = drill.recover(CLIENT)
    assert [advice.state_of(name) for name in ("m1", "m2", "m3")] == ["older", "older", "newest"]
    drill.follow(advice.commands, CLIENT)


def newer_majority(drill: Drill) -> None:
    _restore_different_copies(drill, "newer", "newer", "older")
    drill.until(CLIENT, "dfs ls /", "set-")
    _set_aside_older(drill)


def repeated_steps(drill: Drill) -> None:
    """Every command is run twice. Later, one machine's commands are run again, and then all of them."""
    _leave_only_m3(drill)
    for number in (1, 2):
        assert "nothing to do" in drill.block(number, "recover-the-metadata")
    commands = drill.recover(1).commands
    assert drill.recover(1).commands == commands
    for command in commands:
        drill.follow([command])
        if "admin export" in command.line:
            drill.refused(3, command.line, "exists")
        else:
            drill.follow([command])
    drill.check()
    newest = drill.store()
    (repeated,) = (it for it in commands if it.host == drill.site.first.address and "admin import" in it.line)
    drill.refused(1, repeated.line, "master m1 is running")
    drill.masters("stop", 1)
    drill.refused(1, repeated.line, "a master is running whose state may be newer")
    with drill.holding(f"{newest}/large"):
        assert "is newer than export" in drill.follow(it for it in commands if "admin export" not in it.line)
        drill.until(CLIENT, "dfs status", "is newer than the restored state")
        drill.assert_missing(newest)
        drill.follow(drill.recover(2).commands)


def restored_twice(drill: Drill) -> None:
    """After the restored cluster has stored files, all masters are stopped and only m1 is restored again."""
    drill.store()
    drill.backup()
    drill.lose_state(*MASTERS)
    stop, restore, start, check = drill.recover(1).steps
    drill.follow([*stop, *restore, *start, *check])
    newest = drill.store()
    drill.until(1, "dfs admin recover | grep '^m1 '", "newest")
    with drill.holding(f"{newest}/large"):
        assert "is newer than backup" in drill.follow([*stop, restore[0], *start])
        assert "dfs admin recover" in drill.until(CLIENT, "dfs status", "belong to different restores")
        drill.until(CLIENT, "dfs status", "is newer than the restored state")
        _set_aside_older(drill)


def _set_aside_older(drill: Drill) -> None:
    """The majority serves the newest state. It may also keep a copy that the other master had found to be newer."""
    advice = drill.recover(2)
    assert "it needs no restore" in advice.text
    drill.follow(advice.commands)
    if accept := advice.text.partition("To stop keeping them, run:")[2].strip():
        drill.type(2, accept)


def wrong_machine(drill: Drill) -> None:
    """Each command of machine 3 is first run on machine 1, and on the client, which has no master."""
    _leave_only_m3(drill)
    site = drill.site
    said = {1: "", CLIENT: ""}
    for command in drill.recover(CLIENT).commands:
        for number in said if command.host == site.machines[3].address else ():
            said[number] += site.type(site.machines[number], command.line, check=False)
        drill.follow([command], CLIENT)
    assert all(f"master m3 is on {site.machines[3].address}" in text for text in said.values())
    assert "has an address of this machine; run this on" in said[CLIENT]
    drill.check()
    for number in said:
        drill.type(number, "test ! -e /var/lib/dfs/m3")
        assert "m3" not in drill.type(number, "systemctl list-units --plain --no-legend 'dfs-*'")


def skipped_machine(drill: Drill) -> None:
    """The restore for machine 2 is run on machine 1, once as printed and once with --name, so m2 starts empty."""
    drill.store()
    backup = drill.backup()
    drill.lose_state(*MASTERS)
    second = drill.site.machines[2].address
    for command in drill.recover(1).commands[:-1]:
        if command.host == second and backup in command.line:
            printed = drill.type(1, command.line)
            assert "restored m1 " in printed
            assert command in Advice(printed).first
            assert f"master m2 is on {second}" in drill.type(1, f"{command.line} --name m2")
        else:
            drill.follow([command])
    drill.site.wait_healthy()
    assert not drill.recover(1).steps
    drill.type(1, "rm -r /var/lib/dfs/m2")


def skipped_install(drill: Drill) -> None:
    """Root restores m2 onto a new disk that was never given to the user dfs."""
    drill.store()
    drill.backup()
    drill.lose_state(*MASTERS)
    drill.type(2, "mkdir /var/lib/dfs/m2")
    *before, start, check = drill.recover(1).steps
    drill.follow(command for step in before for command in step)
    refusal = drill.refused(2, start[1].line, "belongs to root")
    drill.type(2, refusal.partition("run: ")[2].strip())
    drill.follow([*start, *check])


def _restore_without_m3(drill: Drill, backup: str) -> None:
    """Machine 3 is switched off and taken for lost. m1 and m2 are restored, and serve."""
    drill.site.machines[3].power_off()
    drill.lose_state(1, 2)
    advice = drill.recover(1)
    assert "not read: master m3" in advice.text
    assert advice.state_of(backup) == "newest"
    drill.follow(it for it in advice.commands[:-1] if it.host != drill.site.machines[3].address)
    drill.until(CLIENT, "dfs ls /", "set-")


def _return_m3(drill: Drill) -> Advice:
    drill.site.machines[3].boot()
    status = drill.until(CLIENT, "dfs status", "master m3 has stopped serving")
    assert "Keep its data_dir" in status
    assert "dfs admin recover" in status
    assert "NRestarts=0" in drill.type(3, "systemctl show --property=NRestarts dfs-master@m3")
    return drill.recover(1)


def newer_master_returns(drill: Drill) -> None:
    backup, newest = drill.store_around_backup()
    drill.until(3, "dfs admin recover | grep '^m3 '", "newest")
    with drill.holding(f"{newest}/large"):
        _restore_without_m3(drill, backup)
        drill.assert_missing(newest)
        advice = _return_m3(drill)
        assert (advice.state_of("m3"), advice.state_of("m1")) == ("newest", "older")
        drill.refused(1, "dfs admin delete-strays --yes", "dfs admin recover")
        drill.follow(advice.commands)


def older_master_returns(drill: Drill) -> None:
    drill.store()
    _restore_without_m3(drill, drill.backup())
    with drill.holding(f"{drill.store()}/large"):
        advice = _return_m3(drill)
        assert (advice.state_of("m3"), advice.state_of("m1")) == ("older", "newest")
        assert "it needs no restore" in advice.text
        drill.follow(advice.commands)
        drill.site.wait_healthy()
        stop, move, start = advice.commands  # repeated, they must not replace the state that was set aside
        drill.follow([stop])
        drill.refused(3, move.line, "not empty")
        drill.follow([start])


def diverged_master_returns(drill: Drill) -> None:
    """Files are stored after the restore, and m3 returns with others. Both end up in the cluster."""
    backup, _ = drill.store_around_backup()
    drill.until(3, "dfs admin recover | grep '^m3 '", "newest")
    _restore_without_m3(drill, backup)
    later = drill.store()
    advice = _return_m3(drill)
    assert (advice.state_of("m3"), advice.state_of("m1")) == ("diverged", "newest")
    drill.type(CLIENT, f"dfs get -r {later} saved")
    other = re.search(r"To recover that copy instead, run: (.*)", advice.text)[1]
    drill.follow(Advice(drill.type(1, other)).commands)
    drill.type(CLIENT, f"dfs put -r saved {later}; rm -r saved")
    drill.until(CLIENT, "dfs status", "is newer than the restored state")
    drill.block(1, "check-the-cluster-after-a-restore", 2)
    advice = drill.recover(1)
    assert ("directory", "given up") in advice.copies.values()
    assert "Warning" not in advice.text

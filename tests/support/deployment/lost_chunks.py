"""The rows of docs/admin/recovery.md about chunk servers and their disks."""

import contextlib
import re
from collections.abc import Iterator

from tests.support.deployment.drill import CLIENT, MASTERS, Drill
from tests.support.deployment.guide import SERVERS_GUIDE, blocks

MOVE = "move-disks-to-another-machine"


def _store_on_c3(drill: Drill) -> str:
    """Store files, and return the path of a large one that has its two replicas on c1 and c3."""
    drill.store()
    drill.backup()
    drill.type(2, "systemctl stop dfs-chunk@c2")
    newest = drill.store()
    drill.type(2, "systemctl start dfs-chunk@c2")
    drill.site.wait_healthy()
    return f"{newest}/large"


@contextlib.contextmanager
def _depending_on_c3(drill: Drill) -> Iterator[None]:
    """Stop c1 and c3. The block must bring back the replicas of c3, because all files are then read without c1."""
    path = _store_on_c3(drill)
    _lose_server(drill, 1, 3)
    drill.refused(CLIENT, f"dfs fsck {path}", "missing")
    yield
    drill.until(CLIENT, "dfs fsck / | grep 'Missing chunks' | tr -s ' '", ": 0")
    drill.compare_files()
    drill.type(1, "dfs install")


def _lose_server(drill: Drill, *numbers: int) -> None:
    for number in numbers:
        drill.type(number, f"systemctl disable --now dfs-chunk@c{number}")
    for number in numbers:
        drill.until(CLIENT, f"dfs status | grep '^c{number} '", "dead")


def _install_empty_server(drill: Drill, number: int) -> None:
    """Install the chunk server of a machine anew, as if that machine and its disks were new."""
    drill.type(number, f"rm -rf /disk?/dfs /etc/systemd/system/dfs-chunk@c{number}.service.d; dfs install")


def one_disk(drill: Drill) -> None:
    with drill.holding(_store_on_c3(drill)):
        drill.type(3, "systemctl stop dfs-chunk@c3; rm -r /disk1/dfs; systemctl start dfs-chunk@c3")
        drill.until(CLIENT, "dfs doctor", "/disk1/dfs")
        drill.store()
        for line in blocks("replace-a-disk", SERVERS_GUIDE)[1]:
            drill.type(3, line)
        drill.site.wait_healthy()
    assert (drill.site.machines[3].root / "disk1/dfs/server.json").exists()


def server_replaced(drill: Drill) -> None:
    """Machine 3 is lost with all its disks, and so is its master."""
    with drill.holding(_store_on_c3(drill)):
        drill.replace_machine(3, keeps_disks=False)
        drill.store()
        drill.block(3, "replace-a-lost-chunk-server")
        drill.site.wait_healthy()
    drill.until(CLIENT, "dfs status | grep -c '^c3'", "1")


def server_removed(drill: Drill) -> None:
    _store_on_c3(drill)
    _lose_server(drill, 3)
    drill.until(CLIENT, "dfs fsck /", "/ is healthy")
    drill.block(1, "replace-a-lost-chunk-server", 1)
    with drill.site.edited_config(r"\[chunk:c3\][^\[]*", "", *MASTERS, CLIENT):
        drill.check()
    _install_empty_server(drill, 3)


def disks_in_new_machine(drill: Drill) -> None:
    """Machine 3 is lost with its master, and the disks of c3 move to a machine on which dfs has another UID."""
    with _depending_on_c3(drill):
        drill.replace_machine(3, keeps_disks=True)
        drill.refused(3, "dfs install", "chown -R dfs:dfs")
        drill.block(3, MOVE, 0)
        drill.type(3, "dfs install")


def disks_copied(drill: Drill) -> None:
    with _depending_on_c3(drill):
        drill.type(3, "for d in /disk1 /disk2; do mv $d/dfs $d/old; cp -a $d/old $d/dfs; rm -r $d/old; done")
        drill.type(3, "systemctl enable --now dfs-chunk@c3")
        drill.until(3, "journalctl -n 5 -u dfs-chunk@c3", "moved-here")
        drill.block(3, MOVE, 1)


def disks_adopted(drill: Drill) -> None:
    """Both disks of c3 join c2. They are drained afterwards."""
    machines = drill.site.machines
    with contextlib.ExitStack() as stack:
        with _depending_on_c3(drill):  # restarts c2, so its new disks are listed only afterwards
            disks = r"(\[chunk:c2\][^\[]*data_dirs = .*)"
            stack.enter_context(drill.site.edited_config(disks, r"\1, /disk3/dfs, /disk4/dfs", 2))
            for old, new in ("disk1", "disk3"), ("disk2", "disk4"):
                (machines[2].root / new).mkdir()
                (machines[3].root / old / "dfs").rename(machines[2].root / new / "dfs")
            drill.block(2, MOVE, 0, disk1="disk3", disk2="disk4")
            drill.block(2, MOVE, 2)
        drill.block(1, "replace-a-lost-chunk-server", 1)
        _install_empty_server(drill, 3)
        drill.check()
        for disk in ("disk3", "disk4"):
            drill.type(1, f"dfs admin drain-disk c2 /{disk}/dfs --wait")
    drill.type(2, "dfs install; systemctl restart dfs-chunk@c2; rm -r /disk3 /disk4")


def every_replica(drill: Drill) -> None:
    """c1 and c3 are lost for good, with the files that only they had."""
    path = _store_on_c3(drill)
    _lose_server(drill, 1, 3)
    lost = set(re.findall(r"(?m)^(/\S+): chunk .* missing", drill.refused(CLIENT, "dfs fsck /", path)))
    assert path in lost
    explanation = drill.client.run(f"dfs explain {path}", check=False).stdout
    assert {"c1", "c3"} <= set(re.findall(r"\w+", explanation)), explanation
    drill.block(1, "replace-a-lost-chunk-server", 1, c3="c1")  # c3 may still return
    drill.refused(1, "dfs admin remove c3", "--force")
    drill.block(1, "find-unreadable-files")
    for number in (1, 3):
        _install_empty_server(drill, number)
    drill.until(CLIENT, "dfs status | grep -c '^c. *alive'", "3")
    for file in sorted(lost):
        drill.type(CLIENT, f"dfs put -f expected{file} {file}")


def every_replica_of_a_tail(drill: Drill) -> None:
    """The servers keep running, but the tail of a file under record append is gone from their disks."""
    drill.store_around_backup()
    drill.type(CLIENT, "echo sealed >expected/log; dfs append expected/log /log; dfs admin seal /log")
    writer = "(echo lost; exec sleep 600) | dfs append --lines - /log"
    drill.type(CLIENT, f"systemd-run --unit=writer --property=KillSignal=SIGKILL sh -c '{writer}'")
    drill.until(CLIENT, "dfs cat /log", "lost")
    handle = re.search(r"(\w{32}) being appended to", drill.type(CLIENT, "dfs fsck --files --blocks /log"))[1]
    drill.type(CLIENT, "systemctl stop writer")
    for number in MASTERS:
        drill.type(number, f"systemctl stop dfs-chunk@c{number}; find /disk?/dfs -name '{handle}*' -print -delete")
    for number in MASTERS:
        drill.type(number, f"systemctl start dfs-chunk@c{number}")
    drill.until(CLIENT, "dfs cat /log", "there is no tail")
    drill.block(1, "find-unreadable-files", 1, **{"/logs/events": "/log"})

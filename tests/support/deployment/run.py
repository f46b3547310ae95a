"""Run the deployment scenarios. They need root, FUSE, cgroup v2, iproute2, systemd, pipx and a package index."""

import argparse
import contextlib
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from dfs.testing.cluster import wait_until
from tests.support.chaos.namespaces import is_permitted
from tests.support.deployment.drill import MACHINE_COUNT, Drill, follow, recover
from tests.support.deployment.guide import blocks
from tests.support.deployment.machine import PATH, SYSTEMD, cgroup_root
from tests.support.deployment.recovery import RECOVERIES
from tests.support.deployment.site import Load, Site, documented_commands, prepare_software, running_site, say

COMMANDS_MAX = 3  # per machine


def five_machines(site: Site) -> None:
    """Deploy by the documentation, add a chunk server, replace all masters under load, then lose and restore them."""
    first, other = documented_commands()
    assert max(len(first), len(other)) <= COMMANDS_MAX
    for line in first:
        site.type(site.first, line)
    for number in (5, 2, 4, 3):
        site.set_up(number)
    site.wait_healthy()
    wait_until(  # chunk servers learn the feature level of the new cluster with their next heartbeat
        lambda: "TLS is required by all nodes" in site.type(site.first, "dfs status"), 30, "all nodes require TLS"
    )
    load = Load(site, 5)
    before = site.processes(1, 2, 3, 4, 5)
    for number in (1, 4):
        assert site.type(site.machines[number], "dfs install").startswith("nothing to do")
    add_chunk_server(site, 6)
    assert site.processes(1, 2, 3, 4, 5) == before, "a node was restarted"
    for old in (1, 2, 3):
        site.add_master(f"m{old + 3}", old + 5)
        load.advance()
        site.remove_master(f"m{old}", old)
        load.advance()
    assert sorted(site.masters()) == ["m4", "m5", "m6"]
    load.stop()
    site.copy_config(2, 3, 4, 6, 7, 8)
    site.wait_healthy()
    reboot(site)
    load.verify()
    restore(site, {"m4": 6, "m5": 7, "m6": 8})
    load.verify()


def add_chunk_server(site: Site, number: int) -> None:
    """Add a chunk server with two disks outside /var/lib/dfs, and check the refusals on the way."""
    machine = site.machines[number]
    site.type(machine, documented_commands()[1][1])
    site.refused(machine, "dfs install", "has an address of this machine")
    site.add_section(f"[chunk:c6]\naddress = {machine.address}:7421\ndata_dirs = /disk-1/dfs, /disk 2%/dfs")
    site.copy_config(number)
    site.refused(machine, "setpriv --reuid=65534 --regid=65534 --clear-groups dfs install", "only root")
    machine.run("cp -r /opt/pipx/venvs/dfs-raft /srv/private; chmod 700 /srv/private; rm /srv/private/bin/dfs")
    site.refused(machine, "/srv/private/bin/python -m dfs install", "cannot run this installation")
    site.refused(machine, "dfs install", "/disk-1 does not exist")
    machine.run("mkdir /disk-1 '/disk 2%'")
    assert "would run systemctl start dfs-chunk@c6" in site.type(machine, "dfs install --dry-run")
    assert not (machine.root / "var/lib/dfs").exists()
    site.set_up(number)
    site.type(
        machine, "SYSTEMD_UNIT_PATH=/etc/systemd/system:/units systemd-analyze verify --man=no dfs-chunk@c6.service"
    )
    site.wait_healthy()
    assert machine.address in site.type(site.first, "dfs status")
    assert all(any((machine.root / disk / "dfs").iterdir()) for disk in ("disk-1", "disk 2%"))
    machine.run(
        f"dfs init --directory other --masters {machine.address} --chunk-servers {machine.address} --replication 1"
    )
    site.refused(machine, "cd other; dfs install", "holds a different secret")


def reboot(site: Site) -> None:
    say("power off all machines, and boot them")
    for machine in site.machines.values():
        machine.power_off()
    for machine in site.machines.values():
        machine.boot()
    site.wait_healthy()


def restore(site: Site, masters: dict[str, int]) -> None:
    """Delete the directories of all masters, and follow docs/admin/recovery.md."""
    site.type(site.first, "dfs admin backup")
    machines = {name: site.machines[number] for name, number in masters.items()}
    for name, machine in machines.items():
        site.type(machine, f"systemctl stop dfs-master@{name}; rm -r /var/lib/dfs/{name}")
    for machine in machines.values():
        for line in blocks("recover-the-metadata")[0]:
            site.type(machine, line)
    follow(site, recover(site, min(masters.values())).commands)
    site.wait_healthy()


def one_three_five_three(site: Site) -> None:
    """Start with one master, and change to 3, 5 and 3 under load. The files of `dfs init` start in /root."""
    package, _, install = documented_commands()[0]
    for line in (package, "dfs init --masters 10.0.0.1 --chunk-servers 10.0.0.1,10.0.0.2,10.0.0.3", install):
        site.type(site.first, line)
    for number in (2, 3):
        site.set_up(number)
    for line in (documented_commands()[1][1], "dfs install --client"):
        site.type(site.machines[6], line)
    site.wait_healthy()
    load = Load(site, 6)
    for number in (2, 3, 4, 5):
        site.add_master(f"m{number}", number)
        assert len(site.masters()) == number
        load.advance()
    assert "nothing to do" in site.type(site.first, "dfs install"), "the leftover cluster.ini was installed"
    for _ in range(2):
        (leader,) = (name for name, role in site.masters().items() if role == "leader")
        site.remove_master(leader, int(leader[1:]))
        load.advance()
    assert len(site.masters()) == 3
    load.stop()
    site.wait_healthy()
    site.type(site.first, "dfs fsck /")


SCENARIOS = {"five-machines": (five_machines, 8), "one-three-five-three": (one_three_five_three, 6)}


@contextlib.contextmanager
def reported(name: str) -> Iterator[None]:
    say(f"scenario: {name}")
    started_s = time.monotonic()
    yield
    say(f"passed: {name} ({time.monotonic() - started_s:.0f} s)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--only",
        action="append",
        choices=[*SCENARIOS, "recovery", *RECOVERIES],
        help="run this scenario (repeatable); `recovery` selects all that follow docs/admin/recovery.md",
    )
    parser.add_argument("--software", type=Path, help="keep the downloaded wheels in this directory")
    arguments = parser.parse_args()
    has_tools = SYSTEMD.exists() and shutil.which("pipx", path="/usr/bin") and shutil.which("nsenter", path=PATH)
    if not (has_tools and is_permitted() and cgroup_root() and Path("/dev/fuse").exists()):
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.umask(0o022)
    directory = Path(tempfile.mkdtemp(prefix="dfs-deployment-"))
    say(f"the machines are in {directory}, which is kept after a failure")
    shared = prepare_software((arguments.software or directory / "software").absolute())
    wanted = arguments.only or [*SCENARIOS, "recovery"]
    for name, (scenario, count) in SCENARIOS.items():
        if name in wanted:
            with running_site(directory / name, count, shared) as site, reported(name):
                scenario(site)
    if recoveries := [name for name in RECOVERIES if name in wanted or "recovery" in wanted]:
        with running_site(directory / "recovery", MACHINE_COUNT, shared) as site:
            drill = Drill(site)
            drill.deploy()
            for name in recoveries:
                with reported(name):
                    RECOVERIES[name](drill)
                    drill.check()
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()

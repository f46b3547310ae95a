"""A network of test machines, and the procedures of docs/admin/deploying.md and docs/admin/masters.md on it.

Two things differ from real machines. The machines share /opt and /usr/local, so the package is installed once, from
downloaded wheels. And no SSH server runs, so `scp -r` is performed as `cp -r` between their root directories.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path

from dfs.testing.cluster import wait_until
from tests.support.chaos.namespaces import Namespaces
from tests.support.deployment.machine import Machine

ROOT = Path(__file__).parents[3]
PYTHON = "/opt/pipx/venvs/dfs-raft/bin/python"
CONFIG = "etc/dfs/cluster.ini"
WAIT_S = 180.0
CYCLES_BETWEEN_STEPS = 3


def say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


def documented_commands() -> tuple[list[str], list[str]]:
    """Return the commands of deploying.md for the first machine, and for each other machine."""
    text = (ROOT / "docs/admin/deploying.md").read_text("utf-8")
    first, other = re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    return first.splitlines(), other.splitlines()


def prepare_software(directory: Path) -> dict[str, Path]:
    """Download the dependencies and copy the source; return the directories that all machines share."""
    shared = {"opt": "opt", "usr/local": "local", "root/dfs": "source", "srv/wheels": "wheels"}
    for name in shared.values():
        (directory / name).mkdir(parents=True, exist_ok=True)
    if not any((directory / "wheels").iterdir()):
        project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
        wanted = [*project["dependencies"], *project["optional-dependencies"]["fast"]]
        pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--constraint", ROOT / "constraints.txt"]
        tools = ["hatchling", "pip", "setuptools", "wheel"]
        subprocess.run([*pip, "--wheel-dir", directory / "wheels", *wanted, *tools], check=True)
    clone = shutil.ignore_patterns(".*", "__pycache__", "tests", "build", "dfs-data")
    shutil.copytree(ROOT, directory / "source", ignore=clone, dirs_exist_ok=True)
    return {target: directory / name for target, name in shared.items()}


class Site:
    """Machine N stands for 10.0.0.N in the documentation. Machine 1 holds the current cluster.ini."""

    def __init__(self, machines: dict[int, Machine]) -> None:
        self.machines, self.first = machines, machines[1]

    def type(self, machine: Machine, line: str) -> str:
        """Run one command of the documentation, and print it with its output."""
        line = re.sub(r"10\.0\.0\.(\d)", lambda match: self.machines[int(match[1])].address, line)
        say(f"{machine.name}# {line}")
        if copy := re.fullmatch(r"scp -r (\S+):/(\S+) /(\S+)", line):
            (source,) = (it for it in self.machines.values() if it.address == copy[1])
            subprocess.run(["cp", "-r", source.root / copy[2], machine.root / copy[3]], check=True)
            return ""
        if "pipx install" in line:
            if machine.run("command -v dfs", check=False).returncode == 0:
                return ""
            line = f"export PIP_NO_INDEX=1 PIP_FIND_LINKS=/srv/wheels; {line}"
        printed = machine.run(line).stdout
        print("".join(f"           {text}\n" for text in printed.splitlines()), end="", flush=True)
        return printed

    def set_up(self, number: int) -> None:
        for line in documented_commands()[1]:
            self.type(self.machines[number], line)

    def add_section(self, text: str) -> None:
        with (self.first.root / CONFIG).open("a") as file:
            file.write(f"\n{text}\n")

    def copy_config(self, *numbers: int) -> None:
        for number in numbers:
            (self.machines[number].root / CONFIG).write_text((self.first.root / CONFIG).read_text())

    def add_master(self, name: str, number: int) -> None:
        host = self.machines[number].address
        self.add_section(
            f"[master:{name}]\naddress = {host}:7401\nraft_address = {host}:7411\ndata_dir = /var/lib/dfs/{name}"
        )
        self.set_up(number)
        self.type(self.first, f"dfs admin add-master {name}")

    def remove_master(self, name: str, number: int) -> None:
        self.type(self.first, f"dfs admin remove-master {name}")
        self.type(self.machines[number], f"systemctl disable --now dfs-master@{name}")
        path = self.first.root / CONFIG
        path.write_text(re.sub(rf"\[master:{name}\][^\[]*", "", path.read_text()))

    def masters(self) -> dict[str, str]:
        """Return the role of each master."""
        found = json.loads(self.first.run("dfs admin masters --json").stdout)
        return {master["name"]: master["role"] for master in found}

    def wait_healthy(self) -> None:
        wait_until(lambda: self.first.run("dfs status", check=False).returncode == 0, WAIT_S, "the cluster is healthy")

    def processes(self, *numbers: int) -> list[str]:
        """Return the PID and start time of every running node on these machines."""
        show = "systemctl show --property=Id,MainPID,ExecMainStartTimestampMonotonic 'dfs-*@*.service'"
        return [line for number in numbers for line in sorted(self.machines[number].run(show).stdout.split())]


@contextlib.contextmanager
def running_site(directory: Path, count: int, shared: dict[str, Path]) -> Iterator[Site]:
    """Boot `count` empty machines. Afterwards, each machine's journal is in journal.txt in its root directory."""
    with Namespaces([str(number) for number in range(1, count + 1)]) as network, contextlib.ExitStack() as stack:
        machines = {}
        for number in range(1, count + 1):
            name, key = f"host{number}", str(number)
            machine = Machine(name, network.address(key), directory / name, network.launcher(key), shared)
            stack.callback(machine.power_off)
            machine.boot()
            stack.callback(machine.run, "journalctl --no-pager >/journal.txt", check=False)
            machines[number] = machine
        yield Site(machines)


class Load:
    """load.py on one machine, whose cluster.ini is never updated."""

    def __init__(self, site: Site, number: int) -> None:
        self._machine = machine = site.machines[number]
        site.type(machine, 'mkdir /srv/dfs; systemctl enable --now "dfs-mount@$(systemd-escape -p /srv/dfs)"')
        wait_until(lambda: machine.run("mountpoint /srv/dfs", check=False).returncode == 0, WAIT_S, "the mount")
        shutil.copy(Path(__file__).with_name("load.py"), machine.root / "root")
        (machine.root / "root/load.jsonl").touch()
        machine.run(f"exec >load.out 2>&1; {PYTHON} -I load.py run && touch stopped &")
        self.advance()

    def _rows(self) -> list[dict]:
        rows = [json.loads(line) for line in (self._machine.root / "root/load.jsonl").read_text().split("\n")[:-1]]
        errors = [f"{row['path']}: {row['error']}" for row in rows if row["error"]]
        assert not errors, f"{len(errors)} calls failed; the first: {errors[0]}"
        return rows

    def advance(self) -> None:
        """Wait until both workers have completed a few more cycles."""
        start = len(self._rows())

        def has_advanced() -> bool:
            workers = [row["worker"] for row in self._rows()[start:]]
            return min(workers.count("library"), workers.count("mount")) >= CYCLES_BETWEEN_STEPS

        wait_until(has_advanced, WAIT_S, "the load makes progress")

    def stop(self) -> None:
        self.advance()
        self._machine.run("touch stop")
        wait_until((self._machine.root / "root/stopped").exists, WAIT_S, "the load stops")
        rows = self._rows()
        say(f"load: {len(rows)} cycles, no failed call; the slowest took {max(row['seconds'] for row in rows):.1f} s")
        self.verify()

    def verify(self) -> None:
        say(self._machine.run(f"{PYTHON} -I load.py verify").stdout.strip())

"""A network of test machines, and the procedures of docs/admin/cluster.md and docs/admin/servers.md on it.

Two things differ from real machines. The machines share /opt and /usr/local, so the package is installed once, from
downloaded wheels. And no SSH server runs, so `scp` is performed as `cp` between their root directories.
"""

import contextlib
import json
import re
import shlex
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path

from dfs.errors import DeadlineExceeded
from dfs.testing.cluster import wait_until
from tests.support.chaos.namespaces import Namespaces
from tests.support.deployment.guide import blocks
from tests.support.deployment.machine import CommandFailed, Machine

ROOT = Path(__file__).parents[3]
PYTHON = "/opt/pipx/venvs/dfs-raft/bin/python"
CONFIG = "etc/dfs/cluster.ini"
WAIT_S = 180.0
POLL_S = 1.0
CYCLES_BETWEEN_STEPS = 3


def say(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


def _show(printed: str) -> str:
    print("".join(f"           {text}\n" for text in printed.splitlines()), end="", flush=True)
    return printed


def joined(lines: list[str]) -> list[str]:
    """Return the lines of a shell script, each with its continuation lines."""
    return "\n".join(lines).replace("\\\n", "").splitlines()


def documented_commands() -> tuple[list[str], list[str]]:
    """Return the commands of cluster.md for the first machine, and for each other machine."""
    first, other, _checks = blocks("install-on-several-machines", ROOT / "docs/admin/cluster.md")
    return joined(first), joined(other)


def prepare_software(directory: Path) -> dict[str, Path]:
    """Copy the source, and download the dependencies if they are missing; return the directories that are shared."""
    shared = {"opt": "opt", "usr/local": "local", "root/dfs": "source", "srv/wheels": "wheels"}
    for name in shared.values():
        if name != "wheels" and (directory / name).exists():
            shutil.rmtree(directory / name)  # the package is installed again, from the present source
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

    def type(self, machine: Machine, line: str, *, check: bool = True) -> str:
        """Run one command of the documentation or of a message, and print it with its output."""
        line = re.sub(r"10\.0\.0\.(\d)", lambda match: self.machines[int(match[1])].address, line)
        say(f"{machine.name}# {line}")
        if line.startswith("scp "):
            words = [word if word[0] == "-" else self._path(machine, word) for word in shlex.split(line)[1:]]
            return subprocess.run(["cp", *words], check=check, stderr=subprocess.PIPE, text=True).stderr
        if "pipx install" in line:
            if machine.run("command -v dfs", check=False).returncode == 0:
                return ""
            line = f"export PIP_NO_INDEX=1 PIP_FIND_LINKS=/srv/wheels; {line}"
        return _show(machine.run(line, check=check).stdout)

    def _path(self, machine: Machine, word: str) -> Path:
        """Return the file that an argument of `scp` on `machine` names."""
        host, _, path = word.rpartition(":")
        return self.machine_at(host, machine).root / str(Path("/root", path.removeprefix("~/")))[1:]

    def machine_at(self, host: str, current: Machine) -> Machine:
        if host in ("", "this machine"):
            return current
        (machine,) = (it for it in self.machines.values() if it.address == host)
        return machine

    def refused(self, machine: Machine, line: str, reason: str) -> str:
        """Run a command that must fail with this reason."""
        printed = self.type(machine, f"if ({line}); then exit 1; fi")
        assert reason in printed, f"the refusal does not say {reason!r}"
        return printed

    def wait_for(self, machine: Machine, line: str, text: str) -> str:
        """Repeat a command until its output contains `text`, and return that output."""
        say(f"{machine.name}# {line}  # until it prints {text!r}")
        outputs = []

        def is_printed() -> bool:
            outputs.append(machine.run(line, check=False).stdout)
            return text in outputs[-1]

        try:
            wait_until(is_printed, WAIT_S, text, interval_s=POLL_S)
        except DeadlineExceeded:
            raise CommandFailed(f"{machine.name}: `{line}` never printed {text!r}:\n{outputs[-1]}") from None
        return _show(outputs[-1])

    def mount(self, number: int) -> None:
        machine = self.machines[number]
        self.type(machine, 'mkdir /srv/dfs; systemctl enable --now "dfs-mount@$(systemd-escape -p /srv/dfs)"')
        self.wait_for(machine, "mountpoint /srv/dfs", "is a mountpoint")

    def set_up(self, number: int) -> None:
        for line in documented_commands()[1]:
            self.type(self.machines[number], line)

    def add_section(self, text: str) -> None:
        with (self.first.root / CONFIG).open("a") as file:
            file.write(f"\n{text}\n")

    def edit_config(self, pattern: str, replacement: str, number: int = 1) -> None:
        path = self.machines[number].root / CONFIG
        text, count = re.subn(pattern, replacement, path.read_text())
        assert count == 1
        path.write_text(text)

    @contextlib.contextmanager
    def edited_config(self, pattern: str, replacement: str, *numbers: int) -> Iterator[None]:
        """Change cluster.ini on these machines during the block."""
        original = (self.first.root / CONFIG).read_text()
        for number in numbers:
            self.edit_config(pattern, replacement, number)
        yield
        for number in numbers:
            (self.machines[number].root / CONFIG).write_text(original)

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
        self.edit_config(rf"\[master:{name}\][^\[]*", "")

    def masters(self) -> dict[str, str]:
        """Return the role of each master."""
        found = json.loads(self.first.run("dfs admin masters --json 2>/dev/null").stdout)
        return {master["name"]: master["role"] for master in found}

    def wait_healthy(self) -> None:
        self.wait_for(self.first, "dfs status >status.txt 2>&1 && echo exit code 0 || cat status.txt", "exit code 0")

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
            stack.callback(machine.save_journal)
            machines[number] = machine
        yield Site(machines)


class Load:
    """load.py on one machine, whose cluster.ini is never updated."""

    def __init__(self, site: Site, number: int) -> None:
        self._machine = machine = site.machines[number]
        site.mount(number)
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

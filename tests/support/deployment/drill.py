"""The cluster of the recovery scenarios, the files that it must hold, and the steps that the scenarios share.

Machines 1 to 3 run a master and a chunk server with two disks. Machine 4 is a client with a mount, and has the expected
files in /root/expected. Each scenario starts from a healthy cluster of this shape, and leaves one.
"""

import contextlib
import hashlib
import itertools
import json
import subprocess
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from tests.support.deployment.guide import Advice, Command, blocks
from tests.support.deployment.site import PYTHON, WAIT_S, Site, documented_commands, say

MACHINE_COUNT = 4
MASTERS = (1, 2, 3)
CLIENT = 4
DISKS = ("disk1", "disk2")
HOSTS = "10.0.0.1,10.0.0.2,10.0.0.3"
INIT = f"--masters {HOSTS} --chunk-servers {HOSTS} --replication 2 --data-dirs /disk1/dfs,/disk2/dfs"
SETTINGS = "dead_after = 5 s\nrepair_after = 10 s\nbackup_count = 64\n"  # so that a burst of backups replaces none
SIZES = {"tiny": 100, "small": 30_000, "large": 1_500_000}
APPENDED = b"written through the old descriptor"
HOLD = f"""
import errno, os, sys
fd = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND)
print("open", flush=True)
input()
try:
    os.write(fd, {APPENDED!r})
    os.fsync(fd)
    print("ok")
except OSError as error:
    print(errno.errorcode[error.errno])
"""


def recover(site: Site, on: int, arguments: str = "", section: str = "recover-the-metadata") -> Advice:
    (line,) = (line for block in blocks(section) for line in block if line.startswith("dfs admin recover"))
    return Advice(site.type(site.machines[on], f"{line} {arguments}".strip()))


def follow(site: Site, commands: Iterable[Command], on: int = 1) -> str:
    """Run printed commands, each on the machine that is named for it; return all their output."""
    return "".join(site.type(site.machine_at(it.host, site.machines[on]), it.line) for it in commands)


class Drill:
    def __init__(self, site: Site) -> None:
        self.site, self.client = site, site.machines[CLIENT]
        self.expected = self.client.root / "root/expected"
        self._numbers = itertools.count(1)

    def deploy(self) -> None:
        site = self.site
        for number in MASTERS:
            site.machines[number].run("mkdir /disk1 /disk2")
        package, _, install = documented_commands()[0]
        for line in (package, f"dfs init --directory /etc/dfs {INIT}"):
            self.type(1, line)
        site.edit_config(r"\[cluster\]\n", f"[cluster]\n{SETTINGS}")
        self.type(1, install)
        for number in MASTERS[1:]:
            site.set_up(number)
        for line in (documented_commands()[1][1], "dfs install --client"):
            self.type(CLIENT, line)
        site.wait_healthy()
        site.mount(CLIENT)
        self.expected.mkdir()

    # --- commands

    def type(self, on: int, line: str) -> str:
        return self.site.type(self.site.machines[on], line)

    def refused(self, on: int, line: str, reason: str) -> str:
        return self.site.refused(self.site.machines[on], line, reason)

    def until(self, on: int, line: str, text: str) -> str:
        return self.site.wait_for(self.site.machines[on], line, text)

    def block(self, on: int, section: str, index: int = 0, **names: str) -> str:
        """Type a block of recovery.md, with the names in the example replaced by others."""
        lines = blocks(section)[index]
        for old, new in names.items():
            lines = [line.replace(old, new) for line in lines]
        return "".join(self.type(on, line) for line in lines)

    def recover(self, on: int, arguments: str = "", section: str = "recover-the-metadata") -> Advice:
        return recover(self.site, on, arguments, section)

    def follow(self, commands: Iterable[Command], on: int = 1) -> str:
        return follow(self.site, commands, on)

    def masters(self, verb: str, *numbers: int) -> None:
        for number in numbers or MASTERS:
            self.type(number, f"systemctl {verb} dfs-master@m{number}")

    def wait_listening(self, *numbers: int) -> None:
        """Wait until these masters respond, with or without a leader."""
        for number in numbers:
            self.until(number, "ss -Hltn sport = :7401", ":7401")

    def backup(self) -> str:
        """Take a backup, and return its ID."""
        self.type(CLIENT, "dfs admin backup")
        return json.loads(self.client.run("dfs admin restore --list --json").stdout)[0]["id"]

    # --- losses

    def lose_state(self, *numbers: int) -> None:
        """Stop these masters, and delete their data directories."""
        for number in numbers:
            self.type(number, f"systemctl stop dfs-master@m{number}; rm -r /var/lib/dfs/m{number}")

    def replace_machine(self, number: int, *, keeps_disks: bool) -> None:
        """Put a new machine in the place of one, up to the copy of /etc/dfs. Its user dfs will get another UID."""
        say(f"replace machine {number}, {'with' if keeps_disks else 'without'} the disks of its chunk server")
        machine = self.site.machines[number]
        uid = machine.run("id -u dfs").stdout.strip()
        old_root = machine.replace()
        for disk in DISKS:
            if keeps_disks:
                (old_root / disk).rename(machine.root / disk)
            else:
                (machine.root / disk).mkdir()
        machine.run(f"useradd --system --uid {uid} other")
        for line in documented_commands()[1][:-1]:
            self.type(number, line.replace("10.0.0.1", "10.0.0.2") if number == 1 else line)

    # --- files

    def store(self) -> str:
        """Store a new directory with a file of each size, and return its path."""
        directory = self.expected / f"set-{next(self._numbers)}"
        directory.mkdir()
        for name, size in SIZES.items():
            (directory / name).write_bytes(hashlib.shake_128(f"{directory.name}/{name}".encode()).digest(size))
        self.type(CLIENT, f"dfs put -r expected/{directory.name} /")
        return f"/{directory.name}"

    def store_around_backup(self) -> tuple[str, str]:
        """Store files, take a backup, and store more. Return the backup's ID and the directory that it lacks."""
        self.store()
        return self.backup(), self.store()

    def forget(self, directory: str) -> None:
        """Expect that a directory is lost."""
        self.client.run(f"rm -r expected{directory}")

    def assert_missing(self, path: str) -> None:
        self.refused(CLIENT, f"dfs ls {path}", path)

    @contextlib.contextmanager
    def holding(self, path: str, outcome: str = "ok") -> Iterator[None]:
        """Keep a file open on the mount during the block. Then append to it, which must have this outcome."""
        (self.client.root / "root/hold.py").write_text(HOLD)
        self.until(CLIENT, f"ls /srv/dfs{path} && echo visible", "visible")
        command = self.client.command(f"exec {PYTHON} -I hold.py /srv/dfs{path}")
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert process.stdout.readline() == "open\n"
                yield
                found = process.communicate("\n", timeout=WAIT_S)[0].strip()
            finally:
                process.kill()
        say(f"a write to the open descriptor of {path}: {found}")
        assert found == outcome
        if outcome == "ok":
            with Path(f"{self.expected}{path}").open("ab") as file:
                file.write(APPENDED)

    def compare_files(self) -> None:
        self.type(CLIENT, "rm -rf found; dfs get -r / found; diff -r expected found")

    def check(self) -> None:
        """Check that the cluster is healthy, keeps no newer copy, and has exactly the expected files."""
        status = self.until(CLIENT, "dfs status", "healthy\n")
        assert "is newer than" not in status, status
        self.until(CLIENT, "dfs fsck /", "/ is healthy")
        self.compare_files()
        newest = max(self.expected.glob("set-*"), key=lambda path: int(path.name[4:])).name
        self.until(CLIENT, f"diff -r expected/{newest} /srv/dfs/{newest} && echo same", "same")
        for number in MASTERS:  # the files that root has written must not keep a master from starting or cleaning up
            foreign = self.site.machines[number].run("find /var/lib/dfs ! -user dfs ! -name '*.json'").stdout
            assert not foreign, foreign


Scenario = Callable[[Drill], None]

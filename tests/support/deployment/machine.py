"""A test machine: a real systemd as PID 1 of its own PID, mount, UTS, IPC, cgroup and network namespaces.

The root file system is a scratch directory. The host's /usr, /sys, /proc/sys and Python are read-only in it, and
systemd sees only the journal's units and empty targets, so nothing outside the scratch directory is changed.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from dfs.testing.cluster import wait_until

SYSTEMD = Path("/usr/lib/systemd/systemd")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/opt/python3.15/bin"
BOOT_WAIT_S = 120.0
COMMAND_TIMEOUT_S = 900.0
TARGETS = ("sysinit", "basic", "multi-user", "network-online", "shutdown", "sockets", "remote-fs", "local-fs")
FROM_ETC = ("alternatives", "ld.so.cache", "login.defs", "os-release", "python3", "debian_version")
FILES = {
    "etc/passwd": "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n",
    "etc/group": "root:x:0:\nnogroup:x:65534:\n",
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files\n",
    "etc/machine-id": "",
    "units/systemd-journald.socket": (
        "[Unit]\nDefaultDependencies=no\n[Socket]\nListenDatagram=/run/systemd/journal/socket\n"
        "ListenStream=/run/systemd/journal/stdout\nPassCredentials=yes\nSocketMode=0666\n"
    ),
    "units/systemd-journald.service": (
        "[Unit]\nDefaultDependencies=no\nRequires=systemd-journald.socket\nAfter=systemd-journald.socket\n"
        "[Service]\nType=notify\nFileDescriptorStoreMax=100\nExecStart=/usr/lib/systemd/systemd-journald\n"
    ),
    "etc/systemd/journald.conf": "[Journal]\nStorage=persistent\nReadKMsg=no\nAudit=\n",
    **{f"units/{name}.target": "[Unit]\nDefaultDependencies=no\n" for name in TARGETS},
    "units/sysinit.target": (
        "[Unit]\nDefaultDependencies=no\nWants=systemd-journald.service\nAfter=systemd-journald.service\n"
    ),
    "units/multi-user.target": "[Unit]\nWants=sysinit.target\nAfter=sysinit.target\n",
}
# Arguments: the root directory, the host name, Python's prefix, then pairs of a directory and its mount point.
BOOT = """
set -e
root=$1; hostname "$2"; python=$3; shift 3
mount --bind "$root" "$root"; cd "$root"
mount --bind -o ro /usr usr
while [ $# -gt 0 ]; do mount --bind "$1" "./$2"; shift 2; done
mkdir -p opt/python3.15; mount --bind -o ro "$python" opt/python3.15
mount -t proc proc proc; mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys; mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run; mount -t tmpfs -o mode=755 tmpfs dev
for device in null zero full random urandom tty fuse; do cp -a /dev/$device dev/; done; ln -s pts/ptmx dev/ptmx
pivot_root . mnt; umount -l /mnt; mount --make-rshared /
exec setpriv --bounding-set=-sys_time,-sys_module,-sys_boot,-sys_rawio,-audit_control,-syslog \
    env -i container=dfs-test SYSTEMD_UNIT_PATH=/etc/systemd/system:/units SYSTEMD_GENERATOR_PATH=/mnt \
    /usr/lib/systemd/systemd --unit=multi-user.target
"""


def cgroup_root() -> Path | None:
    """Return this process's directory in the cgroup v2 hierarchy."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    own = [line[4:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::/")]
    return next((Path(mount[1], own[0]) for mount in mounts if mount[2] == "cgroup2" and own), None)


class CommandFailed(Exception):
    """A command on a machine exited with an error."""


class Machine:
    def __init__(self, name: str, address: str, root: Path, launcher: Sequence[str], shared: Mapping[str, Path]):
        """Prepare the root file system. `shared` maps mount points to the host directories that are mounted on them."""
        self.name, self.address, self.root = name, address, root
        self._launcher, self._shared = launcher, shared
        self._cgroup = cgroup_root() / f"dfs-test-{os.getpid()}-{name}"
        self._unshare: subprocess.Popen | None = None
        self._pid = 0
        self._create_root()

    def _create_root(self) -> None:
        root = self.root
        for (
            path
        ) in "usr proc sys run dev mnt opt root srv tmp var/tmp var/lib var/log etc/systemd/system units".split():  # noqa: SIM905
            (root / path).mkdir(parents=True)
        for path in ("tmp", "var/tmp"):
            (root / path).chmod(0o1777)
        for path in ("bin", "sbin", "lib", "lib64"):
            (root / path).symlink_to(f"usr/{path}")
        (root / "etc/mtab").symlink_to("/proc/self/mounts")
        for path in (Path("/etc", file) for file in FROM_ETC):
            if path.is_dir():
                shutil.copytree(path, root / "etc" / path.name, symlinks=True)
            elif path.exists():
                shutil.copy(path, root / "etc")
        for path, text in FILES.items():
            (root / path).write_text(text)
        for path in self._shared:
            (root / path).mkdir(parents=True, exist_ok=True)

    def boot(self) -> None:
        self._cgroup.mkdir()
        enter_cgroup = ("sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', self._cgroup)
        unshare = ("unshare", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--fork", "--kill-child")
        mounts = [word for target, source in self._shared.items() for word in (source, target)]
        boot = ("sh", "-c", BOOT, "boot", self.root, self.name, sys.base_prefix, *mounts)
        command = [*enter_cgroup, *self._launcher, *unshare, *boot]
        log = self.root / "boot.log"
        with log.open("w") as file:
            process = self._unshare = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)

        def is_booted() -> bool:
            if process.poll() is not None:
                raise CommandFailed(f"{self.name} did not boot: {log.read_text()}")
            self._pid = int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().strip() or 0)
            if not self._pid or not Path(f"/proc/{self._pid}/root/units").exists():  # before pivot_root
                return False
            return self.run("systemctl is-active multi-user.target", check=False).returncode == 0

        wait_until(is_booted, BOOT_WAIT_S, f"{self.name} boots")

    def power_off(self) -> None:
        """Kill all processes of the machine, which also removes its mounts."""
        if self._unshare is None:
            return
        self._unshare.kill()  # --kill-child passes the signal to PID 1
        self._unshare.wait()
        self._unshare = None
        wait_until(lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text(), BOOT_WAIT_S, "power-off")
        for directory, _, _ in os.walk(self._cgroup, topdown=False):
            with contextlib.suppress(FileNotFoundError):
                Path(directory).rmdir()

    def replace(self) -> Path:
        """Boot an empty machine with the same name and address; return the root directory of the old one."""
        self.power_off()
        old_root = self.root.rename(tempfile.mkdtemp(prefix=f"{self.name}-lost-", dir=self.root.parent))
        self._create_root()
        self.boot()
        return old_root

    def save_journal(self) -> None:
        if self._unshare is not None:
            self.run("journalctl --no-pager >/journal.txt", check=False)

    def command(self, script: str) -> list[str]:
        """Return the command line that runs a shell script as root in /root."""
        assert self._unshare is not None, f"{self.name} is switched off"
        enter = ["nsenter", "--target", str(self._pid), "--all", "--root", "--wd"]
        return [*enter, "env", "-i", f"PATH={PATH}", "HOME=/root", "LANG=C.UTF-8", "sh", "-ec", f"cd; {script}"]

    def run(self, script: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a shell script. The result's stdout includes stderr."""
        done = subprocess.run(
            self.command(script),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        if check and done.returncode:
            raise CommandFailed(f"{self.name}: `{script}` exited with {done.returncode}:\n{done.stdout}")
        return done

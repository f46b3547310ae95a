"""A real `ssh -D` to a private OpenSSH server, with keys that exist only for the test."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from dfs.testing.cluster import WAIT_S, wait_until

SSHD = "/usr/sbin/sshd"
SSH_PORT, SOCKS_PORT = 2222, 1080  # in network namespaces of the test
PROXY = f"socks5://127.0.0.1:{SOCKS_PORT}"


def is_available() -> bool:
    return os.geteuid() == 0 and Path(SSHD).exists() and shutil.which("ssh") is not None


@contextlib.contextmanager
def ssh_server(folder: Path, launcher: Sequence[str], address: str) -> Iterator[None]:
    """Run sshd at `address` in the network namespace of `launcher`. It accepts the key that `ssh_tunnel` uses."""
    for name in ("host_key", "user_key"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name], check=True)
    (folder / "known_hosts").write_text(f"[{address}]:{SSH_PORT} {(folder / 'host_key.pub').read_text()}")
    Path("/run/sshd").mkdir(exist_ok=True)  # which its service would create
    options = [f"ListenAddress={address}:{SSH_PORT}", f"HostKey={folder / 'host_key'}", "PidFile=none"]
    options += [f"AuthorizedKeysFile={folder / 'user_key.pub'}", "StrictModes=no", "PasswordAuthentication=no"]
    options += ["UsePAM=yes"]  # without PAM, sshd refuses an account whose password is locked
    command = [SSHD, "-D", "-e", "-f", os.devnull, *(f"-o{option}" for option in options)]
    with _listening(launcher, command, SSH_PORT, folder / "sshd.log"):
        yield


@contextlib.contextmanager
def ssh_tunnel(folder: Path, launcher: Sequence[str], address: str) -> Iterator[None]:
    """Offer `PROXY` in the network namespace of `launcher`."""
    options = [
        f"UserKnownHostsFile={folder / 'known_hosts'}",
        "IdentitiesOnly=yes",
        "IdentityAgent=none",
        "BatchMode=yes",
    ]
    command = ["ssh", "-F", "none", "-i", str(folder / "user_key"), *(f"-o{option}" for option in options)]
    command += ["-N", "-D", f"127.0.0.1:{SOCKS_PORT}", "-p", str(SSH_PORT), address]
    with _listening(launcher, command, SOCKS_PORT, folder / "ssh.log"):
        yield


@contextlib.contextmanager
def _listening(launcher: Sequence[str], command: Sequence[str], port: int, log: Path) -> Iterator[None]:
    with log.open("ab") as errors, subprocess.Popen([*launcher, *command], stderr=errors) as process:

        def is_listening() -> bool:
            assert process.poll() is None, log.read_text()
            return bool(subprocess.check_output([*launcher, "ss", "-Hltn", f"sport = {port}"]))

        try:
            wait_until(is_listening, WAIT_S, f"{command[0]} listens")
            yield
        finally:
            process.kill()

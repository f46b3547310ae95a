"""A command survives a loss of the network and a pause that is longer than its timeout."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from dfs.admin.local.process import ProcessIdentity
from dfs.config import MIB
from dfs.net.blocking.stream import KERNEL_WAIT_MAX_S
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.pauses import pause
from tests.support.slow_proxy import SlowProxy

pytestmark = pytest.mark.full

DATA = os.urandom(2 * MIB)
COMMANDS = {"up": ("put", "file", "/copy"), "down": ("get", "/file", "copy")}


class Laptop:
    """A user with an access key, behind a proxy that a test can stop."""

    def __init__(self, directory, admin):
        self.directory, self.admin, self.tunnel = directory, admin, ExitStack()
        self.proxy = self.tunnel.enter_context(SlowProxy(rate=MIB))
        admin.keys.key_file(admin.keys.create("pc", "/", "read,list,write")).write(directory / "pc.key")
        admin.put(DATA, "/file")
        (directory / "file").write_bytes(DATA)
        (directory / "metadata.json").write_text(f'{{"proxy": "{self.proxy.url}"}}')

    @property
    def stderr(self):
        return (self.directory / "stderr").read_text()

    @contextmanager
    def transferring(self, direction, timeout_s):
        """Yield a command that has moved a part of its data."""
        words = ["--key-file", "pc.key", "--timeout", str(timeout_s), *COMMANDS[direction]]
        environ = {**os.environ, "DFS_SETTINGS": str(self.directory / "metadata.json")}
        with (self.directory / "stderr").open("w") as stderr:
            command = [sys.executable, "-P", "-m", "dfs", *words]
            process = subprocess.Popen(command, env=environ, cwd=self.directory, stderr=stderr)
        try:
            wait_until(lambda: self.proxy.accepted[direction] > MIB / 8, WAIT_S, "the transfer has begun")
            yield process
        finally:
            process.kill()
            process.wait()

    def lose_network(self):
        self.tunnel.close()
        wait_until(lambda: "waiting up to" in self.stderr, WAIT_S, "the command says that it waits")

    def copy(self, direction):
        return self.admin.read_file("/copy")[1] if direction == "up" else (self.directory / "copy").read_bytes()


@pytest.fixture
def laptop(tmp_path):
    with MemoryCluster(tmp_path) as cluster, cluster.client() as admin:
        user = Laptop(tmp_path, admin)
        with user.tunnel:
            yield user


@pytest.mark.parametrize("direction", COMMANDS)
def test_a_transfer_says_once_that_it_waits_and_then_continues(laptop, direction):
    with laptop.transferring(direction, 600) as process:
        laptop.lose_network()
        with SlowProxy(port=int(laptop.proxy.url.rpartition(":")[2])):
            assert process.wait(WAIT_S) == 0
    (line,) = laptop.stderr.splitlines()
    assert line.startswith(f"dfs: {COMMANDS[direction][0]}: lost contact with the cluster (")
    assert line.endswith("waiting up to 600 s (--timeout)")
    assert laptop.copy(direction) == DATA


def test_a_signal_ends_the_wait_of_all_threads(laptop):
    with laptop.transferring("up", 600) as process:
        laptop.lose_network()
        process.send_signal(signal.SIGTERM)
        assert process.wait(WAIT_S) == 143


@pytest.mark.parametrize("direction", COMMANDS)
def test_a_pause_is_no_stall(laptop, direction):
    with laptop.transferring(direction, 10) as process:
        laptop.proxy.flowing.clear()
        pause(ProcessIdentity.of(process.pid), 11.0)
        with pytest.raises(subprocess.TimeoutExpired):  # the network returns a little after the process
            process.wait(2 * KERNEL_WAIT_MAX_S)
        laptop.proxy.flowing.set()
        assert process.wait(WAIT_S) == 0, laptop.stderr
    assert laptop.copy(direction) == DATA
    assert laptop.proxy.accepted[direction] < 1.1 * len(DATA), "no data was transferred again"

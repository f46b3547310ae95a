"""Generated interruptions of real `put`, `get` and `sync` processes on a slow link. `SEEDS=100` runs more."""

import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.client.settings import Settings
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.slow_proxy import SlowProxy
from tests.support.tiers import sampled

pytestmark = pytest.mark.long

MIB = 1024 * 1024
SIZE = 48 * MIB
RATE = 48 * MIB
LOSS_MAX = 5 * MIB  # of one interruption: what the streams have in flight. All four lose less than one restart.
WAIT_S = 120
SEEDS = int(os.environ.get("SEEDS", "16"))
FAULTS = ("dropped link", "pause", "Ctrl-C", "SIGKILL")
COMMANDS = (
    ("up", "put -f local/file {remote}/file"),
    ("down", "get -f {remote}/file local/file"),
    ("up", "sync local dfs:{remote}"),
    ("down", "sync dfs:{remote} local"),
)
# Each piece is a step of its own, as on a link of 1 Mbit/s.
DFS = "import dfs.client.write.pace; dfs.client.write.pace.STEP_S = 0.0; from dfs.cli.main import main; main()"


@pytest.fixture(scope="module")
def admin(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    with ClusterUnderTest(folder, masters=1, chunk_servers=3, chunk_size=8 * MIB) as cluster, cluster.client() as made:
        yield made


class Transfer:
    """The source and the target of one direction, and the versions that the source has had."""

    def __init__(self, admin, remote, direction, rng):
        self._admin, self._remote, self._is_up, self._rng = admin, f"{remote}/file", direction == "up", rng
        self._local = Path("local/file")
        self._local.parent.mkdir()
        self.versions = [b"the old target"]
        self._write(self.versions[0], is_local=not self._is_up)
        self.versions.append(rng.randbytes(SIZE))
        self._write(self.versions[-1], is_local=self._is_up)

    def _write(self, content, *, is_local):
        if not is_local:
            self._admin.put(content, self._remote, overwrite=True, parents=True)
            return
        Path("new").write_bytes(content)
        Path("new").replace(self._local)

    def change_source(self):
        """Change a few bytes anywhere, and at times the size."""
        content = bytearray(self.versions[-1][: SIZE - self._rng.choice((0, 0, 12_345))])
        for offset in (self._rng.randrange(MIB), self._rng.randrange(len(content))):
            content[offset] ^= 0xFF
        self.versions.append(bytes(content))
        self._write(self.versions[-1], is_local=self._is_up)

    def target_version(self):
        """Return the index of the version that the target equals; raise `ValueError` if there is none."""
        return self.versions.index(self._admin.read_file(self._remote)[1] if self._is_up else self._local.read_bytes())


def disturb(fault, process, proxy):
    """Apply a fault, and return whether the command must survive it."""
    if fault == "dropped link":
        proxy.drop_connections()
    elif fault == "pause":
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        proxy.drop_connections()  # as after a sleep
        process.send_signal(signal.SIGCONT)
    else:
        process.send_signal(signal.SIGINT if fault == "Ctrl-C" else signal.SIGKILL)
        process.communicate(timeout=WAIT_S)
    return process.returncode is None


@pytest.mark.guarantee("An interrupted transfer resumes")
@pytest.mark.parametrize("seed", sampled(range(SEEDS), range(SEEDS if "SEEDS" in os.environ else 4)))
def test_interrupted_transfer_equals_one_version_of_its_source(admin, seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng, remote, (direction, command) = random.Random(seed), f"/{seed}", COMMANDS[seed % len(COMMANDS)]
    transfer, changes_source = Transfer(admin, remote, direction, rng), seed % 3 == 1
    admin.keys.key_file(admin.keys.create(f"pc{seed}", remote, "read,list,write")).write(tmp_path / "key")
    arguments = [sys.executable, "-c", DFS, "--timeout", "60", *command.format(remote=remote).split()]
    environ = os.environ | {"DFS_SETTINGS": str(tmp_path / "metadata.json")}

    def start():
        return subprocess.Popen(arguments, env=environ, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)

    with SlowProxy(RATE) as proxy:
        Settings(key_file=str(tmp_path / "key"), proxy=proxy.url).save(tmp_path / "metadata.json")
        faults, process = rng.sample(FAULTS, len(FAULTS)), start()
        try:
            for fault, point in zip(faults, sorted(rng.sample(range(SIZE // 2, SIZE), len(faults))), strict=True):
                wait_until(
                    lambda: proxy.delivered[direction] >= point or process.poll() is not None,  # noqa: B023
                    WAIT_S,
                    "the transfer advances",
                )
                if changes_source and rng.random() < 0.5:
                    transfer.change_source()
                if process.poll() is None and disturb(fault, process, proxy):
                    continue
                errors = process.communicate()[1] if not process.stderr.closed else ""
                assert changes_source or not errors, errors
                if transfer.target_version() > 0:
                    break  # the fault came too late, and `put` or `get` would copy the whole file again
                process = start()
            else:
                errors = process.communicate(timeout=WAIT_S)[1]
                assert process.returncode == 0, errors
        finally:
            process.kill()
        assert transfer.target_version() > 0
        if changes_source:
            last = start()
            errors = last.communicate(timeout=WAIT_S)[1]
            assert (last.returncode, transfer.target_version()) == (0, len(transfer.versions) - 1), errors
        else:
            assert proxy.delivered[direction] <= SIZE + len(faults) * LOSS_MAX
            assert proxy.delivered["up" if direction == "down" else "down"] < MIB
    assert [path.name for path in Path("local").iterdir()] == [entry.path for entry in admin.list(remote)] == ["file"]

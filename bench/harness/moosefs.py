"""Runs a temporary MooseFS 3 cluster and its mounts on the hosts of a benchmark network."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Final

from bench.demo import Failure
from bench.harness.network import Host
from bench.harness.signals import signals_blocked
from dfs.testing.cluster import wait_until

PROGRAMS: Final = ("mfsmaster", "mfschunkserver", "mfsmount", "mfssetgoal", "mfscheckfile")
PACKAGES: Final = "moosefs-master moosefs-chunkserver moosefs-client"  # of Debian
REPLICAS: Final = 3
CHUNK_PORT: Final = 9422  # of the first chunk server; the master has its default ports
WAIT_S: Final = 60.0


def is_installed() -> bool:
    return all(map(shutil.which, PROGRAMS))


def name_and_version() -> str:
    output = subprocess.run(["mfsmaster", "-v"], capture_output=True, text=True, check=False).stdout
    return " ".join(["MooseFS", *re.findall(r"\d+\.\d+\.\d+", output)[:1]])


class MooseFs:
    """A cluster in the new directory `directory`. Its mounts run on `client`, or elsewhere in its /24 network."""

    def __init__(self, directory: Path, master: Host, chunk_servers: Sequence[Host], client: Host) -> None:
        self._directory, self._master, self._chunk_servers, self._client = directory, master, chunk_servers, client

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the servers, and wait until a new file gets all its replicas."""
        self._directory.mkdir()
        with ExitStack() as stack:
            stack.enter_context(self._running_master())
            for number, host in enumerate(self._chunk_servers):
                stack.enter_context(self._running_chunk_server(number, host))
            with self.mounted(root := self._directory / "mount"):
                self._tool("mfssetgoal", str(REPLICAS), root)
                wait_until(lambda: self._is_replicated(root / "probe"), WAIT_S, f"MooseFS writes {REPLICAS} replicas")
            yield

    @contextmanager
    def mounted(self, mount_point: Path, client: Host | None = None) -> Iterator[None]:
        mount_point.mkdir(exist_ok=True)
        log = self._directory / f"{mount_point.name}.log"
        command = ("mfsmount", "-f", "-o", "mfsnice=0", "-H", self._master.address)
        with _process(client or self._client, log, *command, mount_point) as check:
            try:
                wait_until(lambda: check() and mount_point.is_mount(), WAIT_S, "MooseFS is mounted")
                yield
            finally:
                with signals_blocked():
                    subprocess.run(["umount", "--lazy", mount_point], capture_output=True, check=False)

    def _running_master(self) -> AbstractContextManager[None]:
        (data := self._directory / "master").mkdir()
        (data / "metadata.mfs").write_text("MFSM NEW", encoding="utf-8")
        (data / "exports.cfg").write_text(f"{self._client.address}/24 / rw,alldirs,maproot=0\n", encoding="utf-8")
        (data / "topology.cfg").touch()
        files = {"EXPORTS_FILENAME": data / "exports.cfg", "TOPOLOGY_FILENAME": data / "topology.cfg"}
        return _server("mfsmaster", self._master, data, files)

    def _running_chunk_server(self, number: int, host: Host) -> AbstractContextManager[None]:
        data = self._directory / f"chunk-server{number}"
        (data / "chunks").mkdir(parents=True)
        (data / "hdd.cfg").write_text(f"{data / 'chunks'}\n", encoding="utf-8")
        settings = {
            "HDD_CONF_FILENAME": data / "hdd.cfg",
            "MASTER_HOST": self._master.address,
            "CSSERV_LISTEN_HOST": host.address,
            "CSSERV_LISTEN_PORT": CHUNK_PORT + number,
        }
        return _server("mfschunkserver", host, data, settings)

    def _is_replicated(self, probe: Path) -> bool:
        if not shutil.disk_usage(probe.parent).free:  # no chunk server has registered
            return False
        probe.write_bytes(b"x")
        return f"with {REPLICAS} copies" in self._tool("mfscheckfile", probe)

    def _tool(self, *command: str | Path) -> str:
        done = subprocess.run([*self._client.launcher(), *command], capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise Failure(f"{command[0]} exited with status {done.returncode}: {done.stdout}{done.stderr}")
        return done.stdout


@contextmanager
def _server(program: str, host: Host, data: Path, settings: Mapping[str, object]) -> Iterator[None]:
    """Run a server with the user and the priority of the dfs servers."""
    settings = {"WORKING_USER": "root", "WORKING_GROUP": "root", "NICE_LEVEL": 0, "DATA_PATH": data, **settings}
    config, log = data / "server.cfg", data / "server.log"
    config.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()), encoding="utf-8")
    with _process(host, log, program, "-f", "-c", config, "start") as check:
        wait_until(lambda: check() and b"initialized properly" in log.read_bytes(), WAIT_S, f"{program} has started")
        yield


@contextmanager
def _process(host: Host, log: Path, *command: str | Path) -> Iterator[Callable[[], bool]]:
    """Run a program until the block ends. Yield a function that returns True, or raises if the program has exited."""

    def check() -> bool:
        if process.poll() is not None:
            output = log.read_text(encoding="utf-8", errors="replace")[-1000:]
            raise Failure(f"{command[0]} exited with status {process.returncode}: {output}")
        return True

    with (
        log.open("wb") as file,
        subprocess.Popen([*host.launcher(), *command], stdout=file, stderr=file, start_new_session=True) as process,
    ):
        try:
            yield check
        finally:
            process.kill()

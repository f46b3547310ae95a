"""Runs a temporary MooseFS 3 cluster and its mounts on the hosts of a benchmark network.

It has its default settings, except that its processes run at normal priority, like those of dfs.

`close` and `fsync` wait until the chunk servers have received the data. With the default `HDD_FSYNC_BEFORE_CLOSE = 0`,
strace shows no sync on any server for either call. Only MooseFS Pro has more than one master; see moosefs(7).
"""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from bench.harness.network import Host
from bench.harness.peer import REPLICAS, Command, Peer

PACKAGES: Final = "moosefs-master moosefs-chunkserver moosefs-client"
CHUNK_PORT: Final = 9422  # of the first chunk server; the master has its default ports


def is_installed() -> bool:
    return MooseFs.is_installed()


class MooseFs(Peer):
    NAME = "MooseFS"
    PACKAGES = PACKAGES
    PROGRAMS = ("mfsmaster", "mfschunkserver", "mfsmount", "mfssetgoal", "mfscheckfile")
    VERSION_COMMAND = ("mfsmaster", "-v")
    FAILS_OVER = False
    GUARANTEES = "syncs at neither `close` nor `fsync` by default. It has one master; only MooseFS Pro fails over."

    def _start(self) -> None:
        self._start_master()
        for number, host in enumerate(self._chunk_servers):
            self._start_chunk_server(number, host)
        with self.mounted(root := self._directory / "mount"):
            self._run(self._client, "mfssetgoal", str(REPLICAS), root)
            self._wait(lambda: self._is_replicated(root / "probe"), f"writes {REPLICAS} replicas")

    def _mount_command(self) -> Command:
        return "mfsmount", "-f", "-o", "mfsnice=0", "-H", self._masters[0].address

    def _start_master(self) -> None:
        (data := self._directory / "master").mkdir()
        (data / "metadata.mfs").write_text("MFSM NEW", encoding="utf-8")
        (data / "exports.cfg").write_text(f"{self._client.address}/24 / rw,alldirs,maproot=0\n", encoding="utf-8")
        (data / "topology.cfg").touch()
        files = {"EXPORTS_FILENAME": data / "exports.cfg", "TOPOLOGY_FILENAME": data / "topology.cfg"}
        self._start_server("mfsmaster", self._masters[0], data, files)

    def _start_chunk_server(self, number: int, host: Host) -> None:
        data = self._directory / f"chunk-server{number}"
        (data / "chunks").mkdir(parents=True)
        (data / "hdd.cfg").write_text(f"{data / 'chunks'}\n", encoding="utf-8")
        settings = {
            "HDD_CONF_FILENAME": data / "hdd.cfg",
            "MASTER_HOST": self._masters[0].address,
            "CSSERV_LISTEN_HOST": host.address,
            "CSSERV_LISTEN_PORT": CHUNK_PORT + number,
        }
        self._start_server("mfschunkserver", host, data, settings)

    def _start_server(self, program: str, host: Host, data: Path, settings: Mapping[str, object]) -> None:
        """Start a server with the user and the priority of the dfs servers."""
        settings = {"WORKING_USER": "root", "WORKING_GROUP": "root", "NICE_LEVEL": 0, "DATA_PATH": data, **settings}
        config, log = data / "server.cfg", data / "server.log"
        config.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()), encoding="utf-8")
        self._serve(host, log, program, "-f", "-c", config, "start")
        self._wait(lambda: b"initialized properly" in log.read_bytes(), f"has started {program}")

    def _is_replicated(self, probe: Path) -> bool:
        if not shutil.disk_usage(probe.parent).free:  # no chunk server has registered
            return False
        probe.write_bytes(b"x")
        return f"with {REPLICAS} copies" in self._run(self._client, "mfscheckfile", probe)

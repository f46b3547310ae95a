"""Runs a temporary CephFS cluster and its ceph-fuse mounts on the hosts of a benchmark network.

The host of each master has a monitor and a metadata server (MDS), of which one is active. The host of each chunk server
has an OSD, whose BlueStore device is a sparse file with the settings for an SSD. Authentication is off, as it is for
the other systems, and there is no manager daemon.

With every sync of the servers delayed by strace, `fsync` of a file or a directory waits for `fdatasync` on the OSDs.
`create`, `mkdir` and `close` do not wait. A standby replaces a failed MDS; see doc/cephfs/standby.rst in Ceph.
"""

import re
import uuid
from pathlib import Path
from typing import Final

from bench.harness.peer import REPLICAS, Command, Peer

MONITOR_PORT: Final = 3300  # of the first monitor
POOLS: Final = ("metadata", "data")
PLACEMENT_GROUPS: Final = 16  # per pool


class CephFs(Peer):
    NAME = "CephFS"
    PACKAGES = "ceph-mon ceph-osd ceph-mds ceph-fuse"
    PROGRAMS = ("ceph-mon", "ceph-osd", "ceph-mds", "ceph-fuse", "ceph", "monmaptool")
    VERSION_COMMAND = ("ceph-mon", "--version")
    FAILS_OVER = True
    GUARANTEES = (
        "syncs at `fsync`, not at `close`. It fails over, here with three monitors and metadata servers. It ran with "
        "`ceph-fuse`; its kernel client was not measured."
    )

    @property
    def _config(self) -> Path:
        return self._directory / "ceph.conf"

    def _start(self) -> None:
        self._start_monitors()
        for number, host in enumerate(self._chunk_servers):
            (self._directory / f"osd.{number}").mkdir()
            self._ceph("osd", "new", identity := str(uuid.uuid4()), str(number))
            osd = self._daemon("osd", str(number))
            self._run(host, *osd, "--mkfs", "--osd-uuid", identity, "--no-mon-config")
            self._serve(host, self._directory / f"osd.{number}.log", *osd, "--public-addr", host.address)
        count = len(self._chunk_servers)
        self._wait(lambda: f"{count} osds: {count} up" in self._ceph("osd", "stat"), "has started its OSDs")
        for pool in POOLS:
            self._ceph("osd", "pool", "create", pool, str(PLACEMENT_GROUPS))
        self._ceph("fs", "new", "bench", *POOLS)
        for number, host in enumerate(self._masters):
            mds = self._daemon("mds", f"m{number}")
            self._serve(host, self._directory / f"mds.m{number}.log", *mds, "--public-addr", host.address)
        self._wait(self._is_serving, "has an active MDS and its standbys")

    def _mount_command(self) -> Command:
        return "ceph-fuse", "-f", "--conf", self._config

    def _start_monitors(self) -> None:
        addresses = [f"[v2:{host.address}:{MONITOR_PORT + number}]" for number, host in enumerate(self._masters)]
        identity, monitor_map = str(uuid.uuid4()), self._directory / "monmap"
        settings = {
            "fsid": identity,
            "mon host": ",".join(addresses),
            **{f"auth {kind} required": "none" for kind in ("cluster", "service", "client")},
            **{f"{kind} data": self._directory / "$name" for kind in ("mon", "osd", "mds")},
            "run dir": self._directory,
            "crash dir": self._directory,
            "admin socket": '""',  # its path could exceed the limit for a Unix socket
            "log file": self._directory / "$name.events",
            "mon cluster log file": self._directory / "cluster.events",
            "mon data avail crit": 1,  # percent; the benchmark checks the free space itself
            "osd pool default size": REPLICAS,
            "osd pool default pg autoscale mode": "off",
            "osd crush chooseleaf type": 0,  # replicate across OSDs, because all have the same host name
            "bluestore debug enforce settings": "ssd",
        }
        lines = ["[global]", *(f"{key} = {value}" for key, value in settings.items())]
        self._config.write_text("\n".join(lines) + "\n", encoding="utf-8")
        members = [word for number, address in enumerate(addresses) for word in ("--addv", f"m{number}", address)]
        self._run(self._client, "monmaptool", "--create", "--fsid", identity, *members, monitor_map)
        for number, host in enumerate(self._masters):
            monitor = self._daemon("mon", f"m{number}")
            self._run(host, *monitor, "--mkfs", "--monmap", monitor_map)
            self._serve(host, self._directory / f"mon.m{number}.log", *monitor)

    def _is_serving(self) -> bool:
        states = self._ceph("mds", "stat")
        standby_count = sum(map(int, re.findall(r"(\d+) up:standby", states)))
        return "up:active" in states and standby_count == len(self._masters) - 1

    def _daemon(self, kind: str, name: str) -> Command:
        return f"ceph-{kind}", "-f", "--conf", self._config, "--id", name

    def _ceph(self, *arguments: str) -> str:
        return self._run(self._client, "ceph", "--conf", self._config, *arguments)

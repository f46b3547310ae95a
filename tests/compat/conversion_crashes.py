"""Runs real masters, of which the first to reach a chosen point of a conversion kills itself with SIGKILL.

A point is a phase and a number of function calls in it, because the conversion of an archive takes only milliseconds.
The masters are forked from one process that has imported them.
"""

import contextlib
import json
import multiprocessing
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any, Final
from unittest import mock

from dfs.config import load_config
from dfs.master import daemon
from dfs.master.conversion import Conversion
from dfs.raft.log import RaftLog
from dfs.raft.transport import RaftTransport

PHASES: Final = {"journal": "run_once", "level": "_convert", "checkpoint": "_write_checkpoint"}  # and where each begins
# Relative to the directory of cluster.ini
PLAN: Final = "crash-plan.json"  # the point; the master that dies there removes it
REPORT: Final = "crash-report.json"


class _Crash:
    """Counts the calls of each phase. If the planned phase ends early, the master dies at its end."""

    def __init__(self, place: Path, name: str) -> None:
        self._place, self._name, self._pid = place, name, os.getpid()
        self._plan = json.loads((place / PLAN).read_text())
        self._counts = dict.fromkeys(PHASES, 0)
        self._phase = ""

    def install(self) -> None:
        for phase, method in PHASES.items():
            setattr(Conversion, method, self._in_phase(phase, getattr(Conversion, method)))

    def _in_phase(self, phase: str, method: Any) -> Any:
        async def counted(conversion: Conversion) -> None:
            if self._phase == self._plan["phase"] != phase and phase != "journal":
                self._die("the end of the phase")
            self._phase = phase
            sys.setprofile(self._count)
            try:
                await method(conversion)
            finally:
                if phase == "journal":
                    sys.setprofile(None)
            if phase == "checkpoint" == self._plan["phase"]:
                self._die("the end of the phase")

        return counted

    def _count(self, frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and os.getpid() == self._pid:
            self._counts[self._phase] += 1
            if self._phase == self._plan["phase"] and self._counts[self._phase] == self._plan["calls"]:
                self._die(f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}")

    def _die(self, where: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            (self._place / PLAN).unlink()
            report = {"master": self._name, "phase": self._phase, "where": where, "counts": self._counts}
            (self._place / REPORT).write_text(json.dumps(report))
            os.kill(self._pid, signal.SIGKILL)


def _serve(cluster_ini: Path, name: str) -> None:
    place = cluster_ini.parent
    with (place / f"{name}.log").open("ab") as log:
        os.dup2(log.fileno(), 2)
    # From format 3 on, the log records the archive's original addresses, at which another cluster may be running.
    mock.patch.object(RaftTransport, "_next_address", lambda transport, peer: transport.listed[peer]).start()
    mock.patch.object(RaftLog, "configuration", None).start()
    with contextlib.suppress(FileNotFoundError):
        _Crash(place, name).install()
    daemon.run(load_config(cluster_ini), name)


class Masters:
    """The processes of the masters of a cluster.ini."""

    def __init__(self, cluster_ini: Path) -> None:
        self._cluster_ini = cluster_ini
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload([__name__])
        self.processes: dict[str, Any] = {}

    def start_stopped(self) -> None:
        for master in load_config(self._cluster_ini).masters:
            if master.name not in self.processes:
                process = self._context.Process(target=_serve, args=(self._cluster_ini, master.name))
                process.start()
                self.processes[master.name] = process

    def died(self) -> list[str]:
        return [name for name, process in self.processes.items() if not process.is_alive()]

    def kill(self, names: list[str]) -> None:
        for name in names:
            self.processes[name].kill()
        for name in names:
            process = self.processes.pop(name)
            process.join()
            assert process.exitcode == -signal.SIGKILL, f"master {name} has exited by itself"
            process.close()


@contextlib.contextmanager
def running_masters(cluster_ini: Path) -> Iterator[Masters]:
    """Start all masters, and kill them on exit."""
    masters = Masters(cluster_ini)
    try:
        masters.start_stopped()
        yield masters
    finally:
        masters.kill([*masters.processes])

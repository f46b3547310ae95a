"""The interface of the file systems that dfs is compared with, and the handling of their processes.

A peer keeps all its state in one directory. Its programs run in the foreground, as children of the benchmark.
"""

import os
import re
import select
import shutil
import signal
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import ClassVar, Final

from bench.demo import Failure
from bench.harness.network import Host
from bench.harness.signals import signals_blocked
from dfs.system.syscalls import pidfd_open, pidfd_send_signal
from dfs.testing.cluster import wait_until

REPLICAS: Final = 3
WAIT_S: Final = 120.0
EXIT_WAIT_S: Final = 15.0

Command = Sequence[str | Path]


class Peer(ABC):
    """A cluster in the new directory `directory`. Its mounts run on `client`, or elsewhere in its /24 network.

    `standbys` are the hosts of the other masters. Several servers may have the same host.
    """

    NAME: ClassVar[str]
    PACKAGES: ClassVar[str]  # of Debian
    PROGRAMS: ClassVar[tuple[str, ...]]
    VERSION_COMMAND: ClassVar[tuple[str, ...]]
    FAILS_OVER: ClassVar[bool]  # as configured here: it keeps serving after the loss of any one server
    GUARANTEES: ClassVar[str]  # for the performance page, after the name; the module's docstring has the evidence

    def __init__(
        self, directory: Path, master: Host, chunk_servers: Sequence[Host], client: Host, standbys: Sequence[Host] = ()
    ) -> None:
        self._directory, self._client = directory, client
        self._masters, self._chunk_servers = (master, *standbys), chunk_servers
        self._servers = ExitStack()
        self._processes: list[Process] = []

    @classmethod
    def is_installed(cls) -> bool:
        return all(map(shutil.which, cls.PROGRAMS))

    @classmethod
    def name_and_version(cls) -> str:
        output = subprocess.run(cls.VERSION_COMMAND, capture_output=True, text=True, check=False).stdout
        return " ".join([cls.NAME, *re.findall(r"\d+(?:\.\d+)+", output)[:1]])

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the servers until the block ends."""
        self._directory.mkdir()
        try:
            self._start()
            yield
            self._check_servers()  # the results of a degraded cluster are invalid
        finally:
            with signals_blocked():
                self._servers.close()

    @contextmanager
    def mounted(self, mount_point: Path, client: Host | None = None) -> Iterator[None]:
        mount_point.mkdir(exist_ok=True)
        log = self._directory / f"{mount_point.name}.log"
        with Process(client or self._client, log, (*self._mount_command(), mount_point)) as daemon:
            try:
                self._wait(lambda: daemon.check() and mount_point.is_mount(), "is mounted")
                yield
            finally:
                with signals_blocked():
                    subprocess.run(["umount", "--lazy", mount_point], capture_output=True, check=False)
                    daemon.wait()  # a killed client would keep its session, and delay the next mount

    @abstractmethod
    def _start(self) -> None:
        """Start the servers with `_serve`, and wait until a new file gets all its replicas."""

    @abstractmethod
    def _mount_command(self) -> Command:
        """Return the command that mounts the root directory in the foreground, without the mount point."""

    def _serve(self, host: Host, log: Path, *command: str | Path) -> None:
        self._processes.append(self._servers.enter_context(Process(host, log, command)))

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        wait_until(lambda: self._check_servers() and condition(), WAIT_S, f"{self.NAME} {what}", interval_s=0.2)

    def _check_servers(self) -> bool:
        return all(process.check() for process in self._processes)

    def _run(self, host: Host, *command: str | Path) -> str:
        """Run an administrative command, and return its output."""
        log = self._directory / "command.log"
        with Process(host, log, command) as process:
            self._wait(process.has_exited, f"has run `{process}`")
            if process.wait() != 0:
                process.check()
        return log.read_text(encoding="utf-8", errors="replace")


class Process:
    """A program that is killed, with its children, when the `with` block ends. Ctrl-C does not reach it."""

    def __init__(self, host: Host, log: Path, command: Command) -> None:
        self._log, self._command = log, command
        # The kernel kills the program if this thread ends first, as when a signal arrives before the block begins.
        launcher = (*host.launcher(), "setpriv", "--pdeathsig=KILL")
        with log.open("wb") as file:
            self._process = subprocess.Popen(
                [*launcher, *command], stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True
            )

    def __str__(self) -> str:
        return " ".join(map(str, self._command))

    def __enter__(self) -> Process:
        return self

    def __exit__(self, *_: object) -> None:
        with signals_blocked():
            if not self.has_exited():
                pid = self._process.pid
                with suppress(FileNotFoundError):
                    for child in Path(f"/proc/{pid}/task/{pid}/children").read_bytes().split():
                        _kill(int(child))
                self._process.kill()
            self._process.wait()

    def has_exited(self) -> bool:
        return self._process.poll() is not None

    def check(self) -> bool:
        """Return True, or raise `Failure` with the end of the output if the program has exited."""
        if self.has_exited():
            output = self._log.read_text(encoding="utf-8", errors="replace")[-1000:]
            raise Failure(f"`{self}` exited with status {self._process.returncode}: {output}")
        return True

    def wait(self) -> int | None:
        """Return the exit status, or None if the program still runs after `EXIT_WAIT_S`."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_WAIT_S)
        return self._process.returncode


def _kill(pid: int) -> None:
    """Kill a process that is not a child, and wait for it. The init process of a PID namespace exits last."""
    with suppress(ProcessLookupError), os.fdopen(pidfd_open(pid), "rb", buffering=0) as handle:
        pidfd_send_signal(handle.fileno(), signal.SIGKILL)
        select.select([handle], [], [], EXIT_WAIT_S)

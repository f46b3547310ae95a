"""Start, identify and signal daemon processes safely despite pid reuse.

A `ProcessIdentity` combines the pid with the process start time and the boot ID. Signals are sent through a pidfd
that is opened before the identity is verified, so they cannot reach another process that reuses the pid.

`m1.pid` contains only the pid, for `kill $(cat m1.pid)`; `m1.mark` contains the full identity. If a /tmp cleaner
removes both files, the process is found again by the log path in its environment, `m1.log` in the same directory.
"""

import contextlib
import os
import select
import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from dfs.errors import ConfigError, InternalError
from dfs.runtime.log import FILE_VARIABLE
from dfs.system.boot import BOOT_ID_FILE, boot_id
from dfs.system.files import Sync, publish_file
from dfs.system.syscalls import pidfd_open, pidfd_send_signal, spawn_in_new_session

PID_SUFFIX = ".mark"
LOG_SUFFIX = ".log"
_PROC = Path("/proc")
_DEAD_STATES = frozenset("ZX")  # zombie and dead
_PID_FILE_SIZE_MAX = 256  # bytes of a pid file


@dataclass(frozen=True, slots=True)
class ProcessIdentity:
    """The identity of a process, unique across pid reuse and reboots. `start_ticks` is field 22 of /proc/PID/stat."""

    pid: int
    start_ticks: int
    boot_id: str

    @classmethod
    def of(cls, pid: int) -> ProcessIdentity | None:
        """Return the identity of the process with this pid, or None if it does not exist or is a zombie."""
        found = _state_and_start(pid)
        return None if found is None or found[0] in _DEAD_STATES else cls(pid, found[1], _required_boot_id())

    @classmethod
    def load(cls, path: Path) -> ProcessIdentity | None:
        """Return the identity in a pid file, or None if there is no valid one.

        If the file is missing but its daemon is running, the file is recreated.
        """
        try:
            return cls._read(path) or cls._rediscover(path)
        except OSError as error:
            raise ConfigError(f"cannot read the pid file {path}: {error.strerror or error}") from None

    @classmethod
    def _read(cls, path: Path) -> ProcessIdentity | None:
        try:
            words = _words(path)
            if len(words) == 1:
                pid, words = words[0], _words(path.with_suffix(PID_SUFFIX))
                if words[0] != pid:
                    return None
            return cls(int(words[0]), int(words[1]), words[2])
        except FileNotFoundError, ValueError, IndexError:
            return None

    @classmethod
    def _rediscover(cls, path: Path) -> ProcessIdentity | None:
        identity = _spawned(int(time.monotonic())).get(os.fsencode(path.with_suffix(LOG_SUFFIX)))
        if identity is None or not identity.is_running:
            return None
        with contextlib.suppress(ConfigError, OSError):  # the directory may have been removed too
            if (_PROC / str(identity.pid)).stat().st_uid == os.geteuid():  # root-owned files would lock the owner out
                identity.save(path)
        return identity

    def save(self, path: Path) -> None:
        """Write the pid file atomically."""
        try:
            _write(path.with_suffix(PID_SUFFIX), f"{self.pid} {self.start_ticks} {self.boot_id}\n")
            _write(path, f"{self.pid}\n")
        except OSError as error:
            raise ConfigError(f"cannot write the pid file {path}: {error.strerror or error}") from None

    @property
    def is_running(self) -> bool:
        """Whether the process is still running. Reaps it if it is a child that has exited."""
        if (state := self._state()) is None:
            return False
        if state in _DEAD_STATES:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(self.pid, os.WNOHANG)
            return False
        return True

    def send(self, number: signal.Signals) -> bool:
        """Send a signal to the process; return False if it has exited. Safe against pid reuse."""
        if (pidfd := self._open()) is None:
            return False
        try:
            if not self.is_running:
                return False
            pidfd_send_signal(pidfd, number)
        except ProcessLookupError:
            return False
        except PermissionError:
            raise ConfigError(f"process {self.pid} belongs to another user; stop it as that user, or as root") from None
        finally:
            os.close(pidfd)
        return True

    def wait_exited(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for all threads of the process to exit, and return whether they did.

        `is_running` describes only the main thread, which SIGKILL ends even if others are blocked on a disk.
        """
        if (pidfd := self._open()) is None:
            return True
        try:
            poll = select.poll()
            poll.register(pidfd, select.POLLIN)
            if self._state() is not None and not poll.poll(max(0.0, timeout_s) * 1000):
                return False
        finally:
            os.close(pidfd)
        return not self.is_running  # reaps a child

    def _open(self) -> int | None:
        """Return a pidfd, or None if the process no longer exists. The caller must verify the identity again."""
        try:
            return None if self._state() is None else pidfd_open(self.pid)  # which fails for the ID of a thread
        except ProcessLookupError:
            return None

    def _state(self) -> str | None:
        """Return the state letter of the main thread, or None if the process no longer exists."""
        found = _state_and_start(self.pid)
        return found[0] if found and found[1] == self.start_ticks and self.boot_id == _required_boot_id() else None


def spawn(command: Sequence[str], environ: Mapping[str, str], output: Path) -> ProcessIdentity:
    """Start a process in a new session, with stdin from /dev/null and stdout and stderr appended to `output`.

    The process outlives the caller, starts with default signal handling, and inherits no other file descriptors.
    """
    options: dict[str, Any] = {
        "file_actions": [
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(output), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
        "setsigmask": (),
        "setsigdef": (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGCHLD),
    }
    try:
        pid = spawn_in_new_session(command, environ, **options)
    except OSError as error:
        raise ConfigError(f"cannot start {command[0]} with output to {output}: {error.strerror or error}") from None
    identity = ProcessIdentity.of(pid)
    if identity is None:  # the child has already exited and must be reaped
        os.waitpid(pid, 0)
        raise InternalError(f"{' '.join(command)} exited immediately; see {output}")
    return identity


@lru_cache(maxsize=1)
def _spawned(_second: int) -> dict[bytes, ProcessIdentity]:
    """Return the daemons started by `spawn`, keyed by log path.

    The argument is only a cache key, which limits the scans of /proc to one per second.
    """
    found = {}
    variable = FILE_VARIABLE.encode() + b"="
    for pid in (int(entry) for entry in os.listdir(_PROC) if entry.isdigit()):  # noqa: PTH208 - names are enough
        with contextlib.suppress(OSError):  # the process has exited or belongs to another user
            if os.getsid(pid) != pid:
                continue  # a daemon's child, which inherits the same environment
            environment = (_PROC / str(pid) / "environ").read_bytes().split(b"\0")
            logs = [entry.removeprefix(variable) for entry in environment if entry.startswith(variable)]
            identity = ProcessIdentity.of(pid) if logs else None
            if identity is not None:
                found[logs[0]] = identity
    return found


def _words(path: Path) -> list[str]:
    with path.open(encoding="ascii") as file:
        return file.read(_PID_FILE_SIZE_MAX).split()


def _write(path: Path, text: str) -> None:
    publish_file(path, text.encode(), Sync.NONE)


def _state_and_start(pid: int) -> tuple[str, int] | None:
    """Return the state letter and start time of a process, or None if it does not exist."""
    try:
        text = (_PROC / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError, ProcessLookupError:
        return None
    except OSError as error:
        raise ConfigError(
            f"cannot read /proc/{pid}/stat: {error.strerror or error}; local clusters need /proc"
        ) from None
    fields = text.rpartition(")")[2].split()  # the command name may itself contain ")"
    return fields[0], int(fields[19])


def _required_boot_id() -> str:
    if not (found := boot_id()):
        raise ConfigError(f"cannot read the boot id from {BOOT_ID_FILE}; local clusters need Linux")
    return found

"""Name a process so surely that no other one is ever signalled in its place.

A pid alone is recycled. A mark holds the start time from /proc as well, and signals go through a pidfd that is opened
before the mark is checked, so that the process meant and the process signalled are one.

`m1.pid` holds the pid alone, for `kill $(cat m1.pid)`; the rest stands in `m1.mark`. Cleaners of /tmp remove both, and
the process runs on: it is found by the log file that its environment names, `m1.log` in the same folder.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from dfs.errors import ConfigError, InternalError
from dfs.log import FILE_VARIABLE
from dfs.system.syscalls import pidfd_open, pidfd_send_signal

MARK_SUFFIX = ".mark"
LOG_SUFFIX = ".log"
_PROC = Path("/proc")
_DEAD_STATES = frozenset("ZX")  # a zombie, and one that is vanishing
_MARK_SIZE_MAX = 256  # bytes of a pid file
_IN_NEW_SESSION = (sys.executable, "-IS", "-c", "import os, sys; os.setsid(); os.execv(sys.argv[1], sys.argv[1:])")
_DEFAULT_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGCHLD)


@dataclass(frozen=True, slots=True)
class ProcessMark:
    """One process of one boot of this machine. `start_ticks`: field 22 of /proc/<pid>/stat."""

    pid: int
    start_ticks: int
    boot_id: str

    @classmethod
    def of(cls, pid: int) -> ProcessMark | None:
        """Return the mark of the process that has `pid` now, None when there is none (or only its zombie)."""
        found = _state_and_start(pid)
        return None if found is None or found[0] in _DEAD_STATES else cls(pid, found[1], _boot_id())

    @classmethod
    def load(cls, path: Path) -> ProcessMark | None:
        """Return the mark of a pid file, None when there is none of ours. A lost file of a running process is made
        anew."""
        try:
            return cls._read(path) or cls._found(path)
        except OSError as error:
            raise ConfigError(f"cannot read the pid file {path}: {error.strerror or error}") from None

    @classmethod
    def _read(cls, path: Path) -> ProcessMark | None:
        try:
            words = _words(path)
            if len(words) == 1:
                pid, words = words[0], _words(path.with_suffix(MARK_SUFFIX))
                if words[0] != pid:
                    return None
            return cls(int(words[0]), int(words[1]), words[2])
        except (FileNotFoundError, ValueError, IndexError):
            return None

    @classmethod
    def _found(cls, path: Path) -> ProcessMark | None:
        mark = _spawned(int(time.monotonic())).get(os.fsencode(path.with_suffix(LOG_SUFFIX)))
        if mark is None or not mark.is_running:
            return None
        with contextlib.suppress(ConfigError, OSError):  # its folder may be gone, too
            if (_PROC / str(mark.pid)).stat().st_uid == os.geteuid():  # root's files would be in its owner's way
                mark.save(path)
        return mark

    def save(self, path: Path) -> None:
        """Write the pid file at once or not at all."""
        try:
            _write(path.with_suffix(MARK_SUFFIX), f"{self.pid} {self.start_ticks} {self.boot_id}\n")
            _write(path, f"{self.pid}\n")
        except OSError as error:
            raise ConfigError(f"cannot write the pid file {path}: {error.strerror or error}") from None

    @property
    def is_running(self) -> bool:
        """Whether this very process still runs; also collects its exit status when it was our child."""
        found = _state_and_start(self.pid)
        if found is None or found[1] != self.start_ticks or self.boot_id != _boot_id():
            return False
        if found[0] in _DEAD_STATES:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(self.pid, os.WNOHANG)
            return False
        return True

    def send(self, number: signal.Signals) -> bool:
        """Signal this very process; return False when it is gone. Never reaches a successor of its pid."""
        try:
            pidfd = pidfd_open(self.pid)
        except ProcessLookupError:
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

    def wait_ended(self, timeout_s: float) -> bool:
        """Return whether the process has ended, waiting for it at most `timeout_s`."""
        until = time.monotonic() + timeout_s
        try:
            pidfd = pidfd_open(self.pid)
        except ProcessLookupError:
            return True
        try:
            while self.is_running:
                left = until - time.monotonic()
                if left <= 0:
                    return False
                select.select([pidfd], [], [], left)
        finally:
            os.close(pidfd)
        return True


def spawn(command: Sequence[str], environ: Mapping[str, str], output: Path) -> ProcessMark:
    """Start a process in a session of its own, stdin empty, stdout and stderr appended to `output`.

    It outlives this process. Signal mask and handlers start clean; no descriptor of ours is inherited.
    """
    options: dict[str, Any] = {
        "file_actions": [
            (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
            (os.POSIX_SPAWN_OPEN, 1, str(output), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
            (os.POSIX_SPAWN_DUP2, 1, 2),
        ],
        "setsigmask": (),
        "setsigdef": _DEFAULT_SIGNALS,
    }
    try:
        try:
            pid = os.posix_spawn(command[0], list(command), dict(environ), setsid=True, **options)
        except NotImplementedError:  # this Python was built for older systems
            words = [*_IN_NEW_SESSION, *command]
            pid = os.posix_spawn(words[0], words, dict(environ), **options)
    except OSError as error:
        raise ConfigError(f"cannot start {command[0]} with output to {output}: {error.strerror or error}") from None
    mark = ProcessMark.of(pid)
    if mark is None:  # it ended before we looked, and is our zombie
        os.waitpid(pid, 0)
        raise InternalError(f"{' '.join(command)} ended at once; see {output}")
    return mark


@lru_cache(maxsize=1)
def _spawned(_second: int) -> dict[bytes, ProcessMark]:
    """Return the processes that `spawn` started and that have a log file, by its path; looked for once a second."""
    found = {}
    variable = FILE_VARIABLE.encode() + b"="
    for pid in (int(entry) for entry in os.listdir(_PROC) if entry.isdigit()):  # noqa: PTH208 - names are enough
        with contextlib.suppress(OSError):  # it has ended, or is another user's
            if os.getsid(pid) != pid:
                continue  # a child of such a process, with the same environment
            environment = (_PROC / str(pid) / "environ").read_bytes().split(b"\0")
            logs = [entry.removeprefix(variable) for entry in environment if entry.startswith(variable)]
            mark = ProcessMark.of(pid) if logs else None
            if mark is not None:
                found[logs[0]] = mark
    return found


def _words(path: Path) -> list[str]:
    with path.open(encoding="ascii") as file:
        return file.read(_MARK_SIZE_MAX).split()


def _write(path: Path, text: str) -> None:
    draft = path.with_name(f".{path.name}.{os.getpid()}")
    with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "w") as file:
        file.write(text)
    draft.replace(path)


def _state_and_start(pid: int) -> tuple[str, int] | None:
    """Return the state letter and the start time of a process, None for a missing one."""
    try:
        text = (_PROC / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return None
    except OSError as error:
        raise ConfigError(
            f"cannot read /proc/{pid}/stat: {error.strerror or error}; local clusters need /proc"
        ) from None
    fields = text.rpartition(")")[2].split()  # the name before may hold anything, even ")"
    return fields[0], int(fields[19])


def _boot_id() -> str:
    try:
        return (_PROC / "sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError as error:
        raise ConfigError(f"cannot read the boot id: {error.strerror or error}; local clusters need Linux") from None

"""The undo journal: a write-ahead log of how to revert each fault, so that a killed run can be cleaned up.

Each run has one file of JSON lines: a header, then a `step` line before each fault and a `done` line after it is
reverted. A step is fsynced before its fault is injected, so a torn last line belongs to a fault that never happened.
The run holds a lock on the file, which the kernel releases if the run dies. Every step is idempotent.
"""

import contextlib
import errno
import fcntl
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from io import FileIO
from pathlib import Path

import msgspec
import platformdirs

from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.process import ProcessIdentity
from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from dfs.errors import ConfigError, Conflict, DfsError, NotFound, Overloaded
from dfs.runtime.clock import Deadline
from dfs.system import presence
from dfs.system.files import sync_directory

SUFFIX = ".undo"
FILE_SIZE_MAX = 16 << 20  # bytes; a run writes a few hundred per fault
COMMAND_TIMEOUT_S = 120.0  # for a user-supplied command
LOCK_WAIT_S = 20.0  # a concurrent `dfs up` or `dfs down` may hold the lock
TREE_TIMEOUT_S = 60.0  # the cluster may still be recovering


# --- undo steps: `undo` raises `DfsError` or `OSError` on failure; `str` describes the step


class ResumeProcess(msgspec.Struct, frozen=True, tag="resume_process"):
    """An undo step that sends SIGCONT to a paused process, identified by pid, start time and boot ID."""

    name: str
    pid: int
    start_ticks: int
    boot_id: str

    def __str__(self) -> str:
        return f"SIGCONT to {self.name}, process {self.pid}"

    def undo(self) -> None:
        ProcessIdentity(self.pid, self.start_ticks, self.boot_id).send(signal.SIGCONT)  # a no-op if it has exited


class StartNode(msgspec.Struct, frozen=True, tag="start_node"):
    """An undo step that starts a node of a local cluster unless it is running."""

    name: str
    config: str

    def __str__(self) -> str:
        return f"start {self.name} of {self.config}"

    def undo(self) -> None:
        local, deadline = LocalCluster(load_config(Path(self.config))), Deadline.after(LOCK_WAIT_S)
        while True:
            try:
                local.start(self.name)
                return
            except Overloaded:
                if deadline.has_passed:
                    raise
                time.sleep(0.2)


class RunCommand(msgspec.Struct, frozen=True, tag="run_command"):
    """An undo step that runs the user's command to start or resume a node."""

    name: str
    words: tuple[str, ...]

    def __str__(self) -> str:
        return f"for {self.name}: {' '.join(self.words)}"

    def undo(self) -> None:
        run_subprocess(self.words)


class RemoveFile(msgspec.Struct, frozen=True, tag="remove_file"):
    """An undo step that removes the file that was created to fill a disk."""

    path: str

    def __str__(self) -> str:
        return f"remove the file {self.path}"

    def undo(self) -> None:
        path = Path(self.path)
        with contextlib.suppress(FileNotFoundError):
            path.unlink(missing_ok=True)
            sync_directory(path.parent)  # otherwise the file could reappear after a power failure


class RemoveTree(msgspec.Struct, frozen=True, tag="remove_tree"):
    """An undo step that removes the chaos run's working directory from the cluster."""

    path: str
    config: str

    def __str__(self) -> str:
        return f"remove the directory {self.path} from the cluster in {self.config}"

    def undo(self) -> None:
        access = ClusterAccess.from_config(load_config(Path(self.config)))
        with DfsClient(access, timeout_s=TREE_TIMEOUT_S) as client, contextlib.suppress(NotFound):
            client.delete(self.path, recursive=True, skip_trash=True)


class RemoveCluster(msgspec.Struct, frozen=True, tag="remove_cluster"):
    """An undo step that kills all nodes of a temporary test cluster, unmounts its disks and removes its directory."""

    folder: str
    config: str
    mounts: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"stop the throw-away cluster and remove {self.folder}"

    def undo(self) -> None:
        if presence.exists(Path(self.config)):
            local = LocalCluster(load_config(Path(self.config)))
            for name in local.names:
                with contextlib.suppress(DfsError):  # usually because the node is not running
                    local.kill(name)
            if running := local.pids():
                raise Overloaded(f"{', '.join(running)} of {self.config} did not exit after SIGKILL; check the disks")
        for mount in self.mounts:
            if Path(mount).is_mount():
                run_subprocess(("umount", "--lazy", mount))
        shutil.rmtree(self.folder, ignore_errors=True)
        if presence.exists(Path(self.folder)):
            raise DfsError(f"cannot remove directory {self.folder}")


Step = ResumeProcess | StartNode | RunCommand | RemoveFile | RemoveTree | RemoveCluster


def run_subprocess(words: Sequence[str]) -> str:
    """Run a command and return its stdout; on failure, raise `DfsError` with the last lines of its output."""
    try:
        done = subprocess.run(  # noqa: S603 - the user supplied the command
            words,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=COMMAND_TIMEOUT_S,
            check=False,
            stdin=subprocess.DEVNULL,
        )
    except subprocess.TimeoutExpired:
        raise Overloaded(f"{' '.join(words)} timed out after {COMMAND_TIMEOUT_S:g} s") from None
    except OSError as error:
        raise DfsError(f"cannot run {words[0]}: {error.strerror or error}") from None
    if done.returncode:
        lines = (done.stderr or done.stdout).strip().splitlines()[-3:]
        raise DfsError(f"{' '.join(words)} exited with status {done.returncode}: {' / '.join(lines)}")
    return done.stdout


# --- the file


class Head(msgspec.Struct, frozen=True, tag="head"):
    """The header line of an undo journal. The addresses in `masters` distinguish clusters with the same name."""

    run_id: str
    cluster: str
    masters: tuple[str, ...]
    config: str
    begun_ms: int


class _Pending(msgspec.Struct, frozen=True, tag="step"):
    number: int
    step: Step


class _Done(msgspec.Struct, frozen=True, tag="done"):
    number: int


_Line = Head | _Pending | _Done
_DECODER: msgspec.json.Decoder[_Line] = msgspec.json.Decoder(_Line)


def state_directory() -> Path:
    """Return the per-user directory for journals, under XDG_STATE_HOME."""
    return Path(platformdirs.user_state_dir("dfs")) / "chaos"


class Journal:
    """An open, locked undo journal. Not thread-safe."""

    def __init__(self, path: Path, file: FileIO, head: Head, steps: dict[int, Step]) -> None:
        self.path, self.head = path, head
        self._file, self._open = file, dict(steps)
        self._next = max(steps, default=0) + 1

    @classmethod
    def begin(cls, directory: Path, head: Head) -> Journal:
        """Create the undo journal for a new chaos run."""
        path = directory / f"{head.run_id}{SUFFIX}"
        try:
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            file = os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb", buffering=0)
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            file.write(msgspec.json.encode(head) + b"\n")
            os.fsync(file.fileno())
            sync_directory(directory)
        except OSError as error:
            raise ConfigError(f"cannot write the undo journal {path}: {error.strerror or error}") from None
        return cls(path, file, head, {})

    @classmethod
    def resume(cls, path: Path) -> Journal:
        """Open the undo journal of a chaos run whose process died; raise `Conflict` if the process is still alive."""
        try:
            file = path.open("r+b", buffering=0)
        except OSError as error:
            raise ConfigError(f"cannot open the undo journal {path}: {error.strerror or error}") from None
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.close()
            raise Conflict(
                f"the chaos run that owns {path} is still active; Ctrl-C stops it and undoes its faults"
            ) from None
        head, steps, complete_size = _read(path)
        file.truncate(complete_size)  # drop a torn last line, which would corrupt the next one
        file.seek(0, os.SEEK_END)
        return cls(path, file, head, steps)

    @property
    def steps(self) -> list[tuple[int, Step]]:
        """The pending undo steps, newest first."""
        return sorted(self._open.items(), reverse=True)

    def add(self, step: Step) -> int:
        """Record an undo step durably and return its number. Call this before injecting the fault."""
        number, self._next = self._next, self._next + 1
        self._write(_Pending(number, step))
        self._open[number] = step
        return number

    def done(self, number: int) -> None:
        """Record that an undo step has been executed."""
        self._write(_Done(number))
        self._open.pop(number, None)

    def close(self) -> None:
        """Close the journal, and delete it if no undo step is pending."""
        if not self._open:
            self.path.unlink(missing_ok=True)
        self._file.close()

    def _write(self, line: _Line) -> None:
        data, start = msgspec.json.encode(line) + b"\n", self._file.tell()
        try:
            if self._file.write(data) != len(data):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            os.fsync(self._file.fileno())
        except OSError as error:
            with contextlib.suppress(OSError):  # a partial line would corrupt the next one
                self._file.truncate(start)
                self._file.seek(start)
            raise ConfigError(f"cannot write the undo journal {self.path}: {error.strerror or error}") from None


def undo_all(journal: Journal) -> list[str]:
    """Execute all pending undo steps, newest first, and return a message for each failure.

    Failed steps stay pending. If the cluster was created for this chaos run, only the step that removes the cluster is
    executed, since its daemons need not be restarted first.
    """
    failures = []
    steps = journal.steps
    removes_cluster = any(isinstance(step, RemoveCluster) for _, step in steps)
    for number, step in steps:
        try:
            if not removes_cluster or isinstance(step, RemoveCluster):
                step.undo()
            journal.done(number)
        except (DfsError, OSError) as error:  # includes journal writes, whose disk may be full
            words = f"for {step.name}" if isinstance(step, RunCommand) else step  # the error already quotes the command
            failures.append(f"{words}: {error}")
    return failures


@dataclass(frozen=True, slots=True)
class Unfinished:
    """The undo journal of a chaos run that is still active (`is_alive`) or that died with pending undo `steps`."""

    path: Path
    head: Head
    steps: tuple[Step, ...]
    is_alive: bool


def unfinished(directory: Path, damaged: dict[Path, str] | None = None) -> list[Unfinished]:
    """Return the journals in a directory, oldest first.

    An unreadable journal raises `ConfigError`, unless `damaged` is given to collect the error messages.
    """
    found = []
    for path in presence.matching(directory, f"*{SUFFIX}"):
        with contextlib.suppress(FileNotFoundError):  # the run has just finished
            with path.open("rb") as file:
                is_alive = False
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    is_alive = True
                try:
                    head, steps, _ = _read(path)
                except ConfigError as error:
                    if damaged is None:
                        raise
                    damaged[path] = error.message
                    continue
            found.append(Unfinished(path, head, tuple(step for _, step in sorted(steps.items())), is_alive))
    return sorted(found, key=lambda one: one.head.begun_ms)


def _read(path: Path) -> tuple[Head, dict[int, Step], int]:
    """Parse an undo journal; return its header, its pending steps, and the size in bytes of its complete lines."""
    try:
        size = path.stat().st_size
        if size > FILE_SIZE_MAX:
            raise ConfigError(f"{path} is too large for an undo journal: {size} bytes, limit {FILE_SIZE_MAX}")
        content = path.read_bytes()
    except FileNotFoundError:
        raise
    except OSError as error:
        raise ConfigError(f"cannot read the undo journal {path}: {error.strerror or error}") from None
    complete = content[: content.rfind(b"\n") + 1]
    try:
        lines = [_DECODER.decode(line) for line in complete.splitlines()]
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ConfigError(f"the undo journal {path} is corrupt ({error}); perform the listed steps manually") from None
    if not lines or not isinstance(lines[0], Head):
        raise ConfigError(f"the undo journal {path} has no header, so its run injected no faults; delete the file")
    steps: dict[int, Step] = {}
    for line in lines[1:]:
        if isinstance(line, _Pending):
            steps[line.number] = line.step
        elif isinstance(line, _Done):
            steps.pop(line.number, None)
    return lines[0], steps, len(complete)

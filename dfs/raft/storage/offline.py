"""Read-only access to the state in a stopped master's data directory: its checkpoint plus all later log entries.

This serves disaster recovery when only copies of the masters' data directories remain: the copy with the longest log is
exported, and the export is imported on all masters (docs/admin/recovery.md). The end of the log may contain changes
that were never acknowledged.
"""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path

from dfs.errors import ConfigError, DfsError, NotFound, StorageCorrupt
from dfs.raft.configuration import Configuration, ConfigurationHistory
from dfs.raft.replicated_log import StateMachine, apply_entry
from dfs.raft.storage.checkpoint import open_checkpoint, read_pieces, verify_checkpoint
from dfs.raft.storage.journal import disk_error
from dfs.raft.storage.origin import Origin, load_origin
from dfs.raft.storage.records import SEGMENT_GLOB, Replay, parse_head
from dfs.system import presence
from dfs.system.descriptors import lock_file
from dfs.system.files import opened_fd

DRAFT = "raft.import"  # a restore or an import builds its state here, and then renames it to `raft`


@dataclass(frozen=True, order=True, slots=True)
class LogEnd:
    """The position of the last log entry in a data directory. A greater value means a more up-to-date log."""

    term: int
    index: int


def read_data_dir(data_dir: Path, machine: StateMachine, *, is_own: bool = False) -> LogEnd:
    """Load the checkpoint and the whole log of a data directory into an empty state machine.

    Raise `ConfigError` if its master is running, `NotFound` if it has no log, and `StorageCorrupt` if it is damaged.
    `is_own` means that the caller is that master.
    """
    directory = _raft_directory(data_dir)
    if not presence.is_dir(directory / "log"):
        raise NotFound(f"{data_dir} is not the data directory of a master: it has no raft/log")
    try:
        with contextlib.nullcontext() if is_own else _locked(directory):
            replay = _read_log(directory / "log")
            return _replay(directory / "checkpoints", replay, machine)
    except OSError as error:
        if isinstance(error, DfsError):
            raise
        raise disk_error(error, directory, "reading the state") from error


def read_origin(data_dir: Path) -> Origin | None:
    """Return the restore or import that a data directory descends from, or None if it has no record of one.

    Its master may be running. Raise `StorageCorrupt` if the record is damaged.
    """
    try:
        return load_origin(_raft_directory(data_dir))
    except OSError as error:
        if isinstance(error, DfsError):
            raise
        raise disk_error(error, data_dir, "reading the origin of the state") from error


def require_stopped(data_dir: Path) -> None:
    """Raise `ConfigError` if a master is using a data directory."""
    with keep_stopped(data_dir):
        pass


@contextlib.contextmanager
def keep_stopped(data_dir: Path) -> Iterator[None]:
    """Make a master that starts on an existing data directory wait; raise `ConfigError` if one is already using it.

    The data directory itself is locked too, because `raft` and its lock file may be missing or be replaced.
    """
    with contextlib.ExitStack() as stack:
        try:
            if presence.is_dir(data_dir):
                with contextlib.suppress(BlockingIOError):  # flock(1), or a master that is about to lock raft/lock
                    lock_file(stack.enter_context(opened_fd(data_dir, os.O_RDONLY)), is_shared=True)
            stack.enter_context(_locked(data_dir / "raft"))
        except OSError as error:
            if isinstance(error, DfsError):
                raise
            raise disk_error(error, data_dir, "reading the state") from error
        yield


def _raft_directory(path: Path) -> Path:
    """Return the `raft` directory of a data directory, or `path` itself if it is one that was set aside."""
    return path if presence.is_dir(path / "log") and not presence.exists(path / "raft") else path / "raft"


def read_configuration(directory: Path) -> Configuration:
    """Return the latest configuration in a `raft` directory without changing it; version 0 if there is none."""
    history, index, stored = ConfigurationHistory(Configuration(0, ())), 0, None
    if found := presence.matching(directory / "checkpoints", "checkpoint-*.dfs"):
        head, pieces = open_checkpoint(found[-1])
        pieces.close()
        index, stored = head.index, head.configuration
    history.load(index, stored, _read_log(directory / "log").entries if presence.exists(directory / "log") else ())
    return history.latest


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Hold the shared lock, for which a starting master waits. A copied directory may lack the lock file."""
    if not presence.exists(directory / "lock"):
        yield
        return
    fd = os.open(directory / "lock", os.O_RDONLY)
    try:
        lock_file(fd, is_shared=True)
        yield
    except BlockingIOError:
        raise ConfigError(f"{directory} is in use: stop its master first") from None
    finally:
        os.close(fd)


def _read_log(directory: Path) -> Replay:
    contents = [(path, path.read_bytes()) for path in presence.matching(directory, SEGMENT_GLOB)]
    heads = [parse_head(data) for _, data in contents]
    replay = Replay()
    for (path, data), head, following in zip_longest(contents, heads, heads[1:]):
        if head is None or (following is not None and following.number != head.number + 1):
            raise StorageCorrupt(
                f"the Raft journal is damaged: {path} has no valid header, or the next segment is missing"
            )
        replay.read_segment(data, head, None if following is None else following.previous_end, str(path))
    return replay


def _replay(checkpoints: Path, replay: Replay, machine: StateMachine) -> LogEnd:
    newest = max(presence.matching(checkpoints, "checkpoint-*.dfs"), default=None)
    end = LogEnd(0, 0)
    if newest is not None:
        head = verify_checkpoint(newest)
        machine.load(read_pieces(newest))
        end = LogEnd(head.last[2], head.index)
    for command, index, term in replay.entries:
        if index <= end.index:
            continue
        if index != end.index + 1:
            raise StorageCorrupt(f"the log in {checkpoints.parent} is missing entries {end.index + 1} to {index - 1}")
        apply_entry(machine, command, index)
        end = LogEnd(term, index)
    return end

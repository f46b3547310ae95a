"""The state in the folder of a master that does not run: its checkpoint, and all of its log after that.

Not a byte is changed. For the day on which the masters have nothing but copies of their folders: the one with the
longest log is exported, and all begin anew with that (docs/admin/operating.md). The end of the log
may hold changes that were
never acknowledged.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path

from dfs.errors import ConfigError, DfsError, NotFound, StorageCorrupt
from dfs.raft.checkpoint import read_pieces, verify_checkpoint
from dfs.raft.journal import disk_error
from dfs.raft.records import SEGMENT_GLOB, Replay, parse_head
from dfs.raft.replicated_log import StateMachine, apply_entry


@dataclass(frozen=True, order=True, slots=True)
class LogEnd:
    """The last log entry that a folder holds; of two folders the greater one knows more."""

    term: int
    index: int


def read_folder(data_dir: Path, machine: StateMachine) -> LogEnd:
    """Bring an empty state machine to where the log of this data directory ends.

    Raise `ConfigError` while its master runs, `NotFound` when there is none, `StorageCorrupt` when it is damaged.
    """
    folder = data_dir / "raft"
    if not (folder / "log").is_dir():
        raise NotFound(f"{data_dir} is not the data directory of a master: it has no raft/log")
    try:
        with _locked(folder):
            replay = _read_log(folder / "log")
            return _replay(folder / "checkpoints", replay, machine)
    except OSError as error:
        if isinstance(error, DfsError):
            raise
        raise disk_error(error, folder, "reading the state") from error


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Keep the folder's master from starting; a copy may lack the lock's file."""
    if not (folder / "lock").exists():
        yield
        return
    fd = os.open(folder / "lock", os.O_RDONLY)
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield
    except BlockingIOError:
        raise ConfigError(f"{folder} is in use: stop its master first") from None
    finally:
        os.close(fd)


def _read_log(folder: Path) -> Replay:
    contents = [(path, path.read_bytes()) for path in sorted(folder.glob(SEGMENT_GLOB))]
    heads = [parse_head(data) for _, data in contents]
    replay = Replay()
    for (path, data), head, following in zip_longest(contents, heads, heads[1:]):
        if head is None or (following is not None and following.number != head.number + 1):
            raise StorageCorrupt(
                f"the Raft journal is damaged: {path} has no readable head, or the next one is missing"
            )
        replay.read_segment(data, head, None if following is None else following.previous_end, str(path))
    return replay


def _replay(checkpoints: Path, replay: Replay, machine: StateMachine) -> LogEnd:
    newest = max(checkpoints.glob("checkpoint-*.dfs"), default=None)
    end = LogEnd(0, 0)
    if newest is not None:
        head = verify_checkpoint(newest)
        machine.load(read_pieces(newest))
        end = LogEnd(head.last[2], head.index)
    for command, index, term in replay.entries:
        if index <= end.index:
            continue
        if index != end.index + 1:
            raise StorageCorrupt(
                f"the log in {checkpoints.parent} misses the entries from {end.index + 1} to {index - 1}"
            )
        apply_entry(machine, command, index)
        end = LogEnd(term, index)
    return end

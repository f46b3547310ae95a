"""Install a restored or imported state in the data directory of a stopped master, without deleting a former state.

Each directory is installed atomically. Every master gets the same state at the same log index, so each can be written
independently.
"""

import contextlib
import os
import shutil
from collections.abc import Iterable
from itertools import count, zip_longest
from pathlib import Path

from dfs.errors import AlreadyExists, DfsError, NotFound, StorageCorrupt
from dfs.master.access.audit import FILE_NAME as AUDIT_FILE
from dfs.master.raft_state import MasterState
from dfs.raft.entry import Entry
from dfs.raft.membership import write_marker
from dfs.raft.storage.checkpoint import CheckpointDirectory, CheckpointHead, read_pieces, write_checkpoint
from dfs.raft.storage.journal import Journal, disk_error
from dfs.raft.storage.offline import DRAFT, LogEnd, keep_stopped, read_data_dir, require_stopped
from dfs.raft.storage.origin import Origin, digest_of, save_origin
from dfs.runtime.data_mounts import NEW_DISK_FILE
from dfs.system import presence
from dfs.system.files import sync_directory

NOTHING = b"\x01"  # a log entry without commands
FIRST_INDEX = 1000  # not 1, so that the log of an empty master, which starts there, cannot match this log
PREVIOUS: Entry = (NOTHING, FIRST_INDEX, 1)
LAST: Entry = (NOTHING, FIRST_INDEX + 1, 1)  # the imported state replaces the log up to this entry
RAFT_DIRECTORY = "raft"


def is_set_aside(name: str) -> bool:
    """Return whether a name in a data directory is that of a former Raft directory, such as raft.replaced.1."""
    return name.startswith(f"{RAFT_DIRECTORY}.") and name != DRAFT


def foreign_names(names: Iterable[str]) -> list[str]:
    """Return the names in a data directory that keep it from being empty."""
    ignored = DRAFT, NEW_DISK_FILE, "lost+found"
    return sorted(name for name in names if not (name in ignored or is_set_aside(name) or name.startswith(AUDIT_FILE)))


def check_empty(data_dir: Path, name: str) -> None:
    """Raise `AlreadyExists` unless the data directory is empty, apart from an unfinished import and former states."""
    if found := _names_in(data_dir):
        advice = "correct data_dir, or move these files elsewhere"
        if found == [RAFT_DIRECTORY]:
            advice = "it may hold the newest metadata. `dfs admin recover` compares the copies; --replace sets it aside"
        raise AlreadyExists(
            f"data directory {data_dir} of master {name} is not empty ({', '.join(found[:5])}); {advice}"
        )


def _names_in(data_dir: Path) -> list[str]:
    try:
        names = [path.name for path in data_dir.iterdir()] if presence.exists(data_dir) else []
    except OSError as error:
        raise disk_error(error, data_dir, "listing the data directory") from error
    return foreign_names(names)


def needs_restore(state: MasterState, data_dir: Path, name: str, *, replaces: bool = False) -> bool:
    """Return whether `replace_state` must write a data directory; False if an earlier restore has already done so.

    Raise `ConfigError` if its master is running. Raise `AlreadyExists` if it holds other files, or, without `replaces`,
    a state that has ever held a file.
    """
    if _names_in(data_dir) == [RAFT_DIRECTORY]:
        require_stopped(data_dir)
        present = MasterState()
        with contextlib.suppress(StorageCorrupt, NotFound):
            end = read_data_dir(data_dir, present)
            if end == LogEnd(LAST[2], LAST[1]) and all(a == b for a, b in zip_longest(present.dump(), state.dump())):
                return False
            replaces |= present.parts.is_untouched
        if replaces:
            return True
    check_empty(data_dir, name)
    return True


def create_data_dir(data_dir: Path) -> None:
    """Create a data directory if it is missing, so that `keep_stopped` can lock it."""
    try:
        if not presence.exists(data_dir):
            _make_directory(data_dir)
    except OSError as error:
        raise disk_error(error, data_dir, "creating the data directory") from error


def replace_state(state: MasterState, data_dir: Path, name: str, source: str = "") -> Path | None:
    """Install the state in a data directory that `needs_restore`; return where its former state is kept, if any.

    `source`, such as "backup ID" or "export NAME", is recorded in the origin of the state (dfs.raft.storage.origin).
    Raise `ConfigError` if its master has started in the meantime.
    """
    draft, directory, kept = data_dir / DRAFT, data_dir / RAFT_DIRECTORY, None
    create_data_dir(data_dir)
    with keep_stopped(data_dir):
        try:
            _write_draft(state, draft, name, source)
            with keep_stopped(data_dir):  # also lock a raft/lock that has appeared in the meantime
                if presence.exists(directory):
                    names = (data_dir / f"{RAFT_DIRECTORY}.replaced.{number}" for number in count(1))
                    kept = directory.rename(next(path for path in names if not presence.exists(path)))
                draft.rename(directory)
            sync_directory(data_dir)
        except OSError as error:
            if isinstance(error, DfsError):
                raise
            raise disk_error(error, data_dir, "writing the imported state") from error
        finally:
            if os.path.lexists(directory):  # otherwise the draft must remain, to keep the master from starting empty
                shutil.rmtree(draft, ignore_errors=True)
    return kept


def install(state: MasterState, data_dir: Path, name: str, source: str = "") -> int:
    """Install the state in an empty data directory; return the checkpoint size in bytes."""
    check_empty(data_dir, name)
    replace_state(state, data_dir, name, source)
    return sum(path.stat().st_size for path in (data_dir / RAFT_DIRECTORY / "checkpoints").iterdir())


def _write_draft(state: MasterState, draft: Path, name: str, source: str) -> None:
    """Write the state as a master's checkpoint, journal and membership marker."""
    shutil.rmtree(draft, ignore_errors=True)
    _make_directory(draft)
    checkpoints = CheckpointDirectory(draft / "checkpoints", fsync=True)
    file = checkpoints.root / "imported.tmp"
    write_checkpoint(file, CheckpointHead(PREVIOUS, LAST), state.dump(), fsync=True)
    source = source.encode(errors="replace").decode()  # a file name need not be valid UTF-8
    save_origin(draft, Origin(digest_of(read_pieces(file)), state.clock_ms, source, LAST[1]), fsync=True)
    checkpoints.publish(file, LAST[1])
    _write_journal(draft / "log", name)
    write_marker(draft, name, fsync=True)
    _inherit_owner(draft.parent, [*draft.rglob("*"), draft])
    sync_directory(draft)


def _make_directory(path: Path) -> None:
    if not presence.exists(path.parent):
        _make_directory(path.parent)
    path.mkdir(mode=0o700)
    _inherit_owner(path.parent, [path])


def _inherit_owner(directory: Path, paths: Iterable[Path]) -> None:
    """As root, give `paths` to the owner of `directory`. A master run by that user cannot open root's files."""
    if os.geteuid() == 0:
        status = directory.stat()
        for path in paths:
            os.chown(path, status.st_uid, status.st_gid, follow_symlinks=False)


def _write_journal(directory: Path, name: str) -> None:
    journal = Journal(directory, name=name, fsync=True)
    journal.attach(lambda *_: None, lambda: None, lambda _: None)  # no callbacks: the write is verified by reading back
    journal.set_vote(LAST[2], None)
    journal.append(*PREVIOUS)
    journal.append(*LAST)
    journal.close()
    kept = Journal(directory, name=name, fsync=True)
    kept.close()
    if (kept.term, kept.entries) != (LAST[2], [PREVIOUS, LAST]):
        raise disk_error(OSError(5, "Input/output error"), directory, "reading the new journal back")

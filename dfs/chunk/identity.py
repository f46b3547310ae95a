"""Who owns a data directory: its files `server.json` and `lock`, and which directories one chunk server may start with.

All data directories of a server carry the same server id. A contradiction (another server, cluster or format, a second
daemon, a copy) stops the start: going on would mix up replicas. A directory that is merely missing or broken is left
out with its reason, and the others go on.

A copy is told from its original by the lock file, which is made once and never replaced: the identity notes its handle.
Moving, remounting and restarting keep it; no way of copying files does.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from dfs.chunk.descriptors import is_there, opened_fd
from dfs.config import folder_reason
from dfs.errors import ConfigError, DiskFailed
from dfs.ids import ID_SIZE, ServerId, id_text, new_server_id
from dfs.log import get_logger
from dfs.system.file_handle import file_handle

DIRECTORY_FORMAT = 1
IDENTITY_FILE = "server.json"
LOCK_FILE = "lock"
NEW_DISK_FILE = "new-disk"  # the operator's word that an empty directory replaces a lost disk
MOVED_FILE = "moved-here"  # the operator's word that a copy takes the place of its original, which is gone
TAIL_FOLDER = "tails"
TAIL_SUFFIX = ".tail"  # of the file of an open tail
COPY_SUFFIX = ".copy"  # of an empty file beside a tail that was copied: the original may have got more records since
IDENTITY_SIZE_MAX = 64 * 1024  # bytes
DATA_DIRS_KNOWN_MAX = 256  # remembered paths; more than a server has disks

log = get_logger(__name__)
_DRAFT_FILE = IDENTITY_FILE + ".new"
_EMPTY_NAMES = frozenset({LOCK_FILE, NEW_DISK_FILE, _DRAFT_FILE, "lost+found"})


class Identity(msgspec.Struct, frozen=True):
    """The content of `server.json`. `data_dirs`: every path that ever was a data directory of this server.

    `locks`: the handles of their lock files, in hex; none where file systems have none, or before they were noted.
    """

    format: int
    cluster: str
    server_id: str
    data_dirs: list[str]
    locks: list[str] = []


_DECODER: msgspec.json.Decoder[Identity] = msgspec.json.Decoder(Identity)
_FIELDS: msgspec.json.Decoder[dict[str, msgspec.Raw]] = msgspec.json.Decoder(dict[str, msgspec.Raw])


@dataclass(slots=True)
class DataDirectory:
    """A data directory at start: `lock_fd` is held while it is ours, `failure` says why it is left out.

    `fields`: all that stands in its identity file, also what a newer program put there.
    """

    path: Path
    lock_fd: int = -1
    lock: str = ""  # handle of the lock file, in hex
    identity: Identity | None = None
    fields: dict[str, msgspec.Raw] = field(default_factory=dict)
    failure: str = ""
    exists: bool = True
    is_away: bool = False  # it held chunks, or others of this server do: its disk seems not to be mounted
    is_declared_new: bool = False
    is_declared_moved: bool = False

    def fail(self, reason: str) -> None:
        self.failure = reason
        self.release()

    def release(self) -> None:
        """Let others have the directory."""
        if self.lock_fd >= 0:
            os.close(self.lock_fd)
            self.lock_fd = -1


def claim(paths: Sequence[Path], cluster: str) -> tuple[ServerId, list[DataDirectory]]:
    """Lock the data directories, and return the server id and all directories, failed ones included.

    Without any identity a new server is made. Raise `ConfigError` on a contradiction, `DiskFailed` when none is usable.
    """
    directories: list[DataDirectory] = []
    try:
        directories.extend(map(_examine, paths))  # keeps what it has when one of them raises
        server_id = _agree(directories, cluster)
        for found in directories:
            _refuse_copy(found)
        known = {name for found in directories if found.identity for name in found.identity.data_dirs}
        is_new_server = not any(found.identity for found in directories)
        for found in directories:
            if not found.failure and found.identity is None:
                _check_newcomer(found, known, is_new_server=is_new_server)
        _remember(directories, server_id, cluster, known)
        if all(found.failure for found in directories):
            reasons = "; ".join(found.failure for found in directories)
            raise DiskFailed(f"no data directory is usable: {reasons}")
    except BaseException:
        for found in directories:
            found.release()
        raise
    return server_id, directories


def check_returned(path: Path, directories: Sequence[DataDirectory]) -> None:
    """Raise `ConfigError` when `claim` would refuse what is at `path` now, beside those claimed; or raise `OSError`.

    It is not locked: this very process may hold its lock.
    """
    found = DataDirectory(path, lock=file_handle(path / LOCK_FILE).hex())
    found.is_declared_moved = is_there(path / MOVED_FILE)
    try:
        found.identity, found.fields = _read_identity(path)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise error if isinstance(error, ConfigError) else ConfigError(_damaged(path, error)) from None
    clusters = [known.identity.cluster for known in directories if known.identity is not None]
    _agree([*directories, found], clusters[0])
    _refuse_copy(found)


def _damaged(path: Path, error: Exception) -> str:
    return f"{path / IDENTITY_FILE} is damaged ({error}); copy it from another data directory of this server"


def _examine(path: Path) -> DataDirectory:
    """Look at one directory and lock it when it is ours or empty."""
    found = DataDirectory(path)
    try:
        names = {entry.name for entry in os.scandir(path)}
    except FileNotFoundError:
        found.exists = False
        return found
    except OSError as error:
        found.fail(f"data directory {path} cannot be read: {folder_reason(error)}")
        return found
    if IDENTITY_FILE not in names and not names <= _EMPTY_NAMES:
        strange = min(names - _EMPTY_NAMES)
        raise ConfigError(
            f"data directory {path} is neither empty nor a data directory of dfs (it holds {strange!r}); "
            "give data_dirs an empty directory"
        )
    found.is_declared_new, found.is_declared_moved = NEW_DISK_FILE in names, MOVED_FILE in names
    try:
        _lock(found)
        if IDENTITY_FILE in names:
            found.identity, found.fields = _read_identity(path)
    except OSError as error:
        found.fail(f"data directory {path} cannot be used: {folder_reason(error)}")
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        if isinstance(error, ConfigError):
            found.release()
            raise
        found.fail(_damaged(path, error))
    return found


def _lock(found: DataDirectory) -> None:
    found.lock_fd = os.open(found.path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(found.lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        owner = os.pread(found.lock_fd, 32, 0).decode("ascii", "replace").strip()
        found.release()
        raise ConfigError(
            f"data directory {found.path} is in use by another chunk server (pid {owner or 'unknown'}); "
            "stop that one, or give this one a directory of its own"
        ) from None
    found.lock = file_handle(found.path / LOCK_FILE).hex()
    with contextlib.suppress(OSError):  # the pid is a courtesy; a full disk must still be served
        os.ftruncate(found.lock_fd, 0)
        os.pwrite(found.lock_fd, f"{os.getpid()}\n".encode(), 0)


def _read_identity(path: Path) -> tuple[Identity, dict[str, msgspec.Raw]]:
    with (path / IDENTITY_FILE).open("rb") as file:
        content = file.read(IDENTITY_SIZE_MAX)
    fields = _FIELDS.decode(content)
    version = fields.get("format")
    if version is not None and bytes(version) != str(DIRECTORY_FORMAT).encode():
        raise ConfigError(
            f"data directory {path} has format {bytes(version)[:20].decode('ascii', 'replace')}, this version of dfs "
            f"knows format {DIRECTORY_FORMAT}; upgrade this chunk server"
        )
    identity = _DECODER.decode(content)
    if len(bytes.fromhex(identity.server_id)) != ID_SIZE:
        raise ValueError("its server id has the wrong size")
    return identity, fields


def _agree(directories: Sequence[DataDirectory], cluster: str) -> ServerId:
    """Return the one server id of all identities, or a new one when there is none; raise `ConfigError`."""
    first: DataDirectory | None = None
    for found in directories:
        if found.identity is None:
            continue
        if found.identity.cluster != cluster:
            raise ConfigError(
                f"data directory {found.path} belongs to cluster {found.identity.cluster!r}, this is cluster "
                f"{cluster!r}: if the name in cluster.ini was changed, put it back, since a cluster keeps its name; if "
                "not, correct data_dirs"
            )
        if first is None or first.identity is None:
            first = found
        elif found.identity.server_id != first.identity.server_id:
            raise ConfigError(
                f"data directory {found.path} belongs to chunk server {found.identity.server_id}, but {first.path} to "
                f"{first.identity.server_id}; check which disk is mounted where"
            )
    if first is None or first.identity is None:
        server_id = new_server_id()
        log.info(
            "new_chunk_server",
            server=server_id,
            folders=",".join(str(found.path) for found in directories),
            reason="no data directory held an identity; if this server had chunks before, stop it and mount its disks",
        )
        return server_id
    return ServerId(bytes.fromhex(first.identity.server_id))


def _refuse_copy(found: DataDirectory) -> None:
    """Raise `ConfigError` for a copy that nobody called a move: its original may return, and with newer chunks."""
    if found.identity is None or not found.lock or found.lock in found.identity.locks or not found.identity.locks:
        return
    if not found.is_declared_moved:
        raise ConfigError(
            f"data directory {found.path} is a copy (its file {LOCK_FILE!r} is another one): start chunk server "
            f"{found.identity.server_id} with the original. If that is gone for good, let the copy take its place "
            f"with: touch {found.path / MOVED_FILE}; if this is to be another server, empty the directory"
        )
    log.warning("data_directory_moved", folder=found.path, server=found.identity.server_id)


def _check_newcomer(found: DataDirectory, known: set[str], *, is_new_server: bool) -> None:
    """Take an empty directory in, or say why not: an unmounted disk must not be mistaken for a new one."""
    path = found.path
    if not found.exists:
        if not is_new_server:
            found.is_away = True
            found.fail(f"data directory {path} does not exist; mount its disk, or make it if the disk is new")
            return
        try:
            _make_durably(path)
            _lock(found)
        except OSError as error:
            found.fail(f"data directory {path} cannot be made: {folder_reason(error)}")
    elif str(path) in known and not found.is_declared_new:
        found.is_away = True
        found.fail(
            f"data directory {path} is empty but held chunks of this server before; mount its disk, or, if it is "
            f"a replacement, say so with: touch {path / NEW_DISK_FILE}"
        )


def _remember(directories: Sequence[DataDirectory], server_id: ServerId, cluster: str, known: set[str]) -> None:
    """Write the identity into newcomers first, then the grown list of paths into the others.

    The path of a newcomer stands nowhere before its own identity does: a start that is cut off finds it still new.
    """
    usable = [found for found in directories if not found.failure]
    here = sorted({found.lock for found in usable if found.lock})
    noted = {lock for found in directories if found.identity for lock in found.identity.locks}
    locks = [*here, *sorted(noted.difference(here))][:DATA_DIRS_KNOWN_MAX]
    paths = known | {str(found.path) for found in usable if found.identity is not None}
    for found in (*(found for found in usable if found.identity is None), *usable):
        if found.failure:
            continue
        listed = sorted(paths | {str(found.path)})[:DATA_DIRS_KNOWN_MAX]
        identity = Identity(DIRECTORY_FORMAT, cluster, id_text(server_id), listed, locks)
        if found.identity == identity and not found.is_declared_moved:
            continue
        try:
            _write_identity(found, identity)
        except OSError as error:
            if found.identity is None:
                found.fail(f"data directory {found.path} cannot be written: {folder_reason(error)}")
            continue  # an old directory that is full or read-only keeps the shorter list: its chunks still count
        found.identity = identity
        paths.add(str(found.path))


def _write_identity(found: DataDirectory, identity: Identity) -> None:
    path, draft = found.path, found.path / _DRAFT_FILE
    if found.is_declared_moved:
        _mark_tails(path)
        os.sync()  # whoever copied it may have left its chunks in memory alone
    with opened_fd(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as fd:
        os.write(fd, msgspec.json.format(msgspec.json.encode(found.fields | msgspec.structs.asdict(identity))) + b"\n")
        os.fsync(fd)
    draft.rename(path / IDENTITY_FILE)
    for word in (NEW_DISK_FILE, MOVED_FILE):  # each is said once: a copy must not inherit it
        (path / word).unlink(missing_ok=True)
    sync_directory(path)


def _mark_tails(path: Path) -> None:
    """Note that the tails of a data directory are copies, which nobody can see later."""
    for tail in (path / TAIL_FOLDER).glob(f"*{TAIL_SUFFIX}"):
        tail.with_suffix(COPY_SUFFIX).touch(mode=0o600)


def _make_durably(path: Path) -> None:
    """Make a directory and its missing parents, so that their names survive a power cut, too."""
    missing = [path, *(parent for parent in path.parents if not parent.exists())]
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    for made in missing:
        sync_directory(made.parent)


def sync_directory(path: Path) -> None:
    """Make the names in a directory durable."""
    with opened_fd(path, os.O_RDONLY | os.O_DIRECTORY) as fd:
        os.fsync(fd)

"""Ownership of data directories: the `server.json` and `lock` files, and the checks made at startup.

All data directories of a server carry the same server ID. A conflict (another server, cluster or format, a second
daemon, a copied directory) aborts startup, because continuing would mix up replicas. A missing or broken directory is
marked failed, and the server starts with the others.

A copied directory is detected by its lock file, which is created once and never replaced. `server.json` records its
file handle (name_to_handle_at(2)), which survives a rename, remount or restart but not a file-level copy.

`server.json` is an object with `format` (1), `cluster` (the name), `server_id` (32 hex digits), and the lists
`data_dirs` and `locks` (see `Identity`). Unknown fields are preserved. `lock` holds the PID, for information only.

An operator overrides a check by creating a file in the directory:

- `moved-here`: this copy replaces its original.
- `new-disk`: this empty directory is a new disk, although its path has held chunks before.
- `adopt-disk`: this directory of another server takes the ID of the other directories, or a new one if there are none.
"""

import contextlib
import errno
import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from dfs.chunk.storage.descriptors import path_exists
from dfs.config import directory_reason
from dfs.errors import ConfigError, DiskFailed
from dfs.rules.formatting import shell_quote
from dfs.rules.ids import ID_SIZE, ServerId, id_text, new_server_id
from dfs.runtime.data_mounts import NEW_DISK_FILE, STAMP_FILE, install_command, owner_names
from dfs.runtime.log import get_logger
from dfs.system import presence
from dfs.system.descriptors import lock_file
from dfs.system.file_handle import file_handle
from dfs.system.files import PRIVATE_MODE, Sync, make_directory, replace_file, sync_directory

DIRECTORY_FORMAT = 1
IDENTITY_FILE = "server.json"
LOCK_FILE = "lock"
MOVED_FILE = "moved-here"  # created by the operator: this copy permanently replaces its original
ADOPT_FILE = "adopt-disk"  # created by the operator: this directory of a lost server now belongs to this one
DRAINING_FILE = "draining"  # the disk is being emptied (dfs.chunk.drain)
TAIL_DIRECTORY = "tails"
TAIL_SUFFIX = ".tail"  # the file of an open tail
COPY_SUFFIX = ".copy"  # an empty marker next to a copied tail, whose original may have received more records
IDENTITY_SIZE_MAX = 64 * 1024  # bytes
DATA_DIRS_KNOWN_MAX = 256  # recorded paths; more than any server has disks

log = get_logger(__name__)
_TEMPORARY_FILE = IDENTITY_FILE + ".new"
_EMPTY_NAMES = frozenset({LOCK_FILE, NEW_DISK_FILE, STAMP_FILE, _TEMPORARY_FILE, "lost+found"})


class Identity(msgspec.Struct, frozen=True):
    """The content of `server.json`.

    `data_dirs` lists every path that has ever been a data directory of this server. `locks` lists the file handles of
    their lock files, in hex. It is empty if the file system has no handles or an older version wrote the file.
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
    """The state of a data directory at startup.

    `lock_fd` is open while this process owns the directory. `failure` is the reason why the directory is unusable, if
    any. `fields` holds every field of `server.json`, including those added by a newer version.
    """

    path: Path
    lock_fd: int = -1
    lock: str = ""  # handle of the lock file, in hex
    identity: Identity | None = None
    fields: dict[str, msgspec.Raw] = field(default_factory=dict)
    failure: str = ""
    exists: bool = True
    is_unmounted: bool = False  # probably unmounted: empty although it held chunks, or missing on an existing server
    is_declared_new: bool = False
    is_declared_moved: bool = False
    is_declared_adopted: bool = False
    is_draining: bool = False

    def fail(self, reason: str) -> None:
        self.failure = reason
        self.release()

    def release(self) -> None:
        """Release the lock on the directory."""
        if self.lock_fd >= 0:
            os.close(self.lock_fd)
            self.lock_fd = -1


def claim(paths: Sequence[Path], cluster: str) -> tuple[ServerId, list[DataDirectory]]:
    """Lock the data directories, and return the server ID and all directories, including failed ones.

    If no directory has a `server.json`, or all that do are being adopted, generate a new server ID. Raise `ConfigError`
    on a conflict, or `DiskFailed` if no directory is usable.
    """
    directories: list[DataDirectory] = []
    try:
        directories.extend(map(_examine, paths))  # keeps earlier results on an error, so that they get released
        server_id = _common_server_id(directories, cluster)
        for found in directories:
            _refuse_copy(found)
            _refuse_open_tails(found, server_id)
        own = [found.identity for found in directories if found.identity and not found.is_declared_adopted]
        known = {name for identity in own for name in identity.data_dirs}
        is_new_server = not any(found.identity for found in directories)
        for found in directories:
            if not found.failure and found.identity is None:
                _check_new_directory(found, known, is_new_server=is_new_server)
        _write_identities(directories, server_id, cluster, known)
        if all(found.failure for found in directories):
            reasons = "; ".join(found.failure for found in directories)
            raise DiskFailed(f"no data directory is usable: {reasons}")
    except BaseException:
        for found in directories:
            found.release()
        raise
    return server_id, directories


def can_start_without(unmounted: Collection[Path], paths: Sequence[Path]) -> bool:
    """Return whether a server has its identity on another disk, so that `claim` marks the `unmounted` ones failed."""
    return not unmounted or any(os.path.lexists(path / IDENTITY_FILE) for path in paths if path not in unmounted)


def check_returned(path: Path, directories: Sequence[DataDirectory]) -> None:
    """Check a data directory that has become available again, before the server restarts to use it.

    Raise `ConfigError` if startup would reject `path` alongside `directories`. May raise `OSError`.

    The directory is not locked, because this process may already hold its lock.
    """
    found = DataDirectory(path, lock=file_handle(path / LOCK_FILE).hex())
    found.is_declared_moved, found.is_declared_adopted = path_exists(path / MOVED_FILE), path_exists(path / ADOPT_FILE)
    try:
        found.identity, found.fields = _read_identity(path)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise error if isinstance(error, ConfigError) else ConfigError(_corrupt_identity_message(path, error)) from None
    clusters = [known.identity.cluster for known in directories if known.identity is not None]
    _refuse_open_tails(found, _common_server_id([*directories, found], clusters[0]))
    _refuse_copy(found)


def _corrupt_identity_message(path: Path, error: Exception) -> str:
    return f"{path / IDENTITY_FILE} is corrupt ({error}); copy it from another data directory of this server"


def _examine(path: Path) -> DataDirectory:
    """Inspect a directory, and lock it if it is a data directory or empty."""
    found = DataDirectory(path)
    try:
        names = {entry.name for entry in os.scandir(path)}
    except FileNotFoundError:
        found.exists = False
        return found
    except OSError as error:
        found.fail(f"data directory {path} cannot be read: {_reason(path, error)}")
        return found
    if IDENTITY_FILE not in names and not names <= _EMPTY_NAMES:
        unexpected_name = min(names - _EMPTY_NAMES)
        raise ConfigError(
            f"data directory {path} is neither empty nor a dfs data directory (it contains {unexpected_name!r}); "
            "set data_dirs to an empty directory"
        )
    found.is_declared_new, found.is_declared_moved = NEW_DISK_FILE in names, MOVED_FILE in names
    found.is_declared_adopted, found.is_draining = ADOPT_FILE in names, DRAINING_FILE in names
    try:
        _lock(found)
        if IDENTITY_FILE in names:
            found.identity, found.fields = _read_identity(path)
    except OSError as error:
        found.fail(f"data directory {path} cannot be used: {_reason(path, error)}")
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        if isinstance(error, ConfigError):
            found.release()
            raise
        found.fail(_corrupt_identity_message(path, error))
    return found


def _touch_command(path: Path, marker: str) -> str:
    return f"touch {shell_quote(str(path / marker))}"


def _reason(path: Path, error: OSError) -> str:
    advice = f"; run as root: chown -R {':'.join(owner_names())} {shell_quote(str(path))}"
    return directory_reason(error) + (advice if error.errno == errno.EACCES else "")


def _lock(found: DataDirectory) -> None:
    found.lock_fd = os.open(found.path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        lock_file(found.lock_fd)
    except BlockingIOError:
        owner = os.pread(found.lock_fd, 32, 0).decode("ascii", "replace").strip()
        found.release()
        raise ConfigError(
            f"data directory {found.path} is in use by another chunk server (pid {owner or 'unknown'}); "
            "stop that server, or configure a different directory"
        ) from None
    found.lock = file_handle(found.path / LOCK_FILE).hex()
    with contextlib.suppress(OSError):  # the PID is informational; a full disk must still be served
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
            f"supports format {DIRECTORY_FORMAT}; upgrade this chunk server"
        )
    identity = _DECODER.decode(content)
    if len(bytes.fromhex(identity.server_id)) != ID_SIZE:
        raise ValueError("the server ID has an invalid length")
    return identity, fields


def _common_server_id(directories: Sequence[DataDirectory], cluster: str) -> ServerId:
    """Return the server ID that all directories share, or a new one if none has any; raise `ConfigError`."""
    first: DataDirectory | None = None
    for found in directories:
        if found.identity is None:
            continue
        if found.identity.cluster != cluster:
            raise ConfigError(
                f"data directory {found.path} belongs to cluster {found.identity.cluster!r}, not to cluster "
                f"{cluster!r}; a cluster cannot be renamed, so restore the name in cluster.ini if it was changed, or "
                "else correct data_dirs"
            )
        if found.is_declared_adopted:
            continue
        if first is None or first.identity is None:
            first = found
        elif found.identity.server_id != first.identity.server_id:
            raise ConfigError(
                f"data directory {found.path} belongs to chunk server {found.identity.server_id}, but {first.path} to "
                f"{first.identity.server_id}; check which disk is mounted where. To add the disk of a lost server to "
                f"this one, run: {_touch_command(found.path, ADOPT_FILE)} (or the same in {first.path}, if that is "
                "the added disk; see `dfs help recovery`)"
            )
    if first is None or first.identity is None:
        server_id = new_server_id()
        log.info(
            "new_chunk_server",
            server=server_id,
            folders=",".join(str(found.path) for found in directories),
            reason="no data directory has an identity; if this server had chunks before, stop it and mount its disks",
        )
        return server_id
    return ServerId(bytes.fromhex(first.identity.server_id))


def is_copy(path: Path) -> bool:
    """Return whether `claim` would need `moved-here` in a data directory. May raise `OSError`."""
    try:
        identity = _read_identity(path)[0]
    except FileNotFoundError, msgspec.MsgspecError, ValueError, RecursionError:  # `claim` deals with these
        return False
    try:
        return _is_foreign_lock(file_handle(path / LOCK_FILE).hex(), identity)
    except FileNotFoundError:  # some backup tools omit lock files
        return bool(identity.locks)


def _is_foreign_lock(lock: str, identity: Identity) -> bool:
    return bool(lock and identity.locks) and lock not in identity.locks


def _refuse_copy(found: DataDirectory) -> None:
    """Raise `ConfigError` if a data directory is a copy, because the original may have newer chunks.

    An operator overrides this check by creating the file `moved-here` in the directory.
    """
    if found.identity is None or not _is_foreign_lock(found.lock, found.identity):
        return
    if not found.is_declared_moved:
        raise ConfigError(
            f"data directory {found.path} is a copy (its {LOCK_FILE!r} file is not the original); start chunk server "
            f"{found.identity.server_id} with the original directory. To use the copy for a new server, empty it. If "
            f"the original is permanently lost, run: {_touch_command(found.path, MOVED_FILE)}"
        )
    log.warning("data_directory_moved", folder=found.path, server=found.identity.server_id)


def _refuse_open_tails(found: DataDirectory, server_id: ServerId) -> None:
    """Raise `ConfigError` if a directory that is about to change its server ID holds unsealed records.

    The masters look for those only under the old ID, and they may be the last copy.
    """
    if found.identity is None or found.identity.server_id == id_text(server_id):
        return
    if any(path.suffix in ("", TAIL_SUFFIX) for path in presence.matching(found.path / TAIL_DIRECTORY, "*")):
        raise ConfigError(
            f"data directory {found.path} cannot be adopted yet: it holds appended records that the masters look for "
            f"only on chunk server {found.identity.server_id}. Remove {ADOPT_FILE!r} from it, and run it as a chunk "
            f"server of its own until {found.path / TAIL_DIRECTORY} is empty (see `dfs help recovery`)"
        )


def _check_new_directory(found: DataDirectory, known: set[str], *, is_new_server: bool) -> None:
    """Accept a directory without `server.json` as a new disk, or mark it failed if its disk may be unmounted."""
    path = found.path
    prepare = install_command(path) + (f" && {_touch_command(path, NEW_DISK_FILE)}" if str(path) in known else "")
    if not found.exists:
        if not is_new_server:
            found.is_unmounted = True
            found.fail(
                f"data directory {path} does not exist; mount its disk or, if the disk is new, run as root: {prepare}; "
                "then restart the server"
            )
            return
        try:
            make_directory(path, syncs_existing=True)
            _lock(found)
        except OSError as error:
            advice = (
                f"; mount its disk, then run as root: {install_command(path)}" if error.errno == errno.EACCES else ""
            )
            found.fail(f"data directory {path} cannot be created: {directory_reason(error)}{advice}")
    elif str(path) in known and not found.is_declared_new:
        found.is_unmounted = True
        found.fail(
            f"data directory {path} is empty but previously held chunks of this server; mount its disk or, if the "
            f"disk was replaced, run as root: {prepare}; then restart the server"
        )


def _write_identities(directories: Sequence[DataDirectory], server_id: ServerId, cluster: str, known: set[str]) -> None:
    """Write `server.json` to new data directories first, then add their paths to `server.json` in all the others.

    A new path is not recorded elsewhere until it has its own `server.json`, so it still counts as new after a crash.
    """
    usable = [found for found in directories if not found.failure]
    here = sorted({found.lock for found in usable if found.lock})
    recorded = {lock for found in directories if found.identity for lock in found.identity.locks}
    locks = [*here, *sorted(recorded.difference(here))][:DATA_DIRS_KNOWN_MAX]
    paths = known | {str(found.path) for found in usable if found.identity is not None}
    for found in (*(found for found in usable if found.identity is None), *usable):
        if found.failure:
            continue
        listed = sorted(paths | {str(found.path)})[:DATA_DIRS_KNOWN_MAX]
        identity = Identity(DIRECTORY_FORMAT, cluster, id_text(server_id), listed, locks)
        if found.identity == identity and not (found.is_declared_moved or found.is_declared_adopted):
            continue
        try:
            _write_identity(found, identity)
        except OSError as error:
            if found.identity is None or found.identity.server_id != identity.server_id:
                found.fail(f"data directory {found.path} cannot be written: {_reason(found.path, error)}")
            continue  # a full or read-only directory keeps its old list, and its chunks are still served
        if found.identity is not None and found.identity.server_id != identity.server_id:
            log.warning("data_directory_adopted", folder=found.path, old_server=found.identity.server_id)
        found.identity, found.is_declared_adopted = identity, False
        paths.add(str(found.path))


def _write_identity(found: DataDirectory, identity: Identity) -> None:
    path = found.path
    if found.is_declared_moved:
        _mark_tails(path)
        os.sync()  # the copied chunks may still be only in the page cache
    content = msgspec.json.format(msgspec.json.encode(found.fields | msgspec.structs.asdict(identity))) + b"\n"
    replace_file(path / IDENTITY_FILE, content, Sync.CONTENT, mode=PRIVATE_MODE, draft=path / _TEMPORARY_FILE)
    for marker in (NEW_DISK_FILE, MOVED_FILE, ADOPT_FILE):  # markers apply once: a later copy must not inherit them
        (path / marker).unlink(missing_ok=True)
    sync_directory(path)


def _mark_tails(path: Path) -> None:
    """Create a `.copy` marker for each unsealed record append chunk (tail) in a copied data directory.

    The original of such a chunk may have received more records since the copy was made.
    """
    for tail in presence.matching(path / TAIL_DIRECTORY, f"*{TAIL_SUFFIX}"):
        tail.with_suffix(COPY_SUFFIX).touch(mode=0o600)

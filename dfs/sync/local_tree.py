"""The local side of a sync: listings, attributes and read-only directories."""

import contextlib
import os
import stat
from pathlib import Path

from dfs.client.calls.attributes import kept_time_ns
from dfs.net.parts import NewAttributes
from dfs.paths import decode_name, encode_name, from_local
from dfs.sync.attributes import Attributes
from dfs.sync.plan import (
    DIRECTORY,
    DIRECTORY_SIZE,
    SPECIAL_SIZE,
    CompactListing,
    Entry,
    SizesAndTimes,
    Type,
    compared_ms,
    special_entry,
)
from dfs.system.directories import (
    BatchedStat,
    entry_status,
    file_mode,
    is_directory,
    is_link,
    read_link,
    remove_tree,
    set_time,
)
from dfs.system.file_names import extended
from dfs.system.users import HAS_OWNERS, change_owner, effective_user_id


class LocalTree:
    """List local directories by relative path; raise `OSError` on failure. Not thread-safe."""

    def __init__(self, root: Path) -> None:
        self._root = os.fsencode(root)
        self._batched = BatchedStat()

    def __call__(self, path: str) -> CompactListing:
        directory = os.path.join(self._root, encode_name(path))  # noqa: PTH118 - building a Path costs more than the call
        stats = self._batched.read(directory, (DIRECTORY_SIZE, 0))  # listing dominates a sync that has nothing to do
        return scan_directory(os.fsdecode(directory)) if stats is None else CompactListing(stats)


def scan_directory(directory: str) -> CompactListing:
    """List a directory with `os.scandir`: the slow path."""
    found: SizesAndTimes = {}
    special: dict[bytes, Entry] = {}
    with os.scandir(extended(directory)) as entries:
        for entry in entries:
            name = os.fsencode(entry.name)
            try:
                if is_directory(entry):
                    found[name] = DIRECTORY_SIZE, 0
                elif stat.S_ISREG(mode := file_mode(status := entry_status(entry))):
                    found[name] = status.st_size, status.st_mtime_ns // 1_000_000
                else:
                    special[name] = special_entry(
                        mode, decode_name(read_link(entry.path)) if stat.S_ISLNK(mode) else ""
                    )
                    found[name] = SPECIAL_SIZE, 0
            except FileNotFoundError:
                continue  # removed concurrently
    return CompactListing(found, special)


def list_with_inodes(directory: Path) -> dict[str, Entry]:
    """List a local directory for `sync -H`, with an inode identifier for each entry that has several hard links."""
    found = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):  # removed concurrently
                found[from_local(entry.name)] = local_entry(Path(entry.path), entry_status(entry), with_inode=True)
    return found


def local_entry(path: Path, status: os.stat_result, *, with_inode: bool) -> Entry:
    """Convert a local file's status to an entry of a sync listing."""
    if stat.S_ISDIR(mode := file_mode(status)):
        return DIRECTORY
    inode = status.st_dev << 64 | status.st_ino if with_inode and status.st_nlink > 1 and status.st_ino else 0
    if stat.S_ISREG(mode):
        return Entry(Type.FILE, status.st_size, time_ms(status), inode=inode)
    return special_entry(mode, decode_name(read_link(path)) if stat.S_ISLNK(mode) else "", inode)


def time_ms(stats: os.stat_result) -> int:
    """Return the modification time of a local file, clamped to the range that the cluster stores."""
    return compared_ms(stats.st_mtime_ns // 1_000_000)


def local_attributes(status: os.stat_result) -> Attributes:
    mtime_us, rest_ns = divmod(kept_time_ns(status.st_mtime_ns), 1000)
    owner = status.st_uid, status.st_gid
    return Attributes(file_mode(status), *owner, mtime_us, rest_ns, status.st_nlink, size=status.st_size)


def list_local_attributes(directory: Path) -> dict[str, Attributes]:
    """Return the attributes of the entries of a directory, without following symbolic links."""
    found = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):  # removed concurrently
                found[from_local(entry.name)] = local_attributes(entry_status(entry))
    return found


def set_local_attributes(path: Path, changes: NewAttributes) -> None:
    """Apply the changes to a local entry, never through a symbolic link."""
    if changes.mtime_us is not None:
        set_time(path, changes.mtime_us * 1000 + changes.mtime_rest_ns)
    if changes.uid is not None or changes.gid is not None:  # before chmod, because chown clears the set-id bits
        uid, gid = (-1 if number is None else number for number in (changes.uid, changes.gid))
        change_owner(path, uid, gid, follow_symlinks=False)
    if changes.mode is not None and not is_link(path):
        path.chmod(changes.mode)


class WritableDirectories:
    """Make the user's own read-only directories writable for the duration of a `with` block. Not thread-safe."""

    def __init__(self) -> None:
        self._modes: dict[Path, int] = {}
        self._last: Path | None = None

    def __enter__(self) -> WritableDirectories:
        return self

    def __exit__(self, *_error: object) -> None:
        self.restore()

    def restore(self) -> None:
        """Restore the original modes."""
        self._last = None
        while self._modes:
            directory, mode = self._modes.popitem()
            with contextlib.suppress(OSError):  # the directory was removed
                directory.chmod(mode)

    def add(self, directory: Path) -> None:
        """Make a directory writable if it is not. On failure, the write that follows reports the error."""
        if directory == self._last:
            return
        self._last = directory
        with contextlib.suppress(OSError):
            status = directory.stat()
            if not status.st_mode & stat.S_IWUSR and status.st_uid == effective_user_id() != 0:
                directory.chmod(stat.S_IMODE(status.st_mode) | stat.S_IWUSR)
                self._modes[directory] = stat.S_IMODE(status.st_mode)

    def remove_tree(self, root: Path) -> None:
        """Remove a directory tree that may contain read-only directories."""
        for directory, _, _ in os.walk(root) if HAS_OWNERS else ():
            self.add(Path(directory))
        remove_tree(root)
        # A new entry may take one of these names and must not get the old mode.
        self._modes = {path: mode for path, mode in self._modes.items() if not path.is_relative_to(root)}
        self._last = None

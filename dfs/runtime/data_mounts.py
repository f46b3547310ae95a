"""Remember which mounts held a data directory, so that a missing disk is not taken for a first start.

Rule: a directory must not be used while a mount that held it at its last start is missing, unless it has been moved
here with its data, or the operator has created `new-disk` in it.

Each start writes a random stamp to the directory, and the stamp and the mount points to a record on another file
system. A moved directory has the stamp of its record. Whatever lies hidden below a mount point does not, even if it is
an older copy of the same data. Only mount points are compared, because device numbers change and disks are replaced.

The records are in `$XDG_STATE_HOME/dfs/mounts` (below /var/lib/dfs-state for the systemd units), or else in
`$TMPDIR/dfs-mounts-UID`. A container does not see the mounts of its host, so the rule cannot protect it.
"""

import contextlib
import hashlib
import os
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import platformdirs

from dfs.errors import ConfigError
from dfs.rules.formatting import shell_quote
from dfs.runtime.log import get_logger
from dfs.system import presence, users
from dfs.system.files import PRIVATE_MODE, Sync, make_directory, publish_file, replace_file
from dfs.system.mounts import MOUNT_TABLE, parse_mountinfo

NEW_DISK_FILE: Final = "new-disk"  # created by the operator: this directory replaces a lost disk
STAMP_FILE: Final = "last-start"
RECORDS_MAX: Final = 1000  # far more than a machine has data directories; the oldest records are deleted
_MACHINE_ID: Final = Path("/etc/machine-id")
_RECORD_MODE: Final = PRIVATE_MODE | stat.S_ISVTX  # systemd-tmpfiles does not expire files with the sticky bit
_ROOT: Final = Path("/")

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Mount:
    """The directory `root` of the file system `device`, mounted at `point`."""

    device: str
    root: Path
    point: Path


class Record(msgspec.Struct, frozen=True):
    """The last start of a data directory. Paths are bytes, because they need not be valid UTF-8."""

    mount_points: list[bytes]
    stamp_file: bytes  # relative to the directory
    stamp: bytes  # empty if it could not be written


def parse_mounts(mountinfo: bytes) -> list[Mount]:
    """Return the mounts that can hold data, in the order of the table.

    That omits automount points, and directories that are bound onto themselves: systemd does that to every path in
    `ReadWritePaths=`, whether or not its disk is mounted.
    """

    def is_self_bind(mount: Mount, parent: Mount | None) -> bool:
        if parent is None or parent.device != mount.device or not mount.point.is_relative_to(parent.point):
            return False
        return mount.point != _ROOT and mount.root == parent.root / mount.point.relative_to(parent.point)

    rows = [row for row in parse_mountinfo(mountinfo) if row.kind != "autofs"]
    mounts = {row.mount_id: Mount(row.device, Path(row.root), Path(row.point)) for row in rows}
    return [mounts[row.mount_id] for row in rows if not is_self_bind(mounts[row.mount_id], mounts.get(row.parent_id))]


def mount_points_of(real_paths: Iterable[Path], mounts: Sequence[Mount]) -> set[Path]:
    """Return the mount points other than `/` that these paths depend on, including the sources of bind mounts."""
    points = {point for path in real_paths for point in (path, *path.parents)} - {_ROOT}
    found = set()
    for index, mount in enumerate(mounts):
        if mount.point in points:
            same = (it for it in mounts[: index + 1] if it.device == mount.device)
            found |= {it.point for it in same if mount.root.is_relative_to(it.root)}
    return found - {_ROOT}


def missing_mount(record: Record, mounted: Collection[Path], stamp: bytes, *, is_declared_new: bool) -> Path | None:
    """Apply the rule to a directory that holds `stamp`: return the mount point that keeps it from being used."""
    if is_declared_new or (stamp and stamp == record.stamp):
        return None
    points = (Path(os.fsdecode(point)) for point in record.mount_points)
    return next((point for point in points if point not in mounted), None)


def find_unmounted(directories: Iterable[Path]) -> dict[Path, Path]:
    """Return the missing mount point of each directory that must not be used. Nothing is created."""
    found = {}
    for directory in directories:
        for record in _read_records(directory):
            stamp = _read(directory / os.fsdecode(record.stamp_file))  # first, because this triggers an automount
            mounted = {mount.point for mount in parse_mounts(_read(MOUNT_TABLE))}
            is_declared_new = os.path.lexists(directory / NEW_DISK_FILE)
            if mounted and (point := missing_mount(record, mounted, stamp, is_declared_new=is_declared_new)):
                found[directory] = point
    return found


def refuse_unmounted(unmounted: Mapping[Path, Path]) -> None:
    """Raise `ConfigError` unless a result of `find_unmounted` is empty."""
    if not unmounted:
        return
    directory, point = next(iter(unmounted.items()))
    paths = [_real(path) for path, missing in unmounted.items() if missing == point]  # a link may be dangling
    markers = " ".join(shell_quote(str(path / NEW_DISK_FILE)) for path in paths)
    raise ConfigError(
        f"{point} is not mounted, but it held {directory} at the last start; mount it. To start afresh without that "
        f"data, run: {install_command(*paths)} && touch {markers}"
    )


def remember_mounts(directory: Path, *, stamp_directory: Path | None = None) -> None:
    """Record the mounts of a directory that is now in use, and remove its `new-disk`. A failure is only logged."""
    mounts = parse_mounts(_read(MOUNT_TABLE))

    def points_of(path: Path) -> set[Path]:
        return mount_points_of(map(_real, (path, *path.parents)), mounts)  # a link may be on yet another disk

    with contextlib.suppress(OSError):
        (directory / NEW_DISK_FILE).unlink()
    points, stamp_file = points_of(directory), (stamp_directory or directory) / STAMP_FILE
    covered = {place: points - points_of(place) for place in _record_directories()}  # a record must outlast its mounts
    why, written = "every place for the record is on the same file system", []
    for place in sorted((it for it in covered if covered[it]), key=lambda it: -len(covered[it])):
        with contextlib.suppress(OSError):  # a full disk keeps its old stamp
            replace_file(stamp_file, os.urandom(16).hex().encode() + b"\n", Sync.FULL, mode=PRIVATE_MODE)
        names = [os.fsencode(point) for point in sorted(covered[place])]
        record = Record(names, os.fsencode(stamp_file.relative_to(directory)), _read(stamp_file))
        try:
            written = _write_record(place, directory, record)
            break
        except OSError as error:
            why = f"cannot write to {place}: {error.strerror or error}"
    forget_mounts(directory, keep=written)
    if points and not written:
        log.info("mount_not_recorded", folder=directory, why=why, effect="a missing disk looks like a first start")


def forget_mounts(directory: Path, *, keep: Collection[Path] = ()) -> None:
    """Delete the records of a directory, except for the files in `keep`."""
    for file in _record_files(directory, filter(_is_own, _record_directories())):
        if file not in keep:
            with contextlib.suppress(OSError):
                file.unlink()


def owner_names() -> tuple[str, str]:
    """Return the user and group of this process, quoted for a shell."""
    return shell_quote(users.user_name(os.geteuid())), shell_quote(users.group_name(os.getegid()))


def install_command(*directories: Path) -> str:
    """Return the shell command that creates data directories for the user of this process."""
    user, group = owner_names()
    return f"install -d -o {user} -g {group} -m 700 {' '.join(shell_quote(str(path)) for path in directories)}"


def _record_directories() -> list[Path]:
    """Return the places for records, the preferred one first. A home directory that is absent is not created."""
    places = [Path(os.environ.get("TMPDIR") or "/var/tmp", f"dfs-mounts-{os.geteuid()}")]  # noqa: S108 - see `_is_own`
    with contextlib.suppress(RuntimeError, OSError):  # the user has no home directory, or cannot enter it
        if os.environ.get("XDG_STATE_HOME") or presence.is_dir(Path.home()):
            places.insert(0, Path(platformdirs.user_state_dir("dfs"), "mounts"))
    return [place for place in places if place.is_absolute()]


def _record_files(directory: Path, places: Iterable[Path]) -> list[Path]:
    """Name a record after the machine, since a home directory may be shared, and after each spelling of the path."""
    paths = dict.fromkeys((os.path.normpath(directory), str(_real(directory))))
    names = [hashlib.sha256(_read(_MACHINE_ID) + os.fsencode(path)).hexdigest()[:32] for path in paths]
    return [place / name for place in places for name in names]


def _read_records(directory: Path) -> Iterator[Record]:
    for file in _record_files(directory, filter(_is_own, _record_directories())):
        with contextlib.suppress(msgspec.MsgspecError):  # a missing or damaged record is no record
            yield msgspec.msgpack.decode(_read(file), type=Record)


def _write_record(place: Path, directory: Path, record: Record) -> list[Path]:
    """Write a record, and return its files. Raise `OSError`."""
    make_directory(place)
    if not _is_own(place):
        raise PermissionError("it is a link, or belongs to another user")
    files = _record_files(directory, [place])
    for file in files:
        publish_file(file, msgspec.msgpack.encode(record), Sync.FULL, mode=_RECORD_MODE)
    with contextlib.suppress(OSError):  # another daemon may be writing or deleting records
        for old in sorted(place.iterdir(), key=lambda it: (it in files, it.stat().st_mtime_ns))[:-RECORDS_MAX]:
            old.unlink()
    return files


def _is_own(place: Path) -> bool:
    """Return whether this user owns a directory of records. Any user could have created the one in /var/tmp."""
    try:
        status = place.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))  # `Path.resolve` raises for a loop of links


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError:
        return b""

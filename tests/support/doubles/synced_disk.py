"""Power loss simulation for a real process, using a mirror of its data directory that holds only fsynced data.

The process updates the mirror itself, inside its fsync calls.

The model is that of virtual_disk: data survives once fsync or fdatasync of its file has returned, and a directory entry
once fsync of its directory has. Everything else is lost, so a file whose name was fsynced but whose data was not is
empty. Kill the process at any time and call `lose_power`; an interrupted fsync leaves partial data, as on a real disk.

Only files of the modules passed to `install` are mirrored. They must write with `os.pwrite` or fsync whole files.
"""

import contextlib
import itertools
import json
import os
import shutil
import stat
import threading
from pathlib import Path
from types import ModuleType
from typing import Any

_Ranges = list[tuple[int, int]]  # offset, size


class SyncedDisk:
    """A replacement for the `os` module that mirrors the fsynced content of `directory` in `mirror`."""

    def __init__(self, directory: Path, mirror: Path) -> None:
        self._directory, self._mirror = directory.resolve(), mirror.resolve()
        self._numbers = itertools.count()
        self._lock = threading.Lock()
        self._written: dict[int, _Ranges] = {}  # ranges not yet fsynced, by descriptor
        for name in ("files", "ids", "names"):
            (self._mirror / name).mkdir(parents=True, exist_ok=True)
        os.register_at_fork(after_in_child=self._forget_lock)

    def _forget_lock(self) -> None:
        """Replace the lock after a fork, since another thread of the parent may have held it."""
        self._lock = threading.Lock()

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    # --- replacements for functions of os

    def open(self, path: Path, flags: int, mode: int = 0o777) -> int:
        is_new = bool(flags & os.O_CREAT) and (bool(flags & os.O_TRUNC) or not Path(path).exists())
        descriptor = os.open(path, flags, mode)
        with self._lock:
            self._written.pop(descriptor, None)  # left over from a closed descriptor with the same number
            if is_new:
                self._assign_identity(os.fstat(descriptor).st_ino)
        return descriptor

    def pwrite(self, descriptor: int, data: Any, offset: int) -> int:
        count = os.pwrite(descriptor, data, offset)
        with self._lock:
            self._written.setdefault(descriptor, []).append((offset, count))
        return count

    def fdatasync(self, descriptor: int) -> None:
        os.fdatasync(descriptor)
        self._keep(descriptor)

    def fsync(self, descriptor: int) -> None:
        os.fsync(descriptor)
        self._keep(descriptor)

    # --- the mirror

    def _assign_identity(self, inode: int) -> str:
        """Assign a unique ID to a file, because the kernel reuses inode numbers."""
        identity = f"{inode}.{os.getpid()}.{next(self._numbers)}"
        _replace(self._mirror / "ids" / str(inode), identity.encode())
        return identity

    def _identity(self, inode: int) -> str | None:
        with contextlib.suppress(FileNotFoundError):
            return (self._mirror / "ids" / str(inode)).read_text()
        return None

    def _keep(self, descriptor: int) -> None:
        """Copy the fsynced data to the mirror before the fsync call returns."""
        facts = os.fstat(descriptor)
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        if stat.S_ISDIR(facts.st_mode):
            if path.is_relative_to(self._directory):
                self._keep_names(path)
            return
        with self._lock:
            ranges = self._written.pop(descriptor, [])
            identity = self._identity(facts.st_ino)
            if identity is None or (not ranges and path.suffix == ".tmp"):  # a temporary file counts as a new file
                identity, ranges = self._assign_identity(facts.st_ino), []
            ranges = ranges or [(0, facts.st_size)]  # not written with `pwrite`: copy the whole file
            with (self._mirror / "files" / identity).open("ab"):
                pass
        with path.open("rb") as source, (self._mirror / "files" / identity).open("r+b") as target:
            for offset, size in ranges:
                source.seek(offset)
                target.seek(offset)
                target.write(source.read(size))

    def _keep_names(self, directory: Path) -> None:
        names: dict[str, str] = {}
        with os.scandir(directory) as entries:
            for entry in entries:
                kind = "directory" if entry.is_dir() else (self._identity(entry.inode()) or "never synced")
                names[entry.name] = kind
        inside = directory.relative_to(self._directory)
        _replace(_listing(self._mirror, "" if inside == Path() else str(inside)), json.dumps(names).encode())


def _replace(path: Path, data: bytes) -> None:
    draft = path.with_name(f"{path.name}.{os.getpid()}.{threading.get_ident()}.draft")
    draft.write_bytes(data)
    draft.rename(path)


def _listing(mirror: Path, inside: str) -> Path:
    """Return the mirror file that lists the fsynced entries of a directory."""
    return mirror / "names" / f"%{inside.replace('/', '%')}"


def install(directory: Path, mirror: Path, modules: list[ModuleType]) -> SyncedDisk:
    """Make the modules write through a mirror, in this process and its forked children."""
    disk = SyncedDisk(directory, mirror)
    for module in modules:
        vars(module)["os"] = disk
    return disk


def lose_power(directory: Path, mirror: Path) -> None:
    """Reduce a dead process's directory to what it had fsynced. Files keep their inodes, as on a real disk."""
    before = directory.with_name(f"{directory.name} before")
    directory.rename(before)
    files = {}
    for path in before.rglob("*"):
        identity = mirror / "ids" / str(path.stat().st_ino)
        if path.is_file() and identity.exists():
            files[identity.read_text()] = path
    _restore(directory, "", mirror, files)
    shutil.rmtree(before)
    shutil.rmtree(mirror)
    _adopt(directory, mirror)


def _restore(directory: Path, inside: str, mirror: Path, files: dict[str, Path]) -> None:
    target = directory / inside
    target.mkdir(parents=True)
    listing = _listing(mirror, inside)
    if not listing.exists():
        return
    for name, kind in json.loads(listing.read_bytes()).items():
        if kind == "directory":
            _restore(directory, f"{inside}/{name}".lstrip("/"), mirror, files)
            continue
        if kind in files:
            files.pop(kind).rename(target / name)
        kept = mirror / "files" / kind
        (target / name).write_bytes(kept.read_bytes() if kept.exists() else b"")


def _adopt(directory: Path, mirror: Path) -> None:
    """Initialize a mirror with the directory's current content, which counts as durable."""
    disk = SyncedDisk(directory, mirror)
    for path in sorted(directory.rglob("*")):
        if path.is_file():
            identity = disk._assign_identity(path.stat().st_ino)
            shutil.copyfile(path, disk._mirror / "files" / identity)
    for path in (directory, *(path for path in directory.rglob("*") if path.is_dir())):
        disk._keep_names(path.resolve())

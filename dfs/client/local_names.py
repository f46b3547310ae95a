"""The rule that maps the names in a cluster directory to the entries of a local directory, for every download.

A name is stored unchanged or not at all. Twins are names that the local disk treats as one entry, such as `Report.txt`
and `report.txt`; only one of them is stored. The file system decides what twins are: a name of an existing entry is
looked up, and new names are tried in a temporary directory. Names that no file system confuses cost no system call.
"""

import contextlib
import os
import secrets
import shutil
import stat
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from dfs.errors import LocalFileError
from dfs.paths import decode_name, encode_name, from_local, to_local
from dfs.system import file_names
from dfs.system.directories import file_mode, make_link, make_special
from dfs.system.file_names import folded, is_short_name, may_collide, name_problem, path_problem, windows_problem

_PROBE_NAME: Final = "Aé"  # a disk that does not keep the case or the Unicode form lists another name
_PROBE_TIME_MS: Final = 1_600_000_001_999  # the last millisecond of an interval of two seconds


class Matches(NamedTuple):
    """The names in a cluster directory that do not simply have a local entry of the same name."""

    invalid: dict[str, str]  # why the name cannot be stored
    twins: dict[str, list[str]]  # by the name of an existing or new local entry: all its names, the preferred one first


class Disk(NamedTuple):
    """What a file system stores. The defaults describe one that could not be examined."""

    keeps_spelling: bool = False  # a listing has a name as it was created
    has_links: bool = False
    has_pipes: bool = False
    time_step_ms: int = 1


def twin_reason(other: str) -> str:
    return f"the local disk does not distinguish this name from {other!r}"


def name_error(path: str, reason: str) -> LocalFileError:
    """Return the error for a cluster entry that a download skips."""
    error = LocalFileError(f"skipped {path!r}: {reason}; rename it in the cluster, or download it by another name")
    error.about(path)
    return error


class LocalNames:
    """Applies the rule below `root` during one transfer. Directories are relative cluster paths and need not exist."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._is_foreign: dict[int, bool] = {}
        self._disks: dict[int, Disk] = {}

    def refused(self, directory: str, names: Collection[str], taken: Collection[str] = ()) -> dict[str, str]:
        """Return why some of the names cannot be stored. The same transfer has already stored the names `taken`."""
        every = {*names, *taken}
        if not may_collide(every):
            return self._invalid(directory, names)
        refused, twins = self.match(directory, every, self._list(directory))
        for group in twins.values():
            first = min(group, key=lambda name: name not in taken)
            refused.update((name, twin_reason(first)) for name in group if name != first)
        return {name: reason for name, reason in refused.items() if name in names}

    def match(
        self, directory: str, names: Collection[str], listed: Collection[str], *, tries_new: bool = True
    ) -> Matches:
        """Match cluster names with the `listed` names of a local directory, and with `tries_new` with each other."""
        unlisted = {name for name in names if name not in listed}
        found = Matches(self._invalid(directory, unlisted), {})
        # Some disks list all names in lower case. Preferring that name makes the next run choose the same one.
        valid = sorted(unlisted - found.invalid.keys(), key=lambda name: (name != name.lower(), name))
        base = self._path(directory)
        aliases = [name for name in valid if os.path.lexists(base / to_local(name))] if listed else []
        if aliases:
            current = self._list(directory)  # an entry may have been created since it was listed
            by_key: dict[str, list[str]] = {}
            for name in sorted(listed):
                by_key.setdefault(folded(name), []).append(name)
            for name in (alias for alias in aliases if alias not in current):
                if similar := by_key.get(folded(name)):
                    local = max(similar, key=lambda other: _is_same(base, name, other))
                    found.twins.setdefault(local, [local] if local in names else []).append(name)
                else:
                    found.invalid[name] = "on the local disk, this is the short name of another entry"
        if tries_new:
            existing = set(aliases)
            self._try_names(directory, [name for name in valid if name not in existing], listed, found)
        return found

    def _invalid(self, directory: str, names: Collection[str]) -> dict[str, str]:
        base = self._path(directory)
        is_deep = len(os.fspath(base)) > file_names.SHORT_PATH_MAX
        return {
            name: reason
            for name in names
            if (reason := name_problem(name) or (path_problem(base / to_local(name)) if is_deep else ""))
        }

    def _try_names(self, directory: str, new: list[str], listed: Collection[str], found: Matches) -> None:
        """Create those of the `new` names in a temporary directory that could collide or be refused."""
        if not (may_collide(new) or any(map(windows_problem, new)) or any(map(is_short_name, new))):
            return
        counts, is_foreign = Counter(map(folded, new)), self.is_foreign(directory)
        if is_foreign and any(map(is_short_name, new)):  # the long names come first, because they get the aliases
            tried = sorted([*sorted(listed), *new], key=is_short_name)
        else:
            tried = [name for name in new if counts[folded(name)] > 1 or (is_foreign and windows_problem(name))]
        if not tried or (len(tried) == 1 and not is_foreign):
            return
        try:
            with self._scratch(directory) as scratch:
                for name in tried:
                    _try_name(scratch / to_local(name), name, listed, found)
        except OSError as error:
            if is_foreign:
                reason = f"cannot check whether the local disk can store this name: {error.strerror}"
                doubtful = (name for name in new if counts[folded(name)] > 1 or windows_problem(name))
                found.invalid.update(dict.fromkeys([*doubtful, *filter(is_short_name, new)], reason))

    def is_foreign(self, directory: str) -> bool:
        """Return whether a directory is on a file system of Windows or macOS, without writing to it."""
        device = self._nearest(directory)[1]
        if device not in self._is_foreign:
            self._is_foreign[device] = file_names.is_foreign(device)
        return self._is_foreign[device]

    def disk(self, directory: str) -> Disk:
        """Find out what the file system of a directory stores, once per file system."""
        device = self._nearest(directory)[1]
        if device not in self._disks:
            with contextlib.suppress(OSError), self._scratch(directory) as scratch:
                self._disks[device] = _examine(scratch)
        return self._disks.get(device, Disk())

    def _path(self, directory: str) -> Path:
        return self._root / to_local(directory)

    def _list(self, directory: str) -> set[str]:
        with contextlib.suppress(OSError):  # a new directory, or one that can only be written
            return set(map(from_local, os.listdir(self._path(directory))))  # noqa: PTH208 - only the names are needed
        return set()

    def _nearest(self, directory: str) -> tuple[Path, int]:
        """Return the deepest existing directory on the way to `directory`, and its device. Links are not followed."""
        path = next(filter(os.path.isdir, (self._root, *self._root.absolute().parents)), self._root)
        device = 0
        with contextlib.suppress(OSError):
            device = path.stat().st_dev
            for name in directory.split("/") if directory and path == self._root else ():
                if not stat.S_ISDIR(file_mode(status := (path / to_local(name)).lstat())):
                    break
                path, device = path / to_local(name), status.st_dev
        return path, device

    @contextlib.contextmanager
    def _scratch(self, directory: str) -> Iterator[Path]:
        """Yield an empty directory that treats names as `directory` does. Its parent keeps its modification time."""
        parent = self._nearest(directory)[0]
        before, scratch = parent.stat(), parent / f".dfs-{secrets.token_hex(4)}"
        scratch.mkdir()
        try:
            yield scratch
        finally:
            shutil.rmtree(file_names.extended(scratch, length_max=0), ignore_errors=True)
            with contextlib.suppress(OSError):
                os.utime(parent, ns=(before.st_atime_ns, before.st_mtime_ns))


def _is_same(directory: Path, name: str, other: str) -> bool:
    with contextlib.suppress(OSError):  # removed concurrently
        return os.path.samestat((directory / to_local(name)).lstat(), (directory / to_local(other)).lstat())
    return False


def _try_name(path: Path, name: str, listed: Collection[str], found: Matches) -> None:
    """Create a file that contains its name, so that a twin can read which name came first."""
    try:
        with path.open("xb") as file:
            file.write(encode_name(name))
    except FileExistsError:
        first = decode_name(path.read_bytes())
        if first not in listed:
            found.twins.setdefault(first, [first]).append(name)
        elif name not in listed:
            found.invalid[name] = twin_reason(first)
    except OSError as error:
        if name not in listed:
            found.invalid[name] = f"the local disk cannot store this name: {error.strerror}"


def _examine(scratch: Path) -> Disk:
    file = scratch / to_local(_PROBE_NAME)
    file.touch()
    keeps_spelling, lost_ms = [from_local(path.name) for path in scratch.iterdir()] == [_PROBE_NAME], 0
    with contextlib.suppress(OSError):
        os.utime(file, ns=(_PROBE_TIME_MS * 1_000_000,) * 2)
        stored_ms = file.stat().st_mtime_ns // 1_000_000
        lost_ms = _PROBE_TIME_MS - stored_ms if stored_ms <= _PROBE_TIME_MS else 1999  # Windows rounds up on FAT
    with contextlib.suppress(OSError):
        make_link(scratch / "link", b"target")
    with contextlib.suppress(OSError):
        make_special(scratch / "pipe", stat.S_IFIFO | 0o600)
    has_links, has_pipes = (os.path.lexists(scratch / name) for name in ("link", "pipe"))
    return Disk(keeps_spelling, has_links, has_pipes, min(lost_ms, 1999) + 1)


def refused_paths(targets: Collection[str]) -> dict[str, str]:
    """Apply the rule to the local paths of one download, and return why some of them cannot be stored.

    The paths are strings, because a `Path` ignores case on Windows.
    """
    split = {target: os.path.split(target) for target in targets}
    parents = {parent: Path(parent).absolute().parts for parent in {parent for parent, _ in split.values()}}
    names: dict[tuple[str, ...], set[str]] = {}
    for parts in parents.values():
        for depth in reversed(range(1, len(parts))):
            if parts[depth] in (siblings := names.setdefault(parts[:depth], set())):
                break  # its ancestors are recorded too
            siblings.add(parts[depth])
    for parent, name in split.values():
        names.setdefault(parents[parent], set()).add(name)
    reasons: dict[tuple[str, ...], str] = {}
    for parts in sorted(names, key=len):
        own, inherited = set(map(from_local, names[parts] - {"", ".", ".."})), reasons.get(parts)
        refused = dict.fromkeys(own, inherited) if inherited else LocalNames(Path(*parts)).refused("", own)
        reasons.update(((*parts, to_local(name)), reason) for name, reason in refused.items())
    found = ((target, reasons.get((*parents[parent], name))) for target, (parent, name) in split.items())
    return {target: reason for target, reason in found if reason} if reasons else {}


def raise_skipped(errors: Sequence[LocalFileError]) -> None:
    """Raise the first error, if any, with the others as its notes."""
    for other in errors[1:]:
        errors[0].add_note(other.message)
    if errors:
        raise errors[0]

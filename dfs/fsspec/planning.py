"""The (source, target) pairs of `copy`, `get` and `put`.

fsspec has many rules for where a file ends up: trailing slashes, patterns, lists, existing directories. To follow them
exactly, these functions run fsspec's own methods against a stub file system that records each transfer. The caller then
transfers the files in batches.
"""

import os
import posixpath
import re
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, Final

from fsspec.core import has_magic
from fsspec.implementations.local import make_path_posix
from fsspec.spec import AbstractFileSystem

from dfs import paths
from dfs.client.local_names import name_error, refused_paths
from dfs.errors import LocalFileError
from dfs.fsspec.urls import has_directory_suffix, to_path
from dfs.system import presence
from dfs.system.directories import with_slashes
from dfs.system.file_names import name_problem

type Pairs = list[tuple[str, str]]
_MASK: Final = "\ud800"  # a lone surrogate, which no cluster name contains
_MASKED: Final = re.compile(f"{_MASK}([0-9a-f]+)")


def plan_copy(fs: AbstractFileSystem, source: Any, target: Any, *, recursive: bool, maxdepth: int | None) -> Pairs:
    source, target = _operands(source, target)
    recorder = _Recorder(fs, source)
    AbstractFileSystem.copy(recorder, recorder.source, _each(_remote, target), recursive, maxdepth)
    return [(_stored(one), _stored(other)) for one, other in recorder.pairs]


def plan_get(
    fs: AbstractFileSystem, source: Any, target: Any, *, recursive: bool, maxdepth: int | None
) -> tuple[Pairs, list[LocalFileError]]:
    """Return the pairs that the local disk can store, and an error for each other."""
    source, target = _operands(source, target)
    recorder = _MaskingRecorder(fs, source)
    AbstractFileSystem.get(recorder, recorder.source, target, recursive=recursive, maxdepth=maxdepth)
    pairs, errors = [], []
    for remote, local in recorder.pairs:
        if masked := _MASKED.search(os.fspath(local)):
            errors.append(name_error(_stored(remote), name_problem(bytes.fromhex(masked[1]).decode())))
        else:
            pairs.append((_stored(remote), make_path_posix(local)))
    reasons = refused_paths([local for _, local in pairs])
    if reasons:
        errors += [name_error(remote, reasons[local]) for remote, local in pairs if local in reasons]
        pairs = [(remote, local) for remote, local in pairs if local not in reasons]
    return pairs, errors


def plan_put(fs: AbstractFileSystem, source: Any, target: Any, *, recursive: bool, maxdepth: int | None) -> Pairs:
    source, target = _operands(source, target)
    if recursive and maxdepth is None and (pairs := _plan_tree(fs, source, target)):
        return pairs
    recorder = _Recorder(fs)
    AbstractFileSystem.put(recorder, source, _each(_remote, target), recursive=recursive, maxdepth=maxdepth)
    return [(make_path_posix(local), _stored(remote)) for local, remote in recorder.pairs]


def parent_pairs(pairs: Pairs, selection: Any, maxdepth: int | None) -> Pairs:
    """Return the source and target directories of a recursive transfer's entries, each before its subdirectories.

    fsspec leaves the directories out of a transfer that has a `maxdepth` or selects by pattern. The transfer of a
    whole tree lists its own, and must not affect those above it.
    """
    sources: dict[str, str] = {}
    for pair in pairs:
        source, target = pair
        while posixpath.basename(source) == posixpath.basename(target) != "":
            source, target = posixpath.dirname(source), posixpath.dirname(target)
            if target in sources:
                break
            sources[target] = source
    is_whole_tree = maxdepth is None and isinstance(selection, str | os.PathLike) and not has_magic(str(selection))
    own = sources.keys() & {target for _, target in pairs} if is_whole_tree else sources.keys()
    return [(sources[target], target) for target in sorted(own)]


def _plan_tree(fs: AbstractFileSystem, lpath: Any, rpath: Any) -> Pairs | None:
    """Fast path of `plan_put` for a single local directory. Return None for any other source."""
    if not isinstance(lpath, str) or not isinstance(rpath, str) or has_magic(lpath):
        return None
    source = make_path_posix(lpath)
    root = source.rstrip("/")
    if not root or not presence.is_dir(Path(root)):
        return None
    target = to_path(rpath)
    if not has_directory_suffix(source) and (has_directory_suffix(rpath) or fs.isdir(target)):
        target = paths.join(target, paths.from_local(paths.basename(root)))
    prefix, skip = target.rstrip("/"), len(root)
    walk = os.walk(root, onerror=_raise)  # by default, os.walk silently skips unreadable directories
    found = [f"{with_slashes(parent)}/{name}" for parent, directories, files in walk for name in (*directories, *files)]
    return [(root, target), *((local, prefix + paths.from_local(local[skip:])) for local in sorted(found))]


def _raise(error: OSError) -> None:
    raise error


def _operands(source: Any, target: Any) -> tuple[Any, Any]:
    """Convert the source and target of a transfer to the types that fsspec's path expansion accepts.

    A path object stays unchanged if it is the source and the target is a string: fsspec treats it as a one-item list.
    """
    if isinstance(target, os.PathLike):
        target = os.fspath(target)
        source = os.fspath(source) if isinstance(source, os.PathLike) else source
    source, target = (list(one) if isinstance(one, tuple) else one for one in (source, target))
    if isinstance(source, list) and isinstance(target, list) and len(source) != len(target):
        raise ValueError(f"the lists of sources and targets differ in length: {len(source)} and {len(target)}")
    return source, target


def _each(convert: Callable[[str], str], operand: Any) -> Any:
    if isinstance(operand, str):
        return convert(operand)
    return [convert(os.fspath(one)) for one in ([operand] if isinstance(operand, os.PathLike) else operand)]


def _remote(url: str) -> str:
    """Return a cluster path for fsspec's path expansion: normalized, with any trailing slash, in the local encoding.

    fsspec concatenates parts of local and cluster paths, so both must be in the same encoding.
    """
    path = paths.to_local(to_path(url))
    return path.rstrip("/") + "/" if has_directory_suffix(url) else path


def _stored(path: str) -> str:
    """Convert a path from the local encoding, which fsspec's path expansion uses, back to a cluster path."""
    parts = _MASKED.split(path)
    return to_path(
        "".join(bytes.fromhex(part).decode() if odd % 2 else paths.from_local(part) for odd, part in enumerate(parts))
    )


class _Recorder:
    """A stub file system that records the transfers that fsspec requests."""

    def __init__(self, fs: AbstractFileSystem, source: Any = ()) -> None:
        self.pairs: Pairs = []
        self._fs = fs
        self._source = source
        self.source = _each(_remote, source)
        if isinstance(source, str) and has_magic(source) and not fs._pattern(to_path(source)):
            # A literal name. fsspec would apply its rules for patterns if it saw the special characters.
            self.source = re.sub(r"[*?[]", "_", self.source)

    def expand_path(self, _source: Any, **options: Any) -> list[str]:
        return [paths.to_local(path) for path in self._fs.expand_path(self._source, **options)]

    def isdir(self, path: str) -> bool:
        return bool(self._fs.isdir(_stored(path)))

    def _strip_protocol(self, path: str) -> str:
        return path

    def cp_file(self, source: str, target: str, **_: Any) -> None:
        self.pairs.append((source, target))

    put_file = get_file = cp_file


class _MaskingRecorder(_Recorder):
    """Hides invalid local names from fsspec, which would take `..\\x` for a path on Windows."""

    def expand_path(self, _source: Any, **options: Any) -> list[str]:
        masked = cache(_masked)  # each name occurs in the paths of all its descendants
        return [
            paths.to_local(path) if path == paths.ROOT else "/".join(["", *map(masked, path.split("/")[1:])])
            for path in self._fs.expand_path(self._source, **options)
        ]


def _masked(name: str) -> str:
    return _MASK + name.encode().hex() if name_problem(name) else paths.to_local(name)

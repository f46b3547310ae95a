"""`DfsFileSystem`: the fsspec interface on top of `DfsClient`.

Listings are never cached. Operations on many files follow fsspec's naming rules (see `planning`) and run in batches.
"""

import contextlib
import glob
import os
import re
import stat
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, ClassVar, Final, cast

from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.compression import compr
from fsspec.core import get_compression, has_magic
from fsspec.implementations.local import make_path_posix
from fsspec.mapping import FSMap
from fsspec.spec import AbstractFileSystem
from fsspec.utils import isfilelike, stringify_path, tokenize

from dfs import paths
from dfs.client import DfsClient, FileStatus, Kind
from dfs.client.batch_reads import located_pages
from dfs.client.calls.attributes import as_copy, mode_of_source
from dfs.client.calls.grants import is_outside_grants
from dfs.client.core import core_of
from dfs.client.links import is_link_to
from dfs.client.listings import Listings
from dfs.client.local_files import copy_all, make_local_directory
from dfs.client.local_names import raise_skipped
from dfs.client.packs import PackEvents, PackItem
from dfs.errors import (
    AccessDenied,
    DfsError,
    InvalidArgument,
    InvalidName,
    IsADirectory,
    LimitExceeded,
    LinkLoop,
    NotADirectory,
    NotFound,
)
from dfs.fsspec.clients import ClusterOptions, shared_client
from dfs.fsspec.files import AtomicTransaction, CachedFile, ReadFile, WrittenFile, WrittenText
from dfs.fsspec.globbing import Search
from dfs.fsspec.planning import Pairs, parent_pairs, plan_copy, plan_get, plan_put
from dfs.fsspec.urls import SCHEME, has_directory_suffix, to_path, warn_about_unknown_options
from dfs.net.messages import PACKED_FILES_MAX
from dfs.rules.inheritance import is_private
from dfs.rules.partial_names import is_in_saved_upload, is_saved_upload
from dfs.system import presence

PARALLEL_FILES: Final = 8  # files that `cat_ranges` reads concurrently
# Errors that mean that a path does not resolve to anything.
UNRESOLVED: Final = (NotFound, NotADirectory, LinkLoop, InvalidName)
# The errors that `on_error="omit"` omits. Any other, such as an outage, would make existing data look absent.
OMITTED: Final = (*UNRESOLVED, IsADirectory, InvalidArgument, AccessDenied)
# Modules that pass keys or file names to `rm`, never patterns. In this module, `_Mapper` does.
LITERAL_CALLERS: Final = frozenset({"fsspec.mapping", "pyarrow.fs", __name__})
CHECKSUM_KEYS: Final = ("name", "size", "type", "mtime", "inode", "version", "replication")


class DfsFileSystem(AbstractFileSystem):
    """The files of a dfs cluster. URLs have the form `dfs:///directory/file`.

    Select the cluster with `key_file` (the path of an access key), with `config` (the path of a cluster.ini), or with
    `masters` (host:port), `cluster` and `secret_file`. The default is the cluster that the command line uses. With
    `trash`, `rm` moves files to the trash, where they use space until they expire. With `auto_mkdir`, writing a file
    creates missing parent directories.
    """

    protocol: ClassVar[str] = SCHEME
    root_marker = "/"
    transaction_type = AtomicTransaction

    def __init__(
        self,
        config: str | None = None,
        *,
        masters: str | Iterable[str] = (),
        cluster: str | None = None,
        secret_file: str | None = None,
        key_file: str | None = None,
        timeout_s: float | None = None,
        replication: int | None = None,
        trash: bool = True,
        auto_mkdir: bool = True,
        **storage_options: Any,
    ) -> None:
        super().__init__(**storage_options)
        warn_about_unknown_options(storage_options)
        given = masters.replace(",", " ").split() if isinstance(masters, str) else masters
        self._options = ClusterOptions(config, tuple(given), cluster, secret_file, timeout_s, replication, key_file)
        self.trash = trash
        self.auto_mkdir = auto_mkdir

    @property
    def client(self) -> DfsClient:
        """The underlying `DfsClient`, for features that the fsspec interface does not cover."""
        return shared_client(self._options)

    @property
    def fsid(self) -> str:
        return f"{SCHEME}-{self.client.access.cluster}"

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        """Return the normalized path of a URL, or of each URL in a list."""
        if isinstance(path, list):
            return [cls._strip_protocol(item) for item in path]
        return to_path(stringify_path(path))

    # --- metadata ---------------------------------------------------------------------------------------------------

    def describe(self, status: FileStatus, path: str | None = None) -> dict[str, Any]:
        """Convert a status to an fsspec info dictionary."""
        is_file = status.kind is Kind.FILE
        is_special = stat.S_IFMT(status.mode) not in (0, stat.S_IFREG)
        return {
            "name": status.path if path is None else path,
            "size": status.size if is_file else 0,
            "type": ("other" if is_special else "file") if is_file else "directory",
            "mtime": status.mtime_ms / 1000,
            "inode": status.inode,
            "version": status.version,
            "replication": status.replication,
            "islink": False,
        }

    def _describe_entry(self, status: FileStatus, path: str) -> dict[str, Any]:
        """Describe a directory entry.

        A symbolic link to a file is described as that file. Any other link has the type "other", so that `walk` and
        `find` do not follow it.
        """
        if not status.link:
            return self.describe(status, path)
        target = self._status(path)
        if target is not None and target.kind is Kind.FILE:
            return self.describe(target, path) | _link_fields(status)
        return self.describe(status, path) | _link_fields(status) | {"size": 0}

    def info(self, path: str, **_: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        status = self.client.lstat(path)
        if status.kind is Kind.DIRECTORY:
            return self.describe(status)
        # `stat` follows links and also counts records that were just appended.
        return self.describe(self.client.stat(path)) | _link_fields(status)

    def _target_info(self, path: str) -> dict[str, Any]:
        """Return the fsspec info dictionary of a path after following symbolic links.

        Unlike `info`, this omits the fields that describe the link itself, which saves a request.
        """
        return self.describe(self.client.stat(self._strip_protocol(path)))

    def size(self, path: str) -> int:
        return cast(int, self._target_info(path)["size"])

    def checksum(self, path: str) -> int:
        """Return a number that changes when the file does. It is stable across releases, so callers can store it."""
        info = self._target_info(path)
        return int(tokenize({key: info[key] for key in CHECKSUM_KEYS}), 16)

    def exists(self, path: str, **_: Any) -> bool:
        return self._status(path) is not None

    def lexists(self, path: str, **_: Any) -> bool:
        return self._status(path, follow_symlinks=False) is not None

    def isdir(self, path: str) -> bool:
        status = self._status(path)
        return status is not None and status.kind is Kind.DIRECTORY

    def isfile(self, path: str) -> bool:
        status = self._status(path)
        return status is not None and self.describe(status)["type"] == "file"

    def islink(self, path: str) -> bool:
        status = self._status(path, follow_symlinks=False)
        return status is not None and bool(status.link)

    def _status(self, path: str, *, follow_symlinks: bool = True) -> FileStatus | None:
        try:
            return (self.client.stat if follow_symlinks else self.client.lstat)(self._strip_protocol(path))
        except UNRESOLVED:
            return None

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        path = self._strip_protocol(path)
        try:
            listed = (entry for entry in self.client.list(path) if not is_saved_upload(entry.path))
            entries = {paths.join(path, entry.path): entry for entry in listed}
        except NotADirectory:
            info = self.info(path)
            return [info if detail else path]
        return [self._describe_entry(entry, name) for name, entry in entries.items()] if detail else list(entries)

    def walk(
        self, path: str, maxdepth: int | None = None, topdown: bool = True, on_error: Any = "omit", **options: Any
    ) -> Iterator[Any]:
        """Yield (path, directories, files) as `os.walk` does. Unlike in fsspec, an outage is never omitted.

        Small directories are listed ahead in batches, and again if this client has changed anything since.
        """
        _check_depth(maxdepth)
        listings, is_detailed = Listings(self.client), options.get("detail", False)
        pending: list[tuple[str, int, Any]] = [(self._strip_protocol(path), 1, None)]  # with the depth, and the result
        while pending:
            path, depth, result = pending.pop()
            if result is not None:
                yield from self._yield_to_caller(result, listings)
                continue
            try:
                directories, files = self._split_listing(listings, path)
            except OSError as error:
                _handle(on_error, error)
                continue
            result = (path, directories, files) if is_detailed else (path, list(directories), list(files))
            if topdown:
                yield from self._yield_to_caller(result, listings)
            else:
                pending.append((path, depth, result))
            if depth != maxdepth:
                listings.expect(path, len(result[1]))  # the caller may have removed some
                pending += [(paths.join(path, name), depth + 1, None) for name in reversed(result[1])]

    def _split_listing(self, listings: Listings, path: str) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the descriptions of the subdirectories and of the files in a directory, by name."""
        try:
            listing = dict(listings.take(path))
        except NotADirectory:
            return {}, {"": self.info(path)}
        directories: dict[str, Any] = {}
        files: dict[str, Any] = {}
        for name, entry in listing.items():
            if is_saved_upload(name):
                continue
            (files if entry.kind is Kind.FILE else directories)[name] = self._describe_entry(
                entry, paths.join(path, name)
            )
        return directories, files

    def _yield_to_caller(self, result: Any, listings: Listings) -> Iterator[Any]:
        calls = core_of(self.client).calls
        before = calls.position
        yield result
        if calls.position != before:
            listings.discard()

    def find(
        self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **options: Any
    ) -> Any:
        if maxdepth is not None or "on_error" in options:
            return super().find(path, maxdepth=maxdepth, withdirs=withdirs, detail=detail, **options)
        path = self._strip_protocol(path)
        found: dict[str, FileStatus] = {}
        with contextlib.suppress(*UNRESOLVED):
            entries = (item for item in self.client.walk(path) if not is_in_saved_upload(item[0]))
            found.update(item for item in entries if withdirs or item[1].kind is Kind.FILE)
        root = {}
        if withdirs or path in found:
            with contextlib.suppress(*UNRESOLVED):
                root[path] = self.info(path)
        names = sorted({*found, *root})
        return {name: root.get(name) or self._describe_entry(found[name], name) for name in names} if detail else names

    def glob(self, path: Any, maxdepth: int | None = None, **options: Any) -> Any:
        text = stringify_path(path)
        parts = self._strip_protocol(text).split("/")
        first = next((index for index, part in enumerate(parts) if has_magic(part)), None)
        if first is None:
            return super().glob(text, maxdepth=maxdepth, **options)
        _check_depth(maxdepth)
        root = "/".join(parts[:first]) or "/"
        search = Search(self.client, partial(_handle, options.get("on_error", _raise_denial)))
        found = search.run(root, parts[first:], maxdepth)
        kinds = {Kind.DIRECTORY} if text.endswith(("/", os.sep)) else {Kind.DIRECTORY, Kind.FILE}
        if not options.get("withdirs", True):
            kinds.remove(Kind.DIRECTORY)
        names = sorted(name for name, entry in found.items() if entry.kind in kinds)
        if not options.get("detail"):
            return names
        return {name: self.info(name) if name == root else self._describe_entry(found[name], name) for name in names}

    def du(
        self, path: str, total: bool = True, maxdepth: int | None = None, withdirs: bool = False, **options: Any
    ) -> Any:
        """Return the total size of the files below a path, or their sizes by path, as `find` reports them."""
        found = self.find(path, maxdepth, withdirs, **options | {"detail": True})
        sizes = {
            name: info["size"] if info.get("type") in ("file", "directory") else self.size(name)
            for name, info in found.items()
        }
        return sum(sizes.values()) if total else sizes

    def _pattern(self, path: str) -> str | None:
        """Return a normalized path as a glob pattern, or None if the path is a literal name.

        A leading part of the path that exists under exactly that name is literal, whatever characters it contains.
        """
        if not has_magic(path):
            return None
        parts = path.split("/")
        for index, part in enumerate(parts):
            if has_magic(part) and not self._is_literal("/".join(parts[: index + 1])):
                return "/".join([*map(glob.escape, parts[:index]), *parts[index:]])
        return None

    def _is_literal(self, path: str) -> bool:
        try:
            return self.lexists(path)
        except AccessDenied as error:
            if not is_outside_grants(error):
                raise
            return False

    def expand_path(
        self,
        path: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        assume_literal: bool = False,
        **_: Any,
    ) -> list[str]:
        """Expand patterns and, with `recursive`, directories. An existing name takes precedence over a pattern."""
        _check_depth(maxdepth)
        found: set[str] = set()
        names = self._normalize_all(path)
        for name in names:
            pattern = None if assume_literal else self._pattern(name)
            if pattern is None:
                found.update(self.find(name, maxdepth, withdirs=True) if recursive else [name])
                continue
            matches = self.glob(pattern, maxdepth)
            found.update(matches)
            if recursive and maxdepth != 1:
                depth = maxdepth and maxdepth - 1  # the pattern itself accounts for one level
                below = [path for match in matches for path in self.find(match, depth, withdirs=True)]
                if not below:
                    raise NotFound(f"no file or directory matches {name!r}").about(name)
                found.update(below)
        if not found:
            raise NotFound(f"no file or directory matches {path!r}").about(*names[:1])
        return sorted(found)

    def _normalize_all(self, path: Any) -> list[str]:
        return [self._strip_protocol(one) for one in ([path] if isinstance(path, str | os.PathLike) else path)]

    def created(self, path: str) -> datetime:
        """Return the time of the last status change (ctime), as `LocalFileSystem` does on Linux."""
        return datetime.fromtimestamp(self.client.stat(self._strip_protocol(path)).ctime_us / 1_000_000, UTC)

    def modified(self, path: str) -> datetime:
        return datetime.fromtimestamp(self._target_info(path)["mtime"], UTC)

    def ukey(self, path: str) -> str:
        """Return a key that changes whenever the content changes."""
        info = self._target_info(path)
        return f"{info['inode']}-{info['version']}-{info['size']}"  # record appends do not change the version

    # --- namespace changes ------------------------------------------------------------------------------------------

    def mkdir(self, path: str, create_parents: bool = True, **_: Any) -> None:
        path = self._strip_protocol(path)
        try:
            self.client.make_directory(path)
        except NotFound:
            if not create_parents:
                raise
            self.client.make_directory(paths.parent(path), parents=True)
            self.client.make_directory(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        if exist_ok:
            self.client.make_directory(self._strip_protocol(path), parents=True)
        else:
            self.mkdir(path)

    def rmdir(self, path: str) -> None:
        self.client.remove_directory(self._strip_protocol(path))

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None, trash: bool | None = None) -> None:
        """Delete files and, with `recursive`, directories. `trash` overrides the storage option of the same name."""
        if maxdepth is not None:
            raise InvalidArgument(
                "`rm` does not support `maxdepth`: a directory is always deleted with all its contents"
            )
        skips_trash = not (self.trash if trash is None else trash)
        names = self._normalize_all(path)
        if not _passes_literal_names(sys._getframe().f_back, recursive=recursive):
            names = [match for name in names for match in self._matches(name)]
        for name in dict.fromkeys(names):
            self.client.delete(name, recursive=recursive, skip_trash=skips_trash)

    def _matches(self, path: str) -> list[str]:
        """Expand a path, and omit matches inside a matched directory: they are moved or removed with it."""
        if re.search(r"\[\^|\[:\w+:\]", self._pattern(path) or ""):  # `[^k]` would select the names to keep
            raise InvalidArgument(f"fsspec has no [^…] or [:class:] for the pattern {path!r}; use [!…] and ranges")
        matches = self.expand_path(path)
        matched = set(matches)
        return [match for match in matches if matched.isdisjoint(_ancestors([match]) - {match})]

    def rm_file(self, path: str) -> None:
        """Delete one file. The path is never expanded as a pattern."""
        self.client.delete(self._strip_protocol(path), skip_trash=not self.trash)

    _rm = rm_file

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any) -> None:
        """Rename files and directories without copying data. If `path2` is a directory, move them into it."""
        del recursive, maxdepth  # a directory always moves with all its contents
        names = self._normalize_all(path1)
        if isinstance(path2, list | tuple):
            pairs = list(zip(names, self._normalize_all(path2), strict=True))
        else:
            target, is_single = self._strip_protocol(path2), isinstance(path1, str | os.PathLike)
            if is_single and names == [target]:
                self.client.lstat(target)  # a missing source is still an error
                return
            sources = list(dict.fromkeys(match for name in names for match in self._matches(name)))
            is_into = not is_single or sources != names or has_directory_suffix(os.fspath(path2)) or self.isdir(target)
            pairs = [(source, paths.join(target, paths.basename(source)) if is_into else target) for source in sources]
        if len({target for _, target in pairs}) < len(pairs):
            raise InvalidArgument("several sources would be moved to the same name; nothing was moved")
        for source, target in pairs:
            if is_link_to(self.client, source, target):
                raise InvalidArgument(f"{source!r} and {target!r} are the same file: the link would replace its target")
            self._make_parent(target)
            self.client.rename(source, target, overwrite=True)

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **options: Any,
    ) -> None:
        """Copy files and directories. The copies share the chunks of the originals, so no data is transferred."""
        if recursive and maxdepth is None and self._copy_directory(path1, path2):
            return
        pairs = plan_copy(self, path1, path2, recursive=recursive, maxdepth=maxdepth)
        for source, target in parent_pairs(pairs, path1, maxdepth) if recursive else ():
            if (status := self._status(source)) and is_private(status.mode):
                self._copy_empty_directory(target, status.mode)
        for source, target in pairs:
            try:
                self.cp_file(source, target, **options)
            except FileNotFoundError:
                if on_error == "raise" or (on_error is None and not recursive):
                    raise

    def _copy_directory(self, path1: Any, path2: Any) -> bool:
        """Fast path: copy a directory to a new name that appears atomically. Return False if that does not apply."""
        if not all(isinstance(path, str) and not has_directory_suffix(path) for path in (path1, path2)):
            return False
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        if self.isdir(target):
            target = paths.join(target, paths.basename(source))
        if not self.isdir(source) or self.lexists(target):
            return False
        try:
            self.client.copy(source, target, recursive=True)
        except InvalidArgument:  # the target is inside the source
            return False
        except NotFound:
            self.client.make_directory(paths.parent(target), parents=True)
            self.client.copy(source, target, recursive=True)
        return True

    def cp_file(self, path1: str, path2: str, **_: Any) -> None:
        """Copy one file without transferring data. For a directory, create an empty one."""
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        self._make_parent(target)
        status = self._status(source)
        if status is None:
            raise NotFound(f"{source!r} does not exist").about(source)
        if status.kind is Kind.DIRECTORY:
            self._copy_empty_directory(target, status.mode)
        else:
            self.client.copy(source, target, overwrite=True)

    def _copy_empty_directory(self, target: str, source_mode: int) -> None:
        self.client.make_directory(target, parents=True, attributes=as_copy(None, source_mode, may_replace=False))

    def touch(self, path: str, truncate: bool = True, **_: Any) -> None:
        path = self._strip_protocol(path)
        if truncate:
            self.pipe_file(path, b"")
        else:
            self._make_parent(path)
            self.client.touch(path)

    def _make_parent(self, path: str) -> None:
        if self.auto_mkdir:
            self.client.make_directory(paths.parent(path), parents=True)

    def get_mapper(
        self, root: str = "", check: bool = False, create: bool = False, missing_exceptions: Any = None
    ) -> FSMap:
        """Return a mutable mapping of the files below `root`."""
        return _Mapper(root, self, check=check, create=create, missing_exceptions=missing_exceptions)

    # --- open files -------------------------------------------------------------------------------------------------

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Mapping[str, Any] | None = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        """Open a file as Python's `open` does. A written file appears when it is closed without an error."""
        path = self._strip_protocol(path)
        if "r" in mode:
            return super().open(path, mode, block_size, cache_options, compression, **options)
        text = {key: options.pop(key, None) for key in ("encoding", "errors", "newline")}
        autocommit = options.pop("autocommit", not self._intrans)
        binary = mode if "b" in mode else mode.replace("t", "") + "b"
        name = get_compression(path, compression)
        file = self._open(path, binary, autocommit=autocommit, compress=compr[name] if name else None)
        if not autocommit:
            self.transaction.files.append(file)
        return file if "b" in mode else WrittenText(file, text["encoding"] or "utf-8", text["errors"], text["newline"])

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: Mapping[str, Any] | None = None,
        compress: Callable[..., Any] | None = None,
        **options: Any,
    ) -> Any:
        if mode == "rb":
            raw = self.client.open(path)
            if options.get("cache_type") is None:
                return ReadFile(self, raw)
            return CachedFile(self, raw, block_size=block_size, cache_options=cache_options, **options)
        writer = self.client.open(path, cast(Any, mode), parents=self.auto_mkdir, commit=autocommit)
        return WrittenFile(self, writer, compress)

    # --- whole files and batches ------------------------------------------------------------------------------------

    def cat_file(self, path: Any, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        with self.client.open(self._strip_protocol(path)) as file:
            first, last, _step = slice(start, end).indices(file.size)
            return file.read_at(first, max(0, last - first))

    def cat(self, path: Any, recursive: bool = False, on_error: str = "raise", **_: Any) -> Any:
        """Return the content of a file, or a dictionary of contents by path. Small files are read in batches.

        The keywords `start` and `end` select a byte range, as in `cat_file`. `on_error="omit"` raises the error of a
        file that the cluster fails to read.
        """
        omits = on_error != "return" or _omits_returned_errors(sys._getframe().f_back)
        start, end = _.pop("start", None), _.pop("end", None)
        named = self.expand_path(path, recursive=recursive, **_)
        if isinstance(path, str | os.PathLike) and named == [self._strip_protocol(path)]:
            return self.cat_file(path, start, end)
        contents: Iterable[tuple[str, bytes | DfsError]]
        if start is None and end is None:
            contents = self.client.read_many(named)
        else:
            contents = zip(named, self.cat_ranges(named, start, end), strict=True)
        found: dict[str, bytes | DfsError] = {}
        for name, content in contents:
            if isinstance(content, DfsError):
                if on_error == "raise" or (omits and not isinstance(content, OMITTED)):
                    raise content
                if on_error != "return":
                    continue
            found[name] = content
        return found

    def cat_ranges(
        self, paths: list[str], starts: Any, ends: Any, max_gap: int | None = None, on_error: str = "return", **_: Any
    ) -> list[Any]:
        """Return byte ranges of files. The ranges of one file are requested together."""
        del max_gap  # the ranges of a chunk already share one request
        count = len(paths)
        starts = starts if isinstance(starts, list) else [starts] * count
        ends = ends if isinstance(ends, list) else [ends] * count
        if not len(starts) == len(ends) == count:
            raise ValueError("`paths`, `starts` and `ends` must have the same length")
        wanted: dict[str, list[int]] = {}
        for index, path in enumerate(paths):
            wanted.setdefault(self._strip_protocol(path), []).append(index)
        found: list[Any] = [b""] * count

        def read(path: str) -> None:
            indexes = wanted[path]
            try:
                with self.client.open(path) as file:
                    bounds = [slice(starts[index], ends[index]).indices(file.size) for index in indexes]
                    contents = file.read_ranges([(start, max(0, end - start)) for start, end, _ in bounds])
            except DfsError as error:
                if on_error == "raise":
                    raise
                contents = [error] * len(indexes)  # type: ignore[list-item]
            for index, content in zip(indexes, contents, strict=True):
                found[index] = content

        if len(wanted) == 1:
            read(*wanted)
        else:
            with ThreadPoolExecutor(min(PARALLEL_FILES, max(1, len(wanted)))) as pool:
                list(pool.map(read, wanted))
        return found

    def pipe(self, path: Any, value: bytes | None = None, **options: Any) -> None:
        """Write bytes to a file, or write several files from a dictionary of contents by path."""
        if not isinstance(path, dict):
            self.pipe_file(path, cast(bytes, value), **options)
            return
        if self._intrans:
            for name, content in path.items():
                self.pipe_file(name, content, **options)
            return
        files = {self._strip_protocol(name): _content(content) for name, content in path.items()}
        overwrite = options.get("mode") != "create"
        self.client.put_many(files, overwrite=overwrite, parents=self.auto_mkdir)

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **_: Any) -> None:
        overwrite, value = mode != "create", _content(value)
        if self._intrans:  # deferred until the transaction commits
            with self.open(path, "wb" if overwrite else "xb") as file:
                file.write(value)
            return
        self.client.put(value, self._strip_protocol(path), overwrite=overwrite, parents=self.auto_mkdir)

    def get_file(
        self, rpath: str, lpath: Any = None, callback: Callback = DEFAULT_CALLBACK, outfile: Any = None, **_: Any
    ) -> None:
        rpath = self._strip_protocol(rpath)
        target = lpath if outfile is None else outfile
        status = self.client.stat(rpath)
        if not isfilelike(target):
            target = Path(make_path_posix(target))
            if status.kind is Kind.DIRECTORY:
                make_local_directory(target, status.mode, parents=True)
                return
            target.parent.mkdir(parents=True, exist_ok=True)
        callback.set_size(status.size)
        self.client.get(rpath, target, progress=callback.relative_update)

    def _joins_transaction(self, count: int) -> bool:
        """Return whether a transaction is open. Raise `LimitExceeded` if it has no room for `count` more files."""
        if self._intrans and len(self.transaction.files) + count > PACKED_FILES_MAX:
            raise LimitExceeded(f"a transaction has at most {PACKED_FILES_MAX} files; upload these outside of it")
        return bool(self._intrans)

    def put_file(
        self, lpath: Any, rpath: str, callback: Callback = DEFAULT_CALLBACK, mode: str = "overwrite", **_: Any
    ) -> None:
        source, target = Path(make_path_posix(lpath)), self._strip_protocol(rpath)
        if presence.is_dir(source):
            self._copy_empty_directory(target, mode_of_source(source))
            return
        callback.set_size(source.stat().st_size)
        is_new, parents = mode == "create", self.auto_mkdir
        if self._joins_transaction(1):
            with self.open(target, "xb" if is_new else "wb") as file:
                file.raw.prepare(attributes=as_copy(None, mode_of_source(source), may_replace=not is_new))
                copy_all(source, lambda piece: callback.relative_update(file.write(piece)))
            return
        progress = callback.relative_update
        self.client.put(source, target, overwrite=not is_new, parents=parents, progress=progress, resume="auto")

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        mode: str = "overwrite",
        **_: Any,
    ) -> None:
        """Upload local files and directories. Small files are uploaded in batches."""
        pairs = plan_put(self, lpath, rpath, recursive=recursive, maxdepth=maxdepth)
        for local, remote in parent_pairs(pairs, lpath, maxdepth) if recursive else ():
            if is_private(source_mode := mode_of_source(local)):
                self._copy_empty_directory(remote, source_mode)
        callback.set_size(len(pairs))
        items, lock = [], threading.Lock()
        parents = _ancestors(remote for _, remote in pairs)
        last = {remote: index for index, (_, remote) in enumerate(pairs)}
        for index, (local, remote) in enumerate(pairs):
            if last[remote] != index:  # batches are not ordered, and a later source must overwrite this one
                self.put_file(local, remote, mode=mode)
            elif remote not in parents or not presence.is_dir(Path(local)):
                items.append(PackItem(cast(Path, local), remote))  # a Path per file would add a third to the read time
                continue
            elif not self.auto_mkdir:  # otherwise, uploading its contents creates it
                self.client.make_directory(remote, parents=True)
            callback.relative_update(1)

        def stored(_item: PackItem, _size: int = 0) -> None:
            with lock:
                callback.relative_update(1)

        def failed(_item: PackItem, error: DfsError) -> None:
            raise error

        def upload_separately(item: PackItem) -> None:
            with callback.branched(str(item.source), item.path) as child:
                self.put_file(item.source, item.path, callback=child, mode=mode)
            stored(item)

        if len(items) == 1 or self._joins_transaction(len(items)):
            for item in items:
                upload_separately(item)
            return
        events = PackEvents(stored, failed, upload_separately)
        self.client.put_many(items, events, overwrite=mode != "create", parents=self.auto_mkdir)

    def get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **_: Any,
    ) -> None:
        """Download files and directories. Small files are downloaded in batches.

        If the local disk cannot store some names, the first of these errors is raised after the rest is downloaded.
        """
        pairs, errors = plan_get(self, rpath, lpath, recursive=recursive, maxdepth=maxdepth)
        parents = list(parent_pairs(pairs, rpath, maxdepth)) if recursive else []
        pages = located_pages(self.client._locate_files, dict(parents))
        located = {file.path: file for _, page in pages for file in page.files if not file.link}
        for remote, local in parents:
            if os.path.lexists(local):
                continue
            if (status := located.get(remote) or self._status(remote)) and is_private(status.mode):
                make_local_directory(Path(local), status.mode, parents=True)
        self._get_pairs(pairs, callback)
        raise_skipped(errors)

    def _get_pairs(self, pairs: Pairs, callback: Callback) -> None:
        callback.set_size(len(pairs))
        if not 1 < len(pairs) == len(dict(pairs)) == len({local for _, local in pairs}):
            # A batch is not ordered and takes each source once, so it cannot handle repeated sources or targets.
            for remote, local in pairs:
                with callback.branched(remote, local) as child:
                    self.get_file(remote, local, callback=child)
                callback.relative_update(1)
            return
        for directory in {Path(local).parent for _, local in pairs}:
            with contextlib.suppress(OSError):  # the files in it fail, after the others are downloaded
                directory.mkdir(parents=True, exist_ok=True)
        lock = threading.Lock()

        def fetched(_path: str, _local: Path) -> None:
            with lock:
                callback.relative_update(1)

        self.client.get_files(dict(pairs), fetched)


class _Mapper(FSMap):
    """An `FSMap` whose deletions raise an outage. The base class ignores it, or reports it as a missing key."""

    def __delitem__(self, key: str) -> None:
        try:
            self.fs.rm(self._key_to_str(key))
        except OMITTED as error:
            raise KeyError(key) from error

    def clear(self) -> None:
        with contextlib.suppress(*OMITTED):
            self.fs.rm(self.root, recursive=True)
            self.fs.makedirs(self.root, exist_ok=True)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), super().__reduce__()[1]


def _check_depth(maxdepth: int | None) -> None:
    if maxdepth is not None and maxdepth < 1:
        raise ValueError("maxdepth must be at least 1")


def _handle(on_error: Any, error: OSError) -> None:
    """Apply the `on_error` argument of `walk` or `glob` to the error of a listing."""
    if callable(on_error):
        on_error(error)
    elif on_error == "raise" or not isinstance(error, OMITTED):
        raise error


def _raise_denial(error: OSError) -> None:
    """Raise a denial, which would otherwise look like the absence of matches, and any error that is never omitted."""
    _handle("raise" if isinstance(error, AccessDenied) else "omit", error)


def _link_fields(status: FileStatus) -> dict[str, Any]:
    return {"islink": True, "destination": paths.decode_name(status.link)} if status.link else {}


def _content(value: Any) -> Any:
    """Convert a value passed to `pipe` to upload data; reject a string, which `DfsClient` would take as a file name."""
    if isinstance(value, str):
        raise TypeError("a bytes-like object is required, not 'str'; encode the text, or use `write_text`")
    if not isinstance(value, bytes | bytearray):
        with contextlib.suppress(TypeError):  # not a buffer: the client accepts or rejects it
            return memoryview(value).tobytes()
    return value


def _ancestors(names: Iterable[str]) -> set[str]:
    """Return all ancestor directories of the paths."""
    found: set[str] = set()
    directories = {paths.parent(name) for name in names}
    while directories:
        found |= directories
        directories = {paths.parent(directory) for directory in directories} - found
    return found


def _passes_literal_names(caller: FrameType | None, *, recursive: bool) -> bool:
    """Whether the caller of `rm` is a library that passes keys, which may contain `*`, `?` or `[`, and never patterns.

    zarr removes an array's directory before it creates it, so a pattern would delete other arrays. It calls through
    fsspec's async wrapper, which leaves only a thread pool's worker on the stack.
    """
    module = None if caller is None else caller.f_globals.get("__name__")
    return module in LITERAL_CALLERS or (recursive and module == "concurrent.futures.thread" and "zarr" in sys.modules)


def _omits_returned_errors(caller: FrameType | None) -> bool:
    """Whether the caller of `cat` is `FSMap.getitems(on_error="omit")`, which asks for errors and then drops them all.

    A subclass could not prevent this, because `fsspec.get_mapper` always creates an `FSMap`.
    """
    if caller is None or caller.f_globals.get("__name__") != "fsspec.mapping":
        return False
    return caller.f_locals.get("on_error") != "return"

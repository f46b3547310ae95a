"""Upload local files and directory trees as `dfs put` does."""

import os
import stat
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import BinaryIO

from dfs import paths
from dfs.client import DfsClient
from dfs.client.calls.attributes import as_copy, attributes_of, local_mode, mode_of_source
from dfs.client.packs import PackEvents, PackItem
from dfs.errors import (
    AlreadyExists,
    Conflict,
    DfsError,
    InvalidName,
    LocalError,
    NameCollision,
    NotADirectory,
    NotFound,
    TargetExists,
)
from dfs.net.parts import TIME_MS_MAX, Kind, NewAttributes
from dfs.rules.formatting import utc_time
from dfs.rules.inheritance import is_private
from dfs.rules.small_data import PACKED_FILE_SIZE_MAX
from dfs.sync.patterns import Rules
from dfs.sync.plan import EPOCH_MS
from dfs.sync.shared_directories import inherits_group, shared_attributes
from dfs.sync.sources import has_true_size, opened_source, with_growing_hint
from dfs.sync.transfer import FILE_ERRORS, Transfer
from dfs.sync.walk import local_entries, make_root
from dfs.system import presence
from dfs.system.descriptors import remove
from dfs.system.file_names import LongPath


@dataclass(frozen=True, slots=True, kw_only=True)
class PutOptions:
    """The options of an upload; `removes_source` deletes each local file afterwards."""

    force: bool
    parents: bool
    replication: int | None
    preserve: bool
    skips_existing: bool = False
    is_growing: bool = False  # the sources may change while they are read
    is_dense: bool = False  # store holes as zeros
    removes_source: bool = False
    inherits_group: bool | None = None  # see dfs.sync.shared_directories; None: decide for each file


def put_file(transfer: Transfer, source: Path, target: str, options: PutOptions, exists: bool | None = None) -> None:
    """Upload one file; `exists` says whether the target exists, or is None if that has not been checked."""
    local = source.stat()
    if not stat.S_ISREG(local.st_mode):
        with source.open("rb") as stream:  # a pipe or a device: read until EOF
            put_stream(transfer, stream, target, options)
        return
    if exists is None and options.skips_existing:
        exists = transfer.client.exists(target)
    if exists and options.skips_existing:
        transfer.skipped()
        transfer.skip_ahead(local.st_size)
        return
    if exists and not options.force:
        raise TargetExists(repr(target))
    if options.removes_source and _is_same(transfer.client, local, target):
        raise LocalError(f"{str(source)!r} and {target!r} are the same file, accessed through a mount")
    mtime_ms, attributes = 0, None
    if options.preserve:
        mtime_ns = _stored_time_ns(transfer, source, local)
        inherits = options.inherits_group
        if inherits is None:
            inherits = inherits_group(transfer.client, source.parent, paths.parent(target))
        copied = shared_attributes if inherits else attributes_of
        mtime_ms, attributes = max(EPOCH_MS, mtime_ns // 1_000_000), copied(local, mtime_ns)
    attributes = as_copy(attributes, local_mode(local), may_replace=options.force)
    with opened_source(source, local, is_growing=options.is_growing) as opened:
        try:
            put_stream(transfer, opened, target, options, mtime_ms, attributes)
        except Conflict as error:
            raise with_growing_hint(error, source, transfer.began_s) from error
    if options.removes_source:
        now = source.stat()
        if (now.st_size, now.st_mtime_ns) != (local.st_size, local.st_mtime_ns):
            raise LocalError(f"{str(source)!r} was modified after the upload, so it was not removed")
        remove(source)


def _is_same(client: DfsClient, local: os.stat_result, path: str) -> bool:
    """Whether a local file is the cluster file `path` seen through a mount: same inode number, size and mtime."""
    try:
        status = client.stat(path)
    except NotFound:
        return False
    found = (local.st_ino, local.st_size, local.st_mtime_ns // 1000)
    return found == (status.inode, status.size, status.mtime_us)


def put_stream(
    transfer: Transfer,
    source: Path | BinaryIO,
    target: str,
    options: PutOptions,
    mtime_ms: int = 0,
    attributes: NewAttributes | None = None,
) -> None:
    """Upload an open stream, or a file whose target has been checked."""
    try:
        status = transfer.put(
            source,
            target,
            overwrite=options.force,
            parents=options.parents,
            replication=options.replication,
            mtime_ms=mtime_ms,
            attributes=attributes,
            sparse=not options.is_dense,
        )
    except AlreadyExists as error:
        if options.force:
            raise
        raise TargetExists(repr(target)) from error
    transfer.completed(target, status.size)


def _stored_time_ns(transfer: Transfer, path: Path, local: os.stat_result) -> int:
    """Return the mtime to store for a file, with a warning if it is out of range and has to be clamped."""
    time_ns = transfer.client.stored_time_ns(local.st_mtime_ns)
    if local.st_mtime_ns < time_ns:
        year = utc_time(time_ns // 1_000_000)[:4]
        transfer.reporter.note(f"{path}: modification time is before {year}; stored as {year}-01-01")
    elif local.st_mtime_ns // 1_000_000 > TIME_MS_MAX:
        transfer.reporter.note(f"{path}: modification time is after the year 9999; stored as 9999-12-31")
    return time_ns


def put_tree(
    transfer: Transfer, source: Path, target: str, options: PutOptions, rules: Rules, earlier: Sequence[str] = ()
) -> None:
    """Upload a directory tree; `earlier` lists the source directories already uploaded to the same `target`."""
    make_root(transfer.client, target, mode_of_source(source), parents=options.parents)
    options = replace(options, inherits_group=options.preserve and inherits_group(transfer.client, source, target))
    tree = _TreeUpload(transfer, source, options, earlier)
    transfer.client.put_many(
        tree.small_files(target, rules),
        PackEvents(tree.stored, tree.failed, tree.put_individually),
        overwrite=options.force,
        parents=True,
        replication=options.replication,
        keeps_time=options.preserve,
    )


class _TreeUpload:
    """The state of one `put_tree` call."""

    def __init__(self, transfer: Transfer, source: Path, options: PutOptions, earlier: Sequence[str]) -> None:
        self._transfer, self._source, self._options, self._earlier = transfer, source, options, earlier
        self._file_options = replace(options, parents=True, skips_existing=False)  # `small_files` checks existence
        self._files_in = lru_cache(maxsize=1)(self._list_files)  # the walk visits one directory at a time

    def small_files(self, target: str, rules: Rules) -> Iterator[PackItem]:
        """Walk the tree: yield the files that can share chunks, and queue the other files and empty directories.

        A private directory is created at once. Other directories need no request, because their files create them.
        """
        transfer, options = self._transfer, self._options
        for source, path, local, is_empty in local_entries(transfer, self._source, target, rules):
            if stat.S_ISDIR(local.st_mode):
                mode = local_mode(local)
                make = partial(make_root, transfer.client, path, mode, parents=True)
                if is_empty:
                    self._queue(source, make, path)
                elif is_private(mode):
                    with transfer.catch():  # its files then fail too
                        make()
            elif options.force and (first := self._earlier_source(source)):
                transfer.failed(str(source), NameCollision(first, str(source), path))
            elif options.skips_existing and paths.basename(path) in self._files_in(paths.parent(path)):
                transfer.skipped()
                transfer.skip_ahead(local.st_size)
            elif self._is_packable(local):
                attributes = shared_attributes(local) if options.inherits_group else None
                yield PackItem(source, path, attributes=attributes)
            else:
                self.put_individually(PackItem(source, path))

    def put_individually(self, item: PackItem) -> None:
        task = partial(put_file, self._transfer, item.source, item.path, self._file_options)
        self._queue(item.source, task, paths.parent(item.path))

    def stored(self, item: PackItem, size: int) -> None:
        self._transfer.completed(item.path, size)
        self._transfer.advance(size)

    def failed(self, item: PackItem, error: DfsError) -> None:
        transfer = self._transfer
        transfer.tally.mark_uncertain(paths.parent(item.path))
        if isinstance(error, AlreadyExists) and not self._options.force:
            transfer.failed(str(item.source), TargetExists(repr(item.path)))
        else:
            transfer.failed(str(item.source), with_growing_hint(error, item.source, transfer.began_s))

    def _queue(self, source: Path, task: Callable[[], None], directory: str) -> None:
        """Queue a task whose failure may leave the cluster directory `directory` uncreated."""

        def run() -> None:
            try:
                task()
            except FILE_ERRORS:
                self._transfer.tally.mark_uncertain(directory)
                raise

        self._transfer.do(str(source), run)

    def _is_packable(self, local: os.stat_result) -> bool:
        """Return whether a file can share a chunk with other small files."""
        if local.st_size > PACKED_FILE_SIZE_MAX or self._options.is_growing or not has_true_size(local):
            return False
        return not self._options.preserve or EPOCH_MS <= local.st_mtime_ns // 1_000_000 <= TIME_MS_MAX

    def _list_files(self, directory: str) -> set[str]:
        try:
            return {entry.path for entry in self._transfer.client.list(directory) if entry.kind is Kind.FILE}
        except NotFound, NotADirectory, InvalidName:
            return set()  # the upload into this directory reports the error

    def _earlier_source(self, path: Path) -> str | None:
        """Return the file in an earlier source directory that has the same target as `path`, if any."""
        others = (LongPath(tree, path.relative_to(self._source)) for tree in self._earlier)
        return next(
            (str(other) for other in others if presence.is_file(other) and not presence.is_symlink(other)), None
        )

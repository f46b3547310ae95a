"""The file system as a program sees it: `DfsClient`, thin over the masters' calls and the bulk transfers."""

from __future__ import annotations

import builtins
import contextlib
import io
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any, Literal, TypeVar, overload

import msgspec

from dfs import paths
from dfs.checksum import Buffer
from dfs.client.admin import ClusterAdmin
from dfs.client.appender import Appender, finish_appending
from dfs.client.attributes import attributes_of, creator, told
from dfs.client.inspection import Inspection
from dfs.client.local_files import local_error
from dfs.client.locks import LockCalls
from dfs.client.open_file import DfsFile
from dfs.client.packs import Failures, HeldItem, Packer, PackEvents, PackItem
from dfs.client.plan import ServerHealth
from dfs.client.quotas import Quotas
from dfs.client.read.batch import ManyFetcher, ManyReader
from dfs.client.read.chunks import ReadCounts, ReplicaReader
from dfs.client.read.download import Download, FileChecksum
from dfs.client.read.local_replicas import LocalReplicas
from dfs.client.repacking import Repacking, RepackReport, is_fragmented, merge_extents
from dfs.client.rpc.cluster_search import find_access, find_config
from dfs.client.rpc.connections import READ_RULES, ChannelPool, ClusterAccess, ForkGuard, ReadRules
from dfs.client.rpc.masters import Calls, Masters
from dfs.client.servers import ServerAdmin
from dfs.client.settings import Settings, settings_path
from dfs.client.snapshots import Snapshots
from dfs.client.transactions import Transaction
from dfs.client.unpacking import Unpacker, UnpackEvents, UnpackItem
from dfs.client.write.allocation import ChunkReserve
from dfs.client.write.chunks import ChunkWriter
from dfs.client.write.sources import Source, Target, named, opened, pack_item
from dfs.client.write.upload import NO_CALL, Upload
from dfs.client.writer import DfsWriter, TextWriter, checked_mode
from dfs.clock import Deadline
from dfs.errors import (
    AlreadyExists,
    DfsError,
    InvalidArgument,
    IsADirectory,
    LinkLoop,
    NotADirectory,
    NotFound,
    Unsupported,
)
from dfs.net import messages as m
from dfs.net.auth import ClusterKey
from dfs.net.parts import HOLE_NUMBER, FileStatus, Kind, MasterStatus, NewAttributes, NewExtent, TrashEntry
from dfs.paths import AnyPath

T = TypeVar("T", bound=m.Message)
WritingMode = Literal["wb", "xb", "ab"]

TIMEOUT_S = 30.0  # default of every call
PARALLEL = 4  # default number of chunks that are read at once
PARALLEL_MAX = 32
FOLLOW_PAUSE_S = 0.2  # between two looks at a file to which no records are appended
STALE_MAX_S = 86_400.0  # the oldest answer that may be asked for
TEXT_BUFFER_SIZE = 256 * 1024  # bytes of a text file that are fetched at once
SEEN_S = 10.0  # so long a put relies on what `stat` has just told; the commit has the last word in any case

__all__ = ["DfsClient", "FileChecksum"]


class DfsClient(LockCalls):
    """One process's access to a cluster. Thread-safe; use it as a context manager, or `close` it. A child of a fork
    needs one of its own.

    Every `path` is absolute or taken from `/`. `timeout_s` bounds a metadata call as a whole, and the time for which a
    bulk transfer may make no progress at all. With `stale_s` what stat, list and reads of content tell may be so old:
    any master answers then that can prove it, also while none leads. Errors are those of dfs.errors.
    """

    def __init__(
        self,
        access: ClusterAccess,
        *,
        timeout_s: float = TIMEOUT_S,
        replication: int = 0,
        parallel: int = PARALLEL,
        stale_s: float = 0.0,
        reads: ReadRules = READ_RULES,
    ) -> None:
        if not isinstance(access, ClusterAccess):
            raise InvalidArgument(
                f"{access!r} is no ClusterAccess; DfsClient.connect takes the name of a cluster.ini, or none"
            )
        if not timeout_s > 0:
            raise InvalidArgument(f"a timeout of {timeout_s} s is not positive; nothing could ever succeed")
        if not 1 <= parallel <= PARALLEL_MAX:
            raise InvalidArgument(f"{parallel} parallel transfers are asked for; allowed are 1 to {PARALLEL_MAX}")
        if not 0 <= stale_s <= STALE_MAX_S:
            raise InvalidArgument(f"an age of {stale_s} s cannot be allowed; from 0 to {STALE_MAX_S:.0f} can")
        _check_replication(replication)
        self.access = access
        self._rules: dict[str, Any] = {"timeout_s": timeout_s, "replication": replication, "parallel": parallel}
        self._rules |= {"stale_s": stale_s, "reads": reads}
        self._replication = replication
        key = ClusterKey.load(access.secret_file, access.cluster)
        self._owner = ForkGuard()
        self._pool = ChannelPool(key)
        self._local = LocalReplicas(key, is_used=reads.local, timeout_s=timeout_s)
        masters, health = Masters(access.cluster, access.masters, self._pool), ServerHealth()
        super().__init__(masters, Calls(masters), timeout_s)
        self._reader = ReplicaReader(
            self._pool, health, self._local, timeout_s, rack=reads.rack, is_hedged=reads.hedged
        )
        self._seen: tuple[str, Kind | None, float] = "", None, 0.0  # what `stat` found last, and when
        self._known_directory = ""  # the last one that a file was to be made in
        writer, reserve = ChunkWriter(self._pool, health, timeout_s), ChunkReserve(masters, health)
        self._upload = Upload(masters, self._calls, timeout_s, writer, reserve, parallel)
        stale_ms = self._stale_ms = math.ceil(stale_s * 1000)
        self._download = Download(masters, self._pool, self._reader, timeout_s, parallel, stale_ms)

    @classmethod
    def connect(
        cls,
        config: str | PathLike[str] | None = None,
        *,
        timeout_s: float | None = None,
        replication: int | None = None,
        parallel: int = PARALLEL,
        stale_s: float = 0.0,
        reads: ReadRules | None = None,
    ) -> DfsClient:
        """Return a client of the cluster that the command line uses: of the cluster.ini named here or by DFS_CONFIG, of
        that in the current folder, of the user's settings, or of this machine.

        What is not given is as in the settings (`dfs config`).
        """
        settings_file = settings_path(os.environ)
        settings = Settings.load(settings_file)
        found = find_config(None if config is None else os.fspath(config), os.environ, settings)
        access, default_s = find_access(found, settings, settings_file)
        return cls(
            access,
            timeout_s=timeout_s or settings.timeout_s or default_s,
            replication=settings.replication if replication is None else replication,
            parallel=parallel,
            stale_s=stale_s,
            reads=reads or settings.read_rules(),
        )

    def __reduce__(self) -> tuple[Callable[..., DfsClient], tuple[object, ...]]:
        """A client that is unpickled, in whatever process, is a new one of the same cluster."""
        return partial(type(self), **self._rules), (self.access,)

    def __enter__(self) -> DfsClient:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Wait for records that were appended, and close all connections; calls after it fail."""
        if not self._owner.is_here:
            return  # they are those of the process that made this: to end them here would end them there
        finish_appending(self._pool)
        self._locks.close()
        self._pool.close()
        self._local.close()

    @property
    def read_counts(self) -> ReadCounts:
        """How the reads of this client were served."""
        return self._reader.counts

    # --- looking ------------------------------------------------------------------------------------

    def stat(self, path: AnyPath) -> FileStatus:
        """Return what is known about a file or directory, through symbolic links; raise `NotFound`."""
        path = paths.normalise(path)
        try:
            reply = self._look(m.Stat(path, self._stale_ms), m.StatReply)
        except NotFound:
            self._seen = path, None, time.monotonic()
            raise
        self._seen = path, reply.status.kind, time.monotonic()
        return told(self._download.status(path) if reply.is_open else reply.status, path)

    def exists(self, path: AnyPath) -> bool:
        """Return whether `path` names a file or directory."""
        try:
            self.stat(path)
        except (NotFound, NotADirectory, LinkLoop):
            return False
        return True

    def list(self, path: AnyPath, *, after: str = "", limit: int | None = None) -> Iterator[FileStatus]:
        """Yield the entries of a directory by name, fetched in pages; their `path` is the name only.

        Only those that come behind the name `after`, and at most `limit` of them.
        """
        path, left = paths.normalise(path), math.inf if limit is None else limit
        while left > 0:
            count = int(min(left, m.LIST_LIMIT_MAX))
            reply = self._look(m.ListDirectory(path, after, count, self._stale_ms), m.ListDirectoryReply)
            entries = reply.entries
            if entries and not entries[0].mode:  # a master tells the attributes of all, or of none
                entries = tuple(told(entry, entry.path) for entry in entries)
            yield from entries
            if not reply.has_more or not entries:
                return
            left, after = left - len(entries), entries[-1].path

    def walk(self, path: AnyPath) -> Iterator[tuple[str, FileStatus]]:
        """Yield (full path, status with the full path) of all that is below a directory, itself left out.

        Depth first, sorted by name in each directory, a directory before its content. For a file: the file alone.
        What other clients delete meanwhile is left out.
        """
        root, after, has_more = self.stat(path), "", True
        if root.kind is Kind.FILE:
            yield root.path, root
            return
        while has_more:
            try:
                page = self._look(m.ListTree(root.path, after, m.LIST_LIMIT_MAX, self._stale_ms), m.ListDirectoryReply)
            except (NotFound, NotADirectory):
                if not after:
                    raise
                return
            except Unsupported:  # a master of an earlier release
                yield from self._walk_by_directory(root.path)
                return
            for entry in page.entries:
                full = paths.join(root.path, entry.path)
                yield full, msgspec.structs.replace(entry, path=full)
            after, has_more = page.entries[-1].path if page.entries else "", page.has_more

    def list_directories(self, path: AnyPath, start: str = "") -> m.ListDirectoriesReply:
        """Return a page of whole directories at and below `path`, in columns: what `dfs sync` compares, told cheaply.

        `start`: where the page begins, as a relative path; `next` of the page before. Raise `Unsupported` when the
        masters are of an earlier release.
        """
        message = m.ListDirectories(paths.normalise(path), start, self._stale_ms)
        return self._look(message, m.ListDirectoriesReply)

    def _walk_by_directory(self, root: str) -> Iterator[tuple[str, FileStatus]]:
        stack = [(root, self.list(root))]
        while stack:
            directory, entries = stack[-1]
            try:
                entry = next(entries, None)
            except (NotFound, NotADirectory):
                if len(stack) == 1:
                    raise
                entry = None
            if entry is None:
                stack.pop()
                continue
            full = paths.join(directory, entry.path)
            yield full, msgspec.structs.replace(entry, path=full)
            if entry.kind is Kind.DIRECTORY:
                stack.append((full, self.list(full)))

    # --- changing names -------------------------------------------------------------------------------

    def make_directory(
        self, path: AnyPath, *, parents: bool = False, attributes: NewAttributes | None = None
    ) -> FileStatus:
        """Make a directory; with `parents` its missing ancestors too, and an existing one is fine."""
        path, new = paths.normalise(path), self._new(attributes)
        try:
            return self._change(lambda call: m.MakeDirectory(call, path, parents, new), m.StatReply).status
        except AlreadyExists:
            with contextlib.suppress(DfsError):
                if parents and (status := self.stat(path)).kind is Kind.DIRECTORY:  # a link leads there
                    return status
            raise

    def remove_directory(self, path: AnyPath) -> None:
        """Remove an empty directory."""
        path = paths.normalise(path)
        self._change(lambda call: m.RemoveDirectory(call, path), m.Done)

    def delete(
        self, path: AnyPath, *, recursive: bool = False, skip_trash: bool = False, version: int = 0
    ) -> m.DeleteReply:
        """Move a file (or with `recursive` a directory) to the trash, or release it at once with `skip_trash`.

        With `version` only a file that still has that one (`Conflict`).
        """
        path = paths.normalise(path)
        self._require_condition(version)
        return self._change(lambda call: m.Delete(call, path, recursive, skip_trash, 0, version), m.DeleteReply)

    def rename(
        self,
        source: AnyPath,
        target: AnyPath,
        *,
        overwrite: bool = False,
        version: int = 0,
        target_version: int = 0,
    ) -> FileStatus:
        """Move `source` to the full new path `target`, atomically; a file there is replaced with `overwrite`, and an
        empty directory by a directory.

        With `version` only a file that still has that one, with `target_version` only in the place of a file that has
        it (`Conflict`).
        """
        source, target = paths.normalise(source), paths.normalise(target)
        self._require_condition(version, target_version)
        return self._change(
            lambda call: m.Rename(call, source, target, overwrite, 0, version, target_version), m.StatReply
        ).status

    def _require_condition(self, *versions: int) -> None:
        """Raise `Unsupported` when a version is given that masters of an earlier release would not look at."""
        if any(versions):
            self._require_attributes()

    def copy(self, source: AnyPath, target: AnyPath, *, recursive: bool = False, overwrite: bool = False) -> FileStatus:
        """Copy without moving a byte: the copy shares the chunks."""
        source, target = paths.normalise(source), paths.normalise(target)
        return self._change(lambda call: m.Copy(call, source, target, recursive, overwrite), m.StatReply).status

    def touch(self, path: AnyPath, *, mtime_ms: int = 0, no_create: bool = False) -> FileStatus:
        """Set the time of a file (0 = now), which is made empty when missing unless `no_create`."""
        path, new = paths.normalise(path), creator()
        return self._change(lambda call: m.Touch(call, path, mtime_ms, no_create, new), m.StatReply).status

    def set_replication(self, path: AnyPath, replication: int, *, recursive: bool = False) -> int:
        """Set the replication goal of a file, or of all files below a directory; return the number of files."""
        _check_replication(replication, least=1)
        path = paths.normalise(path)
        reply = self._change(lambda call: m.SetReplication(call, path, replication, recursive), m.SetReplicationReply)
        return reply.file_count

    # --- content ----------------------------------------------------------------------------------------

    def put(
        self,
        source: Source,
        path: AnyPath,
        *,
        overwrite: bool = False,
        parents: bool = False,
        replication: int | None = None,
        mtime_ms: int = 0,
        attributes: NewAttributes | None = None,
        version: int = 0,
        progress: Callable[[int], None] | None = None,
    ) -> FileStatus:
        """Store a local file or a stream as `path`, atomically: readers see all of it or nothing.

        Without `overwrite` nothing may be there yet; with `version` only a file that has that one is replaced
        (`Conflict`). A stream is read once, from where it stands to its end. `progress` gets the number of newly stored
        bytes; the numbers sum to the size. Raises `Conflict`, too, when a source file changed while it was read; then
        nothing is stored.
        """
        _check_replication(replication or 0)
        self._require_condition(version)
        overwrite = overwrite or version > 0
        path, replication = paths.normalise(path), replication or self._replication
        (seen, kind, at_s), self._seen = self._seen, ("", None, 0.0)
        is_fresh = seen == path and not self._stale_ms and time.monotonic() - at_s < SEEN_S
        is_looked_up = is_fresh and (kind is None or (overwrite and kind is Kind.FILE))
        new = self._new(attributes)
        commit = m.CommitFile(NO_CALL, path, (), (), replication, overwrite, parents, mtime_ms, new, version)
        return self._upload.store(opened(source), commit, replication, progress, is_looked_up=is_looked_up)

    def append(
        self, source: Source, path: AnyPath, *, create: bool = True, progress: Callable[[int], None] | None = None
    ) -> FileStatus:
        """Add a local file or a stream at the end of `path`, as one atomic range; `create` makes a missing file.

        Each call makes an extent of its own; when a file has got very many small ones they are merged.
        """
        path = paths.normalise(path)
        commit = m.AppendExtents(NO_CALL, path, (), (), create, creator())
        return self._merged(path, self._upload.store(opened(source), commit, self._replication, progress))

    def appender(self, path: AnyPath, *, create: bool = True, identity: bytes | None = None) -> Appender:
        """Return an appender of records to a file; `identity` continues an earlier one. The caller closes it."""
        path, timeout_s = paths.normalise(path), self._timeout_s
        return Appender(self._masters, self._pool, path, timeout_s=timeout_s, create=create, identity=identity)

    def append_record(self, path: AnyPath, data: Buffer) -> int:
        """Append one record, exactly once, and return its offset; for many records use an `appender`."""
        with self.appender(path) as appender:
            return appender.append(data).result()

    def follow(self, path: AnyPath, *, offset: int = 0, pause_s: float = FOLLOW_PAUSE_S) -> Iterator[bytes]:
        """Yield the content from an offset on, then what is appended as it commits, for ever.

        While no records are appended the masters are asked every `pause_s` whether that has begun.
        Raise `Conflict` when the file is replaced or becomes shorter, `NotFound` when it is deleted.
        """
        return self._download.follow(paths.normalise(path), offset, pause_s)

    def get(
        self,
        path: AnyPath,
        target: Target,
        *,
        overwrite: bool = True,
        offset: int = 0,
        length: int | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> FileStatus:
        """Fetch a file, or `length` bytes of it from `offset`, verified; return its status.

        A `Path` target appears complete under its name or not at all; a file that it replaces leaves it its mode
        and owner. A device, a FIFO or an open descriptor (/dev/stdout, /dev/fd/N) is written into, never replaced.
        A stream gets the bytes in order. `progress` gets the number of newly fetched bytes (a negative one when the
        file changed meanwhile and the get starts again).
        """
        return self._download.get(
            paths.normalise(path), named(target), overwrite=overwrite, offset=offset, length=length, progress=progress
        )

    def read(self, path: AnyPath, *, offset: int = 0, length: int | None = None) -> Iterator[memoryview]:
        """Yield the content in order, verified, in pieces of up to 4 MiB that belong to the caller."""
        return self._download.read(paths.normalise(path), offset=offset, length=length)

    def read_file(self, path: AnyPath) -> tuple[FileStatus, bytes]:
        """Return the status of a file and all its bytes, which are of one version; of a small one by one question."""
        with self._download.open(paths.normalise(path)) as file:
            return file.status, file.read_at(0, file.size)

    @overload
    def open(self, path: AnyPath, mode: Literal["rb"] = "rb") -> DfsFile: ...

    @overload
    def open(
        self,
        path: AnyPath,
        mode: WritingMode,
        *,
        parents: bool = False,
        replication: int | None = None,
        commit: bool = True,
    ) -> DfsWriter: ...

    @overload
    def open(
        self,
        path: AnyPath,
        mode: str,
        *,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        parents: bool = False,
        replication: int | None = None,
        commit: bool = True,
    ) -> DfsFile | DfsWriter | io.TextIOWrapper: ...

    def open(
        self,
        path: AnyPath,
        mode: str = "rb",
        *,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        parents: bool = False,
        replication: int | None = None,
        commit: bool = True,
    ) -> DfsFile | DfsWriter | io.TextIOWrapper:
        """Open a file as Python's `open` does: to read ("rb", "r"), to write or replace ("wb", "w"), to write a new one
        ("xb", "x"), or to add to its end ("ab", "a"); without "b" it is text, UTF-8 unless `encoding` says otherwise.

        One that is read keeps to the version that is there now. What is written is sent meanwhile, and there at once
        when the file is closed; a `with` block that fails stores nothing. With `parents` missing directories are made.
        Without `commit` a closed file waits until its own `commit` is called, or `discard`. The caller closes the file,
        before this client.
        """
        path = paths.normalise(path)
        action = checked_mode(mode, encoding, errors, newline)
        is_text = "b" not in mode
        if action == "r":
            file = self._download.open(path)
            if not is_text:
                return file
            buffered = io.BufferedReader(file, TEXT_BUFFER_SIZE)
            return io.TextIOWrapper(buffered, encoding or "utf-8", errors, newline)
        _check_replication(replication or 0)
        start = self._check_writable(path, action, parents=parents)
        replication = replication or self._replication
        change = (
            m.AppendExtents(NO_CALL, path, (), (), True, creator())
            if action == "a"
            else m.CommitFile(NO_CALL, path, (), (), replication, action == "w", parents, 0, creator())
        )
        finish = partial(self._merged, path) if action == "a" else None
        writer = DfsWriter(
            self._upload, change, replication, mode=f"{action}b", start=start, finish=finish, waits=not commit
        )
        return TextWriter(writer, encoding or "utf-8", errors, newline) if is_text else writer

    def _check_writable(self, path: str, action: str, *, parents: bool) -> int:
        """Raise what opening a local file for writing would; return where that begins."""
        try:
            status = self.stat(path)
        except NotFound:
            above = paths.parent(path)
            if parents and action == "a":  # the call that adds to a file makes no directories
                self.make_directory(above, parents=True)
            elif not parents and self._known_directory != above:  # looked at once for all files in it
                if self.stat(above).kind is Kind.FILE:
                    raise NotADirectory(f"{above!r} is a file, not a directory").about(path) from None
                self._known_directory = above
            return 0
        if status.kind is Kind.DIRECTORY:
            raise IsADirectory(f"{path!r} is a directory; give the name of a file in it").about(path)
        if action == "x":
            text = f"{path!r} exists already; open it with mode 'w' to replace it, 'a' to add to it"
            raise AlreadyExists(text).about(path)
        return status.size if action == "a" else 0

    def transaction(self, *, parents: bool = False) -> Transaction:
        """Return a `with` block for several files that appear at one instant, all or none."""
        return Transaction(self, parents=parents)

    def checksum(self, path: AnyPath) -> FileChecksum:
        """Return the CRC32C of the content, composed from the chunks' checksums; only parts of chunks are read.

        Different CRCs prove different content, but equal CRCs do not prove equal content.
        """
        return self._download.checksum(paths.normalise(path))

    def write_at(
        self,
        path: AnyPath,
        offset: int,
        data: Source,
        *,
        version: int = 0,
        progress: Callable[[int], None] | None = None,
    ) -> FileStatus:
        """Put bytes over those of an existing file from `offset` on, atomically; past its end it grows.

        Between the end and an `offset` behind it there will be a hole, which is read as zeros. With `version` only if
        the file still has that one (`Conflict`). Each call makes new chunks of its own; when a file has got very many
        small ones they are merged.
        """
        path = paths.normalise(path)
        status = self.stat(path)
        if status.kind is Kind.DIRECTORY:
            raise IsADirectory(f"{path!r} is a directory; only files can be written to")
        commit = m.WriteRange(NO_CALL, path, offset, (), (), version)
        return self._merged(path, self._upload.store(opened(data), commit, status.replication, progress))

    def _merged(self, path: str, status: FileStatus) -> FileStatus:
        """Merge the extents of a file that was changed if it has very many small ones; return its status."""
        if is_fragmented(status):
            # The change has happened, and whoever heard of a failure would repeat it. The next one merges. Nor is a
            # later version told, with what others did since: the caller would take it for what he has seen.
            with contextlib.suppress(DfsError):
                chunk_size = self.cluster_status().chunk_size
                return merge_extents(self._download, self._upload, path, chunk_size, status.version)
        return status

    def compact(self, path: AnyPath) -> FileStatus:
        """Merge runs of small extents of a file into whole chunks; its content stays. Raise `Conflict` when it changes
        meanwhile: what was merged until then stays merged."""
        path = paths.normalise(path)
        return merge_extents(self._download, self._upload, path, self.cluster_status().chunk_size)

    def truncate(self, path: AnyPath, size: int) -> FileStatus:
        """Cut a file to its first `size` bytes, or make it longer, atomically; what is new is read as zeros."""
        path = paths.normalise(path)
        return self._change(lambda call: m.Truncate(call, path, size), m.StatReply).status

    def punch_hole(self, path: AnyPath, offset: int, length: int, *, version: int = 0) -> FileStatus:
        """Give back the space of a range of a file, which is read as zeros from then on; what reaches over its end
        makes it longer. With `version` as in `write_at`."""
        self._require_attributes()  # holes came with them
        path, hole = paths.normalise(path), (NewExtent(HOLE_NUMBER, 0, length),)
        return self._change(lambda call: m.WriteRange(call, path, offset, (), hole, version), m.StatReply).status

    def concat(self, target: AnyPath, sources: Sequence[AnyPath], *, keep_sources: bool = False) -> FileStatus:
        """Add the content of `sources` at the end of the file `target`, atomically, moving no byte; the sources vanish
        unless `keep_sources`."""
        target, named = paths.normalise(target), tuple(paths.normalise(source) for source in sources)
        return self._change(lambda call: m.Concat(call, target, named, keep_sources), m.StatReply).status

    # --- snapshots and quotas ---------------------------------------------------------------------------------

    @property
    def snapshots(self) -> Snapshots:
        """Snapshots of directories; their content is read below `DIRECTORY/.snapshot/NAME`."""
        return Snapshots(self._masters, self._calls, self._timeout_s, self.list)

    @property
    def quotas(self) -> Quotas:
        """Limits of directories."""
        return Quotas(self._masters, self._calls, self._timeout_s)

    # --- many small files ----------------------------------------------------------------------------------

    def put_many(
        self,
        items: Iterable[PackItem] | Mapping[Any, Source],
        events: PackEvents | None = None,
        *,
        overwrite: bool = False,
        parents: bool = False,
        replication: int | None = None,
        keeps_time: bool = False,
    ) -> None:
        """Store many small files, packed into shared chunks and committed by the hundred: local ones, or bytes. They
        may be given as a mapping from each path to what `put` takes.

        Each is stored as by `put`, or fails by itself; `events` tells of each, also of those too large to be packed,
        which are left to the caller. Without `events` these are stored, too, and the first error is raised when all
        others are there; one of the cluster at once, since each file would meet it. `keeps_time`: with their local
        modification times.
        """
        _check_replication(replication or 0)
        if isinstance(items, Mapping):
            items = (pack_item(source, paths.normalise(path)) for path, source in items.items())
        errors = Failures()

        def store_alone(item: PackItem) -> None:
            try:
                source, attributes = item.content if isinstance(item, HeldItem) else item.source, None
                if keeps_time and isinstance(source, Path):
                    attributes = attributes_of(source.stat())
                self.put(
                    source,
                    item.path,
                    overwrite=overwrite,
                    parents=parents,
                    replication=replication,
                    mtime_ms=attributes.mtime_us // 1000 if attributes and attributes.mtime_us else 0,
                    attributes=attributes,
                )
            except OSError as error:
                errors.add(item, local_error(error, "read", item.source))
            except DfsError as error:
                errors.add(item, error)

        Packer(
            upload=self._upload,
            events=events or PackEvents(lambda *_: None, errors.add, store_alone),
            overwrite=overwrite,
            parents=parents,
            replication=replication or self._replication,
            keeps_time=keeps_time,
        ).run(items)
        if errors:
            raise errors[0]

    def locate_many(self, path: AnyPath) -> Iterator[m.LocateManyReply]:
        """Yield what is below a directory with the places of all content, page by page, directories before their
        content."""
        path, after = paths.normalise(path), ""
        while True:
            message = m.LocateMany(path, after, stale_ms=self._stale_ms, takes_inline=True)
            reply = self._look(message, m.LocateManyReply)
            yield reply
            if not reply.has_more or not reply.files:
                return
            after = reply.files[-1].path

    @overload
    def get_many(self, pages: Iterable[AnyPath]) -> dict[str, bytes]: ...

    @overload
    def get_many(
        self,
        pages: Iterable[tuple[m.LocateManyReply, builtins.list[UnpackItem]]],
        events: UnpackEvents,
        *,
        overwrite: bool = True,
    ) -> None: ...

    def get_many(
        self, pages: Iterable[Any], events: UnpackEvents | None = None, *, overwrite: bool = True
    ) -> dict[str, bytes] | None:
        """Return the contents of many files by their paths; raise the first error that there is.

        With `events`: fetch small files of pages that `locate_many` gave, read from their chunks in long runs. Each
        appears complete or not at all; `events` tells of each, also of those that are left to an ordinary get.
        Take only files for which `is_packable` holds.
        """
        if events is not None:
            Unpacker(self._reader, events, overwrite=overwrite).run(pages)
            return None
        found = {}
        for path, content in self.read_many(pages):
            if isinstance(content, DfsError):
                raise content
            found[path] = content
        return found

    def read_many(self, files: Iterable[AnyPath]) -> Iterator[tuple[str, bytes | DfsError]]:
        """Yield each path, in order, with the file's content or with the error that there was; read ahead."""
        reader = ManyReader(self._reader, self._locate_files, lambda path: self.read_file(path)[1])
        return reader.run(paths.normalise(path) for path in files)

    def get_files(
        self,
        targets: Mapping[Any, str | PathLike[str]],
        fetched: Callable[[str, Path], None] | None = None,
        *,
        overwrite: bool = True,
    ) -> None:
        """Fetch many files into local ones: a mapping from each path to the name that it gets. Each appears complete or
        not at all, and `fetched` hears of it, from any thread; a directory becomes an empty one. Raise the first error
        when all others are there."""
        local = {paths.normalise(path): Path(target) for path, target in targets.items()}
        fetcher = ManyFetcher(self._reader, self._locate_files, partial(self.get, overwrite=overwrite), local, fetched)
        fetcher.run(overwrite=overwrite)

    def _locate_files(self, some: Sequence[str]) -> m.LocateManyReply:
        return self._look(m.LocateFiles(tuple(some), self._stale_ms), m.LocateManyReply)

    def repack(self, path: AnyPath) -> RepackReport:
        """Store the small files of half-empty shared chunks below a directory anew, so that deleted ones give their
        space back; nobody sees a change of content. What others change meanwhile is left alone."""
        path = paths.normalise(path)
        return Repacking(self._reader, self._upload).run(path, lambda: self.locate_many(path))

    # --- trash --------------------------------------------------------------------------------------------

    def undelete(self, path: AnyPath, *, trash_id: int = 0) -> FileStatus:
        """Put back what was deleted from `path` (`trash_id` 0: the newest); raise `NotFound` or `AlreadyExists`."""
        path = paths.normalise(path)
        return self._change(lambda call: m.Undelete(call, path, trash_id), m.StatReply).status

    def list_trash(self) -> Iterator[TrashEntry]:
        """Yield the trash, oldest entries first."""
        after = 0
        while True:
            reply = self._ask(m.ListTrash(after), m.ListTrashReply)
            yield from reply.entries
            if not reply.has_more or not reply.entries:
                return
            after = reply.entries[-1].trash_id

    def empty_trash(self, trash_id: int = 0) -> m.EmptyTrashReply:
        """Release one trash entry, or all of them (0); return how many and how much."""
        count = size = 0
        while True:
            reply = self._change(lambda call: m.EmptyTrash(call, trash_id), m.EmptyTrashReply)
            count, size = count + reply.entry_count, size + reply.size
            if not reply.has_more or not reply.entry_count:
                return m.EmptyTrashReply(count, size, reply.has_more)

    # --- the cluster ----------------------------------------------------------------------------------------

    def cluster_status(self) -> m.GetClusterStatusReply:
        """Return the leader's view of chunk servers and space."""
        return self._ask(m.GetClusterStatus(), m.GetClusterStatusReply)

    def master_statuses(self) -> builtins.list[MasterStatus | tuple[str, DfsError]]:
        """Return what each known master says of itself, or (address, error) for one that does not answer."""
        found: builtins.list[MasterStatus | tuple[str, DfsError]] = []
        for answer in self.admin.masters():
            if answer.status is not None:
                found.append(answer.status)
            elif answer.error is not None:
                found.append((answer.address, answer.error))
        return found

    @property
    def admin(self) -> ClusterAdmin:
        """What administrators do with the masters."""
        return ClusterAdmin(self._masters, self._calls, self._timeout_s)

    @property
    def servers(self) -> ServerAdmin:
        """What administrators do with the chunk servers."""
        return ServerAdmin(self._masters, self._calls, self._timeout_s)

    @property
    def inspection(self) -> Inspection:
        """What administrators look at to know how well files are kept."""
        return Inspection(self._masters, self._calls, self._timeout_s, self._pool)

    # --- inside -----------------------------------------------------------------------------------------------

    def _look(self, message: m.Message, reply: type[T]) -> T:
        """Ask what may be as old as this client allows."""
        ask = self._masters.call_any if self._stale_ms else self._masters.call
        return ask(message, reply, Deadline.after(self._timeout_s))


def _check_replication(replication: int, *, least: int = 0) -> None:
    if not least <= replication <= m.REPLICATION_MAX:
        raise InvalidArgument(f"a replication of {replication} is not possible; allowed are 1 to {m.REPLICATION_MAX}")

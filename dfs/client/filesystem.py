"""`DfsClient`: the file system API, a thin layer over master requests and the read and write paths."""

import builtins
import io
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from os import PathLike
from pathlib import Path
from typing import Any, Literal, overload

from msgspec.structs import replace

from dfs import paths
from dfs.client.api.admin import ClusterAdmin
from dfs.client.api.erasure import Erasure
from dfs.client.api.inspection import Inspection
from dfs.client.api.keys import Keys
from dfs.client.api.quotas import Quotas
from dfs.client.api.servers import ServerAdmin
from dfs.client.api.snapshots import Snapshots
from dfs.client.api.versioning import Versioning
from dfs.client.appender import Appender
from dfs.client.batch_reads import ManyFetcher, ManyReader
from dfs.client.calls.attributes import as_copy, attributes_of, creator, mode_of_source
from dfs.client.core import PARALLEL, Core, check_replication
from dfs.client.core import transfers as _transfers  # noqa: F401 - now, since an upgrade may replace the files later
from dfs.client.local_files import local_error
from dfs.client.local_names import name_error, raise_skipped, refused_paths
from dfs.client.namespace import NamespaceCalls
from dfs.client.objects import ObjectTree
from dfs.client.packs import Failures, HeldItem, Packer, PackEvents, PackItem, pack_item
from dfs.client.read.chunks import ReadCounts
from dfs.client.read.download import FileChecksum
from dfs.client.read.open_file import DfsFile
from dfs.client.repacking import RepackReport, run_compaction
from dfs.client.resume.progress import FileProgress
from dfs.client.resume.upload import upload_file
from dfs.client.rpc.cluster_search import find_access
from dfs.client.rpc.connections import READ_RULES, ClusterAccess, ReadRules, read_rules
from dfs.client.rpc.paging import paged
from dfs.client.settings import Settings, settings_path
from dfs.client.transactions import Transaction
from dfs.client.unpacking import Unpacker, UnpackEvents, UnpackItem
from dfs.client.write.sources import Source, Target, named, opened
from dfs.client.write.upload import NO_CALL
from dfs.client.writer import DfsWriter, TextWriter, checked_mode
from dfs.errors import AlreadyExists, Conflict, DfsError, InvalidArgument, IsADirectory, NotADirectory, NotFound
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, FileStatus, Kind, MasterStatus, NewAttributes, NewExtent
from dfs.paths import AnyPath
from dfs.rules.checksum import Buffer

WritingMode = Literal["wb", "xb", "ab"]
Resume = bool | Literal["auto"]

TIMEOUT_S = 30.0  # default for every call
FOLLOW_PAUSE_S = 0.2  # polling interval of `follow` while the file has no open tail
TEXT_BUFFER_SIZE = 256 * 1024  # read buffer of a file opened in text mode, in bytes
LOOKUPS_MAX = 100  # attempts of `read_file` to get the attributes and the content of the same version
STAT_REUSE_S = 10.0  # how long `put` may reuse the last `stat` for its early check; the commit checks again

__all__ = ["DfsClient", "FileChecksum"]


class DfsClient(NamespaceCalls):
    """A client of one cluster. Thread-safe. Use it as a context manager or call `close`.

    A forked child must create its own client. Relative paths are resolved from `/`. Errors are from `dfs.errors`.

    `timeout_s` limits the total time of a metadata call, and the time a transfer may stall. `replication` is the number
    of replicas for new files (0: the cluster's default). `parallel` is the number of chunks read concurrently, from 1
    to 32. A nonzero `stale_s` lets `stat`, listings and reads return data up to that many seconds old; any master that
    is provably that recent can then reply, even without a leader.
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
                f"{access!r} is not a ClusterAccess; use DfsClient.connect to connect with a cluster.ini"
            )
        self._attach(
            Core(access, timeout_s=timeout_s, replication=replication, parallel=parallel, stale_s=stale_s, reads=reads)
        )

    def _attach(self, core: Core) -> None:
        super().__init__(core)
        self.access, self._replication = core.access, core.replication
        self._reader, self._upload, self._download = core.reader, core.upload, core.download
        self._known_directory = ""  # the last parent directory that `open` found to exist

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
        key_file: str | PathLike[str] | None = None,
    ) -> DfsClient:
        """Return a client of the cluster that the `dfs` command would use.

        The search order is: `key_file` (an access key) or `config`, `DFS_KEY_FILE`, `DFS_CONFIG`, the key of
        `dfs login`, `cluster.ini` in the current directory, the user's settings, the system-wide `cluster.ini`.
        `timeout_s`, `replication` and `reads` default to the user's settings (`dfs config`).
        """
        settings_file = settings_path(os.environ)
        settings = Settings.load(settings_file)
        named_config, named_key = (None if path is None else os.fspath(path) for path in (config, key_file))
        access, default_s = find_access(named_config, named_key, os.environ, settings, settings_file)
        return cls(
            access,
            timeout_s=timeout_s or settings.timeout_s or default_s,
            replication=settings.replication if replication is None else replication,
            parallel=parallel,
            stale_s=stale_s,
            reads=reads or read_rules(settings),
        )

    def __reduce__(self) -> tuple[Callable[..., DfsClient], tuple[object, ...]]:
        """Pickle the configuration only: unpickling creates a new client of the same cluster."""
        return partial(type(self), **self._core.options), (self.access,)

    def __enter__(self) -> DfsClient:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    @property
    def read_counts(self) -> ReadCounts:
        """Counters of this client's local, remote and hedged reads."""
        return self._reader.counts

    # --- metadata -----------------------------------------------------------------------------------

    def set_replication(
        self, path: AnyPath, replication: int, *, recursive: bool = False, retained: bool = False
    ) -> int:
        """Set the replication of a file, or with `recursive` of all files in a tree; return the number of files.

        A tree of more than 25,000 entries is changed in steps. After an error, call this again to finish it.

        `retained` also covers the tree's snapshots and deleted files, and needs the cluster secret. It only raises
        factors, and the result does not count those files. `path` may be in a snapshot, whose factors are never
        lowered.
        """
        check_replication(replication, least=1)
        is_node = not self.access.uses_key
        return self._set_replication(
            paths.normalise(path), replication, recursive=recursive, retained=retained, is_node=is_node
        )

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
        sparse: bool = True,
        resume: Resume = False,
        resumed: Callable[[int], None] | None = None,
    ) -> FileStatus:
        """Store a local file, bytes or a binary stream as `path`, atomically: readers never see a partial file.

        Without `overwrite`, raise `AlreadyExists` if `path` exists. A nonzero `version` replaces only that version of
        the file and raises `Conflict` otherwise. `Conflict` is also raised, and nothing is stored, if a local file
        changes while it is read. A stream is read once, from its current position to its end.

        `parents` creates missing parent directories. `progress` is called with byte counts that sum to the file size; a
        count is negative if the upload restarts. The holes of a local file stay holes unless `sparse` is false.

        A new file gets the permissions of a local source, or else 0666, less the umask. A replaced file keeps its mode,
        but does not stay readable for a class of users that cannot read the source.

        If `path` has other hard links, they keep the old content; with `version`, the file is updated under all names.

        By default, an interrupted call leaves nothing behind. With `resume`, which needs a local file, it saves its
        progress beside `path` in steps of about 2%, and the next such call sends only what is missing. `resume="auto"`
        saves only after eight seconds, as `dfs put` does, so a shorter upload takes no extra steps. `resumed`, if
        given, is called instead of `progress` for the bytes that were saved before.
        """
        check_replication(replication or 0)
        overwrite = overwrite or version > 0
        path, replication = paths.normalise(path), replication or self._replication
        is_looked_up = self._was_looked_up(path, overwrite=overwrite)
        new = self._core.new_attributes(as_copy(attributes, mode_of_source(source), may_replace=overwrite))
        commit = m.CommitFile(NO_CALL, path, (), (), replication, overwrite, parents, mtime_ms, new, version)
        source, status = opened(source), None
        if resume:
            if not isinstance(source, Path):
                raise InvalidArgument("only a local file can be resumed; give its name, or omit `resume`")
            counts = FileProgress(progress, resumed or progress)
            status = upload_file(
                self, source, commit, counts, only_if_slow=resume == "auto", is_looked_up=is_looked_up, sparse=sparse
            )
        return status or self._upload.store(
            source, commit, replication, progress, is_looked_up=is_looked_up, sparse=sparse
        )

    def _was_looked_up(self, path: str, *, overwrite: bool) -> bool:
        """Return, once, whether the last `stat` has just found a path free for a put."""
        seen, kind, at_s = self._last_stat
        self._last_stat = "", None, 0.0
        is_fresh = seen == path and not self._stale_ms and time.monotonic() - at_s < STAT_REUSE_S
        return is_fresh and (kind is None or (overwrite and kind is Kind.FILE))

    def append(
        self, source: Source, path: AnyPath, *, create: bool = True, progress: Callable[[int], None] | None = None
    ) -> FileStatus:
        """Append a local file, bytes or a binary stream to `path` atomically; `create` creates a missing file.

        Each call adds at least one extent. A file that accumulates many small extents is compacted automatically.
        """
        path = paths.normalise(path)
        new = as_copy(creator(), mode_of_source(source), may_replace=False)
        commit = m.AppendExtents(NO_CALL, path, (), (), create, new)
        return self._upload.store(opened(source), commit, self._replication, progress)

    def appender(self, path: AnyPath, *, create: bool = True, identity: bytes | None = None) -> Appender:
        """Return an `Appender` for a file; the caller must close it. `identity` resumes an earlier appender."""
        return self._core.transfers.appender(paths.normalise(path), create=create, identity=identity)

    def append_record(self, path: AnyPath, data: Buffer) -> int:
        """Append one record exactly once and return its offset. For many records, `appender` is faster."""
        with self.appender(path) as appender:
            return appender.append(data).result()

    def follow(self, path: AnyPath, *, offset: int = 0, pause_s: float = FOLLOW_PAUSE_S) -> Iterator[bytes]:
        """Yield the content from `offset`, then new data as it is committed, indefinitely, like `tail -f`.

        While no appender is active, the masters are polled every `pause_s` seconds. Raise `Conflict` if the file is
        replaced or truncated, and `NotFound` if it is deleted.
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
        """Download a file, or `length` bytes of it from `offset`, verifying checksums; return the file's status.

        A local file appears atomically, with a mode as in `put`. If it replaces a file, it keeps that file's owner
        where permitted. A device, a FIFO or an open descriptor (/dev/stdout, /dev/fd/N) is written to at its current
        offset and never replaced. A stream receives the bytes in order.

        `progress` is called with byte counts; a count is negative if the file changed and the download restarts.
        """
        return self._download.get(
            paths.normalise(path), named(target), overwrite=overwrite, offset=offset, length=length, progress=progress
        )

    def read(self, path: AnyPath, *, offset: int = 0, length: int | None = None) -> Iterator[memoryview]:
        """Yield the verified content in order, in buffers of up to 4 MiB that the caller may keep."""
        return self._download.read(paths.normalise(path), offset=offset, length=length)

    def read_file(self, path: AnyPath, *, with_xattrs: bool = False) -> tuple[FileStatus, bytes]:
        """Return the status and the complete content of one version of a file. `with_xattrs` is as in `stat`."""
        path = paths.normalise(path)
        for _ in range(LOOKUPS_MAX):
            known = self.stat(path, with_xattrs=True) if with_xattrs else None
            with self._download.open(path) as file:
                if known is None:
                    return file.status, file.read_at(0, file.size)
                if (known.inode, known.version) == (file.status.inode, file.version):
                    return replace(file.status, xattrs=known.xattrs), file.read_at(0, file.size)
        raise Conflict(f"{path!r} changed during each of {LOOKUPS_MAX} attempts to open it; try again").about(path)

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
        """Open a file for reading ("r"), writing ("w"), exclusive creation ("x") or appending ("a").

        With "b" in the mode the file is binary; otherwise it is text, by default UTF-8. Modes with "+" are not
        supported. Close the file before closing the client.

        A reader sees the version that existed when it was opened. A writer uploads data as it is written and commits it
        atomically on `close`; if its `with` block raises, nothing is stored. `parents` creates missing parent
        directories. With `commit=False`, `close` does not commit: call `commit` or `discard` on the `DfsWriter`
        afterwards.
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
        check_replication(replication or 0)
        start = self._check_writable(path, action, parents=parents)
        replication = replication or self._replication
        change = (
            m.AppendExtents(NO_CALL, path, (), (), True, creator())
            if action == "a"
            else m.CommitFile(NO_CALL, path, (), (), replication, action == "w", parents, 0, creator())
        )
        writer = DfsWriter(self._upload, change, replication, mode=f"{action}b", start=start, waits=not commit)
        return TextWriter(writer, encoding or "utf-8", errors, newline) if is_text else writer

    def _check_writable(self, path: str, action: str, *, parents: bool) -> int:
        """Raise the errors that opening a local file for writing would raise; return the initial position."""
        try:
            status = self.stat(path)
        except NotFound:
            parent = paths.parent(path)
            if parents and action == "a":  # AppendExtents does not create parent directories
                self.make_directory(parent, parents=True)
            elif not parents and self._known_directory != parent:  # check once for consecutive files in a directory
                if self.stat(parent).kind is Kind.FILE:
                    raise NotADirectory(f"{parent!r} is a file, not a directory").about(path) from None
                self._known_directory = parent
            return 0
        if status.kind is Kind.DIRECTORY:
            raise IsADirectory(f"{path!r} is a directory; give the name of a file in it").about(path)
        if action == "x":
            text = f"{path!r} already exists; open it with mode 'w' to replace it or 'a' to append to it"
            raise AlreadyExists(text).about(path)
        return status.size if action == "a" else 0

    def transaction(self, *, parents: bool = False) -> Transaction:
        """Return a `Transaction`, which commits several files atomically; `parents` creates missing directories."""
        return Transaction(self.open, parents=parents)

    def objects(self, root: AnyPath) -> ObjectTree:
        """Return the directory `root` as a flat store of objects with keys. Its path must have no symbolic links."""
        return ObjectTree(self, paths.normalise(root))

    def checksum(self, path: AnyPath) -> FileChecksum:
        """Return the CRC32C of the content, combined from the chunk checksums. Only partly used chunks are read.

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
        """Overwrite part of an existing file at `offset` atomically, extending the file if necessary.

        Writing beyond the end leaves a hole, which reads as zeros. A nonzero `version` is a precondition: raise
        `Conflict` if the file has a different version. Each call writes new chunks; the cluster compacts a file with
        many small extents in the background.
        """
        path = paths.normalise(path)
        status = self.stat(path)
        if status.kind is Kind.DIRECTORY:
            raise IsADirectory(f"{path!r} is a directory; only files can be written to")
        commit = m.WriteRange(NO_CALL, path, offset, (), (), version)
        return self._upload.store(opened(data), commit, status.replication, progress)

    def compact(self, path: AnyPath) -> FileStatus:
        """Compact a file now: merge its small extents, and reclaim the dead bytes of its chunks.

        The content, version and times do not change, and ranges that are written concurrently are skipped.
        """
        path = paths.normalise(path)
        run_compaction(self._ask, path, is_repack=False)
        return self.stat(path)

    def truncate(self, path: AnyPath, size: int) -> FileStatus:
        """Truncate or extend a file to `size` bytes atomically. The added part reads as zeros."""
        path = paths.normalise(path)
        return self._change(lambda call: m.Truncate(call, path, size), m.StatReply).status

    def punch_hole(self, path: AnyPath, offset: int, length: int, *, version: int = 0) -> FileStatus:
        """Deallocate a range of a file, which then reads as zeros. A range beyond the end extends the file.

        `version` is a precondition, as in `write_at`.
        """
        path, hole = paths.normalise(path), (NewExtent(HOLE_NUMBER, 0, length),)
        return self._change(lambda call: m.WriteRange(call, path, offset, (), hole, version), m.StatReply).status

    def concat(self, target: AnyPath, sources: Sequence[AnyPath], *, keep_sources: bool = False) -> FileStatus:
        """Append the files `sources` to the file `target` atomically, without transferring data.

        The sources are removed unless `keep_sources` is set.
        """
        target, named = paths.normalise(target), tuple(paths.normalise(source) for source in sources)
        return self._change(lambda call: m.Concat(call, target, named, keep_sources), m.StatReply).status

    # --- snapshots, quotas and erasure policies ---------------------------------------------------------------

    @property
    def snapshots(self) -> Snapshots:
        """The snapshot operations. A snapshot's content is readable under `DIRECTORY/.snapshot/NAME`."""
        return Snapshots(self._masters, self._calls, self._timeout_s, self.stat)

    @property
    def versioning(self) -> Versioning:
        """The operations on versioned directories and earlier versions."""
        return Versioning(self)

    @property
    def quotas(self) -> Quotas:
        """The directory quota operations."""
        return Quotas(self._masters, self._calls, self._timeout_s)

    @property
    def erasure(self) -> Erasure:
        """The erasure policy operations."""
        return Erasure(self._masters, self._calls, self._timeout_s)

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
        """Store many small files, packed into shared chunks and committed in batches.

        `items` is an iterable of `PackItem`, or a mapping from cluster paths to bytes or local file names. Each file is
        stored atomically and fails independently. `keeps_time` preserves the modification time and mode of local files,
        and their owner if the process runs as root.

        With `events`, the callbacks report each file, and files over 1 MiB are left to the caller. Without `events`,
        those files are stored too, and the first error is raised after all other files are stored. An error that
        affects the whole cluster, such as a timeout, is raised immediately.
        """
        check_replication(replication or 0)
        if isinstance(items, Mapping):
            items = (pack_item(source, paths.normalise(path)) for path, source in items.items())
        errors = Failures()

        def store_alone(item: PackItem) -> None:
            try:
                source, attributes = item.content if isinstance(item, HeldItem) else item.source, item.attributes
                if attributes is None and keeps_time and isinstance(source, Path):
                    attributes = attributes_of(source.stat())
                self.put(
                    source,
                    item.path,
                    overwrite=overwrite,
                    parents=parents,
                    replication=replication,
                    mtime_ms=attributes.mtime_us // 1000 if attributes and attributes.mtime_us else 0,
                    attributes=attributes,
                    version=item.version,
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
        """Yield pages of the entries below a directory with their chunk locations, each directory before its files."""
        request = m.LocateMany(paths.normalise(path), stale_ms=self._stale_ms, takes_inline=True)
        yield from paged(self._look, request, m.LocateManyReply)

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
        """Read many files and return their contents by path. Without `events`, `pages` holds the paths of the files.

        The first error is raised; `read_many` continues after one.

        With `events`, download to local files instead. `pages` then holds pairs of a `locate_many` page and the
        `UnpackItem` list to download from it; every item must satisfy `dfs.client.unpacking.is_packable`. Each local
        file appears atomically. The callbacks report each file, including those that the caller must download with
        `get`.
        """
        if events is not None:
            Unpacker(self._reader, self._locate_files, events, overwrite=overwrite).run(pages)
            return None
        found = {}
        for path, content in self.read_many(pages):
            if isinstance(content, DfsError):
                raise content
            found[path] = content
        return found

    def read_many(self, files: Iterable[AnyPath]) -> Iterator[tuple[str, bytes | DfsError]]:
        """Yield (path, content or error) for each path, in order. Files are read ahead in batches."""
        reader = many_reader(self, lambda path: self.read_file(path)[1])
        return reader.run(paths.normalise(path) for path in files)

    def get_files(
        self,
        targets: Mapping[Any, str | PathLike[str]],
        fetched: Callable[[str, Path], None] | None = None,
        *,
        overwrite: bool = True,
    ) -> None:
        """Download many files; `targets` maps each cluster path to a local path.

        Each local file appears atomically and is then reported to `fetched`, possibly from another thread. For a
        directory, an empty local directory is created. The first error is raised after all other files are downloaded.

        Of targets that the local disk does not distinguish, such as `A` and `a`, only one is downloaded.
        """
        wanted = {paths.normalise(path): os.fspath(target) for path, target in targets.items()}
        refused = refused_paths(wanted.values())
        local = {path: Path(target) for path, target in wanted.items() if target not in refused}
        fetcher = ManyFetcher(self._reader, self._locate_files, partial(self.get, overwrite=overwrite), local, fetched)
        fetcher.run(overwrite=overwrite)
        raise_skipped([name_error(path, refused[target]) for path, target in wanted.items() if target in refused])

    def _locate_files(self, batch: Sequence[str]) -> m.LocateManyReply:
        return self._look(m.LocateFiles(tuple(batch), self._stale_ms), m.LocateManyReply)

    def repack(self, path: AnyPath) -> RepackReport:
        """Reclaim the space of deleted and overwritten data now, by rewriting a tree's partly used chunks.

        File contents do not change. Files that are modified concurrently are skipped.
        """
        return run_compaction(self._ask, paths.normalise(path), is_repack=True)

    # --- the cluster ----------------------------------------------------------------------------------------

    def cluster_status(self) -> m.GetClusterStatusReply:
        """Return the leader's view of chunk servers and space."""
        return self._ask(m.GetClusterStatus(), m.GetClusterStatusReply)

    def master_statuses(self) -> builtins.list[MasterStatus | tuple[str, DfsError]]:
        """Return the status of each known master, or (address, error) for one that is unreachable."""
        found: builtins.list[MasterStatus | tuple[str, DfsError]] = []
        for answer in self.admin.masters():
            if answer.status is not None:
                found.append(answer.status)
            elif answer.error is not None:
                found.append((answer.address, answer.error))
        return found

    def as_key(self, key: m.KeyRecord) -> DfsClient:
        """Return a new client with the same settings that acts as an access key. This needs the cluster secret."""
        file = self.keys.key_file(key)
        access = ClusterAccess(self.access.cluster, file.masters, key=file.key, root=key.root, proxy=self.access.proxy)
        return type(self)(access, **self._core.options)

    @property
    def admin(self) -> ClusterAdmin:
        """The administrative operations on masters."""
        return ClusterAdmin(self._masters, self._calls, self._timeout_s)

    @property
    def keys(self) -> Keys:
        """The operations on access keys."""
        return Keys(self._masters, self._calls, self._timeout_s, self._core.key)

    @property
    def servers(self) -> ServerAdmin:
        """The administrative operations on chunk servers."""
        return ServerAdmin(self._masters, self._calls, self._timeout_s)

    @property
    def inspection(self) -> Inspection:
        """The health checks of files, replicas and nodes, as used by `dfs fsck` and `dfs doctor`."""
        return Inspection(self._masters, self._calls, self._timeout_s, self._core.pool)


def many_reader(client: DfsClient, read_alone: Callable[[str], bytes]) -> ManyReader:
    """Return the reader of `read_many`, with a function for files that no batch covers. It is not public API."""
    return ManyReader(client._reader, client._locate_files, read_alone)


def client_of(core: Core) -> DfsClient:
    """Return a client that uses an existing core. It is not part of the public API."""
    client = DfsClient.__new__(DfsClient)
    client._attach(core)
    return client

"""The `put`, `moveFromLocal` and `append` commands. The target of `put` is interpreted as in `cp`."""

from __future__ import annotations

import contextlib
import io
import os
import stat
import sys
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

import click

from dfs import paths as path_rules
from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXPECTED, LocalError, TargetExists
from dfs.cli.files.attributes import warn_of_replication
from dfs.cli.files.trash import grace_text
from dfs.cli.group import F, command, json_option, pass_cli
from dfs.cli.operands import NewNames, TransferPath, same_name
from dfs.cli.output import size_text
from dfs.cli.transfer.cluster_directories import upload_rules
from dfs.cli.transfer.filters import PatternCommand, pattern_options
from dfs.cli.transfer.runner import STREAM, Run, run_transfer
from dfs.cli.transfer.walk import local_entries, local_size, make_root
from dfs.client import DfsClient
from dfs.client.calls.attributes import attributes_of
from dfs.client.packs import PackEvents, PackItem
from dfs.errors import AlreadyExists, Conflict, DfsError, InvalidName, IsADirectory, NotADirectory, NotFound
from dfs.net.messages import REPLICATION_MAX
from dfs.net.parts import TIME_MS_MAX, Kind, NewAttributes
from dfs.small_data import PACKED_FILE_SIZE_MAX
from dfs.sync.patterns import EVERYTHING, Rules
from dfs.sync.plan import EPOCH_MS

LINE_SIZE_MAX: Final = 64 * 1024 * 1024  # longest line buffered in memory; a quarter of the largest chunk size
FULL: Final = frozenset({"disk_full", "not_enough_servers"})  # error codes that freeing space may resolve
SYSFS_SIZE_MAX: Final = 64 * 1024  # sysfs reports one page as the size of a file, whatever its content


@dataclass(frozen=True, slots=True, kw_only=True)
class PutOptions:
    """The options of an upload; `removes_source` deletes each local file afterwards."""

    force: bool
    parents: bool
    replication: int | None
    preserve: bool
    is_verbose: bool = False
    is_exact: bool = False  # -T: the target is the final name, not a directory to upload into
    skips_existing: bool = False
    is_growing: bool = False  # the sources may change while they are read
    is_dense: bool = False  # store holes as zeros
    rules: Rules = EVERYTHING  # include and exclude filters
    removes_source: bool = False


def put_options(function: F) -> F:
    """Add the options shared by `put` and `moveFromLocal`."""
    exactly = "Treat TARGET as the final name, not a directory to copy into."
    replicas = click.IntRange(1, REPLICATION_MAX)
    for option in (
        json_option,
        click.option("-v", "--verbose", "is_verbose", is_flag=True, help="Print each file uploaded."),
        click.option("-T", "--no-target-directory", "is_exact", is_flag=True, help=exactly),
        click.option("--preserve", is_flag=True, help="Preserve modes and timestamps and, as root, ownership."),
        click.option("--replication", type=replicas, metavar="N", help="Replication factor of the new files."),
        click.option("-p", "--parents", is_flag=True, help="Create missing directories in TARGET."),
        click.option("-f", "--force", is_flag=True, help="Replace existing files."),
    ):
        function = option(function)
    return function


SOURCES_AND_TARGET: Final = click.argument(
    "paths", nargs=-1, required=True, type=TransferPath(is_put=True), metavar="SOURCE... [TARGET]"
)
SKIP_EXISTING: Final = "Skip files that exist in the cluster, for example to resume an interrupted upload."
GROWING: Final = "Upload files that are still being written, up to their current size."


@command("put", cls=PatternCommand)
@SOURCES_AND_TARGET
@click.option("-r", "-R", "--recursive", is_flag=True, help="Upload directories recursively.")
@click.option("-n", "--skip-existing", "--no-clobber", "skips_existing", is_flag=True, help=SKIP_EXISTING)
@pattern_options
@click.option("--growing", "is_growing", is_flag=True, help=GROWING)
@click.option("--no-sparse", "is_dense", is_flag=True, help="Store the holes of sparse files as zeros.")
@put_options
@pass_cli
def put_command(cli: Cli, /, paths: tuple[str, ...], recursive: bool, as_json: bool, **options: Any) -> None:
    """Upload the local SOURCE... to TARGET (default: the remote current directory).

    If TARGET is an existing directory, the sources are uploaded into it. The source `-` is stdin. Each file appears
    atomically; an interrupted upload leaves the previous version intact. Sparse files stay sparse. With -f, other hard
    links of a replaced file keep the old content. Recursive uploads skip symbolic links, the nodes' data directories
    and mounts of the cluster.
    """
    if options["force"] and options["skips_existing"]:
        raise click.UsageError("-f and --skip-existing are mutually exclusive")
    _put(cli, paths, PutOptions(**options), recursive, as_json)


@command("moveFromLocal")  # the HDFS name
@SOURCES_AND_TARGET
@put_options
@pass_cli
def moveFromLocal_command(cli: Cli, /, paths: tuple[str, ...], as_json: bool, **options: Any) -> None:  # noqa: N802
    """Upload the local files SOURCE... like `put`, and remove each one once it is stored."""
    _put(cli, paths, PutOptions(**options, removes_source=True), False, as_json)


def _put(cli: Cli, typed: tuple[str, ...], options: PutOptions, recursive: bool, as_json: bool) -> None:
    sources, target_typed = (typed, ".") if len(typed) == 1 else (typed[:-1], typed[-1])
    if "" in sources:  # Path("") would upload the entire current directory
        raise click.UsageError("a local source is an empty string; is a shell variable unset?")
    if STREAM in sources and (len(sources) > 1 or len(typed) == 1 or options.removes_source):
        raise click.UsageError("stdin (-) must be the only source and needs a target name: dfs put - NAME")
    if options.is_exact and len(typed) != 2:
        raise click.UsageError("-T requires exactly one source and one target")
    is_many = len(sources) > 1 or recursive
    warn_of_replication(cli, options.replication)
    with run_transfer(cli, total_size(sources, recursive), in_parallel=is_many) as run:
        run.is_verbose = options.is_verbose and not as_json
        target, is_directory, is_there = _put_target(cli, sources, target_typed, options)
        names = NewNames()
        for source in sources:
            if source == STREAM:
                if is_directory:
                    raise IsADirectory(f"{target!r} is a directory; specify a file name for stdin")
                run.do("stdin", partial(_put_open, run, sys.stdin.buffer, target, options))
                continue
            name = path_rules.from_local(source).rstrip("/").rpartition("/")[2]
            has_name = name not in ("", ".", "..")
            own = path_rules.join(target, name) if is_directory and has_name else target
            with run.failures.catch():
                if not Path(source).is_dir():
                    if names.take(own, str(Path(source).absolute())):
                        run.do(source, partial(_put_file, run, Path(source), own, options, is_there))
                elif recursive:
                    earlier = names.merge(own, str(Path(source).absolute()))
                    if earlier is not None:
                        _put_tree(run, Path(source), own, options, earlier)
                else:
                    way = "upload it with put -r" if options.removes_source else "add -r"
                    raise LocalError(f"{source!r} is a directory; {way}")
    run.tally.subtract_missing_directories(partial(_is_there, cli))
    run.summary("stored", as_json, is_many)
    if any(failure["code"] in FULL for failure in run.failures.kept):
        _report_deleted_space(cli)
    run.failures.finish()


def _report_deleted_space(cli: Cli) -> None:
    """After a disk-full error, report how much space the trash or uncollected garbage still uses."""
    with contextlib.suppress(DfsError):
        space = cli.client.cluster_status().space
        if space.trash_size:
            size = size_text(space.trash_size)
            run_it = "`dfs expunge` empties it and reports when the space will be freed"
            click.echo(f"dfs: {cli.command}: the trash holds {size}: {run_it}", err=True)
        elif space.garbage_stored_size:
            size = size_text(space.garbage_stored_size)
            click.echo(f"dfs: {cli.command}: {size} of deleted data is still on disk{grace_text(cli)}", err=True)


def _is_there(cli: Cli, path: str) -> bool:
    try:
        return cli.client.exists(path)
    except DfsError:  # for example, an invalid name
        return False


def total_size(sources: tuple[str, ...], recursive: bool) -> int | None:
    """Return the total size for the progress bar, or None if it is unknown or stderr is not a terminal."""
    if STREAM in sources or not sys.stderr.isatty():
        return None
    total = 0
    for source in sources:
        path = Path(source)
        try:
            total += local_size(path) if recursive and path.is_dir() else path.stat().st_size
        except OSError:
            continue  # the upload itself reports the error
    return total


def _put_target(cli: Cli, sources: tuple[str, ...], typed: str, options: PutOptions) -> tuple[str, bool, bool | None]:
    """Return the absolute target path, whether it is a directory to upload into, and whether the file exists.

    The last value is None if existence has not been checked.
    """
    path = cli.resolve(typed)
    needs_directory = len(sources) > 1 or (typed.endswith("/") and not Path(sources[0]).is_dir())
    if options.is_exact and not needs_directory:
        return path, False, None
    is_directory: bool | None = None
    with contextlib.suppress(NotFound):
        is_directory = cli.client.stat(path).kind is Kind.DIRECTORY
    if not is_directory and not needs_directory:
        _reject_glob_accident(sources[0], typed, options)
        return path, False, is_directory is not None
    if is_directory is False:
        raise NotADirectory(f"target {typed!r} is a file, not a directory")
    if is_directory is None:
        if not options.parents:
            raise NotFound(f"target directory {typed!r} does not exist; add -p to create it")
        cli.client.make_directory(path, parents=True)
        return path, True, None
    return path, not options.is_exact, None


def _reject_glob_accident(source: str, target: str, options: PutOptions) -> None:
    """Refuse `put a.csv b.csv` from a shell glob, which would upload the first file under the second's name."""
    if options.is_exact or source in (target, STREAM):
        return
    if source.rpartition("/")[:2] == target.rpartition("/")[:2] and os.path.lexists(target):
        raise LocalError(
            f"{target!r} is a local file and not a remote directory; to upload both files, add a target"
            f" directory (such as .); to upload {source!r} under that name, add -T"
        )


def _put_file(run: Run, source: Path, target: str, options: PutOptions, is_there: bool | None = None) -> None:
    """Upload one file; `is_there` says whether the target exists, or is None if that has not been checked."""
    facts = source.stat()
    if not stat.S_ISREG(facts.st_mode):
        with source.open("rb") as stream:  # a pipe or a device: read until EOF
            _put_open(run, stream, target, options)
        return
    if is_there is None and options.skips_existing:
        is_there = run.cli.client.exists(target)
    if is_there and options.skips_existing:
        run.tally.add(skipped=1)
        return
    if is_there and not options.force:
        raise _exists(target)
    if options.removes_source and _is_same(run.cli, facts, target):
        raise LocalError(f"{str(source)!r} and {target!r} are the same file, accessed through a mount")
    mtime_ms, attributes = 0, None
    if options.preserve:
        mtime_ns = _stored_time_ns(run, source, facts)
        mtime_ms, attributes = max(EPOCH_MS, mtime_ns // 1_000_000), attributes_of(facts, mtime_ns)
    with opened_source(source, facts, is_growing=options.is_growing) as opened:
        try:
            _put_open(run, opened, target, options, mtime_ms, attributes)
        except Conflict as error:
            raise with_growing_hint(error, source, run.began_s) from error
    if options.removes_source:
        now = source.stat()
        if (now.st_size, now.st_mtime_ns) != (facts.st_size, facts.st_mtime_ns):
            raise LocalError(f"{str(source)!r} was modified after the upload, so it was not removed")
        source.unlink()


def _is_same(cli: Cli, local: os.stat_result, path: str) -> bool:
    """Whether a local file is the cluster file `path` seen through a mount: same inode number, size and mtime."""
    try:
        status = cli.client.stat(path)
    except NotFound:
        return False
    found = (local.st_ino, local.st_size, local.st_mtime_ns // 1000)
    return found == (status.inode, status.size, status.mtime_us)


def _put_open(
    run: Run,
    source: Path | BinaryIO,
    target: str,
    options: PutOptions,
    mtime_ms: int = 0,
    attributes: NewAttributes | None = None,
) -> None:
    try:
        status = run.cli.client.put(
            source,
            target,
            overwrite=options.force,
            parents=options.parents,
            replication=options.replication,
            mtime_ms=mtime_ms,
            attributes=attributes,
            progress=run.advance,
            sparse=not options.is_dense,
        )
    except AlreadyExists as error:
        if options.force:
            raise
        raise _exists(target) from error
    run.arrived(target, status.size)


def _exists(target: str) -> TargetExists:
    return TargetExists(repr(target))


def _put_tree(run: Run, source: Path, target: str, options: PutOptions, earlier: list[str]) -> None:
    """Upload a directory tree; `earlier` lists the source directories already uploaded to the same `target`."""
    rules = upload_rules(run, source, target, options.rules)
    make_root(run.cli.client, target, parents=options.parents)
    below = replace(options, parents=True, skips_existing=False)  # existence is checked per directory listing instead

    def marking_failure(task: Callable[[], None], directory: str) -> Callable[[], None]:
        def act() -> None:
            try:
                task()
            except EXPECTED:
                run.tally.mark_uncertain(directory)
                raise

        return act

    def needs_own_upload(facts: os.stat_result) -> bool:
        """Whether a small file must be uploaded individually instead of sharing a chunk with other small files."""
        is_undated = options.preserve and not EPOCH_MS <= facts.st_mtime_ns // 1_000_000 <= TIME_MS_MAX
        return options.is_growing or is_undated or not has_true_size(facts)

    def by_itself(item: PackItem) -> None:
        task = partial(_put_file, run, item.source, item.path, below)
        run.do(str(item.source), marking_failure(task, path_rules.parent(item.path)))

    @lru_cache(maxsize=1)  # the walk visits one directory at a time
    def files_in(directory: str) -> set[str]:
        try:
            return {entry.path for entry in run.cli.client.list(directory) if entry.kind is Kind.FILE}
        except (NotFound, NotADirectory, InvalidName):
            return set()  # the upload into this directory reports the error

    def is_there(path: str) -> bool:
        return path_rules.basename(path) in files_in(path_rules.parent(path))

    def replaced_by(path: Path) -> str | None:
        """Return the file in an earlier source directory of this command that maps to the same cluster path, if any."""
        others = (Path(tree, path.relative_to(source)) for tree in earlier)
        return next((str(one) for one in others if one.is_file() and not one.is_symlink()), None)

    def small_files() -> Iterator[PackItem]:
        for entry in local_entries(run, source, target, rules):
            item = PackItem(entry.source, entry.target)
            if entry.facts is not None and options.force and (first := replaced_by(entry.source)):
                run.failed(str(entry.source), same_name(first, str(entry.source), entry.target))
            elif entry.facts is None:
                task = partial(make_root, run.cli.client, entry.target, parents=True)
                run.do(str(entry.source), marking_failure(task, entry.target))
            elif options.skips_existing and is_there(entry.target):
                run.tally.add(skipped=1)
            elif entry.facts.st_size > PACKED_FILE_SIZE_MAX or needs_own_upload(entry.facts):
                by_itself(item)
            else:
                yield item

    def stored(item: PackItem, size: int) -> None:
        run.arrived(item.path, size)
        run.advance(size)

    def failed(item: PackItem, error: DfsError) -> None:
        run.tally.mark_uncertain(path_rules.parent(item.path))
        is_taken = isinstance(error, AlreadyExists) and not options.force
        run.failed(
            str(item.source), _exists(item.path) if is_taken else with_growing_hint(error, item.source, run.began_s)
        )

    run.cli.client.put_many(
        small_files(),
        PackEvents(stored, failed, by_itself),
        overwrite=below.force,
        parents=True,
        replication=below.replication,
        keeps_time=below.preserve,
    )


def has_true_size(facts: os.stat_result) -> bool:
    """Return False for a file with no disk blocks whose reported size may be too large, as in sysfs."""
    return facts.st_blocks > 0 or facts.st_size == 0 or facts.st_size > SYSFS_SIZE_MAX


@contextlib.contextmanager
def opened_source(path: Path, facts: os.stat_result, *, is_growing: bool) -> Iterator[Path | BinaryIO]:
    """Yield the upload source: the path itself, or a stream if the file may grow or its size is unreliable."""
    if not is_growing and has_true_size(facts):
        yield path
        return
    with path.open("rb", buffering=0) as stream:
        yield cast(BinaryIO, _FilePrefix(stream, os.fstat(stream.fileno()).st_size)) if facts.st_size else stream


class _FilePrefix(io.RawIOBase):
    """A stream over a growing file, limited to the size that it had when opened."""

    def __init__(self, file: io.FileIO, size: int) -> None:
        super().__init__()
        self._file = file
        self._left = size
        self.name = file.name

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        """Read up to the remaining size; a file that has shrunk ends early."""
        got = self._file.readinto(memoryview(buffer)[: self._left])
        self._left -= got
        return got


def _stored_time_ns(run: Run, path: Path, facts: os.stat_result) -> int:
    """Return the mtime to store for a file, with a warning if it is out of range and has to be clamped."""
    time_ns = run.cli.client.stored_time_ns(facts.st_mtime_ns)
    if facts.st_mtime_ns < time_ns:
        year = output.utc_time(time_ns // 1_000_000)[:4]
        run.skip(f"{path}: modification time is before {year}; stored as {year}-01-01")
    elif facts.st_mtime_ns // 1_000_000 > TIME_MS_MAX:
        run.skip(f"{path}: modification time is after the year 9999; stored as 9999-12-31")
    return time_ns


def with_growing_hint(error: DfsError, path: Path, since_s: float) -> DfsError:
    """Add a --growing hint to the error of a file that changed while being read; return other errors unchanged."""
    if not isinstance(error, Conflict):
        return error
    try:
        has_changed = path.stat().st_mtime >= since_s
    except OSError:
        has_changed = False
    return Conflict(f"{error.message}, or add --growing to upload its current content") if has_changed else error


@command("append")
@click.argument("paths", nargs=-1, required=True, type=TransferPath(is_put=True), metavar="SOURCE... TARGET")
@click.option("-c", "--no-create", is_flag=True, help="Fail if TARGET does not exist.")
@click.option("-l", "--lines", is_flag=True, help="Append each line as a separate record as soon as it is read.")
@click.option("--growing", is_flag=True, help="Append files that are still being written, up to their current size.")
@pass_cli
def append_command(cli: Cli, paths: tuple[str, ...], no_create: bool, lines: bool, growing: bool) -> None:
    """Append the local SOURCE... to the remote file TARGET, creating it if necessary.

    Each source is appended atomically. With --lines, each line is atomic instead, and may interleave with records from
    other clients. The source `-` is stdin.
    """
    if len(paths) < 2:
        raise click.UsageError("specify at least one local file (or -) and the remote file to append to")
    if paths.count(STREAM) > 1:
        raise click.UsageError("stdin (-) can be read only once")
    target = cli.resolve(paths[-1])
    if paths[-1].endswith("/"):
        raise IsADirectory(f"{paths[-1]!r} names a directory; the target must be a file")
    with run_transfer(cli, total_size(paths[:-1], False), in_parallel=False) as run:

        def add(stream: BinaryIO) -> None:
            if lines:
                append_lines(cli.client, stream, target, create=not no_create, advance=run.advance)
            else:
                cli.client.append(stream, target, create=not no_create, progress=run.advance)

        for source in paths[:-1]:
            with run.failures.catch():
                if source == STREAM:
                    add(sys.stdin.buffer)
                    continue
                path = Path(source)
                if path.is_dir():
                    raise LocalError(f"{source!r} is a directory; append takes files")
                if path.exists() and (lines or not path.is_file()):
                    with path.open("rb") as stream:
                        add(stream)
                    continue
                with opened_source(path, path.stat(), is_growing=growing) as opened:
                    try:
                        cli.client.append(opened, target, create=not no_create, progress=run.advance)
                    except Conflict as error:
                        raise with_growing_hint(error, path, run.began_s) from error
    run.failures.finish()


def append_lines(
    client: DfsClient, stream: BinaryIO, target: str, *, create: bool, advance: Callable[[int], None]
) -> None:
    """Append each line of a stream as one record; return when all are acknowledged.

    An empty stream still creates the file if `create` is set. A final line without a newline is also a record.
    """
    waiting: deque[tuple[int, Future[int]]] = deque()
    count = 0

    def settle() -> None:
        size, outcome = waiting.popleft()
        outcome.result()
        advance(size)

    with client.appender(target, create=create) as appender:
        while line := stream.readline(LINE_SIZE_MAX + 1):
            if len(line) > LINE_SIZE_MAX:
                raise LocalError(f"line {count + 1} is longer than {LINE_SIZE_MAX} bytes; append without --lines")
            waiting.append((len(line), appender.append(line)))
            count += 1
            while waiting and waiting[0][1].done():
                settle()
        while waiting:
            settle()
    if not count:
        client.append(io.BytesIO(), target, create=create)

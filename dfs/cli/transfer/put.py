"""The verbs `put`, `moveFromLocal` and `append`. A target of `put` means what it means to `cp`."""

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
from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXPECTED, LocalError, TargetExists
from dfs.cli.files.attributes import warn_of_replication
from dfs.cli.files.trash import grace_text
from dfs.cli.group import F, json_option, pass_cli, verb
from dfs.cli.operands import NewNames, TransferPath, same_name
from dfs.cli.output import size_text
from dfs.cli.transfer.cluster_directories import upload_rules
from dfs.cli.transfer.filters import PatternVerb, pattern_options
from dfs.cli.transfer.runner import STREAM, Run, run_transfer
from dfs.cli.transfer.walk import local_entries, local_size, make_root
from dfs.client import DfsClient
from dfs.client.attributes import attributes_of
from dfs.client.packs import PACKED_FILE_SIZE_MAX, PackEvents, PackItem
from dfs.errors import AlreadyExists, Conflict, DfsError, InvalidName, IsADirectory, NotADirectory, NotFound
from dfs.net.messages import REPLICATION_MAX
from dfs.net.parts import TIME_MS_MAX, Kind, NewAttributes
from dfs.sync.large_files import time_ms
from dfs.sync.patterns import EVERYTHING, Rules

LINE_SIZE_MAX: Final = 64 * 1024 * 1024  # bytes of a line that is held in memory; a quarter of the largest chunk
FULL: Final = frozenset({"disk_full", "not_enough_servers"})  # codes of errors that space may help against
MADE_SIZE_MAX: Final = 64 * 1024  # bytes that /sys claims for a file: a page, whatever is in it


@dataclass(frozen=True, slots=True, kw_only=True)
class PutOptions:
    """How to store, as typed; `removes_source` takes the local file away afterwards."""

    force: bool
    parents: bool
    replication: int | None
    preserve: bool
    is_verbose: bool = False
    is_exact: bool = False  # the target is the new name, never a place
    skips_existing: bool = False
    is_growing: bool = False  # the sources may change while they are read
    rules: Rules = EVERYTHING  # what takes part of a tree
    removes_source: bool = False


def put_options(function: F) -> F:
    """Add what `put` and `moveFromLocal` share."""
    exactly, replicas = "TARGET is the new name, never a place.", click.IntRange(1, REPLICATION_MAX)
    for option in (
        json_option,
        click.option("-v", "--verbose", "is_verbose", is_flag=True, help="Name each file that is stored."),
        click.option("-T", "--no-target-directory", "is_exact", is_flag=True, help=exactly),
        click.option("--preserve", is_flag=True, help="Keep modes and times; as root owners, too."),
        click.option("--replication", type=replicas, metavar="N", help="Replicas of the new files."),
        click.option("-p", "--parents", is_flag=True, help="Make missing directories of TARGET."),
        click.option("-f", "--force", is_flag=True, help="Replace existing files."),
    ):
        function = option(function)
    return function


SOURCES_AND_TARGET: Final = click.argument(
    "paths", nargs=-1, required=True, type=TransferPath(is_put=True), metavar="SOURCE... [TARGET]"
)
SKIP_EXISTING: Final = "Leave remote files alone that exist: go on with an interrupted put."
GROWING: Final = "Store files that others write to, as far as they are there now."


@verb("put", cls=PatternVerb)
@SOURCES_AND_TARGET
@click.option("-r", "-R", "--recursive", is_flag=True, help="Directories with all they hold.")
@click.option("-n", "--skip-existing", "--no-clobber", "skips_existing", is_flag=True, help=SKIP_EXISTING)
@pattern_options
@click.option("--growing", "is_growing", is_flag=True, help=GROWING)
@put_options
@pass_cli
def put_verb(cli: Cli, /, paths: tuple[str, ...], recursive: bool, as_json: bool, **options: Any) -> None:
    """Store local SOURCE... as or in the remote TARGET (default: the current directory).

    An existing directory as TARGET takes the sources in under their own names. The source `-` is stdin. Each file
    appears complete or not at all; an interrupted put leaves the old one. Of trees, symbolic links are
    skipped, and the cluster itself: its data on this machine, and folders in which it is mounted.
    """
    if options["force"] and options["skips_existing"]:
        raise click.UsageError("-f and --skip-existing contradict each other; give one of them")
    _put(cli, paths, PutOptions(**options), recursive, as_json)


@verb("moveFromLocal")  # hdfs users know it by this name
@SOURCES_AND_TARGET
@put_options
@pass_cli
def moveFromLocal_verb(cli: Cli, /, paths: tuple[str, ...], as_json: bool, **options: Any) -> None:  # noqa: N802
    """Store local files SOURCE... like `put`, and remove each here as soon as it is stored."""
    _put(cli, paths, PutOptions(**options, removes_source=True), False, as_json)


def _put(cli: Cli, typed: tuple[str, ...], options: PutOptions, recursive: bool, as_json: bool) -> None:
    sources, target_typed = (typed, ".") if len(typed) == 1 else (typed[:-1], typed[-1])
    if "" in sources:  # Path("") would be the current folder, with all it holds
        raise click.UsageError("a local source is empty; is a variable of your script unset?")
    if STREAM in sources and (len(sources) > 1 or len(typed) == 1 or options.removes_source):
        raise click.UsageError("stdin (-) is stored alone and under a name: dfs put - NAME")
    if options.is_exact and len(typed) != 2:
        raise click.UsageError("with -T give one source and one target")
    is_many = len(sources) > 1 or recursive
    warn_of_replication(cli, options.replication)
    with run_transfer(cli, total_size(sources, recursive), in_parallel=is_many) as run:
        run.is_verbose = options.is_verbose and not as_json
        target, is_directory, is_there = _put_target(cli, sources, target_typed, options)
        names = NewNames()
        for source in sources:
            if source == STREAM:
                if is_directory:
                    raise IsADirectory(f"{target!r} is a directory; give stdin a file name in it")
                run.do("stdin", partial(_put_open, run, sys.stdin.buffer, target, options))
                continue
            name = source.rstrip("/").rpartition("/")[2]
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
                    way = "its files are moved with put -r" if options.removes_source else "add -r"
                    raise LocalError(f"{source!r} is a directory; {way}")
    run.tally.leave_out_missing(partial(_is_there, cli))
    run.summary("stored", as_json, is_many)
    if any(failure["code"] in FULL for failure in run.failures.kept):
        _tell_what_is_deleted(cli)
    run.failures.finish()


def _tell_what_is_deleted(cli: Cli) -> None:
    """Tell who finds the disks full that what he has deleted is still there, if it is."""
    with contextlib.suppress(DfsError):
        space = cli.client.cluster_status().space
        if space.trash_size:
            size = size_text(space.trash_size)
            run_it = "`dfs expunge` empties it, and says when the space is free"
            click.echo(f"dfs: {cli.verb}: the trash holds {size}: {run_it}", err=True)
        elif space.garbage_stored_size:
            size = size_text(space.garbage_stored_size)
            click.echo(f"dfs: {cli.verb}: {size} that were deleted are still there{grace_text(cli)}", err=True)


def _is_there(cli: Cli, path: str) -> bool:
    try:
        return cli.client.exists(path)
    except DfsError:  # a name that no path can have
        return False


def total_size(sources: tuple[str, ...], recursive: bool) -> int | None:
    """Return the bytes to store, for the progress bar only: without a watcher nobody counts."""
    if STREAM in sources or not sys.stderr.isatty():
        return None
    total = 0
    for source in sources:
        path = Path(source)
        try:
            total += local_size(path) if recursive and path.is_dir() else path.stat().st_size
        except OSError:
            continue  # reported when it is its turn
    return total


def _put_target(cli: Cli, sources: tuple[str, ...], typed: str, options: PutOptions) -> tuple[str, bool, bool | None]:
    """Return the stored path of the target, whether the sources go into it, and, if not, whether it exists.

    None: nobody has looked whether the names of the new files are taken.
    """
    path = cli.resolve(typed)
    needs_directory = len(sources) > 1 or (typed.endswith("/") and not Path(sources[0]).is_dir())
    if options.is_exact and not needs_directory:
        return path, False, None
    is_directory: bool | None = None
    with contextlib.suppress(NotFound):
        is_directory = cli.client.stat(path).kind is Kind.DIRECTORY
    if not is_directory and not needs_directory:
        _check_meant(sources[0], typed, options)
        return path, False, is_directory is not None
    if is_directory is False:
        raise NotADirectory(f"target {typed!r} is a file, not a directory")
    if is_directory is None:
        if not options.parents:
            raise NotFound(f"target directory {typed!r} does not exist; add -p to make it")
        cli.client.make_directory(path, parents=True)
        return path, True, None
    return path, not options.is_exact, None


def _check_meant(source: str, target: str, options: PutOptions) -> None:
    """Refuse two names that the shell made of `*.csv`: the first file would get the name of the second."""
    if options.is_exact or source in (target, STREAM):
        return
    if source.rpartition("/")[:2] == target.rpartition("/")[:2] and os.path.lexists(target):
        raise LocalError(
            f"{target!r} is a local file, too, and no remote directory; to store both add the directory where they go"
            f" (. is the current one), to store {source!r} under that name add -T"
        )


def _put_file(run: Run, source: Path, target: str, options: PutOptions, is_there: bool | None = None) -> None:
    """Store a file; `is_there`: whether something has its new name, None when nobody has looked."""
    facts = source.stat()
    if not stat.S_ISREG(facts.st_mode):
        with source.open("rb") as stream:  # a pipe or a device: read it to its end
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
        raise LocalError(f"{str(source)!r} is {target!r} itself, seen in a mounted folder")
    mtime_ms = stored_time_ms(run, source, facts) if options.preserve else 0
    attributes = attributes_of(facts) if options.preserve and mtime_ms else None
    with opened_source(source, facts, is_growing=options.is_growing) as opened:
        try:
            _put_open(run, opened, target, options, mtime_ms, attributes)
        except Conflict as error:
            raise explained(error, source, run.began_s) from error
    if options.removes_source:
        now = source.stat()
        if (now.st_size, now.st_mtime_ns) != (facts.st_size, facts.st_mtime_ns):
            raise LocalError(f"{str(source)!r} was written to after it was stored; it stays here, with all it holds")
        source.unlink()


def _is_same(cli: Cli, local: os.stat_result, path: str) -> bool:
    """Whether a local file is that of the cluster: a mounted folder shows its number, size and time."""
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
        )
    except AlreadyExists as error:
        if options.force:
            raise
        raise _exists(target) from error
    run.arrived(target, status.size)


def _exists(target: str) -> TargetExists:
    return TargetExists(repr(target))


def _put_tree(run: Run, source: Path, target: str, options: PutOptions, earlier: list[str]) -> None:
    """Store a tree; `earlier`: those that were stored there by the same command."""
    rules = upload_rules(run, source, target, options.rules)
    make_root(run.cli.client, target, parents=options.parents)
    below = replace(options, parents=True, skips_existing=False)  # whole directories are looked at for that

    def doubting(task: Callable[[], None], directory: str) -> Callable[[], None]:
        def act() -> None:
            try:
                task()
            except EXPECTED:
                run.tally.doubt(directory)
                raise

        return act

    def is_odd(facts: os.stat_result) -> bool:
        """Whether a small file is not simply read and packed with others."""
        is_undated = options.preserve and time_ms(facts) != facts.st_mtime_ns // 1_000_000
        return options.is_growing or is_undated or not has_true_size(facts)

    def by_itself(item: PackItem) -> None:
        task = partial(_put_file, run, item.source, item.path, below)
        run.do(str(item.source), doubting(task, path_rules.parent(item.path)))

    @lru_cache(maxsize=1)  # a walk asks about one directory after the other
    def files_in(directory: str) -> set[str]:
        try:
            return {entry.path for entry in run.cli.client.list(directory) if entry.kind is Kind.FILE}
        except (NotFound, NotADirectory, InvalidName):
            return set()  # whoever stores something there hears of it

    def is_there(path: str) -> bool:
        return path_rules.basename(path) in files_in(path_rules.parent(path))

    def replaced_by(path: Path) -> str | None:
        """Return the file of an earlier tree whose place this one would take."""
        others = (Path(tree, path.relative_to(source)) for tree in earlier)
        return next((str(one) for one in others if one.is_file() and not one.is_symlink()), None)

    def small_files() -> Iterator[PackItem]:
        for entry in local_entries(run, source, target, rules):
            item = PackItem(entry.source, entry.target)
            if entry.facts is not None and options.force and (first := replaced_by(entry.source)):
                run.failed(str(entry.source), same_name(first, str(entry.source), entry.target))
            elif entry.facts is None:
                task = partial(make_root, run.cli.client, entry.target, parents=True)
                run.do(str(entry.source), doubting(task, entry.target))
            elif options.skips_existing and is_there(entry.target):
                run.tally.add(skipped=1)
            elif entry.facts.st_size > PACKED_FILE_SIZE_MAX or is_odd(entry.facts):
                by_itself(item)
            else:
                yield item

    def stored(item: PackItem, size: int) -> None:
        run.arrived(item.path, size)
        run.advance(size)

    def failed(item: PackItem, error: DfsError) -> None:
        run.tally.doubt(path_rules.parent(item.path))
        is_taken = isinstance(error, AlreadyExists) and not options.force
        run.failed(str(item.source), _exists(item.path) if is_taken else explained(error, item.source, run.began_s))

    run.cli.client.put_many(
        small_files(),
        PackEvents(stored, failed, by_itself),
        overwrite=below.force,
        parents=True,
        replication=below.replication,
        keeps_time=below.preserve,
    )


def has_true_size(facts: os.stat_result) -> bool:
    """Return False for a file that takes no disk and may be shorter than it says, as those of /sys."""
    return facts.st_blocks > 0 or facts.st_size == 0 or facts.st_size > MADE_SIZE_MAX


@contextlib.contextmanager
def opened_source(path: Path, facts: os.stat_result, *, is_growing: bool) -> Iterator[Path | BinaryIO]:
    """Yield a file as the client takes it: by its path when it must not change, else as a stream of what is there."""
    if not is_growing and has_true_size(facts):
        yield path
        return
    with path.open("rb", buffering=0) as stream:
        yield cast(BinaryIO, _Beginning(stream, os.fstat(stream.fileno()).st_size)) if facts.st_size else stream


class _Beginning(io.RawIOBase):
    """The first bytes of a file that goes on growing: as many as there were when it was opened."""

    def __init__(self, file: io.FileIO, size: int) -> None:
        super().__init__()
        self._file = file
        self._left = size
        self.name = file.name

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        """Fill what is wanted of the rest; a file that became shorter ends early."""
        got = self._file.readinto(memoryview(buffer)[: self._left])
        self._left -= got
        return got


def stored_time_ms(run: Run, path: Path, facts: os.stat_result) -> int:
    """Return the time to store for a file; say so when it is another one."""
    if facts.st_mtime_ns < 0:
        run.skip(f"{path}: its time is before 1970, which cannot be kept; it is stored as 1970-01-01")
    elif facts.st_mtime_ns // 1_000_000 > TIME_MS_MAX:
        run.skip(f"{path}: its time is after the year 9999, which cannot be kept; it is stored as 9999-12-31")
    return time_ms(facts)


def explained(error: DfsError, path: Path, since_s: float) -> DfsError:
    """Return the error of a file that changed while it was read with the option that helps; any other as it is."""
    if not isinstance(error, Conflict):
        return error
    try:
        has_changed = path.stat().st_mtime >= since_s
    except OSError:
        has_changed = False
    return Conflict(f"{error.message}, or add --growing to store what it holds now") if has_changed else error


@verb("append")
@click.argument("paths", nargs=-1, required=True, type=TransferPath(is_put=True), metavar="SOURCE... TARGET")
@click.option("-c", "--no-create", is_flag=True, help="TARGET must exist.")
@click.option("-l", "--lines", is_flag=True, help="Each line is a record of its own, stored as it comes.")
@click.option("--growing", is_flag=True, help="Add files that others write to, as far as they are there now.")
@pass_cli
def append_verb(cli: Cli, paths: tuple[str, ...], no_create: bool, lines: bool, growing: bool) -> None:
    """Add local SOURCE... at the end of the remote file TARGET, which is made when missing.

    Each source is added whole or not at all; with --lines each line is, between those of other programs that append to
    the same file. The source `-` is stdin.
    """
    if len(paths) < 2:
        raise click.UsageError("give one or more local files (or -) and the remote file to append to")
    if paths.count(STREAM) > 1:
        raise click.UsageError("stdin (-) can be read only once")
    target = cli.resolve(paths[-1])
    if paths[-1].endswith("/"):
        raise IsADirectory(f"{paths[-1]!r} is the name of a directory; give that of a file")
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
                        raise explained(error, path, run.began_s) from error
    run.failures.finish()


def append_lines(
    client: DfsClient, stream: BinaryIO, target: str, *, create: bool, advance: Callable[[int], None]
) -> None:
    """Append each line of a stream, as it comes, as one record; return when all are stored.

    An empty stream makes the file when it may. A last line without newline is a record, too.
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

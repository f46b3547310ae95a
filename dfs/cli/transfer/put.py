"""The `put`, `moveFromLocal` and `append` commands. The target of `put` is interpreted as in `cp`."""

import contextlib
import io
import os
import sys
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, BinaryIO, Final

import click

from dfs import paths as path_rules
from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.files.attributes import warn_of_replication
from dfs.cli.files.trash import grace_text
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.operands import NewNames, TransferPath
from dfs.cli.output import size_text
from dfs.cli.transfer.bandwidth import bwlimit_option
from dfs.cli.transfer.cluster_directories import upload_rules
from dfs.cli.transfer.filters import PatternCommand, pattern_options
from dfs.cli.transfer.runner import STREAM, run_transfer
from dfs.client import DfsClient
from dfs.client.calls.attributes import as_copy, creator, mode_of_source
from dfs.errors import Conflict, DfsError, IsADirectory, LocalError, NotADirectory, NotFound
from dfs.net.messages import REPLICATION_MAX
from dfs.net.parts import Kind
from dfs.rules.inheritance import is_private
from dfs.sync.patterns import EVERYTHING, Rules
from dfs.sync.put import PutOptions, put_file, put_stream, put_tree
from dfs.sync.sources import opened_source, with_growing_hint
from dfs.sync.walk import local_sizes
from dfs.system import presence
from dfs.system.console import expand_wildcards
from dfs.system.directories import with_slashes
from dfs.system.file_names import LongPath

LINE_SIZE_MAX: Final = 64 * 1024 * 1024  # longest line buffered in memory; a quarter of the largest chunk size
FULL: Final = frozenset({"disk_full", "not_enough_servers"})  # error codes that freeing space may resolve


def put_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options shared by `put` and `moveFromLocal`."""
    exactly = "Treat TARGET as the final name, not a directory to copy into."
    parents = "Create missing directories in TARGET. To keep modes and timestamps, use --preserve."
    replicas = click.IntRange(1, REPLICATION_MAX)
    for option in (
        json_option,
        click.option("-v", "--verbose", "is_verbose", is_flag=True, help="Print each file uploaded."),
        click.option("-T", "--no-target-directory", "is_exact", is_flag=True, help=exactly),
        click.option("--preserve", is_flag=True, help="Preserve modes and timestamps and, as root, ownership."),
        click.option("--replication", type=replicas, metavar="N", help="Replication factor of the new files."),
        click.option("-p", "--parents", is_flag=True, help=parents),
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
@bwlimit_option
@put_options
@pass_cli
def put_command(cli: Cli, /, paths: tuple[str, ...], recursive: bool, as_json: bool, **options: Any) -> None:
    """Upload the local SOURCE... to TARGET (default: the remote current directory).

    If TARGET is an existing directory, the sources are uploaded into it. The source `-` is stdin. Each file appears
    atomically; an interrupted upload leaves the previous version intact. Sparse files stay sparse. A copy has the
    permissions of its source, less the umask. With -f, a replaced file keeps its owner and mode, unless the source is
    more private.

    Recursive uploads skip symbolic links, the nodes' data directories and mounts of the cluster. S3 metadata, extended
    attributes and ACLs are not copied; `dfs sync -aXA` copies them.
    """
    if options["force"] and options["skips_existing"]:
        raise click.UsageError("-f and --skip-existing are mutually exclusive")
    _put(cli, paths, recursive=recursive, as_json=as_json, **options)


@command("moveFromLocal")  # the HDFS name
@SOURCES_AND_TARGET
@put_options
@pass_cli
def moveFromLocal_command(cli: Cli, /, paths: tuple[str, ...], as_json: bool, **options: Any) -> None:  # noqa: N802
    """Upload the local files SOURCE... like `put`, and remove each one once it is stored."""
    _put(cli, paths, recursive=False, as_json=as_json, removes_source=True, **options)


def _put(
    cli: Cli,
    typed: tuple[str, ...],
    *,
    recursive: bool,
    as_json: bool,
    is_verbose: bool,
    is_exact: bool,
    rules: Rules = EVERYTHING,
    **flags: Any,
) -> None:
    options = PutOptions(**flags)
    sources, target_typed = (typed, ".") if len(typed) == 1 else (typed[:-1], typed[-1])
    if "" in sources:  # Path("") would upload the entire current directory
        raise click.UsageError("a local source is an empty string; is a shell variable unset?")
    sources = _expanded(sources)
    if STREAM in sources and (len(sources) > 1 or len(typed) == 1 or options.removes_source):
        raise click.UsageError("stdin (-) must be the only source and needs a target name: dfs put - NAME")
    if is_exact and (len(typed), len(sources)) != (2, 1):
        raise click.UsageError("-T requires exactly one source and one target")
    is_many, is_verbose = len(sources) > 1 or recursive, is_verbose and not as_json
    warn_of_replication(cli, options.replication)
    with run_transfer(cli, None, in_parallel=is_many, is_verbose=is_verbose) as run:
        if STREAM not in sources:
            run.reporter.count(_sizes(sources, rules if recursive else None))
        target, is_directory, exists = _put_target(cli, sources, target_typed, is_exact, options.parents)
        names = NewNames()
        for source in sources:
            if source == STREAM:
                if is_directory:
                    raise IsADirectory(f"{target!r} is a directory; specify a file name for stdin")
                run.do("stdin", partial(put_stream, run, sys.stdin.buffer, target, options))
                continue
            name = path_rules.from_local(with_slashes(os.path.splitdrive(source)[1])).rstrip("/").rpartition("/")[2]
            has_name = name not in ("", ".", "..")
            own = path_rules.join(target, name) if is_directory and has_name else target
            with run.catch():
                if not presence.is_dir(LongPath(source)):
                    if names.take(own, str(LongPath(source).absolute())):
                        run.do(source, partial(put_file, run, LongPath(source), own, options, exists))
                elif recursive:
                    earlier = names.merge(own, str(LongPath(source).absolute()))
                    if earlier is not None:
                        root = LongPath(source)
                        put_tree(run, root, own, options, upload_rules(run, root, own, rules), earlier)
                else:
                    hint = "upload it with put -r" if options.removes_source else "add -r"
                    raise LocalError(f"{source!r} is a directory; {hint}")
    run.tally.subtract_missing_directories(partial(_exists, cli))
    run.summary("stored", as_json, is_many)
    if any(failure["code"] in FULL for failure in run.failures.kept):
        _report_deleted_space(cli)
    run.failures.finish()


def _expanded(sources: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(match for source in sources for match in expand_wildcards(source))


def _report_deleted_space(cli: Cli) -> None:
    """After a disk-full error, report what the trash, uncollected garbage and snapshots still hold."""
    with contextlib.suppress(DfsError):
        space = cli.client.cluster_status().space
        if space.trash_size:
            size = size_text(space.trash_size)
            hint = "`dfs trash empty` empties it and reports when the space will be freed"
            output.notice(f"dfs: {cli.command}: the trash holds {size}: {hint}")
        elif space.garbage_stored_size:
            size = size_text(space.garbage_stored_size)
            when = grace_text(cli, is_garbage=True)
            output.notice(f"dfs: {cli.command}: {size} of deleted data is still on disk{when}")
        if space.snapshot_count:
            hint = "`dfs snapshot du` shows how much each holds"
            output.notice(f"dfs: {cli.command}: snapshots keep the space of deleted files: {hint}")


def _exists(cli: Cli, path: str) -> bool:
    try:
        return cli.client.exists(path)
    except DfsError:  # for example, an invalid name
        return False


def _sizes(sources: tuple[str, ...], rules: Rules | None = None) -> Iterator[int]:
    """Yield the sizes of the files to upload, for the progress bar. `rules` is None unless the upload is recursive."""
    for source in map(LongPath, sources):
        with contextlib.suppress(OSError):  # the upload itself reports the error
            if not presence.is_dir(source):
                yield source.stat().st_size
            elif rules is not None:
                yield from local_sizes(source, rules)


def _put_target(
    cli: Cli, sources: tuple[str, ...], typed: str, is_exact: bool, parents: bool
) -> tuple[str, bool, bool | None]:
    """Return the absolute target path, whether it is a directory to upload into, and whether the file exists.

    The last value is None if existence has not been checked.
    """
    path = cli.resolve(typed)
    needs_directory = len(sources) > 1 or (typed.endswith("/") and not presence.is_dir(LongPath(sources[0])))
    if is_exact and not needs_directory:
        return path, False, None
    is_directory: bool | None = None
    with contextlib.suppress(NotFound):
        is_directory = cli.client.stat(path).kind is Kind.DIRECTORY
    if not is_directory and not needs_directory:
        if not is_exact:
            _reject_glob_accident(sources[0], typed)
        return path, False, is_directory is not None
    if is_directory is False:
        raise NotADirectory(f"target {typed!r} is a file, not a directory")
    if is_directory is None:
        if not parents:
            raise NotFound(f"target directory {typed!r} does not exist; add -p to create it")
        cli.client.make_directory(path, parents=True)
        return path, True, None
    return path, not is_exact, None


def _reject_glob_accident(source: str, target: str) -> None:
    """Refuse `put a.csv b.csv` from a shell glob, which would upload the first file under the second's name."""
    if source in (target, STREAM):
        return
    if with_slashes(source).rpartition("/")[:2] == with_slashes(target).rpartition("/")[:2] and os.path.lexists(target):
        raise LocalError(
            f"{target!r} is a local file and not a remote directory; to upload both files, add a target"
            f" directory (such as .); to upload {source!r} under that name, add -T"
        )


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
    sources = _expanded(paths[:-1])
    with run_transfer(cli, None if STREAM in sources else sum(_sizes(sources)), in_parallel=False) as run:

        def add(stream: BinaryIO) -> None:
            if lines:
                append_lines(cli.client, stream, target, create=not no_create, advance=run.advance)
            else:
                cli.client.append(stream, target, create=not no_create, progress=run.advance)

        for source in sources:
            with run.catch():
                if source == STREAM:
                    add(sys.stdin.buffer)
                    continue
                path = LongPath(source)
                if presence.is_dir(path):
                    raise LocalError(f"{source!r} is a directory; append takes files")
                source_mode = mode_of_source(path)
                if (
                    (lines or growing) and is_private(source_mode) and not no_create
                ):  # the upload of a stream knows no mode
                    cli.client.create_file(target, as_copy(creator(), source_mode, may_replace=False), exclusive=False)
                if presence.exists(path) and (lines or not presence.is_file(path)):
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

"""The `get` and `getmerge` commands: download files and trees. Targets are interpreted as in `cp`."""

import os
import sys
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import click

from dfs import paths as path_rules
from dfs.cli.context import Cli
from dfs.cli.group import command, json_option, pass_cli, stale_option
from dfs.cli.operands import CONTENT_SIZE_MAX, NewNames, Operand, TransferPath, operands, statuses, with_contents
from dfs.cli.transfer.bandwidth import bwlimit_option
from dfs.cli.transfer.cluster_directories import download_rules
from dfs.cli.transfer.filters import PatternCommand, pattern_options
from dfs.cli.transfer.runner import Run, run_transfer
from dfs.cli.transfer.targets import check_target, is_stdout
from dfs.client.local_files import replacing
from dfs.client.local_names import LocalNames, name_error
from dfs.errors import IsADirectory, LocalError
from dfs.net.parts import Kind
from dfs.rules.inheritance import replaced_mode
from dfs.sync.get import Downloader
from dfs.sync.patterns import Rules
from dfs.sync.walk import remote_sizes
from dfs.system import presence
from dfs.system.directories import with_slashes
from dfs.system.file_names import LongPath
from dfs.system.files import PUBLIC_MODE

SKIP_EXISTING = "Skip files that exist locally, for example to resume an interrupted download."


@command("get", cls=PatternCommand)
@click.argument("paths", nargs=-1, required=True, type=TransferPath(is_put=False), metavar="SOURCE... [TARGET]")
@click.option("-r", "-R", "--recursive", is_flag=True, help="Download directories recursively.")
@click.option("-f", "--force", is_flag=True, help="Replace existing local files.")
@click.option("-p", "--preserve", is_flag=True, help="Preserve modes and timestamps and, as root, ownership.")
@click.option("-n", "--skip-existing", "--no-clobber", "skips_existing", is_flag=True, help=SKIP_EXISTING)
@pattern_options
@click.option("-v", "--verbose", is_flag=True, help="Print each file downloaded.")
@bwlimit_option
@json_option
@stale_option
@pass_cli
def get_command(
    cli: Cli, /, paths: tuple[str, ...], recursive: bool, verbose: bool, as_json: bool, rules: Rules, **options: Any
) -> None:
    """Download SOURCE... to the local TARGET (default: the current directory; `-` is stdout).

    If TARGET is an existing directory, the sources are downloaded into it. All data is verified against its checksums,
    and each file appears atomically. A copy has the permissions of its source, less the umask. With -f, a replaced file
    keeps its owner and mode, unless the source is more private. A device or a FIFO is written into, never replaced.

    The nodes' data directories and mounts of the cluster under TARGET are skipped. S3 metadata, extended attributes and
    ACLs are not copied; `dfs sync -aXA` copies them.
    """
    typed, target = (paths, ".") if len(paths) == 1 else (paths[:-1], paths[-1])
    if not target:  # Path("") would mean the current directory
        raise click.UsageError("the local target is an empty string; is a shell variable unset?")
    if options["force"] and options["skips_existing"]:
        raise click.UsageError("-f and --skip-existing are mutually exclusive")
    if is_stdout(target):
        for operand, content in with_contents(cli, operands(cli, typed)):
            with cli.failures.catch():
                _write(cli, operand, content, sys.stdout.buffer)
        sys.stdout.buffer.flush()
        return
    check_target(cli, Path(target))
    sources = []
    for operand, status in statuses(cli, typed):
        if status.kind is Kind.DIRECTORY and not recursive:
            cli.failures.add(IsADirectory(f"{operand.typed!r} is a directory; add -r"))
        else:
            sources.append((operand, status))
    if not sources:
        return
    here = LongPath(target)
    is_directory, is_many = presence.is_dir(here), len(typed) > 1 or len(sources) > 1
    if not is_directory and (is_many or (with_slashes(target).endswith("/") and sources[0][1].kind is Kind.FILE)):
        raise LocalError(f"the local target {target!r} is not a directory; create it first, or choose another target")
    in_parallel = is_many or recursive
    total = sum(status.size for _, status in sources if status.kind is Kind.FILE)
    trees = [operand.path for operand, status in sources if status.kind is Kind.DIRECTORY]
    with run_transfer(cli, total, in_parallel=in_parallel, is_verbose=verbose and not as_json) as run:
        # The size of a directory includes old versions and excluded files.
        run.reporter.count(size for tree in trees for size in remote_sizes(run.client, tree, rules))
        downloader = Downloader(run, partial(check_target, cli), **options)
        names, batched = NewNames(), {}
        derived = {path_rules.basename(operand.path) for operand, _ in sources if is_directory} - {""}
        refused = LocalNames(here).refused("", derived)
        for operand, status in sources:
            with run.catch():
                name = path_rules.basename(operand.path)
                if name in refused:
                    raise name_error(operand.path, refused[name])
                local = here / path_rules.to_local(name) if name in derived else here
                if status.kind is Kind.DIRECTORY:
                    earlier = names.merge(str(local), operand.path)
                    if earlier is not None:
                        tree_rules = _tree_rules(run, operand.path, local, rules)
                        downloader.get_tree(operand.path, status.mode, local, tree_rules, earlier)
                elif not names.take(str(local), operand.path):
                    continue
                elif operand.is_small_file(CONTENT_SIZE_MAX) and not os.path.lexists(local):
                    batched[operand.path] = status.size, local
                else:
                    run.do(operand.typed, partial(downloader.get_file, status.size, operand.path, local))
        with run.catch():
            downloader.get_files(batched)
    run.summary("fetched", as_json, in_parallel)
    cli.failures.absorb(run.failures)


def _write(cli: Cli, operand: Operand, content: bytes | None, stream: BinaryIO) -> None:
    if content is None:
        cli.client.get(operand.path, stream)
    else:
        stream.write(content)


def _tree_rules(run: Run, root: str, local: Path, rules: Rules) -> Rules:
    """Return `rules` extended to skip the cluster's own directories below `local`, and report those."""
    rules, skipped = download_rules(run.cli, root, local, rules)
    for directory in skipped:
        run.skipped(f"{directory}: skipped: this directory belongs to the cluster")
    return rules


@command("getmerge")  # the HDFS name
@click.argument("paths", nargs=-1, required=True, type=TransferPath(is_put=False), metavar="SOURCE... TARGET")
@click.option("-nl", "--newline", is_flag=True, help="Add a newline after each file.")
@stale_option
@pass_cli
def getmerge_command(cli: Cli, paths: tuple[str, ...], newline: bool) -> None:
    """Download files and concatenate them into the local file TARGET (`-` is stdout).

    For a directory, the files directly in it are included.
    """
    if len(paths) < 2:
        raise click.UsageError("specify at least one remote file or directory, and a local file")
    if not is_stdout(paths[-1]):
        check_target(cli, Path(paths[-1]))
    sources, mode = [], PUBLIC_MODE
    for operand, status in statuses(cli, paths[:-1]):
        mode = replaced_mode(mode, status.mode)
        if status.kind is Kind.FILE:
            sources.append(operand)
            continue
        for entry in cli.client.list(operand.path):
            if entry.kind is Kind.FILE:
                sources.append(operand.child(entry.path, entry))
                mode = replaced_mode(mode, entry.mode)
    with nullcontext(sys.stdout.buffer) if is_stdout(paths[-1]) else replacing(LongPath(paths[-1]), mode) as stream:
        for operand, content in with_contents(cli, sources):
            _write(cli, operand, content, stream)
            stream.write(b"\n" if newline else b"")
        stream.flush()
        cli.failures.finish()  # raises inside the block, so no partial target is created

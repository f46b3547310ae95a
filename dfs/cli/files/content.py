"""The `truncate`, `concat` and `compact` commands, which rearrange the extents of files."""

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import command, pass_cli
from dfs.cli.operands import REMOTE, operands
from dfs.cli.quantities import Size


@command("truncate")
@click.option("-s", "--size", type=Size(), required=True, metavar="SIZE", help="New file size, such as 100, 64K or 1M.")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@pass_cli
def truncate_command(cli: Cli, paths: tuple[str, ...], size: int) -> None:
    """Shrink or extend each of PATHS to SIZE, atomically.

    Truncated data is lost unless a snapshot contains it. Extending a file adds a hole, which reads as zeros and uses no
    disk space.
    """
    for operand in operands(cli, paths):
        with cli.failures.catch():
            cli.client.truncate(operand.path, size)


@command("concat")
@click.argument("paths", nargs=-1, required=True, type=REMOTE, metavar="TARGET SOURCE...")
@click.option("-k", "--keep", is_flag=True, help="Keep the source files.")
@pass_cli
def concat_command(cli: Cli, paths: tuple[str, ...], keep: bool) -> None:
    """Append the files SOURCE... to TARGET atomically, without copying data.

    The sources are removed unless --keep is given. They are appended in argument order; the matches of a pattern are
    sorted by name.
    """
    if len(paths) < 2:
        raise click.UsageError("specify a target and at least one source")
    sources = [operand.path for operand in operands(cli, paths[1:])]
    if not cli.failures.count:
        with cli.failures.catch():
            status = cli.client.concat(cli.resolve(paths[0]), sources, keep_sources=keep)
            count = output.count_text(len(sources), "file")
            output.message(f"added {count}: {output.display(status.path)} has {output.size_text(status.size)}")


@command("compact")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@pass_cli
def compact_command(cli: Cli, paths: tuple[str, ...]) -> None:
    """Compact PATHS now: merge their small extents, and reclaim overwritten or truncated data.

    The leader also does this in the background, once a file is fragmented enough. The content and the timestamps do not
    change, holes stay holes, and data that snapshots or copies share stays shared.
    """
    for operand in operands(cli, paths):
        with cli.failures.catch():
            before = cli.client.stat(operand.path).extent_count
            after = cli.client.compact(operand.path).extent_count
            output.message(f"{operand.shown}: {output.count_text(before, 'extent')}, now {after}")

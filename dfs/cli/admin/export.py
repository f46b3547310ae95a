"""The `admin export` command."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, pass_cli
from dfs.cli.transfer.targets import check_target, is_stdout
from dfs.client.local_files import is_special, replacing
from dfs.errors import LocalError
from dfs.system import presence
lazy from dfs.admin.recovery import exports

DATA_DIR: Final = click.Path(file_okay=False, path_type=Path)
DATA_DIR_HELP: Final = "Read the state from the data directory of a stopped master instead of the leader."
EXPORT_MODE: Final = 0o600  # an export lists every path, so only its owner may read it


@click.command("export", cls=Command)
@click.argument("file", required=False, default="-", type=click.Path(dir_okay=False))
@click.option("-f", "--force", is_flag=True, help="Overwrite FILE if it exists.")
@click.option("--folder", "data_dir", type=DATA_DIR, metavar="DATA_DIR", help=DATA_DIR_HELP)
@pass_cli
def admin_export(cli: Cli, file: str, force: bool, data_dir: Path | None) -> None:
    """Export a consistent copy of the cluster's metadata to FILE as JSON lines.

    FILE defaults to `-` (stdout). The export contains the namespace, extents, chunk map, servers, trash and sessions,
    but no chunk data. Its last line has record counts and a checksum. The leader keeps serving requests during the
    export, and keeps the chunks that it references for export_keep.
    """
    file = "-" if is_stdout(file) else file
    if file != "-":
        check_target(cli, Path(file))
    is_file = file != "-" and not is_special(Path(file))
    if is_file and not force and presence.exists(Path(file)):
        raise LocalError(f"{file!r} exists; add -f to replace it")
    with contextlib.ExitStack() as stack:
        if data_dir is None:
            source = stack.enter_context(exports.leader_state(cli.client, file, Path(file).parent if is_file else None))
        else:
            exports.require_here(data_dir, cli.client_config)
            source = exports.stopped_state(data_dir, lambda text: output.notice(f"dfs: {cli.command}: {text}"))
        target = stack.enter_context(_export_target(file))
        count, size = exports.write_export(source, cli.access()[0].cluster, target)
    if file != "-":
        records, name = output.count_text(count, "record"), output.display(file)
        output.message(f"exported {records} of log index {source.log_index} to {name} ({output.size_text(size)})")


@contextlib.contextmanager
def _export_target(file: str) -> Iterator[BinaryIO]:
    """Yield stdout, or a temporary file that is renamed to `file` on success."""
    if file == "-":
        sys.stdout.flush()
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    with replacing(Path(file), EXPORT_MODE) as stream:
        yield stream

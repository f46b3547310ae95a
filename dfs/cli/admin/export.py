"""The `admin export` command."""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final, cast

import click

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.group import Command, pass_cli
from dfs.cli.transfer.targets import check_target, is_stdout
from dfs.client.local_files import is_special, local_error, replacing
from dfs.clock import SYSTEM_CLOCK
from dfs.config import host_of
from dfs.errors import DfsError, LocalError, NotFound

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
    from dfs.master.admin.data_directory import RAFT_DIRECTORY
    from dfs.master.admin.export import export_lines
    from dfs.master.backup.offline_exports import request_pin
    from dfs.master.raft_state import MasterState
    from dfs.master.state.queries.lineage import summarize
    from dfs.raft.storage.checkpoint import read_pieces, verify_checkpoint
    from dfs.raft.storage.offline import read_data_dir

    file = "-" if is_stdout(file) else file
    if file != "-":
        check_target(cli, Path(file))
    is_file = file != "-" and not is_special(Path(file))
    if is_file and not force and Path(file).exists():
        raise LocalError(f"{file!r} exists; add -f to replace it")
    with contextlib.ExitStack() as stack:
        if data_dir is None:
            directory = Path(file).parent if is_file else None
            try:
                fetched = stack.enter_context(
                    tempfile.TemporaryFile(dir=directory)
                )  # unlinked, so nothing is left behind
            except OSError as error:
                raise local_error(error, "create", file) from None
            cli.client.admin.fetch_state(cast(BinaryIO, fetched))
            fetched.flush()
            index = verify_checkpoint(_rewound_path(fetched.fileno())).index
            pieces = read_pieces(_rewound_path(fetched.fileno()))
        else:
            _require_here(cli, data_dir)
            state = MasterState()
            index = read_data_dir(data_dir, state).index
            pieces, summary = state.dump(), summarize(state.parts)
            changed = (
                f"last change {output.utc_time(summary.changed_date_ms)}" if summary.changed_ms else "never changed"
            )
            held = f"{data_dir} holds {output.count_text(summary.file_count, 'file')}, {changed}"
            click.echo(f"dfs: {cli.command}: {held}; `dfs admin recover` compares it with the backups", err=True)
            try:
                if (data_dir / RAFT_DIRECTORY).exists():  # no master starts with a state that was set aside
                    request_pin(state, data_dir, SYSTEM_CLOCK.wall_ms())
            except DfsError as error:
                click.echo(f"dfs: {cli.command}: warning: the export will not be pinned: {error.message}", err=True)
        count = size = 0
        target = stack.enter_context(_export_target(file))
        for line in export_lines(pieces, cluster=cli.access()[0].cluster, log_index=index):
            count, size = count + 1, size + target.write(line)
    if file != "-":
        records, name = output.count_text(count - 2, "record"), output.display(file)
        output.line(f"exported {records} of log index {index} to {name} ({output.size_text(size)})")


def _require_here(cli: Cli, data_dir: Path) -> None:
    """Raise `NotFound`, naming the right machine, if a missing directory is that of a master elsewhere."""
    from dfs.net.sockets import is_own_address

    config = None if os.path.lexists(data_dir) else cli.client_config()
    masters = [it for it in (config.masters if config else ()) if it.data_dir == data_dir.absolute()]
    if masters and not any(is_own_address(it.address) for it in masters):
        places = ", ".join(f"master {it.name} is on {host_of(it.address)}" for it in masters)
        raise NotFound(f"{data_dir} does not exist on this machine; {places}, so run this command there")


def _rewound_path(fd: int) -> Path:
    """Return a path that opens an unnamed file at its start."""
    os.lseek(fd, 0, os.SEEK_SET)  # on macOS, opening /dev/fd/N duplicates the descriptor and shares its offset
    path = Path(f"/proc/self/fd/{fd}")
    return path if path.exists() else Path(f"/dev/fd/{fd}")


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

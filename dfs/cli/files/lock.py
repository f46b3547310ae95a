"""The verb `lock`: one command at a time, over all machines."""

from __future__ import annotations

import subprocess
from typing import Final

import click

from dfs.cli.context import Cli
from dfs.cli.exit_codes import EXIT_FAILED, EXIT_NOT_FOUND, LocalError
from dfs.cli.group import pass_cli, verb
from dfs.cli.operands import REMOTE
from dfs.errors import FileLocked

EXIT_SIGNALLED: Final = 128  # plus the number of the signal, as shells have it


@verb("lock", context_settings={"allow_interspersed_args": False})
@click.argument("path", type=REMOTE)
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="-- COMMAND...")
@click.option("-s", "--shared", is_flag=True, help="Let others who say --shared run at the same time.")
@click.option("-n", "--nonblock", is_flag=True, help="End at once when the file is locked.")
@click.option("-w", "--wait", type=click.FloatRange(min=0), metavar="SECONDS", help="Wait for at most so long.")
@click.option(
    "-E",
    "--conflict-exit-code",
    type=click.IntRange(0, 255),
    default=EXIT_FAILED,
    metavar="CODE",
    help="The exit code when the file stays locked (default 1).",
)
@pass_cli
def lock_verb(
    cli: Cli,
    path: str,
    command: tuple[str, ...],
    shared: bool,
    nonblock: bool,
    wait: float | None,
    conflict_exit_code: int,
) -> None:
    """Run COMMAND while the file PATH is locked against all others who lock it, on whatever machine.

    A missing file is made. The exit code is that of COMMAND. See flock(1), whose options these are.
    """
    command = command[command[0] == "--" :]
    if not command:
        raise click.UsageError("there is no COMMAND behind `--`")
    try:
        with cli.client.lock(cli.resolve(path), shared=shared, timeout_s=0.0 if nonblock else wait):
            code = _run(command)
    except FileLocked as error:
        raise LocalError(error.message, conflict_exit_code) from None
    raise click.exceptions.Exit(code if code >= 0 else EXIT_SIGNALLED - code)


def _run(command: tuple[str, ...]) -> int:
    """Run a program to its end, whatever happens to this one: the file stays locked until then."""
    try:
        process = subprocess.Popen(command)  # noqa: S603 - what the user typed
    except FileNotFoundError:
        raise LocalError(f"there is no program {command[0]!r}", EXIT_NOT_FOUND) from None
    try:
        return process.wait()
    except BaseException:  # Ctrl-C reaches both, SIGTERM this one
        process.terminate()
        process.wait()
        raise

"""The commands `snapshot pull` and `snapshot promote`."""

import dataclasses
import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, Final

import click

from dfs import mirror, paths
from dfs.cli import output
from dfs.cli.context import Cli, without_address
from dfs.cli.exit_codes import EXIT_FAILED, CommandError, describe, report
from dfs.cli.group import Command, json_option, pass_cli
from dfs.cli.operands import REMOTE
from dfs.cli.progress import Progress
from dfs.cli.quantities import Count, Duration, Rate
from dfs.client import DfsClient
from dfs.errors import ConfigError, DfsError, Fenced, InvalidArgument, NotADirectory, NotFound
from dfs.mirror.guards import is_same_cluster
from dfs.net.parts import SnapshotStatus
from dfs.rules.formatting import names_text, shell_quote
from dfs.system.signals import handled

REPORT_S: Final = 60.0  # between two lines of progress, if stderr is not a terminal
BWLIMIT_HELP: Final = "Receive at most RATE per second, such as 10M. A plain number means KiB, and 0 no limit."
_COUNT: Final = Count(min=0)


@click.command("pull", cls=Command)
@click.option("--from", "source_key", required=True, metavar="KEY_FILE", help="A key of the source with read and list.")
@click.argument("source")
@click.argument("target", type=REMOTE)
@click.option("--follow", is_flag=True, help="Keep pulling new snapshots, and retry after errors.")
@click.option("--interval", "interval_s", type=Duration(), default="30s", help="With --follow (default: 30s).")
@click.option("--verify", is_flag=True, help="Compare both snapshots in full, and copy again what differs.")
@click.option("--bwlimit", "rate", type=Rate(), default=0, help=BWLIMIT_HELP)
@click.option("--max-age", "max_age_s", type=Duration(), help="Report a mirror older than this (default: 26h).")
@click.option("--keep", "last", type=_COUNT, metavar="N", help="Keep the last N pulled snapshots.")
@click.option("--hourly", type=_COUNT, metavar="N", help="Keep the first snapshot of N hours.")
@click.option("--daily", type=_COUNT, metavar="N", help="Keep the first snapshot of N days.")
@click.option("--weekly", type=_COUNT, metavar="N", help="Keep the first snapshot of N weeks.")
@click.option("--force", is_flag=True, help="Accept a promoted TARGET, another source, or unrelated files.")
@click.option("-q", "--quiet", is_flag=True, help="Print only warnings and errors.")
@json_option
@pass_cli
def pull_command(
    cli: Cli,
    /,
    source_key: str,
    source: str,
    target: str,
    follow: bool,
    interval_s: float,
    verify: bool,
    rate: int,
    max_age_s: float | None,
    force: bool,
    quiet: bool,
    as_json: bool,
    **counts: int | None,
) -> None:
    """Mirror the newest snapshot of SOURCE in another cluster to TARGET, and take the same snapshot there.

    Only changes are transferred, and an interrupted pull resumes. Local changes in TARGET are saved in a snapshot and
    then reverted. If an entry cannot be pulled, the command lists it, finishes the rest, and fails.

    The retention and --max-age stay in effect for later pulls. The default retention is --keep 12 --hourly 24 --daily
    30 --weekly 12.
    """
    if follow and force:
        raise click.UsageError("--force cannot be used with --follow, which would undo a promotion; pull once first")
    given = {name: count for name, count in counts.items() if count is not None}
    options: dict[str, Any] = {"rate": rate, "force": force}
    listed: set[str] = set()  # the missing entries that were reported
    options["max_age_s"] = None if max_age_s is None else int(max_age_s)

    def pull_once(verifies: bool) -> mirror.PullResult:
        started_s = time.monotonic()
        if follow:
            _require_mirror(cli.client, cli.resolve(target))
        with (
            DfsClient.connect(key_file=source_key, timeout_s=cli.timeout_s) as remote,
            _Events(cli, quiet, listed) as events,
        ):
            directory = paths.normalise(paths.from_local(without_address(source)), remote.access.root)
            sites = remote, directory, cli.client, cli.resolve(target)
            result = mirror.pull(*sites, verify=verifies, retention=given, events=events, **options)
            listed.clear()
            if result.newer:
                cli.warn_once(
                    f"the source no longer has snapshot {output.display(result.newer)}, which is its newest here"
                )
            if result.omitted_versions:
                cli.warn_once(f"old file versions and locks are not mirrored: {result.omitted_versions}")
            if is_same_cluster(remote, cli.client):
                cli.warn_once("the source is in this cluster, so the mirror does not protect against its loss")
        if result.is_new or verifies or not follow:
            _print(result, time.monotonic() - started_s, as_json, quiet=quiet, is_verified=verifies, follow=follow)
        return result

    if follow:
        _follow(cli, pull_once, interval_s, verify=verify)
    elif (result := pull_once(verify)).differences:
        raise CommandError(_differences_text(result), EXIT_FAILED)
    elif not (result.is_new or result.newer):
        _warn_if_changed(cli, cli.resolve(target), result.snapshot)


def _is_mirror(client: DfsClient, path: str) -> bool:
    path = client.realpath(path)
    return any(it.directory == path for it in client.snapshots.mirrors(path))


def _warn_if_changed(cli: Cli, path: str, snapshot: str) -> None:
    with suppress(NotFound, NotADirectory):  # an entry was removed during the comparison
        if not any(cli.client.snapshots.changed_paths(path, snapshot)):
            return
    command = f"dfs snapshot diff {shell_quote(path)} {shell_quote(snapshot)}"
    cli.warn_once(f"the directory itself differs from the snapshot; see: {command}")


def _require_mirror(client: DfsClient, path: str) -> None:
    """Keep a forgotten service from reverting a directory that was promoted, and has no pulled snapshots left."""
    with suppress(NotFound):
        if not _is_mirror(client, path) and any(client.list(path, limit=1)):
            raise Fenced(
                f"{paths.shown(path)} has files and is not a mirror; to replace them, pull once without --follow"
            )


def _follow(cli: Cli, pull_once: Callable[[bool], mirror.PullResult], interval_s: float, *, verify: bool) -> None:
    """Pull until a signal, or an error that needs another command line. Repeated errors are reported once."""
    last_error = verified = ""
    with handled(lambda *_: sys.exit(0), [signal.SIGTERM]):
        while True:
            try:
                result = pull_once(False)
                if verify and result.snapshot != verified:
                    result = pull_once(True)
                    verified = result.snapshot
                if result.differences:
                    report(cli.command, output.escape_controls(_differences_text(result)))
                if last_error:
                    report(cli.command, "the mirror is up to date again")
                last_error = ""
            except ConfigError, Fenced, InvalidArgument:
                raise
            except DfsError as error:
                if describe(error) != last_error:
                    report(cli.command, f"{describe(error)} (retrying)")
                last_error = describe(error)
            time.sleep(interval_s)


def _differences_text(result: mirror.PullResult) -> str:
    count, names = output.count_text(len(result.differences), "path"), names_text(map(paths.shown, result.differences))
    earlier = "`dfs fsck --snapshots` lists any earlier snapshots that stay damaged"
    return f"{count} differed from the source: {names}; snapshot {result.snapshot!r} has new copies; {earlier}"


def _print(
    result: mirror.PullResult, seconds: float, as_json: bool, *, quiet: bool, is_verified: bool, follow: bool
) -> None:
    name = output.display(result.snapshot)
    if as_json:
        document = {**dataclasses.asdict(result), "seconds": round(seconds, 3)}
        output.line(output.json_text(document, indent=None if follow else 2))
    elif not quiet:
        amounts = f"{output.count_text(result.change_count, 'change')}, {output.size_text(result.received_size)}"
        pulled = f"pulled {name} ({amounts} in {output.duration_text(seconds)})"
        output.message(pulled if result.is_new else f"the source's newest snapshot is already here: {name}")
        if is_verified and not result.differences:
            output.message(f"verified {name}")
        output.lines(f"removed {output.display(removed)}" for removed in result.removed)
    sys.stdout.flush()


class _Events(mirror.PullEvents, ExitStack):
    """Shows a progress bar on a terminal, and otherwise one line per minute."""

    def __init__(self, cli: Cli, is_quiet: bool, listed: set[str]) -> None:
        super().__init__()
        self._command, self._is_quiet, self._listed = cli.command, is_quiet, listed
        self._progress = self.enter_context(Progress("", None))
        self._size, self._reported_s = 0, time.monotonic()

    def started(self, snapshot: SnapshotStatus, base: str, is_first: bool) -> None:
        self.close()
        total = snapshot.size if is_first else None
        self._progress = self.enter_context(Progress(output.display(snapshot.name), total))
        if not (base or is_first or self._is_quiet):
            self._note("no common snapshot can be used, so all entries are compared")

    def verifying(self) -> None:
        self.close()
        self._progress = self.enter_context(Progress("verify", None))

    def received(self, size: int) -> None:
        if self._is_quiet:
            return
        self._size += size
        self._progress.advance(size)
        if time.monotonic() - self._reported_s >= REPORT_S and not sys.stderr.isatty():
            self._reported_s = time.monotonic()
            self._note(f"received {output.size_text(self._size)}")

    def saved(self, snapshot: str) -> None:
        self._note(f"warning: the target has local changes; they are saved in snapshot {snapshot}, and reverted")

    def kept(self, snapshot: str) -> None:
        self._note(f"warning: the source has lost changes that were pulled; snapshot {snapshot} keeps them")

    def omitted(self, path: str, reason: str) -> None:
        if path not in self._listed:
            self._listed.add(path)
            self._note(output.escape_controls(f"missing {paths.shown(path)}: {reason}"))

    def _note(self, text: str) -> None:
        self._progress.note(f"dfs: {self._command}: {text}")


@click.command("promote", cls=Command)
@click.argument("directory", type=REMOTE)
@json_option
@pass_cli
def promote_command(cli: Cli, directory: str, as_json: bool) -> None:
    """End the mirror DIRECTORY, to use it in place of its source.

    The command stops a running pull, and rolls back an unfinished one. Later pulls need --force. The snapshots stay.
    """
    path = cli.resolve(directory)
    done = mirror.promote(cli.client, path)
    if as_json:
        output.print_json(dataclasses.asdict(done))
    else:
        last = f"; the last pulled snapshot is {output.display(done.snapshot)} of {output.local_time(done.taken_ms)}"
        output.message(f"promoted {output.display(path)}{last if done.snapshot else ''}")
        if done.rolled_back_to:
            output.message(f"rolled back an unfinished pull to snapshot {output.display(done.rolled_back_to)}")
    if done.snapshot:
        _warn_if_changed(cli, path, done.snapshot)
    elif not done.rolled_back_to:
        cli.warn_once("no pull was finished, so the directory has only a part of the source's files")
    if done.newer:
        command = f"dfs snapshot restore {shell_quote(path)} {shell_quote(done.newer)}"
        cli.warn_once(f"the mirror also has a newer snapshot, which the source had removed; to use it: {command}")
    if done.missing_count:
        count, names = output.count_text(done.missing_count, "entry is", "entries are"), map(paths.shown, done.missing)
        more = ", and others" if done.missing_count > len(done.missing) else ""
        cli.warn_once(f"{count} missing or out of date: {', '.join(names)}{more}")
    if done.is_suspect:
        command = f"dfs fsck --verify {shell_quote(path)}"
        cli.warn_once(f"damaged files were found, and their repair has not finished; list them: {command}")
    if done.saved:
        what = "any repairs and local changes" if done.is_suspect else "local changes"
        cli.warn_once(f"the rollback reverted {what}; they are saved in snapshot {done.saved}")

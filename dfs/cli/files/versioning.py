"""The command `versions`."""

import math
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from typing import Any, Final

import click

from dfs import paths
from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import Failures
from dfs.cli.group import Command, SubcommandGroup, human_option, json_option, pass_cli
from dfs.cli.operands import REMOTE, REMOTE_DIRECTORY
from dfs.cli.output import count_text, display
from dfs.cli.quantities import Count, Duration, parse_time
from dfs.cli.versions import deleted_below_text, no_snapshot_text, share_text
from dfs.client.calls.versions import Version
from dfs.client.versioning.documents import restore_json, version_json
from dfs.client.versioning.locks import LockReport, survey_locks
from dfs.client.versioning.lookup import entry_at, listed_time
from dfs.client.versioning.report import VersionsReport
from dfs.documents import versioning_json
from dfs.errors import NotFound, NotPermitted
from dfs.net.messages import DAY_MS, DefaultRetention, VersioningState, VersioningStatus
from dfs.net.parts import Kind
from dfs.net.stamps import LockMode
from dfs.rules.formatting import shell_quote
from dfs.runtime.clock import SYSTEM_CLOCK

ALIGNED_ROWS_MAX: Final = 1000  # a longer listing is printed in parts
ERRORS_SHOWN_MAX: Final = 10  # a locked directory has one for each version
_ROUNDED_TIME: Final = re.compile(r".+[T ]\d\d:\d\d(?P<seconds>:\d\d)?(?:Z|[+-][\d:]+)?")

_retain_option = click.option(
    "--retain", type=Duration(), metavar="DAYS", help="How long --lock protects a version, such as 30d."
)
_bypass_option = click.option(
    "--bypass-governance", "bypass", is_flag=True, help="Override governance mode; a key needs the govern right."
)


class _KeepDuration(Duration):
    """Expiry is permanent, so `6m` must not be mistaken for six months."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if str(value).strip().lower().endswith("m"):
            self.fail(f"{value!r} could mean minutes or months; use s, h or d, such as 180d", param, ctx)
        return super().convert(value, param, ctx)


@click.group("versions", cls=SubcommandGroup, default="ls")
def versions_command() -> None:
    """Keep, list, restore and delete the earlier versions of files.

    A versioned directory keeps each file that is replaced or deleted, through any interface. `ls` and `restore` also
    find a path in the trash and in snapshots.
    """


@versions_command.command("set", cls=Command)
@click.argument("directory", type=REMOTE_DIRECTORY)
@click.option(
    "--keep", type=_KeepDuration(), help="Keep a version this long after it is replaced, such as 30d; 0d unsets."
)
@click.option("--keep-count", type=Count(0), metavar="N", help="Keep the newest N old versions of a file; 0 unsets.")
@click.option("--suspend", is_flag=True, help="Make no new versions, but keep the old ones.")
@click.option("--off", is_flag=True, help="End versioning. The old versions must be deleted first.")
@click.option(
    "--lock", type=click.Choice(["governance", "compliance", "none"]), help="Lock each new version in this mode."
)
@_retain_option
@click.option(
    "--allow-compliance",
    type=Duration(),
    metavar="DAYS",
    help="Let keys lock versions in compliance mode for up to this long; 0d unsets.",
)
@_bypass_option
@json_option
@pass_cli
def versions_set(
    cli: Cli,
    directory: str,
    keep: float | None,
    keep_count: int | None,
    suspend: bool,
    off: bool,
    lock: str | None,
    retain: float | None,
    allow_compliance: float | None,
    bypass: bool,
    as_json: bool,
) -> None:
    """Enable versioning for DIRECTORY, or change its settings.

    Old versions stay until you delete them, unless --keep or --keep-count is set. If both are set, a version expires
    only when it exceeds both. Without --suspend, the command resumes suspended versioning.

    After --lock or --allow-compliance, versioning can no longer be suspended or turned off. In compliance mode, not
    even the administrator can delete a locked version. Shortening or removing the default lock needs
    --bypass-governance.
    """
    if off and (suspend or keep or keep_count or lock or allow_compliance):
        raise click.UsageError("--off cannot be combined with other settings")
    state = VersioningState.OFF if off else VersioningState.SUSPENDED if suspend else VersioningState.ENABLED
    keep_s, retention = None if keep is None else math.ceil(keep), _retention(lock, retain)
    allowed_days = None if allow_compliance is None else _whole_days("--allow-compliance", allow_compliance, 0)
    path = cli.resolve(directory)
    may_resume = state is VersioningState.ENABLED and (keep, keep_count) != (None, None)
    before = cli.client.versioning.effective(path) if may_resume else None
    try:
        root = cli.client.versioning.set(
            path,
            state,
            keep_s=keep_s,
            keep_count=keep_count,
            retention=retention,
            bypass=bypass,
            allow_compliance_days=allowed_days,
        )
    except NotPermitted as error:
        raise NotPermitted(f"{error}{'' if bypass else '; add --bypass-governance'}") from error
    if as_json:
        output.print_json(versioning_json(root))
    else:
        output.message(_settings_text(root))
    if before is not None and before.settings.state is VersioningState.SUSPENDED and not root.settings.has_locks:
        cli.warn_once("versioning was suspended, and is now enabled; to keep it suspended, repeat this with --suspend")
    if allowed_days is not None and not cli.client.cluster_status().needs_compliance_consent:
        cli.warn_once("--allow-compliance limits no key while compliance_consent is off on the masters")
    if retain or allowed_days:
        _warn_about_locks(cli, root)


def _warn_about_locks(cli: Cli, root: VersioningStatus) -> None:
    shown, quoted = display(root.path), shell_quote(root.path)
    if not any(quota.stored_size for quota in cli.client.quotas.effective(root.path)):
        cli.warn_once(
            f"{shown} has no space quota, so locked versions can fill the cluster; "
            f"set one with `dfs quota set {quoted} --bytes SIZE`"
        )
    for coverage in survey_locks(cli.client, [root], SYSTEM_CLOCK.wall_ms()):
        if coverage.has_gaps or coverage.is_partial:
            cli.warn_once(f"{shown}: {coverage.text}; run `dfs versions lock {quoted}`")


@versions_command.command("lock", cls=Command)
@click.argument("typed", type=REMOTE, metavar="PATH")
@click.option("--lock", type=click.Choice(["governance", "compliance"]), help="Use this mode instead of the default.")
@_retain_option
@_bypass_option
@json_option
@pass_cli
def versions_lock(cli: Cli, typed: str, lock: str | None, retain: float | None, bypass: bool, as_json: bool) -> None:
    """Lock the current files at and below PATH, and extend their locks.

    The period starts now, and is the directory's default unless --lock and --retain are given. No lock is weakened.
    Changing one from governance to compliance mode needs --bypass-governance. Exits with 1 if a file cannot be locked.
    """
    retention, path = _retention(lock, retain), cli.resolve(typed)
    report = cli.client.versioning.lock(path, retention, bypass=bypass)
    _record_failures(cli, report)
    mode, until_ms = report.lock.mode.name.lower(), report.lock.until_ms
    if as_json:
        result = {"lock": mode, "locked_until_ms": until_ms, **output.fields(report, "locked_count unchanged_count")}
        output.print_json({"path": path, **result, **cli.failures.as_json()})
    else:
        output.message(
            f"{display(path)}: {count_text(report.locked_count, 'file')} locked in {mode} mode until "
            f"{output.local_time(until_ms)}, {report.unchanged_count} unchanged{_failed_text(cli.failures)}"
        )


def _retention(lock: str | None, retain_s: float | None) -> DefaultRetention | None:
    if (lock in (None, "none")) != (retain_s is None):
        raise click.UsageError("use --retain together with --lock governance or --lock compliance")
    days = 0 if retain_s is None else _whole_days("--retain", retain_s, 1)
    return None if lock is None else DefaultRetention(LockMode[lock.upper()], days)


def _whole_days(option: str, duration_s: float, days_min: int) -> int:
    days, rest = divmod(round(duration_s * 1000), DAY_MS)
    if rest or days < days_min:
        raise click.UsageError(f"{option} takes whole days, such as 30d")
    return days


def _settings_text(root: VersioningStatus) -> str:
    settings, retention = root.settings, root.settings.retention
    where = " at the source of this mirror" if root.is_mirrored else ""
    clauses = [f"versioning is {settings.state.name.lower()}{where}"]
    days, rest = divmod(settings.keep_s * 1000, DAY_MS)
    age = output.duration_text(settings.keep_s) if rest else count_text(days, "day")
    newest = f"the newest {settings.keep_count} of each file"
    if settings.keep_s:
        clauses.append(f"old versions expire after {age}{f', except {newest}' if settings.keep_count else ''}")
    elif settings.state is not VersioningState.OFF:
        clauses.append(f"old versions expire, except {newest}" if settings.keep_count else "no expiry is set")
    if retention.mode:
        period = count_text(retention.days, "day") if retention.days else count_text(retention.years, "year")
        clauses.append(f"new versions are locked for {period} in {retention.mode.name.lower()} mode")
    elif settings.has_locks:
        clauses.append("object lock is enabled, without a default retention")
    if root.allow_compliance_days:
        clauses.append(f"keys may use compliance mode for {count_text(root.allow_compliance_days, 'day')}")
    if root.version_count:
        clauses.append(share_text([root]))
    return f"{display(root.path)}: {'; '.join(clauses)}"


@versions_command.command("ls", cls=Command)
@click.argument("typed", required=False, type=REMOTE, metavar="[PATH]")
@click.option("-r", "-R", "--recursive", is_flag=True, help="List the file versions below PATH, also of deleted files.")
@human_option
@json_option
@pass_cli
def versions_ls(cli: Cli, typed: str | None, recursive: bool, human: bool, as_json: bool) -> None:
    """List the versions of PATH, including those in the trash and in snapshots, newest first.

    PATH (default: /) need not exist. For a directory, also show the settings and the space of the versioned directory
    that contains it, or of those below it.

    TIME is when a file version was written, a trash entry was deleted, or a snapshot was taken.
    """
    client, path = cli.client, cli.top if typed is None else cli.resolve(typed)
    entry, roots = entry_at(client, path), []
    if entry is not None and entry.kind is Kind.DIRECTORY:
        roots = [above] if (above := client.versioning.effective(path)) else [*client.versioning.list(path)]
    found = client.versioning.history(path, recursive=True) if recursive else client.versions(path, with_history=True)
    first = list(islice(found, 1))
    if entry is None and not first:
        raise NotFound(f"{path!r} does not exist, {_elsewhere_text(cli, path)}")
    if entry is not None and entry.link:
        cli.warn_once(f"{display(path)} is a symbolic link; the versions of its target are not listed")
    if as_json:
        sys.stdout.write(f'{{"directories": {output.json_text([*map(versioning_json, roots)])}, "versions": ')
        try:
            output.print_json_array(map(version_json, chain(first, found)))
        finally:
            output.line("}")
        return
    output.messages(map(_settings_text, roots))
    if first:
        _print_table(chain(first, found), human=human, with_paths=recursive)
    elif not roots:
        output.message(f"{display(path)} has no versions; `dfs versions set DIRECTORY` keeps them from now on")


def _elsewhere_text(cli: Cli, path: str) -> str:
    if next(cli.client.versioning.history(path, recursive=True), None):
        return "but files below it have versions; add -r to list them, or restore it with `dfs versions restore --at`"
    if next(cli.client.versions(path), None):
        return "and has no file versions; omit -r for the trash and snapshots"
    if deleted := deleted_below_text(cli.client, path):
        return f"but {deleted}"
    return f"and has no versions; {no_snapshot_text(cli.client)}"


def _print_table(versions: Iterable[Version], *, human: bool, with_paths: bool) -> None:
    rows = chain([("ID", "TIME", "SIZE", "STATE", "PATH")], (_row(it, human) for it in versions))
    while part := [row if with_paths else row[:-1] for row in islice(rows, ALIGNED_ROWS_MAX)]:
        output.lines(output.table(part, right=(2,)))


def _row(version: Version, human: bool) -> tuple[str, ...]:
    size = "-" if version.status is None else output.size_column(version.status.size, human=human)
    when = output.exact_time(version.time_ms)
    return display(version.version_id), when, size, _state_text(version), display(version.path)


def _state_text(version: Version) -> str:
    if version.stamp is None:
        return "in a snapshot" if version.snapshot else "in the trash"
    lock = version.stamp.lock
    state = "deleted" if version.is_marker else "current" if version.is_latest else "old"
    until = f", locked until {output.local_time(lock.until_ms)}" if lock.mode else ""
    return f"{state}{until}{', legal hold' if lock.is_held else ''}"


@versions_command.command("restore", cls=Command)
@click.argument("typed", type=REMOTE, metavar="PATH")
@click.argument("version_id", required=False, metavar="[ID]")
@click.option("--at", metavar="TIME", help="Restore the state at TIME: ISO 8601 (local time by default) or @SECONDS.")
@click.option("--to", type=REMOTE, help="Restore to this path, and leave the original unchanged.")
@click.option("-f", "--force", is_flag=True, help="Move files and links to the trash if they are in the way.")
@click.option("--dry-run", is_flag=True, help="With --at, print the changes instead of making them.")
@json_option
@pass_cli
def versions_restore(
    cli: Cli,
    typed: str,
    version_id: str | None,
    at: str | None,
    to: str | None,
    force: bool,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Restore the version ID of PATH, by default its previous content.

    `dfs versions ls` shows the IDs. In a versioned directory, the replaced content becomes a version too.

    With --at, PATH may be a directory. Its files, directories and symbolic links return to their state at TIME, from
    versions, snapshots and the trash. Only entries that are known to be newer are deleted. Each path that cannot be
    restored exactly is named, and the exit code is then 1. Repeat the command after an interruption.

    A TIME that is listed for PATH selects that version. Otherwise 12:30 means the start of that minute, and 12:30:15
    the end of that second. A path that is not versioned is restored from the last snapshot up to TIME, unless the
    current file, the trash or a later snapshot has its content of that time.
    """
    if version_id is not None and at is not None:
        raise click.UsageError("specify either an ID or --at")
    if dry_run and at is None:
        raise click.UsageError("--dry-run needs --at")
    start_ms, path = 0 if at is None else parse_time(at), cli.resolve(typed)
    versioning, target = cli.client.versioning, None if to is None else cli.resolve(to)
    with _listing_hint(cli, path):
        if at is not None:
            at_ms = listed_time(cli.client, path, start_ms, _precision_ms(at))
            report = versioning.restore_at(path, at_ms, target=target, force=force, dry_run=dry_run)
            _print_restored(cli, target or path, at_ms, report, dry_run=dry_run, as_json=as_json)
            return
        if version_id is None:
            _require_single(cli, path)
        version = versioning.find(path, version_id)
    is_missing = entry_at(cli.client, directory := paths.parent(target or version.path)) is None
    status = versioning.restore(version, target=target, force=force)
    if is_missing:
        mode = cli.client.stat(directory).mode & 0o7777
        cli.warn_once(f"created the missing directory {display(directory)} with the mode {mode:04o}")
    if as_json:
        output.print_json({"entry": output.file_json(status, status.path), "version": version_json(version)})
    else:
        when = output.exact_time(version.time_ms)
        output.message(f"restored {display(status.path)} from {display(version.version_id)} ({when})")


def _precision_ms(time_text: str) -> int:
    """Return the length of the period that a time names. It is 1 unless the time ends with minutes or seconds."""
    match = _ROUNDED_TIME.fullmatch(time_text)
    if match is None:
        return 1
    return 1000 if match["seconds"] else 60_000


def _require_single(cli: Cli, path: str) -> None:
    """Refuse to guess the previous state of a versioned directory, unless the trash or a snapshot has it whole."""
    entry, versioning = entry_at(cli.client, path), cli.client.versioning
    if entry is not None:
        is_tree = entry.kind is Kind.DIRECTORY and versioning.effective(path) is not None
    else:
        is_tree = not any(cli.client.versions(path, with_history=True)) and any(
            versioning.history(path, recursive=True)
        )
    if is_tree:
        deleted = deleted_below_text(cli.client, path)
        raise click.UsageError(
            f"{path!r} is a directory; add --at TIME to restore its files{f', or {deleted}' if deleted else ''}"
        )


@contextmanager
def _listing_hint(cli: Cli, path: str) -> Iterator[None]:
    try:
        yield
    except NotFound as error:
        hint = deleted_below_text(cli.client, path) or f"see `dfs versions ls {shell_quote(path)}`"
        raise NotFound(f"{error}; {hint}") from error


def _print_restored(cli: Cli, path: str, at_ms: int, report: VersionsReport, *, dry_run: bool, as_json: bool) -> None:
    if dry_run and not as_json:
        for action, name, source in report.steps:
            output.line(f"{action:7} {display(name)}{f' from {display(source)}' if source else ''}")
    for name, error in report.failures:
        cli.failures.add(error, name)
    if as_json:
        output.print_json(restore_json(path, report, with_steps=dry_run))
    else:
        when = output.exact_time(report.snapshot.created_ms if report.snapshot else at_ms)
        source = f" (snapshot {display(report.snapshot.name)})" if report.snapshot else ""
        output.message(
            f"{display(path)} as of {when}{source}: {count_text(report.restored_count, 'file')} restored, "
            f"{report.removed_count} deleted, {report.unchanged_count} unchanged{_failed_text(cli.failures)}"
            f"{' (dry run)' if dry_run else ''}"
        )
    if report.directory_count and not dry_run:
        created = count_text(report.directory_count, "missing directory", "missing directories")
        cli.warn_once(f"created {created} with the mode 0700, because the former permissions are unknown")


@versions_command.command("rm", cls=Command)
@click.argument("typed", type=REMOTE, metavar="PATH")
@click.argument("version_id", required=False, metavar="[ID]")
@click.option("--skip-trash", is_flag=True, help="Delete permanently, instead of moving the versions to the trash.")
@_bypass_option
@click.option("-r", "-R", "--recursive", is_flag=True, expose_value=False, hidden=True, help="Ignored.")
@json_option
@pass_cli
def versions_rm(cli: Cli, typed: str, version_id: str | None, skip_trash: bool, bypass: bool, as_json: bool) -> None:
    """Delete the version ID of PATH, or all old versions at and below PATH.

    Without ID, the current files stay, but deleted files can no longer be restored from a version. If ID is the newest
    version or delete marker, the one before it becomes current. Locked versions stay, and the exit code is then 1.
    """
    path = cli.resolve(typed)
    with _listing_hint(cli, path):
        report = cli.client.versioning.remove(path, version_id, skip_trash=skip_trash, bypass=bypass)
    _record_failures(cli, report)
    if as_json:
        counts = output.fields(report, "removed_count removed_size")
        output.print_json({"path": path, **counts, **cli.failures.as_json()})
    else:
        removed = f"{count_text(report.removed_count, 'version')} ({output.size_text(report.removed_size)})"
        output.message(f"{display(path)}: removed {removed}{_failed_text(cli.failures)}")


def _record_failures(cli: Cli, report: VersionsReport | LockReport) -> None:
    """Record the errors of a report, and print the first ones."""
    cli.failures.say = lambda text: output.notice(text) if cli.failures.count < ERRORS_SHOWN_MAX else None
    for path, error in report.failures:
        cli.failures.add(error, path)


def _failed_text(failures: Failures) -> str:
    return f", {failures.count} failed" if failures.count else ""

"""The `sync` command: its options and operands, and the warnings about likely mistakes."""

import os
import re
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from dfs.cli.context import Cli
from dfs.cli.exit_codes import report
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.operands import SyncPath
from dfs.cli.transfer.bandwidth import bwlimit_option
from dfs.cli.transfer.cluster_directories import (
    check_download_target,
    download_rules,
    reserved_directories,
    source_in_target,
    upload_rules,
)
from dfs.cli.transfer.filters import PatternCommand, pattern_options
from dfs.cli.transfer.runner import run_transfer
from dfs.errors import LocalError
from dfs.rules.formatting import shell_quote
from dfs.rules.partial_names import KEPT_S
from dfs.sync.attributes import Preserve
from dfs.sync.direction import RunOptions
from dfs.sync.download import Download
from dfs.sync.lock import sync_lock
from dfs.sync.patterns import Rules
from dfs.sync.plan import DIRECTORY, Comparison, Listing, PlanOptions, empties_target
from dfs.sync.shared_directories import inherits_group
from dfs.sync.upload import Upload
from dfs.system.directories import with_slashes
from dfs.system.extended_attributes import HAS_XATTRS
from dfs.system.file_names import LongPath
from dfs.system.users import HAS_OWNERS, effective_group_id, effective_user_id, group_ids

_REMOTE: Final = re.compile("dfs:|(hdfs|viewfs|webhdfs)://")
_OTHER_HOST: Final = re.compile("[^/:]+:")  # rsync's HOST:PATH

_RSYNC_FLAGS: Final = (
    (("-a", "--archive"), "Same as -ptogD; does not include -H, -X or -A."),
    (("-p", "--perms"), "Preserve the modes of directories, and copy changes of mode."),
    (("-t", "--times"), "Preserve the times of directories, symbolic links and special files."),
    (("-o", "--owner"), "Preserve owners (root only)."),
    (("-g", "--group"), "Preserve groups, even in a setgid TARGET; without root, only groups that you belong to."),
    (("-D", "--specials"), "Copy named pipes and sockets. Devices are never copied."),
    (("-L", "--copy-links"), "Copy the files and directories that symbolic links in SOURCE point to."),
    (("-H", "--hard-links"), "Preserve hard links between the copied files."),
    (("-X", "--xattrs"), "Preserve S3 metadata and extended attributes; without root, only those named user.*."),
    (("-A", "--acls"), "Preserve POSIX ACLs; implies -p."),
    (("-P", "--progress"), "List each change, as -v does, unless -q is given."),
    (("-h", "--human-readable"), "Accepted for rsync compatibility. Without operands, show this help."),
)
# These describe what a sync always does, or (-z) do not affect the result.
_IMPLIED_FLAGS: Final = ("-r", "--recursive", "--partial", "-z", "--compress")


def _rsync_flags[F: Callable[..., Any]](function: F) -> F:
    for names, text in reversed(_RSYNC_FLAGS):
        function = click.option(*names, is_flag=True, help=text)(function)
    function = click.option("-l", "--links", is_flag=True, hidden=True)(function)  # only omits the note about -L
    return click.option(*_IMPLIED_FLAGS, "implied", is_flag=True, expose_value=False, hidden=True)(function)


class _SyncCommand(PatternCommand):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Treat -h without operands as --help, as rsync does."""
        values, _, _ = self.make_parser(ctx).parse_args(list(args))
        operands = values.get("paths")
        has_operands = isinstance(operands, tuple) and bool(operands)
        return super().parse_args(ctx, ["--help"] if values.get("human_readable") and not has_operands else args)


@command("sync", cls=_SyncCommand)
@click.argument("paths", nargs=-1, required=True, type=SyncPath(), metavar="SOURCE TARGET")
@click.option(
    "--delete",
    is_flag=True,
    help="Delete files missing from SOURCE. Cluster files go to the trash; local files are deleted permanently,"
    " unless --backup-dir is given.",
)
@click.option(
    "--backup-dir",
    type=click.Path(),
    metavar="DIR",
    help="Keep the files that are deleted or replaced in a local TARGET in DIR. A relative DIR starts at TARGET.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Allow --delete to remove everything in TARGET, or to update a copy of another cluster.",
)
@click.option("-n", "--dry-run", is_flag=True, help="List the changes without making them.")
@click.option("-c", "--checksum", is_flag=True, help="Compare files by content instead of modification time.")
@click.option("--size-only", is_flag=True, help="Compare files by size alone. With -t or -a, still copy their times.")
@click.option(
    "--modify-window",
    type=click.IntRange(min=0),
    metavar="SECONDS",
    help="Treat modification times as equal if they differ by at most SECONDS.",
)
@click.option("-u", "--update", is_flag=True, help="Skip files that are newer in TARGET.")
@pattern_options
@click.option("-v", "--verbose", is_flag=True, help="List each change.")
@click.option("-q", "--quiet", is_flag=True, help="Print only warnings and errors.")
@bwlimit_option
@_rsync_flags
@json_option
@pass_cli
def sync_command(cli: Cli, /, paths: tuple[str, ...], rules: Rules, as_json: bool, **flags: Any) -> None:
    """Synchronize the contents of the directory SOURCE to the directory TARGET, copying only what changed.

    Write the cluster side as dfs:/PATH. A file is unchanged if its size and modification time are equal on both sides.
    Repeat an interrupted command to resume it, also within a file.
    """
    local_operand, remote_operand, is_upload = parse_operands(paths)
    if (flags["xattrs"] or flags["acls"]) and not HAS_XATTRS:
        raise click.UsageError("-X and -A are supported only on Linux")
    if _OTHER_HOST.match(local_operand) and not Path(local_operand).drive:
        _warn(
            f"{local_operand!r} is treated as a local directory, not as a path on another host; mount that host and"
            f" use its mount point, or write {shell_quote(f'./{local_operand}')} for the local directory"
        )
    local, remote = LongPath(local_operand), cli.resolve(remote_operand)
    backup_directory = _backup_directory(cli, flags["backup_dir"], Path(local_operand), is_upload=is_upload)
    is_dry, is_quiet = flags["dry_run"], flags["quiet"]
    with ExitStack() as stack:
        _lock(stack, f"{cli.find_config()} {remote} {os.path.realpath(local)}")
        run = stack.enter_context(run_transfer(cli, None, in_parallel=False))
        if is_upload:
            rules = upload_rules(run, local, remote, rules)
        else:
            rules, skipped = download_rules(cli, remote, local, rules)
            run.tally.add(skipped=len(skipped))
            for directory in () if is_quiet else skipped:
                run.reporter.note(f"{directory}: skipped: this directory belongs to the cluster")
        plan_options = PlanOptions(
            deletes=flags["delete"],
            by_content=flags["checksum"],
            rules=rules,
            is_target_local=not is_upload,
            is_forced=flags["force"],
            specials=flags["archive"] or flags["specials"],
            hard_links=flags["hard_links"],
            parts_since_ms=int((time.time() - KEPT_S) * 1000),
            comparison=Comparison(flags["update"], flags["size_only"], flags["modify_window"]),
            follows_links=flags["copy_links"],
        )
        is_checked = plan_options.deletes and not plan_options.is_forced
        preserve = _preserve(flags, is_restricted=is_upload and run.client.access.uses_key)
        if is_upload and not flags["group"] and inherits_group(run.client, local, remote):
            preserve = preserve._replace(inherits_group=True)
        options = RunOptions(
            preserve=preserve,
            is_dry=is_dry,
            is_verbose=(flags["verbose"] or is_dry or (flags["progress"] and not is_quiet)) and not as_json,
            is_quiet=is_quiet,
            nested_source=source_in_target(cli, local, remote, is_upload=is_upload),
            check_roots=partial(_confirm_deletion, paths, is_dry) if is_checked else None,
            backup_directory=backup_directory,
            reserved=reserved_directories(cli, local, remote, is_upload=is_upload) if flags["copy_links"] else (),
            notes_links=is_upload and not (flags["archive"] or flags["links"] or is_quiet),
        )
        (Upload if is_upload else Download)(run, local, remote, plan_options, options).execute()
    done = ("would store", "stored") if is_upload else ("would fetch", "fetched")
    run.summary(done[not is_dry], as_json, not is_quiet, includes_removed=True, is_dry=is_dry)
    run.failures.finish()


def parse_operands(operands: tuple[str, ...]) -> tuple[str, str, bool]:
    """Return the local path, the cluster path, and whether the sync is an upload."""
    if len(operands) != 2 or "" in operands:
        raise click.UsageError("expected two directories, as in `dfs sync photos dfs:/photos`")
    source, target = operands
    is_remote = [_REMOTE.match(path) is not None for path in operands]
    if all(is_remote):
        raise click.UsageError("both paths are in the cluster; use `dfs cp -r`, which copies without moving data")
    if not any(is_remote):
        upload, download = _command(source, f"dfs:{target}"), _command(f"dfs:{source}", target)
        raise click.UsageError(f"one path must start with dfs:; `{upload}` uploads, `{download}` downloads")
    local, remote = (target, source) if is_remote[0] else (source, target)
    if remote.startswith("dfs:") and not remote.startswith("dfs:/"):
        remote = remote.removeprefix("dfs:") or "."  # relative to the current directory in the cluster
    return local, remote, is_remote[1]


def _backup_directory(cli: Cli, operand: str | None, target: Path, *, is_upload: bool) -> Path | None:
    """Return the absolute path of --backup-dir, which is relative to the target, as in rsync."""
    if operand is None:
        return None
    if is_upload:
        raise click.UsageError("--backup-dir works only for a local target; in the cluster, take a snapshot first")
    if _REMOTE.match(operand):
        raise click.UsageError("--backup-dir must be a local directory")
    directory = Path(os.path.realpath(target / operand))
    if Path(os.path.realpath(target)).is_relative_to(directory):
        raise click.UsageError("--backup-dir must not be the target or contain it")
    check_download_target(cli, directory)
    return directory


def _command(source: str, target: str) -> str:
    words = (shell_quote(f"./{path}" if path.startswith("-") else path) for path in (source, target))
    return f"dfs sync {' '.join(words)}"


def _warn(text: str) -> None:
    report("sync", f"warning: {text}")


def _lock(stack: ExitStack, key: str) -> None:
    try:
        stack.enter_context(sync_lock(key))
    except BlockingIOError:
        raise LocalError("another `dfs sync` of these two directories is running; nothing was changed") from None
    except OSError as error:  # concurrent syncs only duplicate work, so a missing lock must not stop a backup
        _warn(f"cannot check for a concurrent sync: {error}")


def _preserve(flags: dict[str, Any], *, is_restricted: bool) -> Preserve:
    """Return what the flags preserve. `is_restricted`: the target is changed with an access key."""
    is_root = effective_user_id() == 0
    return Preserve(
        modes=(flags["archive"] or flags["perms"] or flags["acls"]) and HAS_OWNERS,
        times=flags["archive"] or flags["times"],
        owners=(flags["archive"] or flags["owner"]) and is_root,
        groups=(flags["archive"] or flags["group"]) and HAS_OWNERS,
        allowed_groups=None if is_root else {effective_group_id(), *group_ids()},
        xattrs=flags["xattrs"],
        acls=flags["acls"],
        is_privileged=is_root and not is_restricted,
    )


def _is_interactive() -> bool:
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def _confirm_deletion(operands: tuple[str, ...], is_dry: bool, source: Listing, target: Listing) -> None:
    """Warn if --delete seems to be aimed at the parent of the intended target. On a terminal, ask for confirmation.

    rsync copies `photos` without a trailing slash to TARGET/photos; `dfs sync` always copies its contents to TARGET.
    """
    source_operand, target_operand = operands
    typed = source_operand if _REMOTE.match(source_operand) else with_slashes(source_operand)
    name = typed.removeprefix("dfs:").rstrip("/").rpartition("/")[2]
    if empties_target(source, target):
        problem = f"source and target share no names, so --delete removes everything in {target_operand!r}"
    elif not typed.endswith("/") and target.get(name) == DIRECTORY and name not in source:
        problem = f"--delete removes {name!r} and every other entry of {target_operand!r} that the source lacks"
    else:
        return
    if name not in ("", ".", ".."):
        separator = "" if target_operand.endswith("/") or target_operand == "dfs:" else "/"
        problem += f"; to sync into a subdirectory, use `{_command(source_operand, target_operand + separator + name)}`"
    _warn(f"{problem}; --force turns this warning off")
    if not is_dry and _is_interactive() and not click.confirm("Continue?", err=True):
        raise LocalError("cancelled; nothing was changed")

"""The commands `mount` and `umount`, and `mount.dfs`, the helper for mount(8)."""

import contextlib
import errno
import getopt
import os
import sys
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

import click
lazy import platformdirs

from dfs.cli import exit_codes, output
from dfs.cli.context import Cli
from dfs.cli.group import command, json_option, pass_cli
lazy from dfs.cli.main import main
lazy from dfs.errors import DfsError
lazy from dfs.mount import control, device, earlier_mounts
lazy from dfs.mount.background import in_background
lazy from dfs.mount.daemon import check_mount_point, serve
lazy from dfs.mount.options import (
    DEFAULT_LABEL,
    MountOptions,
    not_remountable,
    parse_options,
    split_source,
    without_unknown,
)
lazy from dfs.mount.startup import notify_service_manager
lazy from dfs.mount.task import Task
lazy from dfs.rules.formatting import shell_quote

OPTIONS: Final = (
    "Comma-separated mount options: ro, rw, exec, noexec, symfollow, nosymfollow, allow_other, no_allow_other,"
    " close=sync|async, cto, nocto, locks=global|local, s3_metadata, no_s3_metadata, hard, soft, wait, timeout=30s,"
    " memory=256MiB, cached_inodes=200000, config=FILE, key_file=FILE, log=FILE, remount, and for SELinux context=,"
    " fscontext=, defcontext=, rootcontext=."
    " Deprecated names: private (no_allow_other), async (close=async), sync (close=sync)."
    " Other generic options of mount(8) are accepted and have no effect."
)
PATH: Final = "The cluster directory to mount (default: /, or your key's own directory; / shows all of its grants)."
FOREGROUND: Final = "Run in the foreground; Ctrl-C unmounts."
RESTART: Final = "Restart the daemon of MOUNTPOINT with the installed version of dfs. Open files stay valid."
HELPER_USAGE: Final = "usage: mount.dfs [dfs:]PATH MOUNTPOINT [-sfnv] [-N NAMESPACE] [-o OPTIONS] [-t TYPE]"


class _MountPoint(click.Path):
    """A path that is not examined: `stat` of a mount point can wait for the cluster."""

    def convert(self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None) -> Path:  # noqa: ARG002
        return Path(value)


@command("mount")
@click.argument("mount_point", required=False, type=_MountPoint(), metavar="[MOUNTPOINT]")
@click.option("-o", "options", multiple=True, metavar="OPTIONS", help=OPTIONS)
@click.option("--path", "remote", metavar="DIRECTORY", help=PATH)
@click.option("-f", "--foreground", is_flag=True, help=FOREGROUND)
@click.option("--restart", "is_restart", is_flag=True, help=RESTART)
@click.option("--source", default="", hidden=True)  # these two are for mount.dfs
@click.option("--fake", "is_fake", is_flag=True, hidden=True)
@json_option
@pass_cli
def mount_command(
    cli: Cli,
    mount_point: Path | None,
    options: tuple[str, ...],
    remote: str | None,
    foreground: bool,
    is_restart: bool,
    source: str,
    is_fake: bool,
    as_json: bool,
) -> None:
    """Mount the cluster as a local file system. Without MOUNTPOINT, list the mounts.

    Creates MOUNTPOINT if it is missing, and returns when the mount is ready. `dfs umount MOUNTPOINT` unmounts it.
    """
    if mount_point is None:
        _show(device.mounts(), as_json=cli.wants_json(as_json))
        return
    if is_restart:
        output.message(f"{output.display(str(mount_point))} is served by dfs {control.restart(mount_point)}")
        return
    defaults = MountOptions(timeout_s=cli.timeout_s, is_hard=False) if cli.timeout_s else MountOptions()
    chosen = parse_options(",".join(options), defaults)
    if chosen.is_remount:
        control.remount(mount_point, chosen, is_fake=is_fake)
        if ignored := not_remountable(",".join(options)):
            _warn(f"remount does not apply {', '.join(ignored)}; to change that, unmount and mount again")
        return
    cli.config = chosen.config or cli.config
    cli.key_file = cli.key_file if chosen.key_file is None else chosen.key_file
    access, _ = cli.access()
    path, is_new = access.root if remote is None else cli.resolve(remote), _is_missing(mount_point)
    resolved = check_mount_point(mount_point, is_fake=is_fake)
    if is_fake:
        return
    with contextlib.suppress(OSError), os.scandir(resolved) as entries:
        if any(entries):
            _warn(f"{str(resolved)!r} is not empty; its files are hidden until it is unmounted")
    # `mount -a` recognises an entry by its source. A misleading label would hide this cluster's mount from `dfs sync`.
    recorded = source if split_source(source)[0] in (DEFAULT_LABEL, access.cluster) else ""
    log_file = Path(chosen.log).absolute() if chosen.log else None if foreground else _log_file(resolved)
    task = Task(access, path, resolved, chosen, log_file, recorded)
    status = 1
    try:
        if foreground:
            status = serve(task, partial(_report_mounted, resolved), mounted=notify_service_manager, warn=_warn)
        else:
            status = in_background(partial(serve, task, waiting=_report_waiting, warn=_warn))
    finally:
        if status and is_new:
            with contextlib.suppress(OSError):
                resolved.rmdir()  # otherwise programs would write to the local disk unnoticed
    raise click.exceptions.Exit(status)


def _warn(text: str, name: str = "mount") -> None:
    exit_codes.report(name, f"warning: {output.escape_controls(text)}")


def _report_mounted(mount_point: Path) -> None:
    output.message(f"{output.display(str(mount_point))} is mounted")
    sys.stdout.flush()  # this process keeps running
    notify_service_manager()


def _report_waiting(error: DfsError) -> None:
    exit_codes.report("mount", exit_codes.describe(error))
    exit_codes.report("mount", "waiting until the cluster answers")


def _is_missing(mount_point: Path) -> bool:
    """Return whether the path does not exist. On a mount, `stat` could wait for the cluster."""
    try:
        if not device.is_mounted(device.resolve_mount_point(mount_point.absolute())):
            mount_point.stat()
    except OSError as error:
        return error.errno == errno.ENOENT
    return False


def _log_file(mount_point: Path) -> Path:
    """Return the default log file for a mount point."""
    return Path(platformdirs.user_log_dir("dfs")) / f"mount{str(mount_point).replace('/', '-')[:200]}.log"


def _show(found: list[device.Mount], *, as_json: bool) -> None:
    if as_json:
        output.print_json_array({"folder": str(item.mount_point), "source": item.source} for item in found)
    elif found:
        rows = [("SOURCE", "FOLDER"), *((output.display(i.source), output.display(str(i.mount_point))) for i in found)]
        output.lines(output.table(rows))
    else:
        output.message("nothing is mounted; `dfs mount MOUNTPOINT` mounts the cluster")


@command("umount")
@click.argument("mount_point", type=_MountPoint(), metavar="MOUNTPOINT")
@click.option("-l", "--lazy", is_flag=True, help="Detach the mount immediately; open files keep working until closed.")
@click.option("-f", "--force", is_flag=True, help="Fail all calls on the mount, and save unsent changes locally.")
@pass_cli
def umount_command(_cli: Cli, mount_point: Path, lazy: bool, force: bool) -> None:
    """Unmount the file system, after committing all data that was written to it."""
    resolved = device.resolve_mount_point(mount_point.absolute())
    os.chdir("/")  # this process must not keep the mount busy
    warn = partial(_warn, name="umount")
    if force:
        control.force_unmount(resolved)
    else:
        control.unmount(resolved, is_lazy=lazy, warn=warn)
    for warning in () if lazy and not force else earlier_mounts.retry():
        warn(warning)


def mount_helper() -> NoReturn:
    """Run `mount.dfs`, the external helper that mount(8) calls for the type dfs, by translating it to `dfs mount`.

    -f checks the arguments without contacting the cluster, -s ignores unknown options, and -v prints the command. With
    -N, dfs and its configuration must be visible in that mount namespace.
    """
    os.environ.pop("POSIXLY_CORRECT", None)  # mount(8) puts the options after the operands
    try:
        pairs, operands = getopt.gnu_getopt(sys.argv[1:], "sfnvrwN:o:t:")  # -n and -t need no action
    except getopt.GetoptError as error:
        sys.exit(f"mount.dfs: {error}\n{HELPER_USAGE}")
    if len(operands) != 2:
        sys.exit(HELPER_USAGE)
    (source, mount_point), flags = operands, dict(pairs)
    options = ",".join({"-r": "ro", "-w": "rw"}.get(flag, value) for flag, value in pairs if flag in ("-o", "-r", "-w"))
    if "-s" in flags:
        options = without_unknown(options)
    if "-N" in flags:
        mount_point = str(Path(mount_point).absolute())  # entering a namespace changes the working directory
        try:
            device.enter_namespace(flags["-N"])
        except OSError as error:
            sys.exit(f"mount.dfs: cannot enter mount namespace {flags['-N']!r}: {error.strerror}")
    fake = ["--fake"] if "-f" in flags else []
    source_options = ["--source", source, "--path", split_source(source)[1]]
    sys.argv[1:] = ["mount", *fake, *source_options, "-o", options, "--", mount_point]
    if "-v" in flags:
        output.line(f"mount.dfs: dfs {' '.join(map(shell_quote, sys.argv[1:]))}")
        sys.stdout.flush()  # before the daemon forks
    main()

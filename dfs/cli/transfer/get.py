"""The `get` and `getmerge` commands: download files and trees. Targets are interpreted as in `cp`."""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import click

from dfs import paths as path_rules
from dfs.cli.context import Cli
from dfs.cli.exit_codes import LocalError, TargetExists
from dfs.cli.files.permissions import current_umask
from dfs.cli.group import command, json_option, pass_cli, stale_option
from dfs.cli.operands import NewNames, TransferPath, operands, same_name, statuses
from dfs.cli.transfer.cluster_directories import download_rules
from dfs.cli.transfer.filters import PatternCommand, pattern_options
from dfs.cli.transfer.runner import Run, run_transfer
from dfs.cli.transfer.targets import check_target, is_stdout
from dfs.cli.transfer.walk import local_child, remote_pages
from dfs.client.calls.attributes import set_local
from dfs.client.local_files import drop_special_link, is_special, open_special, replacing, settle
from dfs.client.unpacking import UnpackEvents, UnpackItem, is_packable
from dfs.errors import AlreadyExists, DfsError, IsADirectory
from dfs.net.messages import LocateManyReply
from dfs.net.parts import Kind
from dfs.sync.patterns import Rules

SKIP_EXISTING = "Skip files that exist locally, for example to resume an interrupted download."


@command("get", cls=PatternCommand)
@click.argument("paths", nargs=-1, required=True, type=TransferPath(is_put=False), metavar="SOURCE... [TARGET]")
@click.option("-r", "-R", "--recursive", is_flag=True, help="Download directories recursively.")
@click.option("-f", "--force", is_flag=True, help="Replace existing local files.")
@click.option("-p", "--preserve", is_flag=True, help="Preserve modes and timestamps and, as root, ownership.")
@click.option("-n", "--skip-existing", "--no-clobber", "skips_existing", is_flag=True, help=SKIP_EXISTING)
@pattern_options
@click.option("-v", "--verbose", is_flag=True, help="Print each file downloaded.")
@json_option
@stale_option
@pass_cli
def get_command(
    cli: Cli, /, paths: tuple[str, ...], recursive: bool, verbose: bool, as_json: bool, **options: Any
) -> None:
    """Download SOURCE... to the local TARGET (default: the current directory; `-` is stdout).

    If TARGET is an existing directory, the sources are downloaded into it. All data is verified against its checksums,
    and each file appears atomically. With -f, a replaced file keeps its mode and owner. A new file gets the execute
    bits of its source, subject to the umask. A device, a FIFO or /dev/fd/N is written into, never replaced. The nodes'
    data directories and mounts of the cluster under TARGET are skipped.
    """
    typed, target = (paths, ".") if len(paths) == 1 else (paths[:-1], paths[-1])
    if not target:  # Path("") would mean the current directory
        raise click.UsageError("the local target is an empty string; is a shell variable unset?")
    if options["force"] and options["skips_existing"]:
        raise click.UsageError("-f and --skip-existing are mutually exclusive")
    failures = cli.failures()
    if is_stdout(target):
        for operand in operands(cli, typed, failures):
            with failures.catch():
                cli.client.get(operand.path, sys.stdout.buffer)
        sys.stdout.buffer.flush()
        failures.finish()
        return
    check_target(cli, Path(target))
    sources = []
    for operand, status in statuses(cli, typed, failures):
        if status.kind is Kind.DIRECTORY and not recursive:
            failures.add(IsADirectory(f"{operand.typed!r} is a directory; add -r"))
        else:
            sources.append((operand, status))
    if not sources:
        failures.finish()
        return
    here = Path(target)
    is_directory, is_many = here.is_dir(), len(typed) > 1 or len(sources) > 1
    if not is_directory and (is_many or (target.endswith("/") and sources[0][1].kind is Kind.FILE)):
        raise LocalError(f"the local target {target!r} is not a directory; create it first, or choose another target")
    in_parallel, umask = is_many or recursive, current_umask()
    with run_transfer(cli, sum(status.size for _, status in sources), in_parallel=in_parallel) as run:
        run.is_verbose = verbose and not as_json
        downloader = _Downloader(run, umask, **options)
        names = NewNames()
        for operand, status in sources:
            with run.failures.catch():
                name = path_rules.basename(operand.path)
                local = local_child(here, name) if is_directory and name else here
                if status.kind is Kind.DIRECTORY:
                    earlier = names.merge(str(local), operand.path)
                    if earlier is not None:
                        downloader.get_tree(operand.path, local, earlier)
                elif names.take(str(local), operand.path):
                    run.do(operand.typed, partial(downloader.get_file, status.size, operand.path, local))
    run.summary("fetched", as_json, in_parallel)
    failures.absorb(run.failures)
    failures.finish()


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
    failures = cli.failures()
    if not is_stdout(paths[-1]):
        check_target(cli, Path(paths[-1]))
    with nullcontext(sys.stdout.buffer) if is_stdout(paths[-1]) else replacing(Path(paths[-1])) as stream:
        for operand, status in statuses(cli, paths[:-1], failures):
            found = [operand.path]
            if status.kind is Kind.DIRECTORY:
                below = cli.client.list(operand.path)
                found = [path_rules.join(operand.path, one.path) for one in below if one.kind is Kind.FILE]
            for path in found:
                cli.client.get(path, stream)
                stream.write(b"\n" * newline)
        stream.flush()
        failures.finish()  # raises inside the block, so no partial target is created


@dataclass(frozen=True, slots=True)
class _Downloader:
    """The state and options of one `get` invocation."""

    run: Run
    umask: int
    force: bool
    preserve: bool
    skips_existing: bool
    rules: Rules

    def get_tree(self, root: str, local: Path, earlier: list[str]) -> None:
        """Download a directory tree; `earlier` lists the source directories already downloaded to the same `local`."""
        run = self.run
        rules, skipped = download_rules(run.cli, root, local, self.rules)
        for directory in skipped:
            run.tally.add(skipped=1)
            run.skip(f"{directory}: skipped: this directory belongs to the cluster")

        def replaced_by(path: str) -> str | None:
            """Return the file in an earlier source directory of this command that has the same local target, if any."""
            return next(filter(run.cli.client.exists, (path_rules.join(tree, path) for tree in earlier)), None)

        def by_itself(item: UnpackItem) -> None:
            run.do(item.path, partial(self._get_into_tree, item.file.size, item.path, item.target))

        def pages() -> Iterator[tuple[LocateManyReply, list[UnpackItem]]]:
            for page, items in remote_pages(run, root, local, rules):
                small = []
                for item in items:
                    is_there = (self.skips_existing or self.force) and os.path.lexists(item.target)
                    if is_there and self.skips_existing:
                        run.tally.add(skipped=1)
                    elif self.force and (first := replaced_by(item.file.path)):
                        run.failed(item.path, same_name(first, item.path, str(item.target)))
                    elif item.file.mode and stat.S_IFMT(item.file.mode) not in (stat.S_IFREG, stat.S_IFLNK):
                        run.tally.add(skipped=1)
                        run.skip(f"{item.path}: skipped: pipes, sockets and devices are not downloaded")
                    elif item.file.link:
                        run.do(item.path, partial(self._make_link, item.file.link, item.target))
                    elif is_there or not is_packable(item.file):  # an existing target needs per-file checks
                        by_itself(item)
                    else:
                        small.append(item)
                yield page, small

        def fetched(item: UnpackItem) -> None:
            run.arrived(str(item.target), item.file.size)
            run.advance(item.file.size)
            try:
                if self.preserve:
                    set_local(item.target, item.file)
                else:
                    self._add_execute_bits(item.target, item.file.mode)
            except OSError as error:  # the file was removed, or timestamps are unsupported: fail only this file
                run.failed(item.path, error)

        def failed(item: UnpackItem, error: DfsError) -> None:
            is_taken = isinstance(error, AlreadyExists) and not self.force
            run.failed(item.path, _exists(item.target) if is_taken else error)

        run.cli.client.get_many(pages(), UnpackEvents(fetched, failed, by_itself), overwrite=self.force)

    def _make_link(self, link: bytes, local: Path) -> None:
        """Recreate a symbolic link locally with the same target."""
        if os.path.lexists(local):
            if not self.force:
                raise _exists(local)
            if is_special(local) and not local.is_symlink():
                raise LocalError(f"{str(local)!r} is a device, FIFO or socket; a symbolic link does not replace it")
            local.unlink()
        local.symlink_to(os.fsdecode(link))
        self.run.arrived(str(local), 0)

    def _get_into_tree(self, size: int, path: str, local: Path) -> None:
        """Download one file of a tree; an existing symbolic link at `local` is replaced, never followed."""
        if not local.is_symlink():
            self.get_file(size, path, local)
        elif self.force:
            drop_special_link(local)
            self._fetch(path, local)
        else:
            raise _exists(local)

    def get_file(self, size: int, path: str, local: Path) -> None:
        if self.skips_existing and os.path.lexists(local):
            self.run.tally.add(skipped=1)
            return
        if local.is_dir():
            raise LocalError(f"the local target {str(local)!r} is a directory; cannot replace it with a file")
        if is_special(local):
            with open_special(local) as stream:
                self.run.cli.client.get(path, stream, progress=self.run.advance)
            self.run.arrived(str(local), size)
            return
        if local.is_symlink() and self.force:
            check_target(self.run.cli, local)
            local = Path(os.path.realpath(local))  # an explicitly named link is kept, and its target is replaced
        if os.path.lexists(local) and not self.force:
            raise _exists(local)
        self._fetch(path, local)

    def _add_execute_bits(self, local: Path, mode: int) -> None:
        """Give a new local file the execute bits of its source, subject to the umask."""
        if bits := mode & 0o111 & ~self.umask:
            with suppress(PermissionError):  # a file system without modes, such as FAT
                local.chmod(stat.S_IMODE(local.stat().st_mode) | bits)

    def _fetch(self, path: str, local: Path) -> None:
        keeps_mode = self.force and local.is_file() and not local.is_symlink()
        try:
            status = self.run.cli.client.get(path, local, overwrite=self.force, progress=self.run.advance)
        except AlreadyExists as error:
            if self.force:
                raise
            raise _exists(local) from error
        if self.preserve:
            settle(local)
            set_local(local, status)
        elif not keeps_mode:
            self._add_execute_bits(local, status.mode)
        self.run.arrived(str(local), status.size)


def _exists(local: Path) -> TargetExists:
    return TargetExists(f"the local file {str(local)!r}")

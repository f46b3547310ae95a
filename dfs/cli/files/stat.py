"""The `stat`, `test` and `checksum` commands."""

import hashlib
import re
import stat
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import click

from dfs import paths as path_rules
from dfs.cli import exit_codes, output
from dfs.cli.context import Cli
from dfs.cli.files.version_space import roots_in, without_versions
from dfs.cli.group import command, json_option, pass_cli, stale_option
from dfs.cli.operands import REMOTE, Operand, statuses, with_contents
from dfs.cli.owners import group_name, user_name
from dfs.cli.versions import share_text
from dfs.client import FileChecksum
from dfs.errors import DfsError, IsADirectory, NotADirectory, NotFound
from dfs.net.parts import FileStatus, Kind
from dfs.net.stamps import stored_stamp
from dfs.rules.checksum import BLOCK_SIZE, crc32c

_FORMAT: Final = re.compile(r"%(.)|\\(.)", re.DOTALL)
FORMAT_HELP: Final = (
    "%n name, %p full path, %F type, %s size, %S stored size, %r replication, %i inode, %h links, %v version,"
    " %a %A mode, %u %U user, %g %G group, %y time (UTC), %Y in milliseconds, %J in nanoseconds, \\n \\t \\0."
)
_ESCAPES: Final = {"n": "\n", "t": "\t", "0": "\0", "\\": "\\"}
_KINDS: Final = {"file": "regular file", "link": "symbolic link", "pipe": "fifo"}
_FIELDS: Final[dict[str, Callable[[Operand, FileStatus], str]]] = {
    "%": lambda _operand, _status: "%",
    "n": lambda operand, _: output.for_terminal(operand.typed),
    "N": lambda operand, _: operand.shown,
    "p": lambda operand, _: output.for_terminal(operand.path),
    "F": lambda _, status: _KINDS.get(output.type_name(status), output.type_name(status)),
    "a": lambda _, status: f"{status.mode & 0o7777:o}",
    "A": lambda _, status: stat.filemode(status.mode),
    "u": lambda _, status: str(status.uid),
    "U": lambda _, status: user_name(status.uid),
    "g": lambda _, status: str(status.gid),
    "G": lambda _, status: group_name(status.gid),
    "b": lambda _, status: str(status.size),
    "s": lambda _, status: str(status.size),
    "S": lambda _, status: str(status.stored_size),
    "r": lambda _, status: str(status.replication),
    "i": lambda _, status: str(status.inode),
    "h": lambda _, status: str(status.link_count),
    "J": lambda _, status: str(status.mtime_ns),
    "v": lambda _, status: str(status.version),
    "y": lambda _, status: output.utc_time(status.mtime_ms),
    "Y": lambda _, status: str(status.mtime_ms),
}


@command("stat")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option("-c", "--format", "form", metavar="FORMAT", help=FORMAT_HELP)
@json_option
@stale_option
@pass_cli
def stat_command(cli: Cli, paths: tuple[str, ...], form: str | None, as_json: bool) -> None:
    """Show the metadata of PATHS."""
    for match in _FORMAT.finditer(form or ""):
        if match[1] is not None and match[1] not in _FIELDS:
            raise click.BadParameter(f"unknown format specifier %{match[1]}; valid specifiers: {' '.join(_FIELDS)}")
    found = statuses(cli, paths, is_exact=True)
    if form is not None:
        for operand, status in found:
            output.line(_formatted(form, operand, status))
    elif as_json:
        output.print_json_array(output.file_json(status, operand.path) for operand, status in found)
    else:
        for index, (operand, status) in enumerate(found):
            if index:
                output.line()
            rows = [*_facts(operand, status), *_version_facts(cli, status), *_quota_facts(cli, operand, status)]
            output.lines(output.table(rows, ends_in_prose=True))


def _formatted(form: str, operand: Operand, status: FileStatus) -> str:
    def fill(match: re.Match[str]) -> str:
        if match[1] is not None:
            return _FIELDS[match[1]](operand, status)
        return _ESCAPES.get(match[2], match[0])

    return _FORMAT.sub(fill, form)


def _facts(operand: Operand, status: FileStatus) -> Iterator[tuple[str, str]]:
    yield "path", output.display(operand.path)
    yield "type", output.type_name(status)
    yield "size", f"{status.size} ({output.size_text(status.size)})"
    yield "stored size", f"{status.stored_size} ({output.size_text(status.stored_size)})"
    yield "modified", f"{output.local_time(status.mtime_ms)} ({output.utc_time(status.mtime_ms)})"
    if status.mode:
        yield "mode", f"{status.mode & 0o7777:04o} ({stat.filemode(status.mode)})"
        yield "owner", f"{user_name(status.uid)}:{group_name(status.gid)} ({status.uid}:{status.gid})"
    yield "inode", str(status.inode)
    if status.kind is Kind.DIRECTORY:
        yield "files below", str(status.file_count)
        yield "directories below", str(status.directory_count)
    else:
        yield "links", str(status.link_count)
        yield "replication", str(status.replication)
        yield "version", str(status.version)
        yield "extents", str(status.extent_count)
        if status.hole_size:
            yield "holes", f"{status.hole_size} ({output.size_text(status.hole_size)})"


def _version_facts(cli: Cli, status: FileStatus) -> Iterator[tuple[str, str]]:
    if roots := roots_in(cli, status):
        yield "versions", f"the totals include {share_text(roots)}"
    elif status.kind is Kind.FILE and (stamp := stored_stamp(status.xattrs)):
        yield "version ID", stamp.version_id


def _quota_facts(cli: Cli, operand: Operand, status: FileStatus) -> Iterator[tuple[str, str]]:
    """Yield the quotas that apply to a directory."""
    if status.kind is not Kind.DIRECTORY or path_rules.split_snapshot(operand.path) or cli.stale_s:
        return  # only the leader serves quotas
    for quota in cli.client.quotas.effective(operand.path):
        whose = "quota" if quota.path == operand.path else f"quota of {output.display(quota.path)}"
        if quota.names:
            yield whose, f"{quota.names_used} of {quota.names} files and directories"
        if quota.stored_size:
            used, limit = output.size_text(quota.stored_size_used), output.size_text(quota.stored_size)
            yield whose, f"{used} of {limit} with replicas"


@command("test")
@click.argument("path", type=REMOTE)
@click.option("-e", "question", flag_value="e", help="PATH exists (the default).")
@click.option("-d", "question", flag_value="d", help="PATH is a directory.")
@click.option("-f", "question", flag_value="f", help="PATH is a file.")
@click.option("-s", "question", flag_value="s", help="PATH is a non-empty file or directory.")
@click.option("-z", "question", flag_value="z", help="PATH is an empty file.")
@pass_cli
def test_command(cli: Cli, path: str, question: str | None) -> None:
    """Test a condition on PATH. Exit codes: 0 true, 1 false, greater than 1 error."""
    try:
        status = cli.client.stat(cli.resolve(path))
        status = without_versions(status, roots_in(cli, status)) if question == "s" else status
    except NotFound, NotADirectory:
        raise click.exceptions.Exit(exit_codes.EXIT_FAILED) from None
    except DfsError as error:
        code = max(exit_codes.EXIT_USAGE, exit_codes.exit_code_of(error))
        raise exit_codes.CommandError(exit_codes.describe(error), code) from error
    is_file = status.kind is Kind.FILE
    holds = {
        "e": True,
        "d": not is_file,
        "f": is_file,
        "s": status.size > 0 if is_file else status.file_count + status.directory_count > 0,
        "z": is_file and status.size == 0,
    }[question or "e"]
    raise click.exceptions.Exit(exit_codes.EXIT_OK if holds else exit_codes.EXIT_FAILED)


@command("checksum")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@click.option(
    "--sha256", "with_sha256", is_flag=True, help="Print SHA-256 in the format of sha256sum (reads the whole file)."
)
@json_option
@pass_cli
def checksum_command(cli: Cli, paths: tuple[str, ...], with_sha256: bool, as_json: bool) -> None:
    """Print the CRC32C of PATHS, computed from the chunk checksums without reading the data.

    CRC32C detects accidental corruption. Different files can have the same CRC32C: use --sha256 to compare files.
    """
    sums: list[dict[str, Any]] = []
    files = []
    for operand, status in statuses(cli, paths):
        if status.kind is Kind.DIRECTORY:
            cli.failures.add(IsADirectory(f"{operand.typed!r} is a directory, not a file"))
        else:
            files.append(operand)
    for operand, content in with_contents(cli, files, BLOCK_SIZE):
        with cli.failures.catch():
            if with_sha256:
                checksum = _sha256(cli.client.read(operand.path) if content is None else [content])
            elif content is None:
                checksum = cli.client.checksum(operand.path)
            else:
                checksum = FileChecksum("crc32c", f"{crc32c(content):08x}", len(content))
            sums.append({"path": operand.path, **output.fields(checksum, "algorithm value size")})
            if not as_json:
                output.line(f"{checksum.value}  {operand.shown}")
    if as_json:
        output.print_json(sums)


def _sha256(pieces: Iterable[memoryview | bytes]) -> FileChecksum:
    digest, size = hashlib.sha256(), 0
    for piece in pieces:
        digest.update(piece)
        size += len(piece)
    return FileChecksum("sha256", digest.hexdigest(), size)

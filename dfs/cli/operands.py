"""Remote path arguments: resolution, glob expansion and shell completion.

Each component of a path can have `dfs.rules.wildcards`. An existing file with the literal name takes precedence, a
leading dot must be matched explicitly, and a pattern with a trailing slash matches only directories.
"""

import contextlib
import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

import click
lazy from click.shell_completion import CompletionItem
lazy from msgspec import structs

from dfs import paths
from dfs.cli.context import Cli, without_address
from dfs.cli.exit_codes import is_fatal
from dfs.cli.output import display, is_plain
from dfs.errors import (
    AccessDenied,
    DfsError,
    InvalidArgument,
    InvalidName,
    LimitExceeded,
    LinkLoop,
    NameCollision,
    NotADirectory,
    NotFound,
)
from dfs.rules.formatting import shell_quote
from dfs.rules.wildcards import compile_pattern, has_magic
lazy from dfs.client.calls.grants import is_outside_grants
lazy from dfs.client.listings import Listings
lazy from dfs.net.parts import FileStatus, Kind

MATCHES_MAX: Final = 100_000  # paths that one pattern may expand to
CONTENT_SIZE_MAX: Final = 1024 * 1024  # bytes of a file that is read in a batch with others
COMPLETIONS_MAX: Final = 200  # candidates per completion
COMPLETION_TIMEOUT_S: Final = 2.0  # short, because the user is waiting at the prompt

type _Listed = FileStatus | None  # `dataclass` evaluates an annotation, which would resolve the lazy import


@dataclass(frozen=True, slots=True)
class Operand:
    """A path argument: `typed` as the user wrote it (used in output), and the absolute cluster `path`.

    In both, bytes that are not valid UTF-8 are represented as `dfs.paths.decode_name` does.
    """

    typed: str
    path: str
    listed: _Listed = field(default=None, compare=False)  # from the listing in which a pattern found it

    def child(self, name: str, listed: FileStatus | None = None) -> Operand:
        """Return the child `name`, displayed as `a/b`, `/b` or `./b`, or as `b` in the current directory."""
        slash = "/" if self.typed and not self.typed.endswith("/") else ""
        return Operand(f"{self.typed}{slash}{name}", paths.join(self.path, name), listed)

    def is_small_file(self, size_max: int) -> bool:
        """Return whether it was listed as a file, other than a link, of at most `size_max` bytes."""
        status = self.listed
        return status is not None and status.kind is Kind.FILE and not status.link and status.size <= size_max

    @property
    def shown(self) -> str:
        """The path as the user typed it, with control characters escaped."""
        return display(self.typed)


def expand(cli: Cli, typed: str) -> list[Operand]:
    """Expand `typed` to sorted paths; raise `NotFound` if a pattern matches nothing."""
    whole, typed = cli.resolve(typed), paths.from_local(without_address(typed))
    if not has_magic(typed) or _is_taken(cli, whole):
        return [Operand(typed, whole)]
    start = Operand("/", "/") if typed.startswith("/") else Operand("", cli.resolve("."))
    found, listings = [start], Listings(cli.namespace)
    is_literal = True
    for part in typed.split("/"):
        if part not in ("", "."):
            is_literal = is_literal and not has_magic(part)
            found = list(_step(cli, listings, found, part, is_literal=is_literal))
            if len(found) > MATCHES_MAX:
                raise LimitExceeded(f"the pattern {typed!r} matches more than {MATCHES_MAX} paths; use `dfs find`")
    if typed.endswith(("/", "/.")):
        found = [operand for operand in found if _is_directory(cli, operand)]
    if not found:
        raise NotFound(f"no path matches the pattern {typed!r}")
    return found


def _is_taken(cli: Cli, path: str, *, follows: bool = False) -> bool:
    """Return whether an entry that the client can see has this name, by default even a dangling symbolic link."""
    try:
        (cli.namespace.stat if follows else cli.namespace.lstat)(path)
    except NotFound, NotADirectory, LinkLoop:
        return False
    except AccessDenied as error:
        if not is_outside_grants(error):
            raise
        return False
    return True


def _is_directory(cli: Cli, operand: Operand) -> bool:
    try:
        return (_listed(operand, is_followed=True) or cli.namespace.stat(operand.path)).kind is Kind.DIRECTORY
    except NotFound, NotADirectory, LinkLoop:
        return False


def _listed(operand: Operand, *, is_followed: bool) -> FileStatus | None:
    """Return the status of an operand if it is known without a request."""
    if operand.listed is None or (operand.listed.link and is_followed):
        return None
    return structs.replace(operand.listed, path=operand.path)


def _step(cli: Cli, listings: Listings, found: Iterable[Operand], part: str, *, is_literal: bool) -> Iterator[Operand]:
    """Match one component. `is_literal` means that the path has no wildcard so far, so that a denial is reported."""
    if part == "..":
        yield from (Operand(operand.child(part).typed, paths.parent(operand.path)) for operand in found)
        return
    matches = compile_pattern(part).fullmatch if has_magic(part) else None
    for operand in found:
        if matches is None:
            child = operand.child(part)
            is_above = paths.is_below(cli.root, child.path)  # a key without further grants cannot stat ancestors
            if is_above or (
                cli.namespace.exists(child.path) if is_literal else _is_taken(cli, child.path, follows=True)
            ):
                yield child
            continue
        if (status := _listed(operand, is_followed=True)) and status.kind is Kind.FILE:
            continue
        takes_hidden = part.startswith((".", "\\."))
        try:
            entries = {
                name: entry
                for name, entry in listings.take(operand.path)
                if matches(name) and (takes_hidden or not name.startswith("."))
            }
        except NotADirectory, NotFound:
            continue  # only directories have children
        listings.expect(operand.path, sum(entry.kind is Kind.DIRECTORY for entry in entries.values()))
        yield from (operand.child(name, entry) for name, entry in entries.items())


def operands(cli: Cli, typed: Iterable[str]) -> list[Operand]:
    """Expand all arguments in order, as a shell does before a command starts.

    Record a failure for each argument that cannot be expanded. Raise for an invalid name or pattern, so that the
    command does not act on the other arguments: the command line is probably not the one that the user meant.
    """
    found: list[Operand] = []
    for text in typed:
        try:
            found += expand(cli, text)
        except DfsError as error:
            if isinstance(error, InvalidName | InvalidArgument) or is_fatal(error):
                raise
            cli.failures.add(error)
    return found


def statuses(
    cli: Cli, typed: Iterable[str], *, follows_links: bool = True, is_exact: bool = False
) -> Iterator[tuple[Operand, FileStatus]]:
    """Yield each existing operand with its status. `LINK/` and `LINK/.` follow a symbolic link in any case.

    The matches of a pattern keep their listed status, whose size can lack the latest record appends, unless `is_exact`.
    """
    for operand in operands(cli, typed):
        status: FileStatus | None = None
        with cli.failures.catch():
            is_followed = follows_links or operand.typed.rpartition("/")[2] in ("", ".", "..")
            status = None if is_exact else _listed(operand, is_followed=is_followed)
            status = status or (_stat(cli, operand) if is_followed else cli.namespace.lstat(operand.path))
        if status is not None:
            yield operand, status


def with_contents(
    cli: Cli, found: Sequence[Operand], size_max: int = CONTENT_SIZE_MAX
) -> Iterator[tuple[Operand, bytes | None]]:
    """Yield each operand with its content, or with None if the caller must read it.

    The small files that patterns have matched are read in batches. The first error ends the batches, so that the
    caller meets and reports it for the file to which it belongs.
    """
    contents = _contents(cli, [operand.path for operand in found if operand.is_small_file(size_max)])
    for operand in found:
        yield operand, next(contents, None) if operand.is_small_file(size_max) else None


def _contents(cli: Cli, files: list[str]) -> Iterator[bytes]:
    try:
        for _, content in cli.client.read_many(files):
            if isinstance(content, DfsError):
                raise content
            yield content
    except DfsError as error:
        if is_fatal(error):
            raise


def _stat(cli: Cli, operand: Operand) -> FileStatus:
    """Return the status of an operand. Name a dangling link in the error, because the masters name only its target."""
    try:
        return cli.namespace.stat(operand.path)
    except NotFound as error:
        if not _is_taken(cli, operand.path):
            raise
        raise NotFound(f"{operand.typed!r} is a dangling symbolic link: {error.message}", **error.details) from error


def warn_of_stored_spellings(ctx: click.Context) -> None:
    """Name the paths of a failed command that exist only in another Unicode form. macOS often writes names in NFD."""
    cli = ctx.ensure_object(Cli)
    for parameter in ctx.command.params:
        value = ctx.params.get(parameter.name or "") if isinstance(parameter.type, RemotePath) else None
        values = (value,) if isinstance(value, str) else value or ()
        for index, typed in enumerate(values):
            if typed.isascii() or is_local(parameter, values, index):
                continue
            with contextlib.suppress(DfsError):
                path = cli.resolve(re.sub("^dfs:(?!/)", "", typed))
                if (stored := _stored_spelling(cli, path)) != path:
                    cli.warn_once(
                        f"{display(path)} is stored in another Unicode normalization form, as {stored!a}; copy this"
                        f" spelling: {shell_quote(stored)}"
                    )


def _stored_spelling(cli: Cli, path: str) -> str:
    """Return `path` with each name that does not exist replaced by its NFD or NFC form, if that one exists."""
    stored = paths.ROOT
    for name in paths.split(path):
        forms = dict.fromkeys((name, unicodedata.normalize("NFD", name), unicodedata.normalize("NFC", name)))
        spellings = [paths.join(stored, form) for form in forms]
        is_fixed = len(spellings) == 1 or paths.is_below(cli.root, spellings[0])  # a key cannot stat ancestors
        stored = next((one for one in spellings if is_fixed or _is_taken(cli, one)), spellings[0])
    return stored


def entry_name(typed: str) -> str:
    """Convert an argument that is one component of a path, such as a snapshot's name. Use it as a click type."""
    name = paths.from_local(typed)
    paths.check_name(name)
    return name


class NewNames:
    """Detects sources of one command that map to the same target name and would overwrite each other."""

    def __init__(self) -> None:
        self._sources: dict[str, str] = {}
        self._trees: dict[str, list[str]] = {}

    def take(self, name: str, source: str) -> bool:
        """Reserve the target name `name` for `source`.

        Return False if the same source was given before, and raise if a different source has reserved the name.
        """
        first = self._sources.get(name)
        if first not in (None, source):
            raise NameCollision(first, source, name)
        self._sources[name] = source
        return first is None

    def free(self, name: str) -> None:
        """Cancel the reservation of the target name `name`, because its source file does not exist."""
        del self._sources[name]

    def merge(self, name: str, source: str) -> list[str] | None:
        """Record that the directory `source` is copied into the target directory `name`.

        Return the source directories that this command copied there earlier, whose files the caller must not overwrite.
        Return None if `source` is one of them.
        """
        trees = self._trees.setdefault(name, [])
        if source in trees:
            return None
        trees.append(source)
        return trees[:-1]


class RemotePath(click.ParamType):  # type: ignore[type-arg]
    """A remote path argument: passed through unchanged, with shell completion from the cluster."""

    name = "path"

    def __init__(self, *, directories_only: bool = False) -> None:
        self._directories_only = directories_only

    def shell_complete(self, ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        """Return the completions of `incomplete`, or none if the cluster does not respond quickly."""
        try:
            return list(islice(self._candidates(ctx.ensure_object(Cli), incomplete), COMPLETIONS_MAX))
        except DfsError, OSError:
            return []

    def _candidates(self, cli: Cli, incomplete: str) -> Iterator[CompletionItem]:
        cli.timeout_s = min(cli.timeout_s or COMPLETION_TIMEOUT_S, COMPLETION_TIMEOUT_S)
        directory, slash, prefix = incomplete.rpartition("/")
        for entry in cli.namespace.list(cli.resolve(directory + slash if slash else ".")):
            name, is_directory = entry.path, entry.kind is Kind.DIRECTORY
            is_hidden = (name.startswith(".") and not prefix) or (self._directories_only and not is_directory)
            if name.startswith(prefix) and not is_hidden and is_plain(name):
                yield CompletionItem(f"{directory}{slash}{name}{'/' if is_directory else ''}")


class TransferPath(RemotePath):
    """An operand of `SOURCE... TARGET` where one side is local: the sources of `put`, or the target of `get`."""

    def __init__(self, *, is_put: bool) -> None:
        super().__init__()
        self.is_put = is_put

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        is_source = not ctx.params.get(param.name or "")
        if is_source == self.is_put:
            return [CompletionItem(incomplete, type="file")]
        return super().shell_complete(ctx, param, incomplete)


class SyncPath(RemotePath):
    """A directory argument that is remote if it starts with `dfs:`, and local otherwise."""

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        """Complete remote names after `dfs:`, which bash splits into separate words."""
        is_remote = (ctx.params.get(param.name or "") or ("",))[-1] == ":" or incomplete.startswith("dfs:/")
        return (
            super().shell_complete(ctx, param, incomplete) if is_remote else [CompletionItem(incomplete, type="file")]
        )


def is_local(parameter: click.Parameter, values: Sequence[str], index: int) -> bool:
    """Return whether one of the values of a parameter is a local path."""
    if isinstance(parameter.type, TransferPath):
        is_target = 0 < index == len(values) - 1
        return is_target != parameter.type.is_put
    if isinstance(parameter.type, SyncPath):
        return not values[index].startswith("dfs:") and without_address(values[index]) == values[index]
    return isinstance(parameter.type, click.Path) or (parameter.type is click.STRING and parameter.metavar == "FILE")


REMOTE: Final = RemotePath()
REMOTE_DIRECTORY: Final = RemotePath(directories_only=True)

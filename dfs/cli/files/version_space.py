"""The share of old file versions in the totals of directories, which include them although no listing shows them."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.cli.context import Cli
from dfs.cli.exit_codes import report
from dfs.cli.output import display
from dfs.cli.versions import share_text
from dfs.errors import AccessDenied, NotADirectory, NotFound
from dfs.net.messages import VersioningStatus
from dfs.net.parts import FileStatus

REMEDY: Final = "`dfs versions rm` deletes them, and `dfs versions set --keep` makes them expire"


def roots_below(cli: Cli, path: str) -> list[VersioningStatus]:
    """Return the versioned directories at and below a path. Only the leader knows them, so --stale gets none."""
    with suppress(AccessDenied, NotFound, NotADirectory):
        return [] if cli.stale_s else list(cli.client.versioning.list(path))
    return []


def roots_in(cli: Cli, status: FileStatus) -> list[VersioningStatus]:
    """Like `roots_below`, without a request if the totals rule them out: each history counts as a directory."""
    return roots_below(cli, status.path) if status.directory_count else []


def within(roots: Iterable[VersioningStatus], path: str) -> list[VersioningStatus]:
    return [root for root in roots if paths.is_below(root.path, path)]


def report_share(cli: Cli, path: str, roots: list[VersioningStatus]) -> None:
    """Print a note on stderr if a directory has old versions."""
    if any(root.version_count for root in roots):
        report(cli.command, f"{display(path)} has {share_text(roots)}; {REMEDY}")


def without_versions(status: FileStatus, roots: list[VersioningStatus]) -> FileStatus:
    """Return the status of a directory with the counts and the size of what it lists."""
    return replace(
        status,
        file_count=max(0, status.file_count - sum(root.version_count for root in roots)),
        directory_count=max(0, status.directory_count - sum(root.names - root.version_count for root in roots)),
        size=max(0, status.size - sum(root.size for root in roots)),
    )


def emptiness_test(cli: Cli) -> Callable[[str, FileStatus], bool]:
    """Return a test for empty files and directories. It lists only those that have the name of a versioned one."""
    names = cache(lambda: {paths.basename(root.path) for root in roots_below(cli, cli.top)})

    def is_empty(path: str, status: FileStatus) -> bool:
        if status.directory_count and not cli.stale_s and paths.basename(path) in names():
            return next(cli.client.list(path, limit=1), None) is None
        return not (status.size or status.file_count or status.directory_count)

    return is_empty

"""`du --by-owner`: divide the totals of directories among the owners of their entries and old file versions.

The masters keep no totals by owner, so the client adds up listings. Entries count as they do for quotas.
"""

from collections import defaultdict
from collections.abc import Container, Iterable
from dataclasses import asdict, dataclass
from functools import cache

from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.exit_codes import report
from dfs.cli.files.traversal import walk
from dfs.cli.files.version_space import roots_in
from dfs.cli.operands import Operand, statuses
from dfs.cli.owners import user_name
from dfs.client.status import resolved_status
from dfs.net.parts import FileStatus, Kind
from dfs.paths import ROOT, SNAPSHOTS, basename, join, parent


@dataclass(slots=True)
class Usage:
    """The share of one owner. The first three fields include old file versions."""

    size: int = 0
    stored_size: int = 0
    names: int = 0
    versions_stored_size: int = 0

    def add(self, status: FileStatus) -> None:
        """Count one entry, without the contents of a directory. The target of a symbolic link takes no space."""
        self.names += 1
        if status.kind is Kind.FILE and not status.link:
            self.size += status.size
            self.stored_size += status.stored_size


def print_usage_by_owner(cli: Cli, paths: Iterable[str], *, with_total: bool, human: bool, as_json: bool) -> None:
    """Print one row for each owner in all `paths`, largest first, and then what their totals have beyond that."""
    expected = Usage()
    owners: defaultdict[int, Usage] = defaultdict(Usage)
    for operand, status in _outermost(cli, paths):
        expected.size += status.size
        expected.stored_size += status.stored_size
        expected.names += status.file_count + status.directory_count + (status.kind is Kind.FILE)
        _add_tree(cli, owners, operand, status)
    rows: list[tuple[int | None, Usage]] = [*sorted(owners.items(), key=lambda it: (-it[1].stored_size, it[0]))]
    listed = _sum(owners.values())
    rest = Usage(*(max(0, getattr(expected, it) - getattr(listed, it)) for it in ("size", "stored_size", "names")))
    rows += [(None, rest)] if rest != Usage() else []
    if as_json:
        output.print_json([{"uid": uid, "user": _name(uid), **asdict(usage)} for uid, usage in rows])
    else:
        named = [(_name(uid) or "(unknown)", usage) for uid, usage in rows]
        _print_table(named + [("total", _sum(usage for _, usage in rows))] * with_total, human=human)
    if rest.stored_size and not as_json:
        old = "old versions, which --stale cannot list" if cli.stale_s else "old versions that cannot be listed"
        report(cli.command, f"(unknown) stands for {old}, unreadable directories, or files that changed meanwhile")


def _outermost(cli: Cli, paths: Iterable[str]) -> list[tuple[Operand, FileStatus]]:
    """Return the operands without those that another one repeats or contains, even through a symbolic link."""
    resolve = cache(lambda path: resolved_status(cli.client, path).path)
    found: dict[str, tuple[Operand, FileStatus]] = {}
    for operand, status in statuses(cli, paths):
        with cli.failures.catch():
            if operand.listed and not operand.listed.link:  # the matches of a pattern share one request
                found[join(resolve(parent(operand.path)), basename(operand.path))] = operand, status
            else:
                found[resolve(operand.path)] = operand, status
    return [found[path] for path in found if not _is_inside(path, found)]


def _is_inside(path: str, directories: Container[str]) -> bool:
    """Whether the totals of one of the directories include a path below it. They do not include snapshots."""
    while path != ROOT and basename(path) != SNAPSHOTS:
        path = parent(path)
        if path in directories:
            return True
    return False


def _add_tree(cli: Cli, owners: defaultdict[int, Usage], top: Operand, status: FileStatus) -> None:
    for _, entry, depth in walk(cli, top, status, None):
        if depth or entry.kind is Kind.FILE:  # a quota does not count its own directory
            owners[entry.uid].add(entry)
    for root in roots_in(cli, status):
        with cli.failures.catch():
            for version in cli.client.versioning.history(root.path, recursive=True) if root.version_count else ():
                if version.status is not None and not version.is_latest:
                    owners[version.status.uid].add(version.status)
                    owners[version.status.uid].versions_stored_size += version.status.stored_size


def _sum(usages: Iterable[Usage]) -> Usage:
    return Usage(*map(sum, zip(*(asdict(it).values() for it in usages), strict=True)))


def _name(uid: int | None) -> str | None:
    return None if uid is None else user_name(uid)


def _print_table(usages: list[tuple[str, Usage]], *, human: bool) -> None:
    rows = [("SIZE", "STORED", "VERSIONS", "NAMES", "OWNER")]
    for name, it in usages:
        size, stored, old = (
            output.size_column(n, human=human) for n in (it.size, it.stored_size, it.versions_stored_size)
        )
        rows.append((size, stored, old, str(it.names), output.display(name)))
    output.lines(output.table(rows, right=(0, 1, 2, 3)))

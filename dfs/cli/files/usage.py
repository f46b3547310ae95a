"""The `du`, `df` and `count` commands. The masters maintain the totals, so only `du --by-owner` walks a tree.

In `df`, a disk that several chunk servers of this machine share is counted once. While all servers run, the row
`chunks` and the rows from `garbage` on add up to USED.
"""

from collections.abc import Iterator
from typing import Any, Final

import click

from dfs import paths as path_rules
from dfs.cli import output
from dfs.cli.context import Cli
from dfs.cli.files.quota import HEADER, columns
from dfs.cli.files.version_space import REMEDY, report_share, roots_below, roots_in, within, without_versions
from dfs.cli.group import command, human_option, json_option, pass_cli, stale_option
from dfs.cli.operands import REMOTE, Operand, statuses
from dfs.cli.output import count_text
from dfs.client.api.servers import room
from dfs.documents import df_json, disk_usage, quota_json, share_json, space_figures_for_key, withheld
from dfs.health.checks.chunks import full_text
from dfs.net.messages import CompactionStatus, ErasureStatus, VersioningStatus
from dfs.net.parts import FileStatus, Kind, QuotaStatus, SpaceStatus
lazy from dfs.cli.files.owner_usage import print_usage_by_owner

DEPTH_MAX: Final = 100  # upper bound of `du --max-depth`


@command("du")
@click.argument("paths", nargs=-1, type=REMOTE)
@click.option("-s", "--summarize", is_flag=True, help="Print one total per path instead of one per entry.")
@click.option("-d", "--max-depth", type=click.IntRange(0, DEPTH_MAX), metavar="N", help="Descend N levels (default 1).")
@click.option("-c", "--total", "with_total", is_flag=True, help="Print a grand total (not with --json).")
@click.option("--by-owner", is_flag=True, help="Print one total per owner for all PATHS, largest first.")
@human_option
@json_option
@stale_option
@pass_cli
def du_command(
    cli: Cli,
    paths: tuple[str, ...],
    summarize: bool,
    max_depth: int | None,
    with_total: bool,
    by_owner: bool,
    human: bool,
    as_json: bool,
) -> None:
    """Show the size and the stored size (including replicas) of PATHS.

    For a directory, each of its entries is shown unless -s is given. Each hard link counts as a separate file, as it
    does for quotas. An erasure-coded file counts with its replication factor; `dfs df` shows the saving. The
    total of a versioned directory includes its old versions, whose share is noted on stderr.

    --by-owner lists the whole tree. Its columns STORED and NAMES add up to the usage of a quota, and VERSIONS is the
    part of STORED in old versions. The row (unknown) has what no listing shows, such as delete markers.
    """
    if summarize and max_depth:
        raise click.UsageError("-s and -d are mutually exclusive")
    if by_owner and max_depth:
        raise click.UsageError("--by-owner and -d are mutually exclusive; run it for each directory")
    if by_owner:
        print_usage_by_owner(cli, paths or (".",), with_total=with_total, human=human, as_json=as_json)
        return
    depth = 0 if summarize else 1 if max_depth is None else max_depth
    size = stored_size = 0
    versioned: dict[str, list[VersioningStatus]] = {}  # by operand
    roots: list[VersioningStatus] = []  # of the operand that is being listed

    def below(operand: Operand, levels: int) -> Iterator[tuple[Operand, FileStatus]]:
        with cli.failures.catch():
            for entry in cli.client.list(operand.path):
                yield operand.child(entry.path), entry
                if levels > 1 and entry.kind is Kind.DIRECTORY:
                    yield from below(operand.child(entry.path), levels - 1)

    def found() -> Iterator[tuple[Operand, FileStatus]]:
        nonlocal size, stored_size, roots
        for operand, status in statuses(cli, paths or (".",)):
            size, stored_size = size + status.size, stored_size + status.stored_size
            roots = versioned[operand.path] = roots_in(cli, status)
            if depth and status.kind is Kind.DIRECTORY:
                yield from below(operand, depth)
            else:
                yield operand, status

    def row(size: int, stored_size: int, name: str) -> tuple[str, str, str]:
        return output.size_column(size, human=human), output.size_column(stored_size, human=human), name

    if as_json:
        output.print_json_array(
            {"path": o.path, **output.fields(s, "size stored_size"), **share_json(within(roots, o.path))}
            for o, s in found()
        )
    else:
        rows = [row(status.size, status.stored_size, operand.shown) for operand, status in found()]
        total = [row(size, stored_size, "total")] if with_total else []
        output.lines(output.table(rows + total, right=(0, 1)))
        for path, inside in versioned.items():
            report_share(cli, path, inside)


@command("df")
@human_option
@click.option("-i", "--inodes", is_flag=True, help="Show the number of files and directories instead of bytes.")
@click.argument("path", required=False, type=REMOTE, metavar="")
@json_option
@pass_cli
def df_command(cli: Cli, path: str | None, human: bool, inodes: bool, as_json: bool) -> None:
    """Show the cluster's capacity and a breakdown of its disk usage.

    The rows below "chunks" say what the stored bytes are used for. They come from a survey by the leader, which may be
    some minutes old in a large cluster.
    """
    if path is not None:
        cli.client.stat(cli.resolve(path))  # the path does not affect the result, but it must exist
    status = cli.client.cluster_status()
    if status.compaction.is_usage_stale and not inodes:
        cli.client.admin.survey_space()
        status = cli.client.cluster_status()
    alive = [server for server in status.servers if server.state != "dead"]
    capacity, free = room(alive)
    space, uses_key = status.space, cli.client.access.uses_key
    roots = roots_below(cli, cli.top) if space.directory_count else []
    if as_json:
        document, known = df_json(status, capacity, free), ("capacity", "used", "free", "replication", "chunk_size")
        document = withheld(document, (*known, *space_figures_for_key(status))) if uses_key else document
        output.print_json(document | share_json(roots))
        return
    if inodes:
        output.lines(output.table(_inode_rows(space), right=(0, 1, 2, 3)))
        return

    def size(value: int) -> str:
        return output.size_column(value, human=human)

    percent = f"{100 * (capacity - free) / capacity:.0f}%" if capacity else "-"
    servers = f"{len(alive)} of {len(status.servers)}"
    rows = [
        ("CAPACITY", "USED", "FREE", "USE%", "SERVERS"),
        (size(capacity), size(capacity - free), size(free), percent, servers),
    ]
    output.lines(output.table(rows, right=(0, 1, 2, 3)))
    if full := full_text(status, cli.client_config()):
        output.message(f"the cluster is {full}; see `dfs help space full`")
    output.line()
    files = "files", space.live_size, f"{count_text(space.file_count, 'file')} (size without replicas)"
    if uses_key:
        output.lines(output.table([(files[0], size(files[1]), files[2])], right=(1,)) if space.inode_count else [])
        output.message("an access key sees only the usage of its own directories, and only with the list right")
        report_share(cli, cli.top, roots)
        return
    entries, snapshots = count_text(space.trash_count, "entry", "entries"), count_text(space.snapshot_count, "snapshot")
    chunks, garbage = count_text(space.chunk_count, "chunk"), count_text(space.garbage_count, "chunk")
    kept = count_text(space.unclaimed_count, "chunk")
    inline = count_text(space.inline_count, "small chunk")
    deleted = count_text(space.unlinked_count, "deleted entry", "deleted entries")
    unlinked = f"{deleted}, freed after about a minute unless open on a mount"
    held = ", except what snapshots hold" if space.snapshot_count else ""
    what_fills_them = (
        files,
        *_version_rows(roots),
        ("trash", space.trash_size, f"{entries}, freed when they expire or by `dfs trash empty`{held}"),
        *([("unlinked", space.unlinked_size, unlinked)] if space.unlinked_count else []),
        ("snapshots", space.snapshot_size, f"{snapshots}; what they share with files takes no space"),
        ("chunks", space.chunk_stored_size, f"{chunks} with all replicas, of files, trash and snapshots"),
        *_usage_rows(status.compaction, has_snapshots=space.snapshot_count > 0, has_unlinked=space.unlinked_count > 0),
        *_erasure_rows(status.erasure),
        ("inline", space.inline_size, f"{inline} in the masters' state, not on these disks yet"),
        ("garbage", space.garbage_stored_size, f"{garbage} being removed from the disks"),
        *_garbage_rows(space.garbage_stored_size, status.backup.pinned_size),
        ("unfinished", space.unclaimed_stored_size, f"{kept} of active uploads, or interrupted ones awaiting cleanup"),
        *_disk_rows(disk_usage(status, capacity - free)),
    )
    breakdown = [(label, size(value), text) for label, value, text in what_fills_them]
    output.lines(output.table(breakdown, right=(1,), ends_in_prose=True))
    if away := [server for server in status.servers if server.state == "dead"]:
        stored = output.size_text(sum([server.stored_size for server in away]))
        output.message(f"\nthe rows include dead chunk servers, which have {stored} of the chunks, but USED does not")
    if status.erasure.saved_size > 0:
        output.message(
            f"\nerasure coding saves {output.size_text(status.erasure.saved_size)} compared with replication"
        )


def _version_rows(roots: list[VersioningStatus]) -> list[tuple[str, int, str]]:
    """Return the part of the row "files" that old versions take; none without them."""
    count = sum(root.version_count for root in roots)
    text = f"{count_text(count, 'old version')} among these; {REMEDY}"
    return [("  versions", sum(root.size for root in roots), text)] if count else []


def _disk_rows(usage: dict[str, int]) -> list[tuple[str, int, str]]:
    """Return the rows that make "chunks", "garbage" and "unfinished" add up to the used space."""
    rows = [
        ("surplus", usage["surplus_stored_size"], "replicas that were moved or coded, and are deleted like garbage"),
        ("backups", usage["backup_stored_size"], "copies of the metadata backups"),
        ("quarantine", usage["quarantined_size"], "damaged replicas, kept until their chunks are repaired"),
        ("reserve", usage["reserved_size"], "kept free by disk_reserve"),
    ]
    other = "other", usage["other_size"], "open tails, strays, checksums, the file system and other programs"
    return [*(row for row in rows if row[1]), other]


def _usage_rows(compaction: CompactionStatus, *, has_snapshots: bool, has_unlinked: bool) -> list[tuple[str, int, str]]:
    """Return the parts of the row "chunks"; none before the leader's first survey."""
    usage = compaction.usage
    if usage is None:
        return []
    age = f" (as of {output.duration_text(compaction.usage_age_s)} ago)" if compaction.is_usage_stale else ""
    reclaimed = "`dfs admin repack /`" if compaction.state == "off" else "compaction"
    also, which = (", and possibly by snapshots", "; see `dfs snapshot du`") if has_snapshots else ("", "")
    deleted, kinds = ("  deleted", " (trash and unlinked)") if has_unlinked else ("  in trash", "")
    return [
        ("  live", usage.live_stored_size, f"used by files{age}"),
        (deleted, usage.trash_stored_size, f"used {'' if also else 'only '}by deleted files{kinds}{also}"),
        ("  in snapshots", usage.snapshot_stored_size, f"used only by snapshots{which}"),
        ("  dead", usage.dead_stored_size, f"overwritten or deleted data in partly used chunks, for {reclaimed}"),
    ]


def _erasure_rows(erasure: ErasureStatus) -> list[tuple[str, int, str]]:
    """Return two more parts of the row "chunks"; none without erasure groups."""
    coded = output.size_text(erasure.coded_size)
    rows = [
        ("  parity", erasure.parity_size, f"protects {coded} of erasure-coded data"),
        ("  held back", erasure.held_size, "deleted data that its erasure groups need until they are rewritten"),
    ]
    return rows if erasure.stored_size else []


def _garbage_rows(size: int, pinned: int) -> list[tuple[str, int, str]]:
    """Return the parts of the row "garbage"; none if it is all pending."""
    rows = [
        ("  pending", size - pinned, "deleted after garbage_grace, or sooner on a full server"),
        ("  pinned", pinned, "kept for the newest metadata backup or a recent export"),
    ]
    return rows if pinned else []


def _inode_rows(space: SpaceStatus) -> list[tuple[str, ...]]:
    """Return the table of `df -i`."""
    used, limit = space.inode_count, space.inode_limit
    row = str(limit), str(used), str(max(0, limit - used)), f"{100 * used / limit:.0f}%"
    return [("INODES", "IUSED", "IFREE", "IUSE%"), row]


@command("count")
@click.argument("paths", nargs=-1, required=True, type=REMOTE)
@human_option
@click.option("-v", "--header", is_flag=True, help="Print a header.")
@click.option(
    "-q",
    "--quota",
    "with_quota",
    is_flag=True,
    help="Also print the name and byte quotas and their usage, as the first columns.",
)
@json_option
@pass_cli
def count_command(cli: Cli, paths: tuple[str, ...], human: bool, header: bool, with_quota: bool, as_json: bool) -> None:
    """Count the directories (including the path itself), files and bytes under PATHS.

    Old file versions are left out, except in the usage of a quota.
    """
    items: list[dict[str, Any]] = []
    rows: list[tuple[str, ...]] = [(*(HEADER if with_quota else ()), "DIRECTORIES", "FILES", "SIZE", "PATH")]
    for operand, total in statuses(cli, paths):
        status = without_versions(total, roots_in(cli, total))
        is_directory = status.kind is Kind.DIRECTORY
        directories, files = (status.directory_count + 1, status.file_count) if is_directory else (0, 1)
        item: dict[str, Any] = {
            "path": operand.path,
            "directory_count": directories,
            "file_count": files,
            "size": status.size,
        }
        size = output.size_column(status.size, human=human)
        row: tuple[str, ...] = str(directories), str(files), size, operand.shown
        if with_quota:
            quota = _own_quota(cli, operand.path)
            item["quota"] = None if quota is None else quota_json(quota)
            row = *columns(quota, human=human), *row
        items.append(item)
        rows.append(row)
    if as_json:
        output.print_json(items)
    else:
        output.lines(output.table(rows if header else rows[1:], right=range(len(rows[0]) - 1)))


def _own_quota(cli: Cli, path: str) -> QuotaStatus | None:
    found = () if path_rules.split_snapshot(path) else cli.client.quotas.effective(path)
    return next((quota for quota in found if quota.path == path), None)

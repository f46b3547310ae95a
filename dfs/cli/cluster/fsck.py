"""The `fsck` command: check the replication health of a subtree, like `hdfs fsck`.

Results are streamed, so checking millions of files needs memory for only one page of them.

Each page is consistent, but a file that moves during the check may be reported twice or not at all, and a shared chunk
is counted once per page. With --snapshots, each snapshot counts its chunks again. With -blocks, `len` is the part of
the chunk that the file uses, and `crc` covers the whole chunk.
"""

import sys
from collections import ChainMap
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import click

from dfs import paths
from dfs.cli import exit_codes, output
from dfs.cli.context import Cli
from dfs.cli.group import command, json_option, pass_cli
from dfs.cli.operands import REMOTE, expand
from dfs.cli.output import count_text
from dfs.cli.versions import VERSION_ADVICE
from dfs.errors import InvalidArgument
from dfs.health.checks.chunks import single_copy_remedy
from dfs.health.fsck import ChunkVerdict, GroupVerdict, MemberFindings, Problem, Replica, Totals, classify_chunk
from dfs.health.survival import reported_layout
from dfs.net.messages import GetClusterStatusReply, SurveyFilesReply
from dfs.net.parts import SurveyedFile
from dfs.net.stamps import VERSION_INFIX
from dfs.rules.formatting import NAMES_MAX

_LABEL_WIDTH: Final = 28
RAISED_GOAL: Final = (
    "listed only because of a chunk shared with a file that has a higher replication (possibly in the trash or a"
    " snapshot); `dfs fsck --files` shows the replication of each file, and `dfs setrep` lowers it"
)


@command("fsck")
@click.argument("path", required=False, type=REMOTE)
@click.option("-files", "--files", "with_files", is_flag=True, help="Print every file, not only those with problems.")
@click.option("-blocks", "--blocks", "with_blocks", is_flag=True, help="Print the chunks of each printed file.")
@click.option(
    "-locations", "--locations", "with_locations", is_flag=True, help="Also print the location of each replica."
)
@click.option(
    "-includeSnapshots", "--snapshots", "with_snapshots", is_flag=True, help="Also check the snapshots under PATH."
)
@click.option("--verify", is_flag=True, help="Read every replica and verify its checksums (slow).")
@json_option
@pass_cli
def fsck_command(
    cli: Cli,
    path: str | None,
    with_files: bool,
    with_blocks: bool,
    with_locations: bool,
    with_snapshots: bool,
    verify: bool,
    as_json: bool,
) -> None:
    """Check the replication health of the files under PATH (default: /).

    Lists chunks that are missing (no live replica, so the data is unreadable), damaged (only corrupt replicas, whose
    good blocks stay readable), corrupt (a replica failed its checksums), under-replicated, or misplaced (all replicas
    in one failure domain of several).

    Without --verify, only the masters are queried, so only known corruption is listed. Files may change during the
    check. A chunk that is open for appends is not verified. Old file versions are checked if PATH includes their
    versioned directory.

    An erasure-coded chunk is missing only if it cannot be decoded. It is under-replicated if it survives fewer server
    losses than its code should. --verify also reads the parity and the other members of its group.

    Exit codes: 0 healthy, 1 NOT healthy but all data is readable, 7 NOT healthy and some chunk is missing or damaged.
    Misplaced chunks alone are reported as NOT healthy, but with exit code 0. Files whose replication factor is 1 are
    named on stderr, and count as healthy. If an access key may not list one of its directories below PATH, the others
    are checked, and the exit code is at least 1.
    """
    found = expand(cli, cli.top if path is None else path)
    if len(found) > 1:
        raise InvalidArgument(f"the pattern {path!r} matches {len(found)} paths; fsck checks one tree at a time")
    root = found[0].path
    trees = cli.trees(root)
    status, singles = cli.client.cluster_status(), _SingleCopies()
    layout = reported_layout(status)
    totals, raised_count, earlier = Totals(), 0, MemberFindings()
    names_versions = False
    printer = (_JsonPrinter if as_json else _Printer)(root, with_files, with_blocks or with_locations, with_locations)
    inspection = cli.client.inspection
    try:
        if with_snapshots:
            snapshots = cli.client.snapshots
            trees += [snapshots.path(one.directory, one.name) for one in snapshots.list(root)]
        for tree in trees:
            for page in inspection.survey(tree, with_tokens=verify, with_tails=True):
                findings = inspection.verify(tree, page, skip=earlier) if verify else {}
                known = ChainMap(findings, earlier) if earlier else findings
                verdicts = [classify_chunk(chunk, page.servers, known, layout) for chunk in page.chunks]
                earlier.add_page(page, findings)
                totals.add_page(page, verdicts, findings)
                printer.page(tree, page, verdicts)
                singles.add(tree, page, verdicts)
                raised_count += sum(_lacks_only_raised_goal(file, verdicts) for file in page.files)
                names_versions |= any(_is_named_version(file, verdicts, status.replication) for file in page.files)
    except BaseException:
        printer.abort()
        raise
    printer.summary(totals, is_verified=verify)
    if raised_count and not as_json:
        sys.stdout.flush()
        output.notice(f"dfs: fsck: {count_text(raised_count, 'file is', 'files are')} {RAISED_GOAL}")
    if singles.count and status.replication > 1 and not as_json:
        sys.stdout.flush()
        output.notice(f"dfs: fsck: {singles.text(status.replication)}")
    if names_versions and not as_json:
        exit_codes.report("fsck", f"FILE{VERSION_INFIX}ID is an old version: {VERSION_ADVICE}")
    if root == paths.ROOT and totals.is_healthy and not (as_json or cli.client.access.uses_key):
        _report_unlisted(cli.client.cluster_status(), has_singles=bool(singles.count), with_snapshots=with_snapshots)
    if any(count for problem, count in totals.problems.items() if problem is not Problem.MISPLACED):
        raise click.exceptions.Exit(exit_codes.EXIT_FAILED if totals.is_readable else exit_codes.EXIT_DATA_MISSING)


def _report_unlisted(status: GetClusterStatusReply, *, has_singles: bool, with_snapshots: bool) -> None:
    """Say where the problems are that `dfs status` reports although all checked files are healthy."""
    space, found = status.space, []
    if space.snapshot_count and not with_snapshots:
        where, todo = "snapshots or deleted files", "`dfs fsck --snapshots` checks the snapshots"
    else:
        where, todo = "deleted files", "`dfs trash ls` lists the trash, and `dfs trash empty` empties it"
    if count := space.under_replicated_live:
        found.append(f"{count_text(count, 'chunk')} of {where} {'lacks' if count == 1 else 'lack'} replicas; {todo}")
    if (count := status.protection.single_copy_count) and not has_singles:
        what = f"{count_text(count, 'chunk')} of {where} {'has' if count == 1 else 'have'} only one copy"
        found.append(f"{what}; {single_copy_remedy(status)}")
    sys.stdout.flush()
    for text in found:
        output.notice(f"dfs: fsck: {text}")


class _SingleCopies:
    """The files that are healthy with one copy, because their replication factor is 1."""

    def __init__(self) -> None:
        self.count, self._paths = 0, list[str]()

    def add(self, tree: str, page: SurveyFilesReply, verdicts: Sequence[ChunkVerdict]) -> None:
        for file in page.files:
            if not file.first_extent and any(verdicts[extent.chunk].is_single_copy for extent in file.extents):
                self.count += 1
                self._paths += [output.display(full_path(tree, file))] if self.count <= NAMES_MAX else []

    def text(self, replication: int) -> str:
        more = " and others (see --files)" if self.count > NAMES_MAX else ""
        files = f"{count_text(self.count, 'file has', 'files have')} only one copy: {', '.join(self._paths)}{more}"
        return f"{files}; `dfs setrep -R {replication} PATH` adds replicas"


class _Printer:
    """Text output: all files or only unhealthy ones, with all their chunks or only the bad ones."""

    def __init__(self, root: str, files: bool, chunks: bool, locations: bool) -> None:
        self._root, self._files, self._chunks, self._locations = root, files, chunks, locations

    def page(self, tree: str, page: SurveyFilesReply, verdicts: Sequence[ChunkVerdict]) -> None:
        """Print one batch of checked files under `tree`, which is the directory being checked or a snapshot."""
        for file in page.files:
            shown = output.display(full_path(tree, file))
            problems = _problems(file, verdicts)
            if self._files or (self._chunks and problems):
                part = f", from chunk {file.first_extent} on" if file.first_extent else ""
                size, chunks = count_text(file.size, "byte"), count_text(file.extent_count, "chunk")
                words = ", ".join(problem.value for problem in problems) or "OK"
                output.line(f"{shown} {size}, replication {file.replication}, {chunks}{part}: {words}")
            for number, extent in enumerate(file.extents, file.first_extent):
                verdict = verdicts[extent.chunk]
                if self._chunks and (self._files or problems):
                    output.message(f"  {number}. {self._chunk_text(verdict, extent.length)}")
                elif verdict.problems and not self._files:
                    output.line(f"{shown}: chunk {number} ({verdict.chunk.handle.hex()}) {verdict.words()}")

    def _chunk_text(self, verdict: ChunkVerdict, length: int) -> str:
        chunk = verdict.chunk
        what = "being appended to" if chunk.is_open else f"len={length} crc={chunk.crc:08x}"
        what += " inline" if chunk.is_inline else ""
        text = f"{chunk.handle.hex()} {what} live={verdict.good_count} goal={chunk.goal}"
        if (group := verdict.group) is not None:
            text += f" code={group.code} server_losses={group.server_losses} rack_losses={group.rack_losses}"
        if self._locations:
            places = [(one.server, one.state) for one in verdict.replicas]
            text += f" [{', '.join(f'{at.name}({at.address}, {at.rack}, {state})' for at, state in places)}]"
            if group is not None and group.members:
                text += f" group=[{', '.join('-' if it.server is None else it.server.name for it in group.members)}]"
        return f"{text} {', '.join(problem.value for problem in verdict.problems)}".rstrip()

    def abort(self) -> None:
        """Do nothing; text output needs no cleanup after an error."""

    def summary(self, totals: Totals, *, is_verified: bool) -> None:
        average = totals.replica_count / totals.chunk_count if totals.chunk_count else 0.0
        coded_note = "; an erasure-coded chunk needs only 1" if totals.coded_count else ""
        verified = f"{totals.corrupt_replicas} of {totals.verified_count} verified"
        if totals.unasked_count:
            verified += f"; {totals.unasked_count} could not be asked"
        health = "healthy" if totals.is_healthy else "NOT healthy"
        if self._files or totals.bad_files or totals.problems[Problem.MISPLACED]:
            output.line()
        for label, value in (
            ("Status", health),
            ("Directories", totals.directory_count),
            ("Files", totals.file_count),
            ("Files with problems", totals.bad_files),
            ("Size", f"{output.size_text(totals.size)} ({totals.size} B)"),
            ("Chunks", f"{totals.chunk_count} ({average:.2f} live replicas on average{coded_note})"),
            *([("Erasure-coded chunks", f"{totals.coded_count} ({totals.survival})")] if totals.coded_count else []),
            ("Missing chunks", totals.missing_count),
            *([("Damaged chunks", damaged)] if (damaged := totals.problems[Problem.DAMAGED]) else []),
            ("Under-replicated chunks", totals.problems[Problem.UNDER_REPLICATED]),
            ("Misplaced chunks", totals.problems[Problem.MISPLACED]),
            ("Corrupt replicas", verified if is_verified else "not looked for (--verify does)"),
        ):
            output.message(f"{label + ':':<{_LABEL_WIDTH}}{value}", _LABEL_WIDTH)
        output.line()
        loss = ": some blocks may be unreadable" if damaged else ""
        loss = ": bytes cannot be read" if totals.problems[Problem.MISSING] else loss
        output.message(f"{output.display(self._root)} is {health}{loss}")


class _JsonPrinter(_Printer):
    """JSON output: one document, streamed file by file."""

    def __init__(self, root: str, files: bool, chunks: bool, locations: bool) -> None:
        super().__init__(root, files, chunks, locations)
        sys.stdout.write(f'{{"path": {output.json_text(root)},\n"files": ')
        self._array = output.JsonArray()

    def page(self, tree: str, page: SurveyFilesReply, verdicts: Sequence[ChunkVerdict]) -> None:
        for file in page.files:
            problems = _problems(file, verdicts)
            if self._files or problems:
                facts = output.fields(file, "size replication version extent_count first_extent")
                chunks = list(self._chunks_json(file, verdicts))
                names = _problem_names(problems)
                self._array.add({"path": full_path(tree, file), **facts, "problems": names, "chunks": chunks})

    def _chunks_json(self, file: SurveyedFile, verdicts: Sequence[ChunkVerdict]) -> Iterator[dict[str, Any]]:
        for number, extent in enumerate(file.extents, file.first_extent):
            verdict = verdicts[extent.chunk]
            if self._chunks or verdict.problems:
                yield {
                    "index": number,
                    "handle": verdict.chunk.handle.hex(),
                    "offset": extent.chunk_offset,
                    "length": extent.length,
                    "crc": f"{verdict.chunk.crc:08x}",
                    **output.fields(verdict.chunk, "is_open is_inline goal"),
                    "live": verdict.good_count,
                    "problems": _problem_names(verdict.problems),
                    "replicas": _replicas_json(verdict.replicas),
                    "erasure": group_json(verdict.group),
                }

    def abort(self) -> None:
        """Close the document so that it stays valid JSON; a null summary marks it as incomplete."""
        self._array.close()
        output.line(', "summary": null}')

    def summary(self, totals: Totals, *, is_verified: bool) -> None:
        self._array.close()
        server_losses, rack_losses = totals.losses or (None, None)
        value = {
            **output.fields(totals, "is_healthy is_readable directory_count file_count size chunk_count replica_count"),
            "bad_file_count": totals.bad_files,
            **{f"{problem.name.lower()}_chunks": count for problem, count in totals.problems.items()},
            "missing_chunks": totals.missing_count,
            "coded_chunks": totals.coded_count,
            "coded_server_losses": server_losses,
            "coded_rack_losses": rack_losses,
            "is_verified": is_verified,
            "verified_replicas": totals.verified_count,
            "unasked_replicas": totals.unasked_count,
            "corrupt_replicas": totals.corrupt_replicas,
        }
        sys.stdout.write(f', "summary": {output.json_text(value)}}}\n')


def _replicas_json(replicas: Iterable[Replica]) -> list[dict[str, Any]]:
    return [
        {"server": it.server.name, **output.fields(it.server, "address rack"), "state": it.state} for it in replicas
    ]


def group_json(group: GroupVerdict | None) -> dict[str, Any] | None:
    if group is None:
        return None
    members = [
        {"handle": it.handle.hex(), "is_parity": it.is_parity, "replicas": _replicas_json(it.replicas)}
        for it in group.members
    ]
    return {"code": str(group.code), **output.fields(group, "server_losses rack_losses"), "members": members}


def full_path(root: str, file: SurveyedFile) -> str:
    return paths.join(root, file.path) if file.path else root


def _is_named_version(file: SurveyedFile, verdicts: Sequence[ChunkVerdict], replication: int) -> bool:
    """Whether a file is an old version that has a problem, or that is named for having only one copy."""
    chunks = (verdicts[extent.chunk] for extent in file.extents)
    return VERSION_INFIX in file.path and any(it.problems or (it.is_single_copy and replication > 1) for it in chunks)


def _lacks_only_raised_goal(file: SurveyedFile, verdicts: Sequence[ChunkVerdict]) -> bool:
    """Whether a file is reported as under-replicated only because it shares chunks with a more replicated file.

    Such a file has all the replicas that its own replication factor requires.
    """
    bad = [verdicts[extent.chunk] for extent in file.extents if not verdicts[extent.chunk].is_healthy]
    return bool(bad) and all(
        verdict.problems == (Problem.UNDER_REPLICATED,) and verdict.chunk.goal > verdict.good_count >= file.replication
        for verdict in bad
    )


def _problems(file: SurveyedFile, verdicts: Sequence[ChunkVerdict]) -> list[Problem]:
    """Return the problems of a file's chunks, most severe first."""
    found = {problem for extent in file.extents for problem in verdicts[extent.chunk].problems}
    return [problem for problem in Problem if problem in found]


def _problem_names(problems: Iterable[Problem]) -> list[str]:
    """Return the names of problems for JSON. Scripts detect data loss by "missing", so "damaged" implies it."""
    found = set(problems)
    if Problem.DAMAGED in found:
        found.add(Problem.MISSING)
    return [problem.value for problem in Problem if problem in found]

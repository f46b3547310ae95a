"""The sentences of `explain`: where a path's bytes are, why, what is missing, what happens next and when.

What is done, and when, `dfs.master.healing.repair` decides; the rules that it goes by are among the facts.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from dfs.cli import output
from dfs.cli.output import count_text, display, duration_text, size_text
from dfs.client.fsck import ChunkVerdict, Problem, Totals
from dfs.formatting import shell_quote
from dfs.ids import ServerId
from dfs.net.messages import GetClusterStatusReply, GetReportReply
from dfs.net.parts import FileStatus, Kind, ServerStatus, TrashEntry

NAMES_MAX = 8  # servers or files named in one sentence
UP = frozenset({"alive", "slow"})  # states of servers that can take new replicas


@dataclass(frozen=True)
class Facts:
    """The cluster at one moment, as its leader told."""

    status: GetClusterStatusReply
    report: GetReportReply

    @cached_property
    def servers(self) -> Mapping[ServerId, ServerStatus]:
        return {server.info.server_id: server for server in self.status.servers}


@dataclass(slots=True)
class Group:
    """Chunks of one file that are kept alike: on the same servers, with the same goal."""

    verdict: ChunkVerdict  # of one of them
    numbers: list[int] = field(default_factory=list)
    size: int = 0


def group_chunks(chunks: Sequence[tuple[int, int, ChunkVerdict]]) -> list[Group]:
    """Return the chunks of a file, given as (number, bytes used, verdict), in groups; the first chunk's group first."""
    groups: dict[object, Group] = {}
    for number, size, verdict in chunks:
        key = (
            verdict.chunk.goal,
            verdict.chunk.is_inline,
            tuple((r.server.server_id, r.state) for r in verdict.replicas),
        )
        group = groups.setdefault(key, Group(verdict))
        group.numbers.append(number)
        group.size += size
    return list(groups.values())


def explain_file(status: FileStatus, groups: Sequence[Group], facts: Facts) -> list[str]:
    """Return the story of a file in lines; those of a group of chunks are indented below it."""
    shown = display(status.path)
    if not status.extent_count:
        return [f"{shown} is an empty file: it has no bytes, so there is nothing to keep."]
    total = sum(len(group.numbers) for group in groups)
    hole_count = status.extent_count - sum(len(group.numbers) for group in groups if not group.verdict.chunk.is_open)
    count = count_text(total, "chunk") + (f" and {count_text(hole_count, 'hole')}" if hole_count > 0 else "")
    default = "the cluster's default" if status.replication == facts.status.replication else "set for this file"
    changed = _ago(facts.report.now_ms - status.mtime_ms)
    wanted = f"Each chunk shall have {count_text(status.replication, 'replica')} ({default})."
    lines = [f"{shown} is a file of {size_text(status.size)} in {count}, last changed {changed}. {wanted}"]
    for group in groups:
        numbers = _numbers(group.numbers, total)
        lines += ["", f"{numbers} ({size_text(group.size)}): {_kept(group)}"]
        lines += (f"  {text}" for text in _replica_lines(group.verdict, facts))
        lines += (f"  {text}" for text in explain_chunk(group.verdict, status.replication, facts))
    return lines


def explain_directory(status: FileStatus, totals: Totals, endangered: Sequence[str], facts: Facts) -> list[str]:
    """Return the story of a directory; `endangered` are the first of its files that are not as they should be."""
    shown = display(status.path)
    files, chunks = count_text(totals.file_count, "file"), count_text(totals.chunk_count, "chunk")
    lines = [f"{shown} is a directory with {files} ({size_text(totals.size)}) in {chunks}."]
    if totals.is_healthy:
        lines.append("Every chunk has all its replicas on live servers: nothing is to be done.")
    if count := totals.problems[Problem.MISSING]:
        it = "it" if count == 1 else "them"
        lines.append(f"{count_text(count, 'chunk')} cannot be read now: no live server has {it}.")
    if count := totals.problems[Problem.UNDER_REPLICATED]:
        lines.append(f"{count_text(count, 'chunk')} can be read, with fewer live replicas than wanted.")
    if count := totals.problems[Problem.MISPLACED]:
        lines.append(f"{count_text(count, 'chunk has', 'chunks have')} all live replicas in one rack.")
    if endangered:
        more = " and others" if totals.bad_files > len(endangered) else ""
        names = ", ".join(map(display, endangered))
        lines.append(f"It concerns {count_text(totals.bad_files, 'file')}: {names}{more}.")
        for server in facts.servers.values():
            if server.state not in UP:
                where = f"{server.info.name} (rack {server.info.rack})"
                lines.append(f"Chunk server {where} is {_condition(server, facts)}.")
        lines.append("`dfs explain FILE` tells what happens to one of them, `dfs fsck` lists all.")
    return lines


def _numbers(numbers: Sequence[int], total: int) -> str:
    """Return `Chunk 3`, `Chunks 0-4, 7`, `All 12 chunks`."""
    if len(numbers) == total > 1:
        return f"All {total} chunks"
    runs: list[list[int]] = []
    for number in numbers:
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    texts = [str(first) if first == last else f"{first}-{last}" for first, last in runs]
    more = ", …" if len(texts) > NAMES_MAX else ""
    return f"Chunk{'s' if len(numbers) > 1 else ''} {', '.join(texts[:NAMES_MAX])}{more}"


def _kept(group: Group) -> str:
    verdict = group.verdict
    goal, good = verdict.chunk.goal, verdict.good_count
    each = "each " if len(group.numbers) > 1 else ""
    if verdict.chunk.is_inline:
        return f"{each}in the state of the masters, on the disk of each"
    if Problem.MISSING in verdict.problems:
        return f"{each}NO live replica of {goal}"
    if good < goal:
        return f"{each}{good} of {goal} replicas can be read"
    racks = len({replica.server.rack for replica in verdict.replicas if replica.is_good})
    return f"{each}{count_text(good, 'live replica')} in {count_text(racks, 'rack')}"


def _replica_lines(verdict: ChunkVerdict, facts: Facts) -> Iterator[str]:
    for replica in verdict.replicas:
        server = facts.servers.get(replica.server.server_id)
        condition = "not registered any more" if server is None else _condition(server, facts)
        yield f"{replica.server.name} (rack {replica.server.rack}, {replica.server.address}) is {condition}"


def _condition(server: ServerStatus, facts: Facts) -> str:
    """Return what can be said of a server: `alive`, `dead: silent for 31s`."""
    text = server.state
    if server.state not in UP:
        if server.heartbeat_age_s < 0:
            text += f": this leader, {duration_text(facts.report.leading_s)} in office, has not heard it yet"
        else:
            text += f": silent for {duration_text(server.heartbeat_age_s)}"
    match server.mode:
        case "draining":
            text += f", being drained ({count_text(server.left_count, 'chunk')} left)"
        case "drained":
            text += ", drained: safe to power off"
        case "maintenance":
            text += f", in maintenance until {output.local_time(server.mode_until_ms)}"
    full = [disk.path for disk in server.disks if disk.state == "full"]
    failed = [disk.path for disk in server.disks if disk.state == "failed"]
    if failed:
        text += f", disk {', '.join(failed)} failed"
    if full and len(full) == len(server.disks):
        text += ", full"
    return text


def explain_chunk(verdict: ChunkVerdict, replication: int, facts: Facts) -> Iterator[str]:
    """Yield why a chunk is not as it should be, and what happens next and when."""
    chunk = verdict.chunk
    if chunk.goal > replication:
        yield f"Another file shares it and wants {chunk.goal} replicas, this one {replication}: the higher one counts."
    if chunk.is_inline:
        yield "Next: the masters store it on chunk servers when they need its room for newer small files."
        return
    if Problem.MISSING in verdict.problems:
        yield from _explain_missing(verdict)
        return
    if verdict.good_count < chunk.goal:
        yield from _explain_short(verdict, facts)
        yield from _progress(facts)
        return
    servers = [facts.servers.get(replica.server.server_id) for replica in verdict.replicas]
    if draining := [server.info.name for server in servers if server is not None and server.mode == "draining"]:
        are = "is" if len(draining) == 1 else "are"
        what = "what is there is copied to another server, and counts until then"
        yield f"Next: {_listed(draining)} {are} being drained: {what}."
        yield from _progress(facts)
        return
    if verdict.good_count > chunk.goal:
        surplus = count_text(verdict.good_count - chunk.goal, "replica")
        yield f"Next: {surplus} more than wanted; what is too much is removed, from the fullest server first."
    elif Problem.MISPLACED in verdict.problems:
        when = "one is moved to another rack when nothing more urgent is left and a server there has room"
        yield f"Next: all replicas are in rack {verdict.replicas[0].server.rack}, though there are others: {when}."
    else:
        yield "Next: nothing is to be done."


def _progress(facts: Facts) -> Iterator[str]:
    """Yield how far repair is in the whole cluster, when it is at work."""
    healing = facts.status.healing
    chunks = sum(healing.waiting)
    if not chunks:
        return
    rate = f" at {size_text(healing.rate)}/s" if healing.rate else ""
    eta = f", done in about {duration_text(healing.eta_s)}" if healing.eta_s > 0 else ""
    waiting = count_text(chunks, "chunk of the cluster waits", "chunks of the cluster wait")
    size, under_way = size_text(healing.waiting_size), f"{healing.copying_count} under way{rate}{eta}"
    yield f"Repair: {waiting} for copies ({size}), {under_way}."


def _explain_missing(verdict: ChunkVerdict) -> Iterator[str]:
    corrupt = [replica.server.name for replica in verdict.replicas if replica.state == "corrupt"]
    if corrupt:
        yield f"The replicas on {_listed(corrupt)} are damaged."
    dead = [replica.server.name for replica in verdict.replicas if replica.state == "dead"]
    if dead:
        why = f"These bytes cannot be read until {_listed(dead, 'or')} comes back: nobody else has them"
        todo = "Start it, or bring its disks to another machine under the same name."
        yield f"{why}, so nothing can be copied. {todo}"
    elif not verdict.replicas:
        unless = "unless a server that has them comes back and reports them"
        yield f"No server is registered to hold it: these bytes are lost, {unless}."


def _explain_short(verdict: ChunkVerdict, facts: Facts) -> Iterator[str]:
    chunk = verdict.chunk
    holders = {replica.server.server_id for replica in verdict.replicas}
    dead = [
        server
        for replica in verdict.replicas
        if not replica.is_good and (server := facts.servers.get(replica.server.server_id)) is not None
        if server.state == "dead"
    ]
    short = chunk.goal - verdict.good_count
    never = short - len(dead)
    if never > 0:
        why = "written while too few servers could take them, lost since, or wanted only lately (setrep)"
        yield f"{count_text(never, 'replica has', 'replicas have')} no server (of {chunk.goal} wanted): {why}."
    takers = [
        server.info.name
        for server_id, server in facts.servers.items()
        if server_id not in holders and server.state in UP and not server.mode and _has_room(server, facts)
    ]
    if not takers:
        yield from _explain_blocked(short, dead, facts)
        return
    if verdict.good_count == 1 and chunk.goal > 1:
        copies, where = count_text(short, "copy is", "copies are"), _listed(takers, "or")
        yield f"Next: one live replica is left, so {copies} made at once, before all others, to {where}."
        return
    yield from _explain_wait(dead, never, takers, facts)


def _explain_blocked(short: int, dead: Sequence[ServerStatus], facts: Facts) -> Iterator[str]:
    up = sum(server.state in UP for server in facts.servers.values())
    why = f"{count_text(up, 'server is', 'servers are')} alive, and none of them without it has room"
    back = f"Bring {_listed([server.info.name for server in dead], 'or')} back, or add" if dead else "Add"
    copies = count_text(short, "copy is", "copies are")
    yield f"Next: nothing can be done: {why}. {back} a chunk server: then {copies} made."


def _explain_wait(dead: Sequence[ServerStatus], never: int, takers: Sequence[str], facts: Facts) -> Iterator[str]:
    after_s = facts.report.rules.repair_after_s
    where = f"to {_listed(takers, 'or')}"
    for server in dead:
        silent_s = server.heartbeat_age_s if server.heartbeat_age_s >= 0 else facts.report.leading_s
        name, silent = server.info.name, duration_text(silent_s)
        if server.mode == "maintenance":
            what = "until then its replica counts, though it is silent, and is not copied"
            yield f"Next: {name} is in maintenance until {output.local_time(server.mode_until_ms)}: {what}."
        elif silent_s < after_s:
            when = f"from {duration_text(after_s)} on, in about {duration_text(after_s - silent_s)}"
            yield (
                f"Next: {name} is silent for {silent}; its replicas are copied {where} {when}."
                " When it comes back before, its replica counts again at once."
            )
        else:
            why = f"longer than {duration_text(after_s)} (repair_after)"
            yield f"Next: {name} is silent for {silent}, {why}: its replica is copied {where}, in its turn."
    if never > 0:
        copies, whose = count_text(never, "copy is", "copies are"), "its" if never == 1 else "their"
        yield f"Next: {copies} made {where}, in {whose} turn."


def _has_room(server: ServerStatus, facts: Facts) -> bool:
    if not server.disks:
        return server.free >= facts.status.chunk_size
    return any(disk.state == "ok" and disk.free >= facts.status.chunk_size for disk in server.disks)


def explain_absent(path: str, trashed: Sequence[TrashEntry], facts: Facts) -> list[str]:
    """Return the story of a path that does not exist; `trashed`: what was deleted from it or above it, newest last."""
    shown = display(path)
    grace = duration_text(facts.report.rules.garbage_grace_s)
    if not trashed:
        count, size = facts.status.space.garbage_count, facts.status.space.garbage_stored_size
        garbage = (
            f" {count_text(count, 'released chunk')} ({size_text(size)} on disk) of all files together"
            f" {'waits' if count == 1 else 'wait'} to be removed."
        )
        why = (
            "If it was there: it was removed with --skip-trash, or its time in the trash is over, or it was"
            " replaced by another one. It cannot be brought back; its chunks are released, and leave the disks"
            f" {grace} later.{garbage if count else ''}"
        )
        return [f"{shown} does not exist, and nothing that was deleted from there is in the trash.", why]
    lines = [f"{shown} does not exist."]
    for entry in reversed(trashed):
        lines += _trash_lines(path, entry, facts)
    return lines


def explain_trash_below(path: str, trashed: Sequence[TrashEntry], facts: Facts) -> list[str]:
    """Return what is to be said of older things that were deleted from a path where something is again."""
    return [text for entry in reversed(trashed) if entry.path == path for text in _trash_lines(path, entry, facts)]


def _trash_lines(path: str, entry: TrashEntry, facts: Facts) -> list[str]:
    what = "directory" if entry.kind is Kind.DIRECTORY else "file"
    shown = display(entry.path)
    lines = []
    if entry.path == path:
        subject = f"A {what} of {size_text(entry.size)} was deleted from here"
    else:
        subject = f"The directory {shown} above it was deleted, with whatever was in it,"
    lines.append(f"{subject} {_ago(facts.report.now_ms - entry.deleted_ms)} ({output.local_time(entry.deleted_ms)}).")
    left_ms = entry.expires_ms - facts.report.now_ms
    if left_ms > 0:
        until = f"until {output.local_time(entry.expires_ms)}, for another {duration_text(left_ms / 1000)}"
        free = f"the space is free {duration_text(facts.report.rules.garbage_grace_s)} (garbage_grace) later"
        command = f"dfs undelete {shell_quote(entry.path)}"
        lines.append(f"Next: `{command}` brings it back {until}. Then its chunks are released, and {free}.")
    else:
        lines.append("Next: its time is over; it is released at any moment.")
    return lines


def _ago(age_ms: int) -> str:
    return f"{duration_text(max(0, age_ms) / 1000)} ago"


def _listed(names: Sequence[str], word: str = "and") -> str:
    """Return `c1`, `c1 or c2`, `c1, c2 or c3`."""
    names = [*names[:NAMES_MAX], "another one"] if len(names) > NAMES_MAX else names
    if len(names) <= 1:
        return "".join(names)
    return f"{', '.join(names[:-1])} {word} {names[-1]}"

"""The text of `dfs explain`: where a path's data is stored, what is missing, and when it will be repaired.

The leader schedules repairs (see `dfs.master.healing`). This module predicts them from the rules that it reports.
"""

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from dfs.cli import output
from dfs.cli.output import count_text, display, duration_text, size_text
from dfs.cli.versions import VERSION_ADVICE, list_command, snapshot_text
from dfs.health.checks.chunks import deleted_data_advice, has_room
from dfs.health.fsck import ChunkVerdict, GroupVerdict, Member, Problem, Totals, locations
from dfs.health.observation import is_starting, start_text
from dfs.health.survival import reported_layout
from dfs.net.messages import GetClusterStatusReply, GetReportReply
from dfs.net.parts import FileStatus, Kind, ServerStatus
from dfs.net.stamps import split_version
from dfs.rules.erasure import UNREADABLE
from dfs.rules.formatting import shell_quote
from dfs.rules.ids import ServerId
from dfs.rules.protection import Layout
lazy from dfs.client.calls.versions import Version

NAMES_MAX = 8  # servers or files listed in one sentence
UP = frozenset({"alive", "slow"})  # server states that accept new replicas


@dataclass(frozen=True)
class Facts:
    """The cluster state, as reported by the leader, on which `dfs explain` bases its output."""

    status: GetClusterStatusReply
    report: GetReportReply

    @cached_property
    def servers(self) -> Mapping[ServerId, ServerStatus]:
        return {server.info.server_id: server for server in self.status.servers}

    @cached_property
    def layout(self) -> Layout:
        return reported_layout(self.status)

    @property
    def domain_kind(self) -> str:
        return self.status.protection.domain_kind


class Restorable(NamedTuple):
    """A version of a path, and the clause that says how to bring it back."""

    version: Version
    restore_text: str


class Earlier(NamedTuple):
    """What the trash, the snapshots and the file versions have of a path."""

    trashed: Sequence[Restorable] = ()  # newest first
    readable: Restorable | None = None  # the first of `saved` that is not known to have lost data
    saved: Sequence[Version] = ()  # in snapshots, newest first
    below_text: str = ""  # the clause about a missing directory whose files were deleted one at a time
    history_text: str = ""  # the clause about its file versions


@dataclass(slots=True)
class Group:
    """Chunks of one file that have the same servers and goal, and erasure groups in the same condition."""

    verdict: ChunkVerdict  # of one representative chunk
    numbers: list[int] = field(default_factory=list)
    size: int = 0


def group_chunks(chunks: Sequence[tuple[int, int, ChunkVerdict]]) -> list[Group]:
    """Group a file's chunks by their servers and replication factor, in order of first appearance.

    Each item of `chunks` is (chunk number, bytes that the file uses, chunk health).
    """
    groups: dict[object, Group] = {}
    for number, size, verdict in chunks:
        key = (
            verdict.chunk.goal,
            verdict.chunk.is_inline,
            tuple((r.server.server_id, r.state) for r in verdict.replicas),
            verdict.group and (verdict.group.code, verdict.group.survival, _members_text(verdict.group)),
        )
        group = groups.setdefault(key, Group(verdict))
        group.numbers.append(number)
        group.size += size
    return list(groups.values())


def explain_file(status: FileStatus, groups: Sequence[Group], facts: Facts) -> list[str]:
    """Return the explanation of a file, with indented details under each group of chunks."""
    shown = display(status.path)
    if not status.extent_count:
        return [f"{shown} is an empty file, so it has no chunks."]
    total = sum(len(group.numbers) for group in groups)
    hole_count = status.extent_count - sum(len(group.numbers) for group in groups if not group.verdict.chunk.is_open)
    count = count_text(total, "chunk") + (f" and {count_text(hole_count, 'hole')}" if hole_count > 0 else "")
    default = "the cluster's default" if status.replication == facts.status.replication else "set for this file"
    changed = _ago(facts.report.now_ms - status.mtime_ms)
    wanted = f"Each chunk should have {count_text(status.replication, 'replica')} ({default})."
    if any(group.verdict.group for group in groups):
        wanted = f"Its replication is {status.replication} ({default}); erasure-coded chunks have parity instead."
    lines = [f"{shown} is a file of {size_text(status.size)} in {count}, last changed {changed}. {wanted}"]
    if split_version(status.path):
        lines.append(f"This is a file version: {VERSION_ADVICE}.")
    if status.link_count > 1:
        lines.append(f"It has {status.link_count} hard links, which all share these chunks.")
    for group in groups:
        numbers = _numbers(group.numbers, total)
        lines += ["", f"{numbers} ({size_text(group.size)}): {_placement_text(group, facts)}"]
        lines += (f"  {text}" for text in _replica_lines(group.verdict, facts))
        lines += (f"  {text}" for text in explain_chunk(group.verdict, status.replication, facts))
    return lines


def explain_directory(status: FileStatus, totals: Totals, endangered: Sequence[str], facts: Facts) -> list[str]:
    """Return the explanation of a directory; `endangered` lists its first few unhealthy files."""
    shown = display(status.path)
    files, chunks = count_text(totals.file_count, "file"), count_text(totals.chunk_count, "chunk")
    lines = [f"{shown} is a directory with {files} ({size_text(totals.size)}) in {chunks}."]
    if totals.coded_count:
        lines.append(f"{count_text(totals.coded_count, 'chunk is', 'chunks are')} erasure-coded; {totals.survival}.")
    if totals.is_healthy:
        coded = " or its whole erasure group" if totals.coded_count else ""
        lines.append(f"Every chunk has all its replicas{coded} on live servers: no repair is needed.")
    if count := totals.problems[Problem.MISSING]:
        it = "it" if count == 1 else "them"
        lines.append(f"{count_text(count, 'chunk')} cannot be read now: no live server has {it}.")
    if count := totals.problems[Problem.DAMAGED]:
        lines.append(f"{count_text(count, 'chunk has', 'chunks have')} only damaged replicas; good blocks can be read.")
    if count := totals.problems[Problem.UNDER_REPLICATED]:
        lines.append(f"{count_text(count, 'chunk is', 'chunks are')} readable but under-replicated.")
    if count := totals.problems[Problem.MISPLACED]:
        coded = ", or too many members of an erasure group," if totals.coded_count else ""
        lines.append(
            f"{count_text(count, 'chunk has', 'chunks have')} all live replicas{coded} in one {facts.domain_kind}."
        )
    if endangered:
        more = " and others" if totals.bad_files > len(endangered) else ""
        names = ", ".join(map(display, endangered))
        lines.append(f"This affects {count_text(totals.bad_files, 'file')}: {names}{more}.")
        for server in facts.servers.values():
            if server.state not in UP:
                where = f"{server.info.name} (rack {server.info.rack})"
                lines.append(f"Chunk server {where} is {_condition(server, facts)}.")
        lines.append("`dfs explain FILE` gives details for one file; `dfs fsck` lists all affected files.")
    return lines


def _numbers(numbers: Sequence[int], total: int) -> str:
    """Format chunk numbers as a heading, such as `Chunk 3`, `Chunks 0-4, 7` or `All 12 chunks`."""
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


def _placement_text(group: Group, facts: Facts) -> str:
    verdict = group.verdict
    goal, good = verdict.chunk.goal, verdict.good_count
    each = "each " if len(group.numbers) > 1 else ""
    if verdict.chunk.is_inline:
        return f"{each}stored inline on every master"
    if verdict.group is not None:
        lost = "has NO intact live replica and " if verdict.group.server_losses == UNREADABLE else ""
        return f"erasure-coded {verdict.group.code}; {each}{lost}{verdict.group.survival}"
    if Problem.MISSING in verdict.problems:
        return f"{each}NO live replica of {goal}"
    if Problem.DAMAGED in verdict.problems:
        return f"{each}DAMAGED: no intact replica of {goal}"
    if good < goal:
        return f"{each}{good} of {goal} replicas can be read"
    domains = count_text(len({it.domain for it in locations(verdict.replicas, facts.layout)}), facts.domain_kind)
    where = "on one machine" if facts.layout.topology.is_one_machine else f"in {domains}"
    return f"{each}{count_text(good, 'live replica')} {where}"


def _replica_lines(verdict: ChunkVerdict, facts: Facts) -> Iterator[str]:
    for replica in verdict.replicas:
        server = facts.servers.get(replica.server.server_id)
        condition = "no longer registered" if server is None else _condition(server, facts)
        damage = "; its replica is damaged" if replica.state == "corrupt" else ""
        yield f"{replica.server.name} (rack {replica.server.rack}, {replica.server.address}) is {condition}{damage}"


def _condition(server: ServerStatus, facts: Facts) -> str:
    """Describe a server's state, such as `alive` or `dead: no heartbeat for 31s`."""
    text = server.state
    if is_starting(server):
        text = start_text(server)
    elif server.state not in UP:
        if server.heartbeat_age_s < 0:
            text += f": no heartbeat since the leader was elected {duration_text(facts.report.leading_s)} ago"
        else:
            text += f": no heartbeat for {duration_text(server.heartbeat_age_s)}"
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
    """Yield sentences that describe a chunk's problems and the next repair step."""
    chunk = verdict.chunk
    if chunk.goal > replication:
        yield f"It is shared with a file with replication {chunk.goal}, which overrides this file's {replication}."
    if chunk.is_inline:
        yield "Next: the masters move it to chunk servers when they need the space for newer small files."
        return
    if verdict.group is not None:
        yield from _explain_coded(verdict, verdict.group, facts)
        return
    if not verdict.good_count:
        yield from _explain_missing(verdict)
        return
    if verdict.good_count < chunk.goal:
        yield from _explain_under_replicated(verdict, facts)
        yield from _progress(facts)
        return
    servers = [facts.servers.get(replica.server.server_id) for replica in verdict.replicas]
    if draining := [server.info.name for server in servers if server is not None and server.mode == "draining"]:
        are = "is" if len(draining) == 1 else "are"
        what = "the replica stays in use until it has been copied to another server"
        yield f"Next: {_listed(draining)} {are} being drained: {what}."
        yield from _progress(facts)
        return
    if verdict.good_count > chunk.goal:
        surplus = count_text(verdict.good_count - chunk.goal, "replica")
        yield f"Next: {surplus} in excess will be removed, from the fullest server first."
    elif Problem.MISPLACED in verdict.problems:
        when = "one replica moves to another once urgent repairs are done and a server there has space"
        yield f"Next: all replicas are in one {facts.domain_kind}; {when}."
    elif verdict.is_single_copy and facts.status.replication > 1:
        yield f"Next: nothing, but this is the only copy. `dfs setrep {facts.status.replication}` adds replicas."
    else:
        yield "Next: no repair is needed."


def _members_text(group: GroupVerdict) -> str:
    """Describe a group, such as `data on c1, c2 (dead) and c4, and parity on c3`."""
    texts = []
    for kind, is_parity in (("data", False), ("parity", True)):
        members = [member for member in group.members if member.is_parity is is_parity]
        names = sorted(_member_text(member) for member in members if member.replicas)
        lost = f"{len(members) - len(names)} lost"
        on = f"{kind} on {_listed(names)}" if names else f"no {kind}"
        texts.append(on if len(names) == len(members) else f"{on} ({lost})")
    return ", and ".join(texts)


def _member_text(member: Member) -> str:
    return (
        f"{member.replicas[0].server.name} ({member.replicas[0].state})"
        if member.server is None
        else member.server.name
    )


def _explain_coded(verdict: ChunkVerdict, group: GroupVerdict, facts: Facts) -> Iterator[str]:
    yield f"Its erasure group has {_members_text(group)}."
    absent = [member for member in group.members if member.server is None]
    dead_ids = {replica.server.server_id for member in absent for replica in member.replicas}
    dead = sorted(filter(None, map(facts.servers.get, dead_ids)), key=lambda server: server.info.name)
    if len(absent) > group.code.parity_count:
        yield from _explain_undecodable(verdict, group, len(absent), dead)
        return
    if not verdict.good_count:
        yield "The chunk stays readable: a server with parity decodes it from the other members."
    holders = filter(None, (facts.servers.get(it.server.server_id) for it in group.members if it.server is not None))
    if absent or group.server_losses < group.code.parity_count:
        yield _rebuild_text(group, dead, facts)
    elif verdict.chunk.goal > 1:
        yield f"Next: it returns to {verdict.chunk.goal} replicas, and then leaves its group."
    elif draining := [server.info.name for server in holders if server.mode == "draining"]:
        yield f"Next: the drain of {_listed(draining)} moves the members there to other servers."
    elif Problem.MISPLACED in verdict.problems:
        yield f"Next: one {facts.domain_kind} has too many members; one is moved or copied to another that has space."
    elif _needs_extra_replicas(group, facts.layout):
        yield "Next: extra replicas make up for missing servers or racks, and are deleted once these are replaced."
    elif verdict.good_count > 1:
        surplus = count_text(verdict.good_count - 1, "replica")
        yield f"Next: {surplus} in excess will be removed, once a metadata backup contains the group."
    else:
        yield "Next: no repair is needed."


def _needs_extra_replicas(group: GroupVerdict, layout: Layout) -> bool:
    """Whether one replica of each member would leave two on a server, or too many in one of several domains."""
    homes = [home for member in group.members for home in locations(member.replicas, layout)[:1]]
    domains = Counter(home.domain for home in homes)
    return len(set(homes)) < len(homes) or (len(domains) > 1 and max(domains.values()) > group.code.parity_count)


def _explain_undecodable(
    verdict: ChunkVerdict, group: GroupVerdict, absent_count: int, dead: Sequence[ServerStatus]
) -> Iterator[str]:
    width, needed = len(group.members), len(group.members) - group.code.parity_count
    available = f"only {count_text(width - absent_count, 'is', 'are')}" if absent_count < width else "none is"
    kept = " The remaining members are not deleted." if absent_count < width else ""
    yield f"Decoding needs {needed} of the {width} members, but {available} available.{kept}"
    if verdict.good_count:
        yield "This chunk is still readable from its own replica."
    elif Problem.DAMAGED in verdict.problems:
        yield "Each 64 KiB block is readable if it is intact in the damaged replica, or in enough other members."
    if dead:
        names = _listed([server.info.name for server in dead])
        yield f"Next: start {names}, or move the disks to another machine and use the same server name."
    elif not verdict.good_count:
        if Problem.DAMAGED in verdict.problems:
            yield "Next: the good blocks are copied. If the file is still listed then, restore it from a backup."
        else:
            yield "Next: unless a server reports the lost members, restore the file from a backup."


def _rebuild_text(group: GroupVerdict, dead: Sequence[ServerStatus], facts: Facts) -> str:
    taken = {member.server.server_id for member in group.members if member.server is not None}
    free, names = _candidates(taken, facts), _listed([server.info.name for server in dead])
    if not free:
        back = f"Bring {names} back, with new disks if necessary, or add" if dead else "Add"
        what = "after repair_after, the lost members are replicated on the other servers if these have the space"
        return f"Next: no server is free for a member, so {what}. {back} a chunk server."
    if dead and all(server.mode == "maintenance" for server in dead):
        return f"Next: nothing is rebuilt during the maintenance of {names}."
    when = "" if group.server_losses else " immediately, with top priority"
    if dead and group.server_losses:
        when = f", after {duration_text(facts.report.rules.repair_after_s)} (repair_after) without {names}"
    return f"Next: the unavailable members are rebuilt on {_listed(free, 'or')}{when}."


def _progress(facts: Facts) -> Iterator[str]:
    """Yield the cluster-wide repair progress, if any chunks are waiting for repair."""
    healing = facts.status.healing
    chunks = sum(healing.waiting)
    if not chunks:
        return
    rate = f" at {size_text(healing.rate)}/s" if healing.rate else ""
    eta = f", done in about {duration_text(healing.eta_s)}" if healing.eta_s > 0 else ""
    waiting = count_text(chunks, "chunk in the cluster is", "chunks in the cluster are")
    size, under_way = size_text(healing.waiting_size), f"{healing.copying_count} in progress{rate}{eta}"
    yield f"Repair: {waiting} waiting for replication ({size}), {under_way}."


def _explain_missing(verdict: ChunkVerdict) -> Iterator[str]:
    corrupt = [replica.server.name for replica in verdict.replicas if replica.state == "corrupt"]
    if corrupt:
        yield (
            f"The replicas on {_listed(corrupt)} are corrupt. They are kept, and each 64 KiB block can be read as long "
            "as one of them has it intact."
        )
        yield (
            "Next: the good blocks are copied to intact replicas. If the file is still listed then, one of its blocks "
            "is corrupt in every replica; restore the file from a backup."
        )
    dead = [replica.server.name for replica in verdict.replicas if replica.state == "dead"]
    if dead and corrupt:
        yield f"Start {_listed(dead, 'or')}, which may have the missing blocks."
    elif dead:
        why = f"This data cannot be read or replicated until {_listed(dead, 'or')} comes back"
        todo = "Start that server, or move its disks to another machine and use the same server name."
        yield f"{why}: no other server has it. {todo}"
    elif not verdict.replicas:
        unless = "unless a server that has a replica comes back and reports it"
        yield f"No replica is registered: this data is lost, {unless}."


def _explain_under_replicated(verdict: ChunkVerdict, facts: Facts) -> Iterator[str]:
    chunk = verdict.chunk
    holders = {replica.server.server_id for replica in verdict.replicas if replica.state != "corrupt"}
    dead = [
        server
        for replica in verdict.replicas
        if not replica.is_good and (server := facts.servers.get(replica.server.server_id)) is not None
        if server.state == "dead"
    ]
    short = chunk.goal - verdict.good_count
    never = short - len(dead)
    if corrupt := [replica.server.name for replica in verdict.replicas if replica.state == "corrupt"]:
        yield f"The damaged data on {_listed(corrupt)} is kept until the chunk has been repaired."
    elif never > 0:
        why = "too few servers were available at write time, a replica was lost, or setrep raised the replication"
        yield f"{count_text(never, 'replica has', 'replicas have')} no server (of {chunk.goal} wanted): {why}."
    candidates = _candidates(holders, facts)
    if not candidates:
        yield from _explain_blocked(short, dead, facts)
        return
    if verdict.good_count == 1 and chunk.goal > 1:
        copies, where = count_text(short, "replica is", "replicas are"), _listed(candidates, "or")
        yield f"Next: only one live replica is left, so {copies} created immediately, with top priority, on {where}."
        return
    yield from _explain_wait(dead, never, candidates, facts)


def _explain_blocked(short: int, dead: Sequence[ServerStatus], facts: Facts) -> Iterator[str]:
    up = sum(server.state in UP for server in facts.servers.values())
    why = f"{count_text(up, 'server is', 'servers are')} alive, and each already has a replica or is out of space"
    back = f"Bring {_listed([server.info.name for server in dead], 'or')} back, or add" if dead else "Add"
    copies = count_text(short, "replica is", "replicas are")
    if advice := deleted_data_advice(facts.status):
        back = f"{advice}. Free space, or {back[0].lower()}{back[1:]}"
    yield f"Next: repair is blocked: {why}. {back} a chunk server; then {copies} created."


def _explain_wait(dead: Sequence[ServerStatus], never: int, candidates: Sequence[str], facts: Facts) -> Iterator[str]:
    after_s = facts.report.rules.repair_after_s
    where = f"to {_listed(candidates, 'or')}"
    for server in dead:
        downtime_s = server.heartbeat_age_s if server.heartbeat_age_s >= 0 else facts.report.leading_s
        name, age = server.info.name, duration_text(downtime_s)
        if server.mode == "maintenance":
            what = "until then, its replica still counts and is not re-replicated"
            yield f"Next: {name} is in maintenance until {output.local_time(server.mode_until_ms)}: {what}."
        elif downtime_s < after_s:
            when = f"after {duration_text(after_s)}, in about {duration_text(after_s - downtime_s)}"
            yield (
                f"Next: {name} has been unresponsive for {age}; its replicas are copied {where} {when}."
                " If it returns before then, its replica counts again immediately."
            )
        else:
            why = f"longer than {duration_text(after_s)} (repair_after)"
            yield f"Next: {name} has been unresponsive for {age}, {why}: its replica is queued for copying {where}."
    if never > 0:
        yield f"Next: {count_text(never, 'replica is', 'replicas are')} queued for copying {where}."


def _candidates(holders: Container[ServerId], facts: Facts) -> list[str]:
    """Return the names of the other servers that can take a new replica."""
    return [
        server.info.name
        for server_id, server in facts.servers.items()
        if server_id not in holders and server.state in UP and not server.mode
        if has_room(server, facts.status.chunk_size)
    ]


def explain_absent(path: str, earlier: Earlier, facts: Facts) -> list[str]:
    """Explain a nonexistent path."""
    shown = display(path)
    if earlier.trashed or earlier.below_text:
        return [f"{shown} does not exist.", *explain_earlier(path, earlier, facts)]
    return [
        f"{shown} does not exist and is not in the trash.",
        *(explain_earlier(path, earlier, facts) or [_gone_text(facts)]),
    ]


def _gone_text(facts: Facts) -> str:
    grace = duration_text(facts.report.rules.garbage_grace_s)
    count, size = facts.status.space.garbage_count, facts.status.space.garbage_stored_size
    garbage = (
        f" Across the cluster, {count_text(count, 'released chunk')} ({size_text(size)} on disk)"
        f" {'is' if count == 1 else 'are'} waiting for garbage collection."
    )
    return (
        "No snapshot has this path. If it existed, it was renamed, was removed with --skip-trash, or expired from the"
        " trash. Unless a live file, the trash or a snapshot has it under another name, it cannot be restored, and its"
        f" chunks are deleted from disk {grace} after their release.{garbage if count else ''}"
    )


def explain_earlier(path: str, earlier: Earlier, facts: Facts) -> list[str]:
    """Describe the earlier versions of a path."""
    lines = [f"Next: {text}." for text in (earlier.history_text, earlier.below_text) if text]
    lines += [text for found in earlier.trashed for text in _trash_lines(found, facts)]
    if earlier.saved:
        lines += _snapshot_lines(earlier.saved, earlier.readable)
        lines += [f"`{list_command(path)}` lists all versions."] if len(earlier.saved) > 1 else []
    return lines


def _snapshot_lines(saved: Sequence[Version], readable: Restorable | None) -> list[str]:
    version = saved[0] if readable is None else readable.version
    assert version.snapshot is not None, "the version is not in a snapshot"
    assert version.status is not None, "the snapshot lacks the path"
    which = "newest" if version is saved[0] else "newest readable one"
    several = f"{len(saved)} snapshots have an earlier version; the {which} is"
    where = f"{several if len(saved) > 1 else 'An earlier version is in'} {snapshot_text(version.snapshot)}."
    if readable is not None:
        return [where, f"Next: {readable.restore_text}."]
    command = f"dfs explain {shell_quote(version.status.path)}"
    return [where, f"No version in a snapshot is known to be fully readable at present; `{command}` says why."]


def _trash_lines(found: Restorable, facts: Facts) -> list[str]:
    entry = found.version.trash_entry
    assert entry is not None, "the version is not in the trash"
    if entry.path == found.version.path:
        what = "directory" if entry.kind is Kind.DIRECTORY else "file"
        subject = f"A {what} of {size_text(entry.size)} was deleted from this path"
    else:
        subject = f"Its ancestor directory {display(entry.path)} was deleted with all its contents"
    deleted = f"{subject} {_ago(facts.report.now_ms - entry.deleted_ms)} ({output.local_time(entry.deleted_ms)})."
    if (left_ms := entry.expires_ms - facts.report.now_ms) <= 0:
        return [deleted, "Next: the trash entry has expired and is about to be purged."]
    expiry = f"{output.local_time(entry.expires_ms)}, in {duration_text(left_ms / 1000)}"
    freed = "what no snapshot or other file shares is freed"
    later = f"{duration_text(facts.report.rules.garbage_grace_s)} (garbage_grace) later"
    return [deleted, f"Next: {found.restore_text}. The entry expires at {expiry}, and {freed} {later}."]


def _ago(age_ms: int) -> str:
    return f"{duration_text(max(0, age_ms) / 1000)} ago"


def _listed(names: Sequence[str], word: str = "and") -> str:
    """Join names into an English list, such as `c1`, `c1 or c2`, or `c1, c2 or c3`."""
    names = [*names[:NAMES_MAX], "others"] if len(names) > NAMES_MAX else names
    if len(names) <= 1:
        return "".join(names)
    return f"{', '.join(names[:-1])} {word} {names[-1]}"

"""Classify chunks as missing, damaged, corrupt, under-replicated or misplaced, and total the results. No I/O."""

import enum
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from dfs.net.messages import SurveyFilesReply
from dfs.net.parts import ServerInfo, SurveyedChunk, SurveyedFile, SurveyedGroup
from dfs.net.probes import Finding
from dfs.rules.erasure import UNREADABLE, Code
from dfs.rules.formatting import count_text
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.rules.protection import Layout, Location, Losses, Topology, group_losses, promised_losses, replica_losses

MEMBER_FINDINGS_MAX: Final = 500_000  # about 100 MB; a replica whose result was evicted is verified again


class Problem(enum.Enum):
    """The problems a chunk can have, most severe first.

    An erasure-coded chunk is missing or damaged only if it cannot be decoded either. It is under-replicated if it
    survives fewer server losses than its code should, and misplaced if it would not survive a failure domain.
    """

    MISSING = "missing"  # no live replica: the data is currently unreadable
    DAMAGED = "damaged"  # all live replicas are corrupt: a block is readable if any of them has it intact
    CORRUPT = "corrupt"  # at least one replica failed verification
    UNDER_REPLICATED = "under-replicated"  # fewer good live replicas than its goal
    MISPLACED = "misplaced"  # enough replicas, but all in one failure domain although the cluster has several


@dataclass(frozen=True, slots=True)
class Replica:
    """A replica that the masters have registered.

    `state` is live, dead, corrupt, absent, or unasked if the replica could not be verified.
    """

    server: ServerInfo
    state: str

    @property
    def is_good(self) -> bool:
        """Whether the replica is presumed readable."""
        return self.state in ("live", "unasked")


@dataclass(frozen=True, slots=True)
class Member:
    """A member of an erasure group, with the replica on its home first."""

    handle: ChunkHandle
    is_parity: bool
    replicas: tuple[Replica, ...]

    @property
    def server(self) -> ServerInfo | None:
        """The first server that can supply the member, or None if it is unavailable."""
        return next((replica.server for replica in self.replicas if replica.is_good), None)


@dataclass(frozen=True, slots=True)
class GroupVerdict:
    """The erasure group of a chunk, and the further losses that the chunk survives."""

    code: Code
    server_losses: int
    rack_losses: int
    members: tuple[Member, ...]  # empty for an access key
    topology: Topology

    @property
    def survival(self) -> str:
        return Losses(self.server_losses, self.rack_losses).text(self.topology)


@dataclass(frozen=True, slots=True)
class ChunkVerdict:
    """The health of one chunk."""

    chunk: SurveyedChunk
    replicas: tuple[Replica, ...]
    problems: tuple[Problem, ...]
    group: GroupVerdict | None = None

    @property
    def good_count(self) -> int:
        """The number of readable replicas. A chunk stored inline on the masters always counts as fully replicated."""
        return self.chunk.goal if self.chunk.is_inline else sum(replica.is_good for replica in self.replicas)

    @property
    def is_healthy(self) -> bool:
        """Whether the chunk has its promised protection, and no corrupt replica."""
        return not self.problems

    @property
    def is_single_copy(self) -> bool:
        """Whether the chunk is promised to survive no loss."""
        return self.chunk.goal == 1 and self.group is None and not self.chunk.is_inline

    def words(self) -> str:
        """Return a summary such as `under-replicated: 2 of 3 replicas (c1, c4; c2 is dead)`."""
        if not self.problems:
            return "OK"
        names = ", ".join(problem.value for problem in self.problems)
        if self.group is not None:
            return f"{names}: {self._group_words(self.group)}"
        good = [replica.server.name for replica in self.replicas if replica.is_good]
        bad = [
            f"{replica.server.name} {_STATE_TEXTS.get(replica.state, replica.state)}"
            for replica in self.replicas
            if not replica.is_good
        ]
        where = "; ".join(filter(None, (", ".join(good), ", ".join(bad)))) or "no server is registered for it"
        return f"{names}: {self.good_count} of {self.chunk.goal} replicas ({where})"

    def _group_words(self, group: GroupVerdict) -> str:
        replicas = [*self.replicas, *(replica for member in group.members for replica in member.replicas)]
        causes = sorted({f"{it.server.name} {_MEMBER_TEXTS[it.state]}" for it in replicas if not it.is_good})
        if count := sum(not member.replicas for member in group.members):
            causes.append(f"{count_text(count, 'member has', 'members have')} no intact replica")
        if self.good_count < self.chunk.goal > 1:
            causes.append(f"{self.good_count} of {self.chunk.goal} replicas for its return to replication")
        return f"coded {group.code}, {group.survival}" + (f" ({', '.join(causes)})" if causes else "")


_STATE_TEXTS = {"dead": "is dead", "corrupt": "has a corrupt one", "absent": "does not have it"}
_MEMBER_TEXTS = {"dead": "is dead", "corrupt": "has a corrupt member", "absent": "lacks its member"}


def classify_chunk(
    chunk: SurveyedChunk,
    servers: Sequence[ServerInfo],
    findings: Mapping[tuple[ChunkHandle, ServerId], Finding],
    layout: Layout,
) -> ChunkVerdict:
    """Classify a chunk. The cluster's `layout` determines its promise."""
    holders = sorted((servers[index] for index in chunk.replicas), key=lambda server: server.name)
    replicas = tuple(Replica(server, _state(chunk.handle, server, findings)) for server in holders)
    if chunk.is_inline:
        return ChunkVerdict(chunk, replicas, ())
    if sum(replica.is_good for replica in replicas) < chunk.goal:  # otherwise the damaged ones only await deletion
        damaged = sorted((servers[index] for index in chunk.damaged), key=lambda server: server.name)
        replicas += tuple(Replica(server, "corrupt" if server.is_alive else "dead") for server in damaged)
    good = [replica for replica in replicas if replica.is_good]
    if chunk.group is not None:
        group = _classify_group(chunk.group, good, servers, findings, layout)
        return ChunkVerdict(chunk, replicas, tuple(_coded_problems(chunk, replicas, group, layout)), group)
    found = []
    is_corrupt = any(replica.state == "corrupt" for replica in replicas)
    if not good:
        found.append(Problem.DAMAGED if is_corrupt else Problem.MISSING)
    if is_corrupt:
        found.append(Problem.CORRUPT)
    if good:
        found += _shortcomings(
            replica_losses(locations(good, layout)), promised_losses(chunk.goal, 0, layout.domain_count)
        )
    return ChunkVerdict(chunk, replicas, tuple(found))


def locations(replicas: Sequence[Replica], layout: Layout) -> list[Location]:
    """Return where the good ones among these replicas are. A server that is newer than `layout` goes by its rack."""
    servers = (replica.server for replica in replicas if replica.is_good)
    return [layout.locations.get(it.server_id) or Location(it.server_id, it.rack) for it in servers]


def _classify_group(
    group: SurveyedGroup,
    good: Sequence[Replica],
    servers: Sequence[ServerInfo],
    findings: Mapping[tuple[ChunkHandle, ServerId], Finding],
    layout: Layout,
) -> GroupVerdict:
    """Return the leader's assessment, lowered by what verification has found. `good` are the chunk's own replicas."""
    code, server_losses, rack_losses = Code.parse(group.code), group.server_losses, group.rack_losses
    needed, members = len(group.members) - code.parity_count, []
    for number, member in enumerate(group.members):
        replicas = (Replica(servers[it], _state(member.handle, servers[it], findings)) for it in member.replicas)
        members.append(Member(member.handle, number >= needed, tuple(replicas)))
    if any(replica.state in ("corrupt", "absent") for member in members for replica in member.replicas):
        places = [locations(member.replicas, layout) for member in members]
        found = group_losses(places, code.parity_count).at_least(replica_losses(locations(good, layout)))
        server_losses, rack_losses = found.at_most(Losses(server_losses, rack_losses))
    return GroupVerdict(code, server_losses, rack_losses, tuple(members), layout.topology)


def _coded_problems(
    chunk: SurveyedChunk, replicas: Sequence[Replica], group: GroupVerdict, layout: Layout
) -> Iterator[Problem]:
    is_corrupt = any(replica.state == "corrupt" for replica in replicas)
    corrupt = [member for member in group.members if any(it.state == "corrupt" for it in member.replicas)]
    if group.server_losses == UNREADABLE:
        gone = [member for member in group.members if member.server is None and member not in corrupt]
        has_good_blocks = is_corrupt or (corrupt and len(gone) <= group.code.parity_count)
        yield Problem.DAMAGED if has_good_blocks else Problem.MISSING
    if is_corrupt or any(member.is_parity for member in corrupt):  # no file would report parity otherwise
        yield Problem.CORRUPT
    if group.server_losses != UNREADABLE:
        promise = promised_losses(chunk.goal, group.code.parity_count, layout.domain_count)
        yield from _shortcomings(Losses(group.server_losses, group.rack_losses), promise)


def _shortcomings(survived: Losses, promise: Losses) -> list[Problem]:
    if survived.servers < promise.servers:
        return [Problem.UNDER_REPLICATED]
    return [] if survived.covers(promise) else [Problem.MISPLACED]


def _state(handle: ChunkHandle, server: ServerInfo, findings: Mapping[tuple[ChunkHandle, ServerId], Finding]) -> str:
    if not server.is_alive:
        return "dead"
    finding = findings.get((handle, server.server_id), Finding.GOOD)
    return "live" if finding is Finding.GOOD else finding.value


class MemberFindings(OrderedDict[tuple[ChunkHandle, ServerId], Finding]):
    """The latest verification results for members of erasure groups, which the files of later pages may share."""

    def add_page(self, page: SurveyFilesReply, findings: Mapping[tuple[ChunkHandle, ServerId], Finding]) -> None:
        members = {member.handle for chunk in page.chunks if chunk.group is not None for member in chunk.group.members}
        self.update({key: it for key, it in findings.items() if key[0] in members and it is not Finding.UNASKED})
        while len(self) > MEMBER_FINDINGS_MAX:
            self.popitem(last=False)


@dataclass(slots=True)
class Totals:
    """The file, chunk and problem counts of `dfs fsck`.

    Files are checked in batches (pages). A chunk shared by several files is counted once per page that contains it.
    """

    file_count: int = 0
    directory_count: int = 0
    size: int = 0
    chunk_count: int = 0
    replica_count: int = 0  # good and live
    verified_count: int = 0
    unasked_count: int = 0  # replicas that could not be verified
    corrupt_replicas: int = 0
    bad_files: int = 0  # files with a chunk that is not healthy
    problems: dict[Problem, int] = field(default_factory=lambda: dict.fromkeys(Problem, 0))  # chunks
    coded_count: int = 0  # chunks in erasure groups
    losses: tuple[int, int] | None = None  # the further server losses and rack losses that all of those survive
    _topology: Topology = field(default_factory=Topology)
    _last_bad: str | None = None  # a file with many extents spans consecutive pages; count it once

    @property
    def is_healthy(self) -> bool:
        """Whether every chunk has its promised protection, and no replica was found corrupt."""
        return not any(self.problems.values())

    @property
    def missing_count(self) -> int:
        """The number of chunks without an intact live replica, including the damaged ones."""
        return self.problems[Problem.MISSING] + self.problems[Problem.DAMAGED]

    @property
    def is_readable(self) -> bool:
        """Whether every chunk has a replica that is presumed readable, or can be decoded."""
        return not self.missing_count

    @property
    def survival(self) -> str:
        """A clause about the weakest erasure-coded chunk, or "" if there is none."""
        if self.losses is None:
            return ""
        subject = "the chunk with the least redundancy" if any(self.problems.values()) else "each"
        return f"{subject} {Losses(*self.losses).text(self._topology)}"

    def add_page(
        self,
        page: SurveyFilesReply,
        verdicts: Sequence[ChunkVerdict],
        findings: Mapping[tuple[ChunkHandle, ServerId], Finding],
    ) -> None:
        """Add one batch of checked files to the totals; `verdicts` holds the health of each chunk in `page`."""
        self.directory_count += page.directory_count
        self.chunk_count += len(verdicts)
        for verdict in verdicts:
            self.replica_count += verdict.good_count
            if (group := verdict.group) is not None:
                self.coded_count, self._topology = self.coded_count + 1, group.topology
                servers, racks = self.losses or (group.server_losses, group.rack_losses)
                self.losses = min(servers, group.server_losses), min(racks, group.rack_losses)
            for problem in verdict.problems:
                self.problems[problem] += 1
        for finding in findings.values():
            self.verified_count += finding is not Finding.UNASKED
            self.unasked_count += finding is Finding.UNASKED
            self.corrupt_replicas += finding is Finding.CORRUPT
        for file in page.files:
            if file.first_extent == 0:
                self.file_count += 1
                self.size += file.size
            if not is_file_healthy(file, verdicts) and self._last_bad != file.path:
                self.bad_files += 1
                self._last_bad = file.path


def is_file_healthy(file: SurveyedFile, verdicts: Sequence[ChunkVerdict]) -> bool:
    return all(verdicts[extent.chunk].is_healthy for extent in file.extents)

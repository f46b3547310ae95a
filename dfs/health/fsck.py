"""Classify chunks as missing, damaged, corrupt, under-replicated or misplaced, and total the results. No I/O."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from dfs.client.inspection import Finding
from dfs.ids import ChunkHandle, ServerId
from dfs.net.messages import SurveyFilesReply
from dfs.net.parts import ServerInfo, SurveyedChunk, SurveyedFile


class Problem(enum.Enum):
    """The problems a chunk can have, most severe first."""

    MISSING = "missing"  # no live replica: the data is currently unreadable
    DAMAGED = "damaged"  # all live replicas are corrupt: a block is readable if any of them has it intact
    CORRUPT = "corrupt"  # at least one replica failed verification
    UNDER_REPLICATED = "under-replicated"  # fewer good live replicas than its goal
    MISPLACED = "misplaced"  # enough replicas, but all in one rack although the cluster has several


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
class ChunkVerdict:
    """The health of one chunk."""

    chunk: SurveyedChunk
    replicas: tuple[Replica, ...]
    problems: tuple[Problem, ...]

    @property
    def good_count(self) -> int:
        """The number of readable replicas. A chunk stored inline on the masters always counts as fully replicated."""
        return self.chunk.goal if self.chunk.is_inline else sum(replica.is_good for replica in self.replicas)

    @property
    def is_healthy(self) -> bool:
        """Whether the chunk has no problem other than its rack placement."""
        return not set(self.problems) - {Problem.MISPLACED}

    def words(self) -> str:
        """Return a summary such as `under-replicated: 2 of 3 replicas (c1, c4; c2 is dead)`."""
        if not self.problems:
            return "OK"
        good = [replica.server.name for replica in self.replicas if replica.is_good]
        bad = [
            f"{replica.server.name} {_STATE_TEXTS.get(replica.state, replica.state)}"
            for replica in self.replicas
            if not replica.is_good
        ]
        names = ", ".join(problem.value for problem in self.problems)
        where = "; ".join(filter(None, (", ".join(good), ", ".join(bad)))) or "no server is registered for it"
        return f"{names}: {self.good_count} of {self.chunk.goal} replicas ({where})"


_STATE_TEXTS = {"dead": "is dead", "corrupt": "has a corrupt one", "absent": "does not have it"}


def classify_chunk(
    chunk: SurveyedChunk,
    servers: Sequence[ServerInfo],
    findings: Mapping[tuple[ChunkHandle, ServerId], Finding],
    racks: frozenset[str],
) -> ChunkVerdict:
    """Classify a chunk. `racks` are the racks with live servers, which determine the best possible placement."""
    holders = sorted((servers[index] for index in chunk.replicas), key=lambda server: server.name)
    replicas = tuple(Replica(server, _state(chunk.handle, server, findings)) for server in holders)
    if chunk.is_inline:
        return ChunkVerdict(chunk, replicas, ())
    if sum(replica.is_good for replica in replicas) < chunk.goal:  # otherwise the damaged ones only await deletion
        damaged = sorted((servers[index] for index in chunk.damaged), key=lambda server: server.name)
        replicas += tuple(Replica(server, "corrupt" if server.is_alive else "dead") for server in damaged)
    good = [replica for replica in replicas if replica.is_good]
    found = []
    is_corrupt = any(replica.state == "corrupt" for replica in replicas)
    if not good:
        found.append(Problem.DAMAGED if is_corrupt else Problem.MISSING)
    if is_corrupt:
        found.append(Problem.CORRUPT)
    if good and len(good) < chunk.goal:
        found.append(Problem.UNDER_REPLICATED)
    elif len(good) > 1 and len({replica.server.rack for replica in good}) == 1 and len(racks) > 1:
        found.append(Problem.MISPLACED)
    return ChunkVerdict(chunk, replicas, tuple(found))


def _state(handle: ChunkHandle, server: ServerInfo, findings: Mapping[tuple[ChunkHandle, ServerId], Finding]) -> str:
    if not server.is_alive:
        return "dead"
    finding = findings.get((handle, server.server_id), Finding.GOOD)
    return "live" if finding is Finding.GOOD else finding.value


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
    _last_bad: str | None = None  # a file with many extents spans consecutive pages; count it once

    @property
    def is_healthy(self) -> bool:
        """Whether every chunk has as many replicas as its replication factor requires, and none was found corrupt."""
        return not any(count for problem, count in self.problems.items() if problem is not Problem.MISPLACED)

    @property
    def missing_count(self) -> int:
        """The number of chunks without an intact live replica, including the damaged ones."""
        return self.problems[Problem.MISSING] + self.problems[Problem.DAMAGED]

    @property
    def is_readable(self) -> bool:
        """Whether every chunk has a replica that is presumed readable."""
        return not self.missing_count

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

"""Rehearse a restore: check that the chunk servers still have the chunks that a copy of the metadata references.

No master is contacted and nothing is modified. The servers answer from their index and read no chunk data; their
scrubbers verify that. Each chunk is first looked for where the metadata lists it, and on the other servers only if
replicas are missing there, so the cost is proportional to the number of replicas.
"""

import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import chain, islice
from pathlib import Path
from typing import Final

from dfs.admin.local import backup_restore
from dfs.admin.local.backup_restore import CALL_TIMEOUT_S, SEARCH_THREADS, Search, backups_token, connect
from dfs.config import ClusterConfig
from dfs.errors import DfsError, StorageCorrupt
from dfs.master.raft_state import MasterState
from dfs.master.state.content import extents
from dfs.master.state.content.chunkmap import CodedChunk
from dfs.master.state.content.extent_tree import extents_from
from dfs.master.state.content.inline import is_inline
from dfs.master.state.queries.files import regular_file
from dfs.master.state.queries.space import space_status
from dfs.master.state.tree.nodes import File, Node
from dfs.net import messages as m
from dfs.net.blocking.channel import expect
from dfs.net.parts import ReplicaReport
from dfs.net.security.auth import ClusterKey
from dfs.paths import ROOT, SNAPSHOTS, join
from dfs.rules import erasure
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.runtime.clock import Deadline

PATHS_MAX: Final = 1000  # listed per kind of problem; all are counted
UNDER_REPLICATED, UNKNOWN, UNREADABLE = 1, 2, 3  # a file has the highest value among its chunks

type _Placements = dict[tuple[tuple[ServerId, ...], int], list[ReplicaReport]]  # by servers and replica count


@dataclass(slots=True)
class Files:
    """The number of files with one kind of problem, and the paths of the first `PATHS_MAX`."""

    count: int = 0
    paths: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Rehearsal:
    """What a restore of a state would yield now. The problems include the files in snapshots and in the trash."""

    file_count: int  # in the namespace
    chunk_count: int  # on chunk servers, including open tails
    unreadable: Files  # one of their chunks is on no server and cannot be decoded
    unknown: Files  # one of their chunks was not found, but may be on a server in `unsearched`
    under_replicated: Files  # readable, but fewer replicas or members were found than they should have
    unsearched: Mapping[str, str]  # server name -> why it was not searched, or not on all of its disks

    @property
    def is_restorable(self) -> bool:
        """Whether every file is known to be readable."""
        return not (self.unreadable.count or self.unknown.count)


@dataclass(frozen=True, slots=True)
class BackupRehearsal:
    """The result for one backup. `files` is None if the backup could not be loaded, and `error` then says why."""

    backup: m.BackupFile
    copies: Mapping[str, str]  # server name -> "intact", "damaged" or "unknown"
    files: Rehearsal | None
    error: str = ""

    @property
    def verdict(self) -> str:
        """Either "restorable", "incomplete" (some files are unreadable), "damaged" (no usable copy) or "unknown"."""
        if self.files is None:
            return "unknown" if "unknown" in self.copies.values() else "damaged"
        return "restorable" if self.files.is_restorable else "incomplete" if self.files.unreadable.count else "unknown"


def rehearse_backup(
    found: Search, backup: m.BackupFile, config: ClusterConfig, key: ClusterKey, scratch: Path
) -> BackupRehearsal:
    """Verify each copy of a backup, load it as a restore does, and check its chunks.

    Raise `DiskFailed` if the backup cannot be downloaded to the directory `scratch`, and `VersionMismatch`.
    """
    stored = [copy for copy in found.copies if copy.backup == backup]
    with ThreadPoolExecutor(SEARCH_THREADS, "dfs-verify") as pool:
        states = pool.map(lambda copy: backup_restore.verify(copy, key), stored)
        copies = {copy.server.name: state for copy, state in zip(stored, states, strict=True)}
    try:
        state = backup_restore.load(found, backup, key, scratch)
    except StorageCorrupt as error:
        return BackupRehearsal(backup, copies, None, error.message)
    return BackupRehearsal(backup, copies, rehearse(state, config, key))


def rehearse(state: MasterState, config: ClusterConfig, key: ClusterKey) -> Rehearsal:
    """Look for every chunk and open tail of `state` on the chunk servers that it or cluster.ini lists."""
    addresses = {server.name: server.address for server in state.parts.servers.all()}
    addresses |= {server.name: server.address for server in config.chunk_servers}
    placements = _by_placement(state)
    with ThreadPoolExecutor(SEARCH_THREADS, "dfs-verify") as pool:
        servers = _Servers(addresses, key, pool)
        problems = _chunk_problems(placements, servers)
    if problems:
        _apply_parity(state, problems)
    files = {problem: Files() for problem in (UNREADABLE, UNKNOWN, UNDER_REPLICATED)}
    for path, problem in _file_problems(state, problems) if problems else ():
        files[problem].count += 1
        if files[problem].count <= PATHS_MAX:
            files[problem].paths.append(path)
    chunk_count = sum(map(len, placements.values()))
    file_count = space_status(state.parts, None).file_count
    return Rehearsal(
        file_count, chunk_count, files[UNREADABLE], files[UNKNOWN], files[UNDER_REPLICATED], servers.unsearched
    )


class _Servers:
    """The chunk servers that answer, by ID. A server that fails is added to `unsearched` and is not asked again."""

    def __init__(self, addresses: Mapping[str, str], key: ClusterKey, pool: ThreadPoolExecutor) -> None:
        self._addresses, self._key, self._pool = addresses, key, pool
        self.unsearched: dict[str, str] = {}
        self.names: dict[ServerId, str] = {}
        list(pool.map(self._identify, addresses))
        self.count = len({*self.names.values(), *self.unsearched})

    def _identify(self, name: str) -> None:
        for _, reply in self._ask(name, iter(())):
            self.names[reply.server_id] = name

    def absent(self, wanted: Callable[[ServerId], Iterable[ReplicaReport]]) -> Counter[ChunkHandle]:
        """Ask each server for `wanted(server)`; return how many of the servers asked did not confirm each chunk."""

        def search(server_id: ServerId) -> list[ChunkHandle]:
            replicas, absent = iter(wanted(server_id)), list[ChunkHandle]()
            for batch, reply in self._ask(self.names[server_id], replicas, absent):
                absent += (batch[index].handle for index in reply.absent)
            return [*absent, *(replica.handle for replica in replicas)]

        return Counter(chain.from_iterable(self._pool.map(search, self.names)))

    def _ask(
        self, name: str, replicas: Iterator[ReplicaReport], unanswered: list[ChunkHandle] | None = None
    ) -> Iterator[tuple[tuple[ReplicaReport, ...], m.FindChunksReply]]:
        """Yield each batch with its reply, and at least one. After an error, the last batch goes to `unanswered`."""
        batch: tuple[ReplicaReport, ...] = ()
        try:
            with contextlib.closing(connect(self._addresses[name], self._key)) as channel:
                while True:
                    batch = tuple(islice(replicas, m.FIND_CHUNKS_MAX))
                    request = m.FindChunks(backups_token(self._key), batch)
                    reply = expect(channel.call(request, Deadline.after(CALL_TIMEOUT_S)), m.FindChunksReply)
                    if reply.has_failed_disk:
                        self.unsearched[name] = "one of its disks has failed"
                    yield batch, reply
                    if len(batch) < m.FIND_CHUNKS_MAX:
                        return
        except DfsError as error:
            self.unsearched[name] = error.message
            if unanswered is not None:
                unanswered += (replica.handle for replica in batch)


def _by_placement(state: MasterState) -> _Placements:
    """Group the open tails and the chunks that are not inline by their listed servers and their goal."""
    placements: _Placements = defaultdict(list)
    for handle, chunk in state.parts.chunks.chunks():
        if not is_inline(chunk.replicas.servers):
            goal = chunk.slot().goal if isinstance(chunk, CodedChunk) else chunk.replicas.goal
            placements[chunk.replicas.servers, goal].append(ReplicaReport(handle, chunk.length, chunk.crc))
    for tail in state.parts.tails.all():
        placements[tail.servers, len(tail.servers)].append(ReplicaReport(tail.handle, 0, 0))
    return placements


def _chunk_problems(placements: _Placements, servers: _Servers) -> dict[ChunkHandle, int]:
    """Return the problem of each chunk that has fewer replicas than it should."""
    absent = servers.absent(lambda it: chain.from_iterable(placements[key] for key in placements if it in key[0]))
    short: _Placements = defaultdict(list)
    for (listed, goal), chunks in placements.items():
        wanted, asked = max(1, min(goal, servers.count)), len(servers.names.keys() & listed)
        if found := [chunk for chunk in chunks if asked - absent.get(chunk.handle, 0) < wanted]:
            short[listed, wanted] += found
    if short:
        absent.update(servers.absent(lambda it: chain.from_iterable(short[key] for key in short if it not in key[0])))
    not_found = UNKNOWN if servers.unsearched else UNREADABLE
    return {
        chunk.handle: UNDER_REPLICATED if count else not_found
        for (_, wanted), chunks in short.items()
        for chunk in chunks
        if (count := len(servers.names) - absent.get(chunk.handle, 0)) < wanted
    }


def _apply_parity(state: MasterState, problems: dict[ChunkHandle, int]) -> None:
    """Judge the data members of incomplete erasure groups: all have less redundancy, and absent ones may be decoded."""
    for group in state.parts.chunks.groups:
        found = [handle for handle in group.members if problems.get(handle, 0) <= UNDER_REPLICATED]
        if len(found) < len(group.members):
            is_decodable = erasure.losses_tolerated(found, len(group.data)) != erasure.UNREADABLE
            problems.update(dict.fromkeys(group.data if is_decodable else found, UNDER_REPLICATED))


def _file_problems(state: MasterState, problems: Mapping[ChunkHandle, int]) -> Iterator[tuple[str, int]]:
    """Yield the path and problem of each affected file in the namespace, the snapshots and the trash."""
    parts, paged = state.parts, dict[bytes, int]()

    def problem_of(file: File) -> int:
        if not extents.is_paged(file.extents):
            return max((problems.get(handle, 0) for handle in extents.handles(file.extents)), default=0)
        if file.extents not in paged:
            found = extents_from(parts.chunks.pages.root(file.extents, file.size), 0)
            paged[file.extents] = max((problems.get(extent.handle, 0) for _, extent in found), default=0)
        return paged[file.extents]

    tails = {tail.path: problems[tail.handle] for tail in state.parts.tails.all() if tail.handle in problems}
    yield from ((path, max(problem, problem_of(regular_file(state.parts, path)))) for path, problem in tails.items())
    roots: list[tuple[str, Node]] = [(ROOT, parts.namespace.root)]
    roots += ((join(join(path, SNAPSHOTS), name), root) for path, name, _, root in parts.snapshots.roots())
    roots += ((f"trash:{entry.path}", entry.node) for _, entry in parts.trash.items())
    yield from ((path, problem) for path, problem in _walk(roots, problem_of) if path not in tails)


def _walk(roots: Iterable[tuple[str, Node]], problem_of: Callable[[File], int]) -> Iterator[tuple[str, int]]:
    """Yield the files that have a problem. A directory without any is visited once, however many trees share it."""
    sound: set[int] = set()  # by id() of the entry table
    count, stack = 0, [("", iter(roots), 0, 0)]
    while stack:
        prefix, entries, table_id, count_before = stack[-1]
        for name, node in entries:
            if isinstance(node, File):
                if problem := problem_of(node):
                    count += 1
                    yield prefix + name, problem
            elif id(node.entries) not in sound:
                stack.append((f"{prefix}{name}".rstrip("/") + "/", node.entries.items(), id(node.entries), count))
                break
        else:
            stack.pop()
            if count == count_before:
                sound.add(table_id)

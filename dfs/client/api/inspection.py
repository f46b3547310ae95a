"""Cluster health checks: list files with their replicas, verify replicas on their servers, and ping nodes."""

import time
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from dfs import paths
from dfs.client.rpc.connections import ChannelPool, exchange
from dfs.client.rpc.masters import Caller, Calls, Masters
from dfs.client.rpc.paging import paged
from dfs.errors import ChunkCorrupt, ChunkNotFound, DfsError, DiskFailed, NotADirectory, NotFound, Overloaded
from dfs.net import messages as m
from dfs.net.blocking.channel import expect
from dfs.net.parts import ServerInfo, SurveyedChunk, SurveyedMember
from dfs.net.probes import PROBE_PINGS, Finding, NodeAnswer, probe_failure
from dfs.rules.ids import ChunkHandle, ServerId
from dfs.runtime.clock import SYSTEM_CLOCK, Deadline

__all__ = ["Finding", "Findings", "Inspection", "NodeAnswer"]

VERIFY_TIMEOUT_S = 120.0  # for one replica; allows for the largest chunk on a slow, busy disk
VERIFY_SERVERS_MAX = 32  # chunk servers that verify concurrently, one replica each
NODES_MAX = 64  # nodes pinged concurrently
SETTLE_S = 2.5  # time for heartbeats to report a deliberately deleted replica to the masters

_PER_REPLICA_ERRORS = (
    ChunkCorrupt,
    DiskFailed,
    Overloaded,
)  # errors that say nothing about the server's other replicas


Findings = dict[tuple[ChunkHandle, ServerId], Finding]
_Stored = SurveyedChunk | SurveyedMember


class Inspection(Caller):
    """Health checks for administrators, available as `DfsClient.inspection`. Thread-safe."""

    def __init__(self, masters: Masters, calls: Calls, timeout_s: float, pool: ChannelPool) -> None:
        super().__init__(masters, calls, timeout_s)
        self._pool = pool

    def members(self) -> m.MemberList | None:
        """Return the masters as the leader last reported them to this client, or None if it has not."""
        if self._masters.known.members is None:
            self._masters.refresh()
        return self._masters.known.members

    def relays(self) -> Mapping[str, str]:
        """Return the address of the follower that relays this client's connections to a leader, by leader address."""
        return dict(self._pool.relays)

    def report(self) -> m.GetReportReply:
        """Return the leader's report on chunk server activity, with the cluster's timing settings."""
        return self._ask(m.GetReport(), m.GetReportReply)

    def statistics(self) -> m.GetStatisticsReply:
        """Return the chunks by wanted and live replicas, and the leader's request totals."""
        return self._ask(m.GetStatistics(), m.GetStatisticsReply)

    def survey(
        self, path: str, *, with_tokens: bool = False, with_tails: bool = False, page_size: int = m.SURVEY_STEPS_MAX
    ) -> Iterator[m.SurveyFilesReply]:
        """Yield the files at and below `path` with their chunks, in pages. Each page is internally consistent.

        `with_tokens` includes the access tokens that `verify` needs. `with_tails` lists a file's open record-append
        tail as its last extent.

        Raise `NotFound` if `path` does not exist. If it is deleted during the listing, the listing ends.
        """
        request = m.SurveyFiles(paths.normalise(path), "", 0, page_size, with_tokens, with_tails, takes_inline=True)
        replies = paged(self._ask, request, m.SurveyFilesReply)
        yield next(replies)
        with suppress(NotFound, NotADirectory):
            yield from replies

    def verify(
        self, path: str, page: m.SurveyFilesReply, *, skip: Container[tuple[ChunkHandle, ServerId]] = ()
    ) -> Findings:
        """Make the chunk servers verify the checksums of every live replica of a batch of files.

        `page` comes from `survey(path, with_tokens=True)`. The other members of its chunks' erasure groups are verified
        too, once each. `skip` has the replicas to leave out, such as those that an earlier page has covered.

        Servers work concurrently, each on one replica at a time. An absent replica that the masters stop listing
        shortly afterwards was deleted deliberately and is omitted from the result.
        """
        work: dict[int, list[_Stored]] = {}
        sealed = (chunk for chunk in page.chunks if not chunk.is_open)  # an open tail is verified when it is sealed
        for chunk in _with_members(sealed).values():
            for index in chunk.replicas:
                if page.servers[index].is_alive and (chunk.handle, page.servers[index].server_id) not in skip:
                    work.setdefault(index, []).append(chunk)
        found: Findings = {}
        if not work:
            return found
        with ThreadPoolExecutor(min(len(work), VERIFY_SERVERS_MAX), "dfs-verify") as executor:
            jobs = [executor.submit(self._verify_on, page.servers[index], chunks) for index, chunks in work.items()]
            for job in jobs:
                found.update(job.result())
        absent = [key for key, finding in found.items() if finding is Finding.ABSENT]
        if absent:
            listed = self._still_listed(path, page, {handle for handle, _ in absent})
            for key in absent:
                if key not in listed:
                    del found[key]
        return found

    def _verify_on(self, server: ServerInfo, chunks: Sequence[_Stored]) -> Findings:
        found: Findings = {}
        # Detect an unresponsive server before the long wait.
        if self._ping(server.address, self._timeout_s).error is not None:
            return {(chunk.handle, server.server_id): Finding.UNASKED for chunk in chunks}
        for number, chunk in enumerate(chunks):
            key = (chunk.handle, server.server_id)
            deadline = Deadline.after(max(self._timeout_s, VERIFY_TIMEOUT_S))
            try:
                answer = self._pool.call(
                    server.address, m.VerifyReplica(chunk.handle, chunk.token), deadline, bulk=True
                )
                reply = expect(answer, m.VerifyReplicaReply)
                found[key] = Finding.GOOD if reply.is_good else Finding.CORRUPT
            except ChunkNotFound:
                found[key] = Finding.ABSENT
            except DfsError as error:
                found[key] = Finding.UNASKED
                if not isinstance(error, _PER_REPLICA_ERRORS):  # the server is failing; skip its remaining replicas
                    rest = chunks[number + 1 :]
                    found.update({(other.handle, server.server_id): Finding.UNASKED for other in rest})
                    break
        return found

    def _still_listed(
        self, path: str, page: m.SurveyFilesReply, handles: set[ChunkHandle]
    ) -> set[tuple[ChunkHandle, ServerId]]:
        """Wait `SETTLE_S`, then return the replicas of these chunks that the masters still list."""
        time.sleep(SETTLE_S)
        affected = {index for index, chunk in enumerate(page.chunks) if not handles.isdisjoint(_with_members([chunk]))}
        listed: set[tuple[ChunkHandle, ServerId]] = set()
        for file in page.files:
            if not any(extent.chunk in affected for extent in file.extents):
                continue
            try:
                for again in self.survey(paths.join(path, file.path) if file.path else path):
                    listed |= {
                        (chunk.handle, again.servers[index].server_id)
                        for chunk in _with_members(again.chunks).values()
                        if chunk.handle in handles
                        for index in chunk.replicas
                    }
            except NotFound, NotADirectory:
                continue  # the file was deleted, and its chunks with it
        return listed

    def ping(self, addresses: Iterable[str], timeout_s: float) -> list[NodeAnswer]:
        """Ping the nodes at `addresses` concurrently, each with a timeout of `timeout_s`."""
        wanted = list(addresses)
        if not wanted:
            return []
        with ThreadPoolExecutor(min(len(wanted), NODES_MAX), "dfs-ping") as executor:
            return [*executor.map(lambda address: self._ping(address, timeout_s), wanted)]

    def probe(self, servers: Mapping[str, str], timeout_s: float) -> dict[str, str]:
        """Test the network path to the chunk servers, given as addresses by name, concurrently.

        Return the failures by name: `connection`, or `large_packets` if only small messages get through.
        """

        def probe(address: str) -> str:
            deadline, ping = Deadline.after(timeout_s), None
            try:
                with self._pool.channel(address, deadline) as channel:
                    for ping in PROBE_PINGS:
                        exchange(channel, ping, deadline)
            except DfsError as error:
                return probe_failure(error, ping)
            return ""

        with ThreadPoolExecutor(NODES_MAX, "dfs-probe") as executor:
            failures = zip(servers, executor.map(probe, servers.values()), strict=True)
            return {name: failure for name, failure in failures if failure}

    def transport(self, nodes: Mapping[str, str], timeout_s: float) -> dict[str, m.TransportStatus | DfsError]:
        """Ask the nodes, given as addresses by name, about their encryption and secrets. `timeout_s` covers all."""
        deadline = Deadline.after(timeout_s)

        def ask(address: str) -> m.TransportStatus | DfsError:
            try:
                return expect(self._pool.call(address, m.GetTransportStatus(), deadline), m.TransportStatus)
            except DfsError as error:
                return error

        with ThreadPoolExecutor(NODES_MAX, "dfs-transport") as executor:
            return dict(zip(nodes, executor.map(ask, nodes.values()), strict=True))

    def _ping(self, address: str, timeout_s: float) -> NodeAnswer:
        deadline = Deadline.after(timeout_s)
        try:
            with self._pool.channel(address, deadline) as channel:
                started_ms, started_s = SYSTEM_CLOCK.wall_ms(), time.monotonic()
                pong = expect(exchange(channel, m.Ping(), deadline), m.Pong)
                half_s = (time.monotonic() - started_s) / 2  # the node read its clock at some point in the round trip
        except DfsError as error:
            return NodeAnswer(address, error=error)
        offset_s = (pong.now_ms - started_ms) / 1000 - half_s if pong.now_ms else None
        return NodeAnswer(address, pong.node, pong.role, pong.version, offset_s, half_s + 0.001)


def _with_members(chunks: Iterable[SurveyedChunk]) -> dict[ChunkHandle, _Stored]:
    """Return these chunks and the other members of their erasure groups."""
    found: dict[ChunkHandle, _Stored] = {}
    for chunk in chunks:
        found[chunk.handle] = chunk
        for member in () if chunk.group is None else chunk.group.members:
            found.setdefault(member.handle, member)
    return found

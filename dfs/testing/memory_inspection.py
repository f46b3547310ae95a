"""A fake of `DfsClient.inspection` for `MemoryClient`, with results that tests can configure."""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b

from dfs.client.api.inspection import Findings, NodeAnswer
from dfs.errors import ConnectionFailed, DfsError, NotFound
from dfs.net.messages import GetReportReply, SurveyFilesReply, TransportStatus
from dfs.net.parts import HealingRules, ServerInfo, SurveyedChunk, SurveyedExtent, SurveyedFile
from dfs.net.probes import Finding
from dfs.rules import checksum
from dfs.rules.ids import ChunkHandle, ServerId

NOW_MS = 1_700_000_600_000
RULES = HealingRules(1.0, 10.0, 60.0, 600.0, 3 * 86_400.0)


def handle_of(path: str) -> ChunkHandle:
    """Return the handle of the single chunk of a `MemoryClient` file."""
    return ChunkHandle(blake2b(path.encode(), digest_size=16).digest())


@dataclass(slots=True)
class MemoryInspection:
    """A fake inspection API that reports each non-empty file as one chunk on the servers c1, c2 and c3.

    `files` yields (path, content, replication). `replicas` overrides a path's servers, by number. `found` sets
    verification results by (path, server name).
    """

    files: Callable[[], Iterable[tuple[str, bytes, int]]]
    servers: Callable[[], tuple[ServerInfo, ...]]
    check: Callable[[str, str], None]
    replicas: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    found: Mapping[tuple[str, str], Finding] = field(default_factory=dict)
    answers: Mapping[str, NodeAnswer | DfsError] = field(default_factory=dict)
    reply: GetReportReply = field(default_factory=lambda: GetReportReply(NOW_MS, 600.0, RULES, ()))
    page_size: int = 2
    transports: Mapping[str, TransportStatus | DfsError] = field(default_factory=dict)  # by node name
    broken: DfsError | None = None  # raised by `survey` after its first page
    failure: DfsError | None = None  # raised by `report`
    probe_failures: Mapping[str, str] = field(default_factory=dict)  # by chunk server name

    def relays(self) -> dict[str, str]:
        return {}

    def members(self) -> None:
        """Report no list of masters, so that cluster.ini applies."""

    def survey(
        self, path: str, *, with_tokens: bool = False, with_tails: bool = False, page_size: int = 0
    ) -> Iterator[SurveyFilesReply]:
        self.check("survey" + (" with tokens" if with_tokens else "") + (" and tails" if with_tails else ""), path)
        below = path.rstrip("/") + "/"
        files = sorted(file for file in self.files() if file[0] == path or file[0].startswith(below))
        if not files and path != "/":
            raise NotFound(f"{path!r} does not exist")
        size = page_size or self.page_size
        for start in range(0, max(1, len(files)), size):
            if start and self.broken is not None:
                raise self.broken
            yield self._page(path, files[start : start + size], has_more=start + size < len(files))

    def _page(self, root: str, files: list[tuple[str, bytes, int]], *, has_more: bool) -> SurveyFilesReply:
        rows: list[SurveyedFile] = []
        chunks: list[SurveyedChunk] = []
        for path, content, replication in files:
            extents = (SurveyedExtent(len(chunks), 0, len(content)),) if content else ()
            below = "" if path == root else path[len(root.rstrip("/")) + 1 :]
            rows.append(SurveyedFile(below, len(content), replication, 1, len(extents), 0, extents))
            if content:
                places = tuple(number - 1 for number in self.replicas.get(path, (1, 2, 3)))
                crc = checksum.crc32c(content)
                chunks.append(SurveyedChunk(handle_of(path), len(content), crc, replication, places))
        last = rows[-1].path if rows else ""
        return SurveyFilesReply(tuple(rows), tuple(chunks), self.servers(), 0, last, 0, has_more)

    def verify(
        self, path: str, page: SurveyFilesReply, *, skip: Container[tuple[ChunkHandle, ServerId]] = ()
    ) -> Findings:
        self.check("verify", path)
        by_handle = {handle_of(name): name for name, _, _ in self.files()}
        return {
            (chunk.handle, page.servers[index].server_id): self.found.get(
                (by_handle[chunk.handle], page.servers[index].name), Finding.GOOD
            )
            for chunk in page.chunks
            for index in chunk.replicas
            if page.servers[index].is_alive and (chunk.handle, page.servers[index].server_id) not in skip
        }

    def report(self) -> GetReportReply:
        self.check("report", "")
        if self.failure is not None:
            raise self.failure
        return self.reply

    def transport(self, nodes: Mapping[str, str], _timeout_s: float) -> dict[str, TransportStatus | DfsError]:
        return {name: self.transports.get(name, TransportStatus(False, True, ((0, b""),), 0, ())) for name in nodes}

    def probe(self, servers: Mapping[str, str], _timeout_s: float) -> dict[str, str]:
        return {name: self.probe_failures[name] for name in servers if name in self.probe_failures}

    def ping(self, addresses: Iterable[str], _timeout_s: float) -> list[NodeAnswer]:
        """Return the configured `answers`; all other addresses fail with `ConnectionFailed`."""
        silent = ConnectionFailed("nobody listens there")
        return [_answer(address, self.answers.get(address, silent)) for address in addresses]


def _answer(address: str, answer: NodeAnswer | DfsError) -> NodeAnswer:
    return NodeAnswer(address, error=answer) if isinstance(answer, DfsError) else answer

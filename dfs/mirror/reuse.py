"""Find the bytes of a source's file that another revision of it at the target already has.

The source may no longer have that revision, so its chunk servers send digests. Whatever fails counts as different.

The digests are SHA-256, one per 64 KiB block. A CRC would be no proof of equality, and a key gets none for a packed
file.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from typing import Final, NamedTuple

from dfs import paths
from dfs.client.parallel import Cancellation, in_order
from dfs.client.plan import Located
from dfs.client.read.digests import digest_servers, request_digests
from dfs.errors import DfsError
from dfs.mirror.reader import SourceReader, by_extent
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.grouping import grouped
from dfs.runtime.log import get_logger

CONCURRENT_COMPARISONS: Final = 4  # each holds up to RANGES_SIZE_MAX bytes
FAILURES_MAX: Final = 3  # in a row, of one server, because each can take a whole timeout

log = get_logger(__name__)


class Basis(NamedTuple):
    """A file at the target, or the beginning of one, whose bytes a new file may reuse."""

    donor: m.Donor
    size: int


class Matcher:
    """Compares files block by block, at equal offsets."""

    def __init__(self, source: Site, target: Site, reader: SourceReader) -> None:
        self._source, self._target, self._reader = source, target, reader
        self._failure_counts: defaultdict[str, int] = defaultdict(int)  # by path or address

    def divide(
        self, path: str, status: FileStatus, ranges: Iterable[range], basis: Basis
    ) -> Iterator[tuple[range, bool]]:
        """Divide ranges of the source's file, which `basis` covers, and yield whether each part is equal there."""
        blocks = (whole[at : at + BLOCK_SIZE] for whole in ranges for at in range(0, len(whole), BLOCK_SIZE))
        groups = grouped(blocks, len, m.RANGES_SIZE_MAX, m.RANGES_MAX)
        compared = in_order(
            lambda group: self._compare(path, status, group, basis.donor),
            groups,
            Cancellation(),
            workers=CONCURRENT_COMPARISONS,
            window=CONCURRENT_COMPARISONS,
        )
        with closing(compared):
            for parts in compared:
                yield from parts

    def _compare(
        self, path: str, status: FileStatus, blocks: Sequence[range], donor: m.Donor
    ) -> list[tuple[range, bool]]:
        with self._reader.open(path, status, range(blocks[0].start, blocks[-1].stop)) as file:
            pieces = [piece for block in blocks for piece in by_extent(file, block)]
        by_chunk: defaultdict[tuple[bytes, bytes], list[tuple[Located, range]]] = defaultdict(list)
        for located, part in pieces:
            by_chunk[located.extent.handle, located.extent.token].append((located, part))
        theirs: dict[range, bytes] = {}
        for own in by_chunk.values():
            for start in range(0, len(own), m.RANGES_MAX):
                theirs |= self._source_digests(own[start : start + m.RANGES_MAX])
        ours = self._target_digests(donor, list(theirs))
        return [(part, part in ours and ours[part] == theirs[part]) for _, part in pieces]

    def _source_digests(self, pieces: Sequence[tuple[Located, range]]) -> dict[range, bytes]:
        core = self._source.core
        for server in digest_servers(pieces[0][0]):
            if self._failure_counts[server.address] < FAILURES_MAX:
                try:
                    digests = request_digests(core.pool, server, pieces, core.timeout_s)
                except DfsError as error:
                    self._record_failure(server.address, error)
                else:
                    self._failure_counts[server.address] = 0
                    return {part: digest for (_, part), digest in zip(pieces, digests, strict=True)}
        return {}

    def _target_digests(self, donor: m.Donor, parts: Sequence[range]) -> dict[range, bytes]:
        path = paths.join(self._target.directory, f"{paths.SNAPSHOTS}/{donor.path}")
        if not parts or self._failure_counts.get(path):
            return {}
        try:
            with self._target.core.download.open(path, parts[0]) as file:
                parts = [
                    part for part in parts if all(any(it.extent.handle) for it, _ in by_extent(file, part))
                ]  # no holes
                contents = file.read_ranges([(part.start, len(part)) for part in parts])
        except DfsError as error:
            self._record_failure(path, error)
            return {}
        return dict(zip(parts, map(m.range_digest, contents), strict=True))

    def _record_failure(self, name: str, error: DfsError) -> None:
        self._failure_counts[name] += 1
        log.info("pull_comparison_failed", of=name, reason=error.message)

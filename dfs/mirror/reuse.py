"""Find the bytes of a source's file that another revision of it at the target already has.

The source may no longer have that revision, so its masters cannot list the differences. Instead, its chunk servers send
digests of the file, and the pull compares them with the target's bytes. A block whose comparison fails is sent.

The digests are SHA-256, one per 64 KiB block. The stored CRCs would be no proof of equality, and are hidden from an
access key if the file shares its chunk with others.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from itertools import batched
from typing import Final, NamedTuple

from dfs import paths
from dfs.client.parallel import Cancellation, in_order
from dfs.client.plan import Located
from dfs.client.read.digests import digest_servers, request_digests
from dfs.client.read.open_file import DfsFile
from dfs.errors import DfsError
from dfs.mirror.reader import SourceReader, by_extent, cut, is_hole
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.grouping import grouped
from dfs.runtime.log import get_logger

CONCURRENT_COMPARISONS: Final = 4  # each holds up to RANGES_SIZE_MAX bytes
FAILURES_MAX: Final = 3  # in a row, of one server, because each can take a whole timeout

_Piece = tuple[Located, range]  # an extent, and a range of the file within that extent

log = get_logger(__name__)


class Basis(NamedTuple):
    """A file at the target, or the beginning of one, whose bytes a new file may reuse."""

    donor: m.Donor
    size: int


class Matcher:
    """Compares files block by block, at equal offsets."""

    def __init__(self, source: Site, target: Site, reader: SourceReader) -> None:
        self._source = source
        self._target = target
        self._reader = reader
        self._failure_counts: defaultdict[str, int] = defaultdict(int)  # by donor's path or server's address

    def divide(
        self, path: str, status: FileStatus, ranges: Iterable[range], basis: Basis
    ) -> Iterator[tuple[range, bool]]:
        """Divide ranges of the source's file into parts, and yield each with whether `basis` has the same bytes there.

        The ranges must end within `basis.size`.
        """
        blocks = cut(ranges, BLOCK_SIZE)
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
        """Divide blocks among the source's extents, and return whether each part is equal in `donor`."""
        with self._reader.open(path, status, range(blocks[0].start, blocks[-1].stop)) as file:
            pieces = [piece for block in blocks for piece in by_extent(file, block)]
        source_digests = self._source_digests(pieces)
        target_digests = self._target_digests(donor, list(source_digests))
        equal_parts = {part for part, digest in target_digests.items() if digest == source_digests[part]}
        return [(part, part in equal_parts) for _, part in pieces]

    def _source_digests(self, pieces: Iterable[_Piece]) -> dict[range, bytes]:
        """Return the digests that the source's chunk servers can supply."""
        by_chunk: defaultdict[tuple[bytes, bytes], list[_Piece]] = defaultdict(list)
        for located, part in pieces:
            by_chunk[located.extent.handle, located.extent.token].append((located, part))
        digests: dict[range, bytes] = {}
        for of_chunk in by_chunk.values():
            for batch in batched(of_chunk, m.RANGES_MAX):
                digests |= self._request_digests(batch)
        return digests

    def _request_digests(self, pieces: Sequence[_Piece]) -> dict[range, bytes]:
        """Ask the servers of one chunk in turn for the digests of its pieces. Return none if all of them fail."""
        core = self._source.core
        located, _ = pieces[0]
        for server in digest_servers(located):
            if self._failure_counts[server.address] >= FAILURES_MAX:
                continue
            try:
                digests = request_digests(core.pool, server, pieces, core.timeout_s)
            except DfsError as error:
                self._record_failure(server.address, error)
                continue
            self._failure_counts[server.address] = 0
            return {part: digest for (_, part), digest in zip(pieces, digests, strict=True)}
        return {}

    def _target_digests(self, donor: m.Donor, parts: Sequence[range]) -> dict[range, bytes]:
        """Read parts of a donor, and return their digests. A donor that has failed once is skipped.

        Parts with a hole are skipped too: the source has data there, and a copy must have the holes of its original.
        """
        path = paths.join(self._target.directory, f"{paths.SNAPSHOTS}/{donor.path}")
        if not parts or self._failure_counts.get(path):
            return {}
        try:
            with self._target.core.download.open(path, parts[0]) as file:
                data_parts = [part for part in parts if not _has_hole(file, part)]
                contents = file.read_ranges([(part.start, len(part)) for part in data_parts])
        except DfsError as error:
            self._record_failure(path, error)
            return {}
        return {part: m.range_digest(content) for part, content in zip(data_parts, contents, strict=True)}

    def _record_failure(self, name: str, error: DfsError) -> None:
        self._failure_counts[name] += 1
        log.info("pull_comparison_failed", of=name, reason=error.message)


def _has_hole(file: DfsFile, part: range) -> bool:
    return any(is_hole(located) for located, _ in by_extent(file, part))

"""Compare a cluster file with a local file by digest, so that neither crosses the network."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Final

from dfs.client.core import Core
from dfs.client.parallel import Cancellation, in_order
from dfs.client.plan import Located, patience_s
from dfs.client.read.digests import digest_servers, request_digests
from dfs.client.read.download import is_hole
from dfs.client.read.revisions import FileRevision
from dfs.errors import DfsError, Retry
from dfs.net import messages as m
from dfs.runtime.log import get_logger

BLOCK_SIZE: Final = 256 * 1024  # bytes per digest; a download repeats a block that it has written only in part
CONCURRENT_REQUESTS: Final = 4  # each covers up to RANGES_SIZE_MAX bytes
LOOKUP_SIZE: Final = 256 * 1024 * 1024  # bytes that are located at a time, so that their tokens do not expire
ANSWER_TIMEOUT_S: Final = 15.0

ReadInto = Callable[[memoryview, int], None]  # fills a buffer with the bytes at an offset of the local file

log = get_logger(__name__)


def compare(core: Core, remote: FileRevision, read: ReadInto, ranges: Iterable[range]) -> Iterator[tuple[range, bool]]:
    """Divide ranges of the sealed content into blocks, and yield in order whether each is equal in the local file.

    If no server returns digests, the blocks are read instead. An outage is therefore an error, and no difference.
    """

    def compare_part(task: tuple[Located, range]) -> list[tuple[range, bool]]:
        located, part = task
        blocks, local = _divided(part, BLOCK_SIZE), memoryview(bytearray(len(part)))
        read(local, part.start)
        theirs = _server_digests(core, located, blocks) or _digests(_content(core, remote, located, part), blocks)
        return [
            (block, one == other) for block, one, other in zip(blocks, _digests(local, blocks), theirs, strict=True)
        ]

    tasks = (task for wanted in ranges for task in _requests(remote, wanted))
    compared = in_order(compare_part, tasks, Cancellation(), workers=CONCURRENT_REQUESTS, window=CONCURRENT_REQUESTS)
    with closing(compared):
        for blocks in compared:
            yield from blocks


def _requests(remote: FileRevision, wanted: range) -> Iterator[tuple[Located, range]]:
    for window in _divided(wanted, LOOKUP_SIZE):
        for located, covered in remote.located_now(window):
            for part in _divided(covered, m.RANGES_SIZE_MAX):
                yield located, part


def _server_digests(core: Core, located: Located, blocks: list[range]) -> tuple[bytes, ...]:
    """Return the digests of blocks of one extent, or none if no chunk server provides them."""
    health = core.reader.health
    for server in digest_servers(located):
        if server.server_id not in health.bad(time.monotonic()):
            try:
                timeout_s = patience_s(ANSWER_TIMEOUT_S, core.timeout_s)
                return request_digests(core.pool, server, [(located, block) for block in blocks], timeout_s)
            except DfsError as error:
                log.info("digests_not_received", server=server.address, reason=error.message)
                if error.retry is not Retry.REFRESH:
                    health.failed(server, time.monotonic())
    return ()


def _content(core: Core, remote: FileRevision, located: Located, part: range) -> memoryview:
    if is_hole(located.extent):
        return memoryview(bytes(len(part)))
    return memoryview(b"".join(core.download.stream(remote, part.start, part.stop)))


def _digests(data: memoryview, blocks: list[range]) -> tuple[bytes, ...]:
    start = blocks[0].start
    return tuple(m.range_digest(data[block.start - start : block.stop - start]) for block in blocks)


def _divided(whole: range, size: int) -> list[range]:
    return [whole[start : start + size] for start in range(0, len(whole), size)]

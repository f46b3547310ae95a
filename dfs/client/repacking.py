"""Ask the leader's compactor (dfs.master.compaction) to compact a file or repack a tree, and wait for its report."""

import os
from collections.abc import Callable
from dataclasses import dataclass

from dfs.errors import DfsError
from dfs.net import messages as m
from dfs.rules.ids import ID_SIZE


@dataclass(frozen=True, slots=True)
class RepackReport:
    """The result of `repack`: the files and bytes moved, and the number of chunks selected.

    `conflict_count` is the number of files skipped because they were modified or deleted concurrently.
    """

    file_count: int
    size: int
    chunk_count: int
    conflict_count: int


def run_compaction(
    ask: Callable[[m.Compact, type[m.CompactReply]], m.CompactReply], path: str, *, is_repack: bool
) -> RepackReport:
    """Have the leader compact a file or repack a tree, and wait until it is done. A new leader starts again."""
    request = m.Compact(path, os.urandom(ID_SIZE), is_repack)
    try:
        while not (reply := ask(request, m.CompactReply)).is_done:
            pass
    except DfsError as error:
        raise error.about(path) from None
    return RepackReport(reply.file_count, reply.size, reply.chunk_count, reply.conflict_count)

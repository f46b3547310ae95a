"""`compact` for clusters below feature level 3, whose leader has no compactor.

The client rewrites a file's many small extents as a few large ones. Each commit is conditional on the revision that was
read, so a concurrent writer wins and no lock is needed.
"""

import io
from collections.abc import Container, Iterable
from dataclasses import dataclass
from typing import Final

from dfs.client.read.download import Download, is_hole
from dfs.client.write.upload import NO_CALL, Upload
from dfs.errors import Conflict
from dfs.net import messages as m
from dfs.net.parts import FileStatus

KEPT_HOLE_SIZE_MIN: Final = 2 * 1024 * 1024  # merging fills smaller holes


@dataclass(frozen=True, slots=True)
class Merge:
    """A file range of `count` extents to rewrite as one chunk."""

    offset: int
    length: int
    count: int


def plan_merges(lengths: Iterable[int], chunk_size: int, kept: Container[int] = ()) -> list[Merge]:
    """Return the groups of adjacent small extents to rewrite, each as one chunk.

    An extent is small if it is at most half a chunk. Extents whose index is in `kept` are left unchanged.

    Larger extents are never rewritten, so each byte of a file with n extents moves O(log n) times in total.
    """
    merges: list[Merge] = []
    start = size = count = offset = 0
    for index, length in enumerate((*lengths, chunk_size)):  # the sentinel ends the last run
        is_small = length <= chunk_size // 2 and index not in kept
        if not is_small or size + length > chunk_size:
            if count > 1:
                merges.append(Merge(start, size, count))
            start, size, count = offset, 0, 0
        if is_small:
            size, count = size + length, count + 1
        offset += length
        if not is_small:
            start = offset
    return merges


def merge_extents(download: Download, upload: Upload, path: str, chunk_size: int, revision: int = 0) -> FileStatus:
    """Merge a file's small extents and return its status.

    Raise `Conflict` if the file changes concurrently, or if a nonzero `revision` is no longer current.
    """
    status, extents = download.extents(path)
    if revision not in (0, status.version):
        raise Conflict(f"{path!r} changed before its extents were merged; retry the operation")
    holes = {index for index, extent in enumerate(extents) if is_hole(extent) and extent.length >= KEPT_HOLE_SIZE_MIN}
    for merge in plan_merges((extent.length for extent in extents), chunk_size, holes):
        content = io.BytesIO()
        read = download.get(path, content, offset=merge.offset, length=merge.length)
        if read.version != status.version:
            raise Conflict(f"{path!r} changed while its extents were merged; retry the operation")
        content.seek(0)
        commit = m.WriteRange(NO_CALL, path, merge.offset, (), (), status.version, is_same_content=True)
        status = upload.store(content, commit, status.replication)
    return status

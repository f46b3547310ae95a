"""A late truncation: a delayed truncation to size 0 of a file that another client has changed since.

`by_edits` commits it, or `by_extents` if the masters cannot merge it.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

from dfs.mount.buffers.dirty_ranges import DirtyRanges, Part, Range
from dfs.mount.commit.history import History
from dfs.net.parts import FileStatus


class LateTruncation(NamedTuple):
    """`parts` are the data to commit with the truncation. `is_complete`: they are all of `ranges`."""

    path: str
    chunk_size: int
    ranges: DirtyRanges
    history: History
    parts: list[Part]
    is_complete: bool


class Steps(NamedTuple):
    """The calls of the running commit. `replace` and `truncate` raise `Conflict` unless the given status is current."""

    refresh: Callable[[], FileStatus]  # raises if the changes are superseded or lost
    merge: Callable[[FileStatus, int], FileStatus]  # sends the parts with a `CommitFile.emptied_version`
    replace: Callable[[FileStatus, Iterable[Part]], FileStatus]
    truncate: Callable[[FileStatus, int], FileStatus]
    store_in_trash: Callable[[str, str, FileStatus, DirtyRanges, int], str]
    unrecorded: Callable[[], AbstractContextManager[None]]


class Truncated(NamedTuple):
    """The result. Unless it `is_complete`, the changes outside the `replayed` ranges are still to be written."""

    status: FileStatus
    is_complete: bool = False
    replayed: Sequence[Range] = ()

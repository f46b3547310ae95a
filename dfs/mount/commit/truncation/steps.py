"""The input and the result of the commit of a *contested* truncation. No I/O.

A mount commits `O_TRUNC` together with the data that follows it. It is contested if another client has changed the
file in between. `TruncationStep` passes its operations as `Steps`, so that this package does not depend on it.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

from dfs.mount.buffers.dirty_ranges import DirtyRanges, Part, Range
from dfs.mount.commit.history import History
from dfs.net.parts import FileStatus

type StoreInTrash = Callable[[str, str, FileStatus, DirtyRanges, int], str]  # `Committer.store_in_trash`


class ContestedTruncation(NamedTuple):
    """The uncommitted changes of a file that a program has emptied, and that another client has changed since."""

    path: str
    chunk_size: int
    ranges: DirtyRanges  # what the program has written since it emptied the file
    history: History  # has the revision that the program has emptied
    parts: list[Part]  # the data to commit in the same call as the truncation
    is_complete: bool  # `parts` are all of `ranges`


class Steps(NamedTuple):
    """The operations of the running commit that a truncation can use. The first four return the file's new status."""

    # Look the file up. Raise if the changes must no longer be applied (`RevisionChecks.refresh`).
    refresh: Callable[[], FileStatus]
    # Given the current status and the emptied revision, let the masters replace that revision's bytes with the parts.
    merge: Callable[[FileStatus, int], FileStatus]
    # Replace the content with the given parts. Raise `Conflict` unless the given status is current.
    replace: Callable[[FileStatus, Iterable[Part]], FileStatus]
    # Truncate the file to the given size. Raise `Conflict` unless the given status is current.
    truncate: Callable[[FileStatus, int], FileStatus]
    # Save bytes that the commit will overwrite.
    store_in_trash: StoreInTrash
    # Return a context in which calls are not recorded, so that no later attempt replays them.
    unrecorded: Callable[[], AbstractContextManager[None]]


class Truncated(NamedTuple):
    """The result. Unless it `is_complete`, the changes outside the `replayed` ranges are still to be written."""

    status: FileStatus
    is_complete: bool = False
    replayed: Sequence[Range] = ()  # the ranges that an earlier attempt has written

"""Tells whether a revision of a file was lost when the masters returned to an older copy of their state.

A *restore* of the masters from a backup loses the revisions that were made after that backup. Between restores, the
revisions of a file only increase, so a current revision below a known one proves a loss. A higher one proves nothing,
because it may have been written since the restore. The masters can then tell, because they have skipped all lost
numbers.

Records in an open tail have no revision yet. The tail's serial number, from the same counter, stands for them.
"""

from typing import Final

from dfs.client.core import Core
from dfs.errors import Conflict
from dfs.mount.status import revision_of
from dfs.net import messages as m
from dfs.net.parts import FileStatus

# After a restore, the masters continue far above the lost numbers: by 1,000 for each millisecond of the outage, or by
# billions. No restore lies between two revisions that are closer than this.
DISTANCE_MIN: Final = 10_000


def is_distant(seen: FileStatus, later: FileStatus) -> bool:
    """Return whether a restore may lie between two revisions of a file."""
    return later.version - seen.version >= DISTANCE_MIN


def is_lost(core: Core, seen: FileStatus, now: FileStatus | None) -> bool:
    """Return whether the revision `seen` is lost. `now` was requested after it, and is None if the file is gone."""
    if now is not None and not is_distant(seen, now):
        return revision_of(now) < revision_of(seen)
    return is_number_lost(core, seen.version)


def is_number_lost(core: Core, number: int) -> bool:
    """Ask the masters whether a restore has lost the revision or the tail that has this number."""
    return core.ask(m.CheckVersion(number), m.VersionCheck).is_lost


def lost_error(path: str) -> Conflict:
    """Return the error for an open file that can no longer be used."""
    return Conflict(
        f"the open version of {path!r} was lost when the metadata was restored, a deferred change was rejected or a "
        "truncation failed; open the file again"
    )

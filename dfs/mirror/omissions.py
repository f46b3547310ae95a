"""The entries that a pull leaves out, so that they stop nothing else. Pure.

An entry is omitted if the source has lost its data, it exceeds a quota of the target, or its path is too long for a
snapshot. The snapshot keeps any earlier version of it, and can be used for a failover. A quota needs room for both the
old and the new files of a pull.
"""

from collections.abc import Mapping
from itertools import accumulate
from typing import Final

from dfs import errors
from dfs.mirror.plan import prefixes
from dfs.net import messages as m
from dfs.paths import shown
from dfs.rules.formatting import count_text

LOST_DATA: Final = (errors.ChunkCorrupt, errors.ChunkNotFound, errors.StaleReplica, errors.DiskFailed)
ENTRY_ERRORS: Final = (*LOST_DATA, errors.QuotaExceeded, errors.LimitExceeded, errors.InvalidName, errors.HasSnapshots)
_TEXT_MAX: Final = 500  # characters of a recorded path or reason
_REASONS_MAX: Final = 10  # the other entries record only their paths


class Omissions:
    """The errors by relative path. A directory stands for its contents."""

    def __init__(self) -> None:
        self.errors: dict[str, errors.DfsError] = {}
        self._unlisted_count = 0

    def __contains__(self, path: object) -> bool:
        return isinstance(path, str) and self.cause(path) is not None

    def cause(self, path: str) -> errors.DfsError | None:
        """Return the error of an entry, or of a directory above it."""
        above = prefixes(path) if self.errors else ()
        return next((self.errors[it] for it in above if it in self.errors), None)

    def add(self, path: str, error: errors.DfsError) -> None:
        """Record the failure of an entry. Raise it if it concerns the whole pull."""
        if path in self:
            return
        if (public := m.reported_path(path)) != path:
            error = type(error)(error.message.replace(repr(path)[1:-1], repr(public)[1:-1]), **error.details)
        if not isinstance(error, ENTRY_ERRORS) or not path:
            raise type(error)(f"cannot pull {shown(public or '.')}: {error.message}", **error.details)
        self.errors[path] = error

    def inherit(self, notes: m.PullNotes) -> None:
        """Add what the source's snapshot lacks, if it was pulled itself."""
        for entry in notes.missing:
            self.errors.setdefault(entry.path, errors.ChunkNotFound("the source is a mirror that lacks it"))
        self._unlisted_count = notes.missing_count - len(notes.missing)

    @property
    def count(self) -> int:
        return len(self.errors) + self._unlisted_count

    def recorded(self) -> tuple[m.MissingEntry, ...]:
        """Return the first entries, as many as a snapshot can record."""
        entries = [
            m.MissingEntry(_shortened(path), error.message[:_TEXT_MAX] if number < _REASONS_MAX else "")
            for number, (path, error) in enumerate(self.errors.items())
        ]
        sizes = accumulate(entry.size for entry in entries)
        return tuple(it for it, size in zip(entries, sizes, strict=True) if size <= m.MISSING_SIZE_MAX)


def _shortened(path: str) -> str:
    return path if len(path) <= _TEXT_MAX else path[:_TEXT_MAX].rpartition("/")[0]


def summary(failures: Mapping[str, errors.DfsError], verb: str, outcome: str) -> errors.DfsError:
    """Return the first error, with the number of the others."""
    (path, error), *others = failures.items()
    more = f" and {count_text(len(others), 'other entry', 'other entries')}" if others else ""
    entries = f"{shown(m.reported_path(path))}{more}"
    return type(error)(f"cannot {verb} {entries}; {outcome}: {error.message}", **error.details)

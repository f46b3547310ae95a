"""Record the entries that a pull leaves out, so that their failure does not stop the rest. Pure.

An entry is omitted if the source has lost its data, its path is too long for a snapshot, or it exceeds a quota of the
target, which must have room for both the old and the new files of a pull. The pull still finishes. Its snapshot keeps
any earlier version of the entry, lists what it lacks, and can be used for a failover.
"""

from collections.abc import Mapping
from typing import Final

from dfs import errors
from dfs.mirror.plan import prefixes
from dfs.net import messages as m
from dfs.paths import shown
from dfs.rules.formatting import count_text

LOST_DATA: Final = (errors.ChunkCorrupt, errors.ChunkNotFound, errors.StaleReplica, errors.DiskFailed)
# The errors that concern one entry. Any other error ends the pull.
ENTRY_ERRORS: Final = (*LOST_DATA, errors.QuotaExceeded, errors.LimitExceeded, errors.InvalidName, errors.HasSnapshots)
_TEXT_MAX: Final = 500  # characters of a recorded path or reason
_REASONS_MAX: Final = 10  # the other entries record only their paths


class Omissions:
    """The entries that one attempt has left out, with their errors, by path. A directory stands for its contents."""

    def __init__(self) -> None:
        self.errors: dict[str, errors.DfsError] = {}
        self._unlisted_count = 0  # entries that the source's snapshot lacks, and whose paths it does not record

    def __contains__(self, path: object) -> bool:
        return isinstance(path, str) and self.cause(path) is not None

    def cause(self, path: str) -> errors.DfsError | None:
        """Return the error of an entry, or of a directory above it."""
        if not self.errors:
            return None
        for prefix in prefixes(path):
            if prefix in self.errors:
                return self.errors[prefix]
        return None

    def add(self, path: str, error: errors.DfsError) -> None:
        """Record the failure of an entry. Raise it if it concerns the whole pull."""
        if path in self:
            return
        public_path = m.reported_path(path)
        if public_path != path:  # an old version, whose internal path means nothing to users
            message = error.message.replace(_escaped(path), _escaped(public_path))
            error = type(error)(message, **error.details)
        is_root = not path
        if is_root or not isinstance(error, ENTRY_ERRORS):
            raise type(error)(f"cannot pull {shown(public_path or '.')}: {error.message}", **error.details)
        self.errors[path] = error

    def inherit(self, notes: m.PullNotes) -> None:
        """Add what the source's snapshot lacks, which is possible if the source is itself a mirror."""
        for entry in notes.missing:
            self.errors.setdefault(entry.path, errors.ChunkNotFound("the source is a mirror that lacks it"))
        self._unlisted_count = notes.missing_count - len(notes.missing)

    @property
    def count(self) -> int:
        return len(self.errors) + self._unlisted_count

    def recorded(self) -> tuple[m.MissingEntry, ...]:
        """Return the first entries, as many as a snapshot can record."""
        entries = []
        total_size = 0
        for number, (path, error) in enumerate(self.errors.items()):
            reason = error.message[:_TEXT_MAX] if number < _REASONS_MAX else ""
            entry = m.MissingEntry(_shortened(path), reason)
            total_size += entry.size
            if total_size <= m.MISSING_SIZE_MAX:
                entries.append(entry)
        return tuple(entries)


def _escaped(path: str) -> str:
    """Return a path as it appears between the quotes of an error message."""
    return repr(path)[1:-1]


def _shortened(path: str) -> str:
    """Return a path, or a directory above it if it is too long to record."""
    if len(path) <= _TEXT_MAX:
        return path
    directory, _, _ = path[:_TEXT_MAX].rpartition("/")
    return directory


def summary(failures: Mapping[str, errors.DfsError], *, verb: str, outcome: str) -> errors.DfsError:
    """Return the first error, with the number of the others."""
    path, error = next(iter(failures.items()))
    subject = shown(m.reported_path(path))
    if other_count := len(failures) - 1:
        subject += f" and {count_text(other_count, 'other entry', 'other entries')}"
    return type(error)(f"cannot {verb} {subject}; {outcome}: {error.message}", **error.details)

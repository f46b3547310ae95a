"""The result of restoring or deleting many versions."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from dfs import errors
from dfs.errors import DfsError
from dfs.net.parts import SnapshotStatus

# These concern one path. Any other error, such as an outage or a missing right, would repeat for every file.
_OF_ONE_PATH: Final = (
    *(errors.AlreadyExists, errors.Conflict, errors.HasSnapshots, errors.InvalidName, errors.IsADirectory),
    *(errors.LimitExceeded, errors.NotADirectory, errors.NotFound),
)


class RestoreStep(NamedTuple):
    """One change of `Versioning.restore_at`: `delete`, `mkdir`, `chmod` or `restore`."""

    action: str
    path: str
    source: str  # of a restored file: its `Version.version_id`, or the path of a version under another name


@dataclass(slots=True)
class VersionsReport:
    """What `Versioning.restore_at` or `Versioning.remove` has done. The call is complete if `failures` is empty."""

    restored_count: int = 0
    unchanged_count: int = 0  # files that already had the wanted content
    removed_count: int = 0  # files that a restore deleted, or deleted versions and delete markers
    removed_size: int = 0
    directory_count: int = 0  # missing directories that got the mode 0700, because their own is unknown
    snapshot: SnapshotStatus | None = None  # the source of a restore that found no file versions
    skipped: list[str] = field(default_factory=list)  # paths that stay as they are, because their state then is unknown
    inexact: list[str] = field(default_factory=list)  # files that got the nearest content, because theirs is unknown
    failures: list[tuple[str, DfsError]] = field(default_factory=list)  # with their paths, also of those two lists
    steps: list[RestoreStep] = field(default_factory=list, compare=False)  # of a restore, or of its dry run


@contextmanager
def recording_failure(report: VersionsReport, path: str) -> Iterator[None]:
    try:
        yield
    except _OF_ONE_PATH as error:
        report.failures.append((path, error))

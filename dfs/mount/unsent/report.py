"""Reports the changes that were not applied, when the program that wrote them can no longer get an error.

The mount logs an event for each such change. A log handler copies these events to a file in the saved directory.
`dfs mount` and `dfs umount` warn of that file until the user removes it (dfs.mount.earlier_mounts).
"""

import logging
from typing import Final

from dfs.mount.handover.saved import SavedState
from dfs.mount.task import Task
from dfs.runtime.log import LineFormatter

_REPORTED_EVENTS: Final = frozenset(
    {
        "mount_append_uncertain",
        "mount_change_rejected",
        "mount_changes_copied",
        "mount_changes_discarded",
        "mount_changes_superseded",
        "mount_version_lost",
    }
)


def start_report(saved: SavedState, task: Task) -> None:
    """From now on, report the changes that this process does not apply. Further calls have no effect."""
    logger = logging.getLogger("dfs")
    if not any(isinstance(handler, _ReportHandler) for handler in logger.handlers):
        logger.addHandler(_ReportHandler(saved, task))


class _ReportHandler(logging.Handler):
    def __init__(self, saved: SavedState, task: Task) -> None:
        super().__init__()
        self._saved = saved
        self.setFormatter(LineFormatter("mount", str(task.mount_point)))

    def emit(self, record: logging.LogRecord) -> None:
        if record.msg in _REPORTED_EVENTS:
            self._saved.report(self.format(record))

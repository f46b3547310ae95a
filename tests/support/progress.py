"""Observe the figures of a transfer's progress bar without a terminal or a delay."""

import threading

import pytest

from dfs.cli.progress import Figures, Progress


def recorded_progress(monkeypatch: pytest.MonkeyPatch) -> list[Figures]:
    """Return a list that receives the figures when the first file starts, with the total counted, and at the end."""
    recorded: list[Figures] = []
    lock = threading.Lock()

    class Recorded(Progress):
        def working_on(self, name):
            with lock:
                if not recorded:
                    self._may_show = True
                    self._count(self._uncounted)
                    self._may_show = False
                    recorded.append(self.figures())
            return super().working_on(name)

        def __exit__(self, *error):
            recorded.append(self.figures())
            super().__exit__(*error)

    monkeypatch.setattr("dfs.cli.transfer.runner.Progress", Recorded)
    return recorded

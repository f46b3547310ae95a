"""Follow, in their logs, the progress of masters that are loading a large state (dfs.raft.progress)."""

import re
from collections.abc import Callable, Iterable
from typing import Final

_EVENT: Final = re.compile(r"^\S+Z INFO \S+ \S+ startup_progress stage=(\w+) done=(\d+) total=(\d+)$", re.MULTILINE)
_STAGES: Final = {"checkpoint": "loading its checkpoint", "log": "replaying its log"}


class StartupWatch:
    """Detects new progress events. `log_tail` returns the end of a master's log, and `report` shows one line."""

    def __init__(self, names: Iterable[str], log_tail: Callable[[str], str], report: Callable[[str], None]) -> None:
        self._log_tail, self._report = log_tail, report
        self._seen = {name: self._last_event(name) for name in names}
        self._shown: dict[str, tuple[str, int]] = {}

    def _last_event(self, name: str) -> tuple[str, str, str] | None:
        events = _EVENT.findall(self._log_tail(name))
        return events[-1] if events else None

    def has_advanced(self) -> bool:
        """Return whether any master has made progress since the last call. Report each stage and each 5 % of it."""
        has_advanced = False
        for name, seen in self._seen.items():
            event = self._last_event(name)
            if event is None or event == seen:
                continue
            self._seen[name], has_advanced = event, True
            stage, percent = event[0], 100 * int(event[1]) // int(event[2])
            if self._shown.get(name) != (stage, percent // 5):
                self._shown[name] = stage, percent // 5
                self._report(f"master {name} is {_STAGES.get(stage, stage)}: {percent}%")
        return has_advanced

"""Find the expired versions of a history, in bounded steps between which it may change."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain

from dfs.master.state.tree.file_walk import walk_after
from dfs.master.state.tree.nodes import Directory
from dfs.master.state.versions.history import Name, as_regular, stamp_in, unmarked_entries
from dfs.master.state.versions.roots import history_of, settings_of
from dfs.master.state.versions.spans import timeline_in
from dfs.master.state.versions.timeline import is_prunable
from dfs.net.messages import DeletedVersion, VersioningSettings
from dfs.paths import join


@dataclass(slots=True)
class ExpiryScan:
    """A pass over the history of `root`. It is at the name `relative`, and has seen its versions down to `last_us`."""

    root: str
    relative: str = ""
    last_us: int | None = None
    newer_count: int = 0

    def advance(self, directory: Directory, now_ms: int) -> Iterator[DeletedVersion | None]:
        """Yield each further version if it has expired, and None for other work. Apply no command meanwhile.

        An entry with `is_directory` stands for the timeline of a name that has no old versions.
        """
        if (history := history_of(directory)) is None:
            return
        settings = settings_of(history)
        following = (path for path, _ in walk_after(history, self.relative, unmarked_entries))
        for relative in chain([self.relative] if self.relative else [], following):
            name = Name(directory).below(relative.split("/"))
            if relative != self.relative:
                current = as_regular(name.live)
                self.relative, self.newer_count = relative, 0
                self.last_us = None if current is None else stamp_in(current).time_us
                is_outdated = _is_outdated(name, forgotten_us(settings, now_ms))
                yield DeletedVersion(join(self.root, relative), is_directory=True) if is_outdated else None
            for file in name.old_versions(self.last_us):
                stamp, replaced_us = stamp_in(file), self.last_us
                hides_nothing = stamp.is_marker and next(name.old_versions(stamp.time_us), None) is None
                is_due = (hides_nothing and settings.expires) or (
                    replaced_us is not None
                    and settings.is_due(replaced_us // 1000, self.newer_count, now_ms)
                    and not stamp.lock.is_active(now_ms)
                )
                self.last_us, self.newer_count = stamp.time_us, self.newer_count + (not stamp.is_marker)
                yield (
                    DeletedVersion(join(self.root, relative), file.version, False, stamp.version_id) if is_due else None
                )


def forgotten_us(settings: VersioningSettings, now_ms: int) -> int:
    """Return the time up to which timelines expire."""
    return (now_ms - max(settings.keep_s * 1000, settings.retention.duration_ms)) * 1000 if settings.keep_s else 0


def _is_outdated(name: Name, before_us: int) -> bool:
    if name.past is None or not is_prunable(name, before_us, has_timelines=True):
        return False
    return all(it.until_us <= before_us for it in timeline_in(name.past.attributes))

"""The file versions that one state of the masters must have. It shares no code with dfs.master.state.versions."""

from dataclasses import dataclass, field
from typing import NamedTuple

from dfs.net import messages as m
from dfs.net.stamps import LockMode, VersionLock
from tests.support.sim.cluster.contents import Content

DAY_MS = 10_000  # of a default retention


class Version(NamedTuple):
    id: str
    time_ms: int
    content: Content | None  # None for a delete marker
    lock: VersionLock

    def mode_at(self, now_ms: int) -> LockMode:
        return self.lock.mode if now_ms < self.lock.until_ms else LockMode.NONE

    def is_locked(self, now_ms: int, *, bypass: bool = False) -> bool:
        return self.lock.is_held or self.mode_at(now_ms) > (LockMode.GOVERNANCE if bypass else LockMode.NONE)


class Settings(NamedTuple):
    state: m.VersioningState = m.VersioningState.OFF
    keep_s: int = 0
    keep_count: int = 0
    retention: m.DefaultRetention = m.DefaultRetention()


@dataclass
class VersionModel:
    """Only top-level directories are versioned."""

    roots: dict[str, Settings] = field(default_factory=dict)
    names: dict[str, tuple[Version, ...]] = field(default_factory=dict)  # newest first, with the current version
    promised: set[tuple[str, str]] = field(default_factory=set)  # the paths and IDs that the next change must keep
    snapshots: dict[str, dict[str, Content]] = field(default_factory=dict)  # their versions, by full path

    def copy(self) -> VersionModel:
        return VersionModel(dict(self.roots), dict(self.names), set(self.promised), dict(self.snapshots))

    def settings(self, path: str) -> Settings:
        return self.roots.get("/" + path.split("/")[1], Settings())

    def configure(self, request: m.SetVersioning) -> None:
        given = {name: value for name in Settings._fields if (value := getattr(request, name)) is not None}
        self.roots[request.path] = self.settings(request.path)._replace(**given)

    def below(self, directory: str) -> dict[str, tuple[Version, ...]]:
        return {path: it for path, it in self.names.items() if it and f"{path}/".startswith(f"{directory}/")}

    def find(self, path: str, version_id: str) -> Version | None:
        """Return a version, or the newest one for an empty ID."""
        return next((it for it in self.names.get(path, ()) if version_id in ("", it.id)), None)

    def remove(self, path: str, version_id: str) -> None:
        self.names[path] = tuple(it for it in self.names.get(path, ()) if it.id != version_id)
        self.promised.discard((path, version_id))

    def due(self, path: str, now_ms: int) -> list[str]:
        """Return the IDs of the versions of a path that its directory no longer keeps."""
        settings, versions, found = self.settings(path), self.names.get(path, ()), []
        for index, version in enumerate(versions if settings.keep_s or settings.keep_count else ()):
            is_surplus = sum(it.content is not None for it in versions[1:index]) >= settings.keep_count
            is_aged = index > 0 and versions[index - 1].time_ms + 1000 * settings.keep_s <= now_ms
            hides_nothing = version.content is None and version is versions[-1]
            if hides_nothing or (is_surplus and is_aged and not version.is_locked(now_ms)):
                found.append(version.id)
        return found

"""Replace entries for a restore, so that what they had stays as a version or goes to the trash."""

import secrets
from collections.abc import Container
from contextlib import suppress
from itertools import pairwise
from stat import S_ISREG

from dfs import paths
from dfs.client.calls.trees import DRAFT_PREFIX
from dfs.client.namespace import NamespaceCalls
from dfs.client.versioning.lookup import history, root_of
from dfs.client.versioning.removal import Removal
from dfs.errors import AlreadyExists, DfsError
from dfs.net.messages import VersioningSettings, VersioningState, VersioningStatus
from dfs.net.parts import FileStatus, Kind
from dfs.paths import shown
from dfs.runtime.clock import SYSTEM_CLOCK


def keeps_versions(root: VersioningStatus | None) -> bool:
    """Whether a regular file that is replaced or deleted below this directory stays as a version."""
    return root is not None and root.settings.state is VersioningState.ENABLED and not root.is_mirrored


def copy_exactly(client: NamespaceCalls, source: str, target: str, *, is_regular: bool) -> FileStatus:
    """Copy an entry to a vacant path. The copy keeps its permissions, and inherits none from its new directory."""
    return client.copy(source, target, recursive=not is_regular, preserve=True)


class Replacer:
    """Changes the entries at and below `target`. `sources` are the paths from which the restore copies."""

    def __init__(self, client: NamespaceCalls, target: str, sources: Container[str], *, force: bool) -> None:
        root = root_of(client, target)
        self._client, self._sources, self._force = client, sources, force
        self._settings = VersioningSettings() if root is None else root.settings
        self.keeps_versions = keeps_versions(root)

    def check(self, entry: FileStatus) -> None:
        """Raise `AlreadyExists` unless the restore may replace an entry."""
        if entry.kind is Kind.DIRECTORY:
            raise AlreadyExists(f"{shown(entry.path)} is an existing directory; rename it, or restore to another path")
        if not self._force and not (self.keeps_versions and S_ISREG(entry.mode)):
            what = "is a symbolic link" if entry.link else "exists"
            raise AlreadyExists(
                f"{shown(entry.path)} {what}, and would not be kept as a version; restore to another path (--to), or "
                "move it to the trash (-f)"
            )

    def delete(self, entry: FileStatus) -> None:
        self._trash_displaced_versions(entry)
        self._client.delete(entry.path, recursive=entry.kind is Kind.DIRECTORY)

    def replace(self, entry: FileStatus, source: str, *, is_regular: bool) -> FileStatus:
        """Replace an entry with a copy of `source`. If the copy fails, the entry stays."""
        client = self._client
        if self.keeps_versions and is_regular and S_ISREG(entry.mode):
            self._trash_displaced_versions(entry)
            return client.copy(source, entry.path, overwrite=True, preserve=True)
        draft = paths.join(paths.parent(entry.path), DRAFT_PREFIX + secrets.token_hex(4))
        try:
            copy_exactly(client, source, draft, is_regular=is_regular)
            self.delete(entry)
            return client.rename(draft, entry.path)
        except BaseException:
            with suppress(DfsError):
                client.delete(draft, recursive=True, skip_trash=True)
            raise

    def _trash_displaced_versions(self, entry: FileStatus) -> None:
        """Move the versions to the trash that `keep_count` would expire once the current file is an old version too.

        Expiry skips the trash, so a restore to the wrong time would otherwise destroy the version of the right one.
        """
        if not (self.keeps_versions and self._settings.keep_count and S_ISREG(entry.mode)):
            return
        removal = Removal(self._client, skip_trash=False, bypass=False)  # it leaves locked versions alone
        now_ms, newer_count = SYSTEM_CLOCK.wall_ms(), 1
        for successor, version in pairwise(list(history(self._client, entry.path, recursive=False))):
            if version.status is None:
                continue
            replaced_ms = min(successor.time_ms, now_ms)
            if self._settings.is_due(replaced_ms, newer_count, now_ms) and version.status.path not in self._sources:
                removal.of_one(entry.path, version.version_id)
            newer_count += 1

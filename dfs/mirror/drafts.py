"""Drafts: files that take several batches grow in the staging directory, where a later pull can continue them."""

from __future__ import annotations

import stat
from typing import Final

from dfs.mirror.plan import Edit, Write
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.net.parts import Kind, NewAttributes

STAGING_PREFIX: Final = ".dfs-pull-"
ORIGINAL_XATTR: Final = "system.dfs.draft"  # VERSION/PATH of the source's file


class Drafts:
    """The staging directory of a pull of the source's `snapshot`. `stale` removes the drafts that it cannot use."""

    def __init__(self, source: Site, snapshot: str, target: Site) -> None:
        self.directory = f"{STAGING_PREFIX}{target.core.entry(target.path(m.PULL_PROGRESS)).inode}"
        while source.status(snapshot, self.directory) is not None:
            self.directory += "_"
        self.stale: list[Edit] = []
        self._sizes: dict[str, int] = {}  # by name, which is the content ID
        status = target.status(m.PULL_PROGRESS, self.directory)
        exists = status is not None and status.kind is Kind.DIRECTORY
        for found in target.differ("", m.PULL_PROGRESS)([(None, self.directory)] if exists else []):
            if found.new is None or found.new.status.kind is Kind.DIRECTORY:
                continue
            if found.name == str(found.new.content_id) and _has_original(source, snapshot, found.new):
                self._sizes[found.name] = found.new.status.size
            else:
                self.stale.append(Edit(m.PulledChange(m.PullAction.REMOVE, f"{self.directory}/{found.name}")))

    def take(self, write: Write) -> tuple[str, int]:
        """Return the path for the draft of a file, and its present size. Only one file can continue a draft."""
        name = str(write.entry.content_id)
        return f"{self.directory}/{name}", self._sizes.pop(name, 0)


def draft_attributes(write: Write) -> NewAttributes:
    original = f"{write.entry.status.version}/{write.path}"
    return NewAttributes(stat.S_IFREG | 0o600, xattrs=((ORIGINAL_XATTR, original.encode()),))


def _has_original(source: Site, snapshot: str, draft: m.DiffEntry) -> bool:
    version, _, path = dict(draft.status.xattrs).get(ORIGINAL_XATTR, b"").decode(errors="replace").partition("/")
    original = source.status(snapshot, path) if path else None
    return original is not None and str(original.version) == version and draft.status.size < original.size

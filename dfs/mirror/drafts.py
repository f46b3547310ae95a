"""Drafts: files that take several batches grow in the staging directory, where a later pull can continue them."""

import stat
from collections import defaultdict
from collections.abc import Container, Iterator
from typing import Final

from dfs.mirror.plan import Edit, Write
from dfs.mirror.reuse import Basis
from dfs.mirror.site import Site
from dfs.net import messages as m
from dfs.net.parts import Kind, NewAttributes

STAGING_PREFIX: Final = ".dfs-pull-"
ORIGINAL_XATTR: Final = "system.dfs.draft"  # VERSION/PATH of the source's file


class Drafts:
    """The staging directory of a pull of the source's `snapshot`. `stale` removes the drafts that it cannot use."""

    def __init__(self, source: Site, snapshot: str, target: Site) -> None:
        self._target = target
        self.directory = f"{STAGING_PREFIX}{target.core.entry(target.path(m.PULL_PROGRESS)).inode}"
        while source.status(snapshot, self.directory) is not None:
            self.directory += "_"
        self.stale: list[Edit] = []
        self._sizes: dict[str, int] = {}  # of the drafts to continue, by name, which is the content ID
        self._earlier: defaultdict[str, list[Basis]] = defaultdict(list)  # drafts of other revisions, by path
        longest: dict[str, int] = {}  # by path
        for version, path, draft in sorted(self._drafts(), key=lambda it: it[0], reverse=True):
            name, size = draft.status.path, draft.status.size
            original = source.status(snapshot, path) if path and name == str(draft.content_id) else None
            if original is not None and original.version == version and size < original.size:
                self._sizes[name] = size
            elif original is not None and size > longest.get(path, 0):
                donor = m.Donor(f"{m.PULL_PROGRESS}/{self.directory}/{name}", draft.content_id)
                self._earlier[path].append(Basis(donor, size))
            else:
                self.stale.append(removal(f"{self.directory}/{name}"))
                continue
            longest[path] = max(size, longest.get(path, 0))

    def entries(self) -> Iterator[m.DiffEntry]:
        status = self._target.status(m.PULL_PROGRESS, self.directory)
        if status is not None and status.kind is Kind.DIRECTORY:
            yield from (it.new for it in self._target.differ("", m.PULL_PROGRESS)([(None, self.directory)]) if it.new)

    def _drafts(self) -> Iterator[tuple[int, str, m.DiffEntry]]:
        return ((*_original(it), it) for it in self.entries() if it.status.kind is not Kind.DIRECTORY)

    def of(self, paths: Container[str]) -> set[str]:
        """Return the names of the present drafts of some files."""
        return {draft.status.path for _, path, draft in self._drafts() if path in paths}

    def take(self, write: Write) -> tuple[str, int, list[Basis]]:
        """Return the path for the draft of a file, its present size, and those of earlier versions, newest first.

        Only one file can continue a draft.
        """
        name = str(write.entry.content_id)
        for versions in self._earlier.values():  # the file may have been renamed, and another have its name
            for version in [it for it in versions if it.donor.content_id == write.entry.content_id]:
                versions.remove(version)
                self._sizes[name] = version.size
        return f"{self.directory}/{name}", self._sizes.pop(name, 0), self._earlier.pop(write.path, [])

    def creation(self) -> Edit:
        """The directory has a fixed time, so that a pull that achieves nothing changes nothing."""
        return Edit(m.PulledChange(m.PullAction.DIRECTORY, self.directory, attributes=NewAttributes(mtime_us=1)))


def removal(path: str) -> Edit:
    return Edit(m.PulledChange(m.PullAction.REMOVE, path))


def draft_attributes(write: Write) -> NewAttributes:
    original = f"{write.entry.status.version}/{write.path}"
    return NewAttributes(stat.S_IFREG | 0o600, xattrs=((ORIGINAL_XATTR, original.encode()),))


def _original(draft: m.DiffEntry) -> tuple[int, str]:
    version, _, path = dict(draft.status.xattrs).get(ORIGINAL_XATTR, b"").decode(errors="replace").partition("/")
    return (int(version), path) if version.isdecimal() else (0, "")

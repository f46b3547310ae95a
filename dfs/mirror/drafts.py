"""Keep track of *drafts*: the parts that have arrived of files that a pull needs several commits to copy.

A draft grows in the *staging directory*, which the pull creates at the top of the mirror. It is named after the content
ID of its original, and an extended attribute records the original's revision and path. After an interruption, the next
pull continues a draft if the original is unchanged. Otherwise it reuses those bytes of the draft that are still equal.
Such a draft is a `Basis` (dfs.mirror.reuse).

The staging directory is read through the snapshot `PULL_PROGRESS`, which shows the mirror's current state, so a draft
is `PULL_PROGRESS/STAGING/NAME` in a request. A *content ID* identifies a file's bytes: a write changes it, and a rename
does not. The package's docstring has the other terms.
"""

import stat
from collections import defaultdict
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from dfs.mirror.reuse import Basis
from dfs.mirror.site import Site
from dfs.mirror.steps import Edit, Write, removal
from dfs.net import messages as m
from dfs.net.parts import Kind, NewAttributes

STAGING_PREFIX: Final = ".dfs-pull-"
ORIGINAL_XATTR: Final = "system.dfs.draft"  # REVISION/PATH of the source's file


class Draft(NamedTuple):
    """Where a file grows, and what earlier pulls have left for it."""

    path: str
    size: int  # of the part that has arrived
    outdated: list[Basis]  # the drafts of other revisions of the file, newest first


class _StoredDraft(NamedTuple):
    """A file in the staging directory, with the revision and the path of its original; 0 and "" if it names none."""

    entry: m.DiffEntry
    revision: int
    original_path: str


class Drafts:
    """The staging directory of a pull of the source's `snapshot`. The constructor asks both clusters."""

    def __init__(self, source: Site, snapshot: str, target: Site) -> None:
        self._target = target
        self.directory = _staging_name(source, snapshot, target)
        self.stale_removals: list[Edit] = []  # for the drafts that this pull cannot use
        self._sizes: dict[str, int] = {}  # of the drafts to continue, by name
        self._outdated: defaultdict[str, list[Basis]] = defaultdict(list)  # by the path of the original
        self._classify(source, snapshot)

    def _classify(self, source: Site, snapshot: str) -> None:
        """Decide what becomes of each draft that earlier pulls have left.

        - It is continued if its original still has the same revision, and some bytes remain to be sent.
        - It is compared with the changed original if it is longer than all newer drafts, and so has bytes they lack.
        - Otherwise it is removed.
        """
        longest: defaultdict[str, int] = defaultdict(int)  # the size of the longest useful draft, by original path
        newest_first = sorted(self._stored(), key=lambda draft: draft.revision, reverse=True)
        for entry, revision, original_path in newest_first:
            name = entry.status.path  # in a listing, this is only the name
            size = entry.status.size
            is_valid = bool(original_path) and name == str(entry.content_id)
            original = source.status(snapshot, original_path) if is_valid else None
            if original is not None and original.version == revision and size < original.size:
                self._sizes[name] = size
            elif original is not None and size > longest[original_path]:
                donor = m.Donor(f"{m.PULL_PROGRESS}/{self.directory}/{name}", entry.content_id)
                self._outdated[original_path].append(Basis(donor, size))
            else:
                self.stale_removals.append(removal(f"{self.directory}/{name}"))
                continue
            longest[original_path] = max(size, longest[original_path])

    def entries(self) -> Iterator[m.DiffEntry]:
        """Yield the present entries of the staging directory."""
        status = self._target.status(m.PULL_PROGRESS, self.directory)
        if status is None or status.kind is not Kind.DIRECTORY:
            return
        # A comparison with an empty directory (None) yields all entries. Unlike a listing, it has their content IDs.
        differ = self._target.differ("", m.PULL_PROGRESS)
        for difference in differ([(None, self.directory)]):
            if difference.new is not None:
                yield difference.new

    def _stored(self) -> Iterator[_StoredDraft]:
        return (_parse(entry) for entry in self.entries() if entry.status.kind is not Kind.DIRECTORY)

    def names_for(self, original_paths: Container[str]) -> set[str]:
        """Return the names of the present drafts of some files."""
        return {draft.entry.status.path for draft in self._stored() if draft.original_path in original_paths}

    def take(self, write: Write) -> Draft:
        """Return the draft for a file. Only one file can continue a draft, so a second call finds it empty."""
        content_id = write.entry.content_id
        name = str(content_id)
        # If the source has renamed `a` to `b` and created another `a`, `_classify` took the draft of `b` for an earlier
        # revision of `a`. The content ID shows that it can be continued.
        for bases in self._outdated.values():
            own_drafts = [basis for basis in bases if basis.donor.content_id == content_id]
            for basis in own_drafts:
                bases.remove(basis)
                self._sizes[name] = basis.size
        size = self._sizes.pop(name, 0)
        outdated = self._outdated.pop(write.path, [])
        return Draft(f"{self.directory}/{name}", size, outdated)

    def creation(self) -> Edit:
        """Return the step that creates the staging directory.

        The directory has a fixed time, so that a pull that achieves nothing changes nothing.
        """
        return Edit(m.PulledChange(m.PullAction.DIRECTORY, self.directory, attributes=NewAttributes(mtime_us=1)))


def draft_removal(outdated: Basis) -> Edit:
    """Return the step that removes one of `Draft.outdated`."""
    return removal(outdated.donor.path.removeprefix(f"{m.PULL_PROGRESS}/"))


def draft_attributes(write: Write) -> NewAttributes:
    original = f"{write.entry.status.version}/{write.path}"
    return NewAttributes(mode=stat.S_IFREG | 0o600, xattrs=((ORIGINAL_XATTR, original.encode()),))


def _parse(entry: m.DiffEntry) -> _StoredDraft:
    original = dict(entry.status.xattrs).get(ORIGINAL_XATTR, b"").decode(errors="replace")
    revision, _, path = original.partition("/")
    if not revision.isdecimal():
        return _StoredDraft(entry, revision=0, original_path="")
    return _StoredDraft(entry, int(revision), path)


def _staging_name(source: Site, snapshot: str, target: Site) -> str:
    """Return a name that is the same for each pull into a mirror, unless the source's snapshot has that name."""
    root = target.core.entry(target.path(m.PULL_PROGRESS))
    name = f"{STAGING_PREFIX}{root.inode}"
    while source.status(snapshot, name) is not None:
        name += "_"
    return name

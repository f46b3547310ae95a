"""Let old file versions share the bytes that the target already has, as they do at the source. Pure.

A versioned directory keeps the old versions of its files in a hidden subdirectory, its *history*. A pull copies the
histories as files. Applying the versioning rule at the target instead would miss the versions between two snapshots,
and assign other IDs. A *donor* is a file at the target whose bytes a new file shares, and the *base* is the newest
snapshot that both clusters have. This module finds donors for two kinds of files that would be sent again:

- An old version has a new inode, so rename detection misses it, but it has the content ID of the file that it was. Its
  write waits until the current files have arrived, and then takes a donor from the entries that the pull has changed.
- A restored file has a new content ID too, but the size and the mtime of the old version that it was copied from.

A donor is given as `SNAPSHOT/PATH`. The snapshot is the base, or `PULL_PROGRESS`, which has what the pull has committed
so far. If a donor has other content than the new file, `Write.earlier` names the source's file with that content, and
only the difference from it is sent (dfs.mirror.steps).
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from dfs.client.diff.trees import Differ, Located, by_path, child
from dfs.errors import NotADirectory, NotFound
from dfs.mirror.items import WHOLE_SIZE_MAX
from dfs.mirror.plan import Planner
from dfs.mirror.steps import Step, Write
from dfs.net import messages as m
from dfs.net.stamps import HISTORY, VERSION_INFIX, public_path

DEFERRED_MAX = 100_000  # writes in memory, about 1 KiB each; finding donors for each such set walks both diffs


class _Content(NamedTuple):
    """Files that agree in these have the same bytes."""

    content_id: int
    size: int
    mtime_ns: int


class _ChangedFile(NamedTuple):
    """A file at a path that has changed since the base: either the one in the base, or the one that is there now."""

    path: str
    entry: m.DiffEntry
    is_in_base: bool


@dataclass(frozen=True, slots=True)
class VersionSharing:
    """Reorders the steps of `planner`, and adds donors to them."""

    planner: Planner  # its `source` and `target` each compare one cluster with the base
    omitted: Container[str]  # the paths whose steps have failed so far; the caller adds to it as it commits the rounds
    versioned_prefixes: Sequence[str]  # of the paths in the target's versioned directories, such as "a/b/"

    def rounds(self) -> Iterator[Iterable[Step]]:
        """Yield the steps in rounds. Commit each before requesting the next, which may use its files as donors."""
        steps = map(self._with_restored_version, self.planner.steps())
        while True:
            deferred: list[Write] = []  # filled while the caller consumes the next round
            yield _defer_old_versions(steps, deferred)
            if deferred:
                yield from self._rounds_of_old_versions(deferred)
            if len(deferred) < DEFERRED_MAX:
                return  # `steps` is exhausted

    # --- restored files

    def _with_restored_version(self, step: Step) -> Step:
        """Let a file that seems to be restored send only its difference from that version in the base."""
        if not isinstance(step, Write) or not self._may_be_restored(step):
            return step
        version = self._find_restored_version(step)
        if version is None:
            return step
        return step._replace(donor=f"{self.planner.base_name}/{version.path}", earlier=version)

    def _may_be_restored(self, write: Write) -> bool:
        """Return whether it is worth searching the history for the version that a current file was restored from."""
        status = write.entry.status
        if not write.needs_data or HISTORY in write.path or status.size <= WHOLE_SIZE_MAX:
            return False
        if not self.planner.base_name or status.mtime_us >= self.planner.base_us:
            return False  # no version in the base can have this mtime
        has_good_donor = write.earlier is not None and _is_lookalike(write.earlier.entry, write.entry)
        return not has_good_donor

    def _find_restored_version(self, write: Write) -> Located | None:
        """Return an old version that looks like a file, and that the base has at the same path in both clusters."""
        root = next((prefix for prefix in self.versioned_prefixes if write.path.startswith(prefix)), None)
        if root is None:
            return None
        # The old versions of ROOT/a/b are the files in the directory ROOT/HISTORY/a/b.
        history = f"{root}{HISTORY}/{write.path.removeprefix(root)}"
        at_target = _lookalikes(self.planner.target, history, write.entry)
        target_paths = {version.entry.content_id: version.path for version in at_target}
        if not target_paths:
            return None
        for version in _lookalikes(self.planner.source, history, write.entry):
            if target_paths.get(version.entry.content_id) == version.path:
                return version
        return None

    # --- old versions

    def _rounds_of_old_versions(self, writes: Sequence[Write]) -> Iterator[Iterable[Step]]:
        """Yield a round that stores each content once, and then a round with the other versions that have it."""
        relatives = self._relatives(writes)
        first_writes: dict[_Content, Write] = {}
        repeated_writes: list[Write] = []
        for write in writes:
            content = _content(write.entry)
            if content in first_writes:
                repeated_writes.append(write)
            else:
                first_writes[content] = write

        useful_contents = set(first_writes)
        for files in relatives.values():
            useful_contents.update(_content(file.entry) for file in files)
        donors = self._donors(useful_contents, replaced={write.path for write in writes})

        yield (_with_donor(write, donors, relatives[_current_path(write)]) for write in first_writes.values())
        # The caller has committed that round by now, so its files can be donors, unless they have failed.
        for content, write in first_writes.items():
            if write.path not in self.omitted:
                donors[content] = f"{m.PULL_PROGRESS}/{write.path}"
        yield (_with_donor(write, donors, relatives[_current_path(write)]) for write in repeated_writes)

    def _relatives(self, writes: Sequence[Write]) -> defaultdict[str, list[_ChangedFile]]:
        """Return the *relatives* of old versions, which probably have many of their bytes, by path.

        The relatives of an old version of `a/b` are the source's files at `a/b`, in the base and in the new snapshot.
        """
        current_paths = {_current_path(write) for write in writes}
        relatives: defaultdict[str, list[_ChangedFile]] = defaultdict(list)
        for file in self._changed_files(self.planner.source):
            if file.path in current_paths:
                relatives[file.path].append(file)
        return relatives

    def _donors(self, contents: Container[_Content], replaced: Container[str]) -> dict[_Content, str]:
        """Return a donor for each of `contents` that the target has. The present files at `replaced` cannot serve."""
        donors = {}
        for file in self._changed_files(self.planner.target):
            content = _content(file.entry)
            if content not in contents or file.path in self.planner.damaged:
                continue
            if file.is_in_base:
                donors[content] = f"{self.planner.base_name}/{file.path}"
            elif file.path not in replaced:
                donors[content] = f"{m.PULL_PROGRESS}/{file.path}"
        return donors

    def _changed_files(self, differ: Differ) -> Iterator[_ChangedFile]:
        """Yield the files with data at each path that one side has changed since the base."""
        # The pair of directories to compare, old and new. "" is the root, and None stands for an empty directory.
        pair = ("" if self.planner.base_name else None, "")
        for path, old, new in by_path(differ, pair):
            if new is not None and new.status.extent_count:
                yield _ChangedFile(path, new, is_in_base=False)
            if old is not None and old.status.extent_count:
                yield _ChangedFile(path, old, is_in_base=True)


def _is_lookalike(old: m.DiffEntry, new: m.DiffEntry) -> bool:
    """Return whether an old version has data, and the size and the mtime of a file."""
    if not old.status.extent_count:
        return False
    return old.status.size == new.status.size and old.status.mtime_ns == new.status.mtime_ns


def _lookalikes(differ: Differ, history: str, file: m.DiffEntry) -> Iterator[Located]:
    """Yield the old versions of one name in the base that have the size and the mtime of a file."""
    with suppress(NotFound, NotADirectory):
        for version in differ([(history, None)]):  # a comparison with nothing lists the base's directory
            if version.old is not None and _is_lookalike(version.old, file):
                yield Located(child(history, version.name), version.old)


def _defer_old_versions(steps: Iterator[Step], deferred: list[Write]) -> Iterator[Step]:
    """Yield steps, but collect the old versions that would need data, until there are `DEFERRED_MAX`."""
    for step in steps:
        if isinstance(step, Write) and HISTORY in step.path and step.needs_data:
            deferred.append(step)
            if len(deferred) >= DEFERRED_MAX:
                return
        else:
            yield step


def _with_donor(write: Write, donors: Mapping[_Content, str], relatives: Iterable[_ChangedFile]) -> Write:
    """Give a write a donor with the same content, or else a relative, so that only the difference from that is sent."""
    if donor := donors.get(_content(write.entry)):
        # A new `Write`, because an `earlier` left over from the plan would describe the donor that this one replaces.
        return Write(write.path, write.entry, write.links, donor=donor)
    same_id_first = sorted(relatives, key=lambda relative: relative.entry.content_id != write.entry.content_id)
    for relative in same_id_first:
        if donor := donors.get(_content(relative.entry)):
            earlier = Located(relative.path, relative.entry)
            return write._replace(donor=donor, earlier=earlier, is_in_base=relative.is_in_base)
    return write


def _content(entry: m.DiffEntry) -> _Content:
    return _Content(entry.content_id, entry.status.size, entry.status.mtime_ns)


def _current_path(write: Write) -> str:
    """Return the path of the file of which a write stores an old version."""
    path, _, _ = public_path(write.path).partition(VERSION_INFIX)
    return path

"""Let old file versions share the bytes that the target already has, as they do at the source. Pure.

An old version has a new inode, so rename detection misses it, but it has the content ID of the file that it was. Its
write waits until the current files have arrived, and then takes a donor from the entries that the pull has changed.
A restored file has a new content ID too, but the size and the mtime of the old version that it was copied from.

A pull copies the histories as files. Applying the versioning rule at the target instead would miss the versions between
two snapshots, and assign other IDs.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from dfs.client.diff.trees import Differ, Located, by_path, child
from dfs.errors import NotADirectory, NotFound
from dfs.mirror.items import WHOLE_SIZE_MAX
from dfs.mirror.plan import Planner, Step, Write
from dfs.net import messages as m
from dfs.net.stamps import HISTORY, VERSION_INFIX, public_path

DEFERRED_MAX = 100_000  # writes in memory, about 1 KiB each; each such group repeats the comparison

_Content = tuple[int, int, int]  # the content ID, size and mtime
_Found = tuple[Located, bool]  # a file, and whether it is in the base


@dataclass(frozen=True, slots=True)
class VersionSharing:
    """Reorders the steps of `planner`. `omitted` has the paths whose steps have failed so far."""

    planner: Planner
    omitted: Container[str]
    roots: Sequence[str]  # the versioned directories of the target, as prefixes of the paths in them

    def rounds(self) -> Iterator[Iterable[Step]]:
        """Yield the steps in groups. Each must be committed before the next is requested."""
        steps = map(self._with_restored_version, self.planner.steps())
        while True:
            deferred: list[Write] = []
            yield _deferring(steps, deferred)
            if deferred:
                yield from self._shared(deferred)
            if len(deferred) < DEFERRED_MAX:
                return

    def _with_restored_version(self, step: Step) -> Step:
        """Let a file that seems to be restored send only its difference from that version in the base."""
        if not isinstance(step, Write) or not step.needs_data or HISTORY in step.path:
            return step
        planner, status = self.planner, step.entry.status
        root = next((it for it in self.roots if step.path.startswith(it)), None)
        if root is None or status.size <= WHOLE_SIZE_MAX or not planner.base_name or status.mtime_us >= planner.base_us:
            return step
        if step.earlier is not None and _is_lookalike(step.earlier.entry, step.entry):
            return step
        history = f"{root}{HISTORY}/{step.path.removeprefix(root)}"
        at_target = {it.entry.content_id: it.path for it in _lookalikes(planner.target, history, step.entry)}
        for version in _lookalikes(planner.source, history, step.entry) if at_target else ():
            if at_target.get(version.entry.content_id) == version.path:
                return step._replace(donor=f"{planner.base_name}/{version.path}", earlier=version)
        return step

    def _shared(self, writes: Sequence[Write]) -> Iterator[Iterable[Step]]:
        """Store each content once, and then the other versions that have it."""
        relatives: defaultdict[str, list[_Found]] = defaultdict(list)  # the source's files at the original paths
        originals = {_original(write) for write in writes}
        for file, is_in_base in self._changed_files(self.planner.source):
            if file.path in originals:
                relatives[file.path].append((file, is_in_base))
        firsts = {_content(write.entry): write for write in reversed(writes)}
        wanted = {*firsts, *(_content(file.entry) for found in relatives.values() for file, _ in found)}
        donors = self._donors(wanted, replaced={write.path for write in writes})
        for is_first in True, False:
            chosen = (write for write in writes if (firsts[_content(write.entry)] is write) == is_first)
            yield (_with_donor(write, donors, relatives[_original(write)]) for write in chosen)
            donors |= {key: f"{m.PULL_PROGRESS}/{it.path}" for key, it in firsts.items() if it.path not in self.omitted}

    def _donors(self, wanted: Container[_Content], replaced: Container[str]) -> dict[_Content, str]:
        planner = self.planner
        return {
            _content(entry): f"{planner.base_name if is_in_base else m.PULL_PROGRESS}/{path}"
            for (path, entry), is_in_base in self._changed_files(planner.target)
            if _content(entry) in wanted and (is_in_base or path not in replaced) and path not in planner.damaged
        }

    def _changed_files(self, differ: Differ) -> Iterator[_Found]:
        for path, old, new in by_path(differ, ("" if self.planner.base_name else None, "")):
            yield from ((Located(path, it), it is old) for it in (new, old) if it and it.status.extent_count)


def _is_lookalike(old: m.DiffEntry, new: m.DiffEntry) -> bool:
    return old.status.extent_count > 0 and (old.status.size, old.status.mtime_ns) == (
        new.status.size,
        new.status.mtime_ns,
    )


def _lookalikes(differ: Differ, history: str, file: m.DiffEntry) -> Iterator[Located]:
    """Yield the old versions of one name in the base that have the size and the mtime of a file."""
    with suppress(NotFound, NotADirectory):
        for found in differ([(history, None)]):
            if (old := found.old) is not None and _is_lookalike(old, file):
                yield Located(child(history, found.name), old)


def _deferring(steps: Iterator[Step], deferred: list[Write]) -> Iterator[Step]:
    """Yield steps, but collect the old versions that would need data, until there are `DEFERRED_MAX`."""
    for step in steps:
        if isinstance(step, Write) and HISTORY in step.path and step.needs_data:
            deferred.append(step)
            if len(deferred) >= DEFERRED_MAX:
                return
        else:
            yield step


def _with_donor(write: Write, donors: Mapping[_Content, str], relatives: Iterable[_Found]) -> Write:
    """Prefer a file with the same content. Otherwise only the difference from a relative is sent."""
    if donor := donors.get(_content(write.entry)):
        return Write(write.path, write.entry, write.links, donor)
    for file, is_in_base in sorted(relatives, key=lambda it: it[0].entry.content_id != write.entry.content_id):
        if donor := donors.get(_content(file.entry)):
            return write._replace(donor=donor, earlier=file, is_in_base=is_in_base)
    return write


def _content(entry: m.DiffEntry) -> _Content:
    return entry.content_id, entry.status.size, entry.status.mtime_ns


def _original(write: Write) -> str:
    return public_path(write.path).partition(VERSION_INFIX)[0]

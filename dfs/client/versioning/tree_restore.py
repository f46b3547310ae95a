"""Restore the files of a versioned tree as they were at a time.

The restore only adds versions and delete markers, which are newer than that time. Repeating it therefore selects the
same versions, and a restore to a later time undoes it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from itertools import zip_longest
from stat import S_ISREG
from typing import Final, TypeVar

from dfs import paths
from dfs.client.calls.versions import Version
from dfs.client.namespace import NamespaceCalls, core_of
from dfs.client.parallel import Cancellation, in_order
from dfs.client.versioning.lookup import by_name, entry_at, history, root_of
from dfs.client.versioning.report import VersionsReport, recording_failure
from dfs.client.versioning.restore import advising_on_quotas, check_replaceable, keeps_versions, make_missing
from dfs.net import messages as m
from dfs.net.parts import FileStatus, Kind
from dfs.net.stamps import stamp_of
from dfs.upload_names import UPLOADS

T = TypeVar("T")
REQUESTS_MAX: Final = 16  # concurrent changes, which share the masters' log writes


class PastTree:
    """What the history says about the names at and below `source` at a time. Its paths begin with `target` instead."""

    def __init__(self, client: NamespaceCalls, source: str, target: str, at_ms: int) -> None:
        self.source, self.target, self.at_ms = source, target, at_ms
        self.files: dict[str, FileStatus] = {}  # `path` is that of the version
        self.added: set[str] = set()  # the names that had no file then, but got one later
        self.inexact: list[str] = []  # the files that get their next content, because that one was not kept
        self.unknown: set[str] = set()  # the names that may have had a file then, of which no version tells
        self._older: set[str] = set()  # directories that have had files before
        self._settings = root.settings if (root := root_of(client, source)) else m.VersioningSettings()
        for versions in by_name(history(client, source, recursive=True)):
            self._add(versions)

    def _add(self, versions: Iterator[Version]) -> None:
        then = successor = None
        old_count = 0
        for version in versions:
            if version.time_ms <= self.at_ms:
                then = version
                break
            successor, old_count = version, old_count + (not version.is_latest and not version.is_marker)
        path = paths.normalise(f"{self.target}/{version.path.removeprefix(self.source)}")
        if successor is not None and successor.stamp and 0 < successor.stamp.since_us // 1000 <= self.at_ms:
            then = successor
            self.inexact.append(path)
        if then is not None:
            self._older.add(paths.parent(path))
        if then is not None and then.status is not None:
            self.files[path] = then.status
        elif successor is not None:
            is_unknown = then is None and _may_be_older(successor, old_count, self._settings)
            (self.unknown if is_unknown else self.added).add(path)

    def directories(self) -> set[str]:
        """Return the directories that `files` need."""
        return self._with_ancestors(map(paths.parent, self.files))

    def added_directories(self) -> set[str]:
        """Return the directories whose first file came later. Directories themselves have no versions."""
        return self._with_ancestors(map(paths.parent, self.added)) - self._with_ancestors(self._older)

    def _with_ancestors(self, directories: Iterable[str]) -> set[str]:
        return {it for one in set(directories) for it in paths.ancestry(one) if paths.is_below(it, self.target)}


def _may_be_older(first: Version, old_count: int, settings: m.VersioningSettings) -> bool:
    """Whether a file may have existed before its first version: it predates versioning, or a version has expired."""
    assert first.stamp is not None, "not a file version"
    began_ms = first.stamp.since_us // 1000 or first.time_ms
    return first.stamp.is_null or settings.is_due(began_ms, old_count, int(time.time() * 1000))


class TreeRestore:
    """One run that makes the target match a `PastTree`. Only a restore in place deletes files."""

    def __init__(self, client: NamespaceCalls, past: PastTree, *, force: bool) -> None:
        self._client, self._past, self._force, self._report = client, past, force, VersionsReport()
        self._is_kept = keeps_versions(root_of(client, past.target))
        self._blocked: set[str] = set()  # directories that could not be created
        self._present: dict[str, FileStatus] = {}
        if (top := entry_at(client, past.target)) is not None:
            self._present[past.target] = top
            self._present.update(client.walk(past.target) if top.kind is Kind.DIRECTORY else ())

    @advising_on_quotas()
    def run(self) -> VersionsReport:
        past, report = self._past, self._report
        is_in_place = past.source == past.target
        if is_in_place and self._is_kept:
            self._delete_added()
            self._delete_directories()
        if past.target not in self._present:
            report.directory_count += make_missing(self._client, paths.parent(past.target))
        self._make_directories()
        changes = self._each(self._restore, (it for it in past.files if paths.parent(it) not in self._blocked))
        report.restored_count, report.unchanged_count = changes.count(True), changes.count(False)
        newer = (path for path, entry in self._present.items() if is_in_place and self._is_newer(entry))
        report.skipped, report.inexact = sorted(past.unknown.union(newer)), past.inexact
        return report

    def _each(self, work: Callable[[str], T], names: Iterable[str]) -> list[T]:
        """Return the results for the paths that have not failed."""

        def attempt(path: str) -> list[T]:
            done = []
            with recording_failure(self._report, path):
                done.append(work(path))
            return done

        results = in_order(attempt, names, Cancellation(), workers=REQUESTS_MAX, window=2 * REQUESTS_MAX)
        return [it for result in results for it in result]

    def _delete_added(self) -> None:
        added = [path for path, entry in self._present.items() if path in self._past.added and S_ISREG(entry.mode)]
        sizes = self._each(self._delete, added)
        self._report.removed_count, self._report.removed_size = len(sizes), sum(sizes)

    def _delete_directories(self) -> None:
        """Delete the added directories that have no files left, and those that have the name of a past file."""
        past, deleted = self._past, set[str]()
        for path in sorted(past.added_directories().union(past.files) & self._present.keys()):
            if self._present[path].kind is Kind.DIRECTORY and deleted.isdisjoint(paths.ancestry(path)):
                with recording_failure(self._report, path):
                    if (self._force and path in past.files) or not self._client.lstat(path).file_count:
                        self._delete(path)
                        deleted.add(path)
        self._present = {path: it for path, it in self._present.items() if deleted.isdisjoint(paths.ancestry(path))}

    def _delete(self, path: str) -> int:
        """Move an entry to the trash, and return its size."""
        reply = self._client.delete(path, recursive=self._present[path].kind is Kind.DIRECTORY)
        del self._present[path]
        return reply.size

    def _make_directories(self) -> None:
        for path in sorted(self._past.directories()):
            if (entry := self._present.get(path)) is not None and entry.kind is Kind.DIRECTORY:
                continue
            self._blocked.add(path)
            if paths.parent(path) in self._blocked:
                continue
            with recording_failure(self._report, path):
                if entry is not None:
                    check_replaceable(entry, is_kept=self._is_kept, force=self._force)
                    self._delete(path)
                self._report.directory_count += make_missing(self._client, path)
                self._blocked.remove(path)

    def _restore(self, path: str) -> bool:
        """Return whether the file had to be changed."""
        wanted, entry = self._past.files[path], self._present.get(path)
        if entry is not None:
            if self._is_copy(entry, wanted):
                return False
            check_replaceable(entry, is_kept=self._is_kept, force=self._force)
            if not S_ISREG(entry.mode):
                self._delete(path)  # a copy would write through a symbolic link
        self._client.copy(wanted.path, path, overwrite=path in self._present, preserve=True)
        return True

    def _is_copy(self, entry: FileStatus, wanted: FileStatus) -> bool:
        """Whether a file is the version, or shares all its data. Sizes, times and checksums alone could be forged."""
        if (entry.inode, entry.version) == (wanted.inode, wanted.version):
            return entry.size == wanted.size
        if not S_ISREG(entry.mode) or (entry.size, entry.mtime_ns) != (wanted.size, wanted.mtime_ns):
            return False
        return all(one == other for one, other in zip_longest(self._extents(entry.path), self._extents(wanted.path)))

    def _extents(self, path: str) -> Iterator[tuple[bytes, int, int]]:
        count, has_more = 0, True
        while has_more:
            request = m.Locate(path, count, takes_inline=True, knows_holes=True)
            reply = core_of(self._client).ask(request, m.LocateReply)
            yield from ((it.handle, it.chunk_offset, it.length) for it in reply.extents)
            count, has_more = count + len(reply.extents), reply.has_more

    def _is_newer(self, entry: FileStatus) -> bool:
        """Whether an entry that has stayed does not belong to the past tree."""
        if entry.kind is Kind.DIRECTORY or entry.path in self._past.files or f"/{UPLOADS}/" in entry.path:
            return False
        return entry.path not in self._blocked and stamp_of(entry).time_us // 1000 > self._past.at_ms

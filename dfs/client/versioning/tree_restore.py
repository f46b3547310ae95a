"""Make a tree match a `PastTree`.

Whatever the restore replaces or deletes is recorded with a newer time. Repeating it therefore selects the same
sources, and a restore to a later time undoes it. A dry run takes the same decisions, and changes no entry.

Newer entries are deleted first, which makes room in quotas. But each change of a name can make its oldest version
expire, so a name that has the source of a renamed file changes only after that file has returned.
"""

import stat
from collections.abc import Callable, Iterable, Iterator
from itertools import zip_longest
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.client.parallel import Cancellation, in_order
from dfs.client.rpc.paging import paged
from dfs.client.versioning.directories import ACLS, make_parents, restored_attributes
from dfs.client.versioning.past import Doubt, PastTree, Source
from dfs.client.versioning.replacement import Replacer, copy_exactly
from dfs.client.versioning.report import RestoreStep, VersionsReport, recording_failure
from dfs.client.versioning.restore import advising_on_quotas
from dfs.client.versioning.sources import read_tree
from dfs.errors import AccessDenied, Conflict, NotFound
from dfs.net import messages as m
from dfs.net.attributes import removal
from dfs.net.parts import DEVICE_XATTR, FileStatus, Kind, NewAttributes
from dfs.paths import shown
from dfs.rules.formatting import utc_time

REQUESTS_MAX: Final = 16  # concurrent changes, which share the masters' log writes


class TreeRestore:
    """One run. Only a restore in place deletes entries. Its paths are those below `past.top`, until `_placed`."""

    def __init__(self, client: NamespaceCalls, past: PastTree, target: str, *, force: bool, dry_run: bool) -> None:
        self._client, self._past, self._target, self._force, self._is_dry = client, past, target, force, dry_run
        sources = {source.status.path for source in past.entries.values()}
        self._replacer = Replacer(client, target, sources, force=force)
        self._is_in_place, self._is_kept = past.top == target, self._replacer.keeps_versions
        self._present = {_moved(path, target, past.top): it for path, it in read_tree(client, target).items()}
        self._files = {path: it for path, it in past.entries.items() if not it.is_directory}
        self._directories = {it for path in past.entries for it in past.lineage(path)} - self._files.keys()
        self._blocked: set[str] = set()  # directories that could not be created
        self._report = VersionsReport()

    @advising_on_quotas()
    def run(self) -> VersionsReport:
        report = self._report
        newer = [it for it in self._present if self._is_in_place and self._is_newer(it)]
        renamed = {path for path, it in self._files.items() if it.later_name}
        needed = {it for path in renamed for it in self._past.lineage(self._files[path].later_name)}
        postponed = {it for it in newer if it in needed and not self._is_in_the_way(it)}
        self._delete_newer(it for it in newer if it not in postponed)
        if self._past.top not in self._present and not self._is_dry:
            self._make_parents()
        self._make_directories()
        files = [it for it in sorted(self._files) if paths.parent(it) not in self._blocked]
        self._restore_files(it for it in files if it in renamed)
        self._restore_files(it for it in files if it not in renamed)
        self._delete_newer(sorted(postponed))
        for path, doubt in self._past.doubts.items():
            self._report_doubt(path, doubt)
        return report

    def _placed(self, path: str) -> str:
        return _moved(path, self._past.top, self._target)

    def _add_step(self, action: str, path: str, source: str = "") -> None:
        self._report.steps.append(RestoreStep(action, self._placed(path), source))

    def _each(self, work: Callable[[str], bool], names: Iterable[str]) -> list[tuple[str, bool]]:
        """Return the paths that have not failed, with their results."""

        def attempt(path: str) -> list[tuple[str, bool]]:
            done = []
            with recording_failure(self._report, self._placed(path)):
                done.append((path, work(path)))
            return done

        results = in_order(attempt, names, Cancellation(), workers=REQUESTS_MAX, window=2 * REQUESTS_MAX)
        return [it for result in results for it in result]

    def _report_doubt(self, path: str, doubt: Doubt) -> None:
        if path in self._files:
            result = "may differ from its content at that time"
            self._report.inexact.append(self._placed(path))
        elif path in self._directories:
            result = "may have had other entries at that time"
        else:
            result = "is not restored"
            self._report.skipped.append(self._placed(path))
        error = Conflict(f"{shown(self._placed(path))} {result}, because {doubt}")
        self._report.failures.append((self._placed(path), error))

    # --- deleting

    def _is_newer(self, path: str) -> bool:
        """Whether a present entry is known not to have had its name then. A file that will be replaced is not."""
        if self._past.gap_at(path) is not None:
            return False
        return path not in (self._directories if self._present[path].kind is Kind.DIRECTORY else self._files)

    def _is_in_the_way(self, path: str) -> bool:
        return path in self._directories or any(it in self._files for it in self._past.lineage(path))

    def _delete_newer(self, names: Iterable[str]) -> None:
        """Delete the files one at a time, and then each tree of empty directories as a whole."""
        newer = {path: self._present[path] for path in names}
        if not self._is_kept:
            for path in sorted(newer.keys() - self._files.keys() - self._directories):
                self._report.skipped.append(path)
                text = f"{shown(path)} is newer, but stays, because versioning is not enabled and would not keep it"
                self._report.failures.append((path, Conflict(text)))
            return
        for path, _ in self._each(self._delete, [path for path, it in newer.items() if it.kind is Kind.FILE]):
            self._report.removed_count += 1
            self._report.removed_size += newer[path].size
            self._add_step("delete", path)
        tops = [path for path, it in newer.items() if it.kind is Kind.DIRECTORY and paths.parent(path) not in newer]
        for path, _ in self._each(self._delete_emptied, tops):
            self._add_step("delete", path)

    def _delete_emptied(self, path: str) -> bool:
        if not self._is_dry and self._client.lstat(path).file_count:
            raise Conflict(f"the directory {shown(path)} is newer, but stays, because it still has files")
        return self._delete(path)

    def _delete(self, path: str) -> bool:
        if not self._is_dry:
            self._replacer.delete(self._present[path])
        del self._present[path]
        return True

    def _check_replaceable(self, path: str) -> None:
        """The history also keeps a symbolic link or special file that is known to be newer."""
        entry = self._present[path]
        is_recorded = self._is_kept and self._past.gap_at(path) is None and entry.kind is Kind.FILE
        if not (self._is_in_place and (is_recorded or (self._force and self._is_kept))):
            self._replacer.check(entry)

    # --- creating

    def _make_parents(self) -> None:
        past = self._past
        version_id = past.entries[past.top].version_id if past.top in past.entries else ""
        self._report.directory_count += make_parents(
            self._client, self._target, past.top, version_id, past.at_us // 1000
        )

    def _make_directories(self) -> None:
        for path in sorted(self._directories):
            self._blocked.add(path)
            if path == self._past.top or paths.parent(path) not in self._blocked:
                with recording_failure(self._report, self._placed(path)):
                    self._restore_directory(path, self._past.entries.get(path))
                    self._blocked.remove(path)

    def _restore_directory(self, path: str, wanted: Source | None) -> None:
        entry = self._present.get(path)
        if entry is not None and entry.kind is Kind.DIRECTORY:
            is_certain = self._is_in_place and self._past.gap_at(path) is None
            if is_certain and wanted is not None and wanted.status.inode != entry.inode:
                self._restore_access(entry, wanted.status)
            return
        if entry is not None:
            self._check_replaceable(path)
            self._delete(path)
        if not self._is_dry:
            former = wanted and wanted.status
            if wanted is not None and wanted.version_id:  # a listing omits most extended attributes
                former = self._client.stat(wanted.status.path, with_xattrs=True)
            self._client.make_directory(self._placed(path), attributes=restored_attributes(former))
        self._report.directory_count += wanted is None
        self._add_step("mkdir", path)

    def _restore_access(self, entry: FileStatus, wanted: FileStatus) -> None:
        """Give a directory the permissions of the one whose place it has taken, because they protect the files."""
        if _access(entry) == _access(wanted):
            return
        if not self._is_dry:
            xattrs = removal(ACLS) + restored_attributes(wanted).xattrs
            new = NewAttributes(wanted.mode, wanted.uid, wanted.gid, xattrs=xattrs)
            try:  # at once, so that the mode never applies to the wrong group
                self._client.set_attributes(entry.path, new)
            except AccessDenied:  # an access key with an owner cannot give anything to another
                self._client.set_attributes(entry.path, replace(new, uid=None, gid=None))
        self._add_step("chmod", entry.path)

    def _restore_files(self, names: Iterable[str]) -> None:
        for path, is_changed in self._each(self._restore_file, names):
            self._report.restored_count += is_changed
            self._report.unchanged_count += not is_changed
            if is_changed:
                self._add_step("restore", path, self._files[path].version_id)

    def _restore_file(self, path: str) -> bool:
        """Return whether the name had to be changed."""
        wanted, entry, place = self._files[path].status, self._present.get(path), self._placed(path)
        if entry is not None:
            if self._is_copy(entry, wanted):
                return False
            self._check_replaceable(path)
            if not (stat.S_ISREG(entry.mode) and stat.S_ISREG(wanted.mode)):
                self._delete(path)
        if self._is_dry:
            return True
        if path in self._present:
            self._replacer.replace(self._present[path], wanted.path, is_regular=True)
        elif stat.S_ISREG(wanted.mode):
            copy_exactly(self._client, wanted.path, place, is_regular=True)
        else:
            new = restored_attributes(wanted)
            core_of(self._client).change(lambda it: m.CreateFile(it, place, new, True, False, wanted.link), m.StatReply)
        return True

    def _is_copy(self, entry: FileStatus, wanted: FileStatus) -> bool:
        """Whether a file is the version, or shares all its data. Sizes, times and checksums alone could be forged."""
        if not (stat.S_ISREG(entry.mode) and stat.S_ISREG(wanted.mode)):
            return _special(entry) == _special(wanted)
        if (entry.inode, entry.version) == (wanted.inode, wanted.version):
            return entry.size == wanted.size
        if (entry.size, entry.mtime_ns) != (wanted.size, wanted.mtime_ns):
            return False
        return all(one == other for one, other in zip_longest(self._extents(entry.path), self._extents(wanted.path)))

    def _extents(self, path: str) -> Iterator[tuple[bytes, int, int]]:
        request = m.Locate(path, takes_inline=True, knows_holes=True, offset=0, count=m.LOCATE_EXTENTS_MAX)
        for reply in paged(core_of(self._client).ask, request, m.LocateReply):
            yield from ((it.handle, it.chunk_offset, it.length) for it in reply.extents)


def not_restorable(past: PastTree) -> NotFound:
    """Return the error for a tree without entries."""
    path, when = shown(past.top), utc_time(past.at_us // 1000)
    if (doubt := past.doubts.get(past.top)) is None:
        # Only the records of its directory tell of a temporary file.
        return NotFound(f"{path} did not exist at {when}, or was a temporary file that has been renamed")
    return NotFound(f"{path} has no version from {when}, because {doubt}")


def _moved(path: str, source: str, target: str) -> str:
    return paths.join(target, relative) if (relative := path.removeprefix(source).lstrip("/")) else target


def _access(status: FileStatus) -> tuple[object, ...]:
    return status.mode, status.uid, status.gid, [it for it in status.xattrs if it[0] in ACLS]


def _special(status: FileStatus) -> tuple[object, ...]:
    return stat.S_IFMT(status.mode), status.link, dict(status.xattrs).get(DEVICE_XATTR)

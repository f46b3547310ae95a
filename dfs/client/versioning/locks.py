"""Lock the current files of a versioned directory, and count those that need it."""

import math
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from stat import S_ISREG
from typing import Final

from dfs import paths
from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.client.rpc.paging import paged
from dfs.client.versioning.lookup import root_of
from dfs.errors import DfsError, InvalidArgument, NotFound, NotPermitted
from dfs.net import messages as m
from dfs.net.lock_coverage import LockCoverage
from dfs.net.parts import Kind
from dfs.net.stamps import Stamp, VersionLock, is_temporary, stamp_of
from dfs.rules.formatting import utc_time
from dfs.rules.upload_names import UPLOADS
from dfs.runtime.clock import SYSTEM_CLOCK

PAGE_SIZE: Final = 1000  # files per listing request
SURVEY_PAGES_MAX: Final = 100  # for all directories together, so that a survey takes seconds
CALLS_MAX: Final = 16  # concurrent changes, which share the masters' log writes
NOTICE_MAX_MS: Final = 30 * m.DAY_MS  # a lock is about to end in the last quarter of the default period, up to this

type _Page = tuple[dict[str, Stamp], bool]  # the stamps by path, and whether another page follows


@dataclass(slots=True)
class LockReport:
    """What `Versioning.lock` has done. If `failures` is empty, every file has at least the retention of `lock`."""

    lock: VersionLock
    locked_count: int = 0
    unchanged_count: int = 0  # files whose retention was already sufficient
    failures: list[tuple[str, DfsError]] = field(default_factory=list)  # with their paths


def lock_files(client: NamespaceCalls, path: str, retention: m.DefaultRetention | None, *, bypass: bool) -> LockReport:
    """Lock the current files at and below a resolved path."""
    entry, root, shown = client.lstat(path), root_of(client, path), paths.shown(path)
    if root is None or not root.settings.has_locks:
        raise InvalidArgument(f"object lock is not enabled for {shown}; enable it with `dfs versions set --lock`")
    if not (retention := retention or root.settings.retention).mode:
        raise InvalidArgument(f"{shown} has no default retention; specify a mode and a period")
    is_tree, now_ms = entry.kind is Kind.DIRECTORY, SYSTEM_CLOCK.wall_ms()
    if not (is_tree or S_ISREG(entry.mode)) or is_temporary(path, root.path):
        raise InvalidArgument(f"{shown} cannot be locked: symbolic links, special files and drafts have no versions")
    report = LockReport(wanted := VersionLock(retention.mode, now_ms + retention.duration_ms))
    change = partial(_change_lock, client, wanted, now_ms, bypass=bypass)
    with ThreadPoolExecutor(CALLS_MAX, "dfs-lock") as executor:
        for page, _ in _pages(client, root.path, path) if is_tree else [({path: stamp_of(entry)}, False)]:
            weak = {
                name: it
                for name, it in page.items()
                if it.lock.mode < wanted.mode or it.lock.until_ms < wanted.until_ms
            }
            failures = [it for it in executor.map(change, weak, weak.values()) if it is not None]
            report.unchanged_count += len(page) - len(weak)
            report.locked_count += len(weak) - len(failures)
            report.failures += failures
    return report


def _change_lock(
    client: NamespaceCalls, wanted: VersionLock, now_ms: int, path: str, stamp: Stamp, *, bypass: bool
) -> tuple[str, DfsError] | None:
    """Return a failure that concerns only this file. The version is locked even if it was replaced meanwhile."""
    if (old := stamp.lock).until_ms > wanted.until_ms:  # keeping that date would make a longer lock irrevocable
        return path, NotPermitted(
            f"{paths.shown(path)} is locked in governance mode until {utc_time(old.until_ms)}; "
            "changing its mode needs a period that ends later"
        )
    changes_mode = old.is_retained(now_ms) and old.mode < wanted.mode
    if changes_mode and not bypass:
        return path, NotPermitted(
            f"{paths.shown(path)} is locked in governance mode; changing its mode needs --bypass-governance"
        )
    retention = wanted.mode, wanted.until_ms
    try:
        core_of(client).change(
            lambda call: m.ChangeVersion(call, path, 0, stamp.version_id, retention, bypass=changes_mode), m.StatReply
        )
    except (NotFound, NotPermitted) as error:
        return path, error
    return None


def survey_locks(client: NamespaceCalls, roots: Sequence[m.VersioningStatus], now_ms: int) -> list[LockCoverage]:
    """Examine the directories that have a default retention. Each gets an equal share of the remaining requests."""
    found = [
        LockCoverage(it.path, min(it.settings.retention.duration_ms // 4, NOTICE_MAX_MS))
        for it in roots
        if it.settings.retention.mode and not it.is_mirrored
    ]
    budget = SURVEY_PAGES_MAX
    with suppress(DfsError):  # the remaining counts stay partial
        for index, coverage in enumerate(found):
            share = math.ceil(budget / (len(found) - index))
            for page, has_more in islice(_pages(client, coverage.path, coverage.path), share):
                budget, coverage.is_partial = budget - 1, has_more
                for stamp in page.values():
                    coverage.add(stamp.lock, now_ms)
    return found


def _pages(client: NamespaceCalls, root: str, directory: str) -> Iterator[_Page]:
    """Yield the current files below a directory that can be locked, with one request per page."""
    request = m.ListObjects(directory, 0, limit=PAGE_SIZE, hidden=UPLOADS)
    for reply in paged(core_of(client).ask, request, m.ListObjectsReply):
        files = ((paths.join(directory, it.path), it) for it in reply.entries if it.kind is Kind.FILE)
        yield {path: stamp_of(it) for path, it in files if not is_temporary(path, root)}, reply.next is not None

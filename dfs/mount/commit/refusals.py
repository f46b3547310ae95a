"""Limits the data that a mount accepts for a full quota. It must do so early, as it retries a failed commit forever.

1. A write that the quota would refuse at the commit fails at once. Each check is a request, so a file may grow by
   `UNCHECKED_SIZE` without one, unless its quota is known to be full.
2. After such a write, a nearly full quota takes no new files until it has more room. They would all stay empty.
3. A *rewrite* replaces stored bytes. If rule 1 refuses one of its writes, it is cancelled and the file stays as it was.
   In a versioned directory, only the commit shows whether it fits, so the number of files that wait is limited too.

Once failed commits hold half of the memory, these limits shrink, so that many full quotas cannot use up the rest.

Each refusal follows a request to the masters, so refusals end as soon as there is room. Without a reply, the commit
decides.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from dfs import paths
from dfs.errors import DfsError, QuotaExceeded, is_out_of_space
from dfs.mount.buffers.memory import Memory
from dfs.mount.cache.nodes import Node
from dfs.mount.remote.client import MountClient
from dfs.net import messages as m
from dfs.net.parts import QuotaStatus
from dfs.runtime.clock import Deadline

UNCHECKED_SIZE: Final = 4 * 1024 * 1024
UNCHECKED_SIZE_MIN: Final = 64 * 1024  # the same while memory is scarce
GRANT_SIZE_MAX: Final = 64 * 1024 * 1024  # by which a file may grow until its next check
GRANT_SHARES: Final = 8  # a check grants one share of the room, because other files may be growing too
WAITING_FILES_MAX: Final = 16  # of one quota, from which rewrites are refused; one while memory is scarce
REFUSING_S: Final = 1.0  # rule 2 ends after this time without a refusal, so that a smaller file can be tried
CHECK_TIMEOUT_S: Final = 1.0  # a write must not wait for an outage


class _Refusal(NamedTuple):
    """The last early refusal for a quota."""

    quota: QuotaStatus
    time_s: float

    def applies_to(self, quota: QuotaStatus, now_s: float) -> bool:
        """Return whether it is recent, and the quota has gained no room since."""
        has_more_room = _free_size(quota) > _free_size(self.quota) or _free_names(quota) > _free_names(self.quota)
        return now_s - self.time_s < REFUSING_S and not has_more_room


def _free_size(quota: QuotaStatus) -> int:
    return quota.stored_size - quota.stored_size_used


def _free_names(quota: QuotaStatus) -> int:
    return quota.names - quota.names_used


def _has_no_names(quota: QuotaStatus) -> bool:
    return 0 < quota.names <= quota.names_used


def _exceeded(directory: str) -> QuotaExceeded:
    return QuotaExceeded(f"the quota of {directory!r} is full", directory=directory)


class Refusals:
    """Thread-safe: each access to a table is atomic, and a race only adds or omits one check.

    `retry` commits a file whose commit has failed, or discards its data if it was deleted.
    """

    def __init__(self, client: MountClient, memory: Memory, retry: Callable[[Node], None]) -> None:
        self._client, self._memory, self._retry = client, memory, retry
        self._full: dict[str, _Refusal | None] = {}  # by directory: the quotas that were full when last seen
        self._waiting: dict[Node, str] = {}  # the files that lack room, and the directory of the quota or ""

    def record_error(self, error: BaseException) -> str:
        """Take note of the quota that has refused a request, and return its directory, or "" for another error."""
        directory = error.details.get("directory", "") if isinstance(error, QuotaExceeded) else ""
        if directory:
            self._full.setdefault(directory, None)
        return directory

    def record_failure(self, node: Node, error: BaseException, size: int) -> None:
        """Record that `size` bytes of a file wait after a failed commit."""
        self._memory.set_failed(node, size)
        if (directory := self.record_error(error)) or is_out_of_space(error):
            self._waiting[node] = directory
        else:
            self._waiting.pop(node, None)

    def forget(self, node: Node) -> None:
        """Record that no data of a file waits any longer."""
        self._memory.set_failed(node, 0)
        self._waiting.pop(node, None)

    def may_lack_room(self, node: Node) -> bool:
        """Return whether the quota of a file, or the cluster, was full when last seen."""
        return bool(self._full_above(node)) or "" in tuple(self._waiting.values())

    def is_check_due(self, node: Node, growth: int) -> bool:
        """Return whether a file needs `check_growth` before it has `growth` uncommitted bytes beyond its end."""
        unchecked_size = UNCHECKED_SIZE_MIN if self._memory.is_scarce else UNCHECKED_SIZE
        return growth > unchecked_size or bool(self._full_above(node))

    def check_growth(self, node: Node, growth: int, replication: int) -> int:
        """Raise `QuotaExceeded` unless a file can grow by `growth` bytes. Return how many more need no check."""
        granted = GRANT_SIZE_MAX
        for quota in self._fetch(node):
            if not quota.stored_size:
                continue
            room = _free_size(quota) // replication
            if growth > room:
                raise self._refuse(quota) if room < UNCHECKED_SIZE else _exceeded(quota.path)
            granted = min(granted, (room - growth) // GRANT_SHARES)
        return granted

    def check_new_file(self, directory: Node) -> None:
        """Raise `QuotaExceeded` if a quota has no room for an entry, or has just refused a write."""
        if not self._full_above(directory):
            return
        for quota in self._fetch(directory):
            if self._refuses_files(quota):
                raise self._refuse(quota)

    def check_rewrite(self, node: Node) -> None:
        """Raise `QuotaExceeded` if too many other files wait for a quota of this one, and still do not fit."""
        if not self._waiting or node in self._waiting:
            return
        path, waiting = node.cached_path(), self._waiting.copy()
        for directory in {found for found in waiting.values() if found and paths.is_below(path, found)}:
            files = [file for file, found in waiting.items() if found == directory]
            files.sort(key=lambda file: not file.names())  # the deleted ones are taken first
            while len(files) >= (1 if self._memory.is_scarce else WAITING_FILES_MAX):
                file = files.pop()
                with suppress(DfsError):  # it is reported to the writer of that file
                    self._retry(file)
                if self._waiting.get(file) == directory:
                    raise _exceeded(directory)

    def _refuses_files(self, quota: QuotaStatus) -> bool:
        last = self._full.get(quota.path)
        return _has_no_names(quota) or (last is not None and last.applies_to(quota, time.monotonic()))

    def _refuse(self, quota: QuotaStatus) -> QuotaExceeded:
        self._full[quota.path] = _Refusal(quota, time.monotonic())
        return _exceeded(quota.path)

    def _full_above(self, node: Node) -> list[str]:
        if not self._full:
            return []
        path = node.cached_path()
        return [directory for directory in tuple(self._full) if paths.is_below(path, directory)]

    def _fetch(self, node: Node) -> tuple[QuotaStatus, ...]:
        """Return the quotas of a node, or none if the masters do not tell, and forget those that are no longer full."""
        request, deadline = m.ListQuotas(node.path, "", is_effective=True), Deadline.after(CHECK_TIMEOUT_S)
        try:
            with self._client.waits.suspended():
                quotas = self._client.core.masters.call(request, m.ListQuotasReply, deadline).entries
        except DfsError:
            quotas = ()
        awaited = set(self._waiting.copy().values())
        full = {quota.path for quota in quotas if quota.path in awaited or self._refuses_files(quota)}
        for directory in set(self._full_above(node)) - full:
            self._full.pop(directory, None)
        return quotas

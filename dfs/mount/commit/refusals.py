"""Limits the data that a mount accepts for a full quota.

The mount keeps the data of a failed commit in memory and retries it forever, so it must refuse writes before that:

1. A write that the quota would refuse at the commit fails at once (`check_growth`). Each check is a request, so a file
   may grow by `UNCHECKED_SIZE` without one, unless its quota is known to be full.
2. After such a write, a nearly full quota takes no new files until it has more room (`check_new_file`). They would all
   stay empty.
3. A *rewrite* replaces stored bytes. It needs room if the directory keeps versions, and only its commit shows that. So
   in any directory, a rewrite is refused if too many files already wait for its quota (`check_rewrite`).

If rule 1 refuses a write after `O_TRUNC`, the caller (`dfs.mount.data.writing`) undoes that truncation too.

Once failed commits hold half of the memory, it is *scarce* and these limits shrink, so that many full quotas cannot use
up the rest.

Each refusal follows a request to the masters, so refusals end as soon as there is room. If the masters do not reply,
the write is accepted and the commit decides.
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

UNCHECKED_SIZE: Final = 4 * 1024 * 1024  # by which a file may grow before its first check
UNCHECKED_SIZE_MIN: Final = 64 * 1024  # the same while memory is scarce
GRANT_SIZE_MAX: Final = 64 * 1024 * 1024  # the most by which a check lets a file grow until the next one
GRANT_SHARES: Final = 8  # a check grants one share of the room, because other files may be growing too
WAITING_FILES_MAX: Final = 16  # rewrites are refused if this many files wait for a quota, or 1 if memory is scarce
REFUSING_S: Final = 1.0  # rule 2 ends after this time without a refusal, so that a smaller file can be tried
CHECK_TIMEOUT_S: Final = 1.0  # a write must not wait for an outage
_NO_QUOTA: Final = ""  # in place of the directory of a quota, for an error that names none


class _Refusal(NamedTuple):
    """The status of a quota when rule 1 or 2 last refused a request for it."""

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


def _is_out_of_names(quota: QuotaStatus) -> bool:
    return quota.names > 0 and quota.names_used >= quota.names


def _exceeded(directory: str) -> QuotaExceeded:
    return QuotaExceeded(f"the quota of {directory!r} is full", directory=directory)


class Refusals:
    """Remembers the full quotas and the files that wait for room, and applies the rules above.

    Thread-safe: each access to a table is atomic, and a race only adds or omits one check. `retry` commits a file whose
    commit has failed, or discards its data if it was deleted.
    """

    def __init__(self, client: MountClient, memory: Memory, retry: Callable[[Node], None]) -> None:
        self._client = client
        self._memory = memory
        self._retry = retry
        # The quotas that count as *full*, by directory: growing and new files below them are checked. The value is None
        # if only the masters have refused a request. `_fetch_quotas` removes a quota, even a nearly full one, unless a
        # commit waits for it or it refuses new files.
        self._full: dict[str, _Refusal | None] = {}
        # The files whose commit lacked room, with the directory of the quota, or `_NO_QUOTA` for a full cluster.
        # A file whose commit has failed for another reason has no entry.
        self._waiting: dict[Node, str] = {}

    def record_error(self, error: BaseException) -> str:
        """Mark the quota that an error names as full. Return its directory, or `_NO_QUOTA` if the error names none."""
        if not isinstance(error, QuotaExceeded):
            return _NO_QUOTA
        directory = error.details.get("directory", _NO_QUOTA)
        if directory:
            self._full.setdefault(directory, None)
        return directory

    def record_failure(self, node: Node, error: BaseException, size: int) -> None:
        """Record that `size` bytes of a file wait after a failed commit."""
        self._memory.set_failed(node, size)
        directory = self.record_error(error)
        if directory or is_out_of_space(error):
            self._waiting[node] = directory
        else:
            self._waiting.pop(node, None)

    def forget(self, node: Node) -> None:
        """Record that no data of a file waits any longer."""
        self._memory.set_failed(node, size=0)
        self._waiting.pop(node, None)

    def may_lack_room(self, node: Node) -> bool:
        """Return whether the quota of a file, or the cluster, was full when last seen."""
        return bool(self._full_above(node)) or _NO_QUOTA in tuple(self._waiting.values())

    def is_check_due(self, node: Node, growth: int) -> bool:
        """Return whether a file needs `check_growth` before it has `growth` uncommitted bytes beyond its end."""
        unchecked_size = UNCHECKED_SIZE_MIN if self._memory.is_scarce else UNCHECKED_SIZE
        return growth > unchecked_size or bool(self._full_above(node))

    def check_growth(self, node: Node, growth: int, replication: int) -> int:
        """Raise `QuotaExceeded` unless a file can grow by `growth` bytes. Return how many more need no check."""
        granted = GRANT_SIZE_MAX
        for quota in self._fetch_quotas(node):
            if not quota.stored_size:  # it limits only names
                continue
            room = _free_size(quota) // replication
            if growth > room:
                if room < UNCHECKED_SIZE:  # the quota is nearly full, so rule 2 applies from now on
                    self._record_refusal(quota)
                raise _exceeded(quota.path)
            granted = min(granted, (room - growth) // GRANT_SHARES)
        return granted

    def check_new_file(self, directory: Node) -> None:
        """Raise `QuotaExceeded` if a quota has no room for an entry, or has just refused a write."""
        if not self._full_above(directory):
            return
        for quota in self._fetch_quotas(directory):
            if self._refuses_new_files(quota):
                self._record_refusal(quota)
                raise _exceeded(quota.path)

    def check_rewrite(self, node: Node) -> None:
        """Raise `QuotaExceeded` if too many other files wait for a quota of this one, and still do not fit.

        To find that out, it retries their commits in the calling thread.
        """
        if not self._waiting or node in self._waiting:  # a file that waits already does not add to their number
            return
        path = node.cached_path()
        waiting = self._waiting.copy()
        directories = {directory for directory in waiting.values() if directory and paths.is_below(path, directory)}
        for directory in directories:
            files = [file for file in waiting if waiting[file] == directory]
            self._retry_excess(files, directory)

    def _retry_excess(self, files: list[Node], directory: str) -> None:
        """Retry files that wait for the quota of `directory` until few enough remain. Raise if one still waits."""
        files.sort(key=lambda file: not file.names())  # the deleted ones go to the end, and are retried first
        while len(files) >= self._waiting_files_max():
            file = files.pop()
            with suppress(DfsError):  # it is reported to the writer of that file
                self._retry(file)
            if self._waiting.get(file) == directory:
                raise _exceeded(directory)

    def _waiting_files_max(self) -> int:
        return 1 if self._memory.is_scarce else WAITING_FILES_MAX

    def _refuses_new_files(self, quota: QuotaStatus) -> bool:
        if _is_out_of_names(quota):
            return True
        last_refusal = self._full.get(quota.path)
        return last_refusal is not None and last_refusal.applies_to(quota, time.monotonic())

    def _record_refusal(self, quota: QuotaStatus) -> None:
        self._full[quota.path] = _Refusal(quota, time.monotonic())

    def _full_above(self, node: Node) -> list[str]:
        """Return the directories of the quotas that apply to a node, and that were full when last seen."""
        if not self._full:
            return []
        path = node.cached_path()
        return [directory for directory in tuple(self._full) if paths.is_below(path, directory)]

    def _fetch_quotas(self, node: Node) -> tuple[QuotaStatus, ...]:
        """Return the quotas of a node, or none if the masters do not reply. Forget those that are no longer full.

        Without a reply, all quotas of the node are forgotten, so its next writes do not wait for a check each.
        """
        request = m.ListQuotas(node.path, is_effective=True)
        deadline = Deadline.after(CHECK_TIMEOUT_S)
        try:
            with self._client.waits.suspended():  # fail at the deadline, instead of waiting for the end of an outage
                quotas = self._client.core.masters.call(request, m.ListQuotasReply, deadline).entries
        except DfsError:
            quotas = ()
        awaited = set(self._waiting.copy().values())  # the quotas for which a failed commit is waiting
        still_full = {quota.path for quota in quotas if quota.path in awaited or self._refuses_new_files(quota)}
        for directory in set(self._full_above(node)) - still_full:
            self._full.pop(directory, None)
        return quotas

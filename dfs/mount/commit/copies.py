"""Saves uncommitted data that can no longer be applied to its file.

The copy goes to the trash, or else to the local disk. If both refuse it, it *waits* in the handover state, the memory
that survives a restart of the daemon, and is retried from there. The file itself can then be used again.
"""

import threading
import time
from contextlib import suppress
from typing import Final

import msgspec

from dfs import errors, paths
from dfs.mount.buffers.dirty_ranges import RUN_OVERHEAD, DirtyRanges
from dfs.mount.buffers.memory import Memory
from dfs.mount.cache.nodes import Nodes
from dfs.mount.commit.calls.committer import Committer
from dfs.mount.handover.formats import WAITING_COPY
from dfs.mount.handover.local_copies import save_local_copy
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.fencing import changing
from dfs.mount.status import GONE, NOT_STORED
from dfs.net.parts import FileStatus
from dfs.runtime.log import get_logger

RETRY_S: Final = 30.0  # between attempts to store the waiting copies
_REFUSALS: Final = (errors.QuotaExceeded, errors.LimitExceeded, errors.AccessDenied, errors.NotFound, *NOT_STORED)

log = get_logger(__name__)


class _Waiting(msgspec.Struct, array_like=True):
    """A copy that could not be stored yet, as a record of the handover state. It has the arguments of `Copies.save`."""

    directories: list[str]
    path: str
    label: str
    base: FileStatus
    size: int  # of the changed file
    runs: list[tuple[int, bytes]]  # the written data, by offset

    @property
    def saved_path(self) -> str:
        return paths.saved_path(self.path, self.label, self.base.inode, self.base.version)

    @property
    def memory_size(self) -> int:
        return sum(RUN_OVERHEAD + len(run) for _, run in self.runs)

    def ranges(self) -> DirtyRanges:
        ranges = DirtyRanges(size=0)
        ranges.truncate(self.size)
        for offset, run in self.runs:
            ranges.write(offset, run)
        return ranges


class Copies:
    """Saves copies, and retries those that wait. Thread-safe."""

    def __init__(
        self,
        client: MountClient,
        committer: Committer,
        nodes: Nodes,
        handover: HandoverState,
        memory: Memory,
        chunk_size: int,
    ) -> None:
        self._committer = committer
        self._client = client
        self._nodes = nodes
        self._handover = handover
        self._memory = memory
        self._chunk_size = chunk_size
        self._retry_lock = threading.Lock()
        self._tried_s = time.monotonic()
        self.waiting: dict[int, _Waiting] = {}  # by the slot of their record
        for record in handover.latest(WAITING_COPY):
            self._add(record.slot, msgspec.msgpack.decode(record.body, type=_Waiting))

    def save(self, directories: list[str], path: str, label: str, base: FileStatus, ranges: DirtyRanges) -> str:
        """Save changes of the file at `path`. Return the copy's path in the cluster, or "" if it is elsewhere.

        The copy is made in the first usable one of `directories`, and `label` becomes a part of its name. The caller
        may drop the changes unless this raises, as it does during an outage.
        """
        with suppress(*_REFUSALS):  # the cluster answers, but will not take the copy
            return self._store_in_trash(directories, path, label, base, ranges)
        runs = [(offset, bytes(run)) for offset, run in ranges.runs()]
        copy = _Waiting(directories=directories, path=path, label=label, base=base, size=ranges.size, runs=runs)
        if not save_local_copy(copy.saved_path, ranges):
            key = self._handover.records.next_sequence()
            slot = self._handover.replace(None, WAITING_COPY, key, copy)
            self._add(slot, copy)
        return ""

    def _store_in_trash(
        self, directories: list[str], path: str, label: str, base: FileStatus, ranges: DirtyRanges
    ) -> str:
        """Call `Committer.store_in_trash` in the first of `directories` that can be used, or in the mounted one."""
        name = paths.basename(path) or "unnamed"
        for directory in (*directories, self._nodes.root.path):
            # The name is invalid in a deleted directory, or if the path gets too long. `changing(None)` makes the copy
            # independent of the writer's file locks, because the masters would refuse it if those are lost.
            with suppress(*GONE, errors.InvalidName, errors.AccessDenied), changing(None):
                directory_path = self._client.lookup(directory).path
                path_in_directory = paths.join(directory_path, name)
                return self._committer.store_in_trash(path_in_directory, label, base, ranges, self._chunk_size)
        raise errors.NotFound("the mounted directory no longer exists, or the access key cannot write to it")

    # --- waiting copies -------------------------------------------------------------------------------------

    def unsent_paths(self) -> list[str]:
        return [copy.saved_path for copy in tuple(self.waiting.values())]

    def is_due(self, now_s: float) -> bool:
        """Return whether it is time to retry the waiting copies."""
        return bool(self.waiting) and now_s - self._tried_s >= RETRY_S and not self._retry_lock.locked()

    def retry_quietly(self) -> None:
        """Like `retry`, but log a failure."""
        try:
            self.retry()
        except errors.DfsError as error:
            log.warning("mount_copies_waiting", count=len(self.waiting), code=error.code, reason=error.message)

    def retry(self) -> None:
        """Store the waiting copies, or raise. The local disk comes first, because it works during an outage."""
        with self._retry_lock:
            self._tried_s = time.monotonic()
            for slot, copy in self.waiting.copy().items():
                if save_local_copy(copy.saved_path, copy.ranges()):
                    self._remove(slot)
            refusal = None
            for slot, copy in self.waiting.copy().items():
                try:
                    saved = self._store_in_trash(copy.directories, copy.path, copy.label, copy.base, copy.ranges())
                except _REFUSALS as error:  # another directory may have room
                    refusal = error
                    continue
                if saved:
                    log.error("mount_changes_copied", path=copy.saved_path, saved_as=saved)
                self._remove(slot)
            if refusal is not None:
                raise refusal

    def _add(self, slot: int, copy: _Waiting) -> None:
        self._memory.add(copy.memory_size)
        self.waiting[slot] = copy

    def _remove(self, slot: int) -> None:
        copy = self.waiting.pop(slot)
        self._memory.add(-copy.memory_size)
        self._handover.records.drop([slot])

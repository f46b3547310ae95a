"""One commit of several small files, which share chunks as the files of `put -r` do.

Each file is replaced only if it still has its base version. A file that the pack does not commit, for whatever reason,
is committed individually afterwards, which resolves conflicts and reports errors.

The call stays in the call journal until every file has taken its result. If its outcome is unknown, after a timeout or
a daemon crash, it is replayed under its call ID before any other commit of these files.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from typing import NamedTuple

from dfs.errors import DfsError
from dfs.log import get_logger
from dfs.mount.handover.calls import CallJournal
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.committer import WholeFile
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes

log = get_logger(__name__)


class Pack:
    """Thread-safe. `key` identifies its call in the journal."""

    def __init__(self, client: MountClient, calls: CallJournal, key: int) -> None:
        self.key = key
        self.asked_s = 0.0  # when this daemon sent it
        self._client, self._calls = client, calls
        self._members: set[int] = set()  # the indexes of the files that have not taken their result
        self._replay_lock = threading.Lock()
        self._failure: DfsError | None = None  # of the last replay
        self._statuses: dict[int, FileStatus] | None = None  # of the committed files, once the outcome is known

    def join(self, index: int, new: NewAttributes | None = None) -> Member:
        """Register the file at `index` of the call. All files must join before the first one leaves."""
        self._members.add(index)
        return Member(self, index, new)

    def leave(self, index: int) -> None:
        """Record that a file no longer needs its result."""
        self._members.discard(index)
        if not self._members:
            self._calls.forget([self.key])

    def send(self, files: Sequence[WholeFile], chunk_size: int) -> bool:
        """Store and commit the files. Return whether the masters have returned a result for each."""
        self.asked_s = time.monotonic()
        try:
            with self._calls.recording(self.key, is_retained=True):
                self._statuses = _by_index(self._client.committer.commit_files(files, chunk_size))
        except DfsError as error:
            log.info("mount_pack_failed", count=len(files), code=error.code, reason=error.message)
            return False
        return True

    def status(self, index: int) -> FileStatus | None:
        """Return the status with which a file was committed, or None if it was not. Raise if that is still unknown."""
        earlier = self._failure
        with self._replay_lock:
            if self._statuses is None:
                if self._failure is not None and self._failure is not earlier:  # share one timeout among all waiters
                    raise self._failure.with_traceback(None)
                try:
                    with self._calls.recording(self.key, is_retained=True):
                        reply = self._client.committer.replay()
                except DfsError as error:
                    self._failure = error
                    raise
                self._statuses = _by_index(reply) if isinstance(reply, m.CommitFilesReply) else {}
            return self._statuses.get(index)


class Member(NamedTuple):
    """A file's place in a pack. `new` are the queued attributes that the pack sets; a successor does not know them."""

    pack: Pack
    position: int
    new: NewAttributes | None


def _by_index(reply: m.CommitFilesReply) -> dict[int, FileStatus]:
    failed = {failure.index for failure in reply.failures}
    indexes = (index for index in range(len(failed) + len(reply.statuses)) if index not in failed)
    return dict(zip(indexes, reply.statuses, strict=True))

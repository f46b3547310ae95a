"""Finishes a `CommitFiles` that a daemon of format 3 had in flight when it was upgraded.

The call is replayed under its call ID before any other commit of its files, and stays in the call journal until each
has taken its result. A file that it did not commit is committed individually.
"""

import threading
from collections.abc import Callable
from typing import NamedTuple

from dfs.errors import DfsError
from dfs.mount.handover.calls import CallJournal
from dfs.net import messages as m
from dfs.net.parts import FileStatus


class Pack:
    """Thread-safe. `key` identifies its call in the journal."""

    def __init__(self, replay: Callable[[], m.Message | None], calls: CallJournal, key: int) -> None:
        self.key = key
        self._replay, self._calls = replay, calls
        self._members: set[int] = set()  # the indexes of the files that have not taken their result
        self._replay_lock = threading.Lock()
        self._failure: DfsError | None = None  # of the last replay
        self._statuses: dict[int, FileStatus] | None = None  # of the committed files, once the outcome is known

    def join(self, index: int) -> Member:
        """Register the file at `index` of the call. All files must join before the first one leaves."""
        self._members.add(index)
        return Member(self, index)

    def leave(self, index: int) -> None:
        """Record that a file no longer needs its result."""
        self._members.discard(index)
        if not self._members:
            self._calls.forget([self.key])

    def status(self, index: int) -> FileStatus | None:
        """Return the status with which a file was committed, or None if it was not. Raise if that is still unknown."""
        earlier = self._failure
        with self._replay_lock:
            if self._statuses is None:
                if self._failure is not None and self._failure is not earlier:  # share one timeout among all waiters
                    raise self._failure.with_traceback(None)
                try:
                    with self._calls.recording(self.key, is_retained=True):
                        reply = self._replay()
                except DfsError as error:
                    self._failure = error
                    raise
                self._statuses = _by_index(reply) if isinstance(reply, m.CommitFilesReply) else {}
            return self._statuses.get(index)


class Member(NamedTuple):
    """A file's place in a pack."""

    pack: Pack
    position: int


def _by_index(reply: m.CommitFilesReply) -> dict[int, FileStatus]:
    failed = {failure.index for failure in reply.failures}
    indexes = (index for index in range(len(failed) + len(reply.statuses)) if index not in failed)
    return dict(zip(indexes, reply.statuses, strict=True))

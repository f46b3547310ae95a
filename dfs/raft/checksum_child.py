"""Computes the checksum of the state in a forked child, so that the event loop pays only for the fork."""

import contextlib
import os
import signal
from collections.abc import Callable, Iterable

from dfs.raft.storage.forks import fork_child, while_child_of
from dfs.raft.storage.origin import digest_of

_RESULT_SIZE_MAX = 512  # bytes; a write of this size to a pipe is atomic


class ChecksumChild:
    """At most one running child. No method but `close` waits: freeing the memory of a large fork takes a while."""

    def __init__(self) -> None:
        self._child = 0
        self._pipe = -1
        self._exiting: list[int] = []

    def start(self, pieces: Callable[[], Iterable[bytes]]) -> None:
        """Replace the running child, if any. Raise `OSError`."""
        self.cancel()
        parent, (reader, writer) = os.getpid(), os.pipe()
        try:
            self._child = fork_child(
                lambda: os.write(writer, digest_of(while_child_of(parent, pieces())).encode()), keep=writer
            )
        except OSError:
            os.close(reader)
            raise
        finally:
            os.close(writer)
        os.set_blocking(reader, False)
        self._pipe = reader

    def poll(self) -> str | None:
        """Return the checksum (once), "" (once) if the child has failed, and None otherwise."""
        if self._exiting:
            self._exiting = [child for child in self._exiting if not _reap(child, os.WNOHANG)]
        if not self._child:
            return None
        try:
            result = os.read(self._pipe, _RESULT_SIZE_MAX)
        except BlockingIOError:
            return None
        self.cancel()
        return result.decode()

    def cancel(self) -> None:
        child, self._child = self._child, 0
        if child:
            with contextlib.suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)
            os.close(self._pipe)
            self._exiting.append(child)

    def close(self) -> None:
        self.cancel()
        while self._exiting:
            _reap(self._exiting.pop(), 0)


def _reap(child: int, flags: int) -> bool:
    try:
        return os.waitpid(child, flags)[0] != 0
    except ChildProcessError:
        return True

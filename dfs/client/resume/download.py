"""Download a cluster file so that a later command can continue.

After the first step, the new local file gets a hidden name, and stays if the download is interrupted. It has its final
size from the start, and no record of what has been written. The comparison finds that out, even after a power failure.
"""

import contextlib
import os
import stat
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

from dfs import paths
from dfs.client.core import Core, core_of
from dfs.client.local_files import NewFile, SharedFd, check_absent, local_error
from dfs.client.namespace import NamespaceCalls
from dfs.client.read.download import has_holes
from dfs.client.read.revisions import FileRevision
from dfs.client.resume import leftovers
from dfs.client.resume.comparison import compare
from dfs.client.resume.progress import FileProgress, gaps, is_interruption
from dfs.client.write.pace import step_end_s
from dfs.errors import LocalFileError
from dfs.net.parts import FileStatus
from dfs.rules.partial_names import partial_file_name
from dfs.system import descriptors
from dfs.system.descriptors import has_name
from dfs.system.new_files import link_unnamed, set_mode

_PRIVATE: Final = 0o600


def download_file(
    client: NamespaceCalls, path: str, target: Path, progress: FileProgress, *, overwrite: bool, flushes: bool
) -> FileStatus:
    """Fetch a file as `DfsClient.get` does, and continue an interrupted download to the same target."""
    core = core_of(client)
    if not overwrite:
        check_absent(target)
    revision = core.download.current(paths.normalise(path))
    file = _PartialFile(target, revision.status.mode)
    try:
        file.adopt()
        status = core.download.restarting(revision, partial(_complete, core, file, progress))
        if flushes:
            file.flush()  # as `settle` does, but an interruption during this long step leaves the file resumable
        file.publish(overwrite=overwrite)
    except BaseException as error:
        file.close(keeps=is_interruption(error))
        raise
    file.close()
    return status


def _complete(core: Core, file: _PartialFile, progress: FileProgress, revision: FileRevision) -> None:
    size = revision.status.size
    progress.restart()
    if file.size == size:
        missing = gaps(_equal_blocks(core, file, progress, revision), size)
    else:
        file.reserve(size, has_holes=has_holes(revision))
        missing = [range(size)]
    for wanted in missing:
        core.download.fetch(revision, wanted, file.write, progress.moved)


def _equal_blocks(core: Core, file: _PartialFile, progress: FileProgress, revision: FileRevision) -> Iterator[range]:
    """Yield the blocks that need no download, and clear the others, because a download does not write holes."""
    for block, is_equal in compare(core, revision, file.read_into, file.data(revision.sealed_size)):
        if is_equal:
            yield block
        else:
            file.clear(block)
        progress.saved.advance(len(block) if is_equal else 0)


class _PartialFile(NewFile):
    """A `NewFile` that outlives an interruption. Its lock keeps other downloads to the same target away from it."""

    def __init__(self, target: Path, mode: int) -> None:
        super().__init__(target, mode)
        self._path = target.with_name(paths.to_local(partial_file_name(paths.from_local(target.name))))
        self._lock = threading.Lock()
        self._saves_from_s: float | None = step_end_s()
        self._mode = os.fstat(self._open_file().fd).st_mode  # it is private while it has the hidden name

    @property
    def size(self) -> int:
        return os.fstat(self._open_file().fd).st_size

    def adopt(self) -> None:
        """Continue in the leftover of an earlier download, unless it is in use or others could change it."""
        with contextlib.suppress(OSError):
            found = SharedFd(descriptors.open_file(self._path, os.O_RDWR | descriptors.NO_FOLLOW))
            descriptors.lock_file(found.fd)
            status, own = os.fstat(found.fd), os.fstat(self._open_file().fd)
            if stat.S_ISREG(status.st_mode) and status.st_uid == own.st_uid and has_name(found.fd, self._path):
                if status.st_nlink > 1:  # writing would change the other links
                    descriptors.remove(self._path)
                    return
                set_mode(found.fd, _PRIVATE)
                super().close()
                self._file, self._temporary, self._saves_from_s = found, self._path, None

    def write(self, data: memoryview, offset: int) -> None:
        super().write(data, offset)
        with self._lock:
            if self._saves_from_s is not None and time.monotonic() >= self._saves_from_s:
                self._saves_from_s = None
                with contextlib.suppress(OSError):  # the download can succeed without being resumable
                    self._save()

    def _save(self) -> None:
        if os.path.lexists(self._path):
            return
        leftovers.record(self._path)
        set_mode(self._open_file().fd, _PRIVATE)
        if self._temporary is None:
            descriptors.lock_file(self._open_file().fd)
            link_unnamed(self._open_file().fd, self._path)
        else:
            descriptors.replace(self._temporary, self._path)
        self._temporary = self._path

    def data(self, end: int) -> list[range]:
        """Return the ranges before `end` that may have been written."""
        return gaps(descriptors.holes(self._open_file().fd, 0, end), end)

    def read_into(self, view: memoryview, offset: int) -> None:
        try:
            while view and (count := descriptors.read_at(self._open_file().fd, [view], offset)):
                view, offset = view[count:], offset + count
        except OSError as error:
            raise local_error(error, "read", self._path) from None

    def clear(self, block: range) -> None:
        content, zeros = bytearray(len(block)), bytes(len(block))
        self.read_into(memoryview(content), block.start)
        if content != zeros:
            self.write(memoryview(zeros), block.start)

    def flush(self) -> None:
        try:
            descriptors.flush(self._open_file().fd)
        except OSError as error:
            raise local_error(error, "write", self._target) from None

    def publish(self, *, overwrite: bool) -> None:
        if self._temporary == self._path and not has_name(self._open_file().fd, self._path):
            raise LocalFileError(f"{str(self._path)!r} was removed during the download; run the command again")
        set_mode(self._open_file().fd, self._mode)
        super().publish(overwrite=overwrite)

    def close(self, *, keeps: bool = False) -> None:
        """Delete an unpublished file, unless it has been saved and `keeps` is set."""
        is_saved = self._temporary == self._path
        if is_saved and (keeps or not has_name(self._open_file().fd, self._path)):
            self._temporary = None
        super().close()
        if is_saved and not os.path.lexists(self._path):
            leftovers.forget(self._path)

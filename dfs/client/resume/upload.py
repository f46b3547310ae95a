"""Upload a local file so that a later put can continue. That one compares the saved data with its source by digest."""

import threading
import time
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

from dfs.client.core import core_of
from dfs.client.local_files import PIECE_SIZE, SourceFile
from dfs.client.namespace import NamespaceCalls
from dfs.client.read.download import is_hole
from dfs.client.resume.comparison import compare
from dfs.client.resume.progress import RESUMABLE_SIZE_MIN, FileProgress, gaps, is_interruption
from dfs.client.resume.saved_upload import SavedDataLost, SavedUpload
from dfs.client.write.expiry import repeat_if_expired
from dfs.client.write.pace import step_end_s
from dfs.client.write.upload import StoredRange
from dfs.errors import Conflict, DfsError, NotFound, QuotaExceeded
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.system import presence

STEP_COUNT: Final = 50  # two steps are in flight at most, so an interruption repeats at most 4% of a large file
STEP_SIZE_MIN: Final = 4 * PIECE_SIZE


def upload_file(
    client: NamespaceCalls,
    source: Path,
    commit: m.CommitFile,
    progress: FileProgress,
    *,
    only_if_slow: bool,
    is_looked_up: bool,
    sparse: bool,
) -> FileStatus | None:
    """Store a local file; return None if the caller must store it as an ordinary put does.

    With `only_if_slow`, saving begins after the first step of dfs.client.write.pace, and chunks keep their full size.
    """
    if not presence.is_file(source):
        return None
    saved = SavedUpload(client, commit)
    with closing(SourceFile(source)) as file:
        if file.size < RESUMABLE_SIZE_MIN:
            return None

        def attempt() -> FileStatus:
            steps = _Attempt(client, file, commit, saved, progress, only_if_slow=only_if_slow)
            return steps.run(is_looked_up=is_looked_up, sparse=sparse)

        try:
            return repeat_if_expired(attempt, commit.path, lambda: saved.step_count)
        except SavedDataLost:
            progress.restart()
            return None
        except DfsError as error:
            if not is_interruption(error):
                with suppress(DfsError):
                    saved.discard()
            raise


class _Attempt:
    """One pass over what the partial file lacks. The threads that store the chunks call `_stored`."""

    def __init__(
        self,
        client: NamespaceCalls,
        file: SourceFile,
        commit: m.CommitFile,
        saved: SavedUpload,
        progress: FileProgress,
        *,
        only_if_slow: bool,
    ) -> None:
        self._core = core_of(client)
        self._file = file
        self._commit = commit
        self._saved = saved
        self._progress = progress
        self._lock = threading.Lock()
        self._unsaved: list[StoredRange] = []
        self._saves_from_s: float | None = step_end_s() if only_if_slow else 0.0  # None: it has been tried
        step_size = max(STEP_SIZE_MIN, file.size // STEP_COUNT // PIECE_SIZE * PIECE_SIZE)
        self._chunk_size_max = file.size if only_if_slow else step_size

    def run(self, *, is_looked_up: bool, sparse: bool) -> FileStatus:
        upload, commit, saved = self._core.upload, self._commit, self._saved
        self._progress.restart()
        missing = self._resume()
        charged = 0 if saved.status is None else saved.status.size  # a quota also counts holes
        upload.check(commit, self._file.size - charged, commit.replication, is_looked_up=is_looked_up)
        for wanted in missing:
            part = self._file.part(wanted)
            with upload.storing(
                part, commit, self._progress.moved, self._stored, self._chunk_size_max, sparse=sparse
            ) as (chunks, holes):
                if saved.status is None:
                    return upload.finish(commit, chunks, holes)
        self._file.check_unchanged()
        assert saved.status is not None, "the partial file exists"
        if (rest := self._file.size - saved.status.size) > 0:  # the source ends in a hole
            self._save(StoredRange(saved.status.size, rest, (), [range(rest)]))
        return saved.publish()

    def _resume(self) -> list[range]:
        """Adopt the partial file if all of its data equals the source, and return the ranges that it lacks."""
        found = self._saved.find()
        if found is not None and self._suits(found) and (data := self._equal_data(found)) is not None:
            return gaps(data, self._file.size)
        self._saved.discard()
        self._progress.restart()
        return [range(self._file.size)]

    def _suits(self, found: FileStatus) -> bool:
        has_replication = self._commit.replication in (0, found.replication)
        return has_replication and found.size <= self._file.size and self._saved.is_possible()

    def _equal_data(self, found: FileStatus) -> list[range] | None:
        """Return the ranges of the partial file that have data, or None if that is not the data of the source."""
        try:
            remote = self._core.download.current(self._saved.path)
            if remote.status.version != found.version:
                raise SavedDataLost
            holes = (covered for located, covered in remote.located_now(range(found.size)) if is_hole(located.extent))
            data = gaps(holes, found.size)
            for block, is_equal in compare(self._core, remote, self._file.read_into, data):
                if not is_equal:
                    return None
                self._progress.saved.advance(len(block))
        except Conflict, NotFound:
            raise SavedDataLost from None
        return data

    def _stored(self, stored: StoredRange) -> None:
        with self._lock:
            self._unsaved.append(stored)
            is_due = self._saves_from_s is not None and time.monotonic() >= self._saves_from_s
            if self._saved.status is None and is_due and stored.length < self._file.size:
                self._saves_from_s = None
                self._saved.create(self._file.size)
            while self._saved.status is not None and self._unsaved:
                self._save(self._unsaved.pop(0))

    def _save(self, stored: StoredRange) -> None:
        send = partial(self._core.upload.finish, chunks=stored.chunks, holes=stored.holes)
        try:
            self._saved.save(stored.offset, send)
        except QuotaExceeded:  # an ordinary put may still fit, because it frees the file that it replaces
            raise SavedDataLost from None

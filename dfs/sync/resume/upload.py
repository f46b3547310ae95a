"""Upload a local file so that a later command can continue.

After the first step, each stored chunk is committed at its offset to a partial file, whose holes are what is missing.
`ComposeFile` finally publishes it, with the same effect on the target as the `CommitFile` of an ordinary put. The
leader removes a partial file that nobody continues (dfs.master.files.upload_expiry).

Saving is optional, and never makes a put fail. Nothing is saved for a key that cannot both read and write, for a target
that is a symbolic link, or if a quota has no room for the partial file beside the file that it will replace.
"""

import contextlib
import threading
import time
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dfs import paths
from dfs.client.filesystem import was_looked_up
from dfs.client.local_files import SourceFile
from dfs.client.namespace import core_of
from dfs.client.read.download import is_hole
from dfs.client.write.pace import step_end_s
from dfs.client.write.upload import GIVEN_UP, NO_CALL, StoredRange
from dfs.errors import (
    AccessDenied,
    AlreadyExists,
    Conflict,
    DfsError,
    InvalidName,
    IsADirectory,
    LimitExceeded,
    NotADirectory,
    NotFound,
    QuotaExceeded,
)
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes
from dfs.rules.partial_names import partial_file_name, upload_name
from dfs.runtime.log import get_logger
from dfs.sync.resume.comparison import compare
from dfs.sync.resume.progress import RESUMABLE_SIZE_MIN, FileProgress, gaps, is_interruption
from dfs.sync.transfer import Transfer

_PRIVATE_DIRECTORY: Final = NewAttributes(mode=0o700)
_RIGHTS: Final = m.KeyRights.READ | m.KeyRights.WRITE
_UNUSABLE: Final = (AccessDenied, InvalidName, IsADirectory, LimitExceeded, NotADirectory, NotFound)

log = get_logger(__name__)


class _PartialFileLost(Exception):
    """Another process has changed or removed the partial file, or its quota has filled up."""


def upload_file(
    transfer: Transfer,
    source: Path,
    target: str,
    *,
    overwrite: bool,
    parents: bool,
    replication: int | None = None,
    mtime_ms: int = 0,
    attributes: NewAttributes | None = None,
    sparse: bool = True,
) -> FileStatus:
    """Store a local file as `DfsClient.put` does, and continue an interrupted upload to the same target."""
    if source.stat().st_size >= RESUMABLE_SIZE_MIN:
        core = core_of(transfer.client)
        new, goal = core.new_attributes(attributes), replication or core.replication
        commit = m.CommitFile(NO_CALL, paths.normalise(target), (), (), goal, overwrite, parents, mtime_ms, new)
        with contextlib.closing(SourceFile(source)) as file, contextlib.suppress(_PartialFileLost):
            return _upload_in_attempts(transfer, file, commit, sparse=sparse)
    return transfer.client.put(
        source,
        target,
        overwrite=overwrite,
        parents=parents,
        replication=replication,
        mtime_ms=mtime_ms,
        attributes=attributes,
        progress=transfer.advance,
        sparse=sparse,
    )


def _upload_in_attempts(transfer: Transfer, file: SourceFile, commit: m.CommitFile, *, sparse: bool) -> FileStatus:
    """Start again if the masters have expired the chunks in flight, as they do while the machine sleeps."""
    is_first = True
    while True:
        attempt = _Attempt(transfer, file, commit, sparse=sparse)
        try:
            return attempt.run()
        except _PartialFileLost:
            attempt.progress.restart()
            raise
        except DfsError as error:
            if GIVEN_UP not in error.details or not (is_first or attempt.has_advanced):
                if not is_interruption(error):
                    with contextlib.suppress(DfsError):
                        attempt.discard()
                raise
        log.warning("put_given_up", path=commit.path, effect="the bytes are stored again")
        attempt.progress.restart()
        is_first = False


class _Attempt:
    """One pass over what the partial file lacks. The threads that store the chunks call `_stored`."""

    def __init__(self, transfer: Transfer, file: SourceFile, commit: m.CommitFile, *, sparse: bool) -> None:
        self._client, self._core = transfer.client, core_of(transfer.client)
        self._file, self._commit, self._sparse = file, commit, sparse
        name = paths.basename(commit.path)
        self._directory = paths.join(paths.parent(commit.path), upload_name(name))
        self._path = paths.join(self._directory, partial_file_name(name))
        self._lock = threading.Lock()
        self._partial: FileStatus | None = None  # as of its last change
        self._unsaved: list[StoredRange] = []
        self._saves_from_s: float | None = step_end_s()  # None: saving is not possible
        self.progress = FileProgress(transfer)
        self.has_advanced = False

    def run(self) -> FileStatus:
        upload, commit = self._core.upload, self._commit
        is_looked_up = was_looked_up(self._client, commit.path, overwrite=commit.overwrite)
        missing = self._resume()
        charged = 0 if self._partial is None else self._partial.size  # a quota also counts holes
        upload.check(commit, self._file.size - charged, commit.replication, is_looked_up=is_looked_up)
        for wanted in missing:
            with upload.storing(
                self._file.part(wanted), commit, self.progress.moved, self._stored, sparse=self._sparse
            ) as (chunks, holes):
                if self._partial is None:
                    return upload.finish(commit, chunks, holes)
        self._file.check_unchanged()
        return self._publish()

    def _resume(self) -> list[range]:
        """Adopt the partial file if all of its data equals the source, and return the ranges that it lacks."""
        everything, saved = [range(self._file.size)], self._find()
        if saved is None:
            return everything
        self._partial = saved
        try:
            missing = self._missing_in(saved) if self._suits(saved) and self._may_save() else None
        except Conflict, NotFound:
            raise _PartialFileLost from None
        if missing is None:
            with contextlib.suppress(AccessDenied):
                self.discard()
            self._partial = None
            self.progress.restart()
        return everything if missing is None else missing

    def _find(self) -> FileStatus | None:
        with contextlib.suppress(*_UNUSABLE):
            return self._core.entry(self._path)
        return None

    def _suits(self, saved: FileStatus) -> bool:
        return saved.size <= self._file.size and self._commit.replication in (0, saved.replication)

    def _missing_in(self, saved: FileStatus) -> list[range] | None:
        """Return the holes of the partial file, or None if its data is not that of the source."""
        remote = self._core.download.current(self._path)
        if remote.status.version != saved.version:
            raise _PartialFileLost
        holes = (covered for located, covered in remote.located_now(range(saved.size)) if is_hole(located.extent))
        data = gaps(holes, saved.size)
        for block, is_equal in compare(self._core, remote, self._file.read_into, data):
            if not is_equal:
                return None
            self.progress.saved.advance(len(block))
        return gaps(data, self._file.size)

    def _may_save(self) -> bool:
        if self._client.grants().rights_at(self._commit.path) & _RIGHTS != _RIGHTS:
            return False
        with contextlib.suppress(NotFound):
            return not self._core.entry(self._commit.path).link
        return True

    def _stored(self, stored: StoredRange) -> None:
        with self._lock:
            self._unsaved.append(stored)
            is_due = self._saves_from_s is not None and time.monotonic() >= self._saves_from_s
            if self._partial is None and is_due and stored.length < self._file.size:
                self._saves_from_s = None
                self._create()
            while self._partial is not None and self._unsaved:
                self._save(self._unsaved.pop(0))

    def _create(self) -> None:
        commit = self._commit
        try:
            if self._may_save():
                with contextlib.suppress(AlreadyExists):
                    self._client.make_directory(self._directory, parents=commit.parents, attributes=_PRIVATE_DIRECTORY)
                private = NewAttributes(mode=0o600)
                self._partial = self._client.put(b"", self._path, replication=commit.replication, attributes=private)
                self._core.upload.check_quota(self._path, self._file.size * self._partial.replication)
        except QuotaExceeded:
            self._remove_directory()
            self._partial = None
        except (AlreadyExists, *_UNUSABLE) as error:
            log.info("put_not_resumable", path=commit.path, reason=error.message)

    def _save(self, stored: StoredRange) -> None:
        assert self._partial is not None, "the partial file exists"
        write = m.WriteRange(NO_CALL, self._path, stored.offset, (), (), self._partial.version)
        try:
            self._partial = self._core.upload.finish(write, stored.chunks, stored.holes)
        except (Conflict, NotFound, QuotaExceeded) as error:
            if GIVEN_UP in error.details:
                raise
            if isinstance(error, QuotaExceeded):
                self.discard()
            raise _PartialFileLost from None
        self.has_advanced = True

    def _publish(self) -> FileStatus:
        assert self._partial is not None, "the partial file exists"
        size, commit = self._file.size, self._commit
        if (rest := size - self._partial.size) > 0:  # the source ends in a hole
            self._save(StoredRange(self._partial.size, rest, (), [range(rest)]))
        directory = paths.parent(self._partial.path)  # without symbolic links, which an object tree does not follow
        tree = paths.parent(directory)
        request = m.ComposeFile(
            NO_CALL,
            paths.join(tree, paths.basename(commit.path)),
            len(paths.split(tree, True)),
            (m.FileRange(self._partial.path, self._partial.version, 0, size),),
            commit.replication,
            commit.overwrite,
            commit.attributes,
            removed=directory,
        )
        try:
            return self._core.change(lambda call: replace(request, call=call), m.StatReply).status
        except Conflict, NotFound:
            raise _PartialFileLost from None

    def discard(self) -> None:
        """Remove the partial file, if this attempt has one."""
        if self._partial is not None:
            self._remove_directory()

    def _remove_directory(self) -> None:
        with contextlib.suppress(NotFound):
            self._client.delete(self._directory, recursive=True, skip_trash=True)

"""Upload a file that another machine sends in pieces, as a browser does, so that a later piece can continue.

The saved data is always the beginning of the file. Only the sender can compare it with the source. It first names the
source, as by its size and time, and then compares the CRC of what was saved from a source of that name.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from dfs import paths
from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.client.resume.saved_upload import SavedDataLost, SavedUpload
from dfs.client.versioning.lookup import resolved
from dfs.client.write.upload import NO_CALL, Commit
from dfs.client.writer import DfsWriter
from dfs.errors import Conflict, DfsError, NotFound, QuotaExceeded, is_out_of_space
from dfs.net import messages as m
from dfs.net.parts import FileStatus
from dfs.rules.feature_level import LEVEL_SAFE_RESTORES

SOURCE_XATTR: Final = "user.dfs.source"  # of the partial file


class SavedStart(NamedTuple):
    """The beginning of a file that need not be sent again. `crc32c` is hexadecimal."""

    inode: int
    size: int
    crc32c: str


def trashes_replaced(client: NamespaceCalls) -> bool:
    """Return whether the masters can put a replaced file in the trash, which they cannot until an upgrade ends."""
    return core_of(client).has_feature_level(LEVEL_SAFE_RESTORES)


class StreamUpload:
    """One request of an upload to `path`.

    A nonzero `version` replaces that version of the file, which goes to the trash. Its other hard links stay unchanged.
    """

    def __init__(self, client: NamespaceCalls, path: str, version: int = 0) -> None:
        self._client = client
        self._core = core_of(client)
        root_depth = None
        if version:
            with suppress(NotFound):  # the commit reports the conflict
                path = client.realpath(path)
            root_depth = len(paths.split(paths.parent(path)))
        self._commit = m.CommitFile(
            NO_CALL,
            path,
            chunks=(),
            extents=(),
            replication=self._core.replication,
            parents=True,
            attributes=self._core.new_attributes(None),
            version=version,
            root_depth=root_depth,
            trashes_replaced=bool(version),
        )
        self._saved = SavedUpload(client, self._commit)

    def store(self, pieces: Iterator[bytes], size: int) -> FileStatus:
        """Store the whole file, or nothing."""
        self._check(size)
        return self._write(pieces, self._commit.replication, self._commit)

    def prepare(self, source: str, size: int) -> SavedStart | None:
        """Return what is saved of a source, or None if nothing can be. Raise the error that would refuse the rest."""
        if (found := self._find(source)) is None:
            self._saved.discard()
        self._check(size - found.size if found else size)
        if found is None:
            self._saved.create(size, ((SOURCE_XATTR, source.encode()),))
        if (saved := self._saved.status) is None:
            return None
        checksum = self._core.download.checksum(self._saved.path)
        return SavedStart(saved.inode, checksum.size, checksum.value)

    def add(self, pieces: Iterator[bytes], inode: int, offset: int, size: int) -> FileStatus | None:
        """Save data at `offset` of the `SavedStart` with `inode`. Return the file once it has all its `size` bytes.

        If `pieces` raises, what it has yielded is saved first. Data may be sent again, as browsers do by themselves
        after a lost connection. Raise `Conflict` if the saved data has changed.
        """
        failures: list[Exception] = []

        def received() -> Iterator[bytes]:
            nonlocal offset
            try:
                for piece in pieces:
                    offset += len(piece)
                    yield piece
            except Exception as error:  # noqa: BLE001 - raised after the save
                failures.append(error)

        try:
            found = self._saved.find()
            if found is None or found.inode != inode or found.size < offset:
                raise SavedDataLost
            saved = self._saved.save(offset, partial(self._write, received(), found.replication))
            if failures:
                raise failures[0]
            if saved.size > size:
                raise SavedDataLost
            return self._saved.publish() if offset == size else None
        except SavedDataLost:
            raise Conflict(f"the saved part of {self._commit.path!r} was changed or removed; upload it again") from None
        except DfsError as error:
            if isinstance(error, QuotaExceeded) and self._commit.version:  # it may fit if nothing is saved
                raise Conflict(error.message) from None
            if is_out_of_space(error):
                self._saved.discard()
            raise

    def cancel(self, source: str) -> None:
        """Remove the saved data of a source."""
        if self._find(source) is not None:
            self._saved.discard()

    def _find(self, source: str) -> FileStatus | None:
        found = self._saved.find()
        return found if found and (SOURCE_XATTR, source.encode()) in found.xattrs and not found.hole_size else None

    def _check(self, size: int) -> None:
        """Refuse early. The chunks of an upload that only its commit refuses take space until they expire."""
        commit = self._commit
        path = resolved(self._client, commit.path)  # unlike the commit, the check follows no symbolic link
        self._core.ask(m.CheckPut(path, 0, max(0, size), commit.replication, version=commit.version), m.Done)

    def _write(self, pieces: Iterator[bytes], replication: int, commit: Commit) -> FileStatus:
        with DfsWriter(self._core.upload, commit, replication, mode="wb") as writer:
            writer.is_checked = True
            writer.writelines(pieces)
        assert writer.status is not None, "the commit has succeeded"
        return writer.status

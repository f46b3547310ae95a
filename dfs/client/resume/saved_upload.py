"""The part of an upload that is in the cluster already.

Each step is committed at its offset to a partial file, whose holes are what is missing. `ComposeFile` finally publishes
it, with the same effect on the target as the `CommitFile` of an ordinary put. The leader removes a partial file that
nobody continues (dfs.master.files.upload_expiry).

Saving is optional, and never makes a put fail. Nothing is saved for a key that cannot both read and write, for a target
that is a symbolic link, or if a quota has no room for the partial file beside the file that it will replace.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from dfs import errors, paths
from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.client.write.expiry import is_expiry
from dfs.client.write.upload import NO_CALL
from dfs.net import messages as m
from dfs.net.parts import FileStatus, NewAttributes
from dfs.rules.partial_names import partial_file_name, upload_name
from dfs.runtime.log import get_logger

_RIGHTS: Final = m.KeyRights.READ | m.KeyRights.WRITE
_UNUSABLE: Final = (
    errors.AccessDenied,
    errors.InvalidName,
    errors.IsADirectory,
    errors.LimitExceeded,
    errors.NotADirectory,
    errors.NotFound,
)

log = get_logger(__name__)


class SavedDataLost(Exception):
    """Another process has changed or removed the partial file."""


class SavedUpload:
    """The partial file for the target of `commit`. `status` is as of its last change, or None if it has none."""

    def __init__(self, client: NamespaceCalls, commit: m.CommitFile) -> None:
        self._client = client
        self._core = core_of(client)
        self._commit = commit
        name = paths.basename(commit.path)
        self._directory = paths.join(paths.parent(commit.path), upload_name(name))
        self.path = paths.join(self._directory, partial_file_name(name))
        self.status: FileStatus | None = None
        self.step_count = 0  # saved by this object

    def find(self) -> FileStatus | None:
        """Adopt the partial file of an earlier upload, if there is one."""
        self.status = None
        with suppress(*_UNUSABLE):
            self.status = self._core.entry(self.path, with_xattrs=True)
        return self.status

    def is_possible(self) -> bool:
        commit = self._commit
        if self._client.grants().rights_at(commit.path) & _RIGHTS != _RIGHTS:
            return False
        try:
            target = self._core.entry(commit.path)
        except errors.NotFound:
            return True
        updates_other_names = commit.version and commit.root_depth is None and target.link_count > 1
        return not (target.link or updates_other_names)

    def create(self, size: int, xattrs: tuple[tuple[str, bytes], ...] = ()) -> None:
        """Create an empty partial file that can grow to `size` bytes, if that is possible."""
        commit, upload = self._commit, self._core.upload
        private = self._core.new_attributes(NewAttributes(mode=0o600, xattrs=xattrs))
        try:
            if not self.is_possible():
                return
            with suppress(errors.AlreadyExists):
                self._client.make_directory(self._directory, parents=commit.parents, attributes=NewAttributes(0o700))
            empty = m.CommitFile(NO_CALL, self.path, (), (), commit.replication, attributes=private)
            self.status = upload.finish(empty, ())
            upload.check_quota(self.path, size * self.status.replication)
        except errors.QuotaExceeded:
            self._remove()
        except (errors.AlreadyExists, *_UNUSABLE) as error:
            log.info("put_not_resumable", path=commit.path, reason=error.message)

    def save(self, offset: int, send: Callable[[m.WriteRange], FileStatus]) -> FileStatus:
        """Save one step. `send` must add its chunks to the request, and commit it."""
        assert self.status is not None, "the partial file exists"
        try:
            self.status = send(m.WriteRange(NO_CALL, self.path, offset, (), (), self.status.version))
        except errors.QuotaExceeded:
            self._remove()
            raise
        except (errors.Conflict, errors.NotFound) as error:
            if is_expiry(error):
                raise
            raise SavedDataLost from None
        self.step_count += 1
        return self.status

    def publish(self) -> FileStatus:
        """Make the complete partial file the target."""
        saved, commit = self.status, self._commit
        assert saved is not None, "the partial file exists"
        directory = paths.parent(saved.path)  # without symbolic links, which an object tree does not follow
        tree = paths.parent(directory)
        attributes = commit.attributes or NewAttributes()
        if commit.mtime_ms and attributes.mtime_us is None:
            attributes = replace(attributes, mtime_us=commit.mtime_ms * 1000)
        request = m.ComposeFile(
            NO_CALL,
            path=paths.join(tree, paths.basename(commit.path)),
            root_depth=len(paths.split(tree, True)),
            ranges=(m.FileRange(saved.path, saved.version, 0, saved.size),),
            replication=commit.replication,
            overwrite=commit.overwrite,
            attributes=attributes,
            version=commit.version,
            removed=directory,
            trashes_replaced=commit.trashes_replaced,
        )
        try:
            return self._core.change(lambda call: replace(request, call=call), m.StatReply).status
        except errors.Conflict, errors.NotFound:
            if (found := self.find()) is not None and found.version == saved.version:
                raise  # the target has changed
            raise SavedDataLost from None

    def discard(self) -> None:
        """Remove the partial file, if this object has one."""
        if self.status is not None:
            self._remove()

    def _remove(self) -> None:
        self.status = None
        with suppress(errors.NotFound, errors.AccessDenied):
            self._client.delete(self._directory, recursive=True, skip_trash=True)

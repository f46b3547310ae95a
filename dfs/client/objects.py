"""A directory tree as a flat store of objects with keys, for programs such as the S3 gateway."""

import io
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from stat import S_ISDIR, S_ISREG
from typing import Final, NamedTuple

from msgspec.structs import replace

from dfs import paths
from dfs.client.calls.batches import Outcome, delete_all, in_batches, outcomes_of
from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.client.parallel import Cancellation, in_order
from dfs.client.plan import located_in
from dfs.client.read.adoption import adopt
from dfs.client.read.open_file import DfsFile
from dfs.client.read.revisions import opening_request
from dfs.client.write.upload import NO_CALL
from dfs.client.writer import DfsWriter
from dfs.errors import (
    AccessDenied,
    DfsError,
    InvalidArgument,
    InvalidName,
    IsADirectory,
    LinkLoop,
    NotADirectory,
    NotFound,
)
from dfs.net import messages as m
from dfs.net.directory_keys import is_directory_key
from dfs.net.messages import ABSENT, FileRange
from dfs.net.parts import FileStatus, NewAttributes
from dfs.net.stamps import NULL_ID, LockMode, Stamp, VersionLock, stamp_of, stored_stamp
from dfs.rules.checksum import Buffer
from dfs.rules.ids import ChunkHandle
from dfs.rules.key_order import common_prefix, start_after
from dfs.rules.partial_names import is_in_saved_upload
from dfs.runtime.clock import Deadline

__all__ = ["ABSENT", "FileRange", "KeyPage", "KeyVersion", "ObjectTree", "VersionPage"]

type _Test = Callable[[str, str, FileStatus], bool]
SEALS_MAX: Final = 8  # concurrent requests to seal the files of a listing
SEAL_WAIT_S: Final = 10.0  # per page of a listing; well below the read timeout of S3 clients


@dataclass(frozen=True, slots=True)
class KeyPage:
    """A page of a listing: (key, status) of objects, and common prefixes. Both are sorted."""

    objects: list[tuple[str, FileStatus]]
    prefixes: list[str]
    has_more: bool

    @property
    def last(self) -> str:
        """The greatest key or prefix, after which the next page starts."""
        return max([self.objects[-1][0] if self.objects else "", *self.prefixes[-1:]])


class KeyVersion(NamedTuple):
    """A version or a delete marker of a key. `is_latest` marks the newest of the key."""

    key: str
    status: FileStatus
    stamp: Stamp
    is_latest: bool


@dataclass(frozen=True, slots=True)
class VersionPage:
    """A page of versions, sorted by key and then newest first, and of common prefixes."""

    versions: list[KeyVersion]
    prefixes: list[str]
    has_more: bool

    @property
    def last(self) -> tuple[str, str]:
        """The last key and a position among its versions, or the last prefix and "". The next page starts after it."""
        version = "", ""
        if self.versions:  # unlike the ID `null`, a time remains a position after its version is deleted
            stamp = stored_stamp(self.versions[-1].status.xattrs)
            version = self.versions[-1].key, NULL_ID if stamp is None else Stamp(stamp.time_us).version_id
        return max([version, *((prefix, "") for prefix in self.prefixes[-1:])])


class ObjectTree:
    """The files below the directory `root`, addressed by key; see `DfsClient.objects`.

    A key is a normalized relative path; one that ends with a slash is a directory. No call follows a symbolic link or
    creates `root`. Other missing directories are created as needed, and are removed with their last entry.

    `version` is the precondition of a write: 0 for none, `ABSENT` if the key must not exist (else `AlreadyExists`), or
    the version of the file to replace (else `Conflict`). `lock` locks the new version of a file, and raises
    `InvalidArgument` unless its directory has object lock.

    A lookup first seals any records that were appended to the file, so that its version and modification time identify
    its content.
    """

    def __init__(self, client: NamespaceCalls, root: str) -> None:
        self._core, self.root, self._depth = core_of(client), root, len(paths.split(root))

    def path_of(self, key: str) -> str:
        """Return the path of a key; raise `InvalidName` if the key is not normalized."""
        path = paths.join(self.root, key.removesuffix("/"))
        if not key or len(paths.split(path)) == self._depth:
            raise InvalidName(f"{key!r} is not a valid key")
        return path

    def stat(self, key: str) -> FileStatus:
        """Return the status of a file, or of a directory if the key ends with a slash; raise `NotFound`."""
        return self._status(key, _is_entry)

    def head(self, key: str) -> FileStatus:
        """Like `stat`, but find a directory only if `list_keys` shows it as a key, as HeadObject does in S3."""
        return self._status(key, _is_object)

    def _status(self, key: str, accepts: _Test) -> FileStatus:
        reply = self._stat(key, self._core.stale_ms, accepts)
        if not reply.is_open:
            return reply.status
        path = reply.status.path
        request = m.Locate(path, takes_inline=True, knows_holes=True, offset=0)
        for tail in self._core.ask(request, m.LocateReply).tail:
            self._core.ask(m.CloseTail(path, tail.handle), m.Done)
        return self._stat(key, 0, accepts).status

    def _stat(self, key: str, stale_ms: int, accepts: _Test) -> m.StatReply:
        path = self.path_of(key)
        try:
            reply = self._look(m.Stat(path, stale_ms, is_itself=True), m.StatReply)
        except NotADirectory, LinkLoop:
            raise _missing(path) from None
        if not accepts(key, path, reply.status):
            raise _missing(path)
        return reply

    def _look[T: m.Message](self, request: m.Stat | m.ListObjects, reply: type[T]) -> T:
        return (
            self._core.look(request, reply)
            if request.stale_ms == self._core.stale_ms
            else self._core.ask(request, reply)
        )

    def open(self, key: str) -> DfsFile:
        """Open a regular file for reading; raise `NotFound`."""
        file = self._open(key)
        if file.is_sealed:
            return file
        file.close()
        status = self.stat(key)
        file = self._open(key)
        if file.is_sealed and file.status.version >= status.version:
            return file
        file.close()  # more records have arrived since the request began
        return self._core.download.assume(status.path, status, [])

    def _open(self, key: str) -> DfsFile:
        path = self.path_of(key)
        try:
            file = self._core.download.open(path)
        except NotADirectory, IsADirectory, LinkLoop, InvalidArgument:  # the last: a device or a FIFO
            raise _missing(path) from None
        if file.status.path != path or key.endswith("/"):
            file.close()
            raise _missing(path)
        return file

    def list_keys(
        self, prefix: str = "", *, after: str = "", delimiter: str = "", limit: int = 1000, hidden: str = ""
    ) -> KeyPage:
        """Return up to `limit` keys that begin with `prefix` and sort after `after`, in the order of their UTF-8 bytes.

        The listing has regular files, directories that were stored with `put`, and empty directories. It omits a
        directory that is only left over from deleted objects. The keys that contain `delimiter` after the prefix are
        reported once, as their common prefix. `hidden` skips entries of that name, and unfinished uploads.
        """
        above = prefix[: prefix.rfind("/") + 1]  # the masters list the deepest directory that the prefix names
        start = _relative(start_after(after, prefix, delimiter), above)
        if (path := self._listed_directory(above, prefix, hidden)) is None:
            return KeyPage([], [], False)
        objects: list[tuple[str, FileStatus]] = []
        prefixes: list[str] = []
        while start is not None and (room := limit + 1 - len(objects) - len(prefixes)) > 0:
            count, stale_ms = min(room, m.OBJECTS_PAGE_MAX), self._core.stale_ms
            fields = prefix[len(above) :], start, delimiter, count, hidden, stale_ms
            reply = self._sealed_page(m.ListObjects(path, self._depth, *fields, with_tails=True), m.ListObjectsReply)
            objects += [(above + entry.path, entry) for entry in reply.entries]
            prefixes += [above + common for common in reply.prefixes]
            start = reply.next
        page = KeyPage(objects, prefixes, len(objects) + len(prefixes) > limit)
        if page.has_more:  # drop the entry that was fetched to find this out
            (prefixes if prefixes and prefixes[-1] == page.last else objects).pop()
        return page

    def list_versions(
        self,
        prefix: str = "",
        *,
        after: tuple[str, str] = ("", ""),
        delimiter: str = "",
        limit: int = 1000,
        hidden: str = "",
        is_exact: bool = False,
    ) -> VersionPage:
        """Like `list_keys`, with all versions and delete markers. With `is_exact`, list only the key `prefix`.

        `after` is a key and a version ID, or a key and "" to skip all of its versions.
        """
        above, (key, after_id) = prefix[: prefix.rfind("/") + 1], after
        if "\0" in key or not key.startswith(prefix) or common_prefix(key, prefix, delimiter):
            after_id = ""
        start = _relative(key if after_id else start_after(key, prefix, delimiter), above)
        path = self._listed_directory(above, prefix, hidden)
        versions: list[KeyVersion] = []
        prefixes: list[str] = []
        while path and start is not None and (room := limit + 1 - len(versions) - len(prefixes)) > 0:
            inner, count, stale_ms = prefix[len(above) :], min(room, m.OBJECTS_PAGE_MAX), self._core.stale_ms
            request = m.ListVersions(path, self._depth, inner, start, delimiter, count, hidden, stale_ms)
            request = replace(request, with_tails=True, after_id=after_id, is_exact=is_exact)
            reply = self._sealed_page(request, m.ListVersionsReply)
            for entry, is_latest in zip(reply.entries, reply.latest, strict=True):
                versions.append(KeyVersion(above + entry.path, entry, stamp_of(entry), is_latest))
            prefixes += [above + common for common in reply.prefixes]
            start, after_id = reply.next, reply.after_id
        page = VersionPage(versions, prefixes, len(versions) + len(prefixes) > limit)
        if page.has_more:  # drop the entry that was fetched to find this out
            (versions if page.last[1] else prefixes).pop()
        return page

    def _listed_directory(self, above: str, prefix: str, hidden: str) -> str | None:
        """Return the path of the directory key `above`, or None if no key can begin with `prefix`."""
        if "\0" in prefix or (hidden and (hidden in above.split("/") or is_in_saved_upload(above))):
            return None
        try:
            return self.path_of(above) if above else self.root
        except InvalidName:
            return None

    def _sealed_page[PageT: m.ListObjectsReply](self, request: m.ListObjects, kind: type[PageT]) -> PageT:
        """Return a page of a listing, after sealing the open tails of its files.

        A file whose tail cannot be sealed in time is listed without it, so that it does not hide the other keys.
        """
        reply = self._look(request, kind)
        if not reply.tails:
            return reply
        deadline = Deadline.after(min(SEAL_WAIT_S, self._core.timeout_s))

        def seal(tail: tuple[str, ChunkHandle]) -> None:
            with suppress(DfsError):
                if not deadline.has_passed:
                    self._core.masters.call(m.CloseTail(paths.join(request.path, tail[0]), tail[1]), m.Done, deadline)

        list(in_order(seal, reply.tails, Cancellation(), workers=SEALS_MAX, window=len(reply.tails)))
        return self._look(replace(request, stale_ms=0), kind)

    def put(
        self,
        key: str,
        content: Buffer,
        *,
        attributes: NewAttributes | None = None,
        version: int = 0,
        lock: VersionLock | None = None,
    ) -> FileStatus:
        """Store bytes atomically. A key that ends with a slash creates a directory, and takes no content."""
        core = self._core
        if not key.endswith("/"):
            return core.upload.store(
                io.BytesIO(content), self._commit(key, attributes, version, lock), core.replication
            )
        if len(content):
            raise InvalidArgument(f"{key!r} ends with a slash, so it is a directory and cannot have content")
        fields = self.path_of(key), self._depth, version != ABSENT, core.new_attributes(attributes)
        return core.change(lambda call: m.PutDirectory(call, *fields), m.StatReply).status

    def create(self, key: str, *, version: int = 0, buffer_size: int = 0, lock: VersionLock | None = None) -> DfsWriter:
        """Return a writer for a file. Closing it stores nothing; call its `commit` afterwards.

        A nonzero `buffer_size` bounds the writer's memory in bytes, by making its chunks smaller.
        """
        upload, commit = self._core.upload, self._commit(key, None, version, lock)
        return DfsWriter(upload, commit, commit.replication, mode="wb", waits=True, buffer_size=buffer_size)

    def compose(
        self,
        key: str,
        ranges: Sequence[FileRange],
        *,
        attributes: NewAttributes | None = None,
        version: int = 0,
        removed: str = "",
        lock: VersionLock | None = None,
    ) -> FileStatus:
        """Make a file of up to 10,000 ranges of other files, atomically and without transferring data.

        The ranges have full paths and may lie outside the tree. Raise `Conflict` if a source has another version than
        its range names. The directory with the full path `removed`, if given, is deleted permanently in the same step.
        """
        commit = self._commit(key, attributes, version, lock)
        fields = commit.path, self._depth, tuple(ranges), commit.replication, commit.overwrite, commit.attributes
        return self._core.change(
            lambda call: m.ComposeFile(call, *fields, commit.version, removed, lock), m.StatReply
        ).status

    def delete_many(self, keys: Iterable[str] | Mapping[str, int], *, skip_trash: bool = False) -> dict[str, DfsError]:
        """Delete keys in batches, and return the error of each that failed. A mapping gives the expected versions.

        Files go to the trash unless `skip_trash` is set. A directory is removed as soon as it is empty.
        """
        entries: dict[str, m.DeletedEntry] = {}
        failures: dict[str, DfsError] = {}
        for key, version in (keys if isinstance(keys, Mapping) else dict.fromkeys(keys, 0)).items():
            try:
                entries[key] = m.DeletedEntry(self.path_of(key), version, key.endswith("/"))
            except InvalidName as error:
                failures[key] = error
        request = m.DeleteMany(NO_CALL, (), self._depth, skip_trash)
        outcomes = in_batches(list(entries.values()), partial(self._delete, request))
        return failures | {key: it for key, it in zip(entries, outcomes, strict=True) if isinstance(it, DfsError)}

    def delete_versions(
        self,
        entries: Sequence[m.DeletedVersion],
        *,
        skip_trash: bool = False,
        bypass: bool = False,
    ) -> list[DfsError | str]:
        """Delete versions and keys by their full paths, in order.

        Return for each its error, or else the ID of the delete marker that it added or deleted, or "". A locked version
        gives `NotPermitted`. `bypass` overrides the governance mode, for which an access key needs the govern right.
        """
        return in_batches(
            entries, partial(self._delete, m.DeleteVersions(NO_CALL, (), self._depth, skip_trash, bypass))
        )

    def change_version(
        self,
        key: str,
        version_id: str = "",
        *,
        retention: tuple[LockMode, int] | None = None,
        is_held: bool | None = None,
        xattrs: Iterable[tuple[str, bytes | None]] = (),
        bypass: bool = False,
    ) -> FileStatus:
        """Change the retention (mode and end in ms), legal hold or S3 attributes of a version, by default the current.

        Raise `NotPermitted` if that weakens its lock. `bypass` permits it for a legal hold and the governance mode.
        """
        path, depth = self.path_of(key), self._depth
        request = m.ChangeVersion(NO_CALL, path, depth, version_id, retention, is_held, tuple(xattrs), bypass)
        return self._core.change(lambda call: replace(request, call=call), m.StatReply).status

    def remove(self, *, hidden: str = "") -> None:
        """Permanently delete the root, atomically, if it has no files and no directories that were stored with `put`.

        Otherwise raise `DirectoryNotEmpty`. Directories named `hidden` are deleted with their contents.
        """
        request = m.DeleteMany(NO_CALL, (), self._depth, skip_trash=True, hidden=hidden)
        if isinstance(outcome := self._delete(request, (m.DeletedEntry(self.root, is_directory=True),))[0], DfsError):
            raise outcome

    def _delete(self, template: m.DeleteMany | m.DeleteVersions, entries: tuple[m.DeletedEntry, ...]) -> list[Outcome]:
        kind = m.DeleteVersionsReply if isinstance(template, m.DeleteVersions) else m.CommitManyReply
        try:
            reply = self._core.change(lambda call: replace(template, call=call, entries=entries), kind)
        except (AccessDenied, InvalidName) as error:  # one entry has caused the refusal of the whole request
            return [error] if len(entries) == 1 else [self._delete(template, (it,))[0] for it in entries]
        return outcomes_of(reply, len(entries))

    def _commit(
        self, key: str, attributes: NewAttributes | None, version: int, lock: VersionLock | None
    ) -> m.CommitFile:
        if key.endswith("/"):
            raise InvalidArgument(f"{key!r} ends with a slash, so it is a directory and cannot have content")
        new, replication = self._core.new_attributes(attributes), self._core.replication
        return m.CommitFile(
            NO_CALL,
            self.path_of(key),
            (),
            (),
            replication,
            version != ABSENT,
            True,
            0,
            new,
            max(0, version),
            self._depth,
            lock=lock,
        )


# --- for the gateways; these functions are not part of the public API


def check_put(client: NamespaceCalls, root: str, key: str, size: int, version: int) -> None:
    """Raise the error that storing `size` bytes with `ObjectTree.put` would raise now."""
    core = core_of(client)
    path = ObjectTree(client, root).path_of(key)
    request = m.CheckPut(path, len(paths.split(root)), size, core.replication, version != ABSENT, max(0, version))
    core.ask(request, m.Done)


def expire_objects(
    client: NamespaceCalls, root: str, entries: tuple[m.ExpiredEntry, ...], rules: bytes, skip_trash: bool
) -> list[Outcome]:
    """Delete the objects that have not changed. Raise `Conflict` unless `root` still has the lifecycle `rules`."""
    request = m.ExpireObjects(NO_CALL, entries, len(paths.split(root)), rules, skip_trash)
    return delete_all(core_of(client).change, request)


def expire_versions(
    client: NamespaceCalls, root: str, entries: tuple[m.DeletedVersion, ...], rules: bytes, skip_trash: bool
) -> list[Outcome]:
    """Like `expire_objects`, for versions that are not current, and for delete markers that hide nothing."""
    request = m.DeleteVersions(NO_CALL, entries, len(paths.split(root)), skip_trash, only_old=True, rules=rules)
    return delete_all(core_of(client).change, request)


def adopt_file(node: NamespaceCalls, file: DfsFile) -> DfsFile:
    """Return a reader with the cluster secret of `node` for a sealed file that an access key has opened."""
    core = core_of(node)
    return adopt(file, core.download, core.key)


async def try_stat(client: NamespaceCalls, root: str, key: str) -> FileStatus | None:
    """`ObjectTree.head` for an event loop. Return None unless one request settles it; then call that method."""
    core = core_of(client)
    path = ObjectTree(client, root).path_of(key)
    reply = await core.leader_channel().ask(m.Stat(path, 0, is_itself=True), m.StatReply)
    return reply.status if reply and not reply.is_open and _is_object(key, path, reply.status) else None


async def try_open(client: NamespaceCalls, root: str, key: str) -> DfsFile | None:
    """`ObjectTree.open` for an event loop. Return None unless one request settles it; then call that method.

    Reads of the file block as usual.
    """
    core = core_of(client)
    if key.endswith("/"):
        return None
    path = ObjectTree(client, root).path_of(key)
    reply = await core.leader_channel().ask(opening_request(path), m.LocateReply)
    if reply is None or reply.tail or not _is_object(key, path, reply.status):
        return None
    return core.download.assume(path, reply.status, located_in(reply), retain=True)


def _is_entry(key: str, path: str, status: FileStatus) -> bool:
    """Whether a lookup of `path` has found the key's file or directory. After a symbolic link, it has not."""
    return status.path == path and (S_ISDIR if key.endswith("/") else S_ISREG)(status.mode)


def _is_object(key: str, path: str, status: FileStatus) -> bool:
    """Like `_is_entry`, for the keys that a listing has."""
    if not key.endswith("/"):
        return _is_entry(key, path, status)
    is_empty = not status.file_count and not status.directory_count
    return _is_entry(key, path, status) and is_directory_key(status.xattrs, is_empty=is_empty)


def _relative(start: str | None, above: str) -> str | None:
    """Return where a listing of the directory key `above` starts, or None if `start` follows all of its keys."""
    if start is None or start.startswith(above):
        return start and start[len(above) :]
    return "" if start < above else None


def _missing(path: str) -> NotFound:
    return NotFound(f"{paths.shown(path)} does not exist as an object")

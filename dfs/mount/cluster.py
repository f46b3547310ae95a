"""What the mount asks of the cluster beyond `DfsClient`: changes of one file stored and committed, and attributes."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple, Self, TypeVar

from msgspec.structs import astuple, replace

from dfs import errors, paths
from dfs.client import ClusterAccess, DfsClient
from dfs.client.appender import Appender
from dfs.client.attributes import told
from dfs.client.locks import LockHolder
from dfs.client.open_file import DfsFile
from dfs.client.parallel import Cancellation
from dfs.client.rpc.masters import Masters
from dfs.client.servers import room
from dfs.client.write.sources import opened
from dfs.client.write.upload import NO_CALL
from dfs.clock import Deadline
from dfs.mount.calls import CallNotes
from dfs.mount.changes import Changes, Part, Range, Region, close_ones
from dfs.mount.protocol import Attributes
from dfs.mount.truncation import Erase, Extent, Layout, resolve
from dfs.net import messages as m
from dfs.net.blocking import expect
from dfs.net.parts import HOLE_NUMBER, FileLock, FileStatus, Kind, NewAttributes, NewChunk, NewExtent

DEVICE_XATTR: Final = "system.dfs.device"  # which one a special file stands for, as "major:minor"
CONFLICTS_MAX: Final = 50  # changes by others that one commit gives way to; each time somebody got on
T = TypeVar("T", bound=m.Message)
GAP_SIZE_MAX: Final = 64 * 1024  # bytes of zeros between written ones that are stored as they are, not as a hole


def attributes_of(status: FileStatus, inode: int) -> Attributes:
    """Return what `stat` tells of a file or directory; the time of the last access is not kept."""
    size = 0 if status.kind is Kind.DIRECTORY else status.size
    mtime_ns, ctime_ns = status.mtime_us * 1000, status.ctime_us * 1000
    device = _device(dict(status.xattrs).get(DEVICE_XATTR, b"")) if status.xattrs else 0
    return Attributes(inode, size, mtime_ns, mtime_ns, ctime_ns, status.mode, 1, status.uid, status.gid, device)


def _device(name: bytes) -> int:
    """Return the number of a device, 0 for what names none."""
    major, _, minor = name.partition(b":")
    return os.makedev(int(major), int(minor)) if major.isdigit() and minor.isdigit() else 0


class GrowingStatus(FileStatus, frozen=True, array_like=True, gc=False):
    """That of a file with an open tail: it becomes longer, of which the masters do not hear."""


def growing(status: FileStatus) -> GrowingStatus:
    return GrowingStatus(*astuple(status))


def is_growing(listed: FileStatus) -> bool:
    """Whether a listed file has an open tail: its size counts what is in there, and what is stored does not."""
    is_file = listed.kind is Kind.FILE and not listed.link
    return is_file and listed.size * listed.replication != listed.stored_size


def status_of(reader: DfsFile) -> FileStatus:
    """Return the status of a file as it was opened; one with records in an open tail is known to grow."""
    return growing(reader.status) if reader._sealed_size < reader.size else reader.status


def _extents_of(reply: m.LocateReply) -> tuple[Extent, ...]:
    return tuple(Extent(one.handle if any(one.handle) else b"", one.chunk_offset, one.length) for one in reply.extents)


class Committed(NamedTuple):
    """A file after changes were committed. `is_alone`: nobody else has changed it since it was looked at before."""

    status: FileStatus
    is_alone: bool


@dataclass(slots=True)
class _Stored:
    """Bytes on their way into a file: chunks, and what of them stands there in order."""

    chunks: list[NewChunk]
    extents: list[NewExtent]


class _Located(Masters):
    """Answers where the bytes of one file are, which has no name any more."""

    def __init__(self, reply: m.LocateReply) -> None:
        self._reply = reply

    def call(self, message: m.Message, reply: type[T], _deadline: Deadline, *, is_patient: bool = True) -> T:  # noqa: ARG002
        """Answer `Locate` as the masters did."""
        known = self._reply
        if not isinstance(message, m.Locate) or 0 < len(known.extents) <= message.first_extent:
            raise errors.NotFound(f"{known.status.path!r} was deleted")
        passed, left = known.extents[: message.first_extent], known.extents[message.first_extent :]
        offset = known.first_offset + sum(extent.length for extent in passed)
        return expect(replace(known, first_offset=offset, extents=left), reply)


class MountClient(DfsClient):
    """Thread-safe. `notes`: of the calls that make changes."""

    def __init__(self, access: ClusterAccess, *, timeout_s: float, notes: CallNotes | None = None) -> None:
        super().__init__(access, timeout_s=timeout_s)
        self._notes = notes
        if notes is not None:
            self._calls.send = notes.through(self._calls.send)

    def __enter__(self) -> Self:
        return self

    def locate(self, path: str) -> bytes:
        """Return where the bytes of a file are, for `reopen`."""
        return m.encode(self._ask(m.Locate(path, 0, takes_inline=True, knows_holes=True), m.LocateReply))

    def reopen(self, located: bytes) -> DfsFile:
        """Open a file for reading, whatever has become of its name."""
        reply = expect(m.decode(m.LocateReply.type_code, located), m.LocateReply)
        return dataclasses.replace(self._download, _masters=_Located(reply)).open(reply.status.path)

    @property
    def lock_holder(self) -> LockHolder:
        """The locks of this client."""
        return self._locks

    def held_locks(self) -> tuple[FileLock, ...]:
        """Return the locks that the masters hold for this client."""
        return self._ask(m.ListLocks(self._locks.id), m.ListLocksReply).locks

    def look(self, path: str) -> FileStatus:
        """Return what is at a path, of a symbolic link about itself; raise `NotFound`."""
        reply = self._ask(m.Stat(path, is_itself=True), m.StatReply)
        if reply.is_open:
            return growing(told(self._download.status(path), path))
        return told(reply.status, path)

    def layout(self, path: str) -> Layout | None:
        """Return the extents of a file, or None if it has an open tail or more extents than fit in one reply."""
        reply = self._ask(m.Locate(path, 0, takes_inline=True, knows_holes=True), m.LocateReply)
        return None if reply.has_more or reply.tail else Layout(told(reply.status, path), _extents_of(reply))

    def _sealed_layout(self, path: str) -> Layout:
        """Return all extents of a file, without an open tail. Raise `Conflict` if the file changes meanwhile."""
        extents: list[Extent] = []
        version = 0
        while True:
            locate = m.Locate(path, len(extents), version, takes_inline=True, knows_holes=True)
            reply = self._ask(locate, m.LocateReply)
            extents += _extents_of(reply)
            version = reply.status.version
            if not reply.has_more:
                return Layout(told(reply.status, path), tuple(extents))

    def changes_since(self, feed: int, after: int, wait_ms: int, timeout_s: float) -> m.FollowChangesReply:
        """Wait for changes that others make after the change number `after` of a feed."""
        message = m.FollowChanges(feed, after, self._calls.session_id, wait_ms)
        return self._masters.call(message, m.FollowChangesReply, Deadline.after(timeout_s), is_patient=False)

    def xattrs(self, path: str) -> tuple[tuple[str, bytes], ...]:
        """Return the extended attributes of what is at a path."""
        return self._ask(m.Stat(path, is_itself=True, with_xattrs=True), m.StatReply).status.xattrs

    def require_attributes(self) -> None:
        """Raise `Unsupported` when the cluster is of an earlier release, which keeps no modes and owners."""
        self._require_attributes()

    def make(self, path: str, attributes: NewAttributes, link: bytes = b"") -> FileStatus:
        """Make an empty file, or a symbolic link to `link`; raise `AlreadyExists`."""
        return self._change(lambda call: m.CreateFile(call, path, attributes, True, False, link), m.StatReply).status

    def unlink(self, path: str, inode: int = 0, *, skip_trash: bool = False) -> None:
        """Delete a file; raise `Conflict` if `inode` is given and the file has another one."""
        self._change(lambda call: m.Delete(call, path, skip_trash=skip_trash, inode=inode), m.DeleteReply)

    def move(self, source: str, target: str, inode: int = 0, *, overwrite: bool) -> FileStatus:
        """Rename a file or directory; raise `Conflict` if `inode` is given and the source has another one."""
        source, target = paths.normalise(source), paths.normalise(target)
        return self._change(lambda call: m.Rename(call, source, target, overwrite, inode), m.StatReply).status

    def apply(
        self,
        path: str,
        before: FileStatus,
        changes: Changes,
        new: NewAttributes,
        *,
        mtime_us: int,
        chunk_size: int,
        tried_size: int = 0,
        emptied: Layout | None = None,
        is_cut_refused: bool = False,
    ) -> Committed:
        """Store changes of the file whose status was `before`, and commit them with new attributes.

        What others changed in the same file meanwhile stays, where nothing was written here. Raise `Conflict` when
        another file is at the path, or none. A whole new content is committed at once. `tried_size`: the largest
        that earlier tries would have given to the file, which failed and may have got there all the same, or half: it
        must be cut again where its program has cut it since.

        `emptied`: the version that the changes truncated to size 0; data stored since then is kept. `is_cut_refused`:
        the program got an error for the truncation, which therefore applies only if the file is unchanged.
        """
        try:
            again = [] if self._notes is None else self._notes.again  # then an earlier server has looked
            if not again and tried_size > changes.cut_to:
                now = self._same(before, self.look(path))
                before = now if now.size <= tried_size else before  # what they stored behind `kept` is to go
            is_cut = changes.kept < before.size
            is_cut |= any(isinstance(call, m.Truncate) and call.size == changes.kept for call in again)
            done = Committed(before, is_alone=True)
            whole = replace(new, mtime_us=mtime_us if new.mtime_us is None else new.mtime_us)
            is_forced = is_cut and emptied is None and not is_cut_refused
            tries = CONFLICTS_MAX if is_forced else 1
            try:
                if not changes.kept:
                    return self._replace(path, before, changes.regions(), whole, chunk_size, tries)
                if is_cut:
                    done = Committed(self._cut(path, before, changes.kept, tries), is_alone=False)
            except errors.Conflict:
                if is_forced:
                    raise
                done = Committed(self._same(before, self.look(path)), is_alone=False)  # another client wrote first
                if emptied is not None and not changes.kept:
                    status, is_complete = self._truncate_late(path, emptied, changes, whole, chunk_size)
                    done = Committed(status, is_alone=False)
                    if is_complete:
                        return done
            for regions in close_ones(changes.regions()):
                done = self._write_regions(path, done, regions, changes.kept, chunk_size)
            if new != NewAttributes():
                status = self.set_attributes(path, new, follow_symlinks=False, inode=before.inode)
                done = Committed(status, done.is_alone and status.version == done.status.version)
            return done
        except errors.NotFound:
            raise errors.Conflict(f"{path!r} was deleted or renamed by somebody while it was written here") from None

    def _truncate_late(
        self, path: str, emptied: Layout, changes: Changes, new: NewAttributes, chunk_size: int
    ) -> tuple[FileStatus, bool]:
        """Remove the bytes of `emptied` from a file that another client has changed since.

        Return the new status, and whether `changes` and `new` were committed in the same step.
        """
        for _ in range(CONFLICTS_MAX):
            try:
                now = self._sealed_layout(path)
                status, plan = self._same(emptied.status, now.status), resolve(emptied, now)
                if isinstance(plan, Erase):
                    return self._erase(path, status, plan), False
                appended = self._read_regions(path, status, plan.appended, changes.size, chunk_size)
                regions = itertools.chain(changes.regions(), appended)
                return self._replace(path, status, regions, new, chunk_size, tries=1).status, True
            except errors.Conflict:
                self._same(emptied.status, self.look(path))
        raise errors.Conflict(f"{path!r} changes too often to be truncated")

    def _erase(self, path: str, status: FileStatus, plan: Erase) -> FileStatus:
        """Apply `plan` to the version of `status`; raise `Conflict` if the file has another one."""
        with contextlib.nullcontext() if self._notes is None else self._notes.unrecorded():
            for offset, length in plan.holes:
                status = self.punch_hole(path, offset, length, version=status.version)
            return self._cut(path, status, plan.size, tries=1) if plan.size < status.size else status

    def _read_regions(
        self, path: str, status: FileStatus, source: Range, target: int, chunk_size: int
    ) -> Iterator[Region]:
        """Yield a range of the version of `status`, one chunk at a time, as regions that start at offset `target`."""
        file, (start, length) = self.open(path), source
        if file.version != status.version:
            raise errors.Conflict(f"{path!r} changed while it was being truncated")
        for done in range(0, length, chunk_size):
            data = file.read_at(start + done, min(chunk_size, length - done))
            yield Region(target + done, [Part(target + done, len(data), memoryview(data))])

    def _replace(
        self, path: str, before: FileStatus, regions: Iterable[Region], new: NewAttributes, chunk_size: int, tries: int
    ) -> Committed:
        """Replace the content of a file with contiguous regions, atomically."""
        stored = _Stored([], [])
        for region in regions:
            self._store(stored, path, region.parts, before.replication, chunk_size)
        chunks, extents = tuple(stored.chunks), tuple(stored.extents)

        def commit(version: int) -> FileStatus:
            message = m.CommitFile(
                NO_CALL, path, chunks, extents, before.replication, overwrite=True, attributes=new, version=version
            )
            return self._change(lambda call: replace(message, call=call), m.StatReply).status

        return self._commit(path, before, commit, tries)

    def _write_regions(
        self, path: str, done: Committed, regions: list[Region], kept: int, chunk_size: int
    ) -> Committed:
        """Put regions over what is there; several with what lies between them by one call, if nobody changes that."""
        if len(regions) > 1 and done.is_alone:
            with contextlib.suppress(errors.Conflict):
                if (again := self._write_again(regions)) is not None:
                    return Committed(self._same(done.status, again), is_alone=True)
                if (joined := self._joined(path, done.status, regions)) is not None:
                    return self._write(path, done, joined, chunk_size, tries=1)
            done = Committed(done.status, is_alone=False)
        for region in regions:
            done = self._write_region(path, done, region, kept, chunk_size)
        return done

    def _write_again(self, regions: list[Region]) -> FileStatus | None:
        """Repeat the one call by which an earlier server wrote regions with what lies between them, if it did: it may
        have happened, and others may have written over them since."""
        offset, last = regions[0].offset, regions[-1]
        made = None if self._notes is None else self._notes.write_again(offset, last.offset + last.length - offset)
        return None if made is None else self._change(lambda call: replace(made, call=call), m.StatReply).status

    def _joined(self, path: str, status: FileStatus, regions: list[Region]) -> Region | None:
        """Return regions as one, with the bytes between them as they are in the version of `status`; None when these
        cannot be read, which must not keep what was written from being stored."""
        file = self.open(path)
        if (file.status.inode, file.version) != (status.inode, status.version):
            raise errors.Conflict(f"{path!r} was changed by somebody while it was written here")
        ends = [region.offset + region.length for region in regions]
        gaps = [(end, after.offset - end) for end, after in zip(ends, regions[1:], strict=False)]
        try:
            found = file.read_ranges(gaps)
        except errors.DfsError:
            return None
        between = [Part(*gap, memoryview(data)) for gap, data in zip(gaps, found, strict=True)]
        parts = [part for region in regions for part in region.parts]
        return Region(regions[0].offset, sorted([*parts, *between], key=lambda part: part.offset))

    def _write_region(self, path: str, done: Committed, region: Region, kept: int, chunk_size: int) -> Committed:
        """Put one region over what is there; zeros that nobody wrote only behind the end, which is at `kept`."""
        if not any(part.is_zero for part in region.parts):
            return self._write(path, done, region, chunk_size)
        if done.status.size <= kept:
            try:
                return self._write(path, done, region, chunk_size, tries=1)
            except errors.Conflict:
                done = Committed(self._same(done.status, self.look(path)), is_alone=False)
        for written in region.written():  # others write behind the end, too
            done = self._write(path, done, written, chunk_size)
        return self._lengthen(path, done, region.offset + region.length)

    def _lengthen(self, path: str, done: Committed, size: int) -> Committed:
        """Make a file at least so long."""
        for _ in range(CONFLICTS_MAX):
            if done.status.size >= size:
                return done
            try:
                return Committed(self._cut(path, done.status, size, tries=1), is_alone=False)
            except errors.Conflict:
                done = Committed(self._same(done.status, self.look(path)), is_alone=False)
        raise errors.Conflict(f"{path!r} changes so often that it could not be made longer")

    def _write(
        self, path: str, done: Committed, region: Region, chunk_size: int, tries: int = CONFLICTS_MAX
    ) -> Committed:
        """Put one region over what is there."""
        before, offset, stored = done.status, region.offset, _Stored([], [])
        self._store(stored, path, region.parts, before.replication, chunk_size)
        chunks, extents = tuple(stored.chunks), tuple(stored.extents)

        def commit(version: int) -> FileStatus:
            return self._change(
                lambda call: m.WriteRange(call, path, offset, chunks, extents, version), m.StatReply
            ).status

        status, is_alone = self._commit(path, before, commit, tries)
        merged = self._merged(path, status)
        return Committed(merged, is_alone and done.is_alone and merged is status)

    def _cut(self, path: str, before: FileStatus, size: int, tries: int = CONFLICTS_MAX) -> FileStatus:
        def commit(version: int) -> FileStatus:
            return self._change(lambda call: m.Truncate(call, path, size, version), m.StatReply).status

        return self._commit(path, before, commit, tries).status

    def cut(self, path: str, before: FileStatus, size: int) -> None:
        """Cut a file that nobody has changed since it had the status `before`; raise `Conflict` otherwise."""
        self._cut(path, before, size, tries=1)

    def free_range(self, path: str, before: FileStatus, offset: int, length: int) -> FileStatus:
        """Give back the space of a range of a file, which is read as zeros from then on."""

        def commit(version: int) -> FileStatus:
            return self.punch_hole(path, offset, length, version=version)

        return self._commit(path, before, commit).status

    def _commit(
        self, path: str, before: FileStatus, commit: Callable[[int], FileStatus], tries: int = CONFLICTS_MAX
    ) -> Committed:
        """Commit on the version that the file has; what others did to the same file meanwhile is no obstacle."""
        for turn in range(tries):
            try:
                return Committed(self._same(before, commit(before.version)), is_alone=not turn)
            except errors.Conflict:  # also on the present version: what an earlier server sent gets its first reply
                before = self._same(before, self.look(path))
        raise errors.Conflict(f"{path!r} changes so often that nothing could be written into it")

    @staticmethod
    def _same(before: FileStatus, now: FileStatus) -> FileStatus:
        if now.inode != before.inode:
            raise errors.Conflict(f"{now.path!r} is another file than the one that was opened here")
        return now

    def append_to(self, path: str, inode: int, data: bytes) -> FileStatus:
        """Add bytes at the end of a file; raise `Conflict` or `NotFound` when another one is at the path, or none."""
        commit = m.AppendExtents(NO_CALL, path, (), (), inode=inode)
        return self._merged(path, self._upload.store(opened(data), commit, self._replication, None))

    def appender_to(self, path: str, inode: int, identity: bytes | None = None) -> Appender:
        """Return an appender of records to a file, which raises likewise. `identity`: of an earlier one."""
        return Appender(
            self._masters, self._pool, path, timeout_s=self._timeout_s, create=False, identity=identity, inode=inode
        )

    def find_files(self, files: Iterable[tuple[str, tuple[int, ...]]], as_of_us: int) -> m.FindFilesReply:
        """Return where files are that were seen at these paths, see `FindFiles`."""
        return self._ask(m.FindFiles(tuple(m.SeenFile(*file) for file in files), as_of_us), m.FindFilesReply)

    def page(self, path: str, after: str) -> m.ListDirectoryReply:
        """Return the entries of a directory that follow the name `after`, as many as the masters tell at once."""
        return self._ask(m.ListDirectory(path, after, m.LIST_LIMIT_MAX), m.ListDirectoryReply)

    # --- bytes into chunks ------------------------------------------------------------------------------------

    def _store(self, stored: _Stored, path: str, parts: Iterable[Part], replication: int, chunk_size: int) -> None:
        """Store parts of a file one after the other: long ones from where they are, short ones joined."""
        joined = bytearray()

        def store(data: memoryview | bytearray) -> None:
            for start in range(0, len(data), chunk_size):
                piece = memoryview(data)[start : start + chunk_size]
                stored.extents.append(NewExtent(len(stored.chunks), 0, len(piece)))
                stored.chunks.append(self._upload.store_pack(piece, path, replication, Cancellation()))

        for part in parts:
            if part.length <= GAP_SIZE_MAX:
                joined += bytes(part.length) if part.data is None else part.data
                continue
            if joined:
                store(joined)
                joined = bytearray()
            if part.data is not None:
                store(part.data)
            else:
                stored.extents.append(NewExtent(HOLE_NUMBER, 0, part.length))
        if joined:
            store(joined)

    # --- space ------------------------------------------------------------------------------------------------

    def space(self, path: str) -> tuple[int, int]:
        """Return (bytes in all, bytes free) for files below a path, as its quota or else the cluster has it."""
        status = self.cluster_status()
        replication = max(1, self._replication or status.replication)
        capacity, room_left = room(server for server in status.servers if server.state != "dead")
        total, free = capacity // replication, room_left // replication
        for quota in self.quotas.effective(path):
            if quota.stored_size:
                limit = quota.stored_size // replication
                total, free = min(total, limit), min(free, max(0, limit - quota.stored_size_used // replication))
        return total, free

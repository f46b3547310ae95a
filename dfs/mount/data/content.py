"""The content of an open file. All handles of an inode share one `Content`, so each reads what the others wrote.

It joins the file's layers (dfs.mount.buffers.layers), its reader and its commits. A file that is only read has no
`Commit` and no journal. Names do not appear here: a renamed or deleted file is read and committed like any other. The
invariants:

1. The base follows the revisions of other clients, also under dirty data, unless a commit is in flight or a truncation
   is waiting, or the first writes after one. It is read only while `dfs.mount.cache.freshness` allows that. Writes do
   not depend on it, except in `_update_before_write`.
2. Dirty ranges and appended data do not wait at the same time: a write of one kind first commits the other.
3. Changes take effect in program order. A change that cannot be queued commits the queue first. A truncation that
   removes stored bytes is committed immediately, unless it empties the file and the removed revision is known
   (dfs.master.state.content.delayed_truncation).
4. Each change is in the handover state before its request is answered.
5. The base never passes from a revision that a restore has lost to one of the restored state. The content becomes
   *stale* instead: its handles fail, and later opens get a new `Content`.
6. A change of access is never queued (dfs.mount.commit.access).
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from msgspec import structs

from dfs.client.read.open_file import DfsFile, inline_bytes
from dfs.errors import Conflict, DfsError, DiskFull, LimitExceeded, NoAttribute, NotEnoughServers, QuotaExceeded
from dfs.mount.buffers.append_buffer import ANY_THREAD
from dfs.mount.buffers.authors import current_uid
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.layers import Layers
from dfs.mount.cache.freshness import NEVER, is_end_current
from dfs.mount.cache.nodes import Node
from dfs.mount.commit.access import exposes_nothing, is_redundant, may_join_commit, sets_access
from dfs.mount.commit.file_commit import Commit, Savepoint, State, send_attributes
from dfs.mount.commit.lost_revisions import is_distant
from dfs.mount.commit.services import Services
from dfs.mount.data.reader import Reader
from dfs.mount.handover.file_journal import RecoveredFile
from dfs.mount.handover.formats import APPENDED
from dfs.mount.layout import Layout
from dfs.mount.remote.client import status_of
from dfs.mount.remote.fencing import UNKNOWN, Scope, Sessions
from dfs.mount.status import GONE, NO_REVISION, GrowingStatus, Revision, is_set_back, revision_of
from dfs.net.attributes import CAPABILITY, SET_IDS
from dfs.net.parts import SIZE_TOTAL_MAX, FileStatus, NewAttributes
from dfs.runtime.log import get_logger

FIRST_WRITE_WAIT_S: Final = 1.0  # for the current revision of an emptied file

log = get_logger(__name__)


class Content:
    """An open file. Thread-safe. It starts from `status`, requested at `asked_s`; `file` has that revision."""

    def __init__(
        self, services: Services, node: Node, status: FileStatus, asked_s: float, file: DfsFile | None = None
    ) -> None:
        self.node = node
        self._services, self._client, self._nodes = services, services.client, services.nodes
        self.writers = Sessions()  # of the processes that have changed it or opened it for writing
        self._layers = Layers(status, services.memory)
        self._lock = self._layers.lock
        self._reader = Reader(self._locate, services.memory, file)
        self._commit: Commit | None = None  # until `_prepare_changes`
        self._asked_s = asked_s  # of the last reply whose revision is the one that reads return
        self._located_s = time.monotonic()
        self.is_failure_reported = False  # a program got the error of a commit, and nothing was written since
        self._granted_size = 0  # up to which the file may grow without a check of its quotas
        # Maintained by `OpenFiles`
        self.user_count = 0
        self.last_writer = 0, UNKNOWN  # the handle and the session of the last write that this daemon has received
        self.is_writable = False  # it was opened for writing; a mapping can write after the close
        self.is_created = False  # the last open has created it for writing
        self.is_appended = False  # it was opened with O_APPEND
        self.may_have_capability = True  # False once checked; an open for writing or a setxattr resets it
        self.failed_chown = 0  # SET_UID and SET_GID, if their last change has failed; for `AttributeRequests`
        # For dfs.mount.data.object_metadata
        self.described: FileStatus | None = None  # the status with S3 metadata that the open writers have started from
        self.written_size = 0  # since that status

    def _prepare_changes(self) -> Commit:
        """Create the objects that changes need, unless they exist. The caller must not hold the lock."""
        with self._lock:
            if self._commit is None:
                self._commit = Commit(
                    self._services,
                    self.node,
                    self._layers,
                    self._reader,
                    scope=self.scope,
                    update=self._update_in_commit,
                )
            return self._commit

    def resume(self, found: RecoveredFile) -> None:
        """Continue from the state of the previous daemon. Call this before any other method."""
        state, layers = found.state, self._layers
        self._prepare_changes().resume(state)
        self.resume_writers(state.writers)
        layers.base, layers.new, layers.frozen, layers.dirty = state.status, state.new, found.frozen, found.dirty
        layers.mtime_ns = state.mtime_us * 1000 + state.mtime_rest_ns
        appended, last = layers.appended, found.records[-1]
        appended.data, appended.record = bytearray(found.appended), state.record
        appended.sending_size = found.replayed_size
        if appended.data and last.kind == APPENDED:
            appended.expect_rest(len(last.body), ANY_THREAD)
        layers.dirty_since_s = time.monotonic() if layers.is_dirty else 0.0
        if layers.has_ranges or appended.data:
            layers.mtime_ns = layers.mtime_ns or time.time_ns()  # the time of a write is not always recorded
        layers.journal.resume(found.records)
        layers.account()
        self._hide_mtime()

    def resume_writers(self, sessions: tuple[int, ...] | None) -> None:
        """Add the writers that the previous daemon has recorded, if it did."""
        self.writers.update(Sessions(*((UNKNOWN,) if sessions is None else sessions)))

    def add_writer(self, session: int) -> None:
        """Record that a process of this session changes the file, or has opened it for writing."""
        if session not in self.writers:
            with self._lock:
                self.writers.add(session)
                self._refresh_record()

    def _refresh_record(self) -> None:
        """Update the file's record in the handover state, if it has one. The caller holds the lock."""
        if self._commit is not None:
            self._layers.journal.refresh_state()

    # --- status ---------------------------------------------------------------------------------------------

    @property
    def status(self) -> FileStatus:
        """The committed revision on which the changes are based."""
        return self._layers.base

    @property
    def scope(self) -> Scope:
        """What decides on which locks the commits depend."""
        return Scope(self.node.inode, self.writers, self._layers.author)

    @property
    def size(self) -> int:
        """The size, including uncommitted changes."""
        with self._lock:
            return self._layers.size

    @property
    def is_new(self) -> bool:
        """Whether this mount has created the file for writing, and no commit has started since."""
        return self.is_created and (self._commit is None or self._commit.is_first)

    @property
    def is_growing(self) -> bool:
        """Whether the file looks like a log: some client appends to it, or it is empty."""
        return self.is_appended or not self.size or self._reader.is_growing

    @property
    def is_dirty(self) -> bool:
        """Whether a commit is needed, for the data or the attributes."""
        with self._lock:
            return self._layers.is_dirty

    @property
    def has_changes(self) -> bool:
        """Whether more than the ctime is uncommitted."""
        with self._lock:
            return self._layers.has_changes

    @property
    def has_dirty_data(self) -> bool:
        """Whether there are uncommitted changes other than a truncation to size 0."""
        with self._lock:
            return self._layers.is_dirty and (self._layers.size > 0 or self._layers.frozen is not None)

    @property
    def is_current(self) -> bool:
        """Whether the committed revision may be used without asking the masters."""
        return self._nodes.freshness.is_content_current(self._asked_s, self.node)

    def dirty_status(self) -> FileStatus | None:
        """Return the status with the uncommitted changes applied, or None unless `has_changes`."""
        with self._lock:
            return self._layers.dirty_status() if self._layers.has_changes else None

    def shown_ctime_us(self, status: FileStatus) -> int:
        """Return the ctime of a committed status, or the time of the change if this `Content` has committed it."""
        return self._layers.shown_ctime_us(status)

    def show_stored_ctime(self) -> None:
        """Show the ctime that other clients see from now on."""
        self._layers.show_stored_ctime()

    def update(
        self, status: FileStatus, asked_s: float = NEVER, before: FileStatus | None = None, *, is_own: bool = False
    ) -> Revision:
        """Take in a status that was requested at `asked_s`. Return its revision, or `NO_REVISION` if `has_changes`.

        `before` is the base at the time of the request. An even older status means that the masters were restored.
        `is_own` marks the reply to a change by this mount. Raise `Conflict` if the status is of another file.
        """
        if self._check_status(status, asked_s) and self._commit is not None:
            self._commit.check_conflicts(status)
            self._commit.merge(status)
        return self.take_in(status, asked_s, before, is_own=is_own)

    def update_after_change(self, status: FileStatus) -> None:
        """Do what `update` does, for a change of the content that a writer has sent directly to the masters."""
        commit = self._prepare_changes()
        with self._lock:
            commit.record_own(status)
        self.update(status)

    def _update_in_commit(self, status: FileStatus, asked_s: float = NEVER, *, is_own: bool = False) -> None:
        """Do what `update` does, but start no further commit."""
        self._check_status(status, asked_s)
        self.take_in(status, asked_s, is_own=is_own)

    def _check_status(self, status: FileStatus, asked_s: float) -> bool:
        """Become stale if a status reveals that the base is lost. Return whether it has a later revision."""
        if status.inode != self._layers.base.inode:
            raise Conflict(f"{status.path!r} has been replaced by another file")
        self.check_rejected()
        base, commit = self._layers.base, self._commit
        is_older = revision_of(status) < revision_of(base) and asked_s >= self.node.changed_s
        is_newer = revision_of(status) > revision_of(base)
        if is_older or is_distant(base, status) or (is_newer and commit is not None and commit.base.are_records_lost()):
            self.check_lost()
        return is_newer

    def take_in(
        self, status: FileStatus, asked_s: float = NEVER, before: FileStatus | None = None, *, is_own: bool = False
    ) -> Revision:
        """Do what `update` does, for a status that no restore separates from the base. This makes no request."""
        layers, revision = self._layers, revision_of(status)
        with self._lock:
            if self.is_stale:
                return NO_REVISION
            base, has_changes = layers.base, layers.has_changes
            self._reader.newest_revision = max(self._reader.newest_revision, status.version)
            is_later = status.ctime_us > base.ctime_us or (
                is_set_back(status.ctime_us, base.ctime_us)
                and (is_own or (asked_s >= self._asked_s and self._nodes.freshness.is_latest(asked_s, self.node)))
            )
            if revision == revision_of(base) and is_later:
                layers.base = status  # only the attributes have changed
                if self._commit is not None:
                    layers.journal.save_state()
            elif status.link_count != base.link_count and (is_later or status.ctime_us == base.ctime_us):
                layers.base = structs.replace(base, link_count=status.link_count)
            is_restored = before is base and revision < revision_of(base) and not has_changes
            if is_restored or (revision > revision_of(base) and self._may_follow(status)):
                self._follow(status)
            elif revision > revision_of(base) or layers.ahead is not None:
                layers.follow_access(status)
            if revision <= revision_of(layers.base):
                self._asked_s = max(self._asked_s, asked_s)
            return NO_REVISION if has_changes else revision

    @property
    def is_stale(self) -> bool:
        """Whether a restore of the masters or a rejected change has made this content unusable."""
        return self._commit is not None and self._commit.state is State.STALE

    def check_lost(self) -> None:
        """Ask the masters whether the base is lost, and become stale if it is."""
        if not self.is_stale:
            self._prepare_changes().check_lost()

    def check_rejected(self) -> None:
        """Become stale if the base or the uncommitted changes depend on a rejected change."""
        if self._commit is None:  # nothing was changed
            is_rejected = self._client.write_back.is_rejected(self._layers.base.version)
        else:
            is_rejected = self._commit.base.is_rejected
        if is_rejected:
            self.check_lost()

    def require_usable(self) -> None:
        """Raise `Conflict` if this content is stale."""
        if self._commit is not None:
            self._commit.require_usable()

    def resume_stale(self) -> None:
        """Become stale, for a handle that was so under the previous daemon."""
        self._prepare_changes().resume_stale()

    def _may_follow(self, status: FileStatus) -> bool:
        """Return whether the uncommitted changes mean the same on that base. The caller holds the lock."""
        if (commit := self._commit) is None:
            return True
        is_pinned = commit.is_cut or commit.precedes_appends or commit.is_in_flight
        return not (is_pinned or (commit.yields_to(status) and self._layers.has_writes))

    def _follow(self, status: FileStatus) -> None:
        """Continue from a revision that another client has committed. The caller holds the lock."""
        if self._layers.is_dirty:
            self.node.kernel_revision = NO_REVISION  # the kernel has the size of the old base with the changes
        if self._commit is not None:
            self._commit.record_following(status)
        self._layers.set_base(status)
        if self._commit is not None:
            self._commit.record_base()
        self._reader.file = None
        self._refresh_record()

    def catch_up(self, status: FileStatus) -> None:
        """Commit the changes that have kept `update` from following `status`, so that the size includes its data.

        The part that a failed commit has stored needs none, because the size includes it already.
        """
        is_behind = revision_of(status) > revision_of(self._layers.base)
        if is_behind and self._commit is not None and status.size > self._commit.history.tried_size:
            self.commit()
            self.take_in(status)  # a replayed commit returns an earlier revision

    def settle(self) -> None:
        """See `Commit.settle`. It can change the size."""
        self._prepare_changes().settle()

    def refresh(self) -> FileStatus:
        """Locate the current revision for reading, and return its status."""
        return self._locate(0, 0).status

    def find_mounted_path(self) -> str | None:
        """Return the file's current path below the mount point, or None if the file is deleted."""
        try:
            status = self._client.lookup(self.node.path)
        except GONE:
            return None
        return self._nodes.mounted_path(self.node, status) if status.link_count else None

    def revalidate(self) -> Revision:
        """Make reads return the current revision. Return it, or `NO_REVISION` if it could not become the base."""
        asked_s, status = time.monotonic(), self._client.lookup(self.node.path)
        if revision_of(status) != revision_of(self.status) or isinstance(status, GrowingStatus):
            status = self.refresh()
        else:
            self.update(status, asked_s)
            self._nodes.cache(self.node, status, asked_s)
        return revision_of(status) if revision_of(status) == revision_of(self.status) else NO_REVISION

    # --- reading --------------------------------------------------------------------------------------------

    @property
    def is_located(self) -> bool:
        """Whether a read can start without asking the masters."""
        return self._reader.file is not None

    def set_reader(self, file: DfsFile | None) -> None:
        """Use a prefetched file if it has the base revision, and no later one is known."""
        with self._lock:
            reader, base = self._reader, self._layers.base
            is_wanted = reader.file is None and reader.newest_revision <= base.version
            if is_wanted and file is not None and revision_of(file.status) == revision_of(base):
                reader.file = file

    def inline_data(self, revision: Revision) -> memoryview | None:
        """Return the whole content if it came with the status, has this revision, and only one handle is open."""
        with self._lock:
            file, layers = self._reader.file, self._layers
            if self.user_count != 1 or layers.is_dirty or file is None or revision != revision_of(layers.base):
                return None
            return inline_bytes(file)

    def _locate(self, offset: int, size: int, *, retain: bool = False) -> DfsFile:
        """Locate a range of the current revision. Return its file, and keep it unless a later revision is known."""
        asked_s, before = time.monotonic(), self.status
        self._located_s = asked_s
        file = self._client.open_range(self.node.path, range(offset, offset + size), retain=retain)
        self.update(file.status, asked_s, before)
        self._nodes.cache(self.node, status_of(file), asked_s)
        with self._lock:
            self.require_usable()
            self._reader.offer(file, self._layers.base)
        return file

    def _may_read(self, end: int, *, is_direct: bool) -> bool:
        """Return whether a read up to `end` needs no request to the masters first. The caller holds the lock.

        Reads into the page cache keep their revision until the kernel learns of a new one, because it pads a file that
        is shorter than it expects with zeros. `dfs.mount.data.page_cache` ends that.
        """
        if self._reader.file is None:
            return self._layers.has_changes and self.is_current
        return not is_direct or (
            self.is_current and (end <= self._layers.dirty.size or is_end_current(self._located_s))
        )

    def read(self, offset: int, size: int, *, is_direct: bool = False) -> memoryview:
        """Return `size` bytes, or fewer at end of file. With `is_direct` the kernel has not checked the size."""
        layers = self._layers
        if layers.appended.data and offset + size > layers.dirty.size:  # it has no offset until it is committed
            self.commit()
        with self._lock:
            may_read = self._may_read(offset + size, is_direct=is_direct)
        if not may_read:
            with suppress(*GONE):  # reported below, if stored bytes are needed
                self._locate(offset, size)
        with self._lock:
            self.require_usable()
            size = max(0, min(size, layers.dirty.size - offset))
            wanted = [(offset, size)] if size else []
            buffers = self._services.memory.read_buffers  # they are not zeroed
            view = memoryview(bytearray(size)) if layers.has_ranges else buffers.take(size)
            if layers.dirty.is_dirty:
                wanted = layers.dirty.copy_into(view, offset, wanted)
            if layers.frozen is not None:
                wanted = layers.frozen.copy_into(view, offset, wanted)
            file = self._reader.file
        if wanted:
            file = file or self._locate(offset, size)
            self._client.waits.repeat(self._reader.read, file, view, offset, wanted, is_direct=is_direct)
        return view

    def seek(self, offset: int, *, to_hole: bool) -> int:
        """Return the first offset from `offset` on that is in a hole, or in data; at most the size of the file.

        Dirty data is committed first. If that fails, the whole file counts as data.
        """
        if self.is_dirty and not self.commit_quietly():
            return self.size if to_hole else offset
        if (found := self._reader.seek(offset, to_hole=to_hole)) is None:
            raise Conflict(f"{self.node.shown_path!r} changes too often to be searched for holes")
        return found

    # --- writing --------------------------------------------------------------------------------------------

    def write(self, offset: int, data: memoryview, draft: bytes = b"", *, is_mapped: bool = False) -> None:
        """Buffer a write with the secret of its writer. If the memory is full, commit, and raise the commit's error.

        `is_mapped`: the data comes from a mapping, so it is already acknowledged and no quota refuses it early.
        """
        layers, commit = self._layers, self._commit or self._prepare_changes()
        self._check_size(offset + len(data))
        if layers.appended.data:
            self.commit()
        if commit.state is State.LATE:
            self._update_before_write()
            commit.settle()
        if commit.history.empty_revision and not layers.has_ranges:
            self._update_before_write()
        is_first_overwrite = not (is_mapped or layers.has_ranges) and offset < layers.base.size
        if is_first_overwrite and self._services.memory.is_scarce:  # in a versioned directory, it needs room
            self._services.refusals.check_rewrite(self.node)
        self._make_room(0 if is_mapped else offset + len(data))
        with self._lock:
            if commit.state is not State.NORMAL:
                self.require_usable()
                commit.record_write()
            layers.write(offset, data, draft)
            self.written_size += len(data)
            self.is_failure_reported = False
            is_full = layers.dirty.written >= self._services.chunk_size
        if self._services.memory.is_full or (is_full and self.has_failed):
            self.commit()
        elif is_full:
            commit.start_chunk()

    def _update_before_write(self) -> None:
        """Take in what precedes a first write: appends to an emptied file, which its commit must not move, or a
        revision that supersedes late changes."""
        if not self.is_current and self._nodes.freshness.is_tracked(time.monotonic()):  # not during an outage
            thread = ThreadPoolExecutor(1, "dfs-mount-lookup")  # those for commits may all be busy
            asked_s, reply = time.monotonic(), thread.submit(self._client.lookup, self.node.path)
            thread.shutdown(wait=False)
            with suppress(DfsError, TimeoutError):
                self.update(reply.result(FIRST_WRITE_WAIT_S), asked_s)

    def _check_size(self, size: int) -> None:
        """Refuse a size now that the masters would refuse at the commit."""
        base = self._layers.base
        if size * base.replication > SIZE_TOTAL_MAX and size > base.size:
            raise LimitExceeded(f"{self.node.shown_path!r} would exceed {SIZE_TOTAL_MAX} bytes, including replicas")

    def _make_room(self, end: int) -> None:
        """Raise unless the quotas and the mount's memory can take a write that ends at this offset."""
        self._check_quotas(end)
        memory = self._services.memory
        if self.has_failed:
            with self._lock:
                held = self._layers.written
            if held >= self._services.chunk_size or (held and (memory.is_full or memory.is_scarce)):
                self.commit()
        if memory.is_exhausted:
            self._refuse_for_memory()

    def _check_quotas(self, size: int) -> None:
        """Raise `QuotaExceeded` if the file must not grow to this size. That also cancels a rewrite."""
        if size <= self._layers.size or (size <= self._granted_size and not self.has_failed):
            return
        try:
            self._check_growth(size)
        except QuotaExceeded as error:
            self._prepare_changes().cancel_rewrite(error)
            raise

    def _check_growth(self, size: int) -> None:
        layers, refusals = self._layers, self._services.refusals
        growth = self._growth(size)
        if growth <= 0 or not refusals.is_check_due(self.node, growth):
            return
        # The masters may already count the data of a running commit, so the growth is exact only between commits.
        was_committing = layers.frozen is not None or bool(layers.appended.sending_size)
        try:
            granted = refusals.check_growth(self.node, growth, layers.base.replication)
        except QuotaExceeded:
            if not was_committing and self._growth(size) == growth and layers.frozen is None:
                raise
            with self._prepare_changes().lock:
                granted = refusals.check_growth(self.node, self._growth(size), layers.base.replication)
        self._granted_size = size + granted

    def _growth(self, size: int) -> int:
        """Return by how much a size exceeds that of the latest known revision."""
        return size - (self._layers.ahead or self._layers.base).size

    def admit_rewrite(self) -> None:
        """Raise before a program empties the file, if the mount would refuse the data that follows."""
        if self.has_failed or not self.size:  # the truncation frees memory, or removes nothing
            return
        self._services.refusals.check_rewrite(self.node)
        if self._services.memory.is_nearly_exhausted:
            self._refuse_for_memory()

    @property
    def is_only_emptied(self) -> bool:
        """Whether the only uncommitted change is a truncation of stored data to size 0."""
        with self._lock:
            return self._layers.base.size > 0 and not self._layers.size and self._layers.frozen is None

    def _refuse_for_memory(self) -> None:
        """Raise if failed commits are why the memory is used up. Otherwise the running commits free it."""
        failed, waiting = self._services.failed, self._services.copies.waiting
        if failed or waiting:
            log.error("mount_memory_exhausted", path=self.node.shown_path, failed_files=len(failed) + len(waiting))
            raise DiskFull("the mount's memory is full of data that cannot be committed")

    def truncate(
        self,
        size: int,
        layout: Layout | None = None,
        *,
        draft: bytes = b"",
        is_immediate: bool = False,
        is_resent: bool = False,
    ) -> None:
        """Shorten the file, or extend it with zeros. The mtime changes even if the size does not.

        `layout`: the current revision, fetched for this call. It allows a truncation to size 0 to be delayed.
        `is_immediate`: commit in any case, because no close will follow.
        `is_resent`: the previous daemon may have begun it, so it cannot be undone.
        """
        layers, commit = self._layers, self._prepare_changes()
        self._check_size(size)
        if not (is_immediate or is_resent):
            self._check_quotas(size)
        # A refused extension could not be undone if its commit had stored earlier data.
        if layers.appended.data or (is_immediate and layers.has_ranges and size > layers.size):
            self.commit()
        if size or layout is None:  # otherwise the failed changes are dropped below
            commit.settle()
        if layout is not None and is_distant(layers.base, layout.status):
            self.check_lost()
        hidden = self._hidden_revision(layout) if size <= layers.size else None
        may_commit = is_immediate or hidden is not None
        with commit.truncating(size, layout, is_immediate=may_commit):
            self.require_usable()
            saved = commit.savepoint() if (may_commit or size < layers.dirty.kept) and not is_resent else None
            is_delayed = not size and layout is not None and self._start_from(layout, commit)
            first = layers.frozen or layers.dirty
            is_retry = commit.history.emptied is None and size <= first.kept < layers.base.size
            is_due = (size < layers.dirty.kept or is_retry) and not is_delayed
            if is_due:
                commit.record_cut(is_refused=False)
            self.is_failure_reported &= size == layers.dirty.size
            may_merge = self.is_late and not (commit.is_in_flight or commit.history.is_guarded)
            if may_merge and size > layers.dirty.size and self._services.has_writers(self.node):
                commit.record_write()
            layers.truncate(size, draft)
        hidden = None if is_delayed else hidden
        if is_due or is_immediate or hidden is not None:
            self._commit_truncation(commit, saved)
        if hidden is not None:  # that commit has merged the shortened changes with it
            self.take_in(hidden)
            if layers.size != size:
                self.truncate(size, is_immediate=True, is_resent=is_resent)
        if not size:
            self.record_empty()
            self._services.abandoned.forget(self.node.inode)

    def merge_before_resize(self, size: int, status: FileStatus) -> None:
        """Commit the changes that hide a later revision, so that a truncation takes one commit and can be undone."""
        if status.size and revision_of(status) > revision_of(self._layers.base):
            try:
                self.commit()
            except DiskFull, NotEnoughServers, QuotaExceeded:  # a program may truncate what cannot be stored
                if size >= self.size:
                    raise
            self.take_in(status)  # also after an error: a replayed commit returns an earlier revision

    def _hidden_revision(self, layout: Layout | None) -> FileStatus | None:
        """Return a later revision with data that the uncommitted changes have kept from becoming the base."""
        with self._lock:
            ahead, base = self._layers.ahead if layout is None else layout.status, self._layers.base
            return ahead if ahead is not None and ahead.size and revision_of(ahead) > revision_of(base) else None

    def record_empty(self) -> None:
        """Order the next writes of an empty file before the appends of other clients, as after a delayed truncation."""
        commit = self._prepare_changes()
        with self._lock:
            commit.record_empty()

    def _start_from(self, layout: Layout, commit: Commit) -> bool:
        """Discard dirty data and continue from the revision that is about to be emptied. Return False if a commit may
        be in flight, or `layout` is outdated. The caller holds the lock."""
        layers, status = self._layers, layout.status
        if commit.is_in_flight or layers.appended.data or commit.is_past(status):
            return False
        was_dirty = layers.dirty.is_dirty
        if revision_of(status) > revision_of(layers.base) or status.ctime_us > layers.base.ctime_us:
            layers.base = status
        layers.dirty, self._reader.file = DirtyRanges(status.size), None
        commit.record_emptied(layout)
        layers.journal.refresh_state()
        if was_dirty:
            layers.journal.replace(layers.dirty)
            layers.account()
        return True

    def _commit_truncation(self, commit: Commit, saved: Savepoint | None) -> None:
        """Commit a truncation, or undo it. If neither works, a retry must not erase what other clients have written."""
        layers = self._layers
        with commit.lock:
            was_cut = layers.dirty.kept < layers.base.size
            try:
                self.commit()
            except DfsError as error:
                with self._lock:
                    is_stored = was_cut and layers.dirty.is_dirty and not (commit.is_cut or commit.is_in_flight)
                    if is_stored and layers.size == layers.base.size:  # the next close or fsync reports the data
                        self.is_failure_reported = False
                        return
                    if saved is None or error.may_have_happened or not commit.roll_back(saved):
                        commit.record_cut(is_refused=layers.has_ranges)
                    self._asked_s = NEVER
                raise

    def append(self, data: memoryview, request: int = 0, thread: int = 0) -> None:
        """Buffer an O_APPEND request of a thread. After an error nothing of it is buffered."""
        self._prepare_changes()
        layers, appended = self._layers, self._layers.appended
        self._check_size(self.size + len(data))
        if not appended.is_continued_by(thread):
            self._make_room(self.size + len(data))
        while True:
            with self._lock:
                self.require_usable()
                has_room = appended.has_room(len(data)) and not self._services.memory.is_full
                if not layers.has_ranges and (has_room or not appended.data or appended.is_continued_by(thread)):
                    layers.append(data, request, thread)
                    self.is_failure_reported = False
                    return
                appended.expect_rest(0, thread)  # the kernel runs one append at a time
            self.commit()

    def end_append(self, thread: int) -> None:
        """Record that a thread makes another request, so that no commit waits for more of its append."""
        if self._layers.appended.thread is not None:
            with self._lock:
                self._layers.appended.end_write(thread)

    def set_attributes(self, new: NewAttributes) -> None:
        """Change attributes, ordered after all earlier changes. `NOTHING_NEW` changes only the ctime."""
        layers, commit = self._layers, self._commit or self._prepare_changes()
        is_access = sets_access(new)
        with self._lock:
            self.require_usable()
            if not is_access and new.mtime_us is not None and not new.xattrs and layers.has_changes:
                layers.queue(new)
                return
        with commit.lock:
            if is_access and (self._queue_ctime_instead(new, commit) or self._commit_with(new, commit)):
                return
            self.require_usable()
            try:
                self.update(send_attributes(self._client, self._nodes, self.node, new), is_own=True)
            except DfsError as error:
                self.is_created &= not error.may_have_happened  # it can still be applied after a later `Stat`
                raise
            if commit.clears_set_ids and (new.mode or 0) & SET_IDS:  # the writes that it was meant for never came
                with self._lock:
                    commit.record_clearing(is_due=False)
            self.may_have_capability |= any(name == CAPABILITY for name, _ in new.xattrs)

    def _commit_with(self, new: NewAttributes, commit: Commit) -> bool:
        """Commit the changes that precede a change of access. Return whether that commit has also set `new`.

        Unless it would expose replaced bytes, it may overtake a bare truncation, and data that cannot be stored now.
        """
        layers = self._layers
        with self._lock:
            if not layers.has_changes:
                return False
            if not layers.size and self._may_overtake(new, commit):
                return False
        try:
            # A commit has the fencing token and the UID of the file's writers, which may not be those of the caller.
            is_separate = self._client.delegations.fence() or layers.author.uid != current_uid.get()
            return commit.run(None if is_separate else new)
        except DfsError as error:
            if error.may_have_happened:
                raise
            self.update(self._client.lookup(self.node.path))
            with self._lock:
                if not self._may_overtake(new, commit):
                    raise
            return False

    def _may_overtake(self, new: NewAttributes, commit: Commit) -> bool:
        """Return whether a change of access may be stored before the uncommitted changes. The caller holds the lock."""
        layers = self._layers
        if commit.is_in_flight or sets_access(layers.new) or new.mtime_us is not None or not may_join_commit(new):
            return False
        if commit.clears_set_ids and (new.mode or 0) & SET_IDS:
            return False
        stored = layers.dirty.parts(0, layers.base.size)
        only_adds = layers.ahead is None and not commit.is_cut and all(part.is_base for part in stored)
        return only_adds or exposes_nothing(layers.base, new)

    def _queue_ctime_instead(self, new: NewAttributes, commit: Commit) -> bool:
        """Queue a change of only the ctime if a new file has these attributes already. Return whether it is queued.

        rsync sets the mode that it has created a file with, and tar and SQLite the owner. A `Stat` orders that among
        the changes of other clients without a Raft entry.
        """
        if not self.is_new or commit.clears_set_ids or not is_redundant(self._layers.base, new):
            return False
        if new.mode is not None and self._client.delegations.fence():  # the masters check a token only in a mutation
            return False
        asked_s, status = time.monotonic(), self._client.lookup(self.node.path)
        self.update(status, asked_s)
        self._nodes.cache_change(self.node, status, asked_s)
        with self._lock:
            self.require_usable()
            if is_queued := commit.is_first and is_redundant(status, new):
                self._layers.queue_ctime()
            return is_queued

    def clear_set_ids_at_commit(self) -> None:
        """Make the next commit clear any set-id bits before it stores data. This makes no request."""
        commit = self._commit or self._prepare_changes()
        with self._lock:
            commit.record_clearing(is_due=True)

    def drop_capability(self, xattrs: Callable[[Node], dict[str, bytes]]) -> None:
        """Remove the file capabilities, if there are any. `xattrs` returns the extended attributes of a node."""
        if self.may_have_capability:
            with suppress(NoAttribute, *GONE):
                if CAPABILITY in xattrs(self.node):
                    self.set_attributes(NewAttributes(xattrs=((CAPABILITY, None),)))
            self.may_have_capability = False

    # --- committing -----------------------------------------------------------------------------------------

    @property
    def commit_key(self) -> int:
        """The key under which the calls of the current commit are journaled."""
        self._prepare_changes()
        return self._layers.journal.commit_key

    @property
    def commit_count(self) -> int:
        """The number of successful commits of all earlier changes."""
        return 0 if self._commit is None else self._commit.count

    @property
    def has_failed(self) -> bool:
        """Whether the last commit has failed, or the next one will."""
        return self._commit is not None and self._commit.state is not State.NORMAL

    @property
    def uncommitted_growth(self) -> int:
        """The bytes by which the file grows when its changes are committed."""
        with self._lock:
            return max(0, self._layers.size - self._layers.base.size)

    @property
    def losses(self) -> tuple[DfsError, ...]:
        """The errors of discarded changes, and of appends whose outcome is unknown."""
        return () if self._commit is None else self._commit.losses

    def is_due(self, now_s: float) -> bool:
        """Return whether a background commit should start."""
        return self._commit is not None and self._commit.is_due(now_s)

    def commit(self) -> None:
        """Commit all earlier changes. The caller must report an error to the program."""
        try:
            (self._commit or self._prepare_changes()).run()
        except BaseException:
            self.is_failure_reported = True
            self._hide_mtime()
            raise

    def _hide_mtime(self) -> None:
        """Show the time of the last write instead of the queued one, until the failed data is stored."""
        layers = self._layers
        with self._lock:
            if self.has_failed and layers.has_writes and layers.new.mtime_us is not None and not layers.hides_mtime:
                layers.hides_mtime = True
                self._services.on_new_attributes(self.node)

    @property
    def is_late(self) -> bool:
        """Whether the uncommitted changes are those of a closed file whose commit has failed."""
        return self._commit is not None and self._commit.state is State.LATE

    def keep_for_retry(self) -> bool:
        """Prepare a closed file for later commits, and return whether it needs any."""
        with self._lock:
            return self._commit is not None and self._commit.keep_for_retry()

    def record_close(self) -> None:
        """Record that a writable handle is gone."""
        if self._commit is not None and self.user_count:
            self._commit.record_close()

    def await_commit(self) -> None:
        """Wait until no other thread holds the commit lock."""
        with self._prepare_changes().lock:
            pass

    def retry(self) -> None:
        """Commit, for a caller that does not report an error to the file's writer."""
        self._prepare_changes().run()

    def commit_quietly(self) -> bool:
        """Commit, and return whether that succeeded. After a failure the file stays dirty."""
        return self._prepare_changes().run_quietly()

    def commit_appends_quietly(self) -> None:
        """Try to commit the appended data, so that it gets its offset."""
        if self._layers.appended.data:
            self.commit_quietly()

    def discard(self, error: DfsError) -> None:
        """Drop all uncommitted changes. Each open handle reports `error` once."""
        commit = self._prepare_changes()
        with commit.lock, self._lock:
            if not self._layers.is_dirty:
                return
            log.error("mount_changes_discarded", path=self.node.shown_path, reason=error.message)
            commit.record_abandoned(is_late=self.is_late)
            commit.fail_changes(error)

    def close(self) -> None:
        """Release the memory after the last handle is closed. Changes that are still dirty are lost."""
        with self._lock:
            if self._commit is not None:
                if self._layers.is_dirty:
                    log.error("mount_bytes_lost", path=self.node.shown_path, size=self._layers.written)
                self._commit.discard()
        self._reader.close()

"""The content of an open file. All handles of an inode share one `Content`, so each reads what the others wrote.

It is what the handlers see of the file's layers (dfs.mount.buffers.layers), its reader and its commit. The modules
`writing`, `resizing` and `ordered_attributes` change it. Names do not appear here: a renamed or deleted file is read
and committed like any other. The *base* is the committed revision on which the uncommitted changes lie;
dfs.mount.commit defines the other terms. Each `asked_s` is the time at which a status was requested from the masters.

Other clients' changes arrive through `update`. It takes a status from the masters, checks it for a restore and for
conflicts, and then moves the base to it if the uncommitted changes allow that. `update_unchecked` is that last step.

The invariants of an open file, and where they are kept:

1. The base follows other clients' revisions, also under dirty data, unless the changes would then mean something else
   (`following`). It is read only while dfs.mount.cache.freshness allows that.
2. Changes take effect in program order. Dirty ranges and appended data never wait together: a write of one kind first
   commits the other (`writing`).
3. A truncation that removes stored bytes is committed at once, unless it empties the file (`resizing`).
4. A change of the mode, the owner or the ACL is never delayed (`ordered_attributes`).
5. Each change is in the handover state before its request is answered (dfs.mount.buffers.layers).
6. If the masters were restored from a backup that lacks the base, the content becomes *stale*: its handles fail, and
   later opens get a new `Content` (`check_lost`).
"""

import time
from contextlib import suppress

from dfs.client.read.open_file import DfsFile, inline_bytes
from dfs.errors import Conflict, DfsError
from dfs.mount.buffers.layers import Layers
from dfs.mount.cache.freshness import NEVER, is_end_current
from dfs.mount.cache.nodes import Node
from dfs.mount.commit import later_revisions, machine, rules
from dfs.mount.commit.file_commit import Commit
from dfs.mount.commit.lost_revisions import is_distant
from dfs.mount.commit.services import Services
from dfs.mount.commit.state import Phase, State
from dfs.mount.data.following import Follower
from dfs.mount.data.per_file_state import PerFileState
from dfs.mount.data.reader import Reader
from dfs.mount.data.recovery import restore_layers
from dfs.mount.handover.file_journal import RecoveredFile
from dfs.mount.remote.client import status_of
from dfs.mount.remote.fencing import UNKNOWN, Scope, Sessions
from dfs.mount.status import GONE, NO_REVISION, GrowingStatus, Revision, revision_of
from dfs.net.parts import FileStatus


class Content(PerFileState):
    """An open file. Thread-safe. It starts from `status`, requested at `asked_s`; `file` has that revision."""

    def __init__(
        self, services: Services, node: Node, status: FileStatus, asked_s: float, file: DfsFile | None = None
    ) -> None:
        self.node = node
        self.services = services
        self.layers = Layers(status, services.memory)
        self.writers = Sessions()  # of the processes that have changed it or opened it for writing
        self._client = services.client
        self._nodes = services.nodes
        self._lock = self.layers.lock
        self._reader = Reader(self._locate, services.memory, file)
        self._commit: Commit | None = None  # until `get_commit`
        self._follower = Follower(node, self.layers, self._reader, services.nodes.freshness, asked_s)
        self._located_s = time.monotonic()  # when the masters were last asked for the extents
        self.is_failure_reported = False  # a program got the error of a commit, and nothing was written since
        # dfs.mount.handlers sets these. `OpenContents` guards `user_count`, and the others need no lock.
        self.user_count = 0  # its handles and other users; `OpenContents` closes it after the last one
        self.is_created = False  # the last open has created it for writing
        self.is_appended = False  # it was opened with O_APPEND

    def get_commit(self) -> Commit:
        """Return the file's commit. The first call creates it, so that a file that is only read has none."""
        if self._commit is not None:
            return self._commit
        with self._lock:
            if self._commit is None:
                self._commit = Commit(
                    self.services,
                    self.node,
                    self.layers,
                    reader=self._reader,
                    scope=self.scope,
                    update_base=self._update_in_commit,
                )
            return self._commit

    def add_writer(self, session: int) -> None:
        """Record that a process of this session changes the file, or has opened it for writing."""
        if session not in self.writers:
            with self._lock:
                self.writers.add(session)
                if self._commit is not None:
                    self._commit.journal.refresh_state()

    # --- continuing from the previous daemon ----------------------------------------------------------------

    def resume(self, found: RecoveredFile) -> None:
        """Continue from the state of the previous daemon. Call this before any other method."""
        commit = self.get_commit()
        self.resume_writers(found.state.writers)
        with self._lock:
            commit.resume(found.state)
            restore_layers(self.layers, found)
            commit.journal.resume(found.records)
        self._hide_mtime()

    def resume_writers(self, sessions: tuple[int, ...] | None) -> None:
        """Add the writers that the previous daemon has recorded. None stands for unknown writers."""
        self.writers.update(Sessions(UNKNOWN) if sessions is None else Sessions(*sessions))

    def resume_stale(self) -> None:
        """Become stale, because a handle was stale under the previous daemon."""
        commit = self.get_commit()
        with self._lock:
            commit.report(machine.Resumed(State(phase=Phase.STALE)))

    # --- status ---------------------------------------------------------------------------------------------

    @property
    def status(self) -> FileStatus:
        """The status of the base."""
        return self.layers.base

    @property
    def scope(self) -> Scope:
        """The file and its writers, which determine the locks that its commits depend on (dfs.mount.remote.fencing)."""
        return Scope(self.node.inode, self.writers, self.layers.author)

    @property
    def size(self) -> int:
        """The size, including uncommitted changes."""
        with self._lock:
            return self.layers.size

    @property
    def uncommitted_growth(self) -> int:
        """The bytes by which the file grows when its changes are committed."""
        with self._lock:
            return max(0, self.layers.size - self.layers.base.size)

    @property
    def is_new(self) -> bool:
        """Whether this mount has created the file for writing, and no commit has started since."""
        return self.is_created and (self._commit is None or not self._commit.state.has_started)

    @property
    def is_growing(self) -> bool:
        """Whether the file looks like a log: some client appends to it, or it is empty."""
        return self.is_appended or not self.size or self._reader.is_growing

    @property
    def is_dirty(self) -> bool:
        """Whether anything is uncommitted, even if it is only a ctime."""
        with self._lock:
            return self.layers.is_dirty

    @property
    def has_changes(self) -> bool:
        """Whether more than a ctime is uncommitted. A redundant chmod changes only the ctime."""
        with self._lock:
            return self.layers.has_changes

    @property
    def has_dirty_data(self) -> bool:
        """Whether the file is dirty, and is not merely an empty file that waits for its first data."""
        with self._lock:
            return self.layers.is_dirty and (self.layers.size > 0 or self.layers.frozen is not None)

    @property
    def is_only_emptied(self) -> bool:
        """Whether the only uncommitted change is a truncation of stored data to size 0."""
        with self._lock:
            return self.layers.base.size > 0 and not self.layers.size and self.layers.frozen is None

    @property
    def is_current(self) -> bool:
        """Whether the committed revision may be used without asking the masters."""
        return self._nodes.freshness.is_content_current(self._follower.confirmed_s, self.node)

    def expire(self) -> None:
        """Make `is_current` false until the masters have reported the status again."""
        self._follower.confirmed_s = NEVER

    def dirty_status(self) -> FileStatus | None:
        """Return the status with the uncommitted changes applied, or None unless `has_changes`."""
        with self._lock:
            return self.layers.dirty_status() if self.layers.has_changes else None

    def shown_ctime_us(self, status: FileStatus) -> int:
        """Return the ctime of a committed status, or the time of the change if this `Content` has committed it."""
        return self.layers.shown_ctime_us(status)

    def show_stored_ctime(self) -> None:
        """Show the ctime that other clients see from now on."""
        self.layers.show_stored_ctime()

    def find_mounted_path(self) -> str | None:
        """Return the file's current path below the mount point, or None if the file is deleted."""
        try:
            status = self._client.lookup(self.node.path)
        except GONE:
            return None
        return self._nodes.mounted_path(self.node, status) if status.link_count else None

    # --- following the revisions of other clients -----------------------------------------------------------

    def update(
        self, status: FileStatus, asked_s: float = NEVER, before: FileStatus | None = None, *, is_own: bool = False
    ) -> Revision:
        """Apply a status that was requested at `asked_s`.

        If the status reveals a conflict or a restore, this makes requests and may commit.
        Return the revision with which the kernel's caches can be compared, which is `NO_REVISION` if `has_changes`.
        `before` is the base at the time of the request. An even older status means that the masters were restored.
        `is_own` marks the reply to a change by this mount. Raise `Conflict` if the status is of another file.
        """
        is_newer = self._check_status(status, asked_s)
        if is_newer and self._commit is not None:
            later_revisions.check_conflicts(self._commit, status)
            later_revisions.merge(self._commit, status)
        return self.update_unchecked(status, asked_s, before, is_own=is_own)

    def update_after_change(self, status: FileStatus) -> None:
        """Apply the result of a change that a writer has sent directly to the masters, such as punching a hole."""
        commit = self.get_commit()
        with self._lock:
            commit.report(machine.WrittenDirectly(status))
        self.update(status)

    def _update_in_commit(self, status: FileStatus, asked_s: float = NEVER, *, is_own: bool = False) -> None:
        """Apply a status that a running commit has received. Unlike `update`, this never starts another commit."""
        self._check_status(status, asked_s)
        self.update_unchecked(status, asked_s, is_own=is_own)

    def _check_status(self, status: FileStatus, asked_s: float) -> bool:
        """Become stale if a status reveals that the base is lost. Return whether it has a later revision."""
        if status.inode != self.layers.base.inode:
            raise Conflict(f"{status.path!r} has been replaced by another file")
        self.check_rejected()
        base = self.layers.base
        # Three things suggest a restore: an older revision, unless it was requested before this mount's last change; a
        # large jump in the numbers, which a restore makes; and the loss of appends to a log. `check_lost` finds out.
        is_older = revision_of(status) < revision_of(base) and asked_s >= self.node.changed_s
        is_newer = revision_of(status) > revision_of(base)
        if is_older or is_distant(base, status) or (is_newer and self._are_appends_lost()):
            self.check_lost()
        return is_newer

    def _are_appends_lost(self) -> bool:
        return self._commit is not None and self._commit.base.are_records_lost()

    def update_unchecked(
        self, status: FileStatus, asked_s: float = NEVER, before: FileStatus | None = None, *, is_own: bool = False
    ) -> Revision:
        """Like `update`, for a status that cannot reveal a conflict or a restore. This makes no request."""
        with self._lock:
            if self.is_stale:
                return NO_REVISION
            has_changes = self.layers.has_changes
            self._follower.update_unchecked(self._commit, status, asked_s, before=before, is_own=is_own)
            return NO_REVISION if has_changes else revision_of(status)

    # --- a base that a restore or a rejection has lost ------------------------------------------------------

    @property
    def is_stale(self) -> bool:
        """Whether a restore of the masters or a rejected change has made this content unusable."""
        return self._commit is not None and self._commit.state.phase is Phase.STALE

    def check_lost(self) -> None:
        """Ask the masters whether the base is lost, and become stale if it is."""
        if not self.is_stale:
            self.get_commit().check_lost()

    def check_rejected(self) -> None:
        """Become stale if the base or the uncommitted changes depend on a rejected change."""
        if self._commit is None:  # nothing was changed
            is_rejected = self._client.write_back.is_rejected(self.layers.base.version)
        else:
            is_rejected = self._commit.base.is_rejected
        if is_rejected:
            self.check_lost()

    def require_usable(self) -> None:
        """Raise `Conflict` if this content is stale."""
        if self._commit is not None:
            self._commit.require_usable()

    # --- reading --------------------------------------------------------------------------------------------

    @property
    def is_located(self) -> bool:
        """Whether a read can start without asking the masters."""
        return self._reader.file is not None

    def locate_current(self) -> FileStatus:
        """Fetch the current status and the first extents in one request, call `update`, and return the status."""
        return self._locate(0, 0).status

    def revalidate(self) -> Revision:
        """Make reads return the current revision. Return it, or `NO_REVISION` if it could not become the base."""
        asked_s = time.monotonic()
        status = self._client.lookup(self.node.path)
        if revision_of(status) != revision_of(self.status) or isinstance(status, GrowingStatus):
            status = self.locate_current()
        else:
            self.update(status, asked_s)
            self._nodes.cache(self.node, status, asked_s)
        return revision_of(status) if revision_of(status) == revision_of(self.status) else NO_REVISION

    def offer_prefetched(self, file: DfsFile | None) -> None:
        """Use a prefetched file if it has the base revision, and no later one is known."""
        with self._lock:
            base = self.layers.base
            is_wanted = self._reader.file is None and self._reader.newest_revision <= base.version
            if is_wanted and file is not None and revision_of(file.status) == revision_of(base):
                self._reader.file = file

    def inline_data(self, revision: Revision) -> memoryview | None:
        """Return the whole content if it came with the status, has this revision, and only one handle is open."""
        with self._lock:
            file = self._reader.file
            if file is None or self.user_count != 1:
                return None
            if self.layers.is_dirty or revision != revision_of(self.layers.base):
                return None
            return inline_bytes(file)

    def read(self, offset: int, size: int, *, is_direct: bool = False) -> memoryview:
        """Return `size` bytes, or fewer at end of file.

        `is_direct`: the read bypasses the page cache, so the kernel has not checked the file's size.
        """
        layers = self.layers  # `layers.dirty.size` is the size of the file without uncommitted appends
        if layers.appended.data and offset + size > layers.dirty.size:  # appends get their offset at the commit
            self.commit()
        if not self._may_read(offset + size, is_direct=is_direct):
            with suppress(*GONE):  # reported below, if stored bytes are needed
                self._locate(offset, size)

        # Copy from the top layer down. `wanted` are the ranges that no layer has had so far.
        with self._lock:
            self.require_usable()
            size = max(0, min(size, layers.dirty.size - offset))
            wanted = [(offset, size)] if size else []
            buffers = self.services.memory.read_buffers  # `copy_into` needs a zeroed buffer, which these are not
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

    def _may_read(self, end: int, *, is_direct: bool) -> bool:
        """Return whether a read up to `end` needs no request to the masters first.

        Reads into the page cache keep their revision until the kernel learns of a new one, because it pads a file that
        is shorter than it expects with zeros. `dfs.mount.data.page_cache` tells it about new revisions.
        """
        with self._lock:
            if self._reader.file is None:  # the changes may have all the wanted bytes; if not, `read` locates the file
                return self.layers.has_changes and self.is_current
            if not is_direct:
                return True
            return self.is_current and (end <= self.layers.dirty.size or is_end_current(self._located_s))

    def _locate(self, offset: int, size: int, *, retain: bool = False) -> DfsFile:
        """Ask the masters for the current revision and the extents of a range, and keep them for further reads."""
        asked_s = time.monotonic()
        before = self.status
        self._located_s = asked_s
        file = self._client.open_range(self.node.path, range(offset, offset + size), retain=retain)
        self.update(file.status, asked_s, before)
        self._nodes.cache(self.node, status_of(file), asked_s)
        with self._lock:
            self.require_usable()
            self._reader.offer(file, self.layers.base)
        return file

    def seek(self, offset: int, *, to_hole: bool) -> int:
        """Return the first offset from `offset` on that is in a hole, or in data; at most the size of the file.

        Dirty data is committed first. If that fails, the whole file counts as data.
        """
        if self.is_dirty and not self.commit_quietly():
            return self.size if to_hole else offset
        found = self._reader.seek(offset, to_hole=to_hole)
        if found is None:
            raise Conflict(f"{self.node.shown_path!r} changes too often to be searched for holes")
        return found

    # --- committing -----------------------------------------------------------------------------------------

    @property
    def commit_key(self) -> int:
        """The key under which the calls of the current commit are journaled."""
        return self.get_commit().journal.commit_key

    @property
    def commit_count(self) -> int:
        """How often a commit has stored all changes that preceded it."""
        return 0 if self._commit is None else self._commit.success_count

    @property
    def has_failed(self) -> bool:
        """Whether the last commit has failed, or the next one will."""
        return self._commit is not None and self._commit.state.phase is not Phase.NORMAL

    @property
    def is_late(self) -> bool:
        """Whether the uncommitted changes are those of a closed file whose commit has failed."""
        return self._commit is not None and self._commit.state.phase is Phase.LATE

    @property
    def losses(self) -> tuple[DfsError, ...]:
        """The errors of discarded changes, and of appends whose outcome is unknown."""
        return () if self._commit is None else self._commit.losses

    def is_due(self, now_s: float) -> bool:
        """Return whether a background commit should start."""
        return self._commit is not None and self._commit.is_due(now_s)

    def commit(self) -> None:
        """Commit all earlier changes, or raise. The caller passes the error on to the file's writer."""
        try:
            self.get_commit().run()
        except BaseException:
            self.is_failure_reported = True
            self._hide_mtime()
            raise

    def _hide_mtime(self) -> None:
        """Hide the queued mtime until the failed data is stored. `Layers._shown_attributes` says why."""
        layers = self.layers
        with self._lock:
            if (
                self.has_failed
                and layers.has_writes
                and layers.queued_attributes.mtime_us is not None
                and not layers.hides_mtime
            ):
                layers.hides_mtime = True
                self.services.on_new_attributes(self.node)

    def commit_for_other(self) -> None:
        """Like `commit`, for a caller that is not the writer. An error does not set `is_failure_reported`."""
        self.get_commit().run()

    def commit_quietly(self) -> bool:
        """Commit, and return whether that succeeded. After a failure the file stays dirty."""
        return self.get_commit().run_quietly()

    def commit_appends_quietly(self) -> None:
        """Try to commit the appended data, so that it gets its offset."""
        if self.layers.appended.data:
            self.commit_quietly()

    def commit_if_behind(self, status: FileStatus) -> None:
        """Commit the changes that have kept `update` from following `status`, so that the size includes its data.

        A size up to `tried_size` needs no commit: a failed commit of this file may have stored that data, and the local
        size includes it already.
        """
        if self._commit is None or revision_of(status) <= revision_of(self.layers.base):
            return
        if status.size > self._commit.state.history.tried_size:
            self.commit()
            self.update_unchecked(status)  # a replayed commit returns an earlier revision

    def settle(self) -> None:
        """Before a new change, finish a failed commit that another client has overtaken. This can change the size."""
        later_revisions.settle(self.get_commit())

    def end_append(self, thread: int) -> None:
        """Record that a thread's append is complete, so that no commit waits for further parts of it."""
        if self.layers.appended.thread is not None:
            with self._lock:
                self.layers.appended.end_write(thread)

    def await_commit(self) -> None:
        """Wait until no other thread is committing."""
        with self.get_commit().lock:
            pass

    def discard(self, error: DfsError) -> None:
        """Drop all uncommitted changes. Each open handle reports `error` once."""
        self.get_commit().discard(error)

    # --- closing --------------------------------------------------------------------------------------------

    def keep_for_retry(self) -> bool:
        """Prepare a closed file for later commits, and return whether it needs any."""
        with self._lock:
            if self._commit is None:
                return False
            self._commit.report(machine.Closed())
            return rules.must_keep(self._commit.state, self.layers)

    def record_close(self) -> None:
        """Record that a writable handle is gone."""
        if self._commit is None or not self.user_count:
            return
        with self._lock:
            state = self._commit.state
            # `WritersGone` affects only a failed commit or a rewrite. Test that first: `has_writers` is slow.
            may_matter = state.phase is Phase.FAILED or bool(state.rewrite_revision)
            if may_matter and not self.services.has_writers(self.node):
                self._commit.report(machine.WritersGone())

    def close(self) -> None:
        """Release the memory after the last handle is closed. Changes that are still dirty are lost."""
        with self._lock:
            if self._commit is not None:
                self._commit.report(machine.Released())
        self._reader.close()

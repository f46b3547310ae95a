"""The replicated namespace and chunk map: the state machine that every master builds from the Raft log.

`MasterState` holds the directory tree, the extent list of each file and the replica locations of each chunk, together
with the trash, snapshots, quotas, locks, client sessions and the chunk server registry. The tables and the command
handlers are in `dfs.master.state`.

Invariants:

1. Only `apply` modifies the state; loading a checkpoint replaces it as a whole. Neither reads a clock or does I/O.
2. `apply` is deterministic. The same log yields the same state on every master, whether or not the master loaded a
   checkpoint in between, and in every later release. New behaviour must be gated by `if parts.level >= n`.
3. A command that fails has no effect and returns an `ErrorReply`. An exception that escapes `apply` stops the master.
4. A client mutation is applied at most once. A retry receives the reply that the session table stored for it.
5. Every extent is a hole or lies within a chunk of the chunk map. Every chunk in the map is referenced by an extent of
   a file that is live, trashed, unlinked, in a snapshot or queued for release. An unreferenced chunk becomes garbage.
6. From feature level 3 on, an inode number identifies one file or directory among the live tree, the trash and the
   unlinked list. The inode index has one row for each of its names, and all of its names have identical records.

Error text is replicated too, because the session table stores error replies. From feature level 2 on, the text affects
no decision and may differ between releases. For feature level 1, see `dfs.master.state.legacy.level1_errors`.

A checkpoint is loaded incrementally while the current state stays in use, and is then swapped in atomically. The old
state is also freed incrementally: freeing a million files in one step would take as long as an election timeout.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from itertools import accumulate, chain
from typing import TypeVar

from dfs import errors, paths
from dfs.feature_level import (
    LEVEL_FIRST,
    LEVEL_IMPORTS,
    LEVEL_KEPT_COPIES,
    LEVEL_KEY_LIMITS,
    LEVEL_REMOVED_QUOTAS,
)
from dfs.ids import ID_SIZE, ChunkHandle, ServerId, writer_of
from dfs.master.state import commands
from dfs.master.state.access.authorization import authorize, valid_key
from dfs.master.state.access.key_attributes import drop_privileges
from dfs.master.state.access.key_replication import limit_copies, limit_replication
from dfs.master.state.checkpoint import checkpoint
from dfs.master.state.checkpoint.canonical import canonical_dump
from dfs.master.state.checkpoint.checkpoint import Loader
from dfs.master.state.clients.keys import KeyTable
from dfs.master.state.clients.sessions import WriterTable
from dfs.master.state.cluster import history
from dfs.master.state.cluster.backups import Backups, KeptCopies
from dfs.master.state.content import extent_tree, extents
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.content.inline import InlineTable
from dfs.master.state.handlers import (
    delegations,
    history_commands,
    lock_commands,
    schedule_commands,
    table,
    tree_commands,
)
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.invariants import check_invariants
from dfs.master.state.legacy.level1_errors import stored_text
from dfs.master.state.operations.declarations import Command, Handler
from dfs.master.state.operations.levels import require_level
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.parts import NODES_MAX, TIME_MAX_MS, StateParts
from dfs.master.state.queries import lineage, object_listing
from dfs.master.state.queries.confinement import Subtree, places_of
from dfs.master.state.queries.directory_walk import directories_page
from dfs.master.state.queries.statuses import status_of, statuses_of
from dfs.master.state.queries.symlinks import follow
from dfs.master.state.tree import quotas
from dfs.master.state.tree.attributes import xattrs_size
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.file_walk import PATHS_SIZE_MAX, WalkPage, entries_after, walk_page
from dfs.master.state.tree.inodes import RETIRED
from dfs.master.state.tree.key_trash import EarlyExpiry
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.master.state.tree.tails import TailRecord, TailTable
from dfs.master.state.views import ChunkView, Extent, ExtentsView, RegisteredServer
from dfs.net import messages as m
from dfs.net.parts import FileStatus, ListedDirectory, QuotaStatus, SnapshotStatus, SpaceStatus, TrashEntry
from dfs.net.security.caller import Caller
from dfs.paths import SNAPSHOTS_MARK, shown

MessageT = TypeVar("MessageT", bound=m.Message)
XATTRS_PAGE_MAX = 1024 * 1024  # bytes of extended attributes per listing page, so that the reply fits in a frame
TRASH_KEEP_MS = 3 * 24 * 60 * 60 * 1000
REPLICATION = 3
SINCE = {kind for kind, declared in COMMANDS.items() if declared.since.level > LEVEL_FIRST}
MUTATIONS = table.MUTATIONS


class MasterState:
    """The namespace and chunk map, as a state machine for `dfs.raft.replicated_log`.

    Not thread-safe. Queries run on the thread that applies commands, so they never see a partly applied command.

    The constructor options must be equal on all masters until a `SetOptions` command replaces them. Production code
    should keep the defaults and let the leader propose its configuration.
    """

    def __init__(self, *, trash_keep_ms: int = TRASH_KEEP_MS, replication: int = REPLICATION) -> None:
        self._parts = StateParts(trash_keep_ms, replication)
        self._applied = 0  # commands applied by this process; used to detect a change during a dump
        # Called with each command that succeeded, or with None after a checkpoint replaced the whole state.
        self.on_change: Callable[[m.Message | None], None] | None = None
        # Called with the session that made changes (empty if none did) and the changes, as in `FollowChangesReply`.
        self.on_inode_change: Callable[[bytes, list[tuple[int, str, int]]], None] | None = None
        self.on_early_expiry: Callable[[EarlyExpiry], None] | None = None
        # Called before a command that may give the content at these paths to other files. It must not raise.
        self.on_share: Callable[[list[str]], None] | None = None
        self.fault: str | None = None  # traceback of the last unexpected exception in a handler; the daemon logs it

    @property
    def level(self) -> int:
        """The feature level of the cluster (dfs.feature_level)."""
        return self._parts.level

    @property
    def parts(self) -> StateParts:
        """All replicated tables, for code that surveys the whole state. Callers must not modify them."""
        return self._parts

    @property
    def is_untouched(self) -> bool:
        """Whether no file or directory has ever been created."""
        return self._parts.namespace.next_id == self._parts.lineage.first_id

    def check_version(self, message: m.CheckVersion) -> m.VersionCheck:
        if self.is_untouched:  # a mount would give up the file, and save its data in this namespace
            raise errors.StorageCorrupt("the masters have no files, so their disks may be missing; see `dfs status`")
        return m.VersionCheck(lineage.is_lost(self._parts, message.version))

    def require_level(self, command: m.Message) -> None:
        """See `dfs.master.state.operations.levels.require_level`."""
        require_level(self._parts.level, command)

    def followed(self, message: MessageT) -> MessageT:
        """Return `message` with its paths resolved; see `dfs.master.state.operations.request_paths.followed`."""
        return followed(self._parts, message)

    def authorize(self, message: MessageT, caller: Caller) -> MessageT:
        """Return a caller's request with its paths resolved; see `dfs.master.state.access.authorization.authorize`."""
        parts = self._parts
        if caller.is_node:
            return followed(parts, message)
        return authorize(parts, valid_key(parts.keys, caller, parts.calendar_ms), message)

    def subtree(self, root: str) -> Subtree:
        """Return the view of the state that an access key for the directory `root` has."""
        return Subtree(self._parts, root)

    def places_of(self, inode: int) -> list[str]:
        """Return the live paths that decide which access keys can see an inode."""
        return list(places_of(self._parts, inode))

    # --- commands

    def apply(self, now_ms: int, command: m.Message) -> m.Message:
        """Apply one command at the leader's time `now_ms`; return its reply or an `ErrorReply`.

        An exception stops this master, which replays the log on restart. `VersionMismatch` means that the command is
        unknown to this release and nothing was applied. `MemoryError` and `RecursionError` are local to this master and
        may leave a command partly applied.
        """
        origin = command if type(command) is commands.AsKey else None
        if origin is not None:
            command = commands.decode_command(origin.entry)[1]
        declared = COMMANDS.get(type(command))
        if declared is None:
            raise errors.VersionMismatch(f"unknown command {type(command).__name__} in the log; {commands.UPGRADE}")
        parts = self._parts
        self._applied += 1
        try:
            if not 0 <= now_ms <= TIME_MAX_MS:
                raise errors.InvalidArgument(f"command timestamp {now_ms} ms is not between 1970 and the year 9999")
            parts.tick(now_ms)
            if origin is not None:
                reply = self._apply_as_key(origin, command, declared)
            elif isinstance(command, m.Mutation):
                reply = self._apply_once(command, declared, declared.handler)
            else:
                reply = self._run(command, declared, declared.handler)
            if parts.namespace.changes:
                self._report_changes(command.call.session if isinstance(command, m.Mutation) else b"")
            if (expired := parts.step()) is not None and self.on_early_expiry is not None:
                self.on_early_expiry(expired)
            if parts.namespace.changes:
                self._report_changes(b"")
        except errors.DfsError as error:
            return m.ErrorReply.of(error)
        except (MemoryError, RecursionError):
            raise
        except Exception as error:  # noqa: BLE001 - otherwise the same entry would crash every restart
            # A bug in a handler hits all masters identically, so they can all continue with the next entry.
            self.fault = "".join(traceback.format_exception(error))
            text = f"internal error in {type(command).__name__} ({type(error).__name__}); see the master's log"
            return m.ErrorReply.of(errors.InternalError(text))
        return reply

    def _report_changes(self, session: bytes) -> None:
        changes, self._parts.namespace.changes = self._parts.namespace.changes, []
        if self.on_inode_change is not None:
            self.on_inode_change(session, changes)

    def apply_encoded(self, command: bytes) -> m.Message:
        """Decode and apply a log entry; raise `VersionMismatch` if it needs a newer release."""
        return self.apply(*commands.decode_command(command))

    def _apply_as_key(self, origin: commands.AsKey, command: m.Message, declared: Command) -> m.Message:
        """Apply a command of an access key. A key that is no longer valid does not even get a stored reply."""
        parts, handler = self._parts, declared.handler
        key = valid_key(parts.keys, Caller(origin.key_id, origin.generation, origin.secret_number), parts.calendar_ms)

        def restricted(_: StateParts, found: m.Message) -> m.Message:
            if origin.is_trash_full:
                raise errors.LimitExceeded(
                    f"access key {key.name!r} has reached its limit of trash; delete permanently (--skip-trash), or "
                    "ask the administrator to empty the trash"
                )
            if parts.level < LEVEL_KEY_LIMITS:
                return drop_privileges(parts, key, found, handler(parts, found))
            first_id = parts.trash.next_id
            with parts.quotas.protected(parts.level >= LEVEL_REMOVED_QUOTAS):
                reply = handler(parts, limit_replication(parts, key, found))
            limit_copies(parts, found)
            if parts.trash.next_id > first_id:
                parts.trash.charge(key.key_id, first_id, self.subtree(key.root).space_quota())
            return drop_privileges(parts, key, found, reply)

        if isinstance(command, m.Mutation):
            return self._apply_once(command, declared, restricted, key)
        return self._run(authorize(parts, key, command), declared, restricted)

    def _apply_once(
        self, command: m.Mutation, declared: Command, handler: Handler, key: m.KeyRecord | None = None
    ) -> m.Message:
        parts = self._parts
        key_id = b"" if key is None else key.key_id
        known = parts.sessions.begin(command.call, parts.clock_ms, key_id)
        if known is not None:
            return known
        parts.begin_change()
        try:
            if command.call.fence:
                delegations.require_token(parts, key_id, command.call.fence)
            found = followed(parts, command) if key is None else authorize(parts, key, command)
            if declared.needs_seal(found):
                parts.tails.check_sealed(found)
            if self.on_share is not None and declared.shares:
                self.on_share(declared.shared(found))
            reply = handler(parts, found)
        except errors.TailOpen:
            raise  # not stored in the session: the leader seals the tail and proposes the same call again
        except errors.DfsError as error:
            reply = m.ErrorReply(error.code, stored_text(error, parts.level), error.details)
            if error.code == errors.Overloaded.code:
                return reply  # not stored in the session: the client retries the same call
        else:
            self._record_success(found, declared)
        return parts.sessions.finish(command.call, reply, key_id)

    def _run(self, command: m.Message, declared: Command, handler: Handler) -> m.Message:
        self._parts.begin_change()
        if self.on_share is not None and declared.shares:
            self.on_share(declared.shared(command))
        try:
            reply = handler(self._parts, command)
        except errors.DfsError as error:
            return m.ErrorReply.of(error)
        self._record_success(command, declared)
        return reply

    def _record_success(self, command: m.Message, declared: Command) -> None:
        if declared.is_user_change:
            history_commands.count_change(self._parts)
        if self.on_change is not None:
            self.on_change(command)

    # --- dump and load

    def dump(self) -> Iterator[bytes]:
        """Serialize the state as a sequence of bounded-size pieces.

        Raise `InternalError` if a command is applied meanwhile. Dump in a forked child, or without interruption.
        """
        applied = self._applied
        for piece in checkpoint.dump(self._parts):
            yield piece
            if applied != self._applied:
                raise errors.InternalError(
                    "a command was applied during a dump; dump in a forked child or without interruption"
                )

    def canonical_dump(self) -> Iterator[bytes]:
        """Serialize the state for a checksum. No command may be applied meanwhile."""
        return canonical_dump(self._parts)

    def load(self, pieces: Iterable[bytes]) -> None:
        """Replace the state with a checkpoint.

        Raise `StorageCorrupt` if it is damaged and `VersionMismatch` if it needs a newer release. In both cases the
        current state is unchanged.
        """
        loading = self.begin_load(pieces)
        while not loading.step():
            pass
        loading.install()

    def begin_load(self, pieces: Iterable[bytes]) -> StateLoading:
        """Start loading a checkpoint incrementally, while the current state stays in use.

        `pieces` is consumed lazily. The effects of commands applied meanwhile are discarded by `StateLoading.install`.
        """
        return StateLoading(pieces, self._exchange, self.history)

    def _exchange(self, parts: StateParts) -> StateParts:
        old, self._parts = self._parts, parts
        self._applied += 1
        if self.on_change is not None:
            self.on_change(None)
        return old

    def check_invariants(self) -> None:
        """Raise AssertionError if the state is inconsistent. Takes O(state) time; meant for tests and fsck."""
        check_invariants(self._parts)

    # --- queries

    @property
    def clock_ms(self) -> int:
        """The state clock: the highest leader timestamp of any applied command. It never decreases."""
        return self._parts.clock_ms

    @property
    def clock_offset_ms(self) -> int:
        """How far the state clock is ahead of the calendar time; 0 unless the cluster time was ever reset."""
        return self._parts.clock_offset_ms

    @property
    def calendar_ms(self) -> int:
        """The state clock as a date: the time of files, snapshots, schedules and key expiry."""
        return self._parts.calendar_ms

    def clock_at(self, wall_ms: int) -> int:
        """Return the state clock at the wall-clock time `wall_ms`. Compare stored times with this."""
        return max(wall_ms + self._parts.clock_offset_ms, self._parts.clock_ms)

    def calendar_at(self, wall_ms: int) -> int:
        """Return the calendar time for the current wall-clock time."""
        return max(wall_ms, self._parts.calendar_ms)

    @property
    def trash_keep_ms(self) -> int:
        return self._parts.trash_keep_ms

    @property
    def replication(self) -> int:
        """The default replication factor for new files."""
        return self._parts.replication

    @property
    def orphan_grace_ms(self) -> int:
        """How long after its allocation a chunk may be committed."""
        return self._parts.orphan_grace_ms

    @property
    def horizon_ms(self) -> int:
        """The cutoff time for commits: an uncommitted chunk that was allocated earlier is an orphan."""
        return self._parts.horizon_ms

    def is_given_up(self, handle: ChunkHandle) -> bool:
        """Whether an uncommitted chunk was abandoned by its writer and can never be committed."""
        return self._parts.is_given_up(handle)

    def writer_of(self, handle: ChunkHandle) -> int | None:
        """Return the ID of the upload that a chunk handle belongs to.

        Return None if the handle has no such ID, or was allocated by another incarnation of the replicated state.
        """
        return writer_of(handle, self.life) if len(handle) == ID_SIZE else None

    @property
    def life(self) -> int:
        """The ID of this incarnation of the replicated state, which marks its chunk handles; 0 until assigned."""
        return self._parts.writers.life

    @property
    def writers(self) -> WriterTable:
        """The record of which uploads were abandoned and can no longer commit. Callers must not modify it."""
        return self._parts.writers

    @property
    def history(self) -> history.History:
        """The marks that reveal a rollback of the masters. Callers must not modify them."""
        return self._parts.history

    def begin_new_incarnation(self) -> None:
        """Start a new incarnation after an import. Call this only before any log entry is applied.

        The next command sets the creation time. Unknown chunks older than that are kept, not deleted as orphans.
        """
        history_commands.begin_restored(self._parts)
        self._parts.born_ms = self._parts.writers.life = 0
        self._parts.writers.is_imported = self.level >= LEVEL_IMPORTS
        self._parts.keys.disable_all(self.calendar_ms)
        self._parts.kept_copies = self._parts.kept_copies.inherited()

    @property
    def backups(self) -> Backups:
        """The newest metadata backup, and the pins of backups and exports."""
        return self._parts.backups

    @property
    def kept_copies(self) -> KeptCopies:
        """The copies of the metadata that are kept besides the newest backup."""
        return self._parts.kept_copies

    def replace_backups(self, backups: Backups) -> None:
        """Record the backup that this state was restored from. Call this only before any log entry is applied."""
        if self.level >= LEVEL_KEPT_COPIES:
            self._parts.kept_copies = self.kept_copies.superseding(self.backups)
        self._parts.backups = backups

    @property
    def is_imported(self) -> bool:
        """Whether the state was imported, in which case chunk servers may hold older chunks that it does not know."""
        return self._parts.writers.is_imported

    @property
    def born_ms(self) -> int:
        """The time at which the replicated state was created or imported; `TIME_MAX_MS` until its first command.

        A chunk allocated earlier belongs to an earlier incarnation of the cluster.
        """
        return self._parts.born_ms or TIME_MAX_MS

    def stat(self, path: str, *, with_xattrs: bool = False) -> FileStatus:
        return status_of(path, self._parts.find(path), with_xattrs=with_xattrs)

    def list_directory(
        self, path: str, after: str, limit: int, *, with_xattrs: bool = False
    ) -> tuple[tuple[FileStatus, ...], bool]:
        """Return up to `limit` entries whose names sort after `after`, and whether more follow."""
        _check_limit(limit, m.LIST_LIMIT_MAX)
        node = self._parts.find(path)
        if isinstance(node, File):
            raise errors.NotADirectory(f"{shown(path)} is a file")
        entries, has_more = node.entries.page(after, limit)
        if with_xattrs:
            sizes = accumulate(xattrs_size(node.attributes.xattrs) for _, node in entries)
            fitting = sum(size <= XATTRS_PAGE_MAX for size in sizes)
            entries, has_more = entries[: max(1, fitting)], has_more or fitting < len(entries)
        return statuses_of(entries, with_xattrs=with_xattrs), has_more

    def list_tree(self, path: str, after: str, limit: int) -> tuple[tuple[FileStatus, ...], bool]:
        """List a directory recursively, resuming after the relative path `after`.

        Return up to `limit` entries with their relative paths, and whether more follow.
        """
        _check_limit(limit, m.LIST_LIMIT_MAX)
        root = self._parts.find(path)
        if isinstance(root, File):
            raise errors.NotADirectory(f"{shown(path)} is a file")
        found: list[tuple[str, Node]] = []
        room = PATHS_SIZE_MAX
        for entry in entries_after(root, after):
            if len(found) == limit or room <= 0:
                return statuses_of(found), True
            found.append(entry)
            room -= len(entry[0])
        return statuses_of(found), False

    def list_objects(self, request: m.ListObjects) -> m.ListObjectsReply:
        return object_listing.list_objects(self._parts, request)

    def list_directories(self, path: str, start: str) -> tuple[tuple[ListedDirectory, ...], str]:
        """Return a page of complete directory listings under `path`, starting at the relative path `start`.

        The second result is the `start` of the next page, or "" after the last page.
        """
        root = self._parts.find(path)
        if isinstance(root, File):
            raise errors.NotADirectory(f"{shown(path)} is a file")
        found, following = directories_page(root, start)
        start_at = len(path.rstrip("/")) + 1
        if growing := {paths.parent(name)[start_at:] for name, _ in self._parts.tails.names_below(path)}:
            found = tuple(ListedDirectory(it.path, is_long=True) if it.path in growing else it for it in found)
        return found, following

    def file(self, path: str) -> File:
        """Return the record of a regular file. Callers must not modify it."""
        node = self._parts.find(path)
        if isinstance(node, Directory):
            raise errors.IsADirectory(f"{shown(path)} is a directory")
        tree_commands.require_content(path, node)
        return node

    def extents(self, path: str, first_extent: int, count: int, version: int) -> ExtentsView:
        """Return up to `count` extents of a file from index `first_extent`; `version` 0 accepts any version."""
        _check_limit(count, m.LOCATE_EXTENTS_MAX)
        if first_extent < 0:
            raise errors.InvalidArgument(f"extent index must not be negative, got {first_extent}")
        node = self.file(path)
        if version and not self._parts.tails.is_prefix(node, version):
            raise errors.Conflict(
                f"{shown(path)} changed: expected version {version}, found {node.version}; read it again from the start"
            )
        first_offset, found = extent_tree.window(self.chunks.pages.root(node.extents, node.size), first_extent, count)
        has_more = first_extent + count < extents.count(node.extents)
        return ExtentsView(status_of(path, node), first_offset, found, has_more)

    @property
    def tails(self) -> TailTable:
        """The open tail chunks and appender states of record append. Callers must not modify the table."""
        return self._parts.tails

    def room_at(self, path: str) -> tuple[int, str]:
        """Return the quota left for a file in bytes, counting replicas, and that quota's directory ("" if none)."""
        return self._parts.room_at(path)

    def names_of(self, path: str) -> list[str]:
        """Return `path`, and the other names of the file at that path if it has hard links."""
        with suppress(errors.DfsError):
            return [path, *(alias.path for alias in self._parts.namespace.look(path, with_aliases=True).aliases)]
        return [path]

    def walk_page(self, path: str, after: str, extents_told: int, limit: int) -> WalkPage:
        """Return a page of the files at and below `path`; see dfs.master.state.tree.file_walk."""
        return walk_page(self._parts.find(path), after, extents_told, limit, self.chunks.pages)

    def content_below(self, path: str, after: str) -> Iterator[tuple[str, Node, tuple[Extent, ...] | None]]:
        """Yield (relative path, node, extents) for each entry below a directory, resuming after `after`.

        The extents are None if the file has too many for one reply, has an open tail chunk, or has a hole. The caller
        must consume a bounded number of entries and apply no command while iterating.
        """
        root = self._parts.find(path)
        tails, above = self._parts.tails, path.rstrip("/")
        if isinstance(root, File):
            raise errors.NotADirectory(f"{shown(path)} is a file")
        return (
            (name, node, _few_extents(self.chunks, node, tails.at(f"{above}/{name}")) if isinstance(node, File) else ())
            for name, node in entries_after(root, after)
        )

    def contents(self, paths: Iterable[str]) -> Iterator[tuple[str, Node, tuple[Extent, ...] | None]]:
        """Yield (path, node, extents) for each of `paths` that is a directory or a regular file.

        The extents are None if the file has too many for one reply, has an unsealed chunk, or has a hole.
        """
        for path in paths:
            if self._parts.restore is not None:
                self._parts.restore.check(path, is_shallow=True)
            if is_detached(path):
                raise errors.InvalidName(f"{shown(path)}: a batch cannot address files by inode")
            try:
                node = self._parts.find(path)
            except (errors.NotFound, errors.NotADirectory):
                continue
            if isinstance(node, File) and not node.attributes.is_regular:
                continue  # the client resolves each symbolic link with a separate request
            yield (
                path,
                node,
                _few_extents(self.chunks, node, self._parts.tails.at(path)) if isinstance(node, File) else (),
            )

    @property
    def chunks(self) -> ChunkMap:
        """The chunk map, including garbage chunks. Callers must not modify it."""
        return self._parts.chunks

    def chunk(self, handle: ChunkHandle) -> ChunkView | None:
        return self._parts.chunks.view(handle)

    @property
    def inline(self) -> InlineTable:
        """The chunks whose data is stored in the state itself. Callers must not modify the table."""
        return self._parts.chunks.inline

    @property
    def balance(self) -> tuple[int, int]:
        """The balancer's mode and threshold, as set by `SetBalance`."""
        return self._parts.balance_mode, self._parts.balance_threshold_ppm

    def servers(self) -> tuple[RegisteredServer, ...]:
        """Return all registered servers, in the order they joined."""
        return tuple(self._parts.servers.values())

    def server(self, server_id: ServerId) -> RegisteredServer | None:
        return self._parts.servers.get(server_id)

    def space(self, live: Collection[ServerId] | None) -> SpaceStatus:
        """Return space usage and replication counters in O(replica sets). `live=None` treats all servers as live."""
        parts, root = self._parts, self._parts.namespace.root
        stored = under = under_live = missing = single = 0
        for registered, alive, goal, count, size in parts.chunks.tallies(live):
            stored += registered * size
            under += count if registered < goal else 0
            under_live += count if alive < goal else 0
            missing += 0 if alive else count
            single += count if alive == 1 < goal else 0
        return SpaceStatus(
            file_count=root.file_count,
            directory_count=root.directory_count,
            live_size=root.size,
            trash_size=parts.trash.size,
            trash_count=len(parts.trash),
            chunk_count=len(parts.chunks),
            chunk_stored_size=stored,
            garbage_count=parts.chunks.garbage_count,
            garbage_stored_size=parts.chunks.garbage_stored_size,
            under_replicated=under,
            under_replicated_live=under_live,
            missing=missing,
            snapshot_count=parts.snapshots.count,
            snapshot_size=parts.snapshots.size,
            single=single,
            inline_count=len(parts.chunks.inline),
            inline_size=parts.chunks.inline.size,
            unlinked_count=parts.unlinked.totals.file_count,
            unlinked_size=parts.unlinked.totals.size,
            inode_count=parts.node_count + 1,
            inode_limit=NODES_MAX,
        )

    def replica_tallies(self, live: Collection[ServerId]) -> Iterator[tuple[int, int, int, int, int]]:
        """See `ChunkMap.tallies`."""
        return self._parts.chunks.tallies(live)

    def live_replica_counts(self, live: Collection[ServerId], most: int) -> list[int]:
        """Return a histogram of chunks by live replica count. The last bucket counts those with `most` or more."""
        counts = [0] * (most + 1)
        for _, alive, _, count, _ in self._parts.chunks.tallies(live):
            counts[min(alive, most)] += count
        return counts

    @property
    def session_count(self) -> int:
        return len(self._parts.sessions)

    def list_trash(self, after: int, limit: int) -> tuple[tuple[TrashEntry, ...], bool]:
        """Return up to `limit` trash entries with IDs above `after`, oldest first, and whether more follow."""
        _check_limit(limit, m.LIST_LIMIT_MAX)
        return self._parts.trash.page(after, limit, self._parts.trash_keep_ms, self.clock_offset_ms)

    def list_snapshots(self, path: str, after: tuple[str, str]) -> tuple[tuple[SnapshotStatus, ...], bool]:
        """Return a page of the snapshots of `path` and its subdirectories, and whether more follow."""
        self._parts.find(path)
        return self._parts.snapshots.page(path, after, m.SNAPSHOTS_PAGE_MAX)

    def list_schedules(self, query: m.ListSchedules) -> tuple[list[tuple[int, m.ScheduleStatus]], bool]:
        return schedule_commands.list_schedules(self._parts, query)

    def due_schedules(self, now_ms: int) -> Iterator[schedule_commands.RunSchedule]:
        return schedule_commands.due_schedules(self._parts, now_ms - self.clock_offset_ms)

    def list_quotas(self, path: str, after: str, *, is_effective: bool) -> tuple[tuple[QuotaStatus, ...], bool]:
        """Return a page of the quotas at or below `path` (at or above if `is_effective`), and whether more follow."""
        parts = self._parts
        parts.find(path)
        known = parts.quotas.paths_above(path) if is_effective else parts.quotas.paths_below(path)
        found: list[QuotaStatus] = []
        for directory in known:
            quota, node = parts.quotas.get(directory), parts.namespace.find(directory)
            if directory > after and quota is not None and isinstance(node, Directory):
                found.append(quotas.status(directory, quota, node))
            if len(found) > m.QUOTAS_PAGE_MAX:
                return tuple(found[:-1]), True
        return tuple(found), False

    @property
    def trash_count(self) -> int:
        """The number of trash entries. O(1), unlike `space`."""
        return len(self._parts.trash)

    def next_trash_expiry_ms(self) -> int | None:
        """Return when the leader should next propose `ExpireTrash`, by the state clock, or None if it need not.

        While incremental work, such as freeing a deleted tree, is pending the answer is the current time, because each
        command advances that work.
        """
        parts = self._parts
        if parts.has_steps:
            return parts.clock_ms
        oldest_ms = parts.trash.oldest_ms()
        return None if oldest_ms is None else oldest_ms + parts.trash_keep_ms

    def find_files(self, query: m.FindFiles) -> m.FindFilesReply:
        """Return the current paths of files that may have been renamed or deleted recently."""
        if len(query.files) > m.FOUND_FILES_MAX:
            raise errors.LimitExceeded(f"request names {len(query.files)} files, the limit is {m.FOUND_FILES_MAX}")
        as_of_us = query.as_of_us - 1000 * self.clock_offset_ms  # it may predate a reset; an earlier time is safe
        paths = tuple(self._find_again(file, as_of_us) for file in query.files)
        return m.FindFilesReply(paths, self._parts.now_us)

    def _find_again(self, file: m.SeenFile, as_of_us: int) -> str | None:
        """Return the current path of a file, "" if it was deleted, or None if unknown."""
        if SNAPSHOTS_MARK in file.path:  # a snapshot's file shares its inode with the live file but not its renames
            return None
        inode = file.inodes[0] if file.inodes else 0
        if self._is_at(file.path, inode):
            return file.path
        if self._parts.is_indexed:
            return self._find_indexed(inode)
        moves = self._parts.moves
        found = moves.find(file.path, file.inodes, as_of_us)
        if found is None:
            found = next(
                (candidate for candidate in moves.candidate_paths(file.path) if self._is_at(candidate, inode)), None
            )
        if found is None:  # users often leave a symbolic link behind when they move a directory
            with suppress(errors.DfsError):
                found = follow(self._parts, file.path)
        return found if not found or self._is_at(found, inode) else None

    def _find_indexed(self, inode: int) -> str | None:
        namespace = self._parts.namespace
        if (path := namespace.path_of(inode)) is not None:
            return "" if is_detached(path) else path
        is_retired = namespace.index is not None and (RETIRED, "") in namespace.index.entries(inode)
        return None if is_retired or not inode else ""

    @property
    def is_indexed(self) -> bool:
        """Whether requests can address files by inode."""
        return self._parts.is_indexed

    @property
    def has_unlinked_lease(self) -> bool:
        """Whether a mount holds the lease that keeps deleted but open files. The leader must then age that lease."""
        return self._parts.unlinked.is_leased or bool(self._parts.unlinked.retained)

    @property
    def is_blocked(self) -> bool:
        """Whether requests are waiting for the inode index to be built or for a snapshot restore to finish."""
        return self._parts.index_build is not None or self._parts.restore is not None

    def plan_pins(self, inodes: Iterable[int], holder: bytes = b"") -> commands.PinInodes | None:
        """Return the command that keeps these open files after deletion, or None if no command is needed."""
        parts = self._parts
        nameless = tuple(inode for inode in inodes if parts.namespace.unlinked_name(inode) is not None)
        is_needed = nameless or not parts.unlinked.is_lease_fresh or parts.unlinked.retained.has_holder(holder)
        return commands.PinInodes(nameless, holder) if is_needed else None

    def _is_at(self, path: str, inode: int) -> bool:
        try:
            return self._parts.namespace.find(path).inode == inode
        except errors.DfsError:
            return False

    def get_lock(self, query: m.GetLock) -> m.LockReply:
        """Return the lock that conflicts with the requested one, if any, like `F_GETLK`."""
        return lock_commands.get_lock(self._parts, query)

    def list_locks(self, query: m.ListLocks) -> m.ListLocksReply:
        return lock_commands.list_locks(self._parts, query)

    @property
    def keys(self) -> KeyTable:
        """The access keys. Callers must not modify the table."""
        return self._parts.keys

    @property
    def lock_holder_count(self) -> int:
        return self._parts.locks.holder_count

    def has_idle_sessions(self, idle_ms: int) -> bool:
        return self._parts.sessions.has_idle(idle_ms, self._parts.clock_ms)


def _few_extents(chunks: ChunkMap, file: File, tail: TailRecord | None) -> tuple[Extent, ...] | None:
    if tail is not None or extents.count(file.extents) > m.LOCATE_FILE_EXTENTS_MAX:
        return None
    found = extent_tree.window(chunks.pages.root(file.extents, file.size), 0, m.LOCATE_FILE_EXTENTS_MAX)[1]
    return None if any(extent.handle == extents.HOLE for extent in found) else found


def _check_limit(limit: int, limit_max: int) -> None:
    if not 1 <= limit <= limit_max:
        raise errors.InvalidArgument(f"page size must be between 1 and {limit_max}, got {limit}")


class StateLoading:
    """An incremental checkpoint load.

    Call `step` until it returns True, then `install`, then `step` until it returns True again to free the old state.
    To cancel the load, drop this object. `exchange` installs the new state and returns the old one.
    """

    def __init__(
        self, pieces: Iterable[bytes], exchange: Callable[[StateParts], StateParts], current: history.History
    ) -> None:
        self._current = current
        self._loader = Loader()
        self._pieces = iter(pieces)
        self._exchange = exchange
        self._parts: StateParts | None = None
        self._remains: Iterator[None] = iter(())

    def step(self) -> bool:
        """Do a few milliseconds of work; return True when the phase is complete.

        Raise `StorageCorrupt` if the checkpoint is damaged; the current state is then unchanged.
        """
        if self._parts is None:
            piece = next(self._pieces, None)
            if piece is not None:
                self._loader.take(piece)
                return False
            self._parts = self._loader.finish()
            return True
        return next(self._remains, self) is self

    @property
    def loses_changes(self) -> bool:
        """Whether the loaded state lacks the current state's last history mark, and so does not descend from it."""
        mark = self._current.last
        return self._parts is not None and mark is not None and mark not in self._parts.history

    def install(self) -> None:
        """Atomically replace the current state with the loaded one."""
        assert self._parts is not None, "the checkpoint is not fully loaded"
        old = self._exchange(self._parts)
        self._remains = chain(self._loader.free_in_steps(), old.free_in_steps())

"""`StateParts`, the container of all replicated tables, and `TABLES`, their list.

The container also has the limits and the background work that involve several tables.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from dfs.errors import (
    HasSnapshots,
    InvalidArgument,
    LimitExceeded,
    NotADirectory,
    NotFound,
    Overloaded,
    QuotaExceeded,
    Unsupported,
)
from dfs.master.state import error_texts
from dfs.master.state.clients.delegates import DELEGATES, DelegateTable
from dfs.master.state.clients.ended_links import ENDED_LINKS, EndedLinks
from dfs.master.state.clients.keys import KEYS, KeyTable
from dfs.master.state.clients.locks import FENCED_HOLDERS, HOLDERS, LOCKS, LockTable
from dfs.master.state.clients.rejections import REJECTIONS, Rejections
from dfs.master.state.clients.sessions import SESSIONS, WRITERS, SessionTable, WriterTable
from dfs.master.state.clients.working_sets import WORKING_SETS
from dfs.master.state.cluster.backups import BACKUPS, KEPT_COPIES, Backups, KeptCopies
from dfs.master.state.cluster.clocks import CALENDAR, CLOCK
from dfs.master.state.cluster.erasure_policies import ERASURE_POLICIES, PolicyTable
from dfs.master.state.cluster.history import HISTORY, History
from dfs.master.state.cluster.lineage import CREATION, LINEAGE, Lineage
from dfs.master.state.cluster.schedules import SCHEDULES, ScheduleTable
from dfs.master.state.cluster.server_registry import SERVER_HARDWARE, SERVER_MODES, SERVERS, ServerRegistry
from dfs.master.state.commands import BALANCE_AUTOMATIC, ORPHAN_GRACE_MS
from dfs.master.state.content.chunkmap import CHUNKS, FREE_STEP_MAX, GARBAGE, INLINE_CHUNKS, PAGES, ChunkMap
from dfs.master.state.content.edits import DROPPED_EDITS, EDIT_BOUNDS, EDITS, Edits
from dfs.master.state.content.extents import EXTENTS_MAX
from dfs.master.state.content.group_rows import GROUPS
from dfs.master.state.levels import (
    LEVEL_ATTRIBUTES,
    LEVEL_EDITS,
    LEVEL_FILE_SIZES,
    LEVEL_FIRST,
    LEVEL_INHERITANCE,
    LEVEL_INODES,
    LEVEL_REMOVED_QUOTAS,
    LEVEL_TIMELINES,
    LEVEL_VERSIONED_LINKS,
    LEVEL_VERSIONS,
    LEVEL_WRITERS,
    LEVEL_YIELDING_TAILS,
)
from dfs.master.state.old_formats.holds import HOLDS, HoldTable
from dfs.master.state.old_formats.index_build import IndexBuild
from dfs.master.state.progress import PENDING_INODES, PROGRESS
from dfs.master.state.table import BoundTable, Table, Trees, check_all_listed, owned_by, owned_by_state
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.expiry import expire_key_trash, expire_step
from dfs.master.state.tree.inodes import INODE_INDEX, InodeIndex
from dfs.master.state.tree.key_trash import EarlyExpiry, trash_account, yielding_account
from dfs.master.state.tree.namespace import Namespace, ResolvedPath
from dfs.master.state.tree.nodes import Directory, File, Node, node_below, stored_size_of, time_us
from dfs.master.state.tree.quotas import QUOTAS, REMOVED_QUOTAS, QuotaTable, growths
from dfs.master.state.tree.removed_snapshots import REMOVED_SNAPSHOTS, RemovedSnapshots
from dfs.master.state.tree.restore import Restore, RestoreStep
from dfs.master.state.tree.sharing import Sharing
from dfs.master.state.tree.snapshots import (
    MIRROR_REPAIRS,
    SNAPSHOT_NOTES,
    SNAPSHOT_ORIGINS,
    SNAPSHOT_ROOTS,
    SnapshotTable,
)
from dfs.master.state.tree.tails import APPENDERS, TAIL_SERIALS, TAILS
from dfs.master.state.tree.trash import (
    TRASH,
    TRASH_ACTORS,
    TRASH_ANCESTRY,
    TRASH_CHARGES,
    TRASH_DIRECTORIES,
    TRASH_EXCESSES,
    ReleaseQueue,
    Trash,
)
from dfs.master.state.tree.trash_view import find_in_trash
from dfs.master.state.tree.unlinked import RETAINED_FILES, UNLINKED, UnlinkedList
from dfs.master.state.versions.history import Name, stamp_in
from dfs.master.state.versions.keeper import Keeper
from dfs.master.state.versions.roots import VERSIONED_ROOTS, RootTable
from dfs.master.state.versions.sweeps import SWEEPS, SWEPT_AHEAD, SweepQueue
from dfs.net.parts import SIZE_TOTAL_MAX
from dfs.net.stamps import split_version
from dfs.paths import ROOT, SNAPSHOTS_MARK, is_in_trash, join, shown, split
from dfs.rules.feature_level import LEVEL_CONCURRENT_SWEEPS, LEVEL_PRIVATE_COPIES, LEVEL_TRASHED_DIRECTORIES
from dfs.rules.ids import ChunkHandle
from dfs.rules.protection import staying_servers

NODES_MAX = 20_000_000  # files and directories in the namespace and trash; about 8 GB of memory on each master
SUBTREE_MAX = 25_000  # files and directories per `cp -r` or `setrep -R` command, which then takes at most 0.25 s
SUBTREE_EXTENTS_MAX = EXTENTS_MAX  # flat extents per such command; enough to copy the longest flat list
TIME_MAX_MS = 253_402_300_799_999  # the end of the year 9999


TREES: Final = Trees(("namespace", "sharing", "released", "has_links"))
# The order is part of the checkpoint format, and a table is loaded after those that it refers to. A new one goes last.
TABLES: Final[tuple[BoundTable | Trees, ...]] = (
    owned_by("servers", SERVERS),
    owned_by("chunks", CHUNKS),
    owned_by("chunks", PAGES),
    owned_by("chunks", GARBAGE),
    owned_by("trash", TRASH),
    owned_by("snapshots", SNAPSHOT_ROOTS),
    owned_by("snapshots", SNAPSHOT_ORIGINS),
    owned_by("schedules", SCHEDULES),
    owned_by("quotas", QUOTAS),
    owned_by("quotas", REMOVED_QUOTAS),
    owned_by("unlinked", UNLINKED),
    TREES,
    owned_by("sessions", SESSIONS),
    owned_by("tails", TAILS),
    owned_by("tails", TAIL_SERIALS),
    owned_by("tails", APPENDERS),
    owned_by("servers", SERVER_MODES),
    owned_by("writers", WRITERS),
    owned_by_state(BACKUPS, "backups"),
    owned_by_state(KEPT_COPIES, "kept_copies"),
    owned_by("history", HISTORY),
    owned_by("holds", HOLDS),
    owned_by("chunks", INLINE_CHUNKS),
    owned_by_state(CLOCK, "now_us"),
    owned_by_state(CALENDAR, "clock_offset_ms"),
    owned_by("lineage", LINEAGE),
    owned_by("locks", HOLDERS),
    owned_by("locks", LOCKS),
    owned_by("locks", FENCED_HOLDERS),
    owned_by("unlinked.retained", RETAINED_FILES),
    owned_by("keys", KEYS),
    owned_by("trash", TRASH_CHARGES),
    owned_by("trash", TRASH_EXCESSES),
    owned_by("namespace.index", INODE_INDEX),
    owned_by_state(PROGRESS, "index_build", "_restore"),
    owned_by_state(PENDING_INODES, "index_build", "_restore"),
    owned_by("delegates", DELEGATES),
    owned_by("chunks", GROUPS),
    owned_by("erasure_policies", ERASURE_POLICIES),
    owned_by("delegates.working_sets", WORKING_SETS),
    owned_by("rejections", REJECTIONS),
    owned_by("snapshots", SNAPSHOT_NOTES),
    owned_by("removed_snapshots", REMOVED_SNAPSHOTS),
    owned_by("snapshots", MIRROR_REPAIRS),
    owned_by("edits", EDIT_BOUNDS),
    owned_by("edits", EDITS),
    owned_by("edits", DROPPED_EDITS),
    owned_by("servers", SERVER_HARDWARE),
    owned_by("versioned", VERSIONED_ROOTS),
    owned_by("sweeps", SWEEPS),
    owned_by("lineage", CREATION),
    owned_by("trash", TRASH_DIRECTORIES),
    owned_by("trash", TRASH_ANCESTRY),
    owned_by("trash", TRASH_ACTORS),
    owned_by("sweeps", SWEPT_AHEAD),
    owned_by("ended_links", ENDED_LINKS),
)
BOUND_TABLES: Final = tuple(entry for entry in TABLES if isinstance(entry, BoundTable))
HEADER_FIELDS: Final = (  # stored in the first record of a checkpoint
    "level",
    "clock_ms",
    "trash_keep_ms",
    "replication",
    "began_ms",
    "horizon_ms",
    "orphan_grace_ms",
    "balance_mode",
    "balance_threshold_ppm",
)


class StateParts:
    """All replicated tables. Only command handlers modify them, and only after validating the whole command."""

    def __init__(self, trash_keep_ms: int, replication: int) -> None:
        self.level = LEVEL_FIRST  # the cluster's feature level (dfs.rules.feature_level); never decreases
        self.clock_ms = 0  # the state clock: the highest leader timestamp seen; never decreases
        self.clock_offset_ms = 0  # how far it is ahead of the calendar time (dfs.master.state.handlers.calendar)
        self.now_us = 0  # the timestamp that the current command gives to files; unique from LEVEL_ATTRIBUTES on
        self.began_ms = 0  # creation time: the state clock at the first command of this incarnation
        self.horizon_ms = 0  # chunks allocated before this time can no longer be committed; never decreases
        self.orphan_grace_ms = ORPHAN_GRACE_MS
        self.trash_keep_ms = trash_keep_ms
        self.replication = replication
        self.balance_mode = BALANCE_AUTOMATIC
        self.balance_threshold_ppm = 0
        self.chunks = chunks = ChunkMap()
        self.edits = Edits()
        self.released = ReleaseQueue()
        # The callbacks must not capture `self`: without a cycle, reference counting frees a replaced state immediately.
        self.sharing = Sharing(lambda file: chunks.reference_file(file.extents, file.replication), self.released.append)
        self.namespace = Namespace(self.sharing)
        self.has_links = False  # until a symbolic link exists, path resolution skips looking for links
        self.snapshots = SnapshotTable()
        self.removed_snapshots = RemovedSnapshots()
        self.schedules = ScheduleTable()
        self.erasure_policies = PolicyTable()
        self.servers = ServerRegistry()
        self.sessions = SessionTable()
        self.tails = self.namespace.tails
        self.delegates = DelegateTable()
        self.rejections = Rejections()
        self.versioned = RootTable()
        self.sweeps = SweepQueue()
        self.quotas = QuotaTable(self.tails.reserved, self.delegates, self.versioned.quota_advice)
        self.namespace.on_directories = self.quotas.reinstate
        self.trash = self.namespace.trash
        self.unlinked = self.namespace.unlinked
        self.index_build: IndexBuild | None = None
        self._restore: Restore | None = None  # at most one is in progress
        self.writers = WriterTable()
        self.backups = Backups()
        self.kept_copies = KeptCopies()
        self.history = History()
        self.lineage = Lineage()
        self.holds = HoldTable()
        self.locks = LockTable()
        self.keys = KeyTable()
        self.ended_links = EndedLinks()

    @property
    def restore(self) -> Restore | None:
        return self._restore

    @restore.setter
    def restore(self, restore: Restore | None) -> None:
        self._restore, self.namespace.check_alias = restore, None if restore is None else restore.check

    @property
    def keeper(self) -> Keeper:
        """The access to file versions for the current command."""
        return Keeper(self.namespace, self.versioned, self.now_us, self.clock_ms if self.trash_keep_ms else 0)

    def require_settled(self, path: str, *, is_shallow: bool = False, skips_sweeps: bool = False) -> None:
        """Raise `Overloaded` if a request for `path` must wait for a snapshot restore or a sweep of file versions."""
        if self._restore is not None:
            self._restore.check(path, is_shallow=is_shallow)
        if self.sweeps and not skips_sweeps:
            self.sweeps.check(self.namespace, (path,), is_shallow=is_shallow)

    def require_swept(self, path: str, listed: Iterable[str]) -> None:
        """Raise `Overloaded` unless the versions are current at a path, and at the relative paths of its listing."""
        if self.sweeps:
            paths = [path, *(join(path, name.removesuffix("/")) for name in listed if name)]
            self.sweeps.check(self.namespace, paths, is_shallow=True)

    def tick(self, now_ms: int) -> None:
        """Advance the replicated clock to a command's timestamp, and with it the cutoff time for committing chunks.

        The cutoff (`horizon_ms`) makes orphan deletion safe. A leader treats a replica as an orphan only if its chunk
        was allocated before the cutoff in the state that it has applied, and no later command can commit such a chunk.
        """
        self.clock_ms = max(self.clock_ms, now_ms)
        self.began_ms = self.began_ms or self.clock_ms
        self.horizon_ms = max(self.horizon_ms, self.clock_ms - self.orphan_grace_ms)

    @property
    def calendar_ms(self) -> int:
        """The time for everything that users know as a date. Only a reset moves it back."""
        return self.clock_ms - self.clock_offset_ms

    def clock_at(self, wall_ms: int) -> int:
        """Return the state clock at the wall-clock time `wall_ms`. Compare stored times with this."""
        return max(wall_ms + self.clock_offset_ms, self.clock_ms)

    def calendar_at(self, wall_ms: int) -> int:
        """Return the calendar time for the current wall-clock time."""
        return max(wall_ms, self.calendar_ms)

    @property
    def incarnation_start_ms(self) -> int:
        """The time at which the replicated state was created or imported; `TIME_MAX_MS` until its first command.

        A chunk allocated earlier belongs to an earlier incarnation of the cluster.
        """
        return self.began_ms or TIME_MAX_MS

    @property
    def is_untouched(self) -> bool:
        """Whether no file or directory has ever been created."""
        return self.namespace.next_id == self.lineage.first_id

    @property
    def is_start_decided(self) -> bool:
        """Whether the state was imported or accepted, or has a long history, and so is no accidental empty start."""
        return self.writers.is_imported or bool(self.history.floor_ms)

    @property
    def balance(self) -> tuple[int, int]:
        """The balancer's mode and threshold, as set by `SetBalance`."""
        return self.balance_mode, self.balance_threshold_ppm

    @property
    def staying_server_count(self) -> int:
        return len(staying_servers(self.servers.values()))

    @property
    def replication_max(self) -> int:
        """The highest replication factor that the cluster can hold, or is configured for."""
        return max(self.replication, self.staying_server_count)

    @property
    def uses_erasure(self) -> bool:
        return bool(self.erasure_policies or self.chunks.groups)

    def has_idle_sessions(self, idle_ms: int) -> bool:
        return self.sessions.has_idle(idle_ms, self.clock_ms)

    def begin_change(self) -> None:
        """Choose the file timestamp for the next command. Timestamps strictly increase, so `make` can order changes.

        At feature level 1, timestamps are whole milliseconds and may repeat. A reset of the calendar moves them back.
        """
        later_us = self.now_us + (self.level >= LEVEL_ATTRIBUTES)
        now_ms = self.clock_ms - self.clock_offset_ms
        self.now_us = time_us(now_ms, max(0, later_us - now_ms * 1000))

    def changed_us(self, mtime_us: int) -> int:
        """Return the ctime for a node that is changed now. Feature level 1 has no ctime and uses `mtime_us`."""
        return self.now_us if self.level >= LEVEL_ATTRIBUTES else mtime_us

    def is_abandoned(self, handle: ChunkHandle) -> bool:
        """Whether an uncommitted chunk was abandoned and can never be committed. Once true, this stays true."""
        return self.level >= LEVEL_WRITERS and self.writers.is_abandoned(handle)

    def raise_level(self, level: int) -> None:
        """Enable the behaviour of a feature level. A lower level than the current one is ignored."""
        self.level = self.sessions.level = self.locks.level = max(self.level, level)
        self.namespace.has_inheritance = self.level >= LEVEL_INHERITANCE
        self.namespace.has_versions = self.level >= LEVEL_VERSIONS
        self.namespace.has_timelines = self.level >= LEVEL_TIMELINES
        self.namespace.has_former_directories = self.level >= LEVEL_TRASHED_DIRECTORIES
        self.namespace.has_private_uploads = self.level >= LEVEL_PRIVATE_COPIES
        self.sweeps.is_concurrent = self.level >= LEVEL_CONCURRENT_SWEEPS
        self.quotas.tails_yield = self.level >= LEVEL_YIELDING_TAILS
        self.sharing.stamps_names = self.level >= LEVEL_VERSIONED_LINKS
        if self.level >= LEVEL_EDITS and not self.edits.first_revision:
            self.edits.first_revision = self.namespace.next_id
        if self.level >= LEVEL_INODES and self.namespace.index is None:
            self.sharing.share_nodes()
            self.namespace.index = InodeIndex()
            self.index_build = IndexBuild(self.namespace)

    @property
    def is_indexed(self) -> bool:
        """Whether the inode index is complete. Once true, this stays true."""
        return self.level >= LEVEL_INODES and self.index_build is None

    def require_index(self) -> None:
        """Raise `Unsupported` before feature level 3, and `Overloaded` while the inode index is being built."""
        if self.level < LEVEL_INODES:
            raise Unsupported("inodes cannot be addressed yet; finish the upgrade with `dfs admin finish-upgrade`")
        if self.index_build is not None:
            raise Overloaded("the masters are building the inode index after an upgrade; try again in a moment")

    @property
    def node_count(self) -> int:
        """The files and directories that count towards `NODES_MAX`."""
        areas = self.namespace.root, self.trash.totals, self.unlinked.totals
        return sum([totals.file_count + totals.directory_count for totals in areas])

    @property
    def total_size(self) -> int:
        """The bytes that count towards `SIZE_TOTAL_MAX` before `LEVEL_FILE_SIZES`."""
        return self.namespace.root.stored_size + self.trash.size + self.unlinked.totals.size

    @property
    def may_lack_room_for_versions(self) -> bool:
        """False spares a command the count of what it keeps, which is at most two entries for each existing one."""
        return bool(self.quotas) or 3 * self.node_count > NODES_MAX

    def find(self, path: str, *, is_browsing: bool = False) -> Node:
        """Return the node at a live, snapshot, version or trash path, for reading only; raise an error like `NotFound`.

        A directory in the trash is returned only if the caller `is_browsing`, within the limits of `find_in_trash`.
        """
        in_snapshot = self.namespace.split_snapshot(path) if SNAPSHOTS_MARK in path else None
        if in_snapshot is None:
            try:
                return self.namespace.find(path)
            except NotFound as error:
                if self.versioned.above(path) and (newest := self.keeper.name(path).newest_old()) and newest.is_marker:
                    error.details["marker_id"] = newest.version_id
                raise
        if self.namespace.has_versions and (version := split_version(path)):
            return self._find_version(*version)
        directory, inner = in_snapshot
        if isinstance(self.namespace.find(directory), File):
            raise NotADirectory(f"{shown(path)}: {shown(directory)} is a file; only directories have snapshots")
        if self.namespace.has_former_directories and (inner or self.snapshots.snapshot_dir(directory) is None):
            node = find_in_trash(self.namespace, directory, inner, path)
            if node is not None and (is_browsing or isinstance(node, File)):
                return node
            if is_in_trash(path):
                raise InvalidArgument(
                    f"{shown(path)} is a directory in the trash; restore it first with `dfs undelete`"
                )
        return self.snapshots.find(directory, inner, path)

    def _find_version(self, path: str, version_id: str) -> File:
        if (file := self.find_name(path).find(version_id)) is None:
            raise NotFound(f"{shown(path)} has no version {version_id}")
        if (stamp := stamp_in(file)).is_marker:
            raise NotFound(f"version {version_id} of {shown(path)} is a delete marker", marker_us=str(stamp.time_us))
        return file

    def find_name(self, path: str) -> Name:
        """Return the entry and the old versions at a live or snapshot path. Neither need exist."""
        if (in_snapshot := self.namespace.split_snapshot(path)) is None:
            return Name(self.namespace.root).below(split(path))
        snapshots = self.snapshots.snapshot_dir(in_snapshot[0])
        return Name(None if snapshots is None else snapshots.content).below(in_snapshot[1])

    def require_room(self, nodes: int, stored_size: int, resolved: ResolvedPath, *, is_inside: bool = False) -> None:
        """Raise `QuotaExceeded` or `LimitExceeded` unless the added names and bytes fit at a path.

        With `is_inside`, they also count towards the quota of the directory at that path.
        """
        if self.quotas:
            self.quotas.check(growths(resolved, nodes, stored_size, is_inside=is_inside))
            self.require_former_room(resolved, stored_size)
        self.require_total(nodes, stored_size * (1 + len(resolved.aliases)))

    def require_file_room(self, nodes: int, growth: int, resolved: ResolvedPath) -> None:
        """Do the same for a write that adds `growth` stored bytes to one new or existing file."""
        self.require_room(nodes, growth, resolved)
        self.require_file_size(growth + (0 if resolved.node is None else stored_size_of(resolved.node)))

    def require_former_room(self, resolved: ResolvedPath, stored_size: int) -> None:
        """Raise `QuotaExceeded` if a deleted, open file would outgrow the quotas above its former path."""
        left, where = self._former_room(resolved)
        if where and stored_size > left:
            assert resolved.node is not None, "only a file has a former path"
            former = self.namespace.look_former(resolved.path)
            self.quotas.require_unreserved(growths(former, 0, stored_size_of(resolved.node) + stored_size))
            raise QuotaExceeded(
                f"a deleted, open file needs {stored_size} more bytes, but only {left} are left in the quota of "
                f"{shown(where)}",
                directory=where,
            )

    def _former_room(self, resolved: ResolvedPath) -> tuple[int, str]:
        if resolved.node is None or not is_detached(resolved.path):
            return 0, ""
        try:
            left, where = self.quotas.room([self.namespace.look_former(resolved.path)])
        except NotADirectory:
            return 0, ""
        return max(0, left - stored_size_of(resolved.node)), where

    def room_at(self, path: str) -> tuple[int, str]:
        """Return the quota left for a tail in bytes, counting replicas, and that quota's directory ("" if none)."""
        resolved = self.namespace.look(path, with_aliases=bool(self.quotas))
        rooms = self.quotas.room([resolved, *resolved.aliases]), self._former_room(resolved)
        left, where = min((room for room in rooms if room[1]), default=(0, ""))
        return max(0, left - self.keeper.kept_by_records(resolved)), where

    def require_total(self, nodes: int, stored_size: int) -> None:
        """Raise `LimitExceeded` if this growth would exceed the file system's global limits."""
        if nodes and self.node_count + nodes > NODES_MAX:
            raise LimitExceeded(error_texts.TOO_MANY_NODES(limit=NODES_MAX, held=self.trash.node_count))
        if self.level < LEVEL_FILE_SIZES and stored_size > 0 and self.total_size + stored_size > SIZE_TOTAL_MAX:
            raise LimitExceeded(error_texts.TOTAL_SIZE_EXCEEDED(limit=SIZE_TOTAL_MAX, held=self.trash.size))

    def require_file_size(self, stored_size: int) -> None:
        """Raise `LimitExceeded` unless one file may have this size, including replicas.

        All files together have no limit: holes cost nothing, so any client could exhaust it for the others.
        """
        if stored_size > SIZE_TOTAL_MAX and self.level >= LEVEL_FILE_SIZES:
            raise LimitExceeded(f"the file would exceed the limit of {SIZE_TOTAL_MAX} bytes, including replicas")

    def update_tables[*EventTs](
        self, declared: Callable[[Table[Any, Any]], Callable[[Any, *EventTs], None] | None], *event: *EventTs
    ) -> None:
        """Pass an event to each table that declares a function for it. `declared` selects an `on_` property."""
        for entry in BOUND_TABLES:
            if (update := declared(entry.table)) is not None:
                update(entry.owner(self), *event)

    def rename_directory(self, source: str, target: str) -> None:
        """Update the tables that refer to directories by path."""
        self.update_tables(lambda table: table.on_directory_rename, source, target)

    def keeps_empty_directory(self, path: str, directory: Directory) -> bool:
        """Whether an empty directory that is being removed goes to the trash."""
        if self.level < LEVEL_TRASHED_DIRECTORIES or not self.trash_keep_ms:
            return False
        return self.trash.needs_entry(path, directory, self.now_us)

    def forget_directory(self, path: str, node: Node) -> None:
        """End the quotas and versioning at and below a removed directory. If it goes to the trash, it must be there."""
        if self.versioned and isinstance(node, Directory):
            self.keeper.forget_roots(path, node)
        if not self.quotas or not isinstance(node, Directory):
            return
        if self.level >= LEVEL_REMOVED_QUOTAS:
            self.quotas.set_aside(path, self.trash.next_after(0) or self.trash.next_id, self.trash.next_id)
        else:
            self.quotas.drop(path)

    def may_be_unsent(self, subtree: str, path: str) -> bool:
        """Return whether the holder of a delegated subtree may have unsent changes at a path in it."""
        working, directory = self.delegates.working_sets.get(self.delegates.holders[subtree]), self.namespace.root
        if working is None or not working.is_narrowed:
            return True
        for name in path.split("/")[1:]:
            if not isinstance(child := directory.entries.get(name), Directory):
                break
            directory = child
        return directory.inode in working.directories

    def require_returned(self, path: str, *, is_shallow: bool = False) -> None:
        """Recall the delegation that covers a path and, unless `is_shallow`, those below it."""
        delegates = self.delegates
        if (subtree := delegates.subtree_of(path)) is not None:
            delegates.recall([subtree] if self.may_be_unsent(subtree, path) else [], path)
        elif not is_shallow:
            delegates.recall(delegates.subtrees_below(path), path)

    def require_removable(self, path: str, verb: str) -> None:
        """Raise `HasSnapshots` if a directory at or below `path` has snapshots; see `Keeper.require_removable`."""
        if self.versioned:
            self.keeper.require_removable(path, verb)
        first = self.snapshots.first_below(path)
        if first is not None:
            raise HasSnapshots(error_texts.HAS_SNAPSHOTS(path=shown(path), verb=verb, first=shown(first)))

    def step(self) -> EarlyExpiry | None:
        """Do one bounded step of each long-running job, and return the trash entries that expired early, if any.

        The jobs are copy-on-write of large directories, snapshot restore, the inode index build, the expiry of an
        access key's excess trash and freeing deleted files.
        """
        if self.sharing.pending_copies:
            self.sharing.step()
        if self.restore is not None:
            self.continue_restore(self.restore)
        if self.index_build is not None and self.index_build.step():
            self.index_build = None
        expired = expire_key_trash(self.namespace) if self.trash.of_keys.excesses else None
        if self._can_expire:
            expire_step(self.namespace, self.released, self.now_us)
        if self.released:
            self.released.step(self.chunks, self.clock_ms, self.sharing.leave)
        if self.chunks.pages.has_pending:
            self.chunks.pages.step(self.chunks, self.clock_ms)
        if self.namespace.moves:
            if self.versioned:
                self.keeper.timelines.record_moves()
            self.namespace.moves.clear()
        return expired

    def continue_restore(self, restore: Restore) -> None:
        """Do one step of a snapshot restore. After the last, drop the quotas of directories that no longer exist."""
        directory, _, inner = restore.source.partition(f"{SNAPSHOTS_MARK}/")  # may exceed the path limits
        source = self.snapshots.find(directory or ROOT, inner.split("/"), restore.source)
        is_done = RestoreStep(self.namespace, restore, source, self.now_us, self.level, self.keeper).run()
        self.restore = None if is_done else restore
        if is_done:
            self.drop_orphaned_quotas(restore.path)
            self.activate_versioning(restore.path, is_restored=True)

    def activate_versioning(self, path: str, *, is_restored: bool = False) -> None:
        """Apply the rule in the versioned directories at and below `path`, except those that a mirror receives.

        A history that `is_restored` from a snapshot lacks the changes since then.
        """
        for root in self.versioned.below(path):
            if self.versioned[root] and not any(self.snapshots.mirrors(root)):
                self.versioned[root] = False
                self.keeper.timelines.follow_state(root, is_new=is_restored)

    def drop_orphaned_quotas(self, path: str) -> None:
        for known in self.quotas.paths_below(path):
            if not isinstance(node_below(self.namespace.root, split(known)), Directory):
                self.quotas.drop(known)

    @property
    def _can_expire(self) -> bool:
        if self.index_build is not None or self.sweeps:
            return False
        return bool(self.unlinked.expired) or self.unlinked.next_due() is not None

    @property
    def has_steps(self) -> bool:
        is_busy = self.is_blocked or self.chunks.pages.has_pending
        is_freeing = self._can_expire or bool(self.released) or bool(self.trash.of_keys.excesses)
        return is_busy or is_freeing or self.sharing.is_pending

    @property
    def is_blocked(self) -> bool:
        """Whether requests are waiting for the inode index build, a snapshot restore or a sweep to finish."""
        return self.index_build is not None or self.restore is not None or bool(self.sweeps)

    def next_trash_expiry_ms(self) -> int | None:
        """Return when the leader should next propose `ExpireTrash`, by the state clock, or None if it need not.

        While incremental work, such as freeing a deleted tree, is pending the answer is the current time, because each
        command advances that work.
        """
        if self.has_steps:
            return self.clock_ms
        oldest_ms = self.trash.oldest_ms()
        return None if oldest_ms is None else oldest_ms + self.trash_keep_ms

    def yielding_accounts(self, key_id: bytes) -> tuple[bytes, ...]:
        """Return the accounts of the trash that gives way to the writes of an access key, its own first."""
        key = self.keys.get(key_id)
        return (key_id,) if key is None else (trash_account(key), yielding_account(key.name))

    def release(self, node: Node) -> None:
        """Queue a deleted file or tree to be freed. Its chunks are dereferenced in steps after this command."""
        self.released.append(node)

    def unlinked_trees(self) -> Iterator[Node]:
        """Yield the deleted files and trees that may still be open, followed by those whose lease has expired."""
        yield from (entry.node for _, entry in self.unlinked.items())
        yield from (tree.node for tree in self.unlinked.expired)

    def free_in_steps(self) -> Iterator[None]:
        """Free the memory of a state that a checkpoint replaced, in steps of about 1 ms.

        The state is unusable after the first step. A directory shared with snapshots is already empty when the walk
        reaches it for the second time.
        """
        yield from self.chunks.free_in_steps()
        stack = [self.namespace.root, *(entry.node for _, entry in self.trash.items()), *self.released]
        stack.extend(self.unlinked_trees())
        stack.extend(snapshot_dir.content for _, snapshot_dir in self.snapshots.snapshot_dirs())
        stack.extend(pending.made for pending in self.sharing.pending_copies.values())
        self.namespace.root, self.trash, self.released = Directory(1, 0, 0), Trash(), ReleaseQueue()
        self.namespace.trash, self.namespace.adopt, self.index_build = self.trash, None, None
        self.namespace.unlinked = self.unlinked = UnlinkedList()
        self.snapshots = SnapshotTable()
        self.removed_snapshots = RemovedSnapshots()
        budget = FREE_STEP_MAX
        while stack:
            node = stack.pop()
            budget -= 1
            if isinstance(node, Directory):
                for block in node.entries.free_in_steps():
                    stack.extend(child for child in block if isinstance(child, Directory))
                    budget -= len(block) or 1
                    if budget <= 0:
                        budget = FREE_STEP_MAX
                        yield


check_all_listed(StateParts(0, 1), [*HEADER_FIELDS, *(it for entry in TABLES for it in entry.fields)])

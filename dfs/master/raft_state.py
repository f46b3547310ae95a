"""The replicated state of the masters: commands in, replies out, and queries beside them.

Rule 1: only `apply` changes it. Rule 2: the same commands give the same replies and the same dump on every master, also
when one of them was loaded from a dump in between, and in every later release: what `apply` does changes only behind
`if parts.level >= n`. Rule 3: a command that fails changed nothing and is answered; what is raised ends the master.

A dumped state is loaded beside the one in use, piece by piece, which then replaces it at once. Freeing the objects of a
million files would take as long as an election, so the old state is taken apart in steps, too.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from itertools import accumulate, chain
from typing import Any, TypeVar

from dfs import errors, paths
from dfs.feature_level import (
    LEVEL_ATTRIBUTES,
    LEVEL_FIRST,
    LEVEL_IMPORTS,
    LEVEL_INLINE,
    LEVEL_LOCKS,
    LEVEL_TOGETHER,
    LEVEL_WRITERS,
)
from dfs.ids import ID_SIZE, ChunkHandle, ServerId, writer_of
from dfs.master.state import (
    attribute_commands,
    checkpoint,
    commands,
    content_commands,
    extents,
    joint_commits,
    lock_commands,
    quotas,
    server_commands,
    snapshot_commands,
    tail_commands,
    tree_commands,
)
from dfs.master.state.attributes import check_new, xattrs_size
from dfs.master.state.checkpoint import Loader
from dfs.master.state.chunkmap import ChunkMap
from dfs.master.state.directory_walk import directories_page
from dfs.master.state.file_walk import PATHS_SIZE_MAX, WalkPage, entries_after, walk_page
from dfs.master.state.inline import InlineTable
from dfs.master.state.namespace import FIRST_ID, shown, status_of, statuses_of
from dfs.master.state.nodes import Directory, File, Node
from dfs.master.state.parts import TIME_MAX_MS, StateParts, check_invariants
from dfs.master.state.sessions import WriterTable
from dfs.master.state.symlinks import follow, followed
from dfs.master.state.tails import TailRecord, TailTable
from dfs.master.state.views import ChunkView, Extent, ExtentsView, RegisteredServer
from dfs.net import messages as m
from dfs.net.parts import FileStatus, ListedDirectory, QuotaStatus, SnapshotStatus, SpaceStatus, TrashEntry
from dfs.paths import SNAPSHOTS_MARK

MessageT = TypeVar("MessageT", bound=m.Message)
XATTRS_PAGE_MAX = 1024 * 1024  # bytes of extended attributes in one page of a listing: it must fit into a frame
TRASH_KEEP_MS = 3 * 24 * 60 * 60 * 1000
REPLICATION = 3

_HANDLERS: dict[type[m.Message], Callable[[StateParts, Any], m.Message]] = {
    m.MakeDirectory: tree_commands.make_directory,
    m.RemoveDirectory: tree_commands.remove_directory,
    m.Delete: tree_commands.delete,
    m.Rename: tree_commands.rename,
    m.Copy: tree_commands.copy,
    m.Touch: tree_commands.touch,
    m.Undelete: tree_commands.undelete,
    m.EmptyTrash: tree_commands.empty_trash,
    m.CommitFile: content_commands.commit_file,
    m.AppendExtents: content_commands.append_extents,
    m.SetReplication: content_commands.set_replication,
    m.CommitMany: content_commands.commit_many,
    m.Truncate: content_commands.truncate,
    m.Concat: content_commands.concat,
    m.WriteRange: content_commands.write_range,
    m.SetAttributes: attribute_commands.set_attributes,
    m.CreateFile: attribute_commands.create_file,
    m.CreateSnapshot: snapshot_commands.create_snapshot,
    m.RemoveSnapshot: snapshot_commands.remove_snapshot,
    m.RestoreSnapshot: snapshot_commands.restore_snapshot,
    m.SetQuota: snapshot_commands.set_quota,
    commands.PutServer: server_commands.put_server,
    commands.ChangeReplicas: server_commands.change_replicas,
    commands.ExpireTrash: server_commands.expire_trash,
    commands.ForgetGarbage: server_commands.forget_garbage,
    commands.ExpireSessions: server_commands.expire_sessions,
    commands.SetOptions: server_commands.set_options,
    commands.SetServerMode: server_commands.set_server_mode,
    commands.ForgetServer: server_commands.forget_server,
    commands.TrimReplicas: server_commands.trim_replicas,
    commands.SetBalance: server_commands.set_balance,
    commands.BeginTail: tail_commands.begin_tail,
    commands.CommitTail: tail_commands.commit_tail,
    commands.ForgetAppenders: tail_commands.forget_appenders,
    commands.RaiseLevel: server_commands.raise_level,
    commands.BeginLife: server_commands.begin_life,
    commands.GiveUpWrites: server_commands.give_up_writes,
    commands.MoveInline: server_commands.move_inline,
    m.CommitTogether: joint_commits.commit_together,
    m.LockFile: lock_commands.lock_file,
    m.UnlockFile: lock_commands.unlock_file,
    m.KeepLocks: lock_commands.keep_locks,
    commands.ExpireLocks: lock_commands.expire_locks,
}
MUTATIONS: frozenset[type[m.Message]] = frozenset(kind for kind in _HANDLERS if issubclass(kind, m.Mutation))
SINCE: dict[type[m.Message], int] = {  # the level that a command needs, where it is not the first one
    commands.BeginLife: LEVEL_WRITERS,
    commands.GiveUpWrites: LEVEL_WRITERS,
    commands.MoveInline: LEVEL_INLINE,
    m.SetAttributes: LEVEL_ATTRIBUTES,
    m.CreateFile: LEVEL_ATTRIBUTES,
    m.CommitTogether: LEVEL_TOGETHER,
    m.LockFile: LEVEL_LOCKS,
    m.UnlockFile: LEVEL_LOCKS,
    m.KeepLocks: LEVEL_LOCKS,
    commands.ExpireLocks: LEVEL_LOCKS,
}

CONDITIONS: dict[type[m.Message], tuple[str, ...]] = {  # fields that older masters would pass over
    m.CommitFile: ("version",),
    m.AppendExtents: ("inode",),
    m.Delete: ("inode", "version"),
    m.Rename: ("inode", "version", "target_version"),
}


class MasterState:
    """The state machine of `dfs.raft.replicated_log`. One thread; queries see the state between two commands.

    The two options must be the same on all masters until a `SetOptions` command replaces them: leave the defaults, and
    let the leader propose its configuration.
    """

    def __init__(self, *, trash_keep_ms: int = TRASH_KEEP_MS, replication: int = REPLICATION) -> None:
        self._parts = StateParts(trash_keep_ms, replication)
        self._applied = 0  # commands since the start of this process; notices changes during a dump
        self.on_change: Callable[[m.Message | None], None] | None = None  # hears of what was done; None: all is another
        self.fault: str | None = None  # the traceback of the last bug met in a handler; the daemon logs it

    @property
    def level(self) -> int:
        """The common level of all nodes (dfs.feature_level)."""
        return self._parts.level

    @property
    def is_untouched(self) -> bool:
        """Whether there never was a file or directory."""
        return self._parts.namespace.next_id == FIRST_ID

    def require_level(self, command: m.Message) -> None:
        """Raise `Unsupported` for what not all masters may understand: it must not get into the log yet. Likewise
        `InvalidArgument` for what they would not refuse there, though it does harm."""
        needed = SINCE.get(type(command), LEVEL_FIRST)
        if any(getattr(command, field) for field in CONDITIONS.get(type(command), ())):
            needed = max(needed, LEVEL_ATTRIBUTES)
        if needed > self._parts.level:
            raise errors.Unsupported(
                f"{type(command).__name__} needs all nodes to run the new release: finish the upgrade (dfs admin "
                "finish-upgrade)"
            )
        check_new(command)

    def followed(self, message: MessageT) -> MessageT:
        """Return a message with the paths that its paths lead to, through symbolic links; raise `LinkLoop`."""
        return followed(self._parts, message)

    # --- commands

    def apply(self, now_ms: int, command: m.Message) -> m.Message:
        """Apply one command at the leader's time; return its reply or an `ErrorReply`.

        What it raises ends this master, which replays the log: `VersionMismatch`, with nothing applied, for what is no
        command here; `MemoryError` and `RecursionError`, which the others do not meet, maybe in the midst of a command.
        """
        handler = _HANDLERS.get(type(command))
        if handler is None:
            raise errors.VersionMismatch(f"{type(command).__name__} in the log is no command here; {commands.UPGRADE}")
        parts = self._parts
        self._applied += 1
        try:
            if not 0 <= now_ms <= TIME_MAX_MS:
                raise errors.InvalidArgument(f"the command's time {now_ms} ms is not between 1970 and the year 9999")
            parts.tick(now_ms)
            apply = self._apply_once if isinstance(command, m.Mutation) else self._run
            reply = apply(command, handler)
            parts.step()
        except errors.DfsError as error:
            return m.ErrorReply.of(error)
        except (MemoryError, RecursionError):
            raise
        except Exception as error:  # noqa: BLE001 - one that escaped would be re-applied by the log for ever
            # Every master meets a bug alike, so the log must go on.
            self.fault = "".join(traceback.format_exception(error))
            text = f"{type(command).__name__} met a bug in the master ({type(error).__name__}); see its log"
            return m.ErrorReply.of(errors.InternalError(text))
        return reply

    def apply_encoded(self, command: bytes) -> m.Message:
        """Apply a log entry, as `apply` does; raise `VersionMismatch` for one that a newer program wrote."""
        return self.apply(*commands.decode_command(command))

    def _apply_once(self, command: Any, handler: Callable[[StateParts, Any], m.Message]) -> m.Message:
        parts = self._parts
        known = parts.sessions.begin(command.call, parts.clock_ms)
        if known is not None:
            return known
        parts.begin_change()
        try:
            found = followed(parts, command)
            parts.tails.check_sealed(found)
            reply = handler(parts, found)
        except errors.TailOpen:
            raise  # no result: nothing was applied, and the same call comes again
        except errors.DfsError as error:
            reply = m.ErrorReply.of(error)
            if error.code == errors.Overloaded.code:
                return reply  # no result: nothing was applied, and the same call comes again
        else:
            if self.on_change is not None:
                self.on_change(found)
        return parts.sessions.finish(command.call, reply)

    def _run(self, command: m.Message, handler: Callable[[StateParts, Any], m.Message]) -> m.Message:
        self._parts.begin_change()
        try:
            reply = handler(self._parts, command)
        except errors.DfsError as error:
            return m.ErrorReply.of(error)
        if self.on_change is not None:
            self.on_change(command)
        return reply

    # --- dump and load

    def dump(self) -> Iterator[bytes]:
        """Yield the state in pieces of bounded size.

        Nothing may be applied meanwhile (`InternalError` when it was): dump in a forked child, or in one go.
        """
        applied = self._applied
        for piece in checkpoint.dump(self._parts):
            yield piece
            if applied != self._applied:
                raise errors.InternalError(
                    "a command was applied during a dump; dump in a forked child or without a pause"
                )

    def load(self, pieces: Iterable[bytes]) -> None:
        """Replace the state by a dumped one; raise `StorageCorrupt` and change nothing when it is damaged.

        Likewise `VersionMismatch` when a newer program dumped it.
        """
        loading = self.begin_load(pieces)
        while not loading.step():
            pass
        loading.install()

    def begin_load(self, pieces: Iterable[bytes]) -> StateLoading:
        """Return the steps that load a dumped state beside this one and then replace it; commands may go on meanwhile.

        Pieces are taken when the steps need them. What goes on is lost at the exchange, as with `load`.
        """
        return StateLoading(pieces, self._exchange)

    def _exchange(self, parts: StateParts) -> StateParts:
        old, self._parts = self._parts, parts
        self._applied += 1
        if self.on_change is not None:
            self.on_change(None)
        return old

    def check_invariants(self) -> None:
        """Raise AssertionError with the story unless all parts agree. O(state): for tests and fsck."""
        check_invariants(self._parts)

    # --- queries

    @property
    def clock_ms(self) -> int:
        """The state clock: the latest leader's time that a command brought; it never goes back."""
        return self._parts.clock_ms

    @property
    def trash_keep_ms(self) -> int:
        return self._parts.trash_keep_ms

    @property
    def replication(self) -> int:
        """The default for files that are created without one."""
        return self._parts.replication

    @property
    def orphan_grace_ms(self) -> int:
        """How long after its allocation a chunk may be committed."""
        return self._parts.orphan_grace_ms

    @property
    def horizon_ms(self) -> int:
        """A chunk allocated before it that is not known now will never be."""
        return self._parts.horizon_ms

    def is_given_up(self, handle: ChunkHandle) -> bool:
        """Whether an unknown chunk names a writer that can no longer commit it, nor will."""
        return self._parts.is_given_up(handle)

    def writer_of(self, handle: ChunkHandle) -> int | None:
        """Return the writer that a handle names, None when it names none of this state."""
        return writer_of(handle, self.life) if len(handle) == ID_SIZE else None

    @property
    def life(self) -> int:
        """The number by which handles are known to be of this state, 0 before it has one."""
        return self._parts.writers.life

    @property
    def writers(self) -> WriterTable:
        """What was given up of writers; for reading only."""
        return self._parts.writers

    def begin_another_life(self) -> None:
        """Count as born at the next command: what is unknown and older than that is kept. Before any log only."""
        self._parts.born_ms = self._parts.writers.life = 0
        self._parts.writers.is_imported = self.level >= LEVEL_IMPORTS

    @property
    def is_imported(self) -> bool:
        """Whether it began with an export, so that unknown chunks from before its birth are to be expected."""
        return self._parts.writers.is_imported

    @property
    def born_ms(self) -> int:
        """No chunk of this state was allocated before; none at all when its life begins at its next command."""
        return self._parts.born_ms or TIME_MAX_MS

    def stat(self, path: str, *, with_xattrs: bool = False) -> FileStatus:
        return statuses_of(((path, self._parts.find(path)),), with_xattrs=with_xattrs)[0]

    def list_directory(
        self, path: str, after: str, limit: int, *, with_xattrs: bool = False
    ) -> tuple[tuple[FileStatus, ...], bool]:
        """Return at most `limit` entries named after `after`, by name, and whether there are more."""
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
        """Return at most `limit` entries of all below a directory, by their relative paths, that come behind the place
        `after`, and whether there are more."""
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

    def list_directories(self, path: str, start: str) -> tuple[tuple[ListedDirectory, ...], str]:
        """Return whole directories at and below `path`, from the relative path `start` on, and where the next page
        starts ("": nowhere)."""
        root = self._parts.find(path)
        if isinstance(root, File):
            raise errors.NotADirectory(f"{shown(path)} is a file")
        found, following = directories_page(root, start)
        start_at = len(path.rstrip("/")) + 1
        if growing := {paths.parent(tail.path)[start_at:] for tail in self._parts.tails.below(path)}:
            found = tuple(ListedDirectory(it.path, is_long=True) if it.path in growing else it for it in found)
        return found, following

    def extents(self, path: str, first_extent: int, count: int, version: int) -> ExtentsView:
        """Return at most `count` extents from number `first_extent` on; `version` 0 is the present one."""
        _check_limit(count, m.LOCATE_EXTENTS_MAX)
        if first_extent < 0:
            raise errors.InvalidArgument(f"there is no extent number {first_extent}")
        node = self._parts.find(path)
        if isinstance(node, Directory):
            raise errors.IsADirectory(f"{shown(path)} is a directory")
        tree_commands.require_content(path, node)
        if version and not self._parts.tails.is_beginning(node, version):
            raise errors.Conflict(
                f"{shown(path)} changed: it has version {node.version}, {version} was asked for; begin anew"
            )
        first_offset, found = extents.window(node.extents, node.size, first_extent, count)
        has_more = first_extent + count < extents.count(node.extents)
        return ExtentsView(status_of(path, node), first_offset, found, has_more)

    @property
    def tails(self) -> TailTable:
        """Open tails and appenders; for reading only."""
        return self._parts.tails

    def room_at(self, path: str) -> tuple[int, str]:
        """Return how many stored bytes the quotas above a path leave, and the directory whose it is ("": none has)."""
        return self._parts.quotas.room(self._parts.namespace.look(path))

    def walk_page(self, path: str, after: str, extents_told: int, limit: int) -> WalkPage:
        """Return a page of the files at and below `path`, see dfs.master.state.file_walk."""
        return walk_page(self._parts.find(path), after, extents_told, limit)

    def content_below(self, path: str, after: str) -> Iterator[tuple[str, Node, tuple[Extent, ...] | None]]:
        """Yield (relative path, node, extents) of what is below a directory and comes after `after`.

        The extents are None where they are more than a reply tells, or not all, because records are being appended to
        the file, or where one has no chunk.
        Take a bounded number; apply nothing in between.
        """
        root = self._parts.find(path)
        tails, above = self._parts.tails, path.rstrip("/")
        if isinstance(root, File):
            raise errors.NotADirectory(f"{shown(path)} is a file")
        return (
            (name, node, _few_extents(node, tails.at(f"{above}/{name}")) if isinstance(node, File) else ())
            for name, node in entries_after(root, after)
        )

    def contents(self, paths: Iterable[str]) -> Iterator[tuple[str, Node, tuple[Extent, ...] | None]]:
        """Yield (path, node, extents) of each path where something is; extents as in `content_below`."""
        for path in paths:
            try:
                node = self._parts.find(path)
            except (errors.NotFound, errors.NotADirectory):
                continue
            if isinstance(node, File) and not node.attributes.is_regular:
                continue  # where a symbolic link leads is asked for one by one
            yield path, node, _few_extents(node, self._parts.tails.at(path)) if isinstance(node, File) else ()

    @property
    def chunks(self) -> ChunkMap:
        """All chunks and the garbage; for reading only."""
        return self._parts.chunks

    def chunk(self, handle: ChunkHandle) -> ChunkView | None:
        return self._parts.chunks.view(handle)

    @property
    def inline(self) -> InlineTable:
        """The chunks whose bytes are in the state; for reading only."""
        return self._parts.chunks.inline

    @property
    def balance(self) -> tuple[int, int]:
        """What an administrator wants of balance: the mode and the threshold of `SetBalance`."""
        return self._parts.balance_mode, self._parts.balance_threshold_ppm

    def servers(self) -> tuple[RegisteredServer, ...]:
        """Return all registered servers, in the order they joined."""
        return tuple(self._parts.servers.values())

    def server(self, server_id: ServerId) -> RegisteredServer | None:
        return self._parts.servers.get(server_id)

    def space(self, live: Collection[ServerId] | None) -> SpaceStatus:
        """Return the counters, O(replica sets). `live` None takes every registered server for alive."""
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
        )

    def live_replica_counts(self, live: Collection[ServerId], most: int) -> list[int]:
        """Return how many chunks have 0, 1, … live replicas; the last number is of those with `most` or more."""
        counts = [0] * (most + 1)
        for _, alive, _, count, _ in self._parts.chunks.tallies(live):
            counts[min(alive, most)] += count
        return counts

    @property
    def session_count(self) -> int:
        return len(self._parts.sessions)

    def list_trash(self, after: int, limit: int) -> tuple[tuple[TrashEntry, ...], bool]:
        """Return at most `limit` entries with ids above `after`, oldest first, and whether there are more."""
        _check_limit(limit, m.LIST_LIMIT_MAX)
        return self._parts.trash.page(after, limit, self._parts.trash_keep_ms)

    def list_snapshots(self, path: str, after: tuple[str, str]) -> tuple[tuple[SnapshotStatus, ...], bool]:
        """Return a page of the snapshots of `path` and of directories in it, and whether there are more."""
        self._parts.find(path)
        return self._parts.snapshots.page(path, after, m.SNAPSHOTS_PAGE_MAX)

    def list_quotas(self, path: str, after: str, *, is_effective: bool) -> tuple[tuple[QuotaStatus, ...], bool]:
        """Return a page of the quotas of `path` and of what is in it (or what it is in), and whether there are more."""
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
        """Return the number of trash entries, at once: `space` is O(replica sets)."""
        return len(self._parts.trash)

    def next_trash_expiry_ms(self) -> int | None:
        """Return when the state clock makes `ExpireTrash` worth proposing; that is now while a release is going on."""
        parts = self._parts
        if parts.has_steps:
            return parts.clock_ms
        oldest_ms = parts.trash.oldest_ms()
        return None if oldest_ms is None else oldest_ms + parts.trash_keep_ms

    def find_files(self, query: m.FindFiles) -> m.FindFilesReply:
        """Return where files are that may have been renamed or deleted lately."""
        if len(query.files) > m.FOUND_FILES_MAX:
            raise errors.LimitExceeded(f"{len(query.files)} files are asked for; {m.FOUND_FILES_MAX} go in one call")
        paths = tuple(self._find_again(file, query.as_of_us) for file in query.files)
        return m.FindFilesReply(paths, self._parts.now_us)

    def _find_again(self, file: m.SeenFile, as_of_us: int) -> str | None:
        """Return where a file is, "" when it was deleted, None when that is not known."""
        if SNAPSHOTS_MARK in file.path:  # nothing moves there, though the live file has the same inode
            return None
        inode = file.inodes[0] if file.inodes else 0
        if self._is_at(file.path, inode):
            return file.path
        moves = self._parts.moves
        found = moves.find(file.path, file.inodes, as_of_us)
        if found is None:
            found = next((place for place in moves.places(file.path) if self._is_at(place, inode)), None)
        if found is None:  # who moves a directory often leaves a link
            with suppress(errors.DfsError):
                found = follow(self._parts, file.path)
        return found if not found or self._is_at(found, inode) else None

    def _is_at(self, path: str, inode: int) -> bool:
        try:
            return self._parts.namespace.find(path).inode == inode
        except errors.DfsError:
            return False

    def get_lock(self, query: m.GetLock) -> m.LockReply:
        """Return what keeps a range of a file from being locked."""
        return lock_commands.get_lock(self._parts, query)

    def list_locks(self, query: m.ListLocks) -> m.ListLocksReply:
        return lock_commands.list_locks(self._parts, query)

    @property
    def lock_holder_count(self) -> int:
        return self._parts.locks.holder_count

    def has_idle_sessions(self, idle_ms: int) -> bool:
        return self._parts.sessions.has_idle(idle_ms, self._parts.clock_ms)


def _few_extents(file: File, tail: TailRecord | None) -> tuple[Extent, ...] | None:
    if tail is not None or extents.count(file.extents) > m.LOCATE_FILE_EXTENTS_MAX:
        return None
    found = extents.window(file.extents, file.size, 0, m.LOCATE_FILE_EXTENTS_MAX)[1]
    return None if any(extent.handle == extents.HOLE for extent in found) else found


def _check_limit(limit: int, limit_max: int) -> None:
    if not 1 <= limit <= limit_max:
        raise errors.InvalidArgument(f"{limit} entries were asked for; 1 to {limit_max} are possible")


class StateLoading:
    """`step` until it returns True, then `install`, then `step` until it returns True again: the old state is gone.

    `exchange` puts new parts in place and returns the old ones. To give up, forget this object.
    """

    def __init__(self, pieces: Iterable[bytes], exchange: Callable[[StateParts], StateParts]) -> None:
        self._loader = Loader()
        self._pieces = iter(pieces)
        self._exchange = exchange
        self._parts: StateParts | None = None
        self._remains: Iterator[None] = iter(())

    def step(self) -> bool:
        """Do milliseconds of work; return True when there is none. Raise `StorageCorrupt`: nothing has changed."""
        if self._parts is None:
            piece = next(self._pieces, None)
            if piece is not None:
                self._loader.take(piece)
                return False
            self._parts = self._loader.finish()
            return True
        return next(self._remains, self) is self

    def install(self) -> None:
        """Replace the present state by the loaded one, at once."""
        assert self._parts is not None, "not everything is loaded"
        old = self._exchange(self._parts)
        self._remains = chain(self._loader.take_apart(), old.take_apart())

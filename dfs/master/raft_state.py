"""The replicated namespace and chunk map: the state machine that every master builds from the Raft log.

`MasterState` holds the directory tree, the extent list of each file and the replica locations of each chunk, together
with the trash, snapshots, quotas, locks, client sessions and the chunk server registry. The tables, the command
handlers and the queries are in `dfs.master.state`.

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
no decision and may differ between releases. For feature level 1, see `dfs.master.state.old_formats.level1_errors`.

A checkpoint is loaded incrementally while the current state stays in use, and is then swapped in atomically. The old
state is also freed incrementally: freeing a million files in one step would take as long as an election timeout.
"""

import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain

from dfs import errors
from dfs.master.state import commands
from dfs.master.state.access.authorization import authorize, valid_key
from dfs.master.state.access.consent import require_consent
from dfs.master.state.access.key_attributes import drop_privileges, inheriting_owners
from dfs.master.state.access.key_replication import limit_copies, limit_replication
from dfs.master.state.checkpoint import checkpoint
from dfs.master.state.checkpoint.canonical import canonical_dump
from dfs.master.state.checkpoint.checkpoint import Loader
from dfs.master.state.cluster import history
from dfs.master.state.cluster.backups import Backups
from dfs.master.state.handlers import delegations, history_commands, late_changes
from dfs.master.state.handlers.batch_commands import refreshed
from dfs.master.state.handlers.table import COMMANDS
from dfs.master.state.handlers.write_back import write_back
from dfs.master.state.invariants import check_invariants
from dfs.master.state.levels import (
    LEVEL_FIRST,
    LEVEL_IMPORTS,
    LEVEL_KEPT_COPIES,
    LEVEL_KEY_LIMITS,
    LEVEL_REMOVED_QUOTAS,
)
from dfs.master.state.old_formats.level1_errors import stored_text
from dfs.master.state.operations.batches import Batch
from dfs.master.state.operations.declarations import Command, Handler, select
from dfs.master.state.operations.directory_ctimes import start_directories
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.operations.version_effects import activate_former_mirrors, keeping_versions
from dfs.master.state.parts import TIME_MAX_MS, StateParts
from dfs.master.state.queries.confinement import Reach
from dfs.master.state.tree.key_trash import EarlyExpiry, trash_account
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.net.security.caller import Caller
from dfs.rules.feature_level import LEVEL_ACTORS

TRASH_KEEP_MS = 3 * 24 * 60 * 60 * 1000
REPLICATION = 3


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
        # The calls for whose `VersionedReply` this master waits. Applying one fills in the versions. Not replicated.
        self.awaited_ctimes: dict[CallId, tuple[tuple[int, int, int], ...]] = {}
        self.fault: str | None = None  # traceback of the last unexpected exception in a handler; the daemon logs it

    @property
    def is_new(self) -> bool:
        """Whether the cluster has neither stored a file nor chosen its feature level."""
        return self.level == LEVEL_FIRST and self.parts.is_untouched

    @property
    def level(self) -> int:
        """The feature level of the cluster (dfs.rules.feature_level)."""
        return self._parts.level

    @property
    def clock_ms(self) -> int:
        """The state clock: the highest leader timestamp of any applied command. It never decreases."""
        return self._parts.clock_ms

    @property
    def clock_offset_ms(self) -> int:
        """How far the state clock is ahead of the calendar time; 0 unless the cluster time was ever reset."""
        return self._parts.clock_offset_ms

    @property
    def parts(self) -> StateParts:
        """All replicated tables. Callers must not modify them, or keep them: loading a checkpoint replaces them."""
        return self._parts

    @contextmanager
    def seen_as(self, view: StateParts) -> Iterator[None]:
        """Make `parts` return a view of the state, for the duration of one query."""
        parts, self._parts = self._parts, view
        try:
            yield
        finally:
            self._parts = parts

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
                reply = self._apply_once(command, declared.handler)
            else:
                reply = self._run(command, declared.handler)
            if parts.namespace.changes:
                delegate = getattr(origin, "key_id", b"") + command.delegate if type(command) is m.WriteBack else b""
                self._report_changes(command.call.session if isinstance(command, m.Mutation) else b"", delegate)
            if (expired := parts.step()) is not None and self.on_early_expiry is not None:
                self.on_early_expiry(expired)
            if parts.namespace.changes:
                self._report_changes(b"", b"")
        except errors.DfsError as error:
            return m.ErrorReply.of(error)
        except MemoryError, RecursionError:
            raise
        except Exception as error:  # noqa: BLE001 - otherwise the same entry would crash every restart
            # A bug in a handler hits all masters identically, so they can all continue with the next entry.
            self.fault = "".join(traceback.format_exception(error))
            text = f"internal error in {type(command).__name__} ({type(error).__name__}); see the master's log"
            return m.ErrorReply.of(errors.InternalError(text))
        return reply

    def _report_changes(self, session: bytes, delegate: bytes) -> None:
        if self._parts.delegates.working_sets.watchers:
            late_changes.record_removals(self._parts, delegate)
        changes, self._parts.namespace.changes = self._parts.namespace.changes, []
        if self.on_inode_change is not None:
            self.on_inode_change(session, changes)

    def apply_encoded(self, command: bytes) -> m.Message:
        """Decode and apply a log entry; raise `VersionMismatch` if it needs a newer release."""
        return self.apply(*commands.decode_command(command))

    def _apply_as_key(self, origin: commands.AsKey, command: m.Message, declared: Command) -> m.Message:
        """Apply a command of an access key. A key that is no longer valid does not even get a stored reply."""
        parts = self._parts
        key = valid_key(parts.keys, Caller(origin.key_id, origin.generation, origin.secret_number), parts.calendar_ms)
        handler = partial(_refuse_delete, key) if origin.is_trash_full else partial(_as_key, key, declared.handler)
        if origin.needs_consent:
            handler = partial(_with_consent, key, handler)
        if isinstance(command, m.Mutation):
            return self._apply_once(command, handler, key)
        return self._run(authorize(parts, key, command), handler)

    def _apply_once(self, command: m.Mutation, handler: Handler, key: m.KeyRecord | None = None) -> m.Message:
        parts = self._parts
        key_id = b"" if key is None else key.key_id
        known = parts.sessions.begin(command.call, parts.clock_ms, key_id)
        if known is not None:
            return known
        parts.begin_change()
        if type(command) is m.WriteBack:  # the restrictions of a key apply to each of its changes instead
            handler = partial(write_back, execute=partial(self._execute_deferred, key))
        starts = start_directories(parts, command, key) if command.call in self.awaited_ctimes else ()
        try:
            if command.call.fence:
                delegations.require_token(parts, key_id, command.call.fence)
            reply = self._execute(command, handler, key)
        except errors.TailOpen:
            raise  # not stored in the session: the leader seals the tail and proposes the same call again
        except errors.DfsError as error:
            reply = m.ErrorReply(error.code, stored_text(error, parts.level), error.details)
            if error.code == errors.Overloaded.code:
                return reply  # not stored in the session: the client retries the same call
        if starts:
            self.awaited_ctimes[command.call] = tuple([start.ctimes(parts) for start in starts])
        return parts.sessions.finish(command.call, reply, key_id)

    def _execute(self, command: m.Mutation, handler: Handler, key: m.KeyRecord | None) -> m.Message:
        """Resolve, authorize and apply a mutation; raise its error."""
        parts, declared = self._parts, COMMANDS[type(command)]
        found = declared.fitting(parts, command)
        found = declared.fitting(parts, followed(parts, found) if key is None else authorize(parts, key, found))
        if declared.needs_seal(found):
            parts.tails.check_sealed(found)
        if self.on_share is not None and declared.shares:
            self.on_share(declared.shared(found))
        first_trash_id = parts.trash.next_id
        reply = self._handle(declared, handler, command, found)
        if parts.level >= LEVEL_ACTORS and type(command) is not m.WriteBack:  # each change of a batch has its own user
            parts.trash.record_actor(first_trash_id, None if key is None else key.name, command.call.uid)
        self._record_success(found, declared)
        return declared.batch.completed(command, found, reply) if isinstance(declared.batch, Batch) else reply

    def _execute_deferred(self, key: m.KeyRecord | None, command: m.Mutation, handler: Handler) -> m.Message:
        return self._execute(command, handler if key is None else partial(_as_key, key, handler), key)

    def _run(self, command: m.Message, handler: Handler) -> m.Message:
        declared = COMMANDS[type(command)]
        self._parts.begin_change()
        if self.on_share is not None and declared.shares:
            self.on_share(declared.shared(command))
        try:
            reply = self._handle(declared, handler, command, command)
        except errors.DfsError as error:
            return m.ErrorReply.of(error)
        self._record_success(command, declared)
        return reply

    def _handle(self, declared: Command, handler: Handler, sent: m.Message, found: m.Message) -> m.Message:
        """Run the handler of a resolved command, and keep the file versions that it replaces."""
        parts, lock = self._parts, found.lock if isinstance(found, (m.CommitFile, m.ComposeFile)) else None
        if parts.versioned:
            activate_former_mirrors(parts, (path for one in declared.changes for path in select(found, one)))
        if not (parts.versioned or lock) or not (effects := declared.effects(parts, sent, found)):
            return handler(parts, found)
        with keeping_versions(parts, effects, lock, sent.call.draft if isinstance(sent, m.Mutation) else b""):
            reply = handler(parts, found)
        return refreshed(parts, found, reply)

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
        return StateLoading(pieces, self._exchange, self._parts.history)

    def _exchange(self, parts: StateParts) -> StateParts:
        old, self._parts = self._parts, parts
        parts.delegates.on_conflict = old.delegates.on_conflict
        self._applied += 1
        if self.on_change is not None:
            self.on_change(None)
        return old

    def check_invariants(self) -> None:
        """Raise AssertionError if the state is inconsistent. Takes O(state) time; meant for tests and fsck."""
        check_invariants(self._parts)

    def begin_new_incarnation(self) -> None:
        """Start a new incarnation after an import. Call this only before any log entry is applied.

        The next command sets the creation time. Unknown chunks older than that are kept, not deleted as orphans.
        """
        if not self.is_new:
            self._parts.raise_level(LEVEL_IMPORTS)  # level 1 cannot record the import, on which the guards depend
        history_commands.begin_restored(self._parts)

    def replace_backups(self, backups: Backups) -> None:
        """Record the backup that this state was restored from. Call this only before any log entry is applied."""
        if self.level >= LEVEL_KEPT_COPIES:
            self._parts.kept_copies = self._parts.kept_copies.superseding(self._parts.backups)
        self._parts.backups = backups


def _as_key(key: m.KeyRecord, handler: Handler, parts: StateParts, found: m.Message) -> m.Message:
    """Run a handler within the limits of an access key."""
    if parts.level < LEVEL_KEY_LIMITS:
        return drop_privileges(parts, key, found, handler(parts, found))
    first_id = parts.trash.next_id
    with parts.quotas.protected(parts.level >= LEVEL_REMOVED_QUOTAS), inheriting_owners(parts, key):
        reply = handler(parts, limit_replication(parts, key, found))
    limit_copies(parts, found)
    if parts.trash.next_id > first_id:
        parts.trash.charge(trash_account(key), first_id, Reach(parts, key.grants).space_quota())
    return drop_privileges(parts, key, found, reply)


def _with_consent(key: m.KeyRecord, handler: Handler, parts: StateParts, found: m.Message) -> m.Message:
    require_consent(parts, key, found)
    return handler(parts, found)


def _refuse_delete(key: m.KeyRecord, _parts: StateParts, _found: m.Message) -> m.Message:
    raise errors.LimitExceeded(
        f"access key {key.name!r} has reached its limit of trash; delete permanently (--skip-trash), or ask the "
        "administrator to empty the trash"
    )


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

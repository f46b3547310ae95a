"""Keep a copy of the metadata restorable while it is newer than the restored state (docs/internals/recovery.md).

A restore or import records the newer copies that it found in the data directories that it writes. Each machine may find
different ones, so they are not part of the initial state: every leader asks all masters for them, and adds the newer
backups that it finds on the chunk servers and the newer states of masters that return. Until an administrator accepts
the older state, the leader deletes no chunk that was allocated before this incarnation began.
"""

import asyncio
import contextlib
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

import msgspec

from dfs.errors import DfsError
from dfs.master.connections import Connections
from dfs.master.deletion.rollback import RollbackGuard
from dfs.master.leadership import Leadership
from dfs.master.raft_state import MasterState
from dfs.master.request_files import write_request
from dfs.master.state.cluster.backups import merge_copies, merge_examined
from dfs.master.state.commands import AcceptNewerCopies, KeepNewerCopies
from dfs.master.state.old_formats.descriptions import describes
from dfs.master.state.operations.declarations import request
from dfs.master.state.operations.rights import NODE_ONLY
from dfs.net import messages as m
from dfs.net.aio.server import RequestContext
from dfs.net.blocking.channel import expect
from dfs.runtime.clock import Deadline
from dfs.runtime.log import get_logger

REQUEST_FILE: Final = Path("raft", "newer-copies.json")
ASK_TIMEOUT_S: Final = 2.0
ASK_PAUSE_FACTOR: Final = 10  # the pause before a master is asked again, in multiples of the last attempt's duration
WATCH_INTERVAL_S: Final = 5.0  # between two checks for a master that has returned with another state
SUMMARY_TIMEOUT_S: Final = 30.0  # such a master reads its state from disk
ABSENT_WAIT_MS: Final = 3_600_000  # from the start of an incarnation; until then, an absent node may have a newer copy
_NO_REQUEST: Final = m.ListNewerCopiesReply(())

log = get_logger(__name__)


def request_keep(
    data_dir: Path,
    copies: Iterable[m.NewerCopy],
    examined: Iterable[m.BackupFile] = (),
    backups: Iterable[m.NewerBackup] = (),
) -> None:
    """Ask a stopped master to have newer copies of the metadata kept; raise `DfsError`.

    `examined` are the backups whose contents the caller has compared with the restored state; the leader does not add
    those by itself. `backups` identifies the copies that are backups. Call this after the restored state is installed
    in `data_dir`. Repeated calls add to the request.
    """
    path = data_dir / REQUEST_FILE
    old = _read(path) or _NO_REQUEST
    merged = merge_copies(copies, old.copies)
    identified = tuple(it for it in dict.fromkeys((*backups, *old.backups)) if it.copy in merged)
    request = m.ListNewerCopiesReply(merged, merge_examined(examined, old.examined), identified)
    if request != _NO_REQUEST:
        write_request(path, request, "recording the newer copies of the metadata")


def _read(path: Path) -> m.ListNewerCopiesReply | None:
    """Return the content of a request file, or None if it exists but cannot be read."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=m.ListNewerCopiesReply)
    except FileNotFoundError:
        return _NO_REQUEST
    except (OSError, msgspec.MsgspecError) as error:
        log.warning("keep_request_unreadable", path=path, reason=error)
        return None


class NewerCopies:
    """Finds, records and accepts the newer copies. Call `reset` when leadership begins or ends."""

    def __init__(
        self, state: MasterState, history: RollbackGuard, leadership: Leadership, connections: Connections
    ) -> None:
        self._state, self._history, self._connections = state, history, connections
        self._leadership, self._clock = leadership, leadership.clock
        self.reset()

    def reset(self) -> None:
        self._found: tuple[m.NewerCopy, ...] = ()  # by this leader; `record` adds them to the replicated state
        self._examined: tuple[m.BackupFile, ...] = ()
        self._answered: set[str] = set()  # the masters that have listed their newer copies
        self._known_states: set[str] = set()  # the masters that hold this state, or one that was compared
        self._ask_at_s = self._watch_at_s = 0.0
        self._excluded: dict[str, str] = {}  # why each running master that holds another state serves nothing
        self._compared: dict[str, str] = {}  # the entries of `_excluded` whose state has been compared with this one
        self._has_searched = False

    @property
    def copies(self) -> tuple[m.NewerCopy, ...]:
        """The newer copies that no administrator has given up, newest first."""
        recorded = self._state.parts.kept_copies.newer
        return merge_copies(recorded, self._unaccepted(self._found)) if self._found else recorded

    @property
    def excluded_masters(self) -> Collection[str]:
        """The running masters that serve nothing, because they hold another state."""
        return self._excluded.keys()

    @property
    def is_searching(self) -> bool:
        """Whether a node may know of a newer copy that is not among `copies`."""
        if self._excluded and self._is_restored and not self._excluded.items() <= self._compared.items():
            return True
        return not self._has_searched and self._is_restored

    def is_newer(self, backup: m.BackupFile) -> bool:
        """Whether a backup is a newer copy that no administrator has given up."""
        return backup.incarnation != self._state.parts.writers.incarnation and any(
            it.time_ms == backup.taken_ms for it in self.copies
        )

    @property
    def _is_restored(self) -> bool:
        return self._state.parts.writers.is_imported

    def _unaccepted(self, copies: Iterable[m.NewerCopy]) -> list[m.NewerCopy]:
        """Drop the copies that were given up, and those that are no newer than one that was."""
        accepted_ms = max(self._state.parts.kept_copies.accepted_ms, self._state.parts.history.floor_ms)
        return [copy for copy in copies if copy.time_ms > accepted_ms]

    # --- requests -------------------------------------------------------------------------------------

    @request(m.ListNewerCopies, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def list_requested(self, _message: m.ListNewerCopies, _context: RequestContext) -> m.Message:
        return self._requested()

    def _requested(self) -> m.ListNewerCopiesReply:
        name = self._leadership.name
        path = self._leadership.config.master(name).data_dir / REQUEST_FILE
        unknown = m.NewerCopy(
            f"a copy that the unreadable file {path} of master {name} names", self._state.parts.incarnation_start_ms
        )
        return _read(path) or m.ListNewerCopiesReply((unknown,))

    @request(m.AcceptRollback, paths={}, rights=NODE_ONLY, is_audited=True, is_counted=True)
    async def accept(self, message: m.AcceptRollback, context: RequestContext) -> m.Message:
        """Accept a rollback, and give up the newer copies, at an administrator's request."""
        await self._leadership.barrier(context.deadline)
        await self.ask_masters()
        copies = self.copies
        reply = await self._history.accept(message, context)
        assert isinstance(reply, m.AcceptRollbackReply)
        self._has_searched |= reply.rollback is not None  # this gives up every state from before now
        if copies:
            await self._leadership.propose_or_raise(AcceptNewerCopies(copies[0].time_ms))
            log.warning("newer_copies_given_up", copies=[it.description for it in copies], asked_by=context.peer)
        return m.AcceptRollbackReply(reply.rollback, tuple(copy for copy in copies if copy not in self.copies))

    # --- the search -----------------------------------------------------------------------------------

    async def ask_masters(self) -> None:
        """Collect the requests of the masters that have not answered this leader yet."""
        begun_s, answered = self._clock.monotonic(), self._answered
        # A state of format 1 that an earlier release imported has no record of that, and none of its creation.
        may_be_restored = self._is_restored or not self._state.parts.lineage.created_level
        if not may_be_restored or begun_s < self._ask_at_s:
            return

        async def ask(name: str, address: str) -> None:
            reply: m.Message
            try:
                if name == self._leadership.name:
                    reply = self._requested()
                else:
                    reply = await self._connections.call(address, m.ListNewerCopies(), Deadline.after(ASK_TIMEOUT_S))
            except DfsError:
                return
            if isinstance(reply, m.ListNewerCopiesReply):
                self._add(copy for copy in reply.copies if not _is_ancestor(copy, reply, self._state))
                self._examined = merge_examined(self._examined, reply.examined)
            answered.add(name)
            self._watch_at_s = 0.0

        await asyncio.gather(*(ask(it.name, it.address) for it in self._leadership.masters if it.name not in answered))
        now_s = self._clock.monotonic()
        self._ask_at_s = now_s + ASK_PAUSE_FACTOR * (now_s - begun_s)

    async def watch_masters(self) -> None:
        """If it is due, check for a master that has returned after a restore, and add its state if that is newer."""
        begun_s = self._clock.monotonic()
        if not (self._is_restored or self._excluded) or begun_s < self._watch_at_s:
            return
        await self.find_excluded()
        await asyncio.gather(*(self._compare(it.name, it.address) for it in self._leadership.masters))
        now_s = self._clock.monotonic()
        interval_s = WATCH_INTERVAL_S if self._answered <= self._known_states else 0.0
        self._watch_at_s = now_s + max(interval_s, ASK_PAUSE_FACTOR * (now_s - begun_s))

    async def find_excluded(self) -> None:
        """Ask the other masters whether they serve nothing because they hold another state."""
        excluded: dict[str, str] = {}
        known, follower = self._known_states, ("follower", self._leadership.name, self._leadership.status().term)
        known.add(self._leadership.name)

        async def ask(name: str, address: str) -> None:
            with contextlib.suppress(DfsError):
                reply = await self._connections.call(address, m.GetMasterStatus(), Deadline.after(ASK_TIMEOUT_S))
                other = expect(reply, m.GetMasterStatusReply).master
                if other.excluded:
                    excluded[name] = other.excluded
                elif (other.role, other.leader, other.term) == follower:
                    known.add(name)  # otherwise it may not have met the other masters yet

        others = (it for it in self._leadership.masters if it.name != self._leadership.name)
        await asyncio.gather(*(ask(it.name, it.address) for it in others))
        self._excluded = excluded

    async def _compare(self, name: str, address: str) -> None:
        state, why, compared, known = self._state, self._excluded.get(name), self._compared, self._known_states
        if why is None or why == compared.get(name) or not self._is_restored:
            return
        try:
            reply = await self._connections.call(address, m.SummarizeState(), Deadline.after(SUMMARY_TIMEOUT_S))
            other = expect(reply, m.SummarizeStateReply).summary
        except DfsError as error:
            log.warning("master_state_unknown", master=name, reason=error.message)
            return
        is_newer = other.changed_ms > max(_restored_ms(state), state.parts.lineage.base_ms)
        if (
            is_newer
            and other.incarnation != state.parts.writers.incarnation
            and all(it.time_ms != other.changed_ms for it in self.copies)
        ):
            self._add([m.NewerCopy(f"the state that master {name} returned with", other.changed_ms)])
        compared[name] = why
        known.add(name)

    async def record(
        self, inventory: Iterable[m.BackupFile], *, is_inventory_complete: bool, are_backups_hidden: bool
    ) -> None:
        """Add the newer backups in the inventory, and commit the copies found so far.

        `are_backups_hidden` means that enough chunk servers are absent to hold all copies of a backup.
        """
        state, kept = self._state, self._state.parts.kept_copies
        examined = merge_examined(kept.examined, self._examined)
        if self._is_restored and self._history.rollback is None:
            listed = {copy.time_ms for copy in self.copies}
            others = {it for it in inventory if it.incarnation != state.parts.writers.incarnation}
            others.difference_update(examined)
            restored_ms = _restored_ms(state) if others else 0
            self._add(it.as_newer_copy() for it in others if it.taken_ms > restored_ms and it.taken_ms not in listed)
        if is_inventory_complete and self._leadership.name in self._answered:
            searched = self._answered & self._known_states
            is_absent = are_backups_hidden or any(it.name not in searched for it in self._leadership.masters)
            age_ms = state.parts.clock_at(self._clock.wall_ms()) - state.parts.incarnation_start_ms
            self._has_searched |= not is_absent or age_ms >= ABSENT_WAIT_MS
        if (self.copies, examined) != (kept.newer, kept.examined):
            await self._leadership.propose_or_raise(KeepNewerCopies(self.copies, examined))

    def _add(self, copies: Iterable[m.NewerCopy]) -> None:
        known = self.copies
        self._found = merge_copies(self._found, self._unaccepted(copies))
        for copy in self.copies:
            if copy not in known:
                log.warning("newer_copy_kept", copy=copy.description, time_ms=copy.time_ms, action="see `dfs status`")


def _is_ancestor(copy: m.NewerCopy, listing: m.ListNewerCopiesReply, state: MasterState) -> bool:
    """Whether the state descends from a copy. A master that was restored from an older one takes that for newer."""
    backups = filter(None, (state.parts.backups.newest, *(it.backup for it in state.parts.kept_copies.older)))
    ids = {it.backup.id for it in listing.backups if it.copy == copy}
    is_backup = any(backup.id in ids if ids else describes(copy, backup) for backup in backups)
    return is_backup or copy.time_ms == state.parts.lineage.base_ms


def _restored_ms(state: MasterState) -> int:
    """Return the time of the state that this incarnation began with: that of its last history mark or backup."""
    table = state.parts.backups
    inherited = (
        it
        for it in (table.newest, table.staged, table.retired)
        if it and it.incarnation != state.parts.writers.incarnation
    )
    marks = (row.time_ms for row in state.parts.history.rows() if row.time_ms <= state.parts.incarnation_start_ms)
    return max((0, *marks, *(backup.taken_ms for backup in inherited)))

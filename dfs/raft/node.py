"""One master's part in Raft: the life of a node, and the rhythm of its loop around the engine.

All that came in one turn of the loop becomes one fdatasync and one message per follower. No clock of another machine
is trusted, and none of this one for more than waiting. A failure that could lose or invent data stops the node for
good and loudly (`on_failure`).
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

from dfs import errors
from dfs.errors import DfsError, NoQuorum, Overloaded
from dfs.feature_level import LEVEL_FIRST
from dfs.log import get_logger
from dfs.net.auth import ClusterKey
from dfs.raft.checkpoint import CheckpointFolder
from dfs.raft.engine import LEADER, ROLES, Engine, EngineStopped
from dfs.raft.identity import FILE as IDENTITY_FILE
from dfs.raft.identity import Identity
from dfs.raft.journal import Journal, disk_error, make_folder, sync_files
from dfs.raft.membership import Membership
from dfs.raft.message_filter import FilterOwner, MessageFilter
from dfs.raft.records import handle_of, is_copy
from dfs.raft.replicated_log import CheckpointFile, StateMachine, out_of_memory
from dfs.raft.rounds import Round
from dfs.raft.transport import RaftTransport
from dfs.raft.wire import JoinQuery, PreVote, TakeOver

POLL_INTERVAL_S = 0.01
ASK_AGAIN_S = 0.03  # a successor that hears the leader right after being asked forgets that it was asked
HANDOVER_S = 1.0  # a successor has this long to come to lead; new proposals wait meanwhile
FOLLOWER_TURN_S = 1.0  # between two whole turns of a follower: all they do is to look whether a checkpoint is due
TIMER_STEP_S = 0.001  # some loops round the time of a timer to that
JOIN_TICK_S = 0.02  # between two looks of a master that joins: it has a few steps to do
HEARTBEAT_S = 0.1
LEADER_PATIENCE_S = 0.002  # a sync that takes less, on average, is done by the loop: its clients wait for it anyway
FOLLOWER_PATIENCE_S = 0.02  # the same at a follower, which nobody asks for anything meanwhile
CHECKPOINT_ENTRIES = 200_000  # log entries after which a checkpoint is written
CHECKPOINT_SIZE = 64 * 1024 * 1024  # bytes of commands after which a checkpoint is written
CHECKPOINT_RETRY_S = 30.0  # after a failed one
COPY = "it has forgotten what was acknowledged since: this master joins without a vote, and catches up from the others"

_NEVER_S = float("-inf")
_log = get_logger(__name__)


class NodeUser(FilterOwner, Protocol):
    """Who has work for the log. All calls come from the node's loop, and none may call the engine but `turn_begins`."""

    def turn_begins(self) -> None: ...  # give the engine what has come since the last turn
    def turn_ended(self) -> None: ...  # look at what the turn has applied
    def timers_due(self, now_s: float) -> float: ...  # end the waits whose time is over; return when the next one's is
    def role_changed(self, old: int, new: int) -> None: ...  # end the waits of a leader that was
    def halted(self, why: str, *, was_leader: bool) -> None: ...  # end all waits: the node stops


class RaftNode:
    """The node of one master among `peers` (name to raft address, itself included).

    Its parts are there from `start` on. `on_failure` is called once when the node stopped for good.
    """

    def __init__(
        self,
        *,
        name: str,
        peers: Mapping[str, str],
        data_dir: Path,
        key: ClusterKey,
        machine: StateMachine,
        election_timeout_s: tuple[float, float],
        fsync: bool,
        user: NodeUser,
        on_failure: Callable[[DfsError], None],
    ) -> None:
        if name not in peers:
            raise errors.ConfigError(f"master {name!r} is not among the masters {', '.join(sorted(peers))}")
        self.name, self.peers = name, dict(peers)
        self.is_solo = len(peers) == 1
        self.is_running = False
        self.failure: DfsError | None = None
        self.engine: Engine
        self.journal: Journal
        self.transport: RaftTransport
        self.loop: asyncio.AbstractEventLoop
        self.filter: MessageFilter
        self.membership: Membership
        self.identity: Identity
        self.timeouts_s = election_timeout_s
        self.heartbeat_s = min(HEARTBEAT_S, election_timeout_s[0] / 4)
        self._folder, self._key, self._fsync = data_dir / "raft", key, fsync
        self._machine, self._user, self._on_failure = machine, user, on_failure
        self.is_handing_over = False  # no new entry may enter the log
        self.is_woken = False  # a turn comes when what runs now is done
        self._is_turn_whole = False  # it is to do more than apply entries
        self._timer: asyncio.TimerHandle | None = None
        self._lock = -1
        self._prevote_round = Round(len(peers) - 1)
        self._looked_at_s = self._whole_turn_at_s = 0.0

    # --- life -----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Load what is on disk and join; raise `StorageCorrupt`, `ConfigError`, `DiskFull` or `DiskFailed`."""
        self.loop = asyncio.get_running_loop()
        self._lock = self._lock_folder()
        journal: Journal | None = None
        try:
            self._know_self()
            journal = self.journal = Journal(self._folder / "log", name=self.name, fsync=self._fsync)
            checkpoints = CheckpointFolder(self._folder / "checkpoints", fsync=self._fsync)
            # The power may fail when a checkpoint has replaced the log, and its last entries are not on disk yet.
            is_replaced = journal.is_reset and bool(checkpoints.indexes())
            self.membership.check(has_journal=bool(journal.entries) or is_replaced)
            if not handle_of(self._folder / IDENTITY_FILE):
                why = "its file system has no file handles"
                _log.warning("copies_not_recognised", folder=str(self._folder), why=why)
            self.transport = RaftTransport(
                name=self.name, peers=self.peers, key=self._key.raft_key, dead_after_s=2 * self.timeouts_s[1]
            )
            self.engine = Engine(
                name=self.name,
                peers=list(self.transport.peers),
                journal=journal,
                folder=checkpoints,
                machine=self._machine,
                outbox=self.transport,
                election_timeout_s=self.timeouts_s,
                heartbeat_s=self.heartbeat_s,
                on_role=self._role_changed,
                on_failure=self._stop_failed,
            )
            self.filter = MessageFilter(self.engine, self.transport, self._user, self.membership, self.identity)
            journal.attach(self.loop.call_soon_threadsafe, self._journal_synced, self._stop_failed)
            await self.transport.start(self.filter, journal, self.messages_handled)
        except OSError as error:
            self._release(journal)
            raise disk_error(error, self._folder, "opening the Raft state") from error
        except BaseException:
            self._release(journal)
            raise
        self.is_running = True
        self.engine.election_deadline_s = time.monotonic() + self.engine.random_timeout_s()
        _log.info("raft_started", term=journal.term, log_end=journal.last_index, applied=self.engine.applied_index)
        self._look()

    def _know_self(self) -> None:
        """Learn from the folder whether this master is a member, of which cluster, and still on its own disk."""
        others = [peer for peer in self.peers if peer != self.name]
        membership = self.membership = Membership(self._folder, self.name, others, fsync=self._fsync)
        identity = self.identity = Identity(
            self._folder, self.name, self.peers, is_member=membership.is_member, fsync=self._fsync
        )
        identity.check_listed()
        if not self.is_solo and is_copy(self._folder / "log", fsync=self._fsync):
            for part in ("log", "checkpoints"):
                if self._fsync and (self._folder / part).exists():
                    sync_files(self._folder / part)
            identity.begin_anew()
            membership.leave()  # before the journal is opened: that notes the folder as this master's own
            _log.warning("folder_is_a_copy", folder=str(self._folder), why=COPY)

    def _lock_folder(self) -> int:
        """Hold the folder for this process: two masters on one journal would destroy it."""
        try:
            make_folder(self._folder)
            fd = os.open(self._folder / "lock", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise disk_error(error, self._folder, "opening the data directory") from error
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(fd)
            raise errors.ConfigError(
                f"{self._folder} is in use by another process; is master {self.name} running?"
            ) from None
        return fd

    def _release(self, journal: Journal | None) -> None:
        if journal is not None:
            journal.close()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    async def close(self) -> None:
        """Stop taking part; safe at any moment, as is a kill."""
        if self._lock < 0:
            return
        if self.is_leader and self.transport.connected:
            await self._give_leadership_away()
        self._halt("this master stops")
        self.transport.close()
        self.engine.stop()
        journal, lock, self._lock = self.journal, self._lock, -1
        self._keep_seen()
        journal.stop()  # here: a batch that the loop has still to hear of would hand the same records on
        await self.loop.run_in_executor(None, journal.close)
        await self.transport.drain()
        os.close(lock)

    def _keep_seen(self) -> None:
        """Write down how far the others were: a later life of this master would know whose disk was set back."""
        try:
            if self.failure is None:
                self.identity.save()
        except OSError as error:
            _log.warning("identity_not_saved", folder=str(self._folder), why=str(error))

    def _halt(self, why: str) -> None:
        was_leader = self.is_running and self.engine.role == LEADER
        self.is_running = False
        if self._timer is not None:
            self._timer.cancel()
        self._user.halted(why, was_leader=was_leader)

    def _stop_failed(self, error: DfsError) -> None:
        """Stop for good after a failure of the disk, or one that a bug must have made."""
        if self.failure is not None or self._lock < 0:
            return
        self.failure = error
        try:
            self._halt(str(error))
            _log.error("raft_stopped", node=self.name, why=str(error))
            self.transport.close()
            self.engine.stop()
        finally:  # without memory for the rest, too
            self._on_failure(error)

    @property
    def is_leader(self) -> bool:
        return self.is_running and self.engine.is_leader

    @property
    def disk_level(self) -> int:
        """The state's level (dfs.feature_level) as far as older programs refuse to start on this master's disk."""
        return self._machine.level if self.journal.refuses_first_level else LEVEL_FIRST

    @property
    def is_open(self) -> bool:
        """Whether the folder belongs to this node: from `start` to `close`, also after a failure."""
        return self._lock >= 0

    # --- the rhythm -----------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Let a whole turn come, once, when what runs now is done."""
        self._is_turn_whole = True
        self.go_on()

    def go_on(self) -> None:
        """Let a turn come that does for entries what is due."""
        if not self.is_woken:
            self.is_woken = True
            self.loop.call_soon(self._pump)

    def _pump(self) -> None:
        """One turn: propose what has come, let the engine work, send, sync."""
        self.is_woken = False
        if not self.is_running:
            return
        engine, journal = self.engine, self.journal
        is_whole = self._is_turn_whole or engine.needs_full_turn
        if not (is_whole or engine.is_leader):
            if self._let_work(engine.tick) and engine.has_more_work:
                self.go_on()
            return
        if self.is_solo and journal.durable < journal.sequence:
            journal.flush()  # alone, an entry is committed by our disk: nothing may happen before it is there
            return
        self._is_turn_whole = False
        self._user.turn_begins()
        if not self._let_work(engine.tick):
            return
        # Where syncs are quick it is the processors that changes wait for: the others get many entries in one go.
        if not self._let_work(engine.replicate if is_whole or not journal.is_quick else engine.replicate_to_majority):
            return
        self.transport.flush()  # first: the way over a follower is the longer one
        if not journal.is_quick:
            journal.flush()
        elif journal.has_waiting:
            self.loop.call_soon(self._sync)  # not before that has left: some loops send at the end of a step
        if engine.has_more_work:
            self.go_on()
        self._user.turn_ended()
        if is_whole:
            self._whole_turn_at_s = self._looked_at_s
            if self._machine.level > LEVEL_FIRST:
                journal.raise_format()
            self._checkpoint_if_due()

    def _let_work(self, work: Callable[[], None]) -> bool:
        """Let the engine do something; return False when it has stopped."""
        try:
            work()
        except EngineStopped:
            return False
        except MemoryError:
            self._stop_failed(out_of_memory("a turn of the Raft engine"))
            return False
        except Exception as error:  # noqa: BLE001 - the engine is in the middle of something: it must not go on
            _log.exception("raft_tick_failed", node=self.name)
            why = f"a turn of the Raft engine raised {error!r}: a bug, report it with the log"
            self._stop_failed(errors.InternalError(why))
            return False
        return True

    def _sync(self) -> None:
        if self.is_running:
            self.journal.flush()

    def _look(self) -> None:
        """Look at the timers: every heartbeat, and at the moment when one is due."""
        if not self.is_running:
            return
        now = self._looked_at_s = time.monotonic()
        self._look_after(self.heartbeat_s)  # whatever fails in this look, there is a next one
        engine, rhythm_s = self.engine, self.heartbeat_s
        if not self.membership.is_member:
            self._join(now)
            rhythm_s = JOIN_TICK_S
        elif not engine.is_leader:
            if engine.election_deadline_s < now:
                self._begin_prevote(now)
            # Who hears a leader looks with its heartbeats, and needs no timer between two.
            rhythm_s = min(1.5 * self.heartbeat_s, engine.election_deadline_s - now)
        due_s = min(self._user.timers_due(now), now + rhythm_s)
        self._look_after(max(due_s - now, 0.0))
        self.transport.check_links()
        engine.resume_followers()  # at a former leader, too: the library stands for election only where it may speak
        if engine.is_leader or now - self._whole_turn_at_s >= FOLLOWER_TURN_S or engine.checkpoints.writer.is_writing:
            self.wake()
        else:
            self.transport.flush()

    def _look_after(self, wait_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.loop.call_later(wait_s + TIMER_STEP_S, self._look)

    def messages_handled(self) -> None:
        """Sync and answer at once what messages have brought; the turn that follows does the rest, if there is any."""
        if self.is_running:
            if self.engine.heard_at_s - self._looked_at_s >= 0.9 * self.heartbeat_s:
                self._look()
            if not self.journal.flush():
                self._send_and_go_on()

    def _send_and_go_on(self) -> None:
        """Send what may leave by now, and let a turn come if it has something to do."""
        self.transport.flush()
        if self.is_solo or self.engine.is_turn_due:
            self.go_on()

    def _journal_synced(self) -> None:
        self.journal.patience_s = LEADER_PATIENCE_S if self.engine.is_leader else FOLLOWER_PATIENCE_S
        if self.is_running and self._let_work(self.filter.release_held):
            self._send_and_go_on()

    def _checkpoint_if_due(self) -> None:
        engine = self.engine
        entries = engine.applied_index - engine.checkpoint_index
        size = self.journal.appended_size - engine.checkpoint_size
        failed_at_s = engine.checkpoint_failed_at_s
        is_due = entries >= CHECKPOINT_ENTRIES or (size >= CHECKPOINT_SIZE and entries > 1) or failed_at_s is not None
        if is_due and (failed_at_s is None or time.monotonic() - failed_at_s >= CHECKPOINT_RETRY_S):
            engine.checkpoint_soon()

    # --- joining --------------------------------------------------------------------------------------------

    def _join(self, now: float) -> None:
        """Do the next step of a master whose disk was empty (dfs.raft.membership)."""
        membership, journal = self.membership, self.journal
        membership.matched, membership.log_end = self.engine.matched, (journal.last_term, journal.last_index)
        number = membership.round_due(now)
        if number is not None:
            self.transport.broadcast(JoinQuery(journal.term, number))
            self.wake()
        is_founder = membership.is_founder
        is_ready = is_founder or membership.is_caught_up(journal.term, journal.durable_index)
        if is_ready and journal.durable == journal.sequence:
            try:
                self.identity.note_listed()
                membership.admit()
                self.identity.is_member = True
            except OSError as error:
                self._stop_failed(disk_error(error, self._folder, "noting the membership"))
                return
            _log.info("raft_member", node=self.name, is_new_cluster=is_founder, term=journal.term)
            self.engine.election_deadline_s = now + self.engine.random_timeout_s()

    # --- elections ------------------------------------------------------------------------------------------

    def _begin_prevote(self, now: float) -> None:
        """Ask whether an election could be won before disturbing anybody with one."""
        engine, journal = self.engine, self.journal
        engine.election_deadline_s = now + engine.random_timeout_s()
        engine.is_forced = False
        number = self._prevote_round.begin()
        self.transport.broadcast(PreVote(journal.term, number, journal.term + 1, journal.last_index, journal.last_term))
        self._count_prevotes()

    def prevote_granted(self, peer: str, number: int) -> None:
        """Count an answer that the filter has checked."""
        self._prevote_round.answer(peer, number)
        self._count_prevotes()

    def _count_prevotes(self) -> None:
        if self._prevote_round.take() and not self.engine.is_leader:
            self.engine.may_campaign = True
            self.wake()

    def _role_changed(self, old: int, new: int) -> None:
        _log.info("raft_role", node=self.name, old=ROLES[old], new=ROLES[new], term=self.journal.term)
        self._user.role_changed(old, new)
        self.wake()

    # --- on purpose: the leadership handed over, a checkpoint written now --------------------------------------

    def ask_to_take_over(self, peer: str | None = None) -> bool:
        """Ask a follower (None: the one with the longest log) to take over; return False when it could not lead now."""
        engine, transport = self.engine, self.transport
        if not engine.is_leader or not transport.connected:
            return False
        chosen = max(transport.connected, key=engine.match_index) if peer is None else peer
        if engine.match_index(chosen) != engine.journal.last_index:
            self.wake()  # it may be one of those who get many entries in one go
            return False
        transport.put(chosen, TakeOver(engine.journal.term), engine.journal.sequence)
        self.wake()
        return True

    async def _give_leadership_away(self) -> None:
        """Let another master lead before this one stops, so that nobody waits for a timeout."""
        deadline_s, asked_s = time.monotonic() + HANDOVER_S, _NEVER_S
        while self.engine.is_leader and self.is_running and (now_s := time.monotonic()) < deadline_s:
            if now_s - asked_s > ASK_AGAIN_S and self.ask_to_take_over():
                asked_s = now_s
            await asyncio.sleep(POLL_INTERVAL_S)

    async def hand_over(self, target: str, timeout_s: float) -> None:
        """Let `target` lead; return when this master, which led, follows it."""
        if target == self.name:
            return
        if target not in self.transport.peers:
            raise errors.InvalidArgument(f"there is no other master {target!r}")
        if self.is_handing_over:
            raise Overloaded(f"master {self.name} is handing over already; look with `dfs admin masters`")
        timeout_s = min(timeout_s, HANDOVER_S)
        deadline_s, asked_s = time.monotonic() + timeout_s, _NEVER_S
        self.is_handing_over = True
        try:
            while (now_s := time.monotonic()) < deadline_s and self.is_running:
                if not self.engine.is_leader and self.engine.leader_name == target:
                    return
                if target not in self.transport.connected:
                    break
                if now_s - asked_s > ASK_AGAIN_S and self.ask_to_take_over(target):
                    asked_s = now_s
                await asyncio.sleep(POLL_INTERVAL_S / 4)
        finally:
            self.is_handing_over = False
            self.wake()
        state = "is not connected" if target not in self.transport.connected else "did not come to lead"
        held, last = self.engine.match_index(target), self.engine.journal.last_index
        was = "it was asked to lead" if asked_s > _NEVER_S else f"it is known to hold {held} of {last} log entries"
        raise NoQuorum(f"master {target} {state} within {timeout_s:g} s ({was}); look with `dfs admin masters`")

    async def write_checkpoint(self, timeout_s: float) -> CheckpointFile:
        """Write the present state to disk; return when it is there."""
        engine, begun_s = self.engine, time.monotonic()
        wanted = engine.applied_index
        if wanted < 2:  # what every log begins with, and the first entry of a leader
            raise Overloaded(f"master {self.name} has no state yet; look with `dfs admin masters`, and try again")
        while True:
            found = engine.checkpoints.folder.find()
            if found is not None and found.index >= wanted:
                return found
            if not self.is_running or (engine.checkpoint_failed_at_s or 0) > begun_s:
                raise errors.DiskFailed(f"master {self.name} could not write a checkpoint; its log has the reason")
            if time.monotonic() - begun_s > timeout_s:
                raise errors.DeadlineExceeded(f"master {self.name} wrote no checkpoint within {timeout_s:.0f} s")
            engine.checkpoint_soon()
            self.wake()
            await asyncio.sleep(POLL_INTERVAL_S)

"""One master's Raft node: startup, shutdown, timers, and the scheduling of the engine on the event loop.

The node works in *turns*. A turn proposes the queued commands, ticks the engine, sends messages and flushes the
journal, so all input of one event loop iteration shares one fdatasync and one message per follower. Safety never
depends on a clock; the local clock is used only for timeouts. A failure that could lose or corrupt data stops the node
permanently and is reported through `on_failure`.
"""

import asyncio
import contextlib
import fcntl
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

from dfs import errors
from dfs.errors import DfsError, NoQuorum, Overloaded
from dfs.net.security.auth import ClusterKey
from dfs.raft.checksums import load_exclusion, save_exclusion
from dfs.raft.configuration import FIRST_CHANGE, Configuration
from dfs.raft.engine import LEADER, ROLES, Engine, EngineStopped
from dfs.raft.membership import Membership
from dfs.raft.message_filter import FilterOwner, MessageFilter
from dfs.raft.replicated_log import CheckpointFile, StateMachine, out_of_memory
from dfs.raft.rounds import Round
from dfs.raft.storage.checkpoint import CheckpointDirectory, verify_checkpoint
from dfs.raft.storage.identity import FILE as IDENTITY_FILE
from dfs.raft.storage.identity import Identity
from dfs.raft.storage.journal import Journal, disk_error
from dfs.raft.storage.offline import DRAFT, read_configuration
from dfs.raft.storage.records import RECOVER, handle_of, is_copy
from dfs.raft.storage.superseded import keep_superseded
from dfs.raft.transport import RaftTransport
from dfs.raft.wire import JoinQuery, PreVote, TakeOver
from dfs.rules.feature_level import LEVEL_PREVIOUS
from dfs.runtime.log import get_logger
from dfs.system import presence
from dfs.system.files import make_directory, opened_fd, sync_files

POLL_INTERVAL_S = 0.01
LOCK_RETRY_S = 0.1  # interval between attempts to lock a data directory that an offline command is using
TAKEOVER_RETRY_S = 0.03  # TakeOver is repeated, because a heartbeat that arrives right after it cancels the election
HANDOVER_S = 1.0  # timeout of a leadership transfer, during which new proposals wait
FOLLOWER_TURN_S = 1.0  # interval between a follower's full turns, which only check whether a checkpoint is due
TIMER_STEP_S = 0.001  # timer resolution of some event loops
JOIN_TICK_S = 0.02  # timer interval while joining, which takes several steps
HEARTBEAT_S = 0.1
LEADER_INLINE_SYNC_S = (
    0.002  # below this average latency the leader fsyncs inline; its clients wait for the fsync anyway
)
FOLLOWER_INLINE_SYNC_S = 0.02  # the same limit for a follower, which has no clients to serve
DISK_PROBE_S = 30.0  # interval between writes that show whether the disk of an idle master still responds
CHECKPOINT_ENTRIES = 200_000  # log entries after which the checkpoint of a small state is written
CHECKPOINT_SIZE = 64 * 1024 * 1024  # bytes of commands after which the checkpoint of a small state is written
SMALL_STATE_SIZE = 128 * 1024 * 1024  # bytes of a checkpoint above which both grow in proportion, up to:
CHECKPOINT_ENTRIES_MAX = 800_000  # limits the replay after a restart, and stays below `checkpoints_failing`
CHECKPOINT_SIZE_MAX = 512 * 1024 * 1024  # a master keeps this much log in memory, and twice as much on disk
CHECKPOINT_RETRY_S = 30.0  # delay after a failed checkpoint
COPY = (
    "it lacks changes acknowledged since the copy, so this master joins without a vote and catches up from the others"
)

_NEVER_S = float("-inf")
_log = get_logger(__name__)


def is_checkpoint_due(entry_count: int, log_size: int, state_size: int) -> bool:
    """Return whether the log since the last checkpoint, whose size is `state_size`, is long enough for another.

    A checkpoint rewrites the whole state, so a larger state waits for a longer log.
    """
    scale = max(1.0, state_size / SMALL_STATE_SIZE)
    if entry_count >= min(scale * CHECKPOINT_ENTRIES, CHECKPOINT_ENTRIES_MAX):
        return True
    return log_size >= min(scale * CHECKPOINT_SIZE, CHECKPOINT_SIZE_MAX) and entry_count > 1


class NodeListener(FilterOwner, Protocol):
    """The callbacks from the Raft node to `RaftLog`. They run on the event loop.

    Only `turn_begins` may call back into the Raft engine.
    """

    def turn_begins(self) -> None: ...  # propose the commands queued since the last turn
    def turn_ended(self) -> None: ...  # deliver the results that the turn applied
    def timers_due(self, now_s: float) -> float: ...  # fail expired operations and return the next deadline
    def role_changed(self, old: int, new: int) -> None: ...  # fail pending operations if leadership was lost
    def voters_changed(self) -> None: ...  # restart the ReadIndex round
    def halted(self, why: str, *, was_leader: bool) -> None: ...  # fail all operations, because the node is stopping


class RaftNode:
    """The Raft node of one master. `peers` maps each master in cluster.ini, including this one, to its Raft address.

    The components exist once `start` has run. `on_failure` is called once if the node stops permanently.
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
        user: NodeListener,
        on_failure: Callable[[DfsError], None],
        listen_address: str = "",
    ) -> None:
        if name not in peers:
            raise errors.ConfigError(f"master {name!r} is not among the masters {', '.join(sorted(peers))}")
        self.name, self.peers, self._listen_address = name, dict(peers), listen_address
        self.is_solo = len(peers) == 1  # this master is the only voter
        self.removed_by: Configuration | None = None  # the configuration that excludes this master
        self.excluded = ""  # why this master serves nothing, if its state checksum differed from a quorum's
        self._is_log_doubtful = False  # it started without a vote, but with a log that no leader has matched yet
        self._other_voters = tuple(peer for peer in peers if peer != name)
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
        self._directory, self._key, self._fsync = data_dir / "raft", key, fsync
        self._machine, self._user, self._on_failure = machine, user, on_failure
        self.is_handing_over = False  # no new entries may be appended
        self.is_turn_scheduled = False
        self._is_full_turn = False  # the next turn is a full one
        self._timer: asyncio.TimerHandle | None = None
        self._lock = -1
        self._prevote_round = Round(len(peers) - 1)
        self._timers_run_at_s = self._full_turn_at_s = self._probed_at_s = 0.0

    # --- lifecycle ------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Load the Raft state from disk and connect to the other masters.

        Raise `StorageCorrupt`, `ConfigError`, `DiskFull` or `DiskFailed`.
        """
        self.loop = asyncio.get_running_loop()
        self._lock = await self._lock_directory()
        journal: Journal | None = None
        try:
            self._load_identity()
            journal = self.journal = Journal(self._directory / "log", name=self.name, fsync=self._fsync)
            checkpoints = CheckpointDirectory(self._directory / "checkpoints", fsync=self._fsync)
            # A power loss can leave a log that a checkpoint has reset, without the checkpoint's last two entries.
            is_replaced = journal.is_reset and bool(checkpoints.indexes())
            self.membership.check(has_journal=bool(journal.entries) or is_replaced)
            if not handle_of(self._directory / IDENTITY_FILE):
                why = "its file system has no file handles"
                _log.warning("copies_not_recognised", folder=str(self._directory), why=why)
            self.transport = RaftTransport(
                name=self.name,
                peers=self.peers,
                key=self._key,
                dead_after_s=2 * self.timeouts_s[1],
                listen_address=self._listen_address,
            )
            self.engine = Engine(
                name=self.name,
                peers=list(self.transport.peers),
                journal=journal,
                directory=checkpoints,
                machine=self._machine,
                outbox=self.transport,
                election_timeout_s=self.timeouts_s,
                heartbeat_s=self.heartbeat_s,
                on_role=self._role_changed,
                on_failure=self._stop_failed,
            )
            self.filter = MessageFilter(self.engine, self.transport, self._user, self.membership, self.identity)
            self._adopt_configuration()
            journal.attach(self.loop.call_soon_threadsafe, self._journal_synced, self._stop_failed)
            self.filter.checksums.on_outvoted, self.engine.before_discard = self._exclude, self._keep_doubtful_log
            self._is_log_doubtful = not self.membership.is_member and journal.last_index > 1
            self.excluded = load_exclusion(self._directory)
            if self.excluded:
                _log.error("master_excluded", node=self.name, why=self.excluded)
                return
            await self.transport.start(self.filter, journal, self.messages_handled)
        except OSError as error:
            self._release(journal)
            raise disk_error(error, self._directory, "opening the Raft state") from error
        except BaseException:
            self._release(journal)
            raise
        self.is_running = True
        now = self._probed_at_s = time.monotonic()
        self._schedule_first_election(now)
        _log.info("raft_started", term=journal.term, log_end=journal.last_index, applied=self.engine.applied_index)
        self._run_timers()

    def _load_identity(self) -> None:
        """Load this master's voting status and disk ID, and revoke its vote if the data directory is a copy."""
        others = [peer for peer in self.peers if peer != self.name]
        membership = self.membership = Membership(self._directory, self.name, others, fsync=self._fsync)
        identity = self.identity = Identity(
            self._directory, self.name, self.peers, is_member=membership.is_member, fsync=self._fsync
        )
        try:
            identity.check_listed()
        except errors.ConfigError:
            if read_configuration(self._directory).version < FIRST_CHANGE:  # otherwise the log overrides cluster.ini
                raise
        if is_copy(self._directory / "log", fsync=self._fsync) and not self._has_always_been_alone():
            for part in ("log", "checkpoints"):
                if self._fsync and presence.exists(self._directory / part):
                    sync_files(self._directory / part)
            identity.reset_disk_id()
            membership.leave()  # before opening the journal, which would record the directory as an original
            _log.warning("folder_is_a_copy", folder=str(self._directory), why=COPY)
        membership.disk = identity.disk

    def _has_always_been_alone(self) -> bool:
        """Return whether neither cluster.ini nor the log knows another master, from which a copy could catch up."""
        return len(self.peers) == 1 and len(read_configuration(self._directory).members) <= 1

    # --- configuration --------------------------------------------------------------------------------------

    def _adopt_configuration(self) -> None:
        """Apply the configuration found on disk, and follow its changes from now on."""
        self.membership.is_cluster_known = self.engine.configurations.latest.version > 0
        self._count_voters()
        self.filter.peers.update()
        self.filter.peers.on_removed = self._retire
        self.engine.on_configuration = self._configuration_changed

    def _configuration_changed(self) -> None:
        self._count_voters()
        self.loop.call_soon(self._update_peers)

    def _count_voters(self) -> None:
        engine = self.engine
        self.is_solo = engine.is_voter and not engine.other_voters
        if engine.other_voters != self._other_voters:
            self._other_voters = engine.other_voters
            self._prevote_round.resize(len(engine.other_voters))
            self._user.voters_changed()

    def _update_peers(self) -> None:
        if self.is_running:
            self.filter.update_peers()

    def _retire(self, configuration: Configuration) -> None:
        """Leave the Raft group after being removed from it. The process keeps running, to redirect clients."""
        if not self.is_running:
            return
        self.removed_by = configuration
        self._halt("this master was removed from the cluster")
        why = "this master only redirects clients now; stop it, and delete its section from cluster.ini"
        _log.warning("master_removed", node=self.name, masters=",".join(configuration.voters), why=why)
        self.transport.close()
        self.engine.stop()

    def _exclude(self, why: str) -> None:
        """Leave the Raft group, because the state differs from a quorum's. The process keeps reporting its status."""
        self.excluded = why
        self._halt("the state of this master differs from that of the others")
        _log.error("master_excluded", node=self.name, why=why)
        self.transport.close()
        self.engine.stop()
        try:
            save_exclusion(self._directory, why, fsync=self._fsync)
        except OSError as error:
            self._stop_failed(disk_error(error, self._directory, "recording the exclusion of this master"))

    def _keep_doubtful_log(self, is_loss: bool) -> None:
        """Before the leader overwrites the log or the state, keep a copy if they may hold the only copy of a change.

        Raft guarantees that a voting master loses no committed entry, but not if disks were copied or rolled back.
        """
        if not (is_loss or self._is_log_doubtful):
            return
        try:
            with self.journal.paused():
                kept = keep_superseded(self._directory, fsync=self._fsync)
        except OSError as error:
            self.engine.fail(disk_error(error, self._directory, "keeping a copy of the log"))
        self._is_log_doubtful = False
        why = f"the leader overwrites a log that may hold changes that it lacks; before you remove the copy, {RECOVER}"
        _log.warning("log_superseded", node=self.name, folder=str(kept), why=why)

    async def _lock_directory(self) -> int:
        """Lock the directory, since two processes writing the same journal would corrupt it.

        Wait for offline commands such as `dfs admin recover`, whose duration depends on the size of the state.
        """
        try:
            if (fd := self._try_lock_directory()) is None:
                _log.warning("data_dir_busy", folder=str(self._directory), why="waiting for a command that is using it")
            while fd is None:  # a blocking flock could not be cancelled
                await asyncio.sleep(LOCK_RETRY_S)
                fd = self._try_lock_directory()
        except OSError as error:
            if isinstance(error, DfsError):
                raise
            raise disk_error(error, self._directory, "opening the data directory") from error
        return fd

    def _try_lock_directory(self) -> int | None:
        """Return the locked descriptor of raft/lock, or None if an offline command is using the data directory."""
        data_dir = self._directory.parent
        make_directory(data_dir)
        with opened_fd(data_dir, os.O_RDONLY | os.O_DIRECTORY) as parent:
            with contextlib.suppress(errors.ConfigError):  # an exclusive lock, as by flock(1), is not that of a restore
                if not self._try_lock(parent):
                    return None
            if presence.exists(data_dir / DRAFT) and not presence.exists(self._directory):
                raise errors.ConfigError(
                    f"data directory {data_dir} of master {self.name} holds an unfinished restore or import; if the "
                    f"other masters have a leader, remove {data_dir / DRAFT}, and otherwise repeat that command"
                )
            make_directory(self._directory)
            with opened_fd(self._directory / "lock", os.O_CREAT | os.O_RDWR) as fd:
                return os.dup(fd) if self._try_lock(fd) else None

    def _try_lock(self, fd: int) -> bool:
        """Take the exclusive lock. Return False if a shared lock is held; raise `ConfigError` if a master has it."""
        try:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return True
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
            fcntl.flock(fd, fcntl.LOCK_UN)
        except OSError:
            raise errors.ConfigError(
                f"{self._directory} is in use by another process; is master {self.name} running?"
            ) from None
        return False

    def _release(self, journal: Journal | None) -> None:
        if journal is not None:
            journal.close()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    async def close(self) -> None:
        """Shut the node down. Like a kill, this is safe at any time."""
        if self._lock < 0:
            return
        if self.is_leader and self.transport.connected and not self.is_solo:
            await self._transfer_before_shutdown()
        self._halt("this master shut down")
        self.transport.close()
        self.engine.stop()
        journal, lock, self._lock = self.journal, self._lock, -1
        self._save_peer_positions()
        journal.stop()  # on this thread: a pending batch completion could otherwise flush the same records again
        await self.loop.run_in_executor(None, journal.close)
        await self.transport.drain()
        os.close(lock)

    def _save_peer_positions(self) -> None:
        """Save the peers' last seen log positions, so that a disk rollback is still detected after a restart."""
        try:
            if self.failure is None:
                self.identity.save()
        except OSError as error:
            _log.warning("identity_not_saved", folder=str(self._directory), why=str(error))

    def _halt(self, why: str) -> None:
        was_leader = self.is_running and self.engine.role == LEADER
        self.is_running = False
        if self._timer is not None:
            self._timer.cancel()
        self.filter.checksums.close()
        self._user.halted(why, was_leader=was_leader)

    def _stop_failed(self, error: DfsError) -> None:
        """Stop permanently after a disk failure or an internal error."""
        if self.failure is not None or self._lock < 0:
            return
        self.failure = error
        try:
            self._halt(str(error))
            _log.error("raft_stopped", node=self.name, why=str(error))
            self.transport.close()
            self.engine.stop()
        finally:  # even after a MemoryError above
            self._on_failure(error)

    @property
    def is_leader(self) -> bool:
        return self.is_running and self.engine.is_leader

    @property
    def disk_level(self) -> int:
        """The feature level of the on-disk state: versions below it refuse to start on this master's disk."""
        return self._machine.level if self.journal.has_format_2_segment else 0

    @property
    def is_open(self) -> bool:
        """Whether this node holds the directory lock: from `start` to `close`, even after a failure."""
        return self._lock >= 0

    # --- turns and timers -----------------------------------------------------------------------------------

    def wake(self) -> None:
        """Schedule a pass of the main loop that also replicates to all followers and starts a checkpoint if due."""
        self._is_full_turn = True
        self.schedule_turn()

    def schedule_turn(self) -> None:
        """Schedule one pass of the node's main loop (`_run_turn`), unless one is already scheduled."""
        if not self.is_turn_scheduled:
            self.is_turn_scheduled = True
            self.loop.call_soon(self._run_turn)

    def _run_turn(self) -> None:
        """Run one pass of the node's main loop: propose commands, tick the engine, send, and flush the journal."""
        self.is_turn_scheduled = False
        if not self.is_running:
            return
        engine, journal = self.engine, self.journal
        is_full_turn = self._is_full_turn or engine.needs_full_turn
        if not (is_full_turn or engine.is_leader):
            if self._run_engine(engine.tick) and engine.has_more_work:
                self.schedule_turn()
            return
        if self.is_solo and journal.durable < journal.sequence:
            journal.flush()  # a single master commits on its next tick, so the entry must be on disk first
            return
        self._is_full_turn = False
        self._user.turn_begins()
        if not self._run_engine(engine.tick):
            return
        # On a fast disk commits are CPU-bound, so followers outside the quorum get their entries in batches.
        replicate = engine.replicate if is_full_turn or not journal.is_disk_fast else engine.replicate_to_majority
        if not self._run_engine(replicate):
            return
        self.transport.flush()  # before the local fsync, because the round trip to a follower takes longer
        if not journal.is_disk_fast:
            journal.flush()
        elif journal.has_waiting:
            self.loop.call_soon(self._sync)  # deferred, because uvloop writes to sockets after the current callback
        if engine.has_more_work:
            self.schedule_turn()
        self._user.turn_ended()
        if is_full_turn:
            self._full_turn_at_s = self._timers_run_at_s
            if self._machine.level >= LEVEL_PREVIOUS:
                journal.raise_format()
            self._checkpoint_if_due()

    def _run_engine(self, work: Callable[[], None]) -> bool:
        """Call the engine; return False if it has stopped."""
        try:
            work()
        except EngineStopped:
            return False
        except MemoryError:
            self._stop_failed(out_of_memory("running the Raft engine"))
            return False
        except Exception as error:  # noqa: BLE001 - the engine's state may be inconsistent, so it must stop
            _log.exception("raft_tick_failed", node=self.name)
            why = f"the Raft engine raised {error!r}; report this bug with the log"
            self._stop_failed(errors.InternalError(why))
            return False
        return True

    def _sync(self) -> None:
        if self.is_running:
            self.journal.flush()

    def _run_timers(self) -> None:
        """Run the timers. This is called every heartbeat interval, and whenever a deadline is due."""
        if not self.is_running:
            return
        now = self._timers_run_at_s = time.monotonic()
        self._schedule_timers(self.heartbeat_s)  # first, so that an exception below does not stop the timers
        engine, interval_s = self.engine, self.heartbeat_s
        engine.end_allowance(now)
        self._compare_states(now)
        if self.excluded:
            return
        if not self.membership.is_member:
            self._join(now)
            interval_s = JOIN_TICK_S
        elif not engine.is_leader:
            if engine.election_deadline_s < now:
                self._begin_prevote(now)
            # A follower runs its timers when a heartbeat arrives, so this timer fires only if the heartbeat is late.
            interval_s = min(1.5 * self.heartbeat_s, engine.election_deadline_s - now)
        due_s = min(self._user.timers_due(now), now + interval_s)
        self._schedule_timers(max(due_s - now, 0.0))
        self.transport.check_links()
        # The hang of a single master's disk cannot hide a lost redundancy, so that disk may sleep.
        if not self.is_solo and now - self._probed_at_s >= DISK_PROBE_S:
            self._probed_at_s = now
            self.journal.probe()
        self.filter.origins.log_exclusion(now)
        engine.resume_followers()  # also on a former leader: the library campaigns only while a peer is connected
        if engine.is_leader or now - self._full_turn_at_s >= FOLLOWER_TURN_S or engine.checkpoints.writer.is_writing:
            self.wake()
        else:
            self.transport.flush()
            if engine.has_more_work:
                self.schedule_turn()

    def _compare_states(self, now_s: float) -> None:
        checksums = self.filter.checksums
        checksums.run_timers(now_s)
        if self.is_leader and not self.is_handing_over and checksums.is_round_due(now_s):
            checksums.begin_round()

    def _schedule_timers(self, wait_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.loop.call_later(wait_s + TIMER_STEP_S, self._run_timers)

    def messages_handled(self) -> None:
        """Fsync the journal and answer the messages just received; schedule the main loop if work remains."""
        if self.is_running:
            if self.engine.leader_seen_at_s - self._timers_run_at_s >= 0.9 * self.heartbeat_s:
                self._run_timers()
            if not (self.excluded or self.journal.flush()):
                self._send_and_schedule()

    def _send_and_schedule(self) -> None:
        """Send the messages that no longer wait for a journal fsync; schedule the main loop if work remains."""
        self.transport.flush()
        if self.is_solo or self.engine.is_turn_due:
            self.schedule_turn()

    def _journal_synced(self) -> None:
        self.journal.inline_sync_s = LEADER_INLINE_SYNC_S if self.engine.is_leader else FOLLOWER_INLINE_SYNC_S
        if self.is_running and self._run_engine(self.filter.release_held):
            self._send_and_schedule()

    def _checkpoint_if_due(self) -> None:
        engine = self.engine
        entries = engine.applied_index - engine.checkpoint_index
        size = self.journal.appended_size - engine.checkpoint_size
        failed_at_s = engine.checkpoint_failed_at_s
        is_due = is_checkpoint_due(entries, size, engine.state_size) or failed_at_s is not None
        if is_due and (failed_at_s is None or time.monotonic() - failed_at_s >= CHECKPOINT_RETRY_S):
            engine.checkpoint_soon()

    # --- joining --------------------------------------------------------------------------------------------

    def _join(self, now: float) -> None:
        """Advance the protocol by which a master with an empty or copied disk gets its vote (dfs.raft.membership)."""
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
                self.filter.peers.update()  # a joining master adopts more of the configuration's disk IDs
                if self.engine.configurations.latest.version < FIRST_CHANGE:
                    self.identity.record_listed()
                if is_founder:
                    self.filter.origins.forget()
                membership.admit()
                self.identity.is_member, self._is_log_doubtful = True, False
            except OSError as error:
                self._stop_failed(disk_error(error, self._directory, "recording the membership"))
                return
            _log.info("raft_member", node=self.name, is_new_cluster=is_founder, term=journal.term)
            self._update_peers()
            self._schedule_first_election(now)

    # --- elections ------------------------------------------------------------------------------------------

    def _schedule_first_election(self, now: float) -> None:
        """Wait for an existing leader to announce itself, unless no other master could be the leader."""
        self.engine.election_deadline_s = now + (0.0 if self.is_solo else self.engine.random_timeout_s())

    def _begin_prevote(self, now: float) -> None:
        """Start a pre-vote round, so that an election that cannot be won does not disrupt the cluster."""
        engine, journal = self.engine, self.journal
        engine.election_deadline_s = now + engine.random_timeout_s()
        engine.is_forced = False
        if not engine.is_voter or engine.may_leader_be_applying(now):
            return
        number = self._prevote_round.begin()
        self.transport.broadcast(PreVote(journal.term, number, journal.term + 1, journal.last_index, journal.last_term))
        self._count_prevotes()

    def prevote_granted(self, peer: str, number: int) -> None:
        """Count a granted pre-vote."""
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

    # --- leadership transfer and manual checkpoints ---------------------------------------------------------

    def request_takeover(self, peer: str | None = None) -> bool:
        """Ask a follower (default: the most up-to-date) to take over; return False if it is not fully caught up.

        This needs no write on the leader's disk, which may hang.
        """
        engine, transport = self.engine, self.transport
        voters = [name for name in transport.connected if name in engine.other_voters]
        if not engine.is_leader or not voters:
            return False
        chosen = max(voters, key=self.filter.acknowledged_index) if peer is None else peer
        if self.filter.acknowledged_index(chosen) != engine.journal.last_index:
            self.wake()  # a follower outside the quorum gets its entries only in a full turn
            return False
        transport.put(chosen, TakeOver(engine.journal.term), engine.journal.vote_sequence)
        self.wake()
        return True

    async def _transfer_before_shutdown(self) -> None:
        """Transfer leadership before shutting down, so that clients need not wait for an election timeout."""
        deadline_s, asked_s = time.monotonic() + HANDOVER_S, _NEVER_S
        while self.engine.is_leader and self.is_running and (now_s := time.monotonic()) < deadline_s:
            if now_s - asked_s > TAKEOVER_RETRY_S and self.request_takeover():
                asked_s = now_s
            await asyncio.sleep(POLL_INTERVAL_S)

    async def hand_over(self, target: str, timeout_s: float) -> None:
        """Transfer leadership to `target`, and return once this master follows it."""
        if target == self.name:
            return
        if target not in self.engine.other_voters:
            raise errors.InvalidArgument(f"there is no other master {target!r} that votes")
        if self.is_handing_over:
            raise Overloaded(f"master {self.name} is already transferring leadership; check `dfs admin masters`")
        timeout_s = min(timeout_s, HANDOVER_S)
        deadline_s, asked_s = time.monotonic() + timeout_s, _NEVER_S
        self.is_handing_over = True
        try:
            while (now_s := time.monotonic()) < deadline_s and self.is_running:
                if not self.engine.is_leader and self.engine.leader_name == target:
                    return
                if target not in self.transport.connected:
                    break
                if now_s - asked_s > TAKEOVER_RETRY_S and self.request_takeover(target):
                    asked_s = now_s
                await asyncio.sleep(POLL_INTERVAL_S / 4)
        finally:
            self.is_handing_over = False
            self.wake()
        state = "did not connect" if target not in self.transport.connected else "did not become the leader"
        held, last = self.filter.acknowledged_index(target), self.engine.journal.last_index
        was = "it was asked to take over" if asked_s > _NEVER_S else f"it acknowledged {held} of {last} log entries"
        raise NoQuorum(f"master {target} {state} within {timeout_s:g} s ({was}); check `dfs admin masters`")

    async def write_checkpoint(self, timeout_s: float) -> CheckpointFile:
        """Write a checkpoint of the current state, and return once it is on disk."""
        engine = self.engine
        wanted = engine.applied_index
        if wanted < 2:  # a checkpoint needs two entries: the initial one and the first leader's no-op
            raise Overloaded(f"master {self.name} has no state yet; check `dfs admin masters` and try again")
        if (existing := engine.checkpoints.directory.find(wanted)) is not None:
            await self._verify_checkpoint(existing)
        begun_s = time.monotonic()
        while True:
            found = engine.checkpoints.directory.find()
            if found is not None and found.index >= wanted and engine.checkpoint_failed_at_s is None:
                return found
            if not self.is_running or (engine.checkpoint_failed_at_s or 0) > begun_s:
                raise errors.DiskFailed(f"master {self.name} could not write a checkpoint; see its log for the reason")
            if time.monotonic() - begun_s > timeout_s:
                raise errors.DeadlineExceeded(f"master {self.name} did not finish a checkpoint in {timeout_s:.0f} s")
            engine.checkpoint_soon()
            self.wake()
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _verify_checkpoint(self, file: CheckpointFile) -> None:
        """Count a damaged checkpoint as failed, so that it is written again. An export may be reading an intact one."""
        try:
            await asyncio.to_thread(verify_checkpoint, file.path)
        except (errors.StorageCorrupt, OSError) as error:
            _log.error("checkpoint_failed", index=file.index, why=str(error))
            self.engine.checkpoint_done(file.index, is_good=False)

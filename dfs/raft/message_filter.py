"""Validation of every message from another master before it reaches the engine.

The filter works around pysyncobj defects (see docs/internals/testing.md). The engine never receives:

- messages from an older term, or replies about entries beyond the end of the local log;
- an acknowledgement of entries that are not yet on the leader's own disk;
- duplicate votes, votes of masters that are not voters, or vote requests while a leader is active;
- entries that already match the local log, which the library would truncate;
- a commit index that covers local entries not yet compared with the leader's.

The filter also restricts what a master may do before it has joined (dfs.raft.membership).
"""

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NoReturn, Protocol

from msgspec.structs import replace

from dfs.errors import DfsError, InternalError, ProtocolError, StorageCorrupt
from dfs.raft import wire as w
from dfs.raft.checksums import StateChecksums
from dfs.raft.engine import Engine, EngineStopped
from dfs.raft.membership import Membership, PeerStatus
from dfs.raft.origin_guard import OriginGuard
from dfs.raft.peers import Peers
from dfs.raft.replicated_log import out_of_memory
from dfs.raft.storage.identity import Identity
from dfs.raft.storage.journal import INLINE_SYNC_S, disk_error
from dfs.raft.storage.records import RECOVER
from dfs.raft.transport import RaftTransport
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS, STOP_AND_UPGRADE
from dfs.runtime.log import get_logger

# These are handled even before this master has joined.
_ALWAYS_HANDLED = (w.JoinQuery, w.JoinConfiguration, w.JoinReply, w.Ping, w.Refused, w.OriginUpdate, w.StateChecksum)
_log = get_logger(__name__)


class FilterOwner(Protocol):
    """The receiver of pre-vote, ReadIndex and staleness messages, which the engine does not handle."""

    def prevote_granted(self, peer: str, number: int) -> None: ...
    def leadership_confirmed(self, peer: str, number: int) -> None: ...
    def on_age_query(self, peer: str, query: w.AgeQuery) -> None: ...
    def on_age_reply(self, reply: w.AgeReply) -> None: ...


class MessageFilter:
    """Validates Raft messages before pysyncobj sees them. All calls are made on the event loop thread."""

    def __init__(
        self, engine: Engine, transport: RaftTransport, owner: FilterOwner, membership: Membership, identity: Identity
    ) -> None:
        self._engine, self._transport, self._owner = engine, transport, owner
        self._membership, self._identity = membership, identity
        self.peers = Peers(engine, transport, membership, identity)
        self.origins = OriginGuard(engine, transport, membership, self.peers, self.introduction)
        self.checksums = StateChecksums(engine, transport)
        self._introductions = self.peers.introductions
        self._journal = engine.journal
        self._run, self._begun = membership.round, (engine.journal.term, engine.journal.last_index)
        self._reset_floors: dict[str, int] = defaultdict(int)  # rejections up to this serial are stale
        self._held: list[tuple[str, w.AppendReply]] = []  # acknowledgements of entries not yet on the local disk
        self.levels: dict[str, int] = {}  # feature level that each connected master supports
        self.disk_levels: dict[str, int] = {}  # feature level of each follower's on-disk state
        self._handlers: dict[type[w.RaftMessage], Callable[[str, Any], None]] = {
            w.Append: self._append,
            w.AppendPiece: self._append_piece,
            w.AppendReply: self._append_reply,
            w.RequestVote: self._request_vote,
            w.Vote: self._vote,
            w.PreVote: self._pre_vote,
            w.PreVoteReply: self._pre_vote_reply,
            w.ReadRound: self._read_round,
            w.ReadRoundReply: self._read_round_reply,
            w.StaleTerm: lambda _peer, message: engine.adopt_term(message.term),
            w.TakeOver: self._take_over,
            w.JoinQuery: self._join_query,
            w.JoinConfiguration: self._join_configuration,
            w.JoinReply: self._join_reply,
            w.AgeQuery: self._age_query,
            w.AgeReply: lambda _peer, message: owner.on_age_reply(message),
            w.Ping: lambda _peer, _message: None,
            w.Refused: self._refused,
            w.OriginUpdate: self._origin_update,
            w.StateChecksum: self.checksums.received,
        }

    # --- transport callbacks ---------------------------------------------------------------------------------

    def introduction(self) -> w.Introduction:
        """Return the first message for each connection, which identifies this master's process and disk."""
        journal, identity, latest = self._journal, self._identity, self._engine.configurations.latest
        return w.Introduction(
            journal.term,
            journal.last_index,
            identity.disk,
            identity.generation,
            self._membership.is_member,
            LEVEL,
            identity.disks,
            self._run,
            self._begun,
            latest if latest.version else None,
            self.origins.origin,
        )

    def refusal(self, peer: str, introduction: w.Introduction) -> tuple[w.Refusal, str] | None:
        """Return the reason to reject a peer, or None to accept it."""
        level, common = introduction.level, self._engine.machine.level
        if level < LEVEL_PREVIOUS:
            return w.Refusal.OTHER, (
                f"master {peer} supports only feature level {level}, but master {self._engine.name} needs "
                f"{LEVEL_PREVIOUS}: {STOP_AND_UPGRADE}"
            )
        self.origins.note_replacement(peer, self._identity.is_replaced_for(introduction))
        if why := self._origin_refusal(peer, introduction):
            return w.Refusal.OTHER, f"{why}. Keep the data_dir of both, and {RECOVER}"
        if level < common:
            return w.Refusal.OTHER, (
                f"the cluster's feature level is {common}, but master {peer} supports only {level}: upgrade that master"
            )
        return self.peers.refusal(peer, introduction) or self._identity.refusal(peer, introduction)

    def _origin_refusal(self, peer: str, introduction: w.Introduction) -> str:
        try:
            return self.origins.refusal(peer, introduction)
        except OSError as error:
            self._origin_not_saved(error)
            return "the origin of the state could not be recorded"

    def _origin_update(self, peer: str, message: w.OriginUpdate) -> None:
        try:
            self.origins.updated(peer, message)
        except OSError as error:
            self._origin_not_saved(error)

    def _origin_not_saved(self, error: OSError) -> None:
        self._fail(disk_error(error, self._journal.directory.parent, "recording the origin of the state"))

    def refused(self, reason: w.Refusal, why: str) -> w.Refused:
        return self.peers.refused(reason, why)

    def _refused(self, peer: str, message: w.Refused) -> None:
        """Handle a rejection by a peer. Stop if the local disk was rolled back; other reasons need an operator."""
        self._transport.refused_by(peer, message.text)
        if message.reason == w.Refusal.REMOVED and message.configuration is not None:
            self.peers.record_removal(message.configuration)
        if message.reason == w.Refusal.SET_BACK and self._membership.is_member:
            self._membership.leave()
            self._identity.reset_disk_id()
            why = "restart this master; it will rejoin without a vote and catch up from the others"
            self._fail(
                StorageCorrupt(f"this master's disk was rolled back and has lost state that master {peer} saw: {why}")
            )

    def link_made(self, peer: str, introduction: w.Introduction) -> None:
        self.levels[peer] = introduction.level
        self._introductions[peer] = introduction
        try:
            self.origins.link_made(peer, introduction)
        except OSError as error:
            self._origin_not_saved(error)
        self.peers.take_hint(introduction.configuration)
        self._identity.record_process(peer, introduction)
        if introduction.is_member:
            with contextlib.suppress(EngineStopped):
                self._record_disk(peer)
            self._drop_replaced()
        self._reset_floors[peer] = self._engine.serials[peer]
        self._engine.peer_connected(peer)
        self.checksums.link_made(peer)

    def _record_disk(self, peer: str) -> None:
        if peer in self._introductions:
            try:
                self._identity.record_disk(peer, self._introductions[peer])
                if self._introductions[peer].is_member:
                    self._identity.merge_disk_ids(self._introductions[peer])
            except OSError as error:
                self._engine.fail(disk_error(error, self._journal.directory.parent, "recording a master's disk ID"))

    def update_peers(self) -> None:
        """Apply the current configuration to the connections and the recorded disk IDs."""
        try:
            self.peers.update()
        except OSError as error:
            self._fail(disk_error(error, self._journal.directory.parent, "recording a master's disk ID"))

    def _drop_replaced(self) -> None:
        """While this master is joining, disconnect peers that run on a superseded disk, and discard their replies."""
        if self._membership.is_member:
            return
        for peer, introduction in list(self._introductions.items()):
            if self._identity.is_replaced(peer, introduction):
                self._membership.forget_answer(peer)
                self._transport.drop(peer)

    def link_lost(self, peer: str) -> None:
        self.levels.pop(peer, None)
        self.disk_levels.pop(peer, None)
        self._introductions.pop(peer, None)
        for standings in self.peers.surveys.values():
            standings.pop(peer, None)
        self._engine.peer_lost(peer)
        self.checksums.link_lost()
        self._held = [(other, reply) for other, reply in self._held if other != peer]

    def received(self, peer: str, message: w.RaftMessage) -> None:
        """Handle one message. An unexpected exception stops the engine, since its state may be inconsistent."""
        if not self._may_handle(type(message)):
            return
        try:
            self._handlers[type(message)](peer, message)
        except EngineStopped:
            pass
        except ProtocolError:
            raise
        except OSError as error:  # while a checkpoint was being received
            self._fail(disk_error(error, self._engine.checkpoints.directory.root, "storing a checkpoint"))
        except MemoryError:
            self._fail(out_of_memory("handling a Raft message"))
        except Exception as error:  # noqa: BLE001 - see above
            _log.exception("raft_message_failed", peer=peer, kind=type(message).__name__)
            self._fail(InternalError(f"handling a Raft message raised {error!r}; report this bug with the log"))

    def _fail(self, error: DfsError) -> None:
        with contextlib.suppress(EngineStopped):
            self._engine.fail(error)

    # --- AppendEntries, on a follower ------------------------------------------------------------------------

    def _append(self, peer: str, message: w.Append) -> None:
        if self._is_stale(peer, message.term):
            return
        previous, entries = message.previous_index, message.entries
        if entries and (entries[0][1] != previous + 1 or entries[-1][1] != previous + len(entries)):
            raise ProtocolError(f"entries {entries[0][1]}..{entries[-1][1]} do not follow {previous}")
        engine = self._engine
        engine.leader_seen_at_s, engine.answered_serial = time.monotonic(), message.serial
        if engine.is_installing:
            engine.follow(peer, message.term, engine.commit_index)
            self._reply_alive(peer)
            return
        self._record_position(peer, message.term, message.commit_index)
        if message.sum_start and self._journal.term_at(previous) == message.previous_term:
            self._compare_sums(peer, message)
        self._accept_entries(peer, message)

    def _record_position(self, peer: str, term: int, index: int) -> None:
        """Record that a peer's disk held the log up to `index` in `term`, so that a rollback can be detected."""
        if peer in self._introductions:  # otherwise the message cannot be attributed to a process
            self._identity.seen[peer] = max((term, index), self._identity.seen.get(peer, (0, 0)))

    def _compare_sums(self, peer: str, message: w.Append) -> None:
        """Stop if the log checksum differs from the leader's although index and term match."""
        sums, previous = self._journal.sums, message.previous_index
        own = sums.at(previous)
        if sums.start != message.sum_start or own is None:
            following = self._journal.entries[previous - self._journal.first_index + 1 :]
            sums.adopt(message.sum_start, previous, message.sum, following)
        elif own != message.sum:
            self._fail_diverged(peer, f"has a different log up to entry {previous}, although the terms match")

    def _fail_diverged(self, peer: str, how: str) -> NoReturn:
        """Stop permanently, because this master and its leader have committed different histories."""
        why = (
            f"the Raft logs have diverged: leader {peer} {how}. Keep the data_dir of every master. This one may hold "
            f"changes that the others have lost; {RECOVER}"
        )
        self._engine.fail(StorageCorrupt(why))

    def _accept_entries(self, peer: str, message: w.Append) -> None:
        """Pass only new entries to the engine, so that it truncates the log only on a real conflict."""
        journal, first = self._journal, self._journal.first_index
        previous, previous_term, entries = message.previous_index, message.previous_term, message.entries
        if previous < first:  # earlier entries are in the local checkpoint, so they are committed and match
            skipped = first - previous
            if len(entries) < skipped:
                self._accept_known(peer, message, min(previous + len(entries), journal.last_index))
                return
            previous, previous_term, entries = first, entries[skipped - 1][2], entries[skipped:]
        if journal.term_at(previous) != previous_term:
            self._reject_mismatch(peer, message, previous)
            return
        known = 0
        while known < len(entries) and journal.term_at(entries[known][1]) == entries[known][2]:
            known += 1
        if known:
            previous, previous_term, entries = entries[known - 1][1], entries[known - 1][2], entries[known:]
        if entries and entries[0][1] <= self._engine.commit_index:
            self._fail_diverged(peer, f"overwrites the committed log entry {entries[0][1]}")
        if not entries and previous < journal.last_index:
            self._accept_known(peer, message, previous)
        elif entries is message.entries:
            self._engine.step(peer, message)
        else:
            news = replace(message, previous_index=previous, previous_term=previous_term, entries=entries)
            self._engine.step(peer, news)

    def _accept_known(self, peer: str, message: w.Append, matching: int) -> None:
        """Acknowledge an AppendEntries whose entries, up to index `matching`, are all in the log; truncate nothing."""
        self._engine.follow(peer, message.term, min(message.commit_index, matching))
        self._engine.reply(peer, matching + 1, is_reset=False)

    def _reject_mismatch(self, peer: str, message: w.Append, previous: int) -> None:
        """Reject an AppendEntries whose previous entry does not match, and ask the leader for earlier entries.

        The requested index goes back a whole term, but not past the commit index.
        """
        journal, committed = self._journal, self._engine.commit_index
        if previous <= committed:
            self._fail_diverged(peer, f"disagrees with the committed log entry {previous}")
        self._engine.follow(peer, message.term, committed)
        wrong_term = journal.term_at(previous)
        start = journal.last_index + 1 if wrong_term is None else previous
        while wrong_term is not None and start > committed + 1 and journal.term_at(start - 1) == wrong_term:
            start -= 1
        self._engine.reply(peer, max(start, committed + 1), is_reset=True)

    def _reply_alive(self, peer: str) -> None:
        """Send a reply that only shows liveness; it neither acknowledges nor requests entries.

        A leader steps down if no quorum replies, and the only reachable follower may be receiving a checkpoint.
        """
        journal, engine = self._journal, self._engine
        reply = w.AppendReply(journal.term, engine.answered_serial, engine.commit_index + 1, False, False)
        self._transport.put(peer, reply, journal.vote_sequence)

    def _append_piece(self, peer: str, message: w.AppendPiece) -> None:
        if self._is_stale(peer, message.term):
            return
        engine = self._engine
        engine.leader_seen_at_s, engine.answered_serial = time.monotonic(), message.serial
        commit_index = min(message.commit_index, engine.commit_index)  # a piece must not commit unverified entries
        engine.step(peer, replace(message, commit_index=commit_index))
        self._reply_alive(peer)

    # --- replies, on the leader ------------------------------------------------------------------------------

    def _append_reply(self, peer: str, message: w.AppendReply) -> None:
        journal, engine = self._journal, self._engine
        if message.term > journal.term:
            engine.adopt_term(message.term)
        is_possible = 1 <= message.next_index <= journal.last_index + 1
        if message.term != journal.term or not engine.is_leader or not is_possible:
            return  # from another term, or about entries that this leader never had
        if not engine.is_replica(peer):
            return
        if message.is_reset:
            if message.serial <= self._reset_floors[peer]:
                return  # a retransmission is already in flight
            if message.next_index <= journal.first_index and engine.checkpoints.defers_request(peer):
                engine.record_response(peer)  # heartbeats continue, and the follower answers each with this request
                return
            self._reset_floors[peer] = self._engine.serials[peer]
            engine.sent_index = 0
        if message.is_success:
            engine.checkpoints.end_backoff(peer)
            self._record_position(peer, message.term, message.next_index - 1)
        if not message.is_reset and message.next_index - 1 > journal.durable_index:
            self._held.append((peer, message))  # the library counts the leader in every quorum: wait for its fsync
            return
        engine.step(peer, message)

    def acknowledged_index(self, peer: str) -> int:
        """Return the log index up to which a follower has stored the log, even if this leader has not yet."""
        held = (reply.next_index - 1 for other, reply in self._held if other == peer and self._is_current_ack(reply))
        return max([self._engine.match_index(peer), *held])

    def _is_current_ack(self, reply: w.AppendReply) -> bool:
        return reply.is_success and reply.term == self._journal.term

    def release_held(self) -> None:
        """Pass to pysyncobj the follower acknowledgements that were held back until the leader's own fsync."""
        held, self._held = self._held, []
        for peer, message in held:
            if message.term == self._journal.term and self._engine.is_leader and self._engine.is_replica(peer):
                if message.next_index - 1 > self._journal.durable_index:
                    self._held.append((peer, message))
                else:
                    self._engine.step(peer, message)

    # --- elections -------------------------------------------------------------------------------------------

    def _has_active_leader(self) -> bool:
        engine = self._engine
        return engine.is_leader or time.monotonic() - engine.leader_seen_at_s < engine.timeout_min_s

    def _request_vote(self, peer: str, message: w.RequestVote) -> None:
        if self._is_stale(peer, message.term):
            return
        if message.is_forced or not self._has_active_leader():  # Raft thesis, 4.2.3
            self._engine.step(peer, message)

    def _is_voter(self, peer: str) -> bool:
        """Return whether a peer's replies count towards a quorum. This master answers non-voters' requests too."""
        return peer in self._engine.other_voters

    def _vote(self, peer: str, message: w.Vote) -> None:
        if message.term == self._journal.term and self._is_voter(peer) and peer not in self._engine.voters:
            self._engine.voters.add(peer)
            self._engine.step(peer, message)

    def _pre_vote(self, peer: str, message: w.PreVote) -> None:
        journal = self._journal
        if message.term < journal.term and message.wanted_term <= journal.term:
            self._send_stale(peer)
        is_current = (message.last_term, message.last_index) >= (journal.last_term, journal.last_index)
        is_granted = message.wanted_term > journal.term and is_current and not self._has_active_leader()
        self._transport.put(peer, w.PreVoteReply(journal.term, message.round, is_granted), journal.vote_sequence)

    def _pre_vote_reply(self, peer: str, message: w.PreVoteReply) -> None:
        if message.is_granted and self._is_voter(peer):
            self._owner.prevote_granted(peer, message.round)

    def _take_over(self, peer: str, message: w.TakeOver) -> None:
        if message.term == self._journal.term and self._engine.leader_name == peer and not self._engine.is_leader:
            self._engine.is_forced = self._engine.may_campaign = self._engine.is_voter

    # --- joining ---------------------------------------------------------------------------------------------

    def _may_handle(self, kind: type[w.RaftMessage]) -> bool:
        """Return whether to handle a message type. A master that may not vote yet must stay out of elections."""
        membership = self._membership
        if membership.is_member or kind in _ALWAYS_HANDLED:
            return True
        return membership.may_follow and kind not in (w.RequestVote, w.PreVote, w.TakeOver)

    def _join_query(self, peer: str, message: w.JoinQuery) -> None:
        journal, membership = self._journal, self._membership
        committed, latest = self._engine.committed_configuration, self._engine.configurations.latest
        if latest.version:
            self.update_peers()  # first, so that an older disk ID from the configuration cannot replace this one later
            announcement = w.JoinConfiguration(journal.term, message.round, committed, latest)
            self._transport.put(peer, announcement, journal.sequence)
        self._record_disk(peer)  # before replying, so that the peer's previous disk is rejected from now on
        standing = PeerStatus.MEMBER
        if not membership.is_member:
            standing = PeerStatus.EMPTY
        elif self._engine.is_leader:
            standing = PeerStatus.LEADER
        elif journal.term == 0 and journal.last_index <= 1:
            standing = PeerStatus.BLANK
        end = journal.last_index
        reply = w.JoinReply(journal.term, message.round, standing, end, journal.last_term, end > 1)
        self._transport.put(peer, reply, journal.sequence)

    def _join_configuration(self, peer: str, message: w.JoinConfiguration) -> None:
        self._membership.announced(peer, message.round, message.committed, message.latest)
        self.peers.take_hint(message.latest)

    def _join_reply(self, peer: str, message: w.JoinReply) -> None:
        membership, known = self._membership, self._membership.configurations
        if message.round in self.peers.surveys:
            self.peers.surveys[message.round][peer] = message.standing
        try:
            standing = PeerStatus(message.standing)
        except ValueError:
            why = f"unknown peer status {message.standing}; do all masters run the same version?"
            raise ProtocolError(why) from None
        if membership.answered(
            peer, message.round, message.term, standing, message.last_index, message.last_term, has_log=message.has_log
        ):
            self._engine.adopt_term(membership.term)
        if membership.configurations != known:
            self.update_peers()

    # --- ReadIndex and staleness -----------------------------------------------------------------------------

    def _read_round(self, peer: str, message: w.ReadRound) -> None:
        if self._is_stale(peer, message.term) or message.term != self._journal.term:
            return
        self._engine.record_leader_contact()
        self._journal.inline_sync_s = (
            INLINE_SYNC_S  # clients are reading: do not block the event loop on a slow fdatasync
        )
        self._transport.send_now(peer, w.ReadRoundReply(message.term, message.round))

    def _read_round_reply(self, peer: str, message: w.ReadRoundReply) -> None:
        if message.term == self._journal.term and self._engine.is_leader and self._is_voter(peer):
            self._engine.record_response(peer)
            self._owner.leadership_confirmed(peer, message.round)

    def _age_query(self, peer: str, message: w.AgeQuery) -> None:
        if message.term == self._journal.term and self._engine.is_leader:
            self.disk_levels[peer] = message.level
            self._owner.on_age_query(peer, message)

    def _is_stale(self, peer: str, term: int) -> bool:
        """Return whether a message is from an older term, and if so send the current term to its sender."""
        if term >= self._journal.term:
            return False
        self._send_stale(peer)
        return True

    def _send_stale(self, peer: str) -> None:
        self._transport.send_now(peer, w.StaleTerm(self._journal.term))

"""What Raft may see: every message from another master passes here before the engine has it.

The letters are those of docs/internals/raft-simulation.md. The engine never sees: messages of an
older term (f3, d1), replies
beyond the own log (d1), second votes of a voter (d2), votes while a leader is heard (f1), entries that already match
(c) or a commit index over a tail that was not compared (k1). And nothing may have an effect on a master that forgot
what it promised (l, dfs.raft.membership).
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import Any, NoReturn, Protocol

from msgspec.structs import replace

from dfs.errors import DfsError, InternalError, ProtocolError, StorageCorrupt
from dfs.feature_level import LEVEL, LEVEL_FIRST
from dfs.log import get_logger
from dfs.raft import wire as w
from dfs.raft.engine import Engine, EngineStopped
from dfs.raft.identity import Identity
from dfs.raft.journal import QUICK_S, disk_error
from dfs.raft.membership import Membership, PeerStatus
from dfs.raft.replicated_log import out_of_memory
from dfs.raft.transport import RaftTransport

_ALWAYS_HEARD = (w.JoinQuery, w.JoinReply, w.Ping, w.Refused)  # by an empty master, too
_log = get_logger(__name__)


class FilterOwner(Protocol):
    """Who counts the rounds."""

    def prevote_granted(self, peer: str, number: int) -> None: ...
    def leadership_confirmed(self, peer: str, number: int) -> None: ...
    def age_asked(self, peer: str, number: int) -> None: ...
    def age_answered(self, number: int, commit_index: int) -> None: ...


class MessageFilter:
    """Judges messages. One thread; called by the transport and by the journal's completions."""

    def __init__(
        self, engine: Engine, transport: RaftTransport, owner: FilterOwner, membership: Membership, identity: Identity
    ) -> None:
        self._engine, self._transport, self._owner = engine, transport, owner
        self._membership, self._identity = membership, identity
        self._lives: dict[str, w.Life] = {}  # what connected masters said of themselves
        self._journal = engine.journal
        self._run, self._begun = membership.round, (engine.journal.term, engine.journal.last_index)
        self._reset_floors: dict[str, int] = dict.fromkeys(transport.peers, 0)  # resets up to here were answered
        self._held: list[tuple[str, w.AppendReply]] = []  # acknowledgements ahead of the own disk
        self.levels: dict[str, int] = {}  # of the programs of connected masters (dfs.feature_level)
        self.disk_levels: dict[str, int] = {}  # of the states on the disks of those that follow this leader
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
            w.JoinReply: self._join_reply,
            w.AgeQuery: self._age_query,
            w.AgeReply: lambda _peer, message: owner.age_answered(message.number, message.commit_index),
            w.Ping: lambda _peer, _message: None,
            w.Refused: self._refused,
        }

    # --- what the transport asks -----------------------------------------------------------------------------

    def introduction(self) -> w.Life:
        """Return what this master says of itself first."""
        journal, identity = self._journal, self._identity
        return w.Life(
            journal.term,
            journal.last_index,
            identity.disk,
            identity.generation,
            self._membership.is_member,
            LEVEL,
            identity.disks,
            self._run,
            self._begun,
        )

    def refusal(self, peer: str, life: w.Life | None) -> tuple[w.Refusal, str] | None:
        """Return why a master is not listened to; None when it is."""
        level, common = LEVEL_FIRST if life is None else life.level, self._engine.machine.level
        if level < common:
            return w.Refusal.OTHER, (
                f"the cluster's level is {common}, and the program of master {peer} knows {level}: upgrade that master"
            )
        return None if life is None else self._identity.refusal(peer, life)

    def _refused(self, peer: str, message: w.Refused) -> None:
        """Stop when this disk has forgotten what it said to a peer; a person must act on any other reason."""
        self._transport.refused_by(peer, message.text)
        if message.reason == w.Refusal.SET_BACK and self._membership.is_member:
            self._membership.leave()
            self._identity.begin_anew()
            why = "it was set back. Start this master again: it joins without a vote, and catches up from the others"
            self._fail(StorageCorrupt(f"this master's disk has forgotten what it told master {peer}: {why}"))

    def link_made(self, peer: str, life: w.Life | None) -> None:
        self.levels[peer] = LEVEL_FIRST if life is None else life.level
        if life is not None:
            self._lives[peer] = life
            self._identity.meet(peer, life)
            if life.is_member:
                with contextlib.suppress(EngineStopped):
                    self._note_disk(peer)
                self._drop_replaced()
        self._reset_floors[peer] = self._engine.serials[peer]
        self._engine.peer_connected(peer)

    def _note_disk(self, peer: str) -> None:
        if peer in self._lives:
            try:
                self._identity.note(peer, self._lives[peer])
                if self._lives[peer].is_member:
                    self._identity.learn(self._lives[peer])
            except OSError as error:
                self._engine.fail(disk_error(error, self._journal.folder.parent, "noting the disk of a master"))

    def _drop_replaced(self) -> None:
        """Drop masters that have another disk by what one has just said: their answers are of the past."""
        if self._membership.is_member:
            return
        for peer, life in list(self._lives.items()):
            if self._identity.is_replaced(peer, life):
                self._membership.forget_answer(peer)
                self._transport.drop(peer)

    def link_lost(self, peer: str) -> None:
        self.levels.pop(peer, None)
        self.disk_levels.pop(peer, None)
        self._lives.pop(peer, None)
        self._engine.peer_lost(peer)
        self._held = [(other, reply) for other, reply in self._held if other != peer]

    def received(self, peer: str, message: w.RaftMessage) -> None:
        """Handle one message. A bug in the middle of one stops the engine: half a message must not be lived with."""
        if not self._may_hear(type(message)):
            return
        try:
            self._handlers[type(message)](peer, message)
        except EngineStopped:
            pass
        except ProtocolError:
            raise
        except OSError as error:  # while a checkpoint was being received
            self._fail(disk_error(error, self._engine.checkpoints.folder.folder, "storing a checkpoint"))
        except MemoryError:
            self._fail(out_of_memory("handling a Raft message"))
        except Exception as error:  # noqa: BLE001 - see above
            _log.exception("raft_message_failed", peer=peer, kind=type(message).__name__)
            self._fail(InternalError(f"handling a Raft message raised {error!r}: a bug, report it with the log"))

    def _fail(self, error: DfsError) -> None:
        with contextlib.suppress(EngineStopped):
            self._engine.fail(error)

    # --- entries, at a follower ------------------------------------------------------------------------------

    def _append(self, peer: str, message: w.Append) -> None:
        if self._is_stale(peer, message.term):
            return
        previous, entries = message.previous_index, message.entries
        if entries and (entries[0][1] != previous + 1 or entries[-1][1] != previous + len(entries)):
            raise ProtocolError(f"entries {entries[0][1]}..{entries[-1][1]} do not follow {previous}")
        engine = self._engine
        engine.heard_at_s, engine.answered_serial = time.monotonic(), message.serial
        if engine.is_installing:
            engine.follow(peer, message.term, engine.commit_index)
            self._live(peer)
            return
        self._saw(peer, message.term, message.commit_index)
        if message.sum_start and self._journal.term_at(previous) == message.previous_term:
            self._compare_sums(peer, message)
        self._take_entries(peer, message)

    def _saw(self, peer: str, term: int, index: int) -> None:
        """Note that the disk of a master held the log up to `index` in `term`: it cannot go back behind that."""
        if peer in self._lives:  # else it is not known which of its processes said so
            self._identity.seen[peer] = max((term, index), self._identity.seen.get(peer, (0, 0)))

    def _compare_sums(self, peer: str, message: w.Append) -> None:
        """Stop when the leader's log is another one although an entry of ours has the same index and term."""
        sums, previous = self._journal.sums, message.previous_index
        own = sums.at(previous)
        if sums.start != message.sum_start or own is None:
            following = self._journal.entries[previous - self._journal.first_index + 1 :]
            sums.adopt(message.sum_start, previous, message.sum, following)
        elif own != message.sum:
            self._part(peer, f"has another log up to entry {previous}, with the same term")

    def _part(self, peer: str, how: str) -> NoReturn:
        """Stop for good: this master and its leader have committed different histories."""
        why = (
            f"history has parted: leader {peer} {how}. Keep the data_dirs of all masters. This one may hold what the "
            "others have lost: `dfs admin export --folder` writes it down (docs/admin/operating.md: replace a master)"
        )
        self._engine.fail(StorageCorrupt(why))

    def _take_entries(self, peer: str, message: w.Append) -> None:
        """Let the engine have only what is new, so that it truncates on a real conflict and never otherwise (c)."""
        journal, first = self._journal, self._journal.first_index
        previous, previous_term, entries = message.previous_index, message.previous_term, message.entries
        if previous < first:  # what is below is in our checkpoint, hence the same
            skipped = first - previous
            if len(entries) < skipped:
                self._agree(peer, message, min(previous + len(entries), journal.last_index))
                return
            previous, previous_term, entries = first, entries[skipped - 1][2], entries[skipped:]
        if journal.term_at(previous) != previous_term:
            self._disagree(peer, message, previous)
            return
        known = 0
        while known < len(entries) and journal.term_at(entries[known][1]) == entries[known][2]:
            known += 1
        if known:
            previous, previous_term, entries = entries[known - 1][1], entries[known - 1][2], entries[known:]
        if entries and entries[0][1] <= self._engine.commit_index:
            self._part(peer, f"overwrites the committed log entry {entries[0][1]}")
        if not entries and previous < journal.last_index:
            self._agree(peer, message, previous)
        elif entries is message.entries:
            self._engine.step(peer, message)
        else:
            news = replace(message, previous_index=previous, previous_term=previous_term, entries=entries)
            self._engine.step(peer, news)

    def _agree(self, peer: str, message: w.Append, matching: int) -> None:
        """All that was sent is here already, up to `matching`; what follows it stays as it is."""
        self._engine.follow(peer, message.term, min(message.commit_index, matching))
        self._engine.reply(peer, matching + 1, is_reset=False)

    def _disagree(self, peer: str, message: w.Append, previous: int) -> None:
        """Ask for entries from where our log may agree: past the commit index, a whole term further back at a time."""
        journal, committed = self._journal, self._engine.commit_index
        if previous <= committed:
            self._part(peer, f"has another log entry {previous} than was committed")
        self._engine.follow(peer, message.term, committed)
        wrong_term = journal.term_at(previous)
        start = journal.last_index + 1 if wrong_term is None else previous
        while wrong_term is not None and start > committed + 1 and journal.term_at(start - 1) == wrong_term:
            start -= 1
        self._engine.reply(peer, max(start, committed + 1), is_reset=True)

    def _live(self, peer: str) -> None:
        """Say no more than that this master follows: it neither has what was sent nor wants anything else.

        A leader gives up leading when no majority replies, and it may be sending a checkpoint to its only follower.
        """
        journal, engine = self._journal, self._engine
        reply = w.AppendReply(journal.term, engine.answered_serial, engine.commit_index + 1, False, False)
        self._transport.put(peer, reply, journal.vote_sequence)

    def _append_piece(self, peer: str, message: w.AppendPiece) -> None:
        if self._is_stale(peer, message.term):
            return
        engine = self._engine
        engine.heard_at_s, engine.answered_serial = time.monotonic(), message.serial
        commit_index = min(message.commit_index, engine.commit_index)  # a piece commits nothing (k1)
        engine.step(peer, replace(message, commit_index=commit_index))
        self._live(peer)

    # --- replies, at the leader ------------------------------------------------------------------------------

    def _append_reply(self, peer: str, message: w.AppendReply) -> None:
        journal, engine = self._journal, self._engine
        if message.term > journal.term:
            engine.adopt_term(message.term)
        is_possible = 1 <= message.next_index <= journal.last_index + 1
        if message.term != journal.term or not engine.is_leader or not is_possible:
            return  # of another term, or about entries that this leader never had (d1)
        if message.is_reset:
            if message.serial <= self._reset_floors[peer]:
                return  # answered by a message that is on its way
            self._reset_floors[peer] = self._engine.serials[peer]
            engine.sent_index = 0
        if message.is_success:
            self._saw(peer, message.term, message.next_index - 1)
        if not message.is_reset and message.next_index - 1 > journal.durable_index:
            self._held.append((peer, message))  # our own vote for the entry counts only once it is on our disk
            return
        engine.step(peer, message)

    def release_held(self) -> None:
        """Pass acknowledgements on that have waited for our own disk."""
        held, self._held = self._held, []
        for peer, message in held:
            if message.term == self._journal.term and self._engine.is_leader:
                if message.next_index - 1 > self._journal.durable_index:
                    self._held.append((peer, message))
                else:
                    self._engine.step(peer, message)

    # --- elections -------------------------------------------------------------------------------------------

    def _hears_a_leader(self) -> bool:
        engine = self._engine
        return engine.is_leader or time.monotonic() - engine.heard_at_s < engine.timeout_min_s

    def _request_vote(self, peer: str, message: w.RequestVote) -> None:
        if self._is_stale(peer, message.term):
            return
        if message.is_forced or not self._hears_a_leader():  # Raft thesis, 4.2.3
            self._engine.step(peer, message)

    def _vote(self, peer: str, message: w.Vote) -> None:
        if message.term == self._journal.term and peer not in self._engine.voters:
            self._engine.voters.add(peer)
            self._engine.step(peer, message)

    def _pre_vote(self, peer: str, message: w.PreVote) -> None:
        journal = self._journal
        if message.term < journal.term and message.wanted_term <= journal.term:
            self._send_stale(peer)
        is_current = (message.last_term, message.last_index) >= (journal.last_term, journal.last_index)
        is_granted = message.wanted_term > journal.term and is_current and not self._hears_a_leader()
        self._transport.put(peer, w.PreVoteReply(journal.term, message.round, is_granted), journal.vote_sequence)

    def _pre_vote_reply(self, peer: str, message: w.PreVoteReply) -> None:
        if message.is_granted:
            self._owner.prevote_granted(peer, message.round)

    def _take_over(self, peer: str, message: w.TakeOver) -> None:
        if message.term == self._journal.term and self._engine.leader_name == peer and not self._engine.is_leader:
            self._engine.is_forced = self._engine.may_campaign = True

    # --- a master whose disk was empty ---------------------------------------------------------------------

    def _may_hear(self, kind: type[w.RaftMessage]) -> bool:
        """Whether a message may have an effect here: an empty master's word is worth nothing yet (fault l)."""
        membership = self._membership
        if membership.is_member or kind in _ALWAYS_HEARD:
            return True
        return membership.may_follow and kind not in (w.RequestVote, w.PreVote, w.TakeOver)

    def _join_query(self, peer: str, message: w.JoinQuery) -> None:
        journal, membership = self._journal, self._membership
        self._note_disk(peer)  # first: from the answer on its former disk is not listened to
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

    def _join_reply(self, peer: str, message: w.JoinReply) -> None:
        membership = self._membership
        try:
            standing = PeerStatus(message.standing)
        except ValueError:
            why = f"standing {message.standing} is unknown; do all masters run the same version?"
            raise ProtocolError(why) from None
        if membership.answered(
            peer, message.round, message.term, standing, message.last_index, message.last_term, has_log=message.has_log
        ):
            self._engine.adopt_term(membership.term)

    # --- leadership ------------------------------------------------------------------------------------------

    def _read_round(self, peer: str, message: w.ReadRound) -> None:
        if self._is_stale(peer, message.term) or message.term != self._journal.term:
            return
        self._engine.hear_leader()
        self._journal.patience_s = QUICK_S  # there are readers: the next one is not to wait for a sync
        self._transport.say(peer, w.ReadRoundReply(message.term, message.round))

    def _read_round_reply(self, peer: str, message: w.ReadRoundReply) -> None:
        if message.term == self._journal.term and self._engine.is_leader:
            self._engine.note_response(peer)
            self._owner.leadership_confirmed(peer, message.round)

    def _age_query(self, peer: str, message: w.AgeQuery) -> None:
        if message.term == self._journal.term and self._engine.is_leader:
            self.disk_levels[peer] = message.level
            self._owner.age_asked(peer, message.number)

    def _is_stale(self, peer: str, term: int) -> bool:
        """Whether a message is of an older term; then tell the sender (fault f3)."""
        if term >= self._journal.term:
            return False
        self._send_stale(peer)
        return True

    def _send_stale(self, peer: str) -> None:
        self._transport.say(peer, w.StaleTerm(self._journal.term))

"""Applies the rules of dfs.raft.storage.origin to this master's connections, and updates its recorded origin.

It also reports the exclusion of a master whose disk the others have seen replaced, which has the same remedy.
"""

import time
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from dfs.raft.engine import Engine
from dfs.raft.membership import Membership
from dfs.raft.peers import Peers
from dfs.raft.replicated_log import TimedState
from dfs.raft.storage.origin import conflict, exclusion_text, load_origin, merged, save_origin
from dfs.raft.storage.records import RECOVER
from dfs.raft.transport import LOG_REPEAT_S, RaftTransport
from dfs.raft.wire import Introduction, Origin, OriginUpdate
from dfs.runtime.log import get_logger

CONFLICT_KEEP_S: Final = 15.0  # a refused master that is still running connects again well within this time

_log = get_logger(__name__)


class OriginGuard:
    """This master's `origin`. `introduce` returns its first message. Methods that save the origin raise `OSError`."""

    def __init__(
        self,
        engine: Engine,
        transport: RaftTransport,
        membership: Membership,
        peers: Peers,
        introduce: Callable[[], Introduction],
    ) -> None:
        self._engine, self._transport, self._membership, self._peers = engine, transport, membership, peers
        self._introduce = introduce
        self._directory = engine.journal.directory.parent
        self._conflicts: dict[str, tuple[float, str, Origin | None]] = {}  # by peer: when, why, and its origin
        self._replaced_at_s: dict[str, float] = {}  # when each peer last presented another disk as this master's
        self._logged_at_s = float("-inf")
        self.origin = load_origin(self._directory)
        if self.origin is not None and not self.origin.disks and membership.is_member:  # the first start
            self._save(replace(self.origin, disks={engine.name: membership.disk}))

    def _save(self, origin: Origin | None) -> None:
        if origin != self.origin:
            save_origin(self._directory, origin, fsync=self._engine.checkpoints.directory.fsync)
            self.origin = origin

    def forget(self) -> None:
        """Remove the origin that an empty master has adopted, because it starts a new cluster instead."""
        self._save(None)

    def refusal(self, peer: str, introduction: Introduction) -> str:
        """Return why a peer's origin excludes it, or "".

        An empty master is never refused. It keeps to the origin of the first voting master that it meets, so that it
        cannot link two clusters, until no master of that origin is connected.
        """
        is_empty = not self._membership.may_follow and self._engine.journal.last_index <= 1
        if not introduction.is_member and (is_empty or introduction.last_index <= 1):
            return ""
        if (is_empty or self._is_unused) and self._is_first_restore(peer, introduction):
            self._peers.forget_disk(peer)  # it had started empty, and was restored before the cluster could run
        why = conflict(self._engine.name, self._introduce(), peer, introduction)
        if not why:
            self._conflicts.pop(peer, None)
        elif is_empty and not any(other.is_member for other in self._peers.introductions.values()):
            self._save(introduction.origin)
            self._peers.start_over()
        else:
            self._conflicts[peer] = time.monotonic(), why, introduction.origin
        return why

    @property
    def _is_unused(self) -> bool:
        """Whether this master has seen no election and no log entry since it was restored."""
        journal = self._engine.journal
        return self.origin is not None and (journal.term, journal.last_index) == (1, self.origin.index)

    def _is_first_restore(self, peer: str, introduction: Introduction) -> bool:
        """Return whether a peer runs on a disk restored from this master's origin, and no earlier one is known."""
        own, other = self.origin, introduction.origin
        if own is None or other is None or own.digest != other.digest:
            return False
        return peer not in own.disks and other.disks.get(peer) == introduction.disk

    def link_made(self, peer: str, introduction: Introduction) -> None:
        """Adopt or merge the origin of an accepted peer."""
        if introduction.is_member and introduction.origin is not None:
            self._learn(introduction.origin)
        self._announce(peer)  # it may have changed since this master introduced itself

    def updated(self, peer: str, message: OriginUpdate) -> None:
        """Handle a change of a peer's origin. After a conflict, the next connection is refused by both."""
        introduction = self._peers.introductions.get(peer)
        if introduction is None:
            return
        if conflict(self._engine.name, self._introduce(), peer, replace(introduction, origin=message.origin)):
            self._transport.drop(peer)
        else:
            self._learn(message.origin)

    def _learn(self, other: Origin) -> None:
        before = self.origin
        if before is not None:
            self._save(merged(before, other))
        elif not self._membership.is_member:
            self._save(other)
        if self.origin is not before:
            for peer in self._peers.introductions:
                self._announce(peer)

    def _announce(self, peer: str) -> None:
        if self.origin is not None and self._membership.is_member:
            self._transport.put(peer, OriginUpdate(self._engine.journal.term, self.origin), 0)

    def note_replacement(self, peer: str, is_replaced: bool) -> None:
        """Record whether a connecting peer knows a later disk of this master, and therefore refuses it."""
        if is_replaced:
            self._replaced_at_s[peer] = time.monotonic()
        else:
            self._replaced_at_s.pop(peer, None)

    @property
    def exclusion(self) -> str:
        """Why this master cannot serve, if it lacks a quorum without the masters that reject its origin or its disk."""
        if not (self._conflicts or self._replaced_at_s):
            return ""
        engine, connected, oldest_s = self._engine, self._transport.connected, time.monotonic() - CONFLICT_KEEP_S
        recent = [found for _, found in sorted(self._conflicts.items()) if found[0] > oldest_s]
        refusing = sorted(peer for peer, at_s in self._replaced_at_s.items() if at_s > oldest_s)
        voter_count = 1 + sum(peer in connected and peer not in refusing for peer in engine.other_voters)
        has_quorum = self._membership.may_follow and 2 * voter_count > len(engine.other_voters) + 1
        if has_quorum or not (recent or refusing):
            return ""
        if not recent:
            return (
                f"master {engine.name} has run on another disk or data directory since it last used this one, so "
                f"{refusing[0]} rejects its votes. It serves nothing. Keep its data_dir, and {RECOVER}"
            )
        _, why, other = recent[0]
        state_ms = engine.machine.clock_ms if isinstance(engine.machine, TimedState) else 0
        return exclusion_text(why, engine.name, state_ms, other)

    def log_exclusion(self, now_s: float) -> None:
        if now_s - self._logged_at_s >= LOG_REPEAT_S and (why := self.exclusion):
            self._logged_at_s = now_s
            _log.error("master_excluded", node=self._engine.name, why=why)

"""Adapters that present the dfs journal and checkpoints through pysyncobj's storage interfaces."""

# ruff: noqa: N802 - the library dictates these names

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from dfs.raft.configuration import CONFIGURATION, ConfigurationHistory
from dfs.raft.replicated_log import StateMachine
from dfs.raft.storage import checkpoint
from dfs.raft.storage.checkpoint import CheckpointDirectory, CheckpointHead, CheckpointPiece
from dfs.raft.storage.journal import Journal
from dfs.runtime.log import get_logger

IDLE, WRITING, WRITTEN, FAILED = range(4)  # the library's SERIALIZER_STATE
RESEND_PAUSE_MIN_S, RESEND_PAUSE_MAX_S = 1.0, 30.0  # before a rejected checkpoint is sent again; doubles each time
_log = get_logger(__name__)


@dataclass(slots=True)
class _Delivery:
    """A checkpoint that was sent completely, and that the follower has not acknowledged."""

    pause_s: float
    rejected_s: float | None = None  # when the follower first asked for a checkpoint again


class StorageOwner(Protocol):
    """The engine, which follows the changes that the library makes to the log and the checkpoints."""

    configurations: ConfigurationHistory
    machine: StateMachine
    before_discard: Callable[[bool], None]

    @property
    def is_installing(self) -> bool: ...
    def is_congested(self, peer: str) -> bool: ...
    def use_configuration(self) -> None: ...
    def checkpoint_begun(self, index: int) -> None: ...
    def checkpoint_done(self, index: int, *, is_good: bool) -> None: ...
    def accept_checkpoint(self, draft: Path) -> None: ...


class LibraryJournal:
    """pysyncobj's Journal interface, backed by the dfs journal."""

    def __init__(self, journal: Journal, engine: StorageOwner) -> None:
        self._journal, self._engine = journal, engine
        self.clear, self.deleteEntriesTo = journal.reset, journal.forget
        self.setCurrentTerm = journal.set_vote

    def add(self, command: bytes, index: int, term: int) -> None:
        self._journal.append(command, index, term)
        if command.startswith(CONFIGURATION):
            self._engine.configurations.append(command, index)
            self._engine.use_configuration()

    def deleteEntriesFrom(self, position: int) -> None:
        if position < len(self._journal.entries):
            self._engine.before_discard(False)
        self._journal.truncate_from(position)
        self._engine.configurations.truncate(self._journal.last_index + 1)
        self._engine.use_configuration()

    def __len__(self) -> int:
        return len(self._journal.entries)

    def __getitem__(self, key: Any) -> Any:
        journal = self._journal
        return journal.slice(key.start or 0, key.stop) if isinstance(key, slice) else journal.entries[key]

    def getCurrentTerm(self) -> int:
        return self._journal.term

    def getVotedForNodeId(self) -> str | None:
        return self._journal.vote

    def setRaftCommitIndex(self, index: int) -> None:
        """Store the commit index with the next journal write. Raft does not need it, but it helps detect divergence."""
        self._journal.committed = index

    def getRaftCommitIndex(self) -> int:
        return max(1, self._journal.committed)

    def onOneSecondTimer(self) -> None:
        """Do nothing: the journal saves all its state with each write, so it needs no periodic flush."""


class LibraryCheckpoints:
    """pysyncobj's Serializer interface, backed by dfs checkpoints."""

    def __init__(self, engine: StorageOwner, directory: CheckpointDirectory) -> None:
        self.directory = directory
        self.writer = checkpoint.CheckpointWriter(directory)
        self.receiver = checkpoint.CheckpointReceiver(directory)
        self._engine = engine
        self._senders: dict[str, checkpoint.CheckpointSender] = {}
        self._deliveries: dict[str, _Delivery] = {}

    def checkSerializing(self) -> tuple[int, int | None]:
        done = self.writer.poll()
        if done is None:
            state = WRITING if self.writer.is_writing else IDLE
        else:
            state = WRITTEN if done else FAILED
            self._engine.checkpoint_done(self.writer.index, is_good=done)
        return state, self.writer.index - 1  # the library identifies a checkpoint by its second-to-last entry

    def serialize(self, data: tuple[None, Any, Any, Any], _index: int) -> None:
        _, last, previous, _ = data
        self._engine.checkpoint_begun(last[1])
        configuration = self._engine.configurations.at(last[1])
        head = CheckpointHead(previous, last, configuration if configuration.version else None)
        try:
            self.writer.start(head, self._engine.machine.dump)
        except OSError as error:  # fork failed: the master keeps running, but cannot compact its log
            _log.error("checkpoint_failed", index=last[1], why=str(error))
            self._engine.checkpoint_done(last[1], is_good=False)

    def getTransmissionData(self, node: Any) -> tuple[CheckpointPiece, bool, bool] | None:
        """Return the next checkpoint piece for a follower, or None if it has to wait."""
        if self._engine.is_congested(node.id):
            return None
        sender = self._senders.get(node.id)
        if sender is None:
            path = self.directory.newest()
            if path is None:
                return None
            sender = self._senders[node.id] = checkpoint.CheckpointSender(path, self.directory.indexes()[-1])
            _log.info("checkpoint_sending", peer=node.id, file=str(path))
        piece = sender.next_piece()
        if piece.is_last:
            last = self._deliveries.get(node.id)
            self.cancel(node.id)
            pause_s = min(2 * last.pause_s, RESEND_PAUSE_MAX_S) if last else RESEND_PAUSE_MIN_S
            self._deliveries[node.id] = _Delivery(pause_s)
        return piece, piece.offset == 0, piece.is_last

    def defers_request(self, peer: str) -> bool:
        """Record that a follower needs a checkpoint. Return whether it must wait, because it rejected the last one."""
        if (last := self._deliveries.get(peer)) is None:
            return False
        if last.rejected_s is None:
            last.rejected_s = time.monotonic()
            _log.warning("checkpoint_rejected", peer=peer, pause_s=last.pause_s)
        return time.monotonic() < last.rejected_s + last.pause_s

    def end_backoff(self, peer: str) -> None:
        self._deliveries.pop(peer, None)

    def setTransmissionData(self, piece: CheckpointPiece) -> bool:
        """Store part of a checkpoint from the leader; the last part starts loading it.

        Always return False, so that pysyncobj does not load the checkpoint itself.
        """
        if not self._engine.is_installing:
            draft = self.receiver.take(piece)
            if draft is not None:
                self._engine.accept_checkpoint(draft)
        return False

    def cancelTransmisstion(self, node: Any) -> None:
        """Do nothing: pysyncobj also calls this for followers that are only paused or skipped.

        `Engine.peer_lost` cancels the checkpoint transfer when a follower really disconnects.
        """

    def cancel(self, peer: str) -> None:
        self.end_backoff(peer)
        sender = self._senders.pop(peer, None)
        if sender is not None:
            sender.close()

    def close(self) -> None:
        self.writer.stop()
        self.receiver.close()
        for peer in list(self._senders):
            self.cancel(peer)

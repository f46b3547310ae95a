"""Administration of the masters: status, leadership transfer, finishing an upgrade, and checkpoints."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import BinaryIO

from dfs.client.rpc.masters import Caller
from dfs.clock import Deadline
from dfs.errors import ConnectionFailed, DeadlineExceeded, DfsError, InvalidArgument, NoQuorum, NotLeader
from dfs.net import messages as m
from dfs.net.parts import CheckpointStatus, MasterStatus

STATUS_TIMEOUT_S = 3.0  # a master that does not reply within this time is reported as unresponsive
POLL_INTERVAL_S = 0.02
ATTEMPT_TIMEOUT_S = 1.0  # for each probe of a new leader
CHECKPOINT_TIMEOUT_S = 1800.0  # the master aborts the checkpoint after this time


@dataclass(frozen=True, slots=True)
class MasterAnswer:
    """The status that the master at `address` reported, or the `error` if the request failed."""

    address: str
    status: MasterStatus | None
    error: DfsError | None

    @property
    def name(self) -> str:
        """The master's name; empty if the request failed."""
        return "" if self.status is None else self.status.name

    @property
    def rank(self) -> tuple[int, int, str]:
        """Sort key (Raft term, applied index, name); greater for a master that is more up to date."""
        return (0, 0, "") if self.status is None else (self.status.term, self.status.applied, self.status.name)


@dataclass(frozen=True, slots=True)
class HandOver:
    """The result of a Raft leadership transfer from master `old` to master `new`.

    `duration_s` is the time from the request until the new leader served a read.
    """

    old: str
    new: str
    duration_s: float


class ClusterAdmin(Caller):
    """Administrative operations on the masters, available as `DfsClient.admin`. Thread-safe."""

    def masters(self) -> list[MasterAnswer]:
        """Query the status of all known masters concurrently."""
        deadline = Deadline.after(min(self._timeout_s, STATUS_TIMEOUT_S))

        def ask(address: str) -> MasterAnswer:
            try:
                reply = self._masters.ask(address, m.GetMasterStatus(), m.GetMasterStatusReply, deadline)
            except DfsError as error:
                return MasterAnswer(address, None, error)
            return MasterAnswer(address, reply.master, None)

        addresses = self._masters.addresses
        with ThreadPoolExecutor(len(addresses), "dfs-masters") as executor:
            return [*executor.map(ask, addresses)]

    def transfer_leadership(self, target: str | None = None) -> HandOver:
        """Transfer leadership to the master named `target`, and wait until it serves a read.

        The default target is the most up-to-date follower. Raise `InvalidArgument` if the target is unknown or
        unreachable. Raise `NoQuorum` if there is no leader or the target does not become leader; the cluster then keeps
        its leader or holds an election.
        """
        deadline = Deadline.after(self._timeout_s)
        while True:
            leader, answers = self._leader(deadline)
            successor = _successor(target, leader, answers)
            if successor.name == leader.name:
                return HandOver(leader.name, leader.name, 0.0)
            started_s = time.monotonic()
            try:
                message = m.TransferLeadership(successor.name)
                self._masters.ask(leader.address, message, m.TransferLeadershipReply, deadline)
            except NotLeader:  # the master lost leadership after it reported its status
                time.sleep(POLL_INTERVAL_S)
                continue
            self._wait_until_leader(successor, deadline)
            return HandOver(leader.name, successor.name, time.monotonic() - started_s)

    def _leader(self, deadline: Deadline) -> tuple[MasterAnswer, list[MasterAnswer]]:
        """Return the leader and the status of all masters, waiting for an election if necessary."""
        while True:
            answers = self.masters()
            leaders = [answer for answer in answers if answer.status is not None and answer.status.role == "leader"]
            if leaders:
                return max(leaders, key=lambda answer: answer.rank), answers
            if deadline.has_passed:
                raise NoQuorum("the cluster has no leader; see `dfs status`")
            time.sleep(POLL_INTERVAL_S)

    def _wait_until_leader(self, master: MasterAnswer, deadline: Deadline) -> None:
        while True:
            try:
                self._masters.ask(master.address, m.Stat("/"), m.StatReply, deadline.no_later_than(ATTEMPT_TIMEOUT_S))
            except (NotLeader, NoQuorum, ConnectionFailed, DeadlineExceeded) as error:
                if deadline.has_passed:
                    raise NoQuorum(f"master {master.name} did not take over as leader: {error}") from error
                time.sleep(POLL_INTERVAL_S)
            else:
                return

    def finish_upgrade(self, *, is_plan: bool = False) -> m.FinishUpgradeReply:
        """Raise the cluster's feature level to that of the installed release. Nodes cannot be downgraded afterwards.

        Nothing changes while the reply's `missing` field lists a node: upgrade, start or remove that node and retry.
        With `is_plan`, only report what would happen.
        """
        return self._ask(m.FinishUpgrade(is_plan), m.FinishUpgradeReply)

    def write_checkpoint(self, address: str, *, is_current: bool = False) -> CheckpointStatus:
        """Make the master at `address` write a checkpoint, and wait until it is on disk.

        With `is_current`, that master must be the leader, and the checkpoint includes every change acknowledged before
        this call.
        """
        probe_deadline = Deadline.after(self._timeout_s)  # detect an unresponsive master before the long wait
        self._masters.ask(address, m.GetMasterStatus(), m.GetMasterStatusReply, probe_deadline)
        deadline = Deadline.after(max(self._timeout_s, CHECKPOINT_TIMEOUT_S))
        return self._masters.ask(address, m.WriteCheckpoint(is_current), m.WriteCheckpointReply, deadline).checkpoint

    def fetch_state(self, target: BinaryIO) -> CheckpointStatus:
        """Write a checkpoint of the leader's state to `target`.

        The checkpoint includes every change acknowledged before this call.
        """
        address = self._leader(Deadline.after(self._timeout_s))[0].address
        checkpoint = self.write_checkpoint(address, is_current=True)
        offset = 0
        while True:
            message, deadline = m.ReadCheckpoint(checkpoint.index, offset), Deadline.after(self._timeout_s)
            piece = self._masters.ask(address, message, m.ReadCheckpointReply, deadline)
            target.write(piece.data)
            offset += len(piece.data)
            if piece.is_last:
                return checkpoint
            if not piece.data:
                raise ConnectionFailed(f"the master at {address} stopped sending data before the end of the checkpoint")


def _successor(target: str | None, leader: MasterAnswer, answers: list[MasterAnswer]) -> MasterAnswer:
    """Return the master named `target`, or the most up-to-date follower if `target` is None."""
    if target is None:
        followers = [answer for answer in answers if answer.status is not None and answer.status.role == "follower"]
        if not followers:
            raise NoQuorum(f"no follower can take over from {leader.name}; see `dfs admin masters`")
        return max(followers, key=lambda answer: answer.rank)
    found = next((answer for answer in answers if answer.name == target), None)
    if found is None:
        known = ", ".join(sorted(answer.name for answer in answers if answer.status is not None))
        unreachable = ", ".join(answer.address for answer in answers if answer.status is None)
        raise InvalidArgument(
            f"master {target!r} is unknown or unreachable; reachable masters: {known}"
            + (f"; unreachable: {unreachable}" if unreachable else "")
        )
    return found

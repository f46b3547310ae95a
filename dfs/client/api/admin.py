"""Administration of the masters: status, leadership transfer, finishing an upgrade, and checkpoints."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import BinaryIO

from dfs.client.calls.verification import MasterChecksum, compare_masters
from dfs.client.rpc.masters import Caller, Progress
from dfs.errors import (
    ConnectionFailed,
    DeadlineExceeded,
    DfsError,
    InvalidArgument,
    NoQuorum,
    NotLeader,
    Overloaded,
)
from dfs.net import messages as m
from dfs.net.parts import CheckpointStatus, MasterStatus
from dfs.runtime.clock import Deadline

STATUS_TIMEOUT_S = 3.0  # a master that does not reply within this time is reported as unresponsive
POLL_INTERVAL_S = 0.02
ATTEMPT_TIMEOUT_S = 1.0  # for each probe of a new leader
CHECKPOINT_TIMEOUT_S = 1800.0  # the master aborts the checkpoint after this time
CHANGE_WAIT_S = 600.0  # default wait for a membership change; a new master must load the whole state
CHANGE_POLL_S = 0.2
SURVEY_MAX = 64  # addresses that one status query follows


@dataclass(frozen=True, slots=True)
class MasterAnswer:
    """The status that the master at `address` reported, or the `error` if the request failed."""

    address: str
    status: MasterStatus | None
    error: DfsError | None
    member: m.MasterMember | None = None  # its entry in the list of masters, once the membership has changed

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

    def survey_space(self) -> None:
        """Have the leader update `cluster_status().compaction.usage`, unless that would take more than two seconds."""
        self._ask(m.SurveySpace(), m.Done)

    def masters(self) -> list[MasterAnswer]:
        """Query the status of all masters concurrently."""
        replies, members = self._survey()
        listed = {member.address: member for member in (members.members if members and members.version else ())}
        for reply_address, reply in replies.items():  # a master that was restarted elsewhere and is not moved yet
            for address, member in list(listed.items()):
                is_moved = isinstance(reply, m.GetMasterStatusReply) and reply.master.name == member.name
                if is_moved and isinstance(replies.get(address), DfsError):
                    listed[reply_address] = listed.pop(address)
        found = []
        for address in listed or self._masters.addresses:
            if isinstance(answer := replies.get(address), DfsError):
                found.append(MasterAnswer(address, None, answer, listed.get(address)))
            elif answer is not None:
                found.append(MasterAnswer(address, answer.master, None, listed.get(address)))
        return found

    def verify_masters(self, *, wait_s: float = CHANGE_WAIT_S) -> list[MasterChecksum]:
        """Have all masters compute the checksum of their state at the same log index, and return the results.

        A master that differs from a quorum stops serving. One that has no result after `wait_s` is `unchecked`.
        """
        return compare_masters(
            lambda: self._ask(m.VerifyMasters(), m.VerifyMastersReply).index, self.masters, Deadline.after(wait_s)
        )

    def members(self) -> m.MemberList | None:
        """Return the names and addresses of the masters; None if no master replies."""
        return self._survey()[1]

    def _survey(self) -> tuple[dict[str, m.GetMasterStatusReply | DfsError], m.MemberList | None]:
        """Ask all masters for their status, including those that the replies reveal. Also return the newest list."""
        known, replies = self._masters.known, dict[str, m.GetMasterStatusReply | DfsError]()
        members: m.MemberList | None = None
        wanted, has_fallen_back = list(known.current), False

        def ask(address: str) -> m.GetMasterStatusReply | DfsError:
            deadline = Deadline.after(min(self._timeout_s, STATUS_TIMEOUT_S))
            try:
                return self._masters.ask(address, m.GetMasterStatus(), m.GetMasterStatusReply, deadline)
            except DfsError as error:
                return error

        def ask_all(addresses: list[str]) -> None:
            with ThreadPoolExecutor(len(addresses) or 1, "dfs-masters") as executor:
                replies.update(zip(addresses, executor.map(ask, addresses), strict=True))

        while wanted and len(replies) < SURVEY_MAX:
            ask_all(wanted)
            good = [reply for reply in replies.values() if not isinstance(reply, DfsError)]
            best = max(good, key=_authority, default=None)
            is_led = best is not None and best.master.role == "leader"
            members = None if best is None else best.masters
            known.learn(members, is_leader=is_led)
            wanted = [address for address in known.current if address not in replies]
            if not (wanted or is_led or has_fallen_back):
                wanted, has_fallen_back = [address for address in known.fallback() if address not in replies], True
        if members is not None and any(isinstance(replies.get(it.address), DfsError) for it in members.members):
            # The master may have been restarted at its configured address, which the list does not have yet.
            ask_all([address for address in known.configured if address not in replies])
        return replies, members

    def add_master(
        self, name: str, address: str, raft_address: str, *, wait_s: float = CHANGE_WAIT_S, progress: Progress = None
    ) -> m.MemberList:
        """Add a master that is running with an empty data directory, and wait until it has caught up and votes.

        `progress` is called with the reason whenever the change has to wait. Raise `Conflict` if the change is refused,
        or `DeadlineExceeded` after `wait_s`. Like the other changes, the call can be repeated after any failure.
        """
        return self._change_members(m.ChangeMembers("add", name, address, raft_address), wait_s, progress)

    def remove_master(self, name: str, *, wait_s: float = CHANGE_WAIT_S, progress: Progress = None) -> m.MemberList:
        """Remove a master. Raise `Conflict` if the remaining masters that are running would not be a quorum."""
        return self._change_members(m.ChangeMembers("remove", name), wait_s, progress)

    def move_master(
        self, name: str, address: str, raft_address: str, *, wait_s: float = CHANGE_WAIT_S, progress: Progress = None
    ) -> m.MemberList:
        """Change the addresses of a master that is stopped or already running at the new ones."""
        return self._change_members(m.ChangeMembers("move", name, address, raft_address), wait_s, progress)

    def _change_members(self, message: m.ChangeMembers, wait_s: float, progress: Progress) -> m.MemberList:
        deadline = Deadline.after(wait_s)
        while True:
            reply = self._ask(message, m.ChangeMembersReply)
            self._masters.known.learn(reply.masters, is_leader=True)
            if not reply.waiting_for:
                return reply.masters
            if deadline.has_passed:
                raise DeadlineExceeded(
                    f"the change is not complete after {wait_s:g} s: {reply.waiting_for}. Repeat it to resume"
                )
            if progress is not None:
                progress(reply.waiting_for)
            time.sleep(CHANGE_POLL_S)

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
            named = next((it.status.leader for it in answers if it.status is not None and it.status.leader), "")
            if deadline.has_passed:
                what = f"cannot reach the leader, master {named}" if named else "the cluster has no leader"
                raise NoQuorum(f"{what}; see `dfs status`")
            if named:
                with contextlib.suppress(DfsError):  # a call finds a relay if this client cannot reach the leader
                    self._masters.call(m.GetClusterStatus(), m.GetClusterStatusReply, deadline)
            time.sleep(POLL_INTERVAL_S)

    def _wait_until_leader(self, master: MasterAnswer, deadline: Deadline) -> None:
        while True:
            try:
                probe = m.Stat("/", without_totals=True)
                self._masters.ask(master.address, probe, m.StatReply, deadline.no_later_than(ATTEMPT_TIMEOUT_S))
            except (NotLeader, NoQuorum, ConnectionFailed, DeadlineExceeded, Overloaded) as error:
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

    def take_backup(self, *, progress: Progress = None) -> m.BackupStatus:
        """Store a metadata backup on the chunk servers, and wait until it is durable.

        The backup includes every change acknowledged before this call. Raise `Conflict` if it cannot be stored.
        `progress` is called with the leader's current step every second or two.
        """
        self._recall_all()
        return self._run_task(m.TakeBackup(), m.TakeBackupReply, progress).status

    def delegations(self) -> tuple[m.DelegationStatus, ...]:
        """Return the mounts that have directory delegations, or have lost them and may still have unsent changes."""
        return self._ask(m.ListDelegations(), m.ListDelegationsReply).entries

    def _recall_all(self) -> None:
        """Make all write-back mounts send their changes, on which the totals of the root directory depend."""
        self._ask(m.Stat("/"), m.StatReply)

    def delete_backup(self, backup_id: str, *, force: bool = False) -> None:
        """Delete a metadata backup. A chunk server that is down deletes its copy when it returns.

        Raise `Conflict` for the newest backup, and for one that is newer than the restored state and was not given up.
        A backup from before the masters started with an empty namespace needs `force`.
        """
        self._run_task(m.RemoveBackup(backup_id, force), m.Done)

    def accept_rollback(self) -> m.RollbackStatus | None:
        """Keep the masters' state after it went back in time, and resume garbage collection.

        Return the rollback that was accepted, or None if none had been detected. See also `accept_older_state`.
        """
        return self.accept_older_state().rollback

    def accept_older_state(self) -> m.AcceptRollbackReply:
        """Do the same as `accept_rollback`, and also return the newer copies of the metadata that were given up."""
        return self._ask(m.AcceptRollback(), m.AcceptRollbackReply)

    def reset_time(self, *, is_plan: bool = False) -> m.ResetTimeReply:
        """Set a cluster time that is in the future back to the time of the clocks, or with `is_plan` only describe it.

        Raise `Conflict` if the clocks of the running nodes disagree.
        """
        return self._ask(m.ResetTime(is_plan), m.ResetTimeReply)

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
        self._recall_all()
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


def _authority(reply: m.GetMasterStatusReply) -> tuple[int, int]:
    """Return a sort key that is greatest for the newest leader or, without a leader, for the newest list of masters."""
    return reply.master.term if reply.master.role == "leader" else -1, reply.masters.version if reply.masters else -1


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

"""Erasure coding (docs/internals/erasure.md): policies, status, and the leader's requests to chunk servers.

A code is written as text, such as "4+2". Sizes are in bytes.
"""

from dfs.net.messages.base import Message, Mutation, message
from dfs.net.parts import CopyReplica, GroupLayout, Part, ReplicaReport
from dfs.rules.ids import ChunkHandle

# --- administrators to the leader


class ErasureUsage(Part, frozen=True, array_like=True):
    """The chunks under a policy, by how they are stored. Replicas and parity are not counted."""

    coded_size: int = 0
    pending_size: int = 0  # due for conversion
    young_size: int = 0  # newer than the policy's delay
    small_size: int = 0  # too small or too few for a group so far
    excluded_size: int = 0  # the code would survive fewer losses than their replicas, or they leave no room for parity


class ErasurePolicy(Part, frozen=True, array_like=True):
    """The files at and below `path` are coded `after_s` seconds after they were written."""

    path: str
    code: str
    after_s: float
    usage: ErasureUsage | None = None  # from the leader's last scan; None before the first
    problem: str = ""  # why no chunk can be converted now
    is_missing: bool = False  # no directory has this path; the policy applies to the next one


class GroupCount(Part, frozen=True, array_like=True):
    """The groups with one code that can take the same further losses; -1 if some of their data is unreadable."""

    code: str
    server_losses: int
    rack_losses: int
    count: int
    size: int  # of the data members that files use


class ErasureStatus(Part, frozen=True, array_like=True):
    """The erasure groups of the cluster, as of the leader's last scan."""

    policy_count: int = 0
    groups: tuple[GroupCount, ...] = ()  # those that hold data of files; the fewest server losses first
    coded_size: int = 0  # data members that files use, counted once
    parity_size: int = 0  # replicas of parity chunks
    held_size: int = 0  # replicas of deleted members, which their groups still need
    stored_size: int = 0  # all replicas of all members, including the above
    saved_size: int = 0  # the size that replication would need, minus `stored_size`; negative before the trim
    degraded_count: int = 0  # groups that survive fewer server losses than their code promises
    misplaced_count: int = 0  # other groups that would not survive the loss of a rack, in a cluster with several
    pending_size: int = 0  # due for conversion
    problem: str = ""  # why conversion makes no progress
    is_assessed: bool = True  # false while a new leader has not scanned the groups, and the figures omit them
    homeless_count: int = 0  # groups with a member for which no server is free, and which is replicated instead


@message(0x0D00)
class SetErasure(Mutation, frozen=True, array_like=True):
    """Set or replace the policy of a directory. Fails with `Conflict` if the code cannot be placed. Reply: Done."""

    path: str
    code: str
    after_ms: int


@message(0x0D01)
class UnsetErasure(Mutation, frozen=True, array_like=True):
    """Remove the policy of a path. Fails with `NotFound` if it has none. Reply: Done."""

    path: str


@message(0x0D02)
class ListErasure(Message, frozen=True, array_like=True):
    """List the policies at and below `path`, which need not exist, and the one that it inherits."""

    path: str


@message(0x0D03)
class ListErasureReply(Message, frozen=True, array_like=True):
    policies: tuple[ErasurePolicy, ...]  # sorted by path


# --- chunk servers to a master


@message(0x0D10)
class LocateGroup(Message, frozen=True, array_like=True):
    """Return the group of a chunk. With `from_any_master` a follower answers too, and presumes all servers alive."""

    handle: ChunkHandle
    from_any_master: bool = False


@message(0x0D11)
class LocateGroupReply(Message, frozen=True, array_like=True):
    group: GroupLayout | None  # None if the chunk is in no group
    is_degraded: bool = False  # readers of the chunk are now sent to decoders


# --- the leader to a chunk server; a WRITE token with the right RESERVE allows the use of the disk reserve


@message(0x0D20)
class FetchReplica(Message, frozen=True, array_like=True):
    """Carry out a copy order now, without a rate limit. Reply: ReplicaStored."""

    handle: ChunkHandle
    token: bytes  # WRITE token
    order: CopyReplica


@message(0x0D21)
class EncodeParity(Message, frozen=True, array_like=True):
    """Compute and store the parity chunk `handle` of a new group. Reply: ReplicaStored.

    The parity members of `group` have only their handles.
    """

    handle: ChunkHandle
    token: bytes  # WRITE token
    group: GroupLayout


@message(0x0D22)
class ReplicaStored(Message, frozen=True, array_like=True):
    """The replica is fsynced and readable."""

    replica: ReplicaReport


@message(0x0D23)
class VerifyGroup(Message, frozen=True, array_like=True):
    """Read every member, and check that decoding with each parity chunk gives the data members. Reply: Done."""

    handle: ChunkHandle  # of the first parity chunk
    token: bytes  # READ token
    group: GroupLayout

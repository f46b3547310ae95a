"""Requests that add, remove, move and compare masters."""

from dfs.net import parts as p
from dfs.net.messages.base import Message, message


class MasterMember(p.Part, frozen=True, array_like=True):
    """One master of the cluster. A master that is not a voter is being added."""

    name: str
    address: str
    raft_address: str
    is_voter: bool = True


class MemberList(p.Part, frozen=True, array_like=True):
    """The masters of the cluster. `version` counts the changes; at 0, the masters are those in cluster.ini."""

    version: int
    members: tuple[MasterMember, ...]


@message(0x07B0)
class ChangeMembers(Message, frozen=True, array_like=True):
    """Add, remove or move a master. Repeat the request until the reply's `waiting_for` is empty."""

    action: str  # "add", "remove" or "move"
    name: str
    address: str = ""
    raft_address: str = ""


@message(0x07B1)
class ChangeMembersReply(Message, frozen=True, array_like=True):
    waiting_for: str  # why the change is not complete yet, or ""
    masters: MemberList


@message(0x0A20)
class VerifyMasters(Message, frozen=True, array_like=True):
    """Have all masters compute the checksum of their state now. Each reports the result in its `MasterStatus`."""


@message(0x0A21)
class VerifyMastersReply(Message, frozen=True, array_like=True):
    index: int  # the log index at which they compute it

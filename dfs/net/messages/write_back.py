"""Requests about directory delegations, under which a mount changes a subtree locally and sends the changes later.

`delegate` is a random ID that a mount uses from its first `AcquireDirectory` until `ReturnDirectories`. It learns of
recalls with `FollowRecalls`. Its other requests name the ID in their field `under`, so that they recall nothing.
"""

import enum
from typing import Final

from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message

DELEGATED_DIRECTORIES_MAX: Final = 64  # subtrees of one delegate
WRITE_BACK_CHANGES_MAX: Final = 256  # changes in one WriteBack: about 20 ms of a master's time
CHANGE_SESSIONS_MAX: Final = 128  # process sessions of one change
ANY_SESSION: Final = -1  # stands for a process whose session is unknown


class Action(enum.IntEnum):
    """The mutation that a deferred change stands for."""

    MAKE_DIRECTORY = 1
    CREATE_FILE = 2
    REPLACE_CONTENT = 3
    APPEND = 4
    SET_ATTRIBUTES = 5
    RENAME = 6
    DELETE = 7
    DELETE_PERMANENTLY = 8
    REMOVE_DIRECTORY = 9


class Expected(p.Part, frozen=True, array_like=True, gc=False):
    """The entry that a mount saw at a path. Inode 0 means that there was none."""

    inode: int = 0
    version: int = 0
    mode: int = 0
    uid: int = 0
    gid: int = 0
    directory: int = 0  # the inode of the entry's directory, unless the change appends or sets attributes


class DeferredChange(p.Part, frozen=True, array_like=True, gc=False):
    """A change that a mount has reported as successful. `paths` has one full path, or two for a rename."""

    action: Action
    paths: tuple[str, ...]
    expected: tuple[Expected, ...]  # for each path; checked after a revocation
    time_us: int
    number: int = 0  # the new inode or version, from the allowance
    attributes: p.NewAttributes | None = None
    link: bytes = b""
    extent: p.NewExtent | None = None
    draft: bytes = b""  # as in `CallId`, for REPLACE_CONTENT
    uid: int | None = None  # as in `CallId`

    @property
    def is_creation(self) -> bool:
        return self.action in (Action.MAKE_DIRECTORY, Action.CREATE_FILE)

    @property
    def is_write(self) -> bool:
        return self.action in (Action.REPLACE_CONTENT, Action.APPEND)


class Allowance(p.Part, frozen=True, array_like=True, gc=False):
    """What the changes that are not applied yet may use. Removing or replacing a file returns nothing to it."""

    names: int = 0
    size: int = 0  # bytes written, without replicas
    numbers: tuple[tuple[int, int], ...] = ()  # half-open ranges of inodes and versions, to be used in ascending order


@message(0x07E8)
class AcquireDirectory(Mutation, frozen=True, array_like=True):
    """Acquire the delegation of a subtree. Reply: DirectoryGrant, or `Conflict` if it cannot be delegated now.

    The delegate must have no unsent changes. `is_new` registers it; otherwise an unknown ID fails with `Fenced`.
    """

    path: str
    delegate: bytes
    is_new: bool = False
    has_working_set: bool = False  # it defers changes only in directories that it has listed


@message(0x07E9)
class DirectoryGrant(Message, frozen=True, array_like=True):
    """`path` is the directory, and `directories` are all subtrees of the delegate. `time_us` is the masters' time."""

    path: str
    directories: tuple[str, ...]
    allowance: Allowance
    time_us: int
    replication: int  # of new files


@message(0x07EA)
class WriteBack(Mutation, frozen=True, array_like=True):
    """Apply a delegate's changes in order, skipping those that were applied before. Reply: WriteBackReply.

    `start` counts the delegate's earlier changes. After a revocation, a change is rejected unless its entries are as
    expected, and its data goes to the trash. With `sessions`, only the later changes that depend on it are
    rejected too; otherwise all are.
    """

    delegate: bytes
    start: int
    changes: tuple[DeferredChange, ...]
    chunks: tuple[p.NewChunk, ...]
    replication: int  # of the chunks
    # For each change, the sessions of the processes that have made it; see setsid(2).
    sessions: tuple[tuple[int, ...], ...] = ()
    more_extents: tuple[tuple[int, p.NewExtent], ...] = ()  # each continues the data of `changes[i]`


@message(0x07EB)
class WriteBackReply(Message, frozen=True, array_like=True):
    """The first `count` changes of the delegate are applied or rejected. It must send any others again."""

    count: int
    allowance: Allowance
    must_return: bool  # the delegate must end, and the changes may have had other results than it computed
    rejected_from: int | None = None  # counts the changes before the one from which on all are rejected
    reason: str = ""  # the error code of that change
    # The other rejected changes from `start` on: the count of changes before each, and its error code. The code is
    # empty if the change depends on a rejected one.
    rejected: tuple[tuple[int, str], ...] = ()


@message(0x07EC)
class ReturnDirectories(Mutation, frozen=True, array_like=True):
    """Return all subtrees of a delegate, and forget its ID. Reply: Done, also for an unknown ID."""

    delegate: bytes


class DelegationStatus(p.Part, frozen=True, array_like=True):
    """A delegate. `state` is "active", "recalled" or "revoked"; a revoked mount may still have unsent changes."""

    delegate: bytes
    state: str
    directories: tuple[str, ...]  # the top of each subtree
    address: str  # of the mount; empty if unknown
    key: str  # the name of its access key; empty for the cluster secret
    changed_ms: int  # the time of its last grant or applied change


@message(0x07ED)
class ListDelegations(Message, frozen=True, array_like=True):
    """List all delegates, oldest first."""


@message(0x07EE)
class ListDelegationsReply(Message, frozen=True, array_like=True):
    entries: tuple[DelegationStatus, ...]


class RejectionStatus(p.Part, frozen=True, array_like=True):
    """The rejected changes of one delegate. `path` is that of the first, and `time_ms` the time of the last."""

    time_ms: int
    path: str
    change_count: int
    file_count: int  # files with their data that are still in the trash, or were created because it is disabled
    saved_path: str  # of one of these files
    is_in_trash: bool

"""The kinds of the records in the handover state, and the structs that their bodies hold.

From these records a daemon restores the nodes, open handles, lock owners and dirty data of its predecessor. Besides its
kind and its body, a record has two numbers, `key` and `extra` (dfs.mount.handover.records). The structs are encoded as
MessagePack arrays. Most of them mirror an object of another module, which their docstring names.

All of this is a compatibility surface: a running mount is upgraded by handing the records to a daemon of a later
release. Fields may only be appended, and unused ones keep their positions.
"""

from typing import Final

import msgspec

from dfs.mount.access_key import OwnerMap
from dfs.mount.layout import Layout
from dfs.net.grants import KeyGrant
from dfs.net.lock_ranges import Lock, LockKey
from dfs.net.messages import Delegation
from dfs.net.parts import FileLock, FileStatus, Kind, NewAttributes

# The kinds 1, 2, 13 and 24 belong to dfs.mount.handover.calls, and 23 to dfs.mount.handover.positions. 0 marks a free
# slot, and 12 is not in use. The next new kind is 34.

# The mount as a whole
MOUNT: Final = 3  # body: `MountNote`
LEASE: Final = 22  # body: the ID under which the mount reports its open files
DEVICE_NUMBER: Final = 29  # body: that of the mounted file system
CLUSTER_IDENTITY: Final = 30  # extra: the identity, as in `GetMasterStatusReply`

# What the kernel references
NODE: Final = 4  # key: the node ID; extra: the kernel's lookup count; body: `NodeNote`
HANDLE: Final = 5  # key: the handle; extra: the request that opened it; body: `HandleNote`
ABSENT: Final = 15  # a long-lived negative dentry; key: the directory's node ID; body: the name

# Requests that failed with ESTALE, which the kernel retries (dfs.mount.handlers.stale_retries). The key is the thread.
REFUSAL: Final = 17  # extra: the request that ended its retry; body: the request that failed
STALE_PATH: Final = 33  # the path was stale; extra: the node ID; body: the name

# The journal of an open file (dfs.mount.handover.file_journal). The key is the node ID.
STATE: Final = 6  # extra: changes with a lower sequence number are committed; body: `FileState`
WRITTEN: Final = 7  # extra: the offset; body: the data
CUT: Final = 8  # a truncation; extra: the new size; body: a flag, "+" if it removed no committed byte, or else empty
WHOLE: Final = 9  # replaces the earlier changes; body: a list of the dirty ranges, then their data; extra: list size
APPENDED: Final = 10  # extra: the request; body: the data
SENDING: Final = 11  # extra: changes with a lower sequence number are being committed

# Changes that could not be applied
ABANDONED_FILE: Final = 31  # key: its inode; extra: the request that has reported it
WAITING_COPY: Final = 32  # data that neither the trash nor the local disk has taken (dfs.mount.commit.copies)

# File locks (dfs.mount.remote.delegations)
LOCKS: Final = 14  # body: the mount's lock holder ID
LOCK_OWNER: Final = 16  # key: the handle through which the owner has locked; body: `LockOwnerNote`
DELEGATION: Final = 18  # key: its number; body: `DelegationNote`
HELD_LOCKS: Final = 19  # the locks on one file that are not delegated; body: `HeldLocksNote`
DEFERRED_UNLOCK: Final = 20  # an unlock that waits for a commit; key: the node ID; body: `FileLock`
OWED_UNLOCKS: Final = 21  # body: the unlocks that have not reached the masters

# Write-back (dfs.mount.write_back)
QUEUED: Final = 25  # a deferred change; key: its index in the queue
QUEUE_END: Final = 26  # extra: the index of the next deferred change
DELEGATE: Final = 27  # the ID of the mount's directory delegations
REJECTIONS: Final = 28  # the deferred changes that the masters have rejected

# The mask of FUSE features to assume for a mount whose release did not record it. Only a kernel with HAS_RESEND allows
# a handover, and such a kernel has the other features too.
RELEASED_FEATURES: Final = 0x985054E069


class MountNote(msgspec.Struct, array_like=True):
    """What the mount has learned from the cluster, and the features negotiated with the kernel."""

    root: FileStatus
    chunk_size: int
    features: int = RELEASED_FEATURES
    has_inodes: bool = False  # always written as true, for release 0.7.0, which otherwise addresses files by path
    owners: OwnerMap | None = None  # for a mount with an access key
    is_append_only: bool = False  # the access key has the write right nowhere
    is_hard: bool = False  # calls wait through an outage instead of timing out
    grants: tuple[KeyGrant, ...] = ()  # of the access key; release 0.7.0 recorded none


class Orphan(msgspec.Struct, array_like=True):
    """The type of an unused field."""

    status: FileStatus
    located: bytes


class NodeNote(msgspec.Struct, array_like=True):
    """The persistent fields of `dfs.mount.cache.node.Node`. `parent` is a node ID, or 0."""

    parent: int
    name: str
    kind: Kind
    inode: int
    salt: int  # makes the inode numbers in a snapshot differ from the live ones; 0 outside snapshots
    place: str = ""  # unused
    seen: tuple[str, tuple[int, ...]] | None = None  # unused
    aliases: tuple[tuple[int, str], ...] = ()
    path: str = ""  # of a stale node or a node in a snapshot
    copy_inode: int = 0  # unused
    orphan: Orphan | None = None  # unused


class HandleNote(msgspec.Struct, array_like=True):
    """An open handle. Only a file has a `status`. `pages`, `number` and `names` are unused."""

    node: int
    flags: int = 0
    status: FileStatus | None = None
    pages: tuple[tuple[int, str], ...] = ()
    number: int = -1
    names: tuple[str, ...] = ()
    writers: tuple[int, ...] | None = None  # as in `FileState`, at the time of the open
    is_stale: bool = False  # a restore has lost the revision that it used, or a quota has cancelled its rewrite


class LockOwnerNote(msgspec.Struct, array_like=True):
    """The fields of `dfs.mount.handlers.lock_owners.Owner`."""

    inode: int
    owner: int
    is_flock: bool


class DelegationNote(msgspec.Struct, array_like=True):
    """A lock delegation, and the `locks` that are held under it (dfs.mount.remote.delegations)."""

    delegate: bytes
    delegation: Delegation
    locks: tuple[Lock, ...] = ()
    returned: tuple[Lock, ...] | None = None  # the locks at the time when the mount began to return it
    unlocks: tuple[FileLock, ...] = ()  # since then
    has_dirty_data: bool = False  # data that was written under a lock may have outlived the last unlock
    sessions: tuple[int, ...] = ()  # of the processes that have locked; earlier releases did not record them
    has_double_tokens: bool = False  # always true; release 0.7.0 otherwise puts only one ID in a fencing token


class HeldLocksNote(msgspec.Struct, array_like=True):
    """The locks on one file that the masters have granted to `holder`, and the sessions that have taken them."""

    key: LockKey
    holder: bytes
    sessions: tuple[int, ...]
    locks: tuple[Lock, ...]


class FileState(msgspec.Struct, array_like=True):
    """An open file, apart from its changes. dfs.mount.commit.handover_record converts it.

    The fields are in the order in which releases have added them. "History" marks a copy of a field of
    `dfs.mount.commit.history.History`, which describes failed commits and a delayed truncation. At most one of
    `is_late` and `has_failed` is set; they encode the phase of the commit (dfs.mount.commit.machine).
    """

    status: FileStatus  # of the committed revision to which the changes apply
    new: NewAttributes  # the attributes that are yet to be committed
    mtime_us: int  # of the last change
    is_deleted: bool = False  # unused
    located: bytes = b""  # unused
    record: tuple[bytes, int] | None = None  # the appender's identity and the sequence number of the append in flight
    tried_size: int = 0  # History: the largest size that a failed commit may have given the file
    emptied: Layout | None = None  # History, as `old_layout`: the revision that a delayed truncation has emptied
    is_cut_refused: bool = False  # History: the program got an error for a truncation that is still to be committed
    mtime_rest_ns: int = 0  # the nanoseconds that `mtime_us` lacks
    pack: tuple[int, int] | None = None  # unused
    is_late: bool = False  # `Phase.LATE`
    is_guarded: bool = False  # History: a commit has failed while the writers held a lock
    writers: tuple[int, ...] | None = None  # the sessions of the writing processes; None from earlier releases
    tail_serial: int = 0  # of the tail (the chunk that takes appends) which has received the last append
    uncertain: tuple[int, int] | None = None  # the revision before an append whose outcome the masters cannot tell
    clears_set_ids: bool = False  # the writes must not be stored while the file is setuid or setgid
    empty_version: int = 0  # History, as `empty_revision`: replaces `emptied` if that revision had no data
    is_uncertain: bool = True  # History: a failed commit may have been applied; assumed for earlier releases
    has_failed: bool = False  # `Phase.FAILED`
    own_version: int = 0  # the last revision of a rewrite, which began when the writers created or emptied the file
    is_overtaken: bool = False  # History: another client has written since a commit failed
    truncated: Layout | None = None  # History, as `stored_truncation`

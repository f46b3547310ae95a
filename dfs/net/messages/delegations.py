"""Requests about lock delegations, which let a mount grant the locks of a file without the masters.

`delegate` is a lock holder ID that a mount uses only for its delegations, and renews with `KeepLocks`. It is also the
fencing token (`CallId.fence`). A revocation makes the ID invalid for good. The delegate can still return its other
delegations.
"""

from dfs.net import parts as p
from dfs.net.messages.base import Message, Mutation, message

DELEGATED_LOCKS_MAX = 64  # locks that a mount may hold under one delegation
RECALL_TIMEOUT_MS = 10_000  # a delegation that is not returned this long after its recall is revoked
RECALL_EXTENSION_MAX = 6  # while its batches arrive, a mount gets up to this many times as long


class Delegation(p.Part, frozen=True, array_like=True, gc=False):
    """The right to grant the `flock` or the `fcntl` locks of a file. A delegate never uses a `number` twice."""

    inode: int
    is_flock: bool
    number: int


@message(0x07C0)
class AcquireDelegation(Mutation, frozen=True, array_like=True):
    """Acquire a delegation. Reply: Done, or `FileLocked` if the file has a lock or a delegation of that type.

    `is_new` registers the delegate, even if the file is locked. It is set only in the first call with that ID, so that
    a revoked ID never becomes valid again. Otherwise the call fails with `Fenced` if the ID is unknown.
    """

    delegate: bytes
    delegation: Delegation
    is_new: bool = False


@message(0x07C1)
class ReturnDelegation(Mutation, frozen=True, array_like=True):
    """Replace a delegation by the `locks` that are held under it. Reply: Done, or `Fenced` if it was revoked.

    The locks then belong to `holder`; `is_new` and the `Conflict` error are as for `LockFile`. The call has no effect
    if the delegation does not exist.
    """

    delegate: bytes
    delegation: Delegation
    locks: tuple[p.FileLock, ...] = ()
    holder: bytes = b""
    is_new: bool = False


@message(0x07C2)
class FollowRecalls(Message, frozen=True, array_like=True):
    """Wait up to `wait_ms` until a delegation is recalled. Reply: FollowRecallsReply, or `Fenced` after a revocation.

    The read is linearizable, so a reply proves that the delegations were valid after the request was sent.
    """

    delegate: bytes
    wait_ms: int = 0


@message(0x07C3)
class FollowRecallsReply(Message, frozen=True, array_like=True):
    """The delegations that other clients are waiting for."""

    recalled: tuple[Delegation, ...]
    are_directories_recalled: bool = False  # for the delegate of an AcquireDirectory

"""The limits of the FUSE protocol, the features that INIT negotiates, and the flags of single messages.

Optional features are detected from the flags of INIT, not from the kernel's version, so backports count.

`Feature.ASYNC_DIO` is not requested, because pages that are read during an asynchronous direct write would keep the old
bytes. `io_submit` therefore returns only when its request is complete.
"""

import enum
from typing import Final

from dfs.mount.fuse.protocol import opcodes

MAJOR: Final = 7
MINOR: Final = 38  # the newest supported minor version; both sides use the lower of theirs
MINOR_MIN: Final = 31  # Linux 5.4; older ones lack fields
ROOT: Final = 1  # the node of the mounted directory
HEADER_SIZE: Final = 40  # of a request
WRITE_SIZE_MAX: Final = 1024 * 1024  # bytes per WRITE: the kernel's limit of 256 pages
REQUEST_SIZE_MAX: Final = WRITE_SIZE_MAX + 4096  # with its header
ENTRIES_SIZE_MAX: Final = 1024 * 1024  # bytes per READDIR reply
COPY_SIZE_MAX: Final = 0xFFFFF000  # the largest count that a COPY_FILE_RANGE reply can report
NAME_SIZE_MAX: Final = 1024  # the kernel's limit for a name in a request


class Feature(enum.IntFlag):
    """The capability flags of INIT."""

    ASYNC_READ = 1 << 0
    POSIX_LOCKS = 1 << 1
    ATOMIC_O_TRUNC = 1 << 3
    EXPORT_SUPPORT = 1 << 4  # the kernel looks up "." and ".." to resolve a file handle
    BIG_WRITES = 1 << 5
    DONT_MASK = 1 << 6
    FLOCK_LOCKS = 1 << 10
    AUTO_INVAL_DATA = 1 << 12
    READDIRPLUS = 1 << 13
    READDIRPLUS_AUTO = 1 << 14
    ASYNC_DIO = 1 << 15  # never requested; see the module docstring
    WRITEBACK_CACHE = 1 << 16  # never requested: the kernel would ignore size changes by other clients
    PARALLEL_DIROPS = 1 << 18
    POSIX_ACL = 1 << 20  # the kernel fetches and enforces ACLs
    MAX_PAGES = 1 << 22
    HANDLE_KILLPRIV_V2 = 1 << 28  # without it, a GETXATTR precedes each write
    SETXATTR_EXT = 1 << 29
    INIT_EXT = 1 << 30
    HAS_EXPIRE_ONLY = 1 << 35  # an entry can be expired without detaching it from processes that use it
    DIRECT_IO_ALLOW_MMAP = 1 << 36  # also implies that a direct write invalidates the page cache
    HAS_RESEND = 1 << 39  # the kernel can resend unanswered requests
    ALLOW_IDMAP = 1 << 40  # permits ID-mapped mounts; only hosted mounts request it, because of `NO_ID`


# The features that every mount requests.
WANTED: Final = (
    Feature.ASYNC_READ
    | Feature.ATOMIC_O_TRUNC
    | Feature.EXPORT_SUPPORT
    | Feature.BIG_WRITES
    | Feature.DONT_MASK
    | Feature.READDIRPLUS
    | Feature.READDIRPLUS_AUTO
    | Feature.PARALLEL_DIROPS
    | Feature.POSIX_ACL
    | Feature.MAX_PAGES
    | Feature.HANDLE_KILLPRIV_V2
    | Feature.INIT_EXT
    | Feature.HAS_EXPIRE_ONLY
    | Feature.DIRECT_IO_ALLOW_MMAP
    | Feature.HAS_RESEND
)

NOTHING: Final = Feature(0)
LOCKS: Final = Feature.POSIX_LOCKS | Feature.FLOCK_LOCKS  # without them, locks are local to the mount

RESENT: Final = 1 << 63  # in a request ID: an earlier daemon received the request and did not reply
NO_ID: Final = 0xFFFFFFFF  # with `Feature.ALLOW_IDMAP`, the UID and GID of every request that creates no inode
NO_REPLY: Final = frozenset({opcodes.FORGET, opcodes.INTERRUPT, opcodes.BATCH_FORGET})

# --- flags of single messages -------------------------------------------------------------------------------

# Of `Open.open_flags`:
OPEN_KILL_SUIDGID: Final = 1 << 0  # the truncation must clear the set-id bits

# Of the reply to an open:
OPEN_DIRECT_IO: Final = 1 << 0  # the handle bypasses the page cache
OPEN_KEEP_CACHE: Final = 1 << 1  # the cached pages are still valid
OPEN_CACHE_DIRECTORY: Final = 1 << 3  # the kernel may cache the listing

# Of `GetAttributes.flags`:
GET_HANDLE: Final = 1 << 0  # `handle` is set

# Of `SetAttributes.valid`:
SET_MODE: Final = 1 << 0
SET_UID: Final = 1 << 1
SET_GID: Final = 1 << 2
SET_SIZE: Final = 1 << 3
SET_ATIME: Final = 1 << 4
SET_MTIME: Final = 1 << 5
SET_HANDLE: Final = 1 << 6
SET_ATIME_NOW: Final = 1 << 7
SET_MTIME_NOW: Final = 1 << 8
SET_KILL_SUIDGID: Final = 1 << 11  # the truncation must clear the set-id bits

# Of `Write.write_flags`:
WRITE_FROM_CACHE: Final = 1 << 0  # writeback of a mapped page, through an arbitrary handle
WRITE_KILL_SUIDGID: Final = 1 << 2  # the write must clear the set-id bits

# Of the invalidation of a dentry:
EXPIRE_ONLY: Final = 1 << 0  # requires `Feature.HAS_EXPIRE_ONLY`

# The values of `SetLock.kind`:
SHARED: Final = 0
EXCLUSIVE: Final = 1
UNLOCKED: Final = 2

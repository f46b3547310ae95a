"""The exception classes of dfs. Each class has an error code and a retry policy.

The `code` is sent over the wire and must not change. Mappings to exit codes and the like belong to the front ends.
"""

import enum
import errno
import os
from typing import Any, ClassVar, NamedTuple


class Retry(enum.Enum):
    """What the caller of a failed call should do. Retry loops use this, and never the message text."""

    NEVER = "never"  # permanent; report it to the user
    SAME = "same"  # back off, then retry on the same node
    REFRESH = "refresh"  # look up the leader, location or token again, then retry
    OTHER = "other"  # try another replica, and report this one
    UNKNOWN = "unknown"  # the call may have been applied; retry only with the same call ID


MISSING_ROOT = "missing_root"  # a key of the `details` of `NotFound`: the root of an object tree does not exist
RESOLVED_PATH = "resolved_path"  # a key of the `details` of `NotFound` for `Stat`: the path without inode and links
SERVERS_FULL = "servers_full"  # a key of `details`; "yes" if a write would succeed if the chunk servers had room
SERVERS_DOWN = "servers_down"  # a key of `details`; "yes" if unreadable data may only be out of reach
SPACE = "space"  # a key of `details`, with `SERVERS_FULL`, if the leader knows whether waiting will help
SPACE_FREEING = "freeing"  # deleted data is about to free enough space, within `SPACE_WAIT_S`
SPACE_EXHAUSTED = "exhausted"  # nothing will free space by itself
SPACE_WAIT_S = 90.0  # longer than the lease for which mounts keep deleted files
IDLE_CLOSED = "idle_closed"  # a key of `details`; the server evicted the connection without executing the request
RESTORING = "restoring"  # a key of the `details` of `Overloaded`; "yes" if a restore or a sweep is in the way
IN_PROGRESS = "in_progress"  # a key of the `details` of `Overloaded`; "started" or "joined" a task of the leader
UNSEALED_FILE = "unsealed_file"  # a key of the `details` of `NotEnoughServers`: the file whose tail cannot be sealed
RESERVES_QUOTA = "reserves_quota"  # a key of `details`, with `UNSEALED_FILE`; "yes" if its reservation is in the way
RESERVED_MAX = "reserved_max"  # a key of the `details` of `TailOpen`: what the tails in `directory` may still reserve
OUTSIDE = "outside"  # a key of the `details` of `AccessDenied`: "ancestor" above a grant, "yes" elsewhere outside
UNFINISHED = "unfinished"  # a key of the `details` of `QuotaExceeded`: the text that names unfinished transfers
MAY_HAVE_HAPPENED = "may_have_happened"  # a key of `details`; "yes" if the change may have been applied


class Template(NamedTuple):
    """The text of an error, in the syntax of `str.format`. Calling it with the arguments gives the error's message.

    The error keeps both, so that other code can recognize it or word it differently without parsing its text.
    """

    text: str

    def __call__(self, **arguments: object) -> tuple[Template, dict[str, object]]:
        return self, arguments


def _set_number(error: OSError, number: int) -> None:
    error.errno, error.strerror = number, os.strerror(number)


def _set_names(error: OSError, first: str | None, second: str | None, *_: str | None) -> None:
    if error.filename is None:
        error.filename, error.filename2 = first, second


class DfsError(Exception):
    """Base class of all dfs errors. `message` is for people, and `details` holds facts for programs.

    Subclasses of `OSError` also have `errno`, `strerror` and, if the error concerns a specific file, `filename`.
    """

    code: ClassVar[str] = "internal"
    retry: ClassVar[Retry] = Retry.NEVER
    number: ClassVar[int] = errno.EIO  # the `errno` of subclasses that are an OSError
    template: Template | None = None  # not sent over the wire
    arguments: dict[str, object]  # only set with a template

    def __init__(self, message: str | tuple[Template, dict[str, object]], **details: str) -> None:
        if isinstance(message, tuple):
            self.template, self.arguments = message
            message = self.template.text.format_map(self.arguments)
        super().__init__(message)
        self.message = message
        self.details: dict[str, str] = details
        if isinstance(self, OSError):
            _set_number(self, self.number)

    def about(self, *names: str) -> DfsError:
        """Set `filename` and `filename2` if this is an `OSError` without a file name, and return the error."""
        if isinstance(self, OSError):
            _set_names(self, *names, None, None)
        return self

    def __reduce__(self) -> tuple[type[DfsError], tuple[str], dict[str, Any]]:
        state = dict(vars(self))
        if isinstance(self, OSError):  # these attributes are not in __dict__
            state |= {key: getattr(self, key) for key in ("errno", "strerror", "filename", "filename2")}
        return type(self), (self.message,), state

    def __str__(self) -> str:
        return self.message

    @property
    def may_have_happened(self) -> bool:
        """Whether the failed change may have been applied. False guarantees that it was not."""
        return self.retry is Retry.UNKNOWN or self.details.get(MAY_HAVE_HAPPENED) == "yes"


class InternalError(DfsError):
    """A bug, or an unknown error code from a newer release."""


# --- the caller's request -----------------------------------------------------------------------


class NotFound(DfsError, FileNotFoundError):
    code = "not_found"
    number = errno.ENOENT


class AlreadyExists(DfsError, FileExistsError):
    code = "already_exists"
    number = errno.EEXIST


class NotADirectory(DfsError, NotADirectoryError):
    code = "not_a_directory"
    number = errno.ENOTDIR


class IsADirectory(DfsError, IsADirectoryError):
    code = "is_a_directory"
    number = errno.EISDIR


class DirectoryNotEmpty(DfsError, OSError):
    code = "directory_not_empty"
    number = errno.ENOTEMPTY


class InvalidName(DfsError, ValueError):
    """A path or path component violates the rules in dfs.paths."""

    code = "invalid_name"


class InvalidArgument(DfsError, ValueError):
    code = "invalid_argument"


class Conflict(DfsError):
    """A precondition failed, typically because another client changed or replaced the file."""

    code = "conflict"


class LimitExceeded(DfsError):
    """A system limit was reached. The message names the limit and its value."""

    code = "limit_exceeded"


class QuotaExceeded(DfsError, OSError):
    """The change would exceed a directory's quota. details: `directory`."""

    code = "quota_exceeded"
    number = errno.EDQUOT


class ReadOnly(DfsError, PermissionError):
    """The call would modify a snapshot, or a cluster that is read-only until its administrator has made a decision."""

    code = "read_only"
    number = errno.EROFS


class AccessDenied(DfsError, PermissionError):
    """The access key does not permit the request, which had no effect. details: `right` and `path`, if they apply."""

    code = "access_denied"
    number = errno.EACCES


class NotPermitted(DfsError, PermissionError):
    """A version is locked, or a versioned directory does not allow the change."""

    code = "not_permitted"
    number = errno.EPERM


class LinkLoop(DfsError, OSError):
    """Resolving a path exceeded the limit on symbolic links, usually because they form a loop."""

    code = "link_loop"
    number = errno.ELOOP


class NoAttribute(DfsError, OSError):
    """A file has no extended attribute of this name."""

    code = "no_attribute"
    number = errno.ENODATA


class HasSnapshots(DfsError):
    """A directory cannot be removed until its snapshots are removed."""

    code = "has_snapshots"


class FileLocked(DfsError, BlockingIOError):
    """Another owner holds a conflicting lock and did not release it in time."""

    code = "file_locked"
    number = errno.EAGAIN


class Fenced(DfsError):
    """A mount has lost a lock, so the masters reject its changes. Only mounts get this error."""

    code = "fenced"


class SessionExpired(DfsError):
    """The client's session has expired on the masters. Further calls need a new session."""

    code = "session_expired"


class ConfigError(DfsError, ValueError):
    """A setting is invalid. The message names the file, the section and the key."""

    code = "config"


class LocalFileError(DfsError, OSError):
    """A local file could not be read or written. The message names the file and the reason."""

    code = "local_file"


# --- leadership and time --------------------------------------------------------------------------


class NotLeader(DfsError):
    """This master is not the leader. details: `leader`, the leader's client address, if known."""

    code = "not_leader"
    retry = Retry.REFRESH


class NoQuorum(DfsError):
    """There is currently no leader, because a majority of the masters cannot communicate."""

    code = "no_quorum"
    retry = Retry.REFRESH


class OutcomeUnknown(DfsError):
    """The command may or may not have been applied. It may be retried only with the same call ID."""

    code = "outcome_unknown"
    retry = Retry.UNKNOWN


class DeadlineExceeded(DfsError, TimeoutError):
    code = "deadline_exceeded"
    number = errno.ETIMEDOUT


class Overloaded(DfsError):
    code = "overloaded"
    retry = Retry.SAME


class NotEnoughServers(DfsError):
    """Fewer chunk servers can accept a chunk than `replicas_min` requires.

    details: `servers_full`, if for lack of space. `space` is then `freeing` if deleted data is about to make room, and
    `exhausted` if nothing will; the call does not wait for its timeout in that case.
    """

    code = "not_enough_servers"
    retry = Retry.SAME


# --- the wire -------------------------------------------------------------------------------------


class ConnectionFailed(DfsError, ConnectionError):
    """A connection could not be established or was lost. details: `address`."""

    code = "connection_failed"
    number = errno.ECONNRESET
    retry = Retry.OTHER


class ProtocolError(DfsError):
    """The peer violated the wire protocol. The connection is usually closed."""

    code = "protocol"


class FrameCorrupt(ProtocolError):
    code = "frame_corrupt"
    retry = Retry.OTHER


class FrameTooLarge(ProtocolError):
    code = "frame_too_large"


class VersionMismatch(ProtocolError):
    code = "version_mismatch"


class Unsupported(DfsError):
    """The peer does not know this request, or the feature requires finishing the cluster upgrade."""

    code = "unsupported"


class AuthenticationFailed(DfsError, PermissionError):
    """The peer does not know the secret of this cluster, or the access key was revoked or rotated or has expired."""

    code = "authentication_failed"
    number = errno.EACCES


class TokenInvalid(DfsError, PermissionError):
    code = "token_invalid"
    number = errno.EACCES


class TokenExpired(DfsError):
    code = "token_expired"
    retry = Retry.REFRESH


# --- chunks -----------------------------------------------------------------------------------------


class ChunkNotFound(DfsError):
    code = "chunk_not_found"
    retry = Retry.OTHER


class ChunkExists(DfsError):
    """A chunk with this handle already exists. Handles are never reused, so allocate a new one."""

    code = "chunk_exists"
    retry = Retry.OTHER


class ChunkCorrupt(DfsError):
    """Data does not match its checksum. details: `handle`, `server`."""

    code = "chunk_corrupt"
    retry = Retry.OTHER


class StaleReplica(DfsError):
    """A replica's length or checksum differs from the chunk map."""

    code = "stale_replica"
    retry = Retry.OTHER


class ChainBroken(DfsError):
    """A server in the write chain failed. details: `failed`, comma-separated addresses to exclude on retry."""

    code = "chain_broken"
    retry = Retry.OTHER


class TailOpen(DfsError):
    """The file has an open tail for record append, which must be sealed first. The call had no effect."""

    code = "tail_open"
    retry = Retry.SAME


class TailClosed(DfsError):
    """A tail accepts no more records because it is full or sealed, or its chain failed. Request a new tail.

    details: `failed`, comma-separated addresses to exclude.
    """

    code = "tail_closed"
    retry = Retry.REFRESH


class AppenderUnknown(DfsError):
    """The file has no state for this appender, so duplicate records can no longer be detected."""

    code = "appender_unknown"


class DiskFull(DfsError):
    code = "disk_full"
    retry = Retry.OTHER


class DiskFailed(DfsError):
    code = "disk_failed"
    retry = Retry.OTHER


class StorageCorrupt(DfsError):
    """A daemon's own storage is corrupt, and it refuses to continue. The message explains how to recover."""

    code = "storage_corrupt"


def _walk(root: type[DfsError]) -> list[type[DfsError]]:
    return [root, *(found for child in root.__subclasses__() for found in _walk(child))]


ERRORS: dict[str, type[DfsError]] = {
    cls.code: cls for cls in _walk(DfsError) if cls not in (DfsError, InternalError)
} | {"internal": InternalError}


def from_code(code: str, message: str, details: dict[str, str]) -> DfsError:
    """Reconstruct an error received over the wire. An unknown code becomes `InternalError` and keeps its text."""
    cls = ERRORS.get(code, InternalError)
    text = message if code in ERRORS else f"{message} (unknown error code {code!r} from a newer version)"
    return cls(text, **details)


def is_out_of_space(error: BaseException) -> bool:
    """Return whether a write failed because disks are full, and not because servers are unavailable."""
    return isinstance(error, DiskFull) or (isinstance(error, DfsError) and SERVERS_FULL in error.details)


# --- commands and transfers; the library does not raise these, and they are never sent ----------


class LocalError(Exception):
    """A failure that a command or a transfer detects on the client, such as an operation that it refuses."""


class LocalNotFound(LocalError):
    """The local directory that is the source of a transfer does not exist."""


class TargetExists(LocalError):
    """The target of a copy exists, and overwriting was not requested."""

    def __init__(self, target: str) -> None:
        super().__init__(f"{target} exists; add -f to replace it")
        self.target = target


class NameCollision(LocalError):
    """Two sources of one command have the same target."""

    def __init__(self, first: str | None, second: str, target: str) -> None:
        advice = "choose a different target for the second"
        super().__init__(f"{first!r} and {second!r} cannot both become {target!r}; {advice}")

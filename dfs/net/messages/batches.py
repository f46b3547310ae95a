"""How a mount commits small files with few round trips: several in one request, or with their data inline."""

from dfs.net import parts as p
from dfs.net.messages.base import message
from dfs.net.messages.names import CommitMany, CommitManyReply
from dfs.rules.small_data import INLINE_FILE_SIZE_MAX as INLINE_FILE_SIZE_MAX  # noqa: PLC0414 - a limit of the protocol

COMMIT_FILES_MAX = 64  # files per request; the session table stores their statuses until the client acknowledges them


@message(0x07E0)
class CommitFiles(CommitMany, frozen=True, array_like=True):
    """Like CommitMany, for at most COMMIT_FILES_MAX files. Reply: CommitFilesReply."""


@message(0x07E1)
class CommitFilesReply(CommitManyReply, frozen=True, array_like=True):
    """`statuses` has the new status of each file that is not in `failures`, in the order of the request."""

    statuses: tuple[p.FileStatus, ...]

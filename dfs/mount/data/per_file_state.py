"""The fields that other modules keep for each open file.

`Content` inherits them, so that they live as long as the file is open, but it neither reads nor changes them. Each
group is independent of the others.
"""

from dfs.mount.remote.fencing import UNKNOWN
from dfs.net.parts import FileStatus


class PerFileState:
    """The initial values, grouped by the module that acts on them."""

    # dfs.mount.data.writing
    granted_size: int = 0  # up to which the file may grow without a check of its quotas

    # dfs.mount.data.ordered_attributes
    may_have_capability: bool = True  # False once checked; an open for writing or a setxattr resets it

    # dfs.mount.data.object_metadata
    status_with_metadata: FileStatus | None = None  # has the S3 metadata that the open writers started from
    written_size: int = 0  # the bytes written since that status

    # dfs.mount.handlers.attributes
    failed_chown: int = 0  # SET_UID and SET_GID, if their last change has failed

    # dfs.mount.handlers.open_handles
    last_writer: tuple[int, int] = (0, UNKNOWN)  # the handle and the session of the last write to this daemon

    # dfs.mount.handlers.statuses
    is_writable: bool = False  # it was opened for writing; a mapping can write after the close

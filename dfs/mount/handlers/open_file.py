"""The state of one handle of a regular file. dfs.mount.handlers.open_files has the table of all handles."""

import os

from dfs.mount.data.content import Content
from dfs.mount.fuse import protocol as k
from dfs.mount.remote.drafts import Draft
from dfs.mount.status import NO_REVISION, Revision


class OpenFile:
    """A file handle: one open file description, which several descriptors may share. `flags` are those of open(2)."""

    __slots__ = (
        "content",
        "draft",
        "has_written",
        "is_appending",
        "is_direct",
        "is_emptied",
        "is_flush_deferred",
        "is_nonblocking",
        "is_writable",
        "losses_reported",
        "node",
        "opener_pid",
        "refusal",
        "revision",
        "slot",
    )

    def __init__(self, content: Content, flags: int, slot: int, draft: Draft, revision: Revision = NO_REVISION) -> None:
        self.node = content.node
        self.content = content  # shared by all handles of the file
        self.draft = draft  # makes the changes through this handle one version of the file
        self.slot = slot  # of its record in the handover state
        self.opener_pid = 0  # 0 if an earlier daemon opened the file
        self.refusal = ""  # why a quota has cancelled its rewrite; all its calls then fail
        # If the reply to OPEN makes the kernel drop its pages, this is the revision that the page cache has afterwards.
        # The first request with this handle proves that the kernel has done so, and resets it to `NO_REVISION`.
        self.revision = revision
        self.is_writable = flags & os.O_ACCMODE != os.O_RDONLY
        self.is_appending = bool(flags & os.O_APPEND)
        self.is_direct = bool(flags & os.O_DIRECT)  # it bypasses the page cache
        self.is_nonblocking = bool(flags & os.O_NONBLOCK)
        self.is_emptied = bool(flags & os.O_TRUNC)  # until the first FLUSH
        self.has_written = False
        self.is_flush_deferred = False  # the last FLUSH left a truncation uncommitted
        self.losses_reported = len(content.losses)  # how many of them predate this handle, or were reported to it

    def commit(self, caller: k.Header) -> None:
        """Commit all earlier writes. Raise the error of an append with an unknown outcome once per handle."""
        self.content.end_append(caller.pid)
        reported_before = self.losses_reported
        try:
            self.content.commit()
        finally:  # the commit's own error counts as the report
            self.losses_reported = len(self.content.losses)
        if self.losses_reported > reported_before:
            raise self.content.losses[-1].with_traceback(None)

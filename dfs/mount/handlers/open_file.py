"""The state of one handle of a regular file. dfs.mount.handlers.open_handles has the table of all handles."""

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
        "slot",
        "unconfirmed_revision",
    )

    def __init__(self, content: Content, flags: int, slot: int, draft: Draft, revision: Revision = NO_REVISION) -> None:
        self.node = content.node
        self.content = content  # shared by all handles of the file
        self.draft = draft  # tells the masters to keep the commits through this handle as one version of the file
        self.slot = slot  # of its record in the handover state, from which a restarted daemon restores it
        self.opener_pid = 0  # 0 if an earlier daemon opened the file
        # If a full quota has cancelled the rewrite of the file, the message with which this handle's requests fail.
        self.refusal = ""
        # If the reply to OPEN makes the kernel drop its pages, the revision that the page cache has afterwards. The
        # first use of this handle resets it to `NO_REVISION` (dfs.mount.handlers.kernel_caches).
        self.unconfirmed_revision = revision
        self.is_writable = flags & os.O_ACCMODE != os.O_RDONLY
        self.is_appending = bool(flags & os.O_APPEND)
        self.is_direct = bool(flags & os.O_DIRECT)  # it bypasses the page cache
        self.is_nonblocking = bool(flags & os.O_NONBLOCK)
        self.is_emptied = bool(flags & os.O_TRUNC)  # the first FLUSH resets it
        self.has_written = False
        self.is_flush_deferred = False  # the last FLUSH left a truncation uncommitted
        # `content.losses` only grows. It has an error for each time that changes were discarded, or that the outcome of
        # an append stayed unknown. This counts those that predate the handle, or were reported to it.
        self.losses_reported = len(content.losses)

    def commit(self, caller: k.Header) -> None:
        """Commit all earlier writes. Even if that succeeds, raise the latest loss that is new to this handle."""
        self.content.end_append(caller.pid)  # the caller's own append is complete, so the commit need not wait for it
        reported_before = self.losses_reported
        try:
            self.content.commit()
        finally:  # the commit's own error counts as the report
            self.losses_reported = len(self.content.losses)
        if self.losses_reported > reported_before:
            raise self.content.losses[-1].with_traceback(None)

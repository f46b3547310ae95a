"""Handlers that open and create files: OPEN, CREATE, TMPFILE and MKNOD.

An open provides close-to-open consistency. Unless the mount has `nocto`, it asks the masters for the file's current
status, and compares that with what the kernel has cached. If the kernel's name or size of the file is outdated, the
open is refused, and the kernel retries it (dfs.mount.handlers.stale_retries). The reply says whether the kernel may
keep its cached pages, and whether the new handle bypasses them.

A *revision* identifies the committed bytes of a file, and includes its size. `OpenContents.acquire` returns
`NO_REVISION` for a file that has uncommitted changes on this mount. A *version*, in contrast, is an earlier content
that the masters keep for users. dfs.mount.handlers defines the other terms.
"""

import errno
import os
import stat
import time
from typing import Final

from msgspec import structs

from dfs import errors
from dfs.mount.cache.freshness import may_keep_pages
from dfs.mount.cache.kernel_size import RACE_S
from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.data import resizing, writing
from dfs.mount.data.content import Content
from dfs.mount.data.object_metadata import ObjectMetadata
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import is_kernel_thread, is_owner_or_root
from dfs.mount.grants import MountGrants
from dfs.mount.handlers.attribute_changes import AttributeChanges
from dfs.mount.handlers.handler import Handler, Notify, os_error
from dfs.mount.handlers.names import Names
from dfs.mount.handlers.namespace import NamespaceRequests
from dfs.mount.handlers.open_files import OpenFiles
from dfs.mount.handlers.statuses import TRACKED_VALID_S, Statuses
from dfs.mount.remote.client import MountClient
from dfs.mount.remote.drafts import Draft
from dfs.mount.remote.fencing import session_of
from dfs.mount.status import GONE, NO_REVISION, GrowingStatus, Revision, revision_of
from dfs.net.messages import KeyRights
from dfs.net.parts import DEVICE_XATTR, FileStatus

DEVICES: Final = (stat.S_IFCHR, stat.S_IFBLK)


class OpenRequests:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        statuses: Statuses,
        files: OpenFiles,
        *,
        names: Names,
        namespace: NamespaceRequests,
        changes: AttributeChanges,
        grants: MountGrants,
        metadata: ObjectMetadata,
        notify: Notify,
        has_direct_writes: bool,
    ) -> None:
        """`has_direct_writes`: the kernel invalidates cached pages on a direct write."""
        self._client = client
        self._nodes = nodes
        self._statuses = statuses
        self._files = files
        self._names = names
        self._retries = names.retries
        self._namespace = namespace
        self._changes = changes
        self._grants = grants
        self._metadata = metadata
        self._notify = notify
        self._has_direct_writes = has_direct_writes
        self.handlers: dict[type[k.Body], Handler] = {
            k.Create: self._create,
            k.CreateTemporary: self._create_temporary,
            k.MakeNode: self._make_node,
            k.Open: self._open,
        }

    # --- creating -------------------------------------------------------------------------------------------

    def _create(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        name, flags, mode, umask = body
        parent = self._statuses.node_with_acls(header)
        self._retries.end_retry(header)  # if this is the retry of a refused open, that ends here
        try:
            entry, node, status = self._create_entry(header, parent, name, mode, umask)
        except errors.AlreadyExists:
            parent.listing = None  # another client has created the file since the lookup
            if flags & os.O_EXCL:
                raise
            return self._open_instead_of_creating(header, parent, name, flags)
        return entry, self._open_created(header, node, flags, status)

    def _create_temporary(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        flags, mode, umask = body
        parent = self._statuses.node_with_acls(header)
        new = self._namespace.new_attributes(header, parent, mode, umask)
        asked_s = time.monotonic()
        status = self._client.create_unnamed(parent.path, new)
        entry, node = self._statuses.created_reply(parent, "", status, asked_s)
        return entry, self._open_created(header, node, flags, status)

    def _make_node(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        name, mode, rdev, umask = body
        parent = self._statuses.node_with_acls(header)
        device = ""
        if stat.S_IFMT(mode) in DEVICES and rdev:
            device = f"{os.major(rdev)}:{os.minor(rdev)}"
        entry, _, _ = self._create_entry(header, parent, name, mode=mode, umask=umask, device=device)
        return (entry,)

    def _create_entry(
        self, header: k.Header, parent: Node, name: str, mode: int, umask: int, device: str = ""
    ) -> tuple[bytes, Node, FileStatus]:
        """Create a file; return the entry reply, the node and the status."""
        self._namespace.check_new_name(header, parent, name)
        if not header.unique & k.RESENT:  # otherwise the previous daemon may have created the file
            self._files.refusals.check_new_file(parent)
        new = self._namespace.new_attributes(header, parent, mode, umask)
        asked_s = time.monotonic()
        if device:  # only stored: the mount is nodev
            new = structs.replace(new, xattrs=(*new.xattrs, (DEVICE_XATTR, device.encode())))
        try:
            status = self._client.create_entry(parent.entry_path(name), new)
        except errors.QuotaExceeded as error:
            self._files.refusals.record_error(error)
            raise
        entry, node = self._statuses.created_reply(parent, name, status, asked_s)
        return entry, node, status

    def _open_created(self, header: k.Header, node: Node, flags: int, created: FileStatus) -> bytes:
        """Open the file that this request has created, and return the reply. There is nothing to verify or truncate."""
        node.created_s = time.monotonic()
        node.cached_revision = revision_of(created)
        if node.is_in_snapshot and flags & os.O_ACCMODE != os.O_RDONLY:
            raise os_error(errno.EROFS)
        has_truncate_flag = flags & os.O_TRUNC
        flags &= ~os.O_TRUNC

        asked_s = time.monotonic()
        will_read = flags & os.O_ACCMODE != os.O_WRONLY
        content, status, revision = self._files.contents.acquire(node, created, asked_s, will_read=will_read)
        draft = Draft(is_creator=not status.size)  # see `_open_existing`
        try:
            self._record_open(header, content, flags, revision, is_created=True)
            if has_truncate_flag:
                resizing.record_empty(content)
        except BaseException:
            self._files.contents.release(content)
            raise
        return self._add_handle(header, content, flags, draft, status=status, revision=revision, asked_s=asked_s)

    def _open_instead_of_creating(self, header: k.Header, parent: Node, name: str, flags: int) -> tuple[bytes, ...]:
        """Open the file that CREATE has found to exist already.

        The kernel has not checked the permissions of that file, so only its owner or root gets it here. In all other
        cases the request is refused, and the kernel retries with a lookup and an ordinary OPEN.
        """
        status, asked_s = self._names.find(parent, name, skips_cache=True)
        if status is None or not stat.S_ISREG(status.mode):
            raise self._retries.refuse(header, parent)
        owner_uid, _ = self._grants.owners.shown(status)
        if not is_owner_or_root(header, owner_uid):
            raise self._retries.refuse(header, parent)
        if self._client.write_back.has_unreported_rejection(status.inode):  # only OPEN would report it for this file
            raise self._retries.refuse(header, parent)
        entry = self._statuses.entry_reply(parent, name, status, asked_s)
        node = self._nodes[k.node_of(entry)]
        try:
            return entry, self._open_existing(header, node, flags, is_just_looked_up=True)
        except BaseException:
            self._nodes.forget(node.id, 1)  # the kernel does not get the entry
            raise

    # --- opening --------------------------------------------------------------------------------------------

    def _open(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        flags, open_flags = body
        node = self._nodes[header.node]
        try:
            return (self._open_existing(header, node, flags, open_flags=open_flags),)
        except GONE:  # the kernel looks the name up again, and creates the file for O_CREAT
            raise self._retries.refuse(header, node) from None

    def _open_existing(
        self, header: k.Header, node: Node, flags: int, *, open_flags: int = 0, is_just_looked_up: bool = False
    ) -> bytes:
        """Open a file with the `flags` of open(2) and FUSE's own `open_flags`, and return the reply.

        `is_just_looked_up`: the node comes from a lookup during this request, and not from the kernel's cache.
        """
        is_read_only = flags & os.O_ACCMODE == os.O_RDONLY
        is_write_only = flags & os.O_ACCMODE == os.O_WRONLY
        is_truncating = bool(flags & os.O_TRUNC)
        if not is_read_only:
            if node.is_in_snapshot:
                raise os_error(errno.EROFS)  # otherwise only close would fail
            self._grants.require(node, KeyRights.APPEND)

        # Step 1: acquire the content. A status that is already known saves a request.
        asked_s = time.monotonic()
        layout = None
        trusted_status = None
        # With the file's extents (`layout`), a truncation can wait for the commit of the data that follows it. With
        # O_RDONLY none follows, so it is committed immediately.
        if is_truncating and not is_read_only:
            layout = self._files.fetch_layout(node)
        elif is_read_only and not is_truncating and not is_just_looked_up:
            trusted_status = self._trusted_status(header, node)
        known_status = trusted_status if layout is None else layout.status
        reads_old_data = not is_write_only and layout is None  # with a layout, that data is about to be removed
        content, status, revision = self._files.contents.acquire(node, known_status, asked_s, will_read=reads_old_data)

        # Each change through this handle carries a secret from its draft, by which the masters keep them all as one
        # version. `is_creator`: the handle writes the file from the start, so an fsync alone does not end the version.
        draft = Draft(is_creator=is_truncating or not status.size)
        try:
            # Step 2: verify the size and the name that the kernel has cached, unless they are fresh or trusted.
            if not is_just_looked_up and trusted_status is None:
                if not (is_write_only or is_truncating):  # the cached size only limits reads of the existing data
                    self._require_size(header, node, revision, asked_s)
                self._names.require_named(header, node, status)

            # Step 3: apply the flags.
            self._record_open(header, content, flags, revision, is_created=False)
            if open_flags & k.OPEN_KILL_SUIDGID:
                self._changes.drop_privileges(header, node)
            if is_truncating:
                self._files.require_permitted(content, offset=0)
                secret = draft.for_truncation(asked_s)
                is_resent = bool(header.unique & k.RESENT)
                resizing.truncate(content, 0, layout, draft=secret, is_immediate=is_read_only, is_resent=is_resent)
                node.kernel_size.emptied()
        except BaseException:
            self._files.contents.release(content)
            raise
        return self._add_handle(header, content, flags, draft, status=status, revision=revision, asked_s=asked_s)

    def _trusted_status(self, header: k.Header, node: Node) -> FileStatus | None:
        """With `nocto`, return a status that an open may use without any check.

        That is the file's cached status if the page cache has that revision, or else a prefetched one.
        """
        prefetcher = self._files.prefetcher  # None without `nocto`
        if prefetcher is None or self._retries.is_retry(header):
            return None
        if (cached := self._nodes.cached(node)) is not None:
            status, asked_s = cached
            is_recent = time.monotonic() - asked_s <= TRACKED_VALID_S
            # An empty file may have become a log. The change feed reports neither that nor the growth of a log.
            may_be_log = not status.size or isinstance(status, GrowingStatus)
            if is_recent and not may_be_log and revision_of(status) == node.cached_revision:
                return status
        return prefetcher.status(node)

    def _require_size(self, header: k.Header, node: Node, revision: Revision, asked_s: float) -> None:
        """Make the kernel look a file up again and retry the open, if the size that it has cached may be too small."""
        was_cached = node.may_be_cached()  # a refusal by `admit` makes this false
        if node.parent is None:  # it was reached by a file handle, and has no name to look up
            return
        _, size = revision
        is_size_sufficient = node.kernel_size.admit(
            size,
            asked_s,
            is_disturbed=not self._nodes.freshness.is_undisturbed(asked_s - RACE_S, node),
            is_retry=self._retries.is_retry(header),
            has_thread_id=header.pid != 0,
        )
        if is_size_sufficient:
            return
        if was_cached:
            self._notify(k.invalidate_inode(node.id, with_pages=False))
        if not is_kernel_thread(header):  # the NFS server does not retry
            raise self._retries.refuse(header, node)

    # --- steps for both new and existing files --------------------------------------------------------------

    def _record_open(
        self, header: k.Header, content: Content, flags: int, revision: Revision, *, is_created: bool
    ) -> None:
        """Record in a content and its node how the file is being opened. Raise if it may not be rewritten."""
        node = content.node
        is_writable = flags & os.O_ACCMODE != os.O_RDONLY
        if is_writable:
            if flags & os.O_TRUNC:
                writing.admit_rewrite(content)
            content.is_writable = True
            self._metadata.opened(content, content.status)
        if is_writable or flags & os.O_TRUNC:
            content.add_writer(session_of(header.pid))
        if flags & os.O_APPEND:
            content.is_appended = True
        # If the kernel's attributes are of an unknown or a different revision, it must fetch the size before it reads.
        if node.kernel_revision == NO_REVISION or revision not in (NO_REVISION, node.kernel_revision):
            self._files.caches.stop_caching_attributes(node)
        content.may_have_capability = not is_created  # a new file has no file capabilities for a write to remove
        content.is_created = is_created and is_writable

    def _add_handle(
        self,
        header: k.Header,
        content: Content,
        flags: int,
        draft: Draft,
        *,
        status: FileStatus,
        revision: Revision,
        asked_s: float,
    ) -> bytes:
        """Add a handle for an acquired content, and return the reply.

        The reply says whether the handle bypasses the page cache, and whether the kernel keeps the file's pages.
        dfs.mount.handlers.kernel_caches lists the cases.
        """
        node = content.node
        is_write_only = flags & os.O_ACCMODE == os.O_WRONLY
        # A *log* is a file that is being appended to. Through the page cache, its reader would get zeros if the size
        # grows while the last page is being read, and an appender would wait for that page.
        is_log_reader = flags & os.O_ACCMODE == os.O_RDONLY and content.is_growing
        is_direct = self._has_direct_writes and (is_write_only or flags & os.O_APPEND or is_log_reader)

        keeps_pages = may_keep_pages(node.cached_revision, revision_of(status), is_dirty=revision == NO_REVISION)
        if is_write_only:
            if not is_direct:
                node.has_pages = True
        elif not node.has_pages and self._files.caches.begin_pages(content, revision):
            # That call has set `has_pages`, and may have put a small file's data in the cache. No page is older.
            keeps_pages = True

        reply_flags = 0
        if is_direct:
            reply_flags |= k.OPEN_DIRECT_IO
            flags |= os.O_DIRECT
        if keeps_pages:
            reply_flags |= k.OPEN_KEEP_CACHE
            unconfirmed = NO_REVISION
        else:
            # The kernel drops its pages when it processes the reply. They count as having `revision` only from the
            # first use of the handle on.
            node.cached_revision = NO_REVISION
            unconfirmed = revision
        node.pages_confirmed_s = asked_s
        handle = self._files.handles.add(header, content, flags, draft, unconfirmed)
        return k.opened(handle, reply_flags)

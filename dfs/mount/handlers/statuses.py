"""Fetches the status of a node, and turns it into the attributes in a reply to the kernel. Also handles STATFS.

A *status* is the metadata of a file as the masters report it. The *effective* status, which the kernel gets, also has
the uncommitted changes of an open file. The kernel caches names and attributes for `TRACKED_VALID_S` while they are
*tracked*: the change feed would report another client's change, and so invalidate them. Otherwise it caches them for at
most `VALID_S`.

`asked_s` is always the time at which a status was requested from the masters. It decides whether the status may be
cached (dfs.mount.cache.freshness). Besides `is_tracked`, there are three tests:

- `is_undisturbed`: the feed has reported no change of the node since then, and has had no gap.
- `is_latest`: in addition, this mount has not changed it. The reply may be put in a cache.
- `is_current`: a reply that is still in a cache may be used, because the feed would have removed an outdated one.

With each reply, the node also keeps its `acls` and `inherited_gid`, from which new entries inherit. The methods named
after ACLs cover both fields, and `node.acls_s` is their `asked_s`.
"""

import stat
import time
from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from dfs import errors
from dfs.mount.cache.freshness import NEVER, is_superseded
from dfs.mount.cache.nodes import NO_ACLS, Node, Nodes
from dfs.mount.data.content import Content
from dfs.mount.fuse import protocol as k
from dfs.mount.grants import MountGrants
from dfs.mount.handlers.handler import Handler
from dfs.mount.remote.client import MountClient
from dfs.mount.status import DIRTY_REVISION, GONE, GrowingStatus, Revision, attributes_of, revision_of
from dfs.net.parts import FileStatus, Kind

VALID_S: Final = 0.7  # the daemon's own copy may be `ANSWER_AGE_MAX_S` old, which makes one second in all
TRACKED_VALID_S: Final = 60.0
BLOCK_SIZE: Final = 4096  # the unit of statfs(2)
ABSENT: Final = (errors.NotFound, errors.NotADirectory)  # the errors for a path that does not exist


class Statuses:
    """Thread-safe."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        contents: Mapping[Node, Content],
        grants: MountGrants,
        invalidate: Callable[[Node], None],
    ) -> None:
        """`contents` holds the open files. `invalidate` invalidates a directory and all of its dentries, after the
        current request."""
        self._client = client
        self._nodes = nodes
        self._contents = contents
        self._grants = grants
        self._invalidate = invalidate
        self._freshness = nodes.freshness
        self._barriers = nodes.barriers
        self.handlers: dict[type[k.Body], Handler] = {k.StatFs: self._statfs}

    # --- fetching -------------------------------------------------------------------------------------------

    def fetch(self, node: Node) -> FileStatus:
        """Fetch the status of a node. Raise `Conflict` if it no longer exists, so that the kernel looks it up again."""
        committed_before = node.committed_revision
        asked_s = time.monotonic()
        status: FileStatus | None
        try:
            status = self._client.lookup(node.path)
        except (errors.Conflict, *ABSENT):
            status = None
        if _is_deleted_root(node, status):
            status = self._rebind_root() or status
        if status is None or status.inode != node.inode:
            self._nodes.drop_listings(node)
            raise errors.Conflict(f"{node.name!r} no longer exists")
        if _is_deleted_root(node, status):  # still so, because no new directory has the mounted path
            return status  # not cached, because the feed would not report a new directory at the mounted path
        if node.id == k.ROOT:
            node.name = status.path
        revision = revision_of(status)
        # A revision below one that this mount had committed before the request means that the masters were restored
        # from a backup. Accept it, unless a new commit has ended meanwhile, or `_attributes` would fetch it forever.
        if revision < committed_before and node.committed_revision == committed_before:
            node.committed_revision = revision
        self._nodes.cache(node, status, asked_s)
        return status

    def effective(self, node: Node) -> FileStatus:
        """Return the status of a node, including uncommitted changes. It may come from the cache."""
        content = self._contents.get(node)
        dirty = None if content is None else content.dirty_status()
        if dirty is not None:
            return dirty
        status, _ = self._committed(node)
        return status

    def fetch_effective(self, node: Node) -> FileStatus:
        """Fetch the status of a node, and return it with the uncommitted changes applied."""
        status = self.fetch(node)
        content = self._contents.get(node)
        if content is None:
            return status
        content.update(status)
        return content.dirty_status() or status

    def _committed(self, node: Node, *, skips_cache: bool = False) -> tuple[FileStatus, float]:
        """Return the committed status of a node and when it was requested."""
        content = self._contents.get(node)
        cached = None if skips_cache else self._nodes.cached(node)
        if cached is not None:
            status, asked_s = cached
            if not isinstance(status, GrowingStatus):  # appends grow such a file without a report in the change feed
                if content is not None and content.has_changes:
                    content.update(status, asked_s)
                return cached
        asked_s = time.monotonic()
        if content is None:
            return self.fetch(node), asked_s
        try:
            status = self.fetch(node)
        except errors.Conflict:  # the file is gone, but its open handles can still read the chunks that they know
            return content.status, asked_s
        content.update(status, asked_s)  # otherwise reads would stop at the old size
        return status, asked_s

    def xattrs(self, node: Node) -> dict[str, bytes]:
        """Return the extended attributes of a node. Only their absence is cached."""
        if self._freshness.is_current(node.no_xattrs_s):
            return {}
        asked_s = time.monotonic()
        xattrs = dict(self._client.xattrs(node.path))
        self.require_same_in_trash(node)
        if not xattrs and self._freshness.is_latest(asked_s, node):
            node.no_xattrs_s = asked_s
        return xattrs

    def require_same_in_trash(self, node: Node) -> None:
        """Raise `Conflict` if a node is in the trash, and an entry that was deleted later has taken its name there.

        Nodes in the trash are addressed by path, so the caller's last request may have reached that other entry, whose
        permissions the kernel has not checked. `fetch` compares the inodes.
        """
        if node.is_in_trash:
            self.fetch(node)

    def node_with_acls(self, header: k.Header) -> Node:
        """Return the node of a request, after making sure that its `acls` and `inherited_gid` are current."""
        node = self._nodes[header.node]
        if not self._has_valid_acls(node):
            self.attributes_reply(node)  # the reply is discarded, but `_show` sets both fields
        return node

    def _has_valid_acls(self, node: Node) -> bool:
        return self._freshness.is_undisturbed(node.acls_s, node)

    def _record_acls_time(self, node: Node, asked_s: float) -> None:
        if self._freshness.is_latest(asked_s, node):
            node.acls_s = max(node.acls_s, asked_s)

    # --- a deleted root -------------------------------------------------------------------------------------

    def has_root(self) -> bool:
        """Ask the masters whether the mounted directory still exists."""
        try:
            return self._client.lookup(self._nodes.root.path).link_count > 0
        except GONE:
            return False

    def deleted_root_error(self) -> errors.Conflict:
        """Invalidate the deleted root, and return the error for a lookup or listing. ENOENT would show it as empty.

        The request does not continue in a replacement, whose permissions the kernel has not checked. The kernel asks
        for them before the next one, and `fetch` then finds the replacement.
        """
        root = self._nodes.root
        self._invalidate(root)
        return errors.Conflict(f"the mounted directory {root.name!r} was deleted")

    def _rebind_root(self) -> FileStatus | None:
        """Replace the deleted root with the directory at the mounted path. Return its status, if there is one."""
        try:
            status = self._client.lookup(self._nodes.root.name)
        except ABSENT:
            return None
        if status.kind is not Kind.DIRECTORY:
            return None
        self._nodes.rebind_root(status)
        self._invalidate(self._nodes.root)
        return status

    # --- replies --------------------------------------------------------------------------------------------

    def attributes_reply(self, node: Node) -> bytes:
        """Return the reply to GETATTR or SETATTR."""
        content = self._contents.get(node)
        dirty = None if content is None else content.dirty_status()
        # The dirty status needs no request, but its ACLs may predate a change that the feed has reported.
        if dirty is not None and self._has_valid_acls(node):
            attributes = self._show(node, dirty, DIRTY_REVISION)
            return k.attributes(attributes, self._valid_s(node, dirty, NEVER))
        # After an open was refused because the kernel's size was too small, the kernel's retry must get the latest one.
        is_refreshing = node.kernel_size.is_refreshing(time.monotonic())
        status, asked_s = self._committed(node, skips_cache=is_refreshing)
        valid_s = 0.0 if _is_deleted_root(node, status) else self._valid_s(node, status, asked_s)
        reply = k.attributes(self._attributes(node, status), valid_s)
        self._record_acls_time(node, asked_s)
        return reply

    def entry_reply(self, parent: Node, name: str, status: FileStatus, asked_s: float) -> bytes:
        """Return the reply for an entry of a directory, and count the reference that it gives the kernel."""
        node = self._nodes.refer(parent, name, status, asked_s=asked_s)
        # An open verifies the cached names of a hard-linked file (`Names._is_still_named`). If this is the only one,
        # this lookup has verified it.
        if status.link_count > 1 and not node.aliases:
            node.validated = (status.link_count, status.ctime_us)
        return self.referenced_reply(parent, node, status, asked_s)

    def referenced_reply(self, parent: Node, node: Node, status: FileStatus, asked_s: float) -> bytes:
        """Return the reply for an entry whose reference the caller has counted. Drop that reference on an error."""
        try:
            attributes = self._attributes(node, status)
            reply = k.entry(node.id, attributes, self._valid_s(node, status, asked_s, parent))
        except BaseException:
            self._nodes.forget(node.id, 1)
            raise
        if not node.is_open:  # otherwise the ACLs may have come from the content, which is older than `asked_s`
            self._record_acls_time(node, asked_s)
        return reply

    def created_reply(self, parent: Node, name: str, status: FileStatus, asked_s: float) -> tuple[bytes, Node]:
        """Return the reply and the node for an entry that this mount has created. An empty name means O_TMPFILE."""
        if name:
            self._nodes.entry_added(parent, name, status)
            node = self._nodes.refer(parent, name, status, asked_s=asked_s, is_new=True)
        else:
            node = self._nodes.add_unnamed(parent, status, asked_s)
        node.no_xattrs_s = NEVER if status.xattrs else asked_s
        node.acls_s = asked_s
        self._nodes.cache(node, status, asked_s)
        attributes = self._attributes(node, status)
        return k.entry(node.id, attributes, self._valid_s(node, status, asked_s, parent)), node

    def _attributes(self, node: Node, status: FileStatus) -> k.Attributes:
        """Return the attributes of a node for the kernel: `status` with the uncommitted changes applied.

        This passes a newer status on to an open file, and fetches another one if this mount has committed since.
        """
        while True:
            content = self._contents.get(node)
            revision = revision_of(status)
            if content is not None:
                if status.inode == node.inode and revision > revision_of(content.status):
                    content.update(status)  # reads must not stop short of the size reported to the kernel
                dirty = content.dirty_status()
                if dirty is not None:
                    dirty = replace(dirty, link_count=status.link_count, xattrs=status.xattrs)
                    return self._show(node, dirty, DIRTY_REVISION)
            if not is_superseded(revision, node):
                break
            status = self.fetch(node)  # the given one predates a local commit

        # A content that is dirty without a `dirty_status` has only an uncommitted ctime.
        if content is not None and content.is_dirty and status.inode == node.inode:
            content.update(status)  # so that this ctime does not replace a later one
        attributes = self._show(node, status, revision)

        # Two cases show other times than the masters have. First, this mount has appended a record to the chunk that
        # still takes appends (the *tail*). The masters learn the time of that up to `TOUCH_INTERVAL_S` later.
        record = node.last_record
        if record is not None and record.is_in_tail_of(status) and record.time_ns > attributes.mtime_ns:
            return attributes._replace(
                atime_ns=record.time_ns if node.atime_ns is None else node.atime_ns,
                mtime_ns=record.time_ns,
                ctime_ns=max(attributes.ctime_ns, record.time_ns),
            )
        # Second, an open file keeps the ctime of the program's last change, although its commit has stored a later one.
        if content is not None:
            ctime_us = content.shown_ctime_us(status)
            if ctime_us != status.ctime_us:
                return attributes._replace(ctime_ns=ctime_us * 1000)
        return attributes

    def _show(self, node: Node, status: FileStatus, revision: Revision) -> k.Attributes:
        """Convert a status for a reply, and record in the node that the kernel may have it."""
        node.kernel_revision = revision
        node.replied_s = time.monotonic()
        is_setgid_directory = status.mode & stat.S_ISGID and status.kind is Kind.DIRECTORY
        node.inherited_gid = status.gid if is_setgid_directory else None
        node.acls = dict(status.xattrs) if status.xattrs else NO_ACLS
        inode = node.shown_inode(status.inode) if node.salt else status.inode  # each snapshot has its own numbers
        attributes = attributes_of(status, inode, node.atime_ns)
        node.kernel_size.replied(attributes.size, node.replied_s)
        if self._grants.has_key:
            uid, gid = self._grants.owners.shown(status)
            return attributes._replace(uid=uid, gid=gid)
        return attributes

    def _valid_s(self, node: Node, status: FileStatus, asked_s: float, parent: Node | None = None) -> float:
        """Return how long the kernel may cache a reply about a node. With `parent`, the reply includes its dentry."""
        # A barrier (dfs.mount.fuse.barriers) delays the GETATTR requests for a directory, so the kernel must send them.
        if not node.may_be_cached() or self._barriers.is_raised(node.id):
            return 0.0
        if parent is None:
            parent = node
        if parent is not node and asked_s < parent.remote_change_s:  # the name may have missed its invalidation
            return 0.0
        content = self._contents.get(node)
        if (content is not None and content.is_writable) or isinstance(status, GrowingStatus):
            return VALID_S
        return TRACKED_VALID_S if self._freshness.is_tracked(asked_s, parent, node) else VALID_S

    def _statfs(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        """Report the space of a directory.

        Data that waits for room counts as used, or a directory that refuses a large file would look empty.
        """
        node = self._nodes[header.node]
        space = self._client.space(node.path)
        failed = [content for content in tuple(self._contents.values()) if content.has_failed]
        refused_size = sum(content.uncommitted_growth for content in failed if node in content.node.lineage())
        free_size = max(0, space.free_size - refused_size)
        reply = k.space(
            block_size=BLOCK_SIZE,
            blocks=space.size // BLOCK_SIZE,
            free=free_size // BLOCK_SIZE,
            files=space.inodes,
            files_free=space.free_inodes,
        )
        return (reply,)


def _is_deleted_root(node: Node, status: FileStatus | None) -> bool:
    return node.id == k.ROOT and (status is None or not status.link_count)

"""Handlers for the namespace (lookup, mkdir, symlink, link, unlink, rename, statfs), and the replies with attributes.

The kernel caches dentries and attributes for `TRACKED_VALID_S` while the change feed can invalidate them, and otherwise
for at most `VALID_S`. Two lookups in quick succession fetch the whole directory, because more usually follow.

The feed is asynchronous, so no cache may answer that a name does not exist, except with `nocto`. The masters answer
each such lookup, and dfs.mount.handlers.stale_paths checks that it was made in the right directory.
"""

import errno
import os
import stat
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from dfs import errors, paths
from dfs.client.object_metadata.portable import INACTIVE
from dfs.mount.cache.freshness import NEVER, is_superseded
from dfs.mount.cache.nodes import NO_ACLS, Listing, Node, Nodes
from dfs.mount.cache.stale_retries import StaleRetries
from dfs.mount.data.content import Content
from dfs.mount.data.object_metadata import ObjectMetadata
from dfs.mount.fuse import protocol as k
from dfs.mount.grants import MountGrants
from dfs.mount.handlers import file_handles
from dfs.mount.handlers.stale_paths import StalePaths, directory_in
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.status import DIRTY_REVISION, GONE, GrowingStatus, Revision, attributes_of, revision_of
from dfs.net.parts import FileStatus, Kind, NewAttributes
from dfs.rules import acl
from dfs.rules.inheritance import Inheritance

VALID_S: Final = 0.7  # one second, together with the age of a cached listing
TRACKED_VALID_S: Final = 60.0
LOOKUPS_WITHIN_S: Final = 0.2  # two lookups within this time fetch the directory
LOOKUPS_IN_ORDER: Final = 4  # this many lookups in ascending order fetch one page of a large directory
VERIFIED_NAMES_MAX: Final = 4  # the most recent names of a hard-linked file that an open verifies
RENAME_NOREPLACE: Final = 1
RENAME_EXCHANGE: Final = 2
RENAME_WHITEOUT: Final = 4
PERMISSIONS: Final = 0o7777
DEVICES: Final = (stat.S_IFCHR, stat.S_IFBLK)
BLOCK_SIZE: Final = 4096  # the unit of statfs(2)

Handler = Callable[[k.Header, k.Body], tuple[bytes | bytearray | memoryview, ...] | None]  # None: it replies later
ABSENT: Final = (errors.NotFound, errors.NotADirectory)


def os_error(number: int) -> OSError:
    """Return the exception that makes a request fail with this errno."""
    return OSError(number, os.strerror(number))


class Names:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        contents: Mapping[Node, Content],
        expire: Callable[[Node, str], None],
        invalidate: Callable[[Node], None],
        handover: HandoverState,
        grants: MountGrants,
        metadata: ObjectMetadata,
        *,
        caches_absence: bool,
        is_spent: Callable[[Node, str], bool],
    ) -> None:
        """`contents` holds the open files. `expire` invalidates a dentry after the current request, and
        `invalidate` does so for a directory and all of its dentries.

        `caches_absence`: a lookup or a listing may lack a name that the change feed has not reported yet. `is_spent`
        says whether an entry that is being deleted would do harm if it were undeleted.
        """
        self._is_spent, self._invalidate = is_spent, invalidate
        self._client, self._nodes, self._contents, self._expire = client, nodes, contents, expire
        self._freshness, self._barriers = nodes.freshness, nodes.barriers
        self.retries, self.metadata = StaleRetries(handover), metadata
        self.caches_absence = caches_absence
        self.stale_paths = StalePaths(client, nodes, expire, self.retries, handover)
        self.grants = grants
        self.handlers: dict[type[k.Body], Handler] = {
            k.Lookup: self._lookup,
            k.MakeDirectory: self._make_directory,
            k.MakeSymlink: self._make_symlink,
            k.ReadLink: self._read_link,
            k.Link: self._link,
            k.Unlink: self._unlink,
            k.RemoveDirectory: self._remove_directory,
            k.Rename: self._rename,
            k.StatFs: self._statfs,
        }

    # --- attributes -----------------------------------------------------------------------------------------

    def attributes(self, node: Node, status: FileStatus) -> k.Attributes:
        """Return the attributes of a node for the kernel: `status` with the uncommitted changes applied."""
        while True:
            content = self._contents.get(node)
            if content is not None and status.inode == node.inode and revision_of(status) > revision_of(content.status):
                content.update(status)  # reads must not stop short of the size that the kernel is told
            dirty = None if content is None else content.dirty_status()
            revision = (status.version, status.size) if dirty is None else DIRTY_REVISION
            if dirty is not None or not is_superseded(revision, node):
                break
            status = self.status(node)  # the given one predates a local commit
        if dirty is not None:
            return self._shown(node, replace(dirty, link_count=status.link_count, xattrs=status.xattrs), revision)
        if content is not None and content.is_dirty and status.inode == node.inode:
            content.update(status)  # so that its queued ctime does not replace a later one
        found = self._shown(node, status, revision)
        if (last := node.last_record) and last.is_in_tail_of(status) and (appended_ns := last.time_ns) > found.mtime_ns:
            ctime_ns = max(found.ctime_ns, appended_ns)  # the masters lag by up to `TOUCH_INTERVAL_S`
            atime_ns = appended_ns if node.atime_ns is None else node.atime_ns
            return found._replace(atime_ns=atime_ns, mtime_ns=appended_ns, ctime_ns=ctime_ns)
        if content is not None and (ctime_us := content.shown_ctime_us(status)) != status.ctime_us:
            return found._replace(ctime_ns=ctime_us * 1000)
        return found

    def _shown(self, node: Node, status: FileStatus, revision: Revision) -> k.Attributes:
        """Convert a status for a reply, and record that the kernel may have it."""
        node.kernel_revision, node.replied_s = revision, time.monotonic()
        node.inherited_gid = status.gid if status.mode & stat.S_ISGID and status.kind is Kind.DIRECTORY else None
        node.acls = dict(status.xattrs) if status.xattrs else NO_ACLS
        found = attributes_of(status, node.shown_inode(status.inode) if node.salt else status.inode, node.atime_ns)
        node.kernel_size.replied(found.size, node.replied_s)
        if self.grants.has_key:
            uid, gid = self.grants.owners.shown(status)
            return found._replace(uid=uid, gid=gid)
        return found

    def entry(self, parent: Node, name: str, status: FileStatus, asked_s: float) -> bytes:
        """Return the reply for an entry whose status was requested at `asked_s`, and count the kernel's reference."""
        node = self._nodes.refer(parent, name, status, asked_s=asked_s)
        if status.link_count > 1 and not node.aliases:
            node.validated = status.link_count, status.ctime_us
        return self._referenced(parent, node, status, asked_s)

    def _referenced(self, parent: Node, node: Node, status: FileStatus, asked_s: float) -> bytes:
        """Return the reply that gives the kernel a reference, which the caller has counted."""
        try:
            reply = k.entry(node.id, self.attributes(node, status), self._valid_s(status, asked_s, parent, node))
        except BaseException:
            self._nodes.forget(node.id, 1)  # the kernel gets an error instead
            raise
        if not node.is_open:
            self._note_attributes(node, asked_s)
        return reply

    def attributes_reply(self, node: Node) -> bytes:
        """Return the reply to GETATTR or SETATTR."""
        content = self._contents.get(node)
        dirty = None if content is None else content.dirty_status()
        if dirty is not None and self._has_attributes(node):
            found = self._shown(node, dirty, DIRTY_REVISION)
            return k.attributes(found, self._valid_s(dirty, NEVER, node))
        status, asked_s = self._committed_status(node, is_fresh=node.kernel_size.is_refreshing(time.monotonic()))
        valid_s = 0.0 if _is_deleted_root(node, status) else self._valid_s(status, asked_s, node)
        reply = k.attributes(self.attributes(node, status), valid_s)
        self._note_attributes(node, asked_s)
        return reply

    def _note_attributes(self, node: Node, asked_s: float) -> None:
        if self._freshness.is_latest(asked_s, node):
            node.attributes_s = max(node.attributes_s, asked_s)

    def _has_attributes(self, node: Node) -> bool:
        """Return whether the `acls` and `inherited_gid` of a node may be used."""
        return self._freshness.is_undisturbed(node.attributes_s, node)

    def _valid_s(self, status: FileStatus, asked_s: float, *nodes: Node) -> float:
        """Return how long the kernel may cache a reply about the last of these nodes."""
        if not nodes[-1].may_be_cached() or self._barriers.is_raised(nodes[-1].id):
            return 0.0
        if (
            nodes[0] is not nodes[-1] and asked_s < nodes[0].remote_change_s
        ):  # the name may have missed its invalidation
            return 0.0
        content = self._contents.get(nodes[-1])
        if (content is not None and content.is_writable) or isinstance(status, GrowingStatus):
            return VALID_S
        return TRACKED_VALID_S if self._freshness.is_tracked(asked_s, *nodes) else VALID_S

    def status(self, node: Node) -> FileStatus:
        """Fetch the status of a node. Raise `Conflict` if it no longer exists, so that the kernel looks it up again."""
        committed, asked_s = node.committed_revision, time.monotonic()
        status: FileStatus | None
        try:
            status = self._client.lookup(node.path)
        except (errors.Conflict, *ABSENT):
            status = None
        if _is_deleted_root(node, status):
            status = self._rebound_root() or status
        if status is None or status.inode != node.inode:
            self._nodes.drop_listings(node)
            raise errors.Conflict(f"{node.name!r} no longer exists")
        if _is_deleted_root(node, status):
            return status  # not cached, because the feed would not report a new directory at the mounted path
        if node.id == k.ROOT:
            node.name = status.path
        if revision_of(status) < committed == node.committed_revision:
            node.committed_revision = revision_of(status)  # the masters were restored
        self._nodes.cache(node, status, asked_s)
        return status

    def _rebound_root(self) -> FileStatus | None:
        """Continue with the directory at the mounted path, if the root was deleted and there is one."""
        try:
            status = self._client.lookup(self._nodes.root.name)
        except ABSENT:
            return None
        if status.kind is not Kind.DIRECTORY:
            return None
        self._nodes.rebind_root(status)
        self._invalidate(self._nodes.root)
        return status

    def root_deleted(self) -> errors.Conflict:
        """Return the error for a lookup or listing in a deleted root, where ENOENT would show an empty directory.

        The request does not continue in a replacement, whose permissions the kernel has not checked. The kernel asks
        for them before the next one, and `status` then finds the replacement.
        """
        root = self._nodes.root
        self._invalidate(root)
        return errors.Conflict(f"the mounted directory {root.name!r} was deleted")

    def _has_root(self) -> bool:
        try:
            return self._client.lookup(self._nodes.root.path).link_count > 0
        except GONE:
            return False

    def _committed_status(self, node: Node, *, is_fresh: bool = False) -> tuple[FileStatus, float]:
        """Return the committed status of a node and when it was requested. `is_fresh` bypasses the cache."""
        content = self._contents.get(node)
        cached = None if is_fresh else self._nodes.cached(node)
        if cached is not None and not isinstance(cached[0], GrowingStatus):
            if content is not None and content.has_changes:
                content.update(*cached)
            return cached
        asked_s = time.monotonic()
        if content is None:
            return self.status(node), asked_s
        try:
            status = self.status(node)
        except errors.Conflict:  # what its reader has located can still be read
            return content.status, asked_s
        content.update(status, asked_s)  # otherwise reads would stop at the old size
        return status, asked_s

    def current(self, node: Node) -> FileStatus:
        """Return the status of a node, including uncommitted changes."""
        content = self._contents.get(node)
        dirty = None if content is None else content.dirty_status()
        return dirty or self._committed_status(node)[0]

    def fetched(self, node: Node) -> FileStatus:
        """Return what `current` does, after a request to the masters."""
        status = self.status(node)
        if (content := self._contents.get(node)) is None:
            return status
        content.update(status)
        return content.dirty_status() or status

    def xattrs(self, node: Node) -> dict[str, bytes]:
        """Return the extended attributes of a node."""
        if self._freshness.is_current(node.no_xattrs_s):
            return {}
        asked_s = time.monotonic()
        found = dict(self._client.xattrs(node.path))
        self.require_same(node)
        if not found and self._freshness.is_latest(asked_s, node):
            node.no_xattrs_s = asked_s
        return found

    def with_attributes(self, header: k.Header) -> Node:
        """Return the node of a request, after making sure that its `acls` and `inherited_gid` are current."""
        node = self._nodes[header.node]
        if not self._has_attributes(node):
            self.attributes_reply(node)
        return node

    def _statfs(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        """Data that waits for room counts as used, or a directory that refuses a large file would look empty."""
        node = self._nodes[header.node]
        space = self._client.space(node.path)
        failed = [content for content in tuple(self._contents.values()) if content.has_failed]
        refused_size = sum(content.uncommitted_growth for content in failed if node in content.node.lineage())
        blocks = space.size // BLOCK_SIZE, max(0, space.free_size - refused_size) // BLOCK_SIZE
        return (k.space(BLOCK_SIZE, *blocks, space.inodes, space.free_inodes),)

    # --- lookups --------------------------------------------------------------------------------------------

    def _lookup(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        if body[0] in file_handles.DOT_NAMES:
            return (self._lookup_handle(header.node, body[0]),)
        parent, name = self._nodes[header.node], body[0]
        self._barriers.record_lookup(header)
        while True:
            known = parent.children.get(name)
            is_refreshing = known is not None and known.kernel_size.is_refreshing(time.monotonic())
            is_fresh = is_refreshing or self.retries.is_retry(header)
            status, asked_s = self.find(parent, name, is_fresh=is_fresh, resolver=header)
            if parent.children.get(name) is known:
                break  # otherwise a local change has overtaken the reply
        if status is not None:
            return (self.entry(parent, name, status, asked_s),)
        self.retries.end(header)
        self._nodes.drop_entry(parent, name, asked_s)
        is_cached = self.caches_absence and self._nodes.add_absent(parent, name, asked_s)
        return (k.entry(0, None, TRACKED_VALID_S if is_cached else 0.0),)

    def _lookup_handle(self, node_id: int, name: str) -> bytes:
        asked_s = time.monotonic()
        status = file_handles.resolve(self._client, self._nodes, node_id, name)
        node = self._nodes.refer_by_inode(status, asked_s)
        if name == "." and node.id != node_id:  # a second node would have its own page cache and dirty data
            self._nodes.forget(node.id, 1)
            raise errors.Conflict(f"inode {status.inode} has another file handle on this mount")
        return self._referenced(node, node, status, asked_s)

    def find(
        self, parent: Node, name: str, *, is_fresh: bool = False, resolver: k.Header | None = None
    ) -> tuple[FileStatus | None, float]:
        """Return the status of an entry, or None, and when it was requested. `is_fresh` bypasses the cache.

        `resolver` is the request of a path resolution, which may have reached `parent` through stale dentries.
        """
        check_length(name)
        self.grants.require_listed(parent, name)
        is_listed = not (is_fresh or name == paths.SNAPSHOTS or parent.is_in_trash)
        listing = self._listing(parent, name) if is_listed else None
        if listing is not None and listing.covers(name):
            if name not in listing.entries and self.caches_absence:
                return None, listing.asked_s
            status = listing.entries.get(name)
            if status is not None and self._freshness.is_listed_current(listing.asked_s, status.inode):
                return status, listing.asked_s
        asked_s = time.monotonic()
        try:
            status = self._client.lookup(parent.entry_path(name))
        except errors.AccessDenied as error:
            if errors.OUTSIDE not in error.details:
                raise
            return None, asked_s  # in an ancestor of the key's grants, where programs search for `.git` and the like
        except (errors.Conflict, *ABSENT) as error:
            if parent.id == k.ROOT and directory_in(error) is None and not self._has_root():
                raise self.root_deleted() from None
            if resolver is not None and not self.caches_absence:
                parent.lookup_s = 0.0  # a listing would not have saved this request
                self.stale_paths.check(resolver, parent, asked_s, directory_in(error), name=name)
            if isinstance(error, errors.Conflict):
                raise
            return None, asked_s
        self.require_same(parent)
        return status, asked_s

    def require_same(self, node: Node) -> None:
        """Raise `Conflict` if a later deletion, whose permissions the kernel has not checked, has a node's name."""
        if node.is_in_trash:
            self.status(node)

    def _listing(self, directory: Node, name: str) -> Listing | None:
        """Return the cached listing for a lookup. Fetch one if the recent lookups suggest that more will follow."""
        listing = self._nodes.listing(directory)
        now_s, previous_s = time.monotonic(), directory.lookup_s
        directory.lookup_run = directory.lookup_run + 1 if name > directory.lookup_name else 0
        directory.lookup_s, directory.lookup_name = now_s, name
        if (listing is not None and listing.covers(name)) or now_s - previous_s >= LOOKUPS_WITHIN_S:
            return listing
        if directory.is_large and directory.lookup_run < LOOKUPS_IN_ORDER:
            return None  # single lookups are cheaper
        after, changes = _predecessor(name) if directory.is_large else "", directory.changes
        try:
            reply = self._client.list_page(directory.path, after, is_patient=False)
        except (errors.Overloaded, *ABSENT):  # a delegated or deleted directory
            return None
        directory.is_large = reply.has_more or (directory.is_large and after != "")
        listing = Listing(reply.entries, now_s, after, reply.entries[-1].path if reply.has_more else "")
        self._nodes.cache_listing(directory, listing, changes)
        return directory.listing

    def _read_link(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        node, asked_s = self._nodes[header.node], time.monotonic()
        status = self.status(node)
        if not self.caches_absence:
            self.stale_paths.check(header, node, asked_s, status.path if status.link_count else "", link=status.link)
        return (status.link,)

    # --- opening through a stale dentry ---------------------------------------------------------------------

    def require_named(self, caller: k.Header, node: Node, status: FileStatus) -> None:
        """Raise `Conflict` if open(2) or truncate(2) may have reached a file through a name that it no longer has.

        The change feed is asynchronous, so close-to-open consistency needs this check against a fresh `status`. On
        ESTALE the kernel resolves the path again and retries once. The retry always passes: the name referred to its
        file during the system call, or the path is a link in /proc.
        """
        if self.retries.end(caller):
            node.validated = status.path
        elif not self.is_still_named(node, status):
            raise self.retry(caller, node)

    def retry(self, caller: k.Header, node: Node) -> errors.Conflict:
        """Return the error that makes the kernel retry a system call, with fresh lookups."""
        self.retries.begin(caller)
        self._nodes.drop_listings(node)
        return errors.Conflict(f"{node.name!r} was renamed, replaced or deleted by another client")

    def is_still_named(self, node: Node, status: FileStatus) -> bool:
        """Return whether the cached names of a file are still valid.

        `node.validated` saves the work next time: it is a path that a retry has accepted, or the link count and ctime
        of a hard-linked file whose names were verified.
        """
        if node.is_in_snapshot or not status.link_count:
            return node.is_in_snapshot
        if node.parent is None:  # it was reached by a file handle
            return True
        if status.link_count == 1 and not node.aliases:
            return status.path in (node.validated, node.cached_path())
        if node.validated == (status.link_count, status.ctime_us):
            return True
        is_valid = True
        for parent, name in node.names()[-VERIFIED_NAMES_MAX:]:
            found, _ = self.find(parent, name, is_fresh=True)
            if found is None or found.inode != node.inode:
                self._nodes.drop_name(parent, name, node)
                self._expire(parent, name)
                is_valid = False
        node.validated = (status.link_count, status.ctime_us) if is_valid else ""
        return is_valid

    # --- creating -------------------------------------------------------------------------------------------

    def check_new_name(self, caller: k.Header, directory: Node, name: str) -> None:
        """Raise ENAMETOOLONG, EPERM for the reserved name `.snapshot`, or ESTALE if the directory was replaced."""
        check_length(name)
        if name == paths.SNAPSHOTS:
            raise os_error(errno.EPERM)
        self.grants.require_listed(directory, name)
        self.stale_paths.check_new_entry(caller, directory, name)

    def new_attributes(self, header: k.Header, parent: Node, mode: int, umask: int) -> NewAttributes:
        """Return the owner, mode and ACLs of a new entry. A default ACL of the directory overrides the umask."""
        inheritance = Inheritance(parent.inherited_gid, parent.acls.get(acl.DEFAULT))
        mode, group, xattrs = inheritance.apply(mode, header.gid, umask)
        kept = None
        if parent.inherited_gid is None:
            kept = self.grants.owners.kept_group(header.gid, lambda: self.current(parent).gid)
        return NewAttributes(mode=mode, gid=kept, creator=(header.uid, group), xattrs=xattrs)

    def created(self, parent: Node, name: str, status: FileStatus, asked_s: float) -> tuple[bytes, Node]:
        """Return the reply and the node for an entry that this mount has created. An empty name means O_TMPFILE."""
        if name:
            self._nodes.entry_added(parent, name, status)
            node = self._nodes.refer(parent, name, status, asked_s=asked_s, is_new=True)
        else:
            node = self._nodes.add_unnamed(parent, status, asked_s)
        node.no_xattrs_s, node.attributes_s = NEVER if status.xattrs else asked_s, asked_s
        self._nodes.cache(node, status, asked_s)
        return k.entry(node.id, self.attributes(node, status), self._valid_s(status, asked_s, parent, node)), node

    def _make_directory(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, (name, mode, umask) = self.with_attributes(header), body
        self.check_new_name(header, parent, name)
        mode = stat.S_IFDIR | mode & PERMISSIONS
        new, asked_s = self.new_attributes(header, parent, mode, umask), time.monotonic()
        status = self._client.create_directory(parent.entry_path(name), new)
        return (self.created(parent, name, status, asked_s)[0],)

    def _make_symlink(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, (name, target) = self.with_attributes(header), body
        self.check_new_name(header, parent, name)
        new, asked_s = self.new_attributes(header, parent, stat.S_IFLNK | 0o777, 0), time.monotonic()
        status = self._client.create_entry(parent.entry_path(name), new, paths.encode_name(target))
        return (self.created(parent, name, status, asked_s)[0],)

    def _link(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, node, name = self._nodes[header.node], self._nodes[body[0]], body[1]
        self.check_new_name(header, parent, name)
        if node.is_in_snapshot:
            raise os_error(errno.EROFS if parent.is_in_snapshot else errno.EXDEV)
        self._commit(node)  # the new name publishes the content, above all that of an O_TMPFILE
        asked_s = time.monotonic()
        status = self._client.add_link(node.path, parent.entry_path(name))
        self._nodes.entry_added(parent, name, status)
        self._changed(node, status, asked_s)
        return (self.entry(parent, name, status, asked_s),)

    def _commit(self, node: Node | None) -> None:
        content = None if node is None else self._contents.get(node)
        if content is not None and content.has_dirty_data:
            content.commit()

    def _changed(self, node: Node, status: FileStatus, asked_s: float) -> None:
        self._nodes.cache_change(node, status, asked_s)
        if (content := self._contents.get(node)) is not None and status.inode == node.inode:
            content.update(status, is_own=True)

    # --- removing and renaming ------------------------------------------------------------------------------

    def _unlink(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, name = self._nodes[header.node], body[0]
        path, child = parent.entry_path(name), parent.children.get(name)
        scratch_inode = 0
        if child is not None and (self._nodes.is_scratch(child) or self._is_spent(parent, name)):
            scratch_inode = child.inode
        try:
            reply = self._client.unlink(path, scratch_inode)
        except errors.Conflict:  # another client has replaced the scratch file
            reply = self._client.unlink(path)
        self._nodes.entry_removed(parent, name, reply.changed_us)
        return ()

    def _remove_directory(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, name = self._nodes[header.node], body[0]
        self._client.remove_directory(parent.entry_path(name))
        self._nodes.entry_removed(parent, name)
        return ()

    def _rename(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, name = self._nodes[header.node], body[0]
        new_parent, new_name, flags = self._nodes[body[1]], body[2], body[3]
        if flags & ~(RENAME_NOREPLACE | RENAME_WHITEOUT) and flags != RENAME_EXCHANGE:
            raise os_error(errno.EINVAL)
        self.check_new_name(header, new_parent, new_name)
        if flags == RENAME_EXCHANGE:
            self._exchange((parent, name), (new_parent, new_name))
            return ()
        source, target = parent.entry_path(name), new_parent.entry_path(new_name)
        refusal = self._commit_for_rename(node := parent.children.get(name), target)
        if node is not None and INACTIVE in node.acls:
            self.metadata.before_rename(node, self._contents.get(node), target)
        overwrite, asked_s = not flags & RENAME_NOREPLACE and refusal is None, time.monotonic()
        try:
            if flags & RENAME_WHITEOUT:
                status = self._rename_with_whiteout(header, source, target, overwrite=overwrite)
            else:
                status = self._client.rename(source, target, overwrite=overwrite)
        except errors.AlreadyExists:
            if refusal is not None:  # a crash of this machine must not lose both the old and the new content
                raise refusal from None
            if overwrite:  # the kernel has checked that both are directories
                raise os_error(errno.ENOTEMPTY) from None
            raise
        if (moved := self._nodes.entry_moved(parent, name, new_parent, new_name, status)) is None:
            self._expire(new_parent, new_name)  # the kernel is about to move a stale dentry there
        else:
            self._changed(moved, status, asked_s)
        if flags & RENAME_WHITEOUT:
            parent.listing = None  # it lacks the whiteout
        if refusal is not None:
            with suppress(errors.DfsError):  # the rename has succeeded, and a failed commit is retried
                self._commit(node)
        return ()

    def _commit_for_rename(self, node: Node | None, target: str) -> errors.QuotaExceeded | None:
        """Commit a file, because its new name publishes the content.

        If a quota refuses the data but `target` has room, return that error: the commit must follow the rename.
        """
        try:
            self._commit(node)
        except errors.QuotaExceeded as error:
            if node is None or (content := self._contents.get(node)) is None:
                raise
            self._client.core.upload.check_quota(target, content.size * content.status.replication)
            return error
        return None

    def _rename_with_whiteout(self, header: k.Header, source: str, target: str, *, overwrite: bool) -> FileStatus:
        owner = self.new_attributes(header, self.with_attributes(header), stat.S_IFCHR, 0).creator
        return self._client.rename_with_whiteout(source, target, owner or (0, 0), overwrite=overwrite)

    def _exchange(self, first: tuple[Node, str], second: tuple[Node, str]) -> None:
        for parent, name in first, second:
            self._commit(parent.children.get(name))
        status = self._client.swap(first[0].entry_path(first[1]), second[0].entry_path(second[1]))
        self._nodes.entries_exchanged(first, second, status)
        for parent, name in first, second:  # the reply does not confirm that both dentries were valid
            self._expire(parent, name)


def _is_deleted_root(node: Node, status: FileStatus | None) -> bool:
    return node.id == k.ROOT and (status is None or not status.link_count)


def _predecessor(name: str) -> str:
    """Return a string that sorts shortly before a name."""
    last = ord(name[-1]) - 1
    return name[:-1] + chr(0xD7FF if 0xD800 <= last <= 0xDFFF else last)


def check_length(name: str) -> None:
    """Raise ENAMETOOLONG for a name of more than 255 bytes."""
    if len(name) * 4 > paths.NAME_SIZE_MAX and len(paths.encode_name(name)) > paths.NAME_SIZE_MAX:
        raise os_error(errno.ENAMETOOLONG)

"""Requests about names and attributes: look up, list, make, remove, rename, and how full the cluster is.

The kernel keeps names and attributes for `FOLLOWED_VALID_S`, and is told what other machines change meanwhile
(dfs.mount.feed); for `VALID_S` where that is not sure. Whoever asks for a second name in a directory will ask for more:
then it is fetched whole.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

from dfs import acl, errors, paths
from dfs.mount import protocol as k
from dfs.mount.cluster import GrowingStatus, MountClient, attributes_of
from dfs.mount.content import Content
from dfs.mount.nodes import HERE, NO_ACLS, Listing, Node, Nodes, mark_of
from dfs.net.parts import FileStatus, Kind, NewAttributes

VALID_S: Final = 0.7  # with the age of a listing that answers, one second
FOLLOWED_VALID_S: Final = 60.0  # while the masters tell what others change
LOOKUPS_WITHIN_S: Final = 0.2  # two lookups in a directory so close together fetch it whole,
LOOKUPS_IN_ORDER: Final = 4  # and so many in order a part of one that is too large for that
NO_REPLACE: Final = 1  # of a rename
PERMISSIONS: Final = 0o7777
DEVICES: Final = (stat.S_IFCHR, stat.S_IFBLK)
BLOCK_SIZE: Final = 4096  # in which space is told
FILES_MAX: Final = 20_000_000  # that a cluster is made for

Handler = Callable[[k.Header, k.Body], tuple[bytes | bytearray | memoryview, ...] | None]  # None: answered later
ABSENT: Final = (errors.NotFound, errors.NotADirectory, errors.InvalidName)


def refusal(number: int) -> OSError:
    """Return the error that a program is to see."""
    return OSError(number, os.strerror(number))


class Names:
    """Thread-safe. Each handler returns the body of its answer, or raises."""

    def __init__(self, client: MountClient, nodes: Nodes) -> None:
        self._client = client
        self._nodes = nodes
        self.handlers: dict[type[k.Body], Handler] = {
            k.Lookup: self._lookup,
            k.MakeDirectory: self._make_directory,
            k.MakeSymlink: self._make_link,
            k.ReadLink: self._read_link,
            k.Unlink: self._unlink,
            k.RemoveDirectory: self._remove_directory,
            k.Rename: self._rename,
            k.StatFs: self._space,
        }

    # --- looking --------------------------------------------------------------------------------------------

    def attributes(self, node: Node, status: FileStatus) -> k.Attributes:
        """Return what the kernel is told of a node: what was written here counts, also before the masters know it."""
        while True:
            present = node.content.present() if node.content is not None else None
            mark = (status.version, status.size) if present is None else HERE
            if present is not None or mark >= node.mark:
                break
            status = self.status(node)  # the other one was asked for before a commit, and would hide what it brought
        node.told_mark = mark
        node.group = status.gid if status.mode & stat.S_ISGID and status.kind is Kind.DIRECTORY else None
        node.acls = dict(status.xattrs) if status.xattrs else NO_ACLS
        node.is_told = True
        found = attributes_of(present or status, status.inode if not node.salt else node.shown_inode(status.inode))
        if present is None and isinstance(status, GrowingStatus) and node.appended_us > status.mtime_us:
            appended_ns = node.appended_us * 1000  # the masters lag by up to `MTIME_ERROR_MAX_S`
            found = found._replace(
                atime_ns=appended_ns, mtime_ns=appended_ns, ctime_ns=max(found.ctime_ns, appended_ns)
            )
        if node.atime_ns is not None:
            found = found._replace(atime_ns=node.atime_ns)
        if node.parent is None and not node.place and node.id != k.ROOT:
            return found._replace(link_count=0)  # its name is gone
        return found

    def entry(self, parent: Node, name: str, status: FileStatus, asked_s: float) -> bytes:
        """Return the body that names an entry, to which the kernel refers once more; `asked_s`: of what status."""
        node = self._nodes.refer(parent, name, status, self._moved(parent, name, status))
        node.verified_s = max(node.verified_s, asked_s)
        try:
            return k.entry(node.id, self.attributes(node, status), self._valid_s(status, asked_s, parent, node))
        except BaseException:
            self._nodes.forget(node.id, 1)  # the kernel does not hear of it
            raise

    def _moved(self, parent: Node, name: str, status: FileStatus) -> Node | None:
        """Return the node of a file that is open here and that others have moved to this place. One that was restored
        from a snapshot may have the same inode."""
        node = self._nodes.opened(status.inode)
        if node is None or parent.salt or parent.name == paths.SNAPSHOTS or self._nodes.child(parent, name) is node:
            return None
        with contextlib.suppress(errors.Conflict):  # it was deleted here
            (now,) = self._client.find_files([node.trace()], 0).paths
            if now == paths.join(parent.path(), name):
                return node
        return None

    def _valid_s(self, status: FileStatus, asked_s: float, *nodes: Node) -> float:
        """Return how long the kernel may keep what was said of the last node at `asked_s`."""
        if nodes[-1].is_asked:
            return 0.0
        content = nodes[-1].content
        if (content is not None and content.is_writable) or isinstance(status, GrowingStatus):
            return VALID_S
        return FOLLOWED_VALID_S if self._nodes.is_followed(asked_s, *nodes) else VALID_S

    def status(self, node: Node) -> FileStatus:
        """Ask for the status of a node; raise `Conflict` when something else, or nothing, is at its place. Then the
        kernel looks for the name again."""
        while True:
            path, mark, asked_s = node.path(), node.mark, time.monotonic()
            try:
                status = self._client.look(path)
            except ABSENT:
                if node.path() != path:  # it was renamed meanwhile
                    continue
                self._nodes.doubt(node)
                raise errors.Conflict(f"{path!r} is gone") from None
            if status.inode != node.inode:
                if node.path() != path:
                    continue
                self._nodes.doubt(node)
                raise errors.Conflict(f"{path!r} is something else than before")
            if mark_of(status) < mark == node.mark:
                node.mark = mark_of(status)  # a snapshot was restored
            node.verified_s = asked_s
            self._nodes.hear(node, status, asked_s)
            return status

    def directory(self, number: int) -> Node:
        """Return the directory in which a request resolves a name. Calls go by path, so raise `Conflict` if another
        client has moved the directory: its path may lead into a different tree."""
        node = self._nodes[number]
        if node.may_have_moved:
            self.status(node)
        return node

    def _verify(self, *directories: Node) -> None:
        """Raise `Conflict` unless the paths of these directories still lead to them."""
        for directory in dict.fromkeys(directories):
            if directory is not self._nodes.root:
                self.status(directory)

    def _lookup(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, name = self.directory(header.node), body[0]
        while True:
            known = self._nodes.child(parent, name)
            status, asked_s = self.find(parent, name)
            if self._nodes.child(parent, name) is known:
                break  # else something else came here meanwhile, for which the answer must not be taken
        if status is not None:
            return (self.entry(parent, name, status, asked_s),)
        return (k.entry(0, None, FOLLOWED_VALID_S if self._nodes.keeps_absent(parent, name, asked_s) else VALID_S),)

    def find(self, parent: Node, name: str) -> tuple[FileStatus | None, float]:
        """Return what an entry of a directory is, None when there is none, and when that was asked for."""
        check_length(name)
        listing = self._nodes.listing(parent)
        now_s, asked_s = time.monotonic(), parent.asked_s
        parent.asked_run = parent.asked_run + 1 if name > parent.asked_name else 0
        parent.asked_s, parent.asked_name = now_s, name
        if (listing is None or not listing.covers(name)) and now_s - asked_s < LOOKUPS_WITHIN_S:
            listing = self._fetch(parent, name)
        if listing is not None and listing.covers(name) and name != paths.SNAPSHOTS:
            status = listing.entries.get(name)
            if status is not None or name not in listing.entries:
                return status, listing.asked_s
        path, asked_s = paths.join(parent.path(), name), time.monotonic()
        if len(path) * 4 > paths.PATH_SIZE_MAX and len(os.fsencode(path)) > paths.PATH_SIZE_MAX:
            raise refusal(errno.ENAMETOOLONG)
        try:
            return self._client.look(path), asked_s
        except ABSENT:
            return None, asked_s

    def _fetch(self, directory: Node, name: str) -> Listing | None:
        """Fetch the entries of a directory from a name on; all of them, if the masters tell so many at once."""
        if directory.is_large and directory.asked_run < LOOKUPS_IN_ORDER:
            return None  # single questions are cheaper
        after = before(name) if directory.is_large else ""
        asked_s, changes = time.monotonic(), directory.changes
        reply = self._client.page(directory.path(), after)
        directory.is_large = reply.has_more or (directory.is_large and after != "")
        listing = Listing(reply.entries, asked_s, after, reply.entries[-1].path if reply.has_more else "")
        self._nodes.keep(directory, listing, changes)
        return directory.listing

    def told(self, node: Node) -> bytes:
        """Return the body that tells a node's attributes."""
        status, asked_s = self._known_status(node)
        return k.attributes(self.attributes(node, status), self._valid_s(status, asked_s, node))

    def _known_status(self, node: Node, *, is_fresh: bool = False) -> tuple[FileStatus, float]:
        """Return the committed status of a node and when it was requested. `is_fresh` bypasses the cache."""
        content = node.content
        if content is not None and content.present() is not None:
            return content.status, 0.0
        known = None if is_fresh else self._nodes.known(node)
        if known is not None and not isinstance(known[0], GrowingStatus):
            return known
        asked_s = time.monotonic()
        return self.status(node) if content is None else self._open_status(node, content), asked_s

    def current(self, node: Node, *, is_fresh: bool = False) -> FileStatus:
        """Return the status of a node, including uncommitted changes. `is_fresh` bypasses the cache."""
        present = node.content.present() if node.content is not None else None
        return present or self._known_status(node, is_fresh=is_fresh)[0]

    def xattrs(self, node: Node) -> dict[str, bytes]:
        """Return the extended attributes of a node. A deleted file has none."""
        if (node.content is not None and node.content.is_deleted) or self._nodes.is_current(node.bare_s):
            return {}
        asked_s, path = time.monotonic(), node.path()
        found = dict(self._client.xattrs(path))
        if not found and asked_s > node.changed_s:
            node.bare_s = asked_s
        return found

    def _open_status(self, node: Node, content: Content) -> FileStatus:
        """Ask for the status of an open file; one whose name somebody else took is as it was."""
        try:
            status = self.status(node)
        except (errors.Conflict, *ABSENT):
            return content.status
        content.see(status)  # or reads would end where the file ended before
        return status

    def _space(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        total, free = self._client.space(self._nodes[header.node].path())
        return (k.space(BLOCK_SIZE, total // BLOCK_SIZE, free // BLOCK_SIZE, FILES_MAX, FILES_MAX),)

    # --- changing -------------------------------------------------------------------------------------------

    def node(self, header: k.Header) -> Node:
        """Return the node that a request is about, whose group and access control lists are known."""
        node = self._nodes[header.node]
        if node.kind is Kind.DIRECTORY:
            self.directory(node.id)
        if not node.is_told:
            self.told(node)
        return node

    def new(self, header: k.Header, parent: Node, mode: int, umask: int) -> NewAttributes:
        """Return what something new is made with: whose it is, and its mode without what the creator's mask takes, or
        what the directory's default access control list does."""
        group = header.gid if parent.group is None else parent.group
        default = parent.acls.get(acl.DEFAULT)
        if default is None or stat.S_ISLNK(mode):
            return NewAttributes(mode=mode & ~umask, creator=(header.uid, group))
        access, mode = acl.inherited(default, mode)
        xattrs = (acl.ACCESS, access), *([(acl.DEFAULT, default)] if stat.S_ISDIR(mode) else [])
        return NewAttributes(mode=mode, creator=(header.uid, group), xattrs=xattrs)

    def _make_directory(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, (name, mode, umask) = self.node(header), body
        check_length(name)
        mode = stat.S_IFDIR | mode & PERMISSIONS | (0 if parent.group is None else stat.S_ISGID)
        new, asked_s = self.new(header, parent, mode, umask), time.monotonic()
        status = self._client.make_directory(paths.join(parent.path(), name), attributes=new)
        return (self.made(parent, name, status, asked_s)[0],)

    def _make_link(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, (name, target) = self.node(header), body
        check_length(name)
        new, link = self.new(header, parent, stat.S_IFLNK | 0o777, 0), target.encode("utf-8", "surrogateescape")
        asked_s = time.monotonic()
        status = self._client.make(paths.join(parent.path(), name), new, link)
        return (self.made(parent, name, status, asked_s)[0],)

    def _read_link(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        return (self.status(self._nodes[header.node]).link,)

    def made(self, parent: Node, name: str, status: FileStatus, asked_s: float) -> tuple[bytes, Node]:
        """Return the body that names what was made here since `asked_s`, and its node."""
        self._nodes.note(parent, name, status)
        node = self._nodes.refer(parent, name, status)
        node.verified_s = asked_s
        node.bare_s = 0.0 if status.xattrs else asked_s
        self._nodes.hear(node, status, asked_s)
        return k.entry(node.id, self.attributes(node, status), self._valid_s(status, asked_s, parent, node)), node

    def _unlink(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, name = self.directory(header.node), body[0]
        path = paths.join(parent.path(), name)
        child = self._nodes.child(parent, name)
        content = child.content if child is not None else None
        # Young files, as object files and locks, would fill the trash; but it keeps the bytes of open ones.
        is_young = content is None and child is not None and child.is_young
        with content.being_deleted() if content is not None else contextlib.nullcontext():
            try:
                self._client.unlink(path, 0 if child is None else child.inode, skip_trash=is_young)
            except errors.Conflict:  # another file has the name; it is the right one only in the same directory
                self._verify(parent)
                self._client.unlink(path)
        self._nodes.remove(parent, name, 0)
        return ()

    def _remove_directory(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, name = self.directory(header.node), body[0]
        self._client.remove_directory(paths.join(parent.path(), name))
        self._nodes.remove(parent, name, 0)
        return ()

    def _rename(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        parent, name = self.directory(header.node), body[0]
        new_parent, new_name, flags = self.directory(body[1]), body[2], body[3]
        if flags & ~NO_REPLACE:
            raise refusal(errno.EINVAL)
        check_length(new_name)
        moved, replaced = self._nodes.child(parent, name), self._nodes.child(new_parent, new_name)
        if moved is None and header.unique & k.REPEATED:  # an earlier server did all but answer
            replaced = None
        if replaced is not None and moved is not None and moved.content is not None and moved.content.has_bytes:
            moved.content.commit()  # or nobody would have the old content nor the new one if this machine failed
        source, target = paths.join(parent.path(), name), paths.join(new_parent.path(), new_name)
        with ExitStack() as stack:
            resting = sorted(self._nodes.open_below(moved), key=lambda node: node.id) if moved is not None else []
            if replaced is not None and replaced.content is not None:
                resting = sorted([*resting, replaced], key=lambda node: node.id)
            for node in resting:  # in one order, or two renames would wait for each other
                if node.content is not None:
                    stack.enter_context(node.content.being_deleted() if node is replaced else node.content.resting())
            asked_s = time.monotonic()
            overwrite = not flags & NO_REPLACE
            try:
                status = self._client.move(source, target, 0 if moved is None else moved.inode, overwrite=overwrite)
            except errors.Conflict:  # as in `_unlink`
                self._verify(parent, new_parent)
                status = self._client.move(source, target, overwrite=overwrite)
            except errors.AlreadyExists:
                if overwrite:  # the kernel has checked that both are directories
                    raise refusal(errno.ENOTEMPTY) from None
                raise
            self._nodes.move(parent, name, new_parent, new_name, status)
            if moved is not None:
                self._nodes.hear(moved, status, asked_s, is_change=True)
        return ()


def before(name: str) -> str:
    """Return a text that sorts before a name, with little in between."""
    last = ord(name[-1]) - 1
    return name[:-1] + chr(0xD7FF if 0xD800 <= last <= 0xDFFF else last)


def check_length(name: str) -> None:
    if len(name) * 4 > paths.NAME_SIZE_MAX and len(name.encode("utf-8", "surrogateescape")) > paths.NAME_SIZE_MAX:
        raise refusal(errno.ENAMETOOLONG)

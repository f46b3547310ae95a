"""Resolves names: the handlers for LOOKUP and READLINK, and the check that an open has used a valid name.

A lookup is answered from the cached listing of its directory if possible. Two lookups in quick succession fetch the
whole directory, because more usually follow.

The change feed reports the changes of other clients with a delay. So no cache may answer that a name does not exist,
unless the mount has the option `nocto` (`is_nocto`). The masters answer each such lookup.

The kernel's own cache of names can be outdated too, and lead a request to a file or directory that another client has
just moved or replaced. The request is then *refused* with ESTALE (`Conflict`), and the kernel resolves the path again
and *retries* once (dfs.mount.handlers.stale_retries). `nocto` disables this check for directories and symbolic links.

dfs.mount.handlers defines the terms, such as *dentry* and `asked_s`.
"""

import errno
import time
from collections.abc import Callable
from typing import Final

from dfs import errors, paths
from dfs.mount.cache.nodes import Listing, Node, Nodes
from dfs.mount.fuse import protocol as k
from dfs.mount.grants import MountGrants
from dfs.mount.handlers import file_handles
from dfs.mount.handlers.handler import Handler, os_error
from dfs.mount.handlers.stale_retries import StaleRetries
from dfs.mount.handlers.statuses import ABSENT, TRACKED_VALID_S, Statuses
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.net.parts import FileStatus

LOOKUPS_WITHIN_S: Final = 0.2  # two lookups within this time fetch the directory
LOOKUPS_IN_ORDER: Final = 4  # this many lookups in ascending order fetch one page of a large directory
VERIFIED_NAMES_MAX: Final = 4  # the most recent names of a hard-linked file that an open verifies
NO_NODE: Final = 0  # the node ID in the reply for a name that does not exist
_CHARACTER_SIZE_MAX: Final = 4  # bytes in UTF-8
_SURROGATES: Final = range(0xD800, 0xE000)  # code points that UTF-8 cannot encode


class Names:
    """Thread-safe. Each handler returns the body of its reply, or raises."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        statuses: Statuses,
        *,
        grants: MountGrants,
        handover: HandoverState,
        expire: Callable[[Node, str], None],
        is_nocto: bool,
    ) -> None:
        """`expire` invalidates a dentry after the current request.

        `is_nocto`: the mount has `nocto`. A lookup or a listing may then lack a name that the change feed has not
        reported yet, and a path may lead through a directory or link that was just replaced.
        """
        self._client = client
        self._nodes = nodes
        self._statuses = statuses
        self._grants = grants
        self._expire = expire
        self._freshness = nodes.freshness
        self._barriers = nodes.barriers
        self.is_nocto = is_nocto
        self.retries = StaleRetries(client, nodes, expire, handover)
        self.handlers: dict[type[k.Body], Handler] = {k.Lookup: self._lookup, k.ReadLink: self._read_link}

    # --- lookups --------------------------------------------------------------------------------------------

    def _lookup(self, header: k.Header, body: k.Body) -> tuple[bytes, ...]:
        (name,) = body
        self._nodes.record_root_used()
        if name in file_handles.DOT_NAMES:
            return (self._lookup_file_handle(header.node, name),)
        parent = self._nodes[header.node]
        self._barriers.record_lookup(header)
        while True:
            known = parent.children.get(name)
            # After an open was refused with ESTALE for an outdated size or name, the kernel's retry bypasses the cache.
            is_refreshing = known is not None and known.kernel_size.is_refreshing(time.monotonic())
            skips_cache = is_refreshing or self.retries.is_retry(header)
            status, asked_s = self.find(parent, name, skips_cache=skips_cache, lookup=header)
            if parent.children.get(name) is known:
                break  # otherwise this mount has changed the entry meanwhile, and the status may predate that
        if status is not None:
            return (self._statuses.entry_reply(parent, name, status, asked_s),)
        self.retries.end_retry(header)  # if this is the retry of an open, no OPEN follows that would end it
        self._nodes.drop_entry(parent, name, asked_s)
        is_cached = self.is_nocto and self._nodes.add_absent(parent, name, asked_s)
        valid_s = TRACKED_VALID_S if is_cached else 0.0
        return (k.entry(NO_NODE, None, valid_s),)

    def _lookup_file_handle(self, node_id: int, name: str) -> bytes:
        """Look up "." or "..", which the kernel does only to resolve a file handle."""
        asked_s = time.monotonic()
        status = file_handles.resolve(self._client, self._nodes, node_id, name)
        node = self._nodes.refer_by_inode(status, asked_s)
        if name == "." and node.id != node_id:  # a second node would have its own page cache and dirty data
            self._nodes.forget(node.id, 1)
            raise errors.Conflict(f"inode {status.inode} has another file handle on this mount")
        # This reply creates no dentry. With the node as its own parent, only the node decides how long it is valid.
        return self._statuses.referenced_reply(parent=node, node=node, status=status, asked_s=asked_s)

    def find(
        self, parent: Node, name: str, *, skips_cache: bool = False, lookup: k.Header | None = None
    ) -> tuple[FileStatus | None, float]:
        """Return the status of an entry, or None, and when it was requested.

        Only LOOKUP passes its header as `lookup`, because it may have reached `parent` through stale dentries.
        """
        check_length(name)
        self._grants.require_listed(parent, name)
        # Listings omit `.snapshot`, and the change feed omits the trash.
        needs_request = skips_cache or name == paths.SNAPSHOTS or parent.is_in_trash
        listing = None if needs_request else self._listing(parent, name)
        if listing is not None and listing.covers(name):
            if name not in listing.entries and self.is_nocto:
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
            # The name is outside the directories that the access key may use. It appears absent, because programs
            # search the directories above their own for `.git` and the like.
            return None, asked_s
        except (errors.Conflict, *ABSENT) as error:
            # The name does not exist, or `parent` itself is gone (`Conflict`). In the second case the kernel gets
            # ESTALE. In the first it does too if the root was deleted, or if `check_path` finds `parent` replaced.
            parent_path = _directory_in(error)
            if parent.id == k.ROOT and parent_path is None and not self._statuses.has_root():
                raise self._statuses.deleted_root_error() from None
            if lookup is not None and not self.is_nocto:
                parent.lookup_s = 0.0  # a listing cannot answer for an absent name, so `_listing` must not count this
                self.retries.check_path(lookup, parent, asked_s, parent_path, name=name)
            if isinstance(error, errors.Conflict):
                raise
            return None, asked_s
        self._statuses.require_same_in_trash(parent)
        return status, asked_s

    def _listing(self, directory: Node, name: str) -> Listing | None:
        """Return the cached listing for a lookup. Fetch one if the recent lookups suggest that more will follow."""
        listing = self._nodes.listing(directory)
        now_s = time.monotonic()
        pause_s = now_s - directory.lookup_s
        directory.lookup_run = directory.lookup_run + 1 if name > directory.lookup_name else 0
        directory.lookup_s = now_s
        directory.lookup_name = name
        if listing is not None and listing.covers(name):
            return listing
        if pause_s >= LOOKUPS_WITHIN_S:
            return listing
        if directory.is_large and directory.lookup_run < LOOKUPS_IN_ORDER:
            return None  # single lookups are cheaper

        after = _predecessor(name) if directory.is_large else ""  # of several pages, fetch one that starts at the name
        changes_before = directory.changes
        try:
            reply = self._client.list_page(directory.path, after, is_patient=False)
        except (errors.Overloaded, *ABSENT):  # it would have to wait for another mount's unsent changes, or is deleted
            return None
        directory.is_large = reply.has_more or (directory.is_large and after != "")
        last = reply.entries[-1].path if reply.has_more else ""
        self._nodes.cache_listing(directory, Listing(reply.entries, now_s, after, last), changes_before)
        return directory.listing

    def _read_link(self, header: k.Header, _body: k.Body) -> tuple[bytes, ...]:
        node = self._nodes[header.node]
        asked_s = time.monotonic()
        status = self._statuses.fetch(node)
        if not self.is_nocto:
            path = status.path if status.link_count else ""
            self.retries.check_path(header, node, asked_s, path, link=status.link)
        return (status.link,)

    # --- opening through a stale dentry ---------------------------------------------------------------------

    def require_named(self, caller: k.Header, node: Node, status: FileStatus) -> None:
        """Raise `Conflict` if open(2) or truncate(2) may have reached a file through a name that it no longer has.

        The change feed is asynchronous, so close-to-open consistency needs this check against a fresh `status`. On
        ESTALE the kernel resolves the path again and retries once. The retry always passes. Either its fresh lookups
        have found the file under that name, or the path is like /proc/self/fd/3, which bypasses the file's names.
        """
        if self.retries.end_retry(caller):  # this request is the retry
            node.validated = status.path
        elif not self._is_still_named(node, status):
            raise self.retries.refuse(caller, node)

    def _is_still_named(self, node: Node, status: FileStatus) -> bool:
        """Return whether the cached names of a file are still valid.

        `node.validated` saves the work next time. For a file with one name, it is a path that a retry has accepted. For
        a hard-linked file, it is the link count and ctime at which its names were verified. Each case below compares it
        with its own kind of value, so the other kind, or "", never matches.
        """
        if node.is_in_snapshot:
            return True
        if not status.link_count:
            return False
        if node.parent is None:  # it was reached by a file handle
            return True
        if status.link_count == 1 and not node.aliases:
            return status.path in (node.validated, node.cached_path())
        links = (status.link_count, status.ctime_us)
        if node.validated == links:
            return True
        is_valid = True
        for parent, name in node.names()[-VERIFIED_NAMES_MAX:]:
            found, _ = self.find(parent, name, skips_cache=True)
            if found is None or found.inode != node.inode:
                self._nodes.drop_name(parent, name, node)
                self._expire(parent, name)
                is_valid = False
        node.validated = links if is_valid else ""
        return is_valid


def check_length(name: str) -> None:
    """Raise ENAMETOOLONG for a name of more than 255 bytes."""
    may_be_too_long = len(name) * _CHARACTER_SIZE_MAX > paths.NAME_SIZE_MAX  # most names need not be encoded
    if may_be_too_long and len(paths.encode_name(name)) > paths.NAME_SIZE_MAX:
        raise os_error(errno.ENAMETOOLONG)


def _directory_in(error: errors.DfsError) -> str | None:
    """Return the current path of the directory in which a lookup has failed, if the error has it."""
    path = error.details.get(errors.RESOLVED_PATH)
    return None if path is None else paths.parent(path)


def _predecessor(name: str) -> str:
    """Return a string that sorts shortly before a name."""
    last = ord(name[-1]) - 1
    if last in _SURROGATES:
        last = _SURROGATES.start - 1
    return name[:-1] + chr(last)

"""Follows the grants of a mount's access key, which can change while it is mounted.

A grant gives the key rights, such as list, read and write, on one directory tree.

The masters decide every request. The mount needs the grants to show owners, and to refuse data at once that the masters
would deny only at its commit. When a grant changes, the change feed reports that it has lost changes (a gap), and calls
`expire`, which fetches the key again. The grants are saved in the mount's description (`MountNote`) for a restart.

A mount addresses files by inode, which needs the list right, so it can use no other right without that one.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from dfs.errors import AccessDenied, DfsError
from dfs.mount.access_key import OwnerMap
from dfs.mount.cache.nodes import Node
from dfs.mount.handover.formats import MountNote
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE
from dfs.net.grants import Grants, KeyGrant
from dfs.net.messages import KeyRecord, KeyRights
from dfs.net.parts import FileStatus
from dfs.paths import ROOT, join
from dfs.system.waits import Event

POLL_S: Final = 1.0  # after a failure, and on a kernel without support for the change feed
_LIST: Final = int(KeyRights.LIST)
_ALL_RIGHTS: Final = ~KeyRights(0)


def with_key(info: MountNote, client: MountClient, key: KeyRecord) -> MountNote:
    """Return the description of a mount with the owners and rights of a key."""
    directories: list[FileStatus] = []
    if OwnerMap.maps_directories(key):
        for grant in key.grants:
            with suppress(AccessDenied, *GONE):  # a grant may name a directory that is missing or not visible
                directories.append(client.lookup(grant.path))
    owners = OwnerMap.for_key(key, directories)
    is_append_only = not key.grants.rights & KeyRights.WRITE
    return replace(info, owners=owners, is_append_only=is_append_only, grants=tuple(key.grants))


class MountGrants:
    """The current rights and owners of a mount. Thread-safe. A mount with the cluster secret has all rights."""

    def __init__(self, client: MountClient, handover: HandoverState, info: MountNote) -> None:
        self._client = client
        self._handover = handover
        self.has_key = info.owners is not None
        self._key: KeyRecord | None = None
        self._key_requested_s = 0.0
        self._lock = threading.Lock()
        self._wakeup = Event()  # for the background thread
        self._is_closed = False
        self._on_change: Callable[[], None] = lambda: None
        self._apply_info(info)

    def _apply_info(self, info: MountNote) -> None:
        """Take the owners and the grants from the description of the mount."""
        # No grants are recorded for a mount with the cluster secret, or for one that release 0.7.0 has started.
        default_rights = ~KeyRights.WRITE if info.is_append_only else _ALL_RIGHTS
        grants = info.grants or [KeyGrant(ROOT, int(default_rights))]
        self._info = info
        self.owners = info.owners or OwnerMap()
        self._grants = Grants(grants, shows_ancestors=False)
        self._all_grants_may_list = bool(self._grants.least_rights() & KeyRights.LIST)

    def has(self, node: Node, right: KeyRights) -> bool:
        """Return whether the key has `right` and the list right on a node, judging by its cached names."""
        if not self.has_key:
            return True
        grants = self._grants
        path = node.cached_path()
        # A node that was opened by a file handle has no path. Assume the rights that the key has anywhere.
        granted = grants.rights_at(path) if path else grants.rights
        if granted & _LIST and granted & int(right) == right:
            return True
        return any(self.has(parent, right) for parent, _ in node.aliases)  # the directories of its other hard links

    def require(self, node: Node, right: KeyRights) -> None:
        """Raise `AccessDenied` unless the key has a right on a node. The key is fetched again before a refusal."""
        if not self.has(node, right):
            self.refresh()
            if not self.has(node, right):
                raise AccessDenied(f"a mount needs the rights list and {right.names[0]} on {node.shown_path!r}")

    def require_listed(self, directory: Node, name: str) -> None:
        """Raise `AccessDenied` for a name in a directory where the key has some rights, but not the list right.

        The masters would create a file there, but refuse the write, which names it by inode. It would stay empty.
        """
        if not self._all_grants_may_list and self._is_unlisted(directory, name):
            self.refresh()
            if self._is_unlisted(directory, name):
                raise AccessDenied(f"a mount needs the list right on {directory.shown_path!r}")

    def _is_unlisted(self, directory: Node, name: str) -> bool:
        """Return whether `require_listed` must refuse a name. A name that leads to another grant is allowed."""
        grants = self._grants
        path = directory.cached_path()
        granted = grants.rights_at(path) if path else 0
        if not granted or granted & _LIST:
            return False
        return not grants.below(join(path, name))

    def refresh(self) -> None:
        """Fetch the key, if the mount has one."""
        requested_s = time.monotonic()
        if not self.has_key:
            return
        key = self._client.keys.own()
        if key == self._key:
            return
        info = with_key(self._info, self._client, key)
        with self._lock:
            if requested_s < self._key_requested_s or self._is_closed:  # a concurrent call may have stored a later key
                return
            if info != self._info:
                self._handover.save_mount_info(info)
                self._apply_info(info)
                self._on_change()
            self._key = key  # last, or a concurrent call could return above before `on_change` has run
            self._key_requested_s = requested_s

    def expire(self) -> None:
        """Fetch the key in the background."""
        self._wakeup.set()

    def start(self, on_change: Callable[[], None], *, has_feed: bool) -> None:
        """Start the background thread. `on_change` must make the kernel fetch all owners again."""
        self._on_change = on_change
        if self.has_key:
            threading.Thread(target=self._run, args=(has_feed,), name="dfs-mount-grants", daemon=True).start()

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
        self._wakeup.set()

    def _run(self, has_feed: bool) -> None:
        """Fetch the key after each `expire`. Poll for it after a failure, and if there is no change feed."""
        normal_pause_s = None if has_feed else POLL_S
        pause_s = normal_pause_s
        while True:
            self._wakeup.wait(pause_s)
            self._wakeup.clear()
            if self._is_closed:
                return
            try:
                self.refresh()
                pause_s = normal_pause_s
            except DfsError:
                pause_s = POLL_S

"""Applies a change of attributes to a node, in order with its other changes.

An open file has a `Content` with its uncommitted writes, and the change may be queued behind those or committed with
them (dfs.mount.data.ordered_attributes). For any other node, it is sent to the masters immediately.

dfs.mount.handlers.attributes decodes the requests for such changes. Opens and writes cause them too, because they clear
the set-id bits.
"""

import errno
from collections.abc import Mapping

from dfs.mount.cache.nodes import Node, Nodes
from dfs.mount.commit.file_commit import send_attributes
from dfs.mount.data import ordered_attributes
from dfs.mount.data.content import Content
from dfs.mount.data.object_metadata import ObjectMetadata
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.credentials import CAP_FSETID, has_capability, without_privileges
from dfs.mount.grants import MountGrants
from dfs.mount.handlers.handler import Notify, os_error
from dfs.mount.handlers.namespace import PERMISSIONS
from dfs.mount.handlers.open_files import OpenFiles
from dfs.mount.handlers.statuses import Statuses
from dfs.mount.handover.calls import CallJournal
from dfs.mount.remote.client import MountClient
from dfs.net.attributes import SET_IDS
from dfs.net.messages import KeyRights
from dfs.net.parts import PORTABLE_XATTR, NewAttributes


class AttributeChanges:
    """Thread-safe."""

    def __init__(
        self,
        client: MountClient,
        nodes: Nodes,
        statuses: Statuses,
        files: OpenFiles,
        *,
        contents: Mapping[Node, Content],
        grants: MountGrants,
        metadata: ObjectMetadata,
        calls: CallJournal,
        notify: Notify,
    ) -> None:
        self._client = client
        self._nodes = nodes
        self._statuses = statuses
        self._files = files
        self._contents = contents
        self._grants = grants
        self._metadata = metadata
        self._calls = calls
        self._notify = notify

    def set_attributes(self, node: Node, new: NewAttributes) -> None:
        """Change the attributes of any node."""
        content = self._contents.get(node)
        if content is None:
            send_attributes(self._client, self._nodes, node, new)
        elif not self._files.may_change(node) or self._grants.owners.gives_away(new):
            # The mount's access key may lack the right to this change. As part of a commit, it would then make the
            # data fail too, or be ignored. So the data goes first, and the change gets its own reply.
            content.commit()
            status = send_attributes(self._client, self._nodes, node, new)
            content.update(status, is_own=True)
        else:
            ordered_attributes.set_attributes(content, new)

    def set_object_metadata(self, node: Node, value: bytes | None, flags: int = 0) -> None:
        """Set the portable S3 metadata of a node, or remove it if `value` is None. `flags` are those of setxattr(2)."""
        # These checks fail early. Otherwise the whole file would be read to verify a value that the masters refuse.
        if node.is_in_snapshot:
            raise os_error(errno.EROFS)
        if value is not None:
            self._grants.require(node, KeyRights.WRITE)
        content = self._contents.get(node)
        is_done = self._metadata.set(node, content, value, flags)
        if not is_done:  # it is not S3 metadata, but an ordinary attribute with the same name
            self.set_attributes(node, NewAttributes(xattrs=((PORTABLE_XATTR, value),), xattr_flags=flags))
        if content is not None:
            self._files.handles.record_metadata(content)

    def drop_privileges(self, caller: k.Header, node: Node, *, unless_capable: bool = False) -> None:
        """Clear the set-id bits of a file before `caller` changes its data.

        A caller with CAP_FSETID keeps the bits. Pass `unless_capable` if the kernel has not checked for that already.
        """
        content = self._contents.get(node)
        if content is None:  # noqa: SIM108 - an expression would hide the request
            status = self._statuses.fetch(node)
        else:
            status = content.dirty_status() or content.status
        if not status.mode & SET_IDS:
            return
        if unless_capable and has_capability(caller, CAP_FSETID):
            return
        if content is not None and without_privileges(caller, status) != status.mode:
            # The whole mode is sent below. If it came from the cache, that could undo another client's chmod.
            status = self._statuses.fetch_effective(node)
        mode = without_privileges(caller, status)
        if mode != status.mode:
            with self._calls.unrecorded():  # after a crash, the next daemon derives this call from the mode again
                self.set_attributes(node, NewAttributes(mode=mode & PERMISSIONS))
            self._notify(k.invalidate_inode(node.id, with_pages=False))

"""Encodes FUSE notifications: the messages that the daemon sends without a request, mostly about the kernel's caches.

A notification has the header of a reply, with its code in place of the error number and 0 as the request ID. Each
function returns the buffers of one notification, for one writev(2).
"""

import struct
from collections.abc import Sequence
from typing import Final

from dfs.mount.fuse.protocol.constants import EXPIRE_ONLY
from dfs.mount.fuse.protocol.replies import REPLY_HEADER
from dfs.paths import encode_name
from dfs.rules.checksum import Buffer

# The codes, from `enum fuse_notify_code`:
_INVALIDATE_INODE: Final = 2
_INVALIDATE_ENTRY: Final = 3
_STORE: Final = 4
_RESEND: Final = 7
_PRUNE: Final = 9

_NO_REQUEST: Final = 0
_NO_PAGES: Final = -1  # as the offset of the pages to invalidate
_TO_THE_END: Final = 0  # as their length

_INODE_BODY: Final = struct.Struct("=Qqq")
_ENTRY_BODY: Final = struct.Struct("=QII")
_STORE_BODY: Final = struct.Struct("=QQI4x")


def resend() -> list[Buffer]:
    """Return the notification that makes the kernel resend all unanswered requests."""
    return [REPLY_HEADER.pack(REPLY_HEADER.size, _RESEND, _NO_REQUEST)]


def invalidate_inode(node: int, *, with_pages: bool) -> list[Buffer]:
    """Return the notification that invalidates the attributes of a node, and optionally its pages."""
    offset = 0 if with_pages else _NO_PAGES
    body = _INODE_BODY.pack(node, offset, _TO_THE_END)
    return [REPLY_HEADER.pack(REPLY_HEADER.size + len(body), _INVALIDATE_INODE, _NO_REQUEST), body]


def invalidated_node(notification: Sequence[Buffer]) -> int:
    """Return the node ID if a notification invalidates only attributes, and otherwise 0."""
    _, code, _ = REPLY_HEADER.unpack(notification[0])
    if code != _INVALIDATE_INODE:
        return 0
    node, offset, _ = _INODE_BODY.unpack(notification[1])
    return int(node) if offset < 0 else 0


def store(node: int, data: Buffer, offset: int = 0) -> list[Buffer]:
    """Return the notification that stores bytes of a file in the page cache, and extends its size to their end."""
    body = _STORE_BODY.pack(node, offset, len(data))
    return [REPLY_HEADER.pack(REPLY_HEADER.size + len(body) + len(data), _STORE, _NO_REQUEST), body, data]


def invalidate_entry(parent: int, name: str, flags: int = EXPIRE_ONLY) -> list[Buffer]:
    """Return the notification that expires a dentry, so that its next use causes a lookup. `flags=0` removes it."""
    encoded = encode_name(name)
    body = _ENTRY_BODY.pack(parent, len(encoded), flags) + encoded + b"\0"
    return [REPLY_HEADER.pack(REPLY_HEADER.size + len(body), _INVALIDATE_ENTRY, _NO_REQUEST), body]


def prune(nodes: Sequence[int]) -> list[Buffer]:
    """Return the notification that evicts those of the inodes that are unused. Before Linux 6.18, it gives EINVAL."""
    body = struct.pack(f"=I12x{len(nodes)}Q", len(nodes), *nodes)
    return [REPLY_HEADER.pack(REPLY_HEADER.size + len(body), _PRUNE, _NO_REQUEST), body]

"""FUSE requests and replies that many tests of the mount build or decode."""

import struct
from typing import Any

import pytest

from dfs import errors
from dfs.config import MIB
from dfs.mount.fuse import protocol as k
from dfs.mount.fuse.error_numbers import error_number
from dfs.rules import acl
from tests.support.mount.machine import Machine


def setattr_(
    valid: int, *, handle: int = 0, size: int = 0, mtime_s: int = 0, mode: int = 0, uid: int = 0, gid: int = 0
) -> Any:
    return k.SetAttributes(valid, handle, size, 0, mtime_s * 10**9, mode, uid, gid)


def names(answer: bytes) -> list[tuple[str, int]]:
    """Return the names and node IDs in a READDIRPLUS reply."""
    found, start = [], 0
    while start < len(answer):
        (node,) = struct.unpack_from("<Q", answer, start)
        (size,) = struct.unpack_from("<I", answer, start + 128 + 16)
        name = answer[start + 152 : start + 152 + size]
        found.append((name.decode(), node))
        start += k.entry_size(name, is_plus=True)
    return found


def resolve(machine: Machine, path: str) -> int:
    """Look up each component of a relative path; return the node ID, or 0."""
    node = k.ROOT
    for name in path.split("/"):
        node = k.node_of(machine.ask(k.Lookup(name), node))
    return node


def stat(machine: Machine, node: int) -> dict[str, int]:
    fields = struct.unpack_from("=QQQqqqIIIII", machine.ask(k.GetAttributes(0, 0), node), 16)
    inode, size, blocks, _, seconds, _, _, rest_ns, _, mode, links = fields
    mtime_ns = seconds * 10**9 + rest_ns
    return {"inode": inode, "size": size, "blocks": blocks, "mtime_ns": mtime_ns, "mode": mode, "links": links}


def read(machine: Machine, handle: int) -> bytes:
    return machine.ask(k.Read(handle, 0, MIB))


def errno_of(machine: Machine, body: Any, node: int = k.ROOT) -> int:
    with pytest.raises((OSError, errors.DfsError)) as raised:
        machine.ask(body, node)
    return error_number(raised.value)


def acl_of(mode: int, *, is_extended: bool = False) -> bytes:
    group = [(acl.USER, 7, 5), (acl.OWNING_GROUP, 0, 0), (acl.MASK, mode >> 3 & 7, 0)]
    entries = [(acl.OWNER, mode >> 6 & 7, 0), *(group if is_extended else [(acl.OWNING_GROUP, mode >> 3 & 7, 0)])]
    return acl.VERSION + b"".join(struct.pack("<HHI", *entry) for entry in [*entries, (acl.OTHERS, mode & 7, 0)])

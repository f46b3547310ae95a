"""Conversion of nodes to the `FileStatus` records of replies."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from dfs.master.state.content.extents import count as extent_count
from dfs.master.state.tree.nodes import File, Node
from dfs.net.parts import SIZE_TOTAL_MAX, SYSTEM_XATTRS, FileStatus, Kind, saturated
from dfs.net.stamps import PAST_XATTR
from dfs.paths import INODE_MARK

_SYSTEM_START: Final = (SYSTEM_XATTRS,)
_SYSTEM_END: Final = (SYSTEM_XATTRS.replace(".", "/"),)  # the least name after those that have the prefix


def status_of(path: str, node: Node, *, with_xattrs: bool = False) -> FileStatus:
    [status] = statuses_of(((path, node),), with_xattrs=with_xattrs)
    if status.stored_size > SIZE_TOTAL_MAX:  # keeps the fields of stat(2) within 63 bits
        return replace(status, size=min(status.size, SIZE_TOTAL_MAX), stored_size=SIZE_TOTAL_MAX)
    return replace(status, link_count=0) if path.startswith(INODE_MARK) else status


def status_below(root: Node, names: Sequence[str]) -> FileStatus | None:
    """Return the status at the components `names` below `root`, with an empty path, or None if nothing is there.

    At a symbolic link on the way, return its status instead, with the remaining components as path.
    """
    node = root
    for depth, name in enumerate(names):
        if isinstance(node, File):
            return status_of("/".join(names[depth:]), node) if node.attributes.link else None
        if (child := node.entries.get(name)) is None:
            return None
        node = child
    return status_of("", node)


def statuses_of(entries: Iterable[tuple[str, Node]], *, with_xattrs: bool = False) -> Iterator[FileStatus]:
    """Yield the status of each (path, node).

    This is the hot loop of directory listings. Spelling out the positional arguments in both branches takes a third
    less time than unpacking a tuple of the common ones.
    """
    for path, node in entries:
        attrs, time_us = node.attributes, node.mtime_us
        xattrs = attrs.xattrs
        if xattrs and not with_xattrs and not (len(xattrs) == 1 and xattrs[0][0].startswith(SYSTEM_XATTRS)):
            xattrs = xattrs[bisect_left(xattrs, _SYSTEM_START) : bisect_left(xattrs, _SYSTEM_END)]
        elif xattrs and with_xattrs:
            xattrs = tuple([xattr for xattr in xattrs if xattr[0] != PAST_XATTR])
        if isinstance(node, File):
            size, goal = node.size, attrs.replication
            yield FileStatus(
                path,
                Kind.FILE,
                size or len(attrs.link),
                size * goal,
                time_us // 1000,
                node.inode,
                node.version,
                goal,
                extent_count(node.extents),
                0,
                0,
                attrs.mode,
                attrs.uid,
                attrs.gid,
                time_us,
                node.ctime_us,
                attrs.link,
                xattrs,
                node.link_count,
                node.mtime_rest_ns,
                node.hole_size,
            )
        else:
            size, stored_size = node.size, node.stored_size
            if stored_size > SIZE_TOTAL_MAX:
                size, stored_size = saturated(size), saturated(stored_size)
            yield FileStatus(
                path,
                Kind.DIRECTORY,
                size,
                stored_size,
                time_us // 1000,
                node.inode,
                0,
                0,
                0,
                node.file_count,
                node.directory_count,
                attrs.mode,
                attrs.uid,
                attrs.gid,
                time_us,
                node.ctime_us,
                attrs.link,
                xattrs,
                1,
                node.mtime_rest_ns,
            )

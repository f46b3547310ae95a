"""Queries about the content of files."""

from collections.abc import Iterable, Iterator
from contextlib import suppress

from dfs import errors
from dfs.master.state.content import extent_tree, extents
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.statuses import status_of
from dfs.master.state.tree.detached import is_detached
from dfs.master.state.tree.file_walk import WalkPage, visible_after, walk_page
from dfs.master.state.tree.nodes import Directory, File, Node
from dfs.master.state.tree.tails import TailRecord
from dfs.master.state.views import Extent, ExtentsView
from dfs.net import messages as m
from dfs.paths import shown

LOOKUPS_MAX = 50_000  # names that one page looks up along paths, which takes about 20 ms


def is_held(parts: StateParts, file: File) -> bool:
    """Whether a file has a held revision, or extends one by record appends. Other changes invalidate its readers."""
    if not parts.holds:
        return False
    history = parts.tails.histories.get(file.inode)
    oldest = history.revisions[0] if history is not None and file.version in history.revisions else file.version
    return parts.holds.until_ms(file.inode, oldest) > parts.clock_ms


def require_content(path: str, file: File) -> None:
    """Raise `InvalidArgument` for a symbolic link, FIFO, socket or device, none of which has content."""
    if not file.attributes.is_regular:
        raise errors.InvalidArgument(
            f"{shown(path)} is a symbolic link, FIFO, socket or device; only regular files have content"
        )


def regular_file(parts: StateParts, path: str) -> File:
    """Return the record of a regular file. Callers must not modify it."""
    node = parts.find(path, is_browsing=True)
    if isinstance(node, Directory):
        raise errors.IsADirectory(f"{shown(path)} is a directory")
    require_content(path, node)
    return node


def extent_window(parts: StateParts, path: str, first_extent: int, count: int, revision: int) -> ExtentsView:
    """Return up to `count` extents of a file from index `first_extent`; `revision` 0 accepts any revision."""
    check_limit(count, m.LOCATE_EXTENTS_MAX)
    if first_extent < 0:
        raise errors.InvalidArgument(f"extent index must not be negative, got {first_extent}")
    node = regular_file(parts, path)
    if revision and not parts.tails.is_prefix(node, revision):
        raise errors.Conflict(
            f"{shown(path)} changed: expected version {revision}, found {node.version}; read it again from the start"
        )
    first_offset, found = extent_tree.window(parts.chunks.pages.root(node.extents, node.size), first_extent, count)
    has_more = first_extent + count < extents.count(node.extents)
    return ExtentsView(status_of(path, node), first_offset, found, has_more)


def names_of(parts: StateParts, path: str) -> list[str]:
    """Return `path`, and the other names of the file at that path if it has hard links."""
    with suppress(errors.DfsError):
        return [path, *(alias.path for alias in parts.namespace.look(path, with_aliases=True).aliases)]
    return [path]


def walk_files(parts: StateParts, path: str, after: str, extents_told: int, limit: int) -> WalkPage:
    """Return a page of the files at and below `path`; see dfs.master.state.tree.file_walk."""
    return walk_page(parts.find(path), after, extents_told, limit, parts.chunks.pages)


def content_below(parts: StateParts, path: str, after: str) -> Iterator[tuple[str, Node, tuple[Extent, ...] | None]]:
    """Yield (relative path, node, extents) for each entry below a directory, resuming after `after`.

    The extents are None if the file has too many for one reply, has an open tail chunk, or has a hole. The caller
    must consume a bounded number of entries and apply no command while iterating.
    """
    root = parts.find(path, is_browsing=True)
    tails, above = parts.tails, path.rstrip("/")
    if isinstance(root, File):
        raise errors.NotADirectory(f"{shown(path)} is a file")
    return (
        (name, node, _few_extents(parts.chunks, node, tails.at(f"{above}/{name}")) if isinstance(node, File) else ())
        for name, node in visible_after(root, after)
    )


def contents_of(parts: StateParts, paths: Iterable[str]) -> Iterator[tuple[str, Node, tuple[Extent, ...] | None]]:
    """Yield (path, node, extents) for each of `paths` that is a directory or a regular file.

    The extents are None if the file has too many for one reply, has an unsealed chunk, or has a hole.
    """
    for path in paths:
        parts.require_settled(path, is_shallow=True, skips_sweeps=True)
        if is_detached(path):
            raise errors.InvalidName(f"{shown(path)}: a batch cannot address files by inode")
        try:
            node = parts.find(path, is_browsing=True)
        except errors.NotFound, errors.NotADirectory:
            continue
        if isinstance(node, File) and not node.attributes.is_regular:
            continue  # the client resolves each symbolic link with a separate request
        yield (
            path,
            node,
            _few_extents(parts.chunks, node, parts.tails.at(path)) if isinstance(node, File) else (),
        )


def _few_extents(chunks: ChunkMap, file: File, tail: TailRecord | None) -> tuple[Extent, ...] | None:
    if tail is not None or extents.count(file.extents) > m.LOCATE_FILE_EXTENTS_MAX:
        return None
    found = extent_tree.window(chunks.pages.root(file.extents, file.size), 0, m.LOCATE_FILE_EXTENTS_MAX)[1]
    return None if any(extent.handle == extents.HOLE for extent in found) else found


def check_limit(limit: int, limit_max: int) -> None:
    if not 1 <= limit <= limit_max:
        raise errors.InvalidArgument(f"page size must be between 1 and {limit_max}, got {limit}")

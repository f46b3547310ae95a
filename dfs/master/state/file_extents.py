"""Read and change the extents of a file by byte range, whichever form its extent list has.

From feature level 3 on, a list that is created or changed is stored in pages if it has more than `PAGE_MAX` extents. A
long flat list from an earlier level is converted by its first change.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from dfs.errors import LimitExceeded
from dfs.master.state import error_texts
from dfs.master.state.content import extent_tree, extents
from dfs.master.state.content.chunkmap import ChunkMap
from dfs.master.state.content.extent_tree import PAGE_MAX, Page, Piece
from dfs.master.state.content.extents import Packable
from dfs.master.state.levels import LEVEL_EXTENT_PAGES
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.nodes import File
from dfs.master.state.views import Extent
from dfs.paths import shown

EXTENTS_TOTAL_MAX: Final = 100_000_000  # in the pages of all files; about 4 GB of memory on each master


def extents_in(chunks: ChunkMap, file: File, start: int = 0, stop: int | None = None) -> Iterator[tuple[int, Extent]]:
    """Yield (file offset, extent) for the bytes [`start`, `stop`) of a file, clipped to that range."""
    root = chunks.pages.root(file.extents, file.size)
    stop = file.size if stop is None else stop
    for offset, extent in extent_tree.extents_from(root, extent_tree.position_of(root, start)):
        if max(offset, start) >= stop:
            return
        yield max(offset, start), extent_tree.clip(extent, offset, start, stop)


def pieces_of(chunks: ChunkMap, file: File, start: int = 0, stop: int | None = None) -> list[Piece]:
    """Return the bytes [`start`, `stop`) of a file for `replace_range`, as extents and shared pages."""
    return extent_tree.cut(chunks.pages.root(file.extents, file.size), start, file.size if stop is None else stop)


def is_shared(chunks: ChunkMap, file: File, offset: int) -> bool:
    """Whether a copy or a snapshot shares the page that holds the extent at `offset`. False for a flat list."""
    page, own = chunks.pages.root(file.extents, file.size), file.link_count
    while sum(page.references.values()) <= own:
        for child in page.children:
            if offset < child.size:
                break
            offset -= child.size
        else:
            return False
        page, own = child, 1
    return True


def has_revision(file: File, revision: int) -> bool:
    """Whether `revision` names the current content of a file. Older clients may know it by its layout revision."""
    return revision == file.version or revision == extents.layout_revision(file.extents) > file.version


def count_after(chunks: ChunkMap, file: File, start: int, stop: int, added: int) -> int:
    """Return the number of extents that a file has after [`start`, `stop`) is replaced by `added` extents."""
    root = chunks.pages.root(file.extents, file.size)
    before = extent_tree.position_of(root, start - 1) + 1 if start else 0
    return before + added + root.count - extent_tree.position_of(root, stop)


def exceeds_file_limit(parts: StateParts, count: int) -> bool:
    """Whether `count` extents are too many for one file. There is no such limit from feature level 3 on."""
    return parts.level < LEVEL_EXTENT_PAGES and count > extents.EXTENTS_MAX


def require_room(parts: StateParts, path: str, file: File | None, count: int) -> None:
    """Raise `LimitExceeded` unless a file may have `count` extents. A list may always shrink."""
    if exceeds_file_limit(parts, count):
        raise LimitExceeded(error_texts.TOO_MANY_EXTENTS(path=shown(path), count=count, limit=extents.EXTENTS_MAX))
    if count <= PAGE_MAX or (file is not None and count < extents.count(file.extents)):
        return
    if max(count, parts.chunks.pages.extent_count) > EXTENTS_TOTAL_MAX:
        raise LimitExceeded(
            f"{shown(path)}: the file system would exceed its limit of {EXTENTS_TOTAL_MAX} extents, which bounds the "
            "masters' memory; merge extents with `dfs compact`, or delete fragmented files and their snapshots"
        )


def replace_range(
    parts: StateParts,
    file: File,
    start: int,
    stop: int,
    pieces: Sequence[Piece],
    *,
    is_same_content: bool = False,
    is_record_append: bool = False,
) -> None:
    """Replace the bytes [`start`, `stop`) of a file by `pieces`, whose chunks must be in the chunk map. Never fails.

    This sets the file's extents, size and hole size, and updates the chunk references. The caller is responsible for
    the revision, the times, the directory totals and the hard links. Unless the range ends the file, `pieces` must have
    its length.

    `is_same_content` means that the file keeps its revision. The list then gets a new layout revision, because extent
    indexes change. A small file that has one extent before and after keeps its compact form instead: a client cannot
    mistake that extent for another. Record append keeps the layout revision, because readers continue across it.
    """
    chunks = parts.chunks
    count = count_after(chunks, file, start, stop, extent_tree.count_of(pieces))
    layout_revision = extents.layout_revision(file.extents) if is_record_append else 0
    if is_same_content and max(count, extents.count(file.extents)) > 1:
        layout_revision = parts.namespace.allocate_id()
    is_paged = parts.level >= LEVEL_EXTENT_PAGES and (count > PAGE_MAX or layout_revision > 0)
    if not is_paged and not extents.is_paged(file.extents):
        _splice(parts, file, start, stop, _flattened(pieces))
        return
    if is_paged and not layout_revision and _overwrite_in_leaf(parts, file, start, stop, pieces):
        return
    joined = [*pieces_of(chunks, file, 0, start), *pieces, *pieces_of(chunks, file, stop)]
    _release(parts, file, file.extents, file.size)
    if is_paged:
        root = extent_tree.build(joined)
        file.extents = chunks.pages.store(root, file.replication, chunks, layout_revision)
        file.size, file.hole_size = root.size, root.hole_size
    else:
        file.extents, file.size, file.hole_size = extents.EMPTY, 0, 0
        _splice(parts, file, 0, 0, _flattened(joined))


def _overwrite_in_leaf(parts: StateParts, file: File, start: int, stop: int, pieces: Sequence[Piece]) -> bool:
    """Apply an overwrite that changes only one leaf, which no other file shares. Return False for any other change.

    This is the fast path for small writes. It does not visit the other extents of the leaf or the siblings of any page.
    """
    new = [piece for piece in pieces if not isinstance(piece, Page)]
    if not extents.is_paged(file.extents) or len(new) < len(pieces):
        return False
    if not 0 < stop - start == sum([length for _, _, length in new]):
        return False
    pages = parts.chunks.pages
    path, offset = extent_tree.path_to(pages.root(file.extents, file.size), start)
    leaf, end = path[-1], offset + stop - start
    if end > leaf.size or not pages.is_exclusive(path, file.replication):
        return False
    split = extents.split(leaf.records, leaf.size, offset, end)
    if not extent_tree.PAGE_MIN <= leaf.count - len(split.removed) + len(_middle(split, new)) <= PAGE_MAX:
        return False
    file.extents = pages.replace_leaf(path, _spliced(parts, file, split, new))
    return True


def page_if_long(parts: StateParts, file: File, content: Sequence[Packable]) -> None:
    """Move the extents of a new file, `content`, into pages if they are many. The pages take over its references."""
    if parts.level >= LEVEL_EXTENT_PAGES and extents.count(file.extents) > PAGE_MAX:
        root = extent_tree.build(extent_tree.pages_of(content))
        file.extents = parts.chunks.pages.store(root, file.replication, None)


def _flattened(pieces: Sequence[Piece]) -> list[Packable]:
    found: list[Packable] = []
    for piece in pieces:
        if isinstance(piece, Page):
            found += (extent for _, extent in extent_tree.extents_from(piece, 0))
        else:
            found.append(piece)
    return found


def _splice(parts: StateParts, file: File, start: int, stop: int, new: Sequence[Packable]) -> None:
    """Replace a range of a flat list."""
    split = extents.split(file.extents, file.size, start, stop)
    records = file.extents = _spliced(parts, file, split, new)
    file.size = extents.end(records) if records else 0
    if len(records) == extents.RECORD.size:
        middle = _middle(split, new)
        handle = middle[0][0] if middle else extents.RECORD.unpack(records)[0]  # prefer the chunk map's key object
        chunk = parts.chunks.view(handle)
        if chunk is not None and chunk.length == file.size:
            file.extents = handle


def _middle(split: extents.Split, new: Sequence[Packable]) -> list[Packable]:
    return [*([split.before] if split.before else []), *new, *([split.after] if split.after else [])]


def _spliced(parts: StateParts, file: File, split: extents.Split, new: Sequence[Packable]) -> bytes:
    """Return the records with `new` in place of the split range. Update the chunk references and the file's hole size.

    Extents that are only partly replaced keep a reference to their chunk.
    """
    middle = _middle(split, new)
    for handle, _, _ in middle:
        if handle != extents.HOLE:
            parts.chunks.reference(handle, file.replication)
    if split.removed:
        removed = extents.pack(split.removed)
        _release(parts, file, removed, extents.end(removed))
    file.hole_size += extents.holes_in(middle) - extents.holes_in(split.removed)
    return split.head + extents.pack(middle, extents.end(split.head) if split.head else 0) + split.tail


def _release(parts: StateParts, file: File, packed: bytes, size: int) -> None:
    parts.release(File(file.inode, file.version, file.mtime_us, file.ctime_us, file.attributes, size, packed))

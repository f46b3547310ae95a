"""Find the chunks to which erasure policies apply. Pure; it runs in a forked child of the leader."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from dfs import paths
from dfs.master.state.content import extents
from dfs.master.state.content.extent_tree import Page
from dfs.master.state.parts import StateParts
from dfs.master.state.tree.nodes import Directory, File, Node, node_below
from dfs.master.state.tree.sharing import Visited
from dfs.rules.ids import ChunkHandle, allocated_ms

MEMBER_SIZE_MIN: Final = 1024 * 1024  # a smaller chunk is not worth the memory of a group, and is packed first
AGE_CHECKS: Final = 8  # surveys of an unchanged state within a policy's delay


def member_size_min(chunk_size: int) -> int:
    return min(MEMBER_SIZE_MIN, chunk_size // 4)


def coverage_fingerprint(parts: StateParts, wall_ms: int) -> object:
    """Return a value that changes whenever the coverage may."""
    if not parts.uses_erasure:
        return None
    delays_ms = sorted({policy.after_ms for policy in parts.erasure_policies.values()} - {0})
    return parts.now_us, len(parts.chunks.inline), [wall_ms * AGE_CHECKS // delay_ms for delay_ms in delays_ms]


class Claim(NamedTuple):
    """The path of a chunk's policy, and whether the policy's delay has passed."""

    path: str
    is_due: bool


class Coverage:
    """`claims` has the chunks of live files and snapshots under a policy, in file order.

    A shared chunk gets the deepest policy of its live files, or else of its snapshots.
    """

    def __init__(self, parts: StateParts, wall_ms: int) -> None:
        self._parts, self._wall_ms = parts, wall_ms
        self._visited, self._pages = Visited(), set[int]()
        self.claims: dict[ChunkHandle, Claim] = {}
        ordered = sorted(parts.erasure_policies, key=lambda path: (-len(paths.split(path)), path))
        for path in ordered:
            for tree in parts.keeper.name(path):  # its files, and their old versions
                self._claim(path, tree)
        for path in ordered:
            for directory, _, _, root in parts.snapshots.roots():
                if paths.overlap(directory, path):
                    self._claim(path, node_below(root, paths.split(path)[len(paths.split(directory)) :]))

    def unclaimed_members(self) -> set[ChunkHandle]:
        """Return the members of erasure groups that live files use, and to which no policy applies. Call it once."""
        used = (handle for _, handle in self._uses(self._parts.namespace.root))
        return {handle for handle in used if handle not in self.claims and self._parts.chunks.group_of(handle)}

    def small_chunks(self, size_min: int) -> dict[ChunkHandle, str]:
        """Return the chunks that would be coded now if they were larger, with the paths of their policies."""
        found = {}
        for handle, claim in self.claims.items():
            chunk, code = self._parts.chunks.view(handle), self._parts.erasure_policies[claim.path].code
            if chunk is None or chunk.is_inline or chunk.group is not None:
                continue
            if claim.is_due and chunk.length < size_min and code.covers(chunk.replication):
                found[handle] = claim.path
        return found

    def _claim(self, path: str, tree: Node | None) -> None:
        """Compaction writes old data to new chunks, so the chunks of an old file are due whatever their age."""
        if not isinstance(tree, Directory):
            return
        parts, after_ms = self._parts, self._parts.erasure_policies[path].after_ms
        written_by_ms = parts.clock_at(self._wall_ms) - after_ms
        changed_by_us = 1000 * (parts.calendar_at(self._wall_ms) - after_ms)
        due, young = Claim(path, is_due=True), Claim(path, is_due=False)
        for file, handle in self._uses(tree):
            is_due = not after_ms or file.ctime_us <= changed_by_us or allocated_ms(handle) <= written_by_ms
            self.claims.setdefault(handle, due if is_due else young)

    def _uses(self, tree: Directory) -> Iterator[tuple[File, ChunkHandle]]:
        """Yield the chunks of a tree, except those of shared records and pages that were visited before."""
        for files in self._visited.files(tree):
            for file in files:
                if extents.is_paged(file.extents):
                    handles = self._page_handles(self._parts.chunks.pages.root(file.extents, file.size))
                else:
                    handles = extents.handles(file.extents)
                yield from ((file, handle) for handle in handles)

    def _page_handles(self, page: Page) -> Iterator[ChunkHandle]:
        if page.number not in self._pages:
            self._pages.add(page.number)
            yield from extents.handles(page.records)
            for child in page.children:
                yield from self._page_handles(child)

"""Fetch the differences that the masters compute, one page at a time."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from msgspec.structs import replace

from dfs.client.rpc.paging import paged
from dfs.net import messages as m
from dfs.net.parts import FileStatus


class Ask(Protocol):
    def __call__[T: m.Message](self, message: m.Message, reply: type[T]) -> T: ...


@dataclass(frozen=True, slots=True)
class MasterDiffer:
    """A `Differ` for the trees at the paths `old` and `new`."""

    ask: Ask
    old: str
    new: str
    with_versions: bool = False

    def __call__(self, pairs: Sequence[m.DirectoryPair]) -> Iterator[m.Difference]:
        start, after = 0, ""
        while start < len(pairs):
            reply = self._page(pairs[start : start + m.DIFF_PAIRS_MAX], after)
            yield from (replace(found, pair=start + found.pair) for found in reply.differences)
            start, after = start + reply.pair_count, reply.after

    def roots(self) -> tuple[FileStatus, FileStatus]:
        return self._page((), "").roots

    def _page(self, pairs: Sequence[m.DirectoryPair], after: str) -> m.DiffDirectoriesReply:
        request = m.DiffDirectories(self.old, self.new, tuple(pairs), after, self.with_versions)
        return self.ask(request, m.DiffDirectoriesReply)


def changed_ranges(ask: Ask, request: m.DiffFile) -> Iterator[m.ChangedRange]:
    """Yield the ranges of all pages in order."""
    for reply in paged(ask, request, m.DiffFileReply):
        yield from reply.ranges

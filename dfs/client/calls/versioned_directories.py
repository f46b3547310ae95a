"""Find the versioned directories of a cluster."""

from collections.abc import Callable, Iterator
from typing import Any

from dfs.client.rpc.paging import paged
from dfs.net import messages as m

type Ask = Callable[[m.Message, type[Any]], Any]


def list_roots(ask: Ask, path: str, *, is_effective: bool) -> Iterator[m.VersioningStatus]:
    """Yield the versioned directories at and below a path, or with `is_effective` the one at or above it."""
    for reply in paged(ask, m.ListVersioning(path, "", is_effective), m.ListVersioningReply):
        yield from reply.entries

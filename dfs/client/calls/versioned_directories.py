"""Find the versioned directories of a cluster, which may be too old to have any."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from dfs.client.rpc.paging import paged
from dfs.errors import Unsupported
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL_VERSIONS

type Ask = Callable[[m.Message, type[Any]], Any]


def versions_unsupported(what: str = "file versions", level: int = LEVEL_VERSIONS) -> Unsupported:
    return Unsupported(f"{what} need feature level {level}; upgrade all nodes, then run `dfs admin finish-upgrade`")


def list_roots(ask: Ask, path: str, *, is_effective: bool) -> Iterator[m.VersioningStatus]:
    """Yield the versioned directories at and below a path, or with `is_effective` the one at or above it."""
    with suppress(Unsupported):  # masters of an earlier release have none
        for reply in paged(ask, m.ListVersioning(path, "", is_effective), m.ListVersioningReply):
            yield from reply.entries

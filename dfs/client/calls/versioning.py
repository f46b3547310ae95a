"""Find the versioned directories of a cluster, which may be too old to have any."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, TypeAlias

from dfs.errors import Unsupported
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL_VERSIONS

Ask: TypeAlias = Callable[[m.Message, type[Any]], Any]


def versions_unsupported(what: str = "file versions", level: int = LEVEL_VERSIONS) -> Unsupported:
    return Unsupported(f"{what} need feature level {level}; upgrade all nodes, then run `dfs admin finish-upgrade`")


def list_roots(ask: Ask, path: str, *, is_effective: bool) -> Iterator[m.VersioningStatus]:
    """Yield the versioned directories at and below a path, or with `is_effective` the one at or above it."""
    after = ""
    while True:
        try:
            reply: m.ListVersioningReply = ask(m.ListVersioning(path, after, is_effective), m.ListVersioningReply)
        except Unsupported:  # masters of an earlier release have none
            return
        yield from reply.entries
        if not reply.has_more:
            return
        after = reply.entries[-1].path

"""Find the versioned directories of a cluster."""

from collections.abc import Iterator

from dfs.client.calls.grants import Ask, across_grants
from dfs.net import messages as m


def list_roots(ask: Ask, path: str, *, is_effective: bool) -> Iterator[m.VersioningStatus]:
    """Yield the versioned directories at and below a path, or with `is_effective` the one at or above it."""
    return across_grants(ask, m.ListVersioning(path, "", is_effective), m.ListVersioningReply)

"""The client API for versioned directories."""

from __future__ import annotations

from collections.abc import Iterator

from dfs import paths
from dfs.client.rpc.masters import Caller
from dfs.errors import Unsupported
from dfs.feature_level import LEVEL_VERSIONS
from dfs.net import messages as m
from dfs.paths import AnyPath


def versions_unsupported() -> Unsupported:
    return Unsupported(
        f"file versions need feature level {LEVEL_VERSIONS}; upgrade all nodes, then run `dfs admin finish-upgrade`"
    )


class Versioning(Caller):
    """Versioned directories, available as `DfsClient.versioning`."""

    def set(
        self,
        path: AnyPath,
        state: m.VersioningState | None = None,
        *,
        keep_s: int | None = None,
        keep_count: int | None = None,
        enable_locks: bool = False,
        retention: m.DefaultRetention | None = None,
        bypass: bool = False,
        inode: int = 0,
    ) -> m.VersioningStatus:
        """Change the settings of a directory that are not None; raise `Conflict` if its state does not permit that.

        Locks cannot be disabled again, and a `retention` enables them. Weakening it raises `NotPermitted` without
        `bypass`, for which an access key needs the govern right. A nonzero `inode` is a precondition.
        """
        if not self._has_feature_level(LEVEL_VERSIONS):
            raise versions_unsupported()
        fields = paths.normalise(path), state, keep_s, keep_count, enable_locks, retention, bypass, inode
        return self._change(lambda call: m.SetVersioning(call, *fields), m.ListVersioningReply).entries[0]

    def effective(self, path: AnyPath) -> m.VersioningStatus | None:
        """Return the versioned directory at or above a path, which need not exist, or None."""
        return next(self._pages(path, is_effective=True), None)

    def list(self, path: AnyPath = "/") -> Iterator[m.VersioningStatus]:
        """Yield the versioned directories at and below a path, sorted by path."""
        yield from self._pages(path, is_effective=False)

    def _pages(self, path: AnyPath, *, is_effective: bool) -> Iterator[m.VersioningStatus]:
        path, after = paths.normalise(path), ""
        while True:
            try:
                reply = self._ask(m.ListVersioning(path, after, is_effective), m.ListVersioningReply)
            except Unsupported:  # masters of an earlier release have none
                return
            yield from reply.entries
            if not reply.has_more:
                return
            after = reply.entries[-1].path

"""The client API for directory quotas."""

from collections.abc import Iterator

from dfs import paths
from dfs.client.calls.grants import across_grants
from dfs.client.rpc.masters import Caller
from dfs.errors import InvalidArgument
from dfs.net import messages as m
from dfs.net.parts import QuotaStatus


class Quotas(Caller):
    """Directory quotas, available as `DfsClient.quotas`.

    A quota limits a tree's number of files and directories (`names`) or its bytes including replicas (`stored_size`).
    """

    def set(self, path: str, *, names: int | None = None, stored_size: int | None = None) -> QuotaStatus:
        """Set one or both limits; None leaves a limit unchanged. A limit below current usage only blocks growth."""
        for limit in (names, stored_size):
            if limit is not None and limit < 1:
                raise InvalidArgument(f"a quota of {limit} would allow nothing; clear it, or set at least 1")
        if names is None and stored_size is None:
            raise InvalidArgument("a quota needs a limit on the number of entries, on the stored bytes, or both")
        return self._set(path, -1 if names is None else names, -1 if stored_size is None else stored_size)

    def clear(self, path: str, *, names: bool = True, stored_size: bool = True) -> QuotaStatus:
        """Remove the selected limits, by default both."""
        return self._set(path, 0 if names else -1, 0 if stored_size else -1)

    def _set(self, path: str, names: int, stored_size: int) -> QuotaStatus:
        path = paths.normalise(path)
        return self._change(lambda call: m.SetQuota(call, path, names, stored_size), m.QuotaReply).quota

    def list(self, path: str = "/") -> Iterator[QuotaStatus]:
        """Yield the quotas of a directory and of all directories below it, sorted by path."""
        yield from self._pages(path, is_effective=False)

    def effective(self, path: str) -> Iterator[QuotaStatus]:
        """Yield the quotas that apply to a path: its own and those of its ancestors."""
        yield from self._pages(path, is_effective=True)

    def _pages(self, path: str, *, is_effective: bool) -> Iterator[QuotaStatus]:
        return across_grants(self._ask, m.ListQuotas(paths.normalise(path), "", is_effective), m.ListQuotasReply)

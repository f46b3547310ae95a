"""Delete file versions and delete markers."""

from collections.abc import Iterator
from functools import partial
from itertools import batched, takewhile
from typing import Final

from dfs import paths
from dfs.client.calls.batches import delete_all
from dfs.client.calls.versions import Version
from dfs.client.core import core_of
from dfs.client.namespace import NamespaceCalls
from dfs.client.versioning.lookup import by_name, history, root_of, roots_below, with_id
from dfs.client.versioning.report import VersionsReport
from dfs.client.write.upload import NO_CALL
from dfs.errors import DfsError, InvalidArgument
from dfs.net import messages as m

BATCH_MAX: Final = 250  # versions per command, so that the masters' other clients do not wait long


class Removal:
    """One call of `Versioning.remove`."""

    def __init__(self, client: NamespaceCalls, *, skip_trash: bool, bypass: bool) -> None:
        self._client, self._options, self._report = client, (skip_trash, bypass), VersionsReport()

    def of_one(self, path: str, version_id: str) -> VersionsReport:
        version = with_id(self._client, path, version_id)
        if version.stamp is None:
            command = "dfs snapshot rm" if version.snapshot else "dfs trash empty ID"
            raise InvalidArgument(f"{paths.shown(version_id)} is not a file version; `{command}` deletes it")
        root = root_of(self._client, version.path)
        self._delete([version], len(paths.split(root.path)) if root else 0, only_old=False)
        return self._report

    def of_old(self, path: str) -> VersionsReport:
        """Delete the contents first. A marker stays while an older version does, or that would seem to be current."""
        contents = (it for name in self._names(path) for it in name if not it.is_marker and not it.is_latest)
        markers = (it for name in self._names(path) for it in takewhile(lambda one: one.is_marker, name))
        for versions in contents, markers:
            for batch in batched(versions, BATCH_MAX):
                self._delete(list(batch), 0, only_old=True)
        if not paths.split_snapshot(path):
            for top in [path] if root_of(self._client, path) else roots_below(self._client, path):
                self._forget(top)
        return self._report

    def _forget(self, top: str) -> None:
        """Delete the records of former directories and links, which count towards name quotas."""
        after, has_more = "", True
        while has_more:
            request = partial(m.ForgetPast, path=top, after=after, bypass=self._options[1])
            reply = core_of(self._client).change(request, m.TreeStepReply)
            after, has_more = reply.after, reply.has_more

    def _names(self, path: str) -> Iterator[Iterator[Version]]:
        """Yield the versions of each name, oldest first."""
        for versions in by_name(history(self._client, path, recursive=True)):
            yield reversed(list(versions))

    def _delete(self, batch: list[Version], root_depth: int, *, only_old: bool) -> None:
        entries = tuple(m.DeletedVersion(it.path, version_id=it.version_id) for it in batch)
        request = m.DeleteVersions(NO_CALL, entries, root_depth, *self._options, only_old)
        for version, outcome in zip(batch, delete_all(core_of(self._client).change, request), strict=True):
            if isinstance(outcome, DfsError):
                self._report.failures.append((version.path, outcome))
            else:
                self._report.removed_count += 1
                self._report.removed_size += version.status.size if version.status else 0

"""A directory in one of the two clusters, and the queries about its snapshots."""

from dfs import paths
from dfs.client import DfsClient
from dfs.client.core import core_of
from dfs.client.diff.pages import MasterDiffer
from dfs.client.diff.trees import by_path
from dfs.client.rpc.paging import paged
from dfs.errors import AccessDenied, DfsError, InvalidName, LinkLoop, NotADirectory, NotFound
from dfs.mirror.history import History
from dfs.mirror.plan import is_equal
from dfs.net import messages as m
from dfs.net.parts import FileStatus


class Site:
    """`role` is "source" or "target". Comparisons include old file versions."""

    def __init__(self, client: DfsClient, directory: paths.AnyPath, role: str) -> None:
        self.client, self.core, self.directory = client, core_of(client), paths.normalise(directory)
        try:
            client.cluster_status()
        except DfsError as error:  # both clusters may have the same name
            raise type(error)(f"{role}: {error.message}", **error.details) from None

    def path(self, snapshot: str) -> str:
        return self.client.snapshots.path(self.directory, snapshot)

    def differ(self, old: str, new: str) -> MasterDiffer:
        """Compare two snapshots. If `old` is "", only empty directories can be compared with `new`."""
        return MasterDiffer(self.core.ask, self.path(old or new), self.path(new), with_versions=True)

    def status(self, snapshot: str, relative: str) -> FileStatus | None:
        """Return the status of an entry of a snapshot, or None if the path leads nowhere."""
        try:
            return self.core.entry(paths.join(self.path(snapshot), relative))
        except NotFound, NotADirectory, LinkLoop, AccessDenied, InvalidName:
            return None

    def history(self) -> History:
        found: list[m.IdentifiedSnapshot] = []
        for reply in paged(self.core.ask, m.ListOrigins(self.directory), m.ListOriginsReply):
            found += reply.entries
        return History(tuple(found), reply.time_ms, reply.position, reply.is_suspect)

    def store_settings(self, stored: m.Origin | None, retention: m.Retention, max_age_s: int) -> None:
        """Give all snapshots of a mirror these settings, unless `stored` has them."""
        if stored is not None and (stored.retention, stored.max_age_s) != (retention, max_age_s):
            self.core.change(lambda call: m.SetMirror(call, self.directory, retention, max_age_s), m.ListMirrorsReply)

    def has_lost(self, position: m.Position) -> bool:
        """Return whether the cluster was restored, rolled back or replaced since it was at `position`."""
        return self.core.ask(m.ListOrigins(self.directory, earlier=position), m.ListOriginsReply).has_lost_earlier

    def versioned_below(self) -> list[m.VersioningStatus]:
        """Return the versioned directories at and below this one."""
        return [*self.client.versioning.list(self.directory)]

    def versioned_above(self) -> m.VersioningStatus | None:
        """Return the versioned directory above this one. A key sees it under the path of its own directory."""
        found = self.client.versioning.effective(self.directory)
        return None if found is None or self.versioned_below() else found

    def differs(self, old: str, new: str) -> bool:
        """Return whether two snapshots differ in anything that a pull reverts."""
        differ = self.differ(old, new)
        return _differs(*map(m.DiffEntry, differ.roots())) or any(_differs(*pair) for _, *pair in by_path(differ))

    def is_copy_of(self, snapshot: str) -> bool:
        """Return whether the live directory equals a snapshot, apart from the inodes that a restore renews."""
        differ = MasterDiffer(self.core.ask, self.path(snapshot), self.directory, with_versions=True)
        return all(old and new and is_equal(old, new) for _, old, new in by_path(differ))

    def has_rewritten(self, old: str, new: str) -> bool:
        """Return whether a file was stored again between two snapshots. `differs` misses a repaired one."""
        pairs = (pair for _, *pair in by_path(self.differ(old, new)))
        return any(
            after and after.status.version != (before.status.version if before else 0) for before, after in pairs
        )


def _differs(old: m.DiffEntry | None, new: m.DiffEntry | None) -> bool:
    return old is None or new is None or old.status.inode != new.status.inode or not is_equal(old, new)

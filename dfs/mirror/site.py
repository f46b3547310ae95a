"""A directory in one of the two clusters, and the queries about its snapshots."""

from dfs import paths
from dfs.client import DfsClient
from dfs.client.core import core_of
from dfs.client.diff.pages import MasterDiffer
from dfs.client.diff.trees import by_path
from dfs.client.rpc.paging import paged
from dfs.errors import AccessDenied, DfsError, InvalidName, LinkLoop, NotADirectory, NotFound
from dfs.mirror.entries import is_equal, is_same_file
from dfs.mirror.history import History
from dfs.net import messages as m
from dfs.net.parts import FileStatus


class Site:
    """The source or the target of a mirror. Snapshots are given by name, and comparisons include old file versions."""

    def __init__(self, client: DfsClient, directory: paths.AnyPath, role: str) -> None:
        """Check that the cluster responds. `role` is "source" or "target", and names the cluster in an error."""
        self.client = client
        self.core = core_of(client)
        self.directory = paths.normalise(directory)
        try:
            client.cluster_status()
        except DfsError as error:  # both clusters may have the same name
            raise type(error)(f"{role}: {error.message}", **error.details) from None

    def path(self, snapshot: str) -> str:
        return self.client.snapshots.path(self.directory, snapshot)

    def differ(self, old: str, new: str) -> MasterDiffer:
        """Return a `Differ` for two snapshots. If `old` is "", it can only list the directories of `new`."""
        return MasterDiffer(self.core.ask, self.path(old or new), self.path(new), with_versions=True)

    def status(self, snapshot: str, relative: str) -> FileStatus | None:
        """Return the status of an entry of a snapshot, or None if the path leads nowhere."""
        try:
            return self.core.entry(paths.join(self.path(snapshot), relative))
        except NotFound, NotADirectory, LinkLoop, AccessDenied, InvalidName:
            return None

    def history(self) -> History:
        snapshots: list[m.IdentifiedSnapshot] = []
        for reply in paged(self.core.ask, m.ListOrigins(self.directory), m.ListOriginsReply):
            snapshots += reply.entries
        return History(tuple(snapshots), time_ms=reply.time_ms, position=reply.position, is_suspect=reply.is_suspect)

    def store_settings(self, stored: m.Origin | None, retention: m.Retention, max_age_s: int) -> None:
        """Give all snapshots of a mirror these settings, unless `stored` has them."""
        if stored is None or (stored.retention == retention and stored.max_age_s == max_age_s):
            return
        self.core.change(
            lambda call: m.SetMirror(call, self.directory, retention=retention, max_age_s=max_age_s),
            m.ListMirrorsReply,
        )

    def has_lost(self, position: m.Position) -> bool:
        """Return whether the cluster was restored, rolled back or replaced since it was at `position`."""
        return self.core.ask(m.ListOrigins(self.directory, earlier=position), m.ListOriginsReply).has_lost_earlier

    def versioned_below(self) -> list[m.VersioningStatus]:
        """Return the versioned directories at and below this one."""
        return [*self.client.versioning.list(self.directory)]

    def versioned_above(self) -> m.VersioningStatus | None:
        """Return the versioned directory above this one, if any.

        Comparing paths would not work, because an access key is shown that directory under the key's own directory.
        """
        effective = self.client.versioning.effective(self.directory)
        if effective is None or self.versioned_below():  # versioned directories do not nest, so it is this one
            return None
        return effective

    def differs(self, old: str, new: str) -> bool:
        """Return whether two snapshots differ in anything that a pull reverts."""
        differ = self.differ(old, new)
        old_root, new_root = differ.roots()
        if not is_same_file(m.DiffEntry(old_root), m.DiffEntry(new_root)):
            return True
        for _, before, after in by_path(differ):
            if before is None or after is None or not is_same_file(before, after):
                return True
        return False

    def is_copy_of(self, snapshot: str) -> bool:
        """Return whether the live directory equals a snapshot, apart from the inodes that a restore renews."""
        differ = MasterDiffer(self.core.ask, self.path(snapshot), self.directory, with_versions=True)
        for _, in_snapshot, live in by_path(differ):
            if in_snapshot is None or live is None or not is_equal(in_snapshot, live):
                return False
        return True

    def has_rewritten(self, old: str, new: str) -> bool:
        """Return whether a file was stored again between two snapshots.

        `differs` misses a repaired file, which has the same content ID and attributes as before, but a new revision.
        """
        for _, before, after in by_path(self.differ(old, new)):
            old_revision = 0 if before is None else before.status.version
            if after is not None and after.status.version != old_revision:
                return True
        return False

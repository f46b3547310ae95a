"""Tells whether the *base* of an open file, the revision on which its uncommitted changes lie, can still be built on.

If not, this module saves a copy of the changes. There are two causes:

- The base is *lost* if the masters were restored from a backup that lacks it. That includes its *records*: appends that
  went directly to the file's last chunk, its *tail*, without a new revision (dfs.mount.commit.lost_revisions).
- It is *rejected* if the masters have refused a change that write-back had acknowledged (dfs.mount.write_back).
"""

from dfs import paths
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.buffers.layers import Layers
from dfs.mount.cache.nodes import Node
from dfs.mount.commit.lost_revisions import lost_error
from dfs.mount.commit.outcome import Facts, Outcome, outcome_of
from dfs.mount.commit.services import Services
from dfs.mount.remote.fencing import Scope
from dfs.mount.status import Revision, revision_of
from dfs.net.parts import Kind
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class BaseRevision:
    """The checks of one open file. The methods may ask the masters, and take the lock of the layers as needed."""

    def __init__(self, services: Services, node: Node, layers: Layers, scope: Scope) -> None:
        self._services = services
        self._node = node
        self._layers = layers
        self._scope = scope
        self.tail_serial = 0  # the number of the tail with this file's last record, or 0; comparable with revisions

    def are_records_lost(self) -> bool:
        """Return whether a restore has lost the open tail to which this file has last appended a record.

        The size does not tell, because other clients may have appended as much since. The numbers of tails and of
        revisions come from one counter. If the base is later than the tail, the check of the base covers both.
        """
        serial = self.tail_serial
        return serial > self._layers.base.version and self._services.committer.is_tail_lost(serial)

    @property
    def is_rejected(self) -> bool:
        """Whether the masters have rejected the base, or another change on which the uncommitted ones may depend."""
        write_back = self._services.client.write_back
        if write_back.is_rejected(self._layers.base.version):
            return True
        return write_back.has_unreported_rejection(self._node.inode, self._scope.sessions.ids) and self._layers.is_dirty

    def outcome(self) -> Outcome:
        """Return the outcome that the changes would have now. Ask the masters unless it is certain."""
        base = self._layers.base
        is_rejected = self.is_rejected
        if is_rejected or self.are_records_lost():
            return outcome_of(Facts(base, None, is_rejected=is_rejected, is_lost=not is_rejected, yields=None))
        return outcome_of(self._services.committer.facts(self._node.path, base))

    def require_not_lost(self) -> None:
        """Raise `Conflict` if the base is lost or rejected."""
        if self.outcome().is_stale:
            raise lost_error(self._node.shown_path)

    def require_records_not_lost(self) -> None:
        """Raise `Conflict` if records are lost, unless the commit is replaying the calls of an earlier attempt.

        The masters check only the revision that a call expects, and records do not change the revision.
        """
        if not self._services.handover.calls.pending and self.are_records_lost():
            raise lost_error(self._node.shown_path)

    def has_revision(self, revision: Revision) -> bool:
        """Ask the masters whether the file exists, and is at this revision."""
        now = self._services.committer.facts(self._node.path, self._layers.base).now
        return now is not None and revision_of(now) == revision

    def save_changes(self, *, is_superseded: bool) -> None:
        """Save a copy of the uncommitted data.

        `is_superseded`: the base is intact, but the mount is a Kubernetes volume that another pod has taken over. The
        copy then goes to the volume's parent directory, if the access key may write there. The new pod does not see it
        there, and the volume's quota does not apply.
        """
        ranges = self._written_data()
        path = self._node.shown_path
        if is_superseded:
            beside = paths.join(paths.parent(self._services.nodes.root.shown_path), paths.basename(path))
            log.error("mount_changes_superseded", path=path, saved_as=self.save_copy("superseded", ranges, beside))
        else:
            log.error("mount_version_lost", path=path, saved_as=self.save_copy("lost", ranges))

    def _written_data(self) -> DirtyRanges:
        """Return a copy of the data in all layers. Appended data follows the last written byte."""
        layers = self._layers
        ranges = DirtyRanges(0)
        with layers.lock:
            frozen_runs = [] if layers.frozen is None else layers.frozen.runs()
            for offset, run in frozen_runs + layers.dirty.runs():
                ranges.write(offset, memoryview(run))
            if layers.appended.data:
                ranges.write(ranges.size, memoryview(bytes(layers.appended.data)))
        return ranges

    def save_copy(self, label: str, ranges: DirtyRanges, beside: str = "") -> str:
        """Save changes that cannot be applied, as `Copies.save` does. `beside` is tried before the file's path."""
        if not ranges.written:
            return ""
        path = beside or self._node.shown_path
        directories = [paths.parent(beside)] if beside else []
        directories += [node.path for node in self._node.lineage() if node.kind is Kind.DIRECTORY]
        return self._services.copies.save(directories, path, label, self._layers.base, ranges)

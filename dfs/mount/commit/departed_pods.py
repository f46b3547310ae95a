"""Keeps the failed changes of a Kubernetes pod that has left from damaging the data of its successor.

A volume's mount outlives its pods, and goes on retrying their failed commits. Meanwhile, a new pod may have started on
another node, and use the same files (dfs.mount.succession). The old changes are then saved as a copy, and dropped.
Outside Kubernetes no pod ever leaves, so none of this applies.
"""

from dfs.errors import DfsError
from dfs.mount.buffers.layers import Layers
from dfs.mount.cache.nodes import Node
from dfs.mount.commit import machine
from dfs.mount.commit.append_sender import AppendSender
from dfs.mount.commit.base_revision import BaseRevision
from dfs.mount.commit.performer import Performer
from dfs.mount.commit.services import Services
from dfs.mount.commit.state import Phase


class DepartedPods:
    """A part of one `Commit`."""

    def __init__(
        self,
        services: Services,
        node: Node,
        layers: Layers,
        *,
        base: BaseRevision,
        performer: Performer,
        appends: AppendSender,
    ) -> None:
        self._services = services
        self._node = node
        self._layers = layers
        self._base = base
        self._performer = performer
        self._appends = appends
        self.inherited_ns = 0  # a lower bound for the time of the last write that an earlier daemon has received

    @property
    def _written_ns(self) -> int:
        """The time of the last write. After an unmount, only the previous daemon's record tells."""
        return self.inherited_ns if self._services.handover.is_unmounted else self._layers.mtime_ns

    def has_writer_left(self) -> bool:
        """Return whether failed or unsent changes belong to a pod that has left the mount.

        A mount cannot tell its pods apart. It assumes so if the writer has ended, and any pod has left since its write.
        """
        services = self._services
        is_unmounted = services.handover.is_unmounted
        if self._performer.state.phase is Phase.NORMAL and not is_unmounted:
            return False
        if not self._layers.is_dirty or not services.pods.has_left(self._written_ns):
            return False
        return is_unmounted or not services.is_writer_running(self._node)

    def has_successor(self) -> bool:
        """Ask whether a pod has started elsewhere since the last write, or the file has changed under its appends.

        Dirty ranges need no such check here, because their commit detects a later revision and yields to it.
        """
        if self._written_ns < self._services.pods.last_start_ns():
            return True
        return not self._layers.has_ranges and self._appends.is_overtaken()

    def save_and_drop(self) -> None:
        """Save a copy of the changes, normally in the trash, and drop them."""
        change_count = self._layers.change_count
        self._base.save_changes(is_superseded=True)
        error = DfsError(f"unstored changes of {self._node.shown_path!r} were moved to the trash")
        with self._layers.lock:
            self._performer.report(machine.GaveWay(change_count=change_count, error=error))
        self._services.on_new_attributes(self._node)

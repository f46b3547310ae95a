"""The metrics of the node plugin."""

from collections.abc import Sequence
from pathlib import Path

from dfs.mount.handover.saved import DRAFT, STATE
from dfs.net.metrics_port import Family, gauge


def node_metrics(files: Sequence[Path], mount_count: int, *, has_service: bool) -> list[Family]:
    """`files` are the `unsent_files` of the node."""
    saved = {file.parent for file in files if file.name in (STATE, DRAFT)}
    copies = [file for file in files if file.name not in (STATE, DRAFT)]
    return [
        gauge("dfs_csi_mounts", "Volumes that are mounted on this node.", mount_count),
        gauge("dfs_csi_mount_service_up", "1 if the mount service of this node is running.", int(has_service)),
        gauge("dfs_csi_saved_changes", "Mounts whose unsent changes are saved on this node.", len(saved)),
        gauge("dfs_csi_unapplied_files", "Local copies and reports of changes that were not applied.", len(copies)),
    ]

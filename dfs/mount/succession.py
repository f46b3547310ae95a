"""Keeps the unstored changes of a departed pod from arriving after another pod has started on its volume.

Before a pod that can write starts, the node plugin stores the ID of the pod's hosted mount (dfs.mount.hosted) in
`MOUNT_XATTR` of the mounted directory. A mount that finds another ID there has a *successor*, and moves what its
departed pods have left to the trash. A pod on another node counts even if it started first, as in a rolling update.

Pods of the same mount need no order: they see each other's unstored changes, as on a local disk.

A sender of saved changes holds the directory's lock, so no pod starts between its check and its commits. A running
mount only checks before each retry. Neither is fenced, and a commit that was already sent is not recalled.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from dfs.client import DfsClient
from dfs.errors import Conflict, FileLocked, NoAttribute, ReadOnly
from dfs.mount.handover.saved import SavedState
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE
from dfs.mount.task import Task
from dfs.net.messages import KeyRights
from dfs.net.parts import MOUNT_XATTR

WAIT_S: Final = 30.0  # for the directory's lock


def record_start(client: DfsClient, path: str, mount_id: bytes) -> None:
    """Record that a pod is about to write to the directory `path` through a mount."""
    if _recorded_id(client, path) == mount_id or not _can_record(client):
        return
    try:
        with suppress(ReadOnly), client.lock(path, timeout_s=WAIT_S):  # nobody writes to a snapshot or a mirror
            client.setxattr(path, MOUNT_XATTR, mount_id)
    except FileLocked:
        raise Conflict("the changes of an earlier pod are being stored") from None


def is_superseded(client: MountClient, task: Task, saved: SavedState, written_ns: int) -> bool:
    """Return whether the failed changes of a closed file on a running mount must not be applied any more.

    The mount cannot tell its pods apart, so any pod that has left it since the last write counts as the writer.
    """
    if written_ns < saved.departure_ns:
        with suppress(*GONE):
            return _has_successor(client, dict(client.xattrs(task.path)).get(MOUNT_XATTR), saved)
    return False


@contextmanager
def delaying_pods(task: Task, saved: SavedState) -> Iterator[bool]:
    """Yield whether the saved changes of a mount are superseded. If not, no other pod starts during the block."""
    with DfsClient(task.access, timeout_s=task.options.timeout_s) as client:
        if not client.exists(task.path):
            yield False
        elif _has_successor(client, _recorded_id(client, task.path), saved):
            yield True
        else:
            with client.lock(task.path, shared=True, timeout_s=WAIT_S):
                yield _has_successor(client, _recorded_id(client, task.path), saved)


def _has_successor(client: DfsClient | MountClient, recorded_id: bytes | None, saved: SavedState) -> bool:
    """Without a record, no pod has started since release 0.6.0, or the key cannot record that, and one may have."""
    return not _can_record(client) if recorded_id is None else recorded_id != saved.mount_id


def _can_record(client: DfsClient | MountClient) -> bool:
    return bool(client.keys.own().rights & KeyRights.WRITE)


def _recorded_id(client: DfsClient, path: str) -> bytes | None:
    try:
        return client.getxattr(path, MOUNT_XATTR)
    except NoAttribute:
        return None

"""Keeps the unstored changes of a departed pod from arriving after those of other pods.

Before a pod that can write starts, the node plugin stores the ID of the pod's hosted mount (dfs.mount.hosted) and the
time in `MOUNT_XATTR` of the mounted directory. What a departed pod has left goes to the trash:

1. in all files, if a pod has since started on another mount;
2. in each file that another client has since changed, except that a complete rewrite still fills an empty file.

The second rule also covers pods that were already running, starts that a later one on this mount hides, keys that can
only append and therefore record nothing, and nodes whose clocks differ. Pods of the same mount need no rule: they see
each other's unstored changes, as on a local disk, and one that writes to such a file takes them over.

A sender of saved changes holds the directory's lock, so no pod starts between its check and its commits. A running
mount only checks before each retry. Neither is fenced, and a commit that was already sent is not recalled.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from dfs.client import DfsClient
from dfs.errors import Conflict, FileLocked, ReadOnly
from dfs.mount.commit.services import Pods
from dfs.mount.handover.saved import SavedState
from dfs.mount.remote.client import MountClient
from dfs.mount.status import GONE
from dfs.mount.task import Task
from dfs.net.messages import KeyRights
from dfs.net.parts import MOUNT_XATTR

WAIT_S: Final = 30.0  # for the directory's lock


def record_start(client: DfsClient, path: str, mount_id: bytes) -> None:
    """Record that a pod is about to write to the directory `path` through a mount."""
    status = client.stat(path)  # `lock` would create a file in place of a deleted directory
    if not client.keys.own().grants.rights_at(status.path) & KeyRights.WRITE:
        return
    try:
        with suppress(ReadOnly), client.lock(path, shared=True, timeout_s=WAIT_S):  # no pod writes to a snapshot
            client.setxattr(path, MOUNT_XATTR, b"%s %d" % (mount_id, time.time_ns()))
    except FileLocked:
        raise Conflict("the volume is locked, probably while the changes of an earlier pod are stored") from None


def last_start_ns(client: MountClient, task: Task, saved: SavedState) -> int:
    """Return when the last pod has started, or 0 if that was on this mount."""
    with suppress(*GONE):
        return _foreign_start_ns(client.xattrs(task.path), saved)
    return 0


@contextmanager
def delaying_pods(task: Task, saved: SavedState) -> Iterator[Pods]:
    """Keep pods from starting while the saved changes of a mount are sent. All pods of that mount have left."""
    with DfsClient(task.access, timeout_s=task.options.timeout_s) as client:
        if not client.exists(task.path):
            yield Pods(lambda _written_ns: True, lambda: 0)
            return
        with client.lock(task.path, timeout_s=WAIT_S):
            start_ns = _foreign_start_ns(client.stat(task.path, with_xattrs=True).xattrs, saved)
            yield Pods(lambda _written_ns: True, lambda: start_ns)


def _foreign_start_ns(xattrs: Iterable[tuple[str, bytes]], saved: SavedState) -> int:
    mount_id, _, start_ns = dict(xattrs).get(MOUNT_XATTR, b"").partition(b" ")
    return int(start_ns) if mount_id != saved.mount_id and start_ns.isdigit() else 0

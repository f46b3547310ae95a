"""Keeps the unstored changes of a departed Kubernetes pod from arriving after those of other pods.

A pod uses a volume through a hosted mount (dfs.mount.hosted) on its node. If the pod leaves while the cluster is
unreachable, its last changes stay in that mount, and may be sent long after a replacement has started on another node.

Before a pod that can write starts, the node plugin therefore stores the ID of the pod's mount and the time in
`MOUNT_XATTR` of the volume's directory. The changes that a departed pod has left go to the trash:

1. in all files, if a pod has since started on another mount;
2. in each file that another client has since changed, except that a complete rewrite still fills an empty file.

The second rule covers the cases that the first misses:

- The other pod was already running.
- A pod has started elsewhere, but a later start on this mount has overwritten the attribute.
- The other pod's access key can only append, and so cannot set the attribute.
- The clocks of the nodes differ.

Pods of the same mount need no rule. They see each other's unstored changes, as on a local disk, and one that writes to
such a file takes them over.

A start is recorded under a shared lock on the volume's directory. The process that sends the changes of an ended mount
(dfs.mount.unsent) locks it exclusively, so no pod starts between its check and its commits. A running mount only checks
before each retry. In both cases the masters do not enforce the check, so a commit that was already sent still applies.

This module records and reads the starts. dfs.mount.commit applies the rules.
"""

import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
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
    rights = client.keys.own().grants.rights_at(status.path)
    if not rights & KeyRights.WRITE:
        return
    try:
        # `ReadOnly` means that the volume is a snapshot. No pod writes to that, so there is nothing to record.
        with suppress(ReadOnly), client.lock(path, shared=True, timeout_s=WAIT_S):
            client.setxattr(path, MOUNT_XATTR, b"%s %d" % (mount_id, time.time_ns()))
    except FileLocked:
        raise Conflict("the volume is locked, probably while the changes of an earlier pod are stored") from None


def last_start_ns(client: MountClient, task: Task, saved: SavedState) -> int:
    """Return when the last pod has started, or 0 if that was on this mount or the volume is gone."""
    with suppress(*GONE):
        return _foreign_start_ns(client.xattrs(task.path), saved)
    return 0


@contextmanager
def delaying_pods(task: Task, saved: SavedState) -> Iterator[Pods]:
    """Keep pods from starting while the saved changes of a mount are sent. All pods of that mount have left."""
    with DfsClient(task.access, timeout_s=task.options.timeout_s) as client, ExitStack() as locked:
        start_ns = 0
        if client.exists(task.path):  # the volume may have been deleted
            locked.enter_context(client.lock(task.path, timeout_s=WAIT_S))
            status = client.stat(task.path, with_xattrs=True)
            start_ns = _foreign_start_ns(status.xattrs, saved)
        yield Pods(has_left=lambda _written_ns: True, last_start_ns=lambda: start_ns)


def _foreign_start_ns(xattrs: Iterable[tuple[str, bytes]], saved: SavedState) -> int:
    """Return the time that `record_start` has stored, or 0 if there is none or it is that of the mount of `saved`."""
    value = dict(xattrs).get(MOUNT_XATTR, b"")
    mount_id, _, start_ns = value.partition(b" ")
    if mount_id == saved.mount_id or not start_ns.isdigit():
        return 0
    return int(start_ns)

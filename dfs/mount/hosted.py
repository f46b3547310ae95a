"""A hosted mount: one that outlives its supervisor and its daemon, because other processes hold its descriptors too.

The CSI driver (dfs.csi) mounts Kubernetes volumes in this way, so that pods keep running while it is upgraded. The
descriptors are those of the FUSE device, of the handover state in memory, and of a directory for a copy of that state
on disk. The driver's mount service and node plugin hold them, and any process that has them can take over. SIGTERM
commits what it can and writes the copy, but does not unmount.

The mount service (dfs.csi.mount_service) forks a process for each of these cases:

- A volume is staged: `mount` starts with a new state.
- The supervisor of a mount has exited: `take_over` continues from the state in memory.
- A directory has a copy but no process, as after a reboot: `send_saved` applies the copy's changes to the cluster.

There are two locks:

- The directory is locked through its shared descriptor. `send_saved` can therefore run only once all descriptors are
  closed and the memory is gone. No change is applied both from the memory and from the disk.
- The file `MOUNTED` in it is locked by the one running supervisor. The file is also a flag: its removal *releases* the
  mount, which tells the other processes to close their descriptors. `SavedState.remove` and `keep_sending` do that.

The functions that return an exit status run in a process of their own, with the supervisor's signals blocked.
"""

import fcntl
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from dfs.client import ClusterAccess
from dfs.mount import earlier_mounts, succession
from dfs.mount.commit.services import Pods
from dfs.mount.daemon import new_supervisor
from dfs.mount.device import is_connected
from dfs.mount.handover.saved import MOUNTED, SavedState, copies_directory
from dfs.mount.lifecycle import Hooks
from dfs.mount.remote.client import MountClient
from dfs.mount.supervisor import UNSENT_STATUS, Held, new_held
from dfs.mount.task import Task
from dfs.mount.unsent.report import start_report
from dfs.mount.unsent.retries import keep_sending
from dfs.net.key_file import KeyFile
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class HostedMount(NamedTuple):
    """What a process needs to take over. It must close the descriptors once the mount `is_released`."""

    saved: SavedState  # the directory for the copy on disk
    memory: int  # the descriptor of the handover state
    device: int  # that of /dev/fuse
    can_resend: bool  # the kernel can resend unanswered requests, without which no new daemon can serve the mount

    @property
    def descriptors(self) -> tuple[int, int, int]:
        return self.saved.fileno(), self.memory, self.device

    @property
    def is_released(self) -> bool:
        """Whether the mount has ended, and its changes are stored or saved."""
        return not self.saved.is_mounted

    def close(self) -> None:
        for descriptor in self.descriptors:
            os.close(descriptor)


def key_access(key_file: Path) -> ClusterAccess:
    """Return the access of a key file. Unlike `KeyFile.load`, accept an expired key, so that a takeover succeeds."""
    parsed = KeyFile.parse(key_file.read_bytes(), str(key_file))
    return ClusterAccess(parsed.key.cluster, parsed.masters, key_file=key_file, key=parsed.key, root=parsed.root)


def mount(task: Task, mounted: Callable[[HostedMount], None]) -> int:
    """Mount, pass the descriptors to `mounted`, and serve. The first daemon raises the error of a failed mount."""
    saved = SavedState.create()
    held = replace(new_held(), is_hosted=True)
    saved.set_mounted(is_mounted=True)
    _take_supervisor_lock(saved)

    def pass_descriptors() -> None:
        mounted(HostedMount(saved=saved, memory=held.memory, device=held.device, can_resend=held.can_resend))

    return _supervise(task, held, saved, pass_descriptors)


def take_over(task: Task, hosted: HostedMount) -> int:
    """Continue a mount whose supervisor has exited. If the kernel cannot, only send its changes."""
    saved = hosted.saved
    held = Held(memory=hosted.memory, device=hosted.device, can_resend=hosted.can_resend, is_hosted=True)
    _take_supervisor_lock(saved)
    if hosted.is_released:
        return 0
    if not _can_continue(held):
        return _end_mount_and_send(task, held, saved)
    saved.clear()  # removes only the copy, which must never be sent, because the next daemon continues from the memory
    return _supervise(task, held, saved)


def send_saved(saved: SavedState) -> int:
    """Send the changes in a directory that this process has locked, with the current contents of their key file."""
    task, _ = Task.from_text(saved.task())
    assert task.access.key_file is not None, "a hosted mount has an access key"
    task = task._replace(access=key_access(task.access.key_file))
    return keep_sending(task, Held(saved.memory(), is_hosted=True), saved)


def _can_continue(held: Held) -> bool:
    """Return whether a new daemon could serve the mount."""
    return held.can_resend and is_connected(held.device)


def _take_supervisor_lock(saved: SavedState) -> None:
    """Wait until the previous supervisor has exited. Its daemon dies with it (dfs.csi.mount_service).

    This is a POSIX lock on the file `MOUNTED`. Unlike the lock of the directory, no other process shares it. The file
    is never closed, so this process keeps the lock until it exits.
    """
    with suppress(FileNotFoundError):  # the mount is released, so there is nothing to supervise
        marker = os.open(MOUNTED, os.O_WRONLY, dir_fd=saved.fileno())
        fcntl.lockf(marker, fcntl.LOCK_EX)


def _prepare(client: MountClient, _task: Task) -> None:
    client.cluster_status()  # fails if the cluster cannot be used
    warnings = earlier_mounts.retry()  # about the changes of earlier mounts that a retry has not stored
    if any(warnings):
        log.warning("mount_earlier_changes_remain", directory=copies_directory().parent)


def _supervise(task: Task, held: Held, saved: SavedState, mounted: Callable[[], None] = lambda: None) -> int:
    """Run daemons until the mount ends or this process is stopped. Return the exit status."""
    supervisor_pid = os.getpid()
    hooks = Hooks(prepare=_prepare, pods_for=partial(_pods, task, saved))
    status = new_supervisor(task, held, hooks).run(mounted=mounted)
    is_daemon = os.getpid() != supervisor_pid  # `run` also returns in the daemons that it forks
    if is_daemon:
        return status
    if status == 0 or held.is_first:  # everything is stored, or the first daemon has failed before it mounted
        saved.remove()  # the whole directory, which releases the mount
        return status
    if status == UNSENT_STATUS and _can_continue(held):
        # The daemon was stopped, and the mount stays for the next supervisor. The copy is needed in case this is a
        # shutdown of the machine, after which the memory is gone.
        saved.write(task.to_text_without_descriptors(), held.memory)
        log.info("mount_handed_over", folder=task.mount_point)
        return 0
    return _end_mount_and_send(task, held, saved)


def _pods(task: Task, saved: SavedState, client: MountClient) -> Pods:
    """Return what a daemon needs to apply the rules of dfs.mount.succession.

    By these, the unstored changes of a pod that has left go to the trash if they could overwrite those of a later pod.
    """

    def has_left(written_ns: int) -> bool:
        """Return whether a pod has left since a change was written. If so, start to report unapplied changes."""
        has_left_since = written_ns < saved.departure_ns
        if has_left_since:  # the writer may no longer be there to get an error
            start_report(saved, task)
        return has_left_since

    return Pods(has_left=has_left, last_start_ns=partial(succession.last_start_ns, client, task, saved))


def _end_mount_and_send(task: Task, held: Held, saved: SavedState) -> int:
    """End the mount, and send the changes that it still has."""
    os.close(held.device)  # programs that still use the mount get an error once the other processes close it too
    return keep_sending(task, held, saved)

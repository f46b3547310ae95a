"""A hosted mount: one that outlives its supervisor and its daemon, because other processes hold its descriptors too.

Any process that has the descriptors can take over. SIGTERM commits what it can and saves the handover state, but does
not unmount. One of the descriptors locks the directory of that saved state, so it is sent only once the memory from
which it was copied is gone, as after a reboot. No change is therefore applied both from the memory and from the disk.

The functions that return an exit status run in a process of their own, with the supervisor's signals blocked.
"""

import fcntl
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from dfs.client import ClusterAccess
from dfs.mount import earlier_mounts, succession, unsent
from dfs.mount.commit.services import Pods
from dfs.mount.daemon import new_supervisor
from dfs.mount.device import is_connected
from dfs.mount.handover.saved import MOUNTED, SavedState, copies_directory
from dfs.mount.remote.client import MountClient
from dfs.mount.supervisor import UNSENT_STATUS, Held, new_held
from dfs.mount.task import Task
from dfs.net.key_file import KeyFile
from dfs.runtime.log import get_logger

log = get_logger(__name__)


class HostedMount(NamedTuple):
    """What a process needs to take over. It must close the descriptors once the mount `is_released`."""

    saved: SavedState
    memory: int
    device: int
    can_resend: bool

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
    """Return the access of a key file with its key loaded. An expired key must not prevent a takeover."""
    found = KeyFile.parse(key_file.read_bytes(), str(key_file))
    return ClusterAccess(found.key.cluster, found.masters, key_file=key_file, key=found.key, root=found.root)


def mount(task: Task, mounted: Callable[[HostedMount], None]) -> int:
    """Mount, pass the descriptors to `mounted`, and serve. The first daemon raises the error of a failed mount."""
    saved, held = SavedState.create(), replace(new_held(), is_hosted=True)
    saved.set_mounted(is_mounted=True)
    _wait_for_predecessor(saved)
    return _supervise(task, held, saved, lambda: mounted(HostedMount(saved, held.memory, held.device, held.can_resend)))


def take_over(task: Task, hosted: HostedMount) -> int:
    """Continue a mount whose supervisor has exited. If the kernel cannot, only send its changes."""
    saved, held = hosted.saved, Held(hosted.memory, hosted.device, hosted.can_resend, is_hosted=True)
    _wait_for_predecessor(saved)
    if hosted.is_released:
        return 0
    if not (held.can_resend and is_connected(held.device)):
        return _send_rest(task, held, saved)
    saved.clear()  # the next daemon makes it outdated
    return _supervise(task, held, saved)


def send_saved(saved: SavedState) -> int:
    """Send the changes in a directory that this process has locked, with the current contents of their key file."""
    task, _ = Task.from_text(saved.task())
    assert task.access.key_file is not None, "a hosted mount has an access key"
    task = task._replace(access=key_access(task.access.key_file))
    return unsent.keep_sending(task, Held(saved.memory(), is_hosted=True), saved)


def _wait_for_predecessor(saved: SavedState) -> None:
    """Take a lock that only one supervisor has, until it exits. Its daemon must die with it."""
    with suppress(FileNotFoundError):
        fcntl.lockf(os.open(MOUNTED, os.O_WRONLY, dir_fd=saved.fileno()), fcntl.LOCK_EX)


def _prepare(client: MountClient, _task: Task) -> None:
    client.cluster_status()  # fails if the cluster cannot be used
    if any(earlier_mounts.retry()):
        log.warning("mount_earlier_changes_remain", directory=copies_directory().parent)


def _supervise(task: Task, held: Held, saved: SavedState, mounted: Callable[[], None] = lambda: None) -> int:
    supervisor = os.getpid()

    def has_left(written_ns: int) -> bool:
        if is_earlier := written_ns < saved.departure_ns:
            unsent.start_report(saved, task)
        return is_earlier

    def pods_for(client: MountClient) -> Pods:
        return Pods(has_left, lambda: succession.last_start_ns(client, task, saved))

    status = new_supervisor(task, held, lambda: None, _prepare, pods_for).run(mounted=mounted)
    if os.getpid() != supervisor:
        return status
    if not status or held.is_first:
        saved.remove()
        return status
    if status == UNSENT_STATUS and held.can_resend and is_connected(held.device):
        saved.write(task.to_text(Held(-1)), held.memory)  # this may be a shutdown, after which nothing takes over
        log.info("mount_handed_over", folder=task.mount_point)
        return 0
    return _send_rest(task, held, saved)


def _send_rest(task: Task, held: Held, saved: SavedState) -> int:
    os.close(held.device)  # programs that still use the mount get an error once it is released
    return unsent.keep_sending(task, held, saved)

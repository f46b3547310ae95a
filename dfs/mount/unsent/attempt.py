"""One attempt to send the changes of an unmounted mount.

It runs in a process of its own, as a daemon without a FUSE device. The daemon takes over the handover state as after a
crash, and closes the file system, which commits what it can. The rest stays in the handover state for the next attempt.

That state is in shared memory, and `saved` is its copy on disk, which an attempt does not update. Before it sends
anything, the attempt therefore marks the copy as *outdated*: some of its changes may be stored already.

A *hosted* mount has served the pods of a Kubernetes volume. If a pod has since started on another mount, the changes
must not overwrite its work, and go to the trash instead (dfs.mount.succession).
"""

import os
from contextlib import ExitStack, suppress
from typing import Final, NoReturn

from dfs.errors import DfsError
from dfs.mount.commit.services import NO_PODS, Pods
from dfs.mount.filesystem import Filesystem
from dfs.mount.handover.saved import SavedState
from dfs.mount.handover.state import HandoverState
from dfs.mount.remote.client import MountClient
from dfs.mount.succession import delaying_pods
from dfs.mount.supervisor import UNSENT_STATUS, Held
from dfs.mount.task import Task
from dfs.mount.unsent.report import start_report
from dfs.runtime.log import get_logger

PATHS_LOGGED: Final = 5  # of the files that still have changes

log = get_logger(__name__)


def attempt_and_exit(task: Task, held: Held, saved: SavedState | None, *, is_outdated: bool) -> NoReturn:
    """Try to store the changes. Exit with status 0 if none is left, and otherwise with `UNSENT_STATUS`.

    `saved` is None if no directory could be created. `is_outdated` means that `held.memory` was itself loaded from an
    outdated copy.
    """
    status = UNSENT_STATUS
    cleanup = ExitStack()
    try:
        handover = HandoverState(held.memory, is_outdated=is_outdated, is_unmounted=True)
        client = MountClient(
            task.access, timeout_s=task.options.timeout_s, journal=handover.calls, identity=handover.cluster_identity()
        )
        client.cluster_status()  # raises during an outage, before the copy is needlessly marked as outdated

        pods = NO_PODS
        if held.is_hosted and saved is not None:
            pods = cleanup.enter_context(delaying_pods(task, saved))  # no pod starts until `cleanup` is closed
        if saved is not None and saved.has_state:
            saved.set_outdated(is_outdated=True)
            start_report(saved, task)

        if unsent_paths := _send_changes(task, client, handover, pods):
            log.warning("mount_changes_waiting", count=len(unsent_paths), paths=unsent_paths[:PATHS_LOGGED])
        else:
            if saved is not None:
                saved.clear()  # the parent does this too, but it may have been killed
            status = 0
            client.close()
    except DfsError as error:
        log.warning("mount_changes_waiting", code=error.code, reason=error.message)
    except OSError as error:  # as when the copy cannot be marked as outdated, in which case nothing is sent
        directory = None if saved is None else saved.directory
        log.warning("mount_changes_waiting", directory=directory, reason=str(error))
    except Exception:
        log.exception("mount_server_failed")
    finally:
        with suppress(Exception):  # the lock that delays the pods also expires by itself
            cleanup.close()
        os._exit(status)


def _send_changes(task: Task, client: MountClient, handover: HandoverState, pods: Pods) -> list[str]:
    """Take over the file system and close it. Return the paths that still have changes."""
    filesystem = Filesystem(
        client,
        task.path,
        memory_size=task.options.memory_size,
        notify=lambda _parts: None,
        is_async=task.options.is_async,
        handover=handover,
        pods=pods,
    )
    has_pod_started_elsewhere = pods.last_start_ns() != 0  # a start on this mount gives 0
    if has_pod_started_elsewhere:
        # That pod may have taken over a file lock of this mount. When the mount releases such a lost lock, it discards
        # the data that was written under it. Committing first moves that data to the trash, where it can be recovered.
        filesystem.commit_quietly()
    filesystem.close()
    return filesystem.unsent_paths()

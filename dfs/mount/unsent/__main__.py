"""The program that resumes sending the saved changes of a mount whose supervisor has exited.

    python -m dfs.mount.unsent DIRECTORY TASK

DIRECTORY has the saved state, and TASK is that of the new mount which starts the program (dfs.mount.earlier_mounts).
The program returns once it has loaded the state, and continues in the background. It does nothing if another process
is already sending these changes. Other releases start it by this name and with these arguments.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path

from dfs.errors import DfsError
from dfs.mount.access_key import pinned
from dfs.mount.background import silence_standard_streams
from dfs.mount.earlier_mounts import sender_log
from dfs.mount.handover.saved import SavedState
from dfs.mount.supervisor import Held
from dfs.mount.task import Task
from dfs.mount.unsent.retries import keep_sending
from dfs.runtime.log import configure


def main() -> int:
    try:
        saved = SavedState(Path(sys.argv[1]))
        if not saved.lock():
            return 0
        task = _load_task(saved, new_task_text=sys.argv[2])
        held = Held(saved.memory())
    except (OSError, DfsError) as error:
        sys.exit(str(error))
    is_parent = os.fork() != 0
    if is_parent:
        return 0
    os.setsid()
    os.chdir("/")
    silence_standard_streams()
    with suppress(OSError):
        configure("mount", str(task.mount_point), "info", sender_log(task, saved.directory))
    return keep_sending(task, held, saved)


def _load_task(saved: SavedState, new_task_text: str) -> Task:
    """Return the saved task, with its key loaded.

    If the new mount has the same credential, its settings for the access to the cluster are the current ones.
    """
    task, _ = Task.from_text(saved.task())
    new_task, _ = Task.from_text(new_task_text)
    access = new_task.access if new_task.key_id == task.key_id else task.access
    return task._replace(access=pinned(access, task.key_id))


if __name__ == "__main__":
    sys.exit(main())

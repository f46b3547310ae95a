"""The usage and the condition of a mounted volume.

A child process asks the mount. A call on a hard mount can wait without limit, and a thread that waits for a daemon
would keep the node plugin from exiting.
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Final, NamedTuple

from dfs.mount.device import UNSTORED

TIMEOUT_S: Final = 5.0
_ASK: Final = """
import json, os, sys
failed = os.getxattr(sys.argv[1], sys.argv[2]).decode(errors="replace")
if not os.stat(sys.argv[1]).st_nlink:
    sys.exit("its directory was deleted")
space = os.statvfs(sys.argv[1])
sizes = space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize
print(json.dumps([*sizes, space.f_files, space.f_ffree, failed]))
"""


class Usage(NamedTuple):
    """The figures of `df`. Without a limit on files, those of the inodes are the cluster's."""

    size: int = 0
    free_size: int = 0
    inodes: int = 0
    free_inodes: int = 0
    problem: str = ""


def measure(mount_point: Path, last: Usage) -> Usage:
    """Return the usage of a mount. If it does not answer, return the `last` one with the reason."""
    command = [sys.executable, "-I", "-S", "-c", _ASK, str(mount_point), UNSTORED]
    try:
        done = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, check=True)  # noqa: S603 - this interpreter
    except subprocess.TimeoutExpired:
        return last._replace(problem="the volume does not respond; check the dfs cluster and the mount service")
    except subprocess.CalledProcessError as error:
        reason = error.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        return last._replace(problem=f"the volume cannot be used: {reason}")
    *figures, failed = json.loads(done.stdout)
    return Usage(*figures)._replace(problem=failed and f"the cluster has not stored the changes to {failed}")

"""The usage and the condition of a mounted volume.

A child process asks the mount. A call on a hard mount can wait without limit, and a thread that waits for a daemon
would keep the node plugin from exiting.
"""

from __future__ import annotations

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
space = os.statvfs(sys.argv[1])
print(json.dumps([space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize, failed]))
"""


class Usage(NamedTuple):
    size: int = 0
    free_size: int = 0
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
    size, free_size, failed = json.loads(done.stdout)
    return Usage(size, free_size, failed and f"the cluster has not stored the changes to {failed}")

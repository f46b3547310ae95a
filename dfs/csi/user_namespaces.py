"""Explains why a pod with `hostUsers: false` cannot start: its container runtime cannot ID-map the volume.

NodePublishVolume cannot refuse such a pod. The request does not mention `hostUsers`, and the kubelet records the pod's
user namespace only when it creates the sandbox, after it has mounted the volumes.
"""

import ctypes
import errno
import os
import struct
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from dfs.system import presence

MAPPINGS_FILE: Final = "../../../../userns"  # pods/UID/userns, from pods/UID/volumes/kubernetes.io~csi/PV/mount
OPEN_TREE: Final = 428  # system calls, which older C libraries lack
MOUNT_SETATTR: Final = 442
OPEN_TREE_CLONE: Final = 1
AT_EMPTY_PATH: Final = 0x1000
MOUNT_ATTR_IDMAP: Final = 0x100000
_HOLD_NAMESPACE: Final = ("unshare", "--map-root-user", "sh", "-c", "echo; read line")


def id_mapping_problem(target: Path) -> str:
    """Return why the pod of a published volume cannot use it, or "". Sends no request to the volume's daemon."""
    with suppress(OSError):
        if (
            presence.exists(Path(os.path.normpath(target / MAPPINGS_FILE)))
            and _id_mapping_error(target) == errno.EINVAL
        ):
            return (
                "the pod has `hostUsers: false`, but the volume cannot be ID-mapped. That needs Linux 6.12 and a mount"
                " made by dfs 0.7 or later; after an upgrade, stop all pods of the volume on this node"
            )
    return ""


def _id_mapping_error(target: Path) -> int:
    """Try to ID-map a detached copy of a mount. Return the error number, or 0."""
    libc = ctypes.CDLL(None, use_errno=True)
    with ExitStack() as stack:
        holder = stack.enter_context(subprocess.Popen(_HOLD_NAMESPACE, stdin=subprocess.PIPE, stdout=subprocess.PIPE))  # noqa: S603 - a system program
        assert holder.stdout is not None, "it is a pipe"
        holder.stdout.readline()
        namespace = stack.enter_context(Path(f"/proc/{holder.pid}/ns/user").open("rb"))
        if (tree := libc.syscall(OPEN_TREE, -1, os.fsencode(target), OPEN_TREE_CLONE | os.O_CLOEXEC)) < 0:
            return ctypes.get_errno()
        stack.callback(os.close, tree)
        wanted = struct.pack("4Q", MOUNT_ATTR_IDMAP, 0, 0, namespace.fileno())
        has_failed = libc.syscall(MOUNT_SETATTR, tree, b"", AT_EMPTY_PATH, wanted, ctypes.c_size_t(len(wanted)))
        return ctypes.get_errno() if has_failed else 0

"""Gives a pytest worker its own network and mount namespaces, so that it sees no ports or mounts of other workers."""

import os
import shutil
import subprocess

# The namespace's copies of other dfs mounts would be listed, and would keep their daemons from exiting.
PREPARE = "umount --all --types fuse.dfs --lazy --no-canonicalize; ip link set lo up"
# `ip netns` keeps its names in /run/netns. Unmounting must not propagate to the machine.
_ENTER = f"mount --make-rprivate / && mkdir -p /run/netns && mount -t tmpfs netns /run/netns && {{ {PREPARE}; }}"


def can_isolate() -> bool:
    """Return whether this process is root and permitted to, which it is not in most containers."""
    if os.geteuid() or not shutil.which("unshare"):
        return False
    return not subprocess.call(["unshare", "--mount", "--net", "sh", "-c", _ENTER], stderr=subprocess.DEVNULL)


def isolate() -> None:
    """Move the calling thread, and the threads and processes that it starts later, into new namespaces."""
    os.unshare(os.CLONE_NEWNS | os.CLONE_NEWNET)
    subprocess.run(["sh", "-c", _ENTER], check=True)

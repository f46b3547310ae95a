"""Counts the disks that can take a chunk server's background writes. Pure."""

from __future__ import annotations

from dfs.master.servers.view import ServerView


def working_disk_count(seen: ServerView | None) -> int:
    """Return the number of disks that take new replicas, at least 1.

    Data directories on one file system are one disk. So are all those of an older server, which reports no devices and
    does not copy per disk.
    """
    return 1 if seen is None else max(1, len({disk.device for disk in seen.disks if disk.state == "ok"}))

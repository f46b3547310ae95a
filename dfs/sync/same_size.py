"""The steps of a sync for a file whose size is equal on both sides: compare the content, and copy only the time."""

from pathlib import Path

from dfs.client import DfsClient
from dfs.errors import Conflict
from dfs.sync.local_tree import time_ms
from dfs.sync.plan import Entry


def has_same_content(client: DfsClient, remote: str, local: Path) -> bool:
    """Compare a cluster file with a local file byte by byte.

    An equal CRC is no proof: all files of one size that end with their own CRC32C have the same CRC32C.
    """
    with local.open("rb") as file:
        for piece in client.read(remote):
            if file.read(len(piece)) != bytes(piece):
                return False
        return not file.read(1)


def set_remote_time(client: DfsClient, path: str, source: Path, entry: Entry) -> None:
    """Give a cluster file the exact mtime of a local file; raise `Conflict` if that changed since it was listed."""
    status = source.stat()
    if (status.st_size, time_ms(status)) != (entry.size, entry.time_ms):
        raise Conflict(f"{str(source)!r} changed while it was read; run the sync again")
    client.utime(path, ns=(status.st_mtime_ns, status.st_mtime_ns))

"""The lock that keeps a user from running the same sync twice at the same time on one machine."""

import contextlib
import hashlib
import os
from collections.abc import Iterator
from typing import Final

from dfs.system.descriptors import NO_FOLLOW, has_name, lock_file, open_file
from dfs.system.directories import SHARED_TEMPORARY_DIRECTORY
from dfs.system.users import user_id

# Not the home directory, which is often synced. The lock file is never written, and symbolic links are not followed.
LOCK_DIRECTORY: Final = SHARED_TEMPORARY_DIRECTORY


@contextlib.contextmanager
def sync_lock(key: str) -> Iterator[None]:
    """Hold the lock named `key`. The kernel releases it if the process is killed.

    Raise `BlockingIOError` if another process holds it, and another `OSError` if the lock file cannot be used.
    """
    digest = hashlib.sha256(f"{user_id()} {key}".encode(errors="surrogateescape")).hexdigest()
    path = LOCK_DIRECTORY / f".dfs-sync-{digest[:32]}.lock"
    while True:
        fd = open_file(path, os.O_RDWR | os.O_CREAT | NO_FOLLOW, 0o600)
        try:
            lock_file(fd)
            if not has_name(fd, path):  # the previous holder removed the file after this process opened it
                continue
            try:
                yield
            finally:
                with contextlib.suppress(OSError):
                    path.unlink()
            return
        finally:
            os.close(fd)

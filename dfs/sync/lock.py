"""The lock that keeps a user from running the same sync twice at the same time on one machine."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

# Not TMPDIR, which differs between a cron job and a login session, and not the home directory, which is often synced.
LOCK_DIRECTORY: Final = Path("/tmp")  # noqa: S108 - the lock file is never written and symbolic links are not followed


@contextlib.contextmanager
def sync_lock(key: str) -> Iterator[None]:
    """Hold the lock named `key`. The kernel releases it if the process is killed.

    Raise `BlockingIOError` if another process holds it, and another `OSError` if the lock file cannot be used.
    """
    digest = hashlib.sha256(f"{os.getuid()} {key}".encode(errors="surrogateescape")).hexdigest()
    path = LOCK_DIRECTORY / f".dfs-sync-{digest[:32]}.lock"
    while True:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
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


def has_name(fd: int, path: Path) -> bool:
    """Return whether `path` still refers to the open file."""
    with contextlib.suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(fd), path.stat())
    return False

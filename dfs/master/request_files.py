"""Requests that a command leaves in the data directory of a stopped master, which reads them after it starts."""

import os
from pathlib import Path

import msgspec

from dfs.raft.storage.journal import disk_error
from dfs.system.files import Sync, publish_file


def write_request(path: Path, request: object, operation: str) -> None:
    """Durably replace a JSON file in the data directory of a stopped master; raise `DfsError`."""
    try:
        (draft := path.with_suffix(".tmp")).unlink(missing_ok=True)
        # The master may run as another user.
        publish_file(
            path, msgspec.json.encode(request), Sync.FULL, set_rights=lambda fd: os.fchmod(fd, 0o644), draft=draft
        )
    except OSError as error:
        raise disk_error(error, path, operation) from error

"""Safety checks for local files that a command is about to write."""

import contextlib
import os
from pathlib import Path

from dfs.cli.context import Cli
from dfs.cli.transfer.cluster_directories import check_download_target
from dfs.client.local_files import own_descriptor
from dfs.errors import LocalError


def is_stdout(target: str) -> bool:
    """Whether `target` is `-` or a name of standard output, such as /dev/stdout."""
    return target == "-" or own_descriptor(Path(target)) == 1


def check_target(cli: Cli, target: Path) -> None:
    """Raise `LocalError` if writing to `target` could damage a node's data or one of the client's connections."""
    _check_inherited(target)
    check_download_target(cli, target)


def _check_inherited(target: Path) -> None:
    """Raise `LocalError` if `target` names a descriptor that the caller did not pass to this process.

    That number may belong to one of the client's own connections.
    """
    if (fd := own_descriptor(target)) is None:
        return
    with contextlib.suppress(OSError):
        if fd <= 2 or os.get_inheritable(fd):  # Python opens its own descriptors with O_CLOEXEC
            return
    raise LocalError(f"cannot write to {str(target)!r}: descriptor {fd} is not open")

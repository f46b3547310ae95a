"""Bind mounts of a staged volume. They need root, and send no request to the volume's daemon."""

import tempfile
from pathlib import Path
from typing import Final

from dfs.mount.device import DEFAULTS, MS_REMOUNT, Mount, call_error, detach_all, mount_flags
from dfs.mount.options import parse_options, without_unknown
from dfs.system.mounts import call_mount

MS_BIND: Final = 4096


def bind(source: Mount, target: Path, *, is_read_only: bool) -> None:
    """A remount does not propagate to other namespaces, so a read-only mount is prepared elsewhere and then bound."""
    if not is_read_only:
        _bind(source.mount_point, target)
        return
    flags = mount_flags(parse_options(without_unknown(source.options) + ",ro", DEFAULTS))
    draft = Path(tempfile.mkdtemp(prefix="dfs-bind-"))
    try:
        _bind(source.mount_point, draft)
        _bind(draft, draft, MS_REMOUNT | sum(flags.values()))
        _bind(draft, target)
    finally:
        detach_all(draft)
        draft.rmdir()


def _bind(source: Path, target: Path, flags: int = 0) -> None:
    if number := call_mount(source, target, None, MS_BIND | flags):
        raise call_error(number, "mount", target)

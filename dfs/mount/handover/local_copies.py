"""Keeps uncommitted data on the local disk if it can be neither applied nor stored in the trash.

Each copy is a sparse file in `copies_directory()`. It stays until the user removes it; `dfs mount` and `dfs umount`
warn of it until then.
"""

import errno
import os
import shutil
import tempfile
import threading
from pathlib import Path
from typing import Final

from dfs import paths
from dfs.mount import device
from dfs.mount.buffers.dirty_ranges import DirtyRanges
from dfs.mount.handover.saved import copies_directory, sync_parents
from dfs.runtime.log import get_logger

_BLOCK_SIZE: Final = 4096  # of the local file system
_STAT_BLOCK_SIZE: Final = 512  # the unit of `st_blocks`
_PARTIAL: Final = ".partial"  # the suffix of a copy that is being written
_lock: Final = threading.Lock()  # one copy at a time, so that `_require_room` counts all earlier ones

log = get_logger(__name__)


def save_local_copy(path: str, ranges: DirtyRanges) -> bool:
    """Write uncommitted changes to a sparse file, and log its name. Return whether it is durable.

    `path` is the cluster path that the copy would have had in the trash. The file is named after its last component.
    """
    try:
        name = paths.to_local(paths.basename(path))
        with _lock:
            file = _create(copies_directory(), name, ranges)
    except OSError as error:
        log.error("mount_changes_not_copied", path=path, reason=str(error))
        return False
    log.error("mount_changes_copied", path=path, local_file=file)
    return True


def _create(directory: Path, name: str, ranges: DirtyRanges) -> Path:
    _require_local(directory)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    padding = 2 * _BLOCK_SIZE * len(ranges.runs())  # each end of a run may take a whole block
    _require_room(directory, ranges.written + padding)
    fd, partial_name = tempfile.mkstemp(suffix=_PARTIAL, prefix="", dir=directory)
    file = Path(partial_name)
    try:
        _write(fd, ranges)
        file = file.rename(directory / f"{file.stem}-{name}")
    except OSError:
        file.unlink()
        raise
    finally:
        os.close(fd)
    sync_parents(file)
    return file


def _require_local(directory: Path) -> None:
    """Raise `OSError` for a directory on a dfs mount: a daemon that writes to its own mount could wait for itself."""
    mount_points = {mount.mount_point for mount in device.mounts()}

    def is_on_mount(path: Path) -> bool:
        return not mount_points.isdisjoint(path.parents)

    # Resolving the path accesses it, so the path as given is checked first.
    if is_on_mount(directory) or is_on_mount(Path(os.path.realpath(directory))):
        raise OSError(errno.EXDEV, "the directory is on a dfs mount", str(directory))


def _require_room(directory: Path, size: int) -> None:
    """Raise `OSError` unless a new copy leaves as much free space as all copies use. No quota limits them."""
    used_after = size + sum(_STAT_BLOCK_SIZE * file.lstat().st_blocks for file in directory.iterdir())
    free_after = shutil.disk_usage(directory).free - size
    if used_after > free_after:
        raise OSError(errno.ENOSPC, "the copies would use more space than they leave free", str(directory))


def _write(fd: int, ranges: DirtyRanges) -> None:
    with os.fdopen(fd, "wb", closefd=False) as file:
        file.truncate(ranges.size)
        for offset, run in ranges.runs():
            file.seek(offset)
            file.write(run)
    os.fsync(fd)

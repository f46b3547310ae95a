"""Keeps uncommitted data on the local disk if it can be neither applied nor stored in the trash."""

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

_BLOCK_SIZE: Final = 4096
_PARTIAL: Final = ".partial"
_lock: Final = threading.Lock()  # a copy counts towards the limit before the next one starts

log = get_logger(__name__)


def save_local_copy(path: str, ranges: DirtyRanges) -> bool:
    """Store what the trash would have at `path` in a sparse file, and log its name. Return whether it is durable."""
    try:
        with _lock:
            file = _create(copies_directory(), paths.to_local(paths.basename(path)), ranges)
    except OSError as error:
        log.error("mount_changes_not_copied", path=path, reason=str(error))
        return False
    log.error("mount_changes_copied", path=path, local_file=file)
    return True


def _create(directory: Path, name: str, ranges: DirtyRanges) -> Path:
    _require_local(directory)
    directory.mkdir(0o700, parents=True, exist_ok=True)
    _require_room(directory, ranges.written + 2 * _BLOCK_SIZE * len(ranges.runs()))
    fd, draft = tempfile.mkstemp(_PARTIAL, "", directory)
    file = Path(draft)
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
    """A daemon that writes to its own mount could wait for itself."""
    points = {mount.mount_point for mount in device.mounts()}
    if points.intersection(directory.parents) or points.intersection(Path(os.path.realpath(directory)).parents):
        raise OSError(errno.EXDEV, "the directory is on a dfs mount", str(directory))


def _require_room(directory: Path, size: int) -> None:
    """Leave at least as much free space as the copies use, because no quota limits them."""
    used = sum(512 * file.lstat().st_blocks for file in directory.iterdir())
    if used + size > shutil.disk_usage(directory).free - size:
        raise OSError(errno.ENOSPC, "the copies would use more space than they leave free", str(directory))


def _write(fd: int, ranges: DirtyRanges) -> None:
    with os.fdopen(fd, "wb", closefd=False) as file:
        file.truncate(ranges.size)
        for offset, run in ranges.runs():
            file.seek(offset)
            file.write(run)
    os.fsync(fd)

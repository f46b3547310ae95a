"""Small disks for the nodes of a test cluster, to simulate full disks, I/O errors and power failures.

Each node's directory gets its own ext4 file system on a loop device, which requires root.

`cut_power` uses EXT4_IOC_SHUTDOWN, as xfstests does: all further I/O fails with EIO, and after a remount the file
system contains only what had been synced.
"""

import contextlib
import fcntl
import os
import shutil
import struct
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType

from dfs.admin.chaos.journal import run_subprocess
from dfs.errors import DfsError
from dfs.runtime.clock import Deadline

SIZE_MIB = 256  # per disk; the image is sparse
UNMOUNT_S = 20.0  # how long to retry unmounting a busy disk
MEMORY = Path("/dev/shm")
_SHUTDOWN = 0x8004587D  # EXT4_IOC_SHUTDOWN
_WITHOUT_A_LOG_FLUSH = 2  # EXT4_GOING_FLAGS_NOLOGFLUSH: discard everything that is not on disk yet


def is_permitted() -> bool:
    """Return whether this process may mount such disks and shut them down."""
    with tempfile.TemporaryDirectory(prefix="dfs-probe-") as directory:
        disk = Path(directory) / "disk"  # the parent gets bind-mounted, so it must be a private directory
        try:
            with SmallDisks([disk]) as disks:
                disks.cut_power(disk)
                return True
        except DfsError, OSError:
            return False


class SmallDisks:
    """A context manager that creates each of `directories` and mounts a new disk on it."""

    def __init__(self, directories: Sequence[Path], size_mib: int = SIZE_MIB) -> None:
        self._directories, self._size_mib = directories, size_mib
        self._images: dict[Path, Path] = {}
        self._mounted: set[Path] = set()
        self._shared: list[Path] = []
        self._store = Path()

    def __enter__(self) -> SmallDisks:
        self._store = Path(tempfile.mkdtemp(prefix="dfs-disks-", dir=MEMORY if MEMORY.is_dir() else None))
        try:
            for parent in {directory.parent for directory in self._directories}:
                self._share(parent)
            for number, directory in enumerate(self._directories):
                directory.mkdir(parents=True, exist_ok=True)
                image = self._images[directory] = self._store / str(number)
                with image.open("wb") as file:
                    file.truncate(self._size_mib << 20)
                run_subprocess(("mkfs.ext4", "-q", "-F", "-m", "0", str(image)))
                self._mount(directory)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None) -> None:
        self.close()

    def cut_power(self, directory: Path) -> None:
        """Fail all further I/O on this disk and discard unsynced writes."""
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _SHUTDOWN, struct.pack("I", _WITHOUT_A_LOG_FLUSH))
        finally:
            os.close(descriptor)

    def restore_power(self, directory: Path) -> None:
        """Remount the disk, as after a crash. The processes that used it must have exited."""
        deadline = Deadline.after(UNMOUNT_S)
        while True:
            try:
                run_subprocess(("umount", str(directory)))
                break
            except DfsError:
                if deadline.has_passed:
                    raise
                time.sleep(0.05)
        self._mounted.discard(directory)
        self._replace_image(directory)
        self._mount(directory)

    def _replace_image(self, directory: Path) -> None:
        """Replace a disk's image with a copy, so that the next mount gets a new loop device and superblock.

        A private mount namespace that any process has created since the last mount keeps the disk mounted. Mounting
        the same image file would then reuse the shut-down superblock, on which all I/O fails.
        """
        image = self._images[directory]
        copy = image.with_suffix(".copy")
        run_subprocess(("cp", "--sparse=always", str(image), str(copy)))
        copy.replace(image)

    def _share(self, parent: Path) -> None:
        """Make `parent` a shared mount, so that unmounts below it propagate to processes under `ip netns exec`.

        Their mount namespaces would otherwise keep each replaced image and its loop device in use.
        """
        parent.mkdir(parents=True, exist_ok=True)
        run_subprocess(("mount", "--bind", str(parent), str(parent)))
        self._shared.append(parent)
        run_subprocess(("mount", "--make-private", str(parent)))
        run_subprocess(("mount", "--make-shared", str(parent)))

    def _mount(self, directory: Path) -> None:
        run_subprocess(("mount", "-t", "ext4", "-o", "loop,discard", str(self._images[directory]), str(directory)))
        self._mounted.add(directory)
        directory.chmod(0o700)

    def close(self) -> None:
        """Lazily unmount all disks and delete their images."""
        while self._mounted:
            with contextlib.suppress(DfsError):
                run_subprocess(("umount", "--lazy", str(self._mounted.pop())))
        while self._shared:
            with contextlib.suppress(DfsError):
                run_subprocess(("umount", "--lazy", str(self._shared.pop())))
        shutil.rmtree(self._store, ignore_errors=True)

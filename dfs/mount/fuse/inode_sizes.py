"""Updates the size that the kernel has cached for a file, in ways that no concurrent write can undo.

FUSE has no notification that sets a size. `extend` raises it as the side effect of another notification, and `refetch`
makes the kernel ask for it. Both wait for running requests, so no request thread calls them.

A short reply to READ also lowers the size, but is not used, because it races with writes. Holding back WRITE replies
until the READ is answered would deadlock on a page that a write keeps locked. Failing a READ that a write has overtaken
would give programs EIO, because the kernel retries only readahead.
"""

import errno
import mmap
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

from dfs.mount.fuse import protocol as k
from dfs.runtime.log import get_logger

REFETCH_TIMEOUT_S: Final = 10.0
_PROT_NONE: Final = 0
# The program of the child process of `refetch`. Its arguments are the mount point, a path below it, and the inode
# number of the file. The path is opened for reading only once it is known to be that file. lseek returns the kernel's
# size, and fstat the one in the daemon's reply. A concurrent write may extend the file between the calls.
_REFETCH: Final = """
import os, sys
mount_point, path, inode = sys.argv[1:]
handle = os.open(mount_point + "/" + path, os.O_PATH | os.O_NOFOLLOW)
found = os.fstat(handle)
if (found.st_dev, found.st_ino) != (os.stat(mount_point).st_dev, int(inode)):
    sys.exit("the path leads to another file")
file = os.open(f"/proc/self/fd/{handle}", os.O_RDONLY)
for _ in range(20):
    before = os.fstat(file).st_size
    kernel_size = os.lseek(file, 0, os.SEEK_END)
    if before <= kernel_size <= os.fstat(file).st_size:
        sys.exit(0)
sys.exit("the size keeps changing")
"""

log = get_logger(__name__)


class InodeSizes:
    """The cached sizes of one mount, whose `/dev/fuse` descriptor is `fd`. Thread-safe."""

    def __init__(self, fd: int, mount_point: Path) -> None:
        self._fd = fd
        self._mount_point = mount_point

    def extend(self, node: int, size: int) -> None:
        """Raise the size to at least `size`, with a notification that stores the last byte in the page cache.

        The kernel extends the file before it copies the byte. The copy could overwrite a concurrent write, or a
        modified page of a mapping, so the byte is in unreadable memory, and the copy fails with EFAULT.
        """
        with mmap.mmap(fileno=-1, length=1, prot=_PROT_NONE) as page, memoryview(page) as unreadable:
            try:
                os.writev(self._fd, k.store(node, unreadable, offset=size - 1))
            except OSError as error:
                if error.errno not in (errno.EFAULT, errno.ENOENT):  # ENOENT: the kernel has nothing cached
                    raise

    def refetch(self, path: str, inode: int) -> bool:
        """Make the kernel fetch the size of the file at `path` below the mount point, and return whether it did.

        `lseek` does so under the inode lock, which excludes writes and SETATTR. It runs in a child process: a daemon
        that is killed while one of its own threads waits for its reply would never exit.
        """
        command = [sys.executable, "-I", "-S", "-c", _REFETCH, str(self._mount_point), path, str(inode)]
        try:
            subprocess.run(command, capture_output=True, timeout=REFETCH_TIMEOUT_S, check=True)  # noqa: S603 - this interpreter
        except subprocess.CalledProcessError as error:
            output = error.stderr.decode(errors="replace").strip()
            reason = output.split("\n")[-1]
        except subprocess.TimeoutExpired:
            reason = f"no result within {REFETCH_TIMEOUT_S:g} s"
        except OSError as error:
            reason = str(error)
        else:
            return True
        log.warning("mount_size_not_refetched", path=path, reason=reason)
        return False

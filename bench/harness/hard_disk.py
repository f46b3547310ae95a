"""An emulated hard disk: ext4 on a loop device, whose backing file a FUSE process serves with the delays of one head.

Requests are served one at a time, in order of arrival. One that does not start where the previous one ended takes
SEEK_S, and data moves at RATE. The disk has no cache and does not reorder. The file system, the page cache and the
kernel's readahead are real; access times are off. Needs root.
"""

import contextlib
import ctypes
import errno
import multiprocessing
import os
import stat
import struct
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

SEEK_S: Final = 0.008
RATE: Final = 200e6  # bytes per second
REQUEST_SIZE_MAX: Final = 1 << 20

# linux/fuse.h
_GETATTR, _OPEN, _READ, _WRITE, _RELEASE, _FSYNC, _FLUSH, _INIT = 3, 14, 15, 16, 18, 20, 25, 26
_WITHOUT_REPLY: Final = (2, 36, 42)  # FORGET, INTERRUPT, BATCH_FORGET
_BIG_WRITES, _MAX_PAGES, _DIRECT_IO = 1 << 5, 1 << 22, 1
_HEADER_SIZE, _WRITE_HEADER_SIZE = 40, 40


def is_available() -> bool:
    return os.geteuid() == 0 and Path("/dev/fuse").exists() and Path("/dev/loop-control").exists()


class HardDisk:
    """One disk of `size` bytes, stored in a sparse file in `directory`."""

    def __init__(self, directory: Path, size: int) -> None:
        self.path, self._image, self._device = directory / "mounted", directory / "image", directory / "device"
        self.path.mkdir(parents=True)
        self._device.touch()
        with self._image.open("wb") as file:
            file.truncate(size)
        subprocess.run(["mkfs.ext4", "-q", "-T", "default", self._image], check=True)
        self._busy_s = multiprocessing.RawValue(ctypes.c_double)

    @property
    def busy_s(self) -> float:
        """The total time that the emulated disk has spent on requests."""
        return float(self._busy_s.value)

    @contextlib.contextmanager
    def mounted(self, *, is_slow: bool) -> Iterator[None]:
        """Mount the disk at `path`, with an empty page cache. Without `is_slow`, it has no delays."""
        with contextlib.ExitStack() as stack:
            if is_slow:
                stack.enter_context(self._served())
            source = self._device if is_slow else self._image
            subprocess.run(["mount", "-t", "ext4", "-o", "loop,noatime,noinit_itable", source, self.path], check=True)
            stack.callback(subprocess.check_call, ["umount", str(self.path)])
            yield

    @contextlib.contextmanager
    def _served(self) -> Iterator[None]:
        fd = os.open("/dev/fuse", os.O_RDWR)
        options = f"fd={fd},rootmode={stat.S_IFREG:o},user_id=0,group_id=0"
        subprocess.run(["mount", "-i", "-t", "fuse", "-o", options, "disk", self._device], check=True, pass_fds=[fd])
        process = multiprocessing.get_context("fork").Process(target=self._serve, args=(fd,), daemon=True)
        process.start()
        os.close(fd)
        try:
            yield
        finally:
            subprocess.run(["umount", "--lazy", self._device], check=True)  # the loop device closes it a moment later
            process.join()

    def _serve(self, fd: int) -> None:
        os.setsid()  # after Ctrl-C, the file system still needs its disk to unmount
        image, head, free_s = os.open(self._image, os.O_RDWR), 0, 0.0
        buffer = memoryview(bytearray(REQUEST_SIZE_MAX + 4096))
        while True:
            try:
                request = buffer[: os.readv(fd, [buffer])]
            except OSError:  # unmounted
                return
            _, code, unique = struct.unpack_from("<IIQ", request)
            if code in _WITHOUT_REPLY:
                continue
            if code in (_READ, _WRITE):
                offset, size = struct.unpack_from("<QI", request, _HEADER_SIZE + 8)
                takes_s = size / RATE + (SEEK_S if offset != head else 0.0)
                head, free_s = offset + size, max(free_s, time.monotonic()) + takes_s
                self._busy_s.value += takes_s
            body = _reply(image, code, request[_HEADER_SIZE:])
            time.sleep(max(0.0, free_s - time.monotonic()))
            error = -errno.ENOSYS if body is None else 0
            with contextlib.suppress(FileNotFoundError):  # the unmount has aborted the request
                os.writev(fd, [struct.pack("<IiQ", 16 + len(body or b""), error, unique), body or b""])


def _reply(image: int, code: int, request: memoryview) -> bytes | None:
    """Perform a FUSE request on the image file, and return the body of its reply, or None if it is not supported."""
    if code == _INIT:
        flags, pages = _BIG_WRITES | _MAX_PAGES, REQUEST_SIZE_MAX // 4096
        return struct.pack("<IIIIHHIIH34x", 7, 31, 0, flags, 1, 1, REQUEST_SIZE_MAX, 1, pages)
    if code == _GETATTR:
        return struct.pack("<Q8xQQ44xII20x", 3600, 1, os.fstat(image).st_size, stat.S_IFREG | 0o600, 1)
    if code == _OPEN:
        return struct.pack("<QI4x", 0, _DIRECT_IO)
    if code in (_READ, _WRITE):
        offset, size = struct.unpack_from("<QI", request, 8)
        if code == _READ:
            return os.pread(image, size, offset)
        return struct.pack("<I4x", os.pwrite(image, request[_WRITE_HEADER_SIZE:], offset))
    return b"" if code in (_RELEASE, _FSYNC, _FLUSH) else None

"""Runs random operations on one file of a mount and compares the results with an in-memory model.

This is a separate program so that a hung file system does not hang the test.

Usage: random_file_operations.py DIRECTORY OPERATIONS SEED. Exits with 0 if all data and sizes matched.
"""

import ctypes
import mmap
import os
import random
import sys
from pathlib import Path

from tests.differential.mount_worker import copy_range

SIZE_MAX = 1024 * 1024
PUNCH_HOLE_AND_KEEP_SIZE = 3  # fallocate(2) mode
LIBC = ctypes.CDLL(None, use_errno=True)
LENGTHS = (16, 5000, 70_000, 300_000)
OPERATIONS = (
    *("write", "write", "write", "append", "read", "read", "truncate", "map_read", "map_write"),
    *("reopen", "sync", "allocate", "punch", "regrow", "copy", "rename"),
)


class Exerciser:
    """An open file and its expected content."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.path = directory / f"random-{seed}"
        self.rng = random.Random(seed)
        self.fd = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        self.model = bytearray()

    def put(self, offset: int, data: bytes) -> None:
        self.model += bytes(max(0, offset - len(self.model)))
        self.model[offset : offset + len(data)] = data

    def step(self, operation: str) -> None:
        offset = self.rng.randrange(SIZE_MAX)
        length = self.rng.randrange(1, self.rng.choice(LENGTHS) + 1)
        getattr(self, operation)(offset, length)
        size = os.fstat(self.fd).st_size
        assert size == len(self.model), f"{size} bytes instead of {len(self.model)}"

    def write(self, offset: int, length: int) -> None:
        data = self.rng.randbytes(length)
        assert os.pwrite(self.fd, data, offset) == length
        self.put(offset, data)

    def append(self, _offset: int, length: int) -> None:
        fd = os.open(self.path, os.O_WRONLY | os.O_APPEND)
        data = self.rng.randbytes(min(length, 70_000))
        assert os.write(fd, data) == len(data)
        os.close(fd)
        self.put(len(self.model), data)

    def read(self, offset: int, length: int) -> None:
        assert os.pread(self.fd, length, offset) == self.model[offset : offset + length]

    def truncate(self, offset: int, _length: int) -> None:
        os.ftruncate(self.fd, offset)
        del self.model[offset:]
        self.put(offset, b"")

    def map_read(self, offset: int, length: int) -> None:
        if self.model:
            with mmap.mmap(self.fd, len(self.model), prot=mmap.PROT_READ) as mapped:
                assert mapped[offset : offset + length] == self.model[offset : offset + length]

    def map_write(self, offset: int, length: int) -> None:
        if self.model:
            offset %= len(self.model)
            data = self.rng.randbytes(min(length, len(self.model) - offset))
            with mmap.mmap(self.fd, len(self.model)) as mapped:
                mapped[offset : offset + len(data)] = data
                mapped.flush()
            self.put(offset, data)

    def reopen(self, _offset: int, _length: int) -> None:
        os.close(self.fd)
        self.fd = os.open(self.path, os.O_RDWR)

    def sync(self, _offset: int, _length: int) -> None:
        os.fsync(self.fd)

    def allocate(self, offset: int, length: int) -> None:
        os.posix_fallocate(self.fd, offset, length)
        self.put(max(len(self.model), offset + length), b"")

    def punch(self, offset: int, length: int) -> None:
        """Punch a hole without changing the file size."""
        place = ctypes.c_long(offset), ctypes.c_long(length)
        assert not LIBC.fallocate(self.fd, PUNCH_HOLE_AND_KEEP_SIZE, *place), os.strerror(ctypes.get_errno())
        self.model[offset : offset + length] = bytes(len(self.model[offset : offset + length]))

    def copy(self, offset: int, length: int) -> None:
        """Copy a range to the end of the file with copy_file_range, so that the ranges never overlap."""
        end, length = len(self.model), min(length, max(0, len(self.model) - offset))
        if length and end < SIZE_MAX:
            copied = copy_range(self.fd, self.fd, length, offset, end)
            assert copied, "nothing was copied"
            self.put(end, self.model[offset : offset + copied])

    def regrow(self, offset: int, length: int) -> None:
        """Truncate and extend again, which must replace the old data with zeros."""
        length = min(length, len(self.model) - offset)
        if length > 0:
            os.ftruncate(self.fd, offset)
            os.ftruncate(self.fd, offset + length)
            del self.model[offset:]
            self.put(offset + length, b"")

    def rename(self, _offset: int, _length: int) -> None:
        self.path = self.path.rename(self.path.with_suffix(f".{self.rng.randrange(1000)}"))

    def finish(self) -> None:
        os.close(self.fd)
        assert self.path.read_bytes() == self.model
        self.path.unlink()
        assert not self.path.exists()


def main(directory: str, count: str, seed: str) -> None:
    exerciser, story = Exerciser(Path(directory), int(seed)), list[str]()
    for number in range(int(count)):
        story.append(exerciser.rng.choice(OPERATIONS))
        try:
            exerciser.step(story[-1])
        except (OSError, AssertionError) as error:
            raise SystemExit(f"operation {number} of seed {seed}: {error!r}; the last ones: {story[-10:]}") from error
    exerciser.finish()


if __name__ == "__main__":
    main(*sys.argv[1:])

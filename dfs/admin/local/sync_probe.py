"""A program that prints the fsync latency of a directory. It uses only the standard library.

Its arguments are the directory, and the flags that create an unnamed file there.
"""

import os
import sys
import time

SYNC_ROUNDS = 25  # fsync calls per measurement
SYNC_TIME_MAX_S = 0.5  # a measurement stops early after this long
SYNC_WRITE = b"\0" * 4096


def measure(directory: str, flags: int) -> float | None:
    """Return the median latency in seconds of a small write with fdatasync, or None if O_TMPFILE is unavailable."""
    try:
        fd = os.open(directory, flags, 0o600)
    except OSError:
        return None
    times = []
    try:
        os.pwrite(fd, SYNC_WRITE * SYNC_ROUNDS, 0)
        os.fsync(fd)  # allocate the blocks first, so that only data writes are measured
        begun_s = time.perf_counter()
        for number in range(SYNC_ROUNDS):
            start_s = time.perf_counter()
            os.pwrite(fd, os.urandom(16) + SYNC_WRITE[16:], number * len(SYNC_WRITE))
            os.fdatasync(fd)
            times.append(time.perf_counter() - start_s)
            if time.perf_counter() - begun_s > SYNC_TIME_MAX_S:
                break
    except OSError:
        return None
    finally:
        os.close(fd)
    return sorted(times)[len(times) // 2]


if __name__ == "__main__" and (latency_s := measure(sys.argv[1], int(sys.argv[2]))) is not None:
    os.write(1, repr(latency_s).encode())

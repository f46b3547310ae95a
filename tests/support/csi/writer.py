"""A program that always has a lock and dirty data on a volume. It needs only Python, so it also runs in a pod.

Arguments: the volume, and a local directory. There it keeps the number of its blocks in `count`, and waits for `stop`.
It also keeps changing the volume's directory. Any error ends it with a traceback.
"""

import fcntl
import hashlib
import os
import select
import sys
from pathlib import Path

PAUSE_S = 0.01


def block(number):
    return hashlib.sha256(str(number).encode()).digest() * 128


def content(count):
    return b"".join(map(block, range(count)))


def main(volume, local):
    with (volume / "log").open("w+b", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        count = 0
        while not (local / "stop").exists():
            file.write(block(count))
            (volume / "own").mkdir()
            (volume / "own").rmdir()
            count += 1
            (local / "draft").write_text(str(count))
            (local / "draft").rename(local / "count")
            select.select([], [], [], PAUSE_S)
        os.fsync(file.fileno())
    print(count)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))

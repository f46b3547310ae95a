"""Load from the library and from a mount, run on a test machine with the installed package.

`load.py run` works until /root/stop exists, and logs each cycle and each failed call to /root/load.jsonl. Nothing is
retried. `load.py verify` compares every file that the log reports as stored with its expected content.
"""

import hashlib
import io
import json
import os
import sys
import time
import traceback
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dfs.client import DfsClient

MOUNT = Path("/srv/dfs")
LOG = Path("/root/load.jsonl")
STOP = Path("/root/stop")
SIZES = (100, 30_000, 700_000, 3_000, 2_500_000)  # inline, packed and whole chunks
PAUSE_S = 0.3
VISIBLE_AFTER_S = 2.0  # a mount may not see another client's new file earlier (docs/reference/mount.md)

_not_yet_visible: deque[tuple[float, str]] = deque()


def content(path: str) -> bytes:
    return hashlib.shake_128(path.encode()).digest(SIZES[int(path.rpartition("-")[2]) % len(SIZES)])


def mounted(path: str) -> Path:
    return MOUNT / path.lstrip("/")


def read(client: DfsClient, path: str) -> bytes:
    with client.open(path) as file:
        return file.read()


def library_cycle(client: DfsClient, path: str) -> None:
    client.put(io.BytesIO(content(path)), f"{path}.part")
    client.rename(f"{path}.part", path)
    assert read(client, path) == content(path), "the library read other content"
    _not_yet_visible.append((time.monotonic() + VISIBLE_AFTER_S, path))
    while _not_yet_visible and _not_yet_visible[0][0] < time.monotonic():
        _, older = _not_yet_visible.popleft()
        assert mounted(older).read_bytes() == content(older), "the mount read other content"


def mount_cycle(client: DfsClient, path: str) -> None:
    data = content(path)
    with mounted(f"{path}.part").open("wb", buffering=0) as file:
        for piece in (data[:50], data[50:]):
            file.write(piece)
            os.fsync(file.fileno())
    mounted(f"{path}.part").rename(mounted(path))
    mounted(f"{path}.scratch").mkdir()
    mounted(f"{path}.scratch").rmdir()
    assert read(client, path) == data, "the library read other content"


def work(name: str, cycle) -> None:
    with DfsClient.connect() as client, LOG.open("a", buffering=1) as log:
        number = 0
        while not STOP.exists():
            path, started_s, error = f"/{name}-{number}", time.monotonic(), None
            try:
                cycle(client, path)
            except Exception:  # noqa: BLE001 - reported in the log
                error = traceback.format_exc()
            row = {"worker": name, "path": path, "seconds": time.monotonic() - started_s, "error": error}
            log.write(json.dumps(row) + "\n")
            number += 1
            time.sleep(PAUSE_S)


def verify() -> None:
    paths = [row["path"] for row in map(json.loads, LOG.read_text().splitlines()) if not row["error"]]
    with DfsClient.connect() as client:
        wrong = [path for path in paths if read(client, path) != content(path)]
    assert paths
    assert not wrong, wrong
    print(f"verified {len(paths)} files")


if __name__ == "__main__":
    if sys.argv[1] == "verify":
        verify()
    else:
        with ThreadPoolExecutor() as pool:
            list(pool.map(work, ("library", "mount"), (library_cycle, mount_cycle)))

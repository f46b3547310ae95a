"""Measures peak memory use. When run as a program, it performs one transfer and reports its own peak."""

import argparse
import io
import json
import sys
from pathlib import Path

from dfs.client import ClusterAccess, DfsClient, ReadRules
from dfs.config import MIB, load_config


def peak_size(pid: int | str = "self") -> int:
    """Return the peak resident set size of a process in bytes."""
    for line in Path(f"/proc/{pid}/status").read_text("ascii").splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) * 1024
    raise ValueError(f"/proc/{pid}/status has no VmHWM")


class Zeros(io.RawIOBase):
    """A stream of `size` zero bytes that uses no memory."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self._left = size

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        count = min(len(buffer), self._left)
        buffer[:count] = bytes(count)
        self._left -= count
        return count


def measure(client: DfsClient, work: str, path: str, local: Path, size: int) -> None:
    """Do one transfer."""
    if work == "put":
        with local.open("wb") as file:
            file.truncate(size)
        client.put(local, path)
    elif work == "put stream":
        client.put(Zeros(size), path)  # type: ignore[arg-type]
    elif work == "open":
        with client.open(path, "wb") as file:
            for _ in range(size // MIB):
                file.write(bytes(MIB))
        with client.open(path) as file:
            total = sum(map(len, iter(lambda: file.read(MIB), b"")))
        assert total == size, f"read {total} of {size} bytes"
    elif work == "get":
        client.get(path, local)
    else:
        total = sum(len(piece) for piece in client.read(path))
        assert total == size, f"read {total} of {size} bytes"


def main() -> None:
    """Run one transfer and print the idle and peak memory use as JSON."""
    parser = argparse.ArgumentParser()
    parser.add_argument("config", type=Path)
    parser.add_argument("work", choices=["put", "put stream", "open", "get", "read"])
    parser.add_argument("path")
    parser.add_argument("local", type=Path)
    parser.add_argument("mib", type=int)
    parser.add_argument("--network", action="store_true")
    given = parser.parse_args()
    access = ClusterAccess.from_config(load_config(given.config))
    with DfsClient(access, timeout_s=60, reads=ReadRules(local=not given.network)) as client:
        client.exists("/")
        idle = peak_size()
        measure(client, given.work, given.path, given.local, given.mib * MIB)
        counts = client.read_counts
    json.dump({"idle": idle, "peak": peak_size(), "local": counts.local, "remote": counts.remote}, sys.stdout)


if __name__ == "__main__":
    main()

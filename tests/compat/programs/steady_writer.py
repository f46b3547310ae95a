"""A program that works without a pause while daemons are replaced: every call must succeed.

    python steady_writer.py CLUSTER.INI DIRECTORY FOLDER PAUSE

It works below a new remote DIRECTORY, with PAUSE seconds between its rounds, until the local FOLDER has a file `stop`.
It counts its rounds in the file `rounds` there, reads everything once more at the end, and prints what went wrong, a
line each. It uses only what the library of the first release has.
"""

# ruff: noqa: BLE001, T201 - it is a program, not a test

import io
import sys
import time
from collections.abc import Callable
from pathlib import Path

from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config

FAILURES_MAX = 20


class Writer:
    """Puts, renames, appends, reads and lists, and knows what was acknowledged."""

    def __init__(self, client: DfsClient, base: str) -> None:
        self.failures: list[str] = []
        self._client, self._base = client, base
        self._files: dict[str, bytes] = {}
        self._records: list[bytes] = []
        client.make_directory(base)
        self._appender = client.appender(f"{base}/log")

    def work(self, number: int) -> None:
        """Do one round."""
        client, path = self._client, f"{self._base}/f{number % 25}"
        data = f"{number} ".encode() * (150_000 if number % 10 == 0 else 50)
        self._call("put", lambda: client.put(io.BytesIO(data), f"{path}.new", overwrite=True))
        self._call("rename", lambda: client.rename(f"{path}.new", path, overwrite=True))
        self._files[path] = data
        record = b"record %d\n" % number
        if self._call("append", lambda: self._appender.append(record).result()) is not None:
            self._records.append(record)
        self._check(path, data)
        self._call("list", lambda: list(client.list(self._base)))

    def end(self) -> None:
        """Read all that was acknowledged."""
        self._call("close", self._appender.close)
        for path, data in self._files.items():
            self._check(path, data)
        self._check(f"{self._base}/log", b"".join(self._records))

    def _check(self, path: str, data: bytes) -> None:
        got = self._call("read", lambda: b"".join(self._client.read(path)))
        if got is not None and got != data:
            self.failures.append(f"{path} has {len(got)} bytes that are not the {len(data)} acknowledged ones")

    def _call[T](self, what: str, function: Callable[[], T]) -> T | None:
        begin = time.monotonic()
        try:
            return function()
        except Exception as error:
            self.failures.append(f"{what} after {time.monotonic() - begin:.1f} s: {type(error).__name__}: {error}")
            return None


def main() -> None:
    config, folder, pause_s = load_config(Path(sys.argv[1])), Path(sys.argv[3]), float(sys.argv[4])
    with DfsClient(ClusterAccess.from_config(config)) as client:
        writer, number = Writer(client, sys.argv[2]), 0
        while not (folder / "stop").exists() and len(writer.failures) < FAILURES_MAX:
            number += 1
            writer.work(number)
            (folder / "rounds").write_text(str(number))
            time.sleep(pause_s)
        writer.end()
    print("\n".join(writer.failures), end="")


if __name__ == "__main__":
    main()

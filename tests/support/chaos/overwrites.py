"""A chaos workload that gives the compactor work: overwrites of one file, with snapshots, checked against a model."""

import contextlib
import re
import threading
from collections.abc import Callable, Iterable
from dataclasses import replace
from random import Random

import msgspec

from dfs.admin.chaos.report import Report
from dfs.admin.chaos.verdict import Guarantee
from dfs.client import DfsClient
from dfs.errors import Conflict, DfsError

DIRECTORY, PATH = "/compacted", "/compacted/file"
NAME = "compaction preserves content and versions"
SIZE, WRITE_MAX = 384 * 1024, 12_000
THINK_S = 0.05
CHECK_EVERY, SNAPSHOT_EVERY, SNAPSHOTS_KEPT = 10, 60, 2  # the first two count writes
EXPECTED_AFTER_S = 30.0  # a run of this length without any compaction is inconclusive
FINAL_TRIES = 5


class Overwrites:
    """One writer. Each write is conditional on the file's version, so its outcome can always be determined."""

    def __init__(self, connect: Callable[[], DfsClient], seed: int) -> None:
        self._client, self._rng = connect(), Random(seed)
        self._model = bytearray(self._rng.randbytes(SIZE))
        self._version = self._reads = 0
        self._is_uncertain = False  # the last write may not have been applied
        self._snapshots: dict[str, bytes] = {}
        self._broken: list[str] = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="chaos-overwrites", daemon=True)

    def __enter__(self) -> Overwrites:
        self._version = self._client.put(bytes(self._model), PATH, parents=True).version
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        self._client.close()

    def finish(self) -> None:
        """Stop writing, and read everything back from the recovered cluster."""
        self._stop.set()
        self._thread.join()
        for tries_left in reversed(range(FINAL_TRIES)):
            try:
                return self._check()
            except DfsError as error:
                if not tries_left:
                    self._broken.append(f"the data is unreadable after the run: {error.message}")
        return None

    def added_to(self, report: Report, master_logs: Iterable[str]) -> Report:
        """Return the report with this workload's result and the number of chunks that the compactor wrote."""
        count = sum(int(found) for log in master_logs for found in re.findall(r"compacted\b.* chunks=(\d+)", log))
        result = Guarantee(NAME, f"{count} chunks rewritten, {self._reads} files read back", tuple(self._broken))
        doubts = ("the compactor rewrote no chunk",) if not count and report.duration_s >= EXPECTED_AFTER_S else ()
        verdict = report.verdict
        verdict = replace(verdict, promises=(*verdict.promises, result), doubts=(*verdict.doubts, *doubts))
        return msgspec.structs.replace(report, verdict=verdict, outcome=verdict.outcome.name.lower())

    def _run(self) -> None:
        count = 0
        while not self._broken and not self._stop.wait(THINK_S):
            self._write()
            count += 1
            with contextlib.suppress(DfsError):
                if not count % SNAPSHOT_EVERY and not self._is_uncertain:
                    self._snapshot(f"s{count}")
                if not count % CHECK_EVERY:
                    self._check()

    def _write(self) -> None:
        data = self._rng.randbytes(self._rng.randint(1, WRITE_MAX))
        offset, is_retry = self._rng.randrange(SIZE - len(data)), False
        self._model[offset : offset + len(data)] = data
        self._is_uncertain = True
        while True:
            try:
                try:
                    self._version = self._client.write_at(PATH, offset, data, version=self._version).version
                except Conflict:
                    version = self._client.stat(PATH).version
                    if version == self._version:  # the upload expired
                        raise
                    if not is_retry:
                        self._broken.append(f"the version changed from {self._version} to {version} without a write")
                    self._version = version
            except DfsError:
                is_retry = True
                if self._stop.wait(THINK_S):
                    return
            else:
                self._is_uncertain = False
                return

    def _snapshot(self, name: str) -> None:
        self._client.snapshots.create(DIRECTORY, name)  # after an error the snapshot may exist, but is not checked
        self._snapshots[name] = bytes(self._model)
        if len(self._snapshots) > SNAPSHOTS_KEPT:
            oldest = next(iter(self._snapshots))
            del self._snapshots[oldest]
            self._client.snapshots.remove(DIRECTORY, oldest)

    def _check(self) -> None:
        expected = {f"{DIRECTORY}/.snapshot/{name}/file": data for name, data in self._snapshots.items()}
        for path, data in (expected if self._is_uncertain else {PATH: bytes(self._model), **expected}).items():
            if self._client.read_file(path)[1] != data:
                self._broken.append(f"{path} does not have the content that was written")
            self._reads += 1

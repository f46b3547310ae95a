"""The protocols by which programs coordinate through names, and the checks of their results.

As a program, `protocols.py PROTOCOL DIRECTORY NAME SEED` is one participant. It prints a line of JSON per turn, and
ends after its last turn, at its first error, or when its standard input is closed.
"""

import contextlib
import errno
import itertools
import json
import os
import random
import select
import stat
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.support.swarm.sequences import sync

LOCKS = ("mkdir lock", "rename lock", "link lock")
RACE, COPY = "race", "copy"
PROTOCOLS = (*LOCKS, RACE, COPY)
COUNTER, LOCK, LOG = "counter", "lock", "log"
INITIAL = {COUNTER: b"0", LOG: b""}
TURNS = {**dict.fromkeys(LOCKS, 10), RACE: 60, COPY: 15}  # of each participant
HOLD_S = 0.02  # the longest time between reading and writing the counter
FILE_SIZE = 200_000  # small enough to be deferred
CREATIONS: dict[str, Callable[[Path, Path], object]] = {
    "directory": lambda path, _own: path.mkdir(),
    "file": lambda path, _own: path.touch(exist_ok=False),
    "symbolic link": lambda path, _own: path.symlink_to("nowhere"),
    "fifo": lambda path, _own: os.mkfifo(path),
    "socket": lambda path, _own: os.mknod(path, stat.S_IFSOCK | 0o600),
    "hard link": lambda path, own: os.link(own, path),
}

Turn = dict[str, Any]  # `is_done` means that the mount has acknowledged it; `error` is the name of an errno


class Participant:
    def __init__(self, directory: Path, name: str, seed: str) -> None:
        self._directory, self._name, self._rng = directory, name, random.Random(f"{seed} {name}")
        self._own = directory / f"own-{name}"

    def run(self, protocol: str) -> None:
        for number in range(TURNS[protocol]):
            turn: Turn = {"by": self._name, "number": number}
            try:
                if protocol in LOCKS:
                    self._take_turn(protocol, turn)
                else:
                    (self._race if protocol == RACE else self._copy)(number, turn)
                turn["is_done"] = True
            except OSError as error:
                turn |= {"error": errno.errorcode[error.errno], "path": os.path.basename(error.filename or "")}  # noqa: PTH119
            except _Stopped:
                return
            print(json.dumps(turn), flush=True)
            if "error" in turn or _is_stopped(0):
                return

    def _take_turn(self, protocol: str, turn: Turn) -> None:
        """Under the lock, increment the counter and run the first job that has no marker file."""
        lock, counter = self._directory / LOCK, self._directory / COUNTER
        kind = {"mkdir lock": "directory", "rename lock": "file", "link lock": "hard link"}[protocol]
        while not self._create(kind, lock):
            if _is_stopped(self._rng.uniform(0, HOLD_S)):
                raise _Stopped
        turn |= {"begun_s": time.monotonic(), "value": counter.read_text()}
        turn["job"] = next(job for job in itertools.count() if not (self._directory / f"job-{job}").exists())
        _is_stopped(self._rng.uniform(0, HOLD_S))
        _ensure_file(self._directory / f"job-{turn['job']}")
        with (lock if protocol == "rename lock" else counter).open("r+") as file:
            file.write(str(int(turn["value"] or -1) + 1))
        turn["ended_s"] = time.monotonic()
        if protocol == "rename lock":
            lock.rename(counter)
        else:
            (lock.rmdir if protocol == "mkdir lock" else lock.unlink)()
        sync(self._directory)

    def _race(self, number: int, turn: Turn) -> None:
        """Create a name unless it exists, as `mkdir -p` does. The kind of entry differs between participants."""
        path = self._directory / f"name-{number}"
        if os.path.lexists(path):
            return
        turn["kind"] = self._rng.choice(list(CREATIONS))
        turn["has_won"] = self._create(turn["kind"], path)
        turn["is_visible"] = os.path.lexists(path)
        sync(self._directory)

    def _copy(self, number: int, turn: Turn) -> None:
        """Write a file in a directory of one's own and sometimes a line of the shared log, without `fsync`."""
        if not number:
            self._own.mkdir()
        (self._own / str(number)).write_bytes(file_content(self._name, number))
        if self._rng.random() < 0.2 or not number:
            with (self._directory / LOG).open("a") as log:
                turn["line"] = f"{self._name}-{number}"
                log.write(f"{turn['line']}\n")

    def _create(self, kind: str, path: Path) -> bool:
        if kind == "hard link" and not self._own.exists():
            _ensure_file(self._own)
        with contextlib.suppress(FileExistsError):
            CREATIONS[kind](path, self._own)
            return True
        return False


class _Stopped(Exception):
    pass


def _ensure_file(path: Path) -> None:
    """Create a file unless it exists. `Path.touch` would ignore an error, which may be the report of a rejection."""
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666))


def _is_stopped(wait_s: float) -> bool:
    return bool(select.select([sys.stdin], [], [], wait_s)[0])


def file_content(name: str, number: int) -> bytes:
    return random.Random(f"{name} {number}").randbytes(FILE_SIZE)


def violations(protocol: str, turns: Sequence[Turn], files: Mapping[str, bytes]) -> Iterator[str]:
    """Check the turns of all participants against the entries of the directory; only files have a content."""
    done = [turn for turn in turns if turn.get("is_done")]
    if protocol in LOCKS:
        yield from _lock_violations(done, len(turns), files)
    elif protocol == RACE:
        winners = Counter(turn["number"] for turn in done if turn.get("has_won"))
        yield from (f"name-{number} was created {count} times" for number, count in winners.items() if count > 1)
        yield from (f"name-{number} is lost" for number in winners if f"name-{number}" not in files)
        yield from (f"a name is missing after its creation: {turn}" for turn in done if turn.get("is_visible") is False)
    else:
        paths = {f"own-{turn['by']}/{turn['number']}": file_content(turn["by"], turn["number"]) for turn in done}
        if lost := [path for path, content in paths.items() if files.get(path) != content]:
            yield f"{len(lost)} of {len(paths)} closed files are missing or wrong, such as {lost[0]}"
        lines = Counter(files[LOG].decode().split())
        if wrong := [turn["line"] for turn in done if "line" in turn and lines[turn["line"]] != 1]:
            yield f"the log does not have these lines exactly once: {wrong}"


def _lock_violations(done: list[Turn], begun_count: int, files: Mapping[str, bytes]) -> Iterator[str]:
    for earlier, later in itertools.pairwise(sorted(done, key=lambda turn: turn["begun_s"])):
        if later["begun_s"] < earlier["ended_s"]:
            yield f"the lock was held twice: {earlier}, {later}"
        if later["job"] <= earlier["job"]:
            yield f"a job ran twice: {earlier}, {later}"
        if int(later["value"] or -1) <= int(earlier["value"] or -1):
            yield f"an update was missed: {earlier}, {later}"
    if not len(done) <= int(files[COUNTER] or -1) <= begun_count:
        yield f"the counter is {files[COUNTER]!r} after {len(done)} of {begun_count} turns were acknowledged"
    yield from (f"the marker is lost: {turn}" for turn in done if f"job-{turn['job']}" not in files)


if __name__ == "__main__":
    Participant(Path(sys.argv[2]), *sys.argv[3:]).run(sys.argv[1])

"""Run a case on a local directory and on mounts in lockstep, compare the results, and shrink a case that differs.

Only worker processes access a mount, so the test timeout can always interrupt the test process.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import shutil
import stat
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dfs.errors import DeadlineExceeded
from dfs.testing.cluster import wait_until
from tests.differential.differences import intended
from tests.differential.mount_steps import NAMES, STAFF, USERS, Case, Step

WAIT_S = 30.0  # for a change to reach another mount; less than the minute for which the kernel caches attributes
SHRINK_S = 60.0
SHRINK_WAIT_S = 2.0  # replaces WAIT_S while shrinking, where a false difference cannot fail a test
MOUNTS = {"sync": "", "async": "close=async", "low-memory": "memory=1MiB"}  # names and options
WRITES = ("write", "pwrite", "write_and_fsync", "mmap_write", "copy_file_range")
XATTR_CALLS = ("setxattr", "getxattr", "listxattr", "removexattr", "set_acl", "set_capability")


class Worker:
    """The client of one `mount_worker` process."""

    def __init__(self) -> None:
        command = [sys.executable, "-I", "-S", str(Path(__file__).with_name("mount_worker.py"))]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd="/")
        self._session: tuple[object, ...] = ()

    def call(self, name: str, *arguments: object) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        pickle.dump((name, arguments), self._process.stdin)
        self._process.stdin.flush()
        return pickle.load(self._process.stdout)

    def start(self, directory: Path, outside: Path, uid: int = 0) -> None:
        """Enter a directory, which another mount may have created a moment ago."""
        self._session = (str(directory), str(outside), uid, [STAFF])
        wait_until(lambda: self.call("start", *self._session) is None, WAIT_S, f"{directory} exists", interval_s=0.005)

    def run(self, step: Step) -> Any:
        result = self.call(step.name, *step.arguments)
        if step.name == "exit":
            assert self.call("start", *self._session) is None
        return result

    def stop(self) -> None:
        self._process.kill()
        for stream in (self._process.stdin, self._process.stdout):
            assert stream is not None
            with contextlib.suppress(BrokenPipeError):
                stream.close()  # ends the session's process
        self._process.wait()


@dataclass
class DifferenceError(Exception):
    """`kind` identifies the difference while shrinking; `lines` is the transcript up to it."""

    kind: str
    lines: list[str]

    def __str__(self) -> str:
        return "\n".join(self.lines)


class Runner:
    """Runs cases, each in new directories.

    `base` contains the mount points, named as in `MOUNTS`, and the local trees. `outside` is on a third file system.
    """

    def __init__(self, base: Path, outside: Path) -> None:
        self.base, self.outside = base, outside
        self._numbers = itertools.count()
        self._idle: list[Worker] = []

    def close(self) -> None:
        while self._idle:
            self._idle.pop().stop()

    @contextlib.contextmanager
    def worker(self, directory: Path, outside: Path = Path("/nonexistent"), uid: int = 0) -> Iterator[Worker]:
        worker = self._idle.pop() if self._idle else Worker()
        is_usable = False  # a timeout leaves it in the middle of a call
        try:
            worker.start(directory, outside, uid)
            yield worker
            is_usable = True
        except DifferenceError:
            is_usable = True
            raise
        finally:
            if is_usable:
                worker.call("exit")
                self._idle.append(worker)
            else:
                worker.stop()

    @contextlib.contextmanager
    def running(self, case: Case, wait_s: float = WAIT_S) -> Iterator[Run]:
        name = f"case{next(self._numbers)}"
        directories = [self.base / name, self.outside / f"{name}-local", self.outside / f"{name}-mount"]
        for directory in directories:
            directory.mkdir()
            directory.chmod(0o777)
        with self.worker(self.base / case.mounts[0]) as worker:
            assert (worker.call("mkdir", name, "777"), worker.call("chmod", name, "777")) == (None, None)
        try:
            with contextlib.ExitStack() as stack:
                yield Run(self, case, name, stack, wait_s)
        finally:
            for directory in directories:
                shutil.rmtree(directory)

    def difference(self, case: Case, wait_s: float = WAIT_S) -> DifferenceError | None:
        try:
            with self.running(case, wait_s) as run:
                run.steps()
                run.finish()
        except DifferenceError as difference:
            return difference
        return None

    def shrink(self, case: Case, difference: DifferenceError) -> DifferenceError:
        """Remove ever smaller runs of steps for as long as the same kind of difference remains."""
        deadline_s, length = time.monotonic() + SHRINK_S, len(case.steps)
        while length > 1:
            length = (length + 1) // 2
            for end in range(len(case.steps), 0, -length):
                if time.monotonic() > deadline_s:
                    return difference
                shorter = replace(case, steps=case.steps[: max(0, end - length)] + case.steps[end:])
                found = self.difference(shorter, SHRINK_WAIT_S)
                if found is not None and found.kind == difference.kind:
                    case, difference = shorter, found
        return difference


class Run:
    """One execution of a case. Each process of the case is a pair of workers, one on either side."""

    def __init__(self, runner: Runner, case: Case, name: str, stack: contextlib.ExitStack, wait_s: float) -> None:
        self._runner, self._case, self.name, self._wait_s = runner, case, name, wait_s
        self._root, outside = runner.base / name, runner.outside / name
        roots = [runner.base / mount / name for mount in case.mounts]
        self._local_inspector = stack.enter_context(runner.worker(self._root))
        self._inspectors = [stack.enter_context(runner.worker(root)) for root in roots]
        self._local, self._mounted = list[Worker](), list[Worker]()
        self._lines: list[str] = []
        self._active = 0  # the mount of the latest step
        for index in range(1, len(roots)):
            self.expect_tree(self._inspectors[index], f"{case.mounts[index]} at the start", wait_s)
        for uid, mount in case.processes:
            self._local.append(stack.enter_context(runner.worker(self._root, Path(f"{outside}-local"), uid)))
            self._mounted.append(stack.enter_context(runner.worker(roots[mount], Path(f"{outside}-mount"), uid)))

    def steps(self) -> None:
        for step in self._case.steps:
            if not self._is_excluded(step):
                self._step(step)

    def finish(self) -> None:
        """Compare the trees on the mount in use, and on a mount that has nothing of this case in its caches."""
        for index, worker in enumerate(self._local):
            if worker.call("open_files"):
                self._step(Step(index, "exit"))
        self.expect_tree(self._inspectors[self._active], "the same mount")
        self._commit()
        unused = next(mount for mount in MOUNTS if mount not in self._case.mounts)
        with self._runner.worker(self._runner.base / unused / self.name) as worker:
            self._expect_committed(worker, f"{unused}, which had none of it cached")

    def check_tree_on(self, mount: str) -> None:
        with self._runner.worker(self._runner.base / mount / self.name) as worker:
            self.expect_tree(worker, mount)

    def leave_mounts(self) -> None:
        """Close all descriptors and working directories, so that the mounts can be unmounted."""
        for worker in (*self._mounted, *self._inspectors):
            worker.call("exit")

    def expect_tree(self, worker: Worker, where: str, wait_s: float = 0.0) -> None:
        expected = self._local_inspector.call("tree", NAMES)
        found = _poll(lambda: worker.call("tree", NAMES), expected, wait_s)
        if isinstance(found, str):
            raise DifferenceError(f"tree {found}", [*self._lines, f"reading the tree on {where} fails: {found}"])
        if keys := sorted(key for key in {*expected, *found} if expected.get(key) != found.get(key)):
            lines = [f"  {key}: local {expected.get(key)}, mount {found.get(key)}" for key in keys]
            raise DifferenceError(
                min(key.split()[-1] for key in keys), [*self._lines, f"the tree differs on {where}:", *lines]
            )

    def _step(self, step: Step) -> None:
        uid, mount = self._case.processes[step.process]
        if mount != self._active and intended("mount-close-to-open"):
            self._switch(mount)
        expected = self._local[step.process].run(step)
        may_lag = len(self._case.mounts) > 1 and step.name in ("flock", "lock") and intended("mount-remote-unlock")
        found = _poll(lambda: self._mounted[step.process].run(step), expected, self._wait_s if may_lag else 0.0)
        line = f"[{step.process} {USERS[uid]} on {self._case.mounts[mount]}] {step}"
        if found != expected:
            raise DifferenceError(step.name, [*self._lines, line, f"  local: {expected}", f"  mount: {found}"])
        self._lines.append(line if expected is None else f"{line} = {expected}")

    def _commit(self) -> None:
        """Do what a program must do before it expects another machine to see its changes."""
        workers = zip(self._mounted, self._case.processes, strict=True)
        results = [worker.call("fsync_writable") for worker, process in workers if process.mount == self._active]
        if self._case.mounts[self._active] == "async":
            results.append(self._inspectors[self._active].call("fsync_directory"))
        if any(results):
            raise DifferenceError("commit", [*self._lines, f"fsync fails: {results}"])

    def _switch(self, mount: int) -> None:
        """Commit the changes of the active mount, and wait until the other mount has invalidated its caches."""
        self._commit()
        self._lines.append("(fsync of all descriptors)")
        self._expect_committed(self._inspectors[mount], self._case.mounts[mount])
        self._active = mount

    def _expect_committed(self, worker: Worker, where: str) -> None:
        """Names and attributes may take time to reach another mount. Once a name has, `open` must see all data."""
        inodes = self._inspectors[self._active].call("inodes", NAMES)
        if _poll(lambda: worker.call("inodes", NAMES), inodes, self._wait_s) != inodes:
            raise DifferenceError("inodes", [*self._lines, f"names or inode numbers differ on {where}"])
        expected, found = self._local_inspector.call("tree", NAMES), worker.call("tree", NAMES)
        if found == expected:
            return
        for key, value in expected.items() if isinstance(found, dict) else ():
            may_lag = not key.endswith(" content") or (value == "b''" and intended("mount-delayed-truncation"))
            if not may_lag and found.get(key) != value:
                line = f"close-to-open consistency fails on {where}: {key}: local {value}, mount {found.get(key)}"
                raise DifferenceError("close-to-open", [*self._lines, line])
        self.expect_tree(worker, where, self._wait_s)

    def _is_excluded(self, step: Step) -> bool:
        """Return whether a step would run into an intended difference, judging by the state of the local side."""
        mount = self._case.processes[step.process].mount
        files = self._local[step.process].call("open_files")
        names = [argument.partition("/")[0] for argument in step.arguments if isinstance(argument, str)]
        if unlinked := [files[name][1] for name in names if name in files and not files[name][1].st_nlink]:
            if any(stat.S_ISDIR(status.st_mode) for status in unlinked) and step.name not in ("open", "close"):
                return intended("mount-removed-directory")
            if step.name in XATTR_CALLS:
                return intended("mount-unlinked-xattrs")
            if step.name == "fallocate" and step.arguments[1] != "0":
                return intended("mount-fallocate")
            if step.name in WRITES and self._case.mounts[mount] == "low-memory":
                return intended("mount-unlinked-size")
        if step.name in ("rename", "unlink", "rmdir", "sh") and self._affects_remote_descriptor(step, files):
            return intended("mount-remote-rename")
        if step.name == "write_and_fsync" and len(self._case.mounts) > 1:
            return intended("mount-log-size")
        if step.name in ("chown", "lchown") and step.arguments[1:] == (-1, -1):
            mode = self._local[step.process].call("stat_field", step.arguments[0], "st_mode")
            return isinstance(mode, int) and bool(mode & (stat.S_ISUID | stat.S_ISGID)) and intended("mount-chown-noop")
        if step.name == "fallocate" and step.arguments[0] in files and "PUNCH_HOLE" in step.arguments[1]:
            # Local file systems disagree on whether a hole past the end of the file changes its mtime.
            return step.arguments[2] >= files[step.arguments[0]][1].st_size
        return False

    def _affects_remote_descriptor(self, step: Step, files: dict[str, Any]) -> bool:
        """Return whether a step may rename or remove a file that is open on another mount, or a directory above it."""
        mount = self._case.processes[step.process].mount
        remote = [
            Path(path)
            for worker, process in zip(self._local, self._case.processes, strict=True)
            if process.mount != mount
            for path, _, _ in worker.call("open_files").values()
        ]
        if step.name == "sh":
            return bool(remote)
        for target in step.arguments[:2]:
            first, _, rest = target.partition("/")
            path = Path(files[first][0], rest) if first in files else self._root / target
            if any(other.is_relative_to(Path(os.path.realpath(path.parent), path.name)) for other in remote):
                return True
        return False


def _poll(get: Callable[[], Any], expected: object, wait_s: float) -> Any:
    """Return the first result that is the expected one, or the last one after `wait_s`."""
    found = get()

    def is_expected() -> bool:
        nonlocal found
        found = get()
        return found == expected

    if found != expected and wait_s:
        with contextlib.suppress(DeadlineExceeded):
            wait_until(is_expected, wait_s, "the results are equal", interval_s=0.02)
    return found

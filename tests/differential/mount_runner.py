"""Run a case on a local directory and on mounts in lockstep, compare the results, and shrink a case that differs.

Only worker processes access a mount, so the test timeout can always interrupt the test process.
"""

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
from functools import partial
from pathlib import Path
from typing import Any

from dfs import paths
from dfs.client import DfsClient
from dfs.errors import DeadlineExceeded
from dfs.mount.commit.commit_plan import GAP_SIZE_MAX
from dfs.testing.cluster import wait_until
from tests.differential.differences import intended
from tests.differential.mount_faults import WRITE_BACK, FaultyMount
from tests.differential.mount_steps import NAMES, STAFF, USERS, Case, Step
from tests.differential.mount_worker import digest

WAIT_S = 30.0  # for a change to reach another mount; less than the minute for which the kernel caches attributes
SHRINK_S = 60.0
SHRINK_WAIT_S = 2.0  # replaces WAIT_S while shrinking, where a false difference cannot fail a test
MOUNTS = {"sync": "", "async": "close=async", "low-memory": "memory=1MiB"}  # names and options
DESCRIPTOR_CALLS = ("write", "pwrite", "read", "pread", "fsync", "close", "fallocate", "copy_file_range")
BLOCK = GAP_SIZE_MAX  # the mount may store this many zeros on either side of data as data too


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

    def __init__(self, base: Path, outside: Path, client: DfsClient) -> None:
        self.base, self.outside, self.client = base, outside, client
        self.faulty: FaultyMount  # set by the tests that use `WRITE_BACK`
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
        self._stack, self._inspectors = stack, dict[str, Worker]()
        self._local, self._mounted = list[Worker](), list[Worker]()
        self._lines: list[str] = []
        self._active = case.mounts[0]  # the mount of the latest step
        self._unnoticed: Step | None = None  # a remote call that the active mount may not know of yet
        self._uncached = next(mount for mount in MOUNTS if mount not in case.mounts)  # not used before `finish`
        for mount_name in case.mounts[1:]:
            inspector, expected = self._inspector(mount_name), self._local_inspector.call("stat", ".")
            assert _poll(partial(inspector.call, "stat", "."), expected, WAIT_S) == expected
        for uid, mount in case.processes:
            self._local.append(stack.enter_context(runner.worker(self._root, Path(f"{outside}-local"), uid)))
            self._mounted.append(stack.enter_context(runner.worker(roots[mount], Path(f"{outside}-mount"), uid)))

    def steps(self) -> None:
        pending: list[Step] = []
        for step in self._case.steps:
            if step.name == "interrupt":
                pending.append(step)
            elif not self._is_excluded(step):
                self._step(step)
                if pending and self._runner.faulty.probe.unsent.exists():
                    self._interrupt(pending.pop(0))

    def finish(self) -> None:
        """Compare the trees on the mount in use, and on a mount that has nothing of this case in its caches."""
        self._await_remote_call()
        open_files = [(worker, name) for worker in self._local for name in worker.call("open_files")]
        if any(not worker.call("stat_field", name, "st_nlink") for worker, name in open_files):
            self._expect_tree(self._active)  # the last chance to read the files that have no name
        for index, worker in enumerate(self._local):
            if worker.call("open_files"):
                self._step(Step(index, "exit"))
        self._expect_tree(self._active)
        if WRITE_BACK in self._case.mounts:
            self._enter()
        self._commit()
        self._expect_committed(self._uncached)

    def check_tree_on(self, mount: str) -> None:
        self._inspectors.pop(mount, None)  # its working directory was on the previous mount
        self._expect_tree(mount)

    def leave_mounts(self) -> None:
        """Close all descriptors and working directories, so that the mounts can be unmounted."""
        for worker in (*self._local, *self._mounted, *self._inspectors.values()):
            worker.call("exit")

    # --- steps ----------------------------------------------------------------------------------------------

    def _step(self, step: Step) -> None:
        uid, index = self._case.processes[step.process]
        mount = self._case.mounts[index]
        if mount != self._active or not self._is_independent_of_remote_call(step):
            self._await_remote_call()
        if mount != self._active and intended("mount-close-to-open"):
            self._switch(mount)
        if special := {"remote": self._remote, "snapshot": self._snapshot, "restore": self._restore}.get(step.name):
            special(*step.arguments)
            return
        expected = self._local[step.process].run(step)
        if step.name == "fallocate" and expected == "ENOTSUP":  # the reference file system lacks this mode
            return
        may_lag = len(self._case.mounts) > 1 and step.name in ("flock", "lock") and intended("mount-remote-unlock")
        found = _poll(lambda: self._mounted[step.process].run(step), expected, self._wait_s if may_lag else 0.0)
        if step.name == "layout" and _is_equivalent_layout(expected, found):
            found = expected
        if (expected, found) == ("ENOENT", "EACCES") and self._is_in_removed_directory(step):
            found = expected if intended("mount-remote-rmdir") else found
        self._compare(step, f"{step.process} {USERS[uid]} on {mount}", expected, found)

    def _interrupt(self, step: Step) -> None:
        for action in step.arguments:
            self._lines.append(f"({action}, with unsent changes)")
            if action == "enter":
                self._enter()
            else:
                self._runner.faulty.inject(action)

    def _enter(self) -> None:
        """Without any fsync or waiting, the library must see all names, and everything about the closed files."""
        client, root = self._runner.client, f"/{self.name}"
        stored = {
            os.fsdecode(paths.encode_name(path.removeprefix(f"{root}/"))): (path, status)
            for path, status in client.walk(root)
        }
        names = sorted(name[2:] for name in self._local_inspector.call("inodes", ()) if name != ".")
        self._compare(Step(0, "walk"), "library", names, sorted(stored))
        opened = {one.call("stat_field", fd, "st_ino") for one in self._local for fd in one.call("open_files")}
        for name, (path, status) in stored.items():
            local = (self._root / name).lstat()
            expected, found = [local.st_mode, local.st_uid, local.st_gid], [status.mode, status.uid, status.gid]
            if stat.S_ISREG(local.st_mode):
                is_truncating = not local.st_size and status.size and intended("mount-delayed-truncation")
                if local.st_ino in opened or is_truncating:
                    continue
                expected += [local.st_nlink, digest((self._root / name).read_bytes())]
                found += [status.link_count, digest(bytes(client.read_file(path)[1]))]
            if found != expected:
                self._compare(Step(0, "read_file", (name,)), "library", expected, found)

    def _is_in_removed_directory(self, step: Step) -> bool:
        return step.is_relative and self._local[step.process].call("stat_field", "fddir", "st_nlink") == 0

    def _compare(self, step: Step, caller: str, expected: object, found: object) -> None:
        line = f"[{caller}] {step}"
        if found != expected:
            raise DifferenceError(step.name, [*self._lines, line, f"  local: {expected}", f"  mount: {found}"])
        self._lines.append(line if expected is None else f"{line} = {expected}")

    def _remote(self, name: str, *arguments: object) -> None:
        """Change a name through another mount, without first committing the dirty data of the active mount."""
        step, other = Step(0, name, arguments), self._other_mount()
        self._expect_inodes(other, self._inspector(self._active).call("inodes", NAMES))
        self._compare(step, f"root on {other}", self._local_inspector.run(step), self._inspector(other).run(step))
        self._unnoticed = step

    def _is_independent_of_remote_call(self, step: Step) -> bool:
        """Return whether a step must have the same result before and after its mount learns of the remote call."""
        if self._unnoticed is None or step.name in DESCRIPTOR_CALLS:
            return True
        is_exchange = self._unnoticed.arguments == ("d", "e", "RENAME_EXCHANGE")  # changes nothing inside d or e
        return is_exchange and step.is_relative and step.name not in ("rename", "link")

    def _await_remote_call(self) -> None:
        if self._unnoticed is not None:
            self._unnoticed = None
            self._expect_inodes(self._active, self._inspector(self._other_mount()).call("inodes", NAMES))
            self._expect_tree(self._active, self._wait_s, with_content=False)

    def _snapshot(self, name: str) -> None:
        self._commit()
        self._expect_committed(self._other_mount())
        self._runner.client.snapshots.create(f"/{self.name}", name)
        assert self._local_inspector.call("snapshot", name) is None
        self._lines.append(f"[library] snapshot({name!r})")

    def _restore(self, name: str, top: str) -> None:
        """Restore on both sides, and compare which entries have kept their inodes."""
        if not self._local_inspector.call("is_in_snapshot", name, top):
            return
        self._commit()
        self._expect_committed(self._other_mount())
        before = self._stored_inodes()
        self._runner.client.snapshots.restore(
            f"/{self.name}", name, paths.decode_name(os.fsencode(top[2:])), safety_name=""
        )
        after = self._stored_inodes()
        kept = sorted(path for path, _ in before.items() & after.items() if Path(path).is_relative_to(top))
        expected = sorted(self._local_inspector.call("restore", name, top, kept))
        self._compare(Step(0, "restore", (name, top)), "library", expected, kept)
        for mount in (self._active, self._other_mount()):
            self._expect_inodes(mount, after)
            self._expect_tree(mount, self._wait_s)

    def _commit(self) -> None:
        """Do what a program must do before it expects another machine to see its changes."""
        results = [self._mounted[index].call("fsync_writable") for index in self._processes_on(self._active)]
        if any(results):
            raise DifferenceError("commit", [*self._lines, f"fsync fails: {results}"])

    def _switch(self, mount: str) -> None:
        """Commit the changes of the active mount, and wait until the other mount has invalidated its caches."""
        self._commit()
        self._lines.append("(fsync of all descriptors)")
        self._expect_committed(mount)
        self._active = mount

    # --- comparing trees ------------------------------------------------------------------------------------

    def _inspector(self, mount: str) -> Worker:
        """Return root's worker on a mount. It is a separate process, so closing a file releases no lock of the case."""
        if mount not in self._inspectors:
            worker = self._runner.worker(self._runner.base / mount / self.name)
            self._inspectors[mount] = self._stack.enter_context(worker)
        return self._inspectors[mount]

    def _other_mount(self) -> str:
        return next(mount for mount in MOUNTS if mount not in (self._active, self._uncached))

    def _processes_on(self, mount: str) -> list[int]:
        return [n for n, process in enumerate(self._case.processes) if self._case.mounts[process.mount] == mount]

    def _tree(self, mount: str, *, is_local: bool = False, with_content: bool = True) -> Any:
        """Describe the tree and the files that are open on a mount, or their local counterparts."""
        workers = self._local if is_local else self._mounted
        held = {
            f"{name} of process {index}": path
            for index in self._processes_on(mount)
            for name, path in workers[index].call("open_files").items()
        }
        return (self._local_inspector if is_local else self._inspector(mount)).call("tree", NAMES, held, with_content)

    def _stored_inodes(self) -> dict[str, int]:
        """Return the masters' inode numbers, keyed like the result of the worker's `inodes`."""
        client, root = self._runner.client, f"/{self.name}"
        found = {".": client.stat(root).inode}
        for path, status in client.walk(root):
            found["." + os.fsdecode(paths.encode_name(path.removeprefix(root)))] = status.inode
        return found

    def _expect_inodes(self, mount: str, expected: dict[str, int]) -> None:
        found = _poll(lambda: self._inspector(mount).call("inodes", NAMES), expected, self._wait_s)
        if found != expected:
            lines = [f"names or inode numbers differ on {mount}:", f"  expected: {expected}", f"  found: {found}"]
            raise DifferenceError("inodes", [*self._lines, *lines])

    def _expect_tree(self, mount: str, wait_s: float = 0.0, *, with_content: bool = True) -> None:
        expected = self._tree(mount, is_local=True, with_content=with_content)
        found = _poll(lambda: self._tree(mount, with_content=with_content), expected, wait_s)
        if isinstance(found, str):
            raise DifferenceError(f"tree {found}", [*self._lines, f"reading the tree on {mount} fails: {found}"])
        if keys := sorted(key for key in {*expected, *found} if expected.get(key) != found.get(key)):
            lines = [f"  {key!a}: local {expected.get(key)!a}, mount {found.get(key)!a}" for key in keys]
            raise DifferenceError(
                min(key.split()[-1] for key in keys), [*self._lines, f"the tree differs on {mount}:", *lines]
            )

    def _expect_committed(self, mount: str) -> None:
        """Names and attributes may take time to reach another mount. Once a name has, `open` must see all data."""
        active, other = self._inspector(self._active), self._inspector(mount)
        self._expect_inodes(mount, active.call("inodes", NAMES))
        expected, found = self._tree(mount, is_local=True), self._tree(mount)
        for key, value in expected.items() if isinstance(found, dict) else ():
            may_lag = not key.endswith(" content") or (value == "b''" and intended("mount-delayed-truncation"))
            if not may_lag and found.get(key) != value:
                line = f"close-to-open consistency fails on {mount}: {key!a}: local {value}, mount {found.get(key)}"
                raise DifferenceError("close-to-open", [*self._lines, line])
        if found != expected:
            self._expect_tree(mount, self._wait_s)
        if not _poll(lambda: active.call("file_times") == other.call("file_times"), True, self._wait_s):
            lines = [f"  {name}: {self._inspector(name).call('file_times')}" for name in (self._active, mount)]
            raise DifferenceError("times", [*self._lines, "the modification times differ between the mounts:", *lines])

    def _is_excluded(self, step: Step) -> bool:
        """Return whether a step would run into an intended difference, judging by the state of the local side."""
        if step.name == "write_and_fsync":
            is_shared = len(self._case.mounts) > 1 or any(other.name == "snapshot" for other in self._case.steps)
            return is_shared and intended("mount-log-size")
        if step.name in ("chown", "lchown") and step.arguments[1:] == (-1, -1):
            mode = self._local[step.process].call("stat_field", step.arguments[0], "st_mode")
            return isinstance(mode, int) and bool(mode & (stat.S_ISUID | stat.S_ISGID)) and intended("mount-chown-noop")
        if step.name == "fallocate" and "KEEP_SIZE" in step.arguments[1]:
            # Local file systems disagree on whether a range past the end of the file changes its mtime.
            size = self._local[step.process].call("stat_field", step.arguments[0], "st_size")
            return isinstance(size, int) and step.arguments[2] >= size
        return False


def _is_equivalent_layout(local: Any, mounted: Any) -> bool:
    """Return whether the mount's holes contain only zeros and include the local holes, and st_blocks agrees with them.

    The mount may report more holes, because a local file system allocates whole blocks and fills holes when it copies.
    """
    if isinstance(local, str) or isinstance(mounted, str):
        return False
    ranges, allocated, nonzero, nonzero_in_holes = mounted
    allowed = {block for start, end in local[0] for block in range(start // BLOCK - 1, end // BLOCK + 2)}
    allowed.add(0)  # a short file that consists of zeros
    blocks = {block for start, end in ranges for block in range(start // BLOCK, (end - 1) // BLOCK + 1)}
    return not nonzero_in_holes and blocks <= allowed and nonzero <= allocated <= len(allowed) * BLOCK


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

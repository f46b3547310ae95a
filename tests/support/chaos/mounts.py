"""Two FUSE mounts in a chaos run: start them and their workers, kill their daemons, and collect the history."""

import contextlib
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from threading import Event

import msgspec

from dfs.admin.chaos.report import Report
from dfs.admin.chaos.verdict import ExecutedFault, RunLog
from dfs.admin.local.process import ProcessIdentity
from dfs.client import DfsClient
from dfs.errors import DfsError
from dfs.mount import device
from dfs.mount.supervisor import RESTART_SIGNAL, TRIAL_TIMEOUT_S
from dfs.net.parts import Kind
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos.mount_checks import KILL_MOUNT, check_mounts, count_calls
from tests.support.chaos.mount_history import ASYNC_MOUNT, MARKER, MOUNTS, WRITERS, Operation, load, mount_of, parse
from tests.support.chaos.mount_worker import FILES, KEPT, STAGING

REQUIREMENTS = "root and FUSE"
ROOT = "/mounts"  # the mounted directory of the cluster
SETTINGS = {"garbage_grace": "5 s"}  # so that the chunks of an unprotected open file are deleted during the run
OPTIONS = "timeout=8s"  # short enough that some calls time out while the masters have no quorum
THINK_S = 0.02  # pause between two steps of a writer
KILL_INTERVAL_S = (2.0, 8.0)
WAIT_S = 60.0  # for a daemon to start or exit, or for a worker to finish
_STARTED = re.compile(r" mounted .* pid=(\d+)")


def is_permitted() -> bool:
    """Return whether this process is root and may mount a FUSE file system."""
    if os.geteuid() != 0:
        return False
    with tempfile.TemporaryDirectory(prefix="dfs-probe-") as directory:
        try:
            os.close(device.mount(Path(directory), "probe"))
            device.detach(Path(directory))
        except DfsError, OSError:
            return False
    return True


def start_worker(root: Path, mount: str, history: Path, seed: int, think_s: float) -> subprocess.Popen[bytes]:
    """Start the writers of `mount` in the directory `root`. Closing the process's standard input stops them."""
    writers = [str(writer) for writer in range(WRITERS) if mount_of(writer) == mount]
    module = [sys.executable, "-P", "-m", "tests.support.chaos.mount_worker"]
    history.touch()
    return subprocess.Popen(
        [*module, str(root), str(history), str(seed), str(think_s), *writers], stdin=subprocess.PIPE
    )


def stop_workers(workers: Collection[subprocess.Popen[bytes]]) -> None:
    """Ask the workers to finish and wait for them. A hung one is left running; its history shows the pending call."""
    for worker in workers:
        assert worker.stdin is not None
        worker.stdin.close()
    for worker in workers:
        with contextlib.suppress(subprocess.TimeoutExpired):
            assert worker.wait(WAIT_S) == 0, f"a mount worker exited with status {worker.returncode}"


class Mount:
    """One mount. `process` is its supervisor, which restarts the daemon."""

    def __init__(
        self,
        cluster: ClusterUnderTest,
        point: Path,
        launcher: Sequence[str],
        key_file: Path | None = None,
        root: str = ROOT,
        options: str = OPTIONS,
        log: Path | None = None,
    ) -> None:
        self.point, self.log = point, log or point.with_suffix(".log")
        point.mkdir(exist_ok=True)
        command = [*launcher, sys.executable, "-P", "-m", "dfs", "mount", "--foreground", "--path", root, "-o", options]
        credential = {"DFS_KEY_FILE": str(key_file)} if key_file else {"DFS_CONFIG": str(cluster.config_path)}
        environ = os.environ | credential
        with self.log.open("ab") as file:
            self.process = subprocess.Popen(
                [*command, str(point)], env=environ, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )

    @property
    def can_restart(self) -> bool:
        """Whether a new daemon can take over, which requires Linux 6.9."""
        return "mount_has_one_server" not in self._log_text()

    def _log_text(self) -> str:
        return self.log.read_text(encoding="utf-8", errors="replace")

    def _daemon_pids(self) -> list[int]:
        return [int(pid) for pid in _STARTED.findall(self._log_text())]

    def wait_started(self, count: int = 1, wait_s: float = WAIT_S) -> None:
        """Wait until `count` daemons have started on this mount."""

        def is_started() -> bool:
            assert self.process.poll() is None, f"the supervisor of {self.point} exited:\n{self._log_text()[-2000:]}"
            return len(self._daemon_pids()) >= count

        wait_until(is_started, wait_s, f"a daemon serves {self.point}")

    def signal_daemon(self, number: signal.Signals) -> None:
        for pid in self._daemon_pids()[-1:]:
            mark = ProcessIdentity.of(pid)
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if mark and os.fsencode(self.point) in Path(f"/proc/{pid}/cmdline").read_bytes():  # else a reused pid
                    mark.send(number)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        self.signal_daemon(signal.SIGSTOP)
        try:
            yield
        finally:
            self.signal_daemon(signal.SIGCONT)

    def crash(self) -> None:
        """Kill the daemon and wait for its successor."""
        count = len(self._daemon_pids())
        self.signal_daemon(signal.SIGKILL)
        self.wait_started(count + 1)

    def restart(self) -> None:
        """Do what `dfs mount --restart` does, and wait for the new daemon."""
        count = len(self._daemon_pids())
        self.process.send_signal(RESTART_SIGNAL)
        self.wait_started(count + 1, TRIAL_TIMEOUT_S + 2 * WAIT_S)

    def abort(self) -> None:
        """Kill the supervisor and the daemon and unmount. This releases processes that are blocked on the mount."""
        self.process.kill()
        self.signal_daemon(signal.SIGKILL)
        self.process.wait()
        with contextlib.suppress(DfsError, OSError):  # already unmounted
            device.detach(self.point)


class MountClients:
    """A context manager for two mounts of a cluster, each with a worker process.

    `directory` receives the mount points, logs and histories. `launcher` is a command prefix for `dfs mount`.
    """

    def __init__(
        self,
        cluster: ClusterUnderTest,
        directory: Path,
        seed: int,
        launcher: Sequence[str],
        key_file: Path | None = None,
    ) -> None:
        self._cluster, self._directory, self._seed, self._launcher = cluster, directory, seed, launcher
        self._key_file = key_file
        self._mounts: list[Mount] = []
        self._workers: list[subprocess.Popen[bytes]] = []
        self._kills: list[tuple[str, float, float]] = []  # mount, time of the kill, time of the restart
        self._stop = Event()
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> MountClients:
        self._directory.mkdir()
        with self._cluster.client() as client:
            for name in (FILES, STAGING, KEPT):
                client.make_directory(f"{ROOT}/{name}", parents=True)
        with contextlib.ExitStack() as stack:
            stack.callback(self._kill_all)
            for name in MOUNTS:
                options = f"{OPTIONS},close=async" if name == ASYNC_MOUNT else OPTIONS
                point = self._directory / name
                self._mounts.append(Mount(self._cluster, point, self._launcher, self._key_file, options=options))
            for name, mount in zip(MOUNTS, self._mounts, strict=True):
                mount.wait_started()
                self._workers.append(start_worker(mount.point, name, self._history(name), self._seed, THINK_S))
            self._killer = stack.enter_context(ThreadPoolExecutor(1)).submit(self._kill_daemons)
            stack.callback(self._stop.set)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _history(self, mount: str) -> Path:
        return self._directory / f"{mount}.jsonl"

    def _kill_all(self) -> None:
        for worker in self._workers:
            worker.kill()
        for mount in self._mounts:
            mount.abort()
        for worker in self._workers:
            assert worker.stdin is not None
            worker.stdin.close()
            worker.wait()

    def _kill_daemons(self) -> None:
        rng = random.Random(f"kill mounts {self._seed}")
        while self._mounts[0].can_restart and not self._stop.wait(rng.uniform(*KILL_INTERVAL_S)):
            mount, killed_s = rng.choice(self._mounts), time.monotonic()
            mount.crash()
            self._kills.append((mount.point.name, killed_s, time.monotonic()))

    def finish(self, run_log: RunLog) -> list[Operation]:
        """Stop the workload, add the daemon kills to `run_log`, and return the history with a final read of all files.

        The mounts are killed before that read, so it finds only what they had committed.
        """
        self._stop.set()
        self._killer.result()
        for name, killed_s, restarted_s in self._kills:
            at_s = killed_s - run_log.began_s
            run_log.moments.append(ExecutedFault(KILL_MOUNT, (name,), at_s, at_s, restarted_s - run_log.began_s))
        run_log.moments.sort(key=lambda fault: fault.struck_s)
        if not self._mounts[0].can_restart:
            run_log.skipped.append(f"{KILL_MOUNT}: this kernel cannot resend FUSE requests to a new daemon")
        stop_workers(self._workers)
        self._kill_all()
        operations = [operation for name in MOUNTS for operation in load(self._history(name))]
        with self._cluster.client() as client:
            return [*operations, *_final_read(client, operations)]

    def save(self, directory: Path) -> None:
        """Copy the logs and histories of the mounts into `directory`."""
        for name, mount in zip(MOUNTS, self._mounts, strict=True):
            shutil.copy(mount.log, directory)
            shutil.copy(self._history(name), directory)


def _final_read(client: DfsClient, operations: Collection[Operation]) -> Iterator[Operation]:
    """Read every file and directory of the workload with the library, which shares no cache with the mounts."""
    failed = [one for one in operations if one.name in ("create", "create batch") and one.error]
    incomplete = {path for one in failed for path in one.entries or (one.path,)}
    pending = [""]
    while pending:
        directory = pending.pop()
        entries = list(client.list(f"{ROOT}/{directory}"))
        names = tuple(entry.path for entry in entries)
        if MARKER in names:
            subject, now_s = int(client.readlink(f"{ROOT}/{directory}{MARKER}")), time.monotonic()
            yield Operation(
                name="readdir", path=directory, subject=subject, entries=names, begun_s=now_s, ended_s=now_s
            )
        for entry in entries:
            path = directory + entry.path
            if entry.kind is Kind.DIRECTORY:
                pending.append(f"{path}/")
            elif entry.path != MARKER and not entry.path.startswith("token") and path not in incomplete:
                read = Operation(name="read", path=path, begun_s=time.monotonic(), opened_s=time.monotonic())
                try:
                    read.content = parse(b"".join(client.read(f"{ROOT}/{path}")))
                except DfsError as error:
                    read.error = error.code
                read.ended_s = time.monotonic()
                yield read


def with_mount_checks(
    report: Report, operations: list[Operation], run_log: RunLog, quorum_faults: Collection[str]
) -> Report:
    """Return the report extended by the results and call counts of the mount workload."""
    verdict = report.verdict
    calls = count_calls(operations)
    verdict = replace(
        verdict,
        promises=(*verdict.promises, *check_mounts(operations, run_log, quorum_faults)),
        doubts=verdict.doubts if calls["mount read done"] else (*verdict.doubts, "no read on a mount succeeded"),
        calls=dict(sorted((verdict.calls | calls).items())),
    )
    return msgspec.structs.replace(report, verdict=verdict, outcome=verdict.outcome.name.lower())

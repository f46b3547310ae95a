"""A chaos workload for lock delegations: SQLite on two mounts, of which one fails while it holds the delegation.

It has its own mounts, because a fenced mount fails the writes of all its processes.

Every database must pass `integrity_check`, and contain each transaction whose commit returned. A revocation needs one
leader for ten seconds, which the default plan rarely allows. `make chaos ARGS="--seconds 600 --pause 20"` causes more.
"""

import contextlib
import itertools
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from threading import Event

import msgspec

from dfs.admin.chaos.report import Report
from dfs.admin.chaos.verdict import Guarantee
from dfs.errors import NotFound
from dfs.testing.cluster import ClusterUnderTest
from tests.support.chaos.mounts import Mount, stop_workers
from tests.support.chaos.namespaces import Namespaces

ROOT = "/databases"
HOSTS = ("sql1", "sql2")  # the mounts, and their network namespaces
NAME = "delegations: SQLite on two mounts loses no update"
WARM_UP = 6  # commits after which a mount has the delegation
TAKEOVER_S = 30.0  # the longest fault; the other mount usually commits earlier, which ends the fault
SHORT_S = (0.5, 3.0)  # a fault that ends before the revocation
RESUME_S = 5.0
EXPECTED_AFTER_S = 100.0  # a run of this length without any revocation is inconclusive


def violations(database: Path, committed: Collection[str]) -> Iterator[str]:
    """Check a local copy of a database against the IDs of the transactions that were reported as committed."""
    with contextlib.closing(sqlite3.connect(database)) as connection:
        try:
            if (found := connection.execute("pragma integrity_check").fetchall()) != [("ok",)]:
                yield f"{database.name} is corrupt: {found[0][0]}"
            connection.execute("create table if not exists rows(id, position)")
            rows = connection.execute("select id, position from rows order by rowid").fetchall()
        except sqlite3.DatabaseError as error:
            yield f"{database.name} is corrupt: {error}"
            return
    if lost := set(committed) - {row_id for row_id, _ in rows}:
        yield f"{database.name} has lost {len(lost)} of {len(committed)} committed transactions"
    if [position for _, position in rows] != list(range(len(rows))):
        yield f"the transactions of {database.name} were not serialized"


class Databases:
    """A context manager that runs rounds in a thread. Each round has a new database and one fault.

    Without a `network`, mounts are not cut off.
    """

    def __init__(
        self,
        cluster: ClusterUnderTest,
        directory: Path,
        seed: int,
        *,
        network: Namespaces | None = None,
        key_file: Path | None = None,
    ) -> None:
        self._cluster, self._directory, self._network = cluster, directory, network
        self._key_file = key_file
        self._rng = random.Random(f"databases {seed}")
        self._mounts: dict[str, Mount] = {}
        self._workers: list[subprocess.Popen[bytes]] = []
        self._databases: list[str] = []
        self._faults: Counter[str] = Counter()
        self._stop = Event()
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Databases:
        self._directory.mkdir()
        with self._cluster.client() as client:
            client.make_directory(ROOT, parents=True)
        with contextlib.ExitStack() as stack:
            stack.callback(self._kill_all)
            for host in HOSTS:
                self._mount(host)
            for mount in self._mounts.values():
                mount.wait_started()
            self._rounds = stack.enter_context(ThreadPoolExecutor(1)).submit(self._run)
            stack.callback(self._stop.set)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _mount(self, host: str) -> None:
        prefix = self._network.network_launcher(host) if self._network else ()
        point = self._directory / f"{host}-{len(self._databases)}"
        self._mounts[host] = Mount(self._cluster, point, prefix, self._key_file, ROOT)

    def _kill_all(self) -> None:
        for worker in self._workers:
            worker.kill()
        for mount in self._mounts.values():
            mount.abort()
        stopped, self._workers = self._workers, []
        for worker in stopped:
            assert worker.stdin is not None
            worker.stdin.close()
            worker.wait()

    # --- rounds

    def _run(self) -> None:
        faults: dict[str, Callable[[str], contextlib.AbstractContextManager[None]]] = {
            "pause": self._paused,
            "short pause": self._paused,
            "kill": self._killed,
        }
        if self._mounts[HOSTS[0]].can_restart:
            faults["daemon restart"] = self._restarted
        if self._network is not None:
            faults["partition"] = self._cut_off
        for name in itertools.cycle(self._rng.sample(list(faults), len(faults))):
            if self._stop.is_set():
                return
            (victim, other), database = self._rng.sample(HOSTS, 2), f"{len(self._databases)}.db"
            self._databases.append(database)
            workers = [self._start(victim, database)]
            if self._await_commits(victim, database, WARM_UP, TAKEOVER_S):
                self._faults[name] += 1
                with faults[name](victim):
                    workers.append(self._start(other, database))
                    wait_s = self._rng.uniform(*SHORT_S) if name in ("short pause", "daemon restart") else TAKEOVER_S
                    self._await_commits(other, database, 2, wait_s)
                self._await_commits(victim, database, 1, 0 if name == "kill" else RESUME_S)
            stop_workers([worker for worker in workers if worker.returncode != -signal.SIGKILL])

    def _history(self, host: str, database: str) -> Path:
        return self._directory / f"{database}.{host}.txt"

    def _committed(self, host: str, database: str) -> list[str]:
        history = self._history(host, database)
        return history.read_text(encoding="ascii").split() if history.exists() else []

    def _start(self, host: str, database: str) -> subprocess.Popen[bytes]:
        module = [sys.executable, "-P", "-m", "tests.support.chaos.database_worker"]
        arguments = self._mounts[host].point / database, self._history(host, database)
        self._workers.append(subprocess.Popen([*module, *arguments], stdin=subprocess.PIPE))
        return self._workers[-1]

    def _await_commits(self, host: str, database: str, count: int, wait_s: float) -> bool:
        """Wait for `count` more commits of a worker; return False after `wait_s` or at the end of the run."""
        wanted, until_s = len(self._committed(host, database)) + count, time.monotonic() + wait_s
        while len(self._committed(host, database)) < wanted:
            if self._stop.wait(0.05) or time.monotonic() > until_s:
                return False
        return True

    @contextlib.contextmanager
    def _paused(self, host: str) -> Iterator[None]:
        self._mounts[host].signal_daemon(signal.SIGSTOP)
        try:
            yield
        finally:
            self._mounts[host].signal_daemon(signal.SIGCONT)

    @contextlib.contextmanager
    def _cut_off(self, host: str) -> Iterator[None]:
        assert self._network is not None
        with self._network.unplugged(host):
            yield

    @contextlib.contextmanager
    def _restarted(self, host: str) -> Iterator[None]:
        self._mounts[host].crash()
        yield

    @contextlib.contextmanager
    def _killed(self, host: str) -> Iterator[None]:
        """Simulate a crash of the machine. The worker must not continue in the directory below the mount."""
        worker = self._workers[-1]
        self._mounts[host].signal_daemon(signal.SIGSTOP)
        worker.kill()
        self._mounts[host].abort()
        worker.wait()
        yield
        while not self._stop.is_set():
            self._mount(host)
            try:
                self._mounts[host].wait_started()
                return
            except AssertionError:  # the cluster was unavailable
                self._mounts[host].abort()
                self._mounts[host].point.rmdir()

    # --- checking

    def finish(self) -> None:
        """Stop the workload. The mounts are killed, so the check finds only what they had committed."""
        self._stop.set()
        self._rounds.result()
        self._kill_all()

    def added_to(self, report: Report, master_logs: Iterable[str]) -> Report:
        """Read the databases with the library, and return the report with the result of their check."""
        broken, count = list[str](), 0
        with self._cluster.client() as client:
            for database in self._databases:
                for name in database, f"{database}-journal":
                    with contextlib.suppress(NotFound):
                        (self._directory / name).write_bytes(client.read_file(f"{ROOT}/{name}")[1])
                committed = [row_id for host in HOSTS for row_id in self._committed(host, database)]
                broken += violations(self._directory / database, committed)
                count += len(committed)
        revoked = sum(log.count("delegations_revoked") for log in master_logs)
        faults = ", ".join(f"{number} {name}" for name, number in sorted(self._faults.items())) or "no faults"
        result = Guarantee(NAME, f"{count} commits, {revoked} revocations; {faults}", tuple(broken))
        doubts = ("no delegation was revoked",) if not revoked and report.duration_s >= EXPECTED_AFTER_S else ()
        verdict = report.verdict
        verdict = replace(verdict, promises=(*verdict.promises, result), doubts=(*verdict.doubts, *doubts))
        return msgspec.structs.replace(report, verdict=verdict, outcome=verdict.outcome.name.lower())

    def save(self, directory: Path) -> None:
        """Copy the logs, histories and databases into `directory`."""
        for path in self._directory.iterdir():
            if path.suffix:
                shutil.copy(path, directory)

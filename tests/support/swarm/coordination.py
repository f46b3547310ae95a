"""Run a protocol of `protocols.py` on two mounts under a fault, and check its result.

Each round has mounts of its own, because some faults end them. The fault hits the first mount.
"""

import contextlib
import json
import random
import select
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from dfs.client import DfsClient
from dfs.errors import DeadlineExceeded, DfsError
from dfs.mount import device
from dfs.mount.handover.saved import STATE
from dfs.net.parts import Kind
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos.mounts import Mount
from tests.support.swarm import configuration as c
from tests.support.swarm import history, patches, probes, protocols, sequences
from tests.support.swarm.history import Error, Operation
from tests.support.swarm.probes import MountProbe
from tests.support.swarm.protocols import Turn
from tests.support.swarm.report import FAST_FORWARD

NAME = "coordinated"  # of the mounts' directory and their key
ROOT = f"/{NAME}"
WAIT_S = 180.0
PARTICIPANTS = 2  # per mount; each has its own session
UNSENT_WAIT_S = 3.0
SHORT_TIMEOUT_S = 2.0  # of a mount that is going to stall
STALL_S = 2 * SHORT_TIMEOUT_S + 1
RECALL_S = 10.0  # on a slow link, as in production
UNTOUCHED_WAIT_S = 30.0  # less than the recall timeout of a swarm run
LINK_RATES = (2_000_000, 3_000_000)  # bits per second; the copies of one mount take longer than `RECALL_S`
SPARE, UNTOUCHED = "spare", "untouched/file"
AFTER_A_STALL = {"ETIMEDOUT", "EIO", "ESTALE", "ENOENT"}  # the last one for an entry that was rejected
ERRORS = {"none": set(), "slow link": set(), "full cluster": {"ENOSPC"}}


def perform(cluster: ClusterUnderTest, admin: DfsClient, configuration: c.Configuration, directory: Path) -> None:
    """Record each round as an operation."""
    if not configuration.rounds:
        return
    admin.make_directory(ROOT)
    key = None
    if any(credential.is_key for credential in configuration.actors):
        admin.keys.key_file(admin.keys.create(NAME, ROOT, c.ALL_RIGHTS)).write(key := directory / f"{NAME}.key")
    for number, drawn in enumerate(configuration.rounds):
        operation = Operation(name="coordinate", via=history.EVENT, style=str(drawn), begun_s=time.monotonic())
        with contextlib.ExitStack() as stack:
            one = _Round(cluster, admin, configuration, directory / f"round{number}", key, drawn, stack)
            try:
                problems = one.run()
            except (AssertionError, DfsError, OSError) as error:
                problems = [f"{type(error).__name__}: {error}"]
        operation.detail = f"{one.done_count} turns acknowledged"
        if problems:
            operation.error, operation.message = Error.WRONG, "; ".join(problems[:3])
        operation.ended_s = time.monotonic()
        with (directory / f"{NAME}.history").open("ab") as file:
            file.write(history.encode(operation))


class _Round:
    def __init__(self, cluster, admin, configuration, base, key, drawn, stack) -> None:
        """The names of the round's local files start with `base`. `stack` ends its processes."""
        self._cluster, self._admin, self._key, self._drawn, self._stack = cluster, admin, key, drawn, stack
        self._base, self._path = base, f"{ROOT}/{base.name}"
        self._seed = f"swarm {configuration.seed} {base.name}"
        self._rng, self._participants = random.Random(self._seed), list[subprocess.Popen[str]]()
        self._turns, self._problems = list[Turn](), list[str]()
        base.mkdir()
        thresholds = dict(configuration.thresholds) | {"dfs.mount ACQUIRE_AFTER_CHANGES": 0}
        if drawn.fault != "none":  # small limits would keep the queue empty
            thresholds = {"dfs.mount ACQUIRE_AFTER_CHANGES": 0, "dfs.mount WRITE_BACK_AFTER_S": 0.5} | {
                name: value for name, value in thresholds.items() if "dfs.mount" not in name
            }
        environ = patches.environment(base, thresholds, configuration.delays, base.with_name(FAST_FORWARD))
        self._environ = f"PYTHONPATH={environ['PYTHONPATH']}", f"XDG_STATE_HOME={base}"

    @property
    def done_count(self) -> int:
        return sum("is_done" in turn for turn in self._turns)

    def run(self) -> list[str]:
        files = protocols.INITIAL | {SPARE: bytes(protocols.FILE_SIZE), UNTOUCHED: b"data"}
        self._admin.make_directory(f"{self._path}/{Path(UNTOUCHED).parent}", parents=True)
        self._admin.put_many({f"{self._path}/{name}": content for name, content in files.items()})
        self._first, self._second = self._mount("a", 0), self._mount("b", 1)
        self._probe = MountProbe(self._first.point)
        for mount in self._first, self._second:
            mount.wait_started(wait_s=WAIT_S)
        checked = getattr(self, f"_{self._drawn.fault.replace(' ', '_')}")() or self._path
        assert self.done_count, f"no turn was acknowledged: {self._turns}"
        allowed = ERRORS.get(self._drawn.fault, AFTER_A_STALL)
        self._problems += [
            f"unexpected error: {turn}" for turn in self._turns if turn.get("error", "") not in {"", *allowed}
        ]
        return [*self._problems, *protocols.violations(self._drawn.protocol, self._turns, dict(self._entries(checked)))]

    # --- the faults; each may return another directory to check

    def _none(self) -> None:
        self._start(self._first, self._second)
        self._finish()

    def _slow_link(self) -> str:
        """A snapshot has everything that was closed before it."""
        with self._probe.slowed(self._rng.choice(LINK_RATES)), probes.short_recalls(self._base.parent, ROOT, RECALL_S):
            self._start(self._first, *([] if self._drawn.protocol == protocols.COPY else [self._second]))
            self._finish()
            self._admin.snapshots.create(self._path, "after")
        return f"{self._path}/.snapshot/after"

    def _full_cluster(self) -> None:
        """The first mount can still list and delete."""
        self._start(self._first, self._second)
        self._await_unsent()
        with probes.full_disks(self._base.parent):
            self._finish()
            try:
                sequences.call(sequences.list_and_unlink, self._first.point, SPARE)
            except OSError as error:
                self._problems.append(f"cannot list or delete in a full cluster: {error}")
        wait_until(self._can_store, WAIT_S, "the cluster has room again")

    def _stall(self) -> None:
        with self._stalled(self._rng.choice((self._first.paused, self._probe.cut_off))):
            pass
        self._finish()
        with contextlib.suppress(OSError):  # it reports a rejection
            sequences.call(sequences.sync, self._first.point)
        self._await_sent()

    def _umount(self) -> None:
        """The daemon may also be stopped, as at a shutdown. The next mount then finds the changes."""
        with self._stalled(self._probe.cut_off):
            self._finish(stops=True)
            subprocess.run(["umount", "--no-canonicalize", self._first.point], check=True, timeout=WAIT_S)
            if is_shutdown := self._rng.random() < 0.5:
                self._first.process.terminate()
                self._first.process.wait(WAIT_S)
        if is_shutdown:
            self._mount("a", 0, "next").wait_started(wait_s=WAIT_S)
        self._first.process.wait(WAIT_S)
        # The directory stays if it has a report of rejected changes.
        wait_until(lambda: not any(self._base.glob(f"dfs/unsent/*/{STATE}*")), WAIT_S, "the saved changes are sent")

    def _lazy_umount(self) -> None:
        """A program keeps the old daemon running until there is a new mount, which must outlive it."""
        holder = subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=self._first.point)
        self._stack.enter_context(holder)
        with self._stalled(self._probe.cut_off):
            self._finish(stops=True)
            device.detach(self._first.point)
        successor = self._mount("a", 0, "next")
        successor.wait_started(wait_s=WAIT_S)
        self._first.process.terminate()
        self._first.process.wait(WAIT_S)
        if all(found.mount_point != successor.point for found in device.mounts()):
            self._problems.append("the old daemon has detached the new mount")

    @contextlib.contextmanager
    def _stalled(self, silence) -> Iterator[None]:
        """Silence the first mount with unsent changes for longer than every timeout, and start the second."""
        self._start(self._first)
        self._await_unsent()
        with silence():
            if self._rng.random() < 0.3:
                self._read_untouched()
            with probes.short_recalls(self._base.parent, ROOT, probes.SHORT_RECALL_S):
                self._start(self._second)
                yield
                threading.Event().wait(STALL_S)  # the fault itself

    # --- processes

    def _mount(self, name: str, index: int, generation: str = "") -> Mount:
        point = self._base.with_name(f"{self._base.name}{name}")
        timeout_s = c.TIMEOUT_S if index or self._drawn.fault in ERRORS else SHORT_TIMEOUT_S
        options = f"timeout={timeout_s:g}s,close={self._drawn.modes[index]}"
        launcher, log = (*MountProbe(point).launcher, *self._environ), Path(f"{point}{generation}.log")
        mount = Mount(self._cluster, point, launcher, self._key, self._path, options, log)
        self._stack.callback(mount.abort)
        return mount

    def _start(self, *mounts: Mount) -> None:
        for mount, number in ((mount, number) for mount in mounts for number in range(PARTICIPANTS)):
            arguments = self._drawn.protocol, str(mount.point), f"{mount.point.name[-1]}{number}", self._seed
            command = [sys.executable, "-S", "-P", "-m", protocols.__name__, *arguments]
            process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
            )
            self._stack.callback(process.kill)
            self._participants.append(process)

    def _finish(self, *, stops: bool = False) -> None:
        """Wait for the participants. One that fails may leave the lock behind, so the others are then stopped."""

        def is_over() -> bool:
            for process in [one for one in self._participants if one.poll() is not None]:
                with process:
                    assert process.returncode == 0, "a participant has crashed"
                    self._turns += map(json.loads, process.stdout)
                self._participants.remove(process)
            if stops or (self._drawn.protocol in protocols.LOCKS and any("error" in turn for turn in self._turns)):
                for process in self._participants:
                    process.stdin.close()
            return not self._participants

        wait_until(is_over, WAIT_S, "the participants have ended")

    def _await_unsent(self) -> None:
        """Wait for a moment after the first turn at which the first mount has unsent changes, if it defers any."""
        outputs = [process.stdout for process in self._participants]
        assert select.select(outputs, [], [], WAIT_S)[0], "no participant has completed a turn"
        threading.Event().wait(self._rng.uniform(0, 0.1))
        with contextlib.suppress(DeadlineExceeded):
            wait_s = UNSENT_WAIT_S if self._drawn.modes[0] == "async" else 0
            wait_until(self._probe.unsent.exists, wait_s, "the mount has unsent changes", interval_s=0.002)

    def _await_sent(self) -> None:
        wait_until(lambda: not self._probe.unsent.exists(), WAIT_S, "the mount has sent its changes")

    # --- the cluster

    def _read_untouched(self) -> None:
        try:
            with self._cluster.client(timeout_s=UNTOUCHED_WAIT_S) as client:
                client.read_file(f"{self._path}/{UNTOUCHED}")
        except DfsError as error:
            self._problems.append(f"a directory that the silent mount has not used is unavailable: {error}")

    def _can_store(self) -> bool:
        with contextlib.suppress(DfsError):
            self._admin.put(bytes(protocols.FILE_SIZE), f"{ROOT}/{SPARE}", overwrite=True)
            return all(server.free for server in self._admin.cluster_status().servers)
        return False

    def _entries(self, directory: str, prefix: str = "") -> Iterator[tuple[str, bytes]]:
        for entry in list(self._admin.list(directory)):
            path = f"{directory}/{entry.path}"
            if entry.kind is Kind.DIRECTORY:
                yield from self._entries(path, f"{prefix}{entry.path}/")
            has_content = entry.size and stat.S_ISREG(entry.mode)
            yield prefix + entry.path, bytes(self._admin.read_file(path)[1]) if has_content else b""

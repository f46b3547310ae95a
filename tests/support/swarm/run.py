"""Run one seed in a process that has the patches: `python -m tests.support.swarm.run DIRECTORY`.

The directory has the configuration. It gets the cluster, the mounts, the histories and the result. The library
workload of `dfs chaos` runs alongside the actors, with its own checks.
"""

import contextlib
import random
import signal
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import msgspec

from dfs import __version__
from dfs.admin.chaos.clients import Clients, Load
from dfs.admin.chaos.journal import Head, Journal
from dfs.admin.chaos.report import About
from dfs.admin.chaos.run import Monitor
from dfs.admin.chaos.scenario import KINDS, plan_faults
from dfs.admin.chaos.session import conclude
from dfs.admin.chaos.verdict import ExecutedFault, RunLog
from dfs.admin.local.process import ProcessIdentity
from dfs.client import DfsClient
from dfs.config import ClusterConfig
from dfs.errors import DeadlineExceeded
from dfs.net.key_file import KeyFile
from dfs.net.messages import LOST_TAILS_DIRECTORY
from dfs.net.parts import NewAttributes
from dfs.rules import acl
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos import faults
from tests.support.chaos.mounts import Mount
from tests.support.chaos.run import UnrestrictedRun
from tests.support.erasure import workload
from tests.support.frontends.s3 import running_gateway
from tests.support.frontends.web import running_dashboard
from tests.support.swarm import (
    checks,
    coordination,
    expiry,
    group,
    history,
    mirror,
    revocations,
    server_faults,
    versions,
    watch,
)
from tests.support.swarm import configuration as c
from tests.support.swarm.checks import DAEMONS, Violation
from tests.support.swarm.erasure import Erasure
from tests.support.swarm.events import Events
from tests.support.swarm.history import Operation
from tests.support.swarm.interfaces import S3, s3_credentials
from tests.support.swarm.probes import MountProbe
from tests.support.swarm.report import CONFIGURATION, FAST_FORWARD, LOG_FILES, RESULT, summarize
from tests.support.swarm.steps import COUNTER_FORMAT, access_list
from tests.support.swarm.volume_mount import VolumeMount
from tests.support.swarm.worker import Setup, chosen_credentials, key_file

SETTINGS = {
    "heartbeat_interval": "500 ms",
    "dead_after": "30 s",  # a starved server must not count as a second failure
    "repair_after": "60 s",
    "election_timeout_min": "1 s",
    "election_timeout_max": "2 s",
    "replicas_min": "2",
    "wait_for_chunk_servers": "yes",
    "garbage_grace": "2 s",
    "backup_interval": "0 s",  # a backup keeps deleted chunks
    "compaction_interval": "500 ms",
    "compaction_min_gain": "1 B",
    "fsync": "no",  # no fault loses the page cache
}
CHAOS_ROOT = "/chaos"
LOAD = Load(think_s=0.5, copy_s=2.0)
LASTS_S, PAUSE_S = (0.3, 2.0), (0.3, 2.0)  # of a fault, and of the pause after it
SERVER_FAULT_LASTS_S = (1.0, 3.0, 7.0)
WAIT_S = 180.0  # for the cluster to start, and for space to return
UNSENT_WAIT_S = 1.5  # for a moment at which a fault of a mount finds unsent changes
QUOTA_WAIT_S = 15.0  # a lock whose commit exceeds the quota stays held, so the actors may not end by themselves
WORKER_WAIT_S = 600.0  # after that, its pending operations count as hung


def run_seed(configuration: c.Configuration, directory: Path) -> tuple[list[Operation], list[Violation], RunLog]:
    cluster = ClusterUnderTest(
        directory,
        masters=configuration.masters,
        chunk_servers=configuration.chunk_servers,
        disks=2 if "drain-disk" in configuration.events else 1,
        chunk_size=configuration.chunk_size,
        settings=SETTINGS | configuration.settings,
    )
    with contextlib.closing(cluster), contextlib.ExitStack() as stack:
        cluster.up(WAIT_S)
        admin = stack.enter_context(cluster.client(timeout_s=c.TIMEOUT_S))
        _populate(admin, configuration, directory)
        erasure = Erasure(cluster, admin, configuration, directory)
        erasure.prepare()
        revocations.perform(cluster, admin, configuration, directory)
        coordination.perform(cluster, admin, configuration, directory)
        events = Events(cluster, admin, configuration, directory)
        puller = mirror.Mirror(cluster, admin, configuration, directory)
        with contextlib.ExitStack() as clients:
            clients.enter_context(watch.watching(admin, configuration, directory))
            mounts, setup = _start_interfaces(clients, cluster, configuration, directory)
            with _worker(setup) as worker:
                sharing = group.sharing(cluster, admin, configuration, directory)
                with sharing as of_group, puller.pulling(), erasure.running():
                    run_log, violations = _inject_faults(cluster, configuration, mounts, directory)
                violations += of_group
                assert not (run_log.left and configuration.events), f"the events need a whole cluster: {run_log.left}"
                # With versions, deletes free no space. An actor could wait forever for a lock, and an event for it.
                lifts_early = configuration.versioning and configuration.has_tight_quota and configuration.events
                violations += _lift_quota(admin, configuration) if lifts_early else []
                events.perform(puller.pulling, erasure)
                _finish(worker, QUOTA_WAIT_S)
                violations += [] if lifts_early else _lift_quota(admin, configuration)
                has_ended = _finish(worker, WORKER_WAIT_S)
            if has_ended:
                with _worker(setup, "inspect") as worker:
                    if not _finish(worker, WORKER_WAIT_S):
                        violations.append(Violation(checks.AGREEMENT, "the comparison did not end"))
        puller.conclude()
        erasure.conclude()
        events.conclude()
        violations += _check_space(admin, configuration, directory)
        violations += [Violation(DAEMONS, f"{name} has exited") for name in cluster.local.died()]
    for log in (path for pattern in LOG_FILES for path in directory.glob(pattern)):
        text = log.read_text(encoding="utf-8", errors="replace")
        violations += checks.crash_violations(log.name, text)
        violations += checks.rejection_violations(log.name, text) if log.stem in c.MOUNTS else []
    operations = history.load(directory)
    return operations, checks.check_history(operations, configuration, run_log) + violations, run_log


# --- setup


def _populate(admin: DfsClient, configuration: c.Configuration, directory: Path) -> None:
    """Create the directories, keys and initial files, and record the files as the first operation."""
    for name in (c.SHARED, c.CROWD, c.HELD, c.BURSTS):
        admin.make_directory(f"{c.ROOT}/{name}", parents=True)
    shared = NewAttributes(mode=0o775 | stat.S_ISGID, gid=c.GROUP, xattrs=((acl.DEFAULT, access_list(1000, 6)),))
    for number in range(c.ACTORS):
        admin.make_directory(f"{c.ROOT}/{c.home_of(number)}")
        if "acls" in configuration.features:
            admin.set_attributes(f"{c.ROOT}/{c.home_of(number)}", shared)
    files = dict.fromkeys((*c.LOGS, *map(c.resident, range(configuration.crowd_size))), b"")
    files[c.COUNTER] = COUNTER_FORMAT % 0
    admin.put_many({f"{c.ROOT}/{path}": content for path, content in files.items()})
    names = {path: number for number, path in enumerate(files, 1)}
    contents = [(names[path], content) for path, content in files.items()]
    first = Operation(name="populate", via="admin", ended_s=0.0, names=names, contents=contents)
    (directory / "setup.history").write_bytes(history.encode(first))
    versions.enable(admin, configuration)
    if configuration.quota_size:
        admin.quotas.set(c.ROOT, stored_size=configuration.quota_size)
    credentials = {"all": c.Credential(True), **dict(enumerate(configuration.actors))}
    credentials |= {one.FEATURE: one.CREDENTIAL for one in (mirror, watch) if one.FEATURE in configuration.features}
    for holder, credential in (
        credentials | {name: one.credential for name, one in configuration.mounts.items()}
    ).items():
        if credential.is_key:
            key = admin.keys.create(f"key-{holder}", c.ROOT, credential.rights)
            admin.keys.key_file(key).write(key_file(directory, holder))


def _start_interfaces(
    stack: contextlib.ExitStack, cluster: ClusterUnderTest, configuration: c.Configuration, directory: Path
) -> tuple[list[Mount], Path]:
    """Start the mounts, the gateway and the dashboard; return the mounts and the setup file of a worker."""
    mounts, url = [], ""
    for name, setup in configuration.mounts.items():
        key = key_file(directory, name) if setup.credential.is_key else None
        options = ",".join((f"timeout={c.TIMEOUT_S:g}s", *setup.options))
        start = VolumeMount if setup.is_volume else partial(Mount, cluster)
        mounts.append(start(directory / name, MountProbe(directory / name).launcher, key, c.ROOT, options))
        stack.callback(mounts[-1].abort)
    if "s3" in configuration.interfaces:
        to_log = ("/bin/sh", "-c", 'exec "$@" 2>"$0"', str(directory / "s3.log"))
        chosen = (
            ("--credentials", _write_credentials(directory)) if "chosen credentials" in configuration.features else ()
        )
        workers = 2 if "public reads" in configuration.features else 1  # each caches the policies
        gateway = stack.enter_context(
            running_gateway(cluster, "--root", c.ROOT, *chosen, workers=workers, launcher=to_log)
        )
        url, credentials = gateway.url, s3_credentials(KeyFile.load(key_file(directory, "all")))
        for number in range(c.ACTORS if expiry.FEATURE in configuration.features else 0):
            expiry.set_rules(S3("s3", c.ALL_RIGHTS, gateway, credentials), c.home_of(number))
    web_url = stack.enter_context(running_dashboard(cluster)).url if "web" in configuration.interfaces else ""
    for mount in mounts:
        mount.wait_started(wait_s=WAIT_S)
    path = directory / "setup.json"
    path.write_bytes(msgspec.json.encode(Setup(configuration, str(directory), str(cluster.config_path), url, web_url)))
    return mounts, path


def _write_credentials(directory: Path) -> str:
    path, pairs = directory / "credentials", {key.name: chosen_credentials(key) for key in directory.glob("key-*")}
    section = "[{0}]\naccess_key_id = {1.access_key}\nsecret_access_key = {1.secret_key}\n"
    path.write_text("".join(section.format(name, pair) for name, pair in pairs.items()))
    return str(path)


@contextlib.contextmanager
def _worker(setup: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a worker, and wait for its actors. One that hangs on a mount exits only after the mount is aborted."""
    command = [sys.executable, "-P", "-m", "tests.support.swarm.worker", str(setup), *arguments]
    worker = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    with worker.stdin, worker.stdout:
        actors = [] if arguments else [ProcessIdentity.of(int(pid)) for pid in worker.stdout.readline().split()]
        try:
            yield worker
        finally:
            worker.kill()
            for actor in filter(None, actors):
                actor.send(signal.SIGKILL)


def _finish(worker: subprocess.Popen[bytes], wait_s: float) -> bool:
    worker.stdin.close()
    try:
        assert worker.wait(wait_s) == 0, "a worker crashed"
    except subprocess.TimeoutExpired:
        return False
    return True


# --- faults


def _inject_faults(
    cluster: ClusterUnderTest, configuration: c.Configuration, mounts: list[Mount], directory: Path
) -> tuple[RunLog, list[Violation]]:
    """Inject the faults under the workload of `dfs chaos`, wait for the recovery, and check that workload."""
    seed, config, stop = configuration.seed, cluster.config, threading.Event()
    kinds = [KINDS[name] for name in configuration.faults if name in c.NODE_FAULTS]
    plan = plan_faults(seed, c.DURATION_S, kinds, LASTS_S, pause_s=PAUSE_S)
    nodes = faults.nodes_of(cluster, faults.Means(), seed)
    with (
        contextlib.closing(Journal.begin(directory / "undo", Head("swarm", config.name, (), "", 0))) as journal,
        Monitor(config) as monitor,
        Clients(lambda: cluster.client(timeout_s=c.TIMEOUT_S), CHAOS_ROOT, seed, c.DURATION_S, LOAD) as clients,
        ThreadPoolExecutor(2) as pool,
    ):
        run = UnrestrictedRun(nodes, plan, c.DURATION_S, 1, journal=journal, say=lambda _at_s, _words: None)
        run.recovery_s = WAIT_S
        on_mounts = pool.submit(_disturb_mounts, configuration, mounts, stop)
        on_servers = pool.submit(_disturb_servers, configuration, config, directory)
        try:
            run_log = run.perform(clients, monitor)
        finally:
            stop.set()
        excuses = [name for name in KINDS if name.endswith("leader") and configuration.masters == 1]
        verdict = conclude(
            About("swarm", config.name, True, seed, 0, __version__, ""), clients, run_log, excuses
        ).verdict
        for fault, name, *times in (*on_mounts.result(), *on_servers.result()):
            begun_s, ended_s = (at_s - run_log.began_s for at_s in times)
            run_log.moments.append(ExecutedFault(fault, (name,), begun_s, ended_s, ended_s))
    violations = [Violation(one.name, text) for one in verdict.promises for text in one.broken]
    return run_log, violations + [Violation(DAEMONS, text) for text in (run_log.stopped, *run_log.left) if text]


def _disturb_mounts(
    configuration: c.Configuration, mounts: list[Mount], stop: threading.Event
) -> list[tuple[str, str, float, float]]:
    rng, done = random.Random(f"swarm {configuration.seed} mount faults"), []
    kinds = [name for name in configuration.faults if name in c.MOUNT_FAULTS]
    kinds = [name for name in kinds if name in ("pause-mount", "cut-mount") or mounts[0].can_restart]
    while kinds and not stop.wait(rng.uniform(0.5, 3.0)):
        fault, mount = rng.choice(kinds), rng.choice(mounts)
        probe = MountProbe(mount.point)
        if "close=async" in configuration.mounts[mount.point.name].options:
            with contextlib.suppress(DeadlineExceeded):
                wait_until(probe.unsent.exists, UNSENT_WAIT_S, "the mount has unsent changes", interval_s=0.005)
        begun_s = time.monotonic()
        if fault in ("pause-mount", "cut-mount"):
            with mount.paused() if fault == "pause-mount" else probe.cut_off():
                stop.wait(rng.uniform(*LASTS_S))
        else:
            (mount.crash if fault == "kill-mount" else mount.restart)()
        done.append((fault, mount.point.name, begun_s, time.monotonic()))
    return done


def _disturb_servers(
    configuration: c.Configuration, config: ClusterConfig, directory: Path
) -> list[tuple[str, str, float, float]]:
    """Inject one fault after another. Some outlast the time for which a reader waits for a replica."""
    rng, done = random.Random(f"swarm {configuration.seed} server faults"), []
    kinds, end_s = [name for name in configuration.faults if name in c.SERVER_FAULTS], time.monotonic() + c.DURATION_S
    while kinds and (begun_s := time.monotonic()) < end_s:
        fault, server = rng.choice(kinds), rng.choice(config.chunk_servers)
        with server_faults.injected(directory, fault, server):
            time.sleep(min(rng.choice(SERVER_FAULT_LASTS_S), end_s - begun_s))
        done.append((fault, server.name, begun_s, time.monotonic()))
    return done


# --- space


def _lift_quota(admin: DfsClient, configuration: c.Configuration) -> list[Violation]:
    """Check the quota, and remove it so that the mounts can commit what it has refused."""
    if not configuration.quota_size:
        return []
    quota = admin.quotas.clear(c.ROOT)
    if configuration.versioning and "snapshots" in configuration.features:
        return []  # a snapshot restore may exceed it by the versions that it keeps
    return checks.quota_violations(quota.stored_size_used, configuration.quota_size)


def _check_space(admin: DfsClient, configuration: c.Configuration, directory: Path) -> list[Violation]:
    """Delete everything, and wait until the masters and the disks hold nothing but the chunks of interrupted puts."""

    def violations() -> list[Violation]:
        return checks.space_violations(admin.cluster_status(), keeps_strays=configuration.keeps_strays)

    (directory / FAST_FORWARD).touch()
    for snapshot in list(admin.snapshots.list()):
        admin.snapshots.remove(snapshot.directory, snapshot.name)
    if configuration.versioning:
        wait_until(lambda: versions.purge(admin), WAIT_S, "all versions are deleted", interval_s=0.3)
    roots = c.ROOT, CHAOS_ROOT, mirror.TARGET, revocations.ROOT, coordination.ROOT, workload.DIRECTORY
    for path in filter(admin.exists, (*roots, LOST_TAILS_DIRECTORY)):
        admin.delete(path, recursive=True, skip_trash=True)
    admin.empty_trash()
    with contextlib.suppress(DeadlineExceeded):
        wait_until(lambda: not violations(), WAIT_S, "space returns", interval_s=0.3)
    return violations()


def main() -> None:
    directory = Path(sys.argv[1])
    configuration = msgspec.json.decode((directory / CONFIGURATION).read_bytes(), type=c.Configuration)
    result = summarize(*run_seed(configuration, directory), directory)
    (directory / RESULT).write_bytes(msgspec.json.encode(result))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # unwind the stack, so that the cluster is cleaned up
    main()

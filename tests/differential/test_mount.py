"""Compare the mount with a local directory: error numbers, bytes and attributes of generated operations.

SEEDS=500 runs more sequences and SEED=7 repeats one. A failure prints a shrunk transcript.

The generator takes its sizes from the size constants in the source, so a seed's sequence changes when they do.

docs/reference/differences.md also has the results of two external suites, which no test runs. pjdfstest needs the root
of a mount of the whole cluster, or its longest paths exceed the path limit. The checks that it does not pass are in
rename/24.t (4), chown/00.t (8) and unlink/08.t (1).

For xfstests, install `mount.dfs` as /sbin/mount.fuse.dfs, make `_fs_type` in the suite's common/rc report `fuse.dfs` as
`fuse`, create /test and /scratch in a cluster that holds nothing else, and run as root:

    export FSTYP=fuse FUSE_SUBTYP=.dfs
    export MOUNT_OPTIONS=-oconfig=/etc/dfs/cluster.ini TEST_FS_MOUNT_OPTS=-oconfig=/etc/dfs/cluster.ini
    export TEST_DEV=dfs:/test TEST_DIR=/mnt/test SCRATCH_DEV=dfs:/scratch SCRATCH_MNT=/mnt/scratch
    ./check generic/221

The published table counts the latest result of each test, on format 3 or a development version of format 4. Mount
cycles were real, and `drop_caches` was disabled or replaced by a remount. Test 525 is skipped because the mount refuses
its file of 8 EiB.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.differential.differences import intended, sampled_seeds, seeds
from tests.differential.mount_faults import WRITE_BACK, FaultyMount, master_launcher
from tests.differential.mount_runner import MOUNTS, WAIT_S, Runner
from tests.differential.mount_steps import (
    ALICE,
    CHUNK_SIZE,
    FAULTS,
    PROGRAMS,
    STAFF,
    Case,
    Process,
    Step,
    generate,
    interrupted,
)
from tests.support.mount.fuse_mounts import cut, require_permission, why_not_mountable
from tests.support.swarm.probes import count_of

TMPFS = Path("/dev/shm")
SETUPS = [("sync",), ("async",), ("low-memory",), ("sync", "low-memory"), ("async", "sync")]

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() != 0, reason="changing users and owners requires root"),
    pytest.mark.skipif(bool(why_not_mountable()), reason=why_not_mountable() or "FUSE is available"),
    pytest.mark.timeout(600),
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    base = tmp_path_factory.mktemp("differential-mount")
    require_permission(base / "probe")
    settings = {"replication": "1", "fsync": "no", "dead_after": "5 m", "repair_after": "10 m"}
    launchers = {"m1": master_launcher(tmp_path_factory.mktemp("master-patches"))}
    with ClusterUnderTest(
        base, masters=1, chunk_servers=1, chunk_size=CHUNK_SIZE, settings=settings, launchers=launchers
    ) as started:
        yield started


def dfs(cluster: ClusterUnderTest, *arguments: str) -> None:
    done = cluster.run_cli(*arguments)
    assert done.returncode == 0, done.stderr


def mount(cluster: ClusterUnderTest, base: Path, name: str) -> None:
    dfs(cluster, "mount", "-o", f"timeout=2m,log={base / name}.log,{MOUNTS[name]}", str(base / name))


@contextlib.contextmanager
def shared_directory(parent: Path | None) -> Iterator[Path]:
    """Create a directory that the test's users can enter, unlike those of pytest."""
    with tempfile.TemporaryDirectory(prefix="dfs-mount-", dir=parent) as name:
        try:
            os.chown(name, 0, STAFF)
        except OSError as error:
            pytest.skip(f"the test's users are not available: {error}")
        Path(name).chmod(0o750)
        yield Path(name).resolve()


@pytest.fixture(scope="module")
def runner(cluster: ClusterUnderTest) -> Iterator[Runner]:
    with contextlib.ExitStack() as stack:
        base = stack.enter_context(shared_directory(None))
        outside = stack.enter_context(shared_directory(TMPFS if TMPFS.is_dir() else None))
        stack.callback(cut, base)
        found = stack.enter_context(contextlib.closing(Runner(base, outside, stack.enter_context(cluster.client()))))
        require_reference(found)
        for name in MOUNTS:
            mount(cluster, base, name)
        yield found


@pytest.fixture(scope="module")
def faulty(
    cluster: ClusterUnderTest, runner: Runner, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[FaultyMount]:
    runner.faulty = FaultyMount(cluster, runner.base, tmp_path_factory.mktemp("mount-patches"))
    with contextlib.closing(runner.faulty):
        runner.faulty.mount.wait_started()
        yield runner.faulty


def require_reference(runner: Runner) -> None:
    """Skip the tests if the local file system lacks a feature that they compare."""
    (runner.base / "probe").write_text("probe")
    probes = [
        ("set_acl", "probe", "access", f"u::6,u:{ALICE}:4,g::4,m::4,o::0"),
        ("setxattr", "probe", "user.one", 1, "0"),
        ("setxattr", "probe", "trusted.one", 1, "0"),
        ("set_capability", "probe"),
        ("open", "fd0", ".", "O_RDWR|O_TMPFILE"),
    ]
    with runner.worker(runner.base) as worker:
        errors = [f"{probe[0]}: {error}" for probe in probes if (error := worker.call(*probe))]
        with runner.worker(runner.base, uid=ALICE) as other:
            other.call("open", "fd0", ".", "O_RDONLY")
            if isinstance(worker.call("stat", other.call("open_files")["fd0"]), str):
                pytest.skip("inspecting the descriptors of another user's process requires CAP_SYS_PTRACE")
    if errors:
        pytest.skip(f"{runner.base.parent} cannot serve as the reference file system ({', '.join(errors)})")


def check(runner: Runner, case: Case, seed: int) -> None:
    difference = runner.difference(case)
    if difference is not None and difference.kind in ("flock", "lock"):
        # The daemon waits a limited time for the kernel to report a close. An overloaded machine can exceed it once.
        difference = runner.difference(case)
    if difference is not None:
        shrunk = runner.shrink(case, difference)
        pytest.fail(f"SEED={seed} differs:\n{shrunk}\n\nBefore shrinking:\n{difference}", pytrace=False)


@pytest.mark.parametrize("seed", sampled_seeds(35))
def test_system_calls_match_a_local_directory(runner: Runner, seed: int) -> None:
    check(runner, generate(seed, SETUPS[seed % len(SETUPS)]), seed)


def require_programs(runner: Runner) -> None:
    if missing := [program for program in PROGRAMS if shutil.which(program) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    if runner.base.stat().st_dev == runner.outside.stat().st_dev:
        pytest.skip(f"moves between file systems require {TMPFS} to differ from that of {runner.base.parent}")


@pytest.mark.parametrize("seed", sampled_seeds(10))
def test_programs_match_a_local_directory(runner: Runner, seed: int) -> None:
    require_programs(runner)
    check(runner, generate(seed, SETUPS[seed % len(SETUPS)], with_programs=True), seed)


@pytest.mark.parametrize("seed", sampled_seeds(6))
def test_write_back_matches_a_local_directory_under_faults(runner: Runner, faulty: FaultyMount, seed: int) -> None:
    if with_programs := seed % 3 == 2:
        require_programs(runner)
    mounts, count = (WRITE_BACK, "async") if seed % 2 else (WRITE_BACK,), count_of(faulty.probe.sent)
    check(runner, interrupted(generate(seed, mounts, with_programs=with_programs), seed), seed)
    assert count_of(faulty.probe.sent) > count, "no change was deferred"


@pytest.mark.parametrize("fault", FAULTS)
def test_second_client_sees_what_was_unsent_at_a_fault(runner: Runner, faulty: FaultyMount, fault: str) -> None:
    writes = [Step(0, "sh", (f"mkdir d{n}; echo {n} >d{n}/a; mv d{n}/a b",)) for n in range(10)]
    count = faulty.injected[fault]
    check(runner, Case((WRITE_BACK,), (Process(0),), (Step(0, "interrupt", (fault, "enter")), *writes)), 0)
    assert faulty.injected[fault] > count, "the mount never had unsent changes"


@pytest.mark.full
def test_trees_match_after_a_remount(cluster: ClusterUnderTest, runner: Runner) -> None:
    """With close=async, `dfs umount` must write back the last changes."""
    with contextlib.ExitStack() as stack:
        runs = [stack.enter_context(runner.running(generate(seed, ("async",)))) for seed in seeds(3)[:10]]
        for run in runs:
            run.steps()
        for run in runs:
            run.leave_mounts()
        dfs(cluster, "umount", str(runner.base / "async"))
        mount(cluster, runner.base, "async")
        for run in runs:
            run.check_tree_on("async")


@pytest.mark.parametrize("mode", ["COLLAPSE_RANGE", "INSERT_RANGE"])
def test_fallocate_cannot_shift_data(runner: Runner, mode: str) -> None:
    with runner.worker(runner.base / "sync") as worker:
        assert worker.call("open", "fd0", mode, "O_RDWR|O_CREAT") is None
        assert worker.call("write", "fd0", 8192, 0) == 8192
        assert (worker.call("fallocate", "fd0", mode, 0, 4096) == "ENOTSUP") is intended("mount-fallocate-shift")


def test_directory_link_count_and_access_time_are_not_stored(runner: Runner) -> None:
    """Local file systems disagree on both, so the generated tests compare neither."""
    with runner.worker(runner.base / "sync") as worker:
        for call in [("mkdir", "counted", "755"), ("mkdir", "counted/d", "755"), ("utimens", "counted", 1000)]:
            assert worker.call(*call) is None
    with runner.worker(runner.base / "low-memory" / "counted") as worker:
        wait_until(lambda: worker.call("stat_field", ".", "st_mtime_ns") == 1000, WAIT_S, "the time is visible")
        assert worker.call("listdir", ".") == ["d"]
        assert (worker.call("stat_field", ".", "st_nlink") == 1) is intended("mount-directory-links")
        assert (worker.call("stat_field", ".", "st_atime_ns") == 1000) is intended("mount-atime")


def test_directory_lock_is_local_to_one_mount(runner: Runner) -> None:
    with contextlib.ExitStack() as stack:
        results = []
        for name in ("sync", "sync", "async"):
            worker = stack.enter_context(runner.worker(runner.base / name))
            worker.call("open", "fd0", ".", "O_RDONLY")
            results.append(worker.call("flock", "fd0", "LOCK_EX"))
    assert results == [None, "EAGAIN", None if intended("mount-directory-locks") else "EAGAIN"]

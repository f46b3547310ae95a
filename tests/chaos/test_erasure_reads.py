"""A mount, S3, an access key and a format 3 client read 4+2 data while servers, racks and masters fail.

`make test-full` stores more data, and tries all pairs of servers and all moments for the loss of the masters.
"""

import contextlib
import io
import itertools
import re
import signal
import tarfile
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from dfs.master.state.levels import LEVEL_ERASURE
from dfs.rules.small_data import INLINE_SIZE_MAX
from dfs.testing.cluster import wait_until
from tests.compat.commands import ROOT
from tests.compat.releases import last_release_at, source_of
from tests.support.erasure.cluster import CHUNK_SIZE, RACKS, SERVERS, WAIT_S, CodedCluster
from tests.support.erasure.layout import layout_of
from tests.support.erasure.readers import BUCKET, Readers
from tests.support.tiers import sampled

pytestmark = [pytest.mark.long, pytest.mark.guarantee("Coded data survives m failures")]
MASTERS = ("m1", "m2", "m3")
REAL = f"/{BUCKET}/real"
CODED_SHARE = 0.7  # the last chunk of a file, or the last pack, may find no group


def real_files(release: Path, is_large: bool) -> dict[str, bytes]:
    """Return a source tree, its archive, and compressed files."""
    sources = sorted((release / "dfs").rglob("*.py"), key=lambda path: (-path.stat().st_size, path))
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as tar:
        for path in sources:
            tar.add(path, path.relative_to(release))
    files = {f"source/{it.relative_to(release)}": it.read_bytes() for it in sources[: None if is_large else 50]}
    files["large/source.tar"] = archive.getvalue()
    for path in sorted((ROOT / "tests" / "data" / "compat").glob("*.xz"))[: None if is_large else 1]:
        files[f"large/{path.name}"] = path.read_bytes()
    return {f"{REAL}/{name}": content for name, content in files.items()}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CodedCluster]:
    with CodedCluster(tmp_path_factory.mktemp("coded")) as cluster:
        yield cluster
        cluster.check_no_tracebacks()


@pytest.fixture(scope="module")
def readers(
    cluster: CodedCluster, pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Readers]:
    """Convert the files while the readers read them."""
    is_large = pytestconfig.getoption("tier") == "full"
    release = source_of(last_release_at(LEVEL_ERASURE - 1), tmp_path_factory)
    with Readers(cluster, release, real_files(release, is_large)) as readers:
        for path, content in readers.files.items():
            cluster.admin.put(content, path, parents=True)
        readers.start()
        with readers.reading() as wait_for_pass:
            with cluster.breakpoints.holding("during EncodeParity"):
                cluster.set_policy(REAL)
                wait_until(cluster.breakpoints.is_reached, WAIT_S, "the conversion begins")
                wait_for_pass()
            for name in ("source", "large"):
                cluster.wait_converted(f"{REAL}/{name}", CODED_SHARE)
        yield readers


@pytest.mark.full
def test_converted_files_are_read_from_the_servers_each_time(cluster: CodedCluster, readers: Readers) -> None:
    """A cache would make the other tests pass without decoding anything."""

    def read_size() -> int:
        found = (re.search(r"(?m)^dfs_chunk_sent_bytes_total\S* (\S+)", cluster.metrics_of(name)) for name in SERVERS)
        return sum(int(float(it[1])) for it in found if it)

    size = sum(len(content) for content in readers.files.values() if len(content) > INLINE_SIZE_MAX)
    for name in readers.names:
        readers.check_one(name)
        wanted = read_size() + size
        readers.check_one(name)
        wait_until(lambda wanted=wanted: read_size() >= wanted, WAIT_S, f"the servers have sent all bytes to {name}")


@pytest.mark.parametrize("pair", sampled(map("-".join, itertools.combinations(SERVERS, 2)), ["c2-c5"]))
def test_any_two_servers_can_fail(cluster: CodedCluster, readers: Readers, pair: str) -> None:
    cluster.wait_converted(REAL, CODED_SHARE)
    with cluster.without(*pair.split("-")):
        readers.check()


@pytest.mark.parametrize("rack", sampled(range(3), [1]))
def test_a_rack_can_fail_with_its_master(cluster: CodedCluster, readers: Readers, rack: int) -> None:
    cluster.wait_converted(REAL, CODED_SHARE)
    with cluster.without(cluster.leader(), *RACKS[rack]):
        readers.check()
        cluster.wait_dead(*RACKS[rack])
        readers.check()


@pytest.mark.full
def test_a_rack_can_stop_responding(cluster: CodedCluster, readers: Readers) -> None:
    cluster.wait_converted(REAL, CODED_SHARE)
    try:
        for name in RACKS[0]:
            cluster.kill(name, signal.SIGSTOP)
        readers.check()
    finally:
        for name in RACKS[0]:
            cluster.kill(name, signal.SIGCONT)


@pytest.mark.guarantee("A rolling restart fails no request")
@pytest.mark.full
def test_rolling_restart_of_the_racks_fails_no_read(cluster: CodedCluster, readers: Readers) -> None:
    cluster.wait_converted(REAL, CODED_SHARE)
    with readers.reading() as wait_for_pass:
        for master, rack in zip(MASTERS, RACKS, strict=True):
            for name in (master, *rack):
                cluster.stop(name)
            wait_for_pass()
            cluster.up()


@pytest.mark.full
def test_dfs_chaos_runs_on_a_coded_cluster(cluster: CodedCluster, readers: Readers, tmp_path: Path) -> None:
    cluster.wait_converted(REAL, CODED_SHARE)
    faults = "--fault", "kill-server", "--servers-down", "2", "--seed", "1"

    def start_count() -> int:
        return sum(cluster.log_of(name).count("store_opened") for name in SERVERS)

    before = start_count()
    with readers.reading(), contextlib.chdir(tmp_path):
        cluster.run("chaos", "run", "--yes", "--for", "20s", *faults)
    assert start_count() > before, "no server was killed"


@pytest.mark.full
@pytest.mark.guarantee("Every file of the newest backup can be restored")
@pytest.mark.parametrize(
    "step", sampled(["before backup", "before TrimReplicas", "after TrimReplicas", "end"], ["end"])
)
def test_all_masters_and_one_server_can_be_lost(cluster: CodedCluster, readers: Readers, step: str) -> None:
    """A new file is at this step of its conversion. The others are trimmed."""
    cluster.wait_converted(REAL, CODED_SHARE)
    directory = f"/{BUCKET}/{step}"
    readers.files[f"{directory}/file"] = content = Random(step).randbytes(4 * CHUNK_SIZE)
    cluster.admin.put(content, f"{directory}/file", parents=True)
    cluster.admin.admin.take_backup()
    with contextlib.nullcontext() if step == "end" else cluster.breakpoints.holding(step):
        cluster.set_policy(directory)
        wait_until(lambda: bool(layout_of(cluster.admin, directory).groups), WAIT_S, "the group is formed")
        if step == "end":
            cluster.wait_converted(directory)
        else:
            wait_until(cluster.breakpoints.is_reached, WAIT_S, f"the conversion is {step}")
        lost = layout_of(cluster.admin, directory).groups[0].servers[0][0]
        cluster.destroy(*MASTERS, lost)
    cluster.run("admin", "restore", "--yes")
    for name in MASTERS:
        cluster.start(name)
    cluster.wait_healthy()
    readers.renew_keys()
    readers.check()
    cluster.up()
    cluster.set_policy(directory)
    cluster.wait_converted(directory)

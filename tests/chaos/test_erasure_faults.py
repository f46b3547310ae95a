"""Conversion, repair and deletion of 4+2 groups survive crashes, corruption and full disks.

`make test-full` kills each of the leader, a source and the target at every step of a conversion.
The leader's decisions are tested in tests/sim/test_healing_scenarios.py.
"""

import contextlib
import itertools
import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from dfs.admin.chaos.journal import run_subprocess
from dfs.admin.chaos.nodes import FILLER, fill
from dfs.config import MIB
from dfs.errors import DfsError, NotEnoughServers
from dfs.testing.cluster import wait_until
from tests.support.erasure.breakpoints import STEPS
from tests.support.erasure.cluster import (
    CHUNK_SIZE,
    POLL_S,
    RACKS,
    SERVERS,
    WAIT_S,
    CodedCluster,
)
from tests.support.tiers import sampled
from tests.support.waiting import wait_for_error

pytestmark = pytest.mark.long

KILLS = sampled(
    itertools.product(STEPS, ("leader", "source", "target")),
    [("during EncodeParity", "source")],  # the simulation writes a parity chunk in one step
)
DISK_SIZE, RESERVE = 32 * MIB, 4 * MIB


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CodedCluster]:
    with CodedCluster(tmp_path_factory.mktemp("coded"), settings={"scrub_period": "1 s"}) as cluster:
        yield cluster
        cluster.check_no_tracebacks()


def store(cluster: CodedCluster, directory: str, count: int = 4) -> dict[str, bytes]:
    """Store files of one chunk each, with lengths that end inside a block."""
    rng = Random(directory)
    files = {f"{directory}/{number:02}": rng.randbytes(CHUNK_SIZE - rng.randrange(70_000)) for number in range(count)}
    for path, content in files.items():
        cluster.admin.put(content, path, parents=True)
    return files


def check(cluster: CodedCluster, files: dict[str, bytes]) -> None:
    with cluster.client() as client:
        assert [path for path, content in files.items() if client.read_file(path)[1] != content] == []


def victim_of(cluster: CodedCluster, step: str, role: str) -> str:
    """At the leader's steps, the target is a parity home and the source is a data home."""
    kind = step.split()[1]
    target, sources = cluster.breakpoints.last_request(kind if kind in ("FetchReplica", "VerifyGroup") else "Encode")
    names = {server.address: server.name for server in cluster.config.chunk_servers}
    source = next(names[address] for address in sources if names[address] != target)
    return {"leader": cluster.leader(), "source": source, "target": target}[role]


@pytest.mark.guarantee("Conversion keeps the tolerated server losses")
@pytest.mark.parametrize(("step", "role"), KILLS)
def test_kill_during_a_conversion_loses_nothing(cluster: CodedCluster, step: str, role: str) -> None:
    directory = f"/{step} {role}"
    if step.endswith("FetchReplica"):
        cluster.wait_prompt()  # otherwise repair can put a replica on a fourth server
    for name, _ in RACKS:  # with four chunks on three servers, one must be fetched
        cluster.admin.servers.maintain(name, 600)
    files = store(cluster, directory)
    for name, _ in RACKS:
        cluster.admin.servers.maintain(name, 0)
    with cluster.breakpoints.holding(step):
        cluster.set_policy(directory)
        wait_until(cluster.breakpoints.is_reached, WAIT_S, f"the conversion is {step}")
        cluster.kill(victim_of(cluster, step, role))
    check(cluster, files)
    cluster.up()
    (group,) = cluster.wait_converted(directory)
    with cluster.without(*(names[0] for names in group.servers[:2])):  # needs both parity chunks
        check(cluster, files)


@pytest.mark.guarantee("Lost members are rebuilt")
def test_data_and_parity_are_rebuilt_without_reads(cluster: CodedCluster) -> None:
    files = store(cluster, "/corrupt")
    cluster.set_policy("/corrupt")
    (group,) = cluster.wait_converted("/corrupt")
    victims = {group.servers[index][0]: group.members[index] for index in (0, -1)}

    def contents() -> set[tuple[bytes, bytes]]:
        with contextlib.suppress(FileNotFoundError):
            stored = [it for name in SERVERS for it in cluster.replicas(name) if it.handle in group.members]
            return {(it.handle, it.data()) for it in stored}
        return set()

    before = contents()
    for name, handle in victims.items():
        next(it for it in cluster.replicas(name) if it.handle == handle).damage(0.5)
    wait_until(lambda: contents() == before, WAIT_S, "both members have their bytes again", interval_s=POLL_S)
    assert any("scrub_found_damage" in cluster.log_of(name) for name in victims)
    cluster.wait_converted("/corrupt")
    check(cluster, files)


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[list[Path]]:
    """Mount a small tmpfs for each chunk server."""
    with contextlib.ExitStack() as stack:
        for disk in (disks := [tmp_path / "cluster" / name for name in SERVERS]):
            disk.mkdir(parents=True)
            try:
                run_subprocess(("mount", "-t", "tmpfs", "-o", f"size={DISK_SIZE},mode=700", "dfs-test", str(disk)))
            except DfsError:
                pytest.skip("small disks need permission to mount a tmpfs")
            stack.callback(run_subprocess, ("umount", "--lazy", str(disk)))
        yield disks


def fill_up(cluster: CodedCluster, disks: list[Path], left_size: int) -> None:
    for disk in disks:
        fill(disk / FILLER)
        os.truncate(disk / FILLER, (disk / FILLER).stat().st_size - left_size)
    wait_until(
        lambda: all(it.free < CHUNK_SIZE for it in cluster.admin.cluster_status().servers), WAIT_S, "all are full"
    )
    with cluster.client(timeout_s=0.5) as client:
        wait_for_error(lambda: client.put(os.urandom(CHUNK_SIZE), "/refused"), NotEnoughServers)


@pytest.mark.full
@pytest.mark.guarantee("Coded space returns after a delete")
def test_space_returns_on_full_disks(tmp_path: Path, disks: list[Path]) -> None:
    settings = {"disk_reserve": f"{RESERVE} B", "garbage_grace": "2 s"}
    with CodedCluster(tmp_path, masters=1, settings=settings) as cluster:
        admin, files = cluster.admin, store(cluster, "/full", 32)
        cluster.set_policy("/full")
        groups = cluster.wait_converted("/full")

        fill_up(cluster, disks, RESERVE)
        deleted = {handle for group in groups for handle in group.members[:2]}
        for page in list(admin.inspection.survey("/full")):
            for file in (it for it in page.files if page.chunks[it.extents[0].chunk].handle in deleted):
                admin.delete(f"/full/{file.path}", skip_trash=True)
                del files[f"/full/{file.path}"]
        assert len(files) == 16

        def is_regrouped() -> bool:
            stored = [it for name in SERVERS for it in cluster.replicas(name)]
            is_small = sum(it.length for it in stored) < 1.7 * sum(map(len, files.values()))
            return is_small and not deleted & {it.handle for it in stored}

        wait_until(is_regrouped, WAIT_S, "the deleted half of each group is freed", interval_s=POLL_S)
        cluster.wait_converted("/full")
        with cluster.without(*RACKS[0]):
            check(cluster, files)
        admin.put(os.urandom(CHUNK_SIZE), "/full/accepted")

        fill_up(cluster, disks, 0)
        admin.delete("/full", recursive=True, skip_trash=True)

        def is_empty() -> bool:
            status = admin.cluster_status()
            return not (status.space.chunk_count or status.erasure.stored_size or cluster.stored())

        wait_until(is_empty, WAIT_S, "no chunk remains", interval_s=POLL_S)
        assert b'"erasure_group"' not in cluster.run("admin", "export")
        cluster.check_no_tracebacks()

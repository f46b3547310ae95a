"""Memory use does not grow with the file size. Compares the peak RSS of real processes."""

import io
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.client import ReadRules
from dfs.client.read import local_replicas as local_reads
from dfs.config import MIB
from dfs.testing.cluster import ClusterUnderTest
from tests.support.memory_use import peak_size

pytestmark = pytest.mark.full

PROGRAM = (sys.executable, "-P", "-m", "tests.support.memory_use")
SMALL, LARGE = 32, 192  # file sizes in MiB
GROWTH_MAX = 48 * MIB  # allowance for allocator variation; the large file is 160 MiB larger
CLIENT_MAX = 96 * MIB  # peak of a transfer above that of an idle client


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("memory")
    with ClusterUnderTest(
        directory, masters=1, chunk_servers=1, chunk_size=8 * MIB, settings={"replication": "1", "fsync": "no"}
    ) as running:
        yield running


def transfer(cluster: ClusterUnderTest, work: str, mib: int, local: Path, *options: str) -> dict[str, int]:
    """Run one transfer in a separate process and return its memory and read statistics."""
    done = subprocess.run(
        [*PROGRAM, str(cluster.config_path), work, f"/file-{mib}", str(local), str(mib), *options],
        capture_output=True,
        check=True,
        timeout=120,
    )
    found: dict[str, int] = json.loads(done.stdout)
    return found


@pytest.mark.timeout(400)  # starts many processes in sequence, which is slow on a busy machine
def test_memory_use_is_independent_of_file_size(cluster: ClusterUnderTest, tmp_path: Path) -> None:
    pid = cluster.local.pids()["c1"]
    local = tmp_path / "file"
    needed: dict[tuple[str, int], int] = {}
    served: dict[int, int] = {}
    for mib in (SMALL, LARGE):
        for work, options in (
            ("put stream", ()),
            ("open", ("--network",)),
            ("get", ("--network",)),
            ("read", ("--network",)),
            ("read", ()),
        ):
            reported = transfer(cluster, work, mib, local, *options)
            needed[f"{work} {options}", mib] = reported["peak"] - reported["idle"]
            if options:
                assert (reported["local"], bool(reported["remote"])) == (0, True)
        assert local.stat().st_size == mib * MIB
        local.unlink()
        served[mib] = peak_size(pid)
    for work in {work for work, _ in needed}:
        assert needed[work, LARGE] <= CLIENT_MAX, (work, needed)
        assert needed[work, LARGE] - needed[work, SMALL] <= GROWTH_MAX, (work, needed)
    assert served[LARGE] - served[SMALL] <= GROWTH_MAX, served


def test_real_chunk_server_offers_short_circuit_reads_unless_disabled(
    cluster: ClusterUnderTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        local_reads, "SOCKET_TIMEOUT_S", 60.0
    )  # so that a busy machine does not force a fallback to TCP
    data = os.urandom(8 * MIB)
    with cluster.client() as client:
        client.put(io.BytesIO(data), "/handed-over")
        assert b"".join(client.read("/handed-over")) == data
        with client.open("/handed-over") as file:
            assert file.read_at(5 * MIB, 1000) == data[5 * MIB : 5 * MIB + 1000]
        assert client.read_counts.local, "recently written data is in the page cache"
    with cluster.client(reads=ReadRules(local=False)) as client:
        assert b"".join(client.read("/handed-over")) == data
        assert client.read_counts.local == 0

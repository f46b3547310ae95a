"""No data is lost or duplicated when a chunk server is killed at any step of a write, append, seal or repair."""

import functools
import io
import itertools
import os
import signal
from collections.abc import Iterator

import pytest

from dfs.admin.chaos.records import Acknowledged, check_exactly_once, make_record
from dfs.admin.local.health import describe_missing
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos import deathtraps
from tests.support.chaos.appenders import locate
from tests.support.chaos.deathtraps import APPEND, COPY, MOMENTS, SEAL, SMALL_WRITE, WRITE, CrashPoints
from tests.support.credentials import CREDENTIALS, both_clients, client_with

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]
SIZE = 700_000  # bytes: one chunk, too large for the small-file path
SMALL_SIZE = 20_000


class Stage:
    """A cluster whose chunk servers have crash points."""

    def __init__(self, cluster: ClusterUnderTest, crash_points: CrashPoints) -> None:
        self.cluster, self.crash_points = cluster, crash_points

    def revive(self, moment: str, step: str) -> None:
        """Wait until the crash point has killed a server, then restart that server."""
        wait_until(lambda: self.crash_points.has_fired(moment, step), 60, f"a server reached {moment} {step!r}")
        wait_until(lambda: bool(self.cluster.local.died()), 60, f"the server that reached {moment} {step!r} died")
        for name in self.cluster.local.died():
            self.cluster.start(name)
        self.cluster.wait_healthy()

    def has_three_replicas(self, handle: bytes) -> bool:
        """Return whether at least three servers hold a sealed replica of a chunk.

        There can be four if the killed server finished its replica and was slow to restart.
        """
        names = [server.name for server in self.cluster.config.chunk_servers]
        return sum(any(replica.handle == handle for replica in self.cluster.replicas(name)) for name in names) >= 3


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    directory = tmp_path_factory.mktemp("phases")
    crash_points = CrashPoints(directory / "traps")
    launchers = {name: deathtraps.launcher(directory / "traps") for name in ("c1", "c2", "c3", "c4")}
    with ClusterUnderTest(directory, launchers=launchers) as cluster:
        yield Stage(cluster, crash_points)


def test_health_check_detects_a_dead_server_before_the_leader_does(stage: Stage) -> None:
    cluster = stage.cluster
    with cluster.client() as client:
        wait_until(lambda: describe_missing(cluster.config, cluster.names(), client) is None, 60, "nothing is missing")
        os.kill(cluster.local.pids()["c1"], signal.SIGKILL)
        wait_until(lambda: cluster.local.died() == ["c1"], 60, "c1 has ended")
        assert "c1" in (describe_missing(cluster.config, cluster.names(), client) or "")
    cluster.start("c1")
    cluster.wait_healthy()


@pytest.mark.guarantee("Server failures lose no data")
@pytest.mark.parametrize(("size", "steps"), [(SIZE, WRITE), (SMALL_SIZE, SMALL_WRITE)], ids=["large", "small"])
def test_put_survives_a_server_kill_in_every_phase(stage: Stage, size: int, steps: tuple[str, ...]) -> None:
    contents = {}
    with both_clients(stage.cluster, 60) as clients:
        for number, (step, moment) in enumerate(itertools.product(steps, MOMENTS)):
            path = f"/written {size} {number}"
            contents[path] = os.urandom(size)
            stage.crash_points.set(moment, step)
            writer = CREDENTIALS[(steps.index(step) + MOMENTS.index(moment)) % 2]  # a crash point fires only once
            clients[writer].put(io.BytesIO(contents[path]), path)
            for credential, client in clients.items():
                assert b"".join(client.read(path)) == contents[path], (moment, step, credential)
            stage.revive(moment, step)
        for path, content in contents.items():
            assert b"".join(clients["secret"].read(path)) == content, path


@pytest.mark.guarantee("Record append is exactly-once")
def test_append_is_exactly_once_with_a_server_kill_in_every_phase(stage: Stage) -> None:
    acknowledged_records: list[Acknowledged] = []
    with (
        stage.cluster.client(timeout_s=60) as client,
        client.appender("/log") as appender,
        client_with("key", stage.cluster, 60) as with_key,
        with_key.appender("/log") as key_appender,
    ):

        def append() -> None:
            sequence = len(acknowledged_records) // 2 + 1
            writers = {1: appender, 2: key_appender}
            futures = {number: one.append(make_record(number, sequence, 500)) for number, one in writers.items()}
            acknowledged_records.extend(
                Acknowledged(number, sequence, one.result(60)) for number, one in futures.items()
            )

        for step, moment in itertools.product((*APPEND, *SEAL), MOMENTS):
            append()
            stage.crash_points.set(moment, step)
            append()
            if step in SEAL:
                client.copy("/log", "/copy", overwrite=True)  # seals
                check_exactly_once(b"".join(client.read("/copy")), acknowledged_records)
                append()
            append()
            for reader in (with_key, client):
                check_exactly_once(b"".join(reader.read("/log")), acknowledged_records)
            stage.revive(moment, step)
        assert (
            len(check_exactly_once(b"".join(client.read("/log")), acknowledged_records))
            == len(acknowledged_records)
            > 48
        )


@pytest.mark.full
@pytest.mark.guarantee("Lost replicas are re-created")
def test_repair_completes_after_a_server_kill_in_every_phase(stage: Stage) -> None:
    with stage.cluster.client(timeout_s=60) as client:
        for number, (step, moment) in enumerate(itertools.product(COPY, MOMENTS)):
            path = f"/repaired {number}"
            content = os.urandom(SIZE)
            client.put(io.BytesIO(content), path, replication=1)
            (extent,) = locate(client, path).extents
            stage.crash_points.set(moment, step)
            client.set_replication(path, 3)
            stage.revive(moment, step)
            is_repaired = functools.partial(stage.has_three_replicas, extent.handle)
            wait_until(is_repaired, 60, f"the chunk is repaired: {moment} {step}")
            assert b"".join(client.read(path)) == content

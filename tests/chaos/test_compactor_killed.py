"""SIGKILL the leader, or a chunk server, at each step of compaction. Nothing is lost, and compaction completes."""

from pathlib import Path
from random import Random

import pytest

from dfs.client import DfsClient
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.chaos.deathtraps import CrashPoints, launcher

pytestmark = [pytest.mark.guarantee("Compaction is invisible"), pytest.mark.full, pytest.mark.timeout(300)]
SETTINGS = {"garbage_grace": "0 s", "compaction": "no", "election_timeout_min": "300 ms"}
STEPS = (
    ("after", "state surveyed"),
    ("before", "piece written"),  # in a chunk server
    ("after", "chunk published"),
    ("after", "live bytes copied"),
    ("after", "extents relocated"),  # the first of the job's commands
    ("after", "job committed"),
)
FILES, KEPT_EVERY = 800, 3  # the kept files need two commands


def thinned(client: DfsClient, directory: str) -> dict[str, bytes]:
    """Store packed files, delete most, and leave some only in a snapshot; return what must stay readable."""
    rng = Random(directory)
    files = {f"{directory}/{'kept' if not n % KEPT_EVERY else 'gone'}/{n}": rng.randbytes(1200) for n in range(FILES)}
    client.put_many(files, parents=True)
    client.delete(f"{directory}/gone", recursive=True, skip_trash=True)
    client.snapshots.create(directory, "s")
    client.delete(f"{directory}/kept/0", skip_trash=True)
    kept = {path: data for path, data in files.items() if "/kept/" in path}
    expected = kept | {path.replace("/kept/", "/.snapshot/s/kept/"): data for path, data in kept.items()}
    del expected[f"{directory}/kept/0"]
    return expected


def test_a_kill_at_each_step_of_compaction_loses_nothing(tmp_path: Path) -> None:
    points = CrashPoints(tmp_path / "points")
    launchers = dict.fromkeys(("m1", "m2", "m3", "c1", "c2", "c3", "c4"), launcher(tmp_path / "points"))
    expected: dict[str, bytes] = {}
    with ClusterUnderTest(tmp_path, settings=SETTINGS, launchers=launchers) as cluster, cluster.client() as client:
        for number, step in enumerate(STEPS):
            expected |= thinned(client, f"/{number}")
            points.set(*step)
            client.repack(f"/{number}")
            assert points.has_fired(*step), step
            cluster.up()
            assert client.get_many(expected) == expected, step

        def is_collected() -> bool:
            status = client.cluster_status()
            return status.space.garbage_stored_size == status.backup.pinned_size

        wait_until(is_collected, 60, "the old chunks are deleted")
        assert client.get_many(expected) == expected

        def is_surveyed() -> bool:
            client.admin.survey_space()  # gives up after two seconds, or if a background survey is running
            return not client.cluster_status().compaction.is_usage_stale

        wait_until(is_surveyed, 60, "the space usage is current")
        usage = client.cluster_status().compaction.usage
        assert usage is not None
        assert usage.dead_stored_size < usage.live_stored_size / 3

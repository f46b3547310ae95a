"""`dfs snapshot pull` between two clusters in network namespaces: the copy equals the original after every fault.

CI kills each site's leader at one step of a pull. `make test-full` kills the pull and the leaders at every step, and
injects the other faults. SEED=7 selects other histories.
"""

import os
from collections.abc import Iterator, Sequence

import pytest

from tests.support.sites import faults
from tests.support.sites.clusters import CHUNK_SIZE, Sites, two_sites
from tests.support.sites.mirror import Mirror, differences
from tests.support.sites.pulls import Step

SEED = os.environ.get("SEED") or "0"
KIB = 1024
REPEATS_MAX = 3  # "every step" includes this many requests of each type to each site

DIFF = Step("before", "source", "DiffDirectories", 2)
DIFF_FILE = Step("before", "source", "DiffFile")
READ = Step("before", "source", "ReadChunk")
BEGIN = Step("during", "target", "BeginPull")
APPLY = Step("during", "target", "ApplyPull", 3)
FINISH = Step("during", "target", "FinishPull")
# No backup pins garbage, so a pull that depends on an unreferenced chunk fails.
WITHOUT_BACKUPS = (("garbage_grace", "0 s"), ("backup_interval", "0 s"))

pytestmark = [pytest.mark.long, pytest.mark.guarantee("A pulled snapshot equals its original")]


@pytest.fixture(scope="class")
def sites(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sites]:
    settings = dict(request.cls.settings, compaction_interval="2 s")
    with two_sites(tmp_path_factory.mktemp("sites"), settings) as running:
        yield running


@pytest.fixture
def new_mirror(request: pytest.FixtureRequest, sites: Sites) -> Iterator[Mirror]:
    """A mirror before its first pull, with a history that depends on the name of the test."""
    for site in (sites.source, sites.target):
        site.cluster.up()  # a failed test may have left a master stopped
    with Mirror(sites, f"{SEED} {request.node.name}") as found:
        found.history.populate()
        yield found


@pytest.fixture
def mirror(new_mirror: Mirror) -> Mirror:
    new_mirror.advance()
    new_mirror.pull()
    return new_mirror


def inject(fault: faults.Fault, steps: Sequence[Step]) -> None:
    for step in steps:
        assert fault.run(step.__eq__), f"the pull has no step {step}"


def inject_at_every_step(fault: faults.Fault, *site_names: str) -> None:
    """Pull new snapshots, each with the fault at another step, until a pull has no step that was not hit."""
    hit: set[Step] = set()
    while step := fault.run(lambda step: step.site in site_names and step.number <= REPEATS_MAX and step not in hit):
        hit.add(step)
    assert hit >= {step for step in (DIFF, DIFF_FILE, READ, BEGIN, APPLY, FINISH) if step.site in site_names}


def measured_pull(mirror: Mirror) -> tuple[int, int]:
    """Pull a new snapshot. Return the bytes on the link, and the bytes of file data that the pull reports."""
    mirror.take_snapshot()
    before = mirror.sites.link.transferred_size()
    with mirror.start_pull() as pull:
        result = pull.result()
    link_size = mirror.sites.link.transferred_size() - before
    print(f"{link_size} bytes crossed the link")  # noqa: T201 - `pytest -rP` shows it
    return link_size, mirror.check(result)["received_size"]


# These two take dozens of pulls each. As classes they get their own workers, and masters with short logs to replay.
@pytest.mark.full
@pytest.mark.timeout(3600)
class TestKilledPull:
    settings = WITHOUT_BACKUPS

    def test_killed_pull_resumes(self, new_mirror: Mirror) -> None:
        fault = faults.PullKilled(new_mirror)
        inject(fault, [APPLY, APPLY])  # the first pull, and an incremental one
        inject(faults.PullKilledAndSnapshotExpired(new_mirror), [APPLY, READ, FINISH._replace(phase="before")])
        inject_at_every_step(fault, "source", "target")


@pytest.mark.full
@pytest.mark.timeout(3600)
class TestKilledLeader:
    settings = WITHOUT_BACKUPS

    @pytest.mark.parametrize("site", ["source", "target"])
    def test_leader_can_be_killed_at_every_step(self, mirror: Mirror, site: str) -> None:
        inject_at_every_step(faults.LeaderKilled(mirror, site), site)


class TestWithoutBackups:
    settings = WITHOUT_BACKUPS

    @pytest.mark.full
    @pytest.mark.parametrize("history", range(3))
    def test_generated_history_is_mirrored(self, mirror: Mirror, history: int) -> None:
        for _ in range(4):
            mirror.advance()
            mirror.advance()
            mirror.pull("--verify")
        snapshots = mirror.sites.target.mounted(mirror.target) / ".snapshot"
        assert not differences(mirror.sites.source.mounted(mirror.source) / ".snapshot/s1", snapshots / "s1")
        assert "same-size-and-mtime" in differences(snapshots / "s1", snapshots / mirror.newest)

    @pytest.mark.full
    @pytest.mark.guarantee("A pull costs what changed")
    def test_only_changed_data_crosses_the_link(self, new_mirror: Mirror) -> None:
        mirror, history, size = new_mirror, new_mirror.history, 8 * CHUNK_SIZE
        history.advance()
        history.call("mkdir", "old", "755")
        history.write("old/file", 0, size)
        for offset in range(128 * KIB, size, 192 * KIB):  # inline extents, which a reply with locations includes
            history.write("old/file", offset, 4 * KIB)
        assert measured_pull(mirror)[0] > size
        for offset in (8 * KIB, CHUNK_SIZE + 62 * KIB):  # within a checksum block, and across two
            history.write("old/file", offset, 4 * KIB)
            link_size, data_size = measured_pull(mirror)
            assert 4 * KIB <= data_size < link_size <= 128 * KIB
        history.call("rename", "old", "tree/new")
        link_size, data_size = measured_pull(mirror)
        assert data_size == 0
        assert link_size < 64 * KIB, "less than one block of the file"

    @pytest.mark.parametrize("step", [DIFF_FILE, APPLY], ids=["source", "target"])
    def test_pull_survives_a_killed_leader(self, mirror: Mirror, step: Step) -> None:
        inject(faults.LeaderKilled(mirror, step.site), [step])

    @pytest.mark.full
    def test_pull_resumes_after_the_link_is_cut(self, mirror: Mirror) -> None:
        inject(faults.LinkCutUntilTimeout(mirror), [DIFF_FILE, READ, APPLY])
        inject(faults.LinkCutBriefly(mirror), [READ, DIFF])

    @pytest.mark.full
    def test_expired_base_causes_a_full_comparison(self, mirror: Mirror) -> None:
        fault = faults.BaseExpired(mirror)
        mirror.advance()
        fault.expire()
        assert mirror.pull()["base"] == ""
        inject(fault, [DIFF_FILE, BEGIN, DIFF, APPLY])
        inject(faults.BaseExpired(mirror, "target"), [DIFF, READ, APPLY])

    @pytest.mark.full
    def test_compaction_at_both_sites_is_invisible(self, mirror: Mirror) -> None:
        inject(faults.Compaction(mirror), [READ, DIFF_FILE, APPLY])


@pytest.mark.full
class TestWithBackups:
    settings = ()

    def test_mirror_follows_a_restored_source(self, mirror: Mirror) -> None:
        inject(faults.SourceRestored(mirror), [APPLY, DIFF_FILE])

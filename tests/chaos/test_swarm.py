"""A few fixed seeds of the swarm test (docs/internals/testing.md)."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.support.chaos import mounts
from tests.support.swarm import seeds
from tests.support.swarm.configuration import (
    ACTORS,
    INTERFACES,
    MEMBERSHIP,
    MOUNTS,
    ROTATION,
    S3_FEATURES,
    Credential,
    MountSetup,
    draw,
)
from tests.support.swarm.history import EVENT
from tests.support.swarm.patches import EAGER_WRITE_BACK

WRITE_BACK_SEED = 9
VERSIONED_SEED = 205
WATCH_SEED = 1
SEEDS = (4, WRITE_BACK_SEED, 126, VERSIONED_SEED)

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.mark.full
@pytest.mark.parametrize("seed", SEEDS)
def test_features_work_together(seed: int, tmp_path: Path) -> None:
    """Without root or FUSE, the seed runs without its mounts. test_coordination.py has the rounds."""
    drawn = draw(seed, can_mount=mounts.is_permitted(), forces_versioning=seed == VERSIONED_SEED)
    configuration = replace(drawn, rounds=())
    result = seeds.run(configuration, tmp_path / "kept")
    if result.failures:
        pytest.fail(seeds.describe_failure(configuration, result, tmp_path / "kept"), pytrace=False)
    assert {kind.split()[0] for kind in result.done} >= set(configuration.interfaces)
    assert {f"{EVENT} {event}" for event in configuration.events} <= set(result.done)
    assert ("admin await expiry" in result.done) == ("expiry" in configuration.features)
    assert ("group snoop" in result.done) == mounts.is_permitted()
    assert ("mirror pull" in result.done) == ("mirror" in configuration.features)
    assert ("watch compare copy" in result.done) == ("watch" in configuration.features)
    assert ("admin read version" in result.done) == (seed == VERSIONED_SEED)
    assert bool(result.trimmed_groups) == ("erasure" in configuration.features)
    if seed == WRITE_BACK_SEED and configuration.mounts:
        assert all(result.write_back[name] for name in ("changes written back", "recalls", "revocations"))


@pytest.mark.full
@pytest.mark.skipif(not mounts.is_permitted(), reason=f"requires {mounts.REQUIREMENTS}")
@pytest.mark.parametrize("is_key", [False, True])
@pytest.mark.guarantee("A watch converges")
def test_a_watch_follows_mounts_and_s3_while_leaders_are_killed(is_key: bool, tmp_path: Path) -> None:
    configuration = replace(
        draw(WATCH_SEED, can_mount=True),
        interfaces=("s3", *MOUNTS),
        mounts=dict(zip(MOUNTS, (MountSetup(), MountSetup(("close=async",))), strict=True)),
        actors=(Credential(is_key),) * ACTORS,
        features=("watch", "trash", "snapshots", "hard links", "appends", "descriptors"),
        masters=3,
        faults=("kill-leader",),
        quota_size=0,
        versioning=None,
        revocations=(),
        rounds=(),
        events=(),
    )
    result = seeds.run(configuration, tmp_path / "kept")
    if result.failures:
        pytest.fail(seeds.describe_failure(configuration, result, tmp_path / "kept"), pytrace=False)
    assert {kind.split()[0] for kind in result.done} >= {"watch", *configuration.interfaces}
    assert result.faults


def test_write_back_seed_defers_under_faults_and_revokes() -> None:
    configuration = draw(WRITE_BACK_SEED, can_mount=True)
    assert all("close=async" in mount.options for mount in configuration.mounts.values())
    assert set(configuration.thresholds) >= set(EAGER_WRITE_BACK)
    assert set(configuration.faults) >= {"pause-mount", "cut-mount"}
    assert configuration.revocations


def test_seeds_cover_recovery_membership_and_rotation() -> None:
    events = {event for seed in SEEDS for event in draw(seed, can_mount=False).events}
    assert events >= {"restore", "import-export", *MEMBERSHIP, *ROTATION}


def test_seeds_cover_all_interfaces() -> None:
    assert {name for seed in SEEDS for name in draw(seed, can_mount=True).interfaces} == set(INTERFACES)


def test_seeds_cover_the_s3_features_the_mirror_erasure_coding_and_the_watch() -> None:
    features = {name for seed in SEEDS for name in draw(seed, can_mount=False).features}
    assert features >= {*S3_FEATURES, "mirror", "erasure", "watch"}

"""Rounds of the swarm test that fail with the mount and the masters of release 0.4.0."""

import pytest

from tests.support.chaos import mounts
from tests.support.swarm import seeds
from tests.support.swarm.configuration import ACTORS, Configuration, Credential, Round

pytestmark = [
    pytest.mark.full,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not mounts.is_permitted(), reason="requires root and FUSE"),
]
DEFAULT, DEFERRING = ("sync", "sync"), ("async", "sync")
ROUNDS = {
    "names": [Round(protocol, "none", DEFAULT) for protocol in ("mkdir lock", "link lock", "race")],
    "links": [Round("copy", fault, DEFERRING) for fault in ("slow link", "full cluster", "stall")],
    "unmounts": [Round("copy", fault, DEFERRING) for fault in ("umount", "lazy umount")],
}


@pytest.mark.parametrize("name", ROUNDS)
def test_two_mounts_stay_correct(name, tmp_path):
    configuration = Configuration(actors=(Credential(),) * ACTORS, rounds=tuple(ROUNDS[name]), uses_flock=True)
    result = seeds.run(configuration, tmp_path / "kept")
    if result.failures:
        pytest.fail(seeds.describe_failure(configuration, result, tmp_path / "kept"), pytrace=False)
    assert result.done["event coordinate"] == len(ROUNDS[name])

"""Generated histories of the whole cluster. `SEEDS=300` runs more, and `make sim SEED=17` traces one."""

import os
import subprocess
import sys

import pytest

from tests.support.sim.cluster.history import LAYOUTS, VERSIONED_FIRST, History
from tests.support.sim.cluster.regressions import REGRESSIONS
from tests.support.tiers import sampled

pytestmark = pytest.mark.long

SEEDS = int(os.environ.get("SEEDS", len(LAYOUTS) + 5))
CI_SEEDS = range(0, SEEDS, 1 if "SEEDS" in os.environ else 2)


@pytest.mark.guarantee("Needed replicas are never removed")
@pytest.mark.guarantee("Lost replicas are re-created")
@pytest.mark.parametrize("seed", sampled(range(SEEDS), CI_SEEDS))
def test_no_deletion_loses_data_and_the_cluster_heals(seed):
    events = History(seed).run().events
    assert events["replica deleted"] or events["start without disks"], "masters that start empty delete nothing"


@pytest.mark.parametrize("number", sampled(range(SEEDS), range(SEEDS if "SEEDS" in os.environ else 1)))
def test_file_versions_keep_their_bytes_and_locks(number):
    assert History(VERSIONED_FIRST + number).run().events["version ID returned"]


@pytest.mark.parametrize("first", sampled(range(1, 50, 5), [1]))
def test_histories_find_a_seal_that_loses_records(first):
    def search():
        for seed in range(first, first + 5):  # some histories seal no tail
            History(seed).run()

    fault = REGRESSIONS["a tail is sealed at half its length"]
    with fault.installed(), pytest.raises(AssertionError, match=r"bytes of acknowledged records|after CommitTail"):
        search()


def test_a_seed_replays_exactly_in_another_process():
    def trace(hash_seed):
        command = [sys.executable, "-m", "tests.support.sim.cluster", "--seed", "5"]
        return subprocess.run(command, env=os.environ | {"PYTHONHASHSEED": hash_seed}, capture_output=True, check=True)

    first, second = trace("1").stdout, trace("2").stdout
    assert first == second
    assert first.count(b"\n") > 100

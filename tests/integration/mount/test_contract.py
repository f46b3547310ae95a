"""Generated histories keep the write contract of docs/reference/mount.md. SEED=7 replays one; SEEDS=500 runs more.

The histories include quotas, lost requests, lost replies and daemon restarts. They do not cover locks, large files or
concurrent calls.
"""

from contextlib import closing

import pytest

from tests.differential.differences import seeds
from tests.support.mount.counting import NEVER_S
from tests.support.mount.histories import OFFSETS, Call, History
from tests.support.tiers import sampled

pytestmark = [pytest.mark.long, pytest.mark.guarantee("A mount keeps its write contract")]
each_seed = pytest.mark.parametrize("seed", sampled(seeds(90), seeds(10)))


@pytest.fixture
def history(cluster, other, monkeypatch, seed):
    monkeypatch.setattr("dfs.mount.commit.file_commit.COMMIT_AFTER_S", NEVER_S)
    with closing(History(cluster, other, seed)) as made:
        yield made


def check_two_faults(history, steps):
    """The second fault meets whatever the recovery from the first has left behind."""
    for _ in range(2):
        history.run_with_fault(steps)
        history.check()
    history.run(Call("close"))
    history.check()


@each_seed
def test_one_mount_applies_changes_in_program_order(history):
    check_two_faults(history, [history.own_step] * 9)


@each_seed
def test_mounts_that_take_turns_get_the_result_of_a_local_disk(history):
    check_two_faults(history, [history.own_step] * 9 + [history.other_turn] * 3)


@each_seed
def test_o_trunc_keeps_what_another_mount_adds_before_its_commit(history):
    history.run(Call("empty"))
    if history.rng.random() < 0.3:
        history.run(Call("fsync"))
    history.run(Call("write", 0, b"h" * min(OFFSETS)))
    kind = history.rng.choice(["append", "write"])
    for _ in range(history.rng.randint(1, 3)):
        history.run_elsewhere(history.random_call([kind], OFFSETS))
    history.run(Call("close"))
    history.check()


@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize("first", ["lost requests", "lost replies"])
@pytest.mark.parametrize("second", ["lost requests", "lost replies"])
def test_fsync_succeeds_after_each_of_two_consecutive_timeouts(history, first, second):
    for fault in first, second:
        history.run(history.random_call(["write"]))
        with history.fault(fault):
            assert not history.run(Call("fsync"))
        history.run(Call("fsync"))
        history.check()

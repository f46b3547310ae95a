"""A master must compute the same state checksum in any process, after an upgrade, and in each release of its level."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from dfs.master.raft_state import MasterState
from dfs.rules.feature_level import LEVEL
from tests.compat.commands import ROOT
from tests.compat.releases import LAST_RELEASE, RELEASES, last_release_at, source_of
from tests.support.sim.raft.state_logs import StateLog, checksum_of, random_log

pytestmark = pytest.mark.long

SAME_LEVEL = [commit for commit, level in RELEASES.items() if level == LEVEL]
SEEDS = range(int(os.environ.get("SEEDS", "8")))
PROGRAM = ROOT / "tests" / "compat" / "programs" / "replay_log.py"


@pytest.fixture(scope="module")
def logs() -> list[StateLog]:
    return [random_log(seed, 200) for seed in SEEDS]


def replay(tree: Path, mode: str, entries: list[list[bytes]], hash_seed: int) -> Any:
    environment = {**os.environ, "PYTHONPATH": str(tree), "PYTHONHASHSEED": str(hash_seed)}
    command = [sys.executable, "-P", PROGRAM, mode]
    return msgspec.msgpack.decode(
        subprocess.check_output(command, input=msgspec.msgpack.encode(entries), env=environment)
    )


@pytest.mark.parametrize("hash_seed", [1, 2])
def test_checksum_does_not_depend_on_the_hash_seed(logs: list[StateLog], hash_seed: int) -> None:
    assert replay(ROOT, "checksums", [log.entries for log in logs], hash_seed) == [log.checksums for log in logs]


def test_last_release_computes_the_same_checksums_at_its_level(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Both versions apply the same log during a rolling upgrade."""
    logs = [random_log(seed, 200, RELEASES[LAST_RELEASE]) for seed in SEEDS]
    computed = replay(source_of(LAST_RELEASE, tmp_path_factory), "checksums", [log.entries for log in logs], 3)
    assert computed == [log.checksums for log in logs]


@pytest.mark.parametrize("commit", [last_release_at(LEVEL - 1), *SAME_LEVEL])
def test_upgraded_master_has_the_checksum_of_one_that_always_ran_this_release(
    logs: list[StateLog], commit: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    ends = [len(log.entries) - 1 if commit in SAME_LEVEL else log.upgrade_at for log in logs]
    cuts = [(log, end * third // 3) for log, end in zip(logs, ends, strict=True) for third in (1, 2, 3)]
    checkpoints = replay(source_of(commit, tmp_path_factory), "checkpoint", [log.entries[:cut] for log, cut in cuts], 3)
    for (log, cut), pieces in zip(cuts, checkpoints, strict=True):
        state = MasterState()
        state.load(pieces)
        for entry, checksum in zip(log.entries[cut:], log.checksums[cut:], strict=True):
            state.apply_encoded(entry)
            assert checksum_of(state) == checksum

"""A master must compute the same state checksum in any process, and after an upgrade from the previous release."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from dfs.master.raft_state import MasterState
from tests.compat.commands import ROOT
from tests.support.sim.raft.state_logs import StateLog, checksum_of, random_log

PREVIOUS = "b8476f0b"
PROGRAM = ROOT / "tests" / "compat" / "programs" / "replay_log.py"


@pytest.fixture(scope="module")
def logs() -> list[StateLog]:
    return [random_log(seed, 200) for seed in range(int(os.environ.get("SEEDS", "8")))]


def replay(tree: Path, mode: str, entries: list[list[bytes]], hash_seed: int) -> Any:
    environment = {**os.environ, "PYTHONPATH": str(tree), "PYTHONHASHSEED": str(hash_seed)}
    command = [sys.executable, "-P", PROGRAM, mode]
    return msgspec.msgpack.decode(
        subprocess.check_output(command, input=msgspec.msgpack.encode(entries), env=environment)
    )


@pytest.mark.parametrize("hash_seed", [1, 2])
def test_checksum_does_not_depend_on_the_hash_seed(logs: list[StateLog], hash_seed: int) -> None:
    assert replay(ROOT, "checksums", [log.entries for log in logs], hash_seed) == [log.checksums for log in logs]


def test_upgraded_master_has_the_checksum_of_one_that_always_ran_this_release(
    logs: list[StateLog], tmp_path: Path
) -> None:
    packed = subprocess.run(["git", "archive", PREVIOUS, "dfs"], cwd=ROOT, capture_output=True, check=False)
    if packed.returncode:
        pytest.skip(f"commit {PREVIOUS} is not in this clone; run `git fetch --unshallow`")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=packed.stdout, check=True)
    cuts = [(log, log.upgrade_at * third // 3) for log in logs for third in (1, 2, 3)]
    checkpoints = replay(tmp_path, "checkpoint", [log.entries[:cut] for log, cut in cuts], 3)
    for (log, cut), pieces in zip(cuts, checkpoints, strict=True):
        state = MasterState()
        state.load(pieces)
        for entry, checksum in zip(log.entries[cut:], log.checksums[cut:], strict=True):
            state.apply_encoded(entry)
            assert checksum_of(state) == checksum

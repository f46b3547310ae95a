"""Tests of the children that a master forks for checkpoints and checksums."""

import os
from pathlib import Path

import pytest

from dfs.raft.storage.forks import fork_child

SCORE = Path("/proc/self/oom_score_adj")


@pytest.mark.skipif(not SCORE.exists(), reason="needs Linux")
def test_the_oom_killer_prefers_the_child_to_its_master(tmp_path):
    child = fork_child(lambda: (tmp_path / "score").write_bytes(SCORE.read_bytes()))
    assert os.waitpid(child, 0)[1] == 0
    assert (tmp_path / "score").read_text() == "1000\n"

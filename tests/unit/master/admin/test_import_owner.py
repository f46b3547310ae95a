"""A state that root imports or restores belongs to the user that runs the master."""

import os
from pathlib import Path

import pytest

from dfs.master.admin.data_directory import install
from dfs.master.raft_state import MasterState


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
@pytest.mark.parametrize("data_dir", [".", "deleted/m1"])
def test_state_written_by_root_belongs_to_the_owner_of_the_directory(tmp_path: Path, data_dir: str) -> None:
    os.chown(tmp_path, 1234, 5678)
    install(MasterState(), tmp_path / data_dir, "m1")
    assert {(path.stat().st_uid, path.stat().st_gid) for path in tmp_path.rglob("*")} == {(1234, 5678)}

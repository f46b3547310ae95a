"""The deleted open files of a silent mount, across checkpoints and exports."""

import pytest

from dfs.errors import Conflict
from dfs.master.state.queries.open_files import plan_pins
from dfs.net import messages as m
from dfs.paths import at_inode
from tests.support.in_process.single_master import Master

MOUNT = b"m" * 16


@pytest.mark.parametrize("end", ["report", "retention"])
def test_silent_mount_keeps_only_its_deleted_open_files(end: str) -> None:
    master = Master(reloads=True)
    master.keep_open()
    opened, closed = (master.put(path).inode for path in ("/opened", "/closed"))
    for path in "/opened", "/closed":
        master.do(m.Delete, path, skip_trash=True)
    master.apply(plan_pins(master.state.parts, (opened,), MOUNT))
    master.serve(60)
    with pytest.raises(Conflict):
        master.stat(at_inode(closed))
    master.serve(m.RETENTION_MS // 1000 - 61)
    assert master.stat(at_inode(opened)).link_count == 0
    if end == "report":
        master.apply(plan_pins(master.state.parts, (), MOUNT))
        assert not master.state.parts.unlinked.retained
    master.serve(60)
    with pytest.raises(Conflict):
        master.stat(at_inode(opened))
    assert not master.state.parts.unlinked.is_in_use

"""A mount that outlives its cluster does not touch a new one of the same name, address and secret."""

import os
import shutil

import pytest

from tests.support.in_process import cluster as in_process
from tests.support.mount.fuse_mounts import MountPair, cut, why_not_mountable

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() or bool(why_not_mountable()), reason="needs root and FUSE"),
]


def test_an_open_file_is_not_written_to_the_file_that_has_its_inode_in_a_new_cluster(tmp_path, monkeypatch):
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    new.mkdir()
    try:
        with in_process.MemoryCluster(old) as cluster, cluster.client() as client:
            inode = client.put(b"0000", "/scratch").inode
            pair, port = MountPair(cluster, tmp_path), int(cluster.config.masters[0].address.split(":")[1])
            pair.environ["XDG_STATE_HOME"] = str(tmp_path / "state")
            pair.mount(pair.first, timeout_s=6)
            fd = os.open(pair.first / "scratch", os.O_WRONLY)
        ports, free_ports = [[port]], in_process.free_ports
        monkeypatch.setattr(in_process, "free_ports", lambda count: ports.pop() if ports else free_ports(count))
        monkeypatch.setattr(in_process, "make_secret", lambda path: shutil.copy(old / "secret", path))
        with in_process.MemoryCluster(new) as cluster, cluster.client() as client:
            assert client.put(b"the only copy", "/photo").inode == inode
            with pytest.raises(TimeoutError), os.fdopen(fd, "wb", buffering=0) as file:  # as during any outage
                os.pwrite(file.fileno(), b"xx", 1)
            assert client.read_file("/photo")[1] == b"the only copy"
            assert "recreated" in pair.first.with_suffix(".log").read_text()
    finally:
        cut(tmp_path)

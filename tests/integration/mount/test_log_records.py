"""Appends to a file that the mount treats as a log."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from dfs.mount.data.appenders import EXTENTS_MIN
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import Machine

CHUNK_SIZE = 64 * 1024


@pytest.mark.parametrize("size", [CHUNK_SIZE // 4, CHUNK_SIZE // 4 + 1])
def test_append_may_exceed_the_record_limit_of_small_chunks(tmp_path: Path, size: int) -> None:
    with MemoryCluster(tmp_path, chunk_size=CHUNK_SIZE) as cluster, cluster.client() as client:
        for _ in range(EXTENTS_MIN):
            client.append(b"line\n", "/lines")
        machine = Machine(cluster)
        try:
            node = machine.put("log", b"")
            client.concat("/log", ["/lines"])
            handle = machine.open(node, os.O_WRONLY | os.O_APPEND)
            machine.write(handle, b"x" * size)
            machine.close(handle)
        finally:
            machine.end()
        assert client.read_file("/log")[1] == b"line\n" * EXTENTS_MIN + b"x" * size

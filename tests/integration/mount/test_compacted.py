"""The mount's handling of files that compaction changes, or that have many extents."""

import errno
import os
from typing import Any

import pytest

from dfs.mount.fuse import protocol as k
from dfs.net import messages as m
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.counting import CountedMachine
from tests.support.mount.machine import Machine

pytestmark = pytest.mark.long


@pytest.mark.parametrize("steps", ["compact append", "append compact", "compact append compact", "compact overwrite"])
def test_a_delayed_truncation_removes_bytes_that_compaction_has_moved(
    cluster: MemoryCluster, here: Machine, steps: str
) -> None:
    name = steps.replace(" ", "-")
    path = f"/{name}"
    with cluster.client() as other:
        other.put(b"o" * 5000, path)
        for offset in range(100, 4100, 500):
            other.write_at(path, offset, b"O")
        handle = here.open(here.look(name), os.O_WRONLY | os.O_TRUNC)
        here.write(handle, b"mine")
        for step in steps.split():
            before = other.stat(path).extent_count
            if step == "compact":
                assert other.compact(path).extent_count < before
            else:
                other.write_at(path, 5000 if step == "append" else 10, b"theirs")
        here.close(handle)
        assert other.read_file(path)[1] == (b"minetheirs" if "append" in steps else b"mine\0\0\0\0\0\0theirs")


def test_seek_locates_only_the_extents_that_it_passes(counted: CountedMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    client, count, block = counted.client, 4096, 4096
    client.put(b"x" * block, "/unit")
    client.truncate("/unit", 10 * block)
    client.put(b"", "/striped")
    while client.stat("/striped").size < count * 10 * block:
        client.concat("/striped", ["/unit"], keep_sources=True)
        client.copy("/striped", "/unit", overwrite=True)
    handle, located, ask = counted.open(counted.look("striped")), [], client.tap.ask

    def counting(*arguments: Any, **options: Any) -> Any:
        reply = ask(*arguments, **options)
        located.extend(reply.extents if isinstance(reply, m.LocateReply) else ())
        return reply

    def seek(offset: int, whence: int) -> int:
        """Seek in blocks, to which holes are aligned."""
        return int.from_bytes(counted.ask(k.Seek(handle, offset * block, whence)), "little") // block

    monkeypatch.setattr(client.tap, "ask", counting)
    assert [seek(20_000, os.SEEK_DATA), seek(20_000, os.SEEK_HOLE)] == [20_000, 20_001]
    assert [seek(20_005, os.SEEK_DATA), seek(20_005, os.SEEK_HOLE)] == [20_010, 20_005]
    with pytest.raises(OSError, match=os.strerror(errno.ENXIO)):
        seek(count * 10 - 5, os.SEEK_DATA)
    assert 0 < len(located) < 200
    counted.close(handle)

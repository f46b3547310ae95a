"""A mount sends a whole small file to the masters inside its commit."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from dfs import errors
from dfs.client.write.upload import NO_CALL, inline_chunk
from dfs.master.files import inline
from dfs.net import messages as m
from dfs.net.parts import NewExtent
from tests.support.credentials import client_with_key
from tests.support.in_process.chunk_counts import held, stored_count
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.machine import Machine

pytestmark = pytest.mark.long

LIMIT = m.INLINE_FILE_SIZE_MAX


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path, masters=3) as running:  # one master accepts no inline chunks
        yield running


@pytest.fixture
def here(cluster: MemoryCluster) -> Iterator[Machine]:
    machine = Machine(cluster)
    machine.put("first", b"x")  # the first allocation tells whether the masters accept inline chunks
    yield machine
    machine.end()


def test_only_a_whole_file_up_to_the_limit_is_inline(cluster: MemoryCluster, here: Machine) -> None:
    data, before = os.urandom(LIMIT), held(cluster)
    stored = stored_count(cluster)
    node = here.put("small", data)
    assert (held(cluster), stored_count(cluster)) == (before + 1, stored)
    here.put("large", data + b"!")
    handle = here.open(node)
    here.write(handle, bytes(5000), 1)
    here.close(handle)
    assert (held(cluster), stored_count(cluster)) == (before + 1, stored + 6)
    assert here.client.read_file("/small")[1] == data[:1] + bytes(5000) + data[5001:]


def test_inline_files_of_a_mount_move_to_chunk_servers(
    cluster: MemoryCluster, here: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {f"f{number}": os.urandom(LIMIT) for number in range(m.STORE_MANY_SIZE_MAX // LIMIT + 1)}
    for name, data in files.items():
        here.put(name, data)
    assert held(cluster) >= len(files)
    monkeypatch.setattr(inline, "KEPT_MAX", 0)
    master = cluster.master("m1")
    cluster.run(inline.InlineTask(master.inline, master.state).run_once())
    assert not held(cluster)
    assert {name: here.client.read_file(f"/{name}")[1] for name in files} == files


def test_the_limit_applies_to_access_keys(here: Machine) -> None:
    with client_with_key(here.client, "alice") as alice:

        def commit(size: int) -> None:
            message = m.CommitFile(NO_CALL, f"/alice/{size}", (inline_chunk(bytes(size)),), (NewExtent(0, 0, size),), 3)
            alice._change(lambda call: replace(message, call=call), m.StatReply)

        commit(LIMIT)
        with pytest.raises(errors.LimitExceeded, match=f"the limit is {LIMIT}"):
            commit(LIMIT + 1)

from collections.abc import Iterator

import pytest

from dfs.rules.checksum import BLOCK_SIZE
from tests.support.in_process.chunk_server import LoopbackChunkServer, loopback_servers
from tests.support.in_process.groups import LoopbackGroup


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[LoopbackChunkServer]]:
    with loopback_servers(tmp_path_factory.mktemp("servers"), *"abcdefg") as running:
        yield running


@pytest.fixture
def new_group(servers: list[LoopbackChunkServer], monkeypatch: pytest.MonkeyPatch) -> LoopbackGroup:
    """A 4+2 group without parity so far. Its first member takes more than one request."""
    monkeypatch.setattr("dfs.chunk.erasure.sources.UNRESPONSIVE_S", 0.0)  # the tests share their servers
    return LoopbackGroup(servers, "4+2", [17 * BLOCK_SIZE + 5, 6 * BLOCK_SIZE, 6 * BLOCK_SIZE, 7 * BLOCK_SIZE - 1])


@pytest.fixture
def group(new_group: LoopbackGroup) -> LoopbackGroup:
    return new_group.encode()

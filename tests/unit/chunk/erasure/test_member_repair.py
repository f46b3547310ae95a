"""A lost or damaged member is rebuilt from its group, and nothing but the right bytes is published."""

from itertools import combinations

import pytest

from dfs import errors
from dfs.checksum import BLOCK_SIZE
from tests.support.in_process.chunk_server import LoopbackChunkServer
from tests.support.in_process.groups import LoopbackGroup


@pytest.mark.parametrize(
    ("code", "lengths"),
    [
        ("2+1", [17 * BLOCK_SIZE, 1]),
        ("4+2", [BLOCK_SIZE - 1, BLOCK_SIZE, BLOCK_SIZE + 1, 2 * BLOCK_SIZE - 1]),
        ("2+3", [BLOCK_SIZE, 100]),
        ("8+3", [1]),
        ("6+2", [5, BLOCK_SIZE + 1, 7]),
    ],
)
def test_every_loss_of_up_to_m_members_is_read_and_repaired(
    servers: list[LoopbackChunkServer], code: str, lengths: list[int]
) -> None:
    group = LoopbackGroup(servers, code, lengths).encode()
    group.verify()
    for count in range(group.code.parity_count, 0, -1):
        for lost in combinations(range(len(group.members)), count):
            with group.without(*lost):
                for index in lost:
                    assert index >= group.count or group.read(index) == group.contents[index]
                    assert group.rebuilt(index) == group.contents[index]


@pytest.mark.parametrize("index", [0, 4])
def test_more_losses_give_an_error(group: LoopbackGroup, index: int) -> None:
    with group.without(0, 1, 4), pytest.raises(errors.ChunkNotFound, match="too few members"):
        group.rebuilt(index)
    assert not group.spare.temporaries()

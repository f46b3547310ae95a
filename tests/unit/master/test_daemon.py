"""The conditions under which a master stops serving."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest

from dfs.master import daemon
from dfs.net.sockets import LateAddresses

WAIT_S = 20.0


class Moving:
    """Fake addresses that change at the third check."""

    def __init__(self) -> None:
        self.looks = 0

    def have_moved(self) -> bool:
        self.looks += 1
        return self.looks == 3


async def wait_for_end(late: Moving, *, is_told: bool) -> None:
    stop = asyncio.Event()
    if is_told:
        stop.set()
    async with asyncio.timeout(WAIT_S):
        await daemon._stopped_or_moved(stop, cast(LateAddresses, late))


@pytest.mark.parametrize(("is_told", "looks"), [(False, 3), (True, 0)])
def test_master_serves_until_stopped_or_its_address_changes(
    monkeypatch: pytest.MonkeyPatch, is_told: bool, looks: int
) -> None:
    monkeypatch.setattr(daemon, "MOVED_EVERY_S", 0.001)
    late = Moving()
    asyncio.run(wait_for_end(late, is_told=is_told))
    assert late.looks == looks

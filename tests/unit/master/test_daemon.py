"""The conditions under which a master stops serving."""

import asyncio
from typing import cast

import pytest

from dfs.master import daemon
from dfs.net.sockets import LateAddresses

WAIT_S = 60.0


class Moving:
    """Fake addresses that change at the third check."""

    def __init__(self) -> None:
        self.checks = 0

    def have_moved(self) -> bool:
        self.checks += 1
        return self.checks == 3


async def wait_for_end(late: Moving, *, is_stopped: bool) -> None:
    stop = asyncio.Event()
    if is_stopped:
        stop.set()
    async with asyncio.timeout(WAIT_S):
        await daemon._wait_for_stop_or_address_change(stop, cast(LateAddresses, late))


@pytest.mark.parametrize(("is_stopped", "checks"), [(False, 3), (True, 0)])
def test_master_serves_until_stopped_or_its_address_changes(
    monkeypatch: pytest.MonkeyPatch, is_stopped: bool, checks: int
) -> None:
    monkeypatch.setattr(daemon, "MOVED_EVERY_S", 0.001)
    late = Moving()
    asyncio.run(wait_for_end(late, is_stopped=is_stopped))
    assert late.checks == checks

"""Work per item does not grow with the number of files. Measured in calls; bench/scale/linear.py measures time."""

import asyncio
import sys
from collections.abc import Iterable, Mapping
from types import FrameType
from typing import Any

import pytest

from dfs.master.healing import monitor
from dfs.master.state.tree.nodes import File
from dfs.master.state.tree.trash import Trash, Trashed
from dfs.net.attributes import FILE_MODE, plain
from dfs.rules.ids import ChunkHandle
from tests.support.in_process import master_workloads
from tests.support.in_process.master_workloads import WORKS, Filled

pytestmark = pytest.mark.long

FEW, MANY = 300, 2_400
RATIO_MAX = 1.25  # eight times as many files; anything quadratic would be near 8


class Calls:
    """Counts the Python and C function calls made by this thread."""

    def __init__(self) -> None:
        self.count = 0

    def _heard(self, _frame: FrameType, event: str, _argument: Any) -> None:
        if event in ("call", "c_call"):
            self.count += 1

    def __enter__(self) -> Calls:
        sys.setprofile(self._heard)
        return self

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)


@pytest.fixture(scope="module", autouse=True)
def small_directories() -> Iterable[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(master_workloads, "PER_DIRECTORY", 100)
        patch.setattr(master_workloads, "PUT_FILES", 1_000)
        yield


@pytest.mark.parametrize("name", WORKS)
def test_calls_per_item_do_not_grow_with_the_number_of_files(name: str) -> None:
    async def calls_per_item(count: int) -> float:
        filled = await Filled.fill(count)
        with Calls() as calls:
            items = await WORKS[name](filled)
        assert items > 0
        return calls.count / items

    few, many = (asyncio.run(calls_per_item(count)) for count in (FEW, MANY))
    assert many / few <= RATIO_MAX, f"{few:.1f} calls for each of {FEW}, {many:.1f} for each of {MANY}"


def test_repair_with_many_scans_examines_each_chunk_only_a_few_times(monkeypatch: pytest.MonkeyPatch) -> None:
    """The backlog is bounded, so a large repair needs many scans. They must not all start from the beginning."""
    monkeypatch.setattr(monitor, "BUCKET_MAX", 30)
    monkeypatch.setattr(monitor, "LOW_WATER", 10)

    async def looked_at(count: int) -> float:
        filled = await Filled.fill(count)
        state, seen = filled.trio.leader.state, 0
        select = state.parts.chunks.select

        def counted(handles: Iterable[ChunkHandle], wanted: Mapping[Any, Any]) -> list[tuple[ChunkHandle, Any]]:
            nonlocal seen
            listed = list(handles)
            seen += len(listed)
            return select(listed, wanted)

        monkeypatch.setattr(state.parts.chunks, "select", counted)
        repaired = await WORKS["repair of a lost server"](filled)
        assert repaired > 2 * monitor.BUCKET_MAX, "the repair must need several scans"
        return seen / count

    few, many = (asyncio.run(looked_at(count)) for count in (FEW, MANY))
    assert many <= 2 * few, f"each of {FEW} chunks was looked at {few:.1f} times, each of {MANY} {many:.1f} times"


def test_trash_cost_per_entry_is_constant_for_a_repeatedly_deleted_path() -> None:
    def calls_per_item(count: int) -> float:
        trash = Trash()
        with Calls() as calls:
            for _ in range(count):
                trash.add(Trashed("/lock", File(1, 1, 0, 0, plain(FILE_MODE, 0, 0, 1), 0, b""), 0))
            while ids := trash.oldest_ids(10):
                trash.remove(ids)
        return calls.count / count

    assert calls_per_item(MANY) <= RATIO_MAX * calls_per_item(FEW)

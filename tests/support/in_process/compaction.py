"""Interferes with a compaction pass of an in-process cluster."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from dfs.master.compaction.mover import Mover


def after_copy(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    """Run `action` once, between the worker's copy and the leader's commit."""
    commit = Mover._commit

    async def late(*arguments: Any) -> Any:
        monkeypatch.setattr(Mover, "_commit", commit)
        await asyncio.to_thread(action)
        return await commit(*arguments)

    monkeypatch.setattr(Mover, "_commit", late)

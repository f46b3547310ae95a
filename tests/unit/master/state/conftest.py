"""Fixtures for the tests of the replicated state."""

from __future__ import annotations

import pytest

from dfs.master.state import expiry, index_build, inodes, restore, sharing


@pytest.fixture
def tiny_steps(monkeypatch):
    """Make all incremental work take many steps."""
    for module in (expiry, index_build, restore, sharing):
        monkeypatch.setattr(module, "STEP_MAX", 1)
    monkeypatch.setattr(sharing, "IMMEDIATE_COPY_MAX", 2)
    monkeypatch.setattr(index_build, "_PAGE", 2)
    monkeypatch.setattr(restore, "_PAGE", 2)
    monkeypatch.setattr(inodes, "BLOCK_SIZE_MAX", 40)

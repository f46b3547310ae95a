"""Fixtures for the tests of the replicated state."""

import pytest

from dfs.master.state import file_extents
from dfs.master.state.content import extent_pages, extent_tree
from dfs.master.state.old_formats import index_build
from dfs.master.state.tree import expiry, inodes, nodes, restore, sharing
from dfs.master.state.versions import sweeps


@pytest.fixture
def tiny_steps(monkeypatch):
    """Make all incremental work take many steps."""
    for module in (expiry, index_build, restore, sharing, sweeps):
        monkeypatch.setattr(module, "STEP_MAX", 1)
    monkeypatch.setattr(sharing, "IMMEDIATE_COPY_MAX", 2)
    monkeypatch.setattr(index_build, "_PAGE", 2)
    monkeypatch.setattr(nodes, "BLOCK_MAX", 2)
    monkeypatch.setattr(restore, "_PAGE", 2)
    monkeypatch.setattr(inodes, "BLOCK_SIZE_MAX", 40)


@pytest.fixture
def tiny_pages(monkeypatch):
    """Make the page trees of extent lists deep, and background steps short."""
    for module in (extent_tree, extent_pages):
        monkeypatch.setattr(module, "PAGE_MAX", 4)
        monkeypatch.setattr(module, "PAGE_MIN", 2)
    monkeypatch.setattr(file_extents, "PAGE_MAX", 4)
    monkeypatch.setattr(extent_pages.PageTable.step, "__defaults__", (6,))

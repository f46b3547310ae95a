"""Two clusters per module, and a directory of its own for each test."""

from __future__ import annotations

import itertools

import pytest

from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.mirror import Sites

_numbers = itertools.count()


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    def start():
        return MemoryCluster(tmp_path_factory.mktemp("site"), chunk_servers=1, replication=1, chunk_size=128 * 1024)

    with start() as source, start() as target:
        yield source, target
        target.masters[0].state.check_invariants()


@pytest.fixture
def sites(clusters):
    with clusters[0].client() as source, clusters[1].client() as target:
        yield Sites(source, target, f"/m{next(_numbers)}", clusters)

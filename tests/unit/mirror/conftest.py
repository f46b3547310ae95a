"""Two clusters per module, and a directory of its own for each test."""

import itertools

import pytest

from tests.support.in_process.mirror import Sites, start_cluster

_numbers = itertools.count()


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    with start_cluster(tmp_path_factory) as source, start_cluster(tmp_path_factory) as target:
        yield source, target
        target.masters[0].state.check_invariants()


@pytest.fixture
def sites(clusters):
    with clusters[0].client() as source, clusters[1].client() as target:
        yield Sites(source, target, f"/m{next(_numbers)}", clusters)

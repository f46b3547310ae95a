"""Fixtures for the tests of the mount. `here` and `there` are two mounts in process; `folders` are two real ones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from bench.harness.costs import PERIODIC
from dfs.client import DfsClient
from dfs.net import messages as m
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.fuse_mounts import Folders, mounted_folders
from tests.support.mount.machine import CHUNK, Machine


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_size=CHUNK) as running:
        yield running


@pytest.fixture
def here(cluster: MemoryCluster) -> Iterator[Machine]:
    machine = Machine(cluster)
    yield machine
    machine.end()


@pytest.fixture
def there(cluster: MemoryCluster) -> Iterator[Machine]:
    machine = Machine(cluster)
    yield machine
    machine.end()


@pytest.fixture
def other(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as client:
        yield client


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Folders]:
    with mounted_folders(tmp_path_factory.mktemp("mount").resolve()) as found:
        yield found


@pytest.fixture
def calls(here: Machine, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """The requests of the mount by message type, without those that recur on a timer or are made in advance."""
    found, tap = Counter[str](), here.client.tap
    ask, change = tap.ask, tap.change

    def asking(message: m.Message, *arguments: Any, **options: Any) -> Any:
        if type(message).__name__ not in (*PERIODIC, "Allocate"):
            found[type(message).__name__] += 1
        return ask(message, *arguments, **options)

    def changing(build: Any, *arguments: Any) -> Any:
        found[type(build(None)).__name__] += 1
        return change(build, *arguments)

    monkeypatch.setattr(tap, "ask", asking)
    monkeypatch.setattr(tap, "change", changing)
    return found

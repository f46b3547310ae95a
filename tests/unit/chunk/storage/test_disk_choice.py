"""Tests that new replicas are spread over a server's disks, and that the disks still fill evenly."""

import random
from collections import Counter
from contextlib import closing
from pathlib import Path

from dfs.chunk.storage.disk import STALLED_AFTER_S
from dfs.chunk.storage.disk_choice import DiskChoice
from dfs.chunk.storage.replicas import Space
from dfs.chunk.storage.store import FileStore
from dfs.config import GIB, MIB
from dfs.rules.ids import new_chunk_handle
from dfs.testing.clock import FakeClock
from dfs.testing.replicas import put

TB = 10**12


def test_new_disk_beside_full_ones_does_not_get_all_concurrent_writes(tmp_path: Path) -> None:
    paths = [tmp_path / name for name in "nabcde"]

    def probe(path: Path) -> Space:
        return Space(20 * TB, 20 * TB if path == paths[0] else 2 * TB)

    with closing(FileStore(paths, "test", disk_reserve=0, probe=probe)) as store:
        for _ in range(8):
            store.create(new_chunk_handle())
        new, *others = (disk.writers for disk in store.data_disks)
        assert (new, min(others)) == (2, 1)


def test_small_disk_gets_its_share() -> None:
    choice = DiskChoice[str]()
    counts = Counter(choice.choose({"ssd": TB, "hdd": 19 * TB}, Counter()) for _ in range(2000))
    assert 95 <= counts["ssd"] <= 100


def test_disks_approach_full_together() -> None:
    choice, free = DiskChoice[str](), {"small": 100 * GIB, "used": 300 * GIB, "new": 1000 * GIB}
    before = dict(free)
    while sum(free.values()) > sum(before.values()) / 10:
        free[str(choice.choose(free, Counter()))] -= 256 * MIB
    assert all(0.09 < free[name] / before[name] < 0.11 for name in free)


def test_disk_on_which_a_chunk_may_not_fit_is_the_last_resort() -> None:
    choice = DiskChoice[str]()
    assert {choice.choose({"a": 200 * MIB, "b": 300 * MIB}, Counter()) for _ in range(10)} == {"b"}
    assert {choice.choose({"a": 200 * MIB, "b": 100 * MIB}, Counter()) for _ in range(10)} == {"a"}
    assert choice.choose({"a": 0}, Counter()) is choice.choose({}, Counter()) is None


def test_equal_disks_rarely_stand_idle_while_another_has_two_writers() -> None:
    choice, rng, writing = DiskChoice[str](), random.Random(1), list[str]()
    uneven_count = 0
    for _ in range(300):
        writing.append(str(choice.choose(dict.fromkeys("abc", TB), Counter(writing))))
        if len(writing) == 3:
            uneven_count += len(set(writing)) < 3
            writing.pop(rng.randrange(3))
    assert uneven_count < 30


def test_constant_load_does_not_fill_a_small_disk_first() -> None:
    choice, writing = DiskChoice[str](), list[str]()
    for _ in range(1000):
        writing.append(str(choice.choose({"ssd": TB, "hdd": 99 * TB}, Counter(writing[-3:]))))
    assert 10 <= writing.count("ssd") <= 50


def test_disk_whose_writes_do_not_end_gets_no_more(tmp_path: Path) -> None:
    paths, clock = [tmp_path / name for name in "ab"], FakeClock()
    with closing(FileStore(paths, "test", disk_reserve=0, probe=lambda _: Space(TB, TB), clock=clock)) as store:
        store.create(new_chunk_handle())
        clock.advance(STALLED_AFTER_S + 1)
        for _ in range(100):
            put(store, b"data")
        assert sorted(disk.chunk_count for disk in store.data_disks) == [0, 100]

"""Sweeps take turns, and the order of the turns does not change their result."""

import random

import pytest

from dfs.master.state.commands import ContinueSweep
from dfs.master.state.versions.history import stamp_in
from dfs.net import messages as m
from tests.support.in_process.versioned_master import VersionedMaster

DIRECTORIES = "/a/x", "/a/y", "/b/x", "/b/y"


@pytest.fixture(autouse=True)
def single_entry_steps(monkeypatch):
    monkeypatch.setattr("dfs.master.state.versions.sweeps.STEP_MAX", 1)


def test_a_small_sweep_overtakes_a_large_one():
    master = VersionedMaster()
    for root, count in ("/a", 12), ("/b", 2):
        master.enable(root)
        for number in range(count):
            master.put(f"{root}/x/{number}")
    master.do(m.Delete, "/a/x", recursive=True)
    master.do(m.Rename, "/b/x", "/b/y")
    for turn in range(10):
        master.apply(ContinueSweep(turn, 1))
    assert [sweep.path for sweep in master.state.parts.sweeps] == ["/a/x"]


def stamps_after(change, choose_turn):
    master = VersionedMaster()
    for directory in DIRECTORIES:
        master.put(f"{directory}/0")
        master.put(f"{directory}/1")
    master.do(m.Link, "/a/x/1", "/b/x/2")
    for root in "/a", "/b":
        master.enable(root)
    change(master)
    master.do(m.Exchange, "/b/x", "/b/y")
    parts = master.state.parts
    while parts.sweeps:
        master.apply(ContinueSweep(choose_turn(), 1))
    names = [parts.keeper.name(f"{it}/{number}") for it in (*DIRECTORIES, "/a/z") for number in range(3)]
    return [[file and stamp_in(file) for file in (name.live, *name.old_versions(None))] for name in names]


@pytest.mark.parametrize(
    "change",
    [
        lambda it: it.do(m.Delete, "/a/x", recursive=True),
        lambda it: it.do(m.Delete, "/a/x", recursive=True, skip_trash=True),
        lambda it: it.do(m.Rename, "/a/x", "/a/z"),
        lambda it: it.do(m.Exchange, "/a/x", "/a/y"),
    ],
)
def test_any_order_of_turns_gives_the_same_versions(change):
    rng, expected = random.Random(1), stamps_after(change, lambda: 0)
    for _ in range(4):
        assert stamps_after(change, lambda: -rng.randrange(8) // 3) == expected

"""The preconditions of `ExpireObjects`. The state is rebuilt from an export before every command."""

import pytest

from dfs.net import messages as m
from dfs.net.parts import NewAttributes
from tests.support.in_process.single_master import Master

NEVER_US = 2**62


@pytest.fixture
def master():
    made = Master(reloads=True)
    made.do(m.MakeDirectory, "/b", False, NewAttributes(xattrs=((m.RULES_XATTR, b"rules"),)))
    return made


def entry(master, path, moved_before_us=NEVER_US):
    status = master.stat(path)
    return m.ExpiredEntry(path, status.version, False, status.ctime_us, moved_before_us)


def expire(master, *entries):
    return [(failure.index, failure.code) for failure in master.do(m.ExpireObjects, entries, 1, b"rules").failures]


def test_each_entry_fails_by_itself(master):
    for name in "abc":
        master.put(f"/b/{name}")
    master.do(m.Link, "/b/c", "/b/d")
    a, b, c, d = (entry(master, f"/b/{name}") for name in "abcd")
    master.do(m.SetAttributes, "/b/a", NewAttributes(mode=0o600))
    other_version = m.ExpiredEntry(b.path, b.version + 1, False, b.ctime_us, NEVER_US)
    assert expire(master, a, c, other_version, d) == [(0, "conflict"), (2, "conflict")]
    assert master.stat("/b").file_count == 2


def test_a_moved_directory_protects_its_descendants_across_snapshots_and_checkpoints(master):
    master.put("/old/deep/f")
    moved_us = master.do(m.Rename, "/old", "/b/d").ctime_us
    master.do(m.CreateSnapshot, "/b", "s")
    master.put("/b/d/later")
    assert expire(master, entry(master, "/b/d/deep/f", moved_us)) == [(0, "conflict")]
    assert expire(master, entry(master, "/b/.snapshot/s/d/deep/f")) == [(0, "conflict")]
    assert expire(master, entry(master, "/b/d/deep/f", moved_us + 1)) == []


def test_nothing_is_deleted_without_the_rules_of_its_root(master):
    master.put("/b/f")
    master.put("/other/f")
    inside, outside = entry(master, "/b/f"), entry(master, "/other/f")
    assert master.error(m.ExpireObjects, (inside,), 1, b"older rules") == "conflict"
    assert master.error(m.ExpireObjects, (inside, outside), 1, b"rules") == "conflict"
    assert master.error(m.ExpireObjects, (m.ExpiredEntry("/b", 0, True),), 1, b"rules") == "invalid_argument"
    assert master.stat("/").file_count == 2

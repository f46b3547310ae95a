"""The requests and the file data of a pull follow the change."""

import os
from collections import Counter
from types import SimpleNamespace

import pytest

from dfs.master.state.queries import differences
from dfs.master.state.tree.namespace import Namespace
from dfs.mirror.items import Item
from dfs.mirror.transfer import Transfer
from dfs.net import messages as m
from dfs.net.blocking.pacing import SLICE_S, Pacer
from tests.support.in_process.mirror import Killed

pytestmark = [pytest.mark.long, pytest.mark.guarantee("A pull costs what changed")]
KIB = 1024


def fill(sites, directory, count):
    sites.source.put_many({f"{sites.root}/{directory}/f{n}": b"%d" % n for n in range(count)}, parents=True)


def test_requests_do_not_depend_on_the_number_of_unchanged_files(sites, monkeypatch):
    monkeypatch.setattr(differences, "COMPARED_MAX", 500)  # so that comparing shared entries would take more pages
    source, counts = sites.source, []
    for count in (101, 1200):
        top = f"{sites.root}/{count}"
        for directory in ("changed", "moved", "unchanged"):
            fill(sites, f"{count}/{directory}", count)
        sites.snapshot()
        sites.pull()
        source.put(b"new", f"{top}/changed/f1", overwrite=True)
        source.chmod(f"{top}/changed/f2", 0o600)
        source.delete(f"{top}/changed/f3")
        source.link(f"{top}/changed/f4", f"{top}/link")
        source.make_directory(f"{top}/new")
        source.rename(f"{top}/moved", f"{top}/new/moved")
        assert sites.mirror().received_size == 3
        counts.append(sites.requests.counts.copy())
    assert counts[0] == counts[1]
    assert counts[0].total() <= 45


def test_renames_links_and_attributes_send_no_file_data(sites):
    source, root = sites.source, sites.root
    for directory in ("a", "b", "c/inner"):
        fill(sites, directory, 3)
    sites.mirror()
    inode = sites.target.stat(f"{root}/a/f0").inode
    for old, new in ("a", "t"), ("b", "a"), ("t", "b"), ("c/inner", "outer"), ("c", "outer/c"), ("a/f1", "g"):
        source.rename(f"{root}/{old}", f"{root}/{new}")
    source.link(f"{root}/outer/f0", f"{root}/link")
    source.utime(f"{root}/a/f2", (1, 1))
    assert sites.mirror().received_size == 0
    assert not {"Locate", "LocateFiles", "Allocate"} & sites.requests.counts.keys()
    assert sites.target.stat(f"{root}/b/f0").inode == inode


@pytest.mark.parametrize("write_count", [0, 80], ids=["flat", "paged"])
def test_a_small_write_to_a_large_file_sends_only_itself(sites, write_count):
    path = sites.source.put(os.urandom(1024 * KIB), f"{sites.root}/f").path
    for number in range(write_count):
        sites.source.write_at(path, number * 9000, b"x")
    sites.mirror()
    sites.source.write_at(path, 62 * KIB, os.urandom(4 * KIB))
    sites.source.rename(path, f"{sites.root}/g")
    assert sites.mirror().received_size == 4 * KIB


def test_holes_are_neither_sent_nor_read(sites):
    path = sites.source.put(b"head", f"{sites.root}/f").path
    sites.source.write_at(path, 1 << 40, b"tail")
    sites.snapshot()
    result = sites.pull(verify=True)
    assert (result.received_size, result.differences) == (8, ())
    assert sites.target.stat(path).hole_size == (1 << 40) - 4


@pytest.mark.parametrize("is_expired", [False, True])
def test_an_interrupted_pull_does_not_send_committed_data_again(sites, is_expired):
    fill(sites, ".", 5)
    sites.source.put(os.urandom(1024 * KIB), f"{sites.root}/large")
    name = sites.snapshot()
    sites.requests.kill_at(2 + 5, m.ApplyPull)  # after the root, the small files, and five chunks
    with pytest.raises(Killed):
        sites.pull()
    assert not sites.target.exists(f"{sites.root}/large")
    if is_expired:
        sites.source.snapshots.remove(sites.root, name)
    result = sites.mirror()
    assert (result.received_size, result.saved) == (3 * 128 * KIB, ())


def test_without_a_common_snapshot_only_changed_files_are_sent(sites):
    for name in "ab":
        sites.source.put(b"old", f"{sites.root}/{name}", mtime_ms=1)
    sites.source.snapshots.remove(sites.root, sites.mirror().snapshot)
    sites.source.put(b"new", f"{sites.root}/a", mtime_ms=1, overwrite=True)
    result = sites.mirror()
    assert (result.base, result.received_size) == ("", 3)


def test_the_bandwidth_limit_covers_all_that_the_source_sends(sites, monkeypatch):
    paced = Counter()

    def consume(pacer, size):
        assert size <= 100_000 * SLICE_S
        paced[pacer] += size
        return size

    monkeypatch.setattr(Pacer, "consume", consume)
    sites.source.put_many({f"{sites.root}/{n}": bytes(10_000 if n else 300_000) for n in range(31)})
    assert sites.mirror(rate=100_000).received_size == 600_000
    sent_size, received_size = sorted(paced.values())
    assert sent_size < 50_000, "the target is not limited"
    assert 600_000 < received_size < 1_500_000, "a read transfers whole blocks, but no block many times"


def test_hard_links_cost_the_masters_linear_time(sites, monkeypatch):
    walks, walk = [], Namespace._walk
    names = [sites.source.touch(f"{sites.root}/0").path]
    for number in range(1, 100):
        names.append(sites.source.link(names[0], f"{sites.root}/{number}").path)
    changes = [
        lambda: None,
        lambda: sites.source.chmod(names[0], 0o600),
        lambda: sites.source.put_many(dict.fromkeys(names[:50], b""), overwrite=True),
        lambda: [sites.source.delete(name) for name in names[1:]],
    ]
    for change in changes:
        change()
        sites.snapshot()
        with monkeypatch.context() as patched:
            patched.setattr(Namespace, "_walk", lambda *given: walks.append(None) or walk(*given))
            result = sites.pull()
        sites.checked(result)
        assert len(walks) < 10 * len(names)
        walks.clear()


def test_a_file_with_the_most_hard_links_takes_few_batches():
    links = (-1, m.LINKS_MAX), (2, m.LINKS_MAX)
    items = [Item(m.PulledChange(m.PullAction.LINK, "a", "b"), "a", links)] * m.LINKS_MAX
    transfer = SimpleNamespace(divider=SimpleNamespace(batch_size=1))
    assert len([*Transfer._batches(transfer, items)]) == 4

"""Mirrors of generated histories, with interruptions, outages, rollbacks, damage and local changes.

SEEDS=500 runs more.
"""

import contextlib
from random import Random

import pytest

from dfs import errors
from dfs.client import NewAttributes
from dfs.client.api.snapshots import ChangeKind
from dfs.client.diff import trees
from dfs.master.state.queries import differences
from dfs.master.state.tree import nodes
from dfs.mirror import PullEvents, attempt, items, promote, versions
from dfs.net import messages as m
from tests.differential.differences import seeds
from tests.support.in_process.mirror import (
    Killed,
    change_randomly,
    change_versions_randomly,
    picture,
    refused_files,
    versioning_of,
    versions_in,
)
from tests.support.tiers import sampled

pytestmark = pytest.mark.full

SEEDS = sampled(seeds(4), seeds(1))


def lower_limits(monkeypatch, rng):
    limits = [
        (m, "PULLED_CHANGES_MAX", 2),
        (m, "DIFF_PAIRS_MAX", 2),
        (m, "MIRRORS_PAGE_MAX", 2),
        (differences, "COMPARED_MAX", 3),
        (differences, "EXTENT_STEPS_MAX", 1),
        (items, "EXTENTS_PER_CHANGE", 2),
        (attempt, "CTIME_AHEAD_MS", 1),
        (nodes, "BLOCK_MAX", 2),
        (trees, "SMALL_TREE", 0),
        (trees, "SEARCHED_MAX", 6),
    ]
    for limit in limits:
        if rng.random() < 0.5:
            monkeypatch.setattr(*limit)


@pytest.mark.parametrize("seed", SEEDS)
def test_each_pull_equals_its_source(sites, seed, monkeypatch, caplog):
    rng = Random(seed)
    lower_limits(monkeypatch, rng)
    change_randomly(sites.source, sites.root, rng, 40)
    sites.mirror()
    for _ in range(6):
        change_randomly(sites.source, sites.root, rng, rng.choice([1, 4, 15]))
        if rng.random() < 0.4:
            sites.snapshot()
            sites.requests.kill_at(rng.randrange(1, 5), m.ApplyPull | m.FinishPull)
            with contextlib.suppress(Killed):
                sites.pull()
            change_randomly(sites.source, sites.root, rng, rng.choice([0, 4]))
        for snapshot in [*sites.source.snapshots.list(sites.root)][rng.choice([0, -1, -1, 99, 99, 99]) :]:
            sites.source.snapshots.remove(sites.root, snapshot.name)
        before = picture(sites.target, sites.root)
        change_randomly(sites.target, sites.root, rng, local_count := rng.choice([0, 0, 1, 5]))
        local = picture(sites.target, sites.root)
        result = sites.mirror(verify=rng.random() < 0.3)
        assert not result.differences
        assert len(result.saved) <= bool(local_count)
        if local != before:
            assert picture(sites.target, f"{sites.root}/.snapshot/{result.saved[0]}") == local
    assert not [record for record in caplog.records if record.name.startswith("dfs.mirror")]  # no fallback hid a bug


@pytest.mark.parametrize("seed", SEEDS)
def test_each_pull_and_a_failover_have_the_versions_of_the_source(sites, seed, monkeypatch, caplog):
    rng, source, target, root = Random(seed), sites.source, sites.target, sites.root
    lower_limits(monkeypatch, rng)
    monkeypatch.setattr(versions, "DEFERRED_MAX", rng.choice([2, 1000]))
    change_randomly(source, root, rng, 25)
    for _ in range(5):
        change_versions_randomly(source, root, rng, rng.choice([1, 4, 10]))
        assert not sites.mirror(verify=rng.random() < 0.3).differences
        pulled = versioning_of(source, root), versions_in(source, root)
        assert versioning_of(target, root) == pulled[0]
        with contextlib.suppress(errors.NotPermitted):
            change_randomly(target, root, rng, local_count := rng.choice([0, 0, 0, 5]))
        if rng.random() < 0.6:
            change_versions_randomly(source, root, rng, 6)
            sites.snapshot()
            sites.requests.kill_at(rng.randrange(1, 6), m.ApplyPull | m.FinishPull)
            with contextlib.suppress(Killed):
                sites.pull()
                pulled = versioning_of(source, root), versions_in(source, root)
        for snapshot in [*source.snapshots.list(root)][rng.choice([0, -1, 99, 99]) :]:
            source.snapshots.remove(root, snapshot.name)
    promote(target, root)
    assert local_count or (versioning_of(target, root), versions_in(target, root)) == pulled
    assert not any(it.is_mirrored for it in target.versioning.list(root))
    assert not [record for record in caplog.records if record.name.startswith("dfs.mirror")]


@pytest.mark.parametrize("seed", SEEDS)
def test_outages_rollbacks_and_damage_lose_nothing(sites, seed, monkeypatch, caplog):
    rng, source, target, root = Random(seed), sites.source, sites.target, sites.root
    lower_limits(monkeypatch, rng)
    monkeypatch.setattr(items, "UNCOMPARED_SIZE_MAX", 0)
    change_randomly(source, root, rng, 30)
    sites.scheduled("daily")
    sites.checked(sites.pull(retention=m.Retention(last=1)))
    kept = {}
    for event in rng.sample([after_outage, after_rollback, with_damage, with_quota] * 2, 6):
        change_randomly(source, root, rng, rng.choice([4, 15]))
        if rng.random() < 0.3:
            sites.scheduled("hourly")
        kept |= event(sites, rng)
        result = sites.mirror(verify=rng.random() < 0.3)
        assert (result.differences, result.saved, result.kept, sites.status().missing) == ((), (), (), ())
        assert result.base
    assert {name: picture(target, f"{root}/.snapshot/{name}") for name in kept} == kept
    assert not [it for it in caplog.records if it.name.startswith("dfs.mirror")]


@pytest.mark.parametrize("seed", SEEDS)
def test_no_pull_succeeds_with_damage_that_a_verification_has_found(sites, seed, monkeypatch):
    rng, source, root = Random(seed), sites.source, sites.root
    lower_limits(monkeypatch, rng)
    change_randomly(source, root, rng, 15)
    for number in range(3):
        path = source.put(rng.randbytes(rng.choice([60_000, 300_000])), f"{root}/damaged{number}").path
        if rng.random() < 0.5:
            source.link(path, f"{path}-link")
        sites.mirror(retention=m.Retention(last=2))
        if rng.random() < 0.3:  # as in a drill
            promote(sites.target, root)
            sites.mirror(force=True)
        sites.zero_block(sites.target, path)
        sites.requests.kill_at(0, rng.choice([m.BeginPull, m.ApplyPull, m.FinishPull]))
        with pytest.raises(Killed):
            sites.pull(verify=True)
        for _ in range(rng.randrange(4)):
            with obstacle(sites, rng, path), contextlib.suppress(Killed, errors.ChunkCorrupt, errors.LimitExceeded):
                sites.checked(sites.pull())
        sites.checked(sites.pull())


def obstacle(sites, rng, path):
    """Prepare or return something that interferes with the repair of a file."""
    if rng.random() < 0.5:
        sites.source.set_attributes(path, NewAttributes(uid=rng.randrange(1000)))
        sites.snapshot()
    names = sorted(sites.names())
    if names and rng.random() < 0.2:
        sites.target.snapshots.restore(sites.root, rng.choice(names), safety_name="")
        sites.snapshot()
    if rng.random() < 0.4:
        for name in rng.sample(names, rng.choice([len(names), len(names) // 2])):
            sites.target.snapshots.remove(sites.root, name)
    if rng.random() < 0.5:
        sites.requests.kill_at(rng.randrange(8), m.BeginPull | m.ApplyPull | m.FinishPull)
    return rng.choice([sites.damaged(path[len(sites.root) + 1 :]), refused_files(), contextlib.nullcontext()])


def after_outage(sites, rng):
    """The link fails during a pull, and returns when only the daily snapshot is left."""
    sites.scheduled("every-5m")
    sites.requests.kill_at(rng.randrange(1, 8), m.ApplyPull | m.FinishPull)
    with contextlib.suppress(Killed):
        sites.pull()
    change_randomly(sites.source, sites.root, rng, 10)
    for snapshot in [*sites.source.snapshots.list(sites.root)]:
        if not snapshot.name.startswith("daily"):
            sites.source.snapshots.remove(sites.root, snapshot.name)
    return {}


def after_rollback(sites, rng):
    roll_back = sites.back_up_source()
    change_randomly(sites.source, sites.root, rng, 10)
    sites.mirror()
    lost = picture(sites.target, sites.root)
    roll_back()
    change_randomly(sites.source, sites.root, rng, rng.choice([0, 20]))
    (name,) = sites.mirror().kept
    return {name: lost}


def with_damage(sites, rng):
    """Partial snapshots serve as bases for each other."""
    for _ in range(3):
        files = {it.inode: path[len(sites.root) + 1 :] for path, it in sites.source.walk(sites.root) if it.extent_count}
        damaged = rng.sample(sorted(files), min(3, len(files)))
        with sites.damaged(*map(files.get, damaged), offset=rng.choice([0, 150_000])):
            omitted = pull_the_rest(sites, errors.ChunkCorrupt)
        assert {sites.source.lstat(f"{sites.root}/{name}").inode for name in omitted} <= {*damaged}
        change_randomly(sites.source, sites.root, rng, rng.choice([0, 8]))
    return {}


def with_quota(sites, rng):
    usage = sites.target.stat(sites.root)
    names = 1 + usage.file_count + usage.directory_count + rng.randrange(3)
    sites.target.quotas.set(sites.root, names=names, stored_size=1 + usage.stored_size + rng.randrange(200_000))
    for _ in range(2):
        pull_the_rest(sites, errors.QuotaExceeded)
        change_randomly(sites.source, sites.root, rng, rng.choice([0, 8]))
    sites.target.quotas.clear(sites.root)
    return {}


def pull_the_rest(sites, error):
    """Pull a new snapshot, check that it differs only where the pull says so, and return those paths."""
    omitted, events, name = [], PullEvents(), sites.snapshot()
    events.omitted = lambda path, _: omitted.append(path)
    with contextlib.suppress(error):
        sites.pull(events=events)
    assert (sites.status().snapshot, sites.status().missing_count) == (name, len(omitted))
    trees = [picture(client, f"{sites.root}/.snapshot/{name}") for client in (sites.source, sites.target)]
    skipped = tuple(f"/{path}/" for path in omitted) + ("/.dfs-pull-",) * bool(omitted)
    original, copy = (
        {path: it[::2] for path, it in tree.items() if not f"{path}/".startswith(skipped)} for tree in trees
    )
    assert copy == original
    return omitted


@pytest.mark.parametrize("seed", SEEDS)
def test_the_diff_explains_every_difference(sites, seed, monkeypatch):
    rng, client, root = Random(seed), sites.source, sites.root
    lower_limits(monkeypatch, rng)
    change_randomly(client, root, rng, 40)
    for _ in range(3):
        name, old = sites.snapshot(), compared(client, root)
        change_randomly(client, root, rng, 10)
        new = compared(client, root)
        differing = {path for path in old.keys() | new.keys() if old.get(path) != new.get(path)}
        assert {*client.snapshots.changed_paths(root, name)} == differing
        assert {*client.snapshots.changed_paths(root, name, existing=True)} == differing & new.keys()
        changes = [*client.snapshots.changes(root, name)]
        sources = {path: source_of(path, changes) for path in new}
        modified = {path for path, source in sources.items() if source is not None and old[source] != new[path]}
        assert {it.path for it in changes if it.kind is ChangeKind.MODIFIED} == modified
        gone = old.keys() - sources.values()
        deleted = {path for path in gone if path.rpartition("/")[0] not in gone}
        assert {it.path for it in changes if it.kind is ChangeKind.DELETED} == deleted


def compared(client, root):
    found = {}
    for path, ((mode, uid, gid, mtime, *rest), _, _) in picture(client, root).items():
        version = client.lstat(root + path).version
        found[path[1:] or "."] = mode, uid, gid, version and mtime, rest, version
    return found


def source_of(path, changes):
    """Return the old path of an entry according to the changes, or None if it is new."""
    for change in changes:
        if change.path == path and change.kind in (ChangeKind.RENAMED, ChangeKind.CREATED):
            return change.source or None
    parent, _, name = path.rpartition("/")
    return (above := source_of(parent, changes)) and f"{above}/{name}" if parent else name

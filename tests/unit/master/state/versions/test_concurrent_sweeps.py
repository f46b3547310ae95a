"""Requests during a sweep have the results that they would have after it."""

import os
import random
from unittest.mock import Mock, patch

import pytest

from dfs.errors import DfsError, Overloaded
from dfs.master.files.queries import NamespaceQueries
from dfs.master.state.commands import ContinueSweep
from dfs.master.state.operations.request_paths import followed
from dfs.master.state.tree import budget
from dfs.master.state.tree.file_walk import entries_after
from dfs.master.state.tree.nodes import File
from dfs.master.state.versions import sweeps
from dfs.master.state.versions.bulk import BulkKeeper
from dfs.master.state.versions.spans import origin_in, timeline_in
from dfs.net import messages as m
from dfs.net.parts import CallId, NewAttributes
from dfs.net.stamps import HISTORY, HISTORY_MARK, LockMode, stored_stamp
from dfs.rules import work
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from tests.support.in_process.single_master import SESSION
from tests.support.in_process.versioned_master import SUSPENDED, VersionedMaster
from tests.support.tiers import sampled

pytestmark = pytest.mark.long

TREES = "/v/x", "/v/y", "/v/z", "/w/x", "/plain/x"
NAMES = "a", "a-b", "b", "c"
SEEDS = sampled(range(int(os.environ.get("SEEDS", "60"))), range(2))


def any_path(rng, depths=(1, 1, 2, 2, 3)):
    return "/".join([rng.choice(TREES), *rng.choices(NAMES, k=rng.choice(depths))])


def filled(seed, level=LEVEL):
    """Return a master with unstamped files, old versions, symbolic links, hard links and a snapshot."""
    rng, master = random.Random(seed), VersionedMaster(level)
    master.now_ms = 10**6
    for number in range(50):
        master.now_ms += 1
        if number == 15:
            master.enable("/v", retention=m.DefaultRetention(LockMode.COMPLIANCE, days=1))
            master.enable("/w")
        elif number == 40:
            master.do(m.CreateSnapshot, "/", "s")
            if seed % 2:
                master.do(m.SetVersioning, "/w", SUSPENDED)
        master.send(m.CommitFile, path := any_path(rng), *master.content(1 + number), 1, True, True)
        if number % 12 == 0:
            master.send(m.Link, path, any_path(rng))
            master.send(m.CreateFile, any_path(rng), link=b"a")
    return master


def change_of_tree(rng):
    one, two = rng.sample(TREES, 2)
    return rng.choice([(m.Rename, one, two), (m.Exchange, one, two), (m.Delete, one, True), (m.Undelete, one)])


def change(rng, content):
    one, two = any_path(rng), any_path(rng)
    return rng.choice(
        [
            *[(m.CommitFile, one, *content, 1, True, True)] * 2,
            (m.Truncate, one, 1),
            (m.Rename, one, two, True),
            (m.Rename, any_path(rng, [1]), any_path(rng, [1])),
            (m.Exchange, one, two),
            (m.Copy, one, two, True),
            (m.Link, one, two),
            (m.MakeDirectory, any_path(rng, [0, 1, 2]), True),
            (m.SetAttributes, any_path(rng, [1]), NewAttributes(mode=0o700)),
            (m.Delete, one, True),
            (m.DeleteMany, (m.DeletedEntry(one), m.DeletedEntry(two)), 1),
            (m.DeleteVersions, (m.DeletedVersion(one, version_id=rng.choice(["", "null"])),), 1),
        ]
    )


def query(rng):
    path = any_path(rng, [0, 1, 2])
    top = rng.choice(["/", path[: path.index("/", 1)], path])
    prefix, start = (any_path(rng)[len(top) :].lstrip("/")[: rng.randrange(6)] for _ in range(2))
    options = {"prefix": prefix, "start": start, "delimiter": rng.choice(["", "/"]), "limit": rng.randint(1, 5)}
    return rng.choice(
        [
            *[m.ListVersions(top, 0, **options)] * 4,
            m.ListObjects(top, 0, **options),
            m.Stat(path),
            m.ListDirectory(path, "", 3),
            m.ListTree(top, "", 6),
        ]
    )


def read(master, request):
    tails = Mock(with_tail_sizes=lambda _, entries: entries)
    return NamespaceQueries(master.state, tails).component().reads[type(request)](followed(master.state.parts, request))


def ask(master, request):
    """Return what a reply says about versions."""
    while True:
        try:
            reply = read(master, request)
        except Overloaded:
            master.advance()
        except DfsError as error:
            return error.code, "marker_id" in error.details
        else:
            statuses = [reply.status] if isinstance(reply, m.StatReply) else reply.entries
            found = [(it.path, it.size if it.replication else 0, rounded(it.xattrs)) for it in statuses]
            return found, getattr(reply, "prefixes", ()), getattr(reply, "latest", ())


def rounded(xattrs):
    """Each command takes a microsecond, so the two masters agree only on the milliseconds."""
    stamp = stored_stamp(xattrs)
    return stamp and stamp._replace(time_us=stamp.time_us // 1000, since_us=stamp.since_us // 1000)


def versions_and_timelines(master):
    master.settle()
    found = []
    for path, node in entries_after(master.state.parts.namespace.root, ""):
        spans = timeline_in(node.attributes) if HISTORY in path and not isinstance(node, File) else []
        past = sorted((it.kind, it.since_us // 1000, it.until_us // 1000, it.path, it.entry) for it in spans)
        since_ms = 0 if spans else origin_in(node.attributes).since_us // 1000
        name = path.rpartition(HISTORY_MARK)[0] if isinstance(node, File) and HISTORY in path else path
        found.append((name, isinstance(node, File) and node.size, rounded(node.attributes.xattrs), since_ms, past))
    return found


@pytest.mark.guarantee("A version keeps its bytes")
@pytest.mark.parametrize("seed", SEEDS)
def test_requests_during_a_sweep_have_the_same_results_as_after_it(seed, monkeypatch):
    rng, eager, lazy = random.Random(seed), filled(seed), filled(seed)
    monkeypatch.setattr(sweeps, "STEP_MAX", 1 + seed % 3)
    passed_count = 0
    for _ in range(30):
        eager.now_ms = lazy.now_ms = lazy.now_ms + 1
        lazy.reloads = rng.random() < 0.05
        request = change(rng, lazy.content(5)) if lazy.state.parts.sweeps else change_of_tree(rng)
        assert lazy.error(*request) == eager.error(*request), request
        eager.settle()
        assert ask(lazy, request := query(rng)) == ask(eager, request), request
        passed_count += bool(lazy.state.parts.sweeps.ahead)
        lazy.apply(ContinueSweep(rng.randrange(9), rng.randrange(2)))
    assert versions_and_timelines(lazy) == versions_and_timelines(eager)
    assert passed_count


@pytest.mark.parametrize("seed", SEEDS[:2])
def test_the_fast_path_has_the_same_results(seed):
    def dump_after_changes():
        rng, master = random.Random(seed), filled(seed, LEVEL_PREVIOUS)
        for _ in range(15):
            master.send(*change_of_tree(rng))
        master.settle()
        return list(master.state.canonical_dump())

    with patch.object(BulkKeeper, "accepts", return_value=False):
        expected = dump_after_changes()
    assert dump_after_changes() == expected


def moved(monkeypatch, level=LEVEL, directory="/v/old"):
    master = VersionedMaster(level)
    master.enable("/v")
    for number in range(10, 40):
        master.put(f"{directory}/{number}")
    monkeypatch.setattr(sweeps, "STEP_MAX", 4)
    master.do(m.Rename, "/v/old", "/v/new")
    return master


def test_a_batch_waits_for_all_its_names_at_once(monkeypatch):
    master = moved(monkeypatch)
    entries = tuple(m.DeletedEntry(f"/v/new/{number}") for number in (37, 38, 39))
    assert master.apply(m.DeleteMany(CallId(SESSION, 99, 99), entries, 1)).code == Overloaded.code
    assert master.state.parts.sweeps.take_wanted() == (tuple(it.path for it in entries), False)


def test_at_the_previous_level_requests_wait_for_the_end(monkeypatch):
    master = moved(monkeypatch, LEVEL_PREVIOUS)
    for request in m.Stat("/v/old/10"), m.ListVersions("/v", 1, prefix="old/39"), m.ListObjects("/v", 1):
        with pytest.raises(Overloaded):
            read(master, request)
    assert master.state.parts.sweeps.take_wanted() is None


def test_a_step_counts_the_depth_of_its_entries(monkeypatch):
    master = moved(monkeypatch, directory="/v/old" + "/d" * 30)
    monkeypatch.setattr(sweeps, "STEP_MAX", 200)
    monkeypatch.setattr(budget, "WORK_MAX", 20 * 5 * work.ENTRY_WORK)
    master.apply(ContinueSweep(0, 200))
    assert master.state.parts.sweeps[0].after.count("/") < 20

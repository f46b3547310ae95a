"""Adding or removing one hard link does not resolve all the others, and the shortcuts change no result."""

import random

import pytest

from dfs.master.state.handlers import object_commands
from dfs.master.state.tree.namespace import Namespace
from dfs.master.state.tree.sharing import Sharing
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from tests.support.in_process.single_master import Master

pytestmark = pytest.mark.long


def linked(count, level=LEVEL):
    master = Master(level)
    master.state.check_invariants = lambda: None  # it resolves every name
    master.put("/b/0")
    for number in range(1, count):
        master.do(m.Link, "/b/0", f"/b/{number}")
    return master


@pytest.fixture
def work(monkeypatch):
    """Collect the paths that are resolved and the records that are copied."""
    calls = []

    def counted(method):
        return lambda *arguments: calls.append(method) or method(*arguments)

    monkeypatch.setattr(Namespace, "_walk", counted(Namespace._walk))
    monkeypatch.setattr(Sharing, "assign", counted(Sharing.assign))
    return calls


def test_work_of_link_and_unlink_does_not_grow_with_the_other_names(work):
    counts = []
    for master in linked(10), linked(100):
        work.clear()
        master.do(m.Link, "/b/0", "/b/new")
        master.do(m.Delete, "/b/1")
        master.do(m.Delete, "/b/0", skip_trash=True)
        counts.append(len(work))
    assert counts[0] == counts[1] > 0


@pytest.mark.parametrize(("kind", "entry"), [(m.DeleteMany, m.DeletedEntry), (m.DeleteVersions, m.DeletedVersion)])
@pytest.mark.parametrize(("level", "left"), [(LEVEL, 1), (LEVEL_PREVIOUS, 178)])
def test_one_batch_deletes_the_names_of_a_file_from_the_new_level_on(kind, entry, level, left):
    master = linked(200, level)
    master.do(kind, tuple(entry(f"/b/{number}") for number in range(199)), 1)
    assert master.stat("/b/199").link_count == master.stat("/b").file_count == left


@pytest.mark.parametrize("copied", ["", "/b", "/b/.snapshot/s"])
def test_link_leaves_a_snapshot_of_the_other_names_alone(copied):
    master = linked(3)
    master.do(m.Link, "/b/0", "/outside")
    master.do(m.CreateSnapshot, "/b", "s")
    if copied:  # raising the replication factor of a snapshot copies its side
        master.state.parts.sharing.unshare_now(master.state.parts.find(copied))
    master.do(m.Link, "/outside", "/new")
    assert [master.stat(it).link_count for it in ("/b/1", "/b/.snapshot/s/1")] == [5, 4]


def random_command(rng, directories):
    def name():
        return f"{rng.choice(directories)}/{rng.randrange(4)}"

    directory, snapshot = rng.choice(["/", "/b", *directories]), rng.choice("st")
    doomed = [name() for _ in range(4)]
    return rng.choice([
        *[(m.Link, name(), name(), True)] * 20,
        *[(m.Delete, name(), False, rng.random() < 0.5)] * 2,
        (m.DeleteMany, tuple(map(m.DeletedEntry, doomed)), 1, rng.random() < 0.5),
        (m.DeleteVersions, tuple(m.DeletedVersion(it, version_id=rng.choice(("", "", "null"))) for it in doomed), 1),
        (m.Rename, name(), name(), True),
        (m.Exchange, name(), name()),
        (m.Exchange, *rng.sample(directories, 2)),
        (m.Delete, rng.choice(directories), True),
        (m.CreateSnapshot, directory, snapshot),
        (m.RemoveSnapshot, directory, snapshot),
        (m.RestoreSnapshot, directory, snapshot),
        (Master.put, name()),
        (Master.put, name()),
    ])  # fmt: skip


@pytest.mark.parametrize("seed", range(3))
def test_state_is_as_if_each_change_resolved_all_names(seed, monkeypatch):
    def history():
        master, rng = Master(), random.Random(seed)
        for _ in range(300):
            master.now_ms += 1
            kind, *arguments = random_command(rng, ["/b/x", "/b/y", "/b/z/z"])
            reply = master.put(*arguments) if kind is Master.put else master.send(kind, *arguments)
            master.settle()
            yield reply, list(master.state.canonical_dump())

    with_shortcuts = list(history())
    monkeypatch.setattr(Namespace, "_current_links", lambda *_: None)
    monkeypatch.setattr(object_commands, "defers_links", lambda *_: False)
    for expected, found in zip(history(), with_shortcuts, strict=True):
        assert found == expected

"""Batches and steps end where their work budget is spent, and unrelated state adds no work."""

import pytest

from dfs.client.calls.batches import in_batches, outcomes_of
from dfs.errors import Overloaded
from dfs.master.state.handlers import atomic_commits
from dfs.master.state.operations.batches import ATOMIC_SIZE_MAX, Batch
from dfs.master.state.tree import budget
from dfs.net import messages as m
from dfs.net.parts import NewAttributes, PackedFile
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from tests.support.call_counts import counted_here
from tests.support.in_process.single_master import Master

pytestmark = pytest.mark.long

PATHS = [f"/b/{number}/d/f" for number in range(5)]
DEEP = "/a" * 500


@pytest.fixture
def small_budget(monkeypatch):
    monkeypatch.setattr(budget, "WORK_MAX", 30)


def commit(master, paths, kind=m.CommitMany):
    return master.send(kind, (), tuple(PackedFile(path, ()) for path in paths), 1, True, True)


def unfinished(reply):
    assert {it.code for it in reply.failures} <= {Overloaded.code}
    return [it.index for it in reply.failures]


@pytest.mark.usefixtures("small_budget")
@pytest.mark.parametrize(("level", "left"), [(LEVEL, [2, 3, 4]), (LEVEL_PREVIOUS, [])])
def test_commit_reports_what_it_left_from_the_new_level_on(level, left):
    master = Master(level, reloads=True)
    assert unfinished(commit(master, PATHS)) == left
    assert master.stat("/b").file_count == len(PATHS) - len(left)


@pytest.mark.parametrize("level", [LEVEL, LEVEL_PREVIOUS])
def test_leader_drops_only_the_attributes_of_files_that_are_left(level):
    master, attributes = Master(level), NewAttributes(xattrs=tuple((f"user.{n:x}", b"") for n in range(2000)))
    files = tuple(PackedFile(f"/{number}", (), attributes=attributes) for number in range(30))
    screened = Batch("files").screened(master.state.parts, m.CommitMany(None, (), files, 1)).files
    stripped = [number for number, file in enumerate(screened) if file.attributes is None]
    assert stripped == unfinished(master.do(m.CommitMany, (), screened, 1))
    assert bool(stripped) == (level == LEVEL)


@pytest.mark.usefixtures("small_budget")
def test_chunk_of_files_that_were_left_becomes_garbage():
    master = Master()
    chunks, extents = master.content(10)
    files = (*(PackedFile(path, ()) for path in PATHS), PackedFile("/last", extents))
    assert unfinished(master.do(m.CommitMany, chunks, files, 1, True, True)) == [2, 3, 4, 5]
    assert master.state.parts.chunks.is_garbage(chunks[0].handle)


@pytest.mark.usefixtures("small_budget")
def test_client_continues_a_batch_of_deletes():
    master, sent = Master(reloads=True), []
    assert not commit(master, PATHS, m.CommitTogether).failures

    def send(batch):
        sent.append(len(batch))
        return outcomes_of(master.do(m.DeleteMany, batch, 1), len(batch))

    assert in_batches([m.DeletedEntry(path) for path in PATHS], send) == [""] * 5
    assert sent == [5, 3, 1]
    assert master.stat("/b").file_count == 0


def test_client_gives_up_a_batch_that_makes_no_progress():
    busy = Overloaded("busy")
    assert in_batches([m.DeletedEntry(path) for path in PATHS], lambda batch: [busy] * len(batch)) == [busy] * 5


def test_full_ordinary_batch_of_an_older_client_is_finished():
    master = Master()
    master.do(m.MakeDirectory, "/b")
    master.do(m.SetVersioning, "/b", m.VersioningSettings(m.VersioningState.ENABLED))
    paths = [f"/b/{'d/' * 12}{number // 4}/{number}" for number in range(m.PACKED_FILES_MAX)]
    assert not commit(master, paths).failures


def test_transaction_that_creates_too_many_directories_changes_nothing(monkeypatch):
    monkeypatch.setattr(atomic_commits, "NEW_DIRECTORIES_MAX", 10)
    master = Master()
    assert commit(master, PATHS, m.CommitTogether).code == "limit_exceeded"
    assert master.stat("/").directory_count == 0


def test_ordinary_transaction_is_accepted():
    master = Master()
    master.do(m.MakeDirectory, "/b")
    master.do(m.SetVersioning, "/b", m.VersioningSettings(m.VersioningState.ENABLED))
    attributes = NewAttributes(xattrs=tuple((f"user.{number}", b"") for number in range(5)))
    files = tuple(PackedFile(f"/b/{'d/' * 18}{it}", (), attributes=attributes) for it in range(m.PACKED_FILES_MAX))
    assert not master.do(m.CommitTogether, (), files, 1, True, True).failures


def linked_master(level, target):
    master = Master(level)
    master.do(m.MakeDirectory, DEEP, True)
    master.do(m.CreateFile, "/link", link=target.encode())
    return master


@pytest.mark.parametrize("directory", [DEEP, "/link"])
@pytest.mark.parametrize("level", [LEVEL, LEVEL_PREVIOUS])
def test_transaction_of_too_many_components_is_refused_from_the_new_level_on(level, directory):
    master = linked_master(level, DEEP)
    paths = [f"{directory}/{number}" for number in range(ATOMIC_SIZE_MAX // DEEP.count("/"))]
    reply = commit(master, paths, m.CommitTogether)
    assert getattr(reply, "code", "") == ("limit_exceeded" if level == LEVEL else "")
    assert master.stat(DEEP).file_count == (0 if level == LEVEL else len(paths))


@pytest.mark.parametrize("level", [LEVEL, LEVEL_PREVIOUS])
def test_batch_ends_where_its_links_are_too_much_work(level):
    master = linked_master(level, "./" * 2000 + "a")
    left = unfinished(commit(master, [f"/link/{number}" for number in range(50)]))
    assert left == list(range(19 if level == LEVEL else 50, 50))
    assert master.stat("/a").file_count == 50 - len(left)


def test_path_whose_links_are_too_much_work_is_refused():
    master = linked_master(LEVEL, DEEP + "/../a" * 500)
    assert master.send(m.CreateFile, "/link/f").code == "limit_exceeded"


@pytest.mark.usefixtures("small_budget")
@pytest.mark.parametrize(("level", "is_stepped"), [(LEVEL, True), (LEVEL_PREVIOUS, False)])
def test_restore_takes_steps_by_work(level, is_stepped):
    master = Master(level, reloads=True)
    commit(master, PATHS, m.CommitTogether)
    master.do(m.CreateSnapshot, "/b", "s")
    for path in PATHS:
        master.do(m.Delete, path)
    master.do(m.RestoreSnapshot, "/b", "s")
    assert (master.state.parts.restore is not None) == is_stepped
    assert master.stat("/b").file_count == len(PATHS)


def test_work_of_a_restore_is_linear_in_the_depth():
    def calls(depth):
        master = Master()
        master.put(f"/b{'/saved' * depth}/f")
        master.do(m.CreateSnapshot, "/b", "s")
        master.do(m.Rename, "/b/saved", "/b/displaced")
        master.state.check_invariants = lambda: None  # it resolves every path
        with counted_here() as counted:
            master.do(m.RestoreSnapshot, "/b", "s")
            master.settle()
        assert (master.stat("/b").file_count, master.stat("/b").directory_count) == (1, depth)
        return sum(count for (_, function), count in counted.items() if function.startswith("dfs.master.state.tree"))

    assert calls(200) <= 12 * calls(20)

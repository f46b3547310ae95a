"""The compactor's survey, plan and commit, on a real state with the chunks' data in a dict."""

from random import Random

import pytest

from dfs.master.compaction import plan
from dfs.master.compaction.plan import Options, Planner
from dfs.master.compaction.survey import Survey
from dfs.master.state.commands import BeginTail, CommitTail, ForgetGarbage, HoldFile
from dfs.master.state.content import extents
from dfs.master.state.file_extents import extents_in
from dfs.master.state.handlers import hold_commands
from dfs.master.state.handlers.relocation import RelocateExtents
from dfs.master.state.queries.files import regular_file
from dfs.master.state.queries.listings import list_tree
from dfs.net import messages as m
from dfs.net.parts import HOLE_NUMBER, NewChunk, NewExtent, PackedFile
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.single_master import SERVERS, Master

pytestmark = pytest.mark.long

KIB, MIB = 1024, 1024 * 1024


class World(Master):
    """A master whose chunks have data. Without `is_checked`, invariants are checked only by `settle_all`."""

    def __init__(self, *, is_checked=True, reloads=False, size_max=64 * MIB):
        super().__init__(reloads=reloads)
        self.data, self.copied, self.rng = {}, 0, Random(1)
        self.options, self._check = Options(size_max, frozenset(SERVERS)), self.state.check_invariants
        if not is_checked:
            self.state.check_invariants = lambda: None

    def chunk(self, data):
        handle = ChunkHandle(self.rng.randbytes(1) + (len(self.data) + 1).to_bytes(15, "big"))
        self.data[handle] = data
        return NewChunk(handle, len(data), 7, SERVERS)

    def content(self, size):
        return (self.chunk(self.rng.randbytes(size)),), (NewExtent(0, 0, size),)

    def append(self, path, size):
        return self.do(m.AppendExtents, path, *self.content(size), True)

    def write(self, path, offset, size):
        return self.do(m.WriteRange, path, offset, *self.content(size))

    def read(self, path):
        found = extents_in(self.state.parts.chunks, regular_file(self.state.parts, path))
        return b"".join(bytes(n) if h == extents.HOLE else self.data[h][at : at + n] for _, (h, at, n) in found)

    def files(self):
        """Return the content and the status of every live file and every file in a snapshot."""
        roots = [
            "",
            *(f"{path.rstrip('/')}/.snapshot/{name}" for path, name, _, _ in self.state.parts.snapshots.roots()),
        ]
        entries = [(root, entry) for root in roots for entry in list_tree(self.state.parts, root or "/", "", 1000)[0]]
        return {
            f"{root}/{e.path}": (self.read(f"{root}/{e.path}"), e.version, e.mtime_ns, e.ctime_us, e.hole_size)
            for root, e in entries
            if e.version
        }

    def usage(self):
        self.settle()
        return Survey(self.state.parts).usage

    def plan(self, select=lambda planner: planner.everything(0)):
        return select(Planner(Survey(self.state.parts), self.options))

    def commands(self, job):
        """Copy a job's data, then apply one of its commands at each step, as the leader does."""
        chunk = self.chunk(b"".join(self.data[s.handle][s.offset : s.offset + s.length] for s in job.sources))
        self.copied += chunk.length
        is_new = True
        for holders in job.batches:
            yield
            reply = self.apply(RelocateExtents(chunk, is_new, job.sources, holders))
            if isinstance(reply, m.ErrorReply):
                return
            is_new = is_new and not reply.changed

    def run(self, jobs):
        for job in jobs:
            list(self.commands(job))
        return len(jobs)

    def settle_all(self):
        """Compact until nothing is left to do."""
        for _ in range(6):
            self.settle()
            if not self.run(self.plan()):
                return self._check()
        raise AssertionError("compaction does not come to an end")

    def count(self, path):
        return self.stat(path).extent_count


def fragmented(world, path="/d/f"):
    """Create a file of 256 KiB with every other block of its first half overwritten."""
    world.put(path, 256 * KIB)
    for block in range(0, 64, 2):
        world.write(path, block * 4 * KIB, 4 * KIB)


def test_usage_is_attributed_once_to_the_first_area_that_holds_it():
    world = World()
    world.put("/d/f", 1000)
    world.do(m.Copy, "/d/f", "/copy", False, False)
    world.do(m.Link, "/copy", "/link")
    world.put("/d/cut", 500)
    world.do(m.Truncate, "/d/cut", 400)
    world.do(m.CreateSnapshot, "/d", "s")
    world.do(m.Truncate, "/d/cut", 100)
    world.put("/old", 70)
    world.do(m.Delete, "/old", False, False)
    assert world.usage() == m.SpaceUsage(1100, 70, 300, 100)


def test_overwrites_are_merged_and_dead_bytes_reclaimed():
    world = World(reloads=True)
    fragmented(world)
    before = world.files()
    world.settle_all()
    assert world.files() == before
    assert (world.count("/d/f"), world.usage()) == (2, m.SpaceUsage(256 * KIB, 0, 0, 0))


@pytest.mark.guarantee("Compaction is invisible")
def test_holes_stay_holes():
    world = World()
    fragmented(world)
    for block in (5, 20, 21, 40):
        world.do(m.WriteRange, "/d/f", block * 4 * KIB, (), (NewExtent(HOLE_NUMBER, 0, 4 * KIB),))
    before = world.files()
    world.run(world.plan(lambda planner: planner.compact(regular_file(world.state.parts, "/d/f"))))
    world.settle_all()
    assert world.files() == before
    assert (world.count("/d/f"), world.usage()) == (8, m.SpaceUsage(240 * KIB, 0, 0, 0))


@pytest.mark.guarantee("Compaction is invisible")
@pytest.mark.parametrize("share", ["copy", "link", "snapshot", "trash", "late snapshot", "late write"])
def test_shared_data_stays_shared(share):
    """The last two cases take the snapshot, or make the first change after it, between the survey and the commit."""
    world = World()
    fragmented(world)
    match share:
        case "copy" | "trash":
            world.do(m.Copy, "/d/f", "/other", False, False)
            world.do(m.Delete, "/other", False, False) if share == "trash" else None
        case "link":
            world.do(m.Link, "/d/f", "/other")
        case "snapshot" | "late write":
            world.do(m.CreateSnapshot, "/d", "s")
            world.write("/d/f", 4 * KIB, 100) if share == "snapshot" else None
    jobs = world.plan()
    if share == "late snapshot":
        world.do(m.CreateSnapshot, "/", "s")
    if share.startswith("late"):
        world.write("/d/f", 4 * KIB, 100)
    before, usage = world.files(), world.usage()
    assert world.run(jobs)
    assert world.files() == before
    assert world.usage() == m.SpaceUsage(usage.live_stored_size, 0, usage.snapshot_stored_size, 0)


@pytest.mark.guarantee("Dead bytes are reclaimed")
def test_files_that_only_snapshots_or_the_trash_hold_are_repacked():
    world = World()
    files = tuple(PackedFile(f"/d/{n}", (NewExtent(0, 100 * n, 100),)) for n in range(20))
    world.do(m.CommitMany, (world.chunk(world.rng.randbytes(2000)),), files, 1, False, True)
    for n in range(3, 20):
        world.do(m.Delete, f"/d/{n}", False, True)
    trashed = world.read("/d/0")
    world.do(m.Delete, "/d/0", False, False)
    world.do(m.CreateSnapshot, "/d", "s")
    world.do(m.Delete, "/d/1", False, True)
    before = world.files()
    world.settle_all()
    assert (world.files(), world.usage()) == (before, m.SpaceUsage(100, 100, 100, 0))
    world.do(m.Undelete, "/d/0")
    assert world.read("/d/0") == trashed


def test_a_concurrent_write_wins_and_the_rest_is_still_compacted():
    world = World()
    fragmented(world)
    jobs = world.plan()
    world.write("/d/f", 6 * KIB, 5 * KIB)
    world.do(m.Rename, "/d", "/e", False)
    before = world.files()
    world.run(jobs)
    assert (world.files(), world.count("/e/f")) == (before, 4)


def test_a_copy_that_no_file_needs_is_not_committed():
    world = World()
    fragmented(world)
    jobs = world.plan()
    world.put("/d/f", 256 * KIB)
    world.run(jobs)
    world.settle()
    assert len(world.state.parts.chunks) == 1


def test_a_released_chunk_is_not_used_again(monkeypatch):
    """Its replicas may be deleted by the time the job's next command is applied."""
    monkeypatch.setattr(plan, "COMMAND_WORK", 1)
    world = World()
    world.put("/a", 1000)
    world.do(m.Truncate, "/a", 100)
    world.do(m.Copy, "/a", "/b", False, False)
    (job,) = world.plan()
    steps, before = world.commands(job), regular_file(world.state.parts, "/b").extents
    next(steps), next(steps)
    world.do(m.Delete, "/a", False, True)
    world.apply(ForgetGarbage(SERVERS[0], tuple(world.state.parts.chunks.garbage_handles())))
    list(steps)
    assert regular_file(world.state.parts, "/b").extents == before


def test_stored_relocation_skips_a_held_file_until_it_changes_other_than_by_record_appends(monkeypatch):
    def is_moved():
        (job,) = world.plan()
        chunk = world.chunk(b"".join(world.data[s.handle][s.offset : s.offset + s.length] for s in job.sources))
        return bool(world.apply(RelocateExtents(chunk, True, job.sources, job.batches[0], is_background=True)).changed)

    world = World(reloads=True)
    world.put("/log", 100_000)
    status = world.do(m.Truncate, "/log", 10_000)
    world.apply(HoldFile(status.inode, status.version, 5000))
    tail = world.chunk(b"record")
    world.apply(BeginTail("/log", status.inode, status.version, tail.handle, SERVERS, MIB))
    world.apply(CommitTail("/log", tail.handle, tail.length, tail.crc, SERVERS, (), ()))
    assert not is_moved()
    world.do(m.Truncate, "/log", 1000)
    assert is_moved()
    world.do(m.Truncate, "/log", 100)
    monkeypatch.setattr(hold_commands, "HOLDS_MAX", 1)
    world.apply(HoldFile(999, 1, 6000))
    assert not is_moved(), "a full table holds every file"
    world.now_ms = 6000
    world.apply(HoldFile(999, 1, 7000))
    assert (len(world.state.parts.holds), is_moved()) == (1, True)


def test_unreadable_chunks_are_left_alone():
    world = World()
    fragmented(world)
    world.options = Options(MIB, frozenset())
    assert not world.plan()


def test_files_that_arrange_the_same_bytes_differently_do_not_fight():
    world = World(is_checked=False)
    for _ in range(80):
        world.append("/log", 10)
    world.do(m.Copy, "/log", "/half", False, False)
    world.do(m.Concat, "/log", ("/half",), True)
    before = world.files()
    world.settle_all()
    assert (world.files(), world.usage().live_stored_size) == (before, 800)


def test_a_slow_log_keeps_few_extents_at_a_logarithmic_cost():
    world = World(is_checked=False)
    for line in range(1, 3001):
        world.append("/log", 100)
        if not line % 50:
            world.run(world.plan())
    assert world.count("/log") < 100
    assert world.copied <= 4 * 300_000


@pytest.mark.guarantee("Dead bytes are reclaimed")
@pytest.mark.parametrize("snapshots", [0, 3])
def test_random_writes_have_bounded_amplification_space_and_extents(snapshots):
    world, blocks, writes = World(is_checked=False, size_max=MIB), 512, 2000
    world.do(m.MakeDirectory, "/d")
    for _ in range(2):
        world.append("/d/f", MIB)
    for number in range(writes):
        world.write("/d/f", world.rng.randrange(blocks) * 4 * KIB, 4 * KIB)
        if snapshots and not number % 100:
            world.do(m.CreateSnapshot, "/d", str(number // 100))
            if number // 100 >= snapshots:
                world.do(m.RemoveSnapshot, "/d", str(number // 100 - snapshots))
        if not number % 20:
            world.run(world.plan())
            assert world.count("/d/f") < 0.75 * blocks
    world.settle_all()
    usage = world.usage()
    assert 1 + world.copied / (writes * 4 * KIB) <= 8
    assert usage.dead_stored_size <= (usage.live_stored_size + usage.snapshot_stored_size) / 4


@pytest.mark.guarantee("Compaction is invisible")
@pytest.mark.parametrize("seed", range(8))
def test_compaction_between_random_commands_changes_no_file(seed, monkeypatch):
    """Jobs are planned, copied and committed with other commands in between. One run also reloads the state."""
    for name, value in (("SOURCES_MAX", 6), ("COMMAND_WORK", 24), ("RUN_MIN", 3), ("GAP_MAX", 200)):
        monkeypatch.setattr(plan, name, value)
    rng, world = Random(seed), World(reloads=not seed, size_max=1500)
    for name in "abc":
        world.put(f"/d/{name}", 600)

    def change():
        a, b = (f"/d/{name}" for name in rng.sample("abcd", 2))
        offset, name = rng.randrange(900), rng.choice("st")
        commands = [
            *[(m.WriteRange, a, offset, *world.content(rng.randint(1, 150)))] * 6,
            *[(m.AppendExtents, a, *world.content(rng.choice([5, 20, 600])), True)] * 3,
            (m.WriteRange, a, offset, (), (NewExtent(HOLE_NUMBER, 0, 30),)),
            (m.Truncate, a, offset),
            (m.Copy, a, b, False, True),
            (m.Concat, a, (b,), rng.random() < 0.5),
            (m.Link, a, b),
            (m.Rename, a, b, True),
            (m.Delete, a, False, rng.random() < 0.5),
            (m.Undelete, a),
            (m.SetReplication, a, rng.randint(1, 2), False),
            (m.CreateSnapshot, "/d", name),
            (m.RemoveSnapshot, "/d", name),
            (m.RestoreSnapshot, "/d", name),
        ]
        world.send(*rng.choice(commands))

    for _ in range(4 if world.reloads else 10):
        for _ in range(15):
            change()
        for job in world.plan():
            before = None
            for _ in world.commands(job):
                assert before is None or world.files() == before
                if rng.random() < 0.5:
                    change()
                before = world.files()
            assert world.files() == before
    before = world.files()
    world.settle_all()
    assert world.copied
    assert world.files() == before

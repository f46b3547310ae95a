"""Erasure policies, and the plans and placements that follow from them, on a real state without data."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from dfs.master.compaction import plan as compaction
from dfs.master.compaction.coverage import Coverage
from dfs.master.compaction.survey import Survey
from dfs.master.erasure.placement import Placement
from dfs.master.erasure.plan import Options, make_plan
from dfs.master.healing.server_set import Availability, ServerSet, ServerSnapshot
from dfs.master.state import commands as c
from dfs.master.state.handlers.relocation import RelocateExtents
from dfs.master.state.parts import StateParts
from dfs.master.state.queries.groups import why_code_is_refused
from dfs.master.state.views import ChunkView, RegisteredServer
from dfs.net import messages as m
from dfs.net.parts import NewChunk, NewExtent
from dfs.rules.erasure import UNREADABLE, Code, losses_tolerated
from dfs.rules.ids import ChunkHandle, ServerId
from tests.support.in_process.single_master import SERVERS, Master

KIB, MIB = 1024, 1024 * 1024
DAY_MS = 86_400_000
CODE = Code(4, 2)


def snapshots(domains="aabbcc", room=1 << 40):
    return [
        ServerSnapshot(ServerId(bytes([n]) * 16), f"c{n}", domain, Availability.PRESENT, room, room, is_confirmed=True)
        for n, domain in enumerate(domains, 1)
    ]


class World(Master):
    """Six servers in three domains. Jobs, copies and trims succeed at once."""

    def __init__(self, after_ms=0, *, reloads=False):
        super().__init__(reloads=reloads)
        self.check, self.state.check_invariants = self.state.check_invariants, lambda: None
        self.rng, self.servers, self.written = Random(1), snapshots(), 0
        self.ids, self.chunks = [it.server_id for it in self.servers], self.state.parts.chunks
        self.apply(c.ForgetServer(SERVERS[0]))
        for it in self.servers:
            self.apply(c.PutServer(it.server_id, it.name, f"{it.name}:1", it.domain))
        self.do(m.MakeDirectory, "/cold")
        self.do(m.SetErasure, "/cold", "4+2", after_ms)

    def chunk(self, size, servers=None):
        handle = ChunkHandle(self.rng.randbytes(10) + self.now_ms.to_bytes(6, "big"))
        return NewChunk(handle, size, 7, servers or tuple(self.rng.choice(self.ids[n : n + 2]) for n in (0, 2, 4)))

    def put(self, path, size=8 * MIB, replication=3):
        chunk = self.chunk(size)
        self.do(m.CommitFile, path, (chunk,), (NewExtent(0, 0, size),), replication, overwrite=True, parents=True)
        return chunk.handle

    def fill(self, count, directory="/cold"):
        return [self.put(f"{directory}/{n:04}") for n in range(count)]

    def delete(self, path):
        self.do(m.Delete, path, recursive=True, skip_trash=True)
        self.settle()

    def plan(self, **changes):
        options = Options(ServerSet(self.servers), {CODE, Code(3, 2), Code(2, 1)}, MIB, self.now_ms)
        return make_plan(self.state.parts, Coverage(self.state.parts, self.now_ms), replace(options, **changes))

    def keep_on(self, handle, servers):
        chunk = self.chunks.view(handle)
        for server in sorted(set(servers) ^ set(chunk.servers)):
            self.apply(c.ChangeReplicas(server, (c.ReplicaChange(handle, server in servers, chunk.length, 7),)))

    def run(self, job):
        groups, stored = [], []
        for code, data in job.groups:
            views = [self.chunks.view(handle) for handle in data]
            homes = Placement(self.servers, [2, 2, 2], views, self.rng.random).homes(code, views, [()] * len(data))
            parity = [self.chunk(max(it.length for it in views), (home,)) for home in homes[len(data) :]]
            for handle, home in zip(data, homes, strict=False):
                self.keep_on(handle, [home])
            groups.append(c.NewGroup(str(code), (*data, *(it.handle for it in parity)), homes, homes[0]))
            stored += parity
        self.written += sum(it.length for it in stored)
        assert self.apply(c.FormGroups(tuple(groups), tuple(stored), job.replaced)) == m.Done()

    def convert(self):
        for _ in range(12):
            if not (jobs := self.plan().jobs):
                return self.check()
            for job in jobs:
                self.run(job)
        raise AssertionError("conversion does not come to an end")

    def pack(self):
        parts = self.state.parts
        survey = Survey(parts, Coverage(parts, self.now_ms).small_chunks(MIB))
        jobs = compaction.Planner(survey, compaction.Options(64 * MIB, frozenset(self.ids))).everything(256 * KIB)
        for job in jobs:
            chunk = self.chunk(job.size)
            for number, holders in enumerate(job.batches):
                assert self.apply(RelocateExtents(chunk, not number, job.sources, holders)).changed
        self.settle()
        return len(jobs)

    def ratio(self):
        """Return the bytes stored per live byte, without the groups that no file uses."""
        unused = (it.id for it in self.chunks.groups if not any(slot.replication for slot in self.chunks.slots(it)))
        self.apply(c.FormGroups((), (), tuple(unused)))
        stored = sum(chunk.length * len(chunk.replicas.servers) for _, chunk in self.chunks.chunks())
        return stored / self.state.parts.namespace.root.size

    def codes(self, handles):
        return {group and str(group.code) for group in map(self.chunks.group_of, handles)}


# --- codes and policies


@pytest.mark.parametrize(
    ("domains", "needed", "losses"),
    [("abcdef", 4, 2), ("aabbcc", 4, 1), ("aaabcd", 4, 0), ("abcd", 4, 0), ("abc", 4, UNREADABLE), ("abc", 1, 2)],
)
def test_losses_are_counted_in_failure_domains(domains, needed, losses):
    assert losses_tolerated(domains, needed) == losses


@pytest.mark.parametrize(
    ("code", "racks", "hosts", "reason", "reason_at_level_5"),
    [
        ("4+2", "aabbcc", "xxyyzz", "", ""),
        ("4+2", "aaaaaa", "uvwxyz", "", ""),
        ("4+2", "aaaaaa", "xxxxxx", "", ""),
        ("2+1", "abc", "xyz", "", ""),
        ("4+2", "aabbc", "xxyyz", "needs 6 chunk servers, but the cluster has 5", "but the cluster has 5"),
        ("4+2", "aaabbb", "uvwxyz", "the racks have 3, 3 servers", "the racks have 3, 3 servers"),
        ("4+2", "abcdef", "xxxyyz", "the machines have 3, 2, 1 servers", "share the host x but not a rack"),
        ("4+2", "abcdef", "xxyyzz", "", "share the host x but not a rack"),
        ("4+2", "aaaaaa", "xxyyzz", "", "all hosts are in one rack"),
    ],
)
def test_a_code_is_placeable_only_if_it_survives_the_loss_of_a_machine(code, racks, hosts, reason, reason_at_level_5):
    parts = StateParts(0, 3)
    for port, (it, host) in enumerate(zip(snapshots(racks), hosts, strict=True), 1):
        parts.servers.put(RegisteredServer(it.server_id, it.name, f"{host}:{port}", it.domain))
    for parts.level, expected in (6, reason), (5, reason_at_level_5):
        found = why_code_is_refused(parts, Code.parse(code))
        assert expected in found if expected else not found


def test_invalid_policies_are_refused():
    world = World()
    world.put("/file")
    for code in ("1+1", "9+1", "4+0", "4+4", "4", "", "4+2 "):
        assert world.error(m.SetErasure, "/cold", code, 0) == "invalid_argument"
    assert world.error(m.SetErasure, "/cold", "4+2", -1) == "invalid_argument"
    assert world.error(m.SetErasure, "/cold", "8+3", 0) == "conflict"
    assert world.error(m.SetErasure, "/file", "4+2", 0) == "not_a_directory"
    assert world.error(m.SetErasure, "/none", "4+2", 0) == world.error(m.UnsetErasure, "/cold/inner") == "not_found"
    assert world.state.parts.erasure_policies == {"/cold": (CODE, 0)}


def test_a_policy_follows_its_directory_and_outlives_it():
    world = World(reloads=True)
    handles = world.fill(4)
    world.convert()
    world.do(m.MakeDirectory, "/other")
    world.do(m.Rename, "/cold", "/old")
    world.do(m.Exchange, "/old", "/other")
    world.do(m.Delete, "/other", recursive=True)
    assert list(world.state.parts.erasure_policies) == ["/other"]
    assert not world.plan().expanded, "a deletion must not take space"
    world.do(m.UnsetErasure, "/other")
    assert world.plan().expanded == handles


def test_a_rename_leaves_no_policy_with_an_invalid_path():
    world, deep = World(), f"/{'x' * 200}" * 15
    for path in (f"/cold{deep}", deep):
        world.do(m.MakeDirectory, path, parents=True)
    world.do(m.SetErasure, f"/cold{deep}", "4+2", 0)
    world.delete("/cold")
    world.do(m.MakeDirectory, "/cold")
    world.do(m.Rename, "/cold", f"{deep}/cold")
    assert list(world.plan().usage) == [f"{deep}/cold"]


def test_the_nearest_policy_applies_also_in_snapshots():
    world = World()
    outer, inner, plain = world.fill(4), world.fill(3, "/cold/inner"), world.fill(4, "/hot")
    world.do(m.SetErasure, "/cold/inner", "3+2", 0)
    world.do(m.CreateSnapshot, "/", "kept")
    world.delete("/cold/inner")
    world.convert()
    assert [world.codes(it) for it in (outer, inner, plain)] == [{"4+2"}, {"3+2"}, {None}]


# --- what is grouped


def test_chunks_wait_for_the_delay_unless_space_is_short():
    world = World(DAY_MS)
    world.fill(4)
    assert (world.plan().jobs, world.plan().usage) == ([], {"/cold": m.ErasureUsage(young_size=32 * MIB)})
    assert world.plan(is_space_short=True).jobs
    world.now_ms += DAY_MS
    assert world.plan().usage == {"/cold": m.ErasureUsage(pending_size=32 * MIB)}


def test_lack_of_space_hastens_no_conversion_that_takes_more():
    world = World(DAY_MS)
    for number in range(4):
        world.put(f"/cold/{number}", replication=1)
    assert not world.plan(is_space_short=True).jobs


def test_the_trash_does_not_keep_a_code_that_no_policy_has():
    world = World()
    handles = world.fill(4, "/cold/old")
    world.convert()
    world.do(m.Delete, "/cold/old", recursive=True)
    world.do(m.SetErasure, "/cold", "3+2", 0)
    world.convert()
    assert world.codes(handles) == {"3+2"}


def test_unsuitable_chunks_stay_replicated():
    world = World()
    handles = world.fill(4)
    world.put("/cold/precious", replication=4)
    world.put("/cold/huge", 256 * MIB)
    world.put("/cold/small", KIB)
    assert not world.plan(rewritten=lambda: handles).jobs
    assert not world.plan(placeable=()).jobs
    world.convert()
    assert [group.data for group in world.chunks.groups] == [tuple(handles)]
    assert world.plan().usage == {"/cold": m.ErasureUsage(32 * MIB, small_size=KIB, excluded_size=264 * MIB)}


@pytest.mark.long
@pytest.mark.parametrize(("per_pass", "written_max"), [(400, 0.6), (3, 3)])
def test_files_of_mixed_sizes_take_at_most_1_55_times_their_size(per_pass, written_max):
    world = World()
    for number in range(1, 401):
        world.put(f"/cold/{number}", world.rng.randrange(MIB, 64 * MIB))
        if number % per_pass == 0:
            world.convert()
    assert world.ratio() <= 1.55
    assert world.written <= written_max * world.state.parts.namespace.root.size


def test_space_returns_after_random_deletions():
    world = World()
    world.fill(200)
    world.convert()
    for number in world.rng.sample(range(200), 80):
        world.delete(f"/cold/{number:04}")
    waiting = world.plan(released_by_ms=0)
    assert (waiting.jobs, waiting.is_waiting) == ([], True)
    assert {(len(job.groups), len(job.replaced)) for job in world.plan(is_space_short=True).jobs} == {(1, 1)}
    world.convert()
    assert world.ratio() == 1.5


def test_a_member_leaves_only_after_it_has_regained_its_replicas():
    world = World()
    first, *rest = world.fill(4)
    world.convert()
    world.do(m.Rename, "/cold/0000", "/hot")
    assert (world.plan().expanded, world.plan().jobs) == ([first], [])
    world.apply(c.ExpandMembers((first,), True))
    world.do(m.Rename, "/hot", "/cold/back")
    assert world.plan().retained == [first]
    world.do(m.Rename, "/cold/back", "/hot")
    world.keep_on(first, world.ids)
    world.convert()
    assert [group.data for group in world.chunks.groups] == [tuple(rest)]


def test_a_new_code_regroups_without_replicas_unless_it_is_too_weak():
    world = World()
    handles = world.fill(12)
    world.convert()
    world.do(m.SetErasure, "/cold", "3+2", 0)
    assert not world.plan().expanded
    world.convert()
    assert (world.codes(handles), len(world.chunks.groups)) == ({"3+2"}, 4)
    world.do(m.SetErasure, "/cold", "2+1", 0)
    assert (sorted(world.plan().expanded), world.plan().jobs) == (sorted(handles), [])


def test_old_small_files_are_packed_and_coded_without_another_delay():
    world = World(DAY_MS // 2)
    for number in range(600):
        world.put(f"/cold/{number}", world.rng.randrange(1, 130 * KIB))
    outside = world.put("/hot", KIB)
    assert not world.pack()
    world.now_ms += DAY_MS
    assert (world.pack(), world.pack()) == (8, 0)
    world.convert()
    assert world.ratio() < 1.55
    assert outside in world.chunks
    assert Survey(world.state.parts).usage.dead_stored_size == 0


# --- placement


def placed(servers, holders):
    data = [ChunkView(MIB, 7, 3, tuple(servers[n].server_id for n in found), 1) for found in holders]
    sizes = list(Counter(it.domain for it in servers).values())
    homes = Placement(servers, sizes, data, Random(1).random).homes(CODE, data, [()] * len(data))
    return homes and [home[0] - 1 for home in homes]


def test_placement_copies_only_the_members_that_collide():
    assert placed(snapshots(), [(0, 1, 2, 3), (0, 1, 2), (0, 1), (0,)])[:4] == [3, 2, 1, 0]
    homes = placed(snapshots("aaaabbcc"), [(0,), (1,), (2,), (3,)])
    assert (homes[:2], sorted(homes[2:])) == ([0, 1], [4, 5, 6, 7])


def test_a_full_server_takes_parity_only_if_the_group_frees_space_on_it():
    assert placed(snapshots(room=0), [(0,), (1,), (2,), (3,)]) is None
    assert sorted(placed(snapshots(room=0), [(0,), (1,), (2, 4), (3, 5)])) == list(range(6))

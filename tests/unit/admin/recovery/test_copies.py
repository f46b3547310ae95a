"""Tests of the comparison of metadata copies, against a model that knows which changes each copy holds."""

import random
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from dfs.admin.recovery.copies import CopyKind, MetadataCopy, contains, newest_copies
from dfs.admin.recovery.inventory import Inventory, MasterCondition, Presence
from dfs.master.raft_state import MasterState
from dfs.master.state.cluster import lineage
from dfs.master.state.commands import (
    AddMark,
    BeginIncarnation,
    BeginTail,
    CommitTail,
    PutServer,
    RaiseLevel,
    SkipIdentifiers,
)
from dfs.master.state.handlers import history_commands
from dfs.master.state.queries.lineage import summarize
from dfs.master.state.queries.listings import list_directory
from dfs.net import messages as m
from dfs.net.parts import CallId
from dfs.rules.feature_level import LEVEL
from dfs.rules.ids import new_chunk_handle, new_server_id, new_session_id


@dataclass
class Saved:
    pieces: list
    summary: m.StateSummary
    names: frozenset


class World:
    """One cluster at a time, in which every change creates a file with a new name."""

    def __init__(self, level=LEVEL):
        self.level, self.now_ms = level, 1000
        self.start_empty()

    def apply(self, command):
        self.now_ms += 10
        assert not isinstance(self.state.apply(self.now_ms, command), m.ErrorReply)

    def start_empty(self):
        self.state = MasterState()
        self.apply(RaiseLevel(self.level))
        self.maintain()

    def maintain(self):
        self.apply(BeginIncarnation(self.now_ms))
        self.apply(AddMark(self.now_ms))

    def change(self):
        self.maintain()
        self.apply(m.Touch(CallId(new_session_id(), 1, 1), f"/{self.now_ms}"))

    def save(self):
        names = frozenset(status.path for status in list_directory(self.state.parts, "/", "", 1000)[0])
        return Saved(list(self.state.dump()), summarize(self.state.parts), names)

    def restore(self, saved):
        self.state = MasterState()
        self.state.load(saved.pieces)
        self.state.begin_new_incarnation()


def history(seed, level=LEVEL):
    rng, world, saved = random.Random(seed), World(level), []
    for _ in range(25):
        match rng.choices(["change", "maintain", "restore", "empty"], [4, 3, 3, 0.5])[0]:
            case "change":
                world.change()
            case "maintain":
                world.maintain()
            case "restore" if saved:
                world.restore(rng.choice(saved))
            case "empty":
                world.start_empty()
        saved.append(world.save())
    return saved


@pytest.mark.guarantee("A newer copy stays restorable")
@pytest.mark.parametrize("seed", range(20))
def test_one_copy_contains_another_exactly_if_it_has_all_its_changes(seed):
    saved = history(seed)
    for one in saved:
        for other in saved:
            assert contains(one.summary, other.summary) == (one.names >= other.names), (one.summary, other.summary)


@pytest.mark.parametrize("seed", range(10))
def test_the_newest_copies_hold_all_changes_and_none_is_redundant(seed):
    saved = {it.summary: it.names for it in history(seed)}
    newest = [saved[copy.summary] for copy in newest_copies([MetadataCopy(CopyKind.EXPORT, it) for it in saved])]
    assert frozenset().union(*newest) == frozenset().union(*saved.values())
    assert not any(one <= other for one in newest for other in newest if one is not other)


@pytest.mark.parametrize("seed", range(10))
def test_merged_gaps_never_hide_a_change(seed, monkeypatch):
    monkeypatch.setattr("dfs.master.state.cluster.lineage.GAPS_MAX", 1)
    saved = history(seed)
    assert all(one.names >= other.names for one in saved for other in saved if contains(one.summary, other.summary))


@pytest.mark.parametrize("level", [3, LEVEL])
def test_masters_that_run_on_from_an_older_copy_do_not_hide_the_newer_one(level):
    world = World(level)
    world.change()
    older = world.save()
    world.change()
    newer = world.save()
    world.restore(older)
    world.maintain()
    assert not contains(world.save().summary, newer.summary)
    assert contains(newer.summary, older.summary)


def test_an_undetected_rollback_makes_copies_of_one_incarnation_diverge():
    """If the chunk servers go back in time with the masters, only the restart of the masters is on record."""
    world = World()
    world.change()
    image = world.save()
    world.change()
    saved = [image, world.save()]
    for _ in range(2):
        world.state = MasterState()
        world.state.load(image.pieces)
        for _ in range(2):
            world.apply(SkipIdentifiers(world.now_ms * lineage.IDS_PER_MS, lineage.SKIP_MIN))
            saved.append(world.save())
            world.change()
            saved.append(world.save())
    for one in saved:
        for other in saved:
            assert contains(one.summary, other.summary) == (one.names >= other.names), (one.summary, other.summary)


def test_a_namespace_that_began_empty_is_not_preferred_for_its_date():
    world = World()
    world.change()
    lost = MetadataCopy(CopyKind.BACKUP, world.save().summary)
    world.start_empty()
    world.change()
    accident = MetadataCopy(CopyKind.RUNNING, world.save().summary)
    assert newest_copies([accident, lost]) == [lost, accident]


def test_a_few_changes_after_the_restore_of_an_older_copy_do_not_outrank_the_newer_copy():
    world = World()
    world.change()
    older = world.save()
    world.change()
    world.change()
    newer = MetadataCopy(CopyKind.BACKUP, world.save().summary)
    world.restore(older)
    world.change()
    running = MetadataCopy(CopyKind.RUNNING, world.save().summary)
    assert newest_copies([running, newer]) == [newer, running]


def test_opening_a_tail_is_a_change_but_sealing_it_after_a_restore_is_not():
    world, handle, servers = World(), new_chunk_handle(2000), (new_server_id(),)
    world.apply(PutServer(servers[0], "c1", "host:1", ""))
    world.change()
    before = world.save()
    world.apply(BeginTail("/log", 0, 0, handle, servers, 1000))
    opened = world.save()
    world.restore(opened)
    world.maintain()
    world.apply(CommitTail("/log", handle, 10, 7, servers, (), ()))
    assert not contains(before.summary, opened.summary)
    assert contains(opened.summary, world.save().summary)


@pytest.mark.parametrize(("later_changes", "is_upgraded"), [(0, False), (0, True), (1, True), (3, False)])
def test_below_level_4_the_copy_that_created_more_is_preferred(later_changes, is_upgraded):
    world = World(3)
    world.change()
    older = world.save()
    world.change()
    world.change()
    newer = MetadataCopy(CopyKind.BACKUP, world.save().summary)
    world.restore(older)
    world.maintain()
    if is_upgraded:
        world.apply(RaiseLevel(LEVEL))
        world.apply(SkipIdentifiers(10**15, lineage.SKIP_MIN))
    for _ in range(later_changes):
        world.change()
    running = MetadataCopy(CopyKind.RUNNING, world.save().summary)
    assert newest_copies([running, newer])[0] == (running if later_changes > 2 else newer)


def rewritten(world):
    world.maintain()
    history_commands.count_change(world.state.parts, is_rewrite=True)
    return MetadataCopy(CopyKind.EXPORT, world.save().summary)


@pytest.mark.parametrize("level", [3, LEVEL])
@pytest.mark.parametrize("change_count", [0, 2])
def test_rewrites_in_a_restored_state_neither_hide_nor_outrank_the_original(level, change_count):
    def upgrade():
        if level < LEVEL:
            world.apply(RaiseLevel(LEVEL))

    world = World(level)
    world.change()
    older = world.save()
    for _ in range(change_count):
        world.change()
    upgrade()
    original = rewritten(world)
    world.restore(older)
    upgrade()
    rewritten(world)
    restored = rewritten(world)
    assert newest_copies([restored, original]) == [original, restored]
    if level == LEVEL:  # an earlier level does not record the time of the last change by a user
        assert Inventory((), [original], {}).newer_than(restored.summary) == [original]


def test_the_restored_original_outranks_an_earlier_restore_that_lacks_its_rewrites():
    world = World()
    world.change()
    older = world.save()
    original, saved = rewritten(world), world.save()
    world.restore(older)
    mistaken = rewritten(world)
    world.restore(saved)
    corrected = rewritten(world)
    assert newest_copies([original, mistaken, corrected]) == [corrected, mistaken]
    assert newest_copies([mistaken, corrected]) == [corrected, mistaken]


def test_an_incarnation_without_rewrites_does_not_affect_the_rank():
    world = World()
    world.change()
    saved = world.save()
    world.restore(saved)
    world.maintain()
    idle = world.save()
    world.restore(saved)
    first = rewritten(world)
    world.restore(idle)
    second = rewritten(world)
    assert newest_copies([second, first]) == [first, second]


@pytest.mark.parametrize("has_strays", [False, True])
def test_the_last_resort_is_the_best_given_up_copy_while_strays_remain(has_strays):
    def accepting(copy):
        return MetadataCopy(copy.kind, replace(copy.summary, accepted_ms=copy.summary.began_ms))

    world = World()
    world.change()
    older = world.save()
    original = rewritten(world)
    world.restore(older)
    mistaken = accepting(rewritten(world))
    world.restore(older)
    running = accepting(rewritten(world))
    leader = MasterCondition(None, True, Presence.RUNNING, "leader", running, has_strays=has_strays)
    assert Inventory([leader], [mistaken, original, running], {}).last_resort() == (original if has_strays else None)

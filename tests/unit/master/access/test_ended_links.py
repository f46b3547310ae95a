"""The masters remember the share links that were ended, within a limit for each access key."""

import pytest

from dfs.master.admin.export import export_lines, load_export
from dfs.master.raft_state import MasterState
from dfs.master.state.clients import ended_links
from dfs.net import messages as m
from dfs.rules.feature_level import LEVEL_ENDED_LINKS
from dfs.web.shares import Link
from tests.support.in_process.keys import World

LIMIT = 3
FAR_MS = 1 << 45


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(ended_links, "ENDED_LINKS_MAX", LIMIT)
    with World() as made:
        yield made


def link(number, expires_ms=FAR_MS):
    return bytes([number]) * 16, expires_ms


def works(creator, number, expires_ms=FAR_MS):
    return {"ok": True, "access_denied": False}[creator.code(m.CheckShareLink, *link(number, expires_ms))]


def test_a_key_ends_only_its_own_links_and_the_cluster_secret_any(world):
    alice = world.key("alice")
    bob = world.key("bob", rights=m.KeyRights.READ)
    bob.do(m.EndShareLink, *link(1), alice.caller.key_id)
    assert [works(creator, 1) for creator in (alice, bob, world.admin)] == [True, False, True]
    world.admin.do(m.EndShareLink, *link(2))
    assert [works(creator, 2) for creator in (alice, bob, world.admin)] == [False, False, False]


def test_a_key_at_its_limit_revives_no_link_and_takes_no_room_from_others(world):
    alice = world.key("alice")
    for number in range(LIMIT):
        alice.do(m.EndShareLink, *link(number))
    assert alice.code(m.EndShareLink, *link(LIMIT)) == "limit_exceeded"
    alice.do(m.EndShareLink, *link(0))  # a repetition needs no room
    alice.send(m.EndShareLink, *link(0, expires_ms=1))
    assert [works(alice, number) for number in range(LIMIT + 1)] == [False] * LIMIT + [True]
    world.key("bob").do(m.EndShareLink, *link(9))
    world.admin.do(m.EndShareLink, *link(LIMIT))
    assert not works(alice, LIMIT)


def test_expired_links_make_room_and_stay_ended(world):
    past_ms = world.state.parts.calendar_ms
    for number in range(LIMIT):
        world.admin.do(m.EndShareLink, *link(number, past_ms))
    world.admin.do(m.EndShareLink, *link(LIMIT))
    assert len(world.state.parts.ended_links[b""]) == 1
    assert not works(world.admin, 0, past_ms)


@pytest.mark.parametrize("change", [m.RotateKey, m.RevokeKey])
def test_the_rows_of_a_key_are_dropped_when_all_its_links_end(world, change):
    world.key("alice").do(m.EndShareLink, *link(1))
    world.admin.do(change, "alice")
    assert not world.state.parts.ended_links


def test_checkpoints_and_exports_have_the_ended_links(world):
    world.key("alice").do(m.EndShareLink, *link(1))
    world.admin.do(m.EndShareLink, *link(2))
    loaded = MasterState()
    loaded.load(world.state.dump())
    imported = load_export(list(export_lines(world.state.dump(), cluster="test", log_index=1)), "the export")
    assert len(world.state.parts.ended_links) == 2
    assert loaded.parts.ended_links == imported.parts.ended_links == world.state.parts.ended_links


def test_malformed_ids_are_refused(world):
    assert world.admin.code(m.EndShareLink, b"x" * 1000, FAR_MS) == "invalid_argument"
    assert world.admin.code(m.EndShareLink, *link(1), b"unknown") == "invalid_argument"


def test_no_link_is_ended_before_the_upgrade_is_finished():
    with World(level=LEVEL_ENDED_LINKS - 1) as world:
        assert "finish-upgrade" in world.admin.send(m.EndShareLink, *link(1)).text


def test_the_recorded_id_of_a_link_is_the_same_in_every_release():
    assert Link("/f", 7, 0, "", 0, 1_800_000_000).link_id.hex() == "30badc293e6ef1f9384932086d3ad3ef"

"""Tests of the rules by which two masters compare the origins of their states."""

from pathlib import Path

import pytest

from dfs.errors import StorageCorrupt
from dfs.master.admin.data_directory import install
from dfs.master.raft_state import MasterState
from dfs.raft.storage.offline import read_origin
from dfs.raft.storage.origin import FILE, Origin, conflict
from dfs.raft.wire import Introduction, decode_body, encode_raft, join_bodies
from dfs.rules.feature_level import LEVEL
from tests.support.sim.raft.restored import DAY_MS, state_with


def life(disk: str, origin: Origin | None, *, last: int = 2000, is_member: bool = True, **disks: str) -> Introduction:
    masters = {"m3": (0, "")} | {name: (1, known) for name, known in disks.items()}
    return Introduction(1, last, disk, 1, is_member, LEVEL, masters, origin=origin)


def monday(**disks: str) -> Origin:
    return Origin("aa", DAY_MS, "export monday", 1001, disks)


TUESDAY = Origin("bb", 2 * DAY_MS, "backup tuesday", 1001)
RESTORED = life("a", monday(m1="a"), last=1001)
RUN_ON = life("a", monday(m1="a", m2="b", m3="c"), m2="b", m3="c")
PAIRS = {  # m1, m2, and what the refusal says
    "the same export": (RESTORED, life("b", monday(m2="b")), ""),
    "another export": (RESTORED, life("b", TUESDAY), "different states"),
    "no origins": (life("a", None, m2="x"), life("b", None, m1="y"), ""),
    "not restored": (RESTORED, life("b", None, m1="old"), "different states"),
    "not restored, knows only a third master": (RUN_ON, life("old", None, m3="older"), "different states"),
    "not restored, without disk IDs": (RESTORED, life("b", None), "different states"),
    "not restored, a copy": (RESTORED, life("b", None, is_member=False), "different states"),
    "imported by an older release": (RESTORED, life("b", None, last=1001), ""),
    "imported by an older release, and run on": (RESTORED, life("b", None, m3="c"), ""),
    "joined under an older release": (RUN_ON, life("b", None, m1="a", m3="c"), ""),
    "restored again": (RUN_ON, life("again", monday(m2="again"), last=1001), "master m2 was restored again"),
    "restored after it had joined": (
        life("a", monday(m1="a"), m2="joined"),
        life("b", monday(m2="b"), last=1001),
        "master m2 was restored again",
    ),
    "a third master was restored again": (
        life("a", monday(m1="a", m3="c")),
        life("b", monday(m2="b", m3="again")),
        "master m3 was restored again",
    ),
    "replaced since the restore": (RUN_ON, life("new", RUN_ON.origin, m1="a"), ""),
}


@pytest.mark.parametrize("pair", PAIRS)
def test_both_masters_reach_the_same_verdict(pair: str) -> None:
    first, second, wanted = PAIRS[pair]
    for why in (conflict("m1", first, "m2", second), conflict("m2", second, "m1", first)):
        assert wanted in why if wanted else not why


def test_refusal_names_both_sources_and_times() -> None:
    why = conflict("m1", RESTORED, "m2", life("b", TUESDAY))
    assert "m1 began with export monday (state of 1970-01-02 00:00:00 UTC" in why
    assert "m2 with backup tuesday (state of 1970-01-03 00:00:00 UTC" in why


def test_introduction_carries_the_origin() -> None:
    assert decode_body(join_bodies([encode_raft(RUN_ON)])) == [RUN_ON]


def test_digest_depends_only_on_the_state(tmp_path: Path) -> None:
    install(state_with("/a"), tmp_path / "m1", "m1", "export here")
    install(state_with("/a"), tmp_path / "m2", "m2", "export \udcff")
    install(state_with("/b"), tmp_path / "m3", "m3", "export here")
    first, second, third = (read_origin(tmp_path / name) for name in ("m1", "m2", "m3"))
    assert first is not None
    assert second is not None
    assert third is not None
    assert first.digest == second.digest != third.digest
    assert (first.source, first.time_ms) == ("export here", DAY_MS)


def test_origin_may_be_missing_but_not_damaged(tmp_path: Path) -> None:
    assert read_origin(tmp_path) is None
    install(MasterState(), tmp_path, "m1")
    (tmp_path / "raft" / FILE).write_bytes(b"{")
    with pytest.raises(StorageCorrupt, match="Copy it from another master"):
        read_origin(tmp_path)

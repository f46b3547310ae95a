"""Tests of the rules by which a master rejects a cluster.ini or a peer's disk."""

from pathlib import Path

import msgspec
import pytest

from dfs.errors import ConfigError, StorageCorrupt
from dfs.raft.storage.identity import FILE, Identity
from dfs.raft.wire import Introduction, Refusal

MASTERS = ("m1", "m2", "m3")


def identity(directory: Path, *listed: str, is_member: bool = True) -> Identity:
    return Identity(directory, "m1", listed or MASTERS, is_member=is_member, fsync=False)


def introduction_of(
    disk: str, generation: int = 0, *, term: int = 5, last: int = 50, is_member: bool = True, **masters: tuple[int, str]
) -> Introduction:
    return Introduction(term, last, disk, generation, is_member, 2, masters)


@pytest.mark.parametrize("listed", [("m1", "m2"), ("m1",), ("m1", "m2", "m4")])
def test_member_rejects_a_config_that_omits_a_known_master(listed: tuple[str, ...], tmp_path: Path) -> None:
    identity(tmp_path).check_listed()
    with pytest.raises(ConfigError, match=r"lacks \[master:m.*Restore the missing sections"):
        identity(tmp_path, *listed).check_listed()


@pytest.mark.parametrize(
    ("had", "wanted", "fits"), [(1, 2, 0), (1, 3, 0), (2, 3, 1), (3, 4, 1), (3, 5, 1), (3, 6, 0), (3, 7, 0)]
)
def test_config_may_add_masters_while_the_old_ones_are_a_quorum(
    had: int, wanted: int, fits: int, tmp_path: Path
) -> None:
    names = [f"m{number}" for number in range(1, wanted + 1)]
    identity(tmp_path, *names[:had])
    again = identity(tmp_path, *names)
    if fits:
        again.check_listed()
        identity(tmp_path, *names[:had]).check_listed()  # a name that never connected may be a typo, and can be removed
        again.record_disk("m4" if had == 3 else "m3", introduction_of("d4"))
        with pytest.raises(ConfigError, match="lacks"):
            identity(tmp_path, *names[:had]).check_listed()
    else:
        with pytest.raises(ConfigError, match="dfs admin add-master" if had == 1 else "two at most"):
            again.check_listed()


def test_joining_master_accepts_any_config(tmp_path: Path) -> None:
    identity(tmp_path)
    identity(tmp_path, "m1", "m9", is_member=False).check_listed()


def test_damaged_identity_file_is_rejected_with_advice(tmp_path: Path) -> None:
    (tmp_path / FILE).write_bytes(b"{}")
    with pytest.raises(StorageCorrupt, match="move this file away"):
        identity(tmp_path)


@pytest.mark.guarantee("Operator errors do not split the cluster")
def test_replaced_disk_is_rejected_even_after_a_restart(tmp_path: Path) -> None:
    first = identity(tmp_path)
    first.record_disk("m3", introduction_of("old"))
    assert first.refusal("m3", introduction_of("old")) is None
    assert first.refusal("m3", introduction_of("new", is_member=False)) is None, "an empty disk may join"
    first.record_disk("m3", introduction_of("new"))
    refusal = identity(tmp_path).refusal("m3", introduction_of("old"))
    assert refusal is not None
    assert "was replaced" in refusal[1]
    assert identity(tmp_path).refusal("m3", introduction_of("new")) is None


def test_disk_behind_its_acknowledgements_is_rejected_as_rolled_back(tmp_path: Path) -> None:
    known = identity(tmp_path)
    known.record_disk("m2", introduction_of("d2"))
    known.seen["m2"] = (5, 40)
    for now in ((5, 40), (5, 41), (6, 3)):
        assert known.refusal("m2", introduction_of("d2", term=now[0], last=now[1])) is None, "the log has not gone back"
    for now in ((5, 39), (4, 90)):
        refusal = known.refusal("m2", introduction_of("d2", term=now[0], last=now[1]))
        assert refusal is not None
        assert refusal[0] is Refusal.SET_BACK
    known.save()
    assert identity(tmp_path).refusal("m2", introduction_of("d2", term=5, last=39)) is not None, (
        "the position is persisted"
    )
    assert known.refusal("m2", introduction_of("d2", term=1, last=1, is_member=False)) is None, (
        "a joining master is exempt"
    )


def test_rollback_is_detected_although_the_term_has_increased(tmp_path: Path) -> None:
    """The rolled-back master first connected to a peer that remembers less of its log."""
    known = identity(tmp_path)
    before = msgspec.structs.replace(introduction_of("d2", term=4, last=61), run=7)
    known.record_disk("m2", before)
    known.seen["m2"] = (4, 61)
    now = msgspec.structs.replace(introduction_of("d2", term=6, last=58), run=8, begun=(4, 58))
    refusal = known.refusal("m2", now)
    assert refusal is not None
    assert refusal[0] is Refusal.SET_BACK
    same = msgspec.structs.replace(now, run=7)
    assert known.refusal("m2", same) is None, "a running process may truncate entries that a newer leader lacks"
    intact = msgspec.structs.replace(now, begun=(4, 61))
    assert known.refusal("m2", intact) is None
    known.record_process("m2", intact)
    known.seen["m2"] = (6, 58)
    assert known.refusal("m2", intact) is None, "a process's later progress is not compared with its own start"


def test_copy_learns_disk_ids_from_members(tmp_path: Path) -> None:
    copied = identity(tmp_path)
    copied.record_disk("m3", introduction_of("old"))
    disk = copied.disk
    copied.reset_disk_id()
    assert copied.disk != disk
    again = identity(tmp_path, is_member=False)
    assert again.refusal("m3", introduction_of("new")) is None, "the copy's disk IDs may be outdated"
    again.merge_disk_ids(introduction_of("d2", m1=(1, disk), m3=(2, "new")))
    assert again.refusal("m3", introduction_of("old", 1)) is not None
    assert again.refusal("m3", introduction_of("new", 2)) is None
    assert again.generation == 2, "its previous disk was generation 1"


def test_replaced_master_cannot_mislead_a_joining_master(tmp_path: Path) -> None:
    """The replaced master was powered off before the others got their current disks, and connects first."""
    joining = identity(tmp_path, is_member=False)
    old = introduction_of("old m2", 1, m3=(1, "old m3"))
    joining.record_disk("m2", old)
    joining.merge_disk_ids(old)
    assert joining.refusal("m3", introduction_of("m3 of today", 2)) is None
    assert joining.refusal("m2", introduction_of("m2 of today", 2)) is None
    joining.merge_disk_ids(introduction_of("m3 of today", 2, m2=(2, "m2 of today")))
    assert joining.is_replaced("m2", old)


def test_joining_master_requires_all_masters_in_its_config(tmp_path: Path) -> None:
    refusal = identity(tmp_path, is_member=False).refusal("m2", introduction_of("d2", m5=(1, "d5")))
    assert refusal is not None
    assert "lacks [master:m5]" in refusal[1]


def test_config_may_grow(tmp_path: Path) -> None:
    identity(tmp_path)
    content = msgspec.json.decode((tmp_path / FILE).read_bytes())
    (tmp_path / FILE).write_bytes(msgspec.json.encode(content | {"of_a_later_version": 1}))
    assert identity(tmp_path).disk == content["disk"]


def test_only_a_peer_that_knows_a_later_disk_shows_that_this_one_was_replaced(tmp_path: Path) -> None:
    own = identity(tmp_path)
    own.generation = 2
    assert own.is_replaced_for(introduction_of("d2", m1=(3, "later")))
    assert not own.is_replaced_for(introduction_of("d2", m1=(1, "earlier")))
    assert not own.is_replaced_for(introduction_of("d2", m1=(3, own.disk)))
    assert not own.is_replaced_for(introduction_of("d2", is_member=False, m1=(3, "later")))
    assert not own.is_replaced_for(introduction_of("d2"))

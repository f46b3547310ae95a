"""Tests of the rules for membership changes, and of the configurations in the log and in checkpoints."""

from pathlib import Path

import msgspec
import pytest

from dfs.errors import Conflict, LimitExceeded, NotFound
from dfs.raft.change_plan import LeadershipTransfer, MemberChange, PeerReport, Wait, next_step
from dfs.raft.configuration import Configuration, Member
from dfs.raft.storage.checkpoint import CheckpointHead, read_frames, verify_checkpoint, write_checkpoint
from dfs.raft.storage.identity import FILE, Identity
from dfs.raft.wire import Introduction

ADD = MemberChange("add", "m4", "m4:1", "m4:2")


def cluster(count: int, version: int = 5) -> Configuration:
    return Configuration(version, tuple(Member(f"m{n}", f"m{n}:1", f"m{n}:2") for n in range(1, count + 1)))


def up(*numbers: int) -> dict[str, PeerReport]:
    return {f"m{number}": PeerReport(f"disk{number}") for number in numbers}


def applied(current: Configuration, change: MemberChange, peers: dict[str, PeerReport]) -> Configuration:
    step = next_step(current, change, "m1", peers)
    assert isinstance(step, Configuration), step
    assert step.version == current.version + 1
    return step


def test_new_master_votes_only_after_it_has_caught_up() -> None:
    recorded = applied(cluster(3, version=0), ADD, up(1, 2, 3))
    assert recorded.members == cluster(3).members
    learner = applied(recorded, ADD, up(1, 2, 3))
    assert learner.replicas == ("m1", "m2", "m3")
    assert isinstance(next_step(learner, ADD, "m1", up(1, 2, 3)), Wait)
    empty = up(1, 2, 3) | {"m4": PeerReport("disk4", may_vote=False)}
    bound = applied(learner, ADD, empty)
    assert (bound.voters, bound.replicas[-1]) == (("m1", "m2", "m3"), "m4")
    assert isinstance(next_step(bound, ADD, "m1", empty), Wait)
    assert isinstance(next_step(bound, ADD, "m1", up(1, 2, 3) | {"m4": PeerReport("disk4", lag=1)}), Wait)
    done = applied(bound, ADD, up(1, 2, 3, 4))
    assert done.voters == ("m1", "m2", "m3", "m4")
    assert next_step(done, ADD, "m1", up(1, 2)) is None


def test_master_with_state_of_its_own_is_not_added() -> None:
    with pytest.raises(Conflict, match="another cluster"):
        next_step(applied(cluster(3), ADD, up(1, 2, 3)), ADD, "m1", up(1, 2, 3, 4))


@pytest.mark.guarantee("Masters change without an outage")
@pytest.mark.parametrize("version", [0, 5])
def test_removal_that_would_lose_the_quorum_is_refused(version: int) -> None:
    with pytest.raises(Conflict, match=r"would lose the quorum: 2 of the 2 masters m1, m3 .* cannot reach m3"):
        next_step(cluster(3, version), MemberChange("remove", "m2"), "m1", up(1, 2))
    with pytest.raises(Conflict, match="only voting master"):
        next_step(cluster(1, version), MemberChange("remove", "m1"), "m1", up(1))


def test_removal_can_be_repeated_but_a_mistyped_name_is_an_error() -> None:
    remove = MemberChange("remove", "m3")
    smaller = applied(cluster(3), remove, up(1, 2))
    assert next_step(smaller, remove, "m1", up(1, 2)) is None
    with pytest.raises(NotFound):
        next_step(smaller, MemberChange("remove", "m33"), "m1", up(1, 2))


def test_leader_hands_over_before_its_removal() -> None:
    assert next_step(cluster(5), MemberChange("remove", "m1"), "m1", up(1, 2, 4, 5)) == LeadershipTransfer(
        ("m2", "m4", "m5")
    )


def test_only_the_joining_voter_itself_can_be_removed() -> None:
    peers = up(1, 2, 3) | {"m4": PeerReport("new", may_vote=False)}
    assert isinstance(next_step(cluster(5), MemberChange("remove", "m5"), "m1", peers), Wait)
    assert "m4" not in applied(cluster(5), MemberChange("remove", "m4"), peers).voters


def test_conflicting_addresses_and_too_many_masters_are_refused() -> None:
    with pytest.raises(Conflict, match="belongs to master m2"):
        next_step(cluster(3), MemberChange("move", "m3", "x:1", "m2:1"), "m1", up(1, 2, 3))
    with pytest.raises(Conflict, match="move-master"):
        next_step(cluster(3), MemberChange("add", "m3", "x:1", "x:2"), "m1", up(1, 2, 3))
    with pytest.raises(LimitExceeded):
        next_step(cluster(9), MemberChange("add", "m10", "x:1", "x:2"), "m1", up(1))


def test_nothing_new_is_stored_or_sent_without_a_change(tmp_path: Path) -> None:
    entries = (b"\x01", 1, 1), (b"\x01", 2, 1)
    write_checkpoint(tmp_path / "plain", CheckpointHead(*entries), [], fsync=False)
    assert list(read_frames(tmp_path / "plain")) == [msgspec.msgpack.encode(entries)]
    write_checkpoint(tmp_path / "changed", CheckpointHead(*entries, cluster(2)), [], fsync=False)
    assert verify_checkpoint(tmp_path / "changed").configuration == cluster(2)
    Identity(tmp_path, "m1", ("m1", "m2"), is_member=True, fsync=False)
    assert list(msgspec.json.decode((tmp_path / FILE).read_bytes())) == ["format", "disk", "generation", "masters"]


def test_config_file_need_not_list_a_master_that_a_change_added(tmp_path: Path) -> None:
    """A master may record the new master's disk before its own log has the change."""
    listed = "m1", "m2", "m3"
    Identity(tmp_path, "m1", listed, is_member=True, fsync=False).record_disk(
        "m4", Introduction(0, 1, "d4", 0, False, 3, {})
    )
    Identity(tmp_path, "m1", listed, is_member=True, fsync=False).check_listed()

"""The safety limits of `dfs chaos` allow a fault only if all metadata and data stay available."""

from dataclasses import replace
from typing import Any

import msgspec
import pytest

from dfs.admin.chaos.guard import (
    SINGLE_S_MAX,
    STATUS_AGE_S_MAX,
    UNRESPONSIVE_S_MAX,
    ClusterView,
    LeastReplicated,
    MasterView,
    ServerView,
    health_problems,
    reason_to_abort,
    reason_to_delay,
    refusals,
    view_of,
)
from dfs.admin.chaos.scenario import KINDS, Fault
from dfs.errors import ConnectionFailed, DeadlineExceeded
from dfs.health.observation import Observation, UnresponsiveMaster
from dfs.net.messages import ErasureStatus, GroupCount
from dfs.net.parts import DiskReport, MasterStatus, SpaceStatus
from dfs.rules.feature_level import LEVEL
from dfs.testing.memory_client import healthy_status

SERVERS = tuple(ServerView(f"c{n}", "alive") for n in (1, 2, 3, 4))
MASTERS = (MasterView("m1", "leader"), MasterView("m2", "follower"), MasterView("m3", "follower"))
HEALTHY = ClusterView(1.0, MASTERS, SERVERS, replication=3)
NO_SPACE = SpaceStatus(0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0)
STRONG = LeastReplicated("/f", 3)


def fault(kind: str, count: int = 1) -> Fault:
    return Fault(1.0, 2.0, KINDS[kind], 0.5, count)


def server(name: str, state: str, mode: str = "") -> tuple[ServerView, ...]:
    return tuple(ServerView(name, state, mode) if one.name == name else one for one in SERVERS)


def master(name: str, role: str, unresponsive_s: float = 0.0) -> tuple[MasterView, ...]:
    return tuple(MasterView(name, role, unresponsive_s) if one.name == name else one for one in MASTERS)


def observed(
    masters: tuple[MasterView, ...] = MASTERS,
    *,
    c2: dict[str, Any] | None = None,
    space: dict[str, int] | None = None,
    error: DeadlineExceeded | None = None,
    **changes: Any,
) -> ClusterView:
    """Return the view of a cluster with these changes to server c2, its space figures and its status."""
    status = healthy_status(msgspec.structs.replace(NO_SPACE, **space or {}))
    servers = tuple(msgspec.structs.replace(it, **c2 or {}) if it.info.name == "c2" else it for it in status.servers)
    seen = Observation(
        [MasterStatus(it.name, it.role, 1, 9, 9, "m1", "1.0", 60.0, level=LEVEL) for it in masters if it.role],
        [UnresponsiveMaster(it.name, "127.0.0.1:1", ConnectionFailed("refused")) for it in masters if not it.role],
        msgspec.structs.replace(status, **{"servers": servers, **changes}),
        error,
    )
    return view_of(1.0, seen, {it.name: it.unresponsive_s for it in masters})


def coded(*groups: tuple[str, int]) -> ClusterView:
    """Return the view of a cluster whose erasure groups have these codes and can lose this many servers."""
    return observed(erasure=ErasureStatus(1, tuple(GroupCount(code, losses, 1, 1, 1) for code, losses in groups)))


def test_weakest_erasure_group_limits_the_server_faults() -> None:
    kinds, mixed = [KINDS["kill-server"]], coded(("4+2", 2), ("2+1", 1))
    assert refusals(coded(("4+2", 2)), kinds, 2, STRONG) == refusals(mixed, kinds, 1, STRONG) == []
    assert "2+1 survives the loss of 1 chunk server, not 2" in refusals(mixed, kinds, 2, STRONG)[0]
    assert refusals(mixed, [KINDS["kill-leader"]], 2, STRONG) == []
    assert not reason_to_delay(mixed, fault("kill-server"), ["c1"], (), 2)
    assert "2+1" in reason_to_delay(mixed, fault("kill-server", 2), ["c1", "c2"], (), 2)


def test_group_without_redundancy_aborts_unless_the_faults_explain_it() -> None:
    for code, faulted, aborts in (("2+1", ["c1"], False), ("2+1", [], True), ("4+2", ["c1"], True)):
        view = replace(coded((code, 0)), single=1, single_s=SINGLE_S_MAX + 1)
        assert bool(reason_to_abort(view, faulted, 1)) is aborts


def test_slow_server_does_not_delay_a_fault() -> None:
    assert health_problems(observed(c2={"state": "slow"})) == []


def test_cluster_without_its_metadata_is_refused() -> None:
    assert refusals(observed(), KINDS.values(), 1, STRONG) == []
    assert "disks are missing" in refusals(observed(stray_count=9), KINDS.values(), 1, STRONG)[0]


def test_healthy_cluster_allows_every_fault() -> None:
    assert refusals(HEALTHY, KINDS.values(), 1, STRONG) == []
    assert [
        reason_to_delay(HEALTHY, fault(kind), ["m1" if "server" not in kind else "c1"], (), 1) for kind in KINDS
    ] == [""] * len(KINDS)
    assert reason_to_abort(HEALTHY, (), 1) == ""


@pytest.mark.parametrize(
    ("view", "words"),
    [
        (observed(master("m3", "", 0.1)), "m3 does not answer"),
        (observed(master("m3", "joining")), "m3 is joining"),
        (observed(master("m3", "candidate")), "not agreed on a leader"),
        (observed(master("m1", "follower")), "not agreed on a leader"),
        (observed(c2={"state": "late"}), "c2 is late"),
        (observed(c2={"mode": "draining"}), "mode draining"),
        (observed(c2={"mode": "maintenance"}), "mode maintenance"),
        (observed(c2={"probe_failure": "connection"}), "cannot be reached"),
        (observed(c2={"disks": (DiskReport("/d", 0, 0, 0, "failed"),)}), "disk"),
        (observed(servers=()), "no chunk server"),
        (observed(space={"under_replicated_live": 1}), "under-replicated"),
        (observed(space={"missing": 2}), "without any live replica"),
        (observed(error=DeadlineExceeded("timed out")), "leader does not respond"),
    ],
)
def test_unhealthy_cluster_is_refused(view: ClusterView, words: str) -> None:
    assert any(words in found for found in refusals(view, [KINDS["kill-leader"]], 1, STRONG))
    assert reason_to_delay(view, fault("kill-server"), ["c1"], (), 1) != ""


def test_run_that_risks_the_last_replica_or_the_quorum_is_refused() -> None:
    servers, masters = [KINDS["kill-server"]], [KINDS["kill-leader"]]
    assert "setrep" in refusals(HEALTHY, servers, 1, LeastReplicated("/precious", 1))[0]
    assert refusals(HEALTHY, masters, 1, LeastReplicated("/precious", 1)) == []
    assert "replication 3" in refusals(HEALTHY, servers, 3, STRONG)[0]
    assert refusals(HEALTHY, servers, 2, STRONG) == []
    alone = replace(HEALTHY, masters=MASTERS[:1])
    assert "quorum" in refusals(alone, masters, 1, STRONG)[0]
    assert refusals(alone, servers, 1, STRONG) == []
    pair = replace(HEALTHY, masters=MASTERS[:2])
    assert "quorum" in refusals(pair, masters, 1, STRONG)[0]


def test_nouns_agree_with_their_numbers() -> None:
    alone = observed(MASTERS[:1], space={"missing": 1, "under_replicated_live": 1})
    assert refusals(alone, [KINDS["kill-leader"]], 1, STRONG) == [
        "1 chunk without any live replica",
        "1 chunk under-replicated",
        "a cluster with 1 master loses its quorum if one fails; use --fault to select chunk server faults only",
    ]
    assert reason_to_abort(replace(HEALTHY, missing=2), (), 1) == "2 chunks have no live replica"
    assert (
        "a chunk with 1 live replica: losing 1 server"
        in refusals(HEALTHY, [KINDS["kill-server"]], 1, LeastReplicated("/precious", 1))[0]
    )


def test_only_one_master_is_down_at_a_time() -> None:
    view = replace(HEALTHY, masters=master("m2", "", 0.2))
    assert "more than one master" in reason_to_delay(view, fault("kill-leader"), ["m1"], {"m2"}, 1)
    assert reason_to_delay(view, fault("kill-server"), ["c1"], {"m2"}, 1) == "", "a chunk server fault may overlap it"


def test_servers_down_limit_is_enforced() -> None:
    view = replace(HEALTHY, servers=server("c1", "dead"))
    assert reason_to_delay(view, fault("kill-server"), ["c2"], {"c1"}, 1) != ""
    assert reason_to_delay(view, fault("kill-server"), ["c2"], {"c1"}, 2) == ""
    assert reason_to_delay(HEALTHY, fault("kill-server", 2), ["c2", "c3"], (), 1) != ""


def test_no_server_fault_while_a_chunk_awaits_repair() -> None:
    faulted = replace(HEALTHY, servers=server("c1", "dead"), under_replicated=5)
    assert reason_to_delay(faulted, fault("pause-server"), ["c2"], {"c1"}, 2) != ""
    assert reason_to_delay(faulted, fault("kill-leader"), ["m1"], {"c1"}, 2) == "", "masters hold no chunks"
    assert reason_to_delay(replace(HEALTHY, single=1), fault("pause-server"), ["c2"], (), 1) != ""


@pytest.mark.parametrize(
    ("view", "faulted"),
    [
        (replace(HEALTHY, masters=master("m3", "", UNRESPONSIVE_S_MAX + 1)), ("m2",)),
        (replace(HEALTHY, status_age_s=STATUS_AGE_S_MAX + 1), ()),
        (replace(HEALTHY, missing=1), ("c1",)),
        (replace(HEALTHY, servers=server("c2", "dead")), ("c1",)),
        (replace(HEALTHY, servers=server("c2", "alive", "draining")), ()),
        (replace(HEALTHY, single=3, single_s=SINGLE_S_MAX + 1), ("c1",)),
        (HEALTHY, ("c1", "c2")),
    ],
)
def test_unplanned_failure_aborts_the_run(view: ClusterView, faulted: tuple[str, ...]) -> None:
    assert reason_to_abort(view, faulted, 1) != ""


@pytest.mark.parametrize(
    ("view", "faulted"),
    [
        (replace(HEALTHY, masters=master("m3", "", UNRESPONSIVE_S_MAX + 9)), ("m3",)),
        (replace(HEALTHY, masters=master("m3", "", UNRESPONSIVE_S_MAX - 1)), ()),
        (replace(HEALTHY, masters=master("m1", "", 3.0), status_age_s=3.0), ("m1",)),
        (replace(HEALTHY, servers=server("c1", "dead"), under_replicated=9), ("c1",)),
        (replace(HEALTHY, servers=server("c2", "late")), ()),
        (replace(HEALTHY, single=3, single_s=SINGLE_S_MAX - 1), ("c1",)),
    ],
)
def test_injected_faults_and_brief_delays_do_not_abort_the_run(view: ClusterView, faulted: tuple[str, ...]) -> None:
    assert reason_to_abort(view, faulted, 1) == ""


def test_single_replica_is_expected_at_replication_two_with_a_server_down() -> None:
    view = replace(HEALTHY, replication=2, servers=server("c1", "dead"), single=7, single_s=SINGLE_S_MAX + 1)
    assert reason_to_abort(view, {"c1"}, 1) == ""
    assert reason_to_abort(view, (), 1) != ""


def test_health_check_ignores_only_faulted_nodes() -> None:
    view = observed(master("m2", "", 1.0), c2={"state": "dead"}, space={"under_replicated_live": 4})
    assert health_problems(view, {"c2", "m2"}) == []
    assert health_problems(view, {"c2"}) == ["master m2 does not answer"]

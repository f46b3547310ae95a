"""The safety limits of `dfs chaos` allow a fault only if all metadata and data stay available."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dfs.chaos.guard import (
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
)
from dfs.chaos.scenario import KINDS, Fault

SERVERS = tuple(ServerView(f"c{n}", "alive") for n in (1, 2, 3, 4))
MASTERS = (MasterView("m1", "leader"), MasterView("m2", "follower"), MasterView("m3", "follower"))
HEALTHY = ClusterView(1.0, MASTERS, SERVERS, replication=3)
STRONG = LeastReplicated("/f", 3)


def fault(kind: str, count: int = 1) -> Fault:
    return Fault(1.0, 2.0, KINDS[kind], 0.5, count)


def server(name: str, state: str, mode: str = "") -> tuple[ServerView, ...]:
    return tuple(ServerView(name, state, mode) if one.name == name else one for one in SERVERS)


def master(name: str, role: str, unresponsive_s: float = 0.0) -> tuple[MasterView, ...]:
    return tuple(MasterView(name, role, unresponsive_s) if one.name == name else one for one in MASTERS)


def test_healthy_cluster_allows_every_fault() -> None:
    assert refusals(HEALTHY, KINDS.values(), 1, STRONG) == []
    assert [
        reason_to_delay(HEALTHY, fault(kind), ["m1" if "server" not in kind else "c1"], (), 1) for kind in KINDS
    ] == [""] * len(KINDS)
    assert reason_to_abort(HEALTHY, (), 1) == ""


@pytest.mark.parametrize(
    ("view", "words"),
    [
        (replace(HEALTHY, masters=master("m3", "", 0.1)), "m3 does not respond"),
        (replace(HEALTHY, masters=master("m3", "joining")), "m3 is joining"),
        (replace(HEALTHY, masters=master("m1", "follower")), "no leader"),
        (replace(HEALTHY, servers=server("c2", "late")), "c2 is late"),
        (replace(HEALTHY, servers=server("c2", "alive", "draining")), "mode draining"),
        (replace(HEALTHY, servers=server("c2", "alive", "maintenance")), "mode maintenance"),
        (replace(HEALTHY, servers=(ServerView("c1", "alive", has_bad_disk=True),)), "disk"),
        (replace(HEALTHY, servers=()), "no chunk server"),
        (replace(HEALTHY, under_replicated=1), "under-replicated"),
        (replace(HEALTHY, missing=2), "no live replica"),
        (replace(HEALTHY, status_age_s=0.5), "leader does not respond"),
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
    alone = replace(HEALTHY, masters=MASTERS[:1], missing=1, under_replicated=1)
    assert refusals(alone, [KINDS["kill-leader"]], 1, STRONG) == [
        "1 chunk has no live replica",
        "1 chunk is under-replicated",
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
    view = replace(HEALTHY, servers=server("c1", "dead"), masters=master("m2", "", 1.0))
    assert health_problems(view, {"c1", "m2"}) == []
    assert health_problems(view, {"c1"}) == ["master m2 does not respond"]

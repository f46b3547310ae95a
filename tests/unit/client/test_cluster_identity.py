"""Which master's word a client takes for the identity of its cluster."""

from types import SimpleNamespace

import pytest

from dfs.client.rpc import cluster_identity
from dfs.client.rpc.cluster_identity import ClusterIdentity
from dfs.errors import ConnectionFailed, NoQuorum
from dfs.net import messages as m
from dfs.net.parts import MasterStatus


def test_only_the_first_leader_sets_the_identity():
    saved = []
    identity = ClusterIdentity(0, saved.append)
    for role, number in (("candidate", 1), ("leader", 0), ("leader", 2), ("leader", 3)):
        identity.learn(m.GetMasterStatusReply(MasterStatus("m1", role, 1, 1, 1, "", "0", 0.0), "test", None, number))
    assert saved == [2]


def test_a_warning_about_an_empty_master_does_not_hide_that_of_a_recreated_cluster(monkeypatch):
    identity, reasons = ClusterIdentity(1, print), []
    monkeypatch.setattr(
        cluster_identity, "log", SimpleNamespace(warning=lambda _, reason, **__: reasons.append(reason))
    )
    for number, error in ((0, NoQuorum), (2, ConnectionFailed)) * 2:
        reply = m.GetMasterStatusReply(MasterStatus("m1", "leader", 1, 1, 1, "", "0", 0.0), "test", None, number)
        monkeypatch.setattr(cluster_identity, "exchange", lambda *_, reply=reply: reply)
        with pytest.raises(error):
            identity.verify(SimpleNamespace(address="m1:7000"), None)
    assert ["recreated" in reason for reason in reasons] == [False, True]

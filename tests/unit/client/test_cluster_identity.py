"""Which master's word a client takes for the identity of its cluster."""

from dfs.client.rpc.cluster_identity import ClusterIdentity
from dfs.net import messages as m
from dfs.net.parts import MasterStatus


def test_only_the_first_leader_sets_the_identity():
    saved = []
    identity = ClusterIdentity(0, saved.append)
    for role, number in (("candidate", 1), ("leader", 0), ("leader", 2), ("leader", 3)):
        identity.learn(m.GetMasterStatusReply(MasterStatus("m1", role, 1, 1, 1, "", "0", 0.0), "test", None, number))
    assert saved == [2]

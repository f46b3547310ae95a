"""The protection line states what the chunks and the metadata survive together."""

import dataclasses

import pytest
from msgspec.structs import replace

from dfs.health.observation import Observation
from dfs.health.survival import survival
from dfs.net import messages as m
from dfs.net.parts import MasterStatus, ProtectionStatus, ServerInfo, ServerStatus, SpaceStatus
from dfs.rules.addresses import RACK_UNSET
from dfs.rules.feature_level import LEVEL

pytestmark = pytest.mark.guarantee("Healthy means protected")
MACHINES = ProtectionStatus(2, 1, domain_kind="machine")
RACKS = ProtectionStatus(2, 1)
ONE_DISK = ProtectionStatus(2, 1, is_one_machine=True, disk_losses=0)
SURVIVES = "All data survives the loss of"
FAILS = "The cluster does not survive the loss of"
MOST_MASTERS = f"{FAILS} the machine with most masters. {SURVIVES} 2 servers or 1 master."
ON_ONE_DISK = (
    "All copies are on one machine. The loss of a disk can destroy data. "
    "All data survives a stop of 2 servers or 1 master."
)


def observed(protection, hosts, *, kernels="", down=0, replication=3):
    """The masters are on `hosts`. Machines x and y are in one rack, z and w in their own, and v has no chunk server."""
    members = [m.MasterMember(f"m{n}", f"{host}:{n}", "") for n, host in enumerate(hosts, 1)]
    masters = [
        MasterStatus(it.name, "follower", 1, 1, 1, "m1", "", 1.0, boot_id=kernels[n : n + 1], level=LEVEL)
        for n, it in enumerate(members[down:])
    ]
    servers = tuple(
        ServerStatus(ServerInfo(host.encode(), host, f"{host}:9", "", True), "alive", 0, 0, 0, 0, (), domain=domain)
        for host, domain in zip("xyzw", "aabc", strict=True)
    )
    cluster = m.GetClusterStatusReply(servers, SpaceStatus(*[0] * 12), replication, 1, protection=protection)
    return Observation(masters=masters, members=m.MemberList(0, tuple(members)), cluster=cluster)


def test_containers_that_mask_the_boot_id_qualify_the_promise_of_a_machine():
    def masked(rack):
        seen = observed(MACHINES, "xyz")
        first, *rest = seen.cluster.servers
        first = replace(first, info=replace(first.info, rack=rack), has_masked_boot_id=True)
        return survival(dataclasses.replace(seen, cluster=replace(seen.cluster, servers=(first, *rest))))

    assert masked(RACK_UNSET).text.endswith("That does not hold if the containers of x share a machine with others.")
    assert (masked(RACK_UNSET).machine_losses, masked("host-1").machine_losses) == (None, 1)


@pytest.mark.parametrize(
    ("seen", "text", "machine_losses"),
    [
        (observed(MACHINES, "xyz"), f"{SURVIVES} 2 servers, 1 master or 1 machine.", 1),
        (observed(RACKS, "xzw"), f"{SURVIVES} 2 servers, 1 master or 1 rack.", 1),
        (observed(RACKS, "xyz"), f"{SURVIVES} 2 servers, 1 master, 1 machine or 1 rack without masters.", 1),
        (observed(RACKS, "vzw"), f"{SURVIVES} 2 servers, 1 master, 1 machine or 1 rack without masters.", 1),
        (observed(MACHINES, "x"), f"{FAILS} a master or of its machine. {SURVIVES} 2 servers.", 0),
        (observed(MACHINES, "xyz", down=1), f"{FAILS} a master or of its machine. {SURVIVES} 2 servers.", 0),
        (observed(MACHINES, "xxy"), MOST_MASTERS, 0),
        (observed(RACKS, "xyz", kernels="kkl"), MOST_MASTERS, 0),
        (
            observed(ProtectionStatus(2, 0, domain_kind="machine"), "xyz"),
            f"The loss of a machine can destroy data. {SURVIVES} 2 servers or 1 master.",
            0,
        ),
        (observed(ONE_DISK, "xxx"), ON_ONE_DISK, 0),
        (observed(ONE_DISK, "yzw"), ON_ONE_DISK, 0),
        (
            observed(ProtectionStatus(2, 1, disk_losses=1), "xzw"),
            f"{SURVIVES} 2 servers, 1 disk, 1 master or 1 rack.",
            1,
        ),
    ],
)
def test_a_machine_is_promised_only_if_the_chunks_and_the_masters_survive_it(seen, text, machine_losses):
    found = survival(seen)
    assert (found.text, found.machine_losses) == (text, machine_losses)


def test_a_cluster_that_survives_no_further_loss_says_so():
    text = survival(observed(ProtectionStatus(0, 0), "xyz")).text
    assert text == "The loss of one more chunk server can destroy data."


def test_a_cluster_without_redundant_chunks_still_says_what_it_survives():
    assert (
        survival(observed(ProtectionStatus(), "xyz")).text == "The metadata survives the loss of 1 master or 1 machine."
    )
    single = survival(observed(ProtectionStatus(is_one_machine=True), "x", replication=1))
    assert single == (
        f"Each chunk has one copy. All copies are on one machine. {FAILS} a master or of its machine.",
        0,
        0,
    )


def test_nothing_is_promised_while_data_is_unreadable():
    assert survival(observed(ProtectionStatus(-1, -1), "xyz")) == ("", 1, None)


def test_no_machine_is_promised_without_a_working_quorum():
    assert survival(observed(MACHINES, "xyz", down=2)) == (f"{SURVIVES} 2 servers.", None, None)


def test_single_copies_survive_no_machine():
    assert survival(observed(ProtectionStatus(), "xyz", replication=1)).machine_losses == 0

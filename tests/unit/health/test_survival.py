"""The protection line states what the chunks and the metadata survive together."""

import dataclasses

import pytest
from msgspec.structs import replace

from dfs.health.observation import Observation
from dfs.health.survival import survival
from dfs.net import messages as m
from dfs.net.parts import MasterStatus, ProtectionStatus, ServerInfo, ServerStatus, SpaceStatus
from dfs.rules.addresses import RACK_UNSET

pytestmark = pytest.mark.guarantee("Healthy means protected")
MACHINES = ProtectionStatus(2, 1, domain_kind="machine")
RACKS = ProtectionStatus(2, 1)
ONE_DISK = ProtectionStatus(2, 1, is_one_machine=True, disk_losses=0)
ONE_MACHINE = "the one machine that has all copies"


def observed(protection, hosts, *, kernels="", down=0, replication=3, level=6):
    """The masters are on `hosts`. Machines x and y are in one rack, z and w in their own, and v has no chunk server."""
    members = [m.MasterMember(f"m{n}", f"{host}:{n}", "") for n, host in enumerate(hosts, 1)]
    masters = [
        MasterStatus(it.name, "follower", 1, 1, 1, "m1", "", 1.0, boot_id=kernels[n : n + 1])
        for n, it in enumerate(members[down:])
    ]
    servers = tuple(
        ServerStatus(ServerInfo(host.encode(), host, f"{host}:9", "", True), "alive", 0, 0, 0, 0, (), domain=domain)
        for host, domain in zip("xyzw", "aabc", strict=True)
    )
    cluster = m.GetClusterStatusReply(
        servers, SpaceStatus(*[0] * 12), replication, 1, level=level, protection=protection
    )
    return Observation(masters=masters, members=m.MemberList(0, tuple(members)), cluster=cluster)


def test_containers_that_mask_the_boot_id_qualify_the_promise_of_a_machine():
    def masked(rack):
        seen = observed(MACHINES, "xyz")
        first, *rest = seen.cluster.servers
        first = replace(first, info=replace(first.info, rack=rack), has_masked_boot_id=True)
        return survival(dataclasses.replace(seen, cluster=replace(seen.cluster, servers=(first, *rest))))

    assert masked(RACK_UNSET).text.endswith("1 machine (unless the containers of x share a machine with others)")
    assert (masked(RACK_UNSET).machine_losses, masked("host-1").machine_losses) == (None, 1)


@pytest.mark.parametrize(
    ("seen", "losses", "machine_losses"),
    [
        (observed(MACHINES, "xyz"), "2 servers, 1 master or 1 machine", 1),
        (observed(RACKS, "xzw"), "2 servers, 1 master or 1 rack", 1),
        (observed(RACKS, "xyz"), "2 servers, 1 master, 1 machine or 1 rack without masters", 1),
        (observed(RACKS, "vzw"), "2 servers, 1 master, 1 machine or 1 rack without masters", 1),
        (observed(MACHINES, "x"), "2 servers, but not of a master or its machine", 0),
        (observed(MACHINES, "xyz", down=1), "2 servers, but not of a master or its machine", 0),
        (observed(MACHINES, "xxy"), "2 servers or 1 master, but not of the machine with most masters", 0),
        (observed(RACKS, "xyz", kernels="kkl"), "2 servers or 1 master, but not of the machine with most masters", 0),
        (
            observed(ProtectionStatus(2, 0, domain_kind="machine"), "xyz"),
            "2 servers or 1 master, but not of a machine",
            0,
        ),
        (observed(ONE_DISK, "xxx"), f"2 servers or 1 master, but not of a disk or {ONE_MACHINE}", 0),
        (observed(ONE_DISK, "yzw"), f"2 servers or 1 master, but not of a disk or {ONE_MACHINE}", 0),
        (observed(ProtectionStatus(2, 1, disk_losses=1), "xzw"), "2 servers, 1 disk, 1 master or 1 rack", 1),
    ],
)
def test_a_machine_is_promised_only_if_the_chunks_and_the_masters_survive_it(seen, losses, machine_losses):
    found = survival(seen)
    assert (found.text, found.machine_losses) == (f"all data survives the loss of {losses}", machine_losses)


@pytest.mark.parametrize(
    ("seen", "sentences"),
    [
        (observed(MACHINES, "xyz"), "All data survives the loss of 2 servers, 1 master or 1 machine."),
        (
            observed(ONE_DISK, "xxx"),
            (
                "All copies are on one machine. The loss of a disk can destroy data. "
                "All data survives a stop of 2 servers or 1 master."
            ),
        ),
        (
            observed(MACHINES, "x"),
            (
                "The cluster does not survive the loss of a master or of its machine. "
                "All data survives the loss of 2 servers."
            ),
        ),
        (
            observed(MACHINES, "xxy", level=5),
            (
                "The cluster does not survive the loss of the machine with most masters. "
                "All data survives the loss of 2 servers or 1 master. "
                "Servers that share a machine may go unnoticed until the upgrade is finished."
            ),
        ),
        (
            observed(ProtectionStatus(), "xyz", replication=1),
            "Each chunk has one copy. The metadata survives the loss of 1 master or 1 machine.",
        ),
        (observed(ProtectionStatus(0, 0), "xyz"), "The loss of one more chunk server can destroy data."),
    ],
)
def test_a_terminal_gets_whole_sentences_with_the_warnings_first(seen, sentences):
    assert survival(seen).sentences == sentences


def test_a_cluster_without_redundant_chunks_still_says_what_it_survives():
    assert (
        survival(observed(ProtectionStatus(), "xyz")).text == "the metadata survives the loss of 1 master or 1 machine"
    )
    single = survival(observed(ProtectionStatus(is_one_machine=True), "x", replication=1))
    assert single[:3] == (
        f"each chunk has one copy; the metadata does not survive the loss of a master or {ONE_MACHINE}",
        0,
        0,
    )


def test_nothing_is_promised_while_data_is_unreadable():
    assert survival(observed(ProtectionStatus(-1, -1), "xyz")) == ("", 1, None, "")


def test_no_machine_is_promised_without_a_working_quorum():
    assert survival(observed(MACHINES, "xyz", down=2))[:3] == ("all data survives the loss of 2 servers", None, None)


def test_single_copies_survive_no_machine():
    assert survival(observed(ProtectionStatus(), "xyz", replication=1)).machine_losses == 0


def test_a_machine_is_not_promised_before_the_masters_know_the_kernels():
    found = survival(observed(MACHINES, "xyz", level=5))
    assert (found.text.endswith("until the upgrade is finished)"), found.machine_losses) == (True, None)

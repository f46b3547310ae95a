"""The losses that the chunks and the metadata survive together, as `dfs status` and the dashboard state them. Pure.

dfs.rules.protection measures them.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from dfs.health.checks.masters import is_voting
from dfs.health.observation import Observation
from dfs.net.messages import GetClusterStatusReply
from dfs.net.parts import ProtectionStatus
from dfs.rules.addresses import RACK_UNSET, host_of
from dfs.rules.formatting import count_text, names_text
from dfs.rules.protection import DOMAINS_PROMISED, Layout, Location, machines_of, quorum_losses

# The warnings for those fatal losses of `_losses` that are not simply a disk, a machine or a rack.
_WARNINGS: Final = {
    "a master": "The cluster does not survive the loss of a master or of its machine.",
    "its machine": "",  # always follows "a master"
    "the machine with most masters": "The cluster does not survive the loss of the machine with most masters.",
    "the one machine that has all copies": "All copies are on one machine.",
}


class MetadataLosses(NamedTuple):
    """How many masters, machines or racks may fail before the quorum is lost."""

    masters: int
    machines: int
    racks: int  # 0 if the rack of a master is unknown, because its machine has no chunk server


class Survival(NamedTuple):
    """`machine_losses` covers the chunks and the metadata. It and `master_losses` are None if they are unknown."""

    text: str = ""  # "" if some data is unreadable
    master_losses: int | None = None
    machine_losses: int | None = None


def reported_layout(status: GetClusterStatusReply) -> Layout:
    """Return the failure domains as the leader sees them. Servers count even if they are down."""
    found = {
        it.info.server_id: Location(it.info.server_id, it.domain or it.info.rack, it.machine) for it in status.servers
    }
    staying = [found[it.info.server_id].domain for it in status.servers if it.mode not in ("draining", "drained")]
    return Layout(found, [*Counter(staying).values()], status.protection.topology)


def metadata_losses(seen: Observation) -> MetadataLosses | None:
    """Return the further losses that the masters survive, or None if they are not known to have a quorum."""
    voters = {} if seen.members is None else {it.name: it.address for it in seen.members.members if it.is_voter}
    working = [it for it in seen.masters if it.name in voters and is_voting(seen, it) and not it.excluded]
    if 2 * len(working) <= len(voters):
        return None
    machines = machines_of({voters[it.name]: it.boot_id for it in working})
    domains = {host_of(it.info.address): it.domain for it in seen.servers}
    racks = [domains.get(host_of(address)) for address in machines]
    counts = (quorum_losses(it, len(voters)) for it in (machines.keys(), machines.values(), racks))
    losses = MetadataLosses(*counts)
    return losses if all(racks) else losses._replace(racks=0)


def survival(seen: Observation) -> Survival:
    """Describe the further losses that the cluster survives, and the single ones that it does not."""
    if (cluster := seen.cluster) is None or seen.uses_key:
        return Survival()
    chunks, metadata = cluster.protection, metadata_losses(seen)
    if cluster.space.missing or (chunks.server_losses or 0) < 0:
        return Survival("", metadata and metadata.masters)
    has_singles = bool(chunks.single_copy_count) or cluster.replication == 1
    if (held := chunks.machine_losses) is None:
        held = 0 if has_singles or chunks.is_one_machine else DOMAINS_PROMISED
    machines = None if metadata is None else min(metadata.machines, held)
    subject = "data with redundancy" if has_singles else "all data"
    survived, fatal = _losses(chunks, metadata)
    if chunks.server_losses == 0:
        text = "The loss of one more chunk server can destroy data."
    elif chunks.server_losses is not None:
        text = _sentences(subject, survived, fatal)
    elif metadata is None:
        text = ""
    else:
        text = ("Each chunk has one copy. " if has_singles else "") + _sentences("the metadata", survived, fatal)
    if machines and text and (masked := _masked_nodes(seen)):
        text += f" That does not hold if the containers of {names_text(masked)} share a machine with others."
        machines = None
    return Survival(text, metadata and metadata.masters, machines)


def _masked_nodes(seen: Observation) -> list[str]:
    """Return the nodes whose container hides their machine, and whose place no rack label tells."""
    labelled = {host_of(it.info.address) for it in seen.servers if it.info.rack != RACK_UNSET}
    addresses = {} if seen.members is None else {it.name: it.address for it in seen.members.members}
    masked = [(it.name, addresses.get(it.name, "")) for it in seen.masters if it.has_masked_boot_id]
    masked += [(it.info.name, it.info.address) for it in seen.servers if it.has_masked_boot_id]
    return [name for name, address in masked if not address or host_of(address) not in labelled]


def _losses(chunks: ProtectionStatus, metadata: MetadataLosses | None) -> tuple[list[str], list[str]]:
    """Return the losses that are survived, and those that are not."""
    survived, fatal = list[str](), list[str]()
    if chunks.server_losses is not None:
        survived.append(count_text(chunks.server_losses, "server"))
        if chunks.disk_losses == 0:
            fatal.append("a disk")
        elif chunks.disk_losses is not None and chunks.disk_losses < chunks.server_losses:
            survived.append(count_text(chunks.disk_losses, "disk"))
    if metadata is not None:
        if metadata.masters:
            survived.append(count_text(metadata.masters, "master"))
        else:
            fatal.append("a master")
    if chunks.is_one_machine and (chunks.server_losses is not None or not (metadata and metadata.machines)):
        fatal.append("the one machine that has all copies")
    elif chunks.rack_losses == 0:
        fatal.append(f"a {chunks.domain_kind}")
    elif metadata is None:
        return survived, fatal
    elif not metadata.machines:
        fatal.append("the machine with most masters" if metadata.masters else "its machine")
    elif chunks.server_losses is None or chunks.domain_kind == "machine":
        survived.append("1 machine")
    else:
        survived += ["1 rack"] if metadata.racks else ["1 machine", "1 rack without masters"]
    return survived, fatal


def _sentences(subject: str, survived: Sequence[str], fatal: Sequence[str]) -> str:
    """Return the warnings first. Servers that share a disk can stop, but cannot be lost with their disk."""
    event = "a stop" if "a disk" in fatal else "the loss"
    promises = [f"{subject.capitalize()} survives {event} of {_either(survived)}."] if survived else []
    warnings = [_WARNINGS.get(loss, f"The loss of {loss} can destroy data.") for loss in reversed(fatal)]
    return " ".join(filter(None, [*warnings, *promises]))


def _either(items: Sequence[str]) -> str:
    return " or ".join(filter(None, (", ".join(items[:-1]), items[-1])))

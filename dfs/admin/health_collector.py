"""Collect an `Observation` from a cluster, for the pure checks of dfs.health."""

import contextlib
import enum
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cache
from typing import Final

from dfs.client import DfsClient
from dfs.client.calls.grants import top_directory
from dfs.client.versioning.locks import survey_locks
from dfs.config import ClusterConfig
from dfs.errors import AccessDenied, Conflict, DfsError, NoQuorum, NotFound
from dfs.health.observation import (
    Encryption,
    Observation,
    UnresponsiveMaster,
    is_intentionally_offline,
    is_running,
    may_be_offline,
)
from dfs.net.blocking.stream import SocketStream
from dfs.net.members import with_members
from dfs.net.messages import GetClusterStatusReply, TransportStatus
from dfs.net.parts import MasterStatus
from dfs.net.probes import PROBE_TIMEOUT_S, NodeAnswer
from dfs.paths import ROOT
from dfs.rules.addresses import host_of, is_loopback
from dfs.rules.formatting import count_text, names_text
from dfs.runtime.clock import SYSTEM_CLOCK, Deadline

NODE_TIMEOUT_S: Final = 3.0  # per node; all nodes are queried concurrently
TRANSPORT_TIMEOUT_S: Final = 2.0  # for the replies of all nodes
CONNECTIONS_MAX: Final = 64  # concurrent connection attempts


class Extra(enum.Flag):
    """The optional parts of an observation. Each costs a request to the leader or a connection to every node."""

    NONE = 0
    PROBES = enum.auto()
    ENCRYPTION = enum.auto()
    REPORT = enum.auto()
    SCHEDULES = enum.auto()
    MIRRORS = enum.auto()
    RAFT_PORTS = enum.auto()
    PINGS = enum.auto()
    VERSIONING = enum.auto()
    LOCKS = enum.auto()  # needs VERSIONING; lists files, so it is too costly for periodic sampling
    VERDICT = SCHEDULES | MIRRORS  # the extras that every consumer of the verdict must request
    ALL = PROBES | ENCRYPTION | REPORT | SCHEDULES | MIRRORS | RAFT_PORTS | PINGS | VERSIONING | LOCKS


def observe(
    client: DfsClient,
    config: ClusterConfig | None,
    extras: Extra = Extra.NONE,
    *,
    log_reasons: Mapping[str, str] | None = None,
    pinged: Collection[str] | None = None,
    awaits_election: bool = True,
) -> Observation:
    """Ask each master for its own status and the leader for the cluster's. A failure is a result, not an error.

    `pinged` limits `Extra.PINGS` to these nodes. With `awaits_election`, the request to the leader waits for an
    election among masters that all respond.
    """
    seen = _ask_masters(
        client, Observation(config=config, uses_key=client.access.uses_key, log_reasons=log_reasons or {})
    )
    if any(master.leader for master in seen.masters) or (awaits_election and not seen.unresponsive):
        seen = _ask_leader(client, seen, extras)
    else:
        seen = replace(seen, error=_why_no_leader(seen.masters, seen.unresponsive))
    if config is not None and Extra.PINGS in extras:
        seen = replace(seen, pings=_ping(client, seen, with_members(config, seen.members), pinged))
    if config is not None and Extra.RAFT_PORTS in extras:
        ports = {master.name: master.raft_address for master in with_members(config, seen.members).masters}
        seen = replace(seen, raft_errors=_connect(ports, client.access.proxy))
    if Extra.PROBES in extras:
        seen = replace(seen, probe_failures=_probe(client, seen))
    if seen.cluster is not None and Extra.ENCRYPTION in extras and not client.access.uses_key:
        down = [master.address for master in seen.unresponsive]
        down += [server.info.address for server in seen.servers if server.info.name in seen.probe_failures]
        seen = replace(seen, encryption=ask_encryption(client, config, seen.cluster, down))
    return seen


def _ask_masters(client: DfsClient, seen: Observation) -> Observation:
    names = {} if seen.config is None else {master.address: master.name for master in seen.config.masters}
    begun_ms = SYSTEM_CLOCK.wall_ms()
    answers = client.master_statuses()
    asked_ms = begun_ms, SYSTEM_CLOCK.wall_ms()
    if (members := client.inspection.members()) is not None and members.version:
        names = {member.address: member.name for member in members.members}
    masters = [answer for answer in answers if isinstance(answer, MasterStatus)]
    unresponsive = [
        UnresponsiveMaster(names.get(answer[0], answer[0]), *answer)
        for answer in answers
        if not isinstance(answer, MasterStatus)
    ]
    masters.sort(key=lambda master: master.name)
    unresponsive.sort(key=lambda master: master.name)
    relays = client.inspection.relays()
    return replace(seen, masters=masters, unresponsive=unresponsive, relays=relays, members=members, asked_ms=asked_ms)


def _ask_leader(client: DfsClient, seen: Observation, extras: Extra) -> Observation:
    try:
        cluster = client.cluster_status()
        seen = replace(seen, cluster=cluster)
        if seen.leader is None:  # it may just have been elected, or be reachable only through the relay found now
            seen = _ask_masters(client, seen)
        if Extra.REPORT in extras:
            seen = replace(seen, report=client.inspection.report())
        top = cache(lambda: top_directory(client.grants()) if client.access.uses_key else ROOT)
        if Extra.SCHEDULES in extras:
            with contextlib.suppress(AccessDenied, NotFound):  # a key needs the list right, and its directory
                seen = replace(seen, schedules=[*client.snapshots.schedules(top())])
        if Extra.MIRRORS in extras and not client.access.uses_key:
            seen = replace(seen, mirrors=[*client.snapshots.mirrors()])
        if Extra.VERSIONING in extras and cluster.space.directory_count:
            seen = replace(seen, versioned=[*client.versioning.list(top())])
        if Extra.LOCKS in extras and not client.access.uses_key:
            seen = replace(seen, lock_coverage=survey_locks(client, seen.versioned, seen.now_ms))
            with contextlib.suppress(DfsError):  # empty masters may refuse to list
                seen = replace(seen, keys=client.keys.list())
    except DfsError as error:
        if seen.leader is None and seen.named_leader:  # the followers may have lost that leader meanwhile
            seen = _ask_masters(client, seen)
        return replace(seen, error=error)
    return seen


def _why_no_leader(masters: Sequence[MasterStatus], unresponsive: Sequence[UnresponsiveMaster]) -> DfsError:
    """Return the error that explains why no leader replied; if no master accepted the client, prefer a rejection."""
    refusals = [master.error for master in unresponsive if master.is_refusal]
    if refusals and not masters:
        return refusals[0]
    known = count_text(len(masters) + len(unresponsive), "master")
    return NoQuorum(f"{len(masters)} of {known} {'answers' if len(masters) == 1 else 'answer'} and there is no leader")


def _ping(
    client: DfsClient, seen: Observation, config: ClusterConfig, wanted: Collection[str] | None
) -> dict[str, NodeAnswer]:
    """Ping the nodes of `config`. One that fails gets its configured role, or is omitted if it is meant to be down.

    A leader that is reached through a relay is omitted too, because its reply would not show that it is reachable.
    """
    nodes = {name: node.address for name, node in config.nodes.items() if wanted is None or name in wanted}
    masters = {master.name for master in config.masters}
    excused = {server.info.name for server in seen.servers if is_intentionally_offline(server)}
    return {
        name: answer if answer.error is None else replace(answer, role="master" if name in masters else "chunk")
        for name, answer in zip(nodes, client.inspection.ping(nodes.values(), NODE_TIMEOUT_S), strict=True)
        if (answer.error is None or name not in excused) and answer.address not in seen.relays
    }


def _probe(client: DfsClient, seen: Observation) -> dict[str, str]:
    """Probe the chunk servers that the leader considers usable and that have not just failed a ping."""
    failed = {name for name, answer in seen.pings.items() if answer.error is not None}
    usable = [it for it in seen.servers if is_running(it) and not (may_be_offline(it) or it.probe_failure)]
    addresses = {server.info.name: server.info.address for server in usable if server.info.name not in failed}
    return client.inspection.probe(addresses, PROBE_TIMEOUT_S)


def _connect(addresses: Mapping[str, str], proxy: str) -> dict[str, DfsError]:
    """Try to connect to each address; return the errors by node name."""

    def connect(address: str) -> DfsError | None:
        try:
            SocketStream.connect(address, Deadline.after(NODE_TIMEOUT_S), is_bulk=False, proxy=proxy).close()
        except DfsError as error:
            return error
        return None

    with ThreadPoolExecutor(CONNECTIONS_MAX, "dfs-reach") as executor:
        errors = zip(addresses, executor.map(connect, addresses.values()), strict=True)
        return {name: error for name, error in errors if error is not None}


def node_addresses(client: DfsClient, config: ClusterConfig | None, cluster: GetClusterStatusReply) -> dict[str, str]:
    """Return the addresses of all masters and registered chunk servers, by name."""
    masters = {address: address for address in client.access.masters}
    if (members := client.inspection.members()) is not None and members.version:
        masters = {member.name: member.address for member in members.members}
    elif config is not None:
        masters = {master.name: master.address for master in config.masters}
    return masters | dict(sorted((server.info.name, server.info.address) for server in cluster.servers))


def ask_encryption(
    client: DfsClient, config: ClusterConfig | None, cluster: GetClusterStatusReply, down: Collection[str] = ()
) -> Encryption:
    """Ask all nodes whether they accept plaintext, except unusable chunk servers and the addresses in `down`."""
    nodes = node_addresses(client, config, cluster)
    skipped = {*down, *(it.info.address for it in cluster.servers if it.probe_failure or not is_running(it))}
    asked = {name: address for name, address in nodes.items() if address not in skipped}
    replies = client.inspection.transport(asked, TRANSPORT_TIMEOUT_S)
    known = {name: reply.accepts_plaintext for name, reply in replies.items() if isinstance(reply, TransportStatus)}
    unknown = tuple(name for name in nodes if name not in known)
    return Encryption(tuple(name for name in known if known[name]), unknown, len(nodes))


def check_keys_are_usable(client: DfsClient, config: ClusterConfig | None) -> None:
    """Raise `Conflict` if a node would refuse access keys because it accepts plaintext from the network."""
    cluster = client.cluster_status()
    exposed = {name for name, at in node_addresses(client, config, cluster).items() if not is_loopback(host_of(at))}
    if not exposed:
        return
    if refusing := exposed.intersection(ask_encryption(client, config, cluster).plaintext_nodes):
        raise Conflict(
            f"access keys need encryption, but plaintext is accepted by {names_text(refusing)}; set encrypt = yes "
            "in [cluster] on all machines, then restart the daemons one at a time"
        )

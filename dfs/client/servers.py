"""Administration of chunk servers: decommissioning, maintenance, removal and balancing."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path

from dfs import paths
from dfs.client.rpc.masters import Caller
from dfs.clock import Deadline
from dfs.config import host_of, is_loopback
from dfs.net import messages as m
from dfs.net.parts import ServerStatus

REMOVE_TIMEOUT_S = 300.0  # removal scans the whole chunk map, which is slow in a large cluster


def room(servers: Iterable[ServerStatus]) -> tuple[int, int]:
    """Return (capacity, free) in bytes. A local disk shared by several loopback servers is counted once."""
    rooms: dict[object, tuple[int, int]] = {}
    for server in servers:
        own: dict[object, tuple[int, int]] = {server.info.server_id: (server.capacity, server.free)}
        if server.disks and is_loopback(host_of(server.info.address)):
            disks = [disk for disk in server.disks if disk.capacity]  # skip failed disks
            with contextlib.suppress(OSError):  # the directories may belong to another user
                own = {Path(disk.path).stat().st_dev: (disk.capacity, disk.free) for disk in disks}
        rooms.update(own)
    return sum(capacity for capacity, _ in rooms.values()), sum(free for _, free in rooms.values())


class ServerAdmin(Caller):
    """Administrative operations on chunk servers, available as `DfsClient.servers`. Thread-safe.

    The `name` of a server may also be its ID.
    """

    def decommission(self, name: str, *, is_plan: bool = False, is_cancel: bool = False) -> m.DecommissionServerReply:
        """Start draining a server; raise `Conflict` if the cluster cannot do without it.

        `is_plan` only reports what would happen. `is_cancel` stops the draining.
        """
        return self._ask(m.DecommissionServer(name, is_plan, is_cancel), m.DecommissionServerReply)

    def maintain(self, name: str, duration_s: float) -> m.SetMaintenanceReply:
        """Suspend re-replication of a server's chunks while it is down, for `duration_s`; 0 ends maintenance."""
        return self._ask(m.SetMaintenance(name, duration_s), m.SetMaintenanceReply)

    def remove(self, name: str, *, is_forced: bool = False) -> m.RemoveServerReply:
        """Remove a stopped server. Unless `is_forced`, raise `Conflict` if it holds the only replica of a chunk."""
        self._ask(m.GetClusterStatus(), m.GetClusterStatusReply)  # detect an unresponsive leader before the long wait
        timeout_s = max(self._timeout_s, REMOVE_TIMEOUT_S)
        return self._masters.call(m.RemoveServer(name, is_forced), m.RemoveServerReply, Deadline.after(timeout_s))

    def balance(self, action: str, threshold: float) -> m.BalanceServersReply:
        """Control the balancer. `action` is "plan", "start" or "stop".

        `threshold` is the tolerated spread in disk utilization, as a fraction.
        """
        return self._ask(m.BalanceServers(action, threshold), m.BalanceServersReply)

    def end_tail(self, path: str, *, gives_up: bool = False, is_forced: bool = False) -> m.EndTailReply:
        """Seal the chunk of a file that is open for record append, or with `gives_up` discard that chunk's records.

        Unless `is_forced`, discarding raises `Conflict` while a server may still have the records.
        """
        return self._ask(m.EndTail(paths.normalise(path), gives_up, is_forced), m.EndTailReply)

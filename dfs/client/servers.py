"""What an administrator does with chunk servers: drain, maintenance, removal, balance."""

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

REMOVE_TIMEOUT_S = 300.0  # the map of a large cluster is walked, and each replica dropped


def room(servers: Iterable[ServerStatus]) -> tuple[int, int]:
    """Return bytes in all and free for chunks; a disk of this machine counts once, however many servers are on it."""
    rooms: dict[object, tuple[int, int]] = {}
    for server in servers:
        own: dict[object, tuple[int, int]] = {server.info.server_id: (server.capacity, server.free)}
        if server.disks and is_loopback(host_of(server.info.address)):
            disks = [disk for disk in server.disks if disk.capacity]  # those that have not failed
            with contextlib.suppress(OSError):  # another user's folders
                own = {Path(disk.path).stat().st_dev: (disk.capacity, disk.free) for disk in disks}
        rooms.update(own)
    return sum(capacity for capacity, _ in rooms.values()), sum(free for _, free in rooms.values())


class ServerAdmin(Caller):
    """The chunk servers of one cluster, each by its name or id. Get one from `DfsClient.servers`. Thread-safe."""

    def decommission(self, name: str, *, is_plan: bool = False, is_cancel: bool = False) -> m.DecommissionServerReply:
        """Begin to drain a server (or only plan it, or let it stay); raise `Conflict` when it cannot go."""
        return self._ask(m.DecommissionServer(name, is_plan, is_cancel), m.DecommissionServerReply)

    def maintain(self, name: str, duration_s: float) -> m.SetMaintenanceReply:
        """Do not re-replicate a silent server's chunks for `duration_s`; 0 ends that."""
        return self._ask(m.SetMaintenance(name, duration_s), m.SetMaintenanceReply)

    def remove(self, name: str, *, is_forced: bool = False) -> m.RemoveServerReply:
        """Forget a server that does not run; raise `Conflict` when chunks have their only replica there."""
        self._ask(m.GetClusterStatus(), m.GetClusterStatusReply)  # who does not answer that is silent, not busy
        timeout_s = max(self._timeout_s, REMOVE_TIMEOUT_S)
        return self._masters.call(m.RemoveServer(name, is_forced), m.RemoveServerReply, Deadline.after(timeout_s))

    def balance(self, action: str, threshold: float) -> m.BalanceServersReply:
        """`action`: plan, start or stop; `threshold`: the spread of fills that may be left, as a share."""
        return self._ask(m.BalanceServers(action, threshold), m.BalanceServersReply)

    def end_tail(self, path: str, *, gives_up: bool = False, is_forced: bool = False) -> m.EndTailReply:
        """Seal the open tail of a file, or give its records up; raise `Conflict` while a server may have them."""
        return self._ask(m.EndTail(paths.normalise(path), gives_up, is_forced), m.EndTailReply)

"""Administration of chunk servers: decommissioning, maintenance, removal, balancing, disks and strays."""

import contextlib
from collections.abc import Iterable
from pathlib import Path

import msgspec

from dfs import paths
from dfs.client.rpc.masters import Caller, Progress
from dfs.net import messages as m
from dfs.net.parts import ServerStatus
from dfs.rules.addresses import host_of, is_loopback
from dfs.rules.ids import id_text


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


class StrayCount(msgspec.Struct, frozen=True):
    """The stray replicas that were found or deleted on one chunk server. `server_id` is in hex."""

    name: str
    server_id: str
    began_ms: int  # identifies the state of the masters to which they are strays
    count: int = 0
    size: int = 0
    kept_count: int = 0  # strays that cannot be deleted now
    failure: str = ""  # why the server could not be asked
    lost_tails: tuple[m.LostTail, ...] = ()  # stray tails with records, which are saved as files; not in the counts


class ServerAdmin(Caller):
    """Administrative operations on chunk servers, available as `DfsClient.servers`. Thread-safe.

    The `name` of a server may also be its ID.
    """

    def decommission(self, name: str, *, is_plan: bool = False, is_cancel: bool = False) -> m.DecommissionServerReply:
        """Start draining a server; raise `Conflict` if the cluster cannot do without it.

        `is_plan` only reports what would happen. `is_cancel` stops the draining.
        """
        return self._run_task(m.DecommissionServer(name, is_plan, is_cancel), m.DecommissionServerReply)

    def maintain(self, name: str, duration_s: float) -> m.SetMaintenanceReply:
        """Suspend re-replication of a server's chunks while it is down, for `duration_s`; 0 ends maintenance."""
        return self._run_task(m.SetMaintenance(name, duration_s), m.SetMaintenanceReply)

    def remove(self, name: str, *, is_forced: bool = False, progress: Progress = None) -> m.RemoveServerReply:
        """Remove a stopped server. Unless `is_forced`, raise `Conflict` if some chunk is lost without it."""
        return self._run_task(m.RemoveServer(name, is_forced), m.RemoveServerReply, progress)

    def balance(self, action: str, threshold: float) -> m.BalanceServersReply:
        """Control the balancer. `action` is "plan", "start" or "stop".

        `threshold` is the tolerated spread in disk utilization, as a fraction.
        """
        return self._run_task(m.BalanceServers(action, threshold), m.BalanceServersReply)

    def drain_disk(self, name: str, path: str, *, is_plan: bool = False, is_cancel: bool = False) -> m.DrainDiskReply:
        """Start emptying the data directory `path` of a server; raise `Conflict` if its data fits nowhere else.

        `is_plan` only reports the disk's state. `is_cancel` stops the draining.
        """
        return self._run_task(m.DrainDisk(name, path, is_plan, is_cancel), m.DrainDiskReply)

    def count_strays(self) -> list[StrayCount]:
        """Count the replicas of another state of the masters; raise `Conflict` if they must not be deleted."""
        servers = self._ask(m.GetClusterStatus(), m.GetClusterStatusReply).servers
        named = sorted((server.info.name, id_text(server.info.server_id)) for server in servers)
        return [self._scan_strays(StrayCount(name, server_id, 0), is_plan=True) for name, server_id in named]

    def delete_strays(self, counted: Iterable[StrayCount], *, is_forced: bool = False) -> list[StrayCount]:
        """Delete the strays on the servers in the result of `count_strays`. This cannot be undone.

        Records that were appended to a stray tail are first saved as a file in /lost+found. Unless `is_forced`, raise
        `Conflict` while chunks are missing, because the strays may be their parity or their compacted copies.
        """
        return [
            self._scan_strays(StrayCount(it.name, it.server_id, it.began_ms), is_plan=False, is_forced=is_forced)
            if it.count or it.lost_tails
            else it
            for it in counted
        ]

    def _scan_strays(self, total: StrayCount, *, is_plan: bool, is_forced: bool = False) -> StrayCount:
        after = b""
        while True:
            request = m.DeleteStrays(total.server_id, after, total.began_ms, is_plan, is_forced)
            page = self._run_task(request, m.DeleteStraysReply)
            sums = total.count + page.count, total.size + page.size, total.kept_count + page.kept_count
            began_ms, tails = total.began_ms or page.began_ms, total.lost_tails + page.lost_tails
            total = StrayCount(total.name, total.server_id, began_ms, *sums, page.failure, tails)
            if not (after := page.after):
                return total

    def end_tail(self, path: str, *, gives_up: bool = False, is_forced: bool = False) -> m.EndTailReply:
        """Seal the chunk of a file that is open for record append, or with `gives_up` discard that chunk's records.

        Unless `is_forced`, discarding raises `Conflict` while a server may still have the records.
        """
        return self._ask(m.EndTail(paths.normalise(path), gives_up, is_forced), m.EndTailReply)

"""Spreads large reads over equally near replicas, by load. Times are arguments.

A large read is split into pieces, a few of which are requested at a time. Each goes to the replica that is expected to
finish it first. The client knows a server's load only from its own requests: how many are outstanding, and how fast
the last one was.

Rotating the replicas blindly would let sixteen readers keep only about half of 16 servers busy, and the slowest server
would end each read.

A piece takes at least PIECE_TIME_S at the client's peak speed: 512 KiB at 100 Mbit/s, and 2.5 MiB at 1 Gbit/s. From
about 2 Gbit/s on, reads are not split, because pieces would cost more CPU time than they save. The peak never decays;
otherwise overloaded disks would shorten the pieces, and get more seeks. With pieces of 512 KiB, a random read of 4 MB
keeps hard disks busy for up to twice as long as one request would.
"""

import threading
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from dfs.net.parts import ServerInfo
from dfs.rules.checksum import BLOCK_SIZE
from dfs.rules.ids import ServerId

LARGE_SIZE: Final = 256 * 1024  # bytes; the time of a smaller request says more about latency than about load
PIECE_SIZE_MIN: Final = 512 * 1024
USUAL_PIECE_SIZE: Final = 4 * 1024 * 1024  # bytes; a read is split more finely only if the link is known to allow it
PIECE_TIME_S: Final = 0.02  # the shortest transfer of a piece at the peak speed: twice a hard disk's access time
PIECE_COUNT: Final = 16  # per read, so that the replicas finish at about the same time
SPEED_MIN: Final = 4 * 1024 * 1024  # bytes per second; below that, the client's own link is taken for the bottleneck
UNTRIED_FACTOR: Final = 1.5  # how much slower than at the peak speed a replica must be before another one is tried
MEMORY_FACTOR: Final = 10.0  # a speed is remembered for this multiple of the time that it took to measure
MEMORY_MAX_S: Final = 60.0


class Split(NamedTuple):
    """How to read a range: in pieces of `size` bytes, of which `workers` are requested at a time."""

    size: int
    workers: int


class Balancer:
    """Thread-safe; one for each client. `piece_size_min` is the length for which a reader stays with one replica."""

    def __init__(self) -> None:
        self.efficient_size = USUAL_PIECE_SIZE  # of the shortest request that keeps the link and a hard disk busy
        self.piece_size_min = USUAL_PIECE_SIZE
        self._lock = threading.Lock()
        self._peak_speed = 1.0  # of one request, in bytes per second
        self._outstanding: Counter[ServerId] = Counter()
        self._speeds: dict[ServerId, tuple[float, float]] = {}  # of the last request, and until when that counts

    def split(self, length: int, replica_count: int, most: Split) -> Split:
        """Return how to read `length` bytes from equally near replicas. `most` is what the caller does by default."""
        size = max(self.piece_size_min, length // PIECE_COUNT)
        size += -size % BLOCK_SIZE
        if replica_count < 2 or size >= min(length, most.size) or self.piece_size_min > USUAL_PIECE_SIZE:
            return most
        # A second request to one replica would only take the choice away from the one that finishes first.
        return Split(size, min(replica_count, most.workers) if size < USUAL_PIECE_SIZE else most.workers)

    def choose(self, servers: Sequence[ServerInfo], now_s: float) -> ServerInfo:
        """Return the server that is expected to finish another request first; among equals, the first one."""
        with self._lock:
            untried_speed = self._peak_speed / (self._outstanding.total() + 1) / UNTRIED_FACTOR

            def expected_time(server: ServerInfo) -> float:
                speed, until_s = self._speeds.get(server.server_id, (0.0, now_s))
                return (self._outstanding[server.server_id] + 1) / (speed if now_s < until_s else untried_speed)

            return min(servers, key=expected_time)

    def count(self, server: ServerInfo, change: int) -> None:
        """Add 1 or -1 to the outstanding requests of a server."""
        with self._lock:
            self._outstanding[server.server_id] += change

    def record(self, server: ServerInfo, size: int, began_s: float, now_s: float, connect_s: float) -> None:
        """Record a complete request. `connect_s` is a few round trips, to which a piece should not be short."""
        if size < LARGE_SIZE or now_s <= began_s:
            return
        seconds = now_s - began_s
        with self._lock:
            self._speeds[server.server_id] = size / seconds, now_s + min(MEMORY_MAX_S, MEMORY_FACTOR * seconds)
            self._peak_speed = max(self._peak_speed, size / seconds)
            self.efficient_size = max(PIECE_SIZE_MIN, round(self._peak_speed * (PIECE_TIME_S + connect_s)))
            if self._peak_speed >= SPEED_MIN:
                self.piece_size_min = self.efficient_size

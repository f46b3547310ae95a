"""How a client reaches its cluster: its address and key, how it is to read, and connections kept for the next call.

A channel is in one thread's hands or idle in the pool, never both. Whoever saw an error on a channel closes it instead
of giving it back: a late reply must never answer the next call.
"""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from dfs.client.plan import MASTERS_MAX
from dfs.clock import NOW, SYSTEM_CLOCK, Clock, Deadline
from dfs.config import ClusterConfig
from dfs.errors import ConfigError, ConnectionFailed, DeadlineExceeded, DfsError, InvalidArgument, ProtocolError
from dfs.net.auth import ClusterKey
from dfs.net.blocking import Channel
from dfs.net.messages import ErrorReply, Message

CONNECT_TIMEOUT_S = 2.0  # to a chunk server; there are others
IDLE_PER_ADDRESS_MAX = 8  # idle connections to one server
IDLE_MAX = 64  # idle connections in all
IDLE_AGE_MAX_S = 60.0  # an older one may be dead without a word
FRESH_S = 0.25  # one that worked so lately is lent without a look: a peer that died since is met in the call itself


class ChannelPool:
    """Thread-safe. Bulk and ordinary channels to one address are kept apart."""

    def __init__(self, key: ClusterKey, clock: Clock = SYSTEM_CLOCK) -> None:
        self._key = key
        self._clock = clock
        self._lock = threading.Lock()
        self._idle: dict[tuple[str, bool], list[tuple[float, Channel]]] = {}
        self._idle_count = 0
        self._is_closed = False
        self._owner = ForkGuard()

    @contextmanager
    def channel(self, address: str, deadline: Deadline, *, bulk: bool = False) -> Iterator[Channel]:
        """Lend a channel for a block; it is kept for others when that ends without an error, and closed otherwise."""
        with self.lent(address, self.take(address, deadline, bulk=bulk), bulk=bulk) as channel:
            yield channel

    @contextmanager
    def lent(self, address: str, channel: Channel, *, bulk: bool = False) -> Iterator[Channel]:
        """Likewise, with a channel that was taken already."""
        try:
            yield channel
        except BaseException:
            channel.close()
            raise
        self.give(address, channel, bulk=bulk)

    def take(self, address: str, deadline: Deadline, *, bulk: bool = False) -> Channel:
        """Return a channel that is the caller's alone, to be given back after use, or closed after an error."""
        return self.take_idle(address, bulk=bulk) or Channel.connect(address, self._key, deadline, bulk=bulk)

    def close(self) -> None:
        """Close what is idle; what is lent is closed when it comes back."""
        with self._lock:
            self._is_closed = True
            idle = [channel for channels in self._idle.values() for _, channel in channels]
            self._idle.clear()
            self._idle_count = 0
        for channel in idle:
            channel.close()

    def take_idle(self, address: str, *, bulk: bool = False) -> Channel | None:
        """Return one that is connected already, likewise; None: there is none."""
        self._owner.check()
        now_s = self._clock.monotonic()
        while True:
            with self._lock:
                if self._is_closed:
                    raise InvalidArgument("this client is closed; make a new one")
                channels = self._idle.get((address, bulk))
                if not channels:
                    return None
                since, channel = channels.pop()
                self._idle_count -= 1
            # An idle connection has nothing to say: whatever can be read is its end, or not meant for us.
            age_s = now_s - since
            if age_s < FRESH_S or (
                age_s <= IDLE_AGE_MAX_S and not channel.is_broken and not channel.wait_readable(NOW)
            ):
                return channel
            channel.close()

    def give(self, address: str, channel: Channel, *, bulk: bool = False) -> None:
        """Keep a channel for the next call, or close it when it cannot be used or there are enough."""
        now_s = self._clock.monotonic()
        with self._lock:
            # Those that are too old go first, or servers that nobody talks to any more keep others out.
            closing = self._without_old(now_s) if self._idle_count >= IDLE_MAX else []
            channels = self._idle.setdefault((address, bulk), [])
            is_full = self._idle_count >= IDLE_MAX or len(channels) >= IDLE_PER_ADDRESS_MAX
            if is_full or self._is_closed or channel.is_broken:
                closing.append(channel)
            else:
                channels.append((now_s, channel))
                self._idle_count += 1
        for old in closing:
            old.close()

    def _without_old(self, now_s: float) -> list[Channel]:
        """Take out and return the channels that are too old to be lent; the lock is held."""
        oldest = now_s - IDLE_AGE_MAX_S
        taken = [channel for channels in self._idle.values() for since, channel in channels if since < oldest]
        self._idle = {
            key: young
            for key, channels in self._idle.items()
            if (young := [(since, channel) for since, channel in channels if since >= oldest])
        }
        self._idle_count -= len(taken)
        return taken


next_request_id = itertools.count(1).__next__


def exchange(channel: Channel, message: Message, deadline: Deadline) -> Message:
    """Send a call and return its reply, an `ErrorReply` too: that one is an answer, and the channel stays good."""
    return receive_answer(channel, message, send_call(channel, message, deadline), deadline)


def send_call(channel: Channel, message: Message, deadline: Deadline) -> int:
    """Send a call; return its request id for `receive_answer`."""
    request_id = next_request_id()
    channel.send(message, deadline, request_id=request_id)
    return request_id


def receive_answer(channel: Channel, message: Message, request_id: int, deadline: Deadline) -> Message:
    """Return the reply to a call that was sent."""
    received = channel.receive(deadline)
    if received.request_id != request_id or received.payload_size:
        if isinstance(received.message, ErrorReply) and not received.request_id:
            raise received.message.error()  # the peer's last words
        name = type(received.message).__name__
        raise ProtocolError(f"{channel.address} sent a {name} that does not answer {type(message).__name__}")
    return received.message


def stalled(error: DfsError, address: str, stall_s: float) -> DfsError:
    """Return what an error of a server means: one that passed the stall limit failed, and another one may do."""
    if not isinstance(error, DeadlineExceeded):
        return error
    return ConnectionFailed(f"{address} made no progress within {stall_s:.3g} s ({error.message})", address=address)


@dataclass(frozen=True, slots=True)
class ClusterAccess:
    """`masters` are client addresses (host:port) of some or all masters; one that answers is enough."""

    cluster: str
    masters: tuple[str, ...]
    secret_file: Path

    def __post_init__(self) -> None:
        if not self.masters:
            raise ConfigError(f"no master address of cluster {self.cluster!r} is known; give at least one host:port")
        if len(self.masters) > MASTERS_MAX:
            raise ConfigError(f"{len(self.masters)} master addresses are given, the limit is {MASTERS_MAX}")

    @classmethod
    def from_config(cls, config: ClusterConfig) -> ClusterAccess:
        """Return the access that cluster.ini describes."""
        return cls(config.name, tuple(master.address for master in config.masters), config.secret_file)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadRules:
    """How chunks are read. None of it changes what is read: every way is verified block by block.

    `local`: through open files that chunk servers of this machine hand over. `hedged`: a slow replica gets a rival.
    `rack`: where this client is; replicas of the same rack are near ("": not known).
    """

    local: bool = True
    hedged: bool = True
    rack: str = ""


READ_RULES = ReadRules()


_forks = 0  # between this process and the first one that had this module: a number may be that of a dead ancestor


def fork_count() -> int:
    """Return a number that this process shares with none of those that it descends from."""
    return _forks


def _forked() -> None:
    global _forks  # noqa: PLW0603
    _forks += 1


os.register_at_fork(after_in_child=_forked)


class ForkGuard:
    """The process that made this object. A child of a fork must not use it: both would have the same connections, where
    each could get the answers of the other, and the same numbers of calls, which the masters take for repetitions."""

    __slots__ = ("_forks", "_process")

    def __init__(self) -> None:
        self._process, self._forks = os.getpid(), _forks

    @property
    def is_here(self) -> bool:
        return self._forks == _forks and os.getpid() == self._process

    def check(self) -> None:
        """Raise `InvalidArgument` in any other process."""
        if not self.is_here:
            raise InvalidArgument(
                f"this client was made by process {self._process}, before a fork; make a new one in each process"
            )

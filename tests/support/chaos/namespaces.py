"""Run each node of a test cluster in its own network namespace, with support for one-way partitions.

A partition gives the sender a wrong, permanent ARP entry for its peer. Packets are then dropped silently, as by a
faulty switch, and the other direction still works. Requires root; see `is_permitted`.
"""

import contextlib
import itertools
import os
import random
import socket
from collections.abc import Iterator, Sequence
from types import TracebackType

from dfs.admin.chaos.journal import run_subprocess
from dfs.errors import DfsError

NETWORK = "198.18.{}.{}"  # reserved for network tests by RFC 2544
UNUSED_MAC = "02:00:00:00:00:01"  # a MAC address that no interface has
COMMAND_TIMEOUT_S = 60.0

_COUNTER = itertools.count(1)


def is_permitted() -> bool:
    """Return whether this process may create network namespaces."""
    name = f"dfs-probe-{os.getpid()}"
    try:
        _ip("netns", "add", name)
        _ip("netns", "del", name)
    except DfsError:
        return False
    return True


class Namespaces:
    """A context manager for one namespace per name, joined by a bridge through which this process reaches them."""

    def __init__(self, names: Sequence[str]) -> None:
        self._tag = f"{os.getpid() % 0xFFFF:x}{next(_COUNTER) % 0xFFF:x}"  # interface names are limited to 15 bytes
        self._subnet = 0
        self._claim: socket.socket | None = None  # reserves the subnet while it is open
        self.bridge = f"dfs{self._tag}"
        self._number = {name: number for number, name in enumerate(names, start=2)}
        self._cuts: list[tuple[str, str]] = []

    def __enter__(self) -> Namespaces:
        try:
            self._subnet, self._claim = _claimed_subnet()
            _ip("link", "add", self.bridge, "type", "bridge")
            _ip("addr", "add", f"{self.own_address}/24", "dev", self.bridge)
            _ip("link", "set", self.bridge, "up")
            for name in self._number:
                self._add(name)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, _: BaseException | None, __: TracebackType | None) -> None:
        self.close()

    def address(self, name: str) -> str:
        return NETWORK.format(self._subnet, self._number[name])

    @property
    def own_address(self) -> str:
        """The address from which this process reaches the nodes."""
        return NETWORK.format(self._subnet, 1)

    def launcher(self, name: str) -> tuple[str, ...]:
        """Return the command prefix that runs a process in the node's namespace."""
        return ("/usr/bin/env", "ip", "netns", "exec", self._namespace(name))

    def network_launcher(self, name: str) -> tuple[str, ...]:
        """Like `launcher`, but without a private mount namespace, so that the process can mount a file system."""
        return ("/usr/bin/env", "nsenter", f"--net=/run/netns/{self._namespace(name)}")

    @contextlib.contextmanager
    def unplugged(self, name: str) -> Iterator[None]:
        """Drop all packets of a node during the block, regardless of `heal`."""
        outer = f"d{self._tag}-{self._number[name]}"
        _ip("link", "set", outer, "nomaster")
        try:
            yield
        finally:
            _ip("link", "set", outer, "master", self.bridge)

    def limit(self, name: str, mbit: int) -> None:
        """Limit both directions of a node's link to `mbit` Mbit/s."""
        queue = ("root", "tbf", "rate", f"{mbit}mbit", "burst", "32kb", "latency", "100ms")
        run_subprocess(("tc", "qdisc", "replace", "dev", f"d{self._tag}-{self._number[name]}", *queue))
        run_subprocess(("tc", "-n", self._namespace(name), "qdisc", "replace", "dev", "eth0", *queue))

    def cut(self, sender: str, receiver: str) -> None:
        """Drop all packets from `sender` to `receiver` until `heal` is called."""
        self._on(
            sender, "neigh", "replace", self.address(receiver), "lladdr", UNUSED_MAC, "nud", "permanent", "dev", "eth0"
        )
        self._cuts.append((sender, receiver))

    def heal(self) -> None:
        """Remove all partitions."""
        while self._cuts:
            sender, receiver = self._cuts.pop()
            self._on(sender, "neigh", "del", self.address(receiver), "dev", "eth0")

    def close(self) -> None:
        """Remove the namespaces and interfaces. The processes in them must have exited."""
        for name, number in self._number.items():
            _ip("link", "del", f"d{self._tag}-{number}", must=False)
            _ip("netns", "del", self._namespace(name), must=False)
        _ip("link", "del", self.bridge, must=False)
        if self._claim is not None:
            self._claim.close()

    def _add(self, name: str) -> None:
        namespace, outer = self._namespace(name), f"d{self._tag}-{self._number[name]}"
        _ip("netns", "add", namespace)
        _ip("link", "add", outer, "type", "veth", "peer", "name", "eth0", "netns", namespace)
        _ip("link", "set", outer, "master", self.bridge, "up")
        self._on(name, "addr", "add", f"{self.address(name)}/24", "dev", "eth0")
        self._on(name, "link", "set", "eth0", "up")
        self._on(name, "link", "set", "lo", "up")

    def _namespace(self, name: str) -> str:
        return f"dfs-{self._tag}-{name}"

    def _on(self, name: str, *words: str) -> None:
        _ip("-n", self._namespace(name), *words)


def _claimed_subnet() -> tuple[int, socket.socket]:
    """Return an unused subnet number, and a socket that reserves it against concurrent runs."""
    for subnet in random.SystemRandom().sample(range(256), 256):
        claim = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        with contextlib.suppress(OSError):
            claim.bind(f"\0dfs-subnet/{subnet}")
            if not _ip("route", "show", f"{NETWORK.format(subnet, 0)}/24"):
                return subnet, claim
        claim.close()
    raise DfsError(f"all networks of {NETWORK.format('n', 0)} are in use on this machine")


def _ip(*words: str, must: bool = True) -> str:
    try:
        return run_subprocess(("ip", *words))
    except DfsError:
        if must:
            raise
        return ""

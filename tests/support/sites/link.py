"""A veth pair that carries all traffic between two network namespaces, and no other traffic."""

import contextlib
import json
from collections.abc import Iterator

from dfs.admin.chaos.journal import run_subprocess
from tests.support.chaos.namespaces import UNUSED_MAC, Namespaces

DEVICE = "wan"


class Link:
    """The test process reaches both namespaces through their bridge, so the link neither counts nor cuts it off."""

    def __init__(self, spaces: Namespaces, first: str, second: str) -> None:
        self._spaces, self._first = spaces, first
        self._peers = {first: spaces.address(second), second: spaces.address(first)}
        self._ip(first, f"link add {DEVICE} type veth peer name {DEVICE} netns {spaces.launcher(second)[-1]}")
        for name, peer in self._peers.items():
            self._ip(name, f"addr add {spaces.address(name)} peer {peer} dev {DEVICE}")
            self._ip(name, f"link set {DEVICE} up")

    def transferred_size(self) -> int:
        """Return the bytes that have crossed the link in both directions, including packet headers."""
        (device,) = json.loads(self._ip(self._first, f"-json -statistics link show {DEVICE}"))
        return device["stats64"]["rx"]["bytes"] + device["stats64"]["tx"]["bytes"]

    @contextlib.contextmanager
    def cut(self) -> Iterator[None]:
        """Drop all packets silently during the block."""
        for name, peer in self._peers.items():
            self._ip(name, f"neigh replace {peer} lladdr {UNUSED_MAC} nud permanent dev {DEVICE}")
        try:
            yield
        finally:
            for name, peer in self._peers.items():
                self._ip(name, f"neigh del {peer} dev {DEVICE}")

    def _ip(self, name: str, command: str) -> str:
        return run_subprocess((*self._spaces.network_launcher(name), "ip", *command.split()))

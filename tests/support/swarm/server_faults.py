"""Faults of one chunk server that its heartbeats do not reveal: a hanging disk, and clients that cannot reach it.

`patches.py` applies the functions that read the flag files.
"""

import contextlib
import sys
import time
from collections.abc import Callable, Iterator
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any

from tests.support.swarm.probes import POLL_S


@contextlib.contextmanager
def injected(directory: Path, fault: str, server: Any) -> Iterator[None]:
    """Apply a fault to a server of cluster.ini during the block."""
    flag = directory / (f"{fault}-{server.name if fault == 'hang-disk' else server.address}")
    flag.touch()
    try:
        yield
    finally:
        flag.unlink()


def _daemon_name() -> str:
    arguments = sys.orig_argv
    return arguments[arguments.index("--name") + 1] if "--name" in arguments[:-1] else ""


def allow_hanging_disks(module: ModuleType, name: str, argument: str) -> None:
    """Block the methods of a class that read or write a disk."""
    owner, flag = getattr(module, name), Path(argument, f"hang-disk-{_daemon_name()}")

    def hanging(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def call_later(*arguments: Any, **keywords: Any) -> Any:
            while flag.exists():
                time.sleep(POLL_S)
            return method(*arguments, **keywords)

        return call_later

    for method in {"FileStore": ("open", "publish", "verify"), "Disk": ("test_write",)}[name]:
        setattr(owner, method, hanging(getattr(owner, method)))


def allow_hidden_servers(module: ModuleType, name: str, argument: str) -> None:
    """Reject the packets from a client to a server, as a firewall does. The daemons still reach it."""
    from dfs.errors import ConnectionFailed

    channel = getattr(module, name)
    connect, send, ask = channel.connect.__func__, channel.send, channel.ask

    def check(address: str) -> None:
        if Path(argument, f"hide-server-{address}").exists() and not _daemon_name():
            raise ConnectionFailed(f"cannot connect to {address}: No route to host", address=address)

    def checked(method: Callable[..., Any]) -> Callable[..., Any]:
        return lambda self, *arguments, **keywords: check(self.address) or method(self, *arguments, **keywords)

    channel.connect = classmethod(
        lambda cls, address, *more, **keys: check(address) or connect(cls, address, *more, **keys)
    )
    channel.send, channel.ask = checked(send), checked(ask)

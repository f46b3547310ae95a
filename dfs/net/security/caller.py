"""The identity behind a connection, and the admission of access keys at a listening port."""

import threading
from collections import Counter
from collections.abc import Callable
from typing import Final

import msgspec

from dfs.errors import AuthenticationFailed


class Caller(msgspec.Struct, frozen=True, gc=False):
    """The authenticated initiator of a connection: a node, which holds the cluster secret, or an access key.

    `secret_number` is the number of the cluster secret from which the key's secret is derived.
    """

    key_id: bytes = b""  # empty for a node
    generation: int = 0
    secret_number: int = 0

    @property
    def is_node(self) -> bool:
        return not self.key_id


NODE: Final = Caller()

Admit = Callable[[Caller, int, int], None]
"""Decides whether an authenticated access key may connect. It must not block.

Its arguments are the key, the number of its open connections, and the number of open connections of all keys. It raises
a `DfsError` to refuse the key, and the client receives that error.
"""


def refuse_keys(_caller: Caller, _own: int, _total: int) -> None:
    raise AuthenticationFailed("this port does not accept access keys")


class KeyGate:
    """Admits access keys at one port and tracks their open connections. Thread-safe."""

    def __init__(
        self, admit: Admit = refuse_keys, on_refusal: Callable[[Caller, str, AuthenticationFailed], None] | None = None
    ) -> None:
        """`on_refusal` gets each key that is not valid, with the address of its peer and the reason."""
        self._admit, self._on_refusal = admit, on_refusal
        self._lock = threading.RLock()
        self._open: dict[object, tuple[Caller, Callable[[], None]]] = {}  # bounded by the port's connection limit
        self._counts: Counter[bytes] = Counter()  # open connections by key ID

    def enter(self, connection: object, caller: Caller, abort: Callable[[], None], peer: str = "") -> None:
        """Register a key's connection and the function that aborts it, or raise the reason for refusing the key."""
        with self._lock:
            try:
                self._admit(caller, self._counts[caller.key_id], len(self._open))
            except AuthenticationFailed as error:
                if self._on_refusal is not None:
                    self._on_refusal(caller, peer, error)
                raise
            self._open[connection] = caller, abort
            self._counts[caller.key_id] += 1

    def leave(self, connection: object) -> None:
        """Unregister a connection, if it is registered."""
        with self._lock:
            if (entry := self._open.pop(connection, None)) is not None:
                key_id = entry[0].key_id
                self._counts[key_id] -= 1
                if not self._counts[key_id]:
                    del self._counts[key_id]

    def callers(self) -> set[Caller]:
        """Return the keys that have open connections."""
        with self._lock:
            return {caller for caller, _ in self._open.values()}

    def close(self, matches: Callable[[Caller], bool]) -> int:
        """Abort the connections of all matching keys and return their number.

        A key that `admit` already refuses has no connection afterwards. For an asyncio server, call this from its event
        loop.
        """
        with self._lock:
            aborts = [abort for caller, abort in self._open.values() if matches(caller)]
        for abort in aborts:
            abort()
        return len(aborts)

"""Which kinds of connection a process dials and accepts: TLS, plaintext, or plaintext with the old hello.

Every daemon accepts TLS. With `encrypt = yes` it refuses plaintext, unless it knows that the cluster's feature level
still allows nodes without TLS. A process dials its configured kind first, and another kind if that is refused. Forcing
such a fallback gains an attacker nothing once all daemons refuse plaintext, because only they can give the proofs.
"""

import enum
from collections.abc import Callable
from typing import Final

from dfs.net.security.handshake import Handshake
from dfs.rules.feature_level import LEVEL_TLS

FALLBACK_S: Final = 60.0  # how long to try an older kind first at an address that required it
LEVEL_UNKNOWN: Final = 0


class HelloKind(enum.Enum):
    """A kind of connection."""

    TLS = "tls"
    PLAINTEXT = "plaintext"
    OLD = "old"  # plaintext with the hello of feature level 1


class HelloFormats:
    """Tracks which kind of connection to try first at each address, and which kinds are still accepted.

    All connections that use one key share an instance. It is thread-safe, because each update is a single operation.
    `encrypt` is the setting of that name. `is_tls_only` disables every fallback.
    """

    def __init__(self, *, encrypt: bool = False, is_tls_only: bool = False) -> None:
        self.encrypt = encrypt
        self.is_upgraded: Callable[[], bool] = lambda: False  # masters replace this with a check of their state
        self.known_level: Callable[[], int] = lambda: LEVEL_UNKNOWN  # daemons replace this
        self._is_tls_only = is_tls_only
        self._prefers_tls = encrypt
        self._rejects_old_hello = False
        self._fallbacks: dict[str, tuple[HelloKind, float]] = {}  # kind and expiry by address; one entry per daemon

    @property
    def accepts_old_hello(self) -> bool:
        return not (self._rejects_old_hello or self.is_upgraded())

    @property
    def accepts_plaintext(self) -> bool:
        """Whether this daemon's client port accepts plaintext."""
        return not self.encrypt or LEVEL_UNKNOWN < self.known_level() < LEVEL_TLS

    @property
    def is_tls_everywhere(self) -> bool:
        """Whether this daemon knows that all nodes support TLS."""
        return self.known_level() >= LEVEL_TLS

    def to_try(self, address: str, now_s: float, *, is_local: bool = False) -> list[HelloKind]:
        """Return the kinds of connection to try at an address, in order. A Unix socket (`is_local`) has no TLS."""
        kinds = [HelloKind.PLAINTEXT, HelloKind.OLD] if self.accepts_old_hello else [HelloKind.PLAINTEXT]
        if not is_local:
            if self._is_tls_only or (self.encrypt and self.is_tls_everywhere):
                return [HelloKind.TLS]
            if self._prefers_tls:
                kinds.insert(0, HelloKind.TLS)
        first, until_s = self._fallbacks.get(address, (kinds[0], now_s))
        if until_s > now_s and first in kinds:
            kinds.remove(first)
            kinds.insert(0, first)
        return kinds

    def after_failure(self, handshake: Handshake, untried: list[HelloKind]) -> list[HelloKind]:
        """Return the kinds of connection that are still worth trying after a failed handshake."""
        if handshake.is_tls_required:
            self._prefers_tls = True
            return [HelloKind.TLS]
        return untried if handshake.may_know_other_hello else []

    def record_success(self, address: str, now_s: float, kind: HelloKind, handshake: Handshake) -> None:
        """Record which kind of connection an address accepted, and what it announced about the cluster."""
        if handshake.rejects_old_hello:
            self._rejects_old_hello = True
        if handshake.is_tls_everywhere and self.encrypt:
            self._is_tls_only = True
        known, until_s = self._fallbacks.get(address, (None, now_s))
        if kind is HelloKind.TLS or (kind is HelloKind.PLAINTEXT and not self._prefers_tls):
            self._fallbacks.pop(address, None)
        elif known is not kind or until_s <= now_s:
            self._fallbacks[address] = kind, now_s + FALLBACK_S

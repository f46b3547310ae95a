"""One-time login links for the operator.

A link is signed with a key that is derived from the cluster secret, so `dfs web --link` can create one without
contacting the dashboard. It is valid for one dashboard process only: the signature covers the machine and the listen
address, and a process refuses links that are older than itself. A link is valid only while nodes accept its secret.
"""

import hmac
import re
import secrets
import socket
import threading
from typing import Final

from dfs.client import ClusterAccess
from dfs.net.security.access_key import derive_secret
from dfs.net.security.keyring import DerivedKeys
from dfs.runtime.clock import SYSTEM_CLOCK, Clock
from dfs.web.errors import login_required

LINK_LIFETIME_S: Final = 15 * 60
_KEY_ID: Final = b"dashboard login."  # derives the signing key; no access key has this ID
_CODE: Final = re.compile(r"(([0-9a-f]{12})[0-9a-f]{16})([0-9a-f]{32})")  # creation time, nonce, signature


class LoginLinks:
    """Creates and redeems the codes of the dashboard that listens at `address` on this machine. Thread-safe."""

    def __init__(self, access: ClusterAccess, address: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self._ring, self._clock = access.load_key().ring, clock
        self._audience = f"{socket.gethostname()} {address}"
        self._oldest_ms = clock.wall_ms()  # never decreases, so a clock that is set back revives no link
        self._used: dict[str, int] = {}  # until they expire; only a holder of the cluster secret can add one
        self._lock = threading.Lock()

    def create(self) -> str:
        fields = f"{self._clock.wall_ms():012x}{secrets.token_hex(8)}"
        return fields + self._signature(fields, self._ring.refresh().current)

    def redeem(self, code: str) -> DerivedKeys:
        """Accept a code once, and return the secret that signed it; raise `WebError`."""
        found = _CODE.fullmatch(code)
        for secret in self._ring.refresh().for_nodes.values():
            if not found or not hmac.compare_digest(found[3], self._signature(found[1], secret)):
                continue
            with self._lock:
                self._oldest_ms = max(self._oldest_ms, self._clock.wall_ms() - LINK_LIFETIME_S * 1000)
                self._used = {used: at_ms for used, at_ms in self._used.items() if at_ms >= self._oldest_ms}
                if code not in self._used and (created_ms := int(found[2], 16)) >= self._oldest_ms:
                    self._used[code] = created_ms
                    return secret
        raise login_required(
            "this login link was used, has expired or belongs to another dashboard; `dfs web --link`, with the "
            "dashboard's --listen option, prints a new one"
        )

    def _signature(self, fields: str, secret: DerivedKeys) -> str:
        key = derive_secret(secret.derivation, _KEY_ID, 0)
        return hmac.digest(key, f"{fields} {self._audience}".encode(), "sha256")[:16].hex()

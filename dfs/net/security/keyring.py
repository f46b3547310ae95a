"""The numbered secrets of a cluster, the keys derived from them, and their reloading when the secret file changes."""

import hashlib
import hmac
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dfs.errors import ConfigError
from dfs.net.security.secret_file import Secret, SecretState, read_secrets
from dfs.runtime.log import get_logger

FINGERPRINT_SIZE = 8  # bytes

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class DerivedKeys:
    """The keys of one secret, one for each purpose."""

    number: int
    handshake: bytes = field(repr=False)
    token: bytes = field(default=b"", repr=False)
    raft: bytes = field(default=b"", repr=False)
    derivation: bytes = field(default=b"", repr=False)  # derives the secrets of access keys

    @classmethod
    def of(cls, secret: Secret, cluster: str) -> DerivedKeys:
        """Derive the keys with HKDF (RFC 5869), using one output block per purpose."""
        root = hmac.digest(b"dfs cluster key 1\0" + cluster.encode(), secret.value, hashlib.sha256)
        purposes = b"handshake", b"token", b"raft", b"access keys"
        return cls(secret.number, *(hmac.digest(root, purpose + b"\x01", hashlib.sha256) for purpose in purposes))

    @property
    def fingerprint(self) -> bytes:
        """A value that shows whether two nodes have the same secret, without revealing it."""
        return hmac.digest(self.handshake, b"dfs secret fingerprint", hashlib.sha256)[:FINGERPRINT_SIZE]


class KeySet:
    """The keys of one version of the secret file. It is never modified, so threads can share it."""

    def __init__(
        self, current: DerivedKeys, accepted: Sequence[DerivedKeys] = (), rest: Sequence[DerivedKeys] = ()
    ) -> None:
        self.current = current  # for dialling and signing
        self.for_nodes = {keys.number: keys for keys in (current, *accepted)}
        self.for_access_keys = self.for_nodes | {keys.number: keys for keys in rest}
        self.token_keys = tuple(keys.token for keys in self.for_nodes.values())

    @classmethod
    def of(cls, secrets: Sequence[Secret], cluster: str) -> KeySet:
        current, accepted, rest = (
            [DerivedKeys.of(secret, cluster) for secret in secrets if secret.state is state]
            for state in (SecretState.CURRENT, SecretState.ACCEPTED, SecretState.KEYS)
        )
        return cls(current[0], accepted, rest)


class KeyRing:
    """A set of keys that never changes. `keys` is replaced as a whole by the subclass that follows a file."""

    def __init__(self, keys: KeySet) -> None:
        self.keys = keys
        self.changed_s = 0.0  # the wall-clock time at which the keys last changed, or later

    def refresh(self) -> KeySet:
        """Return the newest keys."""
        return self.keys


class FileKeyRing(KeyRing):
    """The keys of a secret file. If the file becomes unreadable or invalid, the last valid keys remain. Thread-safe."""

    def __init__(self, path: Path, cluster: str) -> None:
        """Load the file; raise `ConfigError` if it is unreadable, invalid or not private."""
        self._path, self._cluster = path.absolute(), cluster
        self._lock = threading.Lock()
        self._version = self._file_version()  # taken before reading, so that a concurrent change causes another read
        super().__init__(KeySet.of(read_secrets(path), cluster))
        self.changed_s = self._version[-1] / 1e9 if self._version else time.time()

    def refresh(self) -> KeySet:
        """Reload the file if it has changed, and return the newest keys. This usually costs one `stat`."""
        if self._file_version() != self._version:
            with self._lock:
                if (version := self._file_version()) != self._version:
                    self._reload()
                    self._version = version
        return self.keys

    def _file_version(self) -> tuple[int, ...]:
        try:
            status = self._path.stat()
        except OSError:
            return ()
        return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns

    def _reload(self) -> None:
        try:
            keys = KeySet.of(read_secrets(self._path), self._cluster)
            for number, known in self.keys.for_access_keys.items():
                if keys.for_access_keys.get(number, known) != known:
                    raise ConfigError(
                        f"the secret file {self._path} has a different value for secret number {number}; restore the "
                        "file and rotate with `dfs secret add`, or restart this process to use the new value"
                    )
        except ConfigError as error:
            log.warning("secret_file_ignored", reason=error.message, effect="the previous secrets remain in use")
            return
        self.keys, self.changed_s = keys, time.time()
        log.info("secrets_reloaded", current=keys.current.number, accepted=",".join(map(str, sorted(keys.for_nodes))))

"""The keys of a cluster, and the access tokens for individual chunks.

A token has 26 bytes (docs/internals/wire-protocol.md): format, rights, expiry and a truncated HMAC-SHA256. The HMAC
also covers the chunk handle, which is not stored in the token. Masters sign tokens, clients pass them on, and chunk
servers verify them.
"""

import enum
import hashlib
import hmac
import secrets
import struct
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from dfs.errors import ConfigError, DfsError, TokenExpired, TokenInvalid
from dfs.net.security.access_key import AccessKey, derive_secret
from dfs.net.security.caller import Caller
from dfs.net.security.handshake import NONCE_SIZE, Handshake, Role
from dfs.net.security.keyring import DerivedKeys, FileKeyRing, KeyRing, KeySet
from dfs.net.security.secret_file import SECRET_SIZE_MIN, Secret, SecretState
from dfs.rules.ids import ID_SIZE, ChunkHandle
from dfs.runtime.clock import SYSTEM_CLOCK
from dfs.runtime.log import Logger

TOKEN_MAC_SIZE = 16  # bytes of the HMAC to keep: 128 bits are enough, and one reply may carry 1000 tokens
TOKEN_CACHE_SIZE = 4096  # verified tokens to cache, about 200 bytes each
LINES_MAX = 20  # rejected connections to log per WINDOW_S; further ones are only counted
WINDOW_S = 10.0

_TOKEN_FORMAT = 1
_TOKEN_FIELDS = struct.Struct("<BBQ")  # format, rights, expires_ms
TOKEN_SIZE = _TOKEN_FIELDS.size + TOKEN_MAC_SIZE
_EXPIRES_MAX_MS = 2**64 - 1


class Rights(enum.IntFlag):
    """The operations that an access token permits on one chunk."""

    READ = 1
    WRITE = 2
    APPEND = 4  # append records to an open tail
    SEAL = 8  # create and seal a tail; only masters hold such tokens
    RESERVE = 16  # write into half of the disk reserve; only the compactor holds such tokens
    BACKGROUND = 32  # grants nothing; marks the compactor's transfers, which are not client traffic


_BACKGROUND = int(Rights.BACKGROUND)  # IntFlag operations are slow


class Encryption:
    """Whether a process dials and accepts TLS or plaintext.

    Every daemon accepts TLS, and with `encrypt = yes` (`is_required`) nothing else. A process without that setting
    dials plaintext until a daemon asks it for TLS. No process falls back from TLS to plaintext.
    """

    def __init__(self, *, is_required: bool = False) -> None:
        self.is_required = is_required
        self.dials_tls = is_required


@dataclass(frozen=True, slots=True, eq=False)
class ClusterKey:
    """The keys of one cluster, and the rules for connecting with them. `repr` shows only the cluster name.

    The key properties belong to the current secret and change when it is rotated, so they must not be cached.

    A user's client has only an access key (`from_access_key`). It can open connections, but cannot sign or derive.
    """

    cluster: str
    ring: KeyRing = field(repr=False)
    encryption: Encryption = field(default_factory=Encryption, repr=False)
    access_key: AccessKey | None = field(default=None, repr=False)  # None for a holder of the cluster secret
    proxy: str = field(default="", repr=False)  # the SOCKS5 proxy through which a client connects

    @classmethod
    def from_secret(cls, secret: bytes, cluster: str, *, encrypt: bool = False) -> ClusterKey:
        """Derive the keys from a single secret; raise `ConfigError`. `encrypt` is the setting of that name."""
        if len(secret) < SECRET_SIZE_MIN:
            raise ConfigError(
                f"the cluster secret has {len(secret)} bytes, at least {SECRET_SIZE_MIN} are needed; "
                "replace it on every node with 64 random hex digits, for example from `openssl rand -hex 32`"
            )
        keys = KeySet.of([Secret(0, secret, SecretState.CURRENT)], cluster)
        return cls(cluster, KeyRing(keys), Encryption(is_required=encrypt))

    @classmethod
    def load(cls, secret_file: Path, cluster: str, *, encrypt: bool = False) -> ClusterKey:
        """Derive the keys from a secret file; raise `ConfigError` if it is unreadable, invalid or not private.

        The keys follow later changes to the file.
        """
        return cls(cluster, FileKeyRing(secret_file, cluster), Encryption(is_required=encrypt))

    @classmethod
    def from_access_key(cls, key: AccessKey) -> ClusterKey:
        """Return the keys of a client that authenticates with an access key."""
        ring = KeyRing(KeySet(DerivedKeys(key.secret_number, key.secret)))
        return cls(key.cluster, ring, Encryption(is_required=True), key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ClusterKey) and self.ring.keys.current == other.ring.keys.current

    def __hash__(self) -> int:
        return hash(self.cluster)

    @property
    def number(self) -> int:
        """The number of the current secret."""
        return self.ring.keys.current.number

    @property
    def handshake_key(self) -> bytes:
        return self.ring.keys.current.handshake

    @property
    def raft_key(self) -> bytes:
        return self.ring.keys.current.raft

    @property
    def token_key(self) -> bytes:
        """The key that signs tokens."""
        return self.ring.keys.current.token

    @property
    def token_keys(self) -> tuple[bytes, ...]:
        """All keys whose tokens are valid, the current one first."""
        return self.ring.keys.token_keys

    def derive_access_key(self, key_id: bytes, generation: int, secret_number: int = 0) -> AccessKey:
        """Return the credential of one generation of an access key; raise `ConfigError` without the cluster secret."""
        if self.access_key is not None:
            raise ConfigError("deriving an access key requires the cluster secret, but this client has an access key")
        keys = self.ring.refresh().for_access_keys.get(secret_number)
        if keys is None:
            raise ConfigError(f"the secret file has no secret number {secret_number}; copy the newest secret file here")
        secret = derive_secret(keys.derivation, key_id, generation)
        return AccessKey(self.cluster, key_id, generation, secret_number, secret)

    def initiator(self, endpoints: tuple[str, str], *, is_encrypted: bool) -> Handshake:
        """Return the connecting side of a new handshake. See `Handshake` for the arguments."""
        current, key = self.ring.refresh().current, self.access_key
        return Handshake(
            Role.INITIATOR,
            current.handshake,
            self.cluster,
            secrets.token_bytes(NONCE_SIZE),
            endpoints=endpoints,
            is_encrypted=is_encrypted,
            identity=Caller(key.id, key.generation, key.secret_number) if key else Caller(secret_number=current.number),
        )

    def acceptor(self, endpoints: tuple[str, str], *, is_encrypted: bool, is_local: bool = False) -> Handshake:
        """Return the listening side of a new handshake. A Unix socket (`is_local`) always accepts plaintext."""
        current = self.ring.refresh().current
        return Handshake(
            Role.ACCEPTOR,
            current.handshake,
            self.cluster,
            secrets.token_bytes(NONCE_SIZE),
            endpoints=endpoints,
            is_encrypted=is_encrypted,
            is_local=is_local,
            identity=Caller(secret_number=current.number),
            find_key=self.handshake_key_of,
            accepts_plaintext=is_local or not self.encryption.is_required,
        )

    def handshake_key_of(self, named: Caller) -> bytes | None:
        """Return the HMAC key for the secret or access key that a peer has named, or None if it is not accepted."""
        if named.is_node:
            keys = self.ring.keys.for_nodes.get(named.secret_number)
            return None if keys is None else keys.handshake
        keys = self.ring.keys.for_access_keys.get(named.secret_number)
        return None if keys is None else derive_secret(keys.derivation, named.key_id, named.generation)


def _token_mac(token_key: bytes, fields: bytes, handle: bytes) -> bytes:
    return hmac.digest(token_key, b"dfs token" + fields + handle, hashlib.sha256)[:TOKEN_MAC_SIZE]


@lru_cache(maxsize=TOKEN_CACHE_SIZE)  # a reader presents the same token repeatedly
def _verified_token(keys: KeySet, token: bytes, handle: bytes) -> tuple[int, int]:
    """Return the rights and expiry of a token; raise `TokenInvalid` unless a master signed it for this chunk."""
    if len(token) != TOKEN_SIZE or len(handle) != ID_SIZE:
        raise TokenInvalid(f"the access token for chunk {_name(handle)} is malformed; ask the master for a new one")
    fields, mac = token[: _TOKEN_FIELDS.size], token[_TOKEN_FIELDS.size :]
    if not any(hmac.compare_digest(mac, _token_mac(token_key, fields, handle)) for token_key in keys.token_keys):
        raise bad_signature(
            keys,
            f"the access token for chunk {_name(handle)} was not signed for that chunk by a master of this cluster",
        )
    token_format, granted, expires_ms = _TOKEN_FIELDS.unpack(fields)
    if token_format != _TOKEN_FORMAT:
        raise TokenInvalid(f"the access token for chunk {_name(handle)} has format {token_format}; upgrade this node")
    return granted, expires_ms


def bad_signature(keys: KeySet, message: str) -> DfsError:
    """Return the error for a token with a wrong MAC. After a rotation, it makes the client ask for a new token."""
    if keys.current.number:
        return TokenExpired(f"{message}, or its cluster secret was dropped; locate the file again")
    return TokenInvalid(message)


def _name(handle: bytes) -> str:
    return bytes(handle[:ID_SIZE]).hex()


def sign_token(key: ClusterKey, handle: ChunkHandle, rights: Rights, expires_ms: int) -> bytes:
    """Return a token that grants `rights` on one chunk until `expires_ms` (milliseconds since 1970)."""
    if len(handle) != ID_SIZE:
        raise ValueError(f"a chunk handle must be {ID_SIZE} bytes, got {len(handle)}")
    return sign_token_with(key.token_key, handle, rights, expires_ms)


def sign_token_with(token_key: bytes, handle: ChunkHandle, rights: Rights, expires_ms: int) -> bytes:
    """Like `sign_token`, with any of `ClusterKey.token_keys`."""
    fields = _TOKEN_FIELDS.pack(_TOKEN_FORMAT, int(rights), min(expires_ms, _EXPIRES_MAX_MS))
    return fields + _token_mac(token_key, fields, handle)


def joint_handle(handles: Iterable[ChunkHandle]) -> ChunkHandle:
    """Hash several chunk handles, in order, into one, so that a single access token can cover them all."""
    return ChunkHandle(hashlib.blake2b(b"".join(handles), digest_size=ID_SIZE).digest())


def check_token(key: ClusterKey, token: bytes, handle: ChunkHandle, rights: Rights, now_ms: int) -> None:
    """Raise `TokenInvalid` unless a master of this cluster granted all of `rights` on this chunk, or `TokenExpired`."""
    granted, expires_ms = _verified_token(key.ring.keys, token, handle)
    if int(rights) & ~granted:  # plain integers, because an IntFlag operation costs more than the rest of the check
        raise TokenInvalid(f"the access token for chunk {_name(handle)} does not grant {_wanted(rights)} access")
    if now_ms >= expires_ms:
        raise TokenExpired(
            f"the access token for chunk {_name(handle)} expired {(now_ms - expires_ms) / 1000:.1f} s ago; "
            "locate the file again (or compare the clocks of this node and the masters)"
        )


def token_rights(key: ClusterKey, token: bytes, handle: ChunkHandle) -> int:
    """Return the `Rights` bits of a token, even if it has expired; raise like `check_token` if it is not authentic."""
    return _verified_token(key.ring.keys, token, handle)[0]


def is_background_token(token: bytes) -> bool:
    """Whether an accepted token is marked `Rights.BACKGROUND`. This does not verify the token again."""
    return token[0] == _TOKEN_FORMAT and bool(token[1] & _BACKGROUND)


def _wanted(rights: Rights) -> str:
    return " and ".join(right.name.lower() for right in Rights if right & rights and right.name)


class RefusalLog:
    """A rate-limited log of rejected connections. Thread-safe.

    It writes at most LINES_MAX warnings per WINDOW_S, and later the number suppressed, so that peers cannot flood the
    log.
    """

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._lock = threading.Lock()
        self._window_start_s = SYSTEM_CLOCK.monotonic()
        self._count = 0
        self.total = 0  # all rejections so far, for status reports and tests

    def record(self, peer: str, reason: object) -> None:
        with self._lock:
            now = SYSTEM_CLOCK.monotonic()
            hidden = 0
            if now - self._window_start_s >= WINDOW_S:
                hidden = max(0, self._count - LINES_MAX)
                self._window_start_s, self._count = now, 0
            self._count += 1
            self.total += 1
            is_written = self._count <= LINES_MAX
        if hidden:
            self._log.warning("refusals_not_logged", count=hidden, window_s=WINDOW_S)
        if is_written:
            self._log.warning("connection_refused", peer=peer, reason=str(reason))

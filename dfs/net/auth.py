"""The cluster secret, the keys derived from it, and the access tokens for individual chunks.

A token has 26 bytes (docs/internals/wire-protocol.md): format, rights, expiry and a truncated HMAC-SHA256. The HMAC
also covers the chunk handle, which is not stored in the token. Masters sign tokens, clients pass them on, and chunk
servers verify them.
"""

from __future__ import annotations

import enum
import grp
import hashlib
import hmac
import os
import secrets
import stat
import struct
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from dfs.clock import SYSTEM_CLOCK
from dfs.errors import AlreadyExists, ConfigError, TokenExpired, TokenInvalid
from dfs.formatting import shell_quote
from dfs.ids import ID_SIZE, ChunkHandle
from dfs.log import Logger
from dfs.net.session import NONCE_SIZE, Handshake, HelloFormats, Role

SECRET_SIZE_MIN = 32  # bytes; a shorter secret could be brute-forced offline from a recorded handshake
SECRET_SIZE_MAX = 4096  # bytes; a larger file is not a secret file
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


@dataclass(frozen=True, slots=True)
class ClusterKey:
    """The keys of one cluster, one for each purpose. `repr` shows only the cluster name.

    `hellos` remembers which handshake version each address accepts, for all connections that use this key.
    """

    cluster: str
    handshake_key: bytes = field(repr=False)
    token_key: bytes = field(repr=False)
    raft_key: bytes = field(repr=False)
    hellos: HelloFormats = field(default_factory=HelloFormats, repr=False, compare=False)

    @classmethod
    def from_secret(cls, secret: bytes, cluster: str) -> ClusterKey:
        """Derive the keys (HKDF, RFC 5869, with one output block per purpose); raise `ConfigError`."""
        if len(secret) < SECRET_SIZE_MIN:
            raise ConfigError(
                f"the cluster secret has {len(secret)} bytes, at least {SECRET_SIZE_MIN} are needed; "
                "replace it on every node with 64 random hex digits, for example from `openssl rand -hex 32`"
            )
        root = hmac.digest(b"dfs cluster key 1\0" + cluster.encode(), secret, hashlib.sha256)
        handshake, token, raft = (
            hmac.digest(root, purpose + b"\x01", hashlib.sha256) for purpose in (b"handshake", b"token", b"raft")
        )
        return cls(cluster, handshake, token, raft)

    @classmethod
    def load(cls, secret_file: Path, cluster: str) -> ClusterKey:
        """Derive the keys from a secret file; raise `ConfigError` if it is unreadable, invalid or not private."""
        return cls.from_secret(_read_secret(secret_file), cluster)

    def handshake(self, role: Role, endpoints: tuple[str, str], *, is_old: bool) -> Handshake:
        """Return one side of a new handshake with a fresh nonce. See `Handshake` for the arguments."""
        nonce, accepts_old = secrets.token_bytes(NONCE_SIZE), self.hellos.accepts_old_hello
        return Handshake(
            role, self.handshake_key, self.cluster, nonce, endpoints=endpoints, is_old=is_old, accepts_old=accepts_old
        )


def _read_secret(path: Path) -> bytes:
    quoted = shell_quote(str(path))
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)  # do not block if the path is a FIFO
    except FileNotFoundError:
        raise ConfigError(
            f"the secret file {path} does not exist; copy it from another node of the cluster, "
            "or create one for a new cluster with `dfs up`"
        ) from None
    except PermissionError:
        raise ConfigError(
            f"permission denied for the secret file {path}; as root, run: "
            f"chgrp {shell_quote(_own_group())} {quoted} && chmod 640 {quoted}"
        ) from None
    except OSError as error:
        raise ConfigError(f"the secret file {path} cannot be opened: {error.strerror}") from None
    try:
        status = os.fstat(fd)  # check the open file, so that it cannot be replaced between check and read
        if not stat.S_ISREG(status.st_mode):
            raise ConfigError(f"the secret file {path} is not a regular file")
        mode = secret_mode_for(stat.S_IMODE(status.st_mode), status.st_uid, os.geteuid())
        if mode is not None:
            raise ConfigError(
                f"the secret file {path} has mode {stat.S_IMODE(status.st_mode):04o}, which gives other users access; "
                f"run: chmod {mode:o} {quoted}"
            )
        content = os.read(fd, SECRET_SIZE_MAX + 1)
    except OSError as error:
        raise ConfigError(f"the secret file {path} cannot be read: {error.strerror}") from None
    finally:
        os.close(fd)
    if len(content) > SECRET_SIZE_MAX:
        raise ConfigError(f"the secret file {path} is larger than {SECRET_SIZE_MAX} bytes; is it the right file?")
    secret = content.strip()
    if len(secret) < SECRET_SIZE_MIN:
        raise ConfigError(
            f"the secret file {path} has {len(secret)} bytes, at least {SECRET_SIZE_MIN} are needed; "
            "write 64 random hex digits into it, the same on every node"
        )
    return secret


def secret_mode_for(mode: int, owner: int, user: int) -> int | None:
    """Return the mode that `user` should give a secret file, or None if its current mode is safe.

    The group may read a file owned by root or by another user. This allows sharing with `root:dfs 0640`, and the 0440
    that container orchestrators use. On a non-root user's own file, group access is rejected, as it is for SSH keys.
    """
    is_shared = owner == 0 or owner != user
    if not mode & (0o037 if is_shared else 0o077):
        return None
    return 0o640 if is_shared else 0o600


def _own_group() -> str:
    gid = os.getegid()
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def make_secret(path: Path) -> None:
    """Durably create a secret file of mode 0600 with 32 random bytes in hex; raise `AlreadyExists` or `ConfigError`.

    The file appears atomically. Of several concurrent callers, exactly one succeeds.
    """
    draft = path.with_name(f".{path.name}.{secrets.token_hex(8)}.tmp")
    try:
        fd = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            os.write(fd, secrets.token_hex(32).encode() + b"\n")
            os.fsync(fd)
        finally:
            os.close(fd)
        os.link(draft, path)
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
    except FileExistsError:
        raise AlreadyExists(f"the secret file {path} already exists and was not changed") from None
    except OSError as error:
        raise ConfigError(f"the secret file {path} cannot be written: {error.strerror}") from None
    finally:
        draft.unlink(missing_ok=True)


def _token_mac(token_key: bytes, fields: bytes, handle: bytes) -> bytes:
    return hmac.digest(token_key, b"dfs token" + fields + handle, hashlib.sha256)[:TOKEN_MAC_SIZE]


@lru_cache(maxsize=TOKEN_CACHE_SIZE)  # a reader presents the same token repeatedly
def _verified_token(token_key: bytes, token: bytes, handle: bytes) -> tuple[int, int]:
    """Return the rights and expiry of a token; raise `TokenInvalid` unless a master signed it for this chunk."""
    if len(token) != TOKEN_SIZE or len(handle) != ID_SIZE:
        raise TokenInvalid(f"the access token for chunk {_name(handle)} is malformed; ask the master for a new one")
    fields, mac = token[: _TOKEN_FIELDS.size], token[_TOKEN_FIELDS.size :]
    if not hmac.compare_digest(mac, _token_mac(token_key, fields, handle)):
        raise TokenInvalid(
            f"the access token for chunk {_name(handle)} was not signed for that chunk by a master of this cluster"
        )
    token_format, granted, expires_ms = _TOKEN_FIELDS.unpack(fields)
    if token_format != _TOKEN_FORMAT:
        raise TokenInvalid(f"the access token for chunk {_name(handle)} has format {token_format}; upgrade this node")
    return granted, expires_ms


def _name(handle: bytes) -> str:
    return bytes(handle[:ID_SIZE]).hex()


def sign_token(key: ClusterKey, handle: ChunkHandle, rights: Rights, expires_ms: int) -> bytes:
    """Return a token that grants `rights` on one chunk until `expires_ms` (milliseconds since 1970)."""
    if len(handle) != ID_SIZE:
        raise ValueError(f"a chunk handle must be {ID_SIZE} bytes, got {len(handle)}")
    fields = _TOKEN_FIELDS.pack(_TOKEN_FORMAT, int(rights), min(expires_ms, _EXPIRES_MAX_MS))
    return fields + _token_mac(key.token_key, fields, handle)


def joint_handle(handles: Iterable[ChunkHandle]) -> ChunkHandle:
    """Hash several chunk handles, in order, into one, so that a single access token can cover them all."""
    return ChunkHandle(hashlib.blake2b(b"".join(handles), digest_size=ID_SIZE).digest())


def check_token(key: ClusterKey, token: bytes, handle: ChunkHandle, rights: Rights, now_ms: int) -> None:
    """Raise `TokenInvalid` unless a master of this cluster granted all of `rights` on this chunk, or `TokenExpired`."""
    granted, expires_ms = _verified_token(key.token_key, token, handle)
    if int(rights) & ~granted:  # plain integers, because an IntFlag operation costs more than the rest of the check
        raise TokenInvalid(f"the access token for chunk {_name(handle)} does not grant {_wanted(rights)} access")
    if now_ms >= expires_ms:
        raise TokenExpired(
            f"the access token for chunk {_name(handle)} expired {(now_ms - expires_ms) / 1000:.1f} s ago; "
            "locate the file again (or compare the clocks of this node and the masters)"
        )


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

"""The mutual authentication handshake that starts every connection, as a state machine without I/O.

Both sides prove knowledge of the cluster key by challenge and response, in one round trip:

    initiator -> acceptor   hello            versions, role, a 32-byte nonce, key ID
    acceptor -> initiator   hello, 3 proofs  HMAC-SHA256 of the acceptor's label, cluster name, both hellos, endpoint
    initiator -> acceptor   proof            the same with the initiator's label and the dialled endpoint

The labels and hellos contain the roles and nonces, which defeats reflection and replay. The hellos contain the
versions, which prevents a downgrade. Each proof is bound to the accepting endpoint, which prevents relaying: a process
that takes over the port of a stopped daemon can obtain proofs only for the endpoint that it connects to itself, which
is not the one that the initiator dialled. docs/internals/wire-protocol.md explains why two names for the endpoint
suffice.

Nodes at feature level 1 use the old hello: the first 40 bytes with a different magic number, and proofs that are not
bound to an endpoint. An acceptor replies in the format it received. A node that does not recognize a hello closes the
connection silently, so the initiator reconnects with the other format. `HelloFormats` caches the result, so that a
rolling upgrade does not cost an extra connection per call.

Until the upgrade is finished, any node may be rolled back, so an address that accepted the new hello may later accept
only the old one. Masters know when the upgrade is finished and old clients are to be rejected (`is_upgraded`), and
announce it in their authenticated hellos. Every process that connects to them then permanently stops sending and
accepting the old hello.
"""

from __future__ import annotations

import enum
import hashlib
import hmac
import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from dfs.errors import AuthenticationFailed, ConnectionFailed, DfsError, ProtocolError, VersionMismatch
from dfs.net.frames import VERSION

HELLO_MAGIC: Final = b"DFSk"
OLD_HELLO_MAGIC: Final = b"DFSh"
NONCE_SIZE: Final = 32
PROOF_SIZE: Final = 32
VERSION_MIN: Final = 1  # the oldest supported frame version
VERSION_MAX: Final = VERSION
HANDSHAKE_TIMEOUT_S: Final = 10.0  # a peer that has not authenticated by then is disconnected

# magic, version_min, version_max, role, secret number, nonce, key id, generation
_HELLO = struct.Struct(f"<4sBBBB{NONCE_SIZE}s16sI")
HELLO_SIZE: Final = _HELLO.size
OLD_HELLO_SIZE: Final = 40
assert HELLO_SIZE == 60
_SIZES: Final = {HELLO_MAGIC: HELLO_SIZE, OLD_HELLO_MAGIC: OLD_HELLO_SIZE}

ANSWER_SIZE: Final = HELLO_SIZE + 3 * PROOF_SIZE  # the acceptor's hello, one unbound proof and two bound proofs
_UNBOUND: Final = b""  # the endpoint of an unbound proof, which shows only knowledge of the secret
_NODE: Final = bytes(16)  # the key ID that selects the cluster secret itself


class Role(enum.IntEnum):
    """The side of a connection: the initiator connects and the acceptor listens."""

    INITIATOR = 1
    ACCEPTOR = 2


_LABELS: Final = {
    (HELLO_MAGIC, Role.INITIATOR): b"dfs handshake 2 initiator",
    (HELLO_MAGIC, Role.ACCEPTOR): b"dfs handshake 2 acceptor",
    (OLD_HELLO_MAGIC, Role.INITIATOR): b"dfs handshake 1 initiator",
    (OLD_HELLO_MAGIC, Role.ACCEPTOR): b"dfs handshake 1 acceptor",
}


class _Hello(NamedTuple):
    """The fields of a hello, the first handshake message. At feature level 1 it ends after the nonce."""

    magic: bytes
    version_min: int
    version_max: int
    role: int
    secret_number: int  # reserved for secret rotation; always 0
    nonce: bytes
    key_id: bytes = _NODE  # reserved for access keys
    generation: int = 0  # initiator: reserved for access keys; acceptor: 1 if it rejects the old hello

    def pack(self) -> bytes:
        return _HELLO.pack(*self)[: _SIZES[self.magic]]

    @classmethod
    def unpack(cls, data: bytes) -> _Hello:
        return cls(*_HELLO.unpack(data.ljust(HELLO_SIZE, b"\0")))


class Handshake:
    """One side of a handshake.

    Send the result of `start()`. Then, until `is_done`, pass `needed` bytes to `receive` and send its result. Every
    error is final.

    `nonce` is NONCE_SIZE random bytes that are never reused. `endpoints` are two names for the acceptor's end of the
    connection; at least one must match a name that the peer uses. An encrypted transport would pass the SHA-256 of the
    acceptor's certificate for both. `versions` are the oldest and newest supported frame versions. `is_old` makes the
    connecting side use the handshake of feature level 1, and `accepts_old` lets the listening side accept it.
    """

    def __init__(
        self,
        role: Role,
        key: bytes,
        cluster: str,
        nonce: bytes,
        *,
        endpoints: tuple[str, str],
        versions: tuple[int, int] = (VERSION_MIN, VERSION_MAX),
        is_old: bool = False,
        accepts_old: bool = True,
    ) -> None:
        if len(nonce) != NONCE_SIZE:
            raise ValueError(f"a nonce must be {NONCE_SIZE} bytes, got {len(nonce)}")
        self._role = role
        self._peer_role = Role.ACCEPTOR if role is Role.INITIATOR else Role.INITIATOR
        self._key = key
        self._cluster = cluster.encode()
        self._endpoints = (
            [] if is_old else [b"at " + endpoint.encode() for endpoint in endpoints]
        )  # the old hello is unbound
        self._accepts_old = accepts_old
        generation = int(role is Role.ACCEPTOR and not accepts_old)
        self._own = _Hello(HELLO_MAGIC, *versions, role, 0, nonce, _NODE, generation)
        if is_old:
            self._own = _Hello(OLD_HELLO_MAGIC, *versions, role, 0, nonce)
        self._pending = b""  # the part of the peer's hello received so far
        # The input of each side's proofs without the endpoint; set after the hellos.
        self._own_transcript = self._peer_transcript = b""
        self._refusal: DfsError | None = None  # deferred until the peer has authenticated
        self.needed: int = HELLO_SIZE if role is Role.INITIATOR and not is_old else OLD_HELLO_SIZE
        self.is_done = False
        self.version = 0  # the negotiated frame version, once done
        self.rejects_old_hello = False  # once done: whether the acceptor announced that it rejects the old hello
        self.may_know_other_hello = False  # whether the initiator's failure suggests retrying with the other hello

    def start(self) -> bytes:
        """Return the bytes that open the handshake: a hello message, or nothing on the listening side."""
        return self._own.pack() if self._role is Role.INITIATOR else b""

    def receive(self, data: bytes) -> bytes:
        """Process exactly `needed` bytes and return the bytes to send.

        Raise `AuthenticationFailed`, `ConnectionFailed`, `VersionMismatch` or `ProtocolError`. The caller must then
        close the connection without sending anything.
        """
        if len(data) != self.needed or self.is_done:
            raise ValueError(f"the handshake expects {self.needed} bytes, got {len(data)}")
        self.needed = 0  # accept no more input after an error
        if not self._own_transcript:
            return self._receive_hello(data)
        if self._role is Role.INITIATOR:
            return self._receive_proofs([data[at : at + PROOF_SIZE] for at in range(0, len(data), PROOF_SIZE)])
        if not any(self._is_proof(data, endpoint) for endpoint in self._endpoints or [_UNBOUND]):
            raise self._wrong_secret()
        self._finish()
        return b""

    def end_of_stream(self, address: str) -> DfsError:
        """Return the error to report when the peer closes the connection at the current step."""
        if self._refusal:
            return self._refusal
        if self._own_transcript and self._role is Role.ACCEPTOR:
            return AuthenticationFailed(
                f"{address} aborted the handshake after this node's proof: it timed out, has a different cluster "
                "secret or cluster name, or dialled an address that is not this node's"
            )
        self.may_know_other_hello = self._role is Role.INITIATOR and not self._own_transcript
        return ConnectionFailed(
            f"{address} closed the connection during the handshake; if it is a dfs daemon, it is stopping, has reached "
            "its connection limit, or runs an older release and must be upgraded",
            address=address,
        )

    # --- the hellos ---------------------------------------------------------------------------------------

    def _receive_hello(self, data: bytes) -> bytes:
        """Process the peer's first handshake message (hello), and return the listening side's reply.

        The listening side reads the message in up to two parts, because the old format is shorter.
        """
        self._pending += data
        size = _SIZES.get(self._pending[:4], 0)
        if len(self._pending) < size:
            self.needed = size - len(self._pending)
            return b""
        peer = _Hello.unpack(self._pending)
        is_acceptor = self._role is Role.ACCEPTOR
        if is_acceptor and peer.magic == OLD_HELLO_MAGIC:
            self._use_old_hello(peer)
        self._check(peer)
        first, second = (self._pending, self._own.pack()) if is_acceptor else (self._own.pack(), self._pending)
        transcript = struct.pack("<H", len(self._cluster)) + self._cluster + first + second
        self._own_transcript = _LABELS[peer.magic, self._role] + transcript
        self._peer_transcript = _LABELS[peer.magic, self._peer_role] + transcript
        if is_acceptor:
            self.needed = PROOF_SIZE
            return b"".join(
                [second, *[self._proof(self._own_transcript, endpoint) for endpoint in (_UNBOUND, *self._endpoints)]]
            )
        self.rejects_old_hello = bool(peer.generation)
        self.needed = PROOF_SIZE * (1 + len(self._endpoints))
        return b""

    def _use_old_hello(self, peer: _Hello) -> None:
        """Switch to the handshake format of feature level 1, which the peer has used.

        If that format is disabled, advertise only versions newer than the peer's, so that it reports a version
        mismatch.
        """
        own = self._own
        versions = (own.version_min, own.version_max) if self._accepts_old else (min(peer.version_max + 1, 255),) * 2
        self._own = _Hello(OLD_HELLO_MAGIC, *versions, self._role, 0, own.nonce)
        self._endpoints = []
        if not self._accepts_old:
            self._refusal = VersionMismatch(
                "the peer uses the handshake of an older release, but the cluster upgrade is finished; upgrade it"
            )

    def _check(self, peer: _Hello) -> None:
        """Validate the peer's first handshake message. Some errors are deferred until the peer has authenticated."""
        own = self._own
        if peer.magic != own.magic or (peer.magic == OLD_HELLO_MAGIC and peer.secret_number):
            raise ProtocolError(
                f"the peer does not use the dfs protocol (it sent {peer.magic!r}); is this another service's port?"
            )
        if peer.role != self._peer_role or hmac.compare_digest(peer.nonce, own.nonce):
            raise AuthenticationFailed("the peer reflected the handshake instead of proving that it knows the secret")
        self.version = min(own.version_max, peer.version_max)
        is_initiator = peer.role == Role.INITIATOR
        if peer.secret_number or peer.key_id != _NODE or (is_initiator and peer.generation):
            unknown = f"secret number {peer.secret_number}" if peer.secret_number else "an access key"
            refusal = AuthenticationFailed(
                f"the peer authenticates with {unknown}, but this side knows only secret number 0 of the cluster; "
                "upgrade this side, and copy the newest secret file to it"
            )
            if not is_initiator:
                raise refusal  # its proofs cannot be verified
            self._refusal = refusal
        elif self.version < max(own.version_min, peer.version_min) and not self._refusal:
            self._refusal = VersionMismatch(
                f"the peer supports protocol versions {peer.version_min} to {peer.version_max}, this node "
                f"{own.version_min} to {own.version_max}; upgrade the older one"
            )

    # --- the proofs ---------------------------------------------------------------------------------------

    def _receive_proofs(self, proofs: list[bytes]) -> bytes:
        """Verify the listening side's HMAC proofs, and return this side's proof for the address that matched."""
        for endpoint in self._endpoints or [_UNBOUND]:
            wanted = self._proof(self._peer_transcript, endpoint)
            if any(hmac.compare_digest(proof, wanted) for proof in proofs):
                break
        else:
            if not self._is_proof(proofs[0], _UNBOUND):
                raise self._wrong_secret()
            raise ConnectionFailed(
                "a daemon of this cluster answered, but not the one at the dialled address: the connection is being "
                "relayed. If you use a tunnel or port forwarding, make it available under the host name and port that "
                "cluster.ini gives for the daemon"
            )
        self._finish()
        return self._proof(self._own_transcript, endpoint)

    def _proof(self, transcript: bytes, endpoint: bytes) -> bytes:
        return hmac.digest(self._key, transcript + endpoint, hashlib.sha256)

    def _is_proof(self, proof: bytes, endpoint: bytes) -> bool:
        return hmac.compare_digest(proof, self._proof(self._peer_transcript, endpoint))

    @staticmethod
    def _wrong_secret() -> AuthenticationFailed:
        return AuthenticationFailed(
            "the peer does not know the secret of this cluster; compare the secret file and the cluster name "
            "([cluster] name in cluster.ini) on both sides"
        )

    def _finish(self) -> None:
        if self._refusal:
            self.may_know_other_hello = self._role is Role.INITIATOR and self._own.magic == OLD_HELLO_MAGIC
            raise self._refusal
        self.is_done = True


OLD_HELLO_S: Final = 60.0  # how long to try the old hello first at an address that required it


class HelloFormats:
    """Tracks which handshake version to use for each address, and whether the old one is still accepted.

    All connections that use one key share an instance. It is thread-safe, because each update is a single operation.
    """

    def __init__(self) -> None:
        self.is_upgraded: Callable[[], bool] = lambda: False  # masters replace this with a check of their state
        self._rejects_old_hello = False
        self._old_until_s: dict[str, float] = {}  # by address; at most one entry per daemon

    @property
    def accepts_old_hello(self) -> bool:
        return not (self._rejects_old_hello or self.is_upgraded())

    def to_try(self, address: str, now_s: float) -> list[bool]:
        """Return, for each successive attempt to connect to an address, whether to use the old handshake version."""
        if not self.accepts_old_hello:
            return [False]
        is_old_first = self._old_until_s.get(address, now_s) > now_s
        return [is_old_first, not is_old_first]

    def record_success(self, address: str, now_s: float, *, is_old: bool, rejects_old_hello: bool) -> None:
        """Record which handshake version an address accepted, and whether it announced that it rejects the old one."""
        if rejects_old_hello:
            self._rejects_old_hello = True
        if not is_old:
            self._old_until_s.pop(address, None)
        elif self._old_until_s.get(address, now_s) <= now_s:
            self._old_until_s[address] = now_s + OLD_HELLO_S

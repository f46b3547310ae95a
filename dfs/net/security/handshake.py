"""The mutual authentication handshake that starts every connection, as a state machine without I/O.

Both sides prove knowledge of the cluster key by challenge and response, in one round trip:

    initiator -> acceptor   hello            levels, role, a 32-byte nonce, key ID
    acceptor -> initiator   hello, 3 proofs  HMAC-SHA256 of the acceptor's label, cluster name, both hellos, endpoint
    initiator -> acceptor   proof            the same with the initiator's label and the dialled endpoint

The labels and hellos contain the roles and nonces, which defeats reflection and replay. The hellos contain the
levels, which prevents a downgrade. Each proof is bound to the accepting endpoint, which prevents relaying: a process
that takes over the port of a stopped daemon can obtain proofs only for the endpoint that it connects to itself, which
is not the one that the initiator dialled. Inside TLS the endpoint is the SHA-256 of the acceptor's certificate (channel
binding, RFC 5929), so the proofs fail if anything between the two sides terminates TLS.

In plaintext the endpoint has two names, of which one must match. The socket address matches for aliases, multihomed
machines and wildcard listeners. It has no link-local scope, and an IPv4-mapped address is written as IPv4. The
configured address matches behind NAT. The daemon's name cannot serve, because a chunk write identifies servers only by
address. On a Unix socket the endpoint names the connection (dfs.net.blocking.unix_stream). The unbound proof grants no
access: it lets the initiator tell a wrong secret from a wrong endpoint.

The initiator's hello names a secret by its number, and optionally an access key derived from it. The acceptor proves
the same one. An access key requires TLS or a Unix socket, and then receives one more message: its admission, or the
reason for refusal.

Each hello announces the highest feature level of the sender's release, and the lowest that it demands of the peer.
Releases up to 0.7.0 send 1 in both fields, and accept any higher announcement. An acceptor refuses an initiator by
demanding more than that one has announced, which every release reports to its user as a version mismatch.
"""

import enum
import hashlib
import hmac
import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from dfs.errors import AuthenticationFailed, ConnectionFailed, DfsError, ProtocolError, VersionMismatch, from_code
from dfs.net.security.caller import NODE, Caller
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS

HELLO_MAGIC: Final = b"DFSk"
OLD_HELLO_MAGIC: Final = b"DFSh"  # of 0.1.0, which is always refused
NONCE_SIZE: Final = 32
PROOF_SIZE: Final = 32
HANDSHAKE_TIMEOUT_S: Final = 30.0  # then a peer is disconnected; three round trips of a congested ssh tunnel must fit
TLS_FIRST_BYTE: Final = 0x16  # a TLS connection starts with a handshake record, a plaintext one with "D"
REFUSAL_SIZE_MAX: Final = 2048  # bytes of the reason for refusing an access key

# magic, level_min, level, role, secret number, nonce, key id, generation
_HELLO = struct.Struct(f"<4sBBBB{NONCE_SIZE}s16sI")
HELLO_SIZE: Final = _HELLO.size
OLD_HELLO_SIZE: Final = 40
assert HELLO_SIZE == 60
_SIZES: Final = {HELLO_MAGIC: HELLO_SIZE, OLD_HELLO_MAGIC: OLD_HELLO_SIZE}

ANSWER_SIZE: Final = HELLO_SIZE + 3 * PROOF_SIZE  # the acceptor's hello, one unbound proof and two bound proofs
_UNBOUND: Final = b""  # the endpoint of an unbound proof, which shows only knowledge of the secret
_NO_LEVEL: Final = 1  # in a level field of a hello: nothing is demanded, or announced
_LEVEL_ASSUMED: Final = 7  # for a peer that announces none
_NODE: Final = bytes(16)  # the key ID that selects the cluster secret itself
_ADMISSION_SIZE = struct.Struct("<H")

# Flags in the generation field of the acceptor's hello.
_NO_FALLBACK: Final = 1 | 4  # always set: release 0.7.0 then stops falling back to weaker handshakes
_REQUIRES_TLS: Final = 2


class Role(enum.IntEnum):
    """The side of a connection: the initiator connects and the acceptor listens."""

    INITIATOR = 1
    ACCEPTOR = 2


_OLD_LABEL: Final = b"dfs handshake 1 acceptor"
_LABELS: Final = {Role.INITIATOR: b"dfs handshake 2 initiator", Role.ACCEPTOR: b"dfs handshake 2 acceptor"}
_TLS_LABELS: Final = {Role.INITIATOR: b"dfs handshake 3 initiator", Role.ACCEPTOR: b"dfs handshake 3 acceptor"}


class _Hello(NamedTuple):
    """The fields of a hello, the first handshake message."""

    magic: bytes
    level_min: int
    level: int
    role: int
    secret_number: int
    nonce: bytes
    key_id: bytes = _NODE
    generation: int = 0  # initiator: the generation of its access key; acceptor: flags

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
    connection; at least one must match a name that the peer uses. Inside TLS (`is_encrypted`), both are the hash of
    the acceptor's certificate. `is_local` means a Unix socket. `level` is the feature level to announce.

    `identity` names the secret or access key to which `key` belongs. The listening side calls `find_key` for any other
    that the peer names. If `caller` is an access key once it is done, the listening side must send `admission`.
    """

    def __init__(
        self,
        role: Role,
        key: bytes,
        cluster: str,
        nonce: bytes,
        *,
        endpoints: tuple[str, str],
        level: int = LEVEL,
        is_encrypted: bool = False,
        is_local: bool = False,
        identity: Caller = NODE,
        find_key: Callable[[Caller], bytes | None] = lambda _: None,
        accepts_plaintext: bool = True,
    ) -> None:
        if len(nonce) != NONCE_SIZE:
            raise ValueError(f"a nonce must be {NONCE_SIZE} bytes, got {len(nonce)}")
        self._role = role
        self._peer_role = Role.ACCEPTOR if role is Role.INITIATOR else Role.INITIATOR
        self._key = key
        self._cluster = cluster.encode()
        self._endpoints = [b"at " + endpoint.encode() for endpoint in endpoints]
        self._accepts_plaintext = accepts_plaintext
        self._accepts_keys = is_encrypted or is_local
        self._find_key = find_key
        self._admission_size: int | None = None
        self._flags = 0  # of the acceptor's hello; trusted only after its proof
        self._is_proved = False  # the acceptor's proof has been verified
        generation = identity.generation if role is Role.INITIATOR else _NO_FALLBACK
        self._own = _Hello(
            HELLO_MAGIC, _NO_LEVEL, level, role, identity.secret_number, nonce, identity.key_id or _NODE, generation
        )
        self._pending = b""  # the part of the peer's hello received so far
        # The input of each side's proofs without the endpoint; set after the hellos.
        self._own_transcript = self._peer_transcript = b""
        self._refusal: DfsError | None = None  # deferred until the peer has authenticated
        self.needed: int = HELLO_SIZE if role is Role.INITIATOR else OLD_HELLO_SIZE
        self.is_done = False
        self.is_encrypted = is_encrypted
        self.identity = identity  # once done: the secret or access key that both sides have proved
        self.peer_level = 0  # once done: the highest feature level that the peer supports
        self.is_tls_required = False  # whether the initiator failed because the acceptor refuses plaintext

    @property
    def is_unanswered(self) -> bool:
        """Whether the initiator is still waiting for the acceptor's hello."""
        return self._role is Role.INITIATOR and not self._own_transcript

    @property
    def caller(self) -> Caller:
        """The authenticated initiator, once the handshake is done."""
        return NODE if self.identity.is_node else self.identity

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
        if self._refusal and self._own.magic == OLD_HELLO_MAGIC:
            raise self._refusal
        if not self._own_transcript:
            return self._receive_hello(data)
        if self._is_proved:
            self._receive_admission(data)
            return b""
        if self._role is Role.INITIATOR:
            return self._receive_proofs([data[at : at + PROOF_SIZE] for at in range(0, len(data), PROOF_SIZE)])
        if not any(self._is_proof(data, endpoint) for endpoint in self._endpoints):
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
        return ConnectionFailed(
            f"{address} closed the connection during the handshake: it is stopping, overloaded, or too old and must be "
            "upgraded",
            address=address,
        )

    # --- the hellos ---------------------------------------------------------------------------------------

    def _receive_hello(self, data: bytes) -> bytes:
        """Process the peer's first handshake message (hello), and return the listening side's reply.

        The listening side reads the message in up to two parts, because that of 0.1.0 is shorter.
        """
        self._pending += data
        size = _SIZES.get(self._pending[:4], 0)
        if len(self._pending) < size:
            self.needed = size - len(self._pending)
            return b""
        peer = _Hello.unpack(self._pending)
        is_acceptor = self._role is Role.ACCEPTOR
        if is_acceptor and peer.magic == OLD_HELLO_MAGIC and not self.is_encrypted:
            return self._refuse_old_hello(peer)
        self._check(peer)
        if is_acceptor:
            self._select_key(peer)
            if not (self.is_encrypted or self._accepts_plaintext):
                self._refuse_plaintext(peer)
        elif (peer.secret_number, peer.key_id) != (self._own.secret_number, self._own.key_id):
            raise self._secret_not_accepted(peer)  # its proofs cannot be verified
        self._compare_levels(peer)
        first, second = (self._pending, self._own.pack()) if is_acceptor else (self._own.pack(), self._pending)
        transcript = self._transcript(first, second)
        self._own_transcript, self._peer_transcript = (
            (_TLS_LABELS[role] if self.is_encrypted else _LABELS[role]) + transcript
            for role in (self._role, self._peer_role)
        )
        if is_acceptor:
            self.needed = PROOF_SIZE
            return b"".join(
                [second, *[self._proof(self._own_transcript, endpoint) for endpoint in (_UNBOUND, *self._endpoints)]]
            )
        self._flags = peer.generation
        self.needed = PROOF_SIZE * (1 + len(self._endpoints))
        return b""

    def _transcript(self, first: bytes, second: bytes) -> bytes:
        return struct.pack("<H", len(self._cluster)) + self._cluster + first + second

    def _refuse_old_hello(self, peer: _Hello) -> bytes:
        """Return the answer that 0.1.0 reports as a version mismatch. Without a proof, it would blame the secret."""
        demanded = min(peer.level + 1, 255)
        self._own = _Hello(OLD_HELLO_MAGIC, demanded, demanded, self._role, 0, self._own.nonce)
        self._refusal = VersionMismatch("the peer runs dfs 0.1.0, which is no longer supported; upgrade it")
        self.needed = PROOF_SIZE  # wait until the peer has read the answer and closes
        hello = self._own.pack()
        return hello + self._proof(_OLD_LABEL + self._transcript(self._pending, hello), _UNBOUND)

    def _check(self, peer: _Hello) -> None:
        """Validate the peer's first handshake message."""
        own = self._own
        if peer.magic != own.magic:
            raise ProtocolError(
                f"the peer does not use the dfs protocol (it sent {peer.magic!r}); is this another service's port?"
            )
        if peer.role != self._peer_role or hmac.compare_digest(peer.nonce, own.nonce):
            raise AuthenticationFailed("the peer reflected the handshake instead of proving that it knows the secret")

    def _select_key(self, peer: _Hello) -> None:
        """Switch to the secret or access key that the initiator has named.

        If it is not accepted, the hello names this side's current secret, so that the initiator can report the cause.
        """
        named = Caller(b"" if peer.key_id == _NODE else peer.key_id, peer.generation, peer.secret_number)
        if named == self.identity:
            return
        if (named.generation or not named.is_node) and (named.is_node or not self._accepts_keys):
            self._refusal = AuthenticationFailed("the peer named an access key that is invalid or sent without TLS")
        elif (key := self._find_key(named)) is None:
            self._refusal = AuthenticationFailed(
                f"the peer authenticates with {'' if named.is_node else 'an access key derived from '}secret number "
                f"{named.secret_number}, which this node lacks or has dropped; its own current secret is number "
                f"{self.identity.secret_number}. Copy the newest secret file to the side that is out of date"
            )
        else:
            self._key, self.identity = key, named
            self._own = self._own._replace(secret_number=peer.secret_number, key_id=peer.key_id)

    def _secret_not_accepted(self, peer: _Hello) -> AuthenticationFailed:
        number = self.identity.secret_number
        if not self.identity.is_node:
            return AuthenticationFailed(
                f"the access key is derived from cluster secret number {number}, which the cluster has dropped or "
                "this node lacks; ask the administrator for a new key file (`dfs key rotate`)"
            )
        return AuthenticationFailed(
            f"the peer does not accept secret number {number} and uses secret number {peer.secret_number}; copy the "
            "newest secret file to the side that is out of date (see `dfs secret status`)"
        )

    def _refuse_plaintext(self, peer: _Hello) -> None:
        """Ask the initiator for TLS. The demanded level makes its handshake fail."""
        demanded = min(peer.level + 1, 255)
        self._own = self._own._replace(level_min=demanded, generation=self._own.generation | _REQUIRES_TLS)
        self._refusal = self._refusal or VersionMismatch(
            "the peer connected without TLS, which this node requires; it reconnects with TLS unless it is too old"
        )

    def _compare_levels(self, peer: _Hello) -> None:
        """Refuse a peer whose release is too old or too new. That is reported only after it has authenticated."""
        self.peer_level = _LEVEL_ASSUMED if peer.level == _NO_LEVEL else peer.level
        if self._refusal:
            return
        if self._role is Role.ACCEPTOR and self.peer_level < LEVEL_PREVIOUS:
            self._own = self._own._replace(level_min=LEVEL_PREVIOUS)
            self._refusal = VersionMismatch(
                f"the peer supports only feature level {self.peer_level}, but this node needs level {LEVEL_PREVIOUS} "
                "or later; upgrade dfs on the peer"
            )
        elif self._own.level < peer.level_min:
            self._refusal = VersionMismatch(
                f"the peer needs feature level {peer.level_min} or later, but this release supports only level "
                f"{self._own.level}; upgrade dfs on this machine"
            )

    # --- the proofs ---------------------------------------------------------------------------------------

    def _receive_proofs(self, proofs: list[bytes]) -> bytes:
        """Verify the listening side's HMAC proofs, and return this side's proof for the address that matched."""
        for endpoint in self._endpoints:
            wanted = self._proof(self._peer_transcript, endpoint)
            if any(hmac.compare_digest(proof, wanted) for proof in proofs):
                break
        else:
            if not self._is_proof(proofs[0], _UNBOUND):
                raise self._wrong_secret()
            if self.is_encrypted:
                raise ConnectionFailed(
                    "a daemon of this cluster answered, but with a proof for another TLS certificate: the connection "
                    "is being intercepted. A proxy or tunnel must forward TCP without terminating TLS"
                )
            raise ConnectionFailed(
                "a daemon of this cluster answered, but not the one at the dialled address: the connection is being "
                "relayed. If you use a tunnel or port forwarding, make it available under the host name and port that "
                "cluster.ini gives for the daemon"
            )
        self.is_tls_required = bool(self._flags & _REQUIRES_TLS) and not self.is_encrypted
        self._finish()
        if not self.identity.is_node:
            self._is_proved, self.is_done, self.needed = True, False, _ADMISSION_SIZE.size
        return self._proof(self._own_transcript, endpoint)

    def _proof(self, transcript: bytes, endpoint: bytes) -> bytes:
        return hmac.digest(self._key, transcript + endpoint, hashlib.sha256)

    def _is_proof(self, proof: bytes, endpoint: bytes) -> bool:
        return hmac.compare_digest(proof, self._proof(self._peer_transcript, endpoint))

    def _wrong_secret(self) -> AuthenticationFailed:
        if not self.identity.is_node:
            return AuthenticationFailed(
                "the access key was not issued by this cluster: it belongs to another cluster, or its secret is damaged"
            )
        return AuthenticationFailed(
            "the peer does not know the secret of this cluster; compare the secret file and the cluster name "
            "([cluster] name in cluster.ini) on both sides"
        )

    def _finish(self) -> None:
        if self._refusal:
            raise self._refusal
        self.is_done = True

    # --- the admission of an access key -------------------------------------------------------------------

    def _receive_admission(self, data: bytes) -> None:
        """Process the size of the admission message, then its text, which is empty if the key is admitted."""
        if self._admission_size is None:
            (self._admission_size,) = _ADMISSION_SIZE.unpack(data)
            self.needed, self.is_done = self._admission_size, not self._admission_size
            return
        code, _, message = data.decode(errors="replace").partition(" ")
        raise from_code(code, "".join(filter(str.isprintable, message)), {})


def admission(refusal: DfsError | None) -> bytes:
    """Return the last handshake message for an access key: its admission, or the reason for refusing it."""
    text = b"" if refusal is None else f"{refusal.code} {refusal.message}".encode(errors="replace")[:REFUSAL_SIZE_MAX]
    return _ADMISSION_SIZE.pack(len(text)) + text

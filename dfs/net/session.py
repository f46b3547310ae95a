"""The mutual handshake that opens every connection, without IO: bytes in, bytes out.

Both sides show that they know the key of the cluster without sending it (challenge and response, one round trip):

    initiator -> acceptor   hello            versions, role, 32 random bytes, whose key it proves
    acceptor -> initiator   hello, 3 proofs  HMAC-SHA256 over the acceptor's label, the cluster, both hellos, a place
    initiator -> acceptor   proof            the same over the initiator's label and the place that it dialled

Roles stand in the label and in the hellos, so a proof that is sent back (reflection) or recorded (replay) proves
nothing. Versions stand in the hellos, so they cannot be talked down. The place is where the connection ends, so a
handshake cannot be passed on: whoever sits on the port of a stopped daemon gets proofs for the port of the one that he
dials, and the initiator did not dial that. docs/internals/wire-protocol.md tells why two names of a place are enough.

Programs of level 1 say an older hello: the first 40 bytes of this one under another magic, and proofs of no place. An
acceptor answers each in its own kind. Whoever does not know a hello closes the connection without a word, so he is
dialled a second time, with the other one. `Hellos` remembers that for a while: an upgrade costs a connection now and
then, not one for each call.

As long as the upgrade is not finished, any node may be rolled back: an address that understood the new hello may
understand only the old one an hour later, and is served. Masters know when it is finished, and whether they are to go
on with old clients (`is_upgraded`). Their hellos say so, under their proofs, and all who dial them stop likewise for
good: a client, and a chunk server at its own ports, too.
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
VERSION_MIN: Final = 1  # the oldest frame version that is still spoken here
VERSION_MAX: Final = VERSION
HANDSHAKE_TIMEOUT_S: Final = 10.0  # a peer that has not proved itself by then is dropped

# magic, version_min, version_max, role, secret number, nonce, key id, generation
_HELLO = struct.Struct(f"<4sBBBB{NONCE_SIZE}s16sI")
HELLO_SIZE: Final = _HELLO.size
OLD_HELLO_SIZE: Final = 40
assert HELLO_SIZE == 60
_SIZES: Final = {HELLO_MAGIC: HELLO_SIZE, OLD_HELLO_MAGIC: OLD_HELLO_SIZE}

ANSWER_SIZE: Final = HELLO_SIZE + 3 * PROOF_SIZE  # of an acceptor: for nowhere, and for two names of its place
_NOWHERE: Final = b""  # the place of a proof that tells only that the secret is known
_NODE: Final = bytes(16)  # the key id of whoever proves the secret of the cluster itself


class Role(enum.IntEnum):
    """Which side of the connection one is."""

    INITIATOR = 1
    ACCEPTOR = 2


_LABELS: Final = {
    (HELLO_MAGIC, Role.INITIATOR): b"dfs handshake 2 initiator",
    (HELLO_MAGIC, Role.ACCEPTOR): b"dfs handshake 2 acceptor",
    (OLD_HELLO_MAGIC, Role.INITIATOR): b"dfs handshake 1 initiator",
    (OLD_HELLO_MAGIC, Role.ACCEPTOR): b"dfs handshake 1 acceptor",
}


class _Hello(NamedTuple):
    """What either hello says; the old one ends after the nonce."""

    magic: bytes
    version_min: int
    version_max: int
    role: int
    secret_number: int  # of the cluster's secrets; there is only number 0 yet
    nonce: bytes
    key_id: bytes = _NODE  # of an access key; there are none yet
    generation: int = 0  # initiator: of its access key. Acceptor: 1 when it takes the old hello no more

    def pack(self) -> bytes:
        return _HELLO.pack(*self)[: _SIZES[self.magic]]

    @classmethod
    def unpack(cls, data: bytes) -> _Hello:
        return cls(*_HELLO.unpack(data.ljust(HELLO_SIZE, b"\0")))


class Handshake:
    """One side of one handshake: send `start()`, then give `needed` bytes to `receive` and send what it returns, until
    `is_done`. Any error is final. The peer is `ACCEPTOR` for an initiator and the other way round.

    `nonce` is NONCE_SIZE random bytes, never used twice. `places` are two names of the acceptor's end of the connection
    as this side knows it; one of them must be the peer's, too. Encryption passes the SHA-256 of the acceptor's
    certificate here, in the place of both. `versions` are the oldest and newest frame version spoken.
    `is_old`: an initiator says the old hello. `accepts_old`: an acceptor takes it.
    """

    def __init__(
        self,
        role: Role,
        key: bytes,
        cluster: str,
        nonce: bytes,
        *,
        places: tuple[str, str],
        versions: tuple[int, int] = (VERSION_MIN, VERSION_MAX),
        is_old: bool = False,
        accepts_old: bool = True,
    ) -> None:
        if len(nonce) != NONCE_SIZE:
            raise ValueError(f"a nonce has {NONCE_SIZE} bytes, not {len(nonce)}")
        self._role = role
        self._peer_role = Role.ACCEPTOR if role is Role.INITIATOR else Role.INITIATOR
        self._key = key
        self._cluster = cluster.encode()
        self._places = [] if is_old else [b"at " + place.encode() for place in places]  # the old hello knows none
        self._accepts_old = accepts_old
        generation = int(role is Role.ACCEPTOR and not accepts_old)
        self._own = _Hello(HELLO_MAGIC, *versions, role, 0, nonce, _NODE, generation)
        if is_old:
            self._own = _Hello(OLD_HELLO_MAGIC, *versions, role, 0, nonce)
        self._early = b""  # what came of the peer's hello
        self._own_words = self._peer_words = b""  # what proofs are made over, but for the place: from the hellos on
        self._refusal: DfsError | None = None  # told to both sides once the peer has proved itself
        self.needed: int = HELLO_SIZE if role is Role.INITIATOR and not is_old else OLD_HELLO_SIZE
        self.is_done = False
        self.version = 0  # the frame version both speak, once done
        self.is_past_old = False  # once done: whether the acceptor says that it takes the old hello no more
        self.may_know_other_hello = False  # whether an initiator failed as it does at who knows the other hello only

    def start(self) -> bytes:
        """Return what this side says before it has heard anything."""
        return self._own.pack() if self._role is Role.INITIATOR else b""

    def receive(self, data: bytes) -> bytes:
        """Take exactly `needed` bytes, return the bytes to send; raise `AuthenticationFailed`, `ConnectionFailed`,
        `VersionMismatch` or `ProtocolError`, after which the connection is to be closed without another word."""
        if len(data) != self.needed or self.is_done:
            raise ValueError(f"the handshake takes {self.needed} bytes, not {len(data)}")
        self.needed = 0  # nothing is taken after an error
        if not self._own_words:
            return self._take_hello(data)
        if self._role is Role.INITIATOR:
            return self._take_proofs([data[at : at + PROOF_SIZE] for at in range(0, len(data), PROOF_SIZE)])
        if not any(self._is_proof(data, place) for place in self._places or [_NOWHERE]):
            raise self._unproved()
        self._finish()
        return b""

    def end_of_stream(self, address: str) -> DfsError:
        """Return what it means that the peer closed the connection now."""
        if self._refusal:
            return self._refusal
        if self._own_words and self._role is Role.ACCEPTOR:
            return AuthenticationFailed(
                f"{address} broke the handshake off after our proof: it gave up waiting, its cluster secret or cluster "
                "name is another one, or it dialled another address than that of this node"
            )
        self.may_know_other_hello = self._role is Role.INITIATOR and not self._own_words
        return ConnectionFailed(
            f"{address} closed the connection during the handshake; if it is a dfs daemon, it is stopping, has reached "
            "its limit of connections, or runs a program of before the last upgrade: upgrade it, too",
            address=address,
        )

    # --- the hellos ---------------------------------------------------------------------------------------

    def _take_hello(self, data: bytes) -> bytes:
        """Take the peer's hello, an initiator's in one or two pieces; return an acceptor's answer."""
        self._early += data
        size = _SIZES.get(self._early[:4], 0)
        if len(self._early) < size:
            self.needed = size - len(self._early)
            return b""
        peer = _Hello.unpack(self._early)
        is_acceptor = self._role is Role.ACCEPTOR
        if is_acceptor and peer.magic == OLD_HELLO_MAGIC:
            self._speak_old(peer)
        self._check(peer)
        first, second = (self._early, self._own.pack()) if is_acceptor else (self._own.pack(), self._early)
        transcript = struct.pack("<H", len(self._cluster)) + self._cluster + first + second
        self._own_words = _LABELS[peer.magic, self._role] + transcript
        self._peer_words = _LABELS[peer.magic, self._peer_role] + transcript
        if is_acceptor:
            self.needed = PROOF_SIZE
            return b"".join([second, *[self._proof(self._own_words, place) for place in (_NOWHERE, *self._places)]])
        self.is_past_old = bool(peer.generation)
        self.needed = PROOF_SIZE * (1 + len(self._places))
        return b""

    def _speak_old(self, peer: _Hello) -> None:
        """Answer an older program in its own kind; with versions that it does not speak when it is to be upgraded."""
        own = self._own
        versions = (own.version_min, own.version_max) if self._accepts_old else (min(peer.version_max + 1, 255),) * 2
        self._own = _Hello(OLD_HELLO_MAGIC, *versions, self._role, 0, own.nonce)
        self._places = []
        if not self._accepts_old:
            self._refusal = VersionMismatch(
                "the peer says the hello of an older program, and the upgrade of this cluster is finished; upgrade it"
            )

    def _check(self, peer: _Hello) -> None:
        """Raise for a hello that is none for us; note what is to be refused once the peer has proved itself."""
        own = self._own
        if peer.magic != own.magic or (peer.magic == OLD_HELLO_MAGIC and peer.secret_number):
            raise ProtocolError(
                f"the peer does not speak dfs (it began with {peer.magic!r}); is this another service's port?"
            )
        if peer.role != self._peer_role or hmac.compare_digest(peer.nonce, own.nonce):
            raise AuthenticationFailed("the peer sent our own words back instead of proving that it knows the secret")
        self.version = min(own.version_max, peer.version_max)
        is_initiator = peer.role == Role.INITIATOR
        if peer.secret_number or peer.key_id != _NODE or (is_initiator and peer.generation):
            unknown = f"secret number {peer.secret_number}" if peer.secret_number else "an access key"
            refusal = AuthenticationFailed(
                f"the peer proves itself with {unknown}, and this side knows only secret number 0 of the cluster; "
                "upgrade this side, and copy the newest secret file to it"
            )
            if not is_initiator:
                raise refusal  # its proofs say nothing to us
            self._refusal = refusal
        elif self.version < max(own.version_min, peer.version_min) and not self._refusal:
            self._refusal = VersionMismatch(
                f"the peer speaks wire versions {peer.version_min} to {peer.version_max}, this node "
                f"{own.version_min} to {own.version_max}; upgrade the older one"
            )

    # --- the proofs ---------------------------------------------------------------------------------------

    def _take_proofs(self, proofs: list[bytes]) -> bytes:
        """Take the acceptor's proofs; return ours, for the place that was dialled."""
        for place in self._places or [_NOWHERE]:
            wanted = self._proof(self._peer_words, place)
            if any(hmac.compare_digest(proof, wanted) for proof in proofs):
                break
        else:
            if not self._is_proof(proofs[0], _NOWHERE):
                raise self._unproved()
            raise ConnectionFailed(
                "a daemon of this cluster answered, and it is not the one at the address that was dialled: something "
                "between them passes connections on. If that is a tunnel or a port forwarding of yours, let it end at "
                "the same host name and port that cluster.ini gives to the daemon"
            )
        self._finish()
        return self._proof(self._own_words, place)

    def _proof(self, words: bytes, place: bytes) -> bytes:
        return hmac.digest(self._key, words + place, hashlib.sha256)

    def _is_proof(self, proof: bytes, place: bytes) -> bool:
        return hmac.compare_digest(proof, self._proof(self._peer_words, place))

    @staticmethod
    def _unproved() -> AuthenticationFailed:
        return AuthenticationFailed(
            "the peer does not know the secret of this cluster; compare the secret file and the cluster name "
            "([cluster] name in cluster.ini) on both sides"
        )

    def _finish(self) -> None:
        if self._refusal:
            self.may_know_other_hello = self._role is Role.INITIATOR and self._own.magic == OLD_HELLO_MAGIC
            raise self._refusal
        self.is_done = True


OLD_HELLO_S: Final = 60.0  # for so long the old hello is the first word to who did not understand the new one


class Hellos:
    """Which hello to begin with, and whether the old one is taken. One for each key, shared by all that dial and listen
    with it. Thread-safe: each step is a single change."""

    def __init__(self) -> None:
        self.is_upgraded: Callable[[], bool] = lambda: False  # masters look into their state here
        self._is_past_old = False
        self._old_until_s: dict[str, float] = {}  # by address; as many as there are daemons

    @property
    def accepts_old_hello(self) -> bool:
        return not (self._is_past_old or self.is_upgraded())

    def to_try(self, address: str, now_s: float) -> list[bool]:
        """Return for each attempt to dial an address, in their order, whether to say the old hello."""
        if not self.accepts_old_hello:
            return [False]
        is_old_first = self._old_until_s.get(address, now_s) > now_s
        return [is_old_first, not is_old_first]

    def understood(self, address: str, now_s: float, *, is_old: bool, is_past_old: bool) -> None:
        """Note which hello an address has understood, and whether it said that it takes the old one no more."""
        if is_past_old:
            self._is_past_old = True
        if not is_old:
            self._old_until_s.pop(address, None)
        elif self._old_until_s.get(address, now_s) <= now_s:
            self._old_until_s[address] = now_s + OLD_HELLO_S

"""One authenticated connection between two masters: handshake, framing and send queue.

The handshake uses fixed-size messages and HMAC-SHA256 with the cluster's Raft key. Nothing the peer sends is trusted
before its proof has been verified.

    dialer -> acceptor   hello      magic, version, features, nonce, own name, name of the intended peer
    acceptor -> dialer   challenge  magic, version, features, nonce, proof over both nonces and both names
    dialer -> acceptor   proof      the same proof with the dialer's label

The version is always 1; any other is rejected. The feature `INTRODUCES` means that this side first sends a message that
identifies its process and disk (`wire.Introduction`), and expects one in return. A peer without it is refused.

Inside TLS, and with a secret number other than 0, the hello has another magic number and ends with the secret number.
The proofs then also cover the hash of the acceptor's certificate. An acceptor that refuses plaintext or lacks that
secret says so in the magic number of its challenge, and disconnects.

Each later frame is `u32 size, body, 16-byte keyed BLAKE2b over (counter, body)`. Keys are per connection and direction,
so forged, replayed, reordered and dropped frames are detected.
"""

import asyncio
import hashlib
import hmac
import os
import struct
import time
from collections import deque
from collections.abc import Mapping
from itertools import chain
from typing import Protocol, cast

from dfs.config.values import NAME
from dfs.errors import AuthenticationFailed, ConfigError, DfsError, FrameTooLarge, ProtocolError, VersionMismatch
from dfs.net.security.handshake import TLS_FIRST_BYTE
from dfs.net.sockets import tls_handshake_error
from dfs.raft.wire import SINGLE_MESSAGE_HEADER, RaftMessage, decode_body, join_bodies
from dfs.runtime.log import get_logger
lazy from dfs.net.security.tls import TlsSession, server_identity

MAGIC = b"DFSr"
NUMBERED_MAGIC = b"DFSn"  # a hello that ends with a secret number
USE_TLS_MAGIC = b"DFSt"  # a challenge that refuses plaintext
NO_SECRET_MAGIC = b"DFSx"  # a challenge that refuses the secret number; `features` is the acceptor's current one
VERSION = 1
INTRODUCES = 1
NAME_SIZE_MAX = 64  # bytes of a master's name
FRAME_SIZE_MAX = 32 * 1024 * 1024  # bytes; room for two entries with the largest command
FRAME_SIZE_GOAL = 1024 * 1024  # bytes after which queued messages go into the next frame
HANDSHAKE_TIMEOUT_S = 5.0
WRITE_BUFFER_HIGH = 8 * 1024 * 1024  # bytes
_NONCE_SIZE = 32
_PROOF_SIZE = 32
_MAC_SIZE = 16
_SIZE = struct.Struct("<I")
_HELLO = struct.Struct(f"<4sBB{_NONCE_SIZE}s{NAME_SIZE_MAX}s{NAME_SIZE_MAX}s")  # magic version features nonce from to
_CHALLENGE = struct.Struct(f"<4sBB{_NONCE_SIZE}s{_PROOF_SIZE}s")

_log = get_logger(__name__)


class TlsRequired(ProtocolError):
    """The acceptor refuses plaintext, so the dialer must connect again with TLS."""


def pack_name(name: str) -> bytes:
    """Return a master's name padded to its fixed size; raise `ConfigError` if it is invalid."""
    data = name.encode()
    if not data or len(data) > NAME_SIZE_MAX or b"\0" in data:
        raise ConfigError(f"the master name {name!r} must have 1 to {NAME_SIZE_MAX} bytes and no NUL")
    return data.ljust(NAME_SIZE_MAX, b"\0")


class LinkSession:
    """The sans-I/O protocol state of one connection: the handshake, then frames in both directions.

    `wanted` is the name of the master being dialed. It is None on the accepting side, which learns `peer` from the
    handshake. Any error is fatal to the connection; send `farewell` before closing it.

    `keys` are the accepted Raft keys by secret number, the current one first. `binding` names the acceptor's
    certificate, and is empty without TLS. With `members` None, the acceptor admits any name that proves the secret.
    """

    def __init__(
        self,
        keys: Mapping[int, bytes],
        own: str,
        members: frozenset[str] | None,
        wanted: str | None,
        *,
        binding: str = "",
        accepts_plaintext: bool = True,
    ) -> None:
        self._keys, self._own, self._members = keys, own, members
        self.secret_number, self._key = next(iter(keys.items()))
        self._binding, self._accepts_plaintext = binding.encode(), accepts_plaintext
        self.farewell = b""
        self._is_dialer = wanted is not None
        self._nonce = os.urandom(_NONCE_SIZE)
        self._hello = b""
        self._transcript = b""
        self._buffer = bytearray()
        self._send_hash: hashlib.blake2b  # keyed by the handshake, and copied for each frame
        self._receive_hash: hashlib.blake2b
        self._sent = self._received = 0
        self.peer = wanted
        self.features = 0  # announced by the peer
        self.is_up = False
        if wanted is not None:
            magic, number = (NUMBERED_MAGIC, [self.secret_number]) if binding or self.secret_number else (MAGIC, [])
            names = pack_name(own), pack_name(wanted)
            self._hello = _HELLO.pack(magic, VERSION, INTRODUCES, self._nonce, *names) + bytes(number)

    def start(self) -> bytes:
        """Return the first bytes to send: the hello of a dialer, nothing for an acceptor."""
        return self._hello

    def feed(self, data: bytes) -> tuple[list[bytes], bytes]:
        """Return the frame bodies that `data` completes, and the handshake bytes to send in response."""
        if self.is_up and not self._buffer and (body := self._open_single_frame(data)) is not None:
            return [body], b""
        self._buffer += data
        answer = b"" if self.is_up else self._handshake()
        return (self._take_bodies() if self.is_up else []), answer

    def seal(self, body: bytes) -> bytes:
        mac = self._mac(self._send_hash, self._sent, body)
        self._sent += 1
        return b"".join((_SIZE.pack(len(body) + _MAC_SIZE), body, mac))

    def _handshake(self) -> bytes:
        if self._is_dialer:
            return self._read_challenge(self._take(_CHALLENGE.size))
        if not self._hello:
            return self._read_hello(self._take(_HELLO.size + self._buffer.startswith(NUMBERED_MAGIC)))
        return self._read_proof(self._take(_PROOF_SIZE))

    def _take(self, size: int) -> bytes:
        if len(self._buffer) < size:
            return b""
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    def _read_hello(self, hello: bytes) -> bytes:
        if not hello:
            return b""
        magic, version, self.features, _, sender, receiver = _HELLO.unpack_from(hello)
        _check_start(magic, version, (NUMBERED_MAGIC,) if self._binding else (MAGIC, NUMBERED_MAGIC))
        self._hello = hello
        self._transcript = hello + self._nonce + self._binding
        name = sender.rstrip(b"\0").decode(errors="replace")
        self.peer = name if (NAME.fullmatch(name) if self._members is None else name in self._members) else None
        if self.peer is None or self.peer == self._own or receiver != pack_name(self._own):
            raise AuthenticationFailed(
                f"{_name_text(sender)} tried to reach {_name_text(receiver)}, but this is {self._own}; compare the "
                "[master:…] sections of the configuration files"
            )
        if not (self._binding or self._accepts_plaintext):
            self.farewell = _CHALLENGE.pack(USE_TLS_MAGIC, VERSION, 0, b"", b"")
            raise TlsRequired("the other master connected without TLS, but this one has encrypt = yes")
        number = hello[-1] if magic == NUMBERED_MAGIC else 0
        if number not in self._keys:
            self.farewell = _CHALLENGE.pack(NO_SECRET_MAGIC, VERSION, self.secret_number, b"", b"")
            raise _secret_mismatch(own=self.secret_number, other=number)
        self.secret_number, self._key = number, self._keys[number]
        return _CHALLENGE.pack(MAGIC, VERSION, INTRODUCES, self._nonce, self._proof(b"acceptor"))

    def _read_challenge(self, challenge: bytes) -> bytes:
        if not challenge:
            return b""
        magic, version, self.features, nonce, proof = _CHALLENGE.unpack(challenge)
        if magic == USE_TLS_MAGIC and not self._binding:
            raise TlsRequired("the other master has encrypt = yes and refuses plaintext")
        if magic == NO_SECRET_MAGIC:
            raise _secret_mismatch(own=self.secret_number, other=self.features)
        _check_start(magic, version, (MAGIC,))
        self._transcript = self._hello + nonce + self._binding
        self._check(proof, b"acceptor")
        self._derive_keys()
        return self._proof(b"dialer")

    def _read_proof(self, proof: bytes) -> bytes:
        if proof:
            self._check(proof, b"dialer")
            self._derive_keys()
        return b""

    def _proof(self, role: bytes) -> bytes:
        return hmac.digest(self._key, b"dfs raft link 1 " + role + b"\0" + self._transcript, hashlib.sha256)

    def _check(self, proof: bytes, role: bytes) -> None:
        if not hmac.compare_digest(proof, self._proof(role)):
            raise AuthenticationFailed(
                "the other master does not know the secret of this cluster; compare the secret file and the cluster "
                "name on both machines"
                + (", and check that no proxy between them terminates TLS" if self._binding else "")
            )

    def _derive_keys(self) -> None:
        keys = self._proof(b"key of the dialer"), self._proof(b"key of the acceptor")
        hashes = [hashlib.blake2b(key=key, digest_size=_MAC_SIZE) for key in keys]
        self._send_hash, self._receive_hash = hashes if self._is_dialer else hashes[::-1]
        self.is_up = True

    def _open_single_frame(self, data: bytes) -> bytes | None:
        """Fast path: return the body if `data` is exactly one valid frame, and None otherwise."""
        body = data[_SIZE.size : -_MAC_SIZE]
        if data[: _SIZE.size] != _SIZE.pack(len(body) + _MAC_SIZE):
            return None
        if not hmac.compare_digest(self._mac(self._receive_hash, self._received, body), data[-_MAC_SIZE:]):
            return None
        self._received += 1
        return body

    def _take_bodies(self) -> list[bytes]:
        buffer, bodies, start = self._buffer, [], 0
        while len(buffer) - start >= _SIZE.size:
            (size,) = _SIZE.unpack_from(buffer, start)
            if not _MAC_SIZE <= size <= FRAME_SIZE_MAX:
                raise FrameTooLarge(f"invalid Raft frame size of {size} bytes; the limit is {FRAME_SIZE_MAX}")
            end = start + _SIZE.size + size
            if len(buffer) < end:
                break
            body = bytes(buffer[start + _SIZE.size : end - _MAC_SIZE])
            mac = self._mac(self._receive_hash, self._received, body)
            if not hmac.compare_digest(mac, bytes(buffer[end - _MAC_SIZE : end])):
                raise AuthenticationFailed("a Raft frame failed authentication: it was corrupted or forged in transit")
            self._received += 1
            bodies.append(body)
            start = end
        del buffer[:start]
        return bodies

    @staticmethod
    def _mac(keyed: hashlib.blake2b, counter: int, body: bytes) -> bytes:
        mac = keyed.copy()
        mac.update(counter.to_bytes(8, "little") + body)
        return mac.digest()


def _secret_mismatch(*, own: int, other: int) -> AuthenticationFailed:
    return AuthenticationFailed(
        f"this master uses secret number {own} and the other one secret number {other}, and one of them lacks the "
        "other's; copy the newest secret file to the master that is out of date"
    )


def _check_start(magic: bytes, version: int, expected: tuple[bytes, ...]) -> None:
    if magic not in expected:
        raise ProtocolError(f"the peer does not speak Raft (it sent {magic!r}); check the raft_address settings")
    if version != VERSION:
        raise VersionMismatch(
            f"the peer uses Raft protocol version {version}, but this master uses {VERSION}; upgrade the older one"
        )


def _name_text(name: bytes) -> str:
    return repr(name.rstrip(b"\0").decode(errors="replace"))


class LinkOwner(Protocol):
    """The transport, which provides the keys of a link and receives its events."""

    def new_session(self, wanted: str | None, binding: str) -> LinkSession: ...
    def link_up(self, link: Link) -> None: ...
    def link_messages(self, link: Link, messages: list[RaftMessage]) -> None: ...
    def link_refused(self, link: Link, why: str) -> None: ...
    def link_down(self, link: Link) -> None: ...


class Link(asyncio.Protocol):
    """An asyncio connection to a peer. It holds each message until the journal records it depends on are durable.

    `wanted` is the name of the master being dialed, and `dials_tls` selects TLS for it. An acceptor detects TLS.
    """

    def __init__(self, owner: LinkOwner, wanted: str | None, *, dials_tls: bool = False) -> None:
        self._owner, self._wanted, self._dials_tls = owner, wanted, dials_tls
        self._session = owner.new_session(wanted, "")  # replaced once TLS is established
        self._tls: TlsSession | None = None
        self._is_kind_known = wanted is not None
        self._transport: asyncio.Transport | None = None
        self._timeout: asyncio.TimerHandle | None = None
        self._waiting: deque[tuple[int, bytes]] = deque()  # (required journal record, encoded message)
        self._waiting_size = 0
        self.has_waiting = False
        self.address = "unknown"
        self.settled = asyncio.Event()  # set when the link is accepted or lost
        self.is_accepted = False  # the transport has accepted the peer
        self.failure: DfsError | None = None
        self.created_at_s = self.received_at_s = self.sent_at_s = time.monotonic()
        self._is_aborted = False

    @property
    def peer(self) -> str:
        """The name of the other master; authenticated once the handshake is complete."""
        return self._session.peer or "unknown"

    @property
    def is_dialed(self) -> bool:
        """Whether this master opened the connection."""
        return self._wanted is not None

    @property
    def is_encrypted(self) -> bool:
        return self._tls is not None and bool(self._tls.binding)

    @property
    def secret_number(self) -> int:
        return self._session.secret_number

    @property
    def sends_introduction(self) -> bool:
        """Whether the peer's first message is a `wire.Introduction`."""
        return self._session.features >= INTRODUCES

    def welcome(self) -> None:
        self.is_accepted = True
        self.settled.set()

    @property
    def backlog(self) -> int:
        """The number of bytes queued here or in the asyncio write buffer."""
        return self._waiting_size + (self._transport.get_write_buffer_size() if self._transport else 0)

    def queue(self, needed: int, encoded: bytes) -> None:
        """Queue a message for the first `flush` after the local journal is fsynced up to record number `needed`."""
        self.has_waiting = True
        self._waiting.append((needed, encoded))
        self._waiting_size += len(encoded)

    def send_now(self, needed: int, durable: int, encoded: bytes) -> None:
        """Send a message now if the journal is fsynced up to record number `needed` and no other is queued.

        Otherwise queue the message and call `flush`.
        """
        if self.has_waiting or needed > durable:
            self.queue(needed, encoded)
            self.flush(durable)
        elif self._transport is not None and not self._transport.is_closing():
            self._send(self._session.seal(SINGLE_MESSAGE_HEADER + encoded))
            self.sent_at_s = time.monotonic()

    def flush(self, durable: int) -> None:
        """Send the queued messages that no longer wait for a journal fsync, several per frame."""
        if not self._waiting or self._transport is None or self._transport.is_closing():
            return
        if len(self._waiting) == 1 and self._waiting[0][0] <= durable:
            encoded = self._waiting.popleft()[1]
            self._waiting_size, self.has_waiting = 0, False
            self._send(self._session.seal(SINGLE_MESSAGE_HEADER + encoded))
            self.sent_at_s = time.monotonic()
            return
        ready: list[bytes] = []
        held: deque[tuple[int, bytes]] = deque()
        size = 0
        for needed, encoded in self._waiting:
            if needed > durable:
                held.append((needed, encoded))
                continue
            ready.append(encoded)
            size += len(encoded)
            self._waiting_size -= len(encoded)
            if size >= FRAME_SIZE_GOAL:
                self._write(ready)
                ready, size = [], 0
        self._waiting, self.has_waiting = held, bool(held)
        if ready:
            self._write(ready)

    def _write(self, ready: list[bytes]) -> None:
        if self._transport is not None:
            self._send(self._session.seal(join_bodies(ready)))
            self.sent_at_s = time.monotonic()

    def abort(self) -> None:
        """Close the connection immediately, or as soon as it is established."""
        self._is_aborted = True
        if self._transport is not None:
            self._transport.abort()

    def close(self) -> None:
        """Close the connection after the data that has been written to it."""
        if self._transport is not None:
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)  # uvloop's transport has the interface but is not a subclass
        self._transport = transport
        name = transport.get_extra_info("peername")
        if self._is_aborted or transport.get_extra_info("sockname") == name:  # TCP can connect a free port to itself
            transport.abort()
            return
        transport.set_write_buffer_limits(high=WRITE_BUFFER_HIGH)
        self.address = f"{name[0]}:{name[1]}" if isinstance(name, tuple) else "unknown"
        self._timeout = asyncio.get_running_loop().call_later(HANDSHAKE_TIMEOUT_S, self._handshake_timed_out)
        if self._dials_tls:
            self._start_tls()
            self.data_received(b"")
        else:
            self._send(self._session.start())

    def _start_tls(self) -> None:
        self._tls = TlsSession(server_identity() if self._wanted is None else None)

    def _send(self, data: bytes) -> None:
        if not data or self._transport is None:
            return
        try:
            self._transport.write(data if self._tls is None else self._tls.encrypt(data))
        except OSError:  # the TLS keys are exhausted; the dialer reconnects
            self.abort()

    def _decrypt(self, tls: TlsSession, data: bytes) -> bytes:
        """Return the plaintext in received bytes, after completing the TLS handshake; raise `ProtocolError`."""
        try:
            if tls.binding:
                return tls.decrypt(data)
            assert self._transport is not None
            self._transport.write(tls.negotiate(data))
            if not self.is_encrypted:
                return b""
            self._session = self._owner.new_session(self._wanted, tls.binding)
            self._send(self._session.start())
            return tls.decrypt(b"")
        except OSError as error:
            raise ProtocolError(str(error.strerror)) if tls.binding else tls_handshake_error(error) from None

    def _handshake_timed_out(self) -> None:
        if not self.is_accepted:
            self._refuse(ProtocolError("the handshake timed out"))

    def data_received(self, data: bytes) -> None:
        if not self._is_kind_known:
            self._is_kind_known = True
            if data[0] == TLS_FIRST_BYTE:
                self._start_tls()
        was_up = self._session.is_up
        try:
            if self._tls is not None and not (data := self._decrypt(self._tls, data)):
                return
            bodies, answer = self._session.feed(data)
            if answer:
                self._send(answer)
            if self._session.is_up and not was_up:
                self._owner.link_up(self)
            self.received_at_s = time.monotonic()
            if bodies:  # handle all frames of one read together, so that they share one fdatasync and one write
                messages = decode_body(bodies[0]) if len(bodies) == 1 else [*chain(*map(decode_body, bodies))]
                self._owner.link_messages(self, messages)
        except (ProtocolError, AuthenticationFailed) as error:
            self._refuse(error)

    def _refuse(self, error: DfsError) -> None:
        self.failure = error
        self._send(self._session.farewell)
        if not isinstance(error, TlsRequired):
            self._owner.link_refused(self, str(error))
        self.abort()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - the interface of asyncio
        if self._timeout is not None:
            self._timeout.cancel()
        self._waiting.clear()
        self.has_waiting = False
        self.settled.set()
        self._owner.link_down(self)

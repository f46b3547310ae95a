"""TLS 1.3 as a state machine without I/O, shared by the blocking transport, the asyncio transport and Raft.

TLS provides only encryption and integrity. Each daemon has a self-signed certificate that exists only in its memory,
and no side validates it. The handshake that follows (dfs.net.security.handshake) authenticates both sides and the
certificate.

Importing this module loads `ssl`, which would slow down every command. Import it only when a connection needs TLS.
"""

import datetime as dt
import functools
import hashlib
import os
import ssl
import threading
from typing import Final

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives import hashes, serialization
lazy from cryptography.hazmat.primitives.asymmetric import ec

from dfs.rules.checksum import Buffer
from dfs.system.syscalls import memfd_create

RECORD_SIZE: Final = 16 * 1024  # the largest plaintext of one TLS record
FASTEST_SUITE: Final = "TLS_AES_128_GCM_SHA256"
# AES-GCM keys are safe for about 362 GiB (RFC 8446, section 5.5), and `ssl` cannot update them.
RETIRE_SIZE: Final = 256 * 1024**3  # bytes in one direction after which a pooled connection is not reused
SIZE_MAX: Final = 320 * 1024**3  # bytes sent after which a connection fails

_identity_lock = threading.Lock()


class TlsFailed(OSError):
    """The peer sent invalid TLS data, or the connection has exhausted its keys. The connection must be closed."""

    def __init__(self, reason: str) -> None:
        super().__init__(0, reason)


def _failed(error: ssl.SSLError) -> TlsFailed:
    return TlsFailed(f"TLS error ({getattr(error, 'reason', None) or type(error).__name__})")


def prefer_fastest_suite(context: ssl.SSLContext) -> None:
    """Make a server choose AES-128-GCM, which costs less than OpenSSL's first choice, if the system's policy has it."""
    suites = [cipher["name"] for cipher in context.get_ciphers() if cipher["protocol"] == "TLSv1.3"]
    if FASTEST_SUITE in suites:
        context.set_ciphersuites(":".join(sorted(suites, key=FASTEST_SUITE.__ne__)))


@functools.cache
def _client_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the proofs of the dfs handshake cover the certificate
    return context


class ServerIdentity:
    """A new private key with a self-signed certificate, and the TLS context that presents it."""

    def __init__(self) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "dfs")])
        certificate = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(dt.datetime(2000, 1, 1, tzinfo=dt.UTC))
            .not_valid_after(dt.datetime(9999, 12, 31, 23, 59, 59, tzinfo=dt.UTC))  # RFC 5280: no expiry
            .sign(key, hashes.SHA256())
        )
        pem = serialization.Encoding.PEM
        self.binding = _binding(certificate.public_bytes(serialization.Encoding.DER))
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.minimum_version = ssl.TLSVersion.TLSv1_3
        self.context.num_tickets = 0
        prefer_fastest_suite(self.context)
        with os.fdopen(memfd_create("dfs-certificate"), "wb", buffering=0) as file:  # `ssl` loads only from a path
            file.write(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
            file.write(certificate.public_bytes(pem))
            self.context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")


_new_identity = functools.cache(ServerIdentity)


def server_identity() -> ServerIdentity:
    """Return this process's certificate, which the first call creates."""
    with _identity_lock:
        return _new_identity()


def _binding(certificate: bytes) -> str:
    return f"certificate {hashlib.sha256(certificate).hexdigest()}"


class TlsSession:
    """One side of a TLS connection: a server if `identity` is given, otherwise a client. Not thread-safe.

    Pass received bytes to `negotiate` and send its results until `binding` is set; a client starts with no bytes.
    All methods raise `TlsFailed`. Connections end without a closure alert, because frames reveal truncation.
    """

    def __init__(self, identity: ServerIdentity | None = None) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._identity = identity
        context = _client_context() if identity is None else identity.context
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=identity is not None)
        self._has_rest = False  # the last read may have left part of a decrypted record
        self.binding = ""  # names the server's certificate, once TLS is established
        self.sent_size = 0
        self.feed = self._incoming.write  # adds received bytes for `read_into`

    def negotiate(self, data: Buffer) -> bytes:
        """Continue the TLS handshake with received bytes, and return the bytes to send."""
        self._incoming.write(data)
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return self._outgoing.read()
        except ssl.SSLError as error:
            raise _failed(error) from None
        if self._identity is not None:
            self.binding = self._identity.binding
        elif certificate := self._tls.getpeercert(binary_form=True):
            self.binding = _binding(certificate)
        else:
            raise TlsFailed("the peer presented no TLS certificate")
        return self._outgoing.read()

    def encrypt(self, data: Buffer) -> bytes:
        """Return the TLS records for `data`, which must not be empty."""
        self.sent_size += len(data)
        if self.sent_size > SIZE_MAX:
            raise TlsFailed(f"a TLS connection is replaced after {SIZE_MAX} bytes")
        try:
            self._tls.write(data)  # never partial, because the output buffer grows
        except ssl.SSLError as error:
            raise _failed(error) from None
        return self._outgoing.read()

    def decrypt(self, data: Buffer) -> bytes:
        """Return the plaintext of all records that `data` completes. Do not mix this with `read_into`."""
        incoming, pieces = self._incoming, []
        incoming.write(data)
        try:
            while incoming.pending:
                if not (piece := self._tls.read(RECORD_SIZE)):
                    raise TlsFailed("it closed the TLS session")
                pieces.append(piece)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            raise _failed(error) from None
        return b"".join(pieces)

    def read_into(self, buffer: memoryview) -> int:
        """Decrypt the records passed to `feed` into `buffer`; return the size, or 0 if no record is complete."""
        incoming, read = self._incoming, self._tls.read
        size, got = len(buffer), 0
        try:
            while got < size and (incoming.pending or self._has_rest):
                count: int = read(size - got, buffer[got:] if got else buffer)  # type: ignore[assignment]
                if not count:
                    raise TlsFailed("it closed the TLS session")
                got += count
                self._has_rest = got == size and self._tls.pending() > 0
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            raise _failed(error) from None
        return got

"""Fuzz targets for TLS, the handshakes inside it, and the secret file with numbered secrets."""

import contextlib
from pathlib import Path

from dfs.errors import AuthenticationFailed, DfsError
from dfs.net.security.auth import ClusterKey
from dfs.net.security.handshake import Handshake, admission
from dfs.net.security.secret_file import Secret, SecretState, format_secrets, parse_secrets
from dfs.net.security.tls import TlsFailed, TlsSession, server_identity
from dfs.raft.link import LinkSession
from tests.support.fuzz.file_targets import Target

NODE = ClusterKey.from_secret(b"a secret of more than thirty-two bytes", "fuzz")
USER = ClusterKey.from_access_key(NODE.derive_access_key(b"i" * 16, 1))
BINDING = "certificate 0", "certificate 0"
MEMBERS = frozenset({"m1", "m2"})
RAFT_KEYS = {1: b"1" * 32, 0: b"0" * 32}


def tls_handshake(data: bytes) -> None:
    """Feed the same bytes to a TLS server and a TLS client."""
    for session in (TlsSession(server_identity()), TlsSession()):
        with contextlib.suppress(TlsFailed):
            session.negotiate(b"")
            session.negotiate(data)
        assert not session.binding, "one flight must not complete TLS"


def tls_records(data: bytes) -> None:
    """Feed forged records to both sides of an established session."""
    client, server, flight = TlsSession(), TlsSession(server_identity()), b""
    while not server.binding:
        flight = server.negotiate(client.negotiate(flight))
    with contextlib.suppress(TlsFailed):
        assert not server.decrypt(data)
    with contextlib.suppress(TlsFailed):
        client.feed(data)
        assert not client.read_into(memoryview(bytearray(64)))


def _feed(side: Handshake, data: bytes) -> bytes:
    output = b""
    while side.needed and len(data) >= side.needed:
        piece, data = data[: side.needed], data[side.needed :]
        output += side.receive(piece)
    return output


def key_hello(data: bytes) -> None:
    """Feed a hello and a proof to an acceptor inside TLS."""
    acceptor = NODE.acceptor(BINDING, is_encrypted=True)
    _feed(acceptor, data)
    assert not acceptor.is_done, "a peer without a secret was accepted"


def key_admission(data: bytes) -> None:
    """Feed the last handshake message to an access key that has verified the acceptor."""
    initiator, acceptor = USER.initiator(BINDING, is_encrypted=True), NODE.acceptor(BINDING, is_encrypted=True)
    _feed(initiator, _feed(acceptor, initiator.start()))
    with contextlib.suppress(DfsError):
        _feed(initiator, data)
    assert initiator.is_done == data.startswith(admission(None))


def raft_hello(data: bytes) -> None:
    """Feed both sides of a Raft handshake, with and without TLS."""
    for own, wanted in (("m1", None), ("m2", "m1")):
        for binding in ("", BINDING[0]):
            session = LinkSession(RAFT_KEYS, own, MEMBERS, wanted, binding=binding)
            with contextlib.suppress(DfsError):
                session.feed(data)
                session.feed(b"")
            assert not session.is_up, "a peer without a secret was accepted"


def numbered_secrets(data: bytes) -> None:
    found = parse_secrets(data, Path("secret"))
    assert parse_secrets(format_secrets(found), Path("secret")) == found


def _raft_samples() -> tuple[bytes, ...]:
    hello = LinkSession(RAFT_KEYS, "m2", MEMBERS, "m1").start()
    return hello + bytes(32), LinkSession(RAFT_KEYS, "m1", MEMBERS, None).feed(hello)[1]


_CLIENT_HELLO = TlsSession().negotiate(b"")
_SECRETS = [Secret(number, bytes([number]) * 32, state) for number, state in enumerate(SecretState)]
TLS_TARGETS: dict[str, Target] = {
    "tls_handshake": Target(tls_handshake, (_CLIENT_HELLO, TlsSession(server_identity()).negotiate(_CLIENT_HELLO))),
    "tls_records": Target(tls_records, (b"\x17\x03\x03\x00\x20" + bytes(32),)),
    "key_hello": Target(key_hello, tuple(key.initiator(BINDING, is_encrypted=True).start() for key in (NODE, USER))),
    "key_admission": Target(key_admission, (admission(None), admission(AuthenticationFailed("it was revoked")))),
    "raft_hello": Target(raft_hello, _raft_samples()),
    "numbered_secrets": Target(numbered_secrets, (format_secrets(_SECRETS),)),
}

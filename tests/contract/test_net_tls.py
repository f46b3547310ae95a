"""Tests for TLS, access keys and secret numbers on both transports, over real sockets."""

import asyncio
import contextlib
import os
import random
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from dfs.errors import AuthenticationFailed, ConnectionFailed, DeadlineExceeded, DfsError, Overloaded, ProtocolError
from dfs.net.aio.channel import AioChannel
from dfs.net.aio.server import AioServer, RequestContext
from dfs.net.blocking import tls_socket
from dfs.net.blocking.channel import Channel, accept_stream, first_readable
from dfs.net.blocking.listener import Listener, ServeLimits, serve_forever
from dfs.net.blocking.stream import SocketStream
from dfs.net.frames import encode_frame
from dfs.net.messages import GetTransportStatus, Message, Ping, Pong, TransportStatus, encode
from dfs.net.security import port, tls
from dfs.net.security.auth import ClusterKey
from dfs.net.security.caller import NODE, Caller, KeyGate
from dfs.net.security.handshake import OLD_HELLO_MAGIC, OLD_HELLO_SIZE
from dfs.net.security.secret_file import Secret, SecretState, format_secrets
from dfs.rules.addresses import split_address
from dfs.runtime.clock import NOW, Deadline
from dfs.testing.cluster import wait_until
from tests.support.recording_relay import RecordingRelay

SECRET = b"s" * 32
KEY_ID = b"i" * 16
TIMEOUT_S = 60.0
PONG = Pong("n1", "a recognizable role", "1")


@pytest.fixture(autouse=True)
def _frequent_reviews(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (
        "aio.server.REVIEW_S",
        "blocking.listener.REVIEW_S",
        "blocking.listener.STOP_POLL_S",
    ):
        monkeypatch.setattr(f"dfs.net.{name}", 0.01)


def node_key(*, encrypt: bool = False) -> ClusterKey:
    return ClusterKey.from_secret(SECRET, "demo", encrypt=encrypt)


def user_key(issuer: ClusterKey | None = None, number: int = 0) -> ClusterKey:
    return ClusterKey.from_access_key((issuer or node_key()).derive_access_key(KEY_ID, 7, number))


def soon() -> Deadline:
    return Deadline.after(TIMEOUT_S)


@dataclass
class Served:
    address: str
    callers: list[Caller | None]
    run: Callable[[Callable[[], object]], object]  # calls a function on the server's thread


@contextmanager
def serving_blocking(
    key: ClusterKey, gate: KeyGate | None = None, listener: Listener | None = None
) -> Iterator[Served]:
    listener, stop = listener or Listener.bind("127.0.0.1:0"), threading.Event()
    served = Served(listener.address, [], lambda work: work())

    def answer(channel: Channel) -> None:
        while True:
            request = channel.receive_request(soon())
            served.callers.append(channel.caller)
            channel.send(PONG, soon(), request_id=request.request_id)

    arguments = listener, key, answer, ServeLimits(drain_s=1.0), stop
    thread = threading.Thread(target=serve_forever, args=arguments, kwargs={"gate": gate})
    thread.start()
    try:
        yield served
    finally:
        stop.set()
        thread.join(TIMEOUT_S)


@contextmanager
def serving_aio(key: ClusterKey, gate: KeyGate | None = None) -> Iterator[Served]:
    callers: list[Caller | None] = []

    async def answer(_message: Message, context: RequestContext) -> Message:
        callers.append(context.caller)
        return PONG

    def take(_header: bytes, _wait_s: float, reply: Callable[[Message], None], caller: Caller) -> bool:
        callers.append(caller)
        reply(PONG)
        return True

    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    starting = AioServer.start(
        "127.0.0.1:0", key, answer, allowed=frozenset({Ping}), fast_paths={Ping.type_code: take}, gate=gate
    )
    server = asyncio.run_coroutine_threadsafe(starting, loop).result(TIMEOUT_S)
    try:
        yield Served(server.address, callers, loop.call_soon_threadsafe)
    finally:
        asyncio.run_coroutine_threadsafe(server.close(), loop).result(TIMEOUT_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(TIMEOUT_S)
        loop.close()


def ask_blocking(address: str, key: ClusterKey) -> Message:
    with Channel.connect(address, key, soon()) as channel:
        channel.call(Ping(), soon())
        return channel.ask(Ping(), Pong, soon(), wait_s=TIMEOUT_S) or channel.receive(soon()).message


def ask_aio(address: str, key: ClusterKey) -> Message:
    async def work() -> Message:
        channel = await AioChannel.connect(address, key, soon())
        try:
            return (await asyncio.gather(channel.call(Ping(), soon()), channel.call(Ping(), soon())))[0]
        finally:
            await channel.close()

    return asyncio.run(work())


Ask = Callable[[str, ClusterKey], Message]
Serve = Callable[..., contextlib.AbstractContextManager[Served]]
both_clients = pytest.mark.parametrize("ask", [ask_blocking, ask_aio])
both_servers = pytest.mark.parametrize("serving", [serving_blocking, serving_aio])


def status_of(channel: Channel) -> TransportStatus:
    reply = channel.call(GetTransportStatus(), soon())
    assert isinstance(reply, TransportStatus)
    return reply


# --- the encrypt setting


@both_clients
@both_servers
@pytest.mark.parametrize(("client", "server"), [(True, True), (True, False), (False, True)])
def test_tls_is_used_if_either_side_has_encrypt(serving: Serve, ask: Ask, client: bool, server: bool) -> None:
    key = node_key(encrypt=client)
    with serving(node_key(encrypt=server)) as served, RecordingRelay(served.address) as relay:
        if not client:  # the refusal of plaintext is bound to the endpoint, so it cannot pass the relay
            assert ask(served.address, key) == PONG
        assert ask(relay.address, key) == PONG
        assert set(served.callers) == {NODE}
    assert relay.first_bytes() == [b"\x16"]
    assert not relay.saw(PONG.role.encode())


@both_servers
@pytest.mark.parametrize("encrypt", [False, True])
def test_status_says_whether_plaintext_is_accepted(serving: Serve, encrypt: bool) -> None:
    with serving(node_key(encrypt=encrypt)) as served, Channel.connect(served.address, node_key(), soon()) as channel:
        status = status_of(channel)
    assert (status.encrypt, status.accepts_plaintext, status.plaintext_count) == (
        encrypt,
        not encrypt,
        int(not encrypt),
    )


@pytest.mark.guarantee("Traffic is encrypted")
@both_servers
def test_a_valid_plaintext_proof_is_refused(serving: Serve) -> None:
    """The client ignores the version mismatch that announces the refusal."""
    with serving(node_key(encrypt=True)) as served:
        stream = SocketStream.connect(served.address, soon(), is_bulk=False)
        handshake = node_key().initiator((stream.endpoint(is_ours=False), served.address), is_encrypted=False)
        handshake._finish = lambda: setattr(handshake, "is_done", True)  # type: ignore[method-assign]
        stream.send(handshake.start(), soon())
        while not handshake.is_done:
            stream.send(handshake.receive(bytes(stream.take(handshake.needed, soon()))), soon())
        with Channel(stream) as channel, pytest.raises(ConnectionFailed):
            channel.call(Ping(), soon())
        assert not served.callers


@both_clients
def test_a_client_with_encrypt_never_falls_back_to_plaintext(ask: Ask, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SocketStream, "starts_with_tls", lambda *_: False)
    with serving_blocking(node_key()) as served:
        for key in node_key(encrypt=True), user_key():
            with pytest.raises(ConnectionFailed):
                ask(served.address, key)
        assert not served.callers


def test_plaintext_client_does_not_import_ssl() -> None:
    script = """
import sys
from dfs.client import DfsClient
from dfs.runtime.clock import Deadline
from dfs.net.security.auth import ClusterKey
from dfs.net.blocking.channel import Channel
for encrypt in False, True:
    Channel.connect(sys.argv[1], ClusterKey.from_secret(b"s" * 32, "demo", encrypt=encrypt), Deadline.after(20)).close()
    print("ssl" in sys.modules, "cryptography" in sys.modules)
"""
    with serving_blocking(node_key()) as served:
        done = subprocess.run([sys.executable, "-c", script, served.address], capture_output=True, check=True)
    assert done.stdout.split() == [b"False", b"False", b"True", b"False"]


# --- channel binding


@pytest.mark.guarantee("Traffic is encrypted")
@both_clients
@both_servers
def test_proof_for_another_certificate_is_refused(serving: Serve, ask: Ask) -> None:
    with serving(node_key(encrypt=True)) as served, RecordingRelay(served.address, terminates_tls=True) as relay:
        with pytest.raises(ConnectionFailed, match="proof for another TLS certificate"):
            ask(relay.address, node_key(encrypt=True))
        assert relay.saw(b"DFSk"), "the relay did decrypt the hellos"
        assert not served.callers


@both_servers
def test_initiators_proof_for_another_certificate_is_refused(serving: Serve) -> None:
    with serving(node_key(encrypt=True)) as served:
        stream = SocketStream.connect(served.address, soon(), is_bulk=False)
        binding = stream.start_tls(soon(), is_server=False)
        handshake = node_key().initiator((binding, binding), is_encrypted=True)
        stream.send(handshake.start(), soon())
        while not handshake.is_done:
            handshake.receive(bytes(stream.take(handshake.needed, soon())))
        stream.send(handshake._proof(handshake._own_transcript, f"at {tls.ServerIdentity().binding}".encode()), soon())
        with Channel(stream) as channel, pytest.raises(ConnectionFailed):
            channel.call(Ping(), soon())


@both_servers
def test_old_hello_is_refused_inside_tls(serving: Serve) -> None:
    with (
        serving(node_key()) as served,
        contextlib.closing(SocketStream.connect(served.address, soon(), is_bulk=False)) as stream,
    ):
        stream.start_tls(soon(), is_server=False)
        stream.send(OLD_HELLO_MAGIC + bytes([1, 1, 1, 0]).ljust(OLD_HELLO_SIZE - len(OLD_HELLO_MAGIC)), soon())
        with pytest.raises(ConnectionFailed):
            stream.take(1, soon())


@both_servers
def test_tls_1_2_is_refused(serving: Serve) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, ssl.TLSVersion.TLSv1_2
    with (
        serving(node_key()) as served,
        socket.create_connection(split_address(served.address), TIMEOUT_S) as sock,
        pytest.raises((ssl.SSLError, ConnectionError)),
    ):
        context.wrap_socket(sock)


@pytest.mark.parametrize(
    ("allowed", "chosen"),
    [
        ("TLS_AES_256_GCM_SHA384:TLS_AES_128_GCM_SHA256", "TLS_AES_128_GCM_SHA256"),
        ("TLS_AES_256_GCM_SHA384", "TLS_AES_256_GCM_SHA384"),
    ],
)
def test_server_chooses_the_fastest_allowed_suite(allowed: str, chosen: str) -> None:
    identity = tls.ServerIdentity()
    identity.context.set_ciphersuites(allowed)
    tls.prefer_fastest_suite(identity.context)
    server, client = tls.TlsSession(identity), tls.TlsSession()
    client.negotiate(server.negotiate(client.negotiate(b"")))
    assert client._tls.cipher()[0] == chosen


# --- access keys


@both_clients
@both_servers
def test_handlers_learn_the_access_key(serving: Serve, ask: Ask) -> None:
    with serving(node_key(), KeyGate(lambda *_: None)) as served:
        assert ask(served.address, user_key()) == PONG
        assert served.callers == [Caller(KEY_ID, 7, 0)] * 2


@both_clients
@both_servers
def test_refused_key_gets_the_reason(serving: Serve, ask: Ask) -> None:
    def admit(_caller: Caller, own: int, total: int) -> None:
        if own:
            raise Overloaded(f"it has {own} of {total} connections")

    with serving(node_key()) as served, pytest.raises(AuthenticationFailed, match="does not accept access keys"):
        ask(served.address, user_key())
    gate = KeyGate(admit)
    with serving(node_key(), gate) as served:
        with Channel.connect(served.address, user_key(), soon()), pytest.raises(Overloaded, match="has 1 of 1 conn"):
            ask(served.address, user_key())
        wait_until(lambda: not gate.callers(), TIMEOUT_S, "the key has no connection", interval_s=0.005)
        foreign = user_key(ClusterKey.from_secret(b"o" * 32, "demo"))
        with pytest.raises(AuthenticationFailed, match="not issued by this cluster"):
            ask(served.address, foreign)
        assert not served.callers


@both_servers
def test_access_key_cannot_pass_as_a_node_or_another_key(serving: Serve) -> None:
    key = user_key().access_key
    assert key is not None
    as_node = replace(user_key(), access_key=None)
    others = [ClusterKey.from_access_key(other) for other in (replace(key, generation=8), replace(key, id=b"j" * 16))]
    with serving(node_key(), KeyGate(lambda *_: None)) as served:
        for impostor in (as_node, *others):
            with pytest.raises(AuthenticationFailed):
                ask_blocking(served.address, impostor)


@both_servers
def test_gate_closes_only_the_matching_connections(serving: Serve) -> None:
    gate = KeyGate(lambda *_: None)
    with serving(node_key(), gate) as served, Channel.connect(served.address, user_key(), soon()) as user:
        with Channel.connect(served.address, node_key(), soon()) as node:
            served.run(lambda: gate.close(lambda caller: caller.generation == 6))
            assert user.call(Ping(), soon()) == PONG
            served.run(lambda: gate.close(lambda caller: caller.key_id == KEY_ID))
            assert user.wait_readable(soon())
            assert node.call(Ping(), soon()) == PONG
        wait_until(lambda: not gate.callers(), TIMEOUT_S, "the key has no connection", interval_s=0.005)


@both_servers
def test_key_does_not_get_the_transport_status(serving: Serve) -> None:
    with (
        serving(node_key(), KeyGate(lambda *_: None)) as served,
        Channel.connect(served.address, user_key(), soon()) as channel,
        contextlib.suppress(ProtocolError),
    ):
        assert channel.call(GetTransportStatus(), soon()) == PONG


@pytest.mark.parametrize("address", ["10.0.0.1:7400", "0.0.0.0:7400", "[::]:7400"])
def test_keys_are_refused_where_plaintext_is_accepted_from_the_network(address: str) -> None:
    peer, gate = port.Peer("a peer", Caller(KEY_ID), True), KeyGate(lambda *_: None)
    with pytest.raises(AuthenticationFailed, match="encrypt = yes"):
        port.Port[int](node_key(), address, gate).enter(1, peer, lambda: None)
    port.Port[int](node_key(encrypt=True), address, gate).enter(1, peer, lambda: None)


# --- secret numbers


def write_secrets(path: Path, **states: int) -> Path:
    found = [Secret(number, bytes([65 + number]) * 32, SecretState(state)) for state, number in states.items()]
    draft = path.with_suffix(".new")
    draft.touch(0o600)
    draft.write_bytes(format_secrets(found))
    return draft.replace(path)


@pytest.mark.guarantee("Enabling TLS and rotating the secret need no downtime")
@both_servers
@pytest.mark.parametrize("encrypt", [False, True])
def test_dropping_a_secret_closes_its_connections(serving: Serve, encrypt: bool, tmp_path: Path) -> None:
    theirs, ours = write_secrets(tmp_path / "server", current=0), write_secrets(tmp_path / "client", current=0)
    key = ClusterKey.load(ours, "demo", encrypt=encrypt)
    with serving(ClusterKey.load(theirs, "demo"), KeyGate(lambda *_: None)) as served, contextlib.ExitStack() as stack:
        old, user = (stack.enter_context(Channel.connect(served.address, k, soon())) for k in (key, user_key(key)))
        old_user = user_key(key)
        write_secrets(ours, current=1, accepted=0)
        with pytest.raises(AuthenticationFailed, match="does not accept secret number 1 and uses secret number 0"):
            ask_blocking(served.address, key)
        write_secrets(theirs, current=0, accepted=1)
        new = stack.enter_context(Channel.connect(served.address, key, soon()))
        assert [number for number, _ in status_of(old).secrets] == [0, 1]
        write_secrets(theirs, current=1, keys=0)
        assert old.wait_readable(soon())
        assert new.call(Ping(), soon()) == user.call(Ping(), soon()) == ask_blocking(served.address, old_user) == PONG
        write_secrets(theirs, current=1)
        assert user.wait_readable(soon())
        with pytest.raises(AuthenticationFailed, match="secret number 0, which the cluster has dropped"):
            ask_blocking(served.address, old_user)
        assert ask_blocking(served.address, user_key(key, 1)) == PONG


# --- the blocking stream


@pytest.fixture
def pair() -> Iterator[tuple[Channel, Channel]]:
    """Yield the dialling and the accepting end of a TLS connection."""
    listener, accepted = Listener.bind("127.0.0.1:0"), list[Channel]()

    def accept() -> None:
        stream = next(filter(None, (listener.accept() for _ in range(2000))))
        accepted.append(accept_stream(stream, node_key(encrypt=True), soon()))

    thread = threading.Thread(target=accept)
    thread.start()
    with contextlib.closing(listener), Channel.connect(listener.address, node_key(encrypt=True), soon()) as near:
        thread.join(TIMEOUT_S)
        with accepted[0] as far:
            yield near, far


def test_payloads_of_every_size_survive_every_way_of_sending(pair: tuple[Channel, Channel], tmp_path: Path) -> None:
    near, far = pair
    near._stream._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 * 1024)
    data = random.Random(1).randbytes(3 * tls_socket.PIECE_SIZE + 5)
    edges = tls.RECORD_SIZE, tls_socket.PIECE_SIZE
    sizes = [1, *(edge + step for edge in edges for step in (-37, -1, 0, 1)), len(data)]
    (tmp_path / "data").write_bytes(data)

    def send() -> None:
        with (tmp_path / "data").open("rb") as file:
            for size in sizes:
                near.send(Ping(), soon(), payload=data[:size])
                near.send(Ping(), soon(), payload_size=size)
                near.send_file(file.fileno(), 0, size // 2, soon())
                near.send_bytes(data[size // 2 : size], soon())

    thread = threading.Thread(target=send)
    thread.start()
    for size in sizes:
        assert far.receive_bytes(far.receive(soon()).payload_size, soon()) == data[:size]
        buffer = memoryview(bytearray(far.receive(soon()).payload_size))
        far.receive_into(buffer, soon())
        assert buffer == data[:size]
    thread.join(TIMEOUT_S)


def test_send_resumes_after_a_socket_timeout(pair: tuple[Channel, Channel], monkeypatch: pytest.MonkeyPatch) -> None:
    near, far = pair
    outcomes = iter([0, 1, 0, 20_000, 0, 5])

    def send_part(sock: socket.socket, data: bytes, flags: int) -> int:
        if not (size := next(outcomes, len(data))):
            raise BlockingIOError
        return socket.socket.send(sock, data[:size], flags)

    monkeypatch.setattr(tls_socket, "_send", send_part)
    data = os.urandom(40_000)
    near.send(Ping(), soon(), payload=data)
    assert far.receive_bytes(far.receive(soon()).payload_size, soon()) == data


def records_for(channel: Channel, data: bytes) -> bytes:
    sock = channel._stream._socket
    assert isinstance(sock, tls_socket.TlsSocket)
    return sock._session.encrypt(data)


def test_partial_record_is_not_readable_but_a_buffered_one_is(pair: tuple[Channel, Channel]) -> None:
    near, far = pair
    frame = encode_frame(Ping.type_code, encode(Ping()))
    records = records_for(near, frame)
    os.write(near.fileno(), records[:-1])
    assert first_readable([far], Deadline.after(0.05)) is None
    with pytest.raises(DeadlineExceeded):
        far.receive(Deadline.after(0.01))
    filler = encode_frame(Ping.type_code, encode(Ping()), payload_size=tls.RECORD_SIZE) + bytes(tls.RECORD_SIZE)
    os.write(near.fileno(), records[-1:] + records_for(near, filler) + records_for(near, frame))
    for _ in range(3):
        assert first_readable([far], soon()) is far
        far.skip_payload(far.receive(soon()).payload_size, soon())
    assert not far.wait_readable(NOW)


def test_changed_record_breaks_the_connection(pair: tuple[Channel, Channel]) -> None:
    near, far = pair
    records = bytearray(records_for(near, encode_frame(Ping.type_code, encode(Ping()))))
    records[20] ^= 1
    os.write(near.fileno(), records)
    with pytest.raises(ConnectionFailed, match="TLS error"):
        far.receive(soon())


def test_connection_is_retired_before_its_keys_are_exhausted(
    pair: tuple[Channel, Channel], monkeypatch: pytest.MonkeyPatch
) -> None:
    near, far = pair
    monkeypatch.setattr(tls_socket, "RETIRE_SIZE", 10_000)
    monkeypatch.setattr(tls, "SIZE_MAX", 20_000)
    assert not near.is_broken
    far.send(Ping(), soon(), payload=bytes(12_000))
    near.skip_payload(near.receive(soon()).payload_size, soon())
    assert (near.is_broken, far.is_broken) == (True, False)
    with pytest.raises(DfsError, match="is replaced after"):
        far.send(Ping(), soon(), payload=bytes(12_000))

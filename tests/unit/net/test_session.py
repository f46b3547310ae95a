"""Tests for the handshake state machine: authentication, feature levels and endpoint binding."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfs.errors import AuthenticationFailed, ConnectionFailed, DfsError, ProtocolError, Retry, VersionMismatch
from dfs.net.security.handshake import (
    ANSWER_SIZE,
    HELLO_SIZE,
    NONCE_SIZE,
    OLD_HELLO_MAGIC,
    OLD_HELLO_SIZE,
    PROOF_SIZE,
    Handshake,
    Role,
)
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS

KEY = b"k" * 32
OTHER_KEY = b"o" * 32
M1 = ("10.0.0.1 7400", "m1:7400")  # a master's socket address and configured address
M2 = ("10.0.0.2 7400", "m2:7400")


def initiator(
    key: bytes = KEY,
    cluster: str = "demo",
    nonce: int = 1,
    level: int = LEVEL,
    endpoints: tuple[str, str] = M1,
) -> Handshake:
    nonces = bytes([nonce]) * NONCE_SIZE
    return Handshake(Role.INITIATOR, key, cluster, nonces, endpoints=endpoints, level=level)


def acceptor(
    key: bytes = KEY,
    cluster: str = "demo",
    nonce: int = 2,
    level: int = LEVEL,
    endpoints: tuple[str, str] = M1,
) -> Handshake:
    nonces = bytes([nonce]) * NONCE_SIZE
    return Handshake(Role.ACCEPTOR, key, cluster, nonces, endpoints=endpoints, level=level)


def feed(side: Handshake, data: bytes) -> bytes:
    """Feed `data` to one side in the sizes that it requests, and return its output."""
    output = b""
    while data:
        piece, data = data[: side.needed], data[side.needed :]
        output += side.receive(piece)
    return output


def run_handshake(first: Handshake, second: Handshake) -> None:
    feed(second, feed(first, feed(second, first.start())))


def test_both_sides_with_the_same_secret_finish() -> None:
    first, second = initiator(), acceptor()
    assert (first.start(), second.start()) == (first.start(), b"")
    assert (first.is_done, second.is_done) == (False, False)
    run_handshake(first, second)
    assert (first.is_done, second.is_done) == (True, True)
    assert first.peer_level == second.peer_level == LEVEL


def test_initiator_with_a_wrong_secret_fails_before_sending_a_proof() -> None:
    first, second = initiator(OTHER_KEY), acceptor()
    reply = feed(second, first.start())
    with pytest.raises(AuthenticationFailed, match=r"does not know the secret of this cluster.*cluster name"):
        feed(first, reply)
    assert not first.is_done
    assert isinstance(second.end_of_stream("10.0.0.9:1"), AuthenticationFailed)
    assert "10.0.0.9:1" in str(second.end_of_stream("10.0.0.9:1"))


def test_same_key_with_another_cluster_name_is_refused() -> None:
    first, second = initiator(cluster="demo"), acceptor(cluster="demo2")
    with pytest.raises(AuthenticationFailed):
        feed(first, feed(second, first.start()))


def test_acceptor_refuses_a_proof_made_with_another_secret() -> None:
    second = acceptor()
    feed(second, initiator(OTHER_KEY).start())
    with pytest.raises(AuthenticationFailed):
        second.receive(b"\0" * PROOF_SIZE)
    assert not second.is_done


def test_no_input_is_accepted_after_a_failure() -> None:
    second = acceptor()
    feed(second, initiator().start())
    with pytest.raises(AuthenticationFailed):
        second.receive(b"\0" * PROOF_SIZE)
    for size in (0, PROOF_SIZE, OLD_HELLO_SIZE, HELLO_SIZE):
        if size != second.needed:
            with pytest.raises(ValueError, match="expects"):
                second.receive(b"\0" * size)


def test_reflected_hello_is_rejected() -> None:
    first = initiator()
    with pytest.raises(AuthenticationFailed, match="reflected the handshake"):
        first.receive(first.start())


def test_own_hello_with_the_role_changed_is_refused() -> None:
    first = initiator()
    echoed = bytearray(first.start())
    echoed[6] = Role.ACCEPTOR
    with pytest.raises(AuthenticationFailed, match="reflected the handshake"):
        first.receive(bytes(echoed))


def test_acceptors_proof_reflected_as_the_initiators_is_refused() -> None:
    """A peer opens two connections to one server, so that the server answers its own challenge."""
    attacked, oracle = acceptor(nonce=2), acceptor(nonce=3)
    hello = initiator(OTHER_KEY, nonce=9).start()
    challenge = feed(attacked, hello)
    own_proofs = [challenge[at : at + PROOF_SIZE] for at in range(HELLO_SIZE, ANSWER_SIZE, PROOF_SIZE)]
    relayed = bytearray(challenge[:HELLO_SIZE])
    relayed[6] = Role.INITIATOR  # the server's challenge, sent back on the second connection
    reported = feed(oracle, bytes(relayed))
    oracle_proofs = [reported[at : at + PROOF_SIZE] for at in range(HELLO_SIZE, ANSWER_SIZE, PROOF_SIZE)]
    for stolen in (*own_proofs, *oracle_proofs):
        victim = acceptor(nonce=2)
        assert feed(victim, hello) == challenge
        with pytest.raises(AuthenticationFailed):
            victim.receive(stolen)


@pytest.mark.guarantee("All peers are authenticated")
def test_recorded_initiator_cannot_be_replayed() -> None:
    first, second = initiator(), acceptor(nonce=2)
    hello = first.start()
    proof = feed(first, feed(second, hello))
    second.receive(proof)
    later = acceptor(nonce=3)
    feed(later, hello)
    with pytest.raises(AuthenticationFailed):
        later.receive(proof)


def test_recorded_acceptor_cannot_be_replayed() -> None:
    first, second = initiator(nonce=1), acceptor()
    reply = feed(second, first.start())
    feed(first, reply)
    with pytest.raises(AuthenticationFailed):
        feed(initiator(nonce=4), reply)


@given(step=st.integers(0, 2), position=st.integers(0, ANSWER_SIZE * 8 - 1))
def test_a_flipped_bit_anywhere_changes_nothing_or_makes_the_handshake_fail(step: int, position: int) -> None:
    first, second = initiator(), acceptor()

    def flipped(data: bytes, at_step: int) -> bytes:
        if step != at_step:
            return data
        index, bit = divmod(position % (len(data) * 8), 8)
        return data[:index] + bytes([data[index] ^ 1 << bit]) + data[index + 1 :]

    try:
        feed(second, flipped(feed(first, flipped(feed(second, flipped(first.start(), 0)), 1)), 2))
    except DfsError, ValueError:  # a changed magic number implies a different hello length
        assert not second.is_done
    else:  # the bit was in an unused proof; another one matched the dialled endpoint
        assert step == 1
        assert position // 8 >= HELLO_SIZE


@given(data=st.binary(min_size=ANSWER_SIZE, max_size=ANSWER_SIZE))
def test_random_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises((ProtocolError, AuthenticationFailed)):
        feed(initiator(), data)
    with pytest.raises((ProtocolError, AuthenticationFailed)):
        acceptor().receive(data[:OLD_HELLO_SIZE])


def test_a_peer_that_announces_no_level_is_taken_for_release_0_7() -> None:
    for first, second in (initiator(level=1), acceptor()), (initiator(), acceptor(level=1)):
        run_handshake(first, second)
        assert {first.peer_level, second.peer_level} == {7, LEVEL}


def test_an_initiator_below_the_previous_level_is_refused_with_advice_on_both_sides() -> None:
    first, second = initiator(level=LEVEL_PREVIOUS - 1), acceptor()
    with pytest.raises(VersionMismatch, match=f"needs feature level {LEVEL_PREVIOUS}.*upgrade dfs on this machine"):
        feed(first, feed(second, first.start()))
    assert "upgrade dfs on the peer" in str(second.end_of_stream("host:1"))
    with pytest.raises(VersionMismatch):  # even if it ignores the refusal
        second.receive(first._proof(first._own_transcript, b"at m1:7400"))


def test_wrong_secret_takes_precedence_over_a_version_mismatch() -> None:
    first, second = initiator(OTHER_KEY, level=LEVEL_PREVIOUS - 1), acceptor()
    with pytest.raises(AuthenticationFailed):
        feed(first, feed(second, first.start()))


def test_eof_before_the_peers_hello_is_a_connection_error() -> None:
    error = initiator().end_of_stream("10.0.0.9:1")
    assert isinstance(error, ConnectionFailed)
    assert error.details == {"address": "10.0.0.9:1"}


def test_eof_after_the_acceptors_proof_is_a_connection_error() -> None:
    first = initiator()  # the peer has proved that it knows the secret, so the secret is not the cause
    feed(first, feed(acceptor(), first.start()))
    error = first.end_of_stream("10.0.0.9:1")
    assert isinstance(error, ConnectionFailed)
    assert error.retry is Retry.OTHER


def test_eof_after_own_proof_is_an_authentication_error_for_the_acceptor() -> None:
    second = acceptor()
    feed(second, initiator().start())
    assert isinstance(second.end_of_stream("10.0.0.9:1"), AuthenticationFailed)


def test_nonce_of_the_wrong_size_raises() -> None:
    with pytest.raises(ValueError, match="nonce"):
        Handshake(Role.INITIATOR, KEY, "demo", b"short", endpoints=M1)


# --- endpoint binding


@pytest.mark.parametrize(
    "dialled",
    [M1, ("10.0.0.1 7400", "localhost:7400"), ("203.0.113.7 7400", "m1:7400")],
    ids=["as_configured", "by_another_name", "through_an_address_translation"],
)
def test_one_matching_endpoint_name_is_enough(dialled: tuple[str, str]) -> None:
    first, second = initiator(endpoints=dialled), acceptor()
    run_handshake(first, second)
    assert (first.is_done, second.is_done) == (True, True)


def test_relayed_handshake_is_rejected() -> None:
    """A process on the port of the stopped m1 relays traffic to and from m2."""
    first, second = initiator(endpoints=M1), acceptor(endpoints=M2)
    with pytest.raises(ConnectionFailed, match=r"not the one at the dialled address.*tunnel") as caught:
        feed(first, feed(second, first.start()))
    assert caught.value.retry is Retry.OTHER  # like a stopped daemon, so the client tries another node
    assert (first.is_done, second.is_done) == (False, False)
    assert "dialled an address that is not this node's" in str(second.end_of_stream("10.0.0.9:1"))


def test_proof_for_another_endpoint_is_rejected() -> None:
    """The initiator's proof is also bound to the endpoint, so another daemon rejects it."""
    first, right, wrong = initiator(endpoints=M1), acceptor(endpoints=M1), acceptor(endpoints=M2)
    proof = feed(first, feed(right, first.start()))
    feed(wrong, initiator(endpoints=M1).start())  # the same nonces, so only the endpoint differs
    with pytest.raises(AuthenticationFailed):
        wrong.receive(proof)


def test_unbound_proof_alone_is_rejected() -> None:
    """The unbound proof shows only knowledge of the secret, and does not complete the handshake."""
    first, second = initiator(), acceptor()
    reply = feed(second, first.start())
    nowhere = reply[HELLO_SIZE : HELLO_SIZE + PROOF_SIZE]
    with pytest.raises(ConnectionFailed, match="not the one"):
        feed(first, reply[:HELLO_SIZE] + nowhere * 3)


def test_the_hello_of_the_first_release_is_answered_with_a_mismatch_and_never_admitted() -> None:
    second = acceptor()
    reply = feed(second, OLD_HELLO_MAGIC + bytes([1, 1, Role.INITIATOR, 0]) + bytes(NONCE_SIZE))
    assert (reply[:6], len(reply)) == (OLD_HELLO_MAGIC + bytes([2, 2]), OLD_HELLO_SIZE + PROOF_SIZE)
    with pytest.raises(VersionMismatch, match="upgrade it"):
        second.receive(reply[OLD_HELLO_SIZE:])
    assert not second.is_done


# --- unknown secrets and access keys


def changed(hello: bytes, field: str) -> bytes:
    at, data = {"secret number": (7, b"\3"), "key id": (40, b"i" * 16), "generation": (56, b"\1")}[field]
    return hello[:at] + data + hello[at + len(data) :]


@pytest.mark.parametrize(
    ("field", "words"),
    [
        ("secret number", "with secret number 3, which this node lacks or has dropped"),
        ("key id", "an access key that is invalid or sent without TLS"),
        ("generation", "an access key that is invalid or sent without TLS"),
    ],
)
def test_acceptor_proves_its_own_key_before_rejecting_an_unknown_one(field: str, words: str) -> None:
    """A newer peer can then verify which key this node has, and report that to its user."""
    second = acceptor()
    reply = feed(second, changed(initiator().start(), field))
    assert (reply[7], reply[40:56]) == (0, bytes(16))
    assert len(reply) == ANSWER_SIZE
    error = second.end_of_stream("10.0.0.9:1")
    assert isinstance(error, AuthenticationFailed)
    assert words in str(error)


@pytest.mark.parametrize("field", ["secret number", "key id"])
def test_initiator_refuses_an_acceptor_with_a_key_it_does_not_know(field: str) -> None:
    first = initiator()
    with pytest.raises(AuthenticationFailed, match="does not accept secret number 0"):
        feed(first, changed(feed(acceptor(), first.start()), field))

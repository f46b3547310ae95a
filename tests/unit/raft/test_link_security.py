"""Tests for certificate binding, secret numbers and the refusal of plaintext on Raft connections."""

import pytest

from dfs.errors import AuthenticationFailed, ProtocolError
from dfs.raft.link import MAGIC, LinkSession, TlsRequired

MEMBERS = frozenset({"m1", "m2"})
OLD, NEW = {0: b"0" * 32}, {1: b"1" * 32}


def dialer(keys: dict[int, bytes], binding: str = "") -> LinkSession:
    return LinkSession(keys, "m2", MEMBERS, "m1", binding=binding)


def acceptor(keys: dict[int, bytes], binding: str = "", *, accepts_plaintext: bool = True) -> LinkSession:
    return LinkSession(keys, "m1", MEMBERS, None, binding=binding, accepts_plaintext=accepts_plaintext)


@pytest.mark.parametrize("binding", ["", "a certificate"])
@pytest.mark.parametrize(("theirs", "ours"), [(OLD, NEW | OLD), (NEW | OLD, OLD | NEW)])
def test_acceptor_proves_the_dialers_secret(theirs: dict[int, bytes], ours: dict[int, bytes], binding: str) -> None:
    first, second = dialer(theirs, binding), acceptor(ours, binding)
    challenge = b"".join(second.feed(bytes([byte]))[1] for byte in first.start())
    second.feed(first.feed(challenge)[1])
    assert (first.is_up, second.is_up) == (True, True)
    assert first.secret_number == second.secret_number == next(iter(theirs))


@pytest.mark.guarantee("Traffic is encrypted")
def test_raft_proof_for_another_certificate_is_refused() -> None:
    first, second = dialer(OLD, "the relay's"), acceptor(OLD, "the master's")
    with pytest.raises(AuthenticationFailed, match="terminates TLS"):
        first.feed(second.feed(first.start())[1])


def test_hello_without_a_secret_number_is_only_for_plaintext() -> None:
    assert dialer(OLD).start().startswith(MAGIC), "releases without TLS understand it"
    with pytest.raises(ProtocolError):
        acceptor(OLD, "a certificate").feed(dialer(OLD).start())


def test_both_sides_learn_which_secret_is_missing() -> None:
    first, second = dialer(OLD), acceptor(NEW)
    with pytest.raises(AuthenticationFailed, match="uses secret number 1 and the other one secret number 0"):
        second.feed(first.start())
    with pytest.raises(AuthenticationFailed, match="uses secret number 0 and the other one secret number 1"):
        first.feed(second.farewell)


def test_refused_plaintext_makes_the_dialer_use_tls() -> None:
    first, second = dialer(OLD), acceptor(OLD, accepts_plaintext=False)
    with pytest.raises(TlsRequired):
        second.feed(first.start())
    with pytest.raises(TlsRequired):
        first.feed(second.farewell)

"""The handshake decides who may speak: tested as an attacker would."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfs.errors import AuthenticationFailed, ConnectionFailed, DfsError, ProtocolError, Retry, VersionMismatch
from dfs.net.session import (
    ANSWER_SIZE,
    HELLO_SIZE,
    NONCE_SIZE,
    OLD_HELLO_SIZE,
    PROOF_SIZE,
    Handshake,
    Role,
)

KEY = b"k" * 32
OTHER_KEY = b"o" * 32
M1 = ("10.0.0.1 7400", "m1:7400")  # the places of one master: as the system names it, and as it is configured
M2 = ("10.0.0.2 7400", "m2:7400")


def initiator(
    key: bytes = KEY,
    cluster: str = "demo",
    nonce: int = 1,
    versions: tuple[int, int] = (1, 1),
    places: tuple[str, str] = M1,
    is_old: bool = False,
) -> Handshake:
    nonces = bytes([nonce]) * NONCE_SIZE
    return Handshake(Role.INITIATOR, key, cluster, nonces, places=places, versions=versions, is_old=is_old)


def acceptor(
    key: bytes = KEY,
    cluster: str = "demo",
    nonce: int = 2,
    versions: tuple[int, int] = (1, 1),
    places: tuple[str, str] = M1,
    accepts_old: bool = True,
) -> Handshake:
    nonces = bytes([nonce]) * NONCE_SIZE
    return Handshake(Role.ACCEPTOR, key, cluster, nonces, places=places, versions=versions, accepts_old=accepts_old)


def heard(side: Handshake, data: bytes) -> bytes:
    """Give a side all of `data`, in the pieces that it takes; return what it says."""
    said = b""
    while data:
        piece, data = data[: side.needed], data[side.needed :]
        said += side.receive(piece)
    return said


def shake(first: Handshake, second: Handshake) -> None:
    heard(second, heard(first, heard(second, first.start())))


def test_both_sides_with_the_same_secret_finish() -> None:
    first, second = initiator(), acceptor()
    assert (first.start(), second.start()) == (first.start(), b"")
    assert (first.is_done, second.is_done) == (False, False)
    shake(first, second)
    assert (first.is_done, second.is_done) == (True, True)
    assert first.version == second.version == 1


def test_initiator_with_another_secret_is_told_why_and_proves_nothing() -> None:
    first, second = initiator(OTHER_KEY), acceptor()
    reply = heard(second, first.start())
    with pytest.raises(AuthenticationFailed, match=r"does not know the secret of this cluster.*cluster name"):
        heard(first, reply)
    assert not first.is_done
    assert isinstance(second.end_of_stream("10.0.0.9:1"), AuthenticationFailed)
    assert "10.0.0.9:1" in str(second.end_of_stream("10.0.0.9:1"))


def test_same_key_with_another_cluster_name_is_refused() -> None:
    first, second = initiator(cluster="demo"), acceptor(cluster="demo2")
    with pytest.raises(AuthenticationFailed):
        heard(first, heard(second, first.start()))


def test_acceptor_refuses_a_proof_made_with_another_secret() -> None:
    second = acceptor()
    heard(second, initiator(OTHER_KEY).start())
    with pytest.raises(AuthenticationFailed):
        second.receive(b"\0" * PROOF_SIZE)
    assert not second.is_done


def test_nothing_is_taken_after_a_failure() -> None:
    second = acceptor()
    heard(second, initiator().start())
    with pytest.raises(AuthenticationFailed):
        second.receive(b"\0" * PROOF_SIZE)
    for size in (0, PROOF_SIZE, OLD_HELLO_SIZE, HELLO_SIZE):
        if size != second.needed:
            with pytest.raises(ValueError, match="takes"):
                second.receive(b"\0" * size)


def test_own_hello_sent_back_is_refused() -> None:
    first = initiator()
    with pytest.raises(AuthenticationFailed, match="our own words"):
        first.receive(first.start())


def test_own_hello_with_the_role_changed_is_refused() -> None:
    first = initiator()
    echoed = bytearray(first.start())
    echoed[6] = Role.ACCEPTOR
    with pytest.raises(AuthenticationFailed, match="our own words"):
        first.receive(bytes(echoed))


def test_acceptors_proof_reflected_as_the_initiators_is_refused() -> None:
    """The classic: open two connections to one server and let it answer its own challenge."""
    attacked, oracle = acceptor(nonce=2), acceptor(nonce=3)
    hello = initiator(OTHER_KEY, nonce=9).start()
    challenge = heard(attacked, hello)
    own_proofs = [challenge[at : at + PROOF_SIZE] for at in range(HELLO_SIZE, ANSWER_SIZE, PROOF_SIZE)]
    relayed = bytearray(challenge[:HELLO_SIZE])
    relayed[6] = Role.INITIATOR  # the server's own challenge, posed to it on the second connection
    told = heard(oracle, bytes(relayed))
    oracle_proofs = [told[at : at + PROOF_SIZE] for at in range(HELLO_SIZE, ANSWER_SIZE, PROOF_SIZE)]
    for stolen in (*own_proofs, *oracle_proofs):
        victim = acceptor(nonce=2)
        assert heard(victim, hello) == challenge
        with pytest.raises(AuthenticationFailed):
            victim.receive(stolen)


def test_recorded_initiator_cannot_be_replayed() -> None:
    first, second = initiator(), acceptor(nonce=2)
    hello = first.start()
    proof = heard(first, heard(second, hello))
    second.receive(proof)
    later = acceptor(nonce=3)
    heard(later, hello)
    with pytest.raises(AuthenticationFailed):
        later.receive(proof)


def test_recorded_acceptor_cannot_be_replayed() -> None:
    first, second = initiator(nonce=1), acceptor()
    reply = heard(second, first.start())
    heard(first, reply)
    with pytest.raises(AuthenticationFailed):
        heard(initiator(nonce=4), reply)


@given(step=st.integers(0, 2), position=st.integers(0, ANSWER_SIZE * 8 - 1), is_old=st.booleans())
def test_a_flipped_bit_anywhere_changes_nothing_or_makes_the_handshake_fail(
    step: int, position: int, is_old: bool
) -> None:
    first, second = initiator(is_old=is_old), acceptor()

    def flipped(data: bytes, at_step: int) -> bytes:
        if step != at_step:
            return data
        index, bit = divmod(position % (len(data) * 8), 8)
        return data[:index] + bytes([data[index] ^ 1 << bit]) + data[index + 1 :]

    try:
        heard(second, flipped(heard(first, flipped(heard(second, flipped(first.start(), 0)), 1)), 2))
    except (DfsError, ValueError):  # ValueError: a changed magic announces a hello of another length
        assert not second.is_done
    else:  # in a proof that was not needed, because another one was for the place that was dialled
        assert step == 1
        assert position // 8 >= HELLO_SIZE


@given(data=st.binary(min_size=ANSWER_SIZE, max_size=ANSWER_SIZE), is_old=st.booleans())
def test_random_bytes_are_refused_with_a_named_error(data: bytes, is_old: bool) -> None:
    with pytest.raises((ProtocolError, AuthenticationFailed)):
        heard(initiator(is_old=is_old), data)
    with pytest.raises((ProtocolError, AuthenticationFailed)):
        acceptor().receive(data[:OLD_HELLO_SIZE])


def test_newest_common_version_is_chosen() -> None:
    first, second = initiator(versions=(1, 3)), acceptor(versions=(2, 5))
    shake(first, second)
    assert (first.version, second.version) == (3, 3)


@pytest.mark.parametrize(("own", "peers"), [((1, 1), (2, 3)), ((4, 5), (2, 3))])
def test_no_common_version_is_said_by_both_sides(own: tuple[int, int], peers: tuple[int, int]) -> None:
    first, second = initiator(versions=own), acceptor(versions=peers)
    with pytest.raises(VersionMismatch, match=f"{peers[0]} to {peers[1]}.*{own[0]} to {own[1]}.*upgrade"):
        heard(first, heard(second, first.start()))
    assert isinstance(second.end_of_stream("host:1"), VersionMismatch)


def test_wrong_secret_is_told_before_a_version_that_nobody_vouches_for() -> None:
    first, second = initiator(OTHER_KEY, versions=(1, 1)), acceptor(versions=(2, 2))
    with pytest.raises(AuthenticationFailed):
        heard(first, heard(second, first.start()))


def test_end_before_a_word_of_the_peer_is_a_lost_connection() -> None:
    error = initiator().end_of_stream("10.0.0.9:1")
    assert isinstance(error, ConnectionFailed)
    assert error.details == {"address": "10.0.0.9:1"}


def test_end_after_the_acceptors_proof_is_a_lost_connection_too() -> None:
    first = initiator()  # it has seen that the peer knows the secret: whatever ended this, the secret did not
    heard(first, heard(acceptor(), first.start()))
    error = first.end_of_stream("10.0.0.9:1")
    assert isinstance(error, ConnectionFailed)
    assert error.retry is Retry.OTHER


def test_end_after_our_proof_tells_an_acceptor_of_another_secret() -> None:
    second = acceptor()
    heard(second, initiator().start())
    assert isinstance(second.end_of_stream("10.0.0.9:1"), AuthenticationFailed)


def test_nonce_of_a_wrong_size_is_a_bug_of_the_caller() -> None:
    with pytest.raises(ValueError, match="nonce"):
        Handshake(Role.INITIATOR, KEY, "demo", b"short", places=M1)


# --- the place: a handshake cannot be passed on ------------------------------------------------------------------


@pytest.mark.parametrize(
    "dialled",
    [M1, ("10.0.0.1 7400", "localhost:7400"), ("203.0.113.7 7400", "m1:7400")],
    ids=["as_configured", "by_another_name", "through_an_address_translation"],
)
def test_one_common_name_of_the_place_is_enough(dialled: tuple[str, str]) -> None:
    first, second = initiator(places=dialled), acceptor()
    shake(first, second)
    assert (first.is_done, second.is_done) == (True, True)


def test_handshake_passed_on_to_another_daemon_is_broken_off() -> None:
    """Somebody sits on the port of the stopped m1, and passes all he hears on to m2, and back."""
    first, second = initiator(places=M1), acceptor(places=M2)
    with pytest.raises(ConnectionFailed, match=r"not the one at the address that was dialled.*tunnel") as caught:
        heard(first, heard(second, first.start()))
    assert caught.value.retry is Retry.OTHER  # as a stopped daemon: whoever can goes to another one
    assert (first.is_done, second.is_done) == (False, False)
    assert not first.may_know_other_hello
    assert "dialled another address" in str(second.end_of_stream("10.0.0.9:1"))


def test_proof_for_another_place_opens_nothing() -> None:
    """The initiator's proof, too, is for one place: if it came to another daemon nevertheless, that would refuse it."""
    first, right, wrong = initiator(places=M1), acceptor(places=M1), acceptor(places=M2)
    proof = heard(first, heard(right, first.start()))
    heard(wrong, initiator(places=M1).start())  # the same nonces: nothing differs but the place
    with pytest.raises(AuthenticationFailed):
        wrong.receive(proof)


def test_proof_of_no_place_opens_nothing() -> None:
    """The first proof tells only that the secret is known: an acceptor's answer with nothing else is refused."""
    first, second = initiator(), acceptor()
    reply = heard(second, first.start())
    nowhere = reply[HELLO_SIZE : HELLO_SIZE + PROOF_SIZE]
    with pytest.raises(ConnectionFailed, match="not the one"):
        heard(first, reply[:HELLO_SIZE] + nowhere * 3)


# --- the old hello, while an upgrade is under way ------------------------------------------------------------------


def test_old_initiator_is_served_until_the_upgrade_is_finished() -> None:
    first, second = initiator(is_old=True), acceptor()
    assert len(first.start()) == OLD_HELLO_SIZE
    shake(first, second)
    assert (first.is_done, second.is_done, first.is_past_old) == (True, True, False)


def test_old_initiator_is_told_to_upgrade_when_the_old_hello_has_had_its_time() -> None:
    first, second = initiator(is_old=True), acceptor(accepts_old=False)
    with pytest.raises(VersionMismatch, match=r"peer speaks wire versions 2 to 2, this node 1 to 1; upgrade the older"):
        heard(first, heard(second, first.start()))
    assert first.may_know_other_hello
    assert isinstance(second.end_of_stream("10.0.0.9:1"), VersionMismatch)


def test_old_initiators_proof_opens_nothing_when_the_old_hello_has_had_its_time() -> None:
    first, second = initiator(is_old=True, versions=(1, 2)), acceptor(accepts_old=False)  # one that would go on
    with pytest.raises(VersionMismatch):
        heard(second, heard(first, heard(second, first.start())))
    assert not second.is_done


def test_acceptor_says_that_the_old_hello_has_had_its_time() -> None:
    first, second = initiator(), acceptor(accepts_old=False)
    shake(first, second)
    assert first.is_past_old


def test_peer_that_closes_without_a_word_may_know_the_other_hello_only() -> None:
    silent, answered = initiator(), initiator()
    silent.end_of_stream("host:1")
    heard(answered, heard(acceptor(), answered.start()))
    answered.end_of_stream("host:1")
    assert (silent.may_know_other_hello, answered.may_know_other_hello) == (True, False)


def test_neither_hello_turns_into_the_other_on_its_way() -> None:
    """The beginnings are alike but for the magic: changing that, and the length, must not open a connection."""
    for is_old in (True, False):
        first, second = initiator(is_old=is_old), acceptor()
        other = initiator(is_old=not is_old).start()
        reply = heard(second, other)
        with pytest.raises(DfsError):
            heard(first, reply)


# --- what only later versions say ------------------------------------------------------------------------------------


def changed(hello: bytes, field: str) -> bytes:
    at, data = {"secret number": (7, b"\3"), "key id": (40, b"i" * 16), "generation": (56, b"\1")}[field]
    return hello[:at] + data + hello[at + len(data) :]


@pytest.mark.parametrize(
    ("field", "words"),
    [
        ("secret number", "with secret number 3, and this side knows only secret number 0 of the cluster; upgrade"),
        ("key id", "with an access key, and this side knows only secret number 0 of the cluster; upgrade"),
        ("generation", "with an access key, and this side knows only secret number 0 of the cluster; upgrade"),
    ],
)
def test_acceptor_answers_as_what_it_is_to_a_key_it_does_not_know_and_then_refuses(field: str, words: str) -> None:
    """So the newer peer can tell its user what is wrong: it sees the numbers that this node knows, under its proof."""
    second = acceptor()
    reply = heard(second, changed(initiator().start(), field))
    assert (reply[7], reply[40:60]) == (0, bytes(20))
    assert len(reply) == ANSWER_SIZE
    error = second.end_of_stream("10.0.0.9:1")
    assert isinstance(error, AuthenticationFailed)
    assert words in str(error)


@pytest.mark.parametrize("field", ["secret number", "key id"])
def test_initiator_refuses_an_acceptor_with_a_key_it_does_not_know(field: str) -> None:
    first = initiator()
    with pytest.raises(AuthenticationFailed, match=r"this side knows only secret number 0 .* upgrade"):
        heard(first, changed(heard(acceptor(), first.start()), field))


def test_all_four_pairs_of_old_and_new_agree_on_the_frames() -> None:
    for is_old, accepts_old in itertools.product((True, False), repeat=2):
        first, second = initiator(is_old=is_old), acceptor(accepts_old=accepts_old)
        if is_old and not accepts_old:
            continue
        shake(first, second)
        assert first.version == second.version == 1

"""Tests for the secret file with numbered secrets, its reloading, and the steps of a rotation."""

import codecs
from collections.abc import Sequence
from pathlib import Path

import pytest

from dfs.admin.local.rotation import Rotation
from dfs.errors import ConfigError, Conflict, ConnectionFailed, DfsError, LimitExceeded, NotFound, TokenExpired
from dfs.net.messages import TransportStatus
from dfs.net.security.auth import ClusterKey, Rights, check_token, sign_token
from dfs.net.security.key_tokens import check_receipt, sign_receipt
from dfs.net.security.keyring import KeySet
from dfs.net.security.secret_file import (
    SECRETS_MAX,
    Secret,
    SecretState,
    format_secrets,
    make_secret,
    parse_secrets,
    read_secrets,
    replace_secrets,
)
from dfs.rules.ids import ChunkHandle

HANDLE = ChunkHandle(b"h" * 16)
PATH = Path("cluster.secret")


def ring(text: str) -> list[Secret]:
    """Return secrets from a description such as "0 current, 1 accepted"."""
    entries = [entry.split() for entry in text.split(",")]
    return [Secret(int(number), b"%032d" % int(number), SecretState(state)) for number, state in entries]


# --- the file


def test_first_rotation_keeps_the_keys_of_any_secret_and_the_files_mode(tmp_path: Path) -> None:
    path, link = tmp_path / "secret", tmp_path / "link"
    path.write_bytes(b"\xff binary, with spaces\nand several lines \x00\x01\n")
    path.chmod(0o400)
    link.symlink_to(path)
    before = ClusterKey.load(link, "demo")
    replace_secrets(link, Rotation("demo", read_secrets(link), {}).add())
    assert ClusterKey.load(link, "demo") == before
    assert (link.is_symlink(), path.stat().st_mode & 0o777, len(read_secrets(path))) == (True, 0o400, 2)
    assert sorted(tmp_path.iterdir()) == [link, path]


def test_partly_copied_file_is_rejected() -> None:
    content = format_secrets(ring("0 current, 1 accepted"))
    for size in range(len(content) - 1):
        with pytest.raises(ConfigError):
            parse_secrets(content[:size], PATH)


def test_byte_order_mark_and_crlf_are_harmless() -> None:
    found = ring("0 keys, 1 current")
    assert list(parse_secrets(codecs.BOM_UTF8 + format_secrets(found).replace(b"\n", b"\r\n"), PATH)) == found


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (format_secrets(ring("0 accepted")), "exactly one"),
        (format_secrets(ring("0 current, 1 current")), "exactly one"),
        (format_secrets(ring("1 current, 1 accepted")), "appears twice"),
        (format_secrets(ring("256 current")), "entry 1"),
        (format_secrets(ring("0 current")).replace(b" 3030", b" "), "entry 1"),
        (format_secrets(ring("0 current")).replace(b"secrets 1", b"secrets 2"), "unknown format"),
    ],
)
def test_damaged_file_is_explained_without_quoting_it(content: bytes, words: str) -> None:
    with pytest.raises(ConfigError, match=words) as caught:
        parse_secrets(content, PATH)
    assert "3030" not in caught.value.message


def test_ring_keeps_the_last_valid_version(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    make_secret(path)
    key = ClusterKey.load(path, "demo")
    replace_secrets(path, Rotation("demo", read_secrets(path), {}).add())
    valid = key.ring.refresh()
    assert list(valid.for_nodes) == [0, 1]
    for content in (b"", path.read_bytes()[:-5], b"another secret with the number zero!"):
        path.write_bytes(content)
        assert key.ring.refresh() is valid
    path.unlink()
    assert key.ring.refresh() is valid


def test_tokens_and_receipts_are_valid_until_their_secret_is_dropped(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    make_secret(path)
    replace_secrets(path, ring("0 current"))
    key = ClusterKey.load(path, "demo")
    token, receipt = sign_token(key, HANDLE, Rights.READ, 10), sign_receipt(key, b"i" * 16, HANDLE)
    replace_secrets(path, ring("0 accepted, 1 current"))
    key.ring.refresh()
    assert sign_token(key, HANDLE, Rights.READ, 10) != token
    check_token(key, token, HANDLE, Rights.READ, 0)
    check_receipt(key, b"i" * 16, HANDLE, receipt)
    replace_secrets(path, ring("0 keys, 1 current"))
    key.ring.refresh()
    with pytest.raises(TokenExpired, match="secret was dropped"):  # the client asks for a new token
        check_token(key, token, HANDLE, Rights.READ, 0)


# --- the steps


def node(found: Sequence[Secret], age_s: float = 100.0) -> TransportStatus:
    keys = KeySet.of(found, "demo")
    numbered = tuple((number, derived.fingerprint) for number, derived in keys.for_nodes.items())
    return TransportStatus(True, False, numbered, 0, (), tuple(keys.for_access_keys.keys() - keys.for_nodes), age_s)


def rotation(text: str, c1: TransportStatus | DfsError | None = None, age_s: float = 100.0) -> Rotation:
    return Rotation("demo", ring(text), {"m1": node(ring(text), age_s), "c1": c1 or node(ring(text), 0)}, ["m1"])


def test_use_is_refused_while_a_node_lacks_the_secret() -> None:
    text = "0 current, 1 accepted"
    other = [*ring("0 current"), Secret(1, b"x" * 32, SecretState.ACCEPTED)]
    for status, problem in ((node(ring("0 current")), "lacks secret 1"), (node(other), "has a different secret 1")):
        assert (rotation(text, status).problem("m1"), rotation(text, status).problem("c1")) == ("", problem)
        with pytest.raises(Conflict, match="missing on c1"):
            rotation(text, status).use(1, is_forced=True)
    down = rotation(text, ConnectionFailed("refused"))
    with pytest.raises(Conflict, match="no answer from c1"):
        down.use(1, is_forced=False)
    assert down.use(1, is_forced=True) == rotation(text).use(1, is_forced=False) == ring("0 accepted, 1 current")
    with pytest.raises(NotFound):
        rotation(text).use(2, is_forced=False)


def test_drop_waits_for_nodes_and_tokens() -> None:
    text = "0 accepted, 1 current"
    behind = rotation(text, node(ring("0 current, 1 accepted")))
    with pytest.raises(Conflict, match="is the current one"):
        rotation(text).drop(1, [], 60, is_forced=True, is_leaked=True)
    assert behind.problem("c1") == "uses secret 0"
    with pytest.raises(Conflict, match="still in use on c1"):
        behind.drop(0, [], 60, is_forced=True, is_leaked=True)
    with pytest.raises(Conflict, match="another 50 s"):
        rotation(text, age_s=10).drop(0, [], 60, is_forced=False, is_leaked=False)
    assert rotation(text).drop(0, [], 60, is_forced=False, is_leaked=False) == ring("1 current")
    assert rotation(text).drop(0, ["alice"], 60, is_forced=False, is_leaked=False) == ring("0 keys, 1 current")
    assert rotation(text, age_s=10).drop(0, ["alice"], 60, is_forced=False, is_leaked=True) == ring("1 current")


def test_status_names_a_node_that_missed_a_drop() -> None:
    assert "accepts secret 0" in rotation("1 current", node(ring("0 accepted, 1 current"))).problem("c1")
    assert "still keeps secret 0" in rotation("1 current", node(ring("0 keys, 1 current"))).problem("c1")


def test_add_never_reuses_a_number_that_a_node_has() -> None:
    assert rotation("1 current", node(ring("1 current, 2 accepted"))).add()[-1].number == 3
    assert rotation("1 keys, 255 current").add()[-1].number == 2
    with pytest.raises(LimitExceeded):
        rotation(", ".join(["0 current", *(f"{n} accepted" for n in range(1, SECRETS_MAX))])).add()

"""Tests for path normalization and limits, inode paths and escaped names."""

import posixpath

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from dfs.errors import InvalidName
from dfs.paths import (
    NAME_SIZE_MAX,
    PATH_DEPTH_MAX,
    PATH_SIZE_MAX,
    at_inode,
    basename,
    check_canonical,
    check_name,
    decode_name,
    encode_name,
    join,
    normalise,
    parent,
    split,
    split_inode,
)

names = st.text(st.characters(exclude_characters="/\0", exclude_categories=["Cs"]), min_size=1, max_size=20).filter(
    lambda name: name not in (".", "..")
)
typed = st.lists(st.one_of(names, st.sampled_from(["", ".", ".."])), min_size=1, max_size=8).map("/".join).filter(bool)


@pytest.mark.parametrize(
    ("path", "cwd", "expected"),
    [
        ("/", "/", "/"),
        ("a", "/", "/a"),
        ("a/", "/home", "/home/a"),
        ("..", "/home/me", "/home"),
        ("../../../..", "/home", "/"),
        ("//a///b/./c/", "/", "/a/b/c"),
        ("/a/../b", "/x", "/b"),
        (".", "/x/y", "/x/y"),
        ("-rf", "/", "/-rf"),
        ("with space\nand newline", "/", "/with space\nand newline"),
        ("ünïcødé/文", "/", "/ünïcødé/文"),
        ("...", "/", "/..."),
    ],
)
def test_path_is_normalized(path: str, cwd: str, expected: str) -> None:
    assert normalise(path, cwd) == expected


@given(path=typed, cwd=st.lists(names, max_size=3).map(lambda parts: "/" + "/".join(parts)))
def test_normalising_agrees_with_posix_and_is_stable(path: str, cwd: str) -> None:
    stored = normalise(path, cwd)
    assert stored == "/" + posixpath.normpath(posixpath.join(cwd, path)).lstrip("/")
    assert normalise(stored, "/elsewhere") == stored


@given(parts=st.lists(names, max_size=6))
def test_split_join_parent_and_basename_agree(parts: list[str]) -> None:
    path = "/"
    for part in parts:
        child = join(path, part)
        assert (parent(child), basename(child)) == (path, part)
        path = child
    assert split(path) == tuple(parts)


@pytest.mark.parametrize("path", ["", "/a\0b", "/\ud800", "/" + "n" * 256, "/" + "é" * 128])
def test_invalid_path_is_rejected(path: str) -> None:
    with pytest.raises(InvalidName):
        normalise(path)


def test_limits_are_exact_in_bytes() -> None:
    assert split("/" + "n" * NAME_SIZE_MAX)
    assert split("/" + "é" * (NAME_SIZE_MAX // 2))
    assert split("/a" * PATH_DEPTH_MAX)
    with pytest.raises(InvalidName, match=f"limit of {PATH_DEPTH_MAX}"):
        split("/a" * (PATH_DEPTH_MAX + 1))
    longest = ("/" + "n" * NAME_SIZE_MAX) * (PATH_SIZE_MAX // (NAME_SIZE_MAX + 1))
    assert len(longest) == PATH_SIZE_MAX
    assert split(longest)
    with pytest.raises(InvalidName, match=f"limit of {PATH_SIZE_MAX}"):
        split(longest + "/x")


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "nul\0", "n" * 256])
def test_invalid_component_is_rejected(name: str) -> None:
    with pytest.raises(InvalidName):
        check_name(name)


@pytest.mark.parametrize("path", ["a", "a/b", "", "/a//b", "/a/", "/a/../b", "/./a"])
def test_split_rejects_an_unnormalized_path(path: str) -> None:
    with pytest.raises(InvalidName):
        split(path)


def test_root_has_no_components_and_is_its_own_parent() -> None:
    assert split("/") == ()
    assert parent("/") == "/"
    assert basename("/") == ""


# --- inode paths


def test_inode_path_has_the_documented_form() -> None:
    assert at_inode(42) == "/\x0042"
    assert at_inode(42, ".snapshot", "monday") == "/\x0042/.snapshot/monday"


@given(inode=st.integers(1, 2**63 - 1), parts=st.lists(names, max_size=4))
@example(inode=2**63 - 1, parts=["line\nbreak"])
def test_inode_path_round_trips_and_ignores_the_working_directory(inode: int, parts: list[str]) -> None:
    path = at_inode(inode, *parts)
    assert split_inode(path) == (inode, "".join(f"/{part}" for part in parts))
    assert normalise(path, "/elsewhere") == path
    with pytest.raises(InvalidName):
        split(path)  # it can never be a stored path


@pytest.mark.parametrize(
    "rest",
    [
        *("", "0", "-1", "042", "4x", "٤", "42\n", "1" * 20),  # malformed inode numbers
        *("42/", "42//a", "42/a/", "42/.", "42/../a", "42/a\0", "42/" + "n" * 256),  # malformed components
    ],
)
def test_malformed_inode_path_is_rejected(rest: str) -> None:
    with pytest.raises(InvalidName):
        split_inode(f"/\0{rest}")
    with pytest.raises(InvalidName):
        normalise(f"/\0{rest}")


# --- escaped names

# Uniformly random bytes would almost never contain the UTF-8 encoding of an escape character.
byte_strings = st.lists(
    st.one_of(
        st.binary(max_size=4),
        st.characters(exclude_categories=["Cs"]).map(str.encode),
        st.integers(0x10FE7F, 0x10FF00).map(lambda code: chr(code).encode()),
    ),
    max_size=12,
).map(b"".join)


@given(raw=byte_strings)
@example(raw=b"\xed\xb2\x80")  # an encoded surrogate
@example(raw=b"\xc0\xaf")  # an overlong slash
@example(raw=b"\xf4\x8f\xba\x80")  # the first escape character
def test_any_bytes_round_trip_through_a_canonical_name(raw: bytes) -> None:
    name = decode_name(raw)
    assert encode_name(name) == raw
    check_canonical(name)
    assert name.encode().decode() == name  # valid Unicode, as msgpack requires


@pytest.mark.parametrize(
    ("raw", "name"),
    [
        (b"caf\xc3\xa9", "café"),
        (b"caf\xe9", "caf\U0010fee9"),
        ("\U0010fe80".encode(), "\U0010fef4\U0010fe8f\U0010feba\U0010fe80"),
    ],
)
def test_escaping_has_the_documented_form(raw: bytes, name: str) -> None:
    assert decode_name(raw) == name
    assert normalise(raw) == f"/{name}"


def test_surrogate_escapes_normalize_like_the_bytes() -> None:
    assert normalise("caf\udce9") == normalise(b"caf\xe9")


def test_escaped_valid_utf8_is_not_canonical() -> None:
    alias = "caf\U0010fec3\U0010fea9"
    assert encode_name(alias) == encode_name("café")
    with pytest.raises(InvalidName, match="use 'café'"):
        check_canonical(alias)


def test_escaped_byte_counts_as_one_byte_from_feature_level_3() -> None:
    check_name(decode_name(b"\xff" * NAME_SIZE_MAX))
    with pytest.raises(InvalidName, match="name of 256 bytes"):
        check_name(decode_name(b"\xff" * (NAME_SIZE_MAX + 1)))
    with pytest.raises(InvalidName, match="name of 256 bytes"):
        check_name(decode_name(b"\xff" * 64), has_escapes=False)

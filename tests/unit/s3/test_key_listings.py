"""Listings of another S3 server, and the keys in them that the gateway cannot store."""

import json

import pytest
from click.testing import CliRunner

from dfs.cli.group import cli
from dfs.s3.protocol.key_listings import ENTRY_SIZE_MAX, read_listing, unusable_keys


def mc_line(key, size=0, etag="0"):
    return json.dumps({"status": "success", "type": "file", "size": size, "key": key, "etag": etag}).encode() + b"\n"


@pytest.mark.parametrize(
    ("key", "reason"),
    [
        ("file/below", "directory 'file'"),
        ("file/", "directory 'file'"),
        ("d/file/x/y", "directory 'd/file'"),
        ("a//b", "not a valid path"),
        ("a/../b", "not a valid path"),
        ("./a", "not a valid path"),
        ("/", "not a valid path"),
        ("é" * 128, "exceeds 255 bytes"),
        ("d/.snapshot/x", "reserved"),
        ("d/.snapshot/.snapshot/trash/x", "the trash"),
        (".s3-uploads", "reserved"),
        ("/lead", "leading slashes"),
    ],
)
def test_unusable_key_is_reported_with_its_reason_wherever_it_is_listed(key, reason):
    usable = {"file": 1, "file-2": 1, "file.d/x": 1, "d/": 0, "d/file": 0, "x" * 255: 1, "...": 1, "line\nfeed": 1}
    for sizes in ({key: 0} | usable, usable | {key: 0}):
        ((found, text),) = unusable_keys(sizes)
        assert found == key
        assert reason in text


def test_key_that_ends_with_a_slash_is_reported_if_any_version_has_content():
    sizes = read_listing([mc_line("full/", 3), mc_line("full/"), mc_line("empty/")], "mc")
    assert [key for key, _ in unusable_keys(sizes)] == ["full/"]


@pytest.mark.parametrize(
    ("listing_format", "data", "keys"),
    [
        ("lines", "\ufeffé\r\n b \r\n\r\nlast".encode(), ["é", " b ", "last"]),
        ("nul", b"a\nb\r\0c\0c\0", ["a\nb\r", "c"]),
        ("mc", b"\xef\xbb\xbf" + mc_line("a\nb").replace(b"}\n", b"}\r\n") + mc_line("é"), ["a\nb", "é"]),
    ],
)
def test_listing_is_read_in_blocks_of_any_size(listing_format, data, keys):
    assert list(read_listing([data], listing_format)) == keys
    assert list(read_listing((bytes([byte]) for byte in data), listing_format)) == keys


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (mc_line("a") + b"plain\n", "entry 2 is not output of `mc ls --json`"),
        (mc_line("a") + mc_line("b")[:30], "entry 2 is not output"),
        (mc_line("a") + b'{"status":"error","error":{"message":"Unable to list"}}', "entry 2 .* Unable to list"),
        (mc_line("prefix/", etag=""), "--recursive"),
        (mc_line("a").decode().encode("utf-16"), "entry 1 is not UTF-8"),
        (b"x" * (ENTRY_SIZE_MAX + 1), "exceeds"),
    ],
    ids=["plain", "truncated", "error", "not recursive", "UTF-16", "long"],
)
def test_malformed_or_incomplete_listing_is_refused(data, message):
    with pytest.raises(ValueError, match=message):
        read_listing([data], "mc")


@pytest.mark.parametrize(("listing", "exit_code"), [(b"", 2), (b"\xff", 2), (b"a\0a/\x1b[2J\0", 1)])
def test_command_fails_unless_it_has_seen_only_usable_keys(listing, exit_code):
    result = CliRunner().invoke(cli, ["s3-check", "--format", "nul", "-"], listing)
    assert result.exit_code == exit_code
    assert result.stdout.startswith("a/\\x1b[2J: ") == (exit_code == 1)


@pytest.mark.parametrize(
    ("listing_format", "data", "message"),
    [
        ("lines", mc_line("a") + mc_line("a/b"), "--format mc"),
        ("lines", b"2026-01-02 03:04:05          1 a\n2026-01-02 03:04:06         22 a/b\n", "only the keys"),
        ("lines", b"2026-01-02 03:04:05    1.5 KiB a\n\nTotal Objects: 1\n   Total Size: 1.5 KiB\n", "only the keys"),
        ("lines", b"                           PRE a/\r\n2026-01-02 03:04:05          1 a\r\n", "only the keys"),
        ("lines", b"[2026-01-02 03:04:05 UTC]     1B STANDARD a\n", "only the keys"),
        ("nul", b"a\na/b\n", "--format lines"),
    ],
)
def test_listing_in_another_format_is_refused(listing_format, data, message):
    with pytest.raises(ValueError, match=message):
        read_listing([data], listing_format)


def test_keys_that_resemble_another_format_are_accepted():
    assert len(read_listing([b"2026-01-02 03:04:05 1 a\nplain\n"], "lines")) == 2
    assert len(read_listing([b"2026-01-02 03:04:05 photo.jpg\n"], "lines")) == 1
    assert list(read_listing([b"a\nb\0"], "nul")) == ["a\nb"]

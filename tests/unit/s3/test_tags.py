"""Parsing, limits and storage of tags."""

import msgspec
import pytest

from dfs.client.object_metadata import stored_tags
from dfs.client.object_metadata.record import Metadata, metadata_of
from dfs.net.parts import FileStatus, Kind
from dfs.s3.protocol import tags
from dfs.s3.protocol.errors import S3Error
from dfs.s3.uploads import Upload


def tagging(pairs):
    return f"<Tagging><TagSet>{tags.tag_elements(pairs)}</TagSet></Tagging>"


def status_with(xattrs):
    return FileStatus("/b/k", Kind.FILE, 1, 1, 0, 1, 1, 1, 1, xattrs=xattrs)


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("", ()),
        ("foo=bar&bar", (("bar", ""), ("foo", "bar"))),
        ("a+b=c%2Bd=e&", (("a b", "c+d=e"),)),
        ("st%C3%A4dte=%E6%9D%B1%E4%BA%AC", (("städte", "東京"),)),
        ("k=%E0%A4%B9%E0%A4%BF%E0%A4%82%E0%A4%A6%E0%A5%80", (("k", "हिंदी"),)),
    ],
)
def test_the_header_is_a_query_string(header, expected):
    assert tags.tags_to_store({"x-amz-tagging": header}) == expected


def test_the_header_must_be_utf_8():
    with pytest.raises(S3Error, match="InvalidArgument"):
        tags.tags_to_store({"x-amz-tagging": "k=%E4"})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_document_may_have_the_largest_tags(encoding):
    pairs = tuple((str(number) * 128, "é" * 256) for number in range(10))
    assert tags.parse_tagging(tagging(pairs[::-1]).encode(encoding)) == pairs


@pytest.mark.parametrize(
    "pairs",
    [
        [(str(number), "") for number in range(11)],
        [("k" * 129, "")],
        [("k", "v" * 257)],
        [("", "v")],
        [("k", "1"), ("k", "2")],
        [("aws:k", "v")],
        [("k", "a\nb")],
        [("<k>", "v")],
    ],
)
def test_tags_that_s3_forbids_are_refused(pairs):
    with pytest.raises(S3Error, match="InvalidTag"):
        tags.parse_tagging(tagging(pairs).encode())


@pytest.mark.parametrize(
    "content",
    ["", "<TagSet/><TagSet/>", "<TagSet><Key>k</Key></TagSet>", "<TagSet><Tag><Value>v</Value></Tag></TagSet>"],
)
def test_a_malformed_document_does_not_count_as_an_empty_tag_set(content):
    with pytest.raises(S3Error, match="MalformedXML"):
        tags.parse_tagging(f"<Tagging>{content}</Tagging>".encode())


def test_tags_do_not_change_the_stored_metadata():
    metadata = Metadata(1, b"m" * 16)
    plain, tagged = metadata.attributes().xattrs, metadata.attributes((("k", "v"),)).xattrs
    assert tagged[:-1] == plain
    assert (metadata_of(status_with(tagged)), stored_tags.tags_of(status_with(tagged))) == (metadata, (("k", "v"),))
    assert (
        stored_tags.tags_of(status_with(plain))
        == stored_tags.tags_of(status_with(((stored_tags.XATTR, b"\xc1"),)))
        == ()
    )


def test_uploads_are_readable_across_a_rolling_upgrade():
    class Format3Upload(msgspec.Struct, array_like=True):
        key: str
        headers: tuple[tuple[str, str], ...]
        algorithm: str
        is_composite: bool

    old, new = Format3Upload("k", (), "", False), Upload("k", (), "", False, (("a", "b"),))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(new), type=Format3Upload) == old
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(old), type=Upload).tags == ()

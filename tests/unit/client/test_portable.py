"""The portable form of S3 metadata: what it carries, what it refuses, and which digests survive."""

import hashlib
import io
import json
import zlib

import pytest
from msgspec.structs import replace

from dfs.client.object_metadata import digests, portable
from dfs.client.object_metadata.record import XATTR, Metadata, part_runs
from dfs.errors import InvalidArgument
from dfs.net.attributes import DIRECTORY, changed
from dfs.net.parts import PORTABLE_XATTR, FileStatus, Kind

PARTS = [b"first", b"other", b"end"]
CONTENT = b"".join(PARTS)
HEADERS = (("content-type", "text/html"), ("x-amz-meta-name", "caf\xe9"))
TAGS = (("a", ""), ("städte", "東京"))


def digest(algorithm, data):
    found = digests.new_digest(algorithm)
    found.update(data)
    return found.digest()


def uploaded(algorithm, *, in_parts=True, is_composite=False):
    if not in_parts:
        return Metadata(len(CONTENT), digest("md5", CONTENT), HEADERS, algorithm, digest(algorithm, CONTENT))
    md5 = digest("md5", b"".join(digest("md5", part) for part in PARTS))
    parts = [(digest(algorithm, part), len(part)) for part in PARTS]
    checksum = digests.of_parts(algorithm, parts, is_composite=is_composite)
    return Metadata(len(CONTENT), md5, HEADERS, algorithm, checksum, 3, part_runs(map(len, PARTS)), is_composite)


UPLOADS = [uploaded("sha1", in_parts=False), uploaded("crc64nvme"), uploaded("sha256", is_composite=True)]


def export(xattrs):
    status = FileStatus("/b/k", Kind.FILE, len(CONTENT), 1, 0, 1, 1, 1, 1, xattrs=xattrs)
    return portable.exported(status).get(PORTABLE_XATTR)


def restore(encoded, content=CONTENT):
    value = portable.decode(encoded)
    verified = portable.verify(value, len(content), io.BytesIO(content).read)
    return changed(DIRECTORY, portable.replacement(value, verified)).xattrs


@pytest.mark.parametrize("metadata", UPLOADS)
def test_unchanged_content_gets_everything_back(metadata):
    stored = metadata.attributes(TAGS).xattrs
    assert restore(export(stored)) == stored


@pytest.mark.parametrize("metadata", UPLOADS)
@pytest.mark.parametrize("content", [CONTENT.upper(), CONTENT + b"!", CONTENT[:-1]])
def test_edited_content_gets_only_the_headers_and_tags(metadata, content):
    encoded = export(metadata.attributes(TAGS).xattrs)
    assert restore(encoded, content) == Metadata(len(content), b"", HEADERS).attributes(TAGS).xattrs


def test_an_etag_that_cannot_be_recomputed_is_dropped_and_a_checksum_of_the_whole_is_kept():
    whole = uploaded("crc32")
    expected = Metadata(len(CONTENT), b"", HEADERS, "crc32", whole.checksum).attributes().xattrs
    for metadata in replace(whole, part_runs=()), replace(whole, md5=bytes(16)):
        encoded = export(metadata.attributes().xattrs)
        assert restore(encoded) == expected
        assert portable.is_restored(encoded, export(expected))


def test_the_format_of_existing_backups_is_read():
    md5 = hashlib.md5(CONTENT, usedforsecurity=False)
    encoded = b'{"size":13,"etag":"%s","headers":{"content-type":"a/b"},"tags":{"k":"v"}}' % md5.hexdigest().encode()
    stored = Metadata(13, md5.digest(), (("content-type", "a/b"),)).attributes((("k", "v"),)).xattrs
    assert export(stored) == encoded[:-1] + b',"name":"k","mtime_us":0}'
    assert restore(encoded) == restore(zlib.compress(encoded)) == restore(b'{"later":1,' + encoded[1:]) == stored


def test_long_metadata_is_compressed_to_fit_ext4():
    stored = replace(UPLOADS[0], headers=(("x-amz-meta-list", ",".join(map(str, range(1500)))),)).attributes().xattrs
    assert len(export(stored)) < 3900 < len(stored[0][1])
    assert restore(export(stored)) == stored


@pytest.mark.parametrize(
    "fields",
    [
        {"parts": [[0, 2**62], [13, 1]], "etag": "00-1"},
        {"parts": [[2**62, 1]], "etag": "00-1", "algorithm": "crc32", "checksum": "AAAAAA==-1"},
        {"etag": "x\r\nset-cookie: a", "algorithm": "crc32\r\na: b", "checksum": "\r\n"},
    ],
)
def test_forged_digests_are_dropped(fields):
    assert restore(json.dumps({"size": 13, **fields}).encode()) == Metadata(13, b"").attributes().xattrs


@pytest.mark.parametrize(
    "encoded",
    [
        b"",
        b"xyz",
        b"[]",
        b'{"size":-1}',
        b'{"size":1,"etag":"\xff"}',
        b'{"size":1,"x":' + b"[" * 60_000,
        b'{"size":1,"headers":{"content-type":"a\\r\\nset-cookie: b"}}',
        b'{"size":1,"headers":{"x-amz-meta-a: b\\r\\nc":"d"}}',
        b'{"size":1,"headers":{"set-cookie":"a"}}',
        b'{"size":1,"headers":{"expires":"\\u20ac"}}',
        b'{"size":1,"tags":{"<k>":"v"}}',
        zlib.compress(b'{"size":1' + b" " * 10**6 + b"}"),
    ],
    ids=lambda encoded: repr(encoded[:40]),
)
def test_a_malformed_value_is_refused(encoded):
    with pytest.raises(InvalidArgument, match=PORTABLE_XATTR):
        portable.decode(encoded)


def test_only_what_the_gateway_serves_is_exported():
    forged = Metadata(13, b"", (("set-cookie", "a"), ("expires", "0")), "rot13").attributes((("<k>", ""),)).xattrs
    assert export(forged) == b'{"size":13,"headers":{"expires":"0"},"name":"k","mtime_us":0}'
    assert export(((XATTR, b"\xff"),)) == b'{"size":13,"name":"k","mtime_us":0}'
    assert export(((XATTR, b"\xff"), (PORTABLE_XATTR, b'{"size":1}'))) == b'{"size":13,"name":"k","mtime_us":0}', (
        "an outdated copy"
    )


@pytest.mark.parametrize(
    ("changes", "content", "name", "mtime_us", "applies"),
    [
        ({}, CONTENT, "renamed", 2, True),
        ({}, b"edited", "f", 2, True),
        ({"name": "f~"}, b"edited", "f", 2, True),
        ({"name": ""}, b"any content, for a value of release 0.5", "other", 1, True),
        ({}, b"derived", "other", 2, False),
        ({}, b"derived", "f", 1, False),
        ({}, CONTENT.upper(), "f", 1, False),
        ({}, b"", "other", 2, False),
        ({"etag": ""}, CONTENT, "f", 1, True),
        ({"etag": "0" * 32 + "-2"}, CONTENT, "f", 1, True),
        ({"etag": ""}, CONTENT.upper(), "other", 1, False),
        ({"etag": ""}, b"derived", "f", 1, False),
        ({"size": 0, "etag": ""}, b"", "renamed", 2, True),
        ({"etag": "", "is_linked": True}, CONTENT, "other", 1, True),
        ({"etag": "", "is_linked": True}, b"derived", "other", 2, False),
        ({"is_linked": True}, CONTENT.upper(), "other", 1, False),
        ({"etag": "0" * 32 + "-2", "algorithm": "crc32", "checksum": "AAAAAA=="}, CONTENT, "f", 1, False),
    ],
)
def test_a_value_applies_to_a_copy_or_a_version_of_its_file(changes, content, name, mtime_us, applies):
    value = replace(portable.Portable(len(CONTENT), digest("md5", CONTENT).hex(), name="f", mtime_us=1), **changes)
    verified = portable.verify(value, len(content), io.BytesIO(content).read)
    assert portable.applies_to(value, verified, name, mtime_us) is applies

"""Tests of request bodies in all five encodings: a body is accepted whole, and no changed byte goes unnoticed."""

import base64
import hashlib
import hmac
import tracemalloc
import zlib

import pytest

from dfs.client.object_metadata import digests
from dfs.s3.protocol.documents import escaped, parse_document
from dfs.s3.protocol.errors import S3Error
from dfs.s3.protocol.payload import Payload
from dfs.s3.protocol.signature import ChunkSigner

KEY, CONTEXT, SEED = b"signing key", "20240101T000000Z\n20240101/us-east-1/s3/aws4_request", "0" * 64
CHUNKS = (b"first chunk\r\n", b"0\r\n\r\n", b"x")
DATA = b"".join(CHUNKS)
TRAILER = b"x-amz-checksum-crc32:" + base64.b64encode(zlib.crc32(DATA).to_bytes(4))


def sha256(data):
    return hashlib.sha256(data).hexdigest()


def sign(*lines):
    return hmac.new(KEY, "\n".join(lines).encode(), "sha256").hexdigest()


def chunked(*, is_signed, has_trailer):
    body, previous = b"", SEED
    for chunk in (*CHUNKS, b""):
        previous = sign("AWS4-HMAC-SHA256-PAYLOAD", CONTEXT, previous, sha256(b""), sha256(chunk))
        extension = f";chunk-signature={previous}" if is_signed else ""
        body += f"{len(chunk):x}{extension}\r\n".encode() + (chunk + b"\r\n" if chunk else b"")
    if has_trailer:
        body += TRAILER + b"\r\n"
    if has_trailer and is_signed:
        signature = sign("AWS4-HMAC-SHA256-TRAILER", CONTEXT, previous, sha256(TRAILER + b"\n"))
        body += f"x-amz-trailer-signature:{signature}\r\n".encode()
    headers = {"x-amz-decoded-content-length": str(len(DATA))}
    return body + b"\r\n", headers | ({"x-amz-trailer": "x-amz-checksum-crc32"} if has_trailer else {})


ENCODINGS = {
    sha256(DATA): (DATA, {}),
    "UNSIGNED-PAYLOAD": (DATA, {"content-md5": base64.b64encode(hashlib.md5(DATA).digest()).decode()}),
    "STREAMING-AWS4-HMAC-SHA256-PAYLOAD": chunked(is_signed=True, has_trailer=False),
    "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER": chunked(is_signed=True, has_trailer=True),
    "STREAMING-UNSIGNED-PAYLOAD-TRAILER": chunked(is_signed=False, has_trailer=True),
}


def received(encoding, body, piece_size=1000, size_max=1000, **more):
    """Return the decoded body, or the error code."""
    headers = {"x-amz-content-sha256": encoding, **ENCODINGS[encoding][1], **more}
    pieces = (body[start : start + piece_size] for start in range(0, len(body), piece_size))
    try:
        return Payload(headers, pieces, ChunkSigner(KEY, CONTEXT, SEED)).read(size_max)
    except S3Error as error:
        return error.code


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_body_is_decoded_however_it_is_split(encoding):
    body = ENCODINGS[encoding][0]
    assert {received(encoding, body, size) for size in range(1, len(body) + 1)} == {DATA}
    assert received(encoding, body, size_max=len(DATA) - 1) == "EntityTooLarge"


def test_memory_of_a_body_does_not_grow_with_the_number_of_its_chunks():
    size, headers = 10_000, {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER"}
    payload = Payload(headers, iter([b"1\r\nx\r\n" * size + b"0\r\n\r\n"]), ChunkSigner(KEY, CONTEXT, SEED))
    tracemalloc.start()
    try:
        assert payload.read(size) == b"x" * size
        assert tracemalloc.get_traced_memory()[1] < 50 * size
    finally:
        tracemalloc.stop()


@pytest.mark.guarantee("A bad S3 request stores nothing")
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_no_changed_or_missing_byte_yields_other_content(encoding):
    body = ENCODINGS[encoding][0]
    for index in range(len(body.rstrip())):
        assert isinstance(received(encoding, body[:index]), str), index
        changed = body[:index] + bytes([body[index] ^ 1]) + body[index + 1 :]
        assert isinstance(received(encoding, changed), str), index


def test_chunk_headers_are_not_stored_if_the_encoding_is_not_declared():
    body, headers = chunked(is_signed=False, has_trailer=False)
    with pytest.raises(S3Error, match="IncompleteBody"):
        Payload({**headers, "content-length": str(len(body))}, iter([body]), ChunkSigner(KEY, CONTEXT, SEED)).read(1000)


def test_a_wrong_length_or_a_missing_trailer_is_refused():
    encoding = "STREAMING-UNSIGNED-PAYLOAD-TRAILER"
    assert received(encoding, ENCODINGS[encoding][0], **{"x-amz-decoded-content-length": "5"}) == "IncompleteBody"
    assert received(encoding, chunked(is_signed=False, has_trailer=False)[0]) == "MalformedTrailerError"


@pytest.mark.parametrize(
    ("algorithm", "check_value"), [("crc32", "cbf43926"), ("crc32c", "e3069283"), ("crc64nvme", "ae8b14860a799888")]
)
def test_the_crc_of_an_object_follows_from_its_parts(algorithm, check_value):
    def crc(data):
        digest = digests.new_digest(algorithm)
        digest.update(memoryview(data))
        return digest.digest()

    parts = [(crc(data), len(data)) for data in (b"1234", b"", b"56789")]
    assert digests.of_parts(algorithm, parts, is_composite=False).hex() == crc(b"123456789").hex() == check_value


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_text_survives_a_document(encoding):
    text = "<a&b>\r\n\t ü"
    assert parse_document(f"<s3:D><K>{escaped(text)}</K></s3:D>".encode(encoding), "D").findtext("K") == text


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"<Other/>",
        b'<!DOCTYPE D [<!ENTITY a "b">]><D>&a;</D>',
        b'<?xml version="1.0" encoding="x"?><D/>',
        b"<D>" * 10**6,
    ],
    ids=["empty", "root", "entity", "encoding", "deep"],
)
def test_a_bad_document_is_malformed_xml(content):
    with pytest.raises(S3Error, match="MalformedXML"):
        parse_document(content, "D")

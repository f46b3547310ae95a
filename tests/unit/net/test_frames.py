"""Tests for frame encoding, incremental parsing and the rejection of invalid frames."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dfs.errors import FrameCorrupt, FrameTooLarge, ProtocolError, VersionMismatch
from dfs.net.frames import (
    HEADER_SIZE_MAX,
    MAGIC,
    PAYLOAD_SIZE_MAX,
    PREFIX_SIZE,
    FrameHead,
    FrameParser,
    decode_prefix,
    encode_frame,
    whole_frame,
)

u16, u32, u64 = st.integers(0, 2**16 - 1), st.integers(0, 2**32 - 1), st.integers(0, 2**64 - 1)
headers = st.binary(max_size=300)


def parse(data: bytes, sizes: list[int]) -> list[tuple[FrameHead, bytes]]:
    """Feed `data` in pieces of these sizes, then the rest byte by byte."""
    parser, frames, at = FrameParser(), list[tuple[FrameHead, bytes]](), 0
    for size in [*sizes, *([1] * len(data))]:
        frames += parser.feed(data[at : at + size])
        at += size
    assert not parser.has_partial
    return frames


@given(code=u16, request=u64, timeout=u32, payload=st.integers(0, PAYLOAD_SIZE_MAX), header=headers)
def test_prefix_round_trips(code: int, request: int, timeout: int, payload: int, header: bytes) -> None:
    frame = encode_frame(code, header, request_id=request, timeout_ms=timeout, payload_size=payload)
    assert len(frame) == PREFIX_SIZE + len(header)
    head = decode_prefix(frame[:PREFIX_SIZE])
    assert (head.type_code, head.request_id, head.timeout_ms, head.payload_size) == (code, request, timeout, payload)
    assert head.header_size == len(header)
    head.check_header(frame[PREFIX_SIZE:])
    assert whole_frame(memoryview(frame + b"more")) == (code, request, timeout, payload, header)
    assert whole_frame(memoryview(frame)[:-1]) is None, "the frame is incomplete"


@given(bodies=st.lists(headers, max_size=4), sizes=st.lists(st.integers(0, 80), max_size=30))
def test_frames_split_at_any_byte_parse_identically(bodies: list[bytes], sizes: list[int]) -> None:
    data = b"".join(encode_frame(7, body, request_id=index) for index, body in enumerate(bodies))
    expected = [(index, body) for index, body in enumerate(bodies)]
    assert [(head.request_id, header) for head, header in FrameParser().feed(data)] == expected
    assert [(head.request_id, header) for head, header in parse(data, sizes)] == expected


@given(code=u16, request=u64, timeout=u32, header=headers, cut=st.integers(1, 400))
def test_fast_path_needs_the_header_but_not_the_payload(
    code: int, request: int, timeout: int, header: bytes, cut: int
) -> None:
    frame = encode_frame(code, header, request_id=request, timeout_ms=timeout, payload_size=cut)
    assert whole_frame(frame) == whole_frame(frame + bytes(cut)) == (code, request, timeout, cut, header)
    assert whole_frame(frame[:-cut]) is None


@pytest.mark.guarantee("Corrupt data is never returned")
def test_every_single_bit_flip_in_prefix_and_header_is_refused() -> None:
    frame = encode_frame(0x0110, b"\x91\xa5/path", request_id=77, timeout_ms=30_000)
    for position in range(len(frame) * 8):
        damaged = bytearray(frame)
        damaged[position // 8] ^= 1 << position % 8
        assert whole_frame(bytes(damaged)) is None
        with pytest.raises(ProtocolError):
            FrameParser().feed(bytes(damaged))
        assert whole_frame(memoryview(damaged)) is None


@given(data=st.binary(max_size=500), first=st.booleans())
def test_random_bytes_are_refused_or_wait_for_more(data: bytes, first: bool) -> None:
    data = (MAGIC if first else b"") + data
    parser = FrameParser()
    try:
        assert parser.feed(data) == []  # the chance of an accidentally valid CRC is 2^-32
        assert len(data) < PREFIX_SIZE
    except ProtocolError:
        assert len(data) >= PREFIX_SIZE


@pytest.mark.parametrize(("header", "payload"), [(HEADER_SIZE_MAX + 1, 0), (2**32 - 1, 0), (0, PAYLOAD_SIZE_MAX + 1)])
def test_oversized_frame_is_refused_from_its_prefix_alone(header: int, payload: int) -> None:
    with pytest.raises(FrameTooLarge, match="declares"):
        decode_prefix(forged_prefix(header_size=header, payload_size=payload))


def test_parser_refuses_an_oversized_frame_before_it_buffers_it() -> None:
    with pytest.raises(FrameTooLarge):
        FrameParser().feed(forged_prefix(header_size=HEADER_SIZE_MAX + 1))


@given(payload_size=st.integers(0, 300), cut=st.integers(1, 200))
def test_parser_discards_payloads_and_finds_the_next_frame(payload_size: int, cut: int) -> None:
    data = encode_frame(1, b"one", payload_size=payload_size) + b"D" * payload_size + encode_frame(2, b"two")
    parser, frames = FrameParser(), list[tuple[int, int, bytes]]()
    for at in range(0, len(data), cut):
        assert parser.has_partial == (at not in (0, PREFIX_SIZE + 3 + payload_size))
        frames += [(head.type_code, head.payload_size, header) for head, header in parser.feed(data[at : at + cut])]
        assert len(parser._buffer) < PREFIX_SIZE + 3  # no payload bytes are buffered
    assert frames == [(1, payload_size, b"one"), (2, 0, b"two")]
    assert not parser.has_partial


def test_encoding_an_oversized_frame_raises() -> None:
    with pytest.raises(FrameTooLarge, match="use smaller requests"):
        encode_frame(1, bytes(HEADER_SIZE_MAX + 1))
    with pytest.raises(FrameTooLarge):
        encode_frame(1, b"", payload_size=PAYLOAD_SIZE_MAX + 1)
    assert len(encode_frame(1, bytes(HEADER_SIZE_MAX))) == PREFIX_SIZE + HEADER_SIZE_MAX


def test_other_version_or_flags_are_a_version_mismatch() -> None:
    with pytest.raises(VersionMismatch, match="version 2"):
        decode_prefix(forged_prefix(version=2))
    with pytest.raises(VersionMismatch, match="flags 1"):
        decode_prefix(forged_prefix(flags=1))


def test_another_protocol_is_recognised_by_its_first_bytes() -> None:
    with pytest.raises(FrameCorrupt, match="another service's port"):
        decode_prefix(b"HTTP/1.1 400 Bad Request\r\nServer: nginx\r\n"[:PREFIX_SIZE])


def test_large_timeout_is_capped_to_32_bits() -> None:
    frame = encode_frame(1, b"", timeout_ms=2**40)
    assert decode_prefix(frame).timeout_ms == 2**32 - 1


def test_parser_reports_an_incomplete_frame() -> None:
    parser, frame = FrameParser(), encode_frame(1, b"header")
    seen = [parser.has_partial]
    for cut in range(1, len(frame)):
        assert parser.feed(frame[:cut]) == []
        seen.append(parser.has_partial)
        assert len(parser.feed(frame[cut:])) == 1
        seen.append(parser.has_partial)
    assert seen == [False, *[True, False] * (len(frame) - 1)]


def forged_prefix(*, version: int = 1, flags: int = 0, header_size: int = 0, payload_size: int = 0) -> bytes:
    """Build a prefix with arbitrary fields and a valid checksum, independently of `encode_frame`."""
    import struct

    from dfs.rules.checksum import crc32c

    fields = struct.pack("<4sBBHQIIII", b"DFSf", version, flags, 1, 0, 0, header_size, payload_size, crc32c(b""))
    return fields + struct.pack("<I", crc32c(fields))

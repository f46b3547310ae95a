"""Tests that the replica file format matches docs/internals/chunk-format.md and detects every flipped bit."""

import os
import struct

import pytest

from dfs.chunk.storage.layout import (
    CHUNK_SIZE_MAX,
    FOOTER_SIZE_MAX,
    TRAILER_SIZE,
    data_length,
    decode_footer,
    encode_footer,
    file_size,
)
from dfs.errors import ChunkCorrupt, VersionMismatch
from dfs.rules.checksum import BLOCK_SIZE, block_checksums, combine_blocks, crc32c
from dfs.rules.ids import ChunkHandle

HANDLE = ChunkHandle(bytes(range(16)))
LENGTHS = [1, 2, BLOCK_SIZE - 1, BLOCK_SIZE, BLOCK_SIZE + 1, 7 * BLOCK_SIZE, CHUNK_SIZE_MAX - 1, CHUNK_SIZE_MAX]
GOLDEN_OF_ABC = (
    "b73f4b36"  # block 0
    "4446536301000000000001000300000000000000000102030405060708090a0b0c0d0e0fb73f4b36ebbb5daf"
)


def footer_of(data: bytes) -> bytes:
    return encode_footer(HANDLE, len(data), crc32c(data), block_checksums(data))


def test_footer_matches_the_golden_bytes() -> None:
    assert footer_of(b"abc").hex() == GOLDEN_OF_ABC


@pytest.mark.parametrize("length", LENGTHS)
def test_file_size_determines_the_data_length(length: int) -> None:
    assert data_length(file_size(length)) == length
    assert file_size(length) - length <= FOOTER_SIZE_MAX


def test_impossible_file_size_is_rejected() -> None:
    impossible = [0, 1, TRAILER_SIZE, TRAILER_SIZE + 4, file_size(CHUNK_SIZE_MAX) + 1, file_size(BLOCK_SIZE) + 1]
    for size in impossible:
        with pytest.raises(ChunkCorrupt):
            data_length(size)


def test_footer_round_trips() -> None:
    data = os.urandom(3 * BLOCK_SIZE + 5)
    footer = decode_footer(footer_of(data), len(data), HANDLE)
    assert (footer.handle, footer.length, footer.crc) == (HANDLE, len(data), crc32c(data))
    assert footer.checksums == block_checksums(data)


def test_every_flipped_footer_bit_is_detected() -> None:
    intact = footer_of(bytes(BLOCK_SIZE + 1))
    for bit in range(len(intact) * 8):
        damaged = bytearray(intact)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(ChunkCorrupt):
            decode_footer(damaged, BLOCK_SIZE + 1, HANDLE)


def test_truncated_footer_or_wrong_handle_is_rejected() -> None:
    with pytest.raises(ChunkCorrupt):
        decode_footer(footer_of(b"abc"), 3, ChunkHandle(bytes(16)))
    with pytest.raises(ChunkCorrupt):
        decode_footer(footer_of(b"abc")[:-1], 3, HANDLE)


def test_newer_format_raises_version_mismatch() -> None:
    body = bytearray(footer_of(b"abc")[:-4])
    body[8:10] = struct.pack("<H", 2)
    with pytest.raises(VersionMismatch, match="format 2"):
        decode_footer(bytes(body) + struct.pack("<I", crc32c(body)), 3, HANDLE)


def test_checksum_list_of_wrong_length_raises_value_error() -> None:
    with pytest.raises(ValueError, match="do not cover"):
        encode_footer(HANDLE, BLOCK_SIZE + 1, 0, bytes(4))


@pytest.mark.parametrize("length", [0, 1, BLOCK_SIZE - 1, BLOCK_SIZE, BLOCK_SIZE + 1, 9 * BLOCK_SIZE + 4321])
def test_block_checksums_combine_to_the_chunk_crc(length: int) -> None:
    data = os.urandom(length)
    assert combine_blocks(block_checksums(data), length) == crc32c(data)

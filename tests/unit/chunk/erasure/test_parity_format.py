"""The stored format of parity: the formula, the description, and the check of the library."""

import random
import re
import subprocess
import sys
from itertools import combinations, product

import pytest
from pyeclib import ec_iface

from dfs import errors
from dfs.chunk.erasure.codec import Codec, codec_for, padded
from dfs.chunk.erasure.description import Description
from dfs.chunk.storage.layout import CHUNK_SIZE_MAX, Footer
from dfs.rules.checksum import BLOCK_SIZE, block_checksums, crc32c
from dfs.rules.erasure import DESCRIPTION_SIZE_MAX, Code
from dfs.rules.ids import ChunkHandle
from tests.support.in_process.chunk_server import LoopbackChunkServer
from tests.support.in_process.groups import LoopbackGroup, store_member

HANDLE = ChunkHandle(bytes(range(16)))
GOLDEN = bytes.fromhex(
    "be31bf 000102030405060708090a0b0c0d0e0f 03000000 b73f4b36 b73f4b36 1c000000 02 01 00 01 0100 44465370 ae7b2118"
)
POWERS = [1]  # of the generator 2
while len(POWERS) < 255:
    POWERS.append(POWERS[-1] << 1 ^ (0x11D if POWERS[-1] & 0x80 else 0))


def by_formula(data: list[bytes], position: int) -> bytes:
    parity = bytearray(max(map(len, data)))
    for index, member in enumerate(data):
        for offset, byte in enumerate(member):
            parity[offset] ^= byte and POWERS[POWERS.index(byte) - POWERS.index(position ^ index)]
    return bytes(parity)


def test_every_code_equals_the_formula_and_decodes_from_any_k_members() -> None:
    for code in map(Code._make, product(range(2, 9), range(1, 4))):
        codec, positions = codec_for(code), range(code.data_count, code.width)
        data = [random.Random(index).randbytes(100 - index) for index in range(code.data_count)]
        parity = [padded(by_formula(data, position)) for position in positions]
        assert [codec.encode(data, position) for position in positions] == parity
        for survivors in map(dict, combinations(enumerate(data + parity), code.data_count)):
            for lost in range(code.data_count) - survivors.keys():
                assert codec.decode(survivors, lost) == padded(data[lost])


def test_parity_chunk_has_the_golden_bytes(servers: list[LoopbackChunkServer]) -> None:
    group = LoopbackGroup(servers, "2+1", [3])
    group.members[0] = store_member(servers[0], b"abc", HANDLE)
    assert group.encode().contents[1] == GOLDEN
    member = Footer(HANDLE, 3, crc32c(b"abc"), block_checksums(b"abc"))
    assert Description.decode(GOLDEN[3:]) == Description(Code(2, 1), 0, (member,))


def test_any_change_to_a_description_is_detected() -> None:
    intact = GOLDEN[3:]
    for at in range(len(intact)):
        for changed in (intact[:at], intact[at + 1 :], intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :]):
            with pytest.raises(errors.ChunkCorrupt):
                Description.decode(changed)


@pytest.mark.parametrize(
    ("offset", "text"),
    [(18, "invalid member"), (24, "invalid member"), (28, "trailer"), (35, "trailer"), (36, "upgrade")],
)
def test_invalid_description_with_a_valid_crc_is_refused(offset: int, text: str) -> None:
    body = bytearray(GOLDEN[3:-4])
    body[offset] += 1
    with pytest.raises(errors.DfsError, match=text):
        Description.decode(bytes(body) + crc32c(body).to_bytes(4, "big"))


def test_chunk_crc_depends_on_the_description() -> None:
    assert len({crc32c(Description(Code(2, 3), index, ()).encode()) for index in range(3)}) == 3


def test_largest_description_fits_its_limit() -> None:
    member = Footer(HANDLE, CHUNK_SIZE_MAX, 0, bytes(CHUNK_SIZE_MAX // BLOCK_SIZE * 4))
    assert len(Description(Code(8, 3), 0, (member,) * 8).encode()) <= DESCRIPTION_SIZE_MAX


def test_missing_library_is_named() -> None:
    program = """
import sys
sys.modules["pyeclib"] = None
from dfs.chunk.erasure.codec import Code, Codec
Codec(Code(4, 2))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert re.match(r"dfs.errors.Unsupported: .*install the pyeclib wheel", done.stderr.splitlines()[-1])


def test_library_with_another_matrix_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    other = ec_iface.ECDriver(k=4, m=2, ec_type="isa_l_rs_vand")
    monkeypatch.setattr(ec_iface, "ECDriver", lambda **_: other)
    with pytest.raises(errors.Unsupported, match="known vector"):
        Codec(Code(4, 2))

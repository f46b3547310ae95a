"""The S3 benchmark accepts only the stored content, and only peers that are described completely."""

import random
from pathlib import Path

import pytest

from bench.demo import Failure
from bench.harness.s3_client import S3Server, read_peers
from bench.workloads.s3 import Contents

pytestmark = pytest.mark.long

CONTENTS = Contents(random.Random(0).randbytes(1000), 100)
STORED = bytes(CONTENTS.of(3))
PEER = '[[peer]]\nname = "Peer 1.0"\nurl = "http://127.0.0.1:1"\naccess_key = "id"\nsecret_key = "secret"\n'


@pytest.mark.parametrize(
    "wrong",
    [STORED[:-1], bytes(CONTENTS.of(4)), STORED[:-1] + bytes([STORED[-1] ^ 1]), CONTENTS.buffer[24:125]],
    ids=["short", "another object", "one bit", "long"],
)
def test_only_the_stored_content_passes_verification(wrong: bytes) -> None:
    CONTENTS.verify(3, [memoryview(STORED)[:40], memoryview(STORED)[40:]], "key")
    with pytest.raises(Failure, match=r"^key: "):
        CONTENTS.verify(3, [memoryview(wrong)[:40], memoryview(wrong)[40:]], "key")


def test_peers_file_may_have_a_byte_order_mark_and_crlf(tmp_path: Path) -> None:
    (path := tmp_path / "peers.toml").write_text(PEER, encoding="utf-8-sig", newline="\r\n")
    assert read_peers(path) == [S3Server("Peer 1.0", "http://127.0.0.1:1", "id", "secret")]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (PEER.replace('url = "http://127.0.0.1:1"\n', ""), "missing required field `url`"),
        (PEER.replace(":1", ":1/bucket"), r"peer\[0\].url"),
        (PEER + 'notes = ""', "unknown field `notes`"),
        (PEER + PEER, "names must differ"),
        (PEER.replace("Peer 1.0", "dfs"), "names must differ"),
    ],
)
def test_invalid_peers_file_is_refused(tmp_path: Path, text: str, message: str) -> None:
    (path := tmp_path / "peers.toml").write_text(text, encoding="utf-8")
    with pytest.raises(Failure, match=message):
        read_peers(path)

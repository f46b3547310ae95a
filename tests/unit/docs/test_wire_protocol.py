"""Tests that pin the wire format to golden bytes, and keep docs/internals/wire-protocol.md up to date.

After an intended change, run `make docs` to regenerate the golden frames and the tables. The diff then shows what
changed on the wire.
"""

import itertools
import re
from pathlib import Path
from types import GenericAlias, UnionType
from typing import Any, NewType, get_args, get_origin

import msgspec
import pytest

import dfs.master.state.commands as _commands  # registers the log-only commands
from dfs.net import messages, parts
from dfs.net.frames import PREFIX_SIZE, decode_prefix, encode_frame
from dfs.net.messages import Message, Stat, base, decode, encode
from dfs.net.parts import Part
from dfs.net.security.auth import ClusterKey, Rights, sign_token
from dfs.net.security.handshake import NONCE_SIZE, Handshake, Role
from dfs.rules.ids import ChunkHandle
from tests.support.sample_messages import sample

ROOT = Path(__file__).parents[3]
GOLDEN = ROOT / "tests" / "data" / "golden_frames.txt"
DOCUMENT = ROOT / "docs" / "internals" / "wire-protocol.md"
KEY = ClusterKey.from_secret(b"golden secret of thirty-two bytes", "demo")
REQUEST_ID = 0x0102030405060708
TIMEOUT_MS = 30_000
RANGES = {
    0x00: "Any daemon",
    0x01: "Client to master: reads, administration and locks",
    0x02: "Client to master: mutations",
    0x03: "Chunk server to leader",
    0x04: "To a chunk server",
    0x07: "Backups, compaction, trees, keys, objects and delegations",
    0x0A: "Recovery, disks and time",
    0x0B: "Gateways",
    0x0C: "Snapshot diffs and mirrors",
    0x0D: "Erasure coding",
    0x0E: "File versions",
}


def types() -> list[type[Message]]:
    return [base._TYPES[code] for code in sorted(base._TYPES) if base._TYPES[code].__module__.startswith(SHIPPED)]


SHIPPED = (messages.__name__, parts.__name__, _commands.__name__)


# --- golden bytes -------------------------------------------------------------------------------------


def framed(value: Message) -> bytes:
    return encode_frame(value.type_code, encode(value), request_id=REQUEST_ID, timeout_ms=TIMEOUT_MS)


def handshake_bytes() -> dict[str, bytes]:
    """Return the three messages of a handshake."""
    secrets = KEY.handshake_key, KEY.cluster
    endpoints = "127.0.0.1 7400", "m1:7400"
    first = Handshake(Role.INITIATOR, *secrets, bytes([1]) * NONCE_SIZE, endpoints=endpoints, level=8)
    second = Handshake(Role.ACCEPTOR, *secrets, bytes([2]) * NONCE_SIZE, endpoints=endpoints, level=8)
    words = [first.start()]
    for side in (second, first):
        heard, word = words[-1], b""
        while heard:
            piece, heard = heard[: side.needed], heard[side.needed :]
            word += side.receive(piece)
        words.append(word)
    return {f"handshake-{step}": word for step, word in enumerate(words, 1)}


def golden_now() -> dict[str, str]:
    token = sign_token(KEY, ChunkHandle(bytes(range(16))), Rights.READ, 1_700_000_000_000)
    named = {**handshake_bytes(), "token": token}
    named.update({f"0x{cls.type_code:04x}-{cls.__name__}": framed(sample(cls)) for cls in types()})
    return {name: data.hex() for name, data in named.items()}


def golden_kept() -> dict[str, str]:
    return dict(line.split() for line in GOLDEN.read_text().splitlines() if not line.startswith("#"))


def test_encoding_matches_the_golden_bytes() -> None:
    kept, now = golden_kept(), golden_now()
    changed = sorted(name for name in kept.keys() | now.keys() if kept.get(name) != now.get(name))
    assert not changed, f"the wire changed: {changed}; if that is intended, run `make docs`"


@pytest.mark.parametrize("cls", types(), ids=lambda cls: str(cls.__name__))
def test_golden_frame_decodes_to_its_sample(cls: type[Message]) -> None:
    data = bytes.fromhex(golden_kept()[f"0x{cls.type_code:04x}-{cls.__name__}"])
    head = decode_prefix(data[:PREFIX_SIZE])
    assert (head.type_code, head.request_id, head.timeout_ms) == (cls.type_code, REQUEST_ID, TIMEOUT_MS)
    head.check_header(data[PREFIX_SIZE:])
    assert decode(head.type_code, data[PREFIX_SIZE:]) == sample(cls)


def test_handshake_messages_have_the_documented_sizes() -> None:
    assert [len(data) for data in handshake_bytes().values()] == [60, 156, 32]


# --- documentation


def type_text(kind: Any) -> str:
    if isinstance(kind, NewType):
        return str(kind.__name__)
    if get_origin(kind) is UnionType:
        return f"{type_text(get_args(kind)[0])} or None"
    if get_origin(kind) is tuple and get_args(kind)[-1] is not ...:
        return f"({', '.join(map(type_text, get_args(kind)))})"
    if get_origin(kind) is tuple:
        item = type_text(get_args(kind)[0])
        return f"({item})..." if item.endswith("...") else f"{item}..."
    if isinstance(kind, GenericAlias):
        return str(kind)
    return str(kind.__name__)


def field_text(field: msgspec.structs.FieldInfo) -> str:
    default = ""
    if field.default is not msgspec.NODEFAULT:
        default = f" = {field.default!r}"
    elif field.default_factory is not msgspec.NODEFAULT:
        default = f" = {field.default_factory()!r}"
    return f"`{field.name}: {type_text(field.type)}{default}`"


def row(cls: type[msgspec.Struct]) -> str:
    return f"`{cls.__name__}` | {', '.join(map(field_text, msgspec.structs.fields(cls))) or '–'} |"


def message_tables() -> str:
    lines: list[str] = []
    block = -1
    for cls in types():
        if cls.__module__ == _commands.__name__:  # only in the replicated log
            continue
        if cls.type_code >> 8 != block:
            block = cls.type_code >> 8
            lines += ["", f"### {RANGES[block]}", "", "| number | message | fields |", "| --- | --- | --- |"]
        lines.append(f"| 0x{cls.type_code:04x} | {row(cls)}")
    return "\n".join(lines).strip()


def piece_table() -> str:
    pieces = sorted(Part.__subclasses__(), key=lambda cls: cls.__name__)
    rows = [f"| {row(cls)}" for cls in pieces if cls.__module__ in SHIPPED]
    return "\n".join(["| struct | fields |", "| --- | --- |", *rows])


def example() -> str:
    value = Stat("/a")
    data = encode_frame(value.type_code, encode(value), request_id=7, timeout_ms=30_000)
    cuts = [0, 4, 5, 6, 8, 16, 20, 24, 28, 32, 36, len(data)]
    parts = " | ".join(data[start:end].hex(" ") for start, end in itertools.pairwise(cuts))
    return f"    {parts}"


GENERATED = {"messages": message_tables, "pieces": piece_table, "example": example}


def written(name: str, text: str) -> str:
    """Return the document with one generated section regenerated."""
    pattern = re.compile(rf"(<!-- {name}: generated -->\n).*?(<!-- end of {name} -->)", re.DOTALL)
    assert pattern.search(text), f"docs/internals/wire-protocol.md has no section {name}"
    return pattern.sub(lambda match: f"{match[1]}\n{GENERATED[name]()}\n\n{match[2]}", text)


@pytest.mark.parametrize("name", GENERATED)
def test_generated_section_is_up_to_date(name: str) -> None:
    text = DOCUMENT.read_text(encoding="utf-8")
    assert written(name, text) == text, f"the section {name} is out of date; run `make docs`"


def rewrite() -> None:
    """Write the golden frames and the generated sections of the document."""
    GOLDEN.parent.mkdir(exist_ok=True)
    heading = f"# name and bytes as hex; written by {Path(__file__).name}, never by hand\n"
    GOLDEN.write_text(heading + "".join(f"{name} {data}\n" for name, data in golden_now().items()))
    text = DOCUMENT.read_text(encoding="utf-8")
    for name in GENERATED:
        text = written(name, text)
    DOCUMENT.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    rewrite()

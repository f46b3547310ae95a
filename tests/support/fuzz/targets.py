"""Fuzz targets. Each accepts arbitrary bytes; any exception other than `DfsError` is a bug.

Targets fix up checksums that a fuzzer would never guess, in order to reach the parsers behind them. Bad data with a
valid checksum must not crash a daemon either.
"""

import contextlib
import os
import struct
import tempfile
from pathlib import Path

import msgspec

from dfs.chunk.storage.layout import decode_footer, encode_footer
from dfs.chunk.tails.log import (
    JOURNAL_START,
    Round,
    TailStart,
    check_records,
    encode_batch,
    encode_start,
    parse_tail,
)
from dfs.client.settings import Settings
from dfs.config import DEFAULT_CONFIG, parse_config
from dfs.errors import DfsError, VersionMismatch
from dfs.master.admin.export import export_lines, load_export
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import PutServer, encode_command
from dfs.mount.fuse.protocol import parse as parse_request
from dfs.net.frames import FrameParser, encode_frame
from dfs.net.messages import CommitFile, Heartbeat, MakeDirectory, Rename, ReplicateRecords, Stat, Touch, decode, encode
from dfs.net.parts import AppenderState, CallId, NewChunk, NewExtent, RecordGroup
from dfs.net.security.auth import ClusterKey
from dfs.net.security.handshake import OLD_HELLO_MAGIC, OLD_HELLO_SIZE, Handshake, Role
from dfs.raft.storage.records import Kind, Replay, encode_head, encode_record, parse_head
from dfs.raft.wire import Ping, RequestVote, decode_body, encode_raft, join_bodies
from dfs.rules.checksum import block_checksums, block_count, crc32c
from dfs.rules.ids import ChunkHandle, ServerId, SessionId
from dfs.system.syscalls import memfd_create
from tests.support.fuzz.browser_targets import BROWSER_TARGETS
from tests.support.fuzz.file_targets import FILE_TARGETS, Target
from tests.support.fuzz.key_targets import KEY_TARGETS
from tests.support.fuzz.lifecycle_targets import LIFECYCLE_TARGETS
from tests.support.fuzz.s3_operator_targets import S3_OPERATOR_TARGETS
from tests.support.fuzz.s3_targets import S3_TARGETS
from tests.support.fuzz.tls_targets import TLS_TARGETS

HANDLE = ChunkHandle(bytes(range(16)))
SERVER = ServerId(b"s" * 16)
KEY = ClusterKey.from_secret(b"a secret of more than thirty-two bytes", "fuzz")
NOW_MS = 1_700_000_000_000


def _frames(data: bytes) -> None:
    parser = FrameParser()
    for head, header in parser.feed(data):
        decode(head.type_code, header)


def _messages(data: bytes) -> None:
    """Decode a type code and a message header, as if they came from a valid frame."""
    message = decode(int.from_bytes(data[:2], "big"), data[2:])
    assert decode(message.type_code, encode(message)) == message, "the message does not round-trip"


def _hello(data: bytes) -> None:
    acceptor = Handshake(Role.ACCEPTOR, KEY.handshake_key, KEY.cluster, bytes(32), endpoints=("", ""))
    while acceptor.needed:  # a hello in one or two pieces, and a proof
        assert not acceptor.is_done, "a hello alone must not complete the handshake"
        piece, data = data[: acceptor.needed], data[acceptor.needed :]
        acceptor.receive(piece.ljust(acceptor.needed, b"\0"))
    raise AssertionError("a peer without the secret was accepted")


def _hello_samples() -> tuple[bytes, bytes]:
    """Return a hello with a nonce that differs from the acceptor's, and the same in the format of release 0.1.0."""
    hello = Handshake(Role.INITIATOR, KEY.handshake_key, KEY.cluster, b"n" * 32, endpoints=("", "")).start()
    return hello, OLD_HELLO_MAGIC + hello[len(OLD_HELLO_MAGIC) : OLD_HELLO_SIZE]


def _raft(data: bytes) -> None:
    decode_body(data)


def _journal(data: bytes) -> None:
    """Replay journal records with valid checksums. Each has a kind, two numbers and a payload."""
    segment = encode_head(1, 0, 7, "m1")
    head = parse_head(segment)
    assert head is not None
    for start in range(0, len(data), 24):
        kind = Kind(list(Kind)[data[start] % len(Kind)])
        a, b = data[start + 1 : start + 2], data[start + 2 : start + 3]
        segment += encode_record(kind, int.from_bytes(a), int.from_bytes(b), data[start + 3 : start + 24], salt=7)
    Replay().read_segment(segment, head, None, "a segment")


def _segment(data: bytes) -> None:
    """Parse a raw journal segment, and a segment header with a valid checksum."""
    payload = data[:64]
    parse_head(encode_record(Kind.HEAD, 1, 0, payload, salt=0))
    head = parse_head(data)
    if head is not None:
        Replay().read_segment(data, head, None, "a segment")


def _checkpoint(data: bytes) -> None:
    """Load length-prefixed checkpoint pieces, bypassing the checksums."""
    pieces = []
    while data:
        size = int.from_bytes(data[:2], "big")
        pieces.append(data[2 : 2 + size])
        data = data[2 + size :]
    state, again = MasterState(), MasterState()
    state.load(pieces)
    again.load(state.dump())
    assert list(again.dump()) == list(state.dump()), "the state does not round-trip"


def _commands(data: bytes) -> None:
    """Apply length-prefixed log entries. No entry may break an invariant or cause a fault."""
    state = MasterState()
    while data:
        size = int.from_bytes(data[:2], "big")
        with contextlib.suppress(VersionMismatch):  # stops a real master before anything is applied
            state.apply_encoded(data[2 : 2 + size])
        data = data[2 + size :]
    assert state.fault is None, state.fault
    state.check_invariants()


def _export(data: bytes) -> None:
    load_export(data.splitlines(keepends=True), "an export")


def _tail(data: bytes) -> None:
    """Decode a replica file's footer. The first two bytes are the data length implied by the file size."""
    decode_footer(data[2:], int.from_bytes(data[:2], "big"), HANDLE)


def _tail_log(data: bytes) -> None:
    """Parse a tail file. The input is a two-byte length, the data, and then the journal."""
    size = int.from_bytes(data[:2], "big")
    fd = memfd_create("tail")
    try:
        os.pwrite(fd, data[2 : 2 + size], 0)
        os.pwrite(fd, data[2 + size :], JOURNAL_START)
        parse_tail(fd, HANDLE)
    finally:
        os.close(fd)


def _old_tail_log(data: bytes) -> None:
    """Parse a tail file in format 1, where the data follows each journal header."""
    fd = memfd_create("tail")
    try:
        os.pwrite(fd, data, 0)
        parse_tail(fd, HANDLE, is_inline=True)
    finally:
        os.close(fd)


def _records(data: bytes) -> None:
    """Check a batch of replicated records. The input is a two-byte length, the message header, and then the data."""
    size = int.from_bytes(data[:2], "big")
    message = decode(ReplicateRecords.type_code, data[2 : 2 + size])
    if isinstance(message, ReplicateRecords):
        check_records(message.groups, data[2 + size :])


def _records_sample() -> bytes:
    group = RecordGroup(b"a" * 16, 1, 1, (3, 2), (crc32c(b"abc"), crc32c(b"de")))
    head = encode(ReplicateRecords(HANDLE, b"token", 7, (group,)))
    return len(head).to_bytes(2, "big") + head + b"abcde"


def _tail_log_sample() -> bytes:
    group = RecordGroup(b"a" * 16, 1, 1, (3, 2), (crc32c(b"abc"), crc32c(b"de")))
    start = TailStart(100, 1000, 250, (AppenderState(b"b" * 16, 3, (7,)),))
    return b"\0\5abcde" + encode_start(HANDLE, start) + encode_batch(HANDLE, Round(0, (group,)))


def _old_tail_log_sample() -> bytes:
    group = RecordGroup(b"a" * 16, 1, 1, (3, 2), (crc32c(b"abc"), crc32c(b"de")))
    start = TailStart(100, 1000, 250, (AppenderState(b"b" * 16, 3, (7,)),))
    frames = []
    for head, data in ((start, b""), (Round(0, (group,)), b"abcde")):
        encoded = msgspec.msgpack.encode(head)
        sizes = struct.pack("<II", len(encoded), len(data))
        frames.append(HANDLE + sizes + struct.pack("<I", crc32c(encoded, crc32c(sizes))) + encoded + data)
    return b"".join(frames)


def _config(data: bytes) -> None:
    parse_config(data.decode("utf-8", "replace"), Path("/nowhere/cluster.ini"))


def _mount_request(data: bytes) -> None:
    """Parse a FUSE request, with its length field corrected."""
    if len(data) >= 4:
        data = len(data).to_bytes(4, "little") + data[4:]
    parse_request(memoryview(data))


def _settings(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "metadata.json"
        path.write_bytes(data)
        settings = Settings.load(path)
        settings.save(path)
        assert Settings.load(path) == settings, "the settings do not round-trip"


# --- samples ------------------------------------------------------------------------------------------------


def _call(sequence: int) -> CallId:
    return CallId(SessionId(b"S" * 16), sequence, sequence)


_MUTATIONS = (
    MakeDirectory(_call(1), "/a/b", True),
    Touch(_call(2), "/a/f", 5),
    CommitFile(_call(3), "/a/g", (NewChunk(HANDLE, 10, 7, (SERVER,)),), (NewExtent(0, 0, 10),), 1),
    Rename(_call(4), "/a/f", "/a/b/h"),
)
_COMMANDS = [
    encode_command(NOW_MS, PutServer(SERVER, "c1", "h:1", "r")),
    *(encode_command(NOW_MS, m) for m in _MUTATIONS),
]


def _sized(pieces: list[bytes]) -> bytes:
    return b"".join(len(piece).to_bytes(2, "big") + piece for piece in pieces)


def _state() -> MasterState:
    state = MasterState()
    for command in _COMMANDS:
        state.apply_encoded(command)
    return state


def _messages_samples() -> tuple[bytes, ...]:
    heartbeat = Heartbeat(SERVER, b"i" * 16, 100, 50, 1, 0, ())
    known = (Stat("/a"), heartbeat, *_MUTATIONS)
    return tuple(message.type_code.to_bytes(2, "big") + encode(message) for message in known)


def _mount_samples() -> tuple[bytes, ...]:
    """Return FUSE requests with an opcode and a body. The other header fields are zero."""
    number, size = (7).to_bytes(8, "little"), (5).to_bytes(4, "little")
    bodies = {
        1: b"name\0",
        6: b"name\0target\0",
        12: number + b"old\0new\0",
        16: number * 2 + size + bytes(20) + b"bytes",
    }
    bodies |= {21: size + bytes(4) + b"user.x\0value", 42: (1).to_bytes(8, "little") + number * 2, 4: bytes(88)}
    return tuple(
        (40 + len(body)).to_bytes(4, "little") + kind.to_bytes(4, "little") + bytes(32) + body
        for kind, body in bodies.items()
    )


def _tail_sample() -> bytes:
    data = b"x" * 300
    checksums = block_checksums(data)
    assert len(checksums) == 4 * block_count(len(data))
    return len(data).to_bytes(2, "big") + encode_footer(HANDLE, len(data), 0, checksums)


TARGETS: dict[str, Target] = {
    "frames": Target(_frames, (encode_frame(Stat.type_code, encode(Stat("/a")), request_id=7, timeout_ms=5),)),
    "messages": Target(_messages, _messages_samples()),
    "hello": Target(_hello, _hello_samples()),
    "raft": Target(_raft, (join_bodies([encode_raft(RequestVote(1, 2, 1, False)), encode_raft(Ping(1))]),)),
    "journal": Target(_journal, (bytes(range(96)),)),
    "segment": Target(_segment, (encode_head(1, 0, 7, "m1") + encode_record(Kind.VOTE, 3, 0, b"m2", salt=7),)),
    "checkpoint": Target(_checkpoint, (_sized(list(_state().dump())),)),
    "commands": Target(_commands, (_sized(_COMMANDS),)),
    "export": Target(_export, (b"".join(export_lines(_state().dump(), cluster="fuzz", log_index=7)),)),
    "tail": Target(_tail, (_tail_sample(),)),
    "tail_log": Target(_tail_log, (_tail_log_sample(),)),
    "old_tail_log": Target(_old_tail_log, (_old_tail_log_sample(),)),
    "records": Target(_records, (_records_sample(),)),
    "config": Target(_config, (DEFAULT_CONFIG.read_bytes(),)),
    "mount_request": Target(_mount_request, _mount_samples()),
    "settings": Target(_settings, (b'{"cwd": "/", "masters": ["h:1"], "replication": 2}',)),
    **FILE_TARGETS,
    **KEY_TARGETS,
    **TLS_TARGETS,
    **S3_TARGETS,
    **LIFECYCLE_TARGETS,
    **S3_OPERATOR_TARGETS,
    **BROWSER_TARGETS,
}


def check(name: str, data: bytes) -> None:
    """Run a target. `DfsError` is an acceptable result; any other exception propagates."""
    with contextlib.suppress(DfsError):
        TARGETS[name].run(data)

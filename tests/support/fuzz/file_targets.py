"""Fuzz targets for auxiliary on-disk files, the metrics port and the client's side of the handshake."""

import atexit
import contextlib
import os
import shutil
import socket
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import msgspec

from dfs.admin.chaos.journal import Head, Journal, RunCommand, StartNode, unfinished
from dfs.admin.chaos.records import History
from dfs.admin.chaos.report import About, assemble
from dfs.admin.chaos.report import load as load_report
from dfs.admin.chaos.verdict import RunLog, check_run
from dfs.admin.local.process import ProcessIdentity
from dfs.chunk.storage.identity import DIRECTORY_FORMAT, IDENTITY_FILE, claim
from dfs.chunk.storage.layout import encode_footer
from dfs.chunk.storage.scrubber import POSITION_FILE, PositionFiles, ScrubPosition
from dfs.chunk.storage.volumes.records import (
    HEADER_SIZE,
    RecordHeader,
    RecordKind,
    VolumeName,
    decode_index,
    encode_header,
    encode_index,
    scan_volume,
)
from dfs.chunk.tails.log import Seal, encode_frame, read_seal, write_seal
from dfs.master.raft_state import MasterState
from dfs.net.metrics_port import BadRequestError, read_request_head
from dfs.net.security.auth import ClusterKey
from dfs.net.security.handshake import ANSWER_SIZE, Handshake, Role
from dfs.raft.storage.checkpoint import CheckpointHead, open_checkpoint, write_checkpoint
from dfs.rules.checksum import block_checksums, crc32c
from dfs.rules.ids import ChunkHandle
from dfs.runtime.clock import Deadline
from dfs.system.syscalls import memfd_create

HANDLE = ChunkHandle(bytes(range(16)))
KEY = ClusterKey.from_secret(b"a secret of more than thirty-two bytes", "fuzz")
VOLUME = VolumeName(1, b"saltsalt")
CLUSTER = "fuzz"
REQUEST_S = 5.0  # never reached, because the peer has closed its side
SERVER_ID = "73" * 16


@cache
def _directory() -> Path:
    """Return a temporary directory, in memory if possible, that is removed at exit."""
    shared = Path("/dev/shm")
    directory = Path(tempfile.mkdtemp(prefix="dfs-fuzz-", dir=shared if shared.is_dir() else None))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return directory


def _file(name: str, data: bytes) -> Path:
    path = _directory() / name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(data)
    return path


# --- volumes ------------------------------------------------------------------------------------------------


def volume(data: bytes) -> None:
    """Scan a volume as given, and again with valid checksums and offsets in its headers."""
    for content in (data, _with_valid_headers(data)):
        fd = memfd_create("volume")
        try:
            os.pwrite(fd, content, 0)
            found = scan_volume(fd, len(content), VOLUME)
        finally:
            os.close(fd)
        ends = [0, *(header.offset + header.size for header in found.headers)]
        assert all(header.offset >= end for header, end in zip(found.headers, ends, strict=False)), "records overlap"
        assert found.end == ends[-1] <= len(content), "a record extends past the end of its volume"


def _with_valid_headers(data: bytes) -> bytes:
    fixed, at = bytearray(data), 0
    while at + HEADER_SIZE <= len(fixed):
        fixed[at + 8 : at + 16] = at.to_bytes(8, "little")
        body = bytes(fixed[at : at + HEADER_SIZE - 4])
        fixed[at + HEADER_SIZE - 4 : at + HEADER_SIZE] = crc32c(body, crc32c(VOLUME.salt)).to_bytes(4, "little")
        length = int.from_bytes(body[32:36], "little")
        at += HEADER_SIZE + (length + 48 if 0 < length <= len(fixed) else 0)
    return bytes(fixed)


def volume_index(data: bytes) -> None:
    """Decode the index of a full volume, with a valid checksum appended."""
    headers, _end = decode_index(data + crc32c(data).to_bytes(4, "little"))
    list(headers)


def _volume_sample() -> bytes:
    content = b""
    for number in range(3):
        data = b"x" * (100 + number)
        handle = ChunkHandle(bytes([number]) * 16)
        header = RecordHeader(RecordKind.REPLICA, len(content), handle, len(data), crc32c(data), 7)
        content += encode_header(header, VOLUME.salt) + data
        content += encode_footer(handle, len(data), crc32c(data), block_checksums(data))
    gone = RecordHeader(RecordKind.TOMBSTONE, len(content), ChunkHandle(bytes(16)), 0, 0, 8, 1, 0)
    return content + encode_header(gone, VOLUME.salt)


def _index_sample() -> bytes:
    headers = [encode_header(RecordHeader(RecordKind.TOMBSTONE, 0, HANDLE, 0, 0, 8, 1, 0), VOLUME.salt)]
    return encode_index(headers, HEADER_SIZE)[:-4]


# --- small files --------------------------------------------------------------------------------------------


def seal(data: bytes) -> None:
    """Read a tail's seal file. If the input is not a valid frame, retry with a valid checksum."""
    if read_seal(_file("seal", data), HANDLE) is None:
        read_seal(_file("seal", encode_frame(HANDLE, data)), HANDLE)


def identity(data: bytes) -> None:
    """Load the `server.json` of a data directory."""
    path = _file(f"data/{IDENTITY_FILE}", data)
    _, directories = claim([path.parent], CLUSTER)
    for directory in directories:
        directory.release()


def scrub_position(data: bytes) -> None:
    """Load the scrubber's position, which must never raise."""
    directory = _file(f"scrub/{POSITION_FILE}", data).parent
    position = PositionFiles(lambda: [directory]).load()
    bytes.fromhex(position.verified)


def checkpoint_file(data: bytes) -> None:
    """Read a master's checkpoint file."""
    _, pieces = open_checkpoint(_file("checkpoint", data))
    for _ in pieces:
        pass


def pid_file(data: bytes) -> None:
    """Load a PID file. No content may cause the wrong process to be identified as a daemon.

    A fuzzer that traces comparisons finds a boot ID and a start time within minutes, so a file can match a real
    process.
    """
    mark = ProcessIdentity.load(_file("pid", data))
    if mark is not None and mark.is_running:
        assert mark == ProcessIdentity.of(mark.pid), "the wrong process was identified as a daemon"


def secret(data: bytes) -> None:
    """Load the secret file."""
    path = _file("secret", data)
    path.chmod(0o600)
    ClusterKey.load(path, CLUSTER)


def undo_journal(data: bytes) -> None:
    """Load a chaos run's undo journal, which must give either its steps or an error message."""
    path = _file("journals/run.undo", data)
    damaged: dict[Path, str] = {}
    found = unfinished(path.parent, damaged)
    assert len(found) + len(damaged) == 1, "the journal was neither read nor reported as damaged"
    if found:
        journal = Journal.resume(path)
        assert [step for _, step in reversed(journal.steps)] == list(found[0].steps)
        for number, _ in journal.steps:
            journal.done(number)
        journal.close()
        assert not path.exists(), "the journal remains after all steps were undone"


def chaos_report(data: bytes) -> None:
    """Load the report.json of a chaos run."""
    load_report(_file("report/report.json", data).parent)


def _undo_sample() -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        journal = Journal.begin(Path(directory), Head("run", CLUSTER, ("h:1",), "/c/cluster.ini", 7))
        done = journal.add(RunCommand("m1", ("systemctl", "start", "dfs-master@m1")))
        journal.add(StartNode("c1", "/c/cluster.ini"))
        journal.done(done)
        content = journal.path.read_bytes()
        journal.close()
        return content


def _report_sample() -> bytes:
    run_log = RunLog(100.0)
    run_log.ended_s = 101.0
    verdict = check_run(History(), (), b"", (), run_log)
    about = About("run", CLUSTER, is_throw_away=True, seed=7, begun_ms=8, version="1", again="dfs chaos run")
    return msgspec.json.encode(assemble(about, verdict, run_log, ()))


def _seal_sample() -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "seal"
        write_seal(path, HANDLE, Seal(5, 7, (), (b"a" * 16,)))
        return path.read_bytes()


def _checkpoint_sample() -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "checkpoint"
        head = CheckpointHead((b"", 6, 1), (b"", 7, 1))
        write_checkpoint(path, head, MasterState().dump(), fsync=False)
        return path.read_bytes()


# --- network endpoints --------------------------------------------------------------------------------------


def metrics_request(data: bytes) -> None:
    """Parse a request on the metrics port."""
    peer, ours = socket.socketpair()
    with peer, ours, contextlib.suppress(BadRequestError):
        peer.sendall(data)
        peer.shutdown(socket.SHUT_WR)
        method, target = read_request_head(ours, Deadline.after(REQUEST_S))
        assert method
        assert target


def welcome(data: bytes) -> None:
    """Feed the client a handshake reply from a peer without the secret. TCP and the local socket share this code."""
    initiator = Handshake(Role.INITIATOR, KEY.handshake_key, KEY.cluster, bytes(32), endpoints=("", ""))
    initiator.start()
    while initiator.needed:  # a hello, then proofs
        piece, data = data[: initiator.needed], data[initiator.needed :]
        initiator.receive(piece.ljust(initiator.needed, b"\0"))
    raise AssertionError("a daemon without the secret was accepted")


def _welcome_sample() -> bytes:
    """Return the handshake reply of a daemon with another secret."""
    other = ClusterKey.from_secret(b"another secret, of thirty-two bytes!", "fuzz")
    acceptor = Handshake(Role.ACCEPTOR, other.handshake_key, other.cluster, b"n" * 32, endpoints=("", ""))
    hello = Handshake(Role.INITIATOR, KEY.handshake_key, KEY.cluster, bytes(32), endpoints=("", "")).start()
    begun = acceptor.needed
    assert not acceptor.receive(hello[:begun])
    answer = acceptor.receive(hello[begun:])
    assert len(answer) == ANSWER_SIZE
    return answer


@dataclass(frozen=True, slots=True)
class Target:
    """A fuzz target. For any input, `run` returns or raises `DfsError`. `samples` are valid inputs."""

    run: Callable[[bytes], object]
    samples: tuple[bytes, ...]


_IDENTITY = b'{"format":%d,"cluster":"%s","server_id":"%s","data_dirs":["/a"]}'
FILE_TARGETS: dict[str, Target] = {
    "volume": Target(volume, (_volume_sample(),)),
    "volume_index": Target(volume_index, (_index_sample(),)),
    "seal": Target(seal, (_seal_sample(), _seal_sample()[28:])),
    "identity": Target(identity, (_IDENTITY % (DIRECTORY_FORMAT, CLUSTER.encode(), SERVER_ID.encode()),)),
    "scrub_position": Target(scrub_position, (msgspec.json.encode(ScrubPosition("ab" * 16, 1, 2, 3, 4)),)),
    "checkpoint_file": Target(checkpoint_file, (_checkpoint_sample(),)),
    "pid_file": Target(pid_file, (b"99999999 5 a-boot-id\n",)),
    "secret": Target(secret, (b"0123456789abcdef" * 4 + b"\n",)),
    "undo_journal": Target(undo_journal, (_undo_sample(),)),
    "chaos_report": Target(chaos_report, (_report_sample(),)),
    "metrics_request": Target(metrics_request, (b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n", b"HEAD / HTTP/1.0\n\n")),
    "welcome": Target(welcome, (_welcome_sample(),)),
}

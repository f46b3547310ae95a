"""Tests that a checkpoint is loaded only if it is intact, and that a failed write never replaces a good one."""

import os
import signal
import socket
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dfs.errors import StorageCorrupt
from dfs.health.checks.masters import JOURNAL_LONG
from dfs.raft.node import is_checkpoint_due
from dfs.raft.storage.checkpoint import (
    PIECE_SIZE,
    CheckpointDirectory,
    CheckpointHead,
    CheckpointReceiver,
    CheckpointSender,
    CheckpointWriter,
    read_pieces,
    verify_checkpoint,
    write_checkpoint,
)

PIECES = [b"", b"one", bytes(range(256)) * 40, b"end"]


def head_at(index: int) -> CheckpointHead:
    return CheckpointHead((b"\x01", index - 1, 2), (b"\x00last", index, 3))


@pytest.fixture
def directory() -> Iterator[CheckpointDirectory]:
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        yield CheckpointDirectory(Path(name) / "checkpoints", fsync=False)


def finish(writer: CheckpointWriter) -> bool:
    deadline = time.monotonic() + 20
    while (result := writer.poll()) is None:
        assert time.monotonic() < deadline, "the checkpoint child did not exit"
        time.sleep(0.005)
    return result


def store(directory: CheckpointDirectory, index: int, pieces: list[bytes] = PIECES) -> Path:
    draft = directory.root / "draft"
    write_checkpoint(draft, head_at(index), pieces, fsync=True)
    directory.publish(draft, index)
    return directory.path(index)


def test_a_checkpoint_is_read_back_as_written(directory: CheckpointDirectory) -> None:
    path = store(directory, 42)
    assert verify_checkpoint(path) == head_at(42)
    assert list(read_pieces(path)) == PIECES


@settings(max_examples=150, deadline=None)
@given(where=st.floats(0, 1, exclude_max=True), bit=st.integers(0, 7))
def test_one_flipped_bit_anywhere_is_refused(where: float, bit: int) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        path = Path(name) / "c"
        write_checkpoint(path, head_at(7), [b"alpha", b"beta" * 20], fsync=False)
        data = bytearray(path.read_bytes())
        data[int(where * len(data))] ^= 1 << bit
        path.write_bytes(data)
        with pytest.raises(StorageCorrupt, match="damaged"):
            verify_checkpoint(path)


@settings(max_examples=60, deadline=None)
@given(where=st.floats(0, 1, exclude_max=True))
def test_torn_checkpoint_is_refused(where: float) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        path = Path(name) / "c"
        write_checkpoint(path, head_at(7), [b"alpha", b"beta" * 20], fsync=False)
        data = path.read_bytes()
        path.write_bytes(data[: int(where * len(data))])
        with pytest.raises(StorageCorrupt, match="damaged"):
            verify_checkpoint(path)


def test_swapped_frames_are_rejected_despite_valid_checksums(directory: CheckpointDirectory) -> None:
    path = store(directory, 9, [b"aaaa", b"bbbb"])
    other = store(directory, 10, [b"bbbb", b"aaaa"])
    mixed = other.read_bytes()[:-32] + path.read_bytes()[-32:]
    other.write_bytes(mixed)
    with pytest.raises(StorageCorrupt, match="digest"):
        verify_checkpoint(other)


def test_two_newest_checkpoints_are_kept(directory: CheckpointDirectory) -> None:
    for index in (10, 20, 30):
        store(directory, index)
    assert directory.indexes() == [20, 30]
    assert directory.newest() == directory.path(30)


def test_temporary_files_are_removed_at_startup(directory: CheckpointDirectory) -> None:
    draft = directory.root / "checkpoint-00000000000000000005.tmp"
    draft.write_bytes(b"half")
    assert CheckpointDirectory(directory.root, fsync=False).newest() is None
    assert not draft.exists()


def is_running(pid: int) -> bool:
    """Return whether a process is still running. An unreaped zombie counts as exited."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_orphaned_child_does_not_publish_its_checkpoint(directory: CheckpointDirectory, tmp_path: Path) -> None:
    """The master dies during the child's fsync, so a restarted master may be writing the same temporary file."""
    reported = tmp_path / "child"

    def dump() -> Iterator[bytes]:
        yield from PIECES
        reported.with_suffix(".new").write_text(str(os.getpid()))
        reported.with_suffix(".new").rename(reported)
        while os.getppid() == master:
            time.sleep(0.005)

    if not (master := os.fork()):
        try:
            master = os.getpid()
            CheckpointWriter(directory).start(head_at(7), dump)
            time.sleep(20)  # until it is killed
        finally:
            os._exit(0)
    deadline = time.monotonic() + 20
    while not reported.exists():
        assert time.monotonic() < deadline, "no checkpoint is written"
        time.sleep(0.005)
    os.kill(master, signal.SIGKILL)
    os.waitpid(master, 0)
    while is_running(int(reported.read_text())):
        assert time.monotonic() < deadline, "the checkpoint child did not exit"
        time.sleep(0.005)
    assert directory.indexes() == []


def test_the_child_writes_the_state_as_of_the_fork(directory: CheckpointDirectory) -> None:
    state = [b"before"]
    writer = CheckpointWriter(directory)
    writer.start(head_at(5), lambda: iter(state))
    state[0] = b"after"
    assert finish(writer)
    assert list(read_pieces(directory.path(5))) == [b"before"]
    assert writer.poll() is None


def test_a_failing_dump_leaves_the_previous_checkpoint(directory: CheckpointDirectory) -> None:
    store(directory, 4)

    def dump() -> Iterator[bytes]:
        yield b"some"
        raise OSError(28, "No space left on device")

    writer = CheckpointWriter(directory)
    writer.start(head_at(8), dump)
    assert finish(writer) is False
    assert directory.indexes() == [4]


def test_stopped_child_publishes_nothing(directory: CheckpointDirectory) -> None:
    def dump() -> Iterator[bytes]:
        yield b"some"
        signal.pause()

    writer = CheckpointWriter(directory)
    writer.start(head_at(8), dump)
    writer.stop()
    assert not writer.is_writing
    assert directory.indexes() == []
    assert list(directory.root.iterdir()) == []


def test_child_holds_no_inherited_socket(directory: CheckpointDirectory) -> None:
    with socket.create_server(("127.0.0.1", 0)):
        writer = CheckpointWriter(directory)
        writer.start(head_at(8), _sockets)
        assert finish(writer)
    assert list(read_pieces(directory.path(8))) == [b"0"]


def _sockets() -> Iterator[bytes]:
    count = 0
    for fd in range(3, 256):
        try:
            count += str(Path(f"/proc/self/fd/{fd}").readlink()).startswith("socket")
        except OSError:
            continue
    yield b"%d" % count


def test_checkpoint_is_sent_in_bounded_pieces(directory: CheckpointDirectory) -> None:
    path = store(directory, 70, [os.urandom(PIECE_SIZE) for _ in range(3)])
    other = CheckpointDirectory(directory.root.with_name("other"), fsync=True)
    sender, receiver = CheckpointSender(path, 70), CheckpointReceiver(other)
    draft, count = None, 0
    while draft is None:
        piece = sender.next_piece()
        assert len(piece.data) <= PIECE_SIZE
        draft, count = receiver.take(piece), count + 1
    sender.close()
    assert count == 4
    assert verify_checkpoint(draft) == head_at(70)
    assert draft.read_bytes() == path.read_bytes()


def test_a_transfer_with_a_lost_piece_never_completes(directory: CheckpointDirectory) -> None:
    path = store(directory, 70, [os.urandom(PIECE_SIZE) for _ in range(3)])
    receiver = CheckpointReceiver(CheckpointDirectory(directory.root.with_name("other"), fsync=False))
    sender = CheckpointSender(path, 70)
    pieces = [sender.next_piece() for _ in range(4)]
    sender.close()
    assert [receiver.take(piece) for piece in (pieces[0], pieces[2], pieces[3])] == [None, None, None]


@pytest.mark.parametrize(
    ("state_mib", "entry_count", "log_mib"),
    [(0, 200_000, 64), (128, 200_000, 64), (256, 400_000, 128), (512, 800_000, 256), (4096, 800_000, 512)],
)
def test_log_between_checkpoints_grows_with_the_state_up_to_a_limit(
    state_mib: int, entry_count: int, log_mib: int
) -> None:
    state_size, log_size = state_mib << 20, log_mib << 20
    assert not is_checkpoint_due(entry_count - 1, log_size - 1, state_size)
    assert is_checkpoint_due(entry_count, 0, state_size)
    assert is_checkpoint_due(2, log_size, state_size)
    assert entry_count < JOURNAL_LONG

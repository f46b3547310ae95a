"""Tests that a downgraded chunk server never modifies data written in a newer format."""

from pathlib import Path
from types import ModuleType

import msgspec
import pytest

from dfs.chunk.storage import layout
from dfs.chunk.storage.replica_index import INDEX_FILE
from dfs.chunk.storage.volumes import records
from dfs.chunk.storage.volumes.records import RecordHeader, RecordKind, VolumeName, encode_header
from dfs.chunk.tails.log import JOURNAL_START, TAIL_SUFFIX, Seal, TailLog, encode_frame, read_seal
from dfs.errors import VersionMismatch
from dfs.rules.checksum import crc32c
from dfs.rules.ids import ChunkHandle
from dfs.testing.replicas import put, small_volumes, volumes_of

pytestmark = pytest.mark.guarantee("Unknown data is never skipped")


HANDLE = ChunkHandle(bytes(range(16)))


def files_of(directory: Path) -> dict[str, bytes]:
    """Return the content of a data directory, except for the PID in `lock` and the disposable index."""
    files = (path for path in directory.rglob("*") if path.is_file() and path.name not in ("lock", INDEX_FILE))
    return {str(path): path.read_bytes() for path in files}


@pytest.mark.parametrize(
    ("module", "name", "volume_size", "chunk_max"),
    [
        (records, "RECORD_VERSION", 10**6, 4096),
        (records, "RECORD_VERSION", 100, 4096),
        (layout, "FORMAT_VERSION", 10**6, 4096),
        (layout, "FORMAT_VERSION", 100, 0),
    ],
    ids=["record", "record in a full volume", "replica in a record", "replica in a file"],
)
def test_newer_format_aborts_startup_and_is_left_unchanged(
    tmp_path: Path, module: ModuleType, name: str, volume_size: int, chunk_max: int
) -> None:
    directory = tmp_path / "disk"
    with (
        small_volumes(directory, volume_size=volume_size, volume_chunk_max=chunk_max) as store,
        pytest.MonkeyPatch.context() as patch,
    ):
        put(store, b"old" * 100)
        patch.setattr(module, name, 2)
        for _ in range(3):
            put(store, b"new" * 100)
    before = files_of(directory)
    for _ in range(2):
        with pytest.raises(VersionMismatch, match="upgrade"), small_volumes(directory):
            pass
        assert files_of(directory) == before


def test_unknown_record_kind_is_not_treated_as_a_torn_write(tmp_path: Path) -> None:
    directory = tmp_path / "disk"
    with small_volumes(directory) as store:
        handle = put(store, b"old" * 100).handle
    (path,) = volumes_of(directory)
    name = VolumeName.parse(path.stem)
    assert name is not None
    with path.open("r+b") as file:
        header = encode_header(RecordHeader(RecordKind.TOMBSTONE, file.seek(0, 2), handle), name.salt)
        body = header[:6] + b"\3\0" + header[8:-4]
        file.write(body + crc32c(body, crc32c(name.salt)).to_bytes(4, "little"))
    before = files_of(directory)
    with pytest.raises(VersionMismatch, match="kind 3"), small_volumes(directory):
        pass
    assert files_of(directory) == before


# --- open tails ---------------------------------------------------------------------------------------------


def journal_of(path: Path, *heads: tuple[object, ...]) -> TailLog:
    """Return a tail whose journal has these frame heads."""
    with path.open("wb") as file:
        file.seek(JOURNAL_START)
        file.write(b"".join(encode_frame(HANDLE, msgspec.msgpack.encode(head)) for head in heads))
    return TailLog(path, HANDLE)


START = (0, 1000, 250, (), 2)


@pytest.mark.parametrize(
    "heads",
    [(*START, "more"), ("what", "is this")],
    ids=["further field of the start", "another start"],
)
def test_tail_with_a_newer_initial_frame_is_rejected(tmp_path: Path, heads: tuple[object, ...]) -> None:
    with pytest.raises(VersionMismatch, match="upgrade"):
        journal_of(tmp_path / f"a{TAIL_SUFFIX}", heads)


@pytest.mark.parametrize(
    "head",
    [(0, (), "more"), (0, ((b"a" * 16, 1, 1, (), (), False, "more"),)), ({"another": "round"},)],
    ids=["further field of a round", "further field of a group", "another head"],
)
def test_newer_round_is_not_treated_as_a_torn_write(tmp_path: Path, head: tuple[object, ...]) -> None:
    assert journal_of(tmp_path / f"a{TAIL_SUFFIX}", START, (0, ())).length == 0
    with pytest.raises(VersionMismatch, match="upgrade"):
        journal_of(tmp_path / f"a{TAIL_SUFFIX}", START, (0, ()), head)


@pytest.mark.parametrize("head", [(3, 4, (), (), "more"), ("another", "seal")], ids=["further field", "another seal"])
def test_newer_seal_is_not_treated_as_incomplete(tmp_path: Path, head: tuple[object, ...]) -> None:
    path = tmp_path / "a.seal"
    path.write_bytes(encode_frame(HANDLE, msgspec.msgpack.encode((3, 4, (), ()))))
    assert read_seal(path, HANDLE) == Seal(3, 4, (), ())
    path.write_bytes(encode_frame(HANDLE, msgspec.msgpack.encode(head)))
    with pytest.raises(VersionMismatch, match="upgrade"):
        read_seal(path, HANDLE)

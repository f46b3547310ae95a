"""A file opened for writing appears when it is closed, and not before. Uses an in-memory cluster."""

import csv
import gzip
import io
import itertools
import os
import threading
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from dfs.client import DfsClient, writer
from dfs.client.parallel import Cancellation, CancelledTransfer
from dfs.client.write.allocation import Allocator
from dfs.client.write.upload import Part, Upload
from dfs.config import MIB
from dfs.errors import (
    AlreadyExists,
    ChainBroken,
    Conflict,
    InvalidArgument,
    IsADirectory,
    NotADirectory,
    NotFound,
    QuotaExceeded,
)
from dfs.testing.cluster import wait_until
from tests.support.credentials import both_credentials
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

CHUNK = MIB + 512 * 1024  # one and a half 1 MiB buffers
SIZES = [0, 1, writer.HEAD_SIZE, writer.HEAD_SIZE + 1, CHUNK, CHUNK + 1, 4 * CHUNK - 5]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_servers=4, chunk_size=CHUNK) as running:
        yield running


@pytest.fixture
def client(shared: MemoryCluster) -> Iterator[DfsClient]:
    with shared.client() as found:
        yield found


def write_and_fail(file: Any, data: bytes | str) -> None:
    file.write(data)
    raise ZeroDivisionError


def content(client: DfsClient, path: str) -> bytes:
    return b"".join(client.read(path))


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("step", [777_777, 64 * MIB], ids=["in steps", "at once"])
def test_file_appears_on_close(client: DfsClient, size: int, step: int) -> None:
    data, path = os.urandom(size), f"/written-{size}-{step}"
    with client.open(path, "wb") as file:
        assert (file.name, file.mode, file.closed, file.writable(), file.readable()) == (path, "wb", False, True, False)
        for start in range(0, size, step):
            assert file.write(data[start : start + step]) == len(data[start : start + step])
        assert file.tell() == size
        assert not client.exists(path)
    assert file.closed
    assert file.status == client.stat(path)
    assert content(client, path) == data


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_open_modes_match_local_files(client: DfsClient, tmp_path: Path, encoding: str) -> None:
    def exercise(opened: Callable[..., io.IOBase], top: str) -> list[object]:
        results: list[object] = []
        for mode, text in [
            ("w", "äöü\n"),
            ("x", "new"),
            ("a", "more\n"),
            ("r", ""),
            ("w", "less"),
            ("a", "!"),
            ("r", ""),
        ]:
            try:
                with opened(f"{top}/file", mode, encoding=encoding) as file:
                    results.append(file.read() if mode == "r" else file.write(text))  # type: ignore[attr-defined]
            except OSError as error:
                results.append(next(base for base in (FileExistsError, FileNotFoundError) if isinstance(error, base)))
        return results

    top = f"/modes-{encoding}"
    client.make_directory(top)
    assert exercise(client.open, top) == exercise(open, str(tmp_path))  # type: ignore[arg-type]
    assert content(client, f"{top}/file") == (tmp_path / "file").read_bytes()
    with client.open(f"{top}/new", "ab") as file:
        assert file.write(b"made") == file.tell() == 4
    with client.open(f"{top}/new", "a") as file:
        assert file.tell() == 4


@pytest.mark.parametrize("size", [100, 3 * CHUNK], ids=["small", "sent meanwhile"])
@pytest.mark.parametrize("mode", ["wb", "xb", "ab", "w", "x", "a"])
def test_exception_in_with_block_stores_nothing(client: DfsClient, mode: str, size: int) -> None:
    path, old = f"/failed-{mode}-{size}", b"the old content"
    if not mode.startswith("x"):
        client.put(old, path)
    with pytest.raises(ZeroDivisionError), client.open(path, mode) as file:
        write_and_fail(file, bytes(size) if "b" in mode else "x" * size)
    assert file.closed
    assert not client.exists(path) if mode.startswith("x") else content(client, path) == old


@pytest.mark.parametrize("size", [100, 3 * CHUNK], ids=["small", "sent meanwhile"])
def test_unclosed_file_warns_and_is_not_stored(client: DfsClient, size: int) -> None:
    with pytest.warns(RuntimeWarning, match="'/forgotten' was never closed"):
        client.open("/forgotten", "wb").write(bytes(size))
    with pytest.warns(RuntimeWarning, match="'/forgotten' was never closed"):
        client.open("/forgotten", "w").write("x" * size)
    assert not client.exists("/forgotten")


def test_compressed_file_is_stored_atomically(client: DfsClient) -> None:
    with client.open("/table.csv.gz", "wb") as file, gzip.open(file, "wt") as text:
        csv.writer(text).writerows([[1, "one"], [2, "two"]])
    with client.open("/table.csv.gz") as file, gzip.open(file, "rt") as text:
        assert list(csv.reader(text)) == [["1", "one"], ["2", "two"]]
    with client.open("/all.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("one", b"1")
    with client.open("/all.zip") as file, zipfile.ZipFile(file) as archive:
        assert archive.read("one") == b"1"
    with pytest.raises(ZeroDivisionError), client.open("/failed.gz", "wb") as file, gzip.open(file, "wt") as text:
        write_and_fail(text, "half")
    assert not client.exists("/failed.gz")


def test_errors_are_raised_at_open(client: DfsClient) -> None:
    client.put(b"", "/a-file", overwrite=True)
    client.make_directory("/a-directory", parents=True)
    for path, mode, error in [
        ("/nowhere/file", "wb", NotFound),
        ("/a-file/file", "wb", NotADirectory),
        ("/a-directory", "wb", IsADirectory),
        ("/a-directory", "ab", IsADirectory),
        ("/a-file", "xb", AlreadyExists),
        ("/a-file", "r+", InvalidArgument),
        ("/a-file", "q", InvalidArgument),
        ("/a-file", "", InvalidArgument),
        ("/a-file", "wbt", InvalidArgument),
        ("/a-file", "wtt", InvalidArgument),
    ]:
        with pytest.raises(error):
            client.open(path, mode)
    with pytest.raises(InvalidArgument, match="no encoding"):
        client.open("/a-file", "rb", encoding="utf-8")
    with pytest.raises(LookupError):
        client.open("/a-file", "w", encoding="no such")
    with client.open("/new/directories/file", "xb", parents=True) as file:
        file.write(b"1")
    with client.open("/newer/directories/file", "ab", parents=True) as file:
        file.write(b"2")
    assert content(client, "/new/directories/file") + content(client, "/newer/directories/file") == b"12"


def test_quota_error_is_raised_early_and_no_file_is_created(client: DfsClient) -> None:
    client.make_directory("/small")
    client.quotas.set("/small", stored_size=MIB // 2)
    file = client.open("/small/file", "wb")
    file.write(b"begin")
    with pytest.raises(QuotaExceeded):
        file.write(bytes(2 * MIB))
    with pytest.raises(QuotaExceeded):
        file.close()
    assert file.closed
    assert not client.exists("/small/file")


@both_credentials
def test_upload_failure_is_raised_in_the_writer(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise ChainBroken("no server takes it")

    monkeypatch.setattr(Upload, "store_part", fail)
    with pytest.raises(ChainBroken), client.open("/broken", "wb") as file:
        file.writelines(itertools.repeat(bytes(MIB)))
    assert not client.exists("/broken")


@pytest.fixture
def stalled_upload(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Make the upload of a file's second chunk stall. Return an event that is set when it does."""
    is_waiting, store = threading.Event(), Upload.store_part

    def store_or_wait(
        upload: Upload, part: Part, path: str, allocator: object, reached: object, ending: Cancellation, **options: bool
    ) -> object:
        if part.offset != CHUNK:
            return store(upload, part, path, allocator, reached, ending, **options)  # type: ignore[arg-type]
        is_waiting.set()
        wait_until(lambda: ending.is_cancelled, 60, "the end of the transfer")
        raise CancelledTransfer

    monkeypatch.setattr(Upload, "store_part", store_or_wait)
    return is_waiting


def test_discard_during_close_stores_no_partial_file(
    client: DfsClient, stalled_upload: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        Allocator, "end", lambda *_, **__: None
    )  # the masters learn too late that the upload was abandoned
    file = client.open("/discarded", "wb")
    file.write(bytes(3 * CHUNK))
    with ThreadPoolExecutor(1) as executor:
        closing = executor.submit(file.close)
        assert stalled_upload.wait(20)
        file.discard()
        with pytest.raises(ValueError, match="closed"):
            closing.result(20)
    assert not client.exists("/discarded")


def test_discard_wakes_a_blocked_writer(
    client: DfsClient, stalled_upload: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "AHEAD_SIZE", 0)
    file = client.open("/let-go", "wb")
    with ThreadPoolExecutor(1) as executor:
        writing = executor.submit(file.write, bytes(8 * CHUNK))
        assert stalled_upload.wait(20)
        wait_until(lambda: file._sending is not None and not file._sending._left, 60, "the write buffers are full")
        file.discard()
        with pytest.raises(ValueError, match="closed"):
            writing.result(20)


@both_credentials
def test_idle_writer_releases_its_chunk_servers(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "PAUSE_S", 0.01)
    paused, store = threading.Event(), writer._StreamingUpload._store_once

    def recording(sending: writer._StreamingUpload, chunk: writer._GrowingChunk) -> object:
        try:
            return store(sending, chunk)
        except writer._Pause:
            paused.set()
            raise

    monkeypatch.setattr(writer._StreamingUpload, "_store_once", recording)
    data = os.urandom(2 * CHUNK + 100)
    with client.open("/slow", "wb") as file:
        file.write(data[: MIB + 1])
        assert paused.wait(30)
        file.write(data[MIB + 1 :])
    assert content(client, "/slow") == data


def test_write_buffers_are_reused(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "AHEAD_SIZE", MIB)
    with client.open("/large", "wb") as file:
        for _ in range(20):
            file.write(bytes(MIB))
        sending = file._sending
        assert sending is not None
        pieces = len(sending._free) + sum(len(chunk.memory) for chunk in sending._chunks)
    assert pieces * MIB <= CHUNK + MIB + writer.MEMORY_SIZE
    assert client.stat("/large").size == 20 * MIB


def test_bounded_writers_pass_on_only_memory_that_no_sender_uses(client: DfsClient) -> None:
    tree, data = client.objects("/"), os.urandom(3 * MIB)
    writer._spare_memory.clear()
    for key, spare_count in ("first", 1), ("second", 1), ("discarded", 0):
        file = tree.create(key, buffer_size=4 * MIB)
        file.write(key.encode() + data)
        assert not writer._spare_memory
        if spare_count:
            file.close()
            file.commit()
            assert content(client, f"/{key}") == key.encode() + data
        file.discard()
        assert len(writer._spare_memory) == spare_count


# --- transactions -------------------------------------------------------------------------------------------


def test_transaction_is_atomic(client: DfsClient) -> None:
    contents = {f"/d/{size}": os.urandom(size) for size in [0, 1, 700_000, 800_000, 2 * CHUNK + 5]}
    with client.transaction(parents=True) as transaction:
        for path, content in contents.items():
            transaction.put(content, path)
        with transaction.open("/d/text", "w") as file:
            file.write("äöü")
        assert not client.exists("/d")
    assert client.get_many([*contents, "/d/text"]) == contents | {"/d/text": "äöü".encode()}
    assert {status.version for status in client.list("/d")}.isdisjoint({0})
    transaction = client.transaction()
    for name in ("new", "newer"):
        transaction.put(b"1", f"/d/{name}")
    transaction.put(b"2", "/d/1", overwrite=True)
    client.put(b"3", "/d/newer")
    with pytest.raises(AlreadyExists, match="/d/newer"):
        transaction.commit()
    assert not client.exists("/d/new")
    assert client.read_file("/d/1")[1] == contents["/d/1"]
    with pytest.raises(ZeroDivisionError), client.transaction() as transaction, transaction.open("/d/new") as file:
        write_and_fail(file, b"1")
    assert not client.exists("/d/new")
    with pytest.raises(InvalidArgument, match="can only create"):
        client.transaction().open("/d/1", "a")


def test_a_source_that_changes_while_a_transaction_reads_it_is_not_stored(
    client: DfsClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "source"
    source.write_bytes(bytes(3 << 20))
    write = writer.DfsWriter.write

    def change_then_write(self: writer.DfsWriter, data: bytes) -> int:
        os.utime(source, ns=(0, 0))
        return write(self, data)

    monkeypatch.setattr(writer.DfsWriter, "write", change_then_write)
    with pytest.raises(Conflict, match="changed while it was read"), client.transaction() as transaction:
        transaction.put(source, "/torn")
    assert not client.exists("/torn")


def test_closed_files_of_a_transaction_release_their_buffers(client: DfsClient) -> None:
    contents = {f"/held/{size}": os.urandom(size) for size in [100, writer.WAITING_SIZE, 100_000, MIB, MIB + 1]}
    with client.transaction(parents=True) as transaction:
        for path, content in contents.items():
            transaction.put(content, path)
        held = [len(file.head) for file in transaction._files]
        sendings = [file._sending for file in transaction._files if file._sending is not None]
        assert held == [100, writer.WAITING_SIZE, 0, 0, 0]
        assert not any(sending._free or sending._room or sending._chunks[0].memory for sending in sendings)
        assert all(sending._allocator._is_kept for sending in sendings), (
            "the chunks stay reserved for as long as the transaction is open"
        )
    assert client.get_many(contents) == contents


def test_failed_file_replaces_nothing_when_its_transaction_commits(client: DfsClient) -> None:
    client.put(b"the only copy", "/kept", overwrite=True)
    with client.transaction() as transaction:
        with pytest.raises(ZeroDivisionError), transaction.open("/kept") as file:
            write_and_fail(file, b"half")
        transaction.put(b"1", "/beside")
    assert client.get_many(["/kept", "/beside"]) == {"/kept": b"the only copy", "/beside": b"1"}


def test_unreferenced_text_files_of_a_transaction_are_stored(client: DfsClient) -> None:
    names = [f"/texts/{number}" for number in range(3)]
    with client.transaction(parents=True) as transaction:
        for name in names:
            with transaction.open(name, "w") as file:
                file.write(name)
    assert client.get_many(names) == {name: name.encode() for name in names}


def test_unclosed_text_file_aborts_its_transaction(client: DfsClient) -> None:
    transaction = client.transaction()
    transaction.put(b"1", "/beside-a-forgotten-one")
    with pytest.warns(RuntimeWarning, match="'/forgotten-text' was never closed"):
        transaction.open("/forgotten-text", "w").write("half")
    with pytest.raises(InvalidArgument, match="'/forgotten-text' was never closed"):
        transaction.commit()
    assert not client.exists("/beside-a-forgotten-one")


@both_credentials
def test_failed_upload_aborts_its_transaction(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise ChainBroken("no server takes it")

    transaction = client.transaction()
    transaction.put(b"1", "/alone")
    file = transaction.open("/unstored")
    file.write(bytes(MIB + 1))
    with monkeypatch.context() as patch:
        patch.setattr(writer._StreamingUpload, "end", fail)
        with pytest.raises(ChainBroken):
            file.close()
    with pytest.raises(ChainBroken):
        transaction.commit()
    assert not client.exists("/alone")


@pytest.mark.parametrize("size", [100, 3 * CHUNK], ids=["small", "sent meanwhile"])
def test_a_file_is_committed_once_and_never_after_it_was_discarded(client: DfsClient, size: int) -> None:
    client.put(b"old", "/once", overwrite=True)
    for ends in ("discard", "commit"):
        file = client.open("/once", "wb", commit=False)
        file.write(bytes(size))
        file.close()
        getattr(file, ends)()
        with pytest.raises(InvalidArgument, match="'/once' was already committed or discarded"):
            file.commit()
        assert content(client, "/once") == (b"old" if ends == "discard" else bytes(size))


def test_mutations_accept_a_version_precondition(client: DfsClient) -> None:
    old = client.put(b"1", "/conditions/a", parents=True).version
    new = client.put(b"2", "/conditions/a", version=old).version
    client.put(b"3", "/conditions/b")
    for change in (
        lambda: client.put(b"4", "/conditions/a", version=old),
        lambda: client.put(b"4", "/conditions/none", version=old),
        lambda: client.delete("/conditions/a", version=old),
        lambda: client.rename("/conditions/a", "/conditions/c", version=old),
        lambda: client.rename("/conditions/b", "/conditions/a", target_version=old),
    ):
        with pytest.raises(Conflict):
            change()
    client.rename("/conditions/b", "/conditions/a", target_version=new)
    client.delete("/conditions/a", version=client.stat("/conditions/a").version)
    client.make_directory("/conditions/empty")
    client.put(b"5", "/conditions/full/file", parents=True)
    client.rename("/conditions/full", "/conditions/empty", overwrite=True)
    assert [path for path, _ in client.walk("/conditions")] == ["/conditions/empty", "/conditions/empty/file"]

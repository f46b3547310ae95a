"""Is a file that a program writes there when it is closed, and only then? A cluster in memory, on real sockets."""

from __future__ import annotations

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
    Unsupported,
)
from dfs.master.upgrade import UpgradeCoordinator
from dfs.testing.cluster import wait_until
from tests.support.in_process.cluster import MemoryCluster

CHUNK = MIB + 512 * 1024  # its last piece is half a one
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
def test_a_file_is_what_was_written_when_it_is_closed(client: DfsClient, size: int, step: int) -> None:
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
def test_modes_do_what_they_do_with_local_files(client: DfsClient, tmp_path: Path, encoding: str) -> None:
    def story(opened: Callable[..., io.IOBase], top: str) -> list[object]:
        told: list[object] = []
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
                    told.append(file.read() if mode == "r" else file.write(text))  # type: ignore[attr-defined]
            except OSError as error:
                told.append(next(base for base in (FileExistsError, FileNotFoundError) if isinstance(error, base)))
        return told

    top = f"/modes-{encoding}"
    client.make_directory(top)
    assert story(client.open, top) == story(open, str(tmp_path))  # type: ignore[arg-type]
    assert content(client, f"{top}/file") == (tmp_path / "file").read_bytes()
    with client.open(f"{top}/new", "ab") as file:
        assert file.write(b"made") == file.tell() == 4
    with client.open(f"{top}/new", "a") as file:
        assert file.tell() == 4


@pytest.mark.parametrize("size", [100, 3 * CHUNK], ids=["small", "sent meanwhile"])
@pytest.mark.parametrize("mode", ["wb", "xb", "ab", "w", "x", "a"])
def test_a_failed_block_stores_nothing(client: DfsClient, mode: str, size: int) -> None:
    path, old = f"/failed-{mode}-{size}", b"the old content"
    if not mode.startswith("x"):
        client.put(old, path)
    with pytest.raises(ZeroDivisionError), client.open(path, mode) as file:
        write_and_fail(file, bytes(size) if "b" in mode else "x" * size)
    assert file.closed
    assert not client.exists(path) if mode.startswith("x") else content(client, path) == old


@pytest.mark.parametrize("size", [100, 3 * CHUNK], ids=["small", "sent meanwhile"])
def test_what_is_never_closed_is_not_stored_and_that_is_said(client: DfsClient, size: int) -> None:
    with pytest.warns(RuntimeWarning, match="'/forgotten' was never closed"):
        client.open("/forgotten", "wb").write(bytes(size))
    with pytest.warns(RuntimeWarning, match="'/forgotten' was never closed"):
        client.open("/forgotten", "w").write("x" * size)
    assert not client.exists("/forgotten")


def test_a_compressed_file_is_whole_or_not_there(client: DfsClient) -> None:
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


def test_errors_come_when_the_file_is_opened(client: DfsClient) -> None:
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


def test_what_cannot_be_stored_is_told_early_and_never_becomes_a_file(client: DfsClient) -> None:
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


def test_a_failure_on_the_way_ends_the_program_that_writes(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise ChainBroken("no server takes it")

    monkeypatch.setattr(Upload, "store_part", fail)
    with pytest.raises(ChainBroken), client.open("/broken", "wb") as file:
        file.writelines(itertools.repeat(bytes(MIB)))
    assert not client.exists("/broken")


@pytest.fixture
def standing_still(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Let every second chunk wait for servers that stand still; tell when one does."""
    is_waiting, store = threading.Event(), Upload.store_part

    def store_or_wait(
        upload: Upload, part: Part, path: str, allocator: object, reached: object, ending: Cancellation
    ) -> object:
        if part.offset != CHUNK:
            return store(upload, part, path, allocator, reached, ending)  # type: ignore[arg-type]
        is_waiting.set()
        wait_until(lambda: ending.is_cancelled, 20, "the end of the transfer")
        raise CancelledTransfer

    monkeypatch.setattr(Upload, "store_part", store_or_wait)
    return is_waiting


def test_a_file_that_is_discarded_while_it_is_closed_is_not_stored_without_a_part(
    client: DfsClient, standing_still: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Allocator, "end", lambda *_, **__: None)  # the masters hear too late that it was given up
    file = client.open("/discarded", "wb")
    file.write(bytes(3 * CHUNK))
    with ThreadPoolExecutor(1) as executor:
        closing = executor.submit(file.close)
        assert standing_still.wait(20)
        file.discard()
        with pytest.raises(ValueError, match="closed"):
            closing.result(20)
    assert not client.exists("/discarded")


def test_who_waits_to_write_is_let_go_when_the_file_is_discarded(
    client: DfsClient, standing_still: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "AHEAD_SIZE", 0)
    file = client.open("/let-go", "wb")
    with ThreadPoolExecutor(1) as executor:
        writing = executor.submit(file.write, bytes(8 * CHUNK))
        assert standing_still.wait(20)
        wait_until(lambda: file._sending is not None and not file._sending._left, 20, "a full memory")
        file.discard()
        with pytest.raises(ValueError, match="closed"):
            writing.result(20)


def test_a_program_that_pauses_keeps_no_server_waiting(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "PAUSE_S", 0.01)
    paused, store = threading.Event(), writer._Sending._store_once

    def noted(sending: writer._Sending, chunk: writer._GrowingChunk) -> object:
        try:
            return store(sending, chunk)
        except writer._Pause:
            paused.set()
            raise

    monkeypatch.setattr(writer._Sending, "_store_once", noted)
    data = os.urandom(2 * CHUNK + 100)
    with client.open("/slow", "wb") as file:
        file.write(data[: MIB + 1])
        assert paused.wait(30)
        file.write(data[MIB + 1 :])
    assert content(client, "/slow") == data


def test_memory_is_used_again_while_a_file_is_written(client: DfsClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "AHEAD_SIZE", MIB)
    with client.open("/large", "wb") as file:
        for _ in range(20):
            file.write(bytes(MIB))
        sending = file._sending
        assert sending is not None
        pieces = len(sending._free) + sum(len(chunk.memory) for chunk in sending._chunks)
    assert pieces * MIB <= CHUNK + MIB + writer.MEMORY_SIZE
    assert client.stat("/large").size == 20 * MIB


# --- several files at one instant ------------------------------------------------------------------------------------


@pytest.fixture
def early(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DfsClient]:
    """A client of a cluster whose upgrade is not finished."""

    async def wait(*_: object) -> None:
        """Nobody raises the level."""

    monkeypatch.setattr(UpgradeCoordinator, "raise_level", wait)
    with MemoryCluster(tmp_path) as running, running.client() as found:
        yield found


def test_files_of_a_transaction_appear_together_or_not_at_all(client: DfsClient) -> None:
    contents = {f"/d/{size}": os.urandom(size) for size in [0, 1, 700_000, 800_000, 2 * CHUNK + 5]}
    with client.transaction(parents=True) as together:
        for path, content in contents.items():
            together.put(content, path)
        with together.open("/d/text", "w") as file:
            file.write("äöü")
        assert not client.exists("/d")
    assert client.get_many([*contents, "/d/text"]) == contents | {"/d/text": "äöü".encode()}
    assert {status.version for status in client.list("/d")}.isdisjoint({0})
    together = client.transaction()
    for name in ("new", "newer"):
        together.put(b"1", f"/d/{name}")
    together.put(b"2", "/d/1", overwrite=True)
    client.put(b"3", "/d/newer")
    with pytest.raises(AlreadyExists, match="/d/newer"):
        together.commit()
    assert not client.exists("/d/new")
    assert client.read_file("/d/1")[1] == contents["/d/1"]
    with pytest.raises(ZeroDivisionError), client.transaction() as together, together.open("/d/new") as file:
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
    with pytest.raises(Conflict, match="changed while it was read"), client.transaction() as together:
        together.put(source, "/torn")
    assert not client.exists("/torn")


def test_closed_files_of_a_transaction_take_hardly_any_memory(client: DfsClient) -> None:
    contents = {f"/held/{size}": os.urandom(size) for size in [100, writer.WAITING_SIZE, 100_000, MIB, MIB + 1]}
    with client.transaction(parents=True) as together:
        for path, content in contents.items():
            together.put(content, path)
        held = [len(file.head) for file in together._files]
        sendings = [file._sending for file in together._files if file._sending is not None]
        assert held == [100, writer.WAITING_SIZE, 0, 0, 0]
        assert not any(sending._free or sending._room or sending._chunks[0].memory for sending in sendings)
        assert all(sending._allocator._is_kept for sending in sendings), (
            "the masters wait, however long the block takes"
        )
    assert client.get_many(contents) == contents


def test_a_file_that_failed_replaces_nothing_when_others_of_its_transaction_are_stored(client: DfsClient) -> None:
    client.put(b"the only copy", "/kept", overwrite=True)
    with client.transaction() as together:
        with pytest.raises(ZeroDivisionError), together.open("/kept") as file:
            write_and_fail(file, b"half")
        together.put(b"1", "/beside")
    assert client.get_many(["/kept", "/beside"]) == {"/kept": b"the only copy", "/beside": b"1"}


def test_texts_of_a_transaction_are_stored_though_nobody_holds_them_any_more(client: DfsClient) -> None:
    names = [f"/texts/{number}" for number in range(3)]
    with client.transaction(parents=True) as together:
        for name in names:
            with together.open(name, "w") as file:
                file.write(name)
    assert client.get_many(names) == {name: name.encode() for name in names}


def test_a_text_that_was_never_closed_keeps_the_others_of_its_transaction_away(client: DfsClient) -> None:
    together = client.transaction()
    together.put(b"1", "/beside-a-forgotten-one")
    with pytest.warns(RuntimeWarning, match="'/forgotten-text' was never closed"):
        together.open("/forgotten-text", "w").write("half")
    with pytest.raises(InvalidArgument, match="'/forgotten-text' was never closed"):
        together.commit()
    assert not client.exists("/beside-a-forgotten-one")


def test_a_file_that_could_not_be_stored_keeps_the_others_of_its_transaction_away(
    client: DfsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise ChainBroken("no server takes it")

    together = client.transaction()
    together.put(b"1", "/alone")
    file = together.open("/unstored")
    file.write(bytes(MIB + 1))
    with monkeypatch.context() as patch:
        patch.setattr(writer._Sending, "end", fail)
        with pytest.raises(ChainBroken):
            file.close()
    with pytest.raises(ChainBroken):
        together.commit()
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


def test_a_version_is_a_condition_of_every_change(client: DfsClient) -> None:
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


def test_a_cluster_whose_upgrade_is_not_finished_says_what_it_cannot_do(early: DfsClient) -> None:
    version = early.put(b"1", "/early").version
    with pytest.raises(Unsupported, match="feature level is too low"):
        early.delete("/early", version=version)
    assert early.exists("/early")
    with pytest.raises(Unsupported, match="finish the upgrade"), early.transaction() as together:
        together.put(b"1", "/together")
    assert not early.exists("/together")

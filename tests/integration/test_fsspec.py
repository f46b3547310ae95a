"""Does `dfs://` do what fsspec asks of a file system? Its own tests, and ours. A cluster in memory."""

from __future__ import annotations

import errno
import os
import pickle
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import fsspec
import pytest
from fsspec.compression import compr
from fsspec.spec import AbstractFileSystem
from fsspec.tests import abstract
from fsspec.transaction import Transaction

from dfs.errors import InvalidArgument
from dfs.fsspec import DfsFileSystem
from dfs.fsspec.clients import close_clients
from dfs.fsspec.file_system import _Plan
from dfs.fsspec.files import WrittenFile
from tests.support.in_process.cluster import MemoryCluster


@pytest.fixture(scope="module")
def options(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        access = cluster.access()
        yield {"masters": access.masters, "cluster": access.cluster, "secret_file": str(access.secret_file)}
        close_clients()


@pytest.fixture
def fs(options: dict[str, Any]) -> DfsFileSystem:
    return DfsFileSystem(**options)


class DfsFixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self, options: dict[str, Any]) -> DfsFileSystem:
        return DfsFileSystem(**options)

    @pytest.fixture
    def fs_path(self, fs: DfsFileSystem) -> Iterator[str]:
        fs.mkdir("/abstract")
        yield "/abstract"
        fs.rm("/abstract", recursive=True, trash=False)


class TestCopy(abstract.AbstractCopyTests, DfsFixtures):
    pass


class TestGet(abstract.AbstractGetTests, DfsFixtures):
    pass


class TestPut(abstract.AbstractPutTests, DfsFixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, DfsFixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, DfsFixtures):
    pass


# --- what is written ----------------------------------------------------------------------------------------------


def write_and_fail(file: Any, data: bytes | str) -> None:
    file.write(data)
    raise ZeroDivisionError


WAYS = [  # modes and compressions
    ("wb", None),
    ("w", None),
    ("wb", "gzip"),
    ("wt", "gzip"),
    ("xb", "bz2"),
    ("w", "xz"),
]


@pytest.mark.parametrize(("mode", "compression"), WAYS)
@pytest.mark.parametrize("size", [10, 3 << 20])
def test_a_failed_block_leaves_no_file(
    fs: DfsFileSystem, options: dict[str, Any], mode: str, compression: str | None, size: int
) -> None:
    data: bytes | str = os.urandom(size) if "b" in mode else "x" * size
    with pytest.raises(ZeroDivisionError), fs.open("/failed", mode, compression=compression) as file:
        write_and_fail(file, data)
    opened = fsspec.open("dfs:///failed", mode, compression=compression, **options)
    with pytest.raises(ZeroDivisionError), opened as file:
        write_and_fail(file, data)
    assert not fs.exists("/failed")


@pytest.mark.parametrize(("mode", "compression"), WAYS)
def test_a_written_file_reads_as_what_it_is(
    fs: DfsFileSystem, options: dict[str, Any], mode: str, compression: str | None
) -> None:
    data: Any = os.urandom(2 << 20) if "b" in mode else "äöü\n" * 1000
    read = "rb" if "b" in mode else "r"
    path = f"/written/{mode}-{compression}"
    with fs.open(path, mode, compression=compression) as file:
        file.write(data)
    with fsspec.open(f"dfs://{path}", read, compression=compression, **options) as file:
        assert file.read() == data
    with fsspec.open(f"dfs://{path}-2", mode, compression=compression, **options) as file:
        file.write(data)
    with fs.open(f"{path}-2", read, compression=compression) as file:
        assert file.read() == data


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_mark_of_an_encoding_stands_at_the_start_of_a_file_only(
    fs: DfsFileSystem, options: dict[str, Any], encoding: str, tmp_path: Path
) -> None:
    for mode in ("w", "a"):
        with (tmp_path / "text").open(mode, encoding=encoding) as local:
            local.write("äöü")
        with fs.open(f"/{encoding}", mode, encoding=encoding) as file:
            file.write("äöü")
        with fsspec.open(f"dfs:///{encoding}-2", mode, encoding=encoding, **options) as file:
            file.write("äöü")
    assert fs.cat(f"/{encoding}") == fs.cat(f"/{encoding}-2") == (tmp_path / "text").read_bytes()


def test_an_error_that_is_being_handled_is_no_failed_block(fs: DfsFileSystem, options: dict[str, Any]) -> None:
    try:
        raise KeyError
    except KeyError:
        with fsspec.open("dfs:///handled", "wb", **options) as file:
            file.write(b"1")
        file = fs.open("/handled", "ab")
        file.write(b"2")
        file.close()
    assert fs.cat("/handled") == b"12"


def test_files_of_a_transaction_appear_at_its_end_or_never(fs: DfsFileSystem) -> None:
    with fs.transaction:
        for name, size in [("small", 10), ("large", 3 << 20)]:
            with fs.open(f"/together/{name}", "wb") as file:
                file.write(bytes(size))
        assert not fs.exists("/together/small")
        assert not fs.exists("/together/large")
    assert [(entry["name"], entry["size"]) for entry in fs.ls("/together")] == [
        ("/together/large", 3 << 20),
        ("/together/small", 10),
    ]
    with pytest.raises(ZeroDivisionError), fs.transaction, fs.open("/together/other", "wb") as file:
        write_and_fail(file, b"1")
    assert not fs.exists("/together/other")


def test_texts_of_a_transaction_are_stored_though_nobody_holds_them_any_more(fs: DfsFileSystem) -> None:
    names = [f"/texts/{number}" for number in range(3)]
    with fs.transaction:
        for name in names:
            with fs.open(name, "w") as file:
                file.write(name)
    assert fs.cat(names) == {name: name.encode() for name in names}


def test_a_file_that_failed_replaces_nothing_when_a_transaction_goes_on(fs: DfsFileSystem) -> None:
    fs.pipe("/kept", b"the only copy")
    with fs.transaction:
        for mode in ("wb", "ab"):
            with pytest.raises(ZeroDivisionError), fs.open("/kept", mode) as file:
                write_and_fail(file, b"half")
        fs.open("/beside", "ab").close()
    assert fs.cat("/kept") == b"the only copy"
    assert fs.exists("/beside")


def test_what_is_written_after_a_transaction_that_failed_is_stored(
    fs: DfsFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    def complete(self: Transaction, commit: bool = True) -> None:
        """Do as fsspec 2024.6."""
        while self.files:
            file = self.files.popleft()
            file.commit() if commit else file.discard()
        self.fs._intrans, self.fs._transaction, self.fs = False, None, None

    def refuse(_file: WrittenFile) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(Transaction, "complete", complete)
    monkeypatch.setattr(WrittenFile, "commit", refuse)
    with pytest.raises(ZeroDivisionError), fs.transaction, fs.open("/after/log", "ab") as file:
        file.write(b"line")
    fs.pipe("/after/other", b"1")
    assert fs.cat("/after/other") == b"1"


def test_contents_that_are_piped_in_a_transaction_wait_for_its_end(fs: DfsFileSystem) -> None:
    fs.pipe({f"/piped/{name}": b"old" for name in "abc"})

    def pipe_all() -> None:
        fs.pipe("/piped/a", b"new")
        fs.pipe({"/piped/b": b"new", "/piped/c": b"new"})

    def pipe_and_fail() -> None:
        with fs.transaction:
            pipe_all()
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        pipe_and_fail()
    assert fs.cat("/piped/*") == {f"/piped/{name}": b"old" for name in "abc"}
    with fs.transaction:
        pipe_all()
        assert fs.cat("/piped/a") == b"old"
    assert fs.cat("/piped/*") == {f"/piped/{name}": b"new" for name in "abc"}


def test_local_files_that_are_put_in_a_transaction_wait_for_its_end(fs: DfsFileSystem, tmp_path: Path) -> None:
    contents = {"a": b"new", "b": bytes(3 << 20), "in/c": b""}
    (tmp_path / "in").mkdir()
    for name, content in contents.items():
        (tmp_path / name).write_bytes(content)
    fs.pipe("/sent/a", b"the only copy")

    def put_all() -> None:
        fs.put(f"{tmp_path}/", "/sent/", recursive=True)
        fs.put_file(str(tmp_path / "a"), "/sent/alone")

    def put_and_fail() -> None:
        with fs.transaction:
            put_all()
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        put_and_fail()
    assert fs.find("/sent") == ["/sent/a"]
    with fs.transaction:
        put_all()
        assert fs.cat("/sent/a") == b"the only copy"
    assert fs.cat(fs.find("/sent")) == {f"/sent/{name}": content for name, content in contents.items()} | {
        "/sent/alone": b"new"
    }


def test_more_files_than_a_transaction_takes_are_put_all_the_same(
    fs: DfsFileSystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dfs.fsspec.file_system.PACKED_FILES_MAX", 2)
    for number in range(3):
        (tmp_path / str(number)).touch()
    with fs.transaction:
        fs.put(f"{tmp_path}/", "/many/", recursive=True)
        assert fs.find("/many") == ["/many/0", "/many/1", "/many/2"]
        for number in range(3):
            fs.put_file(str(tmp_path / "0"), f"/single/{number}")
        assert fs.find("/single") == ["/single/2"]
    assert fs.find("/single") == ["/single/0", "/single/1", "/single/2"]


def test_a_link_is_not_moved_over_the_file_that_it_names(fs: DfsFileSystem) -> None:
    """Nothing would be left but a link to itself."""
    fs.pipe("/linked/file", b"the only copy")
    fs.client.symlink("file", "/linked/link")
    with pytest.raises(InvalidArgument, match="same file"):
        fs.mv("/linked/link", "/linked/file")
    assert fs.cat("/linked/file") == b"the only copy"
    fs.mv("/linked/link", "/linked/moved")
    assert fs.cat("/linked/moved") == b"the only copy"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_a_client_of_its_own_though_it_got_the_number_of_an_ancestor(
    fs: DfsFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    fs.pipe("/forked", b"content")
    number = os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: number)
    child = os.fork()
    if not child:
        signal.alarm(20)
        is_right = False
        try:
            is_right = fs.cat("/forked") == b"content"
        finally:
            os._exit(0 if is_right else 1)
    assert os.waitpid(child, 0) == (child, 0)


class ClosingCompressor:
    """Closes the file below it, as that of `zstandard` does."""

    def __init__(self, file: Any, mode: str) -> None:
        self.file = file

    def write(self, data: bytes) -> int:
        self.file.write(data)
        return len(data)

    def close(self) -> None:
        self.file.close()


def test_a_compressor_that_closes_its_file_stores_no_half_one(
    fs: DfsFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(compr, "closing", ClosingCompressor)
    with pytest.raises(ZeroDivisionError), fs.open("/half", "wb", compression="closing") as file:
        write_and_fail(file, b"half")
    assert not fs.exists("/half")


def test_text_whose_end_cannot_be_written_is_no_file(fs: DfsFileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(_: object) -> None:
        raise KeyboardInterrupt

    file = fs.open("/cut", "w", compression="xz")
    file.write("x")
    monkeypatch.setattr(file.writer._top, "write", interrupted)
    with pytest.raises(KeyboardInterrupt):
        file.close()
    assert not fs.exists("/cut")


# --- names --------------------------------------------------------------------------------------------------------


def test_what_others_change_is_seen_at_once(fs: DfsFileSystem) -> None:
    fs.pipe("/seen/a", b"1")
    assert fs.ls("/seen", detail=False) == ["/seen/a"]
    key = fs.ukey("/seen/a")
    fs.client.put(b"2", "/seen/b")
    fs.client.put(b"2", "/seen/a", overwrite=True)
    assert fs.ls("/seen", detail=False) == ["/seen/a", "/seen/b"]
    assert fs.ukey("/seen/a") != key


def test_a_link_in_a_circle_leads_to_nothing(fs: DfsFileSystem) -> None:
    fs.client.symlink("circle", "/circle")
    assert not any(ask("/circle") for ask in (fs.exists, fs.isfile, fs.isdir, fs.client.exists))


def test_a_cached_log_is_fetched_again_when_records_were_appended(
    fs: DfsFileSystem, options: dict[str, Any], tmp_path: Path
) -> None:
    cache = {"cache_storage": str(tmp_path), "check_files": True, "skip_instance_cache": True}
    with fs.client.appender("/cached-log") as appender:
        for number in range(3):
            appender.append(b"%d" % number).result()
            with fsspec.open("filecache::dfs:///cached-log", filecache=cache, dfs=options) as file:
                assert file.read() == b"012"[: number + 1]


def test_deleted_files_go_to_the_trash_unless_told_otherwise(fs: DfsFileSystem, options: dict[str, Any]) -> None:
    def trashed() -> set[str]:
        return {entry.path for entry in fs.client.list_trash()}

    for name in "abcd":
        fs.pipe(f"/trashed/{name}", b"1")
    fs.rm("/trashed/a")
    fs.rm("/trashed/b", trash=False)
    DfsFileSystem(trash=False, **options).rm("/trashed/c")
    assert trashed() & {f"/trashed/{name}" for name in "abc"} == {"/trashed/a"}
    fs.rm("/trashed/*")
    assert fs.ls("/trashed") == []
    with pytest.raises(FileNotFoundError):
        fs.rm("/trashed/a")
    with pytest.raises(IsADirectoryError):
        fs.rm("/trashed")


def test_trees_move_and_are_copied_without_a_byte(fs: DfsFileSystem) -> None:
    fs.pipe({"/from/x/1": b"1", "/from/2": b"2"})
    before = fs.client.cluster_status().space
    fs.cp("/from", "/to/copy", recursive=True)
    fs.mv("/from", "/to/moved")
    fs.mv("/to/moved/2", "/to/copy/2")
    fs.mv("/to/copy/2", "/to/moved/x")
    assert fs.find("/to") == ["/to/copy/x/1", "/to/moved/x/1", "/to/moved/x/2"]
    assert not fs.exists("/from")
    assert fs.client.cluster_status().space.chunk_count == before.chunk_count


def test_files_that_a_pattern_names_move_into_a_directory_and_never_over_each_other(fs: DfsFileSystem) -> None:
    fs.pipe({f"/several/{name}": name.encode() for name in "abc"})
    fs.mv("/several/[ab]", "/moved")
    fs.mv("/several/*", "/moved")
    fs.mv("/moved/a", "/moved/a")
    assert fs.cat("/moved/*") == {f"/moved/{name}": name.encode() for name in "abc"}


def test_no_moved_file_takes_the_place_of_another_one(fs: DfsFileSystem) -> None:
    files = {f"/same/{folder}/x": folder.encode() for folder in "ab"}
    fs.pipe(files)
    fs.mkdir("/same/all")
    for sources in ("/same/[ab]/x", [*files]):
        with pytest.raises(InvalidArgument, match="the same name"):
            fs.mv(sources, "/same/all")
    assert fs.cat([*files]) == files


def test_one_file_is_removed_by_its_very_name(fs: DfsFileSystem) -> None:
    fs.pipe({"/one/a?": b"1", "/one/ab": b"2", "/one/[b]": b"3", "/one/b": b"4"})
    fs.rm_file("/one/a?")
    fs.rm_file("/one/[b]")
    assert fs.ls("/one", detail=False) == ["/one/ab", "/one/b"]


def test_a_file_of_that_very_name_is_meant_before_a_pattern(fs: DfsFileSystem) -> None:
    """Programs as pyarrow remove what they found in a listing, by its name."""
    fs.pipe({f"/very/{name}": name.encode() for name in ("a*", "ab", "ac", "[b]", "b")})
    fs.rm("/very/a*")
    fs.mv("/very/[b]", "/very/new")
    assert fs.cat("/very/new") == b"[b]"
    fs.rm(["/very/[b]", "/very/new"])
    assert fs.ls("/very", detail=False) == ["/very/ab", "/very/ac"]


def test_names_with_odd_characters_are_names(fs: DfsFileSystem) -> None:
    names = ["a b", "a#b", "a%20b", "a?b=1", "ä", "a\nb", "a:b"]
    fs.pipe({f"/odd/{name}": name.encode() for name in names})
    assert fs.ls("/odd", detail=False) == sorted(f"/odd/{name}" for name in names)
    assert fs.cat_ranges([f"/odd/{name}" for name in names], 0, None) == [name.encode() for name in names]


# --- other processes ----------------------------------------------------------------------------------------------


def test_file_systems_and_open_files_may_be_pickled(fs: DfsFileSystem) -> None:
    fs.pipe("/pickled", b"0123456789")
    again = pickle.loads(pickle.dumps(fs))
    assert again.cat("/pickled") == b"0123456789"
    with fs.open("/pickled") as file:
        file.seek(3)
        with pickle.loads(pickle.dumps(file)) as other:
            assert other.read() == b"3456789"


def test_reads_of_every_kind_give_the_same_bytes(fs: DfsFileSystem) -> None:
    data = b"".join(f"line {number}\n".encode() for number in range(100_000))
    fs.pipe("/read", data)
    with fs.open("/read") as file:
        assert (file.size, file.tell(), file.seekable(), file.writable()) == (len(data), 0, True, False)
        got = b"".join(iter(lambda: file.read(70_001), b""))
        assert got == data
        for offset, size in [(5, 10), (15, 300_000), (300_015, 5), (0, 3), (len(data) - 3, 10), (len(data) + 5, 1)]:
            file.seek(offset)
            assert file.read(size) == data[offset : offset + size]
        file.seek(-4, 2)
        assert file.readline() == data[-4:]
        file.seek(0)
        assert sum(1 for _ in file) == 100_000
        file.seek(2)
        assert file.peek()[:3] == file.read(3) == data[2:5]
    with fs.open("/read", cache_type="readahead") as file:
        assert file.read(5) + file.read() == data
    assert fs.cat_file("/read", -10) == data[-10:]
    assert fs.cat_file("/read", 10, -10) == data[10:-10]
    assert fs.tail("/read", 4) == data[-4:]


def test_directories_are_stored_with_their_files_and_only_empty_ones_by_themselves(
    fs: DfsFileSystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("a/b/one", "a/two", "c/three"):
        (tmp_path / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "tree" / name).write_text(name)
    (tmp_path / "tree" / "empty" / "inner").mkdir(parents=True)
    made: list[str] = []
    make = fs.client.make_directory
    monkeypatch.setattr(fs.client, "make_directory", lambda path, **options: (made.append(path), make(path, **options)))
    fs.put(str(tmp_path / "tree"), "/stored", recursive=True)
    assert made == ["/stored/empty/inner"]
    fs.get("/stored", str(tmp_path / "back"), recursive=True)
    assert sorted(path.relative_to(tmp_path / "back") for path in (tmp_path / "back").rglob("*")) == sorted(
        path.relative_to(tmp_path / "tree") for path in (tmp_path / "tree").rglob("*")
    )


@pytest.mark.parametrize("source", ["tree", "tree/", "link", "."])
@pytest.mark.parametrize("target", ["/new", "/new/", "/there", "/there/", "/"])
def test_a_tree_is_planned_as_fsspec_does(
    fs: DfsFileSystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, target: str
) -> None:
    (tmp_path / "tree/a b/c").mkdir(parents=True)
    (tmp_path / "tree/a b/one").touch()
    (tmp_path / "tree/a-b").touch()
    (tmp_path / "tree/up").symlink_to("..")
    (tmp_path / "link").symlink_to("tree")
    fs.makedirs("/there", exist_ok=True)
    monkeypatch.chdir(tmp_path)
    plan = _Plan(fs)
    AbstractFileSystem.put(plan, source, target, recursive=True)
    assert fs._pairs_of_tree(source, target) == plan.pairs


def test_a_tree_with_a_directory_that_cannot_be_read_is_not_stored_in_part(
    fs: DfsFileSystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "tree/closed").mkdir(parents=True)
    (tmp_path / "tree/open").touch()
    scan = os.scandir

    def scandir(path: str) -> Any:  # root can read every directory
        if str(path).endswith("closed"):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return scan(path)

    monkeypatch.setattr(os, "scandir", scandir)
    with pytest.raises(PermissionError, match="closed"):
        fs.put(str(tmp_path / "tree"), "/in-part", recursive=True)
    assert not fs.exists("/in-part")

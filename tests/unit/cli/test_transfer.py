"""put, get, append, cat, head and tail behave like their Unix counterparts and write only to their targets."""

import errno
import io
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any, cast

import pytest
from click.testing import Result
from msgspec import structs

from dfs.cli.progress import Progress
from dfs.cli.transfer import cluster_directories as own_folders
from dfs.client import DfsClient
from dfs.client.local_files import StreamChunk
from dfs.client.repacking import RepackReport
from dfs.config import DEFAULT_CONFIG
from dfs.errors import DiskFull, NoQuorum
from dfs.mount import device
from dfs.net.parts import TIME_MS_MAX, FileStatus, Kind
from dfs.sync.sources import has_true_size, opened_source
from dfs.testing.memory_client import MemoryClient

Run = Callable[..., Result]
MOUNTED = (("files", "dfs:/"), ("other", "another:/"))


def content(client: MemoryClient, path: str) -> bytes:
    return b"".join(client.read(path))


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """Create a local tree with an empty directory, unusual names and a symbolic link."""
    root = tmp_path / "tree"
    (root / "sub" / "empty").mkdir(parents=True)
    (root / "a.txt").write_bytes(b"a")
    (root / "sub" / "line\nbreak").write_bytes(b"odd")
    (root / "sub" / "-dash ü").write_bytes(b"dash")
    (root / "sub" / "zero").write_bytes(b"")
    (root / "link").symlink_to("/etc/passwd")
    (root / "loop").symlink_to(root)
    return root


def test_file_modified_during_move_from_local_is_not_removed(
    client: MemoryClient, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, put = tmp_path / "log", client.put

    def put_and_write(*arguments: Any, **options: Any) -> FileStatus:
        status = put(*arguments, **options)
        with source.open("ab") as stream:
            stream.write(b"more")
        return status

    source.write_bytes(b"begin")
    monkeypatch.setattr(client, "put", put_and_write)
    moved = run("moveFromLocal", source, "/log")
    assert moved.exit_code == 1
    assert "was not removed" in moved.stderr
    assert source.read_bytes() == b"beginmore"


def test_put_understands_its_target_like_cp(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    source = tmp_path / "f.txt"
    source.write_bytes(b"data")
    client.make_directory("/d")
    assert run("put", source).exit_code == 0
    assert run("put", source, "/d").exit_code == 0
    assert run("put", source, "/d/named").exit_code == 0
    assert run("put", source, "/d/new/").exit_code == 3
    assert run("put", "-p", source, "/d/new/").exit_code == 0
    assert run("put", "-p", source, "/x/y/z").exit_code == 0
    assert sorted(path for path, node in client.nodes.items() if node.content == b"data") == [
        "/d/f.txt",
        "/d/named",
        "/d/new/f.txt",
        "/f.txt",
        "/x/y/z",
    ]


def test_put_replaces_only_with_force(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    source = tmp_path / "f"
    source.write_bytes(b"new")
    client.put(io.BytesIO(b"old"), "/f")
    refused = run("put", source, "/f")
    assert refused.exit_code == 1
    assert refused.stderr == "dfs: put: '/f' exists; add -f to replace it\n"
    assert content(client, "/f") == b"old"
    assert run("put", "-f", source, "/f").exit_code == 0
    assert content(client, "/f") == b"new"


def test_put_checks_the_target_before_sending_a_large_file(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    source = tmp_path / "big"
    with source.open("wb") as file:
        file.truncate(5 << 20)
    client.touch("/big")
    assert run("put", source, "/big").exit_code == 1
    assert not [call for call in client.calls if call.startswith("put")]


def test_put_reads_stdin_and_pipes(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    assert run("put", "-", "/in", stdin=b"\x00piped\xff").exit_code == 0
    assert content(client, "/in") == b"\x00piped\xff"
    assert run("put", "-").exit_code == 2
    into_directory = run("put", "-", "/", stdin=b"x")
    assert into_directory.exit_code == 1
    assert "file name" in into_directory.stderr


def test_put_recursive_stores_a_whole_tree(client: MemoryClient, run: Run, tree: Path) -> None:
    os.mkfifo(tree / "pipe")
    result = run("put", "-r", tree, "/")
    assert result.exit_code == 0
    assert {path for path in client.nodes if path.startswith("/tree")} == {
        "/tree",
        "/tree/a.txt",
        "/tree/sub",
        "/tree/sub/empty",
        "/tree/sub/line\nbreak",
        "/tree/sub/-dash ü",
        "/tree/sub/zero",
    }
    assert "a symbolic link is not stored" in result.stderr
    assert "a named pipe is not stored" in result.stderr
    assert result.stdout.startswith("stored 4 files in 3 directories (8 B in ")
    assert "- 3 skipped" in result.stdout


def test_getmerge_is_all_or_nothing(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    for path in ("/parts/b", "/parts/a", "/parts/below/c", "/d"):
        client.put(io.BytesIO(path[-1].encode()), path, parents=True)
    assert run("-getmerge", "-nl", "/parts", "/d", "whole").exit_code == 0
    assert (tmp_path / "whole").read_bytes() == b"a\nb\nd\n"
    assert run("getmerge", "/d", "/none", "other").exit_code == 3
    assert not (tmp_path / "other").exists()
    assert run("getmerge", "/d", "-").stdout == "d"


def test_disk_full_error_reports_the_trash_size(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    (tmp_path / "f").write_text("x")
    client.faults["/f"] = DiskFull("all disks are full")
    assert "expunge" not in run("put", "f", "/").stderr
    client.put(io.BytesIO(b"12345"), "/old")
    run("rm", "/old")
    assert "the trash holds 5 B: `dfs trash empty`" in run("put", "f", "/").stderr


def test_put_recursive_reports_each_failure_and_continues(client: MemoryClient, run: Run, tree: Path) -> None:
    client.faults["/tree/sub/zero"] = DiskFull("all disks are full")
    result = run("put", "-r", "--json", tree, "/")
    assert result.exit_code == 1
    assert f"{tree}/sub/zero: all disks are full" in result.stderr
    summary = json.loads(result.stdout)
    assert (summary["file_count"], summary["failure_count"], summary["skipped_count"]) == (3, 1, 2)
    assert summary["failures"][0]["code"] == "disk_full"
    assert client.exists("/tree/a.txt")


def test_put_recursive_stops_when_the_cluster_is_unreachable(client: MemoryClient, run: Run, tree: Path) -> None:
    client.faults["/tree/a.txt"] = NoQuorum("no master leads")
    result = run("put", "-r", tree, "/")
    assert result.exit_code == 4
    assert result.stderr.count("no master leads") == 1


def test_put_recursive_into_itself_again_merges_with_force(client: MemoryClient, run: Run, tree: Path) -> None:
    assert run("put", "-r", f"{tree}/.", "/copy").exit_code == 0
    assert client.exists("/copy/a.txt")
    again = run("put", "-r", f"{tree}/.", "/copy")
    assert again.exit_code == 1
    assert "4 files already exist (first: '/copy/a.txt'); add -f to replace them or --skip-existing" in again.stderr
    assert run("put", "-rf", f"{tree}/.", "/copy").exit_code == 0


def test_put_of_a_directory_needs_the_recursive_option(client: MemoryClient, run: Run, tree: Path) -> None:
    refused = run("put", tree, "/")
    assert refused.exit_code == 1
    assert refused.stderr.endswith("is a directory; add -r\n")
    assert run("copyFromLocal", tree, "/").exit_code == 0
    assert client.exists("/tree/sub/zero")


def test_put_names_a_missing_local_file(run: Run) -> None:
    result = run("put", "absent", "/x")
    assert result.exit_code == 3
    assert result.stderr == "dfs: put: local file 'absent': No such file or directory\n"


def test_put_of_several_sources_needs_a_directory(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / name).write_bytes(name.encode())
    assert run("put", "one", "two", "/d").exit_code == 3
    assert run("put", "-p", "one", "two", "/d").exit_code == 0
    assert content(client, "/d/two") == b"two"
    client.touch("/file")
    assert run("put", "one", "two", "/file").exit_code == 1


def test_put_keeps_times_and_replication_when_asked(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    source = tmp_path / "f"
    source.write_bytes(b"x")
    os.utime(source, (1000, 1000))
    assert run("put", "--preserve", "--replication", "2", source, "/f").exit_code == 0
    status = client.stat("/f")
    assert (status.mtime_ms, status.replication) == (1_000_000, 2)
    assert run("get", "-p", "/f", "back").exit_code == 0
    assert (tmp_path / "back").stat().st_mtime == 1000


def test_put_stores_a_non_utf8_name(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    root = tmp_path / "t"
    root.mkdir()
    (root / "fine").write_bytes(b"1")
    (root / os.fsdecode(b"bad\xff")).write_bytes(b"2")
    result = run("put", "-r", root, "/")
    assert result.exit_code == 0
    assert client.exists("/t/bad\U0010feff")
    assert client.exists("/t/fine")


def test_move_from_local_removes_what_it_stored(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    source = tmp_path / "f"
    source.write_bytes(b"x")
    client.touch("/f")
    assert run("moveFromLocal", source, "/f").exit_code == 1
    assert source.exists()
    assert run("moveFromLocal", source, "/g").exit_code == 0
    assert not source.exists()


def test_get_understands_its_target_like_cp(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    client.put(io.BytesIO(b"data"), "/d/f", parents=True)
    (tmp_path / "here").mkdir()
    assert run("get", "/d/f").exit_code == 0
    assert run("get", "/d/f", "here").exit_code == 0
    assert run("get", "/d/f", "named").exit_code == 0
    assert {p.name for p in tmp_path.rglob("*") if p.is_file() and p.read_bytes() == b"data"} == {"f", "named"}
    assert run("get", "/d/f", "-").stdout_bytes == b"data"
    assert run("get", "/d/f", "absent/").exit_code == 1
    assert run("get", "/d/f", "/dev/null").exit_code == 0
    assert Path("/dev/null").is_char_device()


def test_get_replaces_a_local_file_only_with_force(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    client.put(io.BytesIO(b"new"), "/f")
    (tmp_path / "f").write_bytes(b"old")
    (tmp_path / "link").symlink_to("f")
    refused = run("get", "/f")
    assert refused.exit_code == 1
    assert "exists; add -f to replace it" in refused.stderr
    assert (tmp_path / "f").read_bytes() == b"old"
    assert run("get", "-f", "/f", "link").exit_code == 0
    assert (tmp_path / "f").read_bytes() == b"new"
    assert (tmp_path / "link").is_symlink()


def test_failure_to_set_mtime_affects_only_that_file(
    run: Run, tree: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = [path.relative_to(tree) for path in tree.rglob("*") if path.is_file() and not path.is_symlink()]
    assert run("put", "-r", str(tree), "/tree").exit_code == 0
    refused: list[Path] = []

    def refusing(path: Path, **_options: object) -> None:
        refused.append(path)
        raise PermissionError(1, "Operation not permitted", str(path))

    monkeypatch.setattr(os, "utime", refusing)
    result = run("get", "-rp", "/tree", str(tmp_path / "copy"))
    assert result.exit_code == 1
    assert len(refused) == len(files) > 1
    assert all((tmp_path / "copy" / name).read_bytes() == (tree / name).read_bytes() for name in files)
    assert result.stderr.count("Operation not permitted") == len(files)


def test_get_recursive_round_trips_put(client: MemoryClient, run: Run, tree: Path, tmp_path: Path) -> None:
    run("put", "-r", tree, "/")
    result = run("get", "-r", "/tree", "copy")
    assert result.exit_code == 0
    assert result.stdout.startswith("fetched 4 files in 3 directories (8 B in ")
    for name in ("a.txt", "sub/line\nbreak", "sub/-dash ü", "sub/zero"):
        assert (tmp_path / "copy" / name).read_bytes() == (tree / name).read_bytes()
    assert (tmp_path / "copy" / "sub" / "empty").is_dir()
    assert run("get", "/tree").exit_code == 1
    assert run("copyToLocal", "/tree", "copy").exit_code == 0
    assert (tmp_path / "copy" / "tree" / "a.txt").exists()


def test_get_recursive_writes_nothing_through_links(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (tmp_path / "t").mkdir()
    (tmp_path / "t" / "sub").symlink_to(outside)
    (tmp_path / "t" / "file").symlink_to(outside / "target")
    (tmp_path / "t" / "device").symlink_to("/dev/null")
    client.put(io.BytesIO(b"1"), "/t/sub/x", parents=True)
    client.put(io.BytesIO(b"2"), "/t/file")
    client.put(io.BytesIO(b"3"), "/t/device")
    result = run("get", "-rf", "/t")
    assert result.exit_code == 1
    assert "refusing to write through it" in result.stderr
    assert list(outside.iterdir()) == []
    assert (tmp_path / "t" / "file").read_bytes() == b"2"
    assert (tmp_path / "t" / "device").read_bytes() == b"3"


def test_append_adds_whole_files_in_order(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    (tmp_path / "one").write_bytes(b"1")
    (tmp_path / "two").write_bytes(b"2")
    assert run("append", "one", "two", "/log").exit_code == 0
    assert run("appendToFile", "-", "/log", stdin=b"3").exit_code == 0
    assert content(client, "/log") == b"123"
    assert run("append", "-c", "one", "/absent").exit_code == 3
    assert run("append", "one").exit_code == 2
    assert "names a directory" in run("append", "one", "/new/").stderr
    assert not client.exists("/new")


def test_append_lines_makes_each_line_a_record(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    (tmp_path / "one").write_bytes(b"1\n2\n")
    assert run("append", "--lines", "one", "-", "/log", stdin=b"3\nwithout end").exit_code == 0
    assert b"".join(client.read("/log")) == b"1\n2\n3\nwithout end"
    assert client.stat("/log").version >= 4, "each line was a separate append"
    assert run("append", "-l", "-c", "one", "/absent").exit_code == 3
    assert run("append", "-l", "-", "/empty", stdin=b"").exit_code == 0
    assert client.stat("/empty").size == 0


def test_cat_prints_bytes_unchanged(client: MemoryClient, run: Run) -> None:
    blob = bytes(range(256)) * 1000
    client.put(io.BytesIO(blob), "/a")
    client.put(io.BytesIO(b"\n"), "/b")
    assert run("cat", "/a", "/b").stdout_bytes == blob + b"\n"
    partly = run("cat", "/no", "/b")
    assert (partly.exit_code, partly.stdout_bytes) == (3, b"\n")
    assert run("cat", "/").exit_code == 1


class Terminal(io.StringIO):
    """A stderr that claims to be a terminal."""

    def isatty(self) -> bool:
        return True


def test_progress_bar_only_for_long_transfers_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = [100.0]
    monkeypatch.setattr("dfs.cli.progress.time", SimpleNamespace(monotonic=lambda: now_s[0]))
    for stderr, seconds, has_bar in ((Terminal(), 2.0, True), (Terminal(), 0.5, False), (io.StringIO(), 2.0, False)):
        monkeypatch.setattr("sys.stderr", stderr)
        with Progress("put", 100) as progress:
            now_s[0] += seconds
            progress.advance(50)
            progress.note("a line of its own")
        assert "a line of its own" in stderr.getvalue()
        assert ("put" in stderr.getvalue()) == has_bar


def test_progress_bar_and_summary_show_the_same_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = [100.0]
    monkeypatch.setattr("dfs.cli.progress.time", SimpleNamespace(monotonic=lambda: now_s[0]))
    stderr = Terminal()
    monkeypatch.setattr("sys.stderr", stderr)
    with Progress("put", 10 << 20) as progress:
        now_s[0] += 2.0
        progress.advance(4 << 20)
        assert "2.0 MiB/s" in stderr.getvalue()


def test_tail_follows_what_is_appended(client: MemoryClient, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    client.put(io.BytesIO(b"old\nlast\n"), "/log")
    steps: Iterator[Callable[[], object]] = iter(
        [
            lambda: client.append(io.BytesIO(b"more\n"), "/log"),
            lambda: None,
            lambda: client.put(io.BytesIO(b"new\n"), "/log", overwrite=True),
        ]
    )

    def sleep(_seconds: float) -> None:
        step = next(steps, None)
        if step is None:
            raise KeyboardInterrupt
        step()

    monkeypatch.setattr("dfs.testing.memory_client.time", SimpleNamespace(sleep=sleep))
    result = run("tail", "-n", "1", "-f", "/log")
    assert result.exit_code == 130
    assert result.stdout_bytes == b"last\nmore\nnew\n"
    assert "was replaced by a shorter file" in result.stderr


LINES = b"".join(b"line %d\n" % number for number in range(100_000))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["head"], LINES[: LINES.index(b"line 10\n")]),
        (["head", "-n", "2"], b"line 0\nline 1\n"),
        (["head", "-3"], b"line 0\nline 1\nline 2\n"),
        (["head", "-n", "0"], b""),
        (["head", "-n", "90000"], LINES[: LINES.index(b"line 90000\n")]),
        (["head", "-c", "10"], LINES[:10]),
        (["head", "-c", "2K"], LINES[:2048]),
        (["tail", "-n", "2"], b"line 99998\nline 99999\n"),
        (["tail", "-1"], b"line 99999\n"),
        (["tail"], LINES[LINES.index(b"line 99990\n") :]),
        (["tail", "-n", "50000"], LINES[LINES.index(b"line 50000\n") :]),
        (["tail", "-n", "+99999"], b"line 99998\nline 99999\n"),
        (["tail", "-n", "999999"], LINES),
        (["tail", "-c", "5"], b"9999\n"),
        (["tail", "-c", "+1088890"], LINES[1088889:]),
        (["tail", "-n", "0"], b""),
    ],
)
def test_head_and_tail_print_the_requested_range(
    client: MemoryClient, run: Run, arguments: list[str], expected: bytes
) -> None:
    client.put(io.BytesIO(LINES), "/f")
    result = run(*arguments, "/f")
    assert result.exit_code == 0
    assert result.stdout_bytes == expected


def test_tail_reads_only_the_end(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(LINES), "/f")
    client.calls.clear()
    run("tail", "/f")
    offsets = [int(call[5:].split(",")[0]) for call in client.calls if call.startswith("read(")]
    assert offsets
    assert min(offsets) >= len(LINES) - 128 * 1024


def test_head_of_several_files_has_headers_and_an_unterminated_last_line(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"no newline"), "/a")
    client.put(io.BytesIO(b""), "/b")
    assert run("head", "/a", "/b").stdout_bytes == b"==> /a <==\nno newline\n==> /b <==\n"
    assert run("tail", "-q", "/a", "/b").stdout_bytes == b"no newline"
    assert run("head", "-n", "1", "-c", "1", "/a").exit_code == 2


def test_empty_local_path_is_not_the_current_directory(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"x"), "/x")
    for line in (("put", "-r", "", "/"), ("put", "", "/"), ("get", "/x", "")):
        result = run(*line)
        assert (result.exit_code, "is an empty string" in result.stderr) == (2, True)


def test_repack_says_what_it_moved(client: MemoryClient, run: Run) -> None:
    client.make_directory("/thin")
    assert "nothing to do" in run("admin", "repack", "/thin").stdout
    client.repacked = RepackReport(17, 2048, 3, 1)
    told = run("admin", "repack", "/thin").stdout
    assert told == "moved 17 files (2.0 KiB) out of 3 partly used chunks; skipped 1 that changed concurrently\n"
    facts = {"file_count": 17, "size": 2048, "chunk_count": 3, "conflict_count": 1}
    assert json.loads(run("admin", "repack", "/thin", "--json").stdout) == facts
    assert run("admin", "repack", "/none").exit_code == 3


def test_get_writes_into_special_files(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    client.put(io.BytesIO(b"data"), "/f")
    reader, writer = os.pipe()
    os.set_inheritable(writer, True)  # like a descriptor that the shell passed
    (tmp_path / "out").symlink_to(f"/proc/self/fd/{writer}")  # like /dev/stdout
    assert run("get", "-f", "/f", "/dev/null").exit_code == 0
    assert run("get", "-f", "/f", tmp_path / "out").exit_code == 0
    os.close(writer)
    with os.fdopen(reader, "rb") as stream:
        assert stream.read() == b"data"
    assert Path("/dev/null").is_char_device()


@pytest.mark.parametrize("command", [("get", "-f"), ("getmerge",)])
def test_symlink_is_kept_and_its_target_is_replaced(
    client: MemoryClient, run: Run, tmp_path: Path, command: tuple[str, ...]
) -> None:
    client.put(io.BytesIO(b"new"), "/f")
    (tmp_path / "old").write_bytes(b"old")
    (tmp_path / "link").symlink_to("old")
    assert run(*command, "/f", "link").exit_code == 0
    assert ((tmp_path / "link").is_symlink(), (tmp_path / "old").read_bytes()) == (True, b"new")
    (tmp_path / "loop").symlink_to("loop")
    assert run(*command, "/f", "loop").exit_code == 0
    assert (tmp_path / "loop").read_bytes() == b"new"


def test_disk_full_error_names_the_file(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    client.put(io.BytesIO(b"data"), "/f")
    (tmp_path / "out").symlink_to("/dev/full")
    refused = run("getmerge", "/f", "out")
    assert refused.exit_code == 1
    assert "cannot write the local file 'out': No space left on device" in refused.stderr


def test_getmerge_writes_into_a_pipe_and_leaves_it_there(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    client.put(io.BytesIO(b"data"), "/f")
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("pipe")
    with os.fdopen(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        for name in ("pipe", "link"):
            assert run("getmerge", "/f", name).exit_code == 0
            assert reader.read() == b"data"
    assert (tmp_path / "pipe").is_fifo()
    assert (tmp_path / "link").is_symlink()


def test_put_resumes_with_skip_existing(client: MemoryClient, run: Run, tree: Path) -> None:
    client.put(io.BytesIO(b"kept"), "/tree/a.txt", parents=True)
    client.put(io.BytesIO(b"kept"), "/tree/sub/zero", parents=True)
    result = run("put", "-r", "--skip-existing", "--json", tree, "/")
    assert result.exit_code == 0
    facts = json.loads(result.stdout)
    assert (facts["file_count"], facts["skipped_count"], facts["failure_count"]) == (2, 4, 0)
    assert content(client, "/tree/a.txt") == content(client, "/tree/sub/zero") == b"kept"
    assert run("put", "--skip-existing", tree / "a.txt", "/tree/a.txt").exit_code == 0
    assert content(client, "/tree/a.txt") == b"kept"
    assert run("put", "-f", "--skip-existing", tree / "a.txt", "/tree").exit_code == 2


def test_get_resumes_with_skip_existing(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    for name in "abc":
        client.put(io.BytesIO(name.encode()), f"/d/{name}", parents=True)
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / "a").write_bytes(b"mine")
    (tmp_path / "d" / "b").write_bytes(b"mine")
    refused = run("get", "-r", "/d", ".")
    assert refused.exit_code == 1
    assert "2 files already exist (first: the local file 'd/a'); add -f to replace them" in refused.stderr
    (tmp_path / "d" / "c").unlink()
    assert "- 2 skipped" in run("get", "-r", "--skip-existing", "/d", ".").stdout
    assert [(tmp_path / "d" / name).read_bytes() for name in "abc"] == [b"mine", b"mine", b"c"]
    assert run("get", "--skip-existing", "/d/a", "d/a").exit_code == 0
    assert run("get", "-f", "--skip-existing", "/d/a", "d/a").exit_code == 2


@pytest.mark.parametrize("command", ["mv", "cp -f", "put -f", "moveFromLocal -f", "get -f"])
def test_of_two_sources_with_one_name_none_is_lost(
    client: MemoryClient, run: Run, tmp_path: Path, command: str
) -> None:
    for folder in "ab":
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "x").write_text(folder)
        client.put(io.BytesIO(folder.encode()), f"/{folder}/x", parents=True)
    (tmp_path / "d").mkdir()
    client.make_directory("/d")
    is_local = command.startswith(("put", "move"))
    first, second = ("a/x", "b/x") if is_local else ("/a/x", "/b/x")
    refused = run(*command.split(), first, first, second, "d" if command == "get -f" else "/d")
    assert refused.exit_code == 1
    assert "cannot both become" in refused.stderr
    assert ((tmp_path / "d/x").read_bytes() if command == "get -f" else content(client, "/d/x")) == b"a"
    assert ((tmp_path / "b/x").read_bytes(), content(client, "/b/x")) == (b"b", b"b")


def test_missing_source_does_not_reserve_its_name(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"b"), "/b/x", parents=True)
    client.make_directory("/d")
    result = run("mv", "/missing/x", "/b/x", "/d")
    assert result.stderr.count("\n") == 1
    assert content(client, "/d/x") == b"b"


@pytest.mark.parametrize("command", ["put", "get"])
def test_of_two_trees_with_one_name_no_file_is_lost(
    client: MemoryClient, run: Run, tmp_path: Path, command: str
) -> None:
    for folder in "ab":
        (tmp_path / folder / "t" / "sub").mkdir(parents=True)
        for name in ("sub/both", f"only {folder}"):
            (tmp_path / folder / "t" / name).write_text(folder)
            client.put(io.BytesIO(folder.encode()), f"/{folder}/t/{name}", parents=True)
    (tmp_path / "d").mkdir()
    client.make_directory("/d")
    sources, target = (("a/t", "a/t", "b/t"), "/d") if command == "put" else (("/a/t", "/a/t", "/b/t"), "d")
    refused = run(command, "-r", "-f", *sources, target)
    assert refused.exit_code == 1
    assert refused.stderr.count("cannot both become") == 1
    names = ("sub/both", "only a", "only b")
    stored = [content(client, f"/d/t/{name}") if command == "put" else Path("d/t", name).read_bytes() for name in names]
    assert stored == [b"a", b"a", b"b"]


@pytest.mark.parametrize("command", ["put", "get"])
def test_a_tree_that_is_named_twice_is_sent_once(client: MemoryClient, run: Run, tmp_path: Path, command: str) -> None:
    (tmp_path / "t").mkdir()
    (tmp_path / "t" / "x").write_text("x")
    (tmp_path / "d").mkdir()
    client.put(io.BytesIO(b"x"), "/t/x", parents=True)
    client.make_directory("/d")
    sources, target = (("t", "t/"), "/d") if command == "put" else (("/t", "/t/"), "d")
    result = run(command, "-r", *sources, target)
    assert result.exit_code == 0, result.output
    assert "1 file in 1 directory" in result.output


@pytest.mark.parametrize("command", ["put -r", "sync"])
def test_the_cluster_is_not_stored_in_itself(
    client: MemoryClient, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8").replace("dfs-data", "me/data"))
    for name in ("me/files/home", "me/other", "me/docs", "me/data/m1", "me/data/c4/chunks"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "x").write_text("x")
    found = [device.Mount(tmp_path / f"me/{folder}", source, "1", "") for folder, source in MOUNTED]
    monkeypatch.setattr(device, "mounts", lambda: found)
    monkeypatch.setattr(own_folders, "is_mount_of", lambda *_: True)
    place = "dfs:{}" if command == "sync" else "{}"
    client.make_directory("/d")
    stored = run(*command.split(), "me", place.format("/home"))
    assert "files: skipped: the cluster is mounted here" in stored.stderr
    assert "me/data: skipped the data and run directories of the nodes" in stored.stderr
    assert [path for path, node in client.walk("/home") if node.kind is Kind.FILE] == ["/home/docs/x", "/home/other/x"]
    assert "into itself" in run(*command.split(), "me/files", place.format("/new")).stderr
    client.make_directory("/backup")
    apart = run(*command.split(), "--exclude", "/backup", "me/files", place.format("/backup/today"))
    assert apart.exit_code == 0, apart.output
    back = ("get", "-r", "/") if command == "put -r" else ("sync", "dfs:/")
    assert "into itself" in run(*back, "me/files/new").stderr
    assert run(*back, "copy").exit_code == 0


def test_get_does_not_overwrite_the_cluster(
    client: MemoryClient, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8").replace("dfs-data", "me/data"))
    protected = ("me/files/x", "me/data/m1/x", "me/data/c4/chunks/x")
    for name in (*protected, "me/docs/x"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text("local")
        client.put(io.BytesIO(b"remote"), f"/{name}", parents=True)
    (tmp_path / "x").symlink_to("me/data/m1/x")
    monkeypatch.setattr(device, "mounts", lambda: [device.Mount(tmp_path / "me/files", "dfs:/", "1", "")])
    monkeypatch.setattr(own_folders, "is_mount_of", lambda *_: True)
    restored = run("get", "-r", "-f", "/me", ".")
    assert (restored.exit_code, restored.stderr.count("belongs to the cluster")) == (0, 3)
    assert (tmp_path / "me/docs/x").read_text() == "remote"
    for command in (
        "get -r -f /me/data/m1 me/data",
        "get -f /me/docs/x me/data/m1",
        "get -f /me/docs/x .",
        "getmerge /me/docs me/data/m1/x",
        "admin export -f me/data/m1/x",
    ):
        refused = run(*command.split())
        assert (refused.exit_code, "node data directory" in refused.stderr) == (1, True), command
    assert [(tmp_path / name).read_text() for name in protected] == ["local"] * 3


def test_data_directories_of_other_machines_are_not_skipped(
    client: MemoryClient, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cluster.ini").write_text(DEFAULT_CONFIG.read_text("utf-8").replace("dfs-data", "mine"))
    (tmp_path / "mine" / "c1").mkdir(parents=True)
    (tmp_path / "mine" / "c1" / "photo").write_text("a photo")
    monkeypatch.setattr(own_folders, "is_own_address", lambda *_: False)
    assert run("put", "-r", ".", "/all").exit_code == 0
    assert content(client, "/all/mine/c1/photo") == b"a photo"


def test_put_works_with_unreadable_data_directories(
    client: MemoryClient, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    look = os.stat

    def refusing(path: Any, **options: Any) -> os.stat_result:
        if "dfs-data" in str(path):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return look(path, **options)

    (tmp_path / "cluster.ini").write_bytes(DEFAULT_CONFIG.read_bytes())
    (tmp_path / "tree").mkdir()
    (tmp_path / "tree" / "file").write_text("text")
    monkeypatch.setattr(os, "stat", refusing)
    assert run("put", "-r", "tree", "/tree").exit_code == 0
    assert content(client, "/tree/file") == b"text"


def test_mount_is_identified_by_its_files_not_its_name(client: MemoryClient, tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    assert own_folders.is_mount_of(cast(DfsClient, client), tmp_path / "empty", "/")
    client.make_directory("/empty")
    assert not own_folders.is_mount_of(cast(DfsClient, client), tmp_path, "/")
    facts, listed = (tmp_path / "empty").stat(), next(client.list("/"))
    same = structs.replace(listed, inode=facts.st_ino, mtime_us=facts.st_mtime_ns // 1000)
    others = SimpleNamespace(list=lambda _path: iter([same, structs.replace(listed, path="just made")]))
    assert own_folders.is_mount_of(cast(DfsClient, others), tmp_path, "/")


def test_two_glob_matches_are_not_taken_as_source_and_target(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    for name in ("feb.csv", "jan.csv"):
        (tmp_path / name).write_text(name)
    (tmp_path / "one").mkdir()
    (tmp_path / "two").mkdir()
    for words in (
        ("put", "feb.csv", "jan.csv"),
        ("put", "-f", "./feb.csv", "./jan.csv"),
        ("moveFromLocal", "feb.csv", "jan.csv"),
        ("put", "-r", "one", "two"),
    ):
        refused = run(*words)
        assert refused.exit_code == 1
        assert "is a local file and not a remote directory" in refused.stderr
    client.put(io.BytesIO(b"january"), "/jan.csv")
    assert run("put", "-f", "feb.csv", "jan.csv").exit_code == 1
    assert content(client, "/jan.csv") == b"january"
    assert run("put", "feb.csv", "jan.csv", ".", "-f").exit_code == 0
    assert content(client, "/jan.csv") == b"jan.csv"
    assert run("put", "-f", "-T", "feb.csv", "jan.csv").exit_code == 0
    assert content(client, "/jan.csv") == b"feb.csv"
    assert run("put", "feb.csv", "feb.csv").exit_code == 1, (
        "the target exists; repeating one name is not a glob accident"
    )
    assert run("put", "-T", "feb.csv").exit_code == 2
    assert run("put", "feb.csv", "/etc").exit_code == 0, "the existence of a local /etc is irrelevant"


def test_mtime_before_1970_is_clamped_with_a_warning(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    tree = tmp_path / "t"
    tree.mkdir()
    for name, seconds in (("photo", -144_460_800), ("nix", 0), ("new", 12)):
        (tree / name).write_bytes(b"x")
        os.utime(tree / name, (seconds, seconds))
    stored = run("put", "-r", "--preserve", tree, "/")
    assert stored.exit_code == 0
    assert stored.stderr.count("before 1970") == 1
    assert [client.stat(f"/t/{name}").mtime_ms for name in ("photo", "nix", "new")] == [1, 1, 12_000]
    alone = run("put", "-f", "--preserve", tree / "photo", "/t")
    assert (alone.exit_code, client.stat("/t/photo").mtime_ms) == (0, 1)
    assert "photo: modification time is before 1970" in alone.stderr


def test_mtime_after_9999_is_clamped_with_a_warning(client: MemoryClient, run: Run) -> None:
    with TemporaryDirectory(dir="/dev/shm") as tree:  # ext4 cannot store this timestamp
        odd = Path(tree, "odd")
        odd.write_bytes(b"x")
        os.utime(odd, (600_000_000_000, 600_000_000_000))
        if odd.stat().st_mtime != 600_000_000_000:
            pytest.skip("no file system here can store this timestamp")
        stored = run("put", "-r", "--preserve", tree, "/t")
        assert (stored.exit_code, client.stat("/t/odd").mtime_ms) == (0, TIME_MS_MAX)
        assert stored.stderr.count("odd: modification time is after the year 9999") == 1
        assert run("sync", tree, "dfs:/s").stdout.startswith("stored 1 file")
        assert run("sync", tree, "dfs:/s").stdout.startswith("stored 0 files")


def test_only_created_directories_are_counted(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    tree = tmp_path / "t"
    for name in ("good", "bad/deeper"):
        (tree / name).mkdir(parents=True)
        (tree / name / "f").write_bytes(b"1")
    (tree / "empty").mkdir()
    client.faults["/t/bad/deeper/f"] = client.faults["/t/empty"] = DiskFull("all disks are full")
    facts = json.loads(run("put", "-r", "--json", tree, "/").stdout)
    client.faults.clear()
    assert facts["directory_count"] == client.stat("/t").directory_count + 1 == 2


def test_more_replicas_than_servers_gives_a_warning(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"1")
    stored = run("put", "--replication", "5", "f", "/")
    assert stored.exit_code == 0
    assert "5 replicas are requested but there are 4 chunk servers" in stored.stderr
    assert "9 replicas are requested" in run("setrep", "9", "/f").stderr
    assert run("setrep", "4", "/f").stderr == ""


def test_growing_and_sysfs_files_are_stored(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_bytes(b"12345")
    with opened_source(log, log.stat(), is_growing=False) as opened:
        assert opened == log
    with opened_source(log, log.stat(), is_growing=True) as opened:
        with log.open("ab") as more:
            more.write(b"67890")
        chunk = StreamChunk()
        assert not isinstance(opened, Path)
        chunk.fill(opened, 100)
    assert b"".join(chunk.pieces()) == b"12345"
    assert has_true_size(log.stat())
    made = tmp_path / "made"
    with made.open("wb") as hole:
        hole.truncate(4096)
    assert not has_true_size(made.stat())
    with opened_source(made, made.stat(), is_growing=False) as opened:
        assert opened != made, "given a path, the client would report a sysfs file as changed"


def test_put_skips_excluded_files(client: MemoryClient, run: Run, tree: Path) -> None:
    assert run("put", "-r", "--exclude", "sub", "--exclude", "*.jpg", "--exclude", "l*", tree, "/").exit_code == 0
    assert sorted(path for path in client.nodes if path.startswith("/tree")) == ["/tree", "/tree/a.txt"]

"""The operands, options and messages of `dfs sync`."""

import io
import json
import os
import re
import shlex
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import Result

from dfs.cli.transfer.sync import parse_operands
from dfs.errors import Conflict
from dfs.sync import lock
from dfs.sync.lock import sync_lock
from dfs.testing.memory_client import MemoryClient

Run = Callable[..., Result]


@pytest.fixture
def photos(tmp_path: Path) -> Path:
    root = tmp_path / "photos"
    (root / "2026").mkdir(parents=True)
    (root / "cat.jpg").write_bytes(b"miau")
    (root / "2026" / "dog.jpg").write_bytes(b"wuff")
    return root


@pytest.mark.parametrize(
    ("typed", "found"),
    [
        (("photos", "dfs:/p"), ("photos", "dfs:/p", True)),
        (("dfs:///p", "."), (".", "dfs:///p", False)),
        (("dfs:p", "."), (".", "p", False)),
        (("dfs:", "."), (".", ".", False)),
        (("./dfs:x", "hdfs://n/p"), ("./dfs:x", "hdfs://n/p", True)),
    ],
)
def test_prefix_marks_the_cluster_side(typed: tuple[str, str], found: tuple[str, str, bool]) -> None:
    assert parse_operands(typed) == found


def test_ambiguous_operands_are_refused_with_both_suggestions(run: Run, photos: Path) -> None:
    refused = run("sync", "photos", "/p")
    assert refused.exit_code == 2
    assert "`dfs sync photos dfs:/p` uploads, `dfs sync dfs:photos /p` downloads" in refused.stderr
    assert "dfs cp -r" in run("sync", "dfs:/a", "dfs:/b").stderr


def test_only_changed_files_are_copied(run: Run, photos: Path, client: MemoryClient) -> None:
    assert run("sync", "photos", "dfs:/p").stdout.startswith("stored 2 files")
    (photos / "cat.jpg").write_bytes(b"miau miau")
    client.put(io.BytesIO(b"x"), "/p/other")
    result = run("sync", "-nv", "--delete", photos, "dfs:/p").stdout.splitlines()
    assert result[:2] == ["changed  cat.jpg", "delete   other"]
    assert result[2].startswith("would store 1 file")
    assert client.exists("/p/other")
    counts = json.loads(run("sync", "--json", "--delete", photos, "dfs:/p").stdout)
    assert (counts["file_count"], counts["size"], counts["removed_count"]) == (1, 9, 1)
    assert [entry.path for entry in client.list_trash()][-1] == "/p/other"
    assert run("sync", "-rlzq", "--progress", photos, "dfs:/p").output == ""


def test_round_trip_preserves_times(run: Run, photos: Path, tmp_path: Path) -> None:
    os.utime(photos / "cat.jpg", (5, 5))
    run("sync", photos, "dfs:/p")
    run("sync", "dfs:/p", "back")
    assert (tmp_path / "back" / "cat.jpg").stat().st_mtime == 5
    assert run("sync", "back", "dfs:/p").stdout.startswith("stored 0 files")


def test_checksum_option_compares_content(run: Run, photos: Path, client: MemoryClient) -> None:
    run("sync", photos, "dfs:/p")
    stats = (photos / "cat.jpg").stat()
    (photos / "cat.jpg").write_bytes(b"MIAU")
    os.utime(photos / "cat.jpg", ns=(stats.st_atime_ns, stats.st_mtime_ns))
    os.utime(photos / "2026" / "dog.jpg", (5, 5))
    assert run("sync", photos, "dfs:/p", "-n").stdout.startswith("changed  2026/dog.jpg")
    assert run("sync", photos, "dfs:/p", "-cn").stdout.startswith("changed  cat.jpg\nwould store 1 file")
    assert run("sync", photos, "dfs:/p", "-c").stdout.startswith("stored 1 file")
    assert b"".join(client.read("/p/cat.jpg")) == b"MIAU"
    assert client.stat("/p/2026/dog.jpg").mtime_ms == 5000, "equal contents get the time only"
    assert run("sync", photos, "dfs:/p").stdout.startswith("stored 0 files")


def test_an_empty_source_deletes_nothing_unless_forced(run: Run, photos: Path, tmp_path: Path) -> None:
    run("sync", photos, "dfs:/p")
    (tmp_path / "unmounted").mkdir()
    assert run("sync", "--delete", "unmounted", "dfs:/p").exit_code == 1
    assert run("ls", "/p").stdout.split() == ["2026", "cat.jpg"]
    assert run("sync", "--delete", "--force", "unmounted", "dfs:/p").exit_code == 0
    assert run("ls", "/p").stdout == ""


def test_delete_refuses_an_unrelated_local_target(run: Run, photos: Path, tmp_path: Path) -> None:
    run("sync", photos, "dfs:/p")
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "thesis").touch()
    refused = run("sync", "--delete", "dfs:/p", "home")
    assert refused.exit_code == 1
    assert "'thesis'" in refused.stderr
    assert [path.name for path in (tmp_path / "home").iterdir()] == ["thesis"]


def test_directory_replaces_file_only_with_delete(run: Run, photos: Path, client: MemoryClient) -> None:
    client.put(io.BytesIO(b"x"), "/p/2026", parents=True)
    refused = run("sync", photos, "dfs:/p")
    assert refused.exit_code == 1
    assert "'2026': it is a directory in the source but a file in the target" in refused.stderr
    assert client.exists("/p/cat.jpg"), "the others are sent"
    assert run("sync", "--delete", photos, "dfs:/p").exit_code == 0
    assert client.exists("/p/2026/dog.jpg")


def test_non_utf8_names_are_stored(run: Run, photos: Path, client: MemoryClient) -> None:
    (photos / os.fsdecode(b"caf\xe9")).touch()
    result = run("sync", photos, "dfs:/p")
    assert result.exit_code == 0
    assert client.exists("/p/caf\U0010fee9")
    assert client.exists("/p/cat.jpg")


def test_file_changed_during_upload_is_reported(run: Run, photos: Path, client: MemoryClient) -> None:
    client.faults["/p/cat.jpg"] = Conflict("'cat.jpg' changed while it was read")
    result = run("sync", photos, "dfs:/p")
    assert result.exit_code == 1
    assert "changed while it was read" in result.stderr
    client.faults.clear()
    assert run("sync", photos, "dfs:/p").stdout.startswith("stored 1 file")


def test_identical_syncs_do_not_run_concurrently(run: Run, photos: Path) -> None:
    with sync_lock(f"None /p {photos}"):
        refused = run("sync", photos, "dfs:/p")
        assert refused.exit_code == 1
        assert "is running" in refused.stderr
        assert run("sync", photos, "dfs:/q").exit_code == 0
    assert run("sync", photos, "dfs:/p").exit_code == 0


def test_include_and_exclude_apply_in_order(run: Run, photos: Path, client: MemoryClient) -> None:
    (photos / "cat.txt").touch()
    run("sync", "--include=*/", "--include", "*.jpg", "--exclude=*", photos, "dfs:/p")
    assert [path for path, _ in client.walk("/p")] == ["/p/2026", "/p/2026/dog.jpg", "/p/cat.jpg"]
    assert run("sync", "--exclude=/", photos, "dfs:/p").exit_code == 2


def test_put_and_get_take_the_same_patterns(run: Run, photos: Path, client: MemoryClient, tmp_path: Path) -> None:
    run("put", "-r", "--exclude", "2026/", photos, "/")
    assert [path for path, _ in client.walk("/photos")] == ["/photos/cat.jpg"]
    assert run("put", "-rnv", photos, "/").stdout.startswith("/photos/2026/dog.jpg\nstored 1 file")
    assert run("get", "-rv", "--exclude", "/2026", "/photos", "back").stdout.startswith("back/cat.jpg\nfetched 1")
    assert [path.name for path in (tmp_path / "back").iterdir()] == ["cat.jpg"]


def test_suggested_commands_are_shell_quoted(run: Run) -> None:
    name = "/it's $(touch MARK)"
    upload, download = re.findall("`(dfs sync [^-].*?)`", run("sync", name, "/b").stderr)
    assert shlex.split(upload) == ["dfs", "sync", name, "dfs:/b"]
    assert shlex.split(download) == ["dfs", "sync", f"dfs:{name}", "/b"]


def test_lock_needs_no_socket_and_leaves_no_file(
    run: Run, photos: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(socket, "AF_UNIX")
    monkeypatch.setattr(lock, "LOCK_DIRECTORY", tmp_path / "locks")
    result = run("sync", photos, "dfs:/p")
    assert (result.exit_code, "cannot check for a concurrent sync" in result.stderr) == (0, True)
    (tmp_path / "locks").mkdir()
    result = run("sync", photos, "dfs:/p")
    assert (result.exit_code, result.stderr) == (0, "")
    assert list((tmp_path / "locks").iterdir()) == []


def test_pattern_files_and_options_apply_in_order(run: Run, photos: Path, client: MemoryClient) -> None:
    for name in ("a.txt", "b.txt", "c.txt"):
        (photos / name).touch()
    Path("skip").write_bytes("*.txt\r\n\r\n2026/\r\n".encode("utf-16"))
    options = ["--include=a.txt", "--include-from", "-", "--exclude-from=skip", "--include=c.txt"]
    assert run("sync", *options, photos, "dfs:/p", stdin=b"b.txt\n").exit_code == 0
    assert [entry.path for entry in client.list("/p")] == ["a.txt", "b.txt", "cat.jpg"]


def test_bad_pattern_file_stops_the_command(run: Run, photos: Path, client: MemoryClient) -> None:
    Path("bad").write_text("# comment\n[[:nope:]]\n")
    for arguments, message in (
        (["sync", "--exclude-from=missing", photos, "dfs:/p"], "'missing': No such file"),
        (["sync", "--exclude-from=bad", photos, "dfs:/p"], "'bad', line 2: unknown character class"),
        (["sync", "--exclude-from=-", "--include-from=-", photos, "dfs:/p"], "only once"),
        (["put", "--exclude-from=-", "-", "/p"], "only once"),
    ):
        result = run(*arguments)
        assert (result.exit_code, message in result.stderr) == (2, True), result.stderr
    assert not client.exists("/p")


def test_trailing_whitespace_in_a_pattern_gets_a_warning(run: Run, photos: Path) -> None:
    assert "ends with whitespace" in run("sync", "--exclude=*.log\r", photos, "dfs:/p").stderr

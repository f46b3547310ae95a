"""The commands that change and describe files behave like their Unix counterparts."""

import hashlib
import io
import json
import shlex
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import Result
from msgspec import structs

from dfs.errors import NoQuorum
from dfs.net.messages import BackupStatus, EndTailReply, NewerCopy
from dfs.net.parts import DiskReport, SurveyedChunk
from dfs.testing.memory_client import MemoryClient

Run = Callable[..., Result]


def content(client: MemoryClient, path: str) -> bytes:
    return b"".join(client.read(path))


def test_mkdir_creates_parents_only_with_p(client: MemoryClient, run: Run) -> None:
    refused = run("mkdir", "/a/b")
    assert (refused.exit_code, client.exists("/a")) == (3, False)
    assert refused.stderr.endswith("'/a'; -p creates missing parents\n")
    assert run("mkdir", "-pv", "/a/b").output == "made /a/b\n"
    assert run("mkdir", "-p", "/a/b").exit_code == 0
    again = run("mkdir", "/a/b")
    assert again.exit_code == 1
    assert again.stderr == "dfs: mkdir: '/a/b' already exists\n"


def test_rmdir_removes_only_empty_directories(client: MemoryClient, run: Run) -> None:
    client.make_directory("/a/b/c", parents=True)
    full = run("rmdir", "/a")
    assert full.exit_code == 1
    assert "not empty" in full.stderr
    assert run("rmdir", "--ignore-fail-on-non-empty", "/a").exit_code == 0
    assert run("rmdir", "-p", "/a/b/c").exit_code == 0
    assert not client.exists("/a")


def test_rm_prints_the_trash_expiry(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"12345"), "/f")
    result = run("rm", "/f")
    assert result.exit_code == 0
    assert result.output.startswith("removed /f: in the trash until 2023-11-")
    assert "`dfs undelete`" in result.output
    assert run("undelete", "/f").output == "restored /f\n"
    assert content(client, "/f") == b"12345"
    client.inspection.failure = NoQuorum("no master leads")
    client.put(io.BytesIO(b"12345"), "/g")
    assert run("rm", "-skipTrash", "/g").output == "removed /g: 5 B released\n", "the removal itself has succeeded"
    client.inspection.failure = None
    assert run("rm", "-skipTrash", "/f").output == "removed /f: 5 B released; the space is freed in about 10m00s\n"
    assert run("undelete", "/f").exit_code == 3


def test_rm_says_that_a_newer_copy_of_the_metadata_keeps_the_space(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"12345"), "/f")
    backup = BackupStatus("ok", newer_copies=(NewerCopy("backup 7-ab", 7),))
    client.status_reply = structs.replace(client.cluster_status(), backup=backup)
    assert run("rm", "-skipTrash", "/f").output.endswith("kept for a newer copy of the metadata; see `dfs status`\n")


def test_rm_of_a_directory_needs_the_recursive_option(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"1"), "/d/f", parents=True)
    refused = run("rm", "/d")
    assert refused.exit_code == 1
    assert refused.stderr == "dfs: rm: '/d' is a directory; add -r\n"
    assert run("delete", "-r", "/d").output.startswith("removed /d (1 file, 1 B): in the trash")
    assert not client.exists("/d")


def test_rm_force_ignores_missing_paths(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"1"), "/f")
    assert run("rm", "/no").exit_code == 3
    result = run("rm", "-f", "-q", "/no", "/f")
    assert (result.exit_code, result.output) == (0, "")
    assert not client.exists("/f")
    assert run("rm", "-f").exit_code == 0
    assert run("rm").exit_code == 2


def test_rm_gives_json_with_the_trash_id(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"12"), "/f")
    (removed,) = json.loads(run("rm", "--json", "/f").output)
    assert removed["path"] == "/f"
    assert removed["trash_id"] == 1
    assert removed["expires_ms"] > 1_700_000_000_000


def test_cp_replaces_only_with_force(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"new"), "/a")
    client.put(io.BytesIO(b"old"), "/b")
    refused = run("cp", "/a", "/b")
    assert refused.exit_code == 1
    assert refused.stderr == "dfs: cp: '/b' exists; add -f to replace it\n"
    assert run("cp", "-f", "/a", "/b").exit_code == 0
    assert content(client, "/b") == content(client, "/a") == b"new"


def test_cp_refuses_to_merge_the_contents_of_a_directory(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"1"), "/d/f", parents=True)
    assert run("cp", "-a", "/d/.", "/new").exit_code == 0
    refused = run("cp", "-af", "/d/.", "/new")
    assert (refused.exit_code, "cannot merge '/d/.'" in refused.stderr) == (1, True)
    assert sorted(client.nodes) == ["/", "/d", "/d/f", "/new", "/new/f"]


def test_cp_r_of_the_contents_of_a_directory_into_an_existing_one_is_refused(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"1"), "/d/f", parents=True)
    client.make_directory("/existing")
    done = run("cp", "-r", "/d/.", "/existing")
    assert (done.exit_code, "cannot merge '/d/.'" in done.stderr) == (1, True)
    assert not list(client.list("/existing"))


def test_cp_and_mv_go_into_an_existing_directory(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"1"), "/a")
    client.put(io.BytesIO(b"2"), "/b")
    client.make_directory("/d")
    assert run("cp", "/a", "/b", "/d").exit_code == 0
    assert run("mv", "/a", "/d/moved").exit_code == 0
    assert sorted(client.nodes) == ["/", "/b", "/d", "/d/a", "/d/b", "/d/moved"]
    many = run("cp", "/d/*", "/b")
    assert many.exit_code == 1
    assert "is not a directory" in many.stderr
    refused = run("cp", "/d", "/e")
    assert refused.stderr == "dfs: cp: '/d' is a directory; add -r\n"
    assert run("cp", "-r", "/d", "/e").exit_code == 0
    assert run("cp", "-r", "/d", "/e").exit_code == 0
    assert client.exists("/e/d/moved")


@pytest.mark.parametrize("words", [("cp", "/a"), ("mv", "/a"), ("ln", "-s", "/a"), ("touch",)])
def test_trailing_slash_never_names_a_file(client: MemoryClient, run: Run, words: tuple[str, ...]) -> None:
    client.put(io.BytesIO(b"1"), "/a")
    client.make_directory("/d")
    assert run(*words, "/new/").exit_code != 0
    assert sorted(client.nodes) == ["/", "/a", "/d"]
    assert run("mv", "/d", "/moved/").exit_code == 0
    assert run("touch", "/moved/").exit_code == 0


def test_no_target_directory_takes_one_source_and_skips_stat(
    client: MemoryClient, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("/a1", "/a2"):
        client.put(io.BytesIO(b"1"), name)
    refused = run("mv", "-T", "/a*", "/b")
    assert refused.exit_code == 2, "the second would replace the first"
    assert "-T requires exactly one source and one target" in refused.stderr
    monkeypatch.setattr(client, "stat", None)  # -T must not stat the target
    assert run("cp", "-T", "/a1", "/b").exit_code == 0
    assert run("mv", "-T", "/a1", "/b").exit_code == 0
    assert sorted(client.nodes) == ["/", "/a2", "/b"]


def test_mv_replaces_a_file_unless_no_clobber(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"1"), "/a")
    client.put(io.BytesIO(b"2"), "/b")
    assert run("mv", "-n", "/a", "/b").exit_code == 0
    assert content(client, "/b") == b"2"
    assert run("mv", "/a", "/b").exit_code == 0
    assert content(client, "/b") == b"1"
    assert not client.exists("/a")
    assert run("mv", "-n", "-f", "/b", "/c").exit_code == 2
    assert run("mv", "/b").exit_code == 2
    into_file = run("mv", "/b", "/b/")
    assert into_file.exit_code == 1


def test_touch_makes_files_and_sets_times(client: MemoryClient, run: Run) -> None:
    assert run("touchz", "/new").exit_code == 0
    assert client.stat("/new").size == 0
    assert run("touch", "-c", "/absent").exit_code == 0
    assert not client.exists("/absent")
    assert run("touch", "-d", "2020-01-02T03:04:05+00:00", "/new").exit_code == 0
    assert client.stat("/new").mtime_ms == 1_577_934_245_000
    assert run("touch", "-d", "@12.5", "/new").exit_code == 0
    assert client.stat("/new").mtime_ms == 12_500
    assert run("touch", "-d", "yesterday-ish", "/new").exit_code == 2


def test_setrep_reports_the_number_of_changed_files(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"1"), "/d/a", parents=True)
    client.put(io.BytesIO(b"1"), "/d/b")
    assert run("setrep", "-R", "2", "/d").output == "/d: 2 files set to replication 2\n"
    assert client.stat("/d/a").replication == 2
    assert run("setrep", "2", "/d").exit_code == 1
    assert run("setrep", "99", "/d/a").exit_code == 2
    assert json.loads(run("setrep", "--json", "1", "/d/a").output)[0]["file_count"] == 1


def test_setrep_waits_for_the_replicas(client: MemoryClient, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    client.put(io.BytesIO(b"x"), "/f")
    pauses: list[float] = []

    def heal(pause_s: float) -> None:
        pauses.append(pause_s)
        client.inspection.replicas = {"/f": (1, 2, 3, 4)[: 2 + len(pauses)]}

    monkeypatch.setattr("dfs.cli.files.attributes.time.sleep", heal)
    assert run("setrep", "-w", "4", "/f").exit_code == 0
    assert len(pauses) == 2


def test_setrep_does_not_wait_for_inline_chunks(
    client: MemoryClient, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put(io.BytesIO(b"x"), "/f")
    client.inspection.replicas = {"/f": ()}
    monkeypatch.setattr("dfs.testing.memory_inspection.SurveyedChunk", partial(SurveyedChunk, is_inline=True))
    monkeypatch.setattr("dfs.cli.files.attributes.time.sleep", lambda _: pytest.fail("it waits"))
    assert run("setrep", "-w", "3", "/f").exit_code == 0


@pytest.mark.parametrize(
    ("option", "path", "code"),
    [
        ("-e", "/f", 0),
        ("-e", "/no", 1),
        ("-d", "/d", 0),
        ("-d", "/f", 1),
        ("-f", "/f", 0),
        ("-f", "/d", 1),
        ("-s", "/f", 0),
        ("-s", "/empty", 1),
        ("-z", "/empty", 0),
        ("-z", "/f", 1),
        ("-z", "/d", 1),
    ],
)
def test_test_command_answers_by_exit_code(client: MemoryClient, run: Run, option: str, path: str, code: int) -> None:
    client.put(io.BytesIO(b"1"), "/f")
    client.touch("/empty")
    client.make_directory("/d")
    result = run("test", option, path)
    assert (result.exit_code, result.output) == (code, "")


def test_test_command_distinguishes_errors_from_false(client: MemoryClient, run: Run) -> None:
    client.down = NoQuorum("no master leads")
    result = run("test", "-e", "/f")
    assert result.exit_code == 4
    assert result.stderr == "dfs: test: no master leads\n"


def test_stat_shows_all_fields_and_formats(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"x" * 2048), "/f")
    shown = run("stat", "/f").output
    assert "size         2048 (2.0 KiB)" in shown
    assert "stored size  6144 (6.0 KiB)" in shown
    assert run("stat", "-c", "%n|%s|%r|%F|%%", "/f").output == "/f|2048|3|regular file|%\n"
    assert run("stat", "-c", r"%n\t%b", "/f").output == "/f\t2048\n"
    assert run("stat", "-c", "%Q", "/f").exit_code == 2
    assert json.loads(run("stat", "--json", "/f").output)[0]["size"] == 2048


def test_du_shows_size_and_stored_size(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"x" * 1000), "/d/a/f", parents=True)
    client.put(io.BytesIO(b"x" * 24), "/d/g")
    assert run("du", "/d").output == "1000  3000  /d/a\n  24    72  /d/g\n"
    assert run("du", "-s", "/d").output == "1024  3072  /d\n"
    assert run("du", "-sh", "/d").output == "1.0K  3.0K  /d\n"
    assert json.loads(run("du", "-s", "--json", "/d").output) == [{"path": "/d", "size": 1024, "stored_size": 3072}]


def test_count_includes_the_named_directory(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"x" * 7), "/d/a/f", parents=True)
    assert run("count", "/d", "/d/a/f").output == "2  1  7  /d\n0  1  7  /d/a/f\n"
    assert json.loads(run("count", "--json", "/d").output)[0]["directory_count"] == 2


def test_df_shows_disks_and_what_fills_them(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"x" * 1000), "/f")
    shown = run("df", "-h").output
    assert shown.splitlines()[1].split() == ["40G", "16G", "24G", "40%", "4", "of", "4"]
    assert "1 file" in shown
    value = json.loads(run("df", "--json").output)
    assert (value["capacity"], value["live_size"], value["chunk_stored_size"]) == (40 << 30, 1000, 3000)


def test_df_counts_a_shared_disk_once(client: MemoryClient, run: Run, tmp_path: Path) -> None:
    status = client.cluster_status()
    disk = DiskReport(str(tmp_path), 10 << 30, 6 << 30, 12, "ok")
    away = structs.replace(status.servers[3].info, address="10.0.0.1:7424")
    servers = [structs.replace(server, disks=(disk,)) for server in status.servers]
    servers[3] = structs.replace(servers[3], info=away)
    client.status_reply = structs.replace(status, servers=tuple(servers))
    value = json.loads(run("df", "--json").output)
    assert (value["capacity"], value["free"]) == (20 << 30, 12 << 30)
    assert "20.0 GiB on live servers" in run("admin", "report").output


def test_checksum_prints_crc32c_or_sha256(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"123456789"), "/f")
    assert run("checksum", "/f").output == "e3069283  /f\n"
    assert run("checksum", "--sha256", "/f").output == f"{hashlib.sha256(b'123456789').hexdigest()}  /f\n"
    (value,) = json.loads(run("checksum", "--json", "/f").output)
    assert value == {"path": "/f", "algorithm": "crc32c", "value": "e3069283", "size": 9}
    assert run("checksum", "/").exit_code == 1


def test_trash_is_listed_restored_by_id_and_emptied(client: MemoryClient, run: Run) -> None:
    for text in (b"first", b"second!"):
        client.put(io.BytesIO(text), "/d/f", parents=True)
        run("rm", "/d/f")
    lines = run("trash", "ls").output.splitlines()
    assert lines[0].split() == ["ID", "DELETED", "EXPIRES", "TYPE", "SIZE", "KEY", "UID", "PATH"]
    assert [line.split()[0] for line in lines[1:]] == ["1", "2"]
    assert run("trash").output == run("trash", "ls").output
    assert [entry["trash_id"] for entry in json.loads(run("trash", "ls", "--json", "/d").output)] == [1, 2]
    assert run("trash", "ls", "/e").output == "nothing from /e is in the trash\n"
    assert run("undelete", "--id", "1", "/d/f").exit_code == 0
    assert content(client, "/d/f") == b"first"
    assert run("expunge").output == "deleted 1 trash entry (7 B)\nthe space is freed in about 10m00s\n"
    assert run("trash", "ls").output == "the trash is empty\n"
    missing = run("trash", "empty", "77")
    assert missing.exit_code == 3
    assert missing.stderr.startswith("dfs: trash empty: the trash has no entry 77")


def test_file_deleted_with_its_directory_is_found_in_the_trash(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"1"), "/my docs/f", parents=True)
    run("rm", "-r", "/my docs")
    assert "/my docs" in run("trash", "ls", "/my docs/f").output
    assert "`dfs undelete '/my docs' --id 1` restores the directory" in run("undelete", "/my docs/f").stderr
    assert "`dfs trash` lists" in run("undelete", "/other").stderr


def test_cp_mv_and_rm_support_interactive_and_verbose(client: MemoryClient, run: Run) -> None:
    for name in "abc":
        client.put(io.BytesIO(name.encode()), f"/{name}")
    assert run("cp", "-i", "-p", "/a", "/b", stdin=b"n\n").exit_code == 0
    assert content(client, "/b") == b"b"
    assert run("cp", "-iv", "/a", "/b", stdin=b"y\n").stdout == "/a -> /b\n"
    assert content(client, "/b") == b"a"
    assert run("mv", "-i", "/c", "/b").exit_code == 0, "end of input means no"
    assert client.exists("/c")
    assert run("mv", "-v", "/c", "/d").stdout == "/c -> /d\n"
    asked = run("rm", "-iv", "/a", "/b", stdin=b"y\nn\n")
    assert "remove /a? [y/N] " in asked.stderr
    assert (client.exists("/a"), client.exists("/b")) == (False, True)


def test_cp_of_a_local_file_suggests_put(run: Run, tmp_path: Path) -> None:
    (tmp_path / "here.txt").write_text("1")
    assert "use `dfs put`" in run("cp", "here.txt", "/x").stderr
    assert "dfs put" not in run("cp", "nowhere.txt", "/x").stderr


def test_du_honours_max_depth(client: MemoryClient, run: Run) -> None:
    client.put(io.BytesIO(b"12"), "/d/a/f", parents=True)
    client.put(io.BytesIO(b"345"), "/e", parents=True)

    def paths(*options: str) -> list[str]:
        return [line.split()[-1] for line in run("du", *options, "/d", "/e").output.splitlines()]

    assert paths() == paths("-d1") == ["/d/a", "/e"]
    assert paths("--max-depth=2") == ["/d/a", "/d/a/f", "/e"]
    assert paths("-d0") == paths("-s") == ["/d", "/e"]
    assert run("du", "-c", "-d", "2", "/d", "/e").output.splitlines()[-1].split() == ["5", "15", "total"]


def test_open_tail_is_discarded(client: MemoryClient, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[tuple[str, dict[str, bool]]] = []

    def end_tail(path: str, **options: bool) -> EndTailReply:
        asked.append((path, options))
        return EndTailReply("given_up", 0, 0, ("c1", "c2"))

    monkeypatch.setattr(client, "servers", SimpleNamespace(end_tail=end_tail), raising=False)
    result = run("admin", "seal", "/log", "--discard")
    assert result.output.startswith("/log: discarded an unknown number of bytes appended on c1, c2;")
    assert asked == [("/log", {"gives_up": True, "is_forced": False})]
    assert run("admin", "seal", "/log", "--force").exit_code == 2


@pytest.mark.parametrize("is_name_taken", [False, True])
def test_undelete_of_an_older_directory_says_how_to_get_the_newer_entries(client, run, is_name_taken):
    client.put(io.BytesIO(b"old"), "/my site/index", parents=True)
    client.delete("/my site", recursive=True)
    client.put(io.BytesIO(b"current"), "/my site/index", parents=True)
    client.delete("/my site/index")
    client.delete("/my site", recursive=True, skip_trash=True)
    if is_name_taken:
        client.make_directory("/my site.older")
    warning = run("undelete", "/my site").stderr
    assert (content(client, "/my site/index"), "1 newer entry" in warning) == (b"old", True)
    move, restore = map(shlex.split, warning.split("`")[1].split("&&"))
    assert [run(*command[1:]).stderr for command in (move, restore)] == ["", ""]
    assert [content(client, f"{path}/index") for path in ("/my site", move[-1])] == [b"current", b"old"]
    client.delete("/my site", recursive=True)
    assert run("undelete", "/my site").stderr == ""


@pytest.mark.parametrize("line", ["ls {}", "cat {}", "rm -r {}", "cd {}", "get -r {} x", "mv {} x", "sync dfs:{} x"])
def test_missing_path_is_shown_in_its_stored_unicode_form(client: MemoryClient, run: Run, line: str) -> None:
    stored = "/\xfc/cafe\u0301"
    client.make_directory(stored, parents=True)
    failed = run(*line.format("u\u0308/caf\xe9").split())
    assert (failed.exit_code, failed.stdout) == (3, "")
    assert f"Unicode normalization form, as {stored!a}; copy this spelling: '{stored}'\n" in failed.stderr
    assert "Unicode" not in run(*line.format("\xfc/th\xe9").split()).stderr


def test_missing_local_file_gets_no_spelling_from_the_cluster(client: MemoryClient, run: Run) -> None:
    client.make_directory("/cafe\u0301")
    failed = run("put", "caf\xe9", "/x")
    assert (failed.exit_code, "Unicode" in failed.stderr) == (3, False)

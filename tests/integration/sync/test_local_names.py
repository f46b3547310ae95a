"""No download stores two entries as one, and syncing back leaves alone what a download has skipped."""

import os
import stat
import tempfile
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client.local_names import LocalNames
from dfs.errors import DfsError
from dfs.fsspec import DfsFileSystem
from dfs.net.messages import LOCATE_FILES_MAX
from dfs.net.parts import Kind, NewAttributes
from dfs.sync import download
from dfs.system import file_names
from tests.support.doubles.foreign_disk import APFS, FAT, LOWER_CASE, foreign_disk, ntfs_disk
from tests.support.in_process.cluster import MemoryCluster

pytestmark = [pytest.mark.full, pytest.mark.guarantee("A download never merges entries")]

NAMES = st.sampled_from(["a", "A", "ab", "Ab", "aB", "\u00e9", "e\u0301", "C:x", "LongerName", "LONGER~1"])
TREES = st.dictionaries(NAMES, st.none() | st.dictionaries(NAMES, st.none(), min_size=1, max_size=3), min_size=1)
WAYS = [
    "sync",
    "sync -aHc --delete --backup-dir ../old",
    "bulk",
    "get -rf",
    "get pattern",
    "get_files",
    "fsspec",
    "glob",
]
TWINS = {"Report.txt": None, "report.txt": None, "Docs": {"x": None}, "docs": {"y": None}, "Only": {"Z": None}}


@pytest.fixture(scope="module")
def cluster_client(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as cluster, cluster.client() as client:
        yield client


@pytest.fixture
def client(cluster_client, tmp_path, monkeypatch):
    monkeypatch.setattr("dfs.config.SYSTEM_CONFIG", tmp_path / "no-cluster.ini")
    monkeypatch.setattr(DfsFileSystem, "client", cluster_client)
    store(cluster_client, {})
    return cluster_client


@pytest.fixture(params=["apfs", "lower case", "ntfs"])
def disk(request, tmp_path):
    kind = {"apfs": APFS, "lower case": LOWER_CASE}.get(request.param)
    with foreign_disk(tmp_path, kind) if kind else ntfs_disk(tmp_path) as root:
        yield root / "t"


def store(client, tree):
    """Replace /t by a tree in which each file contains its own path."""
    if client.exists("/t"):
        client.delete("/t", recursive=True, skip_trash=True)
    client.make_directory("/t")
    for name, below in tree.items():
        for path in [f"{name}/{child}" for child in below] if below else [name]:
            client.put(path.encode(), f"/t/{path}", parents=True)


def run(client, *arguments, code=None):
    result = CliRunner().invoke(cli, list(map(str, arguments)), obj=Cli(client=client), catch_exceptions=False)
    assert code in (None, result.exit_code), result.output
    return result


def local_files(root):
    return {
        str(Path(parent, name).relative_to(root)): Path(parent, name).read_text()
        for parent, _, names in os.walk(root)
        for name in names
    }


def remote_state(client):
    return {path: (status.inode, status.size, status.link) for path, status in client.walk("/t")}


def fetch(client, way, target):
    """Download /t in one of the `WAYS`, and return whether that succeeded."""
    target.mkdir(exist_ok=True)
    if way == "bulk":
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(download, "BULK_FILES_MIN", 1)
            return fetch(client, "sync", target)
    if way.startswith(("sync", "get ")):
        words = {"get -rf": ["get", "-rf", "/t", target.parent], "get pattern": ["get", "-rf", "/t/*", target]}
        code = run(client, *words.get(way, [*way.split(), *["--force"] * (" " in way), "dfs:/t", target])).exit_code
        assert code in (0, 1)
        return not code
    try:
        if way == "get_files":
            files = {path: f"{target}{path[2:]}" for path, status in client.walk("/t") if status.kind is Kind.FILE}
            client.get_files({path: local for path, local in files.items() if path.count("/") == 2})
        else:
            DfsFileSystem().get("/t/" if way == "fsspec" else "/t/*", f"{target}/", recursive=True)
    except DfsError:
        return False
    return True


def check_downloads(client, way, target, tree, kind):
    if way == "get_files":  # it creates no parents
        tree = dict.fromkeys(tree)
    if way == "glob":  # fsspec drops the directory of a single match
        tree = {**tree, "z": None}
    store(client, tree)
    before = remote_state(client)
    every = {path[3:] for path, status in client.walk("/t") if status.kind is Kind.FILE}
    is_complete = fetch(client, way, target)
    found = local_files(target)
    assert all(kind.key(path) == kind.key(content) for path, content in found.items())
    assert is_complete == (set(found.values()) == every)
    tops = {content.split("/")[0] for content in found.values()}
    assert len(tops) == len(set(map(kind.key, tops))), "two directories were merged"
    wanted = {kind.key(name) for name in tree if not (kind.is_fat and name in ("C:x", "LONGER~1"))}
    assert wanted <= {kind.key(path.name) for path in target.iterdir()}, "the rest is transferred"
    assert (fetch(client, way, target), local_files(target)) == (is_complete, found), "the choice is stable"
    if way.startswith("sync"):
        assert "fetched 0 files" in run(client, "sync", "dfs:/t", target).output
        run(client, "sync", "--delete", "--force", target, "dfs:/t")
        assert remote_state(client) == before


@pytest.mark.parametrize("way", WAYS)
@settings(max_examples=int(os.environ.get("SEEDS", "4")), deadline=None, suppress_health_check=list(HealthCheck))
@given(tree=TREES, kind=st.sampled_from([APFS, LOWER_CASE, FAT]))
@example(tree=TWINS, kind=LOWER_CASE)
@example(tree={"Ab": None}, kind=LOWER_CASE)
@example(tree={"LongerName": None, "LONGER~1": None, "C:x": {"a": None}, "a": None, "A": {"a": None}}, kind=FAT)
def test_two_entries_never_become_one(client, tmp_path, way, tree, kind):
    with tempfile.TemporaryDirectory(dir=tmp_path) as root, foreign_disk(root, kind):
        check_downloads(client, way, Path(root, "t"), tree, kind)


@pytest.mark.parametrize("way", WAYS)
def test_two_entries_never_become_one_on_ntfs(client, tmp_path, way):
    with ntfs_disk(tmp_path) as root:
        check_downloads(client, way, root / "t", TWINS, LOWER_CASE)


@pytest.mark.parametrize("way", WAYS)
def test_linux_stores_every_name(client, tmp_path, way):
    tree = dict.fromkeys(["a", "A", "C:x", "a\\x", "dot.", "CON", "LongerName", "LONGER~1", "\u00e9", "e\u0301"])
    store(client, tree)
    assert fetch(client, way, tmp_path / "t")
    assert local_files(tmp_path / "t") == {name: name for name in tree}


@pytest.mark.parametrize("way", WAYS)
def test_no_name_leaves_the_target_on_windows(client, tmp_path, monkeypatch, way):
    monkeypatch.setattr(file_names, "IS_WINDOWS", True)
    store(client, {"C:x": None, "..\\x": None, "dot.": {"a": None}, "nul.txt": None, "z": None})
    assert not fetch(client, way, tmp_path / "t")
    assert [path.name for path in (tmp_path / "t").iterdir()] == ["z"]
    before = remote_state(client)
    run(client, "sync", "--delete", tmp_path / "t", "dfs:/t", code=0)
    assert remote_state(client).keys() == before.keys()


@pytest.mark.parametrize(("first", "second"), [("report", "Report"), ("Report", "report")])
def test_later_twin_replaces_nothing(client, disk, first, second):
    store(client, {first: None})
    run(client, "sync", "dfs:/t", disk, code=0)
    client.put(b"the second", f"/t/{second}")
    before = remote_state(client)
    for flags in ("-n", "--delete"):
        assert f"skipped {second!r}" in run(client, "sync", flags, "dfs:/t", disk, code=1).output
    assert list(local_files(disk).values()) == [first]
    (disk / first).write_text("an edit")
    run(client, "sync", "--delete", disk, "dfs:/t")
    assert remote_state(client)[f"/t/{second}"] == before[f"/t/{second}"]
    assert client.exists(f"/t/{first}")


def test_deleting_locally_does_not_delete_what_was_skipped(client, disk):
    store(client, {"d": {"a": None, "A": None, "b": None}, "z": None})
    run(client, "sync", "dfs:/t", disk, code=1)
    for name in ("a", "b"):
        (disk / "d" / name).unlink()
    (disk / "d").rmdir()
    for _ in range(2):
        assert "d/A: not deleted" in run(client, "sync", "--delete", disk, "dfs:/t", code=0).output
    assert set(remote_state(client)) == {"/t/d", "/t/d/a", "/t/d/A", "/t/z"}


@pytest.mark.parametrize("flags", ["-v", "--delete"])
def test_change_of_case_in_the_cluster_keeps_the_file(client, disk, flags):
    store(client, {"docs": {"a": None}})
    run(client, "sync", "dfs:/t", disk, code=0)
    client.rename("/t/docs/a", "/t/docs/A")
    name = "Docs" if flags == "--delete" else "docs"  # a directory is renamed only with that option
    if name != "docs":
        client.rename("/t/docs", f"/t/{name}")
    assert "fetched 0 files" in run(client, "sync", flags, "dfs:/t", disk, code=0).output
    keeps_spelling = LocalNames(disk).disk("").keeps_spelling
    assert local_files(disk) == {f"{name}/A" if keeps_spelling else "docs/a": "docs/a"}
    (disk / "docs/a").write_text("an edit")
    run(client, "sync", flags, disk, "dfs:/t", code=0)
    assert set(remote_state(client)) == {f"/t/{name}", f"/t/{name}/A"}
    assert client.read_file(f"/t/{name}/A")[1] == b"an edit"


def test_local_change_of_case_reaches_the_cluster(client, tmp_path):
    store(client, {"docs": {"a": None}, "b": None})
    with foreign_disk(tmp_path, APFS):
        run(client, "sync", "dfs:/t", tmp_path / "t", code=0)
        for name in ("docs", "b"):
            (tmp_path / "t" / name).rename(tmp_path / "t" / name.upper())
        run(client, "sync", "--delete", "--force", tmp_path / "t", "dfs:/t", code=0)
    assert set(remote_state(client)) == {"/t/DOCS", "/t/DOCS/a", "/t/B"}


def test_other_local_file_is_replaced_only_with_delete(client, tmp_path):
    store(client, {"notes": None, "z": None})
    with foreign_disk(tmp_path, APFS):
        (target := tmp_path / "t").mkdir()
        (target / "Notes").write_text("only here")
        run(client, "sync", "dfs:/t", target, code=1)
        run(client, "sync", "--delete", "--exclude", "Notes", "dfs:/t", target, code=1)
        assert local_files(target)["Notes"] == "only here"
        run(client, "sync", "--delete", "--backup-dir", "../old", "dfs:/t", target, code=0)
        assert local_files(tmp_path) == {"t/notes": "notes", "t/z": "z", "old/notes": "only here"}


@pytest.mark.parametrize("command", ["sync", "get"])
def test_directory_is_not_written_through_its_twin_link(client, disk, tmp_path, command):
    store(client, {"A": {"x": None}})
    (outside := tmp_path / "outside").mkdir()
    client.symlink(str(outside), "/t/a")
    for _ in range(2):
        run(client, *(["sync", "dfs:/t", disk] if command == "sync" else ["get", "-rf", "/t", disk.parent]), code=1)
    assert not list(outside.iterdir())


def test_links_and_pipes_that_the_disk_lacks_stay_in_the_cluster(client, tmp_path):
    store(client, {"a": None})
    client.symlink("a", "/t/link")
    client.create_file("/t/pipe", NewAttributes(mode=stat.S_IFIFO | 0o644))
    before = remote_state(client)
    with foreign_disk(tmp_path, FAT):
        run(client, "sync", "-a", "dfs:/t", tmp_path / "t", code=1)
        run(client, "sync", "-a", "--delete", tmp_path / "t", "dfs:/t", code=0)
        (tmp_path / "t/link").write_text("a file")
        run(client, "sync", "-a", "--delete", tmp_path / "t", "dfs:/t", code=1)
    assert remote_state(client) == before


def test_names_that_ntfs_refuses_stay_in_the_cluster(client, tmp_path):
    store(client, {"a": None, "C:x": None, "gone": None})
    client.put(b"", b"/t/\xff")
    before = remote_state(client)
    with ntfs_disk(tmp_path, "windows_names") as root:
        run(client, "sync", "dfs:/t", root / "t", code=1)
        (root / "t/gone").unlink()
        run(client, "sync", "--delete", root / "t", "dfs:/t", code=0)
    assert before.keys() - remote_state(client).keys() == {"/t/gone"}


def test_backup_directory_is_protected_in_any_case(client, disk):
    store(client, {"a": None, "b": None})
    job = ("sync", "--delete", "--backup-dir", "Old", "dfs:/t", disk)
    run(client, *job, code=0)
    client.delete("/t/b")
    for _ in range(2):
        run(client, *job, code=0)
    client.put(b"new", "/t/OLD/b", parents=True)
    assert "choose another --backup-dir" in run(client, *job, code=1).output
    assert (disk / "Old/b").read_text() == "b"


def test_backup_directory_on_another_disk_does_not_merge_twins(client, disk, tmp_path_factory):
    store(client, {"a": None, "A": None, "z": None})
    target = tmp_path_factory.mktemp("exact")
    run(client, "sync", "dfs:/t", target, code=0)
    store(client, {"y": None})
    run(client, "sync", "--delete", "--force", "--backup-dir", disk, "dfs:/t", target, code=1)
    assert sorted([*local_files(target).values(), *local_files(disk).values()]) == ["A", "a", "y", "z"]


def test_twins_in_merged_trees_are_reported(client, disk):
    for path in ("/t/1/t/A", "/t/2/t/a"):
        client.put(path.encode(), path, parents=True)
    run(client, "get", "-rf", "/t/1/t", "/t/2/t", disk.parent, code=1)
    assert list(local_files(disk).values()) == ["/t/1/t/A"]


def test_twins_on_different_pages_are_reported(client, disk):
    files = {"/t/A": b"A", "/t/a": b"a", **{f"/t/M/{number}.tmp": b"" for number in range(LOCATE_FILES_MAX + 1)}}
    client.put_many(files, parents=True)
    assert len(list(client.locate_many("/t"))) > 1
    assert "skipped '/t/A'" in run(client, "get", "-rf", "--exclude", "*.tmp", "/t", disk.parent, code=1).output
    assert list(local_files(disk).values()) == ["a"]


def test_dry_run_reports_new_twins_and_changes_nothing(client, disk):
    store(client, TWINS)
    before = disk.parent.stat().st_mtime_ns, list(disk.parent.iterdir())
    assert run(client, "sync", "-n", "dfs:/t", disk, code=1).output.count("does not distinguish") == 2
    assert (disk.parent.stat().st_mtime_ns, list(disk.parent.iterdir())) == before


def test_skipped_directory_is_not_taken_for_a_renamed_one(client, tmp_path):
    store(client, {**TWINS, "z": None})
    client.touch("/t/Report.txt", mtime_ms=5000)  # twins of the same size and millisecond look like a renamed file
    with foreign_disk(tmp_path, APFS):
        run(client, "sync", "dfs:/t", tmp_path / "t", code=1)
        client.delete("/t/docs", recursive=True)
        client.delete("/t/report.txt")
        before = remote_state(client)
        run(client, "sync", "--delete", tmp_path / "t", "dfs:/t", code=0)
    assert remote_state(client).items() >= before.items()


def test_file_renamed_to_its_twin_does_not_replace_it(client, tmp_path):
    store(client, {"a": None})
    client.put(b"the twin", "/t/A")
    before = remote_state(client)
    with foreign_disk(tmp_path, APFS):
        run(client, "sync", "dfs:/t", tmp_path / "t", code=1)
        (tmp_path / "t/a").rename(tmp_path / "t/A")
        run(client, "sync", "--delete", tmp_path / "t", "dfs:/t", code=0)
    assert remote_state(client) == before


def test_directory_does_not_merge_with_the_copy_of_its_former_twin(client, tmp_path):
    store(client, {"Docs": {"x": None}, "docs": {"y": None}, "z": None})
    with foreign_disk(tmp_path, APFS):
        run(client, "sync", "dfs:/t", tmp_path / "t", code=1)
        client.rename("/t/docs", "/t/other")
        run(client, "sync", "dfs:/t", tmp_path / "t", code=1)
        assert os.listdir(tmp_path / "t/docs") == ["y"]  # noqa: PTH208
        run(client, "sync", "--delete", "dfs:/t", tmp_path / "t", code=0)
        assert os.listdir(tmp_path / "t/Docs") == ["x"]  # noqa: PTH208


def test_path_that_is_too_long_stays_in_the_cluster(client, tmp_path):
    client.put(b"x", path := "/t/" + "/".join([*["d" * 200] * 19, "f" * 255]), parents=True)
    run(client, "sync", "dfs:/t", tmp_path / "t", code=1)
    run(client, "sync", "--delete", tmp_path / "t", "dfs:/t", code=0)
    assert client.exists(path)


def test_name_like_a_short_name_is_not_probed_on_linux(client, tmp_path, monkeypatch):
    store(client, {"IMG_1~2.JPG": None, "other": None})
    monkeypatch.setattr(LocalNames, "_scratch", lambda *_: pytest.fail("probed"))
    run(client, "sync", "dfs:/t", tmp_path / "t", code=0)
    assert set(local_files(tmp_path / "t")) == {"IMG_1~2.JPG", "other"}

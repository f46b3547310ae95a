"""What users stored with an earlier release opens, whole, and can be worked with.

Each tests/data/compat/stored-*.tar.xz has clusters as a release left them on its disks: one was killed, with all
changes in the journal and records in open tails, one was stopped in good order behind a checkpoint. When a format
changes, tests/compat/store.py makes the next one; the old ones stay for ever.
"""

from __future__ import annotations

import contextlib
import json
import tarfile
from pathlib import Path
from typing import Any

import pytest

from dfs.config import load_config
from dfs.master.export import export_lines, load_export
from tests.compat.clusters import give_free_ports, running, take_for_original
from tests.compat.commands import ROOT, Commands
from tests.compat.mounted import check_later_program_can_take_over, check_programs_go_on, next_server
from tests.compat.survey import differences, sha256, survey, tree, with_defaults

ARCHIVES = sorted((ROOT / "tests" / "data" / "compat").glob("stored-*.tar.xz"))


@pytest.mark.parametrize("state", ["killed", "clean"])
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda archive: archive.name.partition(".")[0])
def test_what_an_earlier_release_stored_opens_whole_and_is_worked_with(
    archive: Path, state: str, tmp_path: Path
) -> None:
    with tarfile.open(archive) as tar:
        members = (one for one in tar if one.name.startswith(f"./{state}") or one.name == "./expected.json")
        tar.extraction_filter = lambda member, _: member  # it is ours; the mode of the secret must stay
        tar.extractall(tmp_path, members)
    expected = json.loads((tmp_path / "expected.json").read_text())[state]
    cluster_ini = tmp_path / state / "cluster.ini"
    give_free_ports(cluster_ini)
    take_for_original(tmp_path / state / "data")
    opened = expected.pop("opened", None)  # by a program in a mounted folder, which the first release did not have
    with Commands(cluster_ini) as dfs, running(cluster_ini), contextlib.ExitStack() as stack:
        config, base, left = load_config(cluster_ini), f"/{state}", tmp_path / state
        folder = stack.enter_context(next_server(config, base, left)) if opened else None
        lost = differences(with_defaults(expected), survey(dfs))
        assert not lost, "\n".join(lost[:40])
        if folder is not None:
            check_programs_go_on(folder, base, **opened)
            check_later_program_can_take_over(config, left)
            check_what_comes_back_from_the_trash_is_whole(dfs, tmp_path)
        check_old_files_can_be_changed(dfs, expected["files"])
        check_old_promises_hold(dfs)


@pytest.fixture(scope="module")
def second() -> dict[str, bytes]:
    """Return what is written down of the second release: what users saw, and the state of the masters."""
    with tarfile.open(ARCHIVES[1]) as tar:
        names = ("./expected.json", "./exported.jsonl")
        return {one.name: file.read() for one in tar if one.name in names and (file := tar.extractfile(one))}


@pytest.mark.parametrize(
    "what",
    [
        "files /kinds/file sha256",
        "files /kinds/holes written",
        "files /together/large sha256",
        "files /small/moved sha256",
        "files /small/later/changed sha256",
        "attributes /kinds/program mode",
        "attributes /kinds/file uid",
        "attributes /kinds/file gid",
        "attributes /kinds/file mtime_us",
        "attributes /kinds/file ctime_us",
        "attributes /kinds/file xattrs user.text",
        "attributes /kinds/listed xattrs system.posix_acl_access",
        "attributes /kinds/inheriting xattrs system.posix_acl_default",
        "attributes /kinds/link-to-nothing link",
        "attributes /kinds/pipe type",
        "locks /clean/locked",
        "locks /clean/written-in-a-folder",
        "snapshots /kinds·kept attributes /file mode",
        "snapshots /small·kept content overwritten",
    ],
)
def test_whatever_the_second_release_brought_would_be_missed(second: dict[str, bytes], what: str) -> None:
    expected, seen = (json.loads(second["./expected.json"])["clean"] for _ in range(2))
    *place, last = what.replace("·", "\0").split()
    lacking = seen
    for key in place:
        lacking = lacking[key.replace("\0", " ")]
    assert lacking.pop(last), "there is something to be lost"
    assert len(differences(expected, seen)) == 1


def test_the_masters_of_the_second_release_had_the_bytes_of_some_small_files(second: dict[str, bytes]) -> None:
    records = [json.loads(line) for line in second["./exported.jsonl"].splitlines()]
    inline = {record["chunk"] for record in records if record["type"] == "inline"}
    chunks = {one["path"]: one["extents"][0][0] for one in records if one.get("tree") == "live" and one.get("extents")}
    for folder in ("/small", "/small/later"):  # before the checkpoint and behind it
        assert chunks[f"{folder}/copied"] in inline
        assert chunks[f"{folder}/moved"] not in inline


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda archive: archive.name.partition(".")[0])
def test_an_export_of_an_earlier_release_is_imported_whole(archive: Path) -> None:
    with tarfile.open(archive) as tar:
        exported = tar.extractfile("./exported.jsonl")
        assert exported is not None
        lines = exported.read().splitlines(keepends=True)
    state = load_export(lines, archive.name)
    again = [*export_lines(state.dump(), cluster="fixture", log_index=1)]
    assert len(lines) > 100
    assert len(lines) == len(again)
    for old, new in zip(map(json.loads, lines[1:-1]), map(json.loads, again[1:-1]), strict=True):
        lost = differences(old, new)  # the first line is about the moment, the last a checksum
        assert not lost or new["type"] == "writer", "only the life of the state is another one"


def check_what_comes_back_from_the_trash_is_whole(dfs: Commands, place: Path) -> None:
    """Compare it with what was stored in the same way, and is still there."""
    dfs.do("undelete", "/gone")
    back, there = (tree(dfs, root, place / root[1:]) for root in ("/gone", "/kinds"))
    assert len(there["content"]) > 4
    assert back == there


def check_old_files_can_be_changed(dfs: Commands, files: dict[str, Any]) -> None:
    for path in ("/logs/both", "/logs/sealed"):
        before = dfs.do("cat", path)
        dfs.do("append", "--lines", "-", path, stdin=b"one more\nand another\n")
        assert dfs.do("cat", path) == before + b"one more\nand another\n"
    before = dfs.do("cat", "/sizes/size-300K")
    dfs.do("append", "-", "/sizes/size-300K", stdin=b"end")
    assert dfs.do("cat", "/sizes/size-300K") == before + b"end"
    dfs.do("put", "-f", "-", "/sizes/size-3M", stdin=b"new")
    assert dfs.do("cat", "/sizes/size-3M") == b"new"
    assert sha256(dfs.do("cat", "/sizes/truncated")) == files["/sizes/truncated"]["sha256"], "its source was replaced"


def check_old_promises_hold(dfs: Commands) -> None:
    dfs.do("undelete", "/again")
    assert dfs.do("cat", "/again") == b"edition 1\n", "the newest of two in the trash"
    dfs.do("snapshot", "restore", "/project", "monday")
    assert dfs.do("cat", "/project/plan") == b"a plan\n"
    assert dfs.run("put", "-p", "-", "/team/1/2/3/4", stdin=b"too many").returncode == 1, "its quota is full"
    checked = dfs.run("fsck", "--verify", "--snapshots", "/")
    assert checked.returncode in (0, 1), checked.stderr
    assert "Missing chunks: 0" in " ".join(checked.stdout.decode().split())

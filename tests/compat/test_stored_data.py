"""Data stored by earlier releases opens intact and can be modified.

Each tests/data/compat/stored-*.tar.xz holds two clusters as a release left them on disk: one killed, with open tails,
and one shut down cleanly. From format 5 on, each format adds a cluster, which fifth_release.py and its successors
describe. When a format changes, tests/compat/store.py creates the next archive. Old archives are never removed.
"""

import contextlib
import json
import tarfile
from pathlib import Path
from typing import Any

import pytest

from dfs.config import load_config
from dfs.master.admin.export import export_lines, load_export, read_export
from tests.compat import fifth_release, seventh_release, sixth_release
from tests.compat.archives import ARCHIVES, unpack
from tests.compat.clusters import running, wait_settled
from tests.compat.commands import Commands
from tests.compat.fourth_release import TABLES, check_mirror_and_removed_quota, check_parity_is_decoded, level4_state
from tests.compat.mounted import check_later_program_can_take_over, check_programs_go_on, next_server
from tests.compat.releases import LAST_RELEASE, RELEASES
from tests.compat.survey import differences, sha256, survey, tree, with_defaults
from tests.compat.third_release import check_objects_and_key, follow_new_addresses, level3_state, restored_file_count
from tests.support.tiers import sampled

pytestmark = pytest.mark.long

CI_ARCHIVES = [ARCHIVES[RELEASES[LAST_RELEASE] - 1]]  # for the others, CI runs test_conversion.py


def of_archives(archives: list[Path]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(
        "archive", sampled(archives, CI_ARCHIVES), ids=lambda one: one.name.partition(".")[0]
    )


def test_archive_of_the_last_format_was_created_by_a_release() -> None:
    commit = json.loads(b"".join(export_in(CI_ARCHIVES[0], "expected.json")))["commit"]
    assert commit.startswith(tuple(RELEASES)), "create it again in a checkout of the release"


@pytest.mark.guarantee("Stored data stays readable")
@pytest.mark.parametrize("state", sampled(["killed", "clean"], ["killed"]))
@of_archives(ARCHIVES)
def test_archived_cluster_opens_intact_and_is_writable(archive: Path, state: str, tmp_path: Path) -> None:
    cluster_ini, expected = unpack(archive, state, tmp_path)
    level3, level4 = expected.pop("level3", None), expected.pop("level4", None)
    opened = expected.pop("opened", None)  # files open on a mount; absent from the first archive
    with Commands(cluster_ini) as dfs, running(cluster_ini) as daemons, contextlib.ExitStack() as stack:
        config, base, left = load_config(cluster_ini), f"/{state}", tmp_path / state
        if level3:
            follow_new_addresses(dfs, cluster_ini)
            del expected["counts"]["snapshot_count"]  # the schedules have become due
        folder = stack.enter_context(next_server(config, base, left)) if opened else None
        lost = differences(with_defaults(expected), survey(dfs))
        assert not lost, "\n".join(lost[:40])
        if folder is not None:
            check_programs_go_on(folder, base, **opened)
            check_later_program_can_take_over(config, left)
            check_undelete_is_intact(dfs, tmp_path)
        if level3:
            assert not differences(level3, level3_state(dfs))
            check_objects_and_key(dfs, cluster_ini, f"{base}-3")
        check_old_files_can_be_changed(dfs, expected["files"])
        check_trash_snapshots_and_quotas(dfs)
        if level4:
            assert not differences(level4, level4_state(cluster_ini))
            check_mirror_and_removed_quota(dfs, cluster_ini)
            if state == "clean":  # both states have the same parity chunks
                check_parity_is_decoded(daemons, expected["files"])


@of_archives(ARCHIVES[2:])
def test_archived_backup_restores_the_masters(archive: Path, tmp_path: Path) -> None:
    cluster_ini, expected = unpack(archive, "clean", tmp_path)
    later = [path for path in expected["files"] if path.startswith("/clean/")]
    with Commands(cluster_ini) as dfs:
        assert restored_file_count(dfs, cluster_ini) == expected["counts"]["file_count"] - len(later)


@pytest.mark.guarantee("Stored data stays readable")
@pytest.mark.parametrize("state", fifth_release.STATES)
@of_archives(ARCHIVES[4:])
def test_archived_cluster_keeps_the_level_5_features(archive: Path, state: str, tmp_path: Path) -> None:
    cluster_ini, expected = unpack(archive, state, tmp_path)
    with Commands(cluster_ini) as dfs, fifth_release.started(cluster_ini) as (_, client):
        assert not differences(expected, fifth_release.level5_tables(dfs))
        fifth_release.check_level5_features(dfs, client)


@of_archives(ARCHIVES[4:])
def test_archive_contains_the_level_5_records(archive: Path, tmp_path: Path) -> None:
    cluster_ini, _ = unpack(archive, fifth_release.STATES[0], tmp_path)
    fifth_release.check_journal_has_level5_commands(cluster_ini)
    fifth_release.check_unsent_state_has_level5_fields(cluster_ini)
    lines = export_in(archive, fifth_release.EXPORT)
    assert {record["type"] for record in records(lines)} >= set(fifth_release.TABLES)
    again = [*export_lines(read_export(lines, archive.name).dump(), cluster="fixture5", log_index=1)]
    assert not differences(records(lines), records(again))


@pytest.mark.guarantee("Stored data stays readable")
@pytest.mark.parametrize("state", sixth_release.STATES)
@of_archives(ARCHIVES[5:])
def test_archived_cluster_keeps_the_level_6_features(archive: Path, state: str, tmp_path: Path) -> None:
    cluster_ini, expected = unpack(archive, state, tmp_path)
    sixth_release.check_level6_files(cluster_ini, expected)
    with (
        Commands(cluster_ini) as dfs,
        running(cluster_ini, names=["m1"]) as daemons,  # the chunk servers would report their present hardware
        sixth_release.connected(cluster_ini) as client,
    ):
        tables = sixth_release.level6_tables(dfs.do("admin", "export").splitlines())
        assert not differences(expected["tables"], tables)
        daemons.up()
        wait_settled(cluster_ini)
        sixth_release.check_level6_features(dfs, client, expected)


@of_archives(ARCHIVES[5:])
def test_archive_contains_the_level_6_records(archive: Path, tmp_path: Path) -> None:
    cluster_ini, _ = unpack(archive, sixth_release.STATES[0], tmp_path)
    sixth_release.check_journal_has_level6_commands(cluster_ini)
    lines = export_in(archive, sixth_release.EXPORT)
    assert {record["type"] for record in records(lines)} >= set(sixth_release.TABLES)
    sixth_release.check_export_has_level6_state(lines)
    again = [*export_lines(read_export(lines, archive.name).dump(), cluster="fixture6", log_index=1)]
    assert not differences(records(lines), records(again))


@pytest.mark.guarantee("Stored data stays readable")
@pytest.mark.parametrize("state", seventh_release.STATES)
@of_archives(ARCHIVES[6:])
def test_archived_cluster_keeps_the_level_7_features(archive: Path, state: str, tmp_path: Path) -> None:
    cluster_ini, expected = unpack(archive, state, tmp_path)
    with Commands(cluster_ini) as dfs:
        tables = seventh_release.level7_tables(seventh_release.export_without_sweeping(dfs).splitlines())
        assert not differences(expected["tables"], tables)
        seventh_release.fill_disks_until_volumes_yield(cluster_ini)
        with seventh_release.patched(cluster_ini), sixth_release.connected(cluster_ini) as client:
            wait_settled(cluster_ini)
            seventh_release.check_level7_features(dfs, client, expected["samples"])


@of_archives(ARCHIVES[6:])
def test_archive_contains_the_level_7_records(archive: Path, tmp_path: Path) -> None:
    cluster_ini, _ = unpack(archive, seventh_release.STATES[0], tmp_path)
    seventh_release.check_journal_has_level7_commands(cluster_ini)
    lines = export_in(archive, seventh_release.EXPORT)
    seventh_release.check_export_has_level7_state(lines)
    again = [*export_lines(read_export(lines, archive.name).dump(), cluster="fixture7", log_index=1)]
    assert not differences(records(lines), records(again))


@pytest.fixture(scope="module")
def second() -> dict[str, bytes]:
    """Return the expected state and the export from the second archive."""
    with tarfile.open(ARCHIVES[1]) as tar:
        names = ("./expected.json", "./exported.jsonl")
        return {one.name: file.read() for one in tar if one.name in names and (file := tar.extractfile(one))}


@pytest.mark.full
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
def test_loss_of_any_level_2_feature_is_detected(second: dict[str, bytes], what: str) -> None:
    expected, seen = (json.loads(second["./expected.json"])["clean"] for _ in range(2))
    *place, last = what.replace("·", "\0").split()
    lacking = seen
    for key in place:
        lacking = lacking[key.replace("\0", " ")]
    assert lacking.pop(last), "the archive must contain this value"
    assert len(differences(expected, seen)) == 1


@pytest.mark.full
def test_second_archive_contains_inline_files(second: dict[str, bytes]) -> None:
    exported = [json.loads(line) for line in second["./exported.jsonl"].splitlines()]
    inline = {record["chunk"] for record in exported if record["type"] == "inline"}
    chunks = {one["path"]: one["extents"][0][0] for one in exported if one.get("tree") == "live" and one.get("extents")}
    for folder in ("/small", "/small/later"):  # before and after the checkpoint
        assert chunks[f"{folder}/copied"] in inline
        assert chunks[f"{folder}/moved"] not in inline


@of_archives(ARCHIVES[:3])
def test_archived_export_is_imported_completely(archive: Path) -> None:
    lines = export_in(archive)
    state = load_export(lines, archive.name)
    again = [*export_lines(state.dump(), cluster="fixture", log_index=1)]
    assert len(lines) > 100
    added = () if "level" in json.loads(lines[0]) else ("writer", "clock")  # an import raises level 1
    for old, new in zip(records(lines), [it for it in records(again) if it["type"] not in added], strict=True):
        if new["type"] == "progress":  # an import skips the counters ahead
            assert new.pop("next_unlinked_id") > old.pop("next_unlinked_id")
        lost = differences(old, new)
        assert not lost or new["type"] == "writer", "only writer records may differ"


@of_archives(ARCHIVES[3:])
def test_archived_export_keeps_the_level_4_tables(archive: Path) -> None:
    """At this level an import ends all locks and delegations, so the state is compared before that step."""
    lines = export_in(archive)
    assert {record["type"] for record in records(lines)} >= TABLES
    again = [*export_lines(read_export(lines, archive.name).dump(), cluster="fixture", log_index=1)]
    assert not differences(records(lines), records(again))
    assert len(list(load_export(lines, archive.name).parts.chunks.groups)) == 3


def export_in(archive: Path, name: str = "exported.jsonl") -> list[bytes]:
    with tarfile.open(archive) as tar:
        exported = tar.extractfile(f"./{name}")
        assert exported is not None
        return exported.read().splitlines(keepends=True)


def records(lines: list[bytes]) -> list[dict[str, Any]]:
    """Return an export's records without the header, the trailer and the state of keys, which an import disables."""
    found = [json.loads(line) for line in lines[1:-1]]
    keys = [one | {"state": None, "changed_ms": None} for one in found if one["type"] == "key"]
    return [one for one in found if one["type"] != "key"] + sorted(keys, key=lambda key: key["key_id"])


def check_undelete_is_intact(dfs: Commands, place: Path) -> None:
    """Undelete /gone and compare it with the identical tree /kinds."""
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


def check_trash_snapshots_and_quotas(dfs: Commands) -> None:
    dfs.do("undelete", "/again")
    assert dfs.do("cat", "/again") == b"edition 1\n", "the newer of two trash entries"
    dfs.do("snapshot", "restore", "/project", "monday")
    assert dfs.do("cat", "/project/plan") == b"a plan\n"
    assert dfs.run("put", "-p", "-", "/team/1/2/3/4", stdin=b"too many").returncode == 1, "its quota is full"
    checked = dfs.run("fsck", "--verify", "--snapshots", "/")
    assert checked.returncode in (0, 1), checked.stderr
    assert "Missing chunks: 0" in " ".join(checked.stdout.decode().split())

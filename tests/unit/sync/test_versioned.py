"""`dfs sync`, `get` and `put` copy only the current files of a versioned directory."""

import os

import pytest

from dfs.net import messages as m
from tests.support.in_process.mirror import versions_in
from tests.support.in_process.site import new_site
from tests.support.resuming import CountedTransfer, interrupt

ROOT = "/top/versioned"


@pytest.fixture
def site(tmp_path):
    with new_site(tmp_path) as site:
        site.client.put(b"old", f"{ROOT}/d/f", parents=True)
        site.client.versioning.set(ROOT, m.VersioningState.ENABLED)
        site.client.put(b"current", f"{ROOT}/d/f", overwrite=True)
        yield site


def contents(site):
    return [content for _, _, content in versions_in(site.client, ROOT)]


def test_a_download_says_once_that_it_omits_old_versions(site):
    site.client.put_many({f"{ROOT}/d/{number}": b"x" for number in range(5)})
    site.run("dfs snapshot create / s")
    for number, source in enumerate(["/", f"{ROOT}/d", "/.snapshot/s", f"/.snapshot/s{ROOT}/d"]):
        command = f"dfs sync {'-aHAX' if number % 2 else ''} dfs:{source} copy{number}"
        notes = [line for line in site.run(command).stderr.splitlines() if "note:" in line]
        assert ["old file versions" in line for line in notes] == [True]
        assert "note:" not in site.run(command).stderr


def test_a_round_trip_copies_no_stamp_and_makes_no_version(site):
    site.run(f"dfs sync -aHAX dfs:{ROOT} copy", f"dfs get -r {ROOT} got")
    for name in "copy", "got":
        assert [(it.name, os.listxattr(it)) for it in (site.folder / name).rglob("*")] == [("d", []), ("f", [])]
    before = site.client.stat(f"{ROOT}/d/f", with_xattrs=True)
    site.run(f"dfs sync -aHAX --delete copy dfs:{ROOT}")
    assert site.client.stat(f"{ROOT}/d/f", with_xattrs=True) == before
    for content, command in (b"synced", f"sync -aHAX copy dfs:{ROOT}"), (b"put", f"put -f copy/d/f {ROOT}/d/f"):
        (site.folder / "copy/d/f").write_bytes(content)
        site.run(f"dfs {command}")
    assert contents(site) == [b"put", b"synced", b"current", b"old"]


def test_a_source_with_only_old_versions_counts_as_empty(site):
    site.run("dfs sync dfs:/top copy", f"dfs rm {ROOT}/d/f", "dfs snapshot create / s")
    for source in "/top", "/.snapshot/s/top":
        assert "contains no files" in site.run(f"dfs sync --delete dfs:{source} copy", code=1).stderr


def test_hard_links_are_copied_into_a_versioned_directory(site):
    (local := site.folder / "local").mkdir()
    for name in "a", "z":
        (local / name).write_text(name, "utf-8")
    os.link(local / "a", local / "b")
    site.run(f"dfs sync -aH local dfs:{ROOT}")
    assert [site.client.stat(f"{ROOT}/{name}").link_count for name in "abz"] == [2, 2, 1]


def test_a_resumed_upload_makes_one_version(site):
    (local := site.folder / "large").write_bytes(content := os.urandom(2_000_000))
    interrupt(site.client, "upload", local, f"{ROOT}/d/f", after=1_500_000)
    (transfer := CountedTransfer(site.client)).upload(local, f"{ROOT}/d/f")
    assert transfer.saved
    assert contents(site) == [content, b"current", b"old"]

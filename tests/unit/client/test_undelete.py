"""Undelete of a directory restores the entries that were deleted below it, in the real client and in the fake."""

import io
from collections import Counter

import pytest

from dfs.client.calls.undelete import undelete
from dfs.client.core import core_of
from dfs.errors import AccessDenied, AlreadyExists, NotFound, QuotaExceeded
from dfs.master.state.tree import budget
from dfs.net import messages as m
from dfs.net.parts import Kind, TrashEntry
from dfs.rules import work
from dfs.rules.feature_level import LEVEL, LEVEL_PREVIOUS
from dfs.testing.memory_client import MemoryClient
from tests.support.in_process.cluster import MemoryCluster


@pytest.fixture(params=["fake", "real"])
def client(request, tmp_path):
    if request.param == "fake":
        yield MemoryClient()
        return
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1) as cluster, cluster.client() as made:
        yield made


def put_and_delete(client, path, content=b"x"):
    client.put(io.BytesIO(content), path, parents=True)
    client.delete(path)


def sizes(client):
    return {path: status.size for path, status in client.walk("/") if status.kind is Kind.FILE}


def test_the_newest_version_of_each_missing_path_is_restored(client):
    for path, content in [("/d/a/f", b"1"), ("/d/a/f", b"22"), ("/d/g", b"1"), ("/d/sub/old", b"1"), ("/dd/f", b"1")]:
        put_and_delete(client, path, content)
    client.remove_directory("/d/a")
    client.delete("/d/sub", recursive=True)
    client.put(io.BytesIO(b"live"), "/d/g")
    assert client.undelete("/d").kind is Kind.DIRECTORY
    assert sizes(client) == {"/d/a/f": 2, "/d/g": 4, "/d/sub/old": 1}
    assert [entry.path for entry in client.list_trash()] == ["/d/a/f", "/d/g", "/dd/f"]
    with pytest.raises(AlreadyExists):
        client.undelete("/d")


@pytest.mark.parametrize(("level", "batches", "singles"), [(LEVEL, range(2, 6), 1), (LEVEL_PREVIOUS, [0], 13)])
def test_entries_are_restored_in_batches_with_their_versions(tmp_path, monkeypatch, level, batches, singles):
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1, level=level) as cluster, cluster.client() as client:
        client.make_directory("/d")
        client.versioning.set("/d", m.VersioningState.ENABLED)
        for number in range(12):
            put_and_delete(client, f"/d/{number}")
        client.put(b"live", "/d/5")
        monkeypatch.setattr(budget, "WORK_MAX", 16 * work.ENTRY_WORK)
        sent, restored, change = Counter(), [], client._change
        monkeypatch.setattr(client, "_change", lambda build, reply: sent.update([reply]) or change(build, reply))
        client.undelete("/d", on_entry=restored.append, below=False)
        assert sizes(client) == {f"/d/{number}": 4 if number == 5 else 1 for number in range(12)}
        assert len(restored) == 11
        assert (sent[m.CommitManyReply] in batches, sent[m.StatReply]) == (True, singles)
        assert len(core_of(client).ask(m.ListVersions("/d", 1), m.ListVersionsReply).entries) == 3 * 12


def test_a_batch_leaves_an_entry_below_a_symbolic_link_to_a_single_request(tmp_path):
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1) as cluster, cluster.client() as client:
        for path in "/d/a", "/d/sub/f", "/d/b":
            put_and_delete(client, path)
        client.rename("/d/sub", "/elsewhere")
        client.symlink("/elsewhere", "/d/sub")
        client.undelete("/d")
        assert sizes(client) == {"/d/a": 1, "/d/b": 1, "/d/sub": len("/elsewhere"), "/elsewhere/f": 1}


def delete_whole_and_then_by_file(client):
    client.put(io.BytesIO(b"1"), "/d/f", parents=True)
    client.delete("/d", recursive=True)
    put_and_delete(client, "/d/f", b"22")


@pytest.mark.parametrize(("exists", "below", "size"), [(False, None, 1), (False, True, 2), (True, None, 2)])
def test_a_directory_means_its_own_entry_if_that_can_be_restored(client, exists, below, size):
    delete_whole_and_then_by_file(client)
    if not exists:
        client.remove_directory("/d")
    client.undelete("/d", below=below)
    assert sizes(client) == {"/d/f": size}


def test_with_on_entry_later_deletes_below_a_directory_take_precedence_over_its_own_entry(client):
    delete_whole_and_then_by_file(client)
    client.remove_directory("/d")
    restored = []
    client.undelete("/d", on_entry=restored.append)
    assert (sizes(client), [entry.path for entry in restored]) == ({"/d/f": 2}, ["/d/f"])
    assert [entry.path for entry in client.list_trash()] == ["/d"]


def test_the_undelete_of_a_file_does_not_list_the_trash(tmp_path, monkeypatch):
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1) as cluster, cluster.client() as client:
        for path in ("/a", "/b", "/c"):
            put_and_delete(client, path)
        monkeypatch.setattr(client, "_trash_after", None)
        client.undelete("/b")
        assert sizes(client) == {"/b": 1}


def test_a_failure_says_how_many_entries_were_restored(tmp_path):
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1) as cluster, cluster.client() as client:
        for name in "abc":
            put_and_delete(client, f"/d/{name}")
        client.quotas.set("/d", names=2)
        with pytest.raises(QuotaExceeded, match="restored 2 of the 3 entries below '/d'"):
            client.undelete("/d")
        client.quotas.set("/d", names=3)
        client.undelete("/d")
        assert len(sizes(client)) == 3


def test_older_entries_do_not_take_the_path_of_a_deleted_ancestor(client):
    put_and_delete(client, "/a/b/old")
    client.delete("/a", recursive=True)
    for arguments in ({"path": "/a/b"}, {"path": "/other"}, {"path": "/a/b", "trash_id": 99}):
        with pytest.raises(NotFound):
            client.undelete(**arguments)
    assert not client.exists("/a")


def test_an_access_key_restores_the_entries_of_its_own_directory():
    restored = []

    def restore(path, trash_id):
        if path == "/team":
            raise AccessDenied("a key cannot remove, rename or replace its own directory")
        restored.append(trash_id)

    undelete("/team", 0, restore, lambda _: [TrashEntry(7, "/team/f", Kind.FILE, 1, 0, 1)], str, None, below=None)
    assert restored == [7]


def test_a_path_that_was_deleted_as_a_file_means_that_file(client):
    put_and_delete(client, "/d")
    put_and_delete(client, "/d/f", b"22")
    client.remove_directory("/d")
    client.undelete("/d")
    assert sizes(client) == {"/d": 1}


def test_a_file_that_was_undeleted_first_does_not_block_its_directory(client):
    put_and_delete(client, "/d/sub/f")
    client.put(io.BytesIO(b"22"), "/d/sub/g")
    client.delete("/d", recursive=True)
    client.undelete("/d/sub/f")
    client.undelete("/d")
    assert sizes(client) == {"/d/sub/f": 1, "/d/sub/g": 2}


def test_a_file_that_was_restored_from_a_deleted_directory_does_not_block_it(tmp_path):
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1) as cluster, cluster.client() as client:
        for name in "fg":
            client.put(b"x", f"/d/sub/{name}", parents=True)
        client.delete("/d", recursive=True)
        client.versioning.restore(client.versioning.find("/d/sub/f"))
        client.undelete("/d")
        assert sizes(client) == {"/d/sub/f": 1, "/d/sub/g": 1}


def test_a_name_with_other_hard_links_can_be_undeleted(client):
    client.put(io.BytesIO(b"x"), "/a")
    client.link("/a", "/b")
    client.delete("/b")
    assert client.stat("/a").link_count == 1
    assert client.undelete("/b").size == 1

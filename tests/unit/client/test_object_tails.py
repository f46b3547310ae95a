"""An object has one size and one ETag for one content, also while records are appended to it."""

import pytest

from dfs.client.object_metadata.record import metadata_of
from dfs.client.objects import ObjectTree
from dfs.errors import NotEnoughServers
from dfs.net import messages as m
from dfs.s3.protocol.metadata import etag_of
from tests.support.in_process.cluster import MemoryCluster


@pytest.fixture
def client(tmp_path):
    with MemoryCluster(tmp_path, chunk_servers=1, replication=1) as cluster, cluster.client() as made:
        made.make_directory("/b/d", parents=True)
        yield made


def opened(tree):
    with tree.open("d/log") as file:
        assert len(file.read()) == file.size
        return file.status


LOOKUPS = [lambda tree: dict(tree.list_keys("d/").objects)["d/log"], lambda tree: tree.stat("d/log"), opened]


def described(status):
    return status.size, etag_of(status, metadata_of(status)), status.mtime_ms, status.version


@pytest.mark.guarantee("An ETag ends with its content")
def test_every_lookup_gives_the_same_size_and_etag(client):
    tree, seen = client.objects("/b"), []
    with client.appender("/b/d/log") as log, client.appender("/b/d/other") as other:
        for count, first in enumerate(LOOKUPS, 1):
            for appender in (log, other):
                appender.append(b"record").result()
            seen.append(described(first(tree)))
            assert seen[-1][0] == 6 * count
            assert {described(lookup(tree)) for lookup in LOOKUPS} == {seen[-1]}
        log.append(b"record").result()
        before = tree.stat("d/log")
    client.copy("/b/d/log", "/b/copy")  # seals any tail
    assert described(tree.stat("d/log")) == described(before)
    assert len({etag for _, etag, _, _ in seen}) == len(LOOKUPS)


def test_the_version_of_a_lookup_is_a_valid_precondition(client):
    tree = client.objects("/b")
    with client.appender("/b/d/log") as log:
        log.append(b"record").result()
        assert tree.delete_many({"d/log": tree.stat("d/log").version}) == {}


def test_a_download_omits_the_records_that_arrive_during_its_lookup(client, monkeypatch):
    tree, stat = client.objects("/b"), ObjectTree.stat
    with client.appender("/b/d/log") as log:
        log.append(b"first").result()
        monkeypatch.setattr(ObjectTree, "stat", lambda *call: (stat(*call), log.append(b"second").result())[0])
        with tree.open("d/log") as file:
            assert (file.size, file.read()) == (5, b"first")


def test_a_tail_that_cannot_be_sealed_does_not_fail_a_listing(client, monkeypatch):
    tree, masters = client.objects("/b"), client._core.masters
    call = masters.call

    def refusing(message, *rest):
        if isinstance(message, m.CloseTail):
            raise NotEnoughServers("its chunk servers are unavailable")
        return call(message, *rest)

    with client.appender("/b/d/log") as log, monkeypatch.context() as patch:
        log.append(b"record").result()
        patch.setattr(masters, "call", refusing)
        assert [(key, status.size) for key, status in tree.list_keys().objects] == [("d/log", 0)]

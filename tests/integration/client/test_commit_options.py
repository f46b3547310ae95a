"""Extended attributes and version preconditions in every way of storing and reading a file."""

import json
import os
from pathlib import Path

import pytest

from dfs.client import NewAttributes
from dfs.client.packs import HeldItem, PackItem
from dfs.errors import Conflict, InvalidArgument, LinkLoop, NotFound
from dfs.net.parts import CONTENT_XATTRS
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.fuse_mounts import MountPair

pytestmark = pytest.mark.long

MIB = 1024 * 1024
DIGEST, NOTE = (CONTENT_XATTRS + "digest", b"1"), ("user.note", b"2")
BOTH = NewAttributes(xattrs=(DIGEST, NOTE))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster"), chunk_size=MIB) as made:
        yield made


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as made:
        yield made


def by_writer(client, content, path, **options):
    with client.open(path, "wb", commit=False) as writer:
        writer.write(content)
    try:
        writer.commit(**options)
    finally:
        writer.discard()


def by_put_many(client, content, path, **options):
    client.put_many([HeldItem(Path(path), path, content, **options)])


def by_transaction(client, content, path, **options):
    with client.transaction() as transaction:
        transaction.put(content, path, **options)


@pytest.mark.parametrize("size", [0, 10, 2 * MIB])
@pytest.mark.parametrize("store", [by_writer, by_put_many, by_transaction])
def test_a_commit_sets_attributes_and_replaces_only_the_expected_version(client, store, size):
    path, content = f"/{store.__name__}-{size}", os.urandom(size)
    stale = client.put(b"first", path).version
    current = client.put(b"second", path, overwrite=True).version
    with pytest.raises(Conflict):
        store(client, content, path, attributes=BOTH, version=stale)
    status, found = client.read_file(path, with_xattrs=True)
    assert (status.xattrs, found) == ((), b"second")
    store(client, content, path, attributes=BOTH, version=current)
    status, found = client.read_file(path, with_xattrs=True)
    assert (status.xattrs, found == content) == ((DIGEST, NOTE), True)


def test_a_stale_version_fails_a_transaction_but_only_one_file_of_a_batch(client, tmp_path):
    stale = client.put(b"first", "/batch/old", parents=True).version
    client.put(b"second", "/batch/old", overwrite=True)
    transaction = client.transaction()
    transaction.put(b"new", "/batch/new")
    transaction.put(b"third", "/batch/old", version=stale)
    with pytest.raises(Conflict):
        transaction.commit()
    assert not client.exists("/batch/new")
    (source := tmp_path / "source").write_bytes(b"local")
    with pytest.raises(Conflict):
        client.put_many(
            [PackItem(source, "/batch/old", version=stale), PackItem(source, "/batch/new", attributes=BOTH)]
        )
    assert (client.read_file("/batch/old")[1], client.getxattr("/batch/new", NOTE[0])) == (b"second", NOTE[1])


def test_an_append_takes_no_attributes(client):
    with client.open("/appended", "ab", commit=False) as writer:
        writer.write(b"data")
    with pytest.raises(InvalidArgument, match="appending"):
        writer.commit(attributes=BOTH)
    writer.commit()
    assert client.read_file("/appended")[1] == b"data"


def test_user_attributes_come_with_a_status_only_on_request(client):
    client.put(b"data", "/asked/f", parents=True, attributes=BOTH)
    for options, expected in (({}, (DIGEST,)), ({"with_xattrs": True}, (DIGEST, NOTE))):
        (listed,) = client.list("/asked", **options)
        read = client.read_file("/asked/f", **options)[0]
        assert client.stat("/asked/f", **options).xattrs == listed.xattrs == read.xattrs == expected


def test_read_file_returns_the_attributes_of_the_version_that_it_read(cluster, client, monkeypatch):
    client.put(b"old", "/raced", attributes=NewAttributes(xattrs=(("user.of", b"old"),)))
    with cluster.client() as reader:

        def replaced_after_stat(*arguments, **options):
            monkeypatch.undo()
            status = reader.stat(*arguments, **options)
            client.put(b"new", "/raced", overwrite=True, attributes=NewAttributes(xattrs=(("user.of", b"new"),)))
            return status

        monkeypatch.setattr(reader, "stat", replaced_after_stat)
        status, content = reader.read_file("/raced", with_xattrs=True)
    assert (status.xattrs, content) == ((("user.of", b"new"),), b"new")


def test_realpath_resolves_every_link(client):
    client.put(b"", "/real/d/f", parents=True)
    for target, link in (("real", "/first"), ("d/f", "/real/second"), ("/loop", "/loop"), ("/missing", "/dangling")):
        client.symlink(target, link)
    assert [client.realpath(path) for path in ("/first/second", "first//d/", "/")] == ["/real/d/f", "/real/d", "/"]
    with pytest.raises(LinkLoop):
        client.realpath("/loop")
    with pytest.raises(NotFound):
        client.realpath("/dangling")


def test_key_create_prints_s3_credentials_for_a_shell_and_as_json(cluster, client, tmp_path):
    def expected(name):
        (key,) = (client.keys.key_file(record).key for record in client.keys.list() if record.name == name)
        return [key.id.hex().upper(), key.secret.hex()]

    programs, options = MountPair(cluster, tmp_path), ("--path", "/", "--rights", "read")
    script = programs.dfs("key", "create", "shell", *options, "--env")
    exported = programs.shell(script + "printenv AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY", tmp_path)
    assert exported.split() == expected("shell")
    printed = json.loads(programs.dfs("key", "create", "json", *options, "--json"))
    assert [printed["access_key_id"], printed["secret_access_key"]] == expected("json")

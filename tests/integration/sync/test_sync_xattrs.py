"""`dfs sync -X` and `-A` where rsync is no reference: S3 metadata, access keys, refusals and the note on omissions."""

import errno
import hashlib
import os
import shutil
import struct
from pathlib import Path

import pytest
from click.testing import CliRunner

from dfs.cli.context import Cli
from dfs.cli.group import cli
from dfs.client.object_metadata import portable
from dfs.client.object_metadata.record import Metadata, metadata_of
from dfs.errors import NoQuorum
from dfs.net.parts import BUCKET_XATTRS, PORTABLE_XATTR
from dfs.rules import acl
from dfs.sync.attributes import Preserve
from dfs.sync.omissions import Omissions
from dfs.sync.patterns import Rules
from tests.support.credentials import client_with_key
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

HEADERS = (("content-type", "text/csv"),)
STORED = Metadata(4, hashlib.md5(b"data", usedforsecurity=False).digest(), HEADERS)
VALUE = portable.encode(portable.Portable(4, STORED.etag_text(), headers=dict(HEADERS)))
ENTRIES = (acl.OWNER, 6, -1), (acl.USER, 4, 7), (acl.OWNING_GROUP, 4, -1), (acl.MASK, 4, -1), (acl.OTHERS, 4, -1)
ACL = acl.VERSION + b"".join(struct.pack("<HHi", *entry) for entry in ENTRIES)


@pytest.fixture(scope="module")
def shared_client(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as cluster, cluster.client() as client:
        yield client


@pytest.fixture
def client(shared_client, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("dfs.config.SYSTEM_CONFIG", tmp_path / "no-cluster.ini")
    for entry in list(shared_client.list("/")):
        shared_client.delete(f"/{entry.path}", recursive=True, skip_trash=True)
    return shared_client


def sync(client, arguments, code=0):
    result = CliRunner().invoke(cli, ["sync", *arguments.split()], obj=Cli(client=client), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


def write(name, xattrs, content=b"data"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content)
    for xattr, value in xattrs.items():
        os.setxattr(name, xattr, value)


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize(
    ("xattrs", "flags", "note"),
    [
        ({}, "-a", ""),
        ({PORTABLE_XATTR: VALUE}, "-aA", "S3 metadata (content types, headers and tags); add -X"),
        ({"user.a": b"", acl.ACCESS: ACL}, "-r", "extended attributes and ACLs; add -XA"),
        ({"user.a": b"", acl.ACCESS: ACL}, "-nX", "ACLs; add -A"),
        ({"user.a": b"", acl.ACCESS: ACL}, "-XA", ""),
        ({"user.a": b""}, "-q", ""),
        ({"user.a": b""}, "--exclude=d/*", ""),
    ],
)
def test_a_sync_says_once_what_it_omits(client, xattrs, flags, note, count):
    for number in range(count):
        write(f"local/d/{number}", xattrs)
        write(f"local/d/{number}.d/plain", {})
    sync(client, "-aXA local dfs:/complete")
    expected = f"dfs: sync: note: not copied: {note} to copy them\n" if note else ""
    assert sync(client, f"{flags} local dfs:/new").stderr == expected
    assert sync(client, f"{flags} dfs:/complete new").stderr == expected
    assert sync(client, f"{flags} dfs:/complete local").stderr == "", "nothing is copied"


def test_the_note_covers_the_top_directory(client):
    write("local/file", {})
    os.setxattr("local", "user.a", b"")
    sync(client, "-X local dfs:/complete")
    assert "add -X" in sync(client, "local dfs:/new").stderr
    assert "add -X" in sync(client, "dfs:/complete new").stderr


def test_s3_metadata_is_verified_changed_and_removed(client):
    write("local/same", {PORTABLE_XATTR: VALUE})
    write("local/edited", {PORTABLE_XATTR: VALUE}, b"DATA")
    write("local/emptied", {PORTABLE_XATTR: VALUE}, b"")
    sync(client, "-X local dfs:/b")
    assert metadata_of(client.stat("/b/same")) == STORED
    assert metadata_of(client.stat("/b/edited")) == Metadata(4, b"", HEADERS)
    assert metadata_of(client.stat("/b/emptied")).headers == HEADERS
    assert sync(client, "-nqX local dfs:/b").stdout == ""
    os.removexattr("local/same", PORTABLE_XATTR)
    os.setxattr("local/edited", PORTABLE_XATTR, VALUE.replace(b"csv", b"xml"))
    assert sync(client, "-qvX local dfs:/b").stdout == "attrs    edited\nattrs    same\n"
    assert client.listxattr("/b/same") == []
    assert metadata_of(client.stat("/b/edited")).headers == (("content-type", "text/xml"),)


def test_a_derived_file_does_not_get_the_metadata_and_a_second_sync_changes_nothing(client):
    for name in "object", "linked":
        client.put(b"data", f"/b/{name}", parents=True, attributes=STORED.attributes())
    client.link("/b/linked", "/b/link")
    sync(client, "-aHX dfs:/b local")
    assert sync(client, "-aHXnq dfs:/b local").stdout == ""
    for name in "local/derived", "local/out/object":
        write(name, {}, b"DATA")
        shutil.copystat("local/object", name)
    Path("local/object").rename("local/renamed")
    sync(client, "-aHX local dfs:/new")
    found = [metadata_of(client.stat(f"/new/{name}")).headers for name in ("renamed", "link", "derived", "out/object")]
    assert found == [HEADERS, HEADERS, (), ()]
    assert sync(client, "-aHXnq local dfs:/new").stdout == ""


def test_invalid_metadata_fails_only_itself(client):
    write("local/bad", {PORTABLE_XATTR: VALUE.replace(b"content-type", b"set-cookie"), "user.a": b"1"})
    write("local/good", {PORTABLE_XATTR: VALUE})
    assert "'local/bad'" in sync(client, "-aX local dfs:/b", code=1).stderr
    assert client.listxattr("/b/bad") == ["user.a"]
    assert metadata_of(client.stat("/b/good")) == STORED


def test_an_attribute_that_the_disk_refuses_is_a_failure(client, monkeypatch):
    client.put(b"data", "/b/file", parents=True, attributes=STORED.attributes())
    client.setxattr("/b/file", "user.big", bytes(9000))
    setxattr = os.setxattr

    def set_if_small(path, name, value, **options):  # as ext4 does
        if len(value) > 4096:
            raise OSError(errno.ENOSPC, "No space left on device")
        setxattr(path, name, value, **options)

    monkeypatch.setattr(os, "setxattr", set_if_small)
    assert "'user.big' of 'local/file'" in sync(client, "-aX dfs:/b local", code=1).stderr
    assert portable.decode(os.getxattr("local/file", PORTABLE_XATTR)).headers == dict(HEADERS)


def test_bucket_settings_are_neither_copied_nor_removed(client):
    client.make_directory("/b")
    client.setxattr("/b", BUCKET_XATTRS + "policy", b"public")
    sync(client, "-aX dfs:/b local")
    sync(client, "-aX local dfs:/b")
    assert (os.listxattr("local"), client.listxattr("/b")) == ([], [BUCKET_XATTRS + "policy"])


def test_an_attribute_does_not_reach_a_backup_made_of_hard_links(client):
    write("local/file", {"user.a": b"old"})
    sync(client, "-aX local dfs:/b")
    client.link("/b/file", "/backup")
    os.setxattr("local/file", "user.a", b"new")
    sync(client, "-aX local dfs:/b")
    assert [client.getxattr(path, "user.a") for path in ("/b/file", "/backup")] == [b"new", b"old"]


def test_a_key_that_can_only_add_stores_everything_at_creation(client, monkeypatch):
    client.make_directory("/adder")
    write("local/d/object", {PORTABLE_XATTR: VALUE, "user.a": b"1", acl.ACCESS: ACL})
    write("local/d/plain", {})
    os.setxattr("local/d", acl.DEFAULT, ACL)
    with client_with_key(client, "adder", "read,list,append") as adder:
        assert sync(adder, "-aXA local dfs:/adder/new").stderr == ""
        assert metadata_of(client.stat("/adder/new/d/object")) == STORED
        assert sync(client, "-nqXA local dfs:/adder/new").stdout == ""
        verify = portable.verify

        def verify_and_change(*arguments):
            verified = verify(*arguments)
            Path("local/d/object").write_bytes(b"DATA")
            return verified

        monkeypatch.setattr(portable, "verify", verify_and_change)
        assert "changed while it was read" in sync(adder, "-aX local dfs:/adder/raced", code=1).stderr
        assert not client.exists("/adder/raced/d/object")


def test_an_ordinary_attribute_with_the_name_of_the_s3_metadata_is_copied(client):
    client.put(b"data", "/b/file", parents=True)
    client.setxattr("/b/file", PORTABLE_XATTR, b"mine")
    sync(client, "-X dfs:/b local")
    sync(client, "-X local dfs:/copy")
    client.make_directory("/added")
    with client_with_key(client, "added", "read,list,append") as adder:
        sync(adder, "-X local dfs:/added")
    assert [client.getxattr(f"/{name}/file", PORTABLE_XATTR) for name in ("copy", "added")] == [b"mine"] * 2
    os.removexattr("local/file", PORTABLE_XATTR)
    sync(client, "-X local dfs:/copy")
    assert client.listxattr("/copy/file") == []


def test_an_outage_ends_the_search_for_omissions(client, monkeypatch):
    omissions, asked = Omissions(Preserve()), []
    for number in range(9):
        omissions.add_remote(f"{number}/file")

    def time_out(path, **_):
        asked.append(path)
        raise NoQuorum("no leader")

    monkeypatch.setattr(client, "listxattr", time_out)
    for survey in omissions.surveys(client, "/b", Rules()):
        survey()
    assert asked == ["/b"]

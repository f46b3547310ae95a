"""Modes, owners, times, symlinks, extended attributes and holes through the `os`-style library calls."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.client import DfsClient
from dfs.errors import AlreadyExists, Conflict, InvalidArgument, LinkLoop, NoAttribute, NotFound, Unsupported
from dfs.net.blocking.channel import Channel
from dfs.net.messages import Locate
from dfs.net.parts import NewAttributes
from dfs.rules.checksum import crc32c
from dfs.runtime.clock import Deadline
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("attributes")) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: MemoryCluster, request: pytest.FixtureRequest) -> Iterator[DfsClient]:
    with cluster.client() as client:
        yield client


def test_os_style_calls_accept_the_same_arguments(client: DfsClient) -> None:
    made = client.put(b"text", "/os/file", parents=True)
    assert (made.mode, made.uid, made.gid) == (0o100644, os.getuid(), os.getgid())
    assert client.stat("/os").uid == os.getuid(), "implicit parents belong to the caller"
    client.chown("/os/file", 7, -1)
    client.chmod("/os/file", 0o2750)
    client.utime("/os/file", ns=(0, 1_234_567_890_123_456_789))
    status = client.stat("/os/file")
    assert (stat.filemode(status.mode), status.uid, status.gid) == ("-rwxr-s---", 7, os.getgid())
    assert (status.mtime_us, status.mtime_ms) == (1_234_567_890_123_456, 1_234_567_890_123)
    assert status.ctime_us > made.ctime_us
    client.utime("/os/file", (0, 5.5))
    assert client.stat("/os/file").mtime_us == 5_500_000
    client.utime("/os/file")
    assert client.stat("/os/file").mtime_us > status.ctime_us
    (listed,) = client.list("/os")
    assert listed.mode == status.mode


def test_new_files_belong_to_the_caller_for_every_write_method(
    client: DfsClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, number in (("user_id", 1234), ("effective_user_id", 1234), ("group_id", 77)):
        monkeypatch.setattr(f"dfs.system.users.{name}", lambda number=number: number)
    (tmp_path / "local").write_bytes(b"1")
    client.put(b"1", "/his/put", parents=True)
    client.put_many({"/his/bytes": b"1", "/his/file": tmp_path / "local"})
    client.put_many({"/his/timed": tmp_path / "local"}, keeps_time=True)
    for mode in "wa":
        with client.open(f"/his/{mode}", f"{mode}b") as file:
            file.write(b"1")
    with client.transaction() as together:
        together.put(b"1", "/his/together")
    client.append(b"1", "/his/appended")
    client.append_record("/his/record", b"1")
    client.touch("/his/touched")
    client.make_directory("/his/directory")
    found = {status.path: (status.uid, status.gid) for status in client.list("/his")}
    assert found == dict.fromkeys(found, (1234, 77))
    assert len(found) == 11


@pytest.mark.parametrize("name", ["user.\udcff", b"user.\xff"])
def test_attribute_name_that_is_not_unicode_is_refused(client: DfsClient, name) -> None:
    for call, value in (client.setxattr, [b"v"]), (client.getxattr, []), (client.removexattr, []):
        with pytest.raises(InvalidArgument, match="decode_name"):
            call("/", name, *value)


def test_extended_attributes_follow_the_file(client: DfsClient) -> None:
    client.put(b"", "/x/f", parents=True, attributes=NewAttributes(xattrs=(("user.etag", b"1"),)))
    client.setxattr("/x/f", "user.a", b"\0\xff")
    with pytest.raises(AlreadyExists):
        client.setxattr("/x/f", "user.a", b"", os.XATTR_CREATE)
    with pytest.raises(NoAttribute):
        client.setxattr("/x/f", "user.b", b"", os.XATTR_REPLACE)
    client.snapshots.create("/x", "s")
    client.removexattr("/x/f", "user.a")
    assert client.listxattr("/x/f") == ["user.etag"]
    assert client.getxattr("/x/.snapshot/s/f", "user.a") == b"\0\xff"
    client.copy("/x/.snapshot/s/f", "/x/copy")
    client.rename("/x/copy", "/x/moved")
    client.delete("/x/moved")
    client.undelete("/x/moved")
    assert client.listxattr("/x/moved") == ["user.a", "user.etag"]
    with pytest.raises(NoAttribute):
        client.getxattr("/x/f", "user.a")


def test_reads_and_appends_follow_symlinks(client: DfsClient) -> None:
    client.put(b"text", "/l/real/file", parents=True)
    client.symlink("real", "/l/link")
    client.symlink("../link/file", "/l/real/round")
    assert b"".join(client.read("/l/link/round")) == b"text"
    assert (client.stat("/l/link/round").path, client.stat("/l/link/round").size) == ("/l/link/round", 4)
    assert (client.readlink("/l/real/round"), client.lstat("/l/real/round").size) == ("../link/file", 12)
    client.append(b" more", "/l/link/round")
    with client.appender("/l/link/round") as appender:
        appender.append(b", and more").result()
    assert b"".join(client.read("/l/real/file")) == b"text more, and more"
    assert [entry.path for entry in client.list("/l/link")] == ["file", "round"]
    client.delete("/l/real/round")
    assert client.exists("/l/real/file"), "only the link was deleted"
    assert client.make_directory("/l/link", parents=True) == client.stat("/l/link")
    with pytest.raises(AlreadyExists):
        client.make_directory("/l/link")


def test_symlink_loops_and_dangling_links(client: DfsClient) -> None:
    client.symlink("/n/b", "/a")
    client.make_directory("/n")
    client.symlink("../a", "/n/b")
    with pytest.raises(LinkLoop):
        client.stat("/a")
    client.symlink("gone", "/n/dangling")
    with pytest.raises(NotFound):
        client.stat("/n/dangling")
    client.put(b"now", "/n/dangling")
    assert client.stat("/n/gone").size == 3, "POSIX: writing through a dangling link creates its target"
    with pytest.raises(InvalidArgument):
        client.readlink("/n/gone")


def test_create_file_is_exclusive_and_never_truncates(client: DfsClient) -> None:
    made = client.create_file("/lock", NewAttributes(mode=0o600))
    with pytest.raises(AlreadyExists):
        client.create_file("/lock")
    client.append(b"pid", "/lock")
    assert client.create_file("/lock", exclusive=False).size == 3
    assert stat.S_ISFIFO(client.create_file("/pipe", NewAttributes(mode=stat.S_IFIFO | 0o600)).mode)
    with pytest.raises(InvalidArgument):
        client.put(b"", "/pipe", overwrite=True)
    with pytest.raises(Conflict):
        client.set_attributes("/lock", NewAttributes(mode=0), version=made.version)
    assert client.stat("/lock").mode == 0o100600


def test_get_follows_a_symlink(client: DfsClient, tmp_path: Path) -> None:
    client.put(b"abc", "/through", attributes=NewAttributes(mode=0o755))
    client.symlink("through", "/way")
    client.get("/way", tmp_path / "there")
    assert (tmp_path / "there").read_bytes() == b"abc"


HOLED = b"begin" + bytes(300_000) + b"end" + bytes(9)


def _with_holes(client: DfsClient, path: str) -> None:
    client.put(b"begin", path, parents=True)
    client.write_at(path, 300_005, b"end")
    client.truncate(path, len(HOLED))


def test_holes_read_as_zeros_with_every_read_method(client: DfsClient, tmp_path: Path) -> None:
    _with_holes(client, "/holes/f")
    assert b"".join(client.read("/holes/f")) == HOLED
    assert b"".join(client.read("/holes/f", offset=4, length=300_002)) == HOLED[4:300_006]
    client.get("/holes/f", tmp_path / "f")
    assert (tmp_path / "f").read_bytes() == HOLED
    assert client.checksum("/holes/f").value == f"{crc32c(HOLED):08x}"
    with client.open("/holes/f") as file:
        assert file.read() == HOLED
        assert file.read_ranges([(0, 7), (300_000, 20)]) == [HOLED[:7], HOLED[300_000:]]
    (page,) = client.inspection.survey("/holes")
    assert len(page.chunks) == 2, "holes have no chunks"
    files = [file for reply in client.locate_many("/holes") for file in reply.files]
    assert files[0].is_partial, "older clients must fetch it separately, which gives them a clear error"


def test_get_preserves_holes(client: DfsClient, tmp_path: Path) -> None:
    size = 64 * 1024 * 1024
    client.put(b"begin", "/sparse/f", parents=True)
    client.truncate("/sparse/f", size)
    client.write_at("/sparse/f", size, b"end")
    client.get("/sparse/f", tmp_path / "f")
    facts = (tmp_path / "f").stat()
    assert (facts.st_size, facts.st_blocks * 512 < size // 8) == (size + 3, True)
    assert crc32c((tmp_path / "f").read_bytes()) == crc32c(b"begin" + bytes(size - 5) + b"end")


def test_metadata_only_operations_preserve_holes(client: DfsClient) -> None:
    _with_holes(client, "/moved/f")
    client.copy("/moved/f", "/moved/copy")
    client.punch_hole("/moved/copy", 2, 100)
    punched = b"be" + bytes(100) + HOLED[102:]
    assert b"".join(client.read("/moved/copy")) == punched
    client.concat("/moved/f", ["/moved/copy"])
    client.append(b"!", "/moved/f")
    client.compact("/moved/f")
    assert b"".join(client.read("/moved/f")) == HOLED + punched + b"!"


def test_client_without_hole_support_gets_unsupported(cluster: MemoryCluster, client: DfsClient) -> None:
    _with_holes(client, "/told/f")
    key, address = cluster.key, cluster.config.masters[0].address
    with Channel.connect(address, key, Deadline.after(60)) as channel, pytest.raises(Unsupported, match="sparse"):
        channel.call(Locate("/told/f"), Deadline.after(60))

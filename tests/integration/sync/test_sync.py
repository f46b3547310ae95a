"""Symbolic links and times, against an in-process cluster."""

import errno
import io
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.cli.context import Cli
from dfs.cli.transfer.runner import run_transfer
from dfs.client import DfsClient
from dfs.sync.direction import Direction, RunOptions
from dfs.sync.download import BULK_FILES_MIN, Download
from dfs.sync.local_tree import time_ms
from dfs.sync.plan import Action, Entry, PlanOptions, Step, Type
from dfs.sync.upload import Upload
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

CHUNK = 256 * 1024
PART = 2 * CHUNK
DATA = os.urandom(4 * PART + 12_345)


@pytest.fixture
def client(tmp_path: Path) -> Iterator[DfsClient]:
    directory = tmp_path / "cluster"
    directory.mkdir()
    with MemoryCluster(directory, chunk_size=CHUNK) as cluster, cluster.client() as found:
        yield found


def entry_of(path: Path) -> Entry:
    stats = path.stat()
    return Entry(Type.FILE, stats.st_size, time_ms(stats))


def sync(kind: type[Direction], client: DfsClient, directory: Path, **plan_options: Any) -> int:
    """Run one sync with `/t`; return how many files and links it sent."""
    with run_transfer(Cli(client=client), None, in_parallel=False) as run:
        direction = kind(run, directory, "/t", PlanOptions(**plan_options), RunOptions())
        direction.execute()
    assert not run.failures.count
    return run.tally.file_count


def test_links_and_times_are_copied_in_both_directions(client: DfsClient, tmp_path: Path) -> None:
    local, back = tmp_path / "here", tmp_path / "back"
    (local / "d").mkdir(parents=True)
    (local / "d" / "file").write_bytes(b"text")
    (local / "d" / "file").chmod(0o750)
    (local / "old").touch()
    os.utime(local / "old", (-5, -5))  # before 1970: the cluster keeps that as 1970
    (local / "link").symlink_to("d/file")
    (local / "nowhere").symlink_to("/no/such/é")
    assert sync(Upload, client, local) == 4
    assert sync(Upload, client, local) == 0
    assert sync(Download, client, back) == 4
    assert sync(Download, client, back) == 0
    assert (back / "link").read_bytes() == b"text"
    assert (back / "link").stat().st_mode & 0o777 == 0o750
    assert (back / "nowhere").readlink() == Path("/no/such/é")
    (local / "link").unlink()
    (local / "link").symlink_to("d")
    (local / "nowhere").unlink()
    (local / "nowhere").write_bytes(b"here")
    assert sync(Upload, client, local) == 2
    assert client.readlink("/t/link") == "d"
    assert sync(Download, client, back) == 2
    assert (back / "nowhere").read_bytes() == b"here"


@pytest.mark.parametrize("size", [PART, len(DATA)], ids=["small", "resumable"])
def test_time_is_set_only_after_fsync(
    client: DfsClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    client.put(DATA[:size], "/t/file", parents=True)
    events: list[tuple[str, int]] = []
    fsync, utime = os.fsync, os.utime

    def synced(fd: int) -> None:
        fsync(fd)
        events.append(("on disk", os.fstat(fd).st_ino))

    def timed(path: Path, **options: Any) -> None:
        utime(path, **options)
        events.append(("has its time", path.stat().st_ino))

    monkeypatch.setattr(os, "fsync", synced)
    monkeypatch.setattr(os, "utime", timed)
    assert sync(Download, client, tmp_path / "back") == 1
    inode = (tmp_path / "back" / "file").stat().st_ino
    assert [what for what, which in events if which == inode] == ["on disk", "has its time"]


def test_a_file_that_was_put_without_its_time_is_not_sent_again(client: DfsClient, tmp_path: Path) -> None:
    (tmp_path / "t").mkdir()
    file = tmp_path / "t" / "file"
    file.write_bytes(b"text")
    client.put(file, "/t/file", parents=True)
    assert sync(Upload, client, tmp_path / "t") == 0
    os.utime(file, (time.time() + 60, time.time() + 60))
    assert sync(Upload, client, tmp_path / "t") == 1, "it is newer"
    os.utime(file, (5, 5))
    assert sync(Upload, client, tmp_path / "t") == 1, "the stored time differs"
    client.write_at("/t/file", 0, b"TEXT")
    assert sync(Upload, client, tmp_path / "t") == 1, "it changed in the cluster"


def test_an_older_file_of_the_same_size_replaces_one_that_was_put_without_its_time(
    client: DfsClient, tmp_path: Path
) -> None:
    """As after `mv`, `cp -p` or `tar x`, or when the clocks of this machine and of the cluster differ."""
    (tmp_path / "t").mkdir()
    file = tmp_path / "t" / "file"
    client.put(b"text", "/t/file", parents=True)
    file.write_bytes(b"TEXT")
    os.utime(file, (5, 5))
    assert sync(Upload, client, tmp_path / "t") == 1
    assert client.read_file("/t/file")[1] == b"TEXT"


def test_a_large_file_that_grows_after_it_was_listed_arrives_whole(
    client: DfsClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put(DATA, "/t/big", parents=True)
    send = Download.send

    def grown(direction: Download, path: str, size: int) -> int:
        client.append(b"more", "/t/big")
        return send(direction, path, size)

    monkeypatch.setattr(Download, "send", grown)
    assert sync(Download, client, tmp_path / "t") == 1
    assert (tmp_path / "t" / "big").read_bytes() == DATA + b"more"


def test_nothing_is_written_through_a_link_that_cannot_be_removed(
    client: DfsClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(errno.EACCES, "no")

    client.put(b"new", "/t/folder/below/file", parents=True)
    client.put(b"new", "/t/other", parents=True)
    (tmp_path / "outside" / "below").mkdir(parents=True)
    (tmp_path / "outside" / "below" / "file").write_bytes(b"the only copy")
    (tmp_path / "t").mkdir()
    (tmp_path / "t" / "folder").symlink_to(tmp_path / "outside")
    monkeypatch.setattr(Download, "remove", refuse)
    with run_transfer(Cli(client=client), None, in_parallel=False) as run:
        direction = Download(run, tmp_path / "t", "/t", PlanOptions(deletes=True), RunOptions())
        direction.execute()
    assert run.failures.count == 1
    assert (tmp_path / "outside" / "below" / "file").read_bytes() == b"the only copy"
    assert (tmp_path / "t" / "other").read_bytes() == b"new"


def test_link_can_be_uploaded_before_its_parent_exists(client: DfsClient, tmp_path: Path) -> None:
    (tmp_path / "t" / "new" / "inner").mkdir(parents=True)
    (tmp_path / "t" / "new" / "inner" / "file").touch()
    (tmp_path / "t" / "new" / "inner" / "a link").symlink_to("file")
    assert sync(Upload, client, tmp_path / "t") == 2
    assert client.readlink("/t/new/inner/a link") == "file"


def test_file_that_concurrently_replaces_a_link_is_not_lost(client: DfsClient, tmp_path: Path) -> None:
    step = Step(Action.REPLACE, "name", Entry(Type.LINK, link="new"))  # planned while a link was there
    client.put(b"the only copy", "/t/name", parents=True)
    (tmp_path / "name").write_bytes(b"the only copy")
    with run_transfer(Cli(client=client), None, in_parallel=False) as run:
        Upload(run, tmp_path, "/t", PlanOptions(), RunOptions()).link(step)
        with pytest.raises(FileExistsError):
            Download(run, tmp_path, "/t", PlanOptions(), RunOptions()).link(step)
    assert (tmp_path / "name").read_bytes() == b"the only copy"
    client.delete("/t/name")
    (first, _) = client.list_trash()
    client.undelete("/t/name", trash_id=first.trash_id)
    assert client.read_file("/t/name")[1] == b"the only copy"


def test_large_sparse_file_stays_sparse(client: DfsClient, tmp_path: Path) -> None:
    client.put(b"begin", "/t/sparse", parents=True)
    client.truncate("/t/sparse", 16 * CHUNK)
    client.append(io.BytesIO(b"end"), "/t/sparse")
    assert sync(Download, client, tmp_path / "t") == 1
    found = tmp_path / "t" / "sparse"
    assert found.read_bytes() == b"begin" + bytes(16 * CHUNK - 5) + b"end"
    assert found.stat().st_blocks * 512 < 4 * CHUNK


def test_disk_without_owners_and_modes_is_not_synced_repeatedly(
    client: DfsClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused: list[object] = []

    def refuse(path: object, *_: object, **__: object) -> None:
        refused.append(path)
        raise PermissionError(errno.EPERM, "no")

    client.put(DATA, "/t/large", parents=True)
    client.put(b"1", "/t/small")
    monkeypatch.setattr("dfs.system.users.effective_user_id", lambda: 0)
    monkeypatch.setattr("dfs.system.users.change_owner", refuse)
    monkeypatch.setattr(os, "chmod", refuse)
    assert sync(Download, client, tmp_path / "t") == 2
    assert len(refused) == 4
    assert (tmp_path / "t" / "large").read_bytes() == DATA
    assert sync(Download, client, tmp_path / "t") == 0


def test_bulk_transfer_preserves_mode_and_time(client: DfsClient, tmp_path: Path) -> None:
    local, back = tmp_path / "here", tmp_path / "back"
    for number in range(BULK_FILES_MIN + 20):
        path = local / f"{number % 7}" / f"{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"x" * number)
        path.chmod(0o600 + number % 2 * 0o100)
    assert sync(Upload, client, local) == BULK_FILES_MIN + 20
    assert sync(Download, client, back) == BULK_FILES_MIN + 20
    for path in local.glob("*/*"):
        copy = back / path.relative_to(local)
        assert (copy.read_bytes(), copy.stat().st_mode) == (path.read_bytes(), path.stat().st_mode)
        assert entry_of(copy) == entry_of(path)
    assert sync(Upload, client, back) == 0

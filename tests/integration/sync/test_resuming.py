"""Resumable transfers of one file, against an in-process cluster."""

import fcntl
import io
import os
import stat
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dfs.client.core import core_of
from dfs.client.resume import leftovers
from dfs.client.write.upload import Upload
from dfs.errors import (
    AlreadyExists,
    Conflict,
    ConnectionFailed,
    DfsError,
    LocalFileError,
    NotEnoughServers,
    QuotaExceeded,
)
from dfs.net.parts import NewAttributes
from dfs.rules.partial_names import KEPT_S, partial_file_name, upload_name
from tests.support.doubles.local_file_system import without_unnamed_files
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs
from tests.support.resuming import CountedTransfer, interrupt, short_steps

pytestmark = pytest.mark.long

MIB = 1024 * 1024
CHUNK = 4 * MIB
DATA = os.urandom(10 * MIB + 12_345)
UPLOAD, DOWNLOAD = upload_name("big"), partial_file_name("big")


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "cluster").mkdir()
    with MemoryCluster(tmp_path / "cluster", chunk_size=CHUNK, chunk_servers=2, replication=2) as made:
        yield made


@pytest.fixture
def admin(cluster):
    with cluster.client(timeout_s=60) as made:
        made.make_directory("/d")
        yield made


@pytest.fixture(params=["secret", "key"])
def client(request, admin):
    with admin.as_key(admin.keys.create("pc", "/", "read,list,write")) if request.param == "key" else admin as made:
        yield made


@pytest.fixture
def source(tmp_path):
    (path := tmp_path / "source").write_bytes(DATA)
    return path


@pytest.fixture
def target(tmp_path):
    (tmp_path / "t").mkdir()
    return tmp_path / "t" / "big"


def names(client, directory="/d"):
    return [entry.path for entry in client.list(directory)]


def local_names(directory):
    return [path.name for path in directory.iterdir()]


def saved_size(client):
    status = client.stat(f"/d/{UPLOAD}/{DOWNLOAD}")
    return status.size - status.hole_size


def change_in_place(path, offset):
    """Change one byte, and keep the size and the time."""
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(bytes([DATA[offset] ^ 1]))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


# --- uploads


@pytest.mark.guarantee("An interrupted transfer resumes")
@pytest.mark.guarantee("A put is atomic")
def test_upload_neither_sends_nor_reads_what_is_saved(client, source, monkeypatch):
    client.put(b"old", "/d/big")
    interrupt(client, "upload", source, "/d/big", after=6 * MIB)
    assert client.read_file("/d/big")[1] == b"old"
    saved, transfer = saved_size(client), CountedTransfer(client)
    assert saved >= 4 * MIB
    with monkeypatch.context() as patch:
        patch.setattr(core_of(client).reader, "read", lambda *_, **__: pytest.fail("read the saved data"))
        transfer.upload(source, "/d/big")
    assert (transfer.saved, transfer.moved) == (saved, len(DATA) - saved)
    assert (names(client), client.read_file("/d/big")[1]) == (["big"], DATA)
    assert not list(client.list_trash())


def test_fast_transfers_are_ordinary_ones(admin, source, target, monkeypatch):
    monkeypatch.setattr("dfs.client.write.pace.STEP_S", 3600.0)
    monkeypatch.setattr(admin, "make_directory", lambda *_, **__: pytest.fail("made a partial file"))
    monkeypatch.setattr(leftovers, "record", lambda _: pytest.fail("made a partial file"))
    Dfs(admin)("put", str(source), "/d/big")
    Dfs(admin)("get", "/d/big", str(target))
    assert (admin.stat("/d/big").extent_count, target.read_bytes()) == (3, DATA)


def test_slow_stream_is_stored_in_short_chunks(admin):
    with short_steps():
        status = admin.put(io.BufferedReader(io.BytesIO(DATA)), "/d/big")
    assert (status.extent_count, admin.read_file("/d/big")[1]) == (11, DATA)


@pytest.mark.parametrize("change", ["same size and time", "shorter", "longer", "small"])
def test_upload_of_a_changed_source_equals_the_new_one(admin, source, change):
    interrupt(admin, "upload", source, "/d/big", after=6 * MIB)
    if change == "same size and time":
        change_in_place(source, 100)
    else:
        source.write_bytes({"shorter": DATA[: 2 * MIB], "longer": DATA + b"more", "small": b"small"}[change])
    CountedTransfer(admin).upload(source, "/d/big")
    assert admin.read_file("/d/big")[1] == source.read_bytes()
    assert change == "small" or names(admin) == ["big"]


def test_source_that_changes_during_the_upload_leaves_nothing(admin, source):
    with pytest.raises(Conflict, match="changed while it was read"):
        CountedTransfer(admin, lambda moved: moved > 5 * MIB and os.utime(source, (5, 5))).upload(source, "/d/big")
    assert names(admin) == []


@pytest.mark.guarantee("An ETag ends with its content")
@pytest.mark.parametrize("attributes", [None, NewAttributes(0o640, mtime_us=-5_000_000, mtime_rest_ns=7)])
def test_resumed_upload_changes_the_target_as_a_put_does(client, source, attributes):
    def state(path):
        status = client.stat(path, with_xattrs=True)
        time_ns = status.mtime_ns if attributes else None
        return status.inode == inodes[path], status.mode, status.uid, status.xattrs, status.replication, time_ns

    old = NewAttributes(0o600, 12, 34, xattrs=(("system.dfs.content.etag", b"old"), ("user.note", b"kept")))
    inodes = {path: client.put(b"old", path, attributes=old).inode for path in ("/d/big", "/d/plain")}
    client.symlink("d", "/link")
    interrupt(client, "upload", source, "/link/big", after=3 * MIB, replication=1)
    assert stat.S_IMODE(client.stat(f"/d/{UPLOAD}/{DOWNLOAD}").mode) == 0o600
    (transfer := CountedTransfer(client)).upload(source, "/link/big", attributes=attributes, replication=1)
    client.put(source, "/d/plain", overwrite=True, attributes=attributes, replication=1)
    assert transfer.saved
    assert state("/d/big") == state("/d/plain")


def test_saved_data_is_private_until_it_is_published(admin, source, target):
    source.chmod(0o644)
    interrupt(admin, "upload", source, "/d/big", after=3 * MIB)
    assert [stat.S_IMODE(status.mode) for _, status in admin.walk("/d")] == [0o700, 0o600]
    CountedTransfer(admin).upload(source, "/d/big")
    assert stat.S_IMODE(admin.stat("/d/big").mode) == 0o644
    interrupt(admin, "download", "/d/big", target, after=3 * MIB)
    assert stat.S_IMODE(target.with_name(DOWNLOAD).stat().st_mode) == 0o600
    CountedTransfer(admin).download("/d/big", target)
    assert stat.S_IMODE(target.stat().st_mode) == 0o644


def test_sync_with_delete_keeps_the_saved_data_of_an_excluded_file(admin, source, target):
    interrupt(admin, "upload", source.rename(target), "/d/big", after=3 * MIB)
    target.with_name("small").touch()
    Dfs(admin)("sync", "--delete", "--exclude", "big", str(target.parent), "dfs:/d")
    assert names(admin) == [UPLOAD, "small"]


def test_sync_with_delete_frees_the_quota_of_a_renamed_source(admin, source, target):
    admin.quotas.set("/d", stored_size=2 * len(DATA))
    interrupt(admin, "upload", source, "/d/old name", after=6 * MIB)
    source.rename(target)
    Dfs(admin)("sync", "--delete", str(target.parent), "dfs:/d")
    assert names(admin) == ["big"]


def test_key_resumes_below_its_root(admin, source):
    with admin.as_key(admin.keys.create("pc", "/d", "read,list,write")) as client:
        interrupt(client, "upload", source, "/d/new/big", after=3 * MIB)
        (transfer := CountedTransfer(client)).upload(source, "/d/new/big")
    assert transfer.saved
    assert (names(admin, "/d/new"), admin.read_file("/d/new/big")[1]) == (["big"], DATA)


def test_upload_writes_through_a_symbolic_link(admin, source):
    admin.put(b"old", "/d/real")
    admin.symlink("real", "/d/big")
    CountedTransfer(admin).upload(source, "/d/big")
    assert (admin.readlink("/d/big"), admin.read_file("/d/real")[1]) == ("real", DATA)


def test_target_that_appears_meanwhile_is_not_replaced_and_the_saved_data_stays(admin, source):
    def create(moved):
        if moved == len(DATA):
            admin.put(b"another's", "/d/big", overwrite=True)

    with pytest.raises(AlreadyExists):
        CountedTransfer(admin, create).upload(source, "/d/big", overwrite=False)
    assert admin.read_file("/d/big")[1] == b"another's"
    (transfer := CountedTransfer(admin)).upload(source, "/d/big")
    assert (transfer.moved, admin.read_file("/d/big")[1]) == (0, DATA)


@pytest.mark.parametrize("rights", ["read,list,append", "list,write"])
def test_key_that_could_not_resume_leaves_nothing_and_still_uploads(admin, source, rights):
    with admin.as_key(admin.keys.create("pc", "/", rights)) as client:
        interrupt(client, "upload", source, "/d/big", after=6 * MIB, overwrite=False)
        assert names(admin) == []
        CountedTransfer(client).upload(source, "/d/big", overwrite=False)
    assert admin.read_file("/d/big")[1] == DATA


@pytest.mark.parametrize("quota", [{"stored_size": 3 * len(DATA)}, {"names": 2}, {"names": 3}])
def test_replacement_that_fits_its_quota_succeeds(admin, source, quota):
    admin.put(bytes(len(DATA)), "/d/big")
    admin.quotas.set("/d", **quota)
    CountedTransfer(admin).upload(source, "/d/big")
    assert (names(admin), admin.read_file("/d/big")[1]) == (["big"], DATA)


def test_resumed_upload_needs_no_more_quota_than_its_size(admin, source):
    admin.quotas.set("/d", stored_size=2 * len(DATA))
    interrupt(admin, "upload", source, "/d/big", after=6 * MIB)
    admin.punch_hole(f"/d/{UPLOAD}/{DOWNLOAD}", 0, MIB)  # as when a later stream is ahead
    saved = saved_size(admin)
    (transfer := CountedTransfer(admin)).upload(source, "/d/big", replication=2)
    assert (transfer.saved, admin.read_file("/d/big")[1]) == (saved, DATA)


@pytest.mark.guarantee("An interrupted put releases its space")
@pytest.mark.parametrize("cause", ["quota", "full"])
def test_upload_that_runs_out_of_space_frees_what_it_saved(admin, source, cause):
    def run_out(moved):
        if moved > 3 * MIB and cause == "full":
            raise NotEnoughServers("the chunk servers are full", servers_full="yes")
        if moved > 3 * MIB:
            admin.quotas.set("/d", stored_size=2 * len(DATA) - 1)

    with pytest.raises(QuotaExceeded if cause == "quota" else NotEnoughServers):
        CountedTransfer(admin, run_out).upload(source, "/d/big")
    assert names(admin) == []


def test_upload_that_expires_during_each_sleep_continues(admin, source, monkeypatch):
    finish, calls = Upload.finish, []

    def expiring(upload, *arguments, **options):
        calls.append(None)
        if len(calls) % 4 == 0:
            raise Conflict("this put has expired", given_up="yes")
        return finish(upload, *arguments, **options)

    monkeypatch.setattr(Upload, "finish", expiring)
    (transfer := CountedTransfer(admin)).upload(source, "/d/big")
    assert len(calls) > 12
    assert (transfer.saved + transfer.moved, admin.read_file("/d/big")[1]) == (len(DATA), DATA)


def test_upload_whose_partial_file_is_removed_starts_again(admin, source):
    def remove(moved):
        if moved > 5 * MIB and admin.exists(f"/d/{UPLOAD}"):
            admin.delete(f"/d/{UPLOAD}", recursive=True)

    (transfer := CountedTransfer(admin, remove)).upload(source, "/d/big")
    assert (transfer.moved, names(admin), admin.read_file("/d/big")[1]) == (len(DATA), ["big"], DATA)


def test_concurrent_uploads_to_one_target_all_succeed(admin, source, tmp_path):
    (other := tmp_path / "other").write_bytes(DATA[::-1])
    with short_steps(), ThreadPoolExecutor(3) as executor:
        list(executor.map(lambda path: CountedTransfer(admin).upload(path, "/d/big"), (source, other, source)))
    assert admin.read_file("/d/big")[1] in (DATA, DATA[::-1])


def test_sparse_file_resumes_and_stays_sparse_in_both_directions(admin, source, target):
    with source.open("wb") as file:
        file.truncate(40 * MIB)
        for number in range(1, 8):
            file.seek(number * 4 * MIB)
            file.write(DATA[: number * MIB // 4])
    holes_size = 40 * MIB - 7 * MIB
    interrupt(admin, "upload", source, "/d/big", after=holes_size + 4 * MIB)
    (up := CountedTransfer(admin)).upload(source, "/d/big")
    interrupt(admin, "download", "/d/big", target, after=20 * MIB)
    (down := CountedTransfer(admin)).download("/d/big", target)
    assert up.saved
    assert down.saved
    assert target.read_bytes() == source.read_bytes()
    assert (admin.stat("/d/big").hole_size, target.stat().st_blocks * 512 < 8 * MIB) == (holes_size, True)


# --- the comparison


def test_saved_data_is_read_if_no_server_has_digests(admin, source, monkeypatch):
    def refuse(*_):
        raise ConnectionFailed("an earlier release")

    interrupt(admin, "upload", source, "/d/big", after=6 * MIB)
    saved = saved_size(admin)
    monkeypatch.setattr("dfs.client.resume.comparison.request_digests", refuse)
    (transfer := CountedTransfer(admin)).upload(source, "/d/big")
    assert (transfer.saved, admin.read_file("/d/big")[1]) == (saved, DATA)


def test_outage_during_the_comparison_discards_nothing(cluster, admin, source, target):
    admin.put(DATA, "/other")
    interrupt(admin, "upload", source, "/d/big", after=6 * MIB)
    interrupt(admin, "download", "/other", target, after=6 * MIB)
    before = saved_size(admin), target.with_name(DOWNLOAD).read_bytes()
    for server in cluster.chunk_servers:
        server.stop()
    with cluster.client(timeout_s=0.5) as impatient:
        with pytest.raises(DfsError):
            CountedTransfer(impatient).upload(source, "/d/big")
        with pytest.raises(DfsError):
            CountedTransfer(impatient).download("/other", target)
    assert (saved_size(admin), target.with_name(DOWNLOAD).read_bytes()) == before


# --- downloads


@pytest.fixture(params=["unnamed", "named"])
def partial_file(request, admin, target, monkeypatch):
    """The leftover of an interrupted download of /d/big, on a system with or without O_TMPFILE."""
    if request.param == "named":
        without_unnamed_files(monkeypatch)
    admin.put(DATA, "/d/big", attributes=NewAttributes(0o400, mtime_us=5_000_000))
    interrupt(admin, "download", "/d/big", target, after=6 * MIB, preserve=True)
    assert local_names(target.parent) == [DOWNLOAD]
    return target.with_name(DOWNLOAD)


@pytest.mark.guarantee("An interrupted transfer resumes")
def test_download_fetches_only_what_is_missing(client, target, partial_file):
    assert stat.S_IMODE(partial_file.stat().st_mode) == 0o600
    (transfer := CountedTransfer(client)).download("/d/big", target, preserve=True)
    assert transfer.saved >= 5 * MIB
    assert transfer.saved + transfer.moved == len(DATA)
    assert (local_names(target.parent), target.read_bytes()) == (["big"], DATA)
    assert (stat.S_IMODE(target.stat().st_mode), target.stat().st_mtime) == (0o400, 5)


def test_partial_file_is_private_until_it_replaces_its_target(admin, target):
    admin.put(DATA, "/d/big")
    target.touch()
    target.chmod(0o640)
    interrupt(admin, "download", "/d/big", target, after=3 * MIB)
    assert stat.S_IMODE(target.with_name(DOWNLOAD).stat().st_mode) == 0o600
    CountedTransfer(admin).download("/d/big", target)
    assert stat.S_IMODE(target.stat().st_mode) == 0o640


def test_download_repairs_a_damaged_block(admin, target, partial_file):
    partial_file.write_bytes(DATA)
    change_in_place(partial_file, 5 * MIB)
    (transfer := CountedTransfer(admin)).download("/d/big", target)
    assert (transfer.moved, target.read_bytes()) == (MIB // 4, DATA)


@pytest.mark.parametrize("change", ["same size", "shorter", "holes"])
def test_download_of_a_changed_source_equals_the_new_one(admin, target, partial_file, change):
    if change == "holes":
        admin.punch_hole("/d/big", 0, 8 * MIB)
    else:
        admin.put(DATA[::-1] if change == "same size" else DATA[: 2 * MIB], "/d/big", overwrite=True)
    CountedTransfer(admin).download("/d/big", target)
    assert (local_names(target.parent), target.read_bytes()) == (["big"], admin.read_file("/d/big")[1])


@pytest.mark.parametrize("kind", ["locked", "hard link", "symbolic link", "another user's"])
def test_download_does_not_write_to_a_partial_file_that_others_can_reach(admin, target, partial_file, kind):
    other = target.with_name("other")
    if kind == "another user's":
        if os.geteuid():
            pytest.skip("only root can give a file away")
        os.chown(partial_file, 12, 34)
    elif kind == "hard link":
        os.link(partial_file, other)
    elif kind == "symbolic link":
        partial_file.rename(other)
        partial_file.symlink_to(other)
    with partial_file.open("rb") as file:
        if kind == "locked":
            fcntl.flock(file, fcntl.LOCK_EX)
        before = file.read()
        CountedTransfer(admin).download("/d/big", target)
        file.seek(0)
        assert (file.read(), target.read_bytes()) == (before, DATA)


def test_download_never_publishes_a_file_that_has_taken_the_place_of_its_own(admin, target, partial_file):
    def swap(_moved):
        partial_file.unlink()
        partial_file.write_bytes(b"of another download")

    with pytest.raises(LocalFileError, match="was removed during the download"):
        CountedTransfer(admin, swap).download("/d/big", target)
    assert (local_names(target.parent), partial_file.read_bytes()) == ([DOWNLOAD], b"of another download")


def test_any_later_transfer_removes_an_expired_download(admin, partial_file, source, monkeypatch):
    Dfs(admin)("put", str(source), "/first")
    assert partial_file.exists()
    later_s = time.time() + KEPT_S + 60
    monkeypatch.setattr(leftovers.time, "time", lambda: later_s)
    with partial_file.open("rb") as in_use:
        fcntl.flock(in_use, fcntl.LOCK_EX)
        leftovers.remove_expired()
    assert partial_file.exists()
    Dfs(admin)("put", str(source), "/second")
    assert not partial_file.exists()
    assert not list(Path.home().rglob("partial-downloads/*"))


# --- other commands


@pytest.mark.parametrize("command", ["put -r t /copy", "sync t dfs:/copy", "get -r /d copy", "sync -a dfs:/d copy"])
def test_trees_are_copied_without_unfinished_transfers(admin, source, target, command, monkeypatch):
    monkeypatch.chdir(target.parent.parent)
    admin.put(DATA, "/d/done")
    interrupt(admin, "upload", source, "/d/big", after=3 * MIB)
    interrupt(admin, "download", "/d/done", target, after=3 * MIB)
    Path("t/done").touch()
    Dfs(admin)(*command.split())
    assert (local_names(Path("copy")) if command.endswith(" copy") else names(admin, "/copy")) == ["done"]


def test_source_with_only_unfinished_uploads_counts_as_empty(admin, source, target):
    target.parent.joinpath("2020").mkdir()
    source = source.rename(target.parent / "2020" / "big")
    interrupt(admin, "upload", source, "/d/2020/big", after=3 * MIB)
    admin.put(b"part", "/d/.s3-uploads/id/00001", parents=True)
    assert "contains no files" in Dfs(admin).error("sync", "--delete", "dfs:/d", str(target.parent))
    assert source.exists()


def test_sync_with_delete_resumes_what_put_has_begun(admin, source, target, monkeypatch):
    source.rename(target)
    interrupt(admin, "upload", target, "/d/big", after=6 * MIB)
    saved, skipped = saved_size(admin), []
    monkeypatch.setattr("dfs.sync.transfer.Transfer.skip_ahead", lambda _, size: skipped.append(size))
    Dfs(admin)("sync", "--delete", str(target.parent), "dfs:/d")
    assert (sum(skipped), names(admin), admin.read_file("/d/big")[1]) == (saved, ["big"], DATA)

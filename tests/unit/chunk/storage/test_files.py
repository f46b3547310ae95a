"""Tests for FileStore with plain replica files: crashes, corruption, disk failures and operator mistakes."""

import errno
import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dfs.chunk.storage import writeback
from dfs.chunk.storage.identity import NEW_DISK_FILE
from dfs.chunk.storage.layout import file_size
from dfs.chunk.storage.replica_index import INDEX_FILE
from dfs.chunk.storage.replicas import Space
from dfs.chunk.storage.store import FileStore
from dfs.errors import ChunkCorrupt, ChunkNotFound, ConfigError, DiskFailed, DiskFull, Overloaded
from dfs.rules.checksum import BLOCK_SIZE, block_checksums
from dfs.rules.ids import id_text, new_chunk_handle
from dfs.testing.replicas import DATA, content, flip, path_of, put, quarantined

SHORT_ID = b'{"format":1,"cluster":"test","server_id":"ab","data_dirs":[]}'


@pytest.fixture(autouse=True)
def no_syncing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip fsync for speed; durability is not under test."""
    monkeypatch.setattr(os, "fsync", lambda _fd: None)


def roomy(path: Path) -> Space:
    return Space(10**9, 10**9)


@contextmanager
def opened(
    *paths: Path, cluster: str = "test", reserve: int = 0, probe: Callable[[Path], Space] = roomy, fd_cache_max: int = 8
) -> Iterator[FileStore]:
    store = FileStore(
        paths, cluster, disk_reserve=reserve, fsync=False, probe=probe, fd_cache_max=fd_cache_max, volume_chunk_max=0
    )
    try:
        yield store
    finally:
        store.close()


# --- restarts and crashes ---------------------------------------------------------------------------


def test_restart_finds_all_replicas_and_the_same_server_id(tmp_path: Path) -> None:
    disks = [tmp_path / "a", tmp_path / "b"]
    with opened(*disks) as store:
        server_id = store.server_id
        replicas = {replica.handle: replica for replica in [put(store, os.urandom(100 + n)) for n in range(20)]}
    with opened(*disks) as store:
        assert store.server_id == server_id
        assert store.handles() == sorted(replicas)
        for handle, replica in replicas.items():
            found = store.replica(handle)
            assert found is not None
            assert (found.length, found.crc) == (replica.length, replica.crc)
            assert store.verify(handle)
        assert len(store.changes) == 0


def test_startup_without_an_index_reads_only_footers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path / "a") as store:
        for _ in range(3):
            put(store, bytes(2_000_000))
    (tmp_path / "a" / INDEX_FILE).unlink()
    read, pread = [], os.pread

    def counted(fd: int, size: int, offset: int) -> bytes:
        read.append(size)
        return pread(fd, size, offset)

    monkeypatch.setattr(os, "pread", counted)
    with opened(tmp_path / "a") as store:
        assert len(store.handles()) == 3
    assert sum(read) < 3 * 1000, "only the checksum list and trailer of each file"


@pytest.mark.guarantee("A crash needs no manual repair")
def test_startup_removes_the_temporary_file_of_a_killed_write(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as store:
        writer = store.create(new_chunk_handle())
        writer.write(memoryview(DATA), block_checksums(DATA))
        assert len(list((tmp_path / "a" / "tmp").iterdir())) == 1
    with opened(tmp_path / "a") as store:
        assert list((tmp_path / "a" / "tmp").iterdir()) == []
        assert store.handles() == []


def test_file_is_fsynced_before_rename_and_directory_after(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str] = []
    rename = Path.rename

    def renamed(path: Path, target: Path) -> Path:
        steps.append("rename")
        return rename(path, target)

    store = FileStore([tmp_path / "a"], "test", disk_reserve=0, fsync=True, volume_chunk_max=0)
    try:
        monkeypatch.setattr(os, "fdatasync", lambda fd: steps.append(f"sync {os.fstat(fd).st_size}"))
        monkeypatch.setattr(os, "fsync", lambda fd: steps.append(Path(f"/proc/self/fd/{fd}").readlink().name))
        monkeypatch.setattr(Path, "rename", renamed)
        handle = put(store).handle
        assert steps == [f"sync {file_size(len(DATA))}", "rename", id_text(handle)[:2]]
    finally:
        store.close()


@pytest.mark.parametrize("kept", [0, 1, 43, 44, 45, BLOCK_SIZE, len(DATA), len(DATA) + 12, len(DATA) + 55])
def test_truncated_file_is_quarantined_at_startup(tmp_path: Path, kept: int) -> None:
    with opened(tmp_path / "a") as store:
        good, bad = put(store).handle, put(store).handle
    os.truncate(path_of(tmp_path / "a", bad), kept)
    with opened(tmp_path / "a") as store:
        assert store.handles() == [good]
        assert quarantined(tmp_path / "a") == [f"{id_text(bad)}.0"]
        with pytest.raises(ChunkCorrupt, match="is damaged"):
            store.open(bad)


@pytest.mark.parametrize("from_end", [1, 5, 30, 44, 45, 56], ids=lambda value: f"byte -{value}")
def test_flipped_bit_in_list_or_trailer_is_found_by_a_start_without_an_index(tmp_path: Path, from_end: int) -> None:
    with opened(tmp_path / "a") as store:
        bad = put(store).handle
    flip(path_of(tmp_path / "a", bad), file_size(len(DATA)) - from_end)
    (tmp_path / "a" / INDEX_FILE).unlink()
    with opened(tmp_path / "a") as store:
        assert store.handles() == []
        assert len(quarantined(tmp_path / "a")) == 1


@pytest.mark.parametrize("offset", [0, BLOCK_SIZE, len(DATA) - 1])
def test_flipped_bit_in_the_data_is_found_by_verify_and_quarantined(tmp_path: Path, offset: int) -> None:
    with opened(tmp_path / "a") as store:
        bad = put(store).handle
        store.changes.acknowledge(store.changes.batch(10))
        flip(path_of(tmp_path / "a", bad), offset)
        assert not store.verify(bad)
        assert store.replica(bad) is None
        assert store.changes.batch(10).removed == (bad,)
        assert quarantined(tmp_path / "a") == [f"{id_text(bad)}.0"]
    with opened(tmp_path / "a") as store:
        assert store.handles() == []


def test_trailer_corrupted_at_runtime_is_detected_on_open(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as store:
        bad = put(store).handle
        flip(path_of(tmp_path / "a", bad), file_size(len(DATA)) - 3)
        with pytest.raises(ChunkCorrupt) as caught:
            store.open(bad)
        assert caught.value.details == {"handle": id_text(bad), "server": id_text(store.server_id)}
        assert store.handles() == []


def test_misnamed_and_unrecognized_files_are_quarantined(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as store:
        good = put(store).handle
    other = new_chunk_handle()
    path_of(tmp_path / "a", other).write_bytes(path_of(tmp_path / "a", good).read_bytes())
    (tmp_path / "a" / "chunks" / "00" / "README").write_text("not a chunk")
    misplaced = tmp_path / "a" / "chunks" / f"{(good[0] + 1) % 256:02x}" / id_text(good)
    misplaced.write_bytes(path_of(tmp_path / "a", good).read_bytes())
    (tmp_path / "a" / "chunks" / "01" / "link").symlink_to("/etc/passwd")
    with opened(tmp_path / "a") as store:
        assert store.handles() == [good]
        assert quarantined(tmp_path / "a") == sorted(
            ["README.0", "link.0", f"{id_text(good)}.0", f"{id_text(other)}.0"]
        )


def test_same_chunk_on_two_disks_is_kept_once(tmp_path: Path) -> None:
    disks = [tmp_path / "a", tmp_path / "b"]
    with opened(*disks) as store:
        handle = put(store).handle
    home = next(disk for disk in disks if path_of(disk, handle).exists())
    other = next(disk for disk in disks if disk != home)
    path_of(other, handle).write_bytes(path_of(home, handle).read_bytes())
    with opened(*disks) as store:
        assert store.handles() == [handle]
        assert content(store, handle) == DATA
        assert path_of(home, handle).exists() != path_of(other, handle).exists()
        assert sum(report.chunk_count for report in store.disks()) == 1


def test_file_that_vanished_is_reported_and_not_served(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as store:
        handle = put(store).handle
        store.changes.acknowledge(store.changes.batch(10))
        path_of(tmp_path / "a", handle).unlink()
        with pytest.raises(ChunkNotFound):
            store.open(handle)
        assert store.changes.batch(10).removed == (handle,)


def test_few_descriptors_serve_many_replicas(tmp_path: Path) -> None:
    with opened(tmp_path / "a", fd_cache_max=2) as store:
        replicas = [(put(store, data), data) for data in (os.urandom(50) for _ in range(10))]
        with store.open(replicas[0][0].handle) as first:
            for replica, data in replicas * 2:
                assert content(store, replica.handle) == data
            assert os.pread(first.fd, 50, 0) == replicas[0][1]  # evicted, but still open for its reader
        kept = [link for link in Path("/proc/self/fd").iterdir() if str(tmp_path / "a" / "chunks") in target(link)]
        assert len(kept) <= 2


def target(link: Path) -> str:
    try:
        return str(link.readlink())
    except OSError:
        return ""


# --- full and failing disks -------------------------------------------------------------------------


def test_reserve_is_kept_and_a_full_disk_refuses(tmp_path: Path) -> None:
    with opened(tmp_path / "a", reserve=1000, probe=lambda _: Space(10_000, 999)) as store:
        with pytest.raises(DiskFull):
            put(store)
        assert store.disks()[0].state == "full"
        assert store.space() == Space(10_000, 0)
        assert list((tmp_path / "a" / "tmp").iterdir()) == []


def test_disk_filling_mid_write_discards_the_chunk(tmp_path: Path) -> None:
    free = [10**6]
    with opened(tmp_path / "a", reserve=1000, probe=lambda _: Space(10**6, free[0])) as store:
        writer = store.create(new_chunk_handle())
        writer.write(memoryview(bytes(BLOCK_SIZE)), block_checksums(bytes(BLOCK_SIZE)))
        free[0] = 1500
        with pytest.raises(DiskFull):
            writer.write(memoryview(bytes(BLOCK_SIZE)), block_checksums(bytes(BLOCK_SIZE)))
        writer.discard()
        assert list((tmp_path / "a" / "tmp").iterdir()) == []


def test_new_replicas_go_to_the_disk_with_most_free_space(tmp_path: Path) -> None:
    free = {"a": 1000_000, "b": 5000_000}
    with opened(tmp_path / "a", tmp_path / "b", probe=lambda path: Space(10**7, free[path.name])) as store:
        handle = put(store).handle
        assert path_of(tmp_path / "b", handle).exists()
        free["b"] = 0
        handle = put(store).handle
        assert path_of(tmp_path / "a", handle).exists()


def test_disk_report_names_the_device(tmp_path: Path) -> None:
    with opened(tmp_path / "a"):
        pass
    with opened(tmp_path / "a", tmp_path / "unmounted") as store:
        assert [report.device for report in store.disks()] == [tmp_path.stat().st_dev, 0]


def test_parallel_writes_use_all_disks(tmp_path: Path) -> None:
    disks = [tmp_path / "a", tmp_path / "b", tmp_path / "c"]
    with opened(*disks) as store:
        writers = [store.create(new_chunk_handle()) for _ in range(6)]
        assert [len(list((disk / "tmp").iterdir())) for disk in disks] == [2, 2, 2]
        for writer in writers:
            writer.discard()


def failing(error_number: int) -> Callable[..., int]:
    def fail(*args: object) -> int:
        raise OSError(error_number, os.strerror(error_number))

    return fail


def test_enospc_marks_the_disk_full_and_leaves_no_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path / "a") as store:
        with monkeypatch.context() as patched:
            patched.setattr(os, "pwrite", failing(errno.ENOSPC))
            with pytest.raises(DiskFull):
                put(store)
        assert list((tmp_path / "a" / "tmp").iterdir()) == []
        assert store.disks()[0].state == "full"  # for FULL_RETRY_S, regardless of the free space
        with pytest.raises(DiskFull):
            put(store)


def test_io_error_fails_only_the_affected_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free = {"a": 5000_000, "b": 1000_000}
    with opened(tmp_path / "a", tmp_path / "b", probe=lambda path: Space(10**7, free[path.name])) as store:
        lost = put(store).handle
        free["a"] = 100_000_000
        with monkeypatch.context() as patched:
            patched.setattr(os, "pwrite", failing(errno.EIO))
            with pytest.raises(DiskFailed):
                put(store)
        assert [report.state for report in store.disks()] == ["failed", "ok"]
        assert store.handles() == []
        assert lost in store.changes.batch(10).removed
        kept = put(store).handle
        assert path_of(tmp_path / "b", kept).exists()
        assert store.space() == Space(10**7, 1000_000)


def test_error_during_verify_fails_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path / "a") as store:
        handle = put(store).handle
        monkeypatch.setattr(os, "preadv", failing(errno.ENODEV))
        with pytest.raises(DiskFailed):
            store.verify(handle)
        assert store.disks()[0].state == "failed"
        with pytest.raises(DiskFailed):
            store.create(new_chunk_handle())


def test_descriptor_exhaustion_does_not_fail_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path / "a") as store:
        with monkeypatch.context() as patched:
            patched.setattr(os, "open", failing(errno.EMFILE))
            with pytest.raises(Overloaded):
                store.create(new_chunk_handle())
        assert store.disks()[0].state == "ok"
        put(store)


def test_directory_that_vanishes_while_running_fails_its_disk(tmp_path: Path) -> None:
    with opened(tmp_path / "a", tmp_path / "b") as store:
        (tmp_path / "a").rename(tmp_path / "elsewhere")
        assert [report.state for report in store.disks()] == ["failed", "ok"]
        (tmp_path / "b").rename(tmp_path / "elsewhere too")
        (tmp_path / "b").mkdir()
        assert [report.state for report in store.disks()] == ["failed", "failed"]


# --- directory ownership -- ----------------------------------------------------------------------------


def test_two_daemons_never_share_a_directory(tmp_path: Path) -> None:
    with opened(tmp_path / "a"):
        with pytest.raises(ConfigError, match=rf"in use by another chunk server \(pid {os.getpid()}\)"):
            FileStore([tmp_path / "a"], "test", disk_reserve=0)
        with pytest.raises(ConfigError):
            FileStore([tmp_path / "b", tmp_path / "a"], "test", disk_reserve=0)
    with opened(tmp_path / "a") as store:
        put(store)


def test_directory_of_another_cluster_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path / "a"):
        pass
    with pytest.raises(ConfigError, match="belongs to cluster 'test'"):
        FileStore([tmp_path / "a"], "other", disk_reserve=0)
    with opened(tmp_path / "a"):
        pass  # the failed startup released the lock


def test_directories_of_two_servers_are_refused_together(tmp_path: Path) -> None:
    for name in "ab":
        with opened(tmp_path / name):
            pass
    with pytest.raises(ConfigError, match="check which disk is mounted where"):
        FileStore([tmp_path / "a", tmp_path / "b"], "test", disk_reserve=0)


def test_directory_of_a_newer_format_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path / "a"):
        pass
    identity = json.loads((tmp_path / "a" / "server.json").read_text())
    (tmp_path / "a" / "server.json").write_text(json.dumps({"format": 2, "new": identity}))
    with pytest.raises(ConfigError, match="format 2"):
        FileStore([tmp_path / "a"], "test", disk_reserve=0)


def test_directory_with_foreign_content_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "thesis.tex").write_text("precious")
    with pytest.raises(ConfigError, match=r"thesis\.tex"):
        FileStore([tmp_path / "a"], "test", disk_reserve=0)
    assert [path.name for path in (tmp_path / "a").iterdir()] == ["thesis.tex"]


def test_missing_disk_is_reported_failed_and_the_others_serve(tmp_path: Path) -> None:
    disks = [tmp_path / "a", tmp_path / "b"]
    with opened(*disks) as store:
        server_id = store.server_id
    disks[1].rename(tmp_path / "unmounted")
    with opened(*disks) as store:
        assert store.server_id == server_id
        assert [report.state for report in store.disks()] == ["ok", "failed"]
        assert "mount its disk" in store.disks()[1].reason
        put(store)
    assert not disks[1].exists()


def test_empty_mount_point_is_not_mistaken_for_a_new_disk(tmp_path: Path) -> None:
    disks = [tmp_path / "a", tmp_path / "b"]
    with opened(*disks):
        pass
    disks[1].rename(tmp_path / "unmounted")
    disks[1].mkdir()
    with opened(*disks) as store:
        assert [report.state for report in store.disks()] == ["ok", "failed"]
    (disks[1] / NEW_DISK_FILE).touch()
    with opened(*disks) as store:
        assert [report.state for report in store.disks()] == ["ok", "ok"]
    assert not (disks[1] / NEW_DISK_FILE).exists()


def test_added_empty_disk_joins_the_server(tmp_path: Path) -> None:
    with opened(tmp_path / "a") as store:
        server_id = store.server_id
    (tmp_path / "b").mkdir()
    with opened(tmp_path / "a", tmp_path / "b") as store:
        assert store.server_id == server_id
        assert [report.state for report in store.disks()] == ["ok", "ok"]
    with opened(tmp_path / "b") as store:
        assert store.server_id == server_id


def test_corrupt_identity_fails_only_its_disk(tmp_path: Path) -> None:
    disks = [tmp_path / "a", tmp_path / "b"]
    with opened(*disks):
        pass
    for damage in (b"", b"{", b'{"format": 1}', b"\xff" * 10, SHORT_ID):
        (disks[0] / "server.json").write_bytes(damage)
        with opened(*disks) as store:
            assert [report.state for report in store.disks()] == ["failed", "ok"]
            assert "corrupt" in store.disks()[0].reason


def test_start_without_any_usable_disk_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path / "a"):
        pass
    (tmp_path / "a" / "server.json").write_bytes(b"?")
    with pytest.raises(DiskFailed, match="no data directory is usable"):
        FileStore([tmp_path / "a"], "test", disk_reserve=0)
    (tmp_path / "file").write_text("not a directory")
    with pytest.raises(DiskFailed):
        FileStore([tmp_path / "file"], "test", disk_reserve=0)


@pytest.mark.parametrize("is_sequential", [False, True])
def test_only_a_random_read_is_loaded_without_readahead(monkeypatch: pytest.MonkeyPatch, is_sequential: bool) -> None:
    def read_cached(_fd: int, _buffers: object, offset: int, _flags: int) -> int:
        if not (is_sequential and offset == 99):
            raise BlockingIOError
        return 1

    hints = []
    monkeypatch.setattr(writeback, "read_with_flags", read_cached)
    monkeypatch.setattr(os, "posix_fadvise", lambda *hint: hints.append(hint))
    writeback.load_pages(3, 100, 50)
    assert hints == ([] if is_sequential else [(3, 100, 50, os.POSIX_FADV_WILLNEED)])

"""`DfsClient.put` with `resume`, and the upload of a stream in steps, against an in-process cluster."""

import random
import time
from dataclasses import replace

import pytest

from dfs.client import DfsClient, VersioningState
from dfs.client.resume.stream import StreamUpload, trashes_replaced
from dfs.client.versioning.lookup import listed_time
from dfs.client.write.expiry import GIVEN_UP, repeat_if_expired
from dfs.errors import AlreadyExists, Conflict, InvalidArgument, QuotaExceeded
from dfs.fsspec.file_system import DfsFileSystem
from dfs.rules.checksum import crc32c
from dfs.rules.feature_level import LEVEL_PREVIOUS
from dfs.testing.cluster import WAIT_S, wait_until
from tests.support.in_process.cluster import MemoryCluster
from tests.support.resuming import short_steps
from tests.support.slow_proxy import SlowProxy

pytestmark = pytest.mark.long

MIB = 1024 * 1024
DATA = random.Random(2).randbytes(14 * MIB + 5)


@pytest.fixture
def cluster(tmp_path):
    (tmp_path / "cluster").mkdir()
    with MemoryCluster(tmp_path / "cluster", chunk_size=64 * MIB, chunk_servers=2, replication=2) as made:
        yield made


@pytest.fixture
def client(cluster):
    with cluster.client() as made:
        made.make_directory("/d")
        yield made


@pytest.fixture
def source(tmp_path):
    (path := tmp_path / "source").write_bytes(DATA)
    return path


def names(client):
    return [entry.path for entry in client.list("/d")]


def stop_after(size):
    counts = []

    def progress(count):
        counts.append(count)
        if sum(counts) > size:
            raise KeyboardInterrupt

    return progress


def interrupt(client, source, **options):
    with pytest.raises(KeyboardInterrupt):
        client.put(source, "/d/big", progress=stop_after(12 * MIB), **options)


@pytest.mark.parametrize(("saves", "attempts"), [([0, 0, 0], 2), ([0, 1, 1, 0, 1], 4)])
def test_expired_upload_is_repeated_once_and_then_while_it_saves(saves, attempts):
    made = []

    def store():
        made.append(saves[len(made)])
        raise Conflict("expired", **{GIVEN_UP: "yes"})

    with pytest.raises(Conflict):
        repeat_if_expired(store, "/f", lambda: sum(made))
    assert len(made) == attempts


def test_interrupted_put_leaves_nothing_by_default(client, source):
    with short_steps():
        interrupt(client, source)
    assert names(client) == []


def test_put_resumes_on_a_fast_link_and_reports_every_byte(client, source):
    interrupt(client, source, resume=True)
    moved, resumed = [], []
    status = client.put(source, "/d/big", resume=True, mtime_ms=5000, progress=moved.append, resumed=resumed.append)
    assert sum(resumed) >= 4 * MIB
    assert sum(moved) + sum(resumed) == len(DATA)
    assert (names(client), client.read_file("/d/big")[1], status.mtime_us) == (["big"], DATA, 5_000_000)


def test_put_of_200_mib_that_is_cut_three_times_sends_at_most_15_percent_more(cluster, tmp_path):
    size = (source := tmp_path / "source").write_bytes((DATA * 15)[: 200 * MIB])
    with SlowProxy() as proxy:
        access = replace(cluster.access(), proxy=proxy.url)
        for share in (0.23, 0.51, 0.8):

            def cut_at(_count, limit=share * size):
                if proxy.accepted["up"] > limit:
                    proxy.drop_connections()
                    raise KeyboardInterrupt

            with DfsClient(access) as client, pytest.raises(KeyboardInterrupt):
                client.put(source, "/big", resume=True, progress=cut_at)
        with DfsClient(access) as client:
            client.put(source, "/big", resume=True)
    print("sent", proxy.accepted["up"] / size)  # noqa: T201 - shown by -rP
    assert size < proxy.accepted["up"] <= 1.15 * size
    with cluster.client() as client:
        assert client.read_file("/big")[1] == source.read_bytes()


def test_only_a_local_file_is_resumed(client):
    with pytest.raises(InvalidArgument, match="only a local file"):
        client.put(DATA, "/d/big", resume=True)


def test_resumed_put_replaces_only_its_version_and_updates_all_names(client, source):
    version = client.put(b"old", "/d/big").version
    interrupt(client, source, resume=True, version=version)
    current = client.put(b"newer", "/d/big", overwrite=True).version
    with pytest.raises(Conflict):
        client.put(source, "/d/big", resume=True, version=version)
    assert client.read_file("/d/big")[1] == b"newer"
    client.link("/d/big", "/other")
    client.put(source, "/d/big", resume=True, version=current)
    assert client.read_file("/other")[1] == DATA


def test_fsspec_resumes_and_does_not_list_the_saved_data(cluster, client, source, monkeypatch):
    from fsspec.callbacks import Callback

    monkeypatch.setattr(DfsFileSystem, "client", client)
    system, callback = DfsFileSystem(skip_instance_cache=True), Callback()
    callback.relative_update = stop_after(6 * MIB)
    with short_steps(), pytest.raises(KeyboardInterrupt):
        system.put_file(source, "/d/big", callback=callback)
    assert len(names(client)) == 1
    assert system.ls("/d") == system.find("/") == system.glob("/d/*") == system.glob("/**/.*") == []
    assert list(system.walk("/")) == [("/", ["d"], []), ("/d", [], [])]
    system.put_file(source, "/d/big")
    assert client.stat("/d/big").extent_count > 4  # those that the short steps have saved
    assert (names(client), client.read_file("/d/big")[1]) == (["big"], DATA)


# --- streams


def cut(start, end):
    yield DATA[start:end]
    raise ConnectionResetError


def prepare(client, version=0, source="name"):
    return StreamUpload(client, "/d/big", version).prepare(source, len(DATA))


def add(client, saved, pieces, offset, version=0):
    return StreamUpload(client, "/d/big", version).add(pieces, saved.inode, offset, len(DATA))


def save(client, size, version=0):
    with pytest.raises(ConnectionResetError):
        add(client, prepare(client, version), cut(0, size), 0)
    return prepare(client, version)


def finish(client, saved, version=0):
    return add(client, saved, iter([DATA[saved.size :]]), saved.size, version)


@pytest.mark.parametrize("size", [0, 1, 4 * MIB, 9 * MIB + 1, len(DATA)])
def test_stream_saves_every_byte_that_it_has_received(client, size):
    saved = save(client, size)
    assert (saved.size, saved.crc32c) == (size, f"{crc32c(DATA[:size]):08x}")
    finish(client, saved)
    assert (names(client), client.read_file("/d/big")[1]) == (["big"], DATA)


def test_piece_can_be_sent_again_but_not_after_a_gap(client):
    saved = save(client, 5 * MIB)
    with pytest.raises(Conflict, match="was changed or removed"):
        add(client, saved, iter([DATA[6 * MIB :]]), 6 * MIB)
    assert add(client, saved, iter([DATA[: 2 * MIB]]), 0) is None
    assert add(client, saved, iter([DATA[2 * MIB :]]), 2 * MIB).size == len(DATA)
    assert client.read_file("/d/big")[1] == DATA


def test_stream_never_continues_the_data_of_another_source(client):
    saved = save(client, 5 * MIB)
    other = prepare(client, source="other")
    assert other.size == 0
    add(client, other, iter([bytes(6 * MIB)]), 0)
    with pytest.raises(Conflict, match="was changed or removed"):
        finish(client, saved)
    StreamUpload(client, "/d/big").cancel("name")
    assert len(names(client)) == 1
    StreamUpload(client, "/d/big").cancel("other")
    assert names(client) == []


def test_stream_keeps_its_data_if_the_target_appears_or_changes(client):
    saved = save(client, 5 * MIB)
    first = client.put(b"first", "/d/big").version
    with pytest.raises(AlreadyExists):
        finish(client, saved)
    saved = prepare(client, first)
    second = client.put(b"second", "/d/big", overwrite=True).version
    with pytest.raises(Conflict):
        finish(client, saved, first)
    finish(client, saved, second)
    assert (saved.size, client.read_file("/d/big")[1]) == (len(DATA), DATA)


@pytest.mark.parametrize("in_pieces", [False, True])
def test_replaced_file_goes_to_the_trash_and_its_other_names_keep_it(client, in_pieces):
    version = client.put(b"old", "/d/big").version
    client.link("/d/big", "/other")
    if in_pieces:
        finish(client, prepare(client, version), version)
    else:
        StreamUpload(client, "/d/big", version).store(iter([DATA]), len(DATA))
    client.rename("/d/big", "/d/new")
    client.undelete("/d/big")
    assert [client.read_file(path)[1] for path in ("/d/big", "/other", "/d/new")] == [b"old", b"old", DATA]


@pytest.mark.parametrize("size", [1, MIB // 2, 2 * MIB])
def test_stream_of_any_size_replaces_only_the_given_version(client, monkeypatch, size):
    monkeypatch.setattr("dfs.client.write.upload.CHECK_FIRST_SIZE", 1000)  # a buffered file is then checked too
    version = client.put(b"old", "/d/f").version
    StreamUpload(client, "/d/f", version).store(iter([DATA[:size]]), size)
    with pytest.raises(Conflict):
        StreamUpload(client, "/d/f", version).store(iter([bytes(size)]), size)
    assert client.read_file("/d/f")[1] == DATA[:size]


def replace_old_file(client):
    version = client.put(b"old", "/d/f").version
    wait_until(lambda: time.time() * 1000 > client.stat("/d/f").mtime_ms + 2, WAIT_S, "the old file has its own time")
    StreamUpload(client, "/d/f", version).store(iter([b"newer"]), 5)


def test_listed_time_of_a_replaced_file_restores_it(client):
    replace_old_file(client)
    (entry,) = client.list_trash()
    client.versioning.restore_at("/d/f", listed_time(client, "/d/f", entry.deleted_ms, 1), force=True)
    assert client.read_file("/d/f")[1] == b"old"


def test_replaced_file_that_stays_as_a_version_is_not_in_the_trash(client):
    client.versioning.set("/d", VersioningState.ENABLED)
    replace_old_file(client)
    assert [version.status.size for version in client.versions("/d/f", with_history=True)] == [5, 3]
    assert not list(client.list_trash())


def test_replaced_file_is_not_trashed_until_the_upgrade_is_finished(tmp_path):
    with MemoryCluster(tmp_path, level=LEVEL_PREVIOUS) as cluster, cluster.client() as client:
        client.make_directory("/d")
        replace_old_file(client)
        assert (trashes_replaced(client), list(client.list_trash())) == (False, [])


def test_stream_is_stored_through_a_link_to_a_directory(client):
    client.symlink("d", "/link")
    StreamUpload(client, "/link/small").store(iter([b"new"]), 3)
    saved = StreamUpload(client, "/link/big").prepare("name", len(DATA))
    StreamUpload(client, "/link/big").add(iter([DATA]), saved.inode, 0, len(DATA))
    assert names(client) == ["big", "small"]
    client.quotas.set("/d", stored_size=3 * len(DATA))
    with pytest.raises(QuotaExceeded):
        StreamUpload(client, "/link/more").prepare("name", len(DATA))


def test_replacement_whose_saved_data_fills_the_quota_starts_again_without_saving(client):
    version = client.put(DATA, "/d/big").version
    saved = save(client, MIB, version)
    client.quotas.set("/d", stored_size=3 * len(DATA))
    with pytest.raises(Conflict, match="quota"):
        finish(client, saved, version)
    assert (prepare(client, version), names(client)) == (None, ["big"])


def test_stream_needs_no_more_quota_than_its_size(client):
    client.quotas.set("/d", stored_size=2 * len(DATA))
    version = finish(client, save(client, 9 * MIB)).version
    assert prepare(client, version) is None  # no room for both
    StreamUpload(client, "/d/big", version).store(iter([DATA[::-1]]), len(DATA))
    assert (names(client), client.read_file("/d/big")[1]) == (["big"], DATA[::-1])
    with pytest.raises(QuotaExceeded):
        StreamUpload(client, "/d/more").prepare("name", len(DATA))


def test_streams_that_fill_a_quota_together_get_its_error_and_leave_room_for_one(client):
    client.quotas.set("/d", stored_size=2 * len(DATA))
    other = StreamUpload(client, "/d/other").prepare("name", len(DATA))
    saved = save(client, 9 * MIB)
    with pytest.raises(QuotaExceeded):
        StreamUpload(client, "/d/other").add(iter([DATA[: 9 * MIB]]), other.inode, 0, len(DATA))
    finish(client, saved)
    assert names(client) == ["big"]


@pytest.mark.parametrize("rights", ["list,append", "list,write"])
def test_key_that_cannot_save_still_uploads_a_stream(client, rights):
    with client.as_key(client.keys.create("drop", "/d", rights)) as user:
        assert prepare(user) is None
        assert names(client) == []
        StreamUpload(user, "/d/big").store(iter([DATA]), len(DATA))
    assert client.read_file("/d/big")[1] == DATA

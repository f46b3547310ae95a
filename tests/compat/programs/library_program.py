"""A program that uses the library as the manual of the last release describes it.

    python library_program.py CLUSTER.INI DIRECTORY      works below a new remote DIRECTORY; prints what failed

It must work with the current library, and with that of the last release on current daemons.
"""

# ruff: noqa: ARG005, BLE001, PT018, T201 - it is a program, not a test
# mypy: disable-error-code="redundant-expr, truthy-bool"

import csv
import io
import itertools
import os
import pickle
import stat
import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path

from dfs.client import ClusterAccess, DfsClient, FileChecksum, ReadRules
from dfs.client.packs import PackEvents, PackItem
from dfs.client.unpacking import UnpackEvents, UnpackItem, is_packable
from dfs.config import load_config
from dfs.errors import (
    AlreadyExists,
    Conflict,
    DfsError,
    FileLocked,
    InvalidArgument,
    IsADirectory,
    NoAttribute,
    NotFound,
    QuotaExceeded,
)
from dfs.net.parts import NewAttributes

STEPS: list[Callable[..., None]] = []


def step(function: Callable[..., None]) -> Callable[..., None]:
    STEPS.append(function)
    return function


def raises(kind: type[BaseException], call: Callable[[], object]) -> BaseException:
    try:
        call()
    except kind as error:
        return error
    raise AssertionError(f"no {kind.__name__} was raised")


@step
def names(client: DfsClient, base: str, local: Path) -> None:
    made = client.make_directory(f"{base}/a/b", parents=True)
    assert (made.path, made.kind.name, made.size, made.file_count) == (f"{base}/a/b", "DIRECTORY", 0, 0)
    client.make_directory(f"{base}/empty")
    client.remove_directory(f"{base}/empty")
    status = client.touch(f"{base}/a/touched", mtime_ms=1_000_000_000_000, no_create=False)
    assert status.mtime_ms == 1_000_000_000_000 and status.kind.name == "FILE"
    assert client.touch(f"{base}/a/touched").mtime_ms > 1_700_000_000_000
    raises(NotFound, lambda: client.touch(f"{base}/no", no_create=True))
    client.rename(f"{base}/a/touched", f"{base}/a/moved")
    client.copy(f"{base}/a/moved", f"{base}/a/copied")
    client.copy(f"{base}/a", f"{base}/tree", recursive=True)
    client.copy(f"{base}/a/moved", f"{base}/a/copied", overwrite=True)
    client.rename(f"{base}/a/moved", f"{base}/a/copied", overwrite=True)
    assert [entry.path for entry in client.list(f"{base}/a")] == ["b", "copied"]
    assert [path for path, _ in client.walk(f"{base}/tree")] == [
        f"{base}/tree/{name}" for name in ("b", "copied", "moved")
    ]
    assert client.exists(f"{base}/tree/b") and not client.exists(f"{base}/tree/c")
    error = raises(AlreadyExists, lambda: client.make_directory(f"{base}/a"))
    assert isinstance(error, DfsError) and isinstance(error, FileExistsError) and error.code == "already_exists"
    assert error.may_have_happened is False


@step
def content(client: DfsClient, base: str, local: Path) -> None:
    data = bytes(range(256)) * 1200
    heard: list[int] = []
    (local / "file").write_bytes(data)
    status = client.put(
        local / "file",
        f"{base}/c/file",
        overwrite=False,
        parents=True,
        replication=2,
        mtime_ms=5000,
        progress=heard.append,
    )
    assert (status.size, status.replication, status.stored_size, status.mtime_ms) == (len(data), 2, 2 * len(data), 5000)
    assert sum(heard) == len(data)
    client.put(io.BytesIO(b"x" + data), f"{base}/c/file", overwrite=True)
    client.put(io.BytesIO(data), f"{base}/c/file", overwrite=True)
    assert b"".join(client.read(f"{base}/c/file")) == data
    assert b"".join(client.read(f"{base}/c/file", offset=70_000, length=100)) == data[70_000:70_100]
    client.get(f"{base}/c/file", local / "got", overwrite=False, progress=heard.append)
    assert (local / "got").read_bytes() == data
    target = io.BytesIO()
    assert (
        client.get(f"{base}/c/file", target, offset=5, length=7).size == len(data) and target.getvalue() == data[5:12]
    )
    checksum = client.checksum(f"{base}/c/file")
    assert (
        isinstance(checksum, FileChecksum)
        and checksum.size == len(data)
        and len(checksum.value) == 8
        and checksum.algorithm
    )
    with client.open(f"{base}/c/file") as file:
        assert (file.size, file.read(3), file.tell()) == (len(data), data[:3], 3) and file.version
        assert file.seek(-4, io.SEEK_END) == len(data) - 4 and file.read() == data[-4:]
        assert file.read_at(100, 5) == data[100:105]
        assert file.read_ranges([(0, 16), (4096, 2000)]) == [data[:16], data[4096:6096]]
        buffer = bytearray(9)
        assert file.readinto_at(1000, buffer) == 9 and buffer == data[1000:1009]
        assert file.readable() and file.seekable() and not file.writable()
    assert client.read_counts.local + client.read_counts.remote > 0


@step
def changes(client: DfsClient, base: str, local: Path) -> None:
    (local / "part").write_bytes(b"456")
    client.put(io.BytesIO(b"0123"), f"{base}/d", parents=True)
    client.append(local / "part", f"{base}/d", create=False, progress=lambda size: None)
    status = client.append(io.BytesIO(b"789"), f"{base}/d")
    assert status.size == 10
    client.write_at(f"{base}/d", 2, b"XY", version=status.version, progress=lambda size: None)
    raises(Conflict, lambda: client.write_at(f"{base}/d", 2, b"Z", version=status.version))
    client.write_at(f"{base}/d", 9, io.BytesIO(b"9ab"))
    assert b"".join(client.read(f"{base}/d")) == b"01XY456789ab"
    assert client.compact(f"{base}/d").extent_count == 1
    assert client.truncate(f"{base}/d", 4).size == 4
    client.put(io.BytesIO(b"!"), f"{base}/e")
    assert client.concat(f"{base}/d", [f"{base}/e"], keep_sources=True).size == 5
    assert client.concat(f"{base}/d", [f"{base}/e"]).size == 6 and not client.exists(f"{base}/e")
    assert client.set_replication(f"{base}/d", 2) == 1
    assert client.set_replication(base, 2, recursive=True) >= 1


@step
def records(client: DfsClient, base: str, local: Path) -> None:
    assert client.append_record(f"{base}/log", b"first\n") == 0
    with client.appender(f"{base}/log", create=False) as appender:
        offsets = [future.result(timeout=30) for future in [appender.append(b"%d\n" % number) for number in range(20)]]
        appender.flush()
        assert appender.last_sequence == 20 and offsets[0] == 6
        assert appender.path == f"{base}/log"
    kept = client.appender(f"{base}/log")
    kept.append(b"kept\n").result(timeout=30)
    kept.abandon()
    with client.appender(f"{base}/log", identity=kept.identity) as again:
        assert again.last_sequence == 1
    everything = b"".join(client.read(f"{base}/log"))
    pieces = client.follow(f"{base}/log", offset=0, pause_s=0.05)
    seen = b""
    while len(seen) < len(everything):
        seen += next(pieces)
    assert seen == everything and everything.endswith(b"19\nkept\n")


@step
def many(client: DfsClient, base: str, local: Path) -> None:
    stored: list[str] = []
    failed: list[Exception] = []
    large: list[PackItem] = []
    items = []
    for number in range(30):
        path = local / f"many{number}"
        path.write_bytes(b"%d" % number * 50)
        items.append(PackItem(path, f"{base}/many/{number:02}"))
    events = PackEvents(
        lambda item, size: stored.append(item.path), lambda item, error: failed.append(error), large.append
    )
    client.put_many(items, events, overwrite=False, parents=True, replication=3, keeps_time=True)
    for item in large:  # none is, but for a client without that fast path
        client.put(item.source, item.path)
    assert len(stored) + len(large) == 30 and not failed
    (local / "back").mkdir()
    fetched: list[UnpackItem] = []
    left: list[UnpackItem] = []
    pages = (
        (
            page,
            [
                UnpackItem(file, f"{base}/many/{file.path}", local / "back" / file.path)
                for file in page.files
                if is_packable(file)
            ],
        )
        for page in client.locate_many(f"{base}/many")
    )
    unpacked = UnpackEvents(fetched.append, lambda item, error: failed.append(error), left.append)
    client.get_many(pages, unpacked, overwrite=True)
    for one in left:
        client.get(one.path, one.target)
    assert not failed and len(fetched) + len(left) == 30
    assert (local / "back" / "07").read_bytes() == b"7" * 50
    client.delete(f"{base}/many/03", skip_trash=True)
    report = client.repack(f"{base}/many")
    assert report.file_count >= 0 and report.size >= 0 and report.chunk_count >= 0 and report.conflict_count == 0


@step
def trash(client: DfsClient, base: str, local: Path) -> None:
    client.put(io.BytesIO(b"gone"), f"{base}/t/gone", parents=True)
    reply = client.delete(f"{base}/t", recursive=True)
    assert (
        reply.trash_id and reply.expires_ms and (reply.file_count, reply.size, reply.kind.name) == (1, 4, "DIRECTORY")
    )
    (entry,) = [entry for entry in client.list_trash() if entry.trash_id == reply.trash_id]
    assert (entry.path, entry.size) == (f"{base}/t", 4) and entry.deleted_ms < entry.expires_ms
    client.undelete(f"{base}/t", trash_id=reply.trash_id)
    reply = client.delete(f"{base}/t/gone")
    client.undelete(f"{base}/t/gone")
    reply = client.delete(f"{base}/t/gone")
    released = client.empty_trash(reply.trash_id)
    assert (released.entry_count, released.size) == (1, 4)


@step
def snapshots(client: DfsClient, base: str, local: Path) -> None:
    client.put(io.BytesIO(b"old"), f"{base}/s/file", parents=True)
    made = client.snapshots.create(f"{base}/s", "one")
    assert (made.directory, made.name, made.file_count, made.directory_count, made.size) == (
        f"{base}/s",
        "one",
        1,
        0,
        3,
    )
    client.put(io.BytesIO(b"newer"), f"{base}/s/file", overwrite=True)
    assert client.snapshots.path(f"{base}/s", "one") == f"{base}/s/.snapshot/one"
    assert b"".join(client.read(f"{base}/s/.snapshot/one/file")) == b"old"
    (change,) = client.snapshots.changes(f"{base}/s", "one")
    assert change.path == "file" and change.kind
    client.snapshots.restore(f"{base}/s", "one", "file", safety_name="safe")
    assert b"".join(client.read(f"{base}/s/file")) == b"old"
    assert [entry.name for entry in client.snapshots.list(f"{base}/s")] == ["one", "safe"]
    assert list(client.snapshots.changes(f"{base}/s", "one", "safe"))
    for name in ("one", "safe"):
        client.snapshots.remove(f"{base}/s", name)


@step
def quotas(client: DfsClient, base: str, local: Path) -> None:
    client.make_directory(f"{base}/q")
    quota = client.quotas.set(f"{base}/q", names=1, stored_size=1_000_000)
    assert (quota.path, quota.names, quota.names_used, quota.stored_size, quota.stored_size_used) == (
        f"{base}/q",
        1,
        0,
        1_000_000,
        0,
    )
    client.touch(f"{base}/q/1")
    raises(QuotaExceeded, lambda: client.touch(f"{base}/q/2"))
    assert [entry.path for entry in client.quotas.list(base)] == [f"{base}/q"]
    assert f"{base}/q" in [entry.path for entry in client.quotas.effective(f"{base}/q/1")]
    assert client.quotas.clear(f"{base}/q", names=True, stored_size=False).names == 0
    client.quotas.clear(f"{base}/q")


@step
def servers(client: DfsClient, base: str, local: Path) -> None:
    name = client.cluster_status().servers[0].info.name
    assert client.servers.decommission(name, is_plan=True).name == name
    client.servers.decommission(name)
    assert client.servers.decommission(name, is_cancel=True).mode == ""
    assert client.servers.maintain(name, 60.0).until_ms and client.servers.maintain(name, 0).until_ms == 0
    assert client.servers.balance("plan", 0.1).status.state
    raises(DfsError, lambda: client.servers.remove(name, is_forced=False))  # it runs
    client.append_record(f"{base}/tail", b"sealed")
    ended = client.servers.end_tail(f"{base}/tail", gives_up=False, is_forced=False)
    assert (ended.outcome, ended.length) == ("sealed", 6) and ended.servers


@step
def cluster(client: DfsClient, base: str, local: Path) -> None:
    status = client.cluster_status()
    assert status.replication and status.chunk_size and status.space.file_count and status.healing.waiting
    assert all(server.info.name and server.state and server.capacity and server.disks for server in status.servers)
    masters = client.master_statuses()
    assert sorted(master.name for master in masters if not isinstance(master, tuple)) == ["m1", "m2", "m3"]
    answers = client.admin.masters()
    assert all(answer.name and answer.status and answer.error is None for answer in answers)
    assert client.admin.write_checkpoint(answers[0].address).index
    state = io.BytesIO()
    assert client.admin.fetch_state(state).size == len(state.getvalue())
    over = client.admin.transfer_leadership()
    assert over.new != over.old and over.duration_s >= 0
    client.admin.transfer_leadership(over.old)


@step
def inspection(client: DfsClient, base: str, local: Path) -> None:
    client.put(io.BytesIO(b"seen" * 100_000), f"{base}/i", parents=True)
    assert client.inspection.report().rules.dead_after_s > 0
    for page in client.inspection.survey(f"{base}/i", with_tokens=True, with_tails=True, page_size=100):
        assert page.files[0].size == 400_000 and page.chunks[0].replicas
        assert client.inspection.verify(f"{base}/i", page) is not None
    address = client.cluster_status().servers[0].info.address
    (answer,) = client.inspection.ping([address], 5.0)
    assert answer.address == address and answer.role == "chunk" and answer.error is None and answer.version


@step
def arguments(client: DfsClient, base: str, local: Path) -> None:
    raises(InvalidArgument, lambda: client.set_replication(base, 17))
    raises(IsADirectory, lambda: client.write_at(base, 0, b"x"))
    raises(FileNotFoundError, lambda: client.stat(f"{base}/none"))


@step
def attributes(client: DfsClient, base: str, local: Path) -> None:
    made = client.make_directory(f"{base}/d", attributes=NewAttributes(mode=0o1770, uid=5, gid=6))
    assert (made.mode, made.uid, made.gid) == (stat.S_IFDIR | 0o1770, 5, 6)
    new = NewAttributes(mode=0o640, uid=7, gid=8, mtime_us=1_234_567_890_123_456, xattrs=(("user.a", b"\0"),))
    status = client.put(b"bytes", f"{base}/f", attributes=new)
    assert (status.mode, status.uid, status.gid, status.mtime_us) == (stat.S_IFREG | 0o640, 7, 8, new.mtime_us)
    client.chown(f"{base}/f", -1, 9)  # first, as the upgrade notes of 0.8.0 ask
    client.chmod(f"{base}/f", 0o4755)
    client.utime(f"{base}/f", (1.5, 2.5))
    client.utime(f"{base}/f", ns=(0, 3_000_000_000))
    status = client.stat(f"{base}/f")
    assert (status.mode & 0o7777, status.uid, status.gid, status.mtime_us) == (0o4755, 7, 9, 3_000_000)
    assert status.ctime_us > 1_700_000_000_000_000
    assert client.set_attributes(f"{base}/f", NewAttributes(uid=1), inode=status.inode).uid == 1
    raises(Conflict, lambda: client.set_attributes(f"{base}/f", NewAttributes(uid=2), version=status.version + 1))
    client.setxattr(f"{base}/f", "user.b", b"two", os.XATTR_CREATE)
    raises(FileExistsError, lambda: client.setxattr(f"{base}/f", "user.b", b"", os.XATTR_CREATE))
    assert client.listxattr(f"{base}/f") == ["user.a", "user.b"] and client.getxattr(f"{base}/f", "user.b") == b"two"
    client.removexattr(f"{base}/f", "user.a")
    assert isinstance(raises(NoAttribute, lambda: client.getxattr(f"{base}/f", "user.a")), OSError)
    assert stat.S_ISFIFO(client.create_file(f"{base}/pipe", NewAttributes(mode=stat.S_IFIFO | 0o600)).mode)
    assert client.create_file(f"{base}/f", exclusive=False).size == 5
    raises(AlreadyExists, lambda: client.create_file(f"{base}/f"))


@step
def links(client: DfsClient, base: str, local: Path) -> None:
    client.put(b"there", f"{base}/file")
    client.symlink("file", f"{base}/link")
    assert client.readlink(f"{base}/link") == "file" and client.stat(f"{base}/link").size == 5
    assert client.lstat(f"{base}/link").link == b"file" and client.read_file(f"{base}/link")[1] == b"there"
    client.symlink("nowhere", f"{base}/dangling")
    raises(NotFound, lambda: client.stat(f"{base}/dangling"))
    client.chown(f"{base}/dangling", 3, 4, follow_symlinks=False)
    assert client.lstat(f"{base}/dangling").uid == 3


@step
def writing(client: DfsClient, base: str, local: Path) -> None:
    with client.open(f"{base}/new/table.csv", "w", parents=True, newline="") as file:
        csv.writer(file).writerows((number, number**2) for number in range(1000))
    with client.open(f"{base}/new/table.csv", "r", encoding="utf-8") as file:
        assert sum(1 for line in file) == 1000
    with client.open(f"{base}/bytes", "wb", replication=2) as raw:
        assert raw.write(b"x" * 3_000_000) == 3_000_000 and raw.tell() == 3_000_000 and raw.writable()
    assert raw.status and raw.status.size == 3_000_000 and raw.status.replication == 2
    with client.open(f"{base}/bytes", "ab") as raw:
        raw.write(b"end")
    assert b"".join(client.read(f"{base}/bytes", offset=2_999_999)) == b"xend"
    raises(FileExistsError, lambda: client.open(f"{base}/bytes", "xb").close())
    file = client.open(f"{base}/bytes", "wb")
    file.write(b"never there")
    file.discard()
    file = client.open(f"{base}/later", "wb", commit=False)
    file.write(b"later")
    file.close()
    assert not client.exists(f"{base}/later")
    file.commit()
    assert client.read_file(f"{base}/later")[1] == b"later" and client.stat(f"{base}/bytes").size == 3_000_003


@step
def together(client: DfsClient, base: str, local: Path) -> None:
    (local / "source").write_bytes(b"local")
    with client.transaction(parents=True) as files:
        files.put(b"rows", f"{base}/t/table")
        files.put(local / "source", f"{base}/t/source")
        files.put(io.BytesIO(b"stream"), f"{base}/t/stream")
        with files.open(f"{base}/t/text", "w", encoding="utf-8") as text:
            text.write("größer")
        assert not client.exists(f"{base}/t")
    assert [status.size for status in client.list(f"{base}/t")] == [5, 6, 4, 8]

    def fail() -> None:
        with client.transaction() as files:
            files.put(b"other", f"{base}/t/table", overwrite=True)
            files.put(b"", f"{base}/t/source")

    raises(AlreadyExists, fail)
    assert client.read_file(f"{base}/t/table")[1] == b"rows"


@step
def locks(client: DfsClient, base: str, local: Path) -> None:
    with DfsClient.connect(os.environ["DFS_CONFIG"], timeout_s=20) as other:
        with client.lock(f"{base}/lock", timeout_s=0):
            with other.lock(f"{base}/lock2"):
                pass

            def lock() -> None:
                with other.lock(f"{base}/lock", timeout_s=0.1):
                    pass

            assert isinstance(raises(FileLocked, lock), BlockingIOError)
        with client.lock(f"{base}/lock", shared=True), other.lock(f"{base}/lock", shared=True, timeout_s=5):
            pass


@step
def holes(client: DfsClient, base: str, local: Path) -> None:
    client.put(b"a" * 200_000, f"{base}/f")
    status = client.punch_hole(f"{base}/f", 1000, 100_000)
    assert status.size == 200_000 and b"".join(client.read(f"{base}/f", offset=999, length=3)) == b"a\0\0"
    assert client.truncate(f"{base}/f", 1 << 30).size == 1 << 30
    assert client.write_at(f"{base}/f", 1 << 31, b"end").size == (1 << 31) + 3
    raises(Conflict, lambda: client.punch_hole(f"{base}/f", 0, 1, version=status.version))


@step
def many_by_name(client: DfsClient, base: str, local: Path) -> None:
    client.put_many({f"{base}/m/{number}": bytes([number]) for number in range(30)}, parents=True, overwrite=True)
    names = [f"{base}/m/{number}" for number in range(30)]
    assert client.get_many(names) == {name: bytes([number]) for number, name in enumerate(names)}
    told = list(client.read_many([names[3], f"{base}/none"]))
    assert told[0] == (names[3], b"\3") and isinstance(told[1][1], NotFound)
    client.get_files({names[5]: local / "5", names[6]: str(local / "6")}, lambda path, target: None)
    assert (local / "5").read_bytes() == b"\5"
    assert [status.path for status in client.list(f"{base}/m", after="28", limit=2)] == ["29", "3"]
    page = client.list_directories(f"{base}/m")
    assert page.directories[0].names.count(b"\0") == 30
    status = client.stat(names[0])
    raises(Conflict, lambda: client.delete(names[0], version=status.version + 1))
    raises(Conflict, lambda: client.rename(names[0], names[1], overwrite=True, target_version=1 << 40))
    client.delete(names[0], version=status.version)


@step
def types_of_paths(client: DfsClient, base: str, local: Path) -> None:
    client.put(bytearray(b"buffer"), Path(base, "path"))
    assert client.stat(f"{base}/path".encode()).size == 6
    client.get(f"{base}/path", str(local / "name"))
    assert pickle.loads(pickle.dumps(client)).exists(f"{base}/path")
    raises(InvalidArgument, lambda: client.open(f"{base}/path", "r+"))


@step
def through_fsspec(client: DfsClient, base: str, local: Path) -> None:
    import fsspec

    files = fsspec.filesystem("dfs", config=os.environ["DFS_CONFIG"])
    files.pipe_file(f"{base}/a/b", b"piped")
    with fsspec.open(f"dfs://{base}/a/c", "w", config=os.environ["DFS_CONFIG"]) as file:
        file.write("text")
    assert files.cat_file(f"{base}/a/b", start=1, end=3) == b"ip" and files.info(f"{base}/a/c")["size"] == 4
    assert sorted(files.find(base)) == [f"{base}/a/b", f"{base}/a/c"] and files.exists(f"{base}/a")
    files.mv(f"{base}/a/b", f"{base}/moved")
    files.rm(f"{base}/a", recursive=True)
    assert files.ls(base, detail=False) == [f"{base}/moved"]


@step
def upgrade(client: DfsClient, base: str, local: Path) -> None:
    told = client.admin.finish_upgrade(is_plan=True)
    assert told.level >= 2 and not told.missing
    assert client.cluster_status().level >= 2


def main() -> int:
    os.environ["DFS_CONFIG"] = sys.argv[1]
    config, base = load_config(Path(sys.argv[1])), sys.argv[2]
    access = ClusterAccess.from_config(config)
    assert access == ClusterAccess(
        cluster=config.name, masters=tuple(m.address for m in config.masters), secret_file=config.secret_file
    )
    failures = 0
    reads = ReadRules(local=True, hedged=True, rack="r1")
    with (
        DfsClient(access, timeout_s=30.0, replication=3, parallel=4, stale_s=0.0, reads=reads) as client,
        tempfile.TemporaryDirectory() as folder,
    ):
        client.make_directory(base)
        for number, function in zip(itertools.count(), STEPS, strict=False):
            local = Path(folder) / str(number)
            local.mkdir()
            client.make_directory(f"{base}/{number}")
            try:
                function(client, f"{base}/{number}", local)
            except Exception:
                failures += 1
                print(f"library, {function.__name__}: {traceback.format_exc(limit=-2).strip()}")
        with DfsClient(access, stale_s=5.0) as relaxed:
            relaxed.stat("/")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())

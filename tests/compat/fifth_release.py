"""Test data for feature level 5, and its checks.

Most of this level records failures, which the healthy cluster of store.py cannot have. A second, small cluster
therefore goes through an empty start, full disks, a rollback, a partial pull and a revoked delegation. It is archived
with its whole journal, and again after a checkpoint, each time with a settings file and the unsent changes of a mount.
"""

import contextlib
import json
import os
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, Final
from unittest import mock

import msgspec
import pytest

from dfs import errors
from dfs.admin.local.cluster import LocalCluster
from dfs.admin.site_settings import document
from dfs.chunk.storage.marks import MARK_FILE
from dfs.client import ClusterAccess, DfsClient
from dfs.client.write.upload import inline_chunk
from dfs.config import load_config
from dfs.master.state import commands
from dfs.master.state.content.edits import EDITS_SIZE_MAX
from dfs.mirror import pull
from dfs.mount.fuse import protocol as k
from dfs.mount.handover.formats import ABANDONED_FILE, CLUSTER_IDENTITY, WAITING_COPY
from dfs.mount.handover.saved import STATE, SavedState
from dfs.mount.handover.state import HandoverState
from dfs.mount.options import MountOptions
from dfs.mount.remote.client import MountClient
from dfs.mount.supervisor import Held
from dfs.mount.task import Task
from dfs.net import messages as m
from dfs.net.parts import NewExtent
from dfs.paths import PATH_SIZE_MAX
from dfs.testing.cluster import wait_until
from tests.compat.clusters import adopt_as_original, logged_commands, running
from tests.compat.commands import Commands
from tests.compat.mounted import Server
from tests.support.erasure.layout import layout_of
from tests.support.mount.requests import errno_of, setattr_
from tests.support.swarm.patches import python_path
from tests.support.waiting import wait_for_master

STATES: Final = ("level5-journal", "level5-checkpoint")
EXPORT: Final = "level5-exported.jsonl"
CONFIG: Final = """\
[cluster]
name = fixture5
secret_file = data/cluster.secret
run_dir = run
chunk_size = 256 KiB
disk_reserve = 1 MiB
trash_keep = 3650 d
compaction = no
compaction_interval = 1 s
wait_for_chunk_servers = yes

[master:m1]
address = 127.0.0.1:1
raft_address = 127.0.0.1:11
data_dir = data/m1
""" + "".join(f"\n[chunk:c{number}]\naddress = 127.0.0.1:2{number}\ndata_dirs = data/c{number}\n" for number in "123")
# The record types in an export
TABLES: Final = (
    "working_set",
    "rejection",
    "snapshot_notes",
    "removed_snapshots",
    "mirror_repair",
    "edit_bounds",
    "edit",
    "dropped_edits",
)
KEY_FILE, SETTINGS_FILE, UNSENT = "data/app.key", "data/settings.json", "data/unsent"
WRITTEN = b"written through a mount"
DATA: Final = Random(5).randbytes(1031) * 500
CODED_SIZE: Final = 140_000
LONGEST: Final = ("/long" + f"/{'x' * 255}" * 16)[:PATH_SIZE_MAX]
DELEGATE: Final = b"w" * 16
WAIT_S = 120.0
BUCKET: Final = {
    "quota": {"names": 1000, "bytes": 1 << 30},
    "schedules": {"weekly": 1000},
    "tags": {"team": "research"},
    "cors": ["<CORSRule><AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod></CORSRule>"],
    "lifecycle": {
        "key": "app",
        "rules": ["<Rule><Status>Enabled</Status><Prefix>tmp/</Prefix><Expiration><Days>7</Days></Expiration></Rule>"],
    },
    "policy": {
        "key": "app",
        "document": {
            "Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:Put*", "Resource": "arn:aws:s3:::app/*"}
        },
    },
}


@contextlib.contextmanager
def started(cluster_ini: Path, *master_launcher: str) -> Iterator[tuple[LocalCluster, DfsClient]]:
    """Run a cluster that need not become healthy."""
    access = ClusterAccess.from_config(load_config(cluster_ini))
    with (
        running(cluster_ini, {"m1": master_launcher} if master_launcher else None, must_be_healthy=False) as daemons,
        DfsClient(access, timeout_s=WAIT_S) as client,
    ):

        def have_registered() -> bool:
            return [server.state for server in client.cluster_status().servers] == ["alive"] * 3

        wait_for_master(client)
        wait_until(have_registered, WAIT_S, "the chunk servers have registered", interval_s=0.2)
        yield daemons, client


def level5_tables(dfs: Commands) -> dict[str, list[Any]]:
    records = [json.loads(line) for line in dfs.do("admin", "export").splitlines()]
    return {table: [record for record in records if record["type"] == table] for table in TABLES}


# --- storing --------------------------------------------------------------------------------------------------


def store_level5_features(dfs: Commands) -> None:
    """Fill a new cluster and kill it. Take no backup or export, because either writes a checkpoint."""
    place = dfs.cluster_ini.parent
    _accept_empty_start(dfs)
    _expire_trash_on_full_disks(dfs.cluster_ini)
    _enable_key_after_rollback(dfs)
    with _without_backups(dfs.cluster_ini) as client:
        client.put(b"at the limit", LONGEST, parents=True)
        client.snapshots.create("/long", "kept")
        _overflow_edits(client)
        _compact_coded_file(client)
        _store_mirror(client)
        _reject_deferred_change(client)
        _leave_mount(client, dfs.cluster_ini)
        wanted = json.loads(dfs.do("admin", "settings", "save")) | {"directories": {"/app": BUCKET}}
        (place / "wanted.json").write_text(json.dumps(wanted))
        dfs.do("admin", "settings", "apply", place / "wanted.json", "--allow-public", "--yes")
        dfs.do("admin", "settings", "save", place / SETTINGS_FILE)


@contextlib.contextmanager
def _without_backups(cluster_ini: Path) -> Iterator[DfsClient]:
    """Run the cluster and postpone its automatic backups. Disabling them would also disable erasure coding."""
    (patches := cluster_ini.parent / "patches").mkdir(exist_ok=True)
    hold = "dfs.master.backup", "BackupCoordinator", "hold backups", str(patches)
    with started(cluster_ini, "/usr/bin/env", f"PYTHONPATH={python_path(patches, [hold])}") as (_, client):
        yield client


def _spread_history_mark(cluster_ini: Path) -> None:
    """Run the cluster until every chunk server has a new mark, by which it recognizes masters that lack this run."""

    def marks() -> set[tuple[Path, bytes]]:
        return {(path, path.read_bytes()) for path in cluster_ini.parent.glob(f"data/c?/{MARK_FILE}")}

    before = marks()
    with _without_backups(cluster_ini) as client:
        client.put(b"lost", "/lost")
        wait_until(lambda: len(marks() - before) == 3, WAIT_S, "the servers have the mark", interval_s=0.2)


def _accept_empty_start(dfs: Commands) -> None:
    _spread_history_mark(dfs.cluster_ini)
    shutil.rmtree(dfs.cluster_ini.parent / "data" / "m1")
    with _without_backups(dfs.cluster_ini) as client:
        wait_until(lambda: client.cluster_status().is_state_missing, WAIT_S, "the empty start is detected")
        dfs.do("admin", "accept-rollback")
        client.make_directory("/app")
        key = client.keys.create("app", "/app", "read,list,append,write", owner=(7, 8))
        client.keys.key_file(key).write(dfs.cluster_ini.parent / KEY_FILE)
        with client.as_key(key) as user:
            user.put(b"of the key", "/app/file")
            user.put(DATA, "/app/expired")
            user.delete("/app/expired")


def _expire_trash_on_full_disks(cluster_ini: Path) -> None:
    text = cluster_ini.read_text()
    cluster_ini.write_text(text.replace("disk_reserve = 1 MiB", "disk_reserve = 1000 TiB"))
    with _without_backups(cluster_ini) as client, _key_client(client, cluster_ini, timeout_s=5) as user:

        def has_expired() -> bool:
            with pytest.raises(errors.DfsError):
                user.put(DATA[:100_000], "/app/refused")
            return not list(client.list_trash())

        wait_until(has_expired, WAIT_S, "the trash of the key has expired", interval_s=0.5)
    cluster_ini.write_text(text)


def _enable_key_after_rollback(dfs: Commands) -> None:
    master, image = dfs.cluster_ini.parent / "data" / "m1", dfs.cluster_ini.parent / "image"
    subprocess.run(["cp", "-a", master, image], check=True)
    _spread_history_mark(dfs.cluster_ini)
    shutil.rmtree(master)
    image.rename(master)
    adopt_as_original(master.parent)
    with _without_backups(dfs.cluster_ini) as client:
        wait_until(lambda: client.keys.list()[0].state is m.KeyState.DISABLED, WAIT_S, "the rollback is detected")
        dfs.do("admin", "accept-rollback")
        dfs.do("key", "enable", "app")


def _overflow_edits(client: DfsClient) -> None:
    """Make the masters drop their oldest edits. Writes of many spans at a large offset need the fewest commands."""
    offset, size = 1 << 32, 4096
    filled = tuple((offset + gap, 1) for gap in range(1, size, 2))
    edit_size = len(filled) * len(msgspec.msgpack.encode((offset, offset)))
    chunks, extents = (inline_chunk(DATA[:size]),), (NewExtent(0, 0, size),)
    client.put(b"", "/edited")
    for _ in range(EDITS_SIZE_MAX // edit_size + 2):
        client._change(lambda call: m.WriteRange(call, "/edited", offset, chunks, extents, filled=filled), m.StatReply)
    client.delete("/edited", skip_trash=True)


def _compact_coded_file(client: DfsClient) -> None:
    client.put(DATA, "/coded/file", parents=True, replication=1)
    client.erasure.set("/coded", "2+1", after_s=0)
    wait_until(lambda: layout_of(client, "/coded").groups, WAIT_S, "the file is coded", interval_s=0.5)
    client.truncate("/coded/file", CODED_SIZE)
    client.compact("/coded/file")


def _store_mirror(client: DfsClient) -> None:
    """Leave a mirror that has reused blocks, was repaired, keeps a lost snapshot and lacks a file."""
    client.put(DATA, "/source/file", parents=True)
    client.snapshots.create("/source", "first")
    pull(client, "/source", client, "/mirror")
    client._change(lambda call: m.KeepPulled(call, "/mirror", "first", f"{m.LOST_AT_SOURCE}1"), m.SnapshotReply)
    client.append(b"more", "/source/file")
    client.snapshots.create("/source", "second")
    client.snapshots.remove("/source", "first")  # without a common snapshot, the pull compares digests
    pull(client, "/source", client, "/mirror")
    client._change(lambda call: m.SetMirror(call, "/mirror", is_suspect=True), m.ListMirrorsReply)
    pull(client, "/source", client, "/mirror")
    client.put(DATA[1:], "/source/missing")
    client.snapshots.create("/source", "third")
    client.quotas.set("/mirror", stored_size=4 * len(DATA))
    with pytest.raises(errors.QuotaExceeded):
        pull(client, "/source", client, "/mirror")


def _reject_deferred_change(client: DfsClient) -> None:
    """Act as a mount that stops responding, and then replaces two files, of which another client has removed one."""
    seen = {path: client.put(b"old", path, parents=True) for path in ("/work/rejected", "/work/applied")}
    directory = client.stat("/work").inode

    def under(call: Any) -> Any:
        return msgspec.structs.replace(call, under=DELEGATE)

    grant = client._change(
        lambda call: m.AcquireDirectory(under(call), "/work", DELEGATE, is_new=True, has_working_set=True),
        m.DirectoryGrant,
    )
    client.delete("/work/rejected", skip_trash=True)  # waits for the revocation
    changes = tuple(
        m.DeferredChange(
            m.Action.REPLACE_CONTENT,
            (path,),
            (m.Expected(old.inode, old.version, old.mode, old.uid, old.gid, directory),),
            old.ctime_us + 1,
            number,
            extent=NewExtent(0, 0, 8),
        )
        for number, (path, old) in enumerate(seen.items(), grant.allowance.numbers[0][0])
    )
    chunks, more = (inline_chunk(b"deferred"), inline_chunk(b" data")), ((1, NewExtent(1, 0, 5)),)
    client._change(
        lambda call: m.WriteBack(under(call), DELEGATE, 0, changes, chunks, 3, ((101,), (102,)), more), m.WriteBackReply
    )


def _leave_mount(client: DfsClient, cluster_ini: Path) -> None:
    """Commit writes with filled gaps. Save a file as unsent, with an append of unknown outcome."""
    client.put(b"old ", "/mounted/log", parents=True)
    client.put(b"", "/mounted/empty")
    for name in ("emptied-2", "emptied-5", "truncated"):  # before the mount can cache their absence
        client.put(b"older", f"/mounted/{name}")
    mount = Server(load_config(cluster_ini), "/mounted")
    identity = mount.handover.cluster_identity()
    with contextlib.closing(MountClient(client.access, timeout_s=WAIT_S, identity=identity)) as identified:
        identified.cluster_status()  # records the identity in the handover state

    def write_with_attributes(name: str) -> int:
        node, handle = mount.create(name)
        mount.ask(setattr_(k.SET_MODE | k.SET_GID, mode=0o600, gid=12), node)
        mount.write(handle, WRITTEN, 0)
        return handle

    mount.ask(k.Flush(handle := write_with_attributes("committed")))
    for offset in range(0, len(WRITTEN), 2):
        mount.write(handle, WRITTEN[offset : offset + 1], offset)
    mount.ask(k.Flush(handle))
    for offset in (2, 5):  # another client overwrites, or appends, during a truncation
        _, handle = mount.open(f"emptied-{offset}", os.O_WRONLY | os.O_TRUNC)
        mount.write(handle, b"n", 0)
        client.write_at(f"/mounted/emptied-{offset}", offset, b"x")
        mount.ask(k.Flush(handle))
    version = client.put(b"older", "/mounted/shortened").version
    client.append(b" still", "/mounted/shortened")
    client._change(lambda call: m.Truncate(call, "/mounted/shortened", 3, version, accepts_later=True), m.StatReply)
    _, appender = mount.open("log", os.O_WRONLY | os.O_APPEND)
    mount.write(mount.open("empty", os.O_WRONLY | os.O_TRUNC)[1], WRITTEN, 0)
    _fail_commits(mount, client)
    _write_during_truncation(mount, client)
    write_with_attributes("unsent")
    mount.client.tap.send = lambda *_: (m.ErrorReply.of(errors.SessionExpired("expired")), True)
    mount.ask(k.Write(appender, 4, memoryview(b"appended"), 0, os.O_APPEND))
    assert errno_of(mount, k.Flush(appender))
    (cluster_ini.parent / UNSENT).mkdir()
    with SavedState(cluster_ini.parent / UNSENT) as saved:
        saved.write(_task(client), mount.memory)
    mount.end()


def _fail_commits(mount: Server, client: DfsClient) -> None:
    """Leave a partly committed rewrite, changes that another client has overtaken, and a copy that has no place."""
    files = {name: mount.create(name) for name in ("partial", "overtaken", "abandoned")}
    for _, handle in files.values():
        mount.write(handle, b"first", 0)
        mount.ask(k.Flush(handle))
    refusal = m.ErrorReply.of(errors.QuotaExceeded("full")), False
    with (
        mock.patch.object(mount.client.tap, "send", return_value=refusal),
        mock.patch("dfs.mount.commit.copies.save_local_copy", return_value=False),
    ):
        for name, (_, handle) in files.items():
            mount.write(handle, WRITTEN, len(b"first") if name == "partial" else 0)
            assert errno_of(mount, k.Flush(handle))
        node, handle = files["abandoned"]
        mount.ask(k.Release(handle), node)
        for name in ("overtaken", "abandoned"):
            client.write_at(f"/mounted/{name}", 0, b"later")
        mount.open("overtaken", os.O_RDONLY)  # the mount sees the new version
        assert errno_of(mount, k.Fsync(mount.open("abandoned", os.O_RDONLY)[1]), node)


def _write_during_truncation(mount: Server, client: DfsClient) -> None:
    """Leave a write behind a committed truncation, which has kept the append of another client."""
    _, handle = mount.open("truncated", os.O_WRONLY | os.O_TRUNC)
    client.append(b", appended", "/mounted/truncated")
    send = mount.client.tap.send

    def write_and_send(message: m.Message, *arguments: Any) -> Any:
        if isinstance(message, m.CommitFile) and message.emptied_version:
            mount.write(handle, WRITTEN, 0)
        return send(message, *arguments)

    with mock.patch.object(mount.client.tap, "send", write_and_send):
        mount.ask(k.Fsync(handle))


def _task(client: DfsClient) -> str:
    return Task(client.access, "/mounted", Path("/nowhere"), MountOptions(), None).to_text(Held(-1))


def _key_client(client: DfsClient, cluster_ini: Path, timeout_s: float = WAIT_S) -> DfsClient:
    access = ClusterAccess.from_key_file(cluster_ini.parent / KEY_FILE)
    return DfsClient(replace(access, masters=client.access.masters), timeout_s=timeout_s)


# --- checking -------------------------------------------------------------------------------------------------


def check_journal_has_level5_commands(cluster_ini: Path) -> None:
    logged = logged_commands(cluster_ini)

    def of(kind: type) -> list[Any]:
        return [command for command in logged if type(command) is kind]

    assert {commands.ExpireKeyTrash, commands.NarrowDirectories, m.EnableKey, m.KeepPulled} <= set(map(type, logged))
    assert (len(of(commands.RecordRollback)), len(of(commands.ClearRollback))) == (1, 2), "one is for an empty start"
    for kind, fields in {
        m.AcquireDirectory: ("has_working_set",),
        m.WriteBack: ("sessions", "more_extents"),
        m.WriteRange: ("filled",),
        m.Truncate: ("accepts_later",),
        m.CommitFile: ("emptied_version",),
        m.BeginPull: ("position",),
        m.ApplyPull: ("goes_on", "donors"),
        m.FinishPull: ("missing", "is_repair"),
        m.SetMirror: ("is_suspect",),
    }.items():
        assert [field for field in fields if not any(getattr(command, field) for command in of(kind))] == []
    assert any(len(command.chunks) > len(command.groups) for command in of(commands.FormGroups)), "a coded copy"


def check_unsent_state_has_level5_fields(cluster_ini: Path) -> None:
    with SavedState(cluster_ini.parent / UNSENT) as saved:
        handover = HandoverState(memory := saved.memory())
    os.close(memory)
    files = [file.state for file in handover.files().values()]
    for field in ("uncertain", "empty_version", "has_failed", "own_version", "is_overtaken", "truncated"):
        assert any(getattr(file, field) for file in files), field
    assert not all(file.is_uncertain for file in files)
    for kind in (CLUSTER_IDENTITY, ABANDONED_FILE, WAITING_COPY):
        assert list(handover.latest(kind)), kind


def check_level5_features(dfs: Commands, client: DfsClient) -> None:
    saved = dfs.cluster_ini.parent / SETTINGS_FILE
    settings = document.decode(saved.read_bytes(), saved.name)
    assert json.loads(saved.read_bytes())["directories"]["/app"].keys() == BUCKET.keys()
    assert document.decode(dfs.do("admin", "settings", "save"), "stdout") == settings
    assert client.cluster_status().is_start_accepted
    with _key_client(client, dfs.cluster_ini) as user:
        assert user.read_file("/app/file")[1] == b"of the key", "the enabled key has its old secret"
    assert layout_of(client, "/coded").groups
    assert client.read_file("/coded/file")[1] == DATA[:CODED_SIZE]
    client.delete(LONGEST, skip_trash=True)
    client.snapshots.restore("/long", "kept", safety_name="")
    assert client.read_file(LONGEST)[1] == b"at the limit"
    _check_rejection(client)
    _check_mirror(client)
    _check_unsent_changes(dfs, client)


def _check_rejection(client: DfsClient) -> None:
    (rejection,) = client.cluster_status().rejections
    assert [entry.path for entry in client.list_trash()] == [rejection.saved_path], "the key's entry has expired"
    client.undelete(rejection.saved_path)
    assert client.read_file(rejection.saved_path)[1] == b"deferred"
    assert client.read_file("/work/applied")[1] == b"deferred data"


def _check_mirror(client: DfsClient) -> None:
    (mirror,) = client.snapshots.mirrors()
    assert (mirror.kept_count, mirror.missing_count, mirror.is_suspect) == (1, 1, False)
    assert client.read_file(f"/mirror/.snapshot/{m.LOST_AT_SOURCE}1/file")[1] == DATA
    assert client.read_file("/mirror/file")[1] == DATA + b"more"
    client.quotas.clear("/mirror")
    result = pull(client, "/source", client, "/mirror", verify=True)
    assert (result.kept, result.differences) == ((), ())
    assert client.read_file("/mirror/missing")[1] == DATA[1:]


def _check_unsent_changes(dfs: Commands, client: DfsClient) -> None:
    """Start the sender as the next mount does."""
    directory = dfs.cluster_ini.parent / UNSENT
    assert [client.read_file(f"/mounted/{name}")[1] for name in ("unsent", "log")] == [b"", b"old "]
    command = [sys.executable, "-P", "-m", "dfs.mount.unsent", directory, _task(client)]
    subprocess.run(command, env=dfs.environment, check=True)
    try:
        wait_until(lambda: not (directory / STATE).exists(), WAIT_S, "the unsent changes are stored")
    finally:
        shutil.rmtree(directory, ignore_errors=True)  # this stops the sender
    assert client.read_file("/mounted/log")[1] == b"old appended"
    assert [client.read_file(f"/mounted/emptied-{offset}")[1] for offset in (2, 5)] == [b"n\0x", b"nx"]
    assert client.read_file("/mounted/empty")[1] == WRITTEN
    assert client.read_file("/mounted/partial")[1] == b"first" + WRITTEN
    assert client.read_file("/mounted/truncated")[1] == WRITTEN + b", appended"
    assert [client.read_file(f"/mounted/{name}")[1] for name in ("overtaken", "abandoned")] == [b"later"] * 2
    (superseded,) = (entry.path for entry in client.list_trash() if entry.path.startswith("/mounted/overtaken"))
    assert client.read_file(client.undelete(superseded).path)[1] == WRITTEN
    assert [copy.read_bytes() for copy in Path(dfs.environment["HOME"]).rglob("copies/*abandoned*")] == [WRITTEN]
    for name in ("committed", "unsent"):
        status, data = client.read_file(f"/mounted/{name}")
        assert (data, stat.S_IMODE(status.mode), status.gid) == (WRITTEN, 0o600, 12), name

"""Test data for format 6, and its checks.

A third, small cluster has file versions with every kind of stamp and lock, preserving copies and raised replicas of
retained files. Its daemons run on simulated machines and mounts (daemon_patches.py), and it stops in the middle of a
sweep. It is archived with its whole journal, and again after a checkpoint, each time with a settings file, the records
of its mounts and the handover state of a hard mount.
"""

import contextlib
import json
import os
import stat
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

import msgspec
import pytest

from dfs import errors
from dfs.admin.local.cluster import LocalCluster
from dfs.admin.site_settings import document
from dfs.chunk.storage.disk import read_open_footer
from dfs.chunk.storage.replica_index import INDEX_FILE, ReplicaIndex, recorded_crc
from dfs.chunk.storage.scrubber import PositionFiles
from dfs.client import ClusterAccess, DefaultRetention, DfsClient, LockMode, VersioningState, VersionLock
from dfs.client.object_metadata import portable, stored_tags
from dfs.config import load_config
from dfs.master.admin.export import read_export
from dfs.master.state import commands
from dfs.master.state.versions import rule, sweeps
from dfs.mirror import promote, pull
from dfs.mount.options import MountOptions
from dfs.mount.supervisor import Held
from dfs.mount.task import Task
from dfs.net import messages as m
from dfs.net.parts import PORTABLE_XATTR
from dfs.net.stamps import NULL_ID, Stamp, Written, stamp_of
from dfs.rules.ids import ChunkHandle
from dfs.runtime import data_mounts
from dfs.sync.attributes import SOURCE_XATTR
from dfs.sync.source_cluster import SourceCluster
from dfs.system.files import opened_fd
from dfs.testing.cluster import wait_until
from tests.compat import daemon_patches
from tests.compat.clusters import logged_commands, running, wait_settled
from tests.compat.commands import ROOT, Commands
from tests.compat.mounted import MEMORY, TASK, Server, next_server
from tests.compat.survey import differences, sha256
from tests.support.waiting import wait_for_master

STATES: Final = ("level6-journal", "level6-checkpoint")
EXPORT: Final = "level6-exported.jsonl"
# A backup would write a checkpoint.
CONFIG: Final = """\
[cluster]
name = fixture6
secret_file = data/cluster.secret
run_dir = run
chunk_size = 512 KiB
disk_reserve = 1 MiB
trash_keep = 3650 d
compaction = no
backup_interval = 0 s
hard_mounts = yes
compliance_max = 36500 d

[master:m1]
address = 127.0.0.1:1
raft_address = 127.0.0.1:11
data_dir = data/m1

[chunk:c1]
address = 127.0.0.1:21
data_dirs = data/c1, data/c1-second
""" + "".join(f"\n[chunk:c{number}]\naddress = 127.0.0.1:2{number}\ndata_dirs = data/c{number}\n" for number in "23")
TABLES: Final = ("hardware", "versioned_directory", "version_sweep")  # the record types in an export
BOOT_IDS: Final = {"c1": "first-kernel", "c2": "first-kernel", "c3": "second-kernel"}
DISKS: Final = ("c1", "c1-second", "c2", "c3")
KEY_FILE, SETTINGS_FILE, STATE_HOME = "data/officer.key", "data/settings.json", "data/state"
DATA: Final = Random(6).randbytes(1031) * 300  # too large for a volume, so its replicas are in the index
WAIT_S = 120.0
YEARS: Final = 50  # of every retention, so that the checks do not depend on the date
MTIME_NS: Final = 1_000_000_000_123_456_789
SWEPT_COUNT: Final = sweeps.STEP_MAX + 10
TAGS: Final = (("team", "research"),)
OBJECT: Final = b"an object"
PROXY: Final = "socks5://proxy.invalid:1080"  # only stored, never used
LIFECYCLE_RULE: Final = (
    "<Rule><Status>Enabled</Status><Prefix>tmp/</Prefix>"
    "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>"
    "<NoncurrentVersionExpiration><NoncurrentDays>7</NoncurrentDays>"
    "<NewerNoncurrentVersions>2</NewerNoncurrentVersions></NoncurrentVersionExpiration></Rule>"
)
STATEMENTS: Final = [
    {"Effect": effect, "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::bucket/{keys}"}
    for effect, keys in (("Allow", "*"), ("Deny", "private/*"))
]
BUCKET: Final = {
    "versioning": {"state": "enabled"},
    "lifecycle": {"key": "officer", "rules": [LIFECYCLE_RULE]},
    "policy": {"key": "officer", "document": {"Statement": STATEMENTS}},
}


@contextlib.contextmanager
def connected(cluster_ini: Path) -> Iterator[DfsClient]:
    with DfsClient(ClusterAccess.from_config(load_config(cluster_ini)), timeout_s=WAIT_S) as client:
        wait_for_master(client)
        yield client


def visible_state(client: DfsClient) -> dict[str, Any]:
    """Return the settings and versions of the directories without a sweep, and the portable S3 metadata."""
    roots = {}
    for root in ("/bucket", "/expiring", "/locked", "/mirror", "/plain", "/suspended"):
        versions = {
            f"{it.path} {it.version_id}": {
                "stamp": it.stamp,
                "is_latest": it.is_latest,
                "sha256": it.status and sha256(client.read_file(it.status.path)[1]),
                "tags": it.status and stored_tags.tags_of(it.status),
            }
            for it in client.versioning.history(root, recursive=True)
        }
        roots[root] = {"status": client.versioning.effective(root), "order": list(versions), "versions": versions}
    files = client.list("/s3", with_xattrs=True)
    values = {it.path: json.loads(portable.exported(it)[PORTABLE_XATTR]) for it in files}
    return {"roots": _as_json(roots), "portable": values}


def _as_json(value: Any) -> Any:
    """Convert records to objects instead of arrays, so that a later release can add fields."""
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    elif isinstance(value, Stamp):
        value = value._asdict()
    if isinstance(value, dict):
        return {key: _as_json(inner) for key, inner in value.items()}
    return json.loads(json.dumps(value))


# --- storing --------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def patched(cluster_ini: Path) -> Iterator[LocalCluster]:
    """Run the cluster on two kernels, with each data directory on a mount of its own."""
    place = cluster_ini.parent
    (patches := place / "patches").mkdir(exist_ok=True)
    (patches / "sitecustomize.py").write_text(
        f"from {daemon_patches.__name__} import install\ninstall({str(place)!r})\n"
    )
    points = enumerate(["/", *(place / "data" / name for name in ("m1", *DISKS))], 1)
    table = "".join(f"{number} 1 8:{number} / {point} rw - ext4 none rw\n" for number, point in points)
    (place / daemon_patches.MOUNT_TABLE).write_text(table)
    (place / "data").mkdir(mode=0o700, exist_ok=True)
    (place / daemon_patches.MACHINE_ID).write_text("6" * 32 + "\n")
    env = "/usr/bin/env", f"PYTHONPATH={patches}{os.pathsep}{ROOT}", f"XDG_STATE_HOME={place / STATE_HOME}"
    servers = {name: (*env, f"{daemon_patches.BOOT_ID_VARIABLE}={boot_id}") for name, boot_id in BOOT_IDS.items()}
    with running(cluster_ini, {"m1": env, **servers}) as daemons:
        yield daemons


def store_level6_features(dfs: Commands) -> dict[str, Any]:
    """Fill a new cluster and kill it during a sweep. Return what the checks expect of it."""
    place = dfs.cluster_ini.parent
    with patched(dfs.cluster_ini), connected(dfs.cluster_ini) as client:
        _store_versions(client)
        _store_locks(client, place)
        _store_bucket(dfs, client)
        _store_copies(client)
        _store_object_metadata(client)
        _expire_versions(client)
        _enable(client, "/swept")
        for number in range(SWEPT_COUNT):
            client.put(b"%d" % number, f"/swept/first/{number:03}", parents=True)
        client.rename("/swept/first", "/swept/second")
        _extend_settled_file(client)
        client.snapshots.create("/locked", "pulled")
        pull(client, "/locked", client, "/mirror")
        _raise_retained_files(client, dfs.cluster_ini)
        wait_settled(dfs.cluster_ini)
        wait_until(lambda: _is_indexed(place), WAIT_S, "the indexes have all replicas", interval_s=0.5)
        dfs.do("admin", "settings", "save", place / SETTINGS_FILE)
        dfs.do("sync", "--delete", "dfs:/s3/", f"{place}/synced")
        expected = {
            "visible": visible_state(client),
            "sync_source": os.getxattr(place / "synced", SOURCE_XATTR).decode(),
            "place": str(place),
        }
        (place / daemon_patches.SWEEPS_HELD).touch()
        client.rename("/swept/second", "/swept/third")
    return {**expected, "replicas": _replica_files(place)}


def _enable(client: DfsClient, root: str, **settings: Any) -> None:
    inode = client.make_directory(root, parents=True).inode
    client.versioning.set(root, VersioningState.ENABLED, inode=inode, **settings)


def _put_all(client: DfsClient, path: str, *contents: bytes) -> list[str]:
    """Store each content in turn, and return the version IDs."""
    return [stamp_of(client.put(data, path, overwrite=True, parents=True)).version_id for data in contents]


def _store_versions(client: DfsClient) -> None:
    """Leave null versions, delete markers, contents that were written in place, and a history in a snapshot."""
    client.put(b"before versioning", "/plain/file", parents=True)
    _enable(client, "/plain", keep_s=3650 * 86400, keep_count=100)
    _put_all(client, "/plain/log", b"whole")
    client.write_at("/plain/log", 0, b"W")
    client.write_at("/plain/log", 1, b"H")  # the previous content is not kept, so this stamp has `since_us`
    _, removed, _ = _put_all(client, "/plain/file", DATA, b"removed", b"current")
    _put_all(client, "/plain/directory/deleted", b"deleted")
    client.delete("/plain/directory", recursive=True)
    client.snapshots.create("/plain", "kept")
    assert client.versioning.remove("/plain/file", removed).removed_count == 1
    _enable(client, "/suspended")
    for name in ("replaced", "deleted"):
        _put_all(client, f"/suspended/{name}", b"while enabled")
    client.versioning.set("/suspended", VersioningState.SUSPENDED)
    _put_all(client, "/suspended/replaced", b"first null", b"second null")
    client.delete("/suspended/deleted")


def _extend_settled_file(client: DfsClient) -> None:
    settled_ms = (client.stat("/plain/log").ctime_us + rule.SETTLE_US) // 1000 + 1000
    wait_until(lambda: client.keys.now_ms() > settled_ms, WAIT_S, "the content has settled", interval_s=0.5)
    client.append(b", extended", "/plain/log")


def _store_locks(client: DfsClient, place: Path) -> None:
    _enable(client, "/locked", enable_locks=True)
    key = client.keys.create("officer", "/", "read,list,append,write,govern")
    client.keys.key_file(key).write(place / KEY_FILE)
    until_ms = client.keys.now_ms() + DefaultRetention(years=YEARS).duration_ms
    with client.as_key(key) as officer:
        tree = officer.objects("/locked")
        source = tree.put("governance", b"governance", lock=VersionLock(LockMode.GOVERNANCE, until_ms + 1))
        tree.change_version("governance", retention=(LockMode.GOVERNANCE, until_ms), bypass=True)
        ranges = [m.FileRange(source.path, source.version, 0, source.size)]
        tree.compose("compliance", ranges, lock=VersionLock(LockMode.COMPLIANCE, until_ms))
        held, _ = _put_all(officer, "/locked/held", b"held", b"not held")
        tree.change_version("held", held, is_held=True, xattrs=stored_tags.tag_xattrs(TAGS))
        officer.versioning.set("/locked", retention=DefaultRetention(LockMode.COMPLIANCE, days=366 * (YEARS + 1)))
        officer.versioning.set("/locked", retention=DefaultRetention(LockMode.GOVERNANCE, years=YEARS), bypass=True)
        bypassed, _ = _put_all(officer, "/locked/default", b"bypassed", b"default")
        assert officer.versioning.remove("/locked/default", bypassed, skip_trash=True, bypass=True).removed_count == 1
        officer.delete("/locked/compliance")


def _store_bucket(dfs: Commands, client: DfsClient) -> None:
    """Apply the new settings of a bucket, and delete a version as its lifecycle rule does."""
    wanted, file = json.loads(dfs.do("admin", "settings", "save")), dfs.cluster_ini.parent / "wanted.json"
    client.make_directory("/bucket")
    wanted["directories"]["/bucket"] = BUCKET
    file.write_text(json.dumps(wanted))
    dfs.do("admin", "settings", "apply", file, "--allow-public", "--yes")
    _put_all(client, "/bucket/tmp/file", b"expired", b"current")
    _, old = client.versioning.history("/bucket/tmp/file")
    assert old.status is not None
    entries = (m.DeletedVersion(old.path, version_id=old.version_id, ctime_us=old.status.ctime_us),)
    rules = client.getxattr("/bucket", m.RULES_XATTR)
    reply = client._change(
        lambda call: m.DeleteVersions(call, entries, 1, only_old=True, rules=rules), m.DeleteVersionsReply
    )
    assert not reply.failures


def _expire_versions(client: DfsClient) -> None:
    _enable(client, "/expiring", keep_count=1)
    _put_all(client, "/expiring/file", b"expired", b"old", b"current")
    wait_until(lambda: len([*client.versioning.history("/expiring/file")]) == 2, WAIT_S, "a version has expired")


def _store_copies(client: DfsClient) -> None:
    client.put(b"linked", "/original/directory/file", parents=True)
    client.link("/original/directory/file", "/original/link")
    client.setxattr("/original/link", "user.note", b"kept")
    client.chmod("/original/link", 0o640)
    client.chown("/original/link", 7, 8)
    for path in ("/original/link", "/original/directory"):
        client.utime(path, ns=(MTIME_NS, MTIME_NS))
    client.copy("/original", "/copied", recursive=True, preserve=True)
    client._copy_in_steps("/original", "/copied-in-steps", inode=client.stat("/original").inode, preserve=True)


def _store_object_metadata(client: DfsClient) -> None:
    """Store the attributes that a mount sets for a value of another file, and after a rewrite with the same bytes."""
    value = portable.Portable(len(OBJECT), tags=dict(TAGS))
    verified = portable.verify(value, len(OBJECT), bytes)
    for name in ("linked", "rewritten", "derived"):
        client.put(OBJECT, f"/s3/{name}", parents=True)
    client.link("/s3/linked", "/s3/other-name")
    linked = client.set_attributes("/s3/linked", portable.addition(value, verified))
    client.set_attributes("/s3/rewritten", portable.renewal(linked, verified))
    foreign = portable.decode(portable.exported(linked)[PORTABLE_XATTR])
    client.set_attributes("/s3/derived", portable.inactive(foreign, verified, 0))


def _raise_retained_files(client: DfsClient, cluster_ini: Path) -> None:
    """Raise files with one replica in a snapshot, the trash and the unlinked list. Save the state of the mount."""
    client.put(DATA[1:], "/retained/in-snapshot", parents=True, replication=1)
    client.snapshots.create("/retained", "kept")
    client.delete("/retained/in-snapshot", skip_trash=True)
    for start, name in enumerate(("live", "in-trash", "unlinked"), 2):
        client.put(DATA[start:], f"/retained/{name}", replication=1)
    client.delete("/retained/in-trash")
    mount = Server(load_config(cluster_ini), "/retained", is_hard=None)
    mount.open("unlinked", os.O_RDONLY)
    client.delete("/retained/unlinked", skip_trash=True)
    client.set_replication("/retained", 3, recursive=True, retained=True)
    mount.save(cluster_ini.parent / "data" / MEMORY)
    mount.end()
    options = MountOptions(shows_s3_metadata=False)
    task = Task(replace(client.access, proxy=PROXY), "/retained", Path("/nowhere"), options, None)
    (cluster_ini.parent / "data" / TASK).write_text(task.to_text(Held(-1)))


def _replica_files(place: Path) -> dict[str, dict[str, int]]:
    """Return the fields of `stat` by which the index recognizes each replica file. Unpacking changes two of them."""
    fields = "st_ino", "st_ctime_ns", "st_size"
    files = sorted(place.glob("data/c*/chunks/*/*"))
    return {str(file.relative_to(place)): {name: getattr(file.stat(), name) for name in fields} for file in files}


def _indexed_crc(file: Path, status: Any) -> int | None:
    index, handle = file.parents[2] / INDEX_FILE, ChunkHandle(bytes.fromhex(file.name))
    return recorded_crc(ReplicaIndex(index, index).load().get(handle, b""), handle, status)


def _is_indexed(place: Path) -> bool:
    return all(_indexed_crc(place / file, (place / file).stat()) is not None for file in _replica_files(place))


# --- checking the files ---------------------------------------------------------------------------------------


def check_journal_has_level6_commands(cluster_ini: Path) -> None:
    logged = logged_commands(cluster_ini)
    level = max(command.level for command in logged if type(command) is commands.RaiseLevel)
    sweep_step = commands.ExpireTrash if level < 7 else commands.ContinueSweep
    kinds = {commands.PutHardware, commands.ExpireVersions, sweep_step, m.RaiseRetainedStep}
    assert kinds <= set(map(type, logged))
    for kind, fields in {
        m.SetVersioning: ("state", "keep_s", "keep_count", "enables_locks", "retention", "bypass", "inode"),
        m.DeleteVersions: ("skip_trash", "bypass", "only_old", "rules"),
        m.ChangeVersion: ("version_id", "retention", "is_held", "xattrs", "bypass"),
        m.CommitFile: ("lock",),
        m.ComposeFile: ("lock",),
        m.Copy: ("preserve",),
        m.CopyStep: ("preserve", "links"),
        m.SetReplicationStep: ("is_raise_only",),
        m.BeginPull: ("with_versions",),
    }.items():
        found = [command for command in logged if type(command) is kind]
        assert [field for field in fields if not any(getattr(command, field) for command in found)] == [], kind


def check_export_has_level6_state(lines: list[bytes]) -> None:
    """Check what a running cluster soon changes: the hardware, the sweeps and the unlinked list."""
    parts = read_export(lines, EXPORT).parts
    assert {server.name: server.boot_id for server in parts.servers.values()} == BOOT_IDS
    disks = {server.name: parts.servers.layout[server.server_id].disk for server in parts.servers.values()}
    assert disks["c1"] == disks["c2"] != disks["c3"]
    unfinished = [(sweep.path, sweep.has_left, bool(sweep.after)) for sweep in parts.sweeps]
    assert unfinished == [("/swept/second", True, True), ("/swept/third", False, False)]
    files = (record for record in map(json.loads, lines) if record["type"] == "file")
    unlinked = {file["size"]: file["replication"] for file in files if file["tree"].startswith("unlinked:")}
    assert unlinked[len(DATA[4:])] == 3


def check_level6_files(cluster_ini: Path, expected: dict[str, Any]) -> None:
    """Read the files that a daemon would silently replace or ignore if it did not understand them."""
    place = cluster_ini.parent
    assert expected["replicas"]
    for name, status in expected["replicas"].items():
        with opened_fd(file := place / name, os.O_RDONLY) as fd:
            footer, _ = read_open_footer(fd, ChunkHandle(bytes.fromhex(file.name)))
        assert _indexed_crc(file, SimpleNamespace(**status)) == footer.crc, name
    for disk in DISKS:
        assert PositionFiles([place / "data" / disk].copy).load().last_ended_ms, disk
    _check_mount_records(place, Path(expected["place"]))
    task, _ = Task.from_text((place / "data" / TASK).read_text())
    assert (task.access.proxy, task.options.shows_s3_metadata) == (PROXY, False)


def _check_mount_records(place: Path, original: Path) -> None:
    """The original data directories no longer exist, as if their disks were not mounted."""
    directories = [original / "data" / name for name in ("m1", *DISKS)]
    with (
        mock.patch.dict(os.environ, XDG_STATE_HOME=str(place / STATE_HOME)),
        mock.patch.object(data_mounts, "_MACHINE_ID", place / daemon_patches.MACHINE_ID),
    ):
        assert data_mounts.find_unmounted(directories) == {directory: directory for directory in directories}
        for directory in directories:
            record = next(data_mounts._read_records(directory))
            stamp = (place / "data" / directory.name / os.fsdecode(record.stamp_file)).read_bytes()
            assert data_mounts.missing_mount(record, (), stamp, is_declared_new=False) is None, "it has been moved"


# --- checking the running cluster -----------------------------------------------------------------------------


def level6_tables(lines: list[bytes]) -> dict[str, list[Any]]:
    """Return the tables of an export that do not change while only the master runs."""
    records = [json.loads(line) for line in lines]
    return {table: [record for record in records if record["type"] == table] for table in TABLES[:2]}


def check_level6_features(dfs: Commands, client: DfsClient, expected: dict[str, Any]) -> None:
    place = dfs.cluster_ini.parent
    lost = differences(expected["visible"], visible_state(client))
    assert not lost, "\n".join(lost[:40])
    _check_sweeps(client)
    saved = (place / SETTINGS_FILE).read_bytes()
    assert (json.loads(saved)["format"], json.loads(saved)["directories"]["/bucket"].keys()) == (2, BUCKET.keys())
    assert document.decode(dfs.do("admin", "settings", "save"), "stdout") == document.decode(saved, SETTINGS_FILE)
    _check_versions(client)
    _check_locks(client, place)
    _check_mirror(client)
    _check_copies(client)
    _check_retained_files(client)
    _check_local_attributes(client, place, expected)
    with next_server(load_config(dfs.cluster_ini), "/retained", place / "data") as mount:
        assert mount.client.waits.is_hard


def _contents(client: DfsClient, path: str) -> list[bytes | None]:
    """Return the content of each version, newest first, with None for a delete marker."""
    return [it.status and client.read_file(it.status.path)[1] for it in client.versioning.history(path)]


def _check_sweeps(client: DfsClient) -> None:
    found = [(it.path, it.is_marker) for it in client.versioning.history("/swept", recursive=True)]
    assert found == [
        (f"/swept/{directory}/{number:03}", is_marker)
        for directory, markers in (("first", (True, False)), ("second", (True, False)), ("third", (False,)))
        for number in range(SWEPT_COUNT)
        for is_marker in markers
    ]
    assert _contents(client, f"/swept/second/{SWEPT_COUNT - 1}") == [None, b"%d" % (SWEPT_COUNT - 1)]


def _check_versions(client: DfsClient) -> None:
    for path, contents in {
        "/plain/file": [b"current", DATA, b"before versioning"],
        "/plain/.snapshot/kept/file": [b"current", b"removed", DATA, b"before versioning"],
        "/plain/log": [b"WHole, extended", b"WHole", b"whole"],
        "/plain/directory/deleted": [None, b"deleted"],
        "/suspended/replaced": [b"second null", b"while enabled"],
        "/suspended/deleted": [None, b"while enabled"],
        "/bucket/tmp/file": [b"current"],
        "/expiring/file": [b"current", b"old"],
    }.items():
        assert _contents(client, path) == contents, path
    stamps = [it.stamp for it in client.versioning.history("/plain/log") if it.stamp]
    written = [(stamp.written, bool(stamp.since_us)) for stamp in stamps]
    assert written == [(Written.EXTENDED, False), (Written.IN_PLACE, True), (Written.WHOLE, False)]
    client.versioning.restore(client.versioning.find("/plain/file", NULL_ID))
    assert _contents(client, "/plain/file")[:2] == [b"before versioning", b"current"]
    for path, content in (("/plain/directory/deleted", b"deleted"), ("/suspended/deleted", b"while enabled")):
        client.versioning.remove(path, next(client.versioning.history(path)).version_id)
        assert client.read_file(path)[1] == content, "its delete marker is gone"
    _put_all(client, "/expiring/file", b"new")
    wait_until(lambda: len([*client.versioning.history("/expiring/file")]) == 2, WAIT_S, "a version has expired")


def _check_locks(client: DfsClient, place: Path) -> None:
    def is_removed(user: DfsClient, name: str, *, bypass: bool) -> bool:
        *_, oldest = client.versioning.history(f"/locked/{name}")
        report = user.versioning.remove(oldest.path, oldest.version_id, bypass=bypass)
        assert all(isinstance(error, errors.NotPermitted) for _, error in report.failures)
        return bool(report.removed_count)

    access = replace(ClusterAccess.from_key_file(place / KEY_FILE), masters=client.access.masters)
    with DfsClient(access, timeout_s=WAIT_S) as officer:
        for name in ("governance", "default"):
            assert [is_removed(officer, name, bypass=bypass) for bypass in (False, True)] == [False, True], name
        assert not is_removed(client, "compliance", bypass=True)
        assert not is_removed(officer, "held", bypass=True)
        _, held = client.versioning.history("/locked/held")
        officer.objects("/locked").change_version("held", held.version_id, is_held=False, bypass=True)
        assert is_removed(officer, "held", bypass=False)
    assert stamp_of(client.put(b"new", "/locked/new")).lock.mode is LockMode.GOVERNANCE
    with pytest.raises(errors.Conflict):
        client.versioning.set("/locked", VersioningState.SUSPENDED)


def _check_mirror(client: DfsClient) -> None:
    assert [root.is_mirrored for root in client.versioning.list("/mirror")] == [True]
    client.snapshots.create("/locked", "later")
    assert pull(client, "/locked", client, "/mirror", verify=True).differences == ()
    promote(client, "/mirror")
    _put_all(client, "/mirror/compliance", b"promoted")
    assert _contents(client, "/mirror/compliance") == [b"promoted", None, b"governance"]
    assert client.versioning.remove("/mirror/compliance", bypass=True).failures, "the version is still locked"


def _check_copies(client: DfsClient) -> None:
    for root in ("/copied", "/copied-in-steps"):
        (file, data), link = client.read_file(f"{root}/directory/file"), client.stat(f"{root}/link")
        assert file.inode == link.inode != client.stat("/original/link").inode
        assert (data, link.link_count, stat.S_IMODE(link.mode), link.uid, link.gid) == (b"linked", 2, 0o640, 7, 8)
        assert link.mtime_ns == client.stat(f"{root}/directory").mtime_ns == MTIME_NS
        assert client.getxattr(link.path, "user.note") == b"kept"


def _check_retained_files(client: DfsClient) -> None:
    client.undelete("/retained/in-trash")
    for start, name in enumerate((".snapshot/kept/in-snapshot", "live", "in-trash"), 1):
        status, data = client.read_file(f"/retained/{name}")
        assert (status.replication, data) == (3, DATA[start:]), name
        assert [len(chunk.replicas) for page in client.inspection.survey(status.path) for chunk in page.chunks] == [3]


def _check_local_attributes(client: DfsClient, place: Path, expected: dict[str, Any]) -> None:
    """Read the extended attributes that local copies have. The archive has their values in expected.json."""
    with mock.patch("dfs.sync.source_cluster.get_xattr", return_value=expected["sync_source"].encode()):
        assert SourceCluster(client, place).is_same
    values = {name: portable.decode(json.dumps(it).encode()) for name, it in expected["visible"]["portable"].items()}
    linked = values["linked"]
    assert (linked.name, linked.is_linked, linked.tags) == ("linked", True, dict(TAGS))
    assert values["rewritten"].mtime_us == linked.mtime_us != client.stat("/s3/rewritten").mtime_us
    assert portable.inactive_value(client.stat("/s3/derived")) == linked

"""Test data for format 7, and its checks.

A fourth, small cluster has timelines, drafts, versioned hard links, consent to compliance mode, Kubernetes volumes and
interrupted transfers, and it stops while several sweeps take turns. It is archived with its whole journal, which has
these samples below /first. After a checkpoint it gets them again below /second, and is archived a second time.
"""

import contextlib
import json
import os
import stat
import time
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
from dfs.client import ClusterAccess, DefaultRetention, DfsClient, LockMode, NewAttributes, VersioningState, VersionLock
from dfs.client.resume import leftovers
from dfs.client.write.upload import inline_chunk
from dfs.csi.arguments import key_name
from dfs.csi.volumes import Source, Volumes
from dfs.master.state import commands
from dfs.master.state.versions import sweeps
from dfs.mirror import pull
from dfs.mount import succession
from dfs.mount.remote.client import MountClient
from dfs.net import messages as m
from dfs.net.parts import SIZE_TOTAL_MAX, CallId, NewExtent
from dfs.net.stamps import stamp_of
from dfs.rules.upload_names import UPLOADS
from dfs.sync.source_cluster import SourceCluster
from dfs.system.file_handle import file_handle
from dfs.testing.cluster import wait_until
from tests.compat import daemon_patches
from tests.compat.clusters import logged_commands, running, wait_settled
from tests.compat.commands import ROOT, Commands
from tests.compat.sixth_release import WAIT_S, YEARS, connected
from tests.compat.survey import differences
from tests.support.resuming import CountedTransfer, interrupt

STATES: Final = ("level7-journal", "level7-checkpoint")
BASES: Final = ("first", "second")  # the directory of samples that each state adds
EXPORT: Final = "level7-exported.jsonl"  # has the state of the checkpoint
# A backup would write a checkpoint, and the pin of an export would keep the trash from giving way.
CONFIG: Final = """\
[cluster]
name = fixture7
secret_file = data/cluster.secret
run_dir = run
chunk_size = 256 KiB
disk_reserve = 1 MiB
trash_keep = 3650 d
compaction = no
backup_interval = 0 s
export_keep = 0 s
compliance_consent = yes

[master:m1]
address = 127.0.0.1:1
raft_address = 127.0.0.1:11
data_dir = data/m1
""" + "".join(f"\n[chunk:c{number}]\naddress = 127.0.0.1:2{number}\ndata_dirs = data/c{number}\n" for number in "123")
TABLES: Final = ("creation", "trash_charge", "version_sweep")  # the record types in an export
WRITER_KEY_FILE, NODE_KEY_FILE = "data/writer.key", "data/node.key"
SETTINGS_FILE, STATE_HOME, DOWNLOADS = "data/settings.json", "data/state", "data/downloads"
MIB: Final = 1024 * 1024
LARGE: Final = Random(7).randbytes(1031) * 3100  # four pieces of a transfer
DATA: Final = LARGE[:300_000]  # more than a chunk, so that its deletion makes room for one
VOLUMES: Final = "/volumes"
BYTES_PER_INODE: Final = 4096
MOUNT_ID: Final = b"a-hosted-mount"
DRAFT: Final = b"7" * 16
CONSENT_DAYS: Final = 30
SPARSE_SIZE: Final = SIZE_TOTAL_MAX // 3  # the limit of a file with three replicas
SWEPT_COUNT: Final = sweeps.STEP_MAX + 10
RECORD: Final = b"a record\n"


@contextlib.contextmanager
def patched(cluster_ini: Path, *names: str) -> Iterator[LocalCluster]:
    """Run the cluster, or only the nodes `names`, with a leader whose sweeps can be held."""
    place = cluster_ini.parent
    (patches := place / "patches").mkdir(exist_ok=True)
    (patches / "sitecustomize.py").write_text(
        f"from {daemon_patches.__name__} import install_level7\ninstall_level7({str(place)!r})\n"
    )
    master = "/usr/bin/env", f"PYTHONPATH={patches}{os.pathsep}{ROOT}"
    with running(cluster_ini, {"m1": master}, must_be_healthy=False, names=names) as daemons:
        yield daemons


@contextlib.contextmanager
def holding_sweeps(cluster_ini: Path) -> Iterator[None]:
    (flag := cluster_ini.parent / daemon_patches.SWEEPS_HELD).touch()
    yield
    flag.unlink()


def level7_tables(lines: list[bytes]) -> dict[str, list[Any]]:
    """Return the tables of an export that do not change while the sweeps are held."""
    records = [json.loads(line) for line in lines]
    return {table: [record for record in records if record["type"] == table] for table in TABLES}


def fill_disks_until_volumes_yield(cluster_ini: Path) -> None:
    """Start the cluster without free space, and write as a pod until the deleted volumes have left the trash."""
    text = cluster_ini.read_text()
    cluster_ini.write_text(text.replace("disk_reserve = 1 MiB", "disk_reserve = 1000 TiB"))
    with (
        patched(cluster_ini),
        connected(cluster_ini) as client,
        _key_client(client, cluster_ini.parent / NODE_KEY_FILE, timeout_s=5) as pod,
    ):
        before = {it.path for it in client.list_trash()}
        volumes = {path for path in before if path.startswith(VOLUMES) and path.endswith("/data")}
        assert volumes

        def have_yielded() -> bool:
            with pytest.raises(errors.DfsError):
                pod.put(DATA[:100_000], f"{VOLUMES}/refused")
            return volumes.isdisjoint(it.path for it in client.list_trash())

        wait_until(have_yielded, WAIT_S, "the deleted volumes have left the trash", interval_s=0.5)
        assert {it.path for it in client.list_trash()} == before - volumes, "other entries do not yield"
    cluster_ini.write_text(text)


def _key_client(client: DfsClient, key_file: Path, timeout_s: float = WAIT_S) -> DfsClient:
    return DfsClient(replace(ClusterAccess.from_key_file(key_file), masters=client.access.masters), timeout_s=timeout_s)


def _drafted(call: CallId) -> CallId:
    return msgspec.structs.replace(call, draft=DRAFT)


def _write_draft(client: DfsClient, path: str, data: bytes) -> None:
    """Write as a mount does for one open file. A real mount forgets the secret of a draft when it restarts."""
    chunks, extents = (inline_chunk(data),), (NewExtent(0, 0, len(data)),)
    client._change(lambda call: m.WriteRange(_drafted(call), path, 0, chunks, extents), m.StatReply)


def _state_home(place: Path) -> Any:
    return mock.patch.dict(os.environ, XDG_STATE_HOME=str(place / STATE_HOME))


def _put_in_compliance_mode(user: DfsClient, directory: str, name: str, days: int) -> None:
    lock = VersionLock(LockMode.COMPLIANCE, time.time_ns() // 10**6 + days * m.DAY_MS)
    user.objects(directory).put(name, b"locked", lock=lock)


def _link_stamps(client: DfsClient, directory: str) -> dict[str, list[Any]]:
    """Return the version ID and the lock of each name of the linked file."""
    stamps = {name: stamp_of(client.stat(f"{directory}/{name}")) for name in ("locked", "unlocked")}
    return {name: [it.version_id, it.lock.mode, it.lock.until_ms] for name, it in stamps.items()}


# --- storing --------------------------------------------------------------------------------------------------


def create_cluster(cluster_ini: Path) -> None:
    """Start a new cluster, create its access keys, and let a first deleted volume give way."""
    with running(cluster_ini), connected(cluster_ini) as client:
        client.make_directory(VOLUMES)
        for name, path, file in (("writer", "/", WRITER_KEY_FILE), (key_name(VOLUMES), VOLUMES, NODE_KEY_FILE)):
            key = client.keys.create(name, path, "read,list,append,write")
            client.keys.key_file(key).write(cluster_ini.parent / file)
        _delete_volume(client, "yielded")
    fill_disks_until_volumes_yield(cluster_ini)


def store_level7_features(dfs: Commands, base: str) -> dict[str, Any]:
    """Store the samples below `base`, and kill the cluster during their sweeps. Return what the checks expect."""
    place, top = dfs.cluster_ini.parent, f"/{base}"
    with contextlib.ExitStack() as stack, patched(dfs.cluster_ini), connected(dfs.cluster_ini) as client:
        wait_settled(dfs.cluster_ini)
        expected = {
            "times": _store_timelines(client, top),
            "stamps": _store_links_and_consent(client, top, place),
            "mount_start_ns": _store_volumes(client, base, place),
            "saved_sizes": _interrupt_transfers(client, base, place),
            "sync_record": _sync_with_attributes(dfs, top),
            "place": str(place),
        }
        _store_drafts(client, top)
        for name in ("one", "two"):  # together they exceed the limit of earlier levels
            client.put(b"sparse", f"{top}/sparse/{name}", parents=True)
            client.truncate(f"{top}/sparse/{name}", SPARSE_SIZE)
        _enable(client, f"{top}/swept")
        for number in range(SWEPT_COUNT):
            client.put(b"%d" % number, f"{top}/swept/a/{number:03}", parents=True)
        client.copy(f"{top}/swept/a", f"{top}/swept/c", recursive=True)
        _reclaim_reservation(client, top)
        wait_settled(dfs.cluster_ini)
        (place / SETTINGS_FILE).write_bytes(dfs.do("admin", "settings", "save"))
        client.stat(f"{top}/swept/c")  # waits for the sweep of the copy
        stack.enter_context(holding_sweeps(dfs.cluster_ini))
        _interleave_sweeps(client, top, place)
    return expected


def export_without_sweeping(dfs: Commands) -> bytes:
    """Start the master alone and export its state, which also writes a checkpoint."""
    with holding_sweeps(dfs.cluster_ini), patched(dfs.cluster_ini, "m1"), connected(dfs.cluster_ini):
        return dfs.do("admin", "export")


def _enable(client: DfsClient, root: str, **settings: Any) -> None:
    client.make_directory(root, parents=True)
    client.versioning.set(root, VersioningState.ENABLED, **settings)


def _time_between_changes(client: DfsClient) -> int:
    """Return a time after all changes so far, and before any later one."""
    time_ms = client.keys.now_ms() + 50
    wait_until(lambda: client.keys.now_ms() > time_ms + 50, WAIT_S, "the cluster time has advanced")
    return time_ms


def _store_timelines(client: DfsClient, top: str) -> dict[str, int]:
    """Leave every kind of span, in a tree that is exact at the time `then`, its mirror, and a tree with gaps."""
    exact, gaps = f"{top}/exact", f"{top}/gaps"
    for root in (exact, gaps):
        _enable(client, root)
    private = NewAttributes(mode=0o750, uid=7, gid=8, xattrs=(("user.note", b"kept"),))
    client.make_directory(f"{exact}/directory", attributes=private)
    client.symlink("replaced", f"{exact}/link")
    client.create_file(f"{exact}/pipe", NewAttributes(mode=stat.S_IFIFO | 0o640))
    client.create_file(f"{exact}/temporary")
    client.write_at(f"{exact}/temporary", 0, b"moved")  # content that was written in place leaves no version
    for path in (f"{exact}/replaced", f"{exact}/absent", f"{gaps}/lost", f"{gaps}/intact"):
        client.put(b"old", path)
    client.delete(f"{exact}/absent")
    client.make_directory(f"{gaps}/forgotten")
    times = {"then": _time_between_changes(client)}

    for path in (f"{exact}/directory", f"{exact}/link", f"{exact}/pipe", f"{gaps}/forgotten"):
        client.delete(path, recursive=True, skip_trash=True)
    client.rename(f"{exact}/temporary", f"{exact}/final")
    client.make_directory(f"{exact}/later")
    for path in (f"{exact}/replaced", f"{exact}/absent", f"{gaps}/lost"):
        client.put(b"new", path, overwrite=True)
    for path in (f"{exact}/absent", f"{gaps}/lost"):  # a delete marker, and a content
        _, previous, *_ = client.versioning.history(path)
        assert client.versioning.remove(path, previous.version_id, skip_trash=True).removed_count == 1
    client.put(b"", f"{gaps}/forgotten")  # `remove` needs an entry
    client.versioning.remove(f"{gaps}/forgotten", bypass=True)
    client.versioning.set(gaps, VersioningState.SUSPENDED)
    times["suspended"] = _time_between_changes(client)
    client.put(b"while suspended", f"{gaps}/lost", overwrite=True)
    client.versioning.set(gaps, VersioningState.ENABLED)
    times["resumed"] = _time_between_changes(client)
    client.snapshots.create(exact, "pulled")
    pull(client, exact, client, f"{top}/exact-mirror")
    return times


def _store_links_and_consent(client: DfsClient, top: str, place: Path) -> dict[str, list[Any]]:
    """Lock one of two hard links, and mirror them. Log a lock that the masters refuse for lack of consent."""
    _enable(client, root := f"{top}/locks", allow_compliance_days=CONSENT_DAYS)
    client.put(b"linked", f"{root}/locked")
    client.link(f"{root}/locked", f"{root}/unlocked")
    retention = DefaultRetention(LockMode.GOVERNANCE, years=YEARS)
    assert client.versioning.lock(f"{root}/locked", retention).locked_count == 1
    with _key_client(client, place / WRITER_KEY_FILE) as writer:
        _put_in_compliance_mode(writer, root, "allowed", CONSENT_DAYS - 1)
        with pytest.raises(errors.AccessDenied):
            _put_in_compliance_mode(writer, root, "refused", CONSENT_DAYS + 1)
    client.snapshots.create(root, "pulled")
    pull(client, root, client, f"{top}/locks-mirror")
    return _link_stamps(client, root)


def _store_drafts(client: DfsClient, top: str) -> None:
    """Leave two files that a program is still rewriting, one through a delegation that versioning has revoked."""
    root = f"{top}/drafts"
    old, directory = client.put(b"old", path := f"{root}/deferred", parents=True), client.stat(root).inode
    delegate = top.encode().ljust(16, b".")

    def under(call: CallId) -> CallId:
        return msgspec.structs.replace(call, under=delegate)

    grant = client._change(
        lambda call: m.AcquireDirectory(under(call), root, delegate, is_new=True, has_working_set=True),
        m.DirectoryGrant,
    )
    _enable(client, root)  # waits for the revocation
    change = m.DeferredChange(
        m.Action.REPLACE_CONTENT,
        (path,),
        (m.Expected(old.inode, old.version, old.mode, old.uid, old.gid, directory),),
        old.ctime_us + 1,
        grant.allowance.numbers[0][0],
        extent=NewExtent(0, 0, 5),
        draft=DRAFT,
    )
    chunks = (inline_chunk(b"draft"),)
    client._change(lambda call: m.WriteBack(under(call), delegate, 0, (change,), chunks, 3), m.WriteBackReply)
    client.put(b"old", f"{root}/direct")
    client._change(lambda call: m.Truncate(_drafted(call), f"{root}/direct", 0), m.StatReply)
    _write_draft(client, f"{root}/direct", b"draft")


def _delete_volume(client: DfsClient, volume_id: str) -> None:
    volumes = Volumes(client, VOLUMES, set())
    volumes.create(volume_id, Source(), lambda _: MIB, None, f"team/{volume_id}")
    client.put(DATA, f"{VOLUMES}/{volume_id}/data/file")
    volumes.delete(volume_id)


def _store_volumes(client: DfsClient, base: str, place: Path) -> list[int]:
    """Leave a volume in use, a deleted one, and an ordinary trash entry. Return the period in which a pod started."""
    client.put(DATA, f"{VOLUMES}/{base}-file")
    client.delete(f"{VOLUMES}/{base}-file")
    _delete_volume(client, f"{base}-deleted")
    volumes = Volumes(client, VOLUMES, set())
    volumes.create(base, Source(), lambda _: MIB, BYTES_PER_INODE, f"team/{base}")
    volumes.create_snapshot(base, f"of-{base}")
    before_ns = time.time_ns()
    with _key_client(client, place / NODE_KEY_FILE) as node:
        succession.record_start(node, f"{VOLUMES}/{base}/data", MOUNT_ID)
    return [before_ns, time.time_ns()]


def _interrupt_transfers(client: DfsClient, base: str, place: Path) -> dict[str, int]:
    """Interrupt uploads and downloads, and delete a bucket with such an upload. Return the bytes that are saved."""
    (source := place / "large").write_bytes(LARGE)
    for directory in ("uploads", "bucket", "deleted-bucket"):
        interrupt(client, "upload", source, f"/{base}/{directory}/large", after=len(LARGE) - 1)
    client.objects(f"/{base}/deleted-bucket").remove(hidden=UPLOADS)
    client.put(source, f"/{base}/large")
    (downloads := place / DOWNLOADS / base).mkdir(parents=True)
    with _state_home(place):
        for name in ("resumed", "abandoned"):
            interrupt(client, "download", f"/{base}/large", downloads / name, after=2 * MIB)
    _, (_, partial) = client.walk(f"/{base}/uploads")
    return {"upload": partial.size - partial.hole_size}


def _sync_with_attributes(dfs: Commands, top: str) -> dict[str, str]:
    """Return the record that `dfs sync -X` leaves on the parent of a copy. An archive cannot keep file handles."""
    (parent := dfs.cluster_ini.parent / f"synced-{top[1:]}").mkdir()
    dfs.do("sync", "--delete", "-X", f"dfs:{top}/locks/", f"{parent}/copy")
    (name,) = (it for it in os.listxattr(parent) if it.startswith("user."))
    return {"name": name, "value": os.getxattr(parent, name).decode(), "handle": file_handle(parent / "copy").hex()}


def _reclaim_reservation(client: DfsClient, top: str) -> None:
    """Store a file that fits only once a tail is sealed, and leave another tail open."""
    client.make_directory(directory := f"{top}/quota")
    client.quotas.set(directory, stored_size=3 * len(DATA))
    with client.appender(f"{directory}/log") as appender:
        appender.append(RECORD).result(WAIT_S)
        client.put(DATA[:200_000], f"{directory}/file")
        appender.append(RECORD).result(WAIT_S)


def _interleave_sweeps(client: DfsClient, top: str, place: Path) -> None:
    """Move two directories, and give the sweep of the second a turn before those of the first have ended."""
    client.rename(f"{top}/swept/a", f"{top}/swept/b")
    client.rename(f"{top}/swept/c", f"{top}/swept/d")
    (place / daemon_patches.TURN_GRANTED).touch()
    wait_until((place / daemon_patches.TURN_TAKEN).exists, WAIT_S, "a sweep has taken its turn")
    (place / daemon_patches.TURN_TAKEN).unlink()


# --- checking the files ---------------------------------------------------------------------------------------


def check_journal_has_level7_commands(cluster_ini: Path) -> None:
    logged = logged_commands(cluster_ini, with_callers=True)
    assert {commands.ExpireKeyTrash, m.ForgetPast} <= set(map(type, logged))
    for kind, is_sample in {
        commands.RaiseLevel: lambda it: it.level == 7,
        commands.ContinueSweep: lambda it: it.limit == daemon_patches.TURN_LIMIT,
        commands.AsKey: lambda it: it.needs_consent,
        m.SetVersioning: lambda it: it.allow_compliance_days,
        m.Delete: lambda it: it.yields_to,
        m.DeleteMany: lambda it: it.hidden,
        m.Truncate: lambda it: it.call.draft,
        m.WriteRange: lambda it: it.call.draft,
        m.WriteBack: lambda it: any(change.draft for change in it.changes),
    }.items():
        assert any(is_sample(command) for command in logged if type(command) is kind), kind


def check_export_has_level7_state(lines: list[bytes]) -> None:
    tables = level7_tables(lines)
    assert [row["level"] for row in tables["creation"]] == [7]
    assert tables["trash_charge"]
    begun = [bool(row["after"]) for row in tables["version_sweep"]]
    assert begun != sorted(begun, reverse=True), "a sweep has begun before an older one"


# --- checking the running cluster -----------------------------------------------------------------------------


def check_level7_features(dfs: Commands, client: DfsClient, samples: dict[str, Any]) -> None:
    place = dfs.cluster_ini.parent
    assert client.cluster_status().created_level == 7
    saved = document.decode((place / SETTINGS_FILE).read_bytes(), SETTINGS_FILE)
    assert saved.directories["/first/locks"].versioning.allow_compliance_days == CONSENT_DAYS
    assert document.decode(dfs.do("admin", "settings", "save"), "stdout") == saved
    for base, expected in samples.items():
        top = f"/{base}"
        _check_sweeps(client, top)
        _check_exact_restore(client, top, expected["times"]["then"])
        _check_gaps(client, f"{top}/gaps", expected["times"])
        _check_links(client, top, expected["stamps"])
        _check_consent(client, top, place)
        _check_drafts(client, f"{top}/drafts")
        _check_limits(client, top)
        _check_volumes(client, base, expected["mount_start_ns"])
        _check_uploads(client, top, place, expected["saved_sizes"]["upload"])
        _check_downloads(client, base, place, expected["place"])
        _check_sync_record(client, place, **expected["sync_record"])


def _contents(client: DfsClient, path: str) -> list[bytes | None]:
    """Return the content of each version, newest first, with None for a delete marker."""
    return [it.status and client.read_file(it.status.path)[1] for it in client.versioning.history(path)]


def _check_sweeps(client: DfsClient, top: str) -> None:
    found = [(it.path, it.is_marker) for it in client.versioning.history(f"{top}/swept", recursive=True)]
    assert found == [
        (f"{top}/swept/{directory}/{number:03}", is_marker)
        for directory in "abcd"
        for number in range(SWEPT_COUNT)
        for is_marker in ((True, False) if directory in "ac" else (False,))
    ]


def _check_exact_restore(client: DfsClient, top: str, then_ms: int) -> None:
    for source, target in ((f"{top}/exact", f"{top}/exact"), (f"{top}/exact-mirror", f"{top}/from-mirror")):
        report = client.versioning.restore_at(source, then_ms, target=target)
        assert (report.failures, report.snapshot) == ([], None)
        names = [path.removeprefix(f"{target}/") for path, _ in client.walk(target)]
        assert names == ["directory", "link", "pipe", "replaced", "temporary"]
        directory = client.stat(f"{target}/directory")
        assert (stat.S_IMODE(directory.mode), directory.uid, directory.gid) == (0o750, 7, 8)
        assert client.getxattr(f"{target}/directory", "user.note") == b"kept"
        assert client.readlink(f"{target}/link") == "replaced"
        assert client.stat(f"{target}/pipe").mode == stat.S_IFIFO | 0o640
        assert [client.read_file(f"{target}/{name}")[1] for name in ("replaced", "temporary")] == [b"old", b"moved"]


def _check_gaps(client: DfsClient, root: str, times: dict[str, int]) -> None:
    def failures(time: str) -> dict[str, str]:
        report = client.versioning.restore_at(root, times[time], dry_run=True)
        return {path: str(error) for path, error in report.failures}

    assert failures("then").keys() == {f"{root}/forgotten", f"{root}/lost"}
    assert "no complete record" in failures("suspended")[root]
    assert failures("resumed") == {}


def _check_links(client: DfsClient, top: str, stamps: dict[str, list[Any]]) -> None:
    assert [mode for _, mode, _ in stamps.values()] == [LockMode.GOVERNANCE, LockMode.NONE]
    for root in (f"{top}/locks", f"{top}/locks-mirror"):
        assert not differences(stamps, _link_stamps(client, root))
        assert client.stat(f"{root}/locked").inode == client.stat(f"{root}/unlocked").inode
    reports = {name: client.versioning.remove(f"{top}/locks/{name}", it[0]) for name, it in stamps.items()}
    assert {name: it.removed_count for name, it in reports.items()} == {"locked": 0, "unlocked": 1}
    assert client.read_file(f"{top}/locks/locked")[1] == b"linked"


def _check_consent(client: DfsClient, top: str, place: Path) -> None:
    root = f"{top}/locks"
    assert [it.allow_compliance_days for it in client.versioning.list(f"{root}-mirror")] == [CONSENT_DAYS]
    assert stamp_of(client.stat(f"{root}/allowed")).lock.mode is LockMode.COMPLIANCE
    assert not client.exists(f"{root}/refused"), "a replay refuses it again"
    with _key_client(client, place / WRITER_KEY_FILE) as writer:
        _put_in_compliance_mode(writer, root, "new", CONSENT_DAYS - 1)
        with pytest.raises(errors.AccessDenied):
            _put_in_compliance_mode(writer, root, "refused", CONSENT_DAYS + 1)


def _check_drafts(client: DfsClient, root: str) -> None:
    _write_draft(client, path := f"{root}/direct", b"D")
    assert _contents(client, path) == [b"Draft", b"old"], "the writer continues its version"
    client.write_at(path, 1, b"R")
    assert _contents(client, path) == [b"DRaft", b"Draft", b"old"], "another writer keeps a rewritten file"
    _write_draft(client, path := f"{root}/deferred", b"D")
    assert _contents(client, path) == [b"Draft", b"draft", b"old"], "a deferred replacement is a complete version"


def _check_limits(client: DfsClient, top: str) -> None:
    assert [it.size for it in client.list(f"{top}/sparse")] == [SPARSE_SIZE] * 2
    assert b"".join(client.read(f"{top}/sparse/two", length=8)) == b"sparse\0\0"
    assert client.read_file(f"{top}/quota/file")[1] == DATA[:200_000]
    client.put(DATA[200_000 + 2 * len(RECORD) :], f"{top}/quota/rest")  # fills the quota exactly
    assert client.read_file(f"{top}/quota/log")[1] == 2 * RECORD
    with pytest.raises(errors.QuotaExceeded):
        client.put(b"x", f"{top}/quota/excess")


def _check_volumes(client: DfsClient, base: str, start_ns: list[int]) -> None:
    volumes, data = Volumes(client, VOLUMES, set()), f"{VOLUMES}/{base}/data"
    assert client.exists(f"{VOLUMES}/{base}/claim/team/{base}")
    for name, source, ratio in (("copy", Source(f"{base}@of-{base}"), BYTES_PER_INODE), ("empty", Source(), 16384)):
        volumes.create(f"{base}-{name}", source, lambda _: 2 * MIB, None, "")
        assert [it.names for it in client.quotas.list(f"{VOLUMES}/{base}-{name}")] == [2 * MIB // ratio]
    with MountClient(client.access, timeout_s=WAIT_S) as mount:
        own, foreign = (
            succession.last_start_ns(mount, SimpleNamespace(path=data), SimpleNamespace(mount_id=mount_id))
            for mount_id in (MOUNT_ID, b"another")
        )
    assert own == 0
    assert start_ns[0] <= foreign <= start_ns[1]


def _check_uploads(client: DfsClient, top: str, place: Path, saved_size: int) -> None:
    (source := place / "large").write_bytes(LARGE)
    (transfer := CountedTransfer(client)).upload(source, f"{top}/uploads/large")
    assert transfer.saved == saved_size > 0
    assert [it.path for it in client.list(f"{top}/uploads")] == ["large"]
    assert client.read_file(f"{top}/uploads/large")[1] == LARGE
    assert not client.exists(f"{top}/deleted-bucket")
    assert client.stat(f"{top}/bucket").file_count == 1
    client.objects(f"{top}/bucket").remove(hidden=UPLOADS)


def _check_downloads(client: DfsClient, base: str, place: Path, original: str) -> None:
    """Resume one download. The other expires through its record, whose path is adjusted to the unpacked archive."""
    downloads = place / DOWNLOADS / base
    with _state_home(place):
        (transfer := CountedTransfer(client)).download(f"/{base}/large", downloads / "resumed")
        assert transfer.saved > 0
        assert (downloads / "resumed").read_bytes() == LARGE
        records = list((place / STATE_HOME).glob("dfs/partial-downloads/*"))
        for record in records:
            record.write_text(record.read_text().replace(original, str(place)))
            os.utime(record, (0, 0) if str(downloads) in record.read_text() else None)
        (abandoned,) = downloads.glob(".*")
        os.utime(abandoned, (0, 0))
        leftovers.remove_expired()
    assert [it.name for it in downloads.iterdir()] == ["resumed"]


def _check_sync_record(client: DfsClient, place: Path, name: str, value: str, handle: str) -> None:
    def get_xattr(*location: object) -> bytes:
        if location != (place.resolve(), name):
            raise OSError("no such attribute")
        return value.encode()

    with mock.patch.multiple(
        "dfs.sync.source_cluster", get_xattr=get_xattr, file_handle=lambda _: bytes.fromhex(handle)
    ):
        assert SourceCluster(client, place / "copy").is_same

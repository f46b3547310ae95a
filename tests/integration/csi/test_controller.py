"""The controller over gRPC: every call can be repeated or interrupted, and none leaves the driver's root."""

import itertools
import stat
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from dfs.client.rpc.masters import Caller
from dfs.csi import spec
from dfs.csi.controller import Controller
from dfs.csi.node_key import key_text
from dfs.csi.server import start_server
from dfs.errors import ConfigError, ConnectionFailed, QuotaExceeded
from dfs.master.admin.export import export_lines, import_pieces
from dfs.master.raft_state import MasterState
from dfs.master.state.commands import RaiseLevel
from dfs.net import messages as m
from dfs.net.key_file import KeyFile
from tests.support.csi.client import MIB, TIMEOUT_S, Provisioner, call, capability, code_of, pairs
from tests.support.in_process.cluster import MemoryCluster

pytestmark = pytest.mark.long

_roots = (f"/volumes/{number}" for number in itertools.count())
CLAIM = {"csi.storage.k8s.io/pvc/namespace": "shop", "csi.storage.k8s.io/pvc/name": "orders"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def root():
    return next(_roots)


@pytest.fixture
def controller(cluster, root):
    return Controller(cluster.access(), root)


@pytest.fixture
def csi(controller):
    with served(controller) as provisioner:
        yield provisioner


@contextmanager
def served(controller):
    with tempfile.TemporaryDirectory() as directory:  # pytest's paths are too long for a socket
        server = start_server("dfs.csi", Path(directory, "socket"), {spec.CONTROLLER: controller.methods})
        yield Provisioner(Path(directory, "socket"))
        server.stop(None).wait()


@pytest.fixture
def copies_in_steps(monkeypatch):
    monkeypatch.setattr("dfs.master.state.handlers.tree_commands.SUBTREE_MAX", 4)
    monkeypatch.setattr("dfs.master.state.handlers.tree_steps.STEP_MAX", 4)


def fill(client, data):
    for name in "abc":
        client.put(name.encode() * 1000, f"{data}/{name}/file", parents=True)
    client.link(f"{data}/a/file", f"{data}/c/link")
    client.symlink("/etc/passwd", f"{data}/symlink")
    client.chown(f"{data}/b", 7, 8)
    client.chmod(f"{data}/b", 0o2750)
    client.setxattr(data, "user.colour", b"blue")


def tree(client, path):
    """Return all that `rsync -aHAX` would compare."""
    entries = [(name, client.lstat(name)) for name in (path, *(name for name, _ in client.walk(path)))]
    return {
        name.removeprefix(path): (it.mode, it.uid, it.gid, it.mtime_us, it.size, it.link, it.link_count)
        for name, it in entries
    }, client.getxattr(path, "user.colour")


def layout(client, root):
    """Return the names, quotas and snapshots below the root."""
    return (
        sorted(name.removeprefix(root) for name, _ in client.walk(root)),
        [(it.path.removeprefix(root), it.stored_size, it.names) for it in client.quotas.list(root)],
        [(it.directory.removeprefix(root), it.name) for it in client.snapshots.list(root)],
    )


def names_of(client, root, volume_id):
    (quota,) = client.quotas.list(f"{root}/{volume_id}")
    return quota.names


def ratio(value):
    return pairs({"bytesPerInode": str(value)})


def test_a_volume_is_a_directory_with_a_quota_that_only_grows(csi, client, root):
    assert csi.create("pvc-1", MIB) == csi.create("pvc-1", MIB)
    assert stat.filemode(client.stat(f"{root}/pvc-1/data").mode) == "drwxrwxrwx"
    client.put(bytes(MIB), f"{root}/pvc-1/data/fits")
    with pytest.raises(QuotaExceeded):
        client.put(b"x", f"{root}/pvc-1/data/more")
    assert code_of(csi.create, "pvc-1", 2 * MIB) == "ALREADY_EXISTS"
    assert [csi.expand("pvc-1", size) for size in (2 * MIB, 2 * MIB, MIB)] == [2 * MIB] * 3
    client.put(b"x", f"{root}/pvc-1/data/more")


def test_a_deleted_volume_returns_from_the_trash_with_its_quota(csi, client, root):
    csi.create("pvc-1")
    client.put(b"content", f"{root}/pvc-1/data/file")
    before = layout(client, root)
    csi.delete("pvc-1")
    csi.delete("pvc-1")
    assert layout(client, root) == ([], [], [])
    client.undelete(f"{root}/pvc-1/data")
    assert layout(client, root) == before
    assert csi.expand("pvc-1", 65 * MIB) == 65 * MIB


def test_a_snapshot_outlives_its_volume_and_restores_it_exactly(csi, client, root):
    csi.create("pvc-1")
    fill(client, f"{root}/pvc-1/data")
    original, snapshot = tree(client, f"{root}/pvc-1/data"), csi.snapshot("pvc-1", "monday")
    csi.create("clone", clone="pvc-1")
    assert code_of(csi.snapshot, "clone", "monday") == "ALREADY_EXISTS"
    csi.delete("pvc-1")
    assert csi.snapshot("pvc-1", "monday") == snapshot
    assert code_of(csi.create, "restored", snapshot.size_bytes - 1, snapshot=snapshot.snapshot_id) == "OUT_OF_RANGE"
    assert not client.exists(f"{root}/restored")
    volume = csi.create("restored", snapshot.size_bytes, snapshot=snapshot.snapshot_id)
    assert volume.content_source.snapshot.id == snapshot.snapshot_id
    assert tree(client, f"{root}/restored/data") == tree(client, f"{root}/clone/data") == original
    assert code_of(csi.create, "restored", snapshot.size_bytes) == "ALREADY_EXISTS"
    csi.delete_snapshot(snapshot.snapshot_id)
    assert not client.exists(f"{root}/pvc-1")
    assert layout(client, root)[2] == []


@pytest.mark.parametrize(
    ("parameters", "size", "names", "expanded"),
    [
        ([], MIB, 64, 4096),
        ([], 1, 16, 4096),
        (ratio(0), MIB, 0, 0),
        (ratio(MIB), 2 * MIB, 16, 64),
        (ratio(1), 32 * MIB, 20_000_000, 20_000_000),
    ],
)
def test_expansions_restores_and_clones_keep_the_proportion_of_files(
    parameters, size, names, expanded, csi, client, root
):
    csi.create("old", size, parameters=parameters)
    assert names_of(client, root, "old") == names
    snapshot = csi.snapshot("old", "monday").snapshot_id
    csi.create("clone", 64 * MIB, clone="old")
    csi.expand("old", 64 * MIB)
    assert names_of(client, root, "old") == expanded
    csi.delete("old")
    csi.create("restored", 64 * MIB, snapshot=snapshot)
    csi.create("own", 64 * MIB, snapshot=snapshot, parameters=ratio(MIB // 2))
    assert [names_of(client, root, it) for it in ("clone", "restored", "own")] == [expanded, expanded, 128]


@pytest.mark.parametrize(("names", "doubled"), [(32, 64), (1024, 2048), (3 * MIB, 3 * MIB), (0, 0)])
def test_a_limit_on_files_that_was_set_by_hand_sets_the_proportion(names, doubled, csi, client, root):
    csi.create("old", MIB)
    client.quotas.clear(f"{root}/old/data", stored_size=False)
    client.quotas.set(f"{root}/old/data", names=names or None, stored_size=3 * MIB)
    csi.create("clone", MIB, clone="old")
    csi.expand("old", 2 * MIB)
    assert (names_of(client, root, "clone"), names_of(client, root, "old")) == (min(names, MIB), doubled)


def test_a_copy_with_more_files_than_its_limit_is_refused_and_leaves_nothing(csi, client, root):
    csi.create("old", 2 * MIB, parameters=ratio(65536))
    for number in range(32):
        client.touch(f"{root}/old/data/{number}")
    with pytest.raises(QuotaExceeded):
        client.touch(f"{root}/old/data/more")
    before = layout(client, root)
    assert code_of(csi.create, "new", 2 * MIB - 1, clone="old", parameters=pairs(CLAIM)) == "OUT_OF_RANGE"
    assert layout(client, root) == before
    assert code_of(csi.create, "new", 2 * MIB, clone="old") == "OK"


def test_a_volume_of_the_first_driver_stays_unlimited_and_can_be_deleted(csi, client, root):
    client.make_directory(f"{root}/old/data", parents=True)
    client.setxattr(f"{root}/old", "trusted.dfs.source", b"")
    client.quotas.set(f"{root}/old/data", stored_size=3 * MIB)
    csi.create("old", MIB)
    csi.expand("old", 2 * MIB)
    csi.create("clone", clone="old")
    assert names_of(client, root, "old") == names_of(client, root, "clone") == 0
    csi.delete("old")
    assert not client.exists(f"{root}/old")


def test_a_converted_cluster_has_no_default_limit(tmp_path, root):
    with (
        MemoryCluster(tmp_path, level=6) as cluster,
        cluster.client() as client,
        served(Controller(cluster.access(), root)) as csi,
    ):
        csi.create("plain", parameters=pairs(CLAIM))
        csi.create("limited", parameters=ratio(MIB))
        assert [names_of(client, root, it) for it in ("plain", "limited")] == [0, 64]
        csi.delete("plain")
        assert len(list(cluster.masters[0].state.parts.trash.of_keys.rows())) == 1


@pytest.mark.parametrize(("levels", "created"), [([7], 7), ([7, 7], 7), ([6, 7], 0)])
def test_the_level_at_which_a_cluster_was_created_survives_an_export(levels, created):
    state, imported = MasterState(), MasterState()
    for level in levels:
        state.apply(1, RaiseLevel(level))
    imported.load(import_pieces(export_lines(state.dump(), cluster="test", log_index=1)))
    imported.begin_new_incarnation()
    assert imported.parts.lineage.created_level == created


def test_a_claim_is_found_in_the_trash_and_its_recovered_volume_is_like_any_other(csi, client, root):
    csi.create("pvc-1", MIB, parameters=pairs(CLAIM) + ratio(4096))
    before = layout(client, root)
    csi.delete("pvc-1")
    deleted = [it.path for it in client.list_trash() if it.path.startswith(f"{root}/")]
    assert deleted == [f"{root}/pvc-1/data", f"{root}/pvc-1/claim/shop/orders"]
    for path in reversed(deleted):
        client.undelete(path)
    assert layout(client, root) == before
    csi.expand("pvc-1", 2 * MIB)
    csi.create("clone", 2 * MIB, clone="pvc-1")
    assert names_of(client, root, "pvc-1") == names_of(client, root, "clone") == 512
    csi.delete("pvc-1")
    assert not client.exists(f"{root}/pvc-1")


@pytest.mark.parametrize("inner", ["", "/data", "/.dfs-cp-1234", "/claim/a"])
def test_a_directory_that_the_driver_has_not_created_is_left_alone(inner, csi, client, root, caplog):
    client.make_directory(f"{root}/site{inner}", parents=True)
    client.quotas.set(f"{root}/site{inner}", names=5, stored_size=MIB)
    before = layout(client, root)
    if inner == "/data":
        csi.snapshot("site", "monday")
    csi.delete_snapshot("site@monday")
    csi.delete("site")
    assert code_of(csi.create, "site") == "ALREADY_EXISTS"
    assert layout(client, root) == before
    assert "volume_not_deleted" in caplog.messages


@pytest.mark.parametrize("handle", ["site", "my site"])
def test_the_refusals_for_a_static_volume_name_the_cause(handle, csi, client, root):
    client.make_directory(root, parents=True)
    for attempt in (
        lambda: csi.expand(handle, MIB),
        lambda: csi.snapshot(handle, "monday"),
        lambda: csi.create("new", clone=handle),
    ):
        with pytest.raises(grpc.RpcError, match="a static volume cannot be expanded, cloned or snapshotted"):
            attempt()


OPERATIONS = {
    "create": lambda csi: csi.create("new", parameters=pairs(CLAIM) + ratio(MIB)),
    "restore": lambda csi: csi.create("new", snapshot="old@monday"),
    "clone": lambda csi: csi.create("new", clone="old", parameters=pairs(CLAIM)),
    "expand": lambda csi: csi.expand("old", 99 * MIB),
    "snapshot": lambda csi: csi.snapshot("old", "tuesday"),
    "delete": lambda csi: (csi.delete("old"), csi.delete_snapshot("old@monday")),
    "delete_recovered": lambda csi: csi.delete("old"),
}


@pytest.mark.full
@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_call_that_was_killed_after_any_change_completes_when_repeated(
    operation, csi, controller, client, root, monkeypatch, copies_in_steps
):
    change, allowed, results = Caller._change, [None], []

    def change_until_killed(self, build, reply):
        if allowed[0] == 0:
            raise ConnectionFailed("the controller is dead")
        allowed[0] = allowed[0] and allowed[0] - 1
        return change(self, build, reply)

    monkeypatch.setattr(Caller, "_change", change_until_killed)
    for count in itertools.count():
        csi.create("old", parameters=pairs(CLAIM))
        fill(client, f"{root}/old/data")
        client.quotas.set(f"{root}/old/data", names=100)
        if operation == "delete_recovered":
            csi.delete("old")
            client.undelete(f"{root}/old/data")
        else:
            csi.snapshot("old", "monday")
        allowed[0] = count
        code, allowed[0] = code_of(OPERATIONS[operation], csi), None
        OPERATIONS[operation](csi)
        assert controller.maintain("") == ""
        results.append(layout(client, root))
        if operation in ("restore", "clone"):
            assert tree(client, f"{root}/new/data") == tree(client, f"{root}/old/data")
        for volume_id in ("new", "old"):
            csi.delete(volume_id)
        for name in ("monday", "tuesday"):
            csi.delete_snapshot(f"old@{name}")
        assert layout(client, root) == ([], [], [])
        if code == "OK":
            break
        assert code == "UNAVAILABLE"
    assert len(results) > 1
    assert results == [results[-1]] * len(results)


def test_a_repetition_is_aborted_while_the_copy_runs(csi, controller, client, root, monkeypatch):
    csi.create("old")
    is_copying, may_continue, copy = threading.Event(), threading.Event(), type(client).copy

    def slow_copy(*arguments, **options):
        is_copying.set()
        assert may_continue.wait(TIMEOUT_S)
        return copy(*arguments, **options)

    monkeypatch.setattr(type(client), "copy", slow_copy)
    monkeypatch.setattr("dfs.csi.exclusion.WAIT_S", 0)
    with ThreadPoolExecutor() as pool:
        first = pool.submit(csi.create, "new", clone="old")
        assert is_copying.wait(TIMEOUT_S)
        codes = code_of(csi.create, "new", clone="old"), code_of(csi.delete, "new")
        controller.maintain("")  # must not take the clone's snapshot for a leftover
        may_continue.set()
        assert (codes, first.result().volume_id) == (("ABORTED", "ABORTED"), "new")


@pytest.mark.parametrize(
    "bad", ["..", ".", "../outside", "/outside", "link", "inner", "a/b", ".snapshot", "a\0", "x" * 999]
)
def test_no_id_reaches_a_path_outside_the_root(bad, csi, client, root):
    outside = f"{root}/../outside"
    client.put(b"private", f"{outside}/data/file", parents=True, overwrite=True)
    if not list(client.snapshots.list(outside)):
        client.snapshots.create(outside, "s")
    client.make_directory(f"{root}/inner", parents=True)
    client.symlink(outside, f"{root}/link")
    client.symlink(f"{outside}/data", f"{root}/inner/data")
    before = layout(client, "/volumes/outside")
    assert {
        code_of(csi.expand, bad, MIB),
        code_of(csi.snapshot, bad, "new"),
        code_of(csi.create, "new", clone=bad),
        code_of(csi.create, "new", snapshot=f"{bad}@s"),
        code_of(csi.create, "new", snapshot=f"inner@{bad}"),
        code_of(call, csi.socket, "ValidateVolumeCapabilities", volume_id=bad, volume_capabilities=[capability()]),
    } == {"NOT_FOUND"}
    csi.delete(bad)
    csi.delete_snapshot(f"{bad}@s")
    if code_of(csi.create, bad) == "OK":
        assert client.realpath(f"{root}/{csi.create(bad).volume_id}/data").startswith(f"{root}/_")
    assert layout(client, "/volumes/outside") == before


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"volume_capabilities": []}, "INVALID_ARGUMENT"),
        ({"volume_capabilities": [{"block": {}, "access_mode": {"mode": 1}}]}, "INVALID_ARGUMENT"),
        ({"volume_capabilities": [capability(mode=0)]}, "INVALID_ARGUMENT"),
        ({"volume_capabilities": [capability("nocto", "log=/etc/passwd")]}, "INVALID_ARGUMENT"),
        ({"volume_capabilities": [capability("nocto,soft")]}, "INVALID_ARGUMENT"),
        ({"volume_capabilities": [capability("nfsvers=4")]}, "INVALID_ARGUMENT"),
        ({"parameters": pairs({"path": "/"})}, "INVALID_ARGUMENT"),
        *(({"parameters": ratio(bad)}, "INVALID_ARGUMENT") for bad in ("", "-1", "16Ki", "1.5", "1\n", "9" * 5000)),
        ({"mutable_parameters": ratio(1)}, "INVALID_ARGUMENT"),
        *(
            ({"parameters": pairs(CLAIM | {key: bad})}, "INVALID_ARGUMENT")
            for key, bad in itertools.product(CLAIM, ("..", "a/b", ".snapshot", "a\n", "x" * 254))
        ),
        ({"parameters": pairs(dict.fromkeys(CLAIM, "x" * 253))}, "OK"),
        ({"volume_content_source": {}}, "INVALID_ARGUMENT"),
        ({"capacity_range": {"required_bytes": -1}}, "INVALID_ARGUMENT"),
        ({"capacity_range": {"required_bytes": 2, "limit_bytes": 1}}, "INVALID_ARGUMENT"),
        ({"capacity_range": {"required_bytes": 2**63 - 1}}, "OUT_OF_RANGE"),
        ({"capacity_range": {"required_bytes": 2**55}}, "OK"),
        ({"capacity_range": {"limit_bytes": 1}}, "OK"),
        ({"parameters": pairs({"csi.storage.k8s.io/pvc/name": "a"})}, "OK"),
        ({"volume_capabilities": [capability("close=async", "timeout=5s", "noatime")]}, "OK"),
    ],
)
def test_an_invalid_request_gets_the_specified_error_and_creates_nothing(fields, code, csi, client, root):
    assert (code_of(csi.create, "new", **fields), client.exists(f"{root}/new")) == (code, code == "OK")


def test_masters_that_lost_their_metadata_neither_create_nor_confirm_a_deletion(csi, controller, monkeypatch):
    monkeypatch.setattr(m.GetClusterStatusReply, "is_state_missing", True)
    assert code_of(csi.create, "new") == code_of(csi.delete, "old") == "UNAVAILABLE"
    assert "lost their metadata" in controller.maintain("")


def test_the_nodes_key_is_confined_to_the_root_and_follows_rotation_and_revocation(client, root):
    def current():
        return KeyFile.parse(key_text(client, root).encode(), "the key")

    first = current()
    assert (first.root, current()) == (root, first)
    client.keys.rotate(first.name)
    assert (current().key.id, current().key.generation) == (first.key.id, first.key.generation + 1)
    client.keys.revoke(first.name)
    assert current().key.id != first.key.id
    client.keys.revoke(first.name)
    client.keys.create(first.name, "/", "read")
    with pytest.raises(ConfigError, match="is for"):
        current()

"""`dfs key` and `DfsClient.keys`, against an in-memory cluster over TLS."""

import json
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from dfs.client import ClusterAccess, DfsClient
from dfs.errors import AccessDenied, AuthenticationFailed, ConfigError, ConnectionFailed, NotFound
from dfs.master.access.audit import AuditLog
from dfs.master.state.queries import confinement
from dfs.net.blocking.channel import Channel
from dfs.net.key_file import KeyFile
from dfs.runtime.clock import SYSTEM_CLOCK, Deadline
from dfs.testing.cluster import ClusterUnderTest
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def admin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DfsClient]:
    with MemoryCluster(tmp_path_factory.mktemp("cluster")) as cluster, cluster.client() as client:
        yield client


@pytest.fixture
def dfs(admin: DfsClient) -> Dfs:
    return Dfs(admin)


def create(name: str, *options: object) -> tuple[str, ...]:
    return "key", "create", name, "--path", f"/{name}", "--rights", "read,list,write", *map(str, options)


def usable_names(admin: DfsClient) -> set[str]:
    return {key.name for key in admin.keys.list() if key.status(0) == "active"}


def test_create_use_rotate_and_revoke(dfs: Dfs, admin: DfsClient, tmp_path: Path) -> None:
    file = tmp_path / "alice.key"
    made = json.loads(dfs(*create("alice", "--output", file, "--expires", "2d", "--owner", "7:8", "--json")))
    assert re.fullmatch("[0-9A-F]{32}", made["access_key_id"])
    assert made["secret_access_key"] == KeyFile.load(file).key.secret.hex()
    assert (made["path"], made["rights"], made["uid"]) == ("/alice", ["read", "list", "append", "write"], 7)
    assert round((made["expires_ms"] - SYSTEM_CLOCK.wall_ms()) / 86_400_000) == 2
    assert admin.keys.get(bytes.fromhex(made["access_key_id"])).name == "alice"
    listed = dfs("key", "ls", "--json")
    assert made["secret_access_key"].encode() not in listed
    assert re.search(rb"alice +active +read,list,append,write +7:8 .* /alice", dfs("key", "ls"))

    with DfsClient(ClusterAccess.from_key_file(file)) as alice:
        assert alice.keys.own().name == "alice"
        assert alice.put(b"x" * 300_000, "/alice/f").uid == 7
        with pytest.raises(AccessDenied, match="requires the cluster secret"):
            alice.keys.create("mine", "/alice", "read")
        old = replace(alice.access, key_file=None, key=KeyFile.load(file).key)
        rotated = json.loads(dfs("key", "rotate", "alice", "--output", str(file), "--force", "--json"))
        assert (rotated["id"], rotated["expires_ms"]) == (made["id"], made["expires_ms"])
        assert alice.stat("/alice"), "the client reads the replaced key file"
        with DfsClient(old) as outdated, pytest.raises(AuthenticationFailed, match="was rotated"):
            outdated.stat("/alice")
    with DfsClient(ClusterAccess.from_key_file(file)) as alice:
        assert alice.stat("/alice/f").size == 300_000
        assert json.loads(dfs("key", "revoke", "alice", "--json"))["status"] == "revoked"
        with pytest.raises(AuthenticationFailed, match="was revoked"):
            alice.stat("/alice")
    assert b"alice" not in dfs("key", "ls")
    assert b"revoked" in dfs("key", "ls", "--all")
    with pytest.raises(NotFound, match="uses the cluster secret"):
        admin.keys.own()


def test_everyday_commands_work_with_a_key_printed_to_stdout(dfs: Dfs, admin: DfsClient, monkeypatch) -> None:
    monkeypatch.setattr(confinement, "TRASH_SCAN_MAX", 1)
    key = KeyFile.parse(dfs(*create("bob")), "stdout")
    admin.put(b"", "/private")
    admin.delete("/private")
    admin.quotas.set("/", stored_size=10**9)
    with DfsClient(ClusterAccess(key.key.cluster, key.masters, key=key.key, root=key.root)) as client:
        bob = Dfs(client)
        client.put(b"data", "/bob/d/f", parents=True)
        with client.appender("/bob/log") as appender:
            appender.append(b"record")
        for command in (
            "mkdir -p /bob",
            "mkdir -p /bob/x/y",
            "cp -r /bob/d /bob/e",
            "mv /bob/e /bob/x",
            "ln /bob/d/f /bob/hard",
            "chmod -R 700 /bob/x",
            "setrep -R 2 /bob",
            "ls -lR /bob",
            "ls -ld /bob",
            "tree /bob",
            "find /bob -name f",
            "du /bob",
            "df",
            "count -q /bob",
            "stat /bob/d/f",
            "checksum /bob/d/f",
            "cat /bob/log",
            "compact /bob/d/f",
            "quota ls /bob",
            "snapshot ls /bob",
            "rm -r /bob/x",
            "undelete /bob/x",
            "rm /bob/log",
        ):
            bob(*command.split())
        assert [entry["path"] for entry in json.loads(bob("trash", "ls", "--json"))] == ["/bob/log"]
        assert "lacks the write right on '/private'" in bob.error("undelete", "/private")


@pytest.mark.parametrize(
    ("right", "permitted", "denied"),
    [
        ("read", ["cat D/f", "cat D/log", "stat D/f", "get D/f L/got"], ["ls D", "put L/tree/f D/g"]),
        ("list", ["ls -lR D", "ls -l D/log", "du D", "find D"], ["cat D/f", "mkdir D/d"]),
        (
            "append",
            ["put L/tree/f D/g", "put -r L/tree D", "append L/tree/f D/f", "append L/tree/f D/log", "mkdir -p D/a/b"],
            ["put -f L/tree/f D/f", "cat D/f", "ls D", "rm D/f", "mv D/f D/h"],
        ),
    ],
)
def test_single_right_is_enough_for_its_commands(
    admin: DfsClient, tmp_path: Path, right: str, permitted: list[str], denied: list[str]
) -> None:
    key = admin.keys.key_file(admin.keys.create(right, f"/{right}", right))
    (tmp_path / "tree").mkdir()
    (tmp_path / "tree" / "f").write_bytes(bytes(10_000))
    admin.put(b"data", f"/{right}/f")

    def words(command: str) -> list[str]:
        places = {"D": f"/{right}", "L": str(tmp_path)}
        return [places[word[0]] + word[1:] if word[0] in places else word for word in command.split()]

    access = ClusterAccess(key.key.cluster, key.masters, key=key.key, root=key.root)
    with admin.appender(f"/{right}/log") as appender, DfsClient(access) as client:
        appender.append(b"record").result()
        for command in permitted:
            Dfs(client)(*words(command))
        for command in denied:
            assert f"access key {right!r} lacks the" in Dfs(client).error(*words(command)), command


def test_permanent_delete_asks_for_nothing_that_is_denied(dfs: Dfs, admin: DfsClient, tmp_path, monkeypatch) -> None:
    file, denied = tmp_path / "quiet.key", []
    dfs(*create("quiet", "--output", file))
    monkeypatch.setattr(AuditLog, "record", lambda *arguments: denied.extend(filter(is_denial, arguments)))
    with DfsClient(ClusterAccess.from_key_file(file)) as client:
        client.put(b"data", "/quiet/f")
        Dfs(client)("--key-file", str(file), "rm", "--skip-trash", "/quiet/f")
        assert (denied, admin.exists("/quiet/f")) == ([], False)
        with pytest.raises(AccessDenied):
            client.inspection.report()
    assert len(denied) == 1


def is_denial(value: object) -> bool:
    return getattr(value, "code", "") == AccessDenied.code


def test_existing_file_is_kept_and_no_key_is_changed(dfs: Dfs, admin: DfsClient, tmp_path: Path) -> None:
    file = tmp_path / "precious"
    file.write_text("precious")
    (tmp_path / "dangling").symlink_to("nowhere")
    dfs(*create("carol"))
    before = admin.keys.list()
    for target, cause in (
        (file, "exists"),
        (tmp_path / "dangling", "exists"),
        (tmp_path, "is a directory"),
        (tmp_path / "missing" / "key", "cannot be written"),
    ):
        assert cause in dfs.error(*create("dave", "--output", target))
        assert cause in dfs.error("key", "rotate", "carol", "--output", str(target))
    assert (file.read_text(), admin.keys.list()) == ("precious", before)
    assert "already exists" in dfs.error(*create("carol"))
    assert "carol" in usable_names(admin)


def test_failed_write_leaves_no_usable_key(dfs: Dfs, admin: DfsClient, tmp_path: Path, monkeypatch) -> None:
    def disk_full(*_: object, **__: object) -> None:
        raise ConfigError("the key file cannot be written: No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(KeyFile, "write", disk_full)
        assert "No space left" in dfs.error(*create("erin", "--output", tmp_path / "key"))
    assert "erin" not in usable_names(admin)
    dfs(*create("erin", "--output", tmp_path / "key"))


@pytest.mark.parametrize(
    ("option", "value", "cause"),
    [
        ("--rights", "read,delete", "unknown right 'delete'"),
        ("--rights", "", "unknown right"),
        ("--expires", "soon", "is not an expiry time"),
        ("--expires", "2001-01-01", "in the past"),
        ("--expires", "999999999999y", "after the year 9999"),
        ("--owner", "12345", "UID:GID"),
    ],
)
def test_invalid_option_is_explained(dfs: Dfs, option: str, value: str, cause: str) -> None:
    assert cause in dfs.error(*create("frank", option, value))


@pytest.mark.timeout(300)
def test_real_master_disconnects_audits_and_disables_after_import(tmp_path: Path) -> None:
    cluster = ClusterUnderTest(tmp_path, masters=1, chunk_servers=1)

    def run(*arguments: object) -> str:
        done = cluster.run_cli(*map(str, arguments))
        assert done.returncode == 0, done.stderr
        return done.stdout.decode()

    try:
        run("up")
        run(*create("alice", "--output", tmp_path / "key"))
        run("admin", "export", tmp_path / "export")
        access, (master,) = ClusterAccess.from_key_file(tmp_path / "key"), cluster.config.masters
        with DfsClient(access) as alice, Channel.connect(master.address, access.load_key(), Deadline.after(30)) as idle:
            alice.touch("/alice/f")
            run("key", "revoke", "alice")
            with pytest.raises(ConnectionFailed):
                idle.receive(Deadline.after(30))
            with pytest.raises(AuthenticationFailed, match="was revoked"):
                alice.stat("/alice/f")
        run("down")
        lines = [json.loads(line) for line in (master.data_dir / "audit.jsonl").read_text().splitlines()]
        seen = [(line["key"], line["request"], line["outcome"]) for line in lines]
        assert {("alice", "Touch", "ok"), (None, "RevokeKey", "ok"), ("alice", "Connect", "denied")} <= set(seen)

        master.data_dir.rename(tmp_path / "old")
        assert "1 access key disabled" in run("admin", "import", tmp_path / "export")
        run("up")
        with DfsClient(access) as alice, pytest.raises(AuthenticationFailed, match="was disabled"):
            alice.stat("/alice")
        assert run("key", "enable", "alice") == "enabled access key alice\n"
        with DfsClient(access) as alice:  # the chunk servers have been told that it is disabled
            alice.put(bytes(100_000), "/alice/enabled", replication=1)
        run("key", "rotate", "alice", "--output", tmp_path / "key", "--force")
        with DfsClient(ClusterAccess.from_key_file(tmp_path / "key")) as alice:
            alice.put(bytes(100_000), "/alice/g", replication=1)
    finally:
        cluster.close()

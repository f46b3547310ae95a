"""An upload into a setgid directory gets the directory's group, even if it preserves the other attributes."""

import os
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.client import DfsClient
from dfs.rules.small_data import PACKED_FILE_SIZE_MAX
from dfs.system.users import effective_user_id
from tests.support.in_process.cluster import MemoryCluster
from tests.support.in_process.commands import Dfs

pytestmark = [pytest.mark.long, pytest.mark.skipif(effective_user_id() != 0, reason="only root can set any owner")]

ALICE, STAFF, LAB = 2001, 3000, 5000
TIME_NS = 1_234_567_890_123_456_789
DIRECTORIES = {"run": 0o770, "run/data": 0o770, "run/empty": 0o750, "run/private": 0o700}
FILES = {"run/data/small": 1, "run/data/large": PACKED_FILE_SIZE_MAX + 1, "run/private/notes": 1}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryCluster]:
    with MemoryCluster(tmp_path_factory.mktemp("shared")) as cluster:
        yield cluster


@pytest.fixture
def admin(cluster: MemoryCluster) -> Iterator[DfsClient]:
    with cluster.client() as client:
        client.make_directory("/lab")
        client.chown("/lab", 0, LAB)
        client.chmod("/lab", 0o2770)
        yield client
        client.delete("/lab", recursive=True, skip_trash=True)


@pytest.fixture(autouse=True)
def _source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, mode in DIRECTORIES.items():
        Path(name).mkdir()
        Path(name).chmod(mode)
    for name, size in FILES.items():
        Path(name).write_bytes(b"x" * size)
        Path(name).chmod(0o660)
    for name in (*DIRECTORIES, *FILES):
        os.chown(name, ALICE, ALICE)
        os.utime(name, ns=(TIME_NS, TIME_NS))


def groups(client: DfsClient, root: str) -> set[int]:
    return {client.stat(root).gid, *(status.gid for _, status in client.walk(root))}


def assert_shared(client: DfsClient, root: str) -> None:
    assert groups(client, "/lab") == {LAB}
    for name in DIRECTORIES:
        assert client.stat(name.replace("run", root)).mode & stat.S_ISGID, name
    for name in FILES:
        status = client.stat(name.replace("run", root))
        assert (status.uid, stat.S_IMODE(status.mode), status.mtime_us) == (ALICE, 0o660, TIME_NS // 1000)


@pytest.mark.parametrize("rights", [None, "read,list,write", "read,list,append"])
@pytest.mark.parametrize("command", ["sync -a run dfs:/lab/run", "sync run dfs:/lab/run", "put --preserve -r run /lab"])
def test_an_upload_gets_the_group_of_the_directory(admin, command, rights, tmp_path):
    if rights is None:
        Dfs(admin)(*command.split())
    else:
        with admin.as_key(admin.keys.create(tmp_path.name[-20:], "/lab", rights, owner=(ALICE, ALICE))) as alice:
            Dfs(alice)(*command.split())
    assert_shared(admin, "/lab/run")


@pytest.mark.parametrize("target", ["/lab", "/lab/new/run"])
def test_a_repeated_sync_changes_nothing(admin, target):
    Dfs(admin)("sync", "-a", "run", f"dfs:{target}")
    assert_shared(admin, target)
    before = admin.stat(target), list(admin.walk("/lab"))
    assert b"attrs" not in Dfs(admin)("sync", "-av", "run", f"dfs:{target}")
    assert (admin.stat(target), list(admin.walk("/lab"))) == before


def test_a_private_source_leaves_the_target_its_setgid_bit(admin):
    Dfs(admin)("sync", "-a", "run/private", "dfs:/lab")
    assert groups(admin, "/lab") == {LAB}
    assert stat.S_IMODE(admin.stat("/lab").mode) == 0o2700


@pytest.mark.parametrize("command", ["sync run/data dfs:/lab", "put --preserve -f run/data/small /lab"])
def test_a_program_does_not_become_setgid_to_the_group_of_the_directory(admin, command):
    admin.put(b"old", "/lab/small")
    Path("run/data/small").chmod(0o2755)
    Dfs(admin)(*command.split())
    status = admin.stat("/lab/small")
    assert (status.gid, stat.S_IMODE(status.mode)) == (LAB, 0o755)


@pytest.mark.parametrize("command", ["sync -a run dfs:/lab/run", "put --preserve -r run /lab"])
def test_a_setgid_source_keeps_its_groups(admin, command):
    Path("run").chmod(0o2770)
    Dfs(admin)(*command.split())
    assert {admin.stat(f"/lab/{name}").gid for name in FILES} == {ALICE}


@pytest.mark.parametrize("command", ["sync -a run dfs:/lab/run", "sync run dfs:/lab/run", "put --preserve -r run /lab"])
def test_a_chosen_group_is_not_replaced(admin, command):
    for name in ("run/private", *FILES):
        os.chown(name, ALICE, STAFF)
    Dfs(admin)(*command.split())
    assert {admin.stat(f"/lab/{name}").gid for name in FILES} == {STAFF}
    assert admin.stat("/lab/run").gid == LAB
    if "-a" in command:
        private = admin.stat("/lab/run/private")
        assert (private.gid, stat.S_IMODE(private.mode)) == (STAFF, 0o700)


def test_the_group_option_makes_an_exact_backup_that_later_syncs_keep(admin):
    Path("run/data").chmod(0o2770)
    for flags in ("-ag", "-a"):
        Path("run/data/small").write_text(flags)
        Dfs(admin)("sync", flags, "run", "dfs:/lab/run")
        assert groups(admin, "/lab/run") == {ALICE}
        for name in DIRECTORIES:
            assert admin.stat(f"/lab/{name}").mode == Path(name).stat().st_mode

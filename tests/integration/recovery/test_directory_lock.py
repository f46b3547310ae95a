"""A master that starts while an offline command is using its data directory."""

import contextlib
import errno
import fcntl
import os
import shutil
import signal
from pathlib import Path
from unittest.mock import Mock

import pytest

from dfs.admin.recovery import installation
from dfs.errors import ConfigError, DiskFull
from dfs.master.admin import data_directory
from dfs.master.admin.data_directory import replace_state
from dfs.master.raft_state import MasterState
from dfs.raft.storage.offline import keep_stopped, require_stopped
from dfs.system.files import opened_fd
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]


@pytest.fixture
def cluster(tmp_path):
    with ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings={"replication": "1"}) as cluster:
        with cluster.client() as client:
            client.touch("/file")
        yield cluster


@pytest.fixture
def data_dir(cluster):
    return cluster.config.master("m1").data_dir


def start_until_logged(cluster, event):
    count = cluster.log_of("m1").count(event)
    cluster.start("m1")
    wait_until(lambda: cluster.log_of("m1").count(event) > count or cluster.local.died(), WAIT_S, f"m1 logs {event}")
    assert cluster.local.reasons() == {}


def test_a_master_waits_for_a_reader_and_can_be_stopped_meanwhile(cluster, data_dir):
    cluster.kill("m1")
    with keep_stopped(data_dir):
        start_until_logged(cluster, "data_dir_busy")
        cluster.kill("m1", signal.SIGTERM)
        assert "master_stopped" in cluster.log_of("m1")
        start_until_logged(cluster, "data_dir_busy")
    assert_serves_the_file(cluster)


def test_a_master_that_waited_for_a_restore_locks_the_new_directory(cluster, data_dir):
    cluster.kill("m1")
    with keep_stopped(data_dir):
        start_until_logged(cluster, "data_dir_busy")
        replace_state(MasterState(), data_dir, "m1")
    wait_until(lambda: cluster.log_of("m1").count("master_started") == 2, WAIT_S, "m1 has started again")
    with pytest.raises(ConfigError, match="stop its master first"):
        require_stopped(data_dir)


def test_the_state_of_a_running_master_is_not_replaced(data_dir):
    with pytest.raises(ConfigError, match="stop its master first"):
        replace_state(MasterState(), data_dir, "m1")
    assert not list(data_dir.glob("raft.*"))


def run_before(monkeypatch, module, name, action):
    original = getattr(module, name)

    def wrapper(*arguments, **options):
        action()
        return original(*arguments, **options)

    monkeypatch.setattr(module, name, wrapper)


def start_waiting(cluster):
    cluster.start("m1")
    wait_until(
        lambda: "data_dir_busy" in cluster.log_of("m1") or cluster.log_of("m1").count("master_started") == 2,
        WAIT_S,
        "m1 waits or starts",
    )
    assert "data_dir_busy" in cluster.log_of("m1")


def assert_serves_the_file(cluster):
    cluster.wait_healthy()
    with cluster.client() as client:
        assert [entry.path for entry in client.list("/")] == ["file"]


@pytest.fixture
def import_export(cluster, data_dir, tmp_path):
    """Stop the master and export its state; return a function that imports the export."""
    cluster.kill("m1")
    file = tmp_path / "state.jsonl"
    assert cluster.run_cli("admin", "export", "--folder", str(data_dir), str(file)).returncode == 0
    target = installation.Installation(cluster.config, (), frozenset({"m1"}), True, Mock(display=str))
    return lambda: target.import_export(file)


@pytest.mark.parametrize(
    ("lost", "module", "step"),
    [
        ("raft", installation, "read_export_file"),
        (None, data_directory, "write_checkpoint"),
        (".", data_directory, "write_checkpoint"),
        (".", installation, "request_pin"),
    ],
)
def test_a_master_waits_until_an_import_ends(cluster, data_dir, import_export, monkeypatch, lost, module, step):
    if lost:
        shutil.rmtree(data_dir / lost)
    run_before(monkeypatch, module, step, lambda: start_waiting(cluster))
    import_export()
    assert_serves_the_file(cluster)


def test_an_operators_flock_on_the_directory_blocks_neither_import_nor_master(cluster, data_dir, import_export):
    with opened_fd(data_dir, os.O_RDONLY) as fd:
        fcntl.flock(fd, fcntl.LOCK_EX)
        import_export()
        cluster.start("m1")
        assert_serves_the_file(cluster)


def test_a_master_keeps_its_state_if_the_new_one_cannot_be_written(cluster, data_dir, import_export, monkeypatch):
    monkeypatch.setattr(data_directory, "write_checkpoint", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with pytest.raises(DiskFull):
        import_export()
    assert [path.name for path in data_dir.glob("raft*")] == ["raft"]
    cluster.start("m1")
    assert_serves_the_file(cluster)


def test_a_master_refuses_an_import_that_was_interrupted_between_its_renames(cluster, import_export, monkeypatch):
    rename = Path.rename

    def interrupt(path, target):
        if target.name == "raft":
            start_waiting(cluster)
            raise KeyboardInterrupt
        return rename(path, target)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", interrupt)
        with pytest.raises(KeyboardInterrupt):
            import_export()
    wait_until(cluster.local.died, WAIT_S, "m1 exits")
    assert "unfinished restore or import" in cluster.log_of("m1")
    import_export()
    cluster.start("m1")
    assert_serves_the_file(cluster)


@pytest.mark.parametrize("has_lock_file", [True, False])
def test_a_restore_and_a_master_that_locks_only_its_lock_file_exclude_each_other(tmp_path, monkeypatch, has_lock_file):
    replace_state(MasterState(), tmp_path, "m1")
    lock = tmp_path / "raft" / "lock"
    with contextlib.ExitStack() as stack:

        def start_older_master():
            lock.parent.mkdir(exist_ok=True)
            with pytest.raises(BlockingIOError) if has_lock_file else contextlib.nullcontext():
                fcntl.flock(stack.enter_context(lock.open("w")), fcntl.LOCK_EX | fcntl.LOCK_NB)

        run_before(monkeypatch, data_directory, "write_checkpoint", start_older_master)
        if has_lock_file:
            lock.touch()
        with contextlib.nullcontext() if has_lock_file else pytest.raises(ConfigError, match="stop its master first"):
            replace_state(MasterState(), tmp_path, "m1")
    assert (tmp_path / "raft.replaced.1").exists() == has_lock_file

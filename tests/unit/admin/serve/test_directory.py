"""What `dfs serve` does with its directory before it starts any node."""

import os
import shutil
import socket
import stat
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from dfs.admin.local.cluster import node_addresses
from dfs.admin.serve.directory import opened
from dfs.admin.serve.layout import with_addresses
from dfs.chunk.master_addresses import ADDRESS_FILE
from dfs.chunk.storage.identity import claim
from dfs.client import ClusterAccess
from dfs.errors import ConfigError, Overloaded
from dfs.net.address_file import save_addresses
from dfs.rules.addresses import split_address
from dfs.system.file_handle import file_handle

ANOTHER_MACHINE = "\n[chunk:c2]\naddress = 192.0.2.1:7421\ndata_dirs = c2\n"  # never contacted


def start(directory, **options):
    """Open the directory, and claim its data directory as the chunk server does; return the machine."""
    with opened(directory, **options) as machine:
        for found in claim(machine.chunk_directories, machine.config.name)[1]:
            found.release()
        machine.mark_initialized()
        return machine


def addresses(machine):
    return {address for _, address in node_addresses(machine.config)}


def append(path, text):
    path.write_text(path.read_text("utf-8") + text, "utf-8")


@pytest.fixture
def copy(tmp_path):
    if not file_handle(tmp_path):
        pytest.skip("the file system has no file handles")
    start(tmp_path / "original")
    return shutil.copytree(tmp_path / "original", tmp_path / "copy")


def test_a_moved_directory_keeps_its_ports_and_its_secret(tmp_path):
    first, secret = start(tmp_path / "a/new"), (tmp_path / "a/new/cluster.secret").read_bytes()
    moved = start((tmp_path / "a/new").rename(tmp_path / "moved, $x # é"))
    assert (addresses(moved), moved.config.secret_file.read_bytes()) == (addresses(first), secret)
    assert not moved.config.warnings


def test_taken_ports_are_replaced_and_the_rest_of_the_file_is_kept(tmp_path):
    first = start(tmp_path)
    append(tmp_path / "cluster.ini", "rack = mine  # a comment\n")
    with socket.create_server(split_address(first.config.masters[0].raft_address)):
        second = start(tmp_path)
    assert addresses(second).isdisjoint(addresses(first))
    assert addresses(start(tmp_path)) == addresses(second)
    assert (tmp_path / "cluster.ini").read_text("utf-8").endswith("rack = mine  # a comment\n")


def test_only_whole_addresses_are_replaced_and_each_once():
    new = {"127.0.0.1:200": "127.0.0.1:201", "127.0.0.1:201": "127.0.0.1:202"}
    text = "a=127.0.0.1:200 b=127.0.0.1:201 c=127.0.0.1:2000"
    assert with_addresses(text, new) == "a=127.0.0.1:201 b=127.0.0.1:202 c=127.0.0.1:2000"


def test_a_directory_in_use_is_refused_and_keeps_its_ports(tmp_path):
    with opened(tmp_path) as machine, pytest.raises(Overloaded, match="`dfs serve`"):
        start(tmp_path)
    (found,) = claim(machine.chunk_directories, "dfs")[1]
    address = split_address(machine.config.chunk_servers[0].address)
    with socket.create_server(address), pytest.raises(ConfigError, match="in use by a running node"):
        start(tmp_path)
    found.release()
    assert addresses(start(tmp_path)) == addresses(machine)


@pytest.mark.parametrize(
    ("name", "text"), [("holiday.jpg", "use an empty"), ("m1", "restore"), (".minio.sys", "MinIO")]
)
def test_a_directory_with_other_content_is_left_alone(tmp_path, name, text):
    (tmp_path / name).mkdir()
    with pytest.raises(ConfigError, match=text):
        start(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == [name]


def test_a_new_volume_may_have_lost_and_found_and_hidden_files(tmp_path):
    for name in ("lost+found", ".snapshot"):
        (tmp_path / name).mkdir()
    assert start(tmp_path).nodes == ["m1", "c1"]


@pytest.mark.parametrize("has_lock", [True, False])
def test_a_copy_is_accepted_once_with_new_ports_and_private_files(copy, has_lock):
    for path in (copy / "cluster.secret", copy / "c1"):
        path.chmod(0o777)
    if not has_lock:
        (copy / "c1/lock").unlink()
    restored = addresses(start(copy))
    assert restored.isdisjoint(addresses(start(copy.with_name("original"))))
    assert addresses(start(copy)) == restored
    assert [stat.S_IMODE((copy / name).stat().st_mode) for name in ("cluster.secret", "c1")] == [0o600, 0o700]


def test_copies_of_one_backup_do_not_all_get_the_same_ports(copy):
    """They share the secret, so a command for a stopped copy would change the one that runs."""
    script = "import sys, pathlib, dfs.admin.serve.directory as d\nwith d.opened(pathlib.Path(sys.argv[1])): pass"
    copies = [shutil.copytree(copy, copy.with_name(name)) for name in "abc"]
    for one in copies:
        subprocess.run([sys.executable, "-c", script, one], check=True)
    assert len({(one / "cluster.ini").read_bytes() for one in copies}) > 1


def test_an_empty_chunk_directory_is_refused_unless_the_first_start_was_interrupted(tmp_path):
    with opened(tmp_path):
        (tmp_path / "m1/raft").mkdir(parents=True)
    start(tmp_path)
    for name in ("m1", "c1"):
        shutil.rmtree(tmp_path / name)
    (tmp_path / "c1/lost+found").mkdir(parents=True)
    with pytest.raises(ConfigError, match="mount its disk"):
        start(tmp_path)


def test_a_lost_secret_is_replaced_only_by_the_operator(tmp_path):
    start(tmp_path).config.secret_file.unlink()
    with pytest.raises(ConfigError, match="dfs key rotate") as refusal:
        start(tmp_path)
    subprocess.run(refusal.value.message.split("`")[1], shell=True, check=True)
    assert ClusterAccess.from_config(start(tmp_path).config).load_key()


def test_a_copy_of_a_grown_cluster_needs_the_option_once_and_keeps_its_ports(copy):
    append(copy / "cluster.ini", ANOTHER_MACHINE)
    text = (copy / "cluster.ini").read_bytes()
    with pytest.raises(ConfigError, match="--accept-copy"):
        start(copy)
    assert not (copy / "c1/moved-here").exists()
    assert start(copy, accepts_copy=True).nodes == start(copy).nodes == ["m1", "c1"]
    assert (copy / "cluster.ini").read_bytes() == text


def test_a_public_metrics_port_is_not_growth_but_a_public_listen_address_is(copy):
    append(copy / "cluster.ini", "metrics_address = 0.0.0.0:9100\n")
    assert start(copy).is_alone
    append(copy / "cluster.ini", "listen_address = 0.0.0.0:7421\n")
    assert not start(copy).is_alone


def test_a_copy_that_remembers_other_masters_needs_the_option_whatever_cluster_ini_says(copy):
    save_addresses(copy / "c1" / ADDRESS_FILE, ["192.0.2.1:7401"])
    with pytest.raises(ConfigError, match="--accept-copy"):
        start(copy)


def test_a_grown_cluster_gets_no_new_secret(tmp_path):
    start(tmp_path).config.secret_file.unlink()
    append(tmp_path / "cluster.ini", ANOTHER_MACHINE)
    with pytest.raises(ConfigError, match="copy it from another machine"):
        start(tmp_path)


@contextmanager
def as_user(uid):
    os.setresuid(uid, uid, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)


@pytest.mark.skipif(os.geteuid() != 0, reason="changing the user needs root")
def test_another_user_needs_access_to_every_file():
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        start(directory)
        with as_user(10001), pytest.raises(ConfigError, match=f"chown -R 10001:{os.getegid()} {name} "):
            start(directory)
        for path in (directory, *directory.rglob("*")):  # as the fsGroup of a Kubernetes volume does
            os.chown(path, 10002, os.getegid())
            path.chmod(0o770 if path.is_dir() else 0o660)
        (directory / "c1/chunk").touch(0o600)
        with as_user(10001), pytest.raises(ConfigError, match=r"cannot use .*c1/chunk: Permission denied"):
            start(directory)
        (directory / "c1/chunk").chmod(0o660)
        with as_user(10001):
            secret = start(directory).config.secret_file.stat()
        assert (secret.st_uid, stat.S_IMODE(secret.st_mode)) == (10001, 0o600)

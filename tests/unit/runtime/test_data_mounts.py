"""A missing disk is told from a first start, a deleted directory, a new disk and a move. The mount table is a file."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from dfs.admin.local.backup_restore import Search
from dfs.admin.local.cluster import LocalCluster
from dfs.admin.local.node_disks import refuse_missing_disks
from dfs.admin.local.ports import free_ports
from dfs.admin.recovery.search import take_inventory
from dfs.admin.serve.directory import opened
from dfs.admin.serve.layout import first_config
from dfs.chunk.storage.identity import claim
from dfs.config import load_config
from dfs.errors import ConfigError
from dfs.net.security.auth import ClusterKey
from dfs.runtime import data_mounts
from dfs.runtime.data_mounts import find_unmounted, mount_points_of, parse_mounts, refuse_unmounted, remember_mounts

ROOT = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n"


class Machine:
    """Mounts a disk by renaming its content to the mount point, and hides what was there."""

    def __init__(self, parent):
        self.parent, self.table, self.mounted = parent, parent / "mountinfo", []
        self.table.write_text(ROOT)

    def _swap(self, point):
        hidden = point.with_name(f"{point.name}.hidden")
        for path in point, hidden:
            path.mkdir(exist_ok=True)
        moved = point.rename(self.parent / "swap")
        hidden.rename(point)
        moved.rename(hidden)
        names = (os.fsencode(it).replace(b" ", rb"\040") for it in self.mounted)
        rows = (b"%d 1 8:%d / %s rw - ext4 disk rw\n" % (n, n, name) for n, name in enumerate(names, 2))
        self.table.write_bytes(ROOT.encode() + b"".join(rows))

    def mount(self, point):
        self.mounted.append(point)
        self._swap(point)
        return point

    def unmount(self, point):
        self.mounted.remove(point)
        self._swap(point)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    made = Machine(tmp_path)
    monkeypatch.setattr(data_mounts, "MOUNT_TABLE", made.table)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    return made


@pytest.fixture
def disk(machine, tmp_path):
    return machine.mount(tmp_path / "my disk é")


def start(directory):
    refuse_unmounted(find_unmounted([directory]))
    directory.mkdir(parents=True, exist_ok=True)
    remember_mounts(directory)


def refusal(action, *arguments, **options):
    with pytest.raises(ConfigError) as raised:
        action(*arguments, **options)
    return raised.value.message


def start_afresh(message):
    subprocess.run(message.partition("run: ")[2], shell=True, check=True)


def serve(directory, **options):
    """Do what `dfs serve` and its nodes do to the directory; return whether the cluster was new."""
    with opened(directory, **options) as served:
        is_new = served.is_new
        for path in (*served.master_directories, *served.chunk_directories):
            start(path)
        claim(served.chunk_directories, "dfs")[1][0].release()
        served.mark_initialized()
    return is_new


@pytest.mark.parametrize("run", [start, serve])
@pytest.mark.parametrize("place", ["mount point", "below", "link"])
def test_a_missing_disk_is_refused_until_it_is_mounted_or_given_up(machine, disk, tmp_path, place, run):
    directory = disk if place == "mount point" else disk / "a/data"
    if place == "link":
        directory.mkdir(parents=True)
        (directory := tmp_path / "link").symlink_to(disk / "a/data")
    run(directory)
    machine.unmount(disk)
    assert refusal(run, directory).startswith(f"{disk} is not mounted")
    assert not list(disk.iterdir())
    machine.mount(disk)
    run(directory)
    machine.unmount(disk)
    start_afresh(refusal(run, directory))
    run(directory)
    assert not (directory / "new-disk").exists()
    run(directory)


def test_a_link_on_a_missing_disk_is_refused(machine, disk, tmp_path):
    (disk / "link").symlink_to(machine.mount(tmp_path / "other"))
    start(disk / "link/data")
    machine.unmount(disk)
    assert find_unmounted([disk / "link/data"]) == {disk / "link/data": disk}


def test_the_record_of_a_link_also_protects_its_target(machine, disk, tmp_path):
    (tmp_path / "link").symlink_to(disk)
    start(tmp_path / "link/data")
    machine.unmount(disk)
    assert find_unmounted([disk / "data"])


def test_a_deleted_directory_or_an_empty_disk_starts_a_new_cluster(disk):
    assert [serve(disk / "data"), serve(disk / "data")] == [True, False]
    shutil.rmtree(disk / "data")
    assert serve(disk / "data")


def test_a_directory_that_was_moved_with_its_data_starts(machine, disk, tmp_path):
    serve(disk / "data")
    (disk / "data").rename(tmp_path / "moved")
    machine.unmount(disk)
    (tmp_path / "moved").rename(disk / "data")
    assert not serve(disk / "data")
    shutil.rmtree(disk / "data")
    assert serve(disk / "data"), "the old mount is forgotten"


@pytest.mark.parametrize("is_copy", [False, True])
def test_what_the_disk_hides_is_refused_even_if_it_is_an_older_copy(machine, disk, tmp_path, is_copy):
    serve(disk)
    machine.unmount(disk)
    if is_copy:
        shutil.copytree(tmp_path / f"{disk.name}.hidden", disk, dirs_exist_ok=True)
    else:
        start_afresh(refusal(serve, disk))
        serve(disk)
    machine.mount(disk)
    serve(disk)
    machine.unmount(disk)
    assert "is not mounted" in refusal(serve, disk)


@pytest.mark.parametrize("home", ["on the disk", "absent", "unwritable"])
def test_the_record_goes_elsewhere_if_the_home_directory_cannot_keep_it(machine, disk, tmp_path, monkeypatch, home):
    monkeypatch.setenv("HOME", str(disk if home == "on the disk" else tmp_path / "home"))
    if home == "unwritable":
        (tmp_path / "home").mkdir()
        (tmp_path / "home/.local").touch()
    start(disk / "data")
    machine.unmount(disk)
    assert find_unmounted([disk / "data"])
    assert (tmp_path / "home").exists() == (home == "unwritable")


def test_a_start_needs_no_record(machine, disk, tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    for variable in "HOME", "TMPDIR":
        monkeypatch.setenv(variable, str(tmp_path / "file"))
    start(disk)
    machine.unmount(disk)
    assert not find_unmounted([disk])


def test_records_are_limited_and_a_damaged_one_is_ignored(machine, disk, isolated_home, monkeypatch):
    monkeypatch.setattr(data_mounts, "RECORDS_MAX", 2)
    for name in "abcc":
        start(disk / name)
    records = list((isolated_home / ".local/state/dfs/mounts").iterdir())
    machine.unmount(disk)
    assert (len(records), bool(find_unmounted([disk / "c"]))) == (2, True)
    for record in records:
        record.write_bytes(b"\xff")
    assert not find_unmounted([disk / "c"])


def test_a_chunk_server_is_refused_only_without_all_its_disks(machine, disk, tmp_path):
    other = machine.mount(tmp_path / "other")
    text = first_config([1, 2, 3]).replace("data_dirs = c1", f"data_dirs = {other}/a, {tmp_path}/link/b")
    (tmp_path / "link").symlink_to(disk)
    (tmp_path / "cluster.ini").write_text(text)
    config = load_config(tmp_path / "cluster.ini")
    for found in claim(config.chunk_server("c1").data_dirs, "dfs")[1]:
        found.release()
        remember_mounts(found.path)
    machine.unmount(disk)
    refuse_missing_disks(config, ["c1"])
    machine.unmount(other)
    assert "is not mounted" in refusal(refuse_missing_disks, config, ["c1"])


def test_dfs_up_creates_neither_its_secret_nor_its_run_dir_on_a_missing_disk(machine, disk, tmp_path):
    (disk / "cluster.ini").write_text(first_config([1, 2, 3]))
    config = load_config(disk / "cluster.ini")
    start(disk / "m1")
    machine.unmount(disk)
    assert "is not mounted" in refusal(LocalCluster(config).start_all, ["c1"])
    assert not list(disk.iterdir())


def test_serve_and_recover_name_the_missing_disk_of_one_node(machine, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/cluster.ini").write_text(first_config(free_ports(3)))
    disk = machine.mount(tmp_path / "data/m1")
    serve(tmp_path / "data")
    machine.unmount(disk)
    assert refusal(opened(tmp_path / "data").__enter__).startswith(f"{disk} is not mounted")
    config = load_config(tmp_path / "data/cluster.ini")
    found = take_inventory(config, ClusterKey.load(config.secret_file, config.name), Search((), {}))
    assert found.unread[str(disk)].startswith(f"{disk} is not mounted")


def test_no_create_needs_a_cluster_that_has_started(machine, tmp_path):
    assert "holds no cluster" in refusal(serve, tmp_path / "data", creates=False)
    (tmp_path / "data").mkdir()
    (tmp_path / "data/cluster.ini").write_text(first_config(free_ports(3)))
    assert "holds no cluster" in refusal(serve, tmp_path / "data", creates=False)
    assert [path.name for path in (tmp_path / "data").iterdir()] == ["cluster.ini"]
    assert [serve(tmp_path / "data"), serve(tmp_path / "data", creates=False)] == [True, False]


@pytest.mark.parametrize(
    ("rows", "points"),
    [
        ([], []),
        (["2 1 8:2 / /srv rw - ext4", "3 2 8:3 / /srv/dfs rw - ext4"], ["/srv", "/srv/dfs"]),
        (["2 1 8:1 /disk /srv/dfs rw - ext4"], ["/srv/dfs"]),  # a bind mount
        (["2 1 8:2 / /disk rw - ext4", "3 1 8:2 /dfs /srv/dfs rw - ext4"], ["/disk", "/srv/dfs"]),
        (["2 1 8:1 /srv/dfs /srv/dfs rw - ext4"], []),  # ReadWritePaths= without the disk
        (["2 1 8:2 / /srv rw - ext4", "3 2 8:2 /dfs /srv/dfs rw - ext4"], ["/srv"]),  # and with it
        (["2 1 8:2 / /srv/dfs rw - ext4", "3 2 8:2 / /srv/dfs rw - ext4"], ["/srv/dfs"]),
        (["2 1 0:40 / /srv/dfs rw - autofs"], []),
        (["2 1 8:2 / /srv/df rw - ext4"], []),
    ],
)
def test_only_mounts_that_hold_the_directory_count(rows, points):
    mounts = parse_mounts((ROOT + "".join(f"{row} source rw\n" for row in rows)).encode())
    assert mount_points_of([Path("/srv/dfs")], mounts) == set(map(Path, points))

"""What `dfs mount` does with a folder that is mounted already."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from dfs.cli.mount import mount_helper
from dfs.client import ClusterAccess
from dfs.errors import AlreadyExists, ConfigError, InvalidArgument, LocalFileError, NotFound
from dfs.local.ports import free_ports
from dfs.mount import daemon, device
from dfs.mount.device import Mount, detach, unmount
from dfs.mount.options import MountOptions
from dfs.testing.cluster import wait_until

WAIT_S = 60.0


@pytest.fixture
def detached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Let `tmp_path`/mounted look mounted; return what is taken away."""
    folder, found = tmp_path / "mounted", list[Path]()
    folder.mkdir()
    (tmp_path / "link").symlink_to(folder)
    monkeypatch.setattr(daemon, "mounts", lambda: [Mount(folder, "memory:/", "1", "")])
    monkeypatch.setattr(daemon, "detach", found.append)
    return found


def answer(monkeypatch: pytest.MonkeyPatch, folder: Path, number: int) -> None:
    """Let questions about a folder end with an error."""
    stat = Path.stat

    def fail(path: Path, **named: Any) -> os.stat_result:
        if path == folder:
            monkeypatch.setattr(Path, "stat", stat)
            raise OSError(number, os.strerror(number))
        return stat(path, **named)

    monkeypatch.setattr(daemon.Path, "resolve", lambda path: Path(os.path.realpath(path)))
    monkeypatch.setattr(Path, "stat", fail)


def test_a_folder_whose_cluster_does_not_answer_stays_mounted(
    tmp_path: Path, detached: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    answer(monkeypatch, tmp_path / "mounted", errno.ETIMEDOUT)
    with pytest.raises(AlreadyExists):
        daemon.check_folder(tmp_path / "mounted")
    assert detached == []


def test_a_folder_whose_server_is_gone_is_taken_away_under_each_of_its_names(
    tmp_path: Path, detached: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    answer(monkeypatch, tmp_path / "mounted", errno.ENOTCONN)
    assert daemon.check_folder(tmp_path / "link") == tmp_path / "mounted"
    assert detached == [tmp_path / "mounted"]


def test_nothing_is_mounted_over_the_files_of_the_machine_or_taken_away_there(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/")
    with pytest.raises(InvalidArgument, match="own files"):
        daemon.check_folder(tmp_path / "link")
    with pytest.raises(LocalFileError):
        detach(Path("/"))


@pytest.mark.parametrize("is_lazy", [False, True])
def test_what_dfs_has_not_mounted_is_not_taken_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_lazy: bool
) -> None:
    taken = list[Path]()
    monkeypatch.setattr(device, "_unmount", lambda folder, _flags=0: taken.append(folder))
    with pytest.raises(InvalidArgument, match="not a folder that dfs has mounted"):
        unmount(tmp_path, is_lazy=is_lazy)
    assert not taken


@pytest.mark.parametrize(
    ("number", "is_taken"), [(0, True), (errno.ENOTCONN, True), (errno.EOPNOTSUPP, True), (errno.EDQUOT, False)]
)
def test_a_folder_stays_while_something_in_it_cannot_be_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, is_taken: bool
) -> None:
    def stored(_folder: Path, _name: str) -> bytes:
        if number:
            raise OSError(number, os.strerror(number))
        return b"yes"

    taken = list[Path]()
    monkeypatch.setattr(device, "mounts", lambda: [Mount(tmp_path, "memory:/", "1", "")])
    monkeypatch.setattr(device, "_unmount", lambda folder, _flags=0: taken.append(folder))
    monkeypatch.setattr(device.os, "getxattr", stored)
    with contextlib.nullcontext() if is_taken else pytest.raises(LocalFileError, match="quota"):
        unmount(tmp_path)
    assert taken == [tmp_path] * is_taken


@pytest.mark.parametrize(("secret", "log"), [("folder/secret", "log"), ("secret", "folder/below/log")])
def test_no_folder_is_hidden_whose_files_its_own_server_needs(tmp_path: Path, secret: str, log: str) -> None:
    access = ClusterAccess("none", (f"127.0.0.1:{free_ports(1)[0]}",), tmp_path / secret)
    task = daemon.Task(access, "/", tmp_path / "folder", MountOptions(), tmp_path / log)
    with pytest.raises(InvalidArgument, match="dfs itself needs"):
        daemon.serve(task, lambda: None)


def test_a_user_without_the_helper_hears_what_is_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "mounts", lambda: [Mount(tmp_path, "memory:/", "1", "")])
    monkeypatch.setattr(device.os, "geteuid", lambda: 1000)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(LocalFileError, match="fusermount3"):
        unmount(tmp_path)


def test_a_user_hears_why_the_helper_unmounts_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "mounts", lambda: [Mount(tmp_path, "memory:/", "1", "")])
    monkeypatch.setattr(device.os, "geteuid", lambda: 1000)
    helper = tmp_path / device.HELPER
    helper.write_text("#!/bin/sh\necho failed to open /etc/mtab >&2\nexit 1\n")
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    with pytest.raises(LocalFileError, match="failed to open /etc/mtab"):
        unmount(tmp_path)


@pytest.mark.parametrize(
    ("source", "path"), [("dfs:/projects", "/projects"), ("dfs:/12:30", "/12:30"), ("/12:30", "/12:30"), ("dfs", "/")]
)
def test_the_helper_of_mount_takes_the_whole_path(monkeypatch: pytest.MonkeyPatch, source: str, path: str) -> None:
    monkeypatch.setattr("sys.argv", ["mount.dfs", source, "folder", "-no", "rw", "-t", "dfs", "-owait"])
    monkeypatch.setattr("dfs.cli.main.main", sys.exit)
    with pytest.raises(SystemExit):
        mount_helper()
    assert sys.argv[1:] == ["mount", "--source", source, "--path", path, "-o", "rw,wait", "--", "folder"]


@pytest.fixture
def failing_fusermount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Act as a user other than root whose fusermount3 prints its arguments and fails."""
    helper = tmp_path / device.HELPER
    helper.write_text('#!/bin/sh\necho "$@: Permission denied" >&2\nexit 1\n')
    helper.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(device.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(device, "DEVICE", Path(os.devnull))


@pytest.mark.usefixtures("failing_fusermount")
@pytest.mark.parametrize("has_profile", [False, True])
def test_permission_error_mentions_apparmor_if_it_has_a_profile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_profile: bool
) -> None:
    monkeypatch.setattr(device, "APPARMOR", tmp_path / (device.HELPER if has_profile else "missing"))
    with pytest.raises(LocalFileError, match="Permission denied") as caught:
        device.mount(tmp_path, "memory:/")
    assert ("AppArmor may" in str(caught.value)) is has_profile


@pytest.mark.usefixtures("failing_fusermount")
def test_fusermount_receives_the_flags_and_the_selinux_context(tmp_path: Path) -> None:
    options = MountOptions(is_read_only=True, has_programs=False, follows_symlinks=False, selinux=("context=c",))
    with pytest.raises(LocalFileError, match="default_permissions,context=c,nosuid,nodev,ro,noexec,nosymfollow "):
        device.mount(tmp_path, "memory:/", options)


def test_fake_mount_creates_no_mount_point(tmp_path: Path) -> None:
    assert not daemon.check_folder(tmp_path / "new", is_fake=True).exists()
    with pytest.raises(NotFound):
        daemon.check_folder(tmp_path / "missing" / "new", is_fake=True)


def cluster_that_does_not_run(tmp_path: Path) -> Path:
    """Return the cluster.ini of one."""
    (tmp_path / "secret").write_text("x" * 64)
    (tmp_path / "secret").chmod(0o600)
    config = tmp_path / "cluster.ini"
    config.write_text(
        "[cluster]\nname = none\nsecret_file = secret\nrun_dir = run\n"
        f"[master:m1]\ndata_dir = m1\naddress = 127.0.0.1:{free_ports(1)[0]}\n"
        f"raft_address = 127.0.0.1:{free_ports(1)[0]}\n"
    )
    return config


def test_a_folder_that_was_made_for_a_mount_that_failed_is_gone_again(tmp_path: Path) -> None:
    config = cluster_that_does_not_run(tmp_path)
    command = [sys.executable, "-m", "dfs", "--config", str(config), "--timeout", "1", "mount", str(tmp_path / "new")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode, done.stderr
    assert "m1" in done.stderr or "master" in done.stderr
    assert not (tmp_path / "new").exists()


@pytest.fixture
def is_interruptible() -> Iterator[None]:
    """Let programs hear of Ctrl-C that are started here: those of a shell's background job do not."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("is_interruptible")
@pytest.mark.parametrize(
    ("number", "code", "is_in_foreground"),
    [(signal.SIGTERM, 143, False), (signal.SIGINT, 130, False), (signal.SIGTERM, 143, True)],
)
def test_a_mount_that_waits_for_its_cluster_can_be_given_up(
    tmp_path: Path, number: signal.Signals, code: int, is_in_foreground: bool
) -> None:
    config, folder = cluster_that_does_not_run(tmp_path), tmp_path / "new"
    options = f"wait,timeout=1s,log={tmp_path}/log"
    command = [sys.executable, "-m", "dfs", "--config", str(config), "mount", "-o", options, str(folder)]
    command += ["--foreground"] if is_in_foreground else []
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as mounting:
        try:
            wait_until(
                lambda: "cluster_not_ready" in read(tmp_path / "log") or mounting.poll() is not None, WAIT_S, "it waits"
            )
            mounting.send_signal(number)
            said = mounting.communicate(timeout=WAIT_S)[1]  # until all of its processes have ended
        finally:
            mounting.kill()
        assert "Traceback" not in said
        assert ("waiting until the cluster answers" in said) is not is_in_foreground
    assert mounting.returncode == code
    assert not folder.exists()


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8") if path.exists() else ""


def test_who_may_not_open_the_device_of_the_kernel_hears_the_way_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(device, "DEVICE", tmp_path)  # nobody can open a directory for writing, not even root
    with pytest.raises(ConfigError, match="chmod 666"):
        device.mount(tmp_path, "memory:/")

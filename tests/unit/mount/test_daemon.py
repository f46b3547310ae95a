"""Mount point checks, unmounting, the mount helpers, and failed or cancelled mounts."""

import contextlib
import errno
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dfs.admin.local.ports import free_ports
from dfs.cli.mount import mount_helper
from dfs.client import ClusterAccess
from dfs.errors import AlreadyExists, ConfigError, InvalidArgument, LocalFileError, NotFound
from dfs.mount import control, daemon, device
from dfs.mount.control import unmount
from dfs.mount.device import Mount, detach
from dfs.mount.options import MountOptions
from dfs.testing.cluster import wait_until
from tests.support.mount.fuse_mounts import require_permission, why_not_mountable

pytestmark = pytest.mark.long

WAIT_S = 60.0


@pytest.fixture
def detached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Simulate a mount on `tmp_path`/mounted, and return the list of detached paths."""
    folder, found = tmp_path / "mounted", list[Path]()
    folder.mkdir()
    (tmp_path / "link").symlink_to(folder)
    monkeypatch.setattr("dfs.mount.device.mounts", lambda: [Mount(folder, "memory:/", "1", "")])
    monkeypatch.setattr(daemon, "detach", found.append)
    return found


def answer(monkeypatch: pytest.MonkeyPatch, folder: Path, number: int) -> None:
    """Make requests to the daemon fail. `stat` still succeeds, as it does from the kernel's cache."""

    def fail(path: Path, _name: str) -> bytes:
        assert path == folder
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "getxattr", fail)


def test_mount_with_an_unreachable_cluster_is_not_detached(
    tmp_path: Path, detached: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    answer(monkeypatch, tmp_path / "mounted", errno.ETIMEDOUT)
    with pytest.raises(AlreadyExists):
        daemon.check_mount_point(tmp_path / "mounted")
    assert detached == []


def test_dead_mount_is_detached_through_a_symlink(
    tmp_path: Path, detached: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    answer(monkeypatch, tmp_path / "mounted", errno.ENOTCONN)
    assert daemon.check_mount_point(tmp_path / "link") == tmp_path / "mounted"
    assert detached == [tmp_path / "mounted"]


def test_root_directory_is_never_mounted_on_or_detached(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/")
    with pytest.raises(InvalidArgument, match="root file system"):
        daemon.check_mount_point(tmp_path / "link")
    with pytest.raises(LocalFileError):
        detach(Path("/"))


@pytest.mark.parametrize("is_lazy", [False, True])
def test_unmount_refuses_other_file_systems(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_lazy: bool) -> None:
    taken = list[Path]()
    monkeypatch.setattr(device, "try_unmount", lambda folder, _flags=0: taken.append(folder))
    with pytest.raises(InvalidArgument, match="not a dfs mount point"):
        unmount(tmp_path, is_lazy=is_lazy)
    assert not taken


@pytest.mark.parametrize(
    ("number", "is_taken"), [(0, True), (errno.ENOTCONN, True), (errno.EOPNOTSUPP, True), (errno.EDQUOT, False)]
)
def test_unmount_fails_while_dirty_data_cannot_be_committed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, is_taken: bool
) -> None:
    def stored(_folder: Path, _name: str) -> bytes:
        if number:
            raise OSError(number, os.strerror(number))
        return b"yes"

    taken = list[Path]()
    monkeypatch.setattr(device, "mounts", lambda: [Mount(tmp_path, "memory:/", "1", "")])
    monkeypatch.setattr(device, "try_unmount", lambda folder, _flags=0: taken.append(folder))
    monkeypatch.setattr(device.os, "getxattr", stored)
    with contextlib.nullcontext() if is_taken else pytest.raises(LocalFileError, match="quota"):
        unmount(tmp_path)
    assert taken == [tmp_path] * is_taken


@pytest.mark.parametrize(("secret", "log"), [("folder/secret", "log"), ("secret", "folder/below/log")])
def test_mount_point_must_not_hide_the_secret_or_the_log(tmp_path: Path, secret: str, log: str) -> None:
    access = ClusterAccess("none", (f"127.0.0.1:{free_ports(1)[0]}",), tmp_path / secret)
    task = daemon.Task(access, "/", tmp_path / "folder", MountOptions(), tmp_path / log)
    with pytest.raises(InvalidArgument, match="which dfs needs"):
        daemon.serve(task, lambda: None)


def test_missing_fusermount_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "mounts", lambda: [Mount(tmp_path, "memory:/", "1", "")])
    monkeypatch.setattr(device.os, "geteuid", lambda: 1000)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(LocalFileError, match="fusermount3"):
        unmount(tmp_path)


def test_fusermount_error_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
def test_mount_helper_passes_the_whole_path(monkeypatch: pytest.MonkeyPatch, source: str, path: str) -> None:
    monkeypatch.setattr("sys.argv", ["mount.dfs", source, "folder", "-no", "rw", "-t", "dfs", "-owait"])
    monkeypatch.setattr("dfs.cli.mount.main", sys.exit)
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
    assert not daemon.check_mount_point(tmp_path / "new", is_fake=True).exists()
    with pytest.raises(NotFound):
        daemon.check_mount_point(tmp_path / "missing" / "new", is_fake=True)


def cluster_that_does_not_run(tmp_path: Path) -> Path:
    """Write a cluster.ini whose master is not running."""
    (tmp_path / "secret").write_text("x" * 64)
    (tmp_path / "secret").chmod(0o600)
    config = tmp_path / "cluster.ini"
    config.write_text(
        "[cluster]\nname = none\nsecret_file = secret\nrun_dir = run\n"
        f"[master:m1]\ndata_dir = m1\naddress = 127.0.0.1:{free_ports(1)[0]}\n"
        f"raft_address = 127.0.0.1:{free_ports(1)[0]}\n"
    )
    return config


def test_failed_mount_removes_the_mount_point_that_it_created(tmp_path: Path) -> None:
    config = cluster_that_does_not_run(tmp_path)
    command = [sys.executable, "-m", "dfs", "--config", str(config), "--timeout", "1", "mount", str(tmp_path / "new")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode, done.stderr
    assert "m1" in done.stderr or "master" in done.stderr
    assert not (tmp_path / "new").exists()


@pytest.fixture
def is_interruptible() -> Iterator[None]:
    """Enable SIGINT for child processes: a shell's background job inherits SIG_IGN."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("is_interruptible")
@pytest.mark.parametrize(
    ("number", "code", "is_in_foreground"),
    [(signal.SIGTERM, 143, False), (signal.SIGINT, 130, False), (signal.SIGTERM, 143, True)],
)
def test_signal_cancels_a_waiting_mount(
    tmp_path: Path, number: signal.Signals, code: int, is_in_foreground: bool
) -> None:
    if reason := why_not_mountable():
        pytest.skip(reason)
    require_permission(tmp_path / "try")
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


def test_inaccessible_fuse_device_gives_a_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "DEVICE", tmp_path)  # even root cannot open a directory for writing
    with pytest.raises(ConfigError, match="chmod 666"):
        device.mount(tmp_path, "memory:/")


def test_unmount_names_rejected_changes(tmp_path, monkeypatch):
    def getxattr(_path, name):
        if name == device.STORED:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return b""

    monkeypatch.setattr(os, "getxattr", getxattr)
    with pytest.raises(LocalFileError, match="still mounted: some of its changes were rejected"):
        control._wait_until_stored(tmp_path)


@pytest.mark.parametrize("abandoned", [b"", b"'/draft'"])
def test_unmount_warns_of_abandoned_changes(tmp_path, monkeypatch, abandoned):
    monkeypatch.setattr(os, "getxattr", lambda _path, name: abandoned if name == device.ABANDONED else b"yes")
    monkeypatch.setattr(device, "mounts", lambda: [device.Mount(tmp_path, "dfs:/", "0", "")])
    monkeypatch.setattr(device, "try_unmount", lambda _path: 0)
    control.unmount(tmp_path, warn=(warnings := []).append)
    assert ["'/draft'" in text for text in warnings] == [True] * bool(abandoned)

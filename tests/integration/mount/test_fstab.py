"""Entries of /etc/fstab, mounted by the real mount(8).

Each script runs in its own mount namespace, where a directory with `mount.dfs` covers /sbin.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dfs.net.parts import NewAttributes
from tests.support.in_process.cluster import MemoryCluster
from tests.support.mount.fuse_mounts import TIMEOUT_S, MountPair, cut, require_permission, why_not_mountable

Script = Callable[..., subprocess.CompletedProcess[str]]
MISSING = [program for program in ("mount", "unshare", "nsenter", "findmnt", "setpriv") if not shutil.which(program)]
PRELUDE = """
    mount --bind "$SBIN" /sbin
    export LIBMOUNT_FSTAB=$PWD/fstab LIBMOUNT_UTAB=$PWD/utab M=$PWD/m
    dfs() { "$PYTHON" -P -m dfs "$@"; }
    flags() { findmnt -no OPTIONS "$M" | tr , '\\n'; }
"""

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(os.geteuid() != 0, reason="a mount namespace requires root"),
    pytest.mark.skipif(bool(why_not_mountable()), reason=why_not_mountable() or "FUSE is available"),
    pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}"),
]


@pytest.fixture(scope="module")
def environ(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    base = tmp_path_factory.mktemp("fstab").resolve()
    require_permission(base / "probe")
    if subprocess.run(["unshare", "-m", "true"], capture_output=True, check=False).returncode:
        pytest.skip("mount namespaces are not permitted")
    helper = base / "sbin" / "mount.dfs"
    helper.parent.mkdir()
    main = "from dfs.cli.mount import mount_helper; mount_helper()"
    helper.write_text(f"#!/bin/sh\nexec '{sys.executable}' -P -c '{main}' \"$@\"\n")
    helper.chmod(0o755)
    with MemoryCluster(base) as cluster:
        with cluster.client() as client:
            client.make_directory("/projects")
            client.put(b"text\n", "/projects/file", attributes=NewAttributes(mode=0o644))
        assert cluster.access().cluster != "dfs", "the source of an entry must differ from CLUSTER:PATH"
        state = {"XDG_STATE_HOME": str(base / "state")}  # mount(8) unsets HOME
        yield MountPair(cluster, base).environ | state | {"SBIN": str(helper.parent), "PYTHON": sys.executable}


@pytest.fixture
def run(environ: dict[str, str], tmp_path: Path) -> Iterator[Script]:
    """Return a function that writes an fstab with one entry for $M and runs a script that must succeed."""

    def run(script: str, options: str = "defaults", source: str = "dfs:/projects") -> subprocess.CompletedProcess[str]:
        (tmp_path / "fstab").write_text(f"{source} {tmp_path}/m dfs {options},log={tmp_path}/m.log 0 0\n")
        command = ["unshare", "-m", "bash", "-euc", PRELUDE + script]
        done = subprocess.run(
            command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done

    (tmp_path / "m").mkdir()
    with contextlib.ExitStack() as stack:
        stack.callback(cut, tmp_path)
        yield run


@pytest.mark.parametrize("source", ["dfs:/projects", "dfs:projects", "/projects"])
def test_mount_all_mounts_an_entry_once(run: Script, source: str) -> None:
    done = run('mount -a; mount -av; cat "$M/file"; umount "$M"', source=source)
    assert done.stdout.endswith("already mounted\ntext\n")
    assert not done.stderr


@pytest.mark.parametrize("source", ["dfs:projects", "other:/projects"])
def test_commands_recognise_an_entry_as_a_mount_of_their_cluster(run: Script, source: str) -> None:
    done = run('mount "$M"; ! dfs moveFromLocal -f "$M/file" /projects/file; cat "$M/file"', source=source)
    assert done.stdout == "text\n"
    assert "same file" in done.stderr


@pytest.mark.parametrize(("options", "output"), [("defaults", "text\n"), ("no_allow_other", "denied\n")])
def test_no_allow_other_keeps_other_users_out(run: Script, options: str, output: str) -> None:
    script = 'mount "$M"; cd "$M"; setpriv --reuid 65534 --regid 65534 --clear-groups cat file || echo denied'
    assert run(script, options).stdout == output


def test_close_async_reaches_the_daemon(run: Script) -> None:
    """After a restart, the supervisor has the parsed options in its arguments."""
    script = """
        mount "$M"; dfs mount --restart "$M" >&2 || exit 0
        tr '\\0' '\\n' <"/proc/$(sed -n 's/.*holder_pid=\\([0-9]*\\).*/\\1/p' m.log | head -1)/cmdline" | tail -1
    """
    done = run(script, "close=async")
    if "6.9" in done.stderr and not done.stdout:
        pytest.skip("a restart requires Linux 6.9")
    assert json.loads(done.stdout)["options"]["is_async"]


def test_generic_options_are_accepted(run: Script) -> None:
    options = "nodiratime,lazytime,strictatime,dirsync,iversion,silent,_netdev,nofail,x-any=1,noexec,ro"
    assert {"ro", "noexec", "nosuid", "nodev"} <= set(run('mount -n "$M"; flags', options).stdout.split())


def test_fake_mount_checks_the_options_and_mounts_nothing(run: Script) -> None:
    done = run('mount -fv "$M"; ! mount -f -o colour=red "$M"; findmnt "$M" || echo absent')
    assert done.stdout.startswith("mount.dfs: dfs mount --fake")
    assert done.stdout.endswith("\nabsent\n")
    assert "unknown mount option 'colour=red'" in done.stderr


def test_sloppy_mount_ignores_only_unknown_options(run: Script) -> None:
    done = run('mount "$M" || echo refused; mount -s "$M"; flags', "intr,ro")
    assert done.stdout.split()[:2] == ["refused", "ro"]


def test_remount_changes_the_flags_and_commits_first(run: Script) -> None:
    script = """
        mount "$M"; seq 9999 >"$M/new"; mount -o remount,ro,noexec "$M"; dfs cat /projects/new | tail -1
        flags | grep -xE 'ro|noexec|nosuid'; rm "$M/new" 2>/dev/null || echo refused
        mount -o remount,rw "$M"; rm "$M/new"
    """
    done = run(script, "close=async")
    assert done.stdout.split() == ["9999", "ro", "nosuid", "noexec", "refused"]
    assert "remount does not apply close=async" in done.stderr


def test_namespace_option_mounts_in_that_namespace_only(run: Script) -> None:
    script = """
        coproc unshare -m sh -c 'echo ready; read line'; read -r <&"${COPROC[0]}"
        for mount in "mount -N $COPROC_PID" "/sbin/mount.dfs -N $COPROC_PID -o log=$M.log dfs:/projects"; do
            $mount "$M"; ls "$M"; nsenter -m -t "$COPROC_PID" sh -c 'cat "$M/file"; umount "$M"'
        done
    """
    assert run(script).stdout == "text\ntext\n"


def test_mounting_over_files_warns(run: Script) -> None:
    done = run('touch "$M/hidden"; dfs mount --path /projects -o "log=$M.log" "$M"; cat "$M/file"')
    assert done.stdout == "text\n"
    assert "is not empty" in done.stderr

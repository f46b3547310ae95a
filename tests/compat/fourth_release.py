"""Test data for feature level 4, and the checks of what `survey` does not cover.

The data includes erasure groups and a policy, a mirror, a reset of the cluster time, a removed quota, the trash of an
access key, an interval schedule, a retained file, a fenced lock holder and a directory delegation.
"""

import contextlib
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from dfs.admin.local.cluster import LocalCluster
from dfs.client import ClusterAccess, DfsClient
from dfs.config import load_config
from dfs.mirror import pull
from dfs.net import messages as m
from dfs.testing.cluster import wait_until
from dfs.testing.replicas import stored_in
from tests.compat.clusters import running
from tests.compat.commands import Commands
from tests.compat.survey import sha256
from tests.support.erasure.layout import layout_of
from tests.support.swarm.patches import CLOCK_JUMP_MS, python_path

CODE: Final = "2+2"  # the archived cluster keeps four servers in two racks
WHOLE, THINNED = "/coded/whole", "/coded/thinned"  # a later leader replaces the group of the second
SIZES: Final = {WHOLE: (327_681, 300_000, 150_000, 131_072), THINNED: (140_000, 140_001)}  # replica files and volumes
LOCKED: Final = ("/four/lost-lock", "/four/kept-lock")
# The tables of this level, by their names in an export. A row of "trash_excess" lasts only for a few commands.
TABLES: Final = {"erasure_group", "erasure_policy", "snapshot_origin", "calendar", "lineage", "kept_copies"} | {
    *("removed_quota", "trash_charge", "retained", "fenced", "delegate")
}
DELEGATE: Final = b"d" * 16
WAIT_S = 120.0
_LOCK_AND_DIE = """
import os, sys
from dfs.client import DfsClient
with DfsClient.connect() as client, client.lock(sys.argv[1]), client.lock(sys.argv[2]):
    os._exit(0)
"""


def store_groups_and_reset_time(dfs: Commands, cluster_ini: Path) -> None:
    """Run the stopped cluster without a grace period, so that the trimmed replicas leave the disks."""
    text, patches = cluster_ini.read_text(), cluster_ini.parent / "patches"
    cluster_ini.write_text(re.sub(r"\[cluster\]\n", r"\g<0>garbage_grace = 0 s\ncompaction_interval = 1 s\n", text))
    patches.mkdir()
    jump = "dfs.runtime.clock", "SystemClock", "jump", str(patches / "ahead")
    launcher = "/usr/bin/env", f"PYTHONPATH={python_path(patches, [jump])}"
    with running(cluster_ini, dict.fromkeys(load_config(cluster_ini).nodes, launcher)), _client(cluster_ini) as client:
        for directory, sizes in SIZES.items():
            for size in sizes:
                client.put((Random(size).randbytes(4099) * 100)[:size], f"{directory}/{size}", parents=True)
            client.erasure.set(directory, CODE, after_s=0)
            wait_until(lambda top=directory: _is_converted(client, cluster_ini, top), WAIT_S, "replicas are deleted")
        client.erasure.set("/coded", CODE, after_s=86_400)
        client.erasure.unset(THINNED)

        def is_ahead() -> bool:
            return client.put(b"", "/time", overwrite=True).mtime_ms > time.time() * 1000 + CLOCK_JUMP_MS / 2

        (patches / "ahead").touch()
        wait_until(is_ahead, WAIT_S, "the cluster time is ahead", interval_s=0.5)
        (patches / "ahead").unlink()
        wait_until(lambda: not dfs.run("admin", "reset-time").returncode and not is_ahead(), WAIT_S, "it is reset")
    cluster_ini.write_text(text)


def _is_converted(client: DfsClient, cluster_ini: Path, directory: str) -> bool:
    layout = layout_of(client, directory)
    members = {handle for group in layout.groups for handle in group.members}
    disks = [disk for server in load_config(cluster_ini).chunk_servers for disk in server.data_dirs]
    stored = [replica for disk in disks for replica in stored_in(disk) if replica.handle in members]
    return layout.trimmed_share == 1 and len(stored) == len(members)


def store_level4_features(dfs: Commands, cluster_ini: Path) -> None:
    with _client(cluster_ini) as client:
        client.delete(f"{THINNED}/{SIZES[THINNED][0]}", skip_trash=True)
        for name in ("source/early", "limited/file", "of-a-key/file", "retained"):
            client.put(name.encode(), f"/four/{name}", parents=True)
        client.utime("/four/source/early", ns=(0, -1_234_567_890_123_456_789))
        client.snapshots.create("/four/source", "pulled")
        pull(client, "/four/source", client, "/four/mirror", max_age_s=3650 * 86_400)
        client.make_directory("/four/scheduled")
        client.snapshots.set_schedule("/four/scheduled", every_s=86_400, keep=1000)
        client.quotas.set("/four/limited", names=7)
        client.delete("/four/limited", recursive=True)
        with client.as_key(client.keys.create("deleter", "/four/of-a-key", "read,list,write")) as user:
            user.delete("/four/of-a-key/file")
        report = m.KeepOpen((client.stat("/four/retained").inode,), b"r" * 16)  # as a mount does
        client._ask(report, m.Done)
        client.delete("/four/retained", skip_trash=True)
        client._ask(report, m.Done)
        subprocess.run([sys.executable, "-P", "-c", _LOCK_AND_DIE, *LOCKED], env=dfs.environment, check=True)
        with client.lock(LOCKED[0], timeout_s=WAIT_S):  # fences the dead holder when its lease has expired
            pass


@contextlib.contextmanager
def delegated(cluster_ini: Path) -> Iterator[None]:
    """Leave a delegate in the backup or export of the block, which revokes its directory after the recall timeout."""
    with _client(cluster_ini) as client:
        client._change(lambda call: m.ReturnDirectories(call, DELEGATE), m.Done)  # opens the session
        client._change(
            lambda call: m.AcquireDirectory(replace(call, under=DELEGATE), "/empty", DELEGATE, is_new=True),
            m.DirectoryGrant,
        )
        yield
        client._change(lambda call: m.ReturnDirectories(call, DELEGATE), m.Done)


def level4_state(cluster_ini: Path) -> dict[str, Any]:
    with _client(cluster_ini) as client:
        return {
            "policies": [[policy.path, policy.code, policy.after_s] for policy in client.erasure.list()],
            "groups": [[handle.hex() for handle in group.members] for group in layout_of(client, WHOLE).groups],
        }


def check_mirror_and_removed_quota(dfs: Commands, cluster_ini: Path) -> None:
    with _client(cluster_ini) as client:
        assert not pull(client, "/four/source", client, "/four/mirror").is_new, "the mirror knows its origin"
    dfs.do("undelete", "/four/limited")
    assert b"/four/limited" in dfs.do("quota", "ls")


def check_parity_is_decoded(daemons: LocalCluster, files: dict[str, Any]) -> None:
    """Read the files of each archived group from its two parity chunks alone."""
    with _client(daemons.config.source) as client:
        groups = layout_of(client, WHOLE).groups
        assert [(group.is_trimmed, len(group.members)) for group in groups] == [(True, 4)] * 2
        for homes in {frozenset(names[0] for names in group.servers[:2]) for group in groups}:
            daemons.up()
            for name in {"c5", *homes}:  # the drained server still has replicas
                daemons.kill(name)
            for path in (f"{WHOLE}/{size}" for size in SIZES[WHOLE]):
                assert sha256(client.read_file(path)[1]) == files[path]["sha256"], path


def _client(cluster_ini: Path) -> DfsClient:
    return DfsClient(ClusterAccess.from_config(load_config(cluster_ini)))

"""A locked restic repository survives its own key, and the commands of docs/guide/undo.md recover it."""

import json
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from botocore.credentials import Credentials

from dfs.client import Kind
from dfs.net.messages import KeyState
from dfs.rules.formatting import utc_time
from dfs.testing.cluster import ClusterUnderTest
from tests.support.frontends.s3 import error_code, running_gateway
from tests.support.mount.fuse_mounts import cut, require_permission, why_not_mountable

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]
GUIDE = Path(__file__).parents[3] / "docs/guide/undo.md"


def documented(heading):
    """Return the commands of a section of the guide."""
    section = GUIDE.read_text("utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    commands = re.findall(r"^(?:\$ )?((?:dfs|restic) .*)$", "".join(section.split("```")[1::2]), re.MULTILINE)
    assert commands
    return commands


class Site:
    """A cluster with a gateway, and a shell whose S3 credentials are those of the key `backup`."""

    def __init__(self, cluster, client, gateway, home):
        self.cluster, self.client, self.gateway, self.home = cluster, client, gateway, home

    def credentials(self):
        active = (it for it in self.client.keys.list() if it.name == "backup" and it.state is not KeyState.REVOKED)
        keys = [self.client.keys.key_file(it).key for it in active]
        return Credentials(keys[0].id.hex().upper(), keys[0].secret.hex()) if keys else Credentials("", "")

    def run(self, line, *, as_key=False, code=0):
        program, *arguments = shlex.split(line)
        command = [sys.executable, "-P", "-m", "dfs"] if program == "dfs" else [program, "--no-cache"]
        environ = self.gateway.environment(self.credentials()) | {
            "DFS_CONFIG": "" if as_key else str(self.cluster.config_path),
            "DFS_KEY_FILE": str(self.home / "backup.key") if as_key else "",
            "DFS_SETTINGS": str(self.home / "settings.json"),
            "RESTIC_REPOSITORY": f"s3:{self.gateway.url}/backups",
            "RESTIC_PASSWORD": "test",
        }
        done = subprocess.run(
            [*command, *arguments], cwd=self.home, env=environ, capture_output=True, text=True, timeout=300, check=False
        )
        assert done.returncode == code, f"{line}: {done.stdout}{done.stderr}"
        return done.stdout + done.stderr

    def files(self):
        found = (path for path, status in self.client.walk("/backups") if status.kind is Kind.FILE and not status.link)
        return {path.removeprefix("/backups/"): self.client.read_file(path)[1] for path in found}


@pytest.fixture
def site(tmp_path):
    settings = {"replication": "1", "fsync": "no"}
    with (
        ClusterUnderTest(tmp_path, masters=1, chunk_servers=1, settings=settings) as cluster,
        cluster.client() as client,
        running_gateway(cluster) as gateway,
    ):
        yield Site(cluster, client, gateway, tmp_path)


def wipe_through_s3(site, names):
    with site.gateway.boto3(site.credentials()) as s3:
        for name in [*names[::2], "snapshots/" + "0" * 64, "junk/readme"]:
            s3.put_object(Bucket="backups", Key=name, Body=b"junk")
        s3.delete_objects(Bucket="backups", Delete={"Objects": [{"Key": name} for name in names[1:]]})
        listing = s3.list_object_versions(Bucket="backups")
        for version in listing["Versions"]:
            for bypass in False, True:
                request = {
                    "Key": version["Key"],
                    "VersionId": version["VersionId"],
                    "BypassGovernanceRetention": bypass,
                }
                assert error_code(s3.delete_object, Bucket="backups", **request) == "AccessDenied"
        for marker in listing["DeleteMarkers"]:
            if marker["Key"] not in names:  # brings back what restic has deleted
                s3.delete_object(Bucket="backups", Key=marker["Key"], VersionId=marker["VersionId"])
        assert error_code(s3.put_bucket_versioning, Bucket="backups", VersioningConfiguration={"Status": "Suspended"})
        assert error_code(s3.delete_bucket, Bucket="backups")
        public = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::backups/*"}
        s3.put_bucket_policy(Bucket="backups", Policy=json.dumps({"Version": "2012-10-17", "Statement": [public]}))


def wipe_through_a_mount(site, names):
    if reason := why_not_mountable():
        pytest.skip(reason)
    require_permission(mount := site.home / "mount")
    try:
        site.run(f"dfs mount -o log={mount}.log {mount}", as_key=True)
        for number, name in enumerate(names):
            before = (mount / name).stat()
            with (mount / name).open(["r+b", "wb", "ab"][number % 3]) as file:
                file.write(b"junk")
            os.utime(mount / name, ns=(before.st_atime_ns, before.st_mtime_ns))
        shutil.rmtree(mount / "data")
        (mount / "keys").rename(mount / "hidden")
        (mount / "keys").symlink_to("index")
        (mount / "data").write_bytes(b"junk")
        (mount / "index" / ("0" * 64)).write_bytes(b"junk")
        site.run(f"dfs umount {mount}", as_key=True)
    finally:
        cut(site.home)


def wipe_through_the_command_line(site, names):
    (site.home / "junk").write_bytes(b"junk")
    for line in (
        f"put -f junk /backups/{names[-1]}",
        "rm -r --skip-trash /backups/*",
        "mkdir /backups/config",
        "put junk /backups/config/junk",
        "versions set /backups --keep 1s",
    ):
        site.run(f"dfs {line}", as_key=True)
    for line in "rm --skip-trash", "rm --bypass-governance", "set --lock none", "set --suspend", "set --off":
        assert re.search("lock|govern", site.run(f"dfs versions {line} /backups", as_key=True, code=1))


@pytest.mark.skipif(shutil.which("restic") is None, reason="restic is not installed")
@pytest.mark.parametrize("wipe", [wipe_through_s3, wipe_through_a_mount, wipe_through_the_command_line])
def test_a_locked_restic_repository_is_recovered_after_its_own_key_wiped_it(site, wipe):
    for line in documented("Protect backups with a lock"):
        site.run(line)
    site.run("restic init")
    for seed in range(2):
        (site.home / "source").write_bytes(content := random.Random(seed).randbytes(2 << 20))
        site.run("restic backup source")
    site.run("restic forget --keep-last 1 --prune")
    before, files = utc_time(site.client.touch("/backups").mtime_ms), site.files()

    wipe(site, list(files))
    site.run("dfs expunge")
    assert not site.files().items() & files.items()
    assert "old versions" in site.run("dfs df", as_key=True)

    revoke, create, restore, *checks = documented("Recover backups after an attack")
    site.run(revoke)
    site.run(create)
    site.run(restore.replace("$before", before), as_key=True)
    assert site.gateway.send("GET", "/backups/config")[0] == 403
    assert site.files().items() >= files.items() if wipe is wipe_through_s3 else site.files() == files
    assert b"junk" not in site.files().values()
    assert "no errors were found" in [site.run(line) for line in checks][-1]
    site.run("restic restore latest --target back")
    assert (site.home / "back/source").read_bytes() == content


def test_doctor_warns_until_old_versions_expire(site):
    def warned():
        findings = json.loads(site.cluster.run_cli("doctor", "--json").stdout)["findings"]
        return [(it["where"], it["level"]) for it in findings if it["code"] == "versions_never_expire"]

    site.client.keys.create("backup", "/backups", "read,list,write")
    site.run("dfs versions set /backups --keep-count 3")
    assert not warned()
    site.run("dfs versions set /backups --keep-count 0")
    assert warned() == [("/backups", "WARN")]
    site.cluster.wait_settled()
    assert "healthy" in site.run("dfs status")
    rule = {"Status": "Enabled", "Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 30}}
    with site.gateway.boto3(site.credentials()) as s3:
        s3.put_bucket_lifecycle_configuration(Bucket="backups", LifecycleConfiguration={"Rules": [rule]})
    assert not warned()

"""The init containers of the Helm chart's gateways make a bucket as public as `s3.buckets` says, and no more."""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dfs.rules.feature_level import LEVEL
from dfs.testing.cluster import ClusterUnderTest, wait_until
from dfs.web.bucket_presets import policy_content
from tests.compat.releases import last_release_at, source_of
from tests.support.frontends.minio import PROGRAM as MINIO
from tests.support.frontends.minio import running_minio
from tests.support.frontends.s3 import Gateway, new_credentials, running_gateway
from tests.support.kubernetes.chart import needs_helm, pods_of, render

pytestmark = [needs_helm, pytest.mark.full]
ROOT = '/it\'s: a "`dir`" *\\n'
REQUESTS = {
    "get": ("GET", "/object"),
    "list": ("GET", "?list-type=2"),
    "location": ("GET", "?location"),
    "uploads": ("GET", "?uploads"),
    "multipart": ("POST", "/large?uploads"),
    "put": ("PUT", "/new"),
    "delete": ("DELETE", "/new"),
    "policy": ("GET", "?policy"),
}
DOWNLOAD = {"get", "list", "location"}
PUBLIC = REQUESTS.keys() - {"policy"}


def allowed(gateway, bucket):
    """Return the anonymous requests that are not refused."""
    statuses = {name: gateway.send(method, f"/{bucket}{rest}")[0] for name, (method, rest) in REQUESTS.items()}
    assert set(statuses.values()) <= {200, 204, 403}, statuses
    return {name for name, status in statuses.items() if status != 403}


def run_init_containers(cluster, objects, *, pod=None):
    """Return the result of the first that fails, or of the last. `pod` can be of an earlier revision than `objects`."""
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "DFS_CONFIG": str(cluster.config_path),
        **dict.fromkeys(("HOME", "TMPDIR"), os.environ["HOME"]),
    }
    for container in (pod or pods_of(objects)["s3"])["spec"]["initContainers"]:
        maps = [objects[f"ConfigMap/{it['configMapRef']['name']}"]["data"] for it in container.get("envFrom", ())]
        variables = environment | {name: value for data in maps for name, value in data.items()}
        command = [*container["command"], *container.get("args", ())]
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
        if done.returncode:
            break
    return done


class Installation:
    """A release of `helm template`, whose gateway keeps running, as the old pods do during an upgrade."""

    def __init__(self, cluster, client, gateway):
        self.cluster, self.client, self.gateway = cluster, client, gateway

    def upgrade(self, *buckets, root=ROOT, pod_count=1):
        objects = render({"s3": {"root": root, "buckets": buckets}})
        with ThreadPoolExecutor(pod_count) as pool:
            for done in pool.map(run_init_containers, [self.cluster] * pod_count, [objects] * pod_count):
                assert done.returncode == 0, done.stdout + done.stderr
        for entry in self.client.list(root):
            self.client.put(b"", f"{root}/{entry.path}/object", overwrite=True)
        return objects

    def publish_by_hand(self, bucket):
        credentials, policy = new_credentials(self.client, f"owner-{bucket}"), policy_content("public", bucket, "")
        assert self.gateway.send_signed(credentials, "PUT", f"/{bucket}?policy", policy)[0] == 204

    def expect(self, bucket, requests):
        wait_until(lambda: allowed(self.gateway, bucket) == requests, 60, f"{bucket} allows only {requests}")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("chart")
    with ClusterUnderTest(folder, masters=1, chunk_servers=1, settings={"replication": "1"}) as running:
        running.wait_settled()
        yield running


@pytest.fixture
def release(cluster):
    with cluster.client() as client:
        client.make_directory(ROOT, parents=True)
        with running_gateway(cluster, "--root", ROOT) as gateway:
            yield Installation(cluster, client, gateway)


def bucket(name, policy):
    return {"name": name, "policy": policy}


@pytest.mark.skipif(not (MINIO and shutil.which("mc")), reason="MinIO is not installed; run `make programs`")
def test_policies_allow_what_mc_anonymous_set_allows_in_minio(release, tmp_path):
    words = ("none", "private", "download", "upload", "public")
    release.upgrade(*(bucket(f"mc-{word}", word) for word in words))
    with running_minio(tmp_path) as (address, keys):
        alias = {"MC_HOST_minio": f"http://{keys.access_key}:{keys.secret_key}@{address}"}
        for word in words:
            for line in ("mb {}", "pipe {}/object", f"anonymous set {word} {{}}"):
                command = ["mc", *line.format(f"minio/mc-{word}").split()]
                subprocess.run(command, env=os.environ | alias, input=b"x", capture_output=True, check=True)
        expected = {word: allowed(Gateway(f"http://{address}", None), f"mc-{word}") for word in words}
    assert {word: allowed(release.gateway, f"mc-{word}") for word in words} == expected
    assert (expected["download"], expected["public"]) == (DOWNLOAD, PUBLIC)


@pytest.mark.parametrize(
    "entries",
    [[bucket("site", "none")], [{"name": "site"}], ["site"], [], [bucket("other", "download")]],
    ids=["none", "no policy key", "plain name", "no entries", "another entry"],
)
def test_an_upgrade_ends_the_access_that_the_values_no_longer_grant(release, entries):
    release.upgrade(bucket("site", "download"))
    release.expect("site", DOWNLOAD)
    release.upgrade(*entries)
    release.expect("site", set())


def test_an_upgrade_narrows_a_policy(release):
    for policy, requests in (("public", PUBLIC), ("download", DOWNLOAD)):
        release.upgrade(bucket("n" * 63, policy))
        release.expect("n" * 63, requests)


def test_a_policy_set_by_hand_stays_unless_the_entry_has_or_had_one(release):
    expected = {"narrowed": DOWNLOAD, "closed": set(), "formerly": set(), "plain": PUBLIC, "unlisted": PUBLIC}
    release.upgrade(*(bucket(name, "download") if name == "formerly" else name for name in expected))
    for name in expected:
        release.publish_by_hand(name)
    release.upgrade("plain", "formerly", bucket("closed", "none"), bucket("narrowed", "download"))
    for name, requests in expected.items():
        release.expect(name, requests)


@pytest.mark.parametrize("name", ["shop", "revoked-by-hand"])
def test_a_removed_policy_leaves_no_statement_that_mc_would_add_to(release, name):
    release.upgrade(bucket(name, "download"))
    for key in release.client.keys.list():
        if name == "revoked-by-hand" and name in key.name:
            release.client.keys.revoke(key.name)
    release.upgrade(name)
    credentials = new_credentials(release.client, f"reader-{name}")
    assert release.gateway.send_signed(credentials, "GET", f"/{name}?policy")[0] == 404
    release.publish_by_hand(name)
    release.upgrade(name)
    release.expect(name, PUBLIC)


def test_pods_can_start_at_once(release):
    names = [f"race-{number}" for number in range(4)]
    for policy, requests in (("download", DOWNLOAD), ("none", set())):
        release.upgrade(*(bucket(name, policy) for name in names), pod_count=3)
        for name in names:
            release.expect(name, requests)


def test_a_restarted_pod_of_the_previous_revision_does_not_publish_again(release):
    old = pods_of(release.upgrade(bucket("site", "download")))["s3"]
    assert run_init_containers(release.cluster, release.upgrade(bucket("site", "none")), pod=old).returncode == 0
    release.expect("site", set())


def test_a_new_root_ends_the_access_to_the_old_one(release):
    release.upgrade(bucket("site", "download"))
    release.upgrade(bucket("site", "download"), root="/new//root/")
    release.expect("site", set())
    with running_gateway(release.cluster, "--root", "/new//root/") as gateway:
        assert allowed(gateway, "site") == DOWNLOAD


def test_a_renamed_bucket_is_private_and_its_replacement_is_public(release):
    release.upgrade(bucket("before", "download"))
    release.client.rename(f"{ROOT}/before", f"{ROOT}/after")
    release.upgrade(bucket("before", "download"))
    assert (allowed(release.gateway, "before"), allowed(release.gateway, "after")) == (DOWNLOAD, set())


def test_a_bucket_is_published_before_the_upgrade_is_finished(tmp_path, tmp_path_factory):
    launcher = [shutil.which("env"), f"PYTHONPATH={source_of(last_release_at(LEVEL - 1), tmp_path_factory)}"]
    launchers = dict.fromkeys(("m1", "c1"), launcher)
    with ClusterUnderTest(
        tmp_path, masters=1, chunk_servers=1, settings={"replication": "1"}, launchers=launchers
    ) as cluster:
        assert run_init_containers(cluster, render({"s3": {"buckets": [bucket("site", "none")]}})).returncode == 0
        assert cluster.run_cli("put", "-", "/buckets/site/object").returncode == 0
        launcher.clear()
        for name in launchers:
            cluster.restart(name)
        done = run_init_containers(cluster, render({"s3": {"buckets": [bucket("site", "download")]}}))
        with running_gateway(cluster, "--root", "/buckets") as gateway:
            outcome = done.returncode, "finish-upgrade" in done.stderr, allowed(gateway, "site")
        assert outcome == (0, False, DOWNLOAD)

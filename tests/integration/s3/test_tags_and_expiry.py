"""Tags and lifecycle rules through real gateways. tests/unit/s3/test_expiry.py has the races of the expiry pass."""

import itertools
import os
import shutil
import subprocess
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime

import pytest

from dfs.admin.local.ports import free_ports
from dfs.s3.expiry import cluster_time_ms
from dfs.s3.protocol.lifecycle import DAY_MS
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.frontends.expiry import expire_at, keep_expiring
from tests.support.frontends.s3 import error_code, new_credentials, running_gateway

pytestmark = pytest.mark.long
WAIT_S = 120
_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ClusterUnderTest(tmp_path_factory.mktemp("s3"), masters=1, chunk_servers=3) as made:
        yield made


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as made:
        yield made


@pytest.fixture(scope="module")
def credentials(client):
    return new_credentials(client, "owner")


@pytest.fixture(scope="module")
def gateway(cluster, credentials):
    with running_gateway(cluster) as made:
        yield made


@pytest.fixture(scope="module")
def s3(gateway, credentials):
    with gateway.boto3(credentials) as made:
        yield made


@pytest.fixture
def bucket(s3, client):
    name = f"bucket-{next(_numbers)}"
    s3.create_bucket(Bucket=name)
    yield name
    client.delete(f"/{name}", recursive=True, skip_trash=True)


def tag_set(**tags):
    return {"TagSet": [{"Key": key, "Value": value} for key, value in tags.items()]}


def tags_of(s3, bucket, key):
    return {tag["Key"]: tag["Value"] for tag in s3.get_object_tagging(Bucket=bucket, Key=key)["TagSet"]}


def set_rule(s3, bucket, **rule):
    rule = {"ID": "a rule", "Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}} | rule
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    return rule


def upload_in_parts(s3, bucket, key, body, **options):
    target = {"Bucket": bucket, "Key": key}
    target["UploadId"] = s3.create_multipart_upload(**target, **options)["UploadId"]
    part = {"PartNumber": 1, "ETag": s3.upload_part(**target, PartNumber=1, Body=body)["ETag"]}
    return s3.complete_multipart_upload(**target, MultipartUpload={"Parts": [part]})


def test_tags_belong_to_one_version_and_change_nothing_else(s3, client, bucket):
    target = {"Bucket": bucket, "Key": "k"}
    s3.put_object(**target, Body=b"first", Tagging="a=1", Metadata={"m": "1"})
    before = s3.head_object(**target, ChecksumMode="ENABLED")
    s3.put_object_tagging(**target, Tagging=tag_set(b="2", c=""))
    after, tagged = s3.head_object(**target, ChecksumMode="ENABLED"), client.stat(f"/{bucket}/k")
    assert (before["TagCount"], after["TagCount"]) == (1, 2)
    assert all(before[name] == after[name] for name in ("ETag", "LastModified", "ChecksumCRC32", "Metadata"))
    s3.put_object_tagging(**target, Tagging=tag_set(c="", b="2"))
    assert client.stat(f"/{bucket}/k") == tagged, "repeating the tags would postpone the expiry"
    copy = {"Bucket": bucket, "CopySource": f"{bucket}/k", "Tagging": "d=4"}
    s3.copy_object(**copy, Key="copied", MetadataDirective="REPLACE")
    s3.copy_object(**copy, Key="replaced", TaggingDirective="REPLACE")
    upload_in_parts(s3, bucket, "parts", b"part", Tagging="e=5")
    s3.put_object(**target, Body=b"other")
    found = [tags_of(s3, bucket, key) for key in ("copied", "replaced", "parts", "k")]
    assert found == [{"b": "2", "c": ""}, {"d": "4"}, {"e": "5"}, {}]
    assert error_code(s3.put_object, **target, Body=b"third", Tagging="a=1&a=2") == "InvalidTag"
    assert s3.get_object(**target)["Body"].read() == b"other"
    assert error_code(s3.put_object_tagging, Bucket=bucket, Key="missing", Tagging=tag_set()) == "NoSuchKey"


def test_a_key_without_the_write_right_cannot_make_objects_expire(s3, gateway, client, bucket):
    s3.put_object(Bucket=bucket, Key="k")
    with gateway.boto3(new_credentials(client, "appender", f"/{bucket}", "read,list,append")) as other:
        assert error_code(set_rule, other, bucket) == "AccessDenied"
        assert error_code(other.put_object_tagging, Bucket=bucket, Key="k", Tagging=tag_set(a="1")) == "AccessDenied"
        assert error_code(other.put_bucket_tagging, Bucket=bucket, Tagging=tag_set(a="1")) == "AccessDenied"


def test_a_directory_key_can_be_uploaded_in_empty_parts(s3, bucket):
    upload_in_parts(s3, bucket, "d/", b"", Tagging="a=1")
    assert (tags_of(s3, bucket, "d/"), s3.list_multipart_uploads(Bucket=bucket).get("Uploads")) == ({"a": "1"}, None)
    assert error_code(upload_in_parts, s3, bucket, "e/", b"content") == "InvalidArgument"


def test_an_object_expires_at_the_time_in_its_header(s3, client, bucket):
    rule = set_rule(s3, bucket, Filter={"Tag": {"Key": "a", "Value": "1"}})
    assert s3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == [rule]
    assert "Expiration" not in s3.put_object(Bucket=bucket, Key="kept")
    header = s3.put_object(Bucket=bucket, Key="k", Tagging="a=1")["Expiration"]
    assert header == s3.get_object(Bucket=bucket, Key="k")["Expiration"]
    assert header.endswith(', rule-id="a%20rule"')
    due_ms = int(parsedate_to_datetime(header.split('"')[1]).timestamp()) * 1000
    assert expire_at(client, "/", due_ms - 1).objects == 0
    wait_until(lambda: expire_at(client, "/", due_ms).objects == 1, WAIT_S, "the object has expired")
    assert [entry.path for entry in client.list(f"/{bucket}")] == ["kept"]


def test_two_gateways_never_expire_an_object_that_a_writer_has_just_replaced(cluster, client, credentials, s3, bucket):
    day_ms, begun_ms, stopped, metrics = 100, [], threading.Event(), f"127.0.0.1:{free_ports(1)[0]}"
    set_rule(s3, bucket)

    def expire():
        with cluster.client() as node:
            return keep_expiring(node, "/", day_ms / 1000, stopped)

    def expired():
        return [entry for entry in client.list_trash() if entry.path.startswith(f"/{bucket}/")]

    def replace_objects(writers):
        """Write objects whose size is their number. Some keys are replaced much sooner than others."""
        for _ in range(8):
            size = len(begun_ms)
            begun_ms.append(cluster_time_ms(client))
            writers[size % 2].put_object(Bucket=bucket, Key=f"d/{(size & -size).bit_length()}", Body=bytes(size))
        return len(expired()) >= 20

    with running_gateway(cluster, "--metrics", metrics) as second, second.boto3(credentials) as other:
        with ThreadPoolExecutor() as pool:
            passes = [pool.submit(expire) for _ in range(2)]
            try:
                wait_until(lambda: replace_objects([s3, other]), WAIT_S, "objects have expired", interval_s=0)
            finally:
                stopped.set()
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{metrics}/metrics") as page:
            assert b"\ndfs_s3_expiry_failures_total 0.0\n" in page.read()
    assert min(entry.deleted_ms - begun_ms[entry.size] for entry in expired()) > day_ms
    assert sum(done.result().objects for done in passes) == len(expired())
    assert sum(done.result().failures for done in passes) == 0


@pytest.mark.skipif(shutil.which("mc") is None, reason="mc is not installed")
def test_mc_manages_tags_and_rules(s3, gateway, client, credentials, bucket, tmp_path):
    alias = f"http://{credentials.access_key}:{credentials.secret_key}@{gateway.address}"
    environ = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "MC_HOST_dfs": alias}

    def mc(command, given=""):
        options = {"env": environ, "input": given, "capture_output": True, "text": True, "timeout": WAIT_S}
        done = subprocess.run(["mc", *command.split()], check=False, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    if "MinIO" not in mc("--version"):
        pytest.skip("mc is not the MinIO client")
    s3.put_object(Bucket=bucket, Key="logs/k", Body=b"12345")
    for target in (f"dfs/{bucket}", f"dfs/{bucket}/logs/k"):
        mc(f"tag set {target} colour=blue&b=2")
        assert "blue" in mc(f"tag list {target}")
        mc(f"tag remove {target}")
    assert (error_code(s3.get_bucket_tagging, Bucket=bucket), tags_of(s3, bucket, "logs/k")) == ("NoSuchTagSet", {})
    mc(f"ilm rule add --prefix logs/ --tags a=1&b=2 --size-gt 3B --expire-days 7 dfs/{bucket}")
    mc(f"ilm rule add --expire-delete-marker --noncurrent-expire-days 1 dfs/{bucket}")
    assert "logs/" in mc(f"ilm rule ls dfs/{bucket}")
    exported = mc(f"ilm rule export dfs/{bucket}")
    mc(f"ilm rule rm --all --force dfs/{bucket}")
    assert error_code(s3.get_bucket_lifecycle_configuration, Bucket=bucket) == "NoSuchLifecycleConfiguration"
    mc(f"ilm rule import dfs/{bucket}", exported)
    assert mc(f"ilm rule export dfs/{bucket}") == exported
    s3.put_object(Bucket=bucket, Key="logs/tagged", Body=b"12345", Tagging="a=1&b=2")
    later_ms = cluster_time_ms(client) + 8 * DAY_MS
    wait_until(lambda: expire_at(client, "/", later_ms).objects == 1, WAIT_S, "the tagged object has expired")


@pytest.mark.parametrize("content", [b"", b"figures"])
def test_tagging_a_key_leaves_its_other_hard_links_unchanged(s3, client, bucket, content):
    target = {"Bucket": bucket, "Key": "export"}
    s3.put_object(**target, Body=content, Tagging="a=1", Metadata={"m": "1"})
    client.setxattr(f"/{bucket}/export", "user.kept", b"1")
    client.link(f"/{bucket}/export", f"/{bucket}/archive")
    before, mtime_ns = s3.head_object(**target), client.stat(f"/{bucket}/export").mtime_ns
    s3.put_object_tagging(**target, Tagging=tag_set(state="obsolete"))
    assert [tags_of(s3, bucket, key) for key in ("export", "archive")] == [{"state": "obsolete"}, {"a": "1"}]
    after = s3.get_object(**target)
    assert (after["ETag"], after["Metadata"], after["Body"].read()) == (before["ETag"], {"m": "1"}, content)
    assert client.stat(f"/{bucket}/export").mtime_ns == mtime_ns
    assert client.getxattr(f"/{bucket}/export", "user.kept") == b"1"

"""Versioning and object lock through the gateway, including faults that other S3 servers have had."""

import itertools
import json
import shutil
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from functools import partial
from urllib.parse import quote

import pytest
import urllib3
from botocore.exceptions import ClientError

from dfs.errors import DirectoryNotEmpty, NotPermitted
from dfs.net import messages as m
from dfs.net.parts import NewAttributes
from dfs.net.stamps import HISTORY, entry_name, version_path
from dfs.testing.cluster import WAIT_S, ClusterUnderTest, wait_until
from tests.support.frontends.s3 import error_code, new_credentials, running_gateway

pytestmark = pytest.mark.long

UNTIL = datetime.now(UTC).replace(microsecond=0) + timedelta(days=2)
GOVERNED = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": UNTIL}
BYPASS = {"BypassGovernanceRetention": True}
TAGS = [{"Key": "a", "Value": "b"}]
_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {"replication": "1", "fsync": "no", "dead_after": "5 m", "repair_after": "10 m"}
    with ClusterUnderTest(tmp_path_factory.mktemp("s3"), masters=1, chunk_servers=1, settings=settings) as made:
        yield made


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as made:
        yield made


@pytest.fixture(scope="module")
def credentials(client):
    return new_credentials(client, "root", "/", "read,list,write,govern")


@pytest.fixture(scope="module")
def gateway(cluster):
    with running_gateway(cluster) as made:
        yield made


@pytest.fixture(scope="module")
def s3(gateway, credentials):
    with gateway.boto3(credentials, signature_version="s3v4") as made:
        yield made


class Bucket:
    """The calls of a boto3 client, bound to one bucket."""

    def __init__(self, s3, name=""):
        self._s3, self.name = s3, name or f"bucket-{next(_numbers)}"
        self.path = f"/{self.name}"

    def __getattr__(self, operation):
        return partial(getattr(self._s3, operation), Bucket=self.name)

    def set_state(self, status):
        self.put_bucket_versioning(VersioningConfiguration={"Status": status})

    def publish(self, action):
        statement = {"Effect": "Allow", "Principal": "*", "Action": action, "Resource": f"arn:aws:s3:::{self.name}*"}
        self.put_bucket_policy(Policy=json.dumps({"Statement": [statement]}))

    def put(self, body=b"", key="k", **options):
        return self.put_object(Key=key, Body=body, **options).get("VersionId", "null")

    def read(self, key="k", **options):
        return self.get_object(Key=key, **options)["Body"].read()

    def source(self, version_id):
        return {"Bucket": self.name, "Key": "k", "VersionId": version_id}

    def upload(self, body, **options):
        upload = {"Key": "k", "UploadId": self.create_multipart_upload(Key="k", **options)["UploadId"]}
        parts = [{"PartNumber": 1, "ETag": self.upload_part(**upload, PartNumber=1, Body=body)["ETag"]}]
        return self.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}).get("VersionId", "null")

    def ids(self):
        """Return the IDs of the versions, and those of the delete markers."""
        page = self.list_object_versions()
        return tuple([it["VersionId"] for it in page.get(kind, ())] for kind in ("Versions", "DeleteMarkers"))

    def delete_ids(self, *ids, **options):
        return self.delete_objects(Delete={"Objects": [{"Key": "k", "VersionId": it} for it in ids]}, **options)


@pytest.fixture
def plain(s3):
    (made := Bucket(s3)).create_bucket()
    return made


@pytest.fixture
def bucket(s3):
    (made := Bucket(s3)).create_bucket()
    made.set_state("Enabled")
    return made


@pytest.fixture
def locked(s3):
    (made := Bucket(s3)).create_bucket(ObjectLockEnabledForBucket=True)
    return made


# --- versions


@pytest.mark.parametrize("size", [10, 1_100_000])
def test_every_read_takes_a_version_id(bucket, size):
    content = b"0123456789" * (size // 10)
    old = bucket.put(content, Tagging="a=b")
    new, target = bucket.put(b"new"), {"Key": "k", "VersionId": old}
    assert bucket.read(VersionId=old) == bucket.read(VersionId=old, PartNumber=1) == content
    assert (bucket.read(VersionId=old, Range="bytes=2-3"), bucket.read(VersionId=new)) == (b"23", b"new")
    assert (bucket.head_object(**target)["VersionId"], bucket.head_object(Key="k")["VersionId"]) == (old, new)
    assert bucket.get_object_attributes(**target, ObjectAttributes=["ObjectSize"])["ObjectSize"] == size
    assert bucket.get_object_tagging(**target)["TagSet"] == TAGS
    upload = {"Key": "parts", "UploadId": bucket.create_multipart_upload(Key="parts")["UploadId"], "PartNumber": 1}
    assert bucket.upload_part_copy(**upload, CopySource=bucket.source(old))["CopySourceVersionId"] == old
    restored = bucket.copy_object(Key="k", CopySource=bucket.source(old), ChecksumAlgorithm="SHA1")["VersionId"]
    assert (bucket.read(), bucket.ids()) == (content, ([restored, new, old], []))
    for missing in ("0" * 16, "f" * 16, "null"):
        assert error_code(bucket.get_object_acl, Key="k", VersionId=missing) == "NoSuchVersion"


def test_a_delete_marker_hides_a_key_until_it_is_deleted(bucket):
    old, marker = bucket.put(b"data"), bucket.delete_object(Key="k")["VersionId"]
    for call, options, status in (
        (bucket.get_object, {"VersionId": marker}, 405),
        (bucket.head_object, {"VersionId": marker}, 405),
        (bucket.get_object, {}, 404),
        (bucket.head_object, {}, 404),
    ):
        with pytest.raises(ClientError) as raised:
            call(Key="k", **options)
        response = raised.value.response["ResponseMetadata"]
        assert response["HTTPStatusCode"] == status
        assert {"x-amz-delete-marker": "true", "x-amz-version-id": marker}.items() <= response["HTTPHeaders"].items()
    assert error_code(bucket.copy_object, Key="copy", CopySource=bucket.source(marker)) == "InvalidRequest"
    assert error_code(bucket.delete_bucket) == "BucketNotEmpty"
    assert bucket.delete_object(Key="k", VersionId=marker)["DeleteMarker"]
    assert bucket.read() == b"data"
    assert error_code(bucket.delete_object, Key="k", VersionId=old, IfMatch="other") == "PreconditionFailed"
    bucket.delete_ids(old)
    bucket.delete_bucket()


def test_one_request_deletes_all_versions_of_a_key_that_became_a_directory(bucket):
    ids = [bucket.put(), bucket.put(), bucket.delete_object(Key="k")["VersionId"]]
    inner = bucket.put(key="k/inner")
    assert error_code(bucket.delete_object, Key="k", VersionId=ids[-1]) == "PathConflict"
    assert [it["VersionId"] for it in bucket.delete_ids(*ids[::-1])["Deleted"]] == ids[::-1]
    assert bucket.ids() == ([inner], [])


def test_a_deleted_null_version_is_not_listed(plain):
    plain.put(b"first")
    plain.set_state("Enabled")
    new = plain.put()
    assert (plain.read(VersionId="null"), plain.ids()) == (b"first", ([new, "null"], []))
    plain.delete_object(Key="k", VersionId="null")
    assert plain.ids() == ([new], [])


def test_suspending_an_unversioned_bucket_changes_only_its_reported_status(plain, client):
    plain.set_state("Suspended")
    assert (plain.get_bucket_versioning()["Status"], client.versioning.effective(plain.path)) == ("Suspended", None)
    plain.put()
    plain.delete_object(Key="k")
    plain.delete_bucket()


def test_while_suspended_markers_neither_accumulate_nor_hide_an_upload(bucket):
    old = bucket.put()
    bucket.set_state("Suspended")
    for _ in range(3):
        bucket.delete_object(Key="k")
    assert bucket.ids() == ([old], ["null"])
    bucket.upload(b"parts")
    assert (bucket.read(), bucket.ids()) == (b"parts", (["null", old], []))


@pytest.mark.parametrize("status", ["Enabled", "Suspended"])
def test_a_failed_put_does_not_revive_a_deleted_key(bucket, client, status):
    old = bucket.put(b"old")
    bucket.set_state(status)
    marker = bucket.delete_object(Key="k")["VersionId"]
    client.quotas.set(bucket.path, stored_size=100)
    assert error_code(bucket.put, b"new", ContentMD5="A" * 22 + "==") == "BadDigest"
    assert error_code(bucket.put, bytes(1000)) == "QuotaExceeded"
    assert (error_code(bucket.read), bucket.ids()) == ("NoSuchKey", ([old], [marker]))


def test_a_listing_continues_beyond_1000_versions_of_a_key(s3, bucket, client):
    entries, tree = [m.DeletedVersion(f"{bucket.path}/k")] * 600, client.objects(bucket.path)
    markers = tree.delete_versions(entries) + tree.delete_versions(entries)
    pages = s3.get_paginator("list_object_versions").paginate(Bucket=bucket.name)
    assert list(pages.search("DeleteMarkers[].VersionId")) == markers[::-1]


def test_a_listing_repeats_nothing_when_its_last_version_is_deleted(s3, bucket):
    ids, listed = [], []
    for status in ("Enabled", "Suspended", "Enabled"):
        bucket.set_state(status)
        ids.insert(0, bucket.put())
    for page in s3.get_paginator("list_object_versions").paginate(Bucket=bucket.name, MaxKeys=2):
        listed += [it["VersionId"] for it in page["Versions"]]
        bucket.delete_ids(listed[-1])
    assert listed == ids


def test_modification_times_decide_neither_the_order_nor_the_times_of_versions(bucket, client):
    etags = []
    for mtime_us in (4 * 10**15, 10**15):
        client.objects(bucket.path).put("k", b"%d" % mtime_us, attributes=NewAttributes(mtime_us=mtime_us))
        etags.insert(0, bucket.head_object(Key="k")["ETag"])
    versions = bucket.list_object_versions()["Versions"]
    assert [(it["ETag"], it["IsLatest"]) for it in versions] == [(etags[0], True), (etags[1], False)]
    for version in versions:
        assert round(version["LastModified"].timestamp() * 1000) == int(version["VersionId"], 16) // 1000
        modified = bucket.head_object(Key="k", VersionId=version["VersionId"])["LastModified"]
        assert modified == version["LastModified"].replace(microsecond=0)
    assert bucket.head_object(Key="k")["LastModified"] == bucket.list_objects()["Contents"][0]["LastModified"]


def test_tags_and_the_expiration_header_belong_to_one_version(bucket):
    rule = {"Status": "Enabled", "Prefix": "", "Expiration": {"Days": 1}}
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})
    old, new = bucket.put(), bucket.put(Tagging="a=b")
    assert bucket.put_object_tagging(Key="k", VersionId=old, Tagging={"TagSet": TAGS})["VersionId"] == old
    assert bucket.delete_object_tagging(Key="k")["VersionId"] == new
    assert [bucket.get_object_tagging(Key="k", VersionId=it)["TagSet"] for it in bucket.ids()[0]] == [[], TAGS]
    assert "Expiration" in bucket.head_object(Key="k")
    assert "Expiration" not in bucket.head_object(Key="k", VersionId=old)


@pytest.mark.parametrize("by_id", [False, True])
def test_tags_do_not_pass_to_another_hard_link(bucket, client, by_id):
    client.versioning.set(bucket.path, m.VersioningState.OFF)
    bucket.put(b"data", "first")
    client.link(f"{bucket.path}/first", f"{bucket.path}/other")
    bucket.set_state("Enabled")
    client.rename(f"{bucket.path}/first", f"{bucket.path}/k")
    named = {"VersionId": bucket.head_object(Key="k")["VersionId"]} if by_id else {}
    tagged = bucket.put_object_tagging(Key="k", Tagging={"TagSet": TAGS}, **named)["VersionId"]
    for options in ({}, named, {"VersionId": tagged}):
        assert bucket.get_object_tagging(Key="k", **options)["TagSet"] == TAGS
    assert bucket.get_object_tagging(Key="other")["TagSet"] == []


def test_a_directory_in_a_bucket_can_be_versioned(gateway, plain, client):
    confined = new_credentials(client, "confined", f"{plain.path}/d")
    client.versioning.set(f"{plain.path}/d", m.VersioningState.ENABLED, enable_locks=True)
    assert "Status" not in plain.get_bucket_versioning()
    assert error_code(plain.set_state, "Enabled") == "InvalidBucketState"
    assert plain.put() == "null"
    with gateway.boto3(confined) as s3:
        inner = Bucket(s3, plain.name)
        old = inner.put(b"old", "d/new/k", **GOVERNED)
        assert inner.delete_object(Key="d/new/k")["DeleteMarker"]
        assert inner.read("d/new/k", VersionId=old) == b"old"
        assert inner.get_bucket_versioning()["Status"] == "Enabled"
        assert error_code(inner.set_state, "Suspended") == error_code(inner.read, VersionId=old) == "AccessDenied"


@pytest.mark.full
def test_buckets_inherit_the_versioning_of_a_directory_above_them(cluster, client, credentials):
    client.make_directory("/above")
    client.versioning.set("/above", m.VersioningState.ENABLED)
    with running_gateway(cluster, "--root", "/above") as gateway, gateway.boto3(credentials) as s3:
        bucket = Bucket(s3)
        assert error_code(bucket.create_bucket, ObjectLockEnabledForBucket=True) == "InvalidBucketState"
        assert s3.list_buckets()["Buckets"] == []
        bucket.create_bucket()
        bucket.set_state("Enabled")
        assert error_code(bucket.set_state, "Suspended") == "InvalidBucketState"
        ids = bucket.put(), bucket.delete_object(Key="k")["VersionId"]
        assert error_code(bucket.delete_bucket) == "BucketNotEmpty"
        bucket.delete_ids(*ids)
        bucket.delete_bucket()
        assert error_code(bucket.delete_bucket) == error_code(bucket.list_object_versions) == "NoSuchBucket"


@pytest.mark.parametrize("action", ["s3:*", "s3:Get*", ["s3:GetObjectVersion", "s3:DeleteObject"]])
def test_a_policy_neither_exposes_nor_deletes_an_old_version(gateway, plain, action):
    plain.publish(action)
    plain.put(b"secret")
    plain.set_state("Enabled")
    old, current = plain.put(b"secret"), plain.put(b"public")
    upload = plain.create_multipart_upload(Key="copy")["UploadId"]

    def send(method, target, body=b"", **headers):
        return gateway.send(method, f"{plain.path}/{target}", body, headers)

    def check_private(version_id):
        aliases = version_path("k", version_id), f"{HISTORY}/k/{entry_name(version_id)}"
        for target in (f"k?versionId={version_id}", *map(quote, aliases)):
            assert {send(method, target)[0] for method in ("GET", "HEAD", "DELETE")} == {403}, target
            for copy in ("copy", f"copy?uploadId={upload}&partNumber=1"):
                assert send("PUT", copy, **{"x-amz-copy-source": f"{plain.name}/{target}"})[0] == 403, target
        for subresource in ("tagging", "attributes", "acl", "retention"):
            assert send("GET", f"k?{subresource}&versionId={version_id}")[0] == 403
        objects = [f"<Key>k</Key><VersionId>{version_id}</VersionId>", *(f"<Key>{it}</Key>" for it in aliases)]
        body = "".join(f"<Object>{it}</Object>" for it in objects)
        assert b"<Deleted>" not in send("POST", "?delete", f"<Delete>{body}</Delete>".encode())[2]

    assert send("GET", f"k?versionId={current}") == (200, "", b"public")
    assert send("DELETE", f"k?versionId={current}")[0] == 403
    assert send("PUT", "k", b"x", **{"x-amz-object-lock-legal-hold": "ON"})[0] == 403
    for version_id in ("null", old):
        check_private(version_id)
    marker = plain.delete_object(Key="k")["VersionId"]
    for version_id in (current, marker):
        check_private(version_id)
    for query in ("versions", "", f"prefix={quote(HISTORY)}/", f"prefix={quote(HISTORY[0])}", "prefix=k/.snapshot/"):
        assert b"<Key>" not in send("GET", f"?{query}")[2]
    assert plain.ids() == ([current, old, "null"], [marker])


def test_while_suspended_an_anonymous_write_does_not_replace_an_old_null_version(gateway, plain):
    plain.publish("s3:*")
    plain.put(b"old")
    plain.set_state("Enabled")
    plain.put()
    plain.set_state("Suspended")
    for key, statuses in (("k", [403] * 4), ("other", [200, 200, 204, 200])):
        assert [gateway.send(it, f"{plain.path}/{key}")[0] for it in ("PUT", "PUT", "DELETE", "PUT")] == statuses
    body = b"<Delete><Object><Key>k</Key></Object></Delete>"
    assert b"AccessDenied" in gateway.send("POST", f"{plain.path}?delete", body)[2]
    assert plain.read(VersionId="null") == b"old"


# --- locks


def test_every_write_takes_a_lock(s3, locked):
    lock = {**GOVERNED, "ObjectLockLegalHoldStatus": "ON"}
    ids = [locked.put(b"", **lock), locked.put(bytes(1_100_000), **lock), locked.upload(b"parts", **lock)]
    ids += [locked.copy_object(Key="k", CopySource=locked.source(it), **lock)["VersionId"] for it in ids[:2]]
    fields = {"mode": "GOVERNANCE", "retain-until-date": UNTIL.isoformat(), "legal-hold": "ON"}
    fields = {f"x-amz-object-lock-{name}": value for name, value in fields.items()}
    form = s3.generate_presigned_post(locked.name, "k", dict(fields), [{name: fields[name]} for name in fields])
    with urllib3.PoolManager() as pool:
        posted = pool.request("POST", form["url"], fields={**form["fields"], "file": ("name", b"form")})
    ids.append(posted.headers["x-amz-version-id"])
    for version_id in ids:
        head = locked.head_object(Key="k", VersionId=version_id)
        assert {name: head[name] for name in lock} == lock
    assert [it["Code"] for it in locked.delete_ids(*ids, **BYPASS)["Errors"]] == ["AccessDenied"] * 6
    locked.copy_object(Key="k", CopySource=locked.source(ids[1]))
    assert error_code(locked.get_object_retention, Key="k") == "NoSuchObjectLockConfiguration"


def test_a_lock_that_cannot_be_set_stores_nothing(bucket, locked):
    for operation in ("put_object", "create_multipart_upload"):
        write = getattr(locked, operation)
        assert error_code(getattr(bucket, operation), Key="k", **GOVERNED) == "InvalidRequest"
        assert error_code(write, Key="directory/", **GOVERNED) == "InvalidRequest"
        assert error_code(write, Key="k", ObjectLockMode="GOVERNANCE") == "InvalidArgument"
        assert error_code(write, Key="k", ObjectLockLegalHoldStatus="yes") == "InvalidArgument"
        assert error_code(write, Key="k", **GOVERNED | {"ObjectLockRetainUntilDate": "1960-01-01"}) == "InvalidArgument"
    assert bucket.ids() == locked.ids() == ([], [])
    bucket.put()
    assert error_code(bucket.create_bucket, ObjectLockEnabledForBucket=True) == "BucketAlreadyOwnedByYou"


@pytest.mark.parametrize(
    ("target", "root", "content"),
    [
        ("/k?retention", "Retention", "<mode>COMPLIANCE</mode>"),
        ("/k?retention", "Retention", "<Mode>COMPLIANCE</Mode><RetainUntilDate>2999-01-01</RetainUntilDate>"),
        ("/k?legal-hold", "LegalHold", "<Status>ON</Status><Status>OFF</Status>"),
        ("?object-lock", "ObjectLockConfiguration", "<ObjectLockEnabled>Enabled</ObjectLockEnabled><Days>1</Days>"),
        ("?versioning", "VersioningConfiguration", "<Status>Off</Status>"),
    ],
)
def test_a_mistake_in_a_document_is_refused(gateway, credentials, locked, target, root, content):
    locked.put()
    assert (
        gateway.send_signed(credentials, "PUT", locked.path + target, f"<{root}>{content}</{root}>".encode())[0] == 400
    )


def test_only_the_govern_right_weakens_a_lock(gateway, client, locked):
    free, held = locked.put(), locked.put(ObjectLockLegalHoldStatus="ON")
    enabled, rule = {"ObjectLockEnabled": "Enabled"}, {"Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}}
    with gateway.boto3(new_credentials(client, "backup", locked.path)) as s3:
        user = Bucket(s3, locked.name)
        user.put_object_lock_configuration(ObjectLockConfiguration=enabled | rule)
        assert user.get_object_lock_configuration()["ObjectLockConfiguration"] == enabled | rule
        first, second = user.put(), user.put()
        assert [it["VersionId"] for it in user.delete_ids(free, held, first, **BYPASS)["Deleted"]] == [free]
        assert error_code(locked.delete_object, Key="k", VersionId=first) == "AccessDenied"
        for operation, options in (
            ("delete_object", {"Key": "k", "VersionId": first, **BYPASS}),
            ("put_object_retention", {"Key": "k", "Retention": {}, **BYPASS}),
            ("put_object_legal_hold", {"Key": "k", "VersionId": held, "LegalHold": {"Status": "OFF"}}),
            ("put_object_lock_configuration", {"ObjectLockConfiguration": enabled}),
        ):
            assert error_code(getattr(user, operation), **options) == "AccessDenied"
            getattr(locked, operation)(**options)
        user.delete_ids(held, second)
    assert locked.ids() == ([], [])


def test_no_interface_bypasses_the_compliance_mode(gateway, credentials, client, locked):
    version_id = locked.put(b"data", **GOVERNED | {"ObjectLockMode": "COMPLIANCE"})
    assert error_code(locked.delete_object, Key="k", VersionId=version_id, **BYPASS) == "AccessDenied"
    assert error_code(locked.put_object_retention, Key="k", Retention={}, **BYPASS) == "AccessDenied"
    assert error_code(locked.set_state, "Suspended") == "InvalidBucketState"
    for target, status in ((f"{locked.path}/k", 501), (locked.path, 409)):
        assert gateway.send_signed(credentials, "DELETE", target, b"", {"x-minio-force-delete": "true"})[0] == status
    entry = m.DeletedVersion(f"{locked.path}/k", version_id=version_id)
    assert isinstance(client.objects(locked.path).delete_versions([entry], bypass=True)[0], NotPermitted)
    client.delete(entry.path, skip_trash=True)
    with pytest.raises(DirectoryNotEmpty):
        client.delete(locked.path, recursive=True, skip_trash=True)
    assert error_code(locked.put_object_retention, Key="k", Retention={}) == "MethodNotAllowed"
    assert locked.read(VersionId=version_id) == b"data"


# --- programs


@pytest.fixture
def run(gateway, credentials, tmp_path):
    """Run a program that knows the gateway as the remote `dfs`."""
    remote = {"TYPE": "s3", "PROVIDER": "Minio", "ENDPOINT": gateway.url}
    remote |= {"ACCESS_KEY_ID": credentials.access_key, "SECRET_ACCESS_KEY": credentials.secret_key}
    environment = gateway.environment(credentials) | {f"RCLONE_CONFIG_DFS_{name}": it for name, it in remote.items()}
    environment["MC_HOST_dfs"] = f"http://{credentials.access_key}:{credentials.secret_key}@{gateway.address}"
    environment["HOME"] = str(tmp_path)

    def call(*command):
        if shutil.which(command[0]) is None:
            pytest.skip(f"{command[0]} is not installed")
        done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return call


@pytest.fixture
def mc(run):
    if "MinIO" not in run("mc", "--version"):
        pytest.skip("mc is not MinIO's client")
    return partial(run, "mc")


@pytest.fixture
def before_mistakes(bucket):
    """Overwrite, delete and add a key. Return the time just before that, in milliseconds."""
    bucket.put(b"good")
    moment_ms = int(bucket.put(b"kept", "deleted"), 16) // 1000 + 1
    wait_until(lambda: int(bucket.put(b"kept", "deleted"), 16) // 1000 > moment_ms, WAIT_S, "the time has passed")
    bucket.put(b"bad")
    bucket.delete_object(Key="deleted")
    bucket.put(b"bad", "added")
    return datetime.fromtimestamp(moment_ms / 1000, UTC).isoformat()


@pytest.mark.full
def test_mc_rewinds_and_undoes(mc, bucket, before_mistakes, tmp_path):
    remote = f"dfs/{bucket.name}"
    mc("cp", "--recursive", "--rewind", before_mistakes, f"{remote}/", "out/")
    assert {it.name: it.read_text() for it in (tmp_path / "out").iterdir()} == {"k": "good", "deleted": "kept"}
    assert " DEL deleted" in mc("ls", "--versions", remote)
    mc("undo", f"{remote}/k")
    mc("undo", f"{remote}/deleted")
    assert (bucket.read(), bucket.read("deleted")) == (b"good", b"kept")
    mc("version", "suspend", remote)
    mc("rb", "--force", remote)


@pytest.mark.full
def test_mc_sets_and_clears_locks(mc, s3):
    bucket = Bucket(s3)
    mc("mb", "--with-lock", remote := f"dfs/{bucket.name}")
    mc("retention", "set", "--default", "governance", "1d", remote)
    bucket.put()
    mc("retention", "set", "governance", "2d", f"{remote}/k")
    mc("legalhold", "set", f"{remote}/k")
    assert "GOVERNANCE" in mc("retention", "info", f"{remote}/k")
    assert "ON" in mc("legalhold", "info", f"{remote}/k")
    mc("legalhold", "clear", f"{remote}/k")
    mc("retention", "clear", f"{remote}/k")
    bucket.put()
    mc("retention", "clear", "--default", remote)
    mc("rm", "--versions", "--force", "--bypass", f"{remote}/k")
    assert bucket.ids() == ([], [])


@pytest.mark.full
def test_rclone_copies_a_point_in_time(run, bucket, before_mistakes, tmp_path):
    run("rclone", "copy", "--retries=1", "--s3-version-at", before_mistakes, f"dfs:{bucket.name}", "out")
    assert {it.name: it.read_text() for it in (tmp_path / "out").iterdir()} == {"k": "good", "deleted": "kept"}
    run("rclone", "backend", "cleanup-hidden", f"dfs:{bucket.name}")
    assert [it["Key"] for it in bucket.list_object_versions()["Versions"]] == ["added", "k"]


S3FS = """
import sys, s3fs
fs, path = s3fs.S3FileSystem(version_aware=True, endpoint_url=sys.argv[1]), sys.argv[2]
fs.pipe(path, b"old")
with fs.open(path) as reader:
    with fs.open(path, "wb") as writer:
        writer.write(b"new")
    assert [it["VersionId"] for it in fs.object_version_info(path)] == [writer.version_id, reader.version_id]
    print(reader.read(), fs.cat_file(f"{path}?versionId={reader.version_id}"), fs.cat_file(path))
"""


@pytest.mark.full
def test_s3fs_keeps_reading_the_version_that_it_opened(run, gateway, bucket):
    assert run(sys.executable, "-c", S3FS, gateway.url, f"{bucket.name}/k") == "b'old' b'old' b'new'\n"

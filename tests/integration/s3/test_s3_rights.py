"""Keys with few rights or several grants: multipart uploads, refusals before the body, and backups."""

import hashlib
import http.client
import itertools
import json
import os
import random
import shutil
import socket
import subprocess
from contextlib import ExitStack, closing, suppress
from unittest import mock

import pytest
from botocore.exceptions import ClientError

from dfs.client.object_metadata.record import Metadata
from dfs.rules.upload_names import upload_name
from dfs.s3 import uploads
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.frontends.s3 import Credentials, error_code, new_credentials, running_gateway
from tests.support.models.grants import DIRECTORIES, OWNER, RIGHTS, Person

pytestmark = pytest.mark.long
MIB = 1024 * 1024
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
def gateway(cluster):
    with running_gateway(cluster) as made:
        yield made


@pytest.fixture
def bucket(client):
    name = f"bucket-{next(_numbers)}"
    client.make_directory(f"/{name}")
    return name


@pytest.fixture
def key_with(client, bucket):
    return lambda rights, path=f"/{bucket}": new_credentials(client, f"key-{next(_numbers)}", path, rights)


def begin(s3, bucket, key="k"):
    return {"Bucket": bucket, "Key": key, "UploadId": s3.create_multipart_upload(Bucket=bucket, Key=key)["UploadId"]}


def parts(etag):
    return {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}


@pytest.mark.guarantee("A key without the write right can add data and cannot destroy any")
@pytest.mark.parametrize("prefix", ["", "team/"])
@pytest.mark.parametrize("rights", ["append", "write", "read,list,append"])
def test_a_key_can_repeat_abort_and_complete_its_uploads(gateway, client, bucket, key_with, rights, prefix):
    root = f"/{bucket}/{prefix}".rstrip("/")
    with gateway.boto3(key_with(rights, root)) as s3:
        completed, aborted = (begin(s3, bucket, prefix + name) for name in "ab")
        client.quotas.set(root, stored_size=15 * MIB)
        for upload, content in ((completed, b"lost"), (aborted, b"x"), (completed, bytes(3 * MIB))):
            etag = s3.upload_part(**upload, PartNumber=1, Body=content)["ETag"]
        assert [part["Size"] for part in s3.list_parts(**completed)["Parts"]] == [3 * MIB]
        for _ in range(2):  # as after a lost response
            s3.complete_multipart_upload(**completed, **parts(etag))
        assert error_code(s3.upload_part, **completed, PartNumber=2, Body=b"late") == "NoSuchUpload"
        s3.abort_multipart_upload(**aborted)
    assert [(entry.path, entry.size) for entry in client.list(root)] == [("a", 3 * MIB)]


def test_only_the_write_right_can_touch_the_upload_of_another_key(gateway, client, bucket, key_with):
    with gateway.boto3(key_with("append")) as owner, gateway.boto3(key_with("read,list,append")) as other:
        upload = begin(owner, bucket)
        etag = owner.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]
        before = list(client.walk(f"/{bucket}"))
        for call, arguments in (
            (other.upload_part, {"PartNumber": 1}),
            (other.upload_part, {"PartNumber": 2}),
            (other.complete_multipart_upload, parts(etag)),
            (other.abort_multipart_upload, {}),
        ):
            with pytest.raises(ClientError, match="AccessDenied") as raised:
                call(**upload, **arguments)
            assert ".s3-uploads" not in str(raised.value)
        assert list(client.walk(f"/{bucket}")) == before
    with gateway.boto3(key_with("write")) as writer:
        writer.abort_multipart_upload(**upload)
    assert not list(client.list(f"/{bucket}"))


@pytest.mark.parametrize("rights", ["read,list,append", "read,list,write"])
def test_an_upload_of_format_3_completes(gateway, client, bucket, key_with, rights):
    upload = {"Bucket": bucket, "Key": "k", "UploadId": "0123456789" * 4}
    directory, md5 = f".s3-uploads/{upload['UploadId']}/", hashlib.md5(b"old", usedforsecurity=False)
    client.objects(f"/{bucket}").put(directory, b"", attributes=uploads.Upload("k", (), "", False).attributes())
    client.objects(f"/{bucket}").put(f"{directory}00001", b"old", attributes=Metadata(3, md5.digest()).attributes())
    with gateway.boto3(key_with(rights)) as s3:
        s3.upload_part(**upload, PartNumber=2, Body=b"not listed")
        assert [found["UploadId"] for found in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == [
            upload["UploadId"]
        ]
        s3.complete_multipart_upload(**upload, **parts(md5.hexdigest()))
    assert client.read_file(f"/{bucket}/k")[1] == b"old"


def test_a_request_that_cannot_succeed_is_refused_before_its_body(gateway, client, bucket, key_with):
    adder, reader, anywhere = key_with("append"), key_with("read"), key_with("write", "/")
    client.put(b"data", f"/{bucket}/file")
    client.quotas.set(f"/{bucket}", stored_size=30 * MIB)

    def first_response(credentials, target, size=2 * MIB, **more):
        headers = {"x-amz-content-sha256": "UNSIGNED-PAYLOAD", **more}
        headers = gateway.signed_headers(credentials, "PUT", target, headers=headers)
        headers |= {"Host": gateway.address, "Content-Length": size, "Expect": "100-continue"}
        host, _, port = gateway.address.partition(":")
        with socket.create_connection((host, int(port)), timeout=60) as connection, connection.makefile("rb") as reply:
            lines = (f"PUT {target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items()), "", "")
            connection.sendall("\r\n".join(lines).encode())
            return int(reply.readline().split()[1])

    with gateway.boto3(adder) as s3:
        part = f"/{bucket}/k?partNumber=1&uploadId={begin(s3, bucket)['UploadId']}"
        assert error_code(begin, s3, bucket, "file/below") == "PathConflict"
        assert error_code(begin, s3, bucket, "file") == "AccessDenied"
    assert first_response(adder, f"/{bucket}/new") == first_response(adder, part) == 100
    assert first_response(anywhere, "/missing/k") == first_response(adder, part[:-1] + "x") == 404
    assert first_response(adder, f"/{bucket}/new/k", 11 * MIB) == first_response(adder, part, 11 * MIB) == 403
    assert first_response(adder, f"/{bucket}/file/below") == 409
    assert first_response(adder, f"/{bucket}/file") == first_response(reader, f"/{bucket}/new") == 403
    assert first_response(reader, part) == 403
    assert first_response(anywhere, f"/{bucket}/file", **{"If-None-Match": "*"}) == 412


def test_the_etag_of_a_copied_part_is_its_md5_or_has_a_dash(gateway, client, bucket, key_with):
    with gateway.boto3(key_with("read,append")) as s3:
        whole = s3.put_object(Bucket=bucket, Key="source", Body=b"content")["ETag"]
        upload = begin(s3, bucket)
        copy = {**upload, "PartNumber": 1, "CopySource": f"{bucket}/source"}
        assert s3.upload_part_copy(**copy)["CopyPartResult"]["ETag"] == whole
        etag = s3.upload_part_copy(**copy, CopySourceRange="bytes=0-2")["CopyPartResult"]["ETag"]
        assert "-" in etag
        s3.complete_multipart_upload(**upload, **parts(etag))
    assert client.read_file(f"/{bucket}/k")[1] == b"con"


def test_an_append_key_can_store_the_key_of_an_existing_directory_once(gateway, bucket, key_with):
    with gateway.boto3(key_with("append")) as s3:
        s3.put_object(Bucket=bucket, Key="d/f")
        s3.put_object(Bucket=bucket, Key="d/")
        assert error_code(s3.put_object, Bucket=bucket, Key="d/") == "AccessDenied"


def test_a_page_of_uploads_reads_only_its_neighbours(client, bucket, monkeypatch):
    long = "l" * 100  # more than a name holds
    keys = ["a", "a", "a.b", "a/b", "a/c", "a0", *(long + end for end in "cba"), "é", *(f"m{n:02}" for n in range(30))]
    stored = [(key, uploads.new_upload_id(at, b"" if key == "a0" else b"o" * 16)) for at, key in enumerate(keys)]
    for key, upload_id in stored:
        attributes = uploads.Upload(key, (), "", False).attributes()
        client.objects(f"/{bucket}").put(f".s3-uploads/{upload_name(key, upload_id)}/", b"", attributes=attributes)
    monkeypatch.setattr(uploads, "upload_of", decode := mock.Mock(wraps=uploads.upload_of))
    monkeypatch.setattr(uploads, "READ_COUNT", 4)

    def listed(prefix="", delimiter=""):
        found = [("", "")]
        while page := uploads.first_uploads(client, f"/{bucket}", prefix, delimiter, found[-1], 2):
            assert decode.call_count < 12
            decode.reset_mock()
            found += page
        decode.reset_mock()
        return found[1:]

    assert listed() == sorted(stored)
    assert [key for key, _ in listed("a", "/")] == ["a", "a", "a.b", "a/", "a0"]
    assert [key for key, _ in listed(long + "b")] == [long + "b"]


@pytest.mark.guarantee("A key without the write right can add data and cannot destroy any")
@pytest.mark.skipif(shutil.which("rclone") is None, reason="rclone is not installed")
def test_rclone_makes_a_backup_that_it_cannot_destroy(gateway, client, bucket, key_with, tmp_path):
    (tmp_path / "rclone.conf").write_text(
        f"[dfs]\ntype = s3\nprovider = Other\nenv_auth = true\nendpoint = {gateway.url}\nupload_cutoff = 5M\n"
    )
    environ = gateway.environment(key_with("read,list,append")) | {"HOME": str(tmp_path)}
    environ = {name: value for name, value in environ.items() if not name.startswith(("RCLONE_", "XDG_"))}

    def rclone(*arguments):
        command = ["rclone", "--config=rclone.conf", "--retries=1", "--low-level-retries=1", *arguments]
        return subprocess.run(
            command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=120, check=False
        )

    (source := tmp_path / "source").mkdir()
    (source / "large").write_bytes(large := os.urandom(6 * MIB))
    for day, text in (("monday", b"one"), ("tuesday", b"changed")):
        (source / "small").write_bytes(text)
        earlier = [] if day == "monday" else ["--copy-dest", f"dfs:{bucket}/monday"]
        done = rclone("copy", *earlier, "source", f"dfs:{bucket}/{day}")
        assert done.returncode == 0, done.stderr
    assert rclone("copy", "source", f"dfs:{bucket}/monday").returncode != 0
    assert rclone("purge", f"dfs:{bucket}/monday").returncode != 0
    stored = {path: client.read_file(path)[1] for path, status in client.walk(f"/{bucket}") if status.extent_count}
    expected = {"monday/small": b"one", "tuesday/small": b"changed", "monday/large": large, "tuesday/large": large}
    assert stored == {f"/{bucket}/{name}": content for name, content in expected.items()}


# --- several grants


def credentials_of(person):
    return Credentials(person.key_file.key.id.hex().upper(), person.key_file.key.secret.hex())


def named(path):
    bucket, _, key = path.partition("/")
    return {"Bucket": bucket, "Key": key}


def allowed(call, **arguments):
    """Return the response of a call, or None if it is denied."""
    try:
        return call(**arguments)
    except ClientError as error:
        if error.response["Error"]["Code"] not in ("AccessDenied", "403"):
            raise
        return None


def public_policy(bucket):
    resources = [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"]
    actions = ["s3:GetObject", "s3:PutObject", "s3:ListBucket"]
    return json.dumps({"Statement": [{"Effect": "Allow", "Principal": "*", "Action": actions, "Resource": resources}]})


def check_listings(s3, person, directory, directories):
    bucket, prefix = named(f"{directory}/").values()
    inside = [it for it in directories if f"{it}/".startswith(f"{directory}/")]
    files = sorted(named(f"{it}/f")["Key"] for it in inside if "list" in person.rights(it))
    may_list = "list" in person.rights(directory)
    may_walk = may_list or (
        person.below(directory) and all("list" in person.rights(it) for it in person.below(directory))
    )

    page = allowed(s3.list_objects_v2, Bucket=bucket, Prefix=prefix)
    assert (page and [it["Key"] for it in page.get("Contents", ())]) == (files if may_walk else None)
    page = allowed(s3.list_object_versions, Bucket=bucket, Prefix=prefix)
    assert (page and [it["Key"] for it in page["Versions"]]) == (files if may_list else None)
    page = allowed(s3.list_objects_v2, Bucket=bucket, Prefix=prefix, Delimiter="/")
    children = person.subdirectories(directory, directories)
    assert bool(page) == (children is not None)
    if page:
        assert [f"{bucket}/{it['Prefix']}" for it in page.get("CommonPrefixes", ())] == [f"{it}/" for it in children]
        assert [it["Key"] for it in page.get("Contents", ())] == [f"{prefix}f"] * may_list


def check_objects(s3, person, directory, source):
    rights, old, new = person.rights(directory), named(f"{directory}/f"), named(f"{directory}/new")
    may_copy = "append" in rights and "read" in person.rights(source)
    assert bool(allowed(s3.head_object, **old)) == bool(rights)
    got = allowed(s3.get_object, **old)
    assert (got and got["Body"].read()) == (b"old" if "read" in rights else None)
    assert bool(allowed(s3.put_object, **old, Body=b"old")) == ("write" in rights)
    assert bool(allowed(s3.copy_object, **new, CopySource=f"{source}/f")) == may_copy
    assert bool(allowed(s3.delete_object, **new)) == ("write" in rights)
    person.client.objects(f"/{new['Bucket']}").delete_many([new["Key"]])
    upload = allowed(begin, s3=s3, bucket=new["Bucket"], key=new["Key"])
    assert bool(upload) == ("append" in rights)
    if upload:
        assert bool(allowed(s3.upload_part_copy, **upload, PartNumber=1, CopySource=f"{source}/f")) == may_copy
    return upload


@pytest.mark.parametrize("seed", [0])
def test_random_grants_match_a_naive_model(gateway, client, seed):
    """Each round changes the grants and does not wait, so the gateway starts with a stale record of the key."""
    rand, directories = random.Random(seed), [f"model{seed}{it}" for it in DIRECTORIES]
    for directory in directories:
        client.make_directory(f"/{directory}")
        client.put(b"old", f"/{directory}/f")
    buckets = [it for it in directories if "/" not in it]
    person = Person(client, rand.choice(directories), rand.choice(RIGHTS))
    with gateway.boto3(credentials_of(person)) as s3:
        for _ in range(6):
            person.change_grants(rand, directories)
            begun = []
            for directory in rand.sample(directories, len(directories)):
                if upload := check_objects(s3, person, directory, rand.choice([*person.grants, *buckets[:1]])):
                    begun.append((directory, upload))
                check_listings(s3, person, directory, directories)
            assert [it["Name"] for it in s3.list_buckets()["Buckets"]] == list(filter(person.sees, buckets))
            for bucket in buckets:
                assert bool(allowed(s3.head_bucket, Bucket=bucket)) == person.sees(bucket)
                assert bool(allowed(s3.get_bucket_versioning, Bucket=bucket)) == person.sees(bucket)
                tagging = {"Bucket": bucket, "Tagging": {"TagSet": [{"Key": "k", "Value": "v"}]}}
                assert bool(allowed(s3.put_bucket_tagging, **tagging)) == ({*OWNER.split(",")} <= person.rights(bucket))
                page = allowed(s3.list_multipart_uploads, Bucket=bucket)
                assert page or not any("list" in person.rights(it) for it in (bucket, *person.below(bucket)))
                assert [it["Key"] for it in (page or {}).get("Uploads", ())] == sorted(
                    it["Key"] for path, it in begun if it["Bucket"] == bucket and "list" in person.rights(path)
                )
            for directory, upload in begun:
                if rand.random() < 0.5:
                    s3.abort_multipart_upload(**upload)
                    continue
                s3.complete_multipart_upload(
                    **upload, **parts(s3.upload_part(**upload, PartNumber=1, Body=b"new")["ETag"])
                )
                assert client.read_file(f"/{directory}/new")[1] == b"new"
                client.delete(f"/{directory}/new")
            assert not [path for it in buckets for path, _ in client.walk(f"/{it}") if ".s3-uploads" in path]


def test_an_upload_outlasts_other_grants_and_is_never_left_behind(gateway, client, bucket, key_with):
    person = Person(client, bucket, OWNER)
    with gateway.boto3(credentials_of(person)) as s3:
        outer = begin(s3, bucket, "a/outer")
        for name in "abc":
            person.grant(f"{bucket}/{name}", "list,append")
        inner, *_ = (begin(s3, bucket, f"{name}/inner") for name in "abc")
        pages = s3.get_paginator("list_multipart_uploads").paginate(Bucket=bucket, MaxUploads=1)
        assert list(pages.search("Uploads[].Key")) == ["a/inner", "a/outer", "b/inner", "c/inner"]
        for upload, ended in ((outer, f"{bucket}/c"), (inner, bucket)):
            etag = s3.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]
            person.remove(ended)
            s3.complete_multipart_upload(**upload, **parts(etag))
    with gateway.boto3(key_with("append", f"/{bucket}/a")) as other:
        upload = begin(other, bucket, "a/other")
        person.remove(f"{bucket}/a")
        other.abort_multipart_upload(**upload)
    uploads.expire_uploads(client, "/", 2**62)
    left = [path.removeprefix(f"/{bucket}/") for path, _ in client.walk(f"/{bucket}") if path != f"/{bucket}"]
    assert left == ["a", "a/inner", "a/outer", "b", "c"]


def test_a_deny_and_the_govern_right_apply_per_grant(gateway, client, bucket, key_with):
    person = Person(client, f"{bucket}-home", f"{OWNER},govern")
    deny = {"Effect": "Deny", "Principal": "*", "Action": ["s3:GetObject", "s3:DeleteBucketPolicy"]}
    policy = json.dumps({"Statement": [deny | {"Resource": [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"]}]})
    with gateway.boto3(key_with(OWNER)) as owner, gateway.boto3(credentials_of(person)) as s3:
        owner.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        owner.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
        locked = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": "2099-01-01"}
        versions = [
            {"Key": key, "VersionId": owner.put_object(Bucket=bucket, Key=key, **lock)["VersionId"]}
            for key, lock in (("a/locked", locked), ("b/locked", locked), ("b/free", {}))
        ]
        owner.put_bucket_policy(Bucket=bucket, Policy=policy)
        for call, arguments in ((s3.get_object, {"Key": "b/free"}), (s3.delete_bucket_policy, {})):
            with pytest.raises(ClientError, match="has no rights on"):
                call(Bucket=bucket, **arguments)
        person.grant(f"{bucket}/a", "write,govern")
        person.grant(f"{bucket}/b", "read,write")
        assert error_code(s3.get_object, Bucket=bucket, Key="b/free") == "AccessDenied"
        assert s3.get_bucket_versioning(Bucket=bucket)["Status"] == "Enabled"
        done = s3.delete_objects(Bucket=bucket, Delete={"Objects": versions}, BypassGovernanceRetention=True)
        assert [it["Key"] for it in done["Deleted"]] == ["a/locked", "b/free"]
        person.grant(bucket, OWNER)
        assert error_code(s3.delete_bucket_policy, Bucket=bucket) == "AccessDenied"


def test_public_and_presigned_requests_do_not_reach_other_grants(gateway, client, bucket):
    person = Person(client, bucket, OWNER)
    person.grant(home := f"{bucket}-home", OWNER)
    client.put(b"private", f"/{home}/f")
    client.symlink(f"/{home}", f"/{bucket}/link")
    copy = {"x-amz-copy-source": f"{home}/f"}
    with gateway.boto3(credentials_of(person)) as s3:
        s3.put_bucket_policy(Bucket=bucket, Policy=public_policy(bucket))
        url = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "f"}).removeprefix(gateway.url)
    for target in (url, f"/{bucket}/f"):
        assert gateway.send("PUT", target, b"data")[0] == 200
        assert gateway.send("PUT", target, headers=copy)[0] == 403
    for target in ("/", f"/{home}", f"/{home}/f", f"/{bucket}/link/f", f"/{bucket}?prefix=link/"):
        assert b"private" not in (answer := gateway.send("GET", target))[2]
        assert b"<Key>link/f" not in answer[2]
        assert answer[0] >= 400 or "prefix" in target


@pytest.mark.parametrize("is_public", [False, True], ids=["presigned", "public"])
def test_a_lost_grant_ends_its_transfers_and_no_others(gateway, client, bucket, is_public):
    """The public bucket's key keeps the rights for the transfers, but may no longer publish it."""
    size, kept = 48 * MIB, f"{bucket}-kept"
    person = Person(client, bucket, OWNER)
    person.grant(kept, OWNER)
    client.put(bytes(size), f"/{bucket}/old")
    client.copy(f"/{bucket}/old", f"/{kept}/old")
    with gateway.boto3(credentials_of(person)) as s3, ExitStack() as stack:

        def target(operation, name, key):
            url = s3.generate_presigned_url(operation, {"Bucket": name, "Key": key})
            return f"/{name}/{key}" if is_public else url.removeprefix(gateway.url)

        def start(name):
            get, put = (
                stack.enter_context(closing(http.client.HTTPConnection(gateway.address, timeout=60))) for _ in "12"
            )
            s3.put_bucket_policy(Bucket=name, Policy=public_policy(name))
            get.request("GET", target("get_object", name, "old"))
            put.request("PUT", target("put_object", name, "new"), bytes(size // 2), {"Content-Length": size})
            return stack.enter_context(get.getresponse()), put

        def finish(download, put):
            """Return whether the download is complete."""
            with suppress(OSError):
                put.send(bytes(size // 2))
                put.getresponse().read()
            with suppress(OSError, http.client.IncompleteRead):
                return len(download.read()) == size
            return False

        ended, continued = start(bucket), start(kept)
        if is_public:
            person.grant(bucket, "read,write")
        else:
            person.remove(bucket)
        assert error_code(s3.delete_bucket_policy, Bucket=bucket) == "AccessDenied"
        wait_until(lambda: gateway.send("HEAD", target("head_object", bucket, "old"))[0] == 403, 30, "a refusal")
        assert (finish(*ended), client.exists(f"/{bucket}/new")) == (False, False)
        assert (finish(*continued), client.stat(f"/{kept}/new").size) == (True, size)

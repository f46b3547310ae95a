"""Multipart uploads of keys with few rights, refusals before the body, and backups with an append key."""

import hashlib
import itertools
import os
import shutil
import socket
import subprocess
from unittest import mock

import pytest
from botocore.exceptions import ClientError

from dfs.client.object_metadata.record import Metadata
from dfs.rules.upload_names import upload_name
from dfs.s3 import uploads
from dfs.testing.cluster import ClusterUnderTest
from tests.support.frontends.s3 import error_code, new_credentials, running_gateway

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

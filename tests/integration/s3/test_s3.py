"""Tests of `dfs s3` with boto3 and with hand-made requests, against a real cluster."""

import base64
import hashlib
import io
import itertools
import random
import shutil
import socket
import subprocess
import urllib.request
import zlib
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest
from boto3.s3.transfer import TransferConfig
from botocore.credentials import Credentials
from botocore.exceptions import ClientError, IncompleteReadError

from dfs.admin.local.ports import free_ports
from dfs.rules.upload_names import upload_name
from dfs.s3.uploads import expire_uploads
from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.frontends.s3 import error_code, new_credentials, running_gateway

pytestmark = pytest.mark.long

MIB = 1024 * 1024
DATA = random.Random(0).randbytes(12 * MIB)
_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ClusterUnderTest(tmp_path_factory.mktemp("s3"), masters=1, chunk_servers=3, chunk_size=4 * MIB) as made:
        yield made


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as made:
        yield made


@pytest.fixture(scope="module")
def credentials(client):
    return new_credentials(client, "all", "/s3")


@pytest.fixture(scope="module")
def gateway(cluster, credentials):
    with running_gateway(cluster, "--root", "/s3", "--server-name", "dfs.internal") as made:
        yield made


@pytest.fixture(scope="module")
def s3(gateway, credentials):
    with gateway.boto3(credentials) as made:
        yield made


@pytest.fixture
def bucket(s3):
    name = f"bucket-{next(_numbers)}"
    s3.create_bucket(Bucket=name)
    return name


def read(s3, bucket, key, **options):
    return s3.get_object(Bucket=bucket, Key=key, **options)["Body"].read()


def keys_in(s3, bucket, **options):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, **options)
    return [entry["Key"] for page in pages for entry in page.get("Contents", ())]


def upload_parts(s3, bucket, key, contents, **options):
    """Return the arguments that complete a new multipart upload."""
    upload = {"Bucket": bucket, "Key": key}
    upload["UploadId"] = s3.create_multipart_upload(**upload, **options)["UploadId"]
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=content)["ETag"]}
        for number, content in enumerate(contents, 1)
    ]
    return {**upload, "MultipartUpload": {"Parts": parts}}


@pytest.mark.parametrize("size", [0, 1, 5000, MIB, MIB + 1, 9 * MIB])
def test_an_object_is_a_file_with_the_md5_as_its_etag(s3, bucket, client, size):
    headers = {"ContentType": "text/x-test", "CacheControl": "no-cache", "Metadata": {"colour": "red"}}
    etag = s3.put_object(Bucket=bucket, Key="a/b", Body=DATA[:size], **headers)["ETag"]
    assert etag == f'"{hashlib.md5(DATA[:size]).hexdigest()}"'
    assert read(s3, bucket, "a/b") == client.read_file(f"/s3/{bucket}/a/b")[1] == DATA[:size]
    head = s3.head_object(Bucket=bucket, Key="a/b")
    assert {name: head[name] for name in headers} == headers
    (entry,) = s3.list_objects(Bucket=bucket)["Contents"]
    assert (entry["ETag"], entry["Size"], entry["LastModified"]) == (etag, size, head["LastModified"])


@pytest.mark.guarantee("An ETag ends with its content")
def test_every_change_through_the_library_changes_the_etag(s3, bucket, client):
    path, etags = f"/s3/{bucket}/f.json", set()
    for change in (
        lambda: client.write_at(path, 1, b"X"),
        lambda: client.append(b"X", path),
        lambda: client.append_record(path, b"X"),
        lambda: client.truncate(path, 2),
        lambda: client.put(b"same", path, overwrite=True),
    ):
        stored = s3.put_object(Bucket=bucket, Key="f.json", Body=b"four", Metadata={"mtime": "1"})["ETag"]
        change()
        got = s3.get_object(Bucket=bucket, Key="f.json")
        assert got["Body"].read() == client.read_file(path)[1]
        assert got["ETag"] not in {stored, *etags}
        assert got["ETag"] == s3.head_object(Bucket=bucket, Key="f.json")["ETag"]
        assert (got["Metadata"], got["ContentType"]) == ({}, "application/json")
        etags.add(got["ETag"])


@pytest.mark.guarantee("Listings are in key order")
def test_unusual_keys_round_trip_in_key_order(s3, bucket):
    keys = [
        "a-b",
        "a/x",
        "a0",
        "sp ace+plus",
        "%41",
        "<&>\"'",
        "?#=",
        "line\r\nbreak",
        "\x01",
        "ü/日本",
        "back\\",
        "d/",
    ]
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=b"" if key.endswith("/") else key.encode())
    assert keys_in(s3, bucket, MaxKeys=1) == sorted(keys)
    assert [entry["Key"] for entry in s3.list_object_versions(Bucket=bucket)["Versions"]] == sorted(keys)
    for key in keys[:-1]:
        s3.copy_object(Bucket=bucket, Key="copy", CopySource={"Bucket": bucket, "Key": key})
        assert read(s3, bucket, "copy") == read(s3, bucket, key) == key.encode()
    s3.delete_object(Bucket=bucket, Key="\x01")  # XML 1.0 cannot carry it
    assert error_code(s3.delete_bucket, Bucket=bucket) == "BucketNotEmpty"
    deleted = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in keys_in(s3, bucket)]})
    assert (len(deleted["Deleted"]), keys_in(s3, bucket)) == (len(keys), [])
    s3.delete_bucket(Bucket=bucket)
    assert error_code(s3.list_objects, Bucket=bucket) == "NoSuchBucket"


def test_ranges_and_conditional_reads(s3, bucket):
    etag = s3.put_object(Bucket=bucket, Key="k", Body=DATA[: 5 * MIB])["ETag"]
    for text, start, stop in (
        ("0-0", 0, 1),
        ("7-", 7, 5 * MIB),
        ("-3", 5 * MIB - 3, 5 * MIB),
        ("9-99999999", 9, 5 * MIB),
    ):
        assert read(s3, bucket, "k", Range=f"bytes={text}", IfMatch=etag) == DATA[start:stop]
    assert error_code(read, s3, bucket, "k", Range=f"bytes={5 * MIB}-") == "InvalidRange"
    assert error_code(read, s3, bucket, "k", IfMatch='"other"') == "PreconditionFailed"
    assert error_code(read, s3, bucket, "k", IfNoneMatch=etag) == "304"
    assert error_code(read, s3, bucket, "k/below") == error_code(read, s3, bucket, "missing") == "NoSuchKey"
    assert error_code(read, s3, "no-such-bucket", "k") == "NoSuchBucket"


@pytest.mark.guarantee("One conditional put wins")
@pytest.mark.parametrize("condition", ["IfNoneMatch", "IfMatch"])
def test_one_of_100_conditional_puts_through_two_gateways_wins(cluster, credentials, s3, bucket, condition):
    value = "*" if condition == "IfNoneMatch" else s3.put_object(Bucket=bucket, Key="k", Body=b"first")["ETag"]
    with running_gateway(cluster, "--root", "/s3") as other, other.boto3(credentials) as second:

        def put(number):
            try:
                (s3, second)[number % 2].put_object(Bucket=bucket, Key="k", Body=b"%d" % number, **{condition: value})
            except ClientError as error:
                return error.response["Error"]["Code"]
            return "won"

        with ThreadPoolExecutor(100) as threads:
            outcomes = list(threads.map(put, range(100)))
    assert sorted(outcomes) == ["PreconditionFailed"] * 99 + ["won"]
    assert read(s3, bucket, "k") == b"%d" % outcomes.index("won")


@pytest.mark.guarantee("A multipart upload completes atomically")
def test_multipart_upload_and_copy_move_no_data(s3, bucket, client):
    config = TransferConfig(multipart_threshold=5 * MIB, multipart_chunksize=5 * MIB)
    s3.upload_fileobj(io.BytesIO(DATA), bucket, "d/big", {"Metadata": {"a": "b"}}, Config=config)
    digests = b"".join(hashlib.md5(DATA[start : start + 5 * MIB]).digest() for start in (0, 5 * MIB, 10 * MIB))
    head = s3.head_object(Bucket=bucket, Key="d/big", ChecksumMode="ENABLED")
    assert (head["ETag"], head["Metadata"]) == (f'"{hashlib.md5(digests).hexdigest()}-3"', {"a": "b"})
    assert head["ChecksumCRC32"].endswith("-3")
    assert read(s3, bucket, "d/big", PartNumber=3) == DATA[10 * MIB :]
    chunk_count = client.cluster_status().space.chunk_count
    s3.copy({"Bucket": bucket, "Key": "d/big"}, bucket, "copy", Config=config)
    assert client.cluster_status().space.chunk_count <= chunk_count
    s3.download_fileobj(bucket, "copy", downloaded := io.BytesIO(), Config=config)
    assert downloaded.getvalue() == DATA
    assert [entry.path for entry in client.list(f"/s3/{bucket}")] == ["copy", "d"]


@pytest.mark.guarantee("A multipart upload completes atomically")
def test_complete_is_checked_atomic_and_repeatable(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    options = {"ChecksumAlgorithm": "CRC32", "ChecksumType": "FULL_OBJECT"}
    upload = upload_parts(s3, bucket, "k", [DATA[: 5 * MIB], b"second", b"third"], **options)
    first, second, third = upload["MultipartUpload"]["Parts"]

    def complete(*parts, **more):
        return s3.complete_multipart_upload(**{**upload, "MultipartUpload": {"Parts": list(parts)}}, **more)

    assert error_code(complete, second, first) == "InvalidPartOrder"
    assert error_code(complete, first, second, third) == "EntityTooSmall"
    assert error_code(complete, first, {**second, "ETag": third["ETag"]}) == "InvalidPart"
    assert error_code(complete, first, third, ChecksumCRC32="AAAAAA==") == "BadDigest"
    assert error_code(complete, first, third, IfNoneMatch="*") == "PreconditionFailed"
    assert (keys_in(s3, bucket), read(s3, bucket, "k")) == (["k"], b"old")
    listed = s3.get_paginator("list_parts").paginate(Bucket=bucket, Key="k", UploadId=upload["UploadId"], MaxParts=2)
    assert [part["Size"] for page in listed for part in page["Parts"]] == [5 * MIB, 6, 5]
    crc = base64.b64encode(zlib.crc32(DATA[: 5 * MIB] + b"third").to_bytes(4)).decode()
    assert complete(first, third, ChecksumCRC32=crc)["ETag"] == complete(first, third)["ETag"]
    assert read(s3, bucket, "k", ChecksumMode="ENABLED") == DATA[: 5 * MIB] + b"third"
    assert "Uploads" not in s3.list_multipart_uploads(Bucket=bucket)


def test_aborted_and_abandoned_uploads_leave_nothing(s3, bucket, client):
    aborted, abandoned = (upload_parts(s3, bucket, key, [b"part"]) for key in ("a", "b"))
    pages = s3.get_paginator("list_multipart_uploads").paginate(Bucket=bucket, MaxUploads=1)
    assert [upload["Key"] for page in pages for upload in page["Uploads"]] == ["a", "b"]
    del aborted["MultipartUpload"]
    s3.abort_multipart_upload(**aborted)
    assert error_code(s3.upload_part, **aborted, PartNumber=1, Body=b"late") == "NoSuchUpload"
    last_part_ms = next(client.list(f"/s3/{bucket}/.s3-uploads")).mtime_ms
    assert expire_uploads(client, "/s3", last_part_ms) == 0
    assert expire_uploads(client, "/s3", last_part_ms + 1) == 1
    assert error_code(s3.complete_multipart_upload, **abandoned) == "NoSuchUpload"
    assert not list(client.list(f"/s3/{bucket}"))


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_presigned_urls(gateway, credentials, s3, bucket, version):
    def target(operation, expires_s=60, **more):
        url = urlsplit(signer.generate_presigned_url(operation, {"Bucket": bucket, **more}, expires_s))
        return f"{url.path}?{url.query}"

    with gateway.boto3(credentials, signature_version=version) as signer:
        assert gateway.send("PUT", target("put_object", Key="a b+ü"), b"data")[0] == 200
        get = target("get_object", Key="a b+ü", ResponseContentType="text/plain; charset=utf-8")
        assert gateway.send("GET", get) == (200, "", b"data")
        assert b"<Key>a%20b%2B%C3%BC</Key>" in gateway.send("GET", target("list_objects", Prefix="a"))[2]
        assert gateway.send("DELETE", target("get_object", Key="a b+ü"))[1] == "SignatureDoesNotMatch"
        assert gateway.send("GET", get.replace("text%2Fplain", "text%2Fhtml"))[1] == "SignatureDoesNotMatch"
        assert gateway.send("GET", target("get_object", -5, Key="a b+ü"))[0] in (400, 403)
        copy = {"x-amz-copy-source": f"{bucket}/a%20b%2B%C3%BC"}
        assert gateway.send("PUT", target("put_object", Key="other"), b"", copy)[0] == 403


@pytest.mark.guarantee("A bad S3 request stores nothing")
@pytest.mark.parametrize("size", [10, 2 * MIB])
@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({"x-amz-content-sha256": "0" * 64}, "XAmzContentSHA256Mismatch"),
        ({"Content-MD5": "A" * 22 + "=="}, "BadDigest"),
        ({"Content-MD5": "short"}, "InvalidDigest"),
        ({"x-amz-checksum-crc64nvme": "A" * 11 + "="}, "BadDigest"),
        ({"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER"}, "IncompleteBody"),
        ({"x-amz-meta-large": "x" * 9000}, "MetadataTooLarge"),
        ({"x-amz-server-side-encryption": "AES256"}, "NotImplemented"),
        ({"x-amz-acl": "public-read-write"}, "NotImplemented"),
        ({"x-amz-write-offset-bytes": "3"}, "NotImplemented"),
    ],
)
def test_a_bad_put_stores_nothing(gateway, credentials, s3, bucket, size, headers, code):
    assert gateway.send_signed(credentials, "PUT", f"/{bucket}/d/k", DATA[:size], headers)[1] == code
    assert keys_in(s3, bucket) == []


@pytest.mark.guarantee("A bad S3 request stores nothing")
def test_an_interrupted_put_keeps_the_old_object(gateway, credentials, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    headers = gateway.signed_headers(
        credentials, "PUT", f"/{bucket}/k", b"", {"x-amz-content-sha256": "UNSIGNED-PAYLOAD"}
    )
    headers |= {"Host": gateway.address, "Content-Length": len(DATA)}
    head = f"PUT /{bucket}/k HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    with socket.create_connection(("127.0.0.1", urlsplit(gateway.url).port)) as connection:
        connection.sendall(head.encode() + b"\r\n" + DATA[:-1])
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(12) == b"HTTP/1.1 400"
    assert read(s3, bucket, "k") == b"old"


@pytest.mark.guarantee("A bad S3 request stores nothing")
@pytest.mark.parametrize(
    ("method", "target", "code"),
    [
        ("PUT", "/a//b", "InvalidArgument"),
        ("PUT", "/a/../../b", "InvalidArgument"),
        ("PUT", "/a%00b", "InvalidArgument"),
        ("PUT", "/.s3-uploads/x", "InvalidArgument"),
        ("PUT", "/d/.snapshot/x", "InvalidArgument"),
        ("DELETE", "//", "InvalidArgument"),
        ("PUT", "/" + "x" * 256, "KeyTooLongError"),
        ("PUT", "/%FF", "InvalidURI"),
        ("PUT", "/file/below", "PathConflict"),
        ("PUT", "/directory", "PathConflict"),
        ("PUT", "/link/new", "PathConflict"),
        ("GET", "/link/secret", "NoSuchKey"),
        ("PUT", "/file?tagging", "MalformedXML"),
        ("PUT", "/file?acl", "MalformedXML"),
        ("PUT", "/file?retention", "InvalidRequest"),
        ("PUT", "/file?subresource-of-the-future", "NotImplemented"),
        ("PUT", "/file?uploadId=1", "InvalidArgument"),
        ("DELETE", "/file?tagging", ""),
        ("DELETE", "/file?acl", "NotImplemented"),
        ("DELETE", "/file?versionId=abc", "InvalidArgument"),
        ("DELETE", "?policy", ""),
        ("PUT", "?policy", "MalformedPolicy"),
        ("POST", "?delete", "MalformedXML"),
    ],
)
def test_a_bad_name_or_an_unknown_operation_changes_nothing(gateway, credentials, client, bucket, method, target, code):
    client.put(b"secret", "/s3/elsewhere/secret", parents=True, overwrite=True)
    client.put(b"data", f"/s3/{bucket}/file")
    client.make_directory(f"/s3/{bucket}/directory")
    client.symlink("/s3/elsewhere", f"/s3/{bucket}/link")
    before = list(client.walk("/s3"))
    assert gateway.send_signed(credentials, method, f"/{bucket}{target}", b"<Delete>")[1] == code
    assert list(client.walk("/s3")) == before


def test_a_plus_in_the_copy_source_is_a_space(gateway, credentials, s3, bucket):
    for key in ("a b", "a+b"):
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    for source, content in (("a+b", b"a b"), ("a%2Bb", b"a+b"), ("a%20b", b"a b")):
        gateway.send_signed(credentials, "PUT", f"/{bucket}/copy", b"", {"x-amz-copy-source": f"{bucket}/{source}"})
        assert read(s3, bucket, "copy") == content


def test_only_the_checksum_of_an_empty_body_is_ignored_in_a_url(gateway, credentials, s3, bucket):
    def put(query="", **headers):
        return gateway.send_signed(credentials, "PUT", f"/{bucket}/k{query}", b"data", headers)[1]

    assert put("?x-amz-checksum-crc32=AAAAAQ%3D%3D") == put(**{"x-amz-checksum-crc32": "AAAAAA=="}) == "BadDigest"
    assert put("?x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32") == ""
    assert read(s3, bucket, "k") == b"data"


@pytest.mark.guarantee("The gateway answers like MinIO, and refuses only missing features")
def test_configurations_stay_in_their_initial_state(s3, bucket):
    target = {"Bucket": bucket, "Key": "k"}
    s3.put_object(**target, Body=b"data", ExpectedBucketOwner="123456789012")
    assert error_code(s3.get_bucket_policy, Bucket=bucket) == "NoSuchBucketPolicy"
    assert error_code(s3.get_bucket_tagging, Bucket=bucket) == "NoSuchTagSet"
    assert error_code(s3.get_bucket_tagging, Bucket="no-such-bucket") == "NoSuchBucket"
    assert error_code(s3.put_object_acl, Bucket=bucket, Key="missing", ACL="private") == "NoSuchKey"
    acl = {name: s3.get_object_acl(**target)[name] for name in ("Owner", "Grants")}
    assert acl["Grants"] == [{"Grantee": {**acl["Owner"], "Type": "CanonicalUser"}, "Permission": "FULL_CONTROL"}]
    s3.put_object_acl(**target, AccessControlPolicy=acl)
    s3.put_object_acl(**target, ACL="private")
    s3.put_object_tagging(**target, Tagging={"TagSet": []})
    acl["Grants"].append({"Grantee": {"Type": "Group", "URI": "AllUsers"}, "Permission": "FULL_CONTROL"})
    assert {
        error_code(s3.put_object_acl, **target, AccessControlPolicy=acl),
        error_code(s3.put_bucket_acl, Bucket=bucket, ACL="public-read-write"),
        error_code(s3.put_bucket_versioning, Bucket=bucket, VersioningConfiguration={"MFADelete": "Enabled"}),
    } == {"NotImplemented"}
    assert read(s3, bucket, "k") == b"data"


def test_object_attributes_list_the_parts_in_pages(s3, bucket):
    upload = upload_parts(s3, bucket, "k", [DATA[: 5 * MIB], b"end"], ChecksumAlgorithm="CRC32")
    done = s3.complete_multipart_upload(**upload)
    wanted = {"Bucket": bucket, "Key": "k", "ObjectAttributes": ["ETag", "Checksum", "ObjectParts", "ObjectSize"]}
    first, second = (s3.get_object_attributes(**wanted, MaxParts=1, PartNumberMarker=marker) for marker in (0, 1))
    assert (f'"{first["ETag"]}"', first["ObjectSize"]) == (done["ETag"], 5 * MIB + 3)
    assert done["ChecksumCRC32"] == first["Checksum"]["ChecksumCRC32"] + "-2"
    assert [(page["ObjectParts"]["Parts"], page["ObjectParts"]["IsTruncated"]) for page in (first, second)] == [
        ([{"PartNumber": 1, "Size": 5 * MIB}], True),
        ([{"PartNumber": 2, "Size": 3}], False),
    ]


def test_leading_slashes_of_a_key_are_dropped(s3, bucket):
    s3.put_object(Bucket=bucket, Key="/a/b", Body=b"data")
    s3.copy_object(Bucket=bucket, Key="//c", CopySource=f"{bucket}//a/b")
    assert (keys_in(s3, bucket), read(s3, bucket, "/c")) == (["a/b", "c"], b"data")


def test_an_object_without_a_content_type_is_not_served_as_a_page(s3, bucket):
    s3.put_object(Bucket=bucket, Key="a.html", Body=b"<script>")
    assert s3.head_object(Bucket=bucket, Key="a.html")["ContentType"] == "binary/octet-stream"


def test_validators_of_a_cache(gateway, credentials, s3, bucket):
    target = {"Bucket": bucket, "Key": "k"}
    etag = s3.put_object(**target, Body=b"data", CacheControl="max-age=5")["ETag"]
    with pytest.raises(ClientError) as raised:
        s3.get_object(**target, IfNoneMatch=etag)
    headers = raised.value.response["ResponseMetadata"]["HTTPHeaders"]
    assert headers["cache-control"] == "max-age=5"
    for date, content in ((headers["last-modified"], b"at"), ("Tue, 14 Nov 2023 22:13:20 GMT", b"data")):
        ranged = {"Range": "bytes=1-2", "If-Range": date}
        assert gateway.send_signed(credentials, "GET", f"/{bucket}/k", b"", ranged)[2] == content
    assert gateway.send_signed(credentials, "GET", f"/{bucket}/k?partNumber=2")[:2] == (400, "InvalidPart")


def test_a_copy_computes_another_checksum(s3, bucket):
    s3.put_object(Bucket=bucket, Key="a", Body=b"data", ChecksumAlgorithm="CRC32")
    s3.copy_object(Bucket=bucket, Key="b", CopySource=f"{bucket}/a", ChecksumAlgorithm="SHA256")
    head = s3.head_object(Bucket=bucket, Key="b", ChecksumMode="ENABLED")
    assert base64.b64decode(head["ChecksumSHA256"]) == hashlib.sha256(b"data").digest()


@pytest.mark.parametrize("is_part", [False, True], ids=["CopyObject", "UploadPartCopy"])
def test_a_copy_stops_computing_its_checksum_when_its_client_has_left(
    gateway, credentials, s3, bucket, client, is_part
):
    client.put(b"abc", f"/s3/{bucket}/image")
    client.truncate(f"/s3/{bucket}/image", 2**40)
    target = f"/{bucket}/copy"
    headers = {"x-amz-copy-source": f"{bucket}/image", "x-amz-checksum-algorithm": "CRC32"}
    if is_part:
        upload = s3.create_multipart_upload(Bucket=bucket, Key="copy", ChecksumAlgorithm="CRC32")
        target += f"?partNumber=1&uploadId={upload['UploadId']}"
    headers = gateway.signed_headers(credentials, "PUT", target, b"", headers) | {"Host": gateway.address}
    head = f"PUT {target} HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    with socket.create_connection(("127.0.0.1", urlsplit(gateway.url).port), 30) as connection:
        connection.sendall(head.encode() + b"\r\n")
        connection.shutdown(socket.SHUT_WR)
        assert b"<Code>RequestTimeout</Code>" in b"".join(iter(lambda: connection.recv(4096), b""))
    assert keys_in(s3, bucket) == ["image"]


@pytest.mark.guarantee("A bad S3 request stores nothing")
def test_a_virtual_hosted_request_does_not_reach_another_bucket(gateway, s3, bucket, client):
    confined = new_credentials(client, bucket, f"/s3/{bucket}")  # it cannot see the bucket in the host name
    for name in ("photos", "s3"):
        client.make_directory(f"/s3/{name}")

    def put(key, host):
        return gateway.send_signed(confined, "PUT", f"/{bucket}/{key}", b"data", {"Host": host})

    status, _, content = put("virtual", "photos.s3.example.com")
    assert (status, b"virtual-hosted" in content) == (501, True)
    assert b"virtual-hosted" in gateway.send_signed(confined, "PUT", "/cat.jpg", b"data", {"Host": "a.example.com"})[2]
    assert put("virtual", "missing.dfs.internal:9000")[0] == 501
    assert put("a", "s3.example.com")[0] == put("b", "photos.example.com")[0] == 200
    assert keys_in(s3, bucket) == ["a", "b"]


def test_bad_credentials_are_refused(gateway, credentials, bucket):
    assert gateway.send("GET", f"/{bucket}")[:2] == (403, "AccessDenied")
    assert gateway.send_signed(Credentials(credentials.access_key, "x"), "GET", "/")[1] == "SignatureDoesNotMatch"
    assert gateway.send_signed(Credentials("A" * 32, credentials.secret_key), "GET", "/")[1] == "InvalidAccessKeyId"
    old = gateway.signed_headers(credentials, "GET", "/") | {"X-Amz-Date": "20200101T000000Z"}
    assert gateway.send("GET", "/", headers=old)[1] == "RequestTimeTooSkewed"


@pytest.mark.guarantee("S3 clients have only the rights of their key")
def test_the_masters_enforce_the_rights_of_a_key(gateway, s3, bucket, client):
    s3.put_object(Bucket=bucket, Key="private", Body=b"secret")
    team = new_credentials(client, "team", f"/s3/{bucket}/team")
    drop = new_credentials(client, "drop", f"/s3/{bucket}", "read,list,append")
    with gateway.boto3(team) as confined, gateway.boto3(drop) as appending:
        assert [entry["Name"] for entry in confined.list_buckets()["Buckets"]] == [bucket]
        confined.complete_multipart_upload(**upload_parts(confined, bucket, "team/k", [b"mine"]))
        assert keys_in(confined, bucket, Prefix="team/") == ["team/k"]
        for call, arguments in (
            (confined.get_object, {"Key": "private"}),
            (confined.get_object, {"Key": "missing"}),
            (confined.put_object, {"Key": "teammate"}),
            (confined.create_multipart_upload, {"Key": "other"}),
            (confined.copy_object, {"Key": "team/copy", "CopySource": f"{bucket}/private"}),
            (confined.delete_object, {"Key": "private"}),
            (confined.list_objects_v2, {}),
            (appending.put_object, {"Key": "private"}),
            (appending.delete_object, {"Key": "private"}),
        ):
            assert error_code(call, Bucket=bucket, **arguments) == "AccessDenied", (call, arguments)
        appending.put_object(Bucket=bucket, Key="new", Body=b"added")
        appending.complete_multipart_upload(**upload_parts(appending, bucket, "parts", [b"added"]))
        assert keys_in(s3, bucket) == ["new", "parts", "private", "team/k"]
        client.keys.revoke("team")
        assert error_code(read, confined, bucket, "team/k") in ("AccessDenied", "InvalidAccessKeyId")
    expire_uploads(client, "/s3", 2**62)


@pytest.mark.guarantee("S3 clients have only the rights of their key")
@pytest.mark.parametrize("end", ["revoke", "rotate"])
def test_a_download_ends_with_its_key(gateway, s3, bucket, client, end):
    client.put(DATA, f"/s3/{bucket}/k")
    client.truncate(f"/s3/{bucket}/k", 2**40)  # the download cannot finish first
    with gateway.boto3(new_credentials(client, end, f"/s3/{bucket}", "read")) as reader:
        body = reader.get_object(Bucket=bucket, Key="k")["Body"]
        assert body.read(len(DATA)) == DATA
        getattr(client.keys, end)(end)
        with pytest.raises(IncompleteReadError):
            wait_until(lambda: not body.read(MIB), 30, "the download is cut off", interval_s=0.01)


def test_a_file_under_record_append_can_be_copied(s3, bucket, client):
    with client.appender(f"/s3/{bucket}/log") as appender:
        appender.append(b"record").result()
        s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/log")
        appender.append(b"more").result()
    assert (read(s3, bucket, "copy"), read(s3, bucket, "log")) == (b"record", b"recordmore")


def test_conditions_accept_the_listed_etag_of_a_file_under_record_append(s3, bucket, client):
    for request in (s3.get_object, s3.put_object, s3.delete_object):
        with client.appender(f"/s3/{bucket}/log") as appender:
            appender.append(b"record").result()
            (entry,) = s3.list_objects_v2(Bucket=bucket)["Contents"]
            assert entry["Size"] == client.stat(f"/s3/{bucket}/log").size
            answer = request(Bucket=bucket, Key="log", IfMatch=entry["ETag"])
            assert "Body" not in answer or answer["Body"].read() == b"record"
    assert keys_in(s3, bucket) == []


@pytest.mark.parametrize("is_multipart", [False, True])
def test_conditional_put_leaves_other_hard_links_unchanged(s3, bucket, client, is_multipart):
    target = {"Bucket": bucket, "Key": "k"}
    etag = s3.put_object(**target, Body=b"old")["ETag"]
    client.make_directory(backup := f"/s3/{bucket}/backup")
    client.link(f"/s3/{bucket}/k", f"{backup}/k")
    client.quotas.set(backup, stored_size=1000)
    new = DATA[: 2 * MIB]  # large enough to be checked before its body is read
    if is_multipart:
        target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
        part = {"PartNumber": 1, "ETag": s3.upload_part(**target, PartNumber=1, Body=new)["ETag"]}
        s3.complete_multipart_upload(**target, MultipartUpload={"Parts": [part]}, IfMatch=etag)
    else:
        s3.put_object(**target, Body=new, IfMatch=etag)
    assert (read(s3, bucket, "k"), read(s3, bucket, "backup/k")) == (new, b"old")


def test_undelete_of_a_directory_restores_its_deleted_objects(s3, bucket, client):
    for key in ("a/b/f", "g"):
        s3.put_object(Bucket=bucket, Key=key)
        s3.delete_object(Bucket=bucket, Key=key)
    assert keys_in(s3, bucket) == []
    client.undelete(f"/s3/{bucket}")
    assert keys_in(s3, bucket) == ["a/b/f", "g"]


def test_a_deleted_object_is_in_the_trash_and_in_snapshots(s3, bucket, client):
    s3.put_object(Bucket=bucket, Key="d/k", Body=b"data")
    client.snapshots.create(f"/s3/{bucket}", "monday")
    s3.delete_object(Bucket=bucket, Key="d/k")
    assert keys_in(s3, bucket, Prefix=".snapshot/monday/") == [".snapshot/monday/d/k"]
    s3.copy_object(Bucket=bucket, Key="back", CopySource=f"{bucket}/.snapshot/monday/d/k")
    client.undelete(f"/s3/{bucket}/d/k")
    assert read(s3, bucket, "back") == read(s3, bucket, "d/k") == b"data"


def test_deleting_a_bucket_removes_its_uploads_and_empty_directories(gateway, s3, bucket, client):
    upload_parts(s3, bucket, "k", [b"part"])
    client.make_directory(f"/s3/{bucket}/empty/nested", parents=True)
    with gateway.boto3(new_credentials(client, bucket, f"/s3/{bucket}/team")) as confined:
        upload_parts(confined, bucket, "team/k", [b"part"])
    s3.delete_bucket(Bucket=bucket)
    assert not client.exists(f"/s3/{bucket}")
    assert error_code(s3.delete_bucket, Bucket=bucket) == "NoSuchBucket"


@pytest.mark.guarantee("A refused S3 deletion deletes nothing")
@pytest.mark.parametrize("obstacle", ["snapshot", "object", "marker", "link", "own directory"])
def test_a_refused_bucket_deletion_changes_nothing(gateway, s3, bucket, client, obstacle):
    root, upload = f"/s3/{bucket}", upload_parts(s3, bucket, "k", [b"part"])
    client.make_directory(f"{root}/empty")
    credentials = new_credentials(client, bucket, root if obstacle == "own directory" else "/s3")
    if obstacle == "snapshot":
        client.snapshots.create(root, "monday")
    elif obstacle == "link":
        client.symlink("/", f"{root}/link")
    elif obstacle != "own directory":
        s3.put_object(Bucket=bucket, Key="a/b" if obstacle == "object" else "a/b/")
    before = list(client.walk(root))
    with gateway.boto3(credentials) as deleter:
        code = error_code(deleter.delete_bucket, Bucket=bucket)
    assert code == ("AccessDenied" if obstacle == "own directory" else "BucketNotEmpty")
    assert list(client.walk(root)) == before
    s3.complete_multipart_upload(**upload)
    assert read(s3, bucket, "k") == b"part"


@pytest.mark.guarantee("A refused S3 deletion deletes nothing")
@pytest.mark.parametrize("condition", [{}, {"ETag": "*"}])
@pytest.mark.parametrize(
    ("key", "code"),
    [("private", "AccessDenied"), ("team/", "AccessDenied"), ("team/" + "d/" * 2100 + "k", "InvalidArgument")],
    ids=["outside", "own directory", "too long"],
)
def test_one_refused_key_does_not_fail_a_bulk_delete(gateway, s3, bucket, client, key, code, condition):
    s3.put_object(Bucket=bucket, Key="team/")
    with gateway.boto3(new_credentials(client, bucket, f"/s3/{bucket}/team")) as confined:
        for name in ("private", "team/a", "team/z"):
            s3.put_object(Bucket=bucket, Key=name)
        objects = [{"Key": name, **condition} for name in ("team/a", key, "team/z")]
        result = confined.delete_objects(Bucket=bucket, Delete={"Objects": objects})
    assert [(entry["Key"], entry["Code"]) for entry in result["Errors"]] == [(key, code)]
    assert [entry["Key"] for entry in result["Deleted"]] == ["team/a", "team/z"]
    assert keys_in(s3, bucket) == ["private", "team/"]


@pytest.mark.parametrize("condition", [{}, {"ETag": "*"}])
def test_deleting_from_a_missing_bucket_fails(s3, condition):
    objects = {"Objects": [{"Key": "k", **condition}]}
    assert error_code(s3.delete_objects, Bucket="no-such-bucket", Delete=objects) == "NoSuchBucket"
    single = {"IfMatch": "*"} if condition else {}
    assert error_code(s3.delete_object, Bucket="no-such-bucket", Key="k", **single) == "NoSuchBucket"


def test_an_upload_that_cannot_be_removed_does_not_stop_the_expiry(s3, bucket, client):
    first, _ = sorted(upload_parts(s3, bucket, key, [b"part"])["UploadId"] for key in "ab")
    client.snapshots.create(f"/s3/{bucket}/.s3-uploads/{upload_name('a', first)}", "kept")
    expire_uploads(client, "/s3", 2**62)
    assert [upload["UploadId"] for upload in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == [first]


def test_signature_version_2_works_in_a_header(gateway, credentials, bucket):
    with gateway.boto3(credentials, signature_version="s3") as old:
        old.complete_multipart_upload(**upload_parts(old, bucket, "a b+ü", [b"part"], Metadata={"a": "b"}))
        assert read(old, bucket, "a b+ü", ResponseContentType="a/b c") == b"part"
        assert error_code(old.put_object, Bucket=bucket, Key="k", ContentMD5="A" * 22 + "==") == "BadDigest"
        assert keys_in(old, bucket) == ["a b+ü"]
    with gateway.boto3(Credentials(credentials.access_key, "wrong"), signature_version="s3") as wrong:
        assert error_code(read, wrong, bucket, "a b+ü") == "SignatureDoesNotMatch"


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
def test_curl_signs_requests(gateway, credentials, bucket, tmp_path):
    def curl(target, *options):
        command = ["curl", "-q", "-sS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", *options]
        command += ["--user", f"{credentials.access_key}:{credentials.secret_key}", f"{gateway.url}/{bucket}{target}"]
        return subprocess.run(command, input=b"content", capture_output=True, check=True).stdout

    (tmp_path / "file").write_bytes(b"content")
    declared = "--data-binary", "@-", "-X", "PUT", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"
    for options in (("-T", tmp_path / "file"), ("-T", "-"), declared):
        assert curl("/k", "-X", "DELETE") == b""
        assert curl("/k", *options) == b""
        assert curl("/k") == b"content"
    assert b"<Key>k</Key>" in curl("?list-type=2&prefix=k")
    assert curl("/k", "-X", "DELETE") == b""
    assert b"NoSuchKey" in curl("/k")


def test_plaintext_off_loopback_must_be_asked_for(cluster):
    result = cluster.run_cli("s3", "--listen", "0.0.0.0:0")
    assert (result.returncode, b"--plain" in result.stderr) == (6, True)


def test_metrics_sum_all_workers(cluster, credentials, bucket):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with running_gateway(cluster, "--root", "/s3", "--metrics", address, workers=2) as counted:
        for _ in range(10):
            assert counted.send_signed(credentials, "PUT", f"/{bucket}/k", b"12345")[0] == 200
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/metrics") as page:
            text = page.read().decode()
        assert 'dfs_s3_requests_total{operation="PutObject",status="2xx"} 10.0' in text
        assert "dfs_s3_received_bytes_total 50.0" in text
        counted.process.kill()
        wait_until(lambda: _is_refused(counted), 30, "the workers have stopped with their supervisor")


def _is_refused(gateway):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", urlsplit(gateway.url).port)) != 0

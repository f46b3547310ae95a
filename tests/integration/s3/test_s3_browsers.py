"""CORS and POST forms on a real gateway, with Chromium, django-storages and the SDKs that sign forms."""

import base64
import hashlib
import http.client
import itertools
import json
import random
import re
import socket
import threading
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from botocore.credentials import Credentials
from django.conf import settings as django_settings
from django.core.files.base import ContentFile
from minio import Minio
from minio.datatypes import PostPolicy
from storages.backends.s3 import S3Storage

from dfs.testing.cluster import ClusterUnderTest, wait_until
from tests.support.frontends.forms import CONTENT_TYPE, END, form_body, part
from tests.support.frontends.http_server import ask, serving
from tests.support.frontends.s3 import ISOLATED, REGION, error_code, new_credentials, running_gateway
from tests.support.frontends.web import chromium

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]

WAIT_S = 60
GUIDE = Path(__file__).parents[3] / "docs/guide/s3-web.md"
DATA = random.Random(0).randbytes(3 * 1024 * 1024)
IMAGE = '<svg xmlns="http://www.w3.org/2000/svg" width="3" height="2"/>'
FORM = {"Content-Type": CONTENT_TYPE}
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


@pytest.fixture(scope="module")
def credentials(client):
    return new_credentials(client, "application")


@pytest.fixture(scope="module")
def s3(gateway, credentials):
    with gateway.boto3(credentials, signature_version="s3v4") as made:
        yield made


@pytest.fixture
def bucket(client):
    name = f"bucket-{next(_numbers)}"
    client.make_directory(f"/{name}")
    return name


def publish(s3, bucket, prefix):
    resource = f"arn:aws:s3:::{bucket}/{prefix}*"
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resource}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


def signed_fields(s3, bucket, fields=None, key="k", conditions=()):
    conditions = [*conditions, *({name: value} for name, value in (fields or {}).items())]
    return s3.generate_presigned_post(bucket, key, fields, conditions)["fields"]


def post(gateway, bucket, fields, content=b"content", **options):
    return gateway.send("POST", f"/{bucket}", form_body(fields, content, **options), FORM)[:2]


def content_of(s3, bucket, key):
    return s3.get_object(Bucket=bucket, Key=key)["Body"].read()


# --- forms ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_a_form_of_boto3_stores_its_file_metadata_and_tags(gateway, credentials, s3, bucket, version):
    checksum = base64.b64encode(hashlib.sha256(DATA).digest()).decode()
    given = {
        "Cache-Control": "no-cache",
        "x-amz-meta-owner": "ada",
        "x-amz-checksum-sha256": checksum,
        "tagging": "<Tagging><TagSet><Tag><Key>a b</Key><Value>é+</Value></Tag></TagSet></Tagging>",
    }
    with gateway.boto3(credentials, signature_version=version) as signer:
        fields = signed_fields(signer, bucket, given, "in/${filename}")
    assert post(gateway, bucket, fields, DATA, filename="é.bin") == (204, "")
    stored = s3.get_object(Bucket=bucket, Key="in/é.bin", ChecksumMode="ENABLED")
    assert (stored["Body"].read(), stored["ChecksumSHA256"], stored["Metadata"]) == (DATA, checksum, {"owner": "ada"})
    assert (stored["CacheControl"], stored["ContentType"]) == ("no-cache", "binary/octet-stream")
    assert s3.get_object_tagging(Bucket=bucket, Key="in/é.bin")["TagSet"] == [{"Key": "a b", "Value": "é+"}]


@pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow:DeprecationWarning:minio")
def test_a_form_of_minio_py_stores_an_empty_file(gateway, credentials, s3, bucket):
    policy = PostPolicy(bucket, datetime.now(UTC) + timedelta(hours=1))
    policy.add_starts_with_condition("key", "in/")
    policy.add_content_length_range_condition(0, 10)
    keys = {"access_key": credentials.access_key, "secret_key": credentials.secret_key}
    fields = Minio(endpoint=gateway.address, **keys, secure=False, region=REGION).presigned_post_policy(policy)
    assert post(gateway, bucket, {**fields, "key": "in/k"}, b"") == (204, "")
    assert content_of(s3, bucket, "in/k") == b""


@pytest.mark.guarantee("A put is atomic")
def test_a_form_that_fails_after_its_fields_leaves_the_object_unchanged(gateway, s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"old")
    fields = signed_fields(s3, bucket, conditions=[["content-length-range", 2, len(DATA)]])
    assert post(gateway, bucket, fields, DATA + b"x") == (400, "EntityTooLarge")
    assert post(gateway, bucket, fields, b"x") == (400, "EntityTooSmall")
    assert post(gateway, bucket, fields | {"x-amz-checksum-crc32": "AAAAAA=="}, DATA) == (400, "BadDigest")
    assert post(gateway, bucket, fields, DATA, after=part("file", "")) == (400, "IncorrectNumberOfFilesInPostRequest")
    body = form_body(fields, DATA)
    assert gateway.send("POST", f"/{bucket}", body.removesuffix(END), FORM)[:2] == (400, "MalformedPOSTRequest")
    with closing(http.client.HTTPConnection(gateway.address, timeout=WAIT_S)) as connection:
        connection.request("POST", f"/{bucket}", body, FORM | {"Content-Length": str(len(body) + 1)})
        connection.sock.shutdown(socket.SHUT_WR)
        assert b"RequestTimeout" in connection.getresponse().read()
    assert content_of(s3, bucket, "k") == b"old"


def test_a_field_is_refused_like_the_same_header(gateway, s3, bucket):
    for given in ({"x-amz-server-side-encryption": "AES256"}, {"acl": "public-read-write"}):
        assert post(gateway, bucket, signed_fields(s3, bucket, given)) == (501, "NotImplemented")
    assert post(gateway, bucket, signed_fields(s3, bucket, {"acl": "public-read"}, "public/k")) == (204, "")
    assert [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]] == ["public/k"]


def test_a_form_has_the_rights_of_its_key_and_its_denials_are_audited(cluster, client, gateway, bucket):
    team = new_credentials(client, "team", f"/{bucket}/team", "append")
    with gateway.boto3(team) as s3, gateway.boto3(Credentials(team.access_key, "wrong")) as forger:
        fields, forged = signed_fields(s3, bucket, key="${filename}"), signed_fields(forger, bucket, key="forged")
    assert post(gateway, bucket, fields | {"key": "team/k"}) == (204, "")
    for refused in ({"key": "team/k"}, {"key": "outside"}, {"key": "team/extra", "acl": "private"}):
        assert post(gateway, bucket, fields | refused) == (403, "AccessDenied")
    assert post(gateway, bucket, forged) == (403, "SignatureDoesNotMatch")
    assert post(gateway, bucket, {"key": "anonymous"}) == (403, "AccessDenied")

    def denials():
        path = cluster.config.masters[0].data_dir / "audit.jsonl"
        records = map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else ())
        return {
            (it.get("key"), *it["paths"], it.get("authenticated")) for it in records if it["request"] == "PostObject"
        }

    expected = {
        ("team", f"/{bucket}/team/extra", True),
        ("team", f"/{bucket}/forged", False),
        (None, f"/{bucket}/anonymous", False),
    }
    wait_until(lambda: expected <= denials(), WAIT_S, "the denials are in the audit log")


def test_a_form_occupies_no_thread_before_its_fields_have_arrived():
    with serving(requests=1, queued=0) as (_, connect):
        slow = connect()
        slow.request("POST", "/", None, FORM | {"Content-Length": str(len(DATA)), "Expect": "100-continue"})
        assert slow.sock.recv(100).startswith(b"HTTP/1.1 100 ")
        assert ask(connect(), "GET", "/") == (200, b"0")


# --- CORS -----------------------------------------------------------------------------------------------


def test_only_the_owner_of_a_bucket_sets_its_cors_rules(client, gateway, s3, bucket):
    rules = [{"ID": "a", "AllowedOrigins": ["https://*.example.com"], "AllowedMethods": ["PUT"], "MaxAgeSeconds": 5}]
    preflight = {"Origin": "https://app.example.com", "Access-Control-Request-Method": "PUT"}
    with gateway.boto3(new_credentials(client, "uploader", f"/{bucket}", "read,list,append")) as other:
        assert (
            error_code(other.put_bucket_cors, Bucket=bucket, CORSConfiguration={"CORSRules": rules}) == "AccessDenied"
        )
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": rules})
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == rules
    assert gateway.send("OPTIONS", f"/{bucket}/k", headers=preflight)[:2] == (200, "")
    s3.delete_bucket_cors(Bucket=bucket)
    assert error_code(s3.get_bucket_cors, Bucket=bucket) == "NoSuchCORSConfiguration"
    for name in (bucket, "missing"):
        assert gateway.send("OPTIONS", f"/{name}/k", headers=preflight)[:2] == (403, "AccessForbidden")


@contextmanager
def serving_page(directory):
    """Yield the origin of a page with the scripts of the guide."""
    scripts = "".join(re.findall(r"```js\n(.*?)```", GUIDE.read_text(), re.DOTALL))
    (directory / "index.html").write_text(f'<!doctype html><meta charset="utf-8"><body><script>{scripts}</script>')
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=directory)) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_a_page_on_another_origin_uploads_and_shows_a_public_image(gateway, s3, bucket, tmp_path):
    publish(s3, bucket, "public/")
    url = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "cat.jpg", "ContentType": "image/jpeg"})
    conditions = [["starts-with", "$Content-Type", "image/"], ["content-length-range", 1, 1000]]
    form = s3.generate_presigned_post(bucket, "public/${filename}", Conditions=conditions)
    with serving_page(tmp_path) as origin, chromium(tmp_path) as browser:

        def run(expression, *arguments):
            return browser.execute_script(f"return (async () => {expression})().catch(String)", *arguments)

        browser.set_script_timeout(WAIT_S)
        browser.get(origin)
        put = "put(arguments[0], new File([new Uint8Array(2_000_000)], 'cat.jpg'))"
        assert run(put, url) == "TypeError: Failed to fetch"
        rule = {
            "AllowedOrigins": [origin],
            "AllowedMethods": ["GET", "PUT", "POST"],
            "AllowedHeaders": ["content-type"],
            "ExposeHeaders": ["ETag", "Location"],
        }
        s3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})
        assert run(put, url) == f'"{hashlib.md5(bytes(2_000_000), usedforsecurity=False).hexdigest()}"'
        assert "SignatureDoesNotMatch" in run(put, url.replace("cat.jpg", "dog.jpg"))

        upload = "post(arguments[0], new File([arguments[1]], 'café 1.svg', {type: 'image/svg+xml'}))"
        assert "EntityTooLarge" in run(upload, form, "x" * 1001)
        location = run(upload, form, IMAGE)
        assert location == f"{gateway.url}/{bucket}/public/caf%C3%A9%201.svg"

        show = """{
            const image = document.body.appendChild(Object.assign(new Image(), {src: arguments[0]}));
            await image.decode();
            return image.naturalWidth;
        }"""
        assert run(show, location) == 3
        # The cache now holds a response without CORS headers, which only `Vary` keeps from this request.
        assert run("(await fetch(arguments[0], {cache: 'force-cache'})).text()", location) == IMAGE
        assert run("(await fetch(arguments[0])).status", url.partition("?")[0]) == 403
    assert content_of(s3, bucket, "cat.jpg") == bytes(2_000_000)


# --- Django ---------------------------------------------------------------------------------------------


def test_django_storages_serves_public_media(gateway, credentials, s3, bucket, monkeypatch):
    for name, value in (ISOLATED | {"no_proxy": "*"}).items():
        monkeypatch.setenv(name, value)
    if not django_settings.configured:
        django_settings.configure()
    publish(s3, bucket, "")
    keys = {"access_key": credentials.access_key, "secret_key": credentials.secret_key}
    storage = S3Storage(
        endpoint_url=gateway.url, bucket_name=bucket, default_acl="public-read", querystring_auth=False, **keys
    )
    with closing(storage.connection.meta.client), closing(storage.unsigned_connection.meta.client):
        name = storage.save("media/é 1.png", ContentFile(DATA))
        with storage.open("media/notes/a.txt", "w") as file:  # a multipart upload
            file.write("text")
        with storage.open(name) as file:
            assert file.read() == DATA
        assert storage.url(name) == f"{gateway.url}/{bucket}/media/%C3%A9%201.png"
        assert gateway.send("GET", urlsplit(storage.url(name)).path) == (200, "", DATA)
        assert storage.listdir("media") == (["notes"], ["é 1.png"])
        assert storage.size("media/notes/a.txt") == 4
        storage.delete(name)
        assert not storage.exists(name)

"""Every extension of MinIO is honoured or refused, as the table in the source and in the reference says."""

import itertools
import json
from pathlib import Path
from xml.etree.ElementTree import fromstring

import pytest
import urllib3
from botocore.auth import S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest

from dfs.s3.protocol.minio_extensions import EXTENSIONS
from dfs.testing.cluster import ClusterUnderTest
from tests.support.frontends.s3 import REGION, new_credentials, running_gateway

pytestmark = [
    pytest.mark.long,
    pytest.mark.guarantee("The gateway answers like MinIO, and refuses only missing features"),
]

REFERENCE = Path(__file__).parents[3] / "docs" / "reference" / "s3.md"
SNOWBALL = "x-amz-meta-snowball-auto-extract"
KEYS = ["a.zip", "dir/k", "k"]
ETAG = '"9dd4e461268c8034f5c8564e155c67a6"'  # of each of these objects
# For each extension: (request, value of the header, status, text in the response). `B` is the bucket.
EXAMPLES = {
    "metadata": [
        ("GET /B?list-type=2&metadata=true", None, 200, "<UserTags>keep=yes<"),
        ("GET /B?metadata=true&versions=", None, 200, "<UserTags>keep=yes<"),
    ],
    "unsorted": [("GET /B?list-type=2&unsorted=true", None, 200, "<KeyCount>3<")],
    "withUpdatedAt": [("GET /B?lifecycle=&withUpdatedAt=true", None, 404, "NoSuchLifecycleConfiguration")],
    "events": [("GET /B?events=s3%3AObjectCreated&ping=10", None, 501, ""), ("GET /?events=a", None, 501, "")],
    "lambdaArn": [("GET /B/k?lambdaArn=a", None, 501, ""), ("POST /B/k?lambdaArn=", None, 501, "")],
    "replication-*": [
        ("GET /B?replication-metrics=2", None, 501, ""),
        ("PUT /B?replication-reset-cancel=", None, 501, ""),
    ],
    "minio-*": [("GET /B?minio-inventory=", None, 501, "")],
    "qos*": [
        ("GET /B?qos=", None, 501, ""),
        ("GET /B?qos-metrics=", None, 501, ""),
        ("GET /B/k?qos=1", None, 200, "x"),
    ],
    "x-amz-tagging-directive": [("GET /B/k", "ACCESS", 200, "keep=yes")],
    "if-none-match": [("PUT /B/k", ETAG, 412, ""), ("PUT /B/k", '"other"', 200, "")],
    SNOWBALL: [
        ("PUT /B/new", "true", 501, ""),
        ("POST /B/new?uploads=", "true", 501, ""),
        ("PUT /B/k", "false", 200, ""),
    ],
    "x-amz-write-offset-bytes": [("PUT /B/new", "0", 501, ""), ("PUT /B/k", "1", 501, "")],
    "x-amz-rdma-token": [("PUT /B/new", "token", 501, ""), ("GET /B/k", "token", 200, "x")],
    "x-amz-replication-status": [("PUT /B/new", "REPLICA", 501, ""), ("PUT /B/k", "COMPLETED", 200, "")],
    "x-minio-force-create": [("PUT /B", "true", 200, "")],
    "x-minio-force-delete": [("DELETE /B", "true", 409, "BucketNotEmpty"), ("DELETE /B/missing", "true", 204, "")],
    "x-minio-extract": [
        ("GET /B/a.zip/member", "true", 501, ""),
        ("HEAD /B/a.zip/member", "true", 501, ""),
        ("GET /B?list-type=2&prefix=a.zip%2F", "true", 501, ""),
        ("GET /B/a.zip", "true", 200, "x"),
        ("PUT /B/a.zip", "true", 200, ""),
    ],
    "x-minio-source-proxy-request": [("GET /B/k", "false", 200, "x")],
    "x-minio-source-*": [("PUT /B/new", "2020-01-01T00:00:00Z", 501, ""), ("DELETE /B/k", "true", 501, "")],
    "x-minio-meta-*": [("PUT /B/new", "value", 501, "")],
    "x-minio-fanout-list": [("PUT /B/new", "{}", 501, "")],
    "x-minio-*": [("GET /B/k", "1", 501, ""), ("DELETE /B/k", "", 501, "")],
    "/minio/health/*": [("GET /minio/health/live", None, 200, "")],
    "/minio/admin/*": [("GET /minio/admin/v3/info", None, 501, "admin API")],
    "/minio/*": [
        ("GET /minio/v2/metrics/cluster", None, 404, "NoSuchBucket"),
        ("POST /minio/kms/v1/key", None, 501, ""),
    ],
}
_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {"replication": "1", "fsync": "no"}
    with ClusterUnderTest(tmp_path_factory.mktemp("s3"), masters=1, chunk_servers=1, settings=settings) as made:
        yield made


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as made:
        yield made


@pytest.fixture(scope="module")
def credentials(client):
    return new_credentials(client, "all")


@pytest.fixture(scope="module")
def gateway(cluster):
    with running_gateway(cluster) as made:
        yield made


@pytest.fixture(scope="module")
def s3(gateway, credentials):
    with gateway.boto3(credentials, signature_version="s3v4") as made:
        yield made


@pytest.fixture
def bucket(s3):
    s3.create_bucket(Bucket=(name := f"bucket-{next(_numbers)}"))
    for key in KEYS:
        s3.put_object(Bucket=name, Key=key, Body=b"x", Tagging="keep=yes")
    return name


def keys_in(s3, bucket):
    return [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket).get("Contents", ())]


def described(content):
    """Return the metadata and the tags of each key in a listing, or None where they are absent."""
    found = {}
    for entry in fromstring(content).iterfind("{*}Contents"):
        metadata = entry.find("{*}UserMetadata")
        headers = None if metadata is None else {it.tag.rpartition("}")[2]: it.text for it in metadata}
        found[entry.findtext("{*}Key")] = headers, entry.findtext("{*}UserTags")
    return found


def test_the_reference_names_each_refused_extension():
    section = REFERENCE.read_text("utf-8").partition("### MinIO extensions\n")[2].partition("\n#")[0]
    listed = " ".join(section.partition("These get 501:")[2].split())
    assert [it.name for it in EXTENSIONS if it.purpose in listed] == [
        it.name for it in EXTENSIONS if "501" in it.result
    ]
    assert list(EXAMPLES) == [it.name for it in EXTENSIONS]


@pytest.mark.parametrize("extension", EXTENSIONS, ids=lambda it: it.name)
def test_an_extension_is_honoured_or_refused(gateway, credentials, s3, bucket, extension):
    for request, value, status, text in EXAMPLES[extension.name]:
        method, target = request.replace("/B", f"/{bucket}").split()
        headers = {} if value is None else {extension.name.replace("*", "example"): value}
        if "/health/" not in target:
            headers = gateway.signed_headers(credentials, method, target, b"", headers)
        response = urllib3.request(
            method, gateway.url + target, headers=headers | {"User-Agent": "MinIO"}, retries=False
        )
        assert response.status == status, request
        assert text in response.data.decode() + response.headers.get("x-amz-tagging", ""), request
        assert status != 501 or "501" in extension.result or extension.name == "/minio/*"
    assert keys_in(s3, bucket) == KEYS


@pytest.mark.parametrize("name", [SNOWBALL, "x-minio-meta-colour", "x-minio-fanout-list"])
def test_an_extension_is_refused_in_a_form_and_in_a_presigned_url(gateway, credentials, s3, bucket, name):
    form = s3.generate_presigned_post(bucket, "new", {name: "true"}, [{name: "true"}])
    assert urllib3.request("POST", form["url"], fields={**form["fields"], "file": ("name", b"x")}).status == 501
    request = AWSRequest("PUT", f"{gateway.url}/{bucket}/new?{name.title()}=true")
    S3SigV4QueryAuth(credentials, "s3", REGION).add_auth(request)
    assert urllib3.request("PUT", request.url, body=b"x").status == 501
    assert keys_in(s3, bucket) == KEYS


def test_a_listing_has_metadata_for_every_key_that_could_ask_for_it(gateway, client, s3, bucket):
    metadata = {"my_key-two": "<a&b>", "not+xml": "omitted"}
    s3.put_object(Bucket=bucket, Key="k", Metadata=metadata, ContentType="a/b", Tagging="a%3D=b%20c%2B&empty=")
    client.put(b"x", f"/{bucket}/file & name.json")
    lister = new_credentials(client, "lister", rights="list")
    with gateway.boto3(lister) as limited:  # the listing shows this key nothing new
        assert limited.head_object(Bucket=bucket, Key="k")["Metadata"] == metadata
        assert len(limited.get_object_tagging(Bucket=bucket, Key="k")["TagSet"]) == 2
    found = described(gateway.send_signed(lister, "GET", f"/{bucket}?list-type=2&metadata=true")[2])
    assert found["k"] == ({"content-type": "a/b", "X-Amz-Meta-My_key-Two": "<a&b>"}, "a%3D=b%20c%2B&empty=")
    assert found["file & name.json"] == ({"content-type": "application/json"}, None)
    assert described(gateway.send_signed(lister, "GET", f"/{bucket}?list-type=2")[2])["k"] == (None, None)


def test_a_listing_has_metadata_as_utf_8(gateway, credentials, bucket):
    headers = {"x-amz-meta-valid": "rød".encode(), "x-amz-meta-invalid": b"r\xf8d"}
    anonymous_put = {
        "Effect": "Allow",
        "Principal": "*",
        "Action": "s3:PutObject",
        "Resource": f"arn:aws:s3:::{bucket}/*",
    }
    gateway.send_signed(credentials, "PUT", f"/{bucket}?policy=", json.dumps({"Statement": [anonymous_put]}).encode())
    assert gateway.send("PUT", f"/{bucket}/k", b"x", headers)[0] == 200  # botocore signs only ASCII
    found, _ = described(gateway.send_signed(credentials, "GET", f"/{bucket}?list-type=2&metadata=true")[2])["k"]
    assert (found["X-Amz-Meta-Valid"], found["X-Amz-Meta-Invalid"]) == ("rød", "r\ufffdd")


def test_an_anonymous_listing_has_only_the_metadata_of_public_objects_and_no_tags(gateway, s3, bucket):
    statements = [
        {"Effect": effect, "Principal": "*", "Action": f"s3:{action}", "Resource": f"arn:aws:s3:::{bucket}{keys}"}
        for effect, action, keys in (
            ("Allow", "ListBucket", ""),
            ("Allow", "GetObject", "/*k"),
            ("Deny", "GetObject", "/k"),
        )
    ]
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": statements}))
    assert described(gateway.send("GET", f"/{bucket}?list-type=2&metadata=true&encoding-type=url")[2]) == {
        "a.zip": (None, None),
        "dir/k": ({"content-type": "binary/octet-stream"}, None),
        "k": (None, None),
    }


def test_a_forced_delete_succeeds_only_if_it_leaves_nothing_below_its_key(gateway, client, credentials, s3, bucket):
    def delete(path, signer=credentials, value="true"):
        return gateway.send_signed(signer, "DELETE", f"/{bucket}{path}", headers={"x-minio-force-delete": value})[0]

    s3.put_object(Bucket=bucket, Key="dir/")
    assert (delete("/dir"), delete("/dir/"), delete("/dir", value="false")) == (501, 501, 204)
    assert keys_in(s3, bucket) == ["a.zip", "dir/", "dir/k", "k"]
    assert delete("/k", new_credentials(client, "writer", rights="write")) == 204
    assert [delete(path) for path in ("/a.zip", "/dir/k", "/dir/", "")] == [204] * 4
    assert bucket not in [it["Name"] for it in s3.list_buckets()["Buckets"]]
